//! [`FileAccess`]: who may use a file. A put replaces a file with a new one, which must not be open to more users.

use std::{
    fs::{File, Permissions},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt, fchown},
};

use cap_std::fs::{Metadata, MetadataExt as _};
use rustix::io::Errno;

/// The bits of a mode that are kept. A client's bytes must not inherit setuid or setgid.
const KEPT_BITS: u32 = 0o777;

/// A file's mode and ownership.
#[derive(Clone, Copy)]
pub(super) struct FileAccess {
    mode: u32,
    user: u32,
    group: u32,
}

impl FileAccess {
    pub(super) fn of(file: &Metadata) -> Self {
        Self { mode: file.mode() & KEPT_BITS, user: file.uid(), group: file.gid() }
    }

    /// Gives `file` this mode, and this owner and group if the process may set them.
    pub(super) fn apply_to(self, file: &File) -> io::Result<()> {
        // Some file systems give all files the same attributes, and refuse any call that would set them.
        let current = file.metadata()?;
        if current.gid() != self.group {
            unless_forbidden(fchown(file, None, Some(self.group)))?;
        }
        if current.mode() & KEPT_BITS != self.mode {
            file.set_permissions(Permissions::from_mode(self.mode))?;
        }
        // This comes last, because only a file's owner may set its mode.
        if current.uid() != self.user {
            unless_forbidden(fchown(file, Some(self.user), None))?;
        }
        Ok(())
    }
}

/// Accepts that the process may not give a file away. `INVAL` means an ID from outside its user namespace.
fn unless_forbidden(changed: io::Result<()>) -> io::Result<()> {
    const FORBIDDEN: [Errno; 4] = [Errno::PERM, Errno::ACCESS, Errno::INVAL, Errno::NOTSUP];
    match changed {
        Err(error) if Errno::from_io_error(&error).is_some_and(|errno| FORBIDDEN.contains(&errno)) => Ok(()),
        changed => changed,
    }
}
