//! Atomic writes for the directory origin: write a temporary file, sync it, and rename it over the old one.

use std::{ffi::OsStr, io, os::unix::ffi::OsStrExt, path::Path, sync::Arc};

use cap_std::fs::{Dir, Metadata, OpenOptions, OpenOptionsExt};
use futures_util::future::BoxFuture;
use larder_core::{Change, Key, Store, Update, UpdateError, Version};
use rustix::{
    fs::{OFlags, fsync, openat},
    io::Errno,
};

use super::{DirectoryOrigin, TEMP_PREFIX, access::FileAccess, is_not_found, is_valid_path, open_root};

/// The maximum number of temporary file names to try. Names include the write's version, so they collide only if a
/// write is retried concurrently or after a crash.
const TEMP_NAME_ATTEMPTS_MAX: u32 = 16;

/// The mode of a temporary file until it gets that of the file that it replaces. Another user who opened it in between
/// could read the value later.
const PRIVATE_MODE: u32 = 0o600;

impl Store for DirectoryOrigin {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            let directory = Arc::clone(&self.root);
            let result = self.threads.run(move || apply_update(&directory, &update)).await;
            result.map_err(|error| UpdateError::unknown(error.message()))?
        })
    }
}

fn apply_update(directory: &Path, update: &Update) -> Result<(), UpdateError> {
    let directory = open_root(directory).map_err(|error| {
        UpdateError::unreached(format_args!("the origin's directory can't be opened ({error}): restore it"))
    })?;
    match &update.change {
        Change::Put(value) => put(&directory, &update.key, value, update.version),
        Change::Delete => delete(&directory, &update.key),
    }
}

fn put(directory: &Dir, key: &Key, value: &[u8], version: Version) -> Result<(), UpdateError> {
    if !is_valid_path(key) {
        return Err(UpdateError::refused("the key is not a valid path in the origin's directory: choose another key"));
    }
    let (parent, name) = split_key(key);
    let parent = open_or_create_subdirectory(directory, parent).map_err(not_applied_error)?;
    // This follows a link as a load does, so the key's value stays as private as it was.
    let replaced = find_file(directory.metadata(OsStr::from_bytes(key.as_bytes())))?;
    write_file(&parent, name, value, version, replaced.as_ref().map(FileAccess::of))
}

/// Replaces the file at `path`, wherever its links lead. Returns `false` if there is no such file.
#[cfg(feature = "object")]
pub(crate) fn replace_file(path: &Path, value: &[u8], version: Version) -> Result<bool, UpdateError> {
    let replaced = find_file(std::fs::metadata(path).map(Metadata::from_just_metadata))?;
    let (Some(replaced), Some(parent), Some(name)) = (replaced, path.parent(), path.file_name()) else {
        return Ok(false);
    };
    let parent = open_root(parent).map_err(not_applied_error)?;
    write_file(&parent, name, value, version, Some(FileAccess::of(&replaced)))?;
    Ok(true)
}

/// Returns the result of looking up a path if that is a regular file.
fn find_file(found: io::Result<Metadata>) -> Result<Option<Metadata>, UpdateError> {
    match found {
        Ok(metadata) => Ok(metadata.is_file().then_some(metadata)),
        Err(error) if is_not_found(&error) => Ok(None),
        Err(error) => Err(not_applied_error(error)),
    }
}

fn write_file(
    parent: &Dir,
    name: &OsStr,
    value: &[u8],
    version: Version,
    access: Option<FileAccess>,
) -> Result<(), UpdateError> {
    let written = write_temp_file(parent, value, version, access).map_err(not_applied_error)?;
    let renamed = parent.rename(&written, parent, name).map_err(|error| {
        // A failed rename normally changes nothing, but after an I/O error it may have taken effect.
        if is_indeterminate(&error) { indeterminate_error(error) } else { not_applied_error(error) }
    });
    if renamed.is_err() {
        // Best effort: a leftover temporary file is harmless.
        let _removed = parent.remove_file(&written);
    }
    renamed?;
    sync_directory(parent).map_err(indeterminate_error)
}

fn delete(directory: &Dir, key: &Key) -> Result<(), UpdateError> {
    if !is_valid_path(key) {
        return Ok(());
    }
    let (parent, name) = split_key(key);
    let parent = match open_subdirectory(directory, parent) {
        Err(error) if is_not_found(&error) => return Ok(()),
        opened => opened.map_err(not_applied_error)?,
    };
    match parent.symlink_metadata(name) {
        Err(error) if is_not_found(&error) => return Ok(()),
        found => {
            // A directory is not a value, so there is nothing to delete.
            if found.map_err(not_applied_error)?.is_dir() {
                return Ok(());
            }
        }
    }
    match parent.remove_file(name) {
        Err(error) if is_not_found(&error) => Ok(()),
        Err(error) if is_indeterminate(&error) => Err(indeterminate_error(error)),
        Err(error) => Err(not_applied_error(error)),
        Ok(()) => sync_directory(&parent).map_err(indeterminate_error),
    }
}

/// Splits a key into its parent path (empty for the root) and its file name.
fn split_key(key: &Key) -> (&Path, &OsStr) {
    let bytes = key.as_bytes();
    let (directory, name) = match bytes.iter().rposition(|&byte| byte == b'/') {
        Some(end) => (&bytes[..end], &bytes[end + 1..]),
        None => (&[][..], bytes),
    };
    (Path::new(OsStr::from_bytes(directory)), OsStr::from_bytes(name))
}

/// Opens a subdirectory by its full path from the root, as loads do. This lets symbolic links point upwards as long as
/// they stay inside the root.
fn open_subdirectory(root: &Dir, path: &Path) -> io::Result<Dir> {
    if path.as_os_str().is_empty() { root.try_clone() } else { root.open_dir(path) }
}

fn open_or_create_subdirectory(root: &Dir, path: &Path) -> io::Result<Dir> {
    match open_subdirectory(root, path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => return opened,
    }
    let mut ancestors: Vec<&Path> = path.ancestors().collect();
    ancestors.reverse();
    let mut parent = root.try_clone()?;
    for path in ancestors {
        parent = match (open_subdirectory(root, path), path.file_name()) {
            (Err(error), Some(name)) if error.kind() == io::ErrorKind::NotFound => {
                match parent.create_dir(name) {
                    // A concurrent write created the directory first.
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                    // Sync the parent, or a crash could lose the new directory along with its synced files.
                    result => result.and_then(|()| sync_directory(&parent))?,
                }
                open_subdirectory(root, path)?
            }
            (opened, _) => opened?,
        };
    }
    Ok(parent)
}

/// Writes and syncs a temporary file. Returns its name. Without `access`, the umask decides its mode.
fn write_temp_file(parent: &Dir, value: &[u8], version: Version, access: Option<FileAccess>) -> io::Result<String> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    if access.is_some() {
        options.mode(PRIVATE_MODE);
    }
    for number in 0..TEMP_NAME_ATTEMPTS_MAX {
        let name = format!("{TEMP_PREFIX}{version}-{number}");
        let mut file = match parent.open_with(&name, &options) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
            opened => opened?.into_std(),
        };
        let written = io::Write::write_all(&mut file, value)
            .and_then(|()| access.map_or(Ok(()), |access| access.apply_to(&file)))
            .and_then(|()| file.sync_all());
        if let Err(error) = written {
            let _removed = parent.remove_file(&name);
            return Err(error);
        }
        return Ok(name);
    }
    Err(io::Error::other(format!("there are already {TEMP_NAME_ATTEMPTS_MAX} temporary files for this write")))
}

/// Syncs a directory's entries to disk.
fn sync_directory(directory: &Dir) -> io::Result<()> {
    // Reopen the directory, because the handle may be an `O_PATH` descriptor, which cannot be synced.
    let directory =
        openat(directory, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, rustix::fs::Mode::empty())?;
    Ok(fsync(&directory)?)
}

/// Returns whether the operation may have taken effect despite the error.
fn is_indeterminate(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::STALE | Errno::TIMEDOUT))
}

/// Converts an error that left the value unchanged. An invalid name or size is permanent; other errors, such as a full
/// disk, are retryable.
#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn not_applied_error(error: io::Error) -> UpdateError {
    let is_refused = is_not_found(&error) || Errno::from_io_error(&error) == Some(Errno::FBIG);
    let message = format_args!("the key's file can't be written ({error}): check its directory and the disk");
    if is_refused { UpdateError::refused(message) } else { UpdateError::unreached(message) }
}

#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn indeterminate_error(error: io::Error) -> UpdateError {
    UpdateError::unknown(format_args!("the write may or may not have reached the disk ({error}): check the disk"))
}
