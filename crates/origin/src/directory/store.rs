//! Writes: a new file is made beside the old one, brought to the disk whole, and renamed over it.

use std::{ffi::OsStr, io, os::unix::ffi::OsStrExt, path::Path, sync::Arc};

use cap_std::fs::{Dir, OpenOptions};
use futures_util::future::BoxFuture;
use larder_core::{Change, Key, Store, Update, UpdateError, Version};
use rustix::{
    fs::{OFlags, fsync, openat},
    io::Errno,
};

use super::{DirectoryOrigin, TEMP_PREFIX, is_not_found, is_valid_path, open_root};

/// How many names are tried for a new file. Each is of this change alone, unless it is repeated while the first try still runs, or was
/// broken off before by the end of the process.
const TEMP_NAME_ATTEMPTS_MAX: u32 = 16;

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
        UpdateError::unreached(format_args!("the origin's folder can't be opened ({error}): put it back"))
    })?;
    match &update.change {
        Change::Put(value) => put(&directory, &update.key, value, update.version),
        Change::Delete => delete(&directory, &update.key),
    }
}

fn put(directory: &Dir, key: &Key, value: &[u8], version: Version) -> Result<(), UpdateError> {
    if !is_valid_path(key) {
        return Err(UpdateError::refused("no file of the origin's folder can have such a name: choose another key"));
    }
    let (parent, name) = split_key(key);
    let parent = open_or_create_subdirectory(directory, parent).map_err(not_applied_error)?;
    let written = write_temp_file(&parent, value, version).map_err(not_applied_error)?;
    let renamed = parent.rename(&written, &parent, name).map_err(|error| {
        // Without the rename nothing has changed; but a disk that failed may have done it.
        if is_indeterminate(&error) { indeterminate_error(error) } else { not_applied_error(error) }
    });
    if renamed.is_err() {
        // It is one file more than there should be, and harms nobody.
        let _removed = parent.remove_file(&written);
    }
    renamed?;
    sync_directory(&parent).map_err(indeterminate_error)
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
            // A folder has no value.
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

/// The path of the folder that a key's file is in, which is empty for the origin's own, and the file's name.
fn split_key(key: &Key) -> (&Path, &OsStr) {
    let bytes = key.as_bytes();
    let (directory, name) = match bytes.iter().rposition(|&byte| byte == b'/') {
        Some(end) => (&bytes[..end], &bytes[end + 1..]),
        None => (&[][..], bytes),
    };
    (Path::new(OsStr::from_bytes(directory)), OsStr::from_bytes(name))
}

/// Opens a folder by its whole path from the origin's folder, as loads do: a link on the way may lead up again, as long as it stays inside
/// of that one.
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
                    // Another write was faster.
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                    // Without this, a file that is on the disk may be in a folder that isn't.
                    result => result.and_then(|()| sync_directory(&parent))?,
                }
                open_subdirectory(root, path)?
            }
            (opened, _) => opened?,
        };
    }
    Ok(parent)
}

/// Writes a new file to the disk, and tells its name.
fn write_temp_file(parent: &Dir, value: &[u8], version: Version) -> io::Result<String> {
    for number in 0..TEMP_NAME_ATTEMPTS_MAX {
        let name = format!("{TEMP_PREFIX}{version}-{number}");
        let mut file = match parent.open_with(&name, OpenOptions::new().write(true).create_new(true)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
            opened => opened?,
        };
        let written = io::Write::write_all(&mut file, value).and_then(|()| file.sync_all());
        if let Err(error) = written {
            let _removed = parent.remove_file(&name);
            return Err(error);
        }
        return Ok(name);
    }
    Err(io::Error::other(format!("there are already {TEMP_NAME_ATTEMPTS_MAX} files of this change")))
}

/// Brings what a folder lists to the disk.
fn sync_directory(directory: &Dir) -> io::Result<()> {
    // What `folder` itself is may be good for nothing but to open things beneath it.
    let directory =
        openat(directory, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, rustix::fs::Mode::empty())?;
    Ok(fsync(&directory)?)
}

/// Whether an operation failed in such a way that it may have been done all the same.
fn is_indeterminate(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::STALE | Errno::TIMEDOUT))
}

/// What failed before anything changed. The change is to blame if no file can have its name or its size; else it may be made once there is
/// room, or the folder may be written to again.
#[expect(clippy::needless_pass_by_value, reason = "takes it as `map_err` gives it")]
fn not_applied_error(error: io::Error) -> UpdateError {
    let is_refused = is_not_found(&error) || Errno::from_io_error(&error) == Some(Errno::FBIG);
    let message = format_args!("the key's file can't be written ({error}): see its folder and its disk");
    if is_refused { UpdateError::refused(message) } else { UpdateError::unreached(message) }
}

#[expect(clippy::needless_pass_by_value, reason = "takes it as `map_err` gives it")]
fn indeterminate_error(error: io::Error) -> UpdateError {
    UpdateError::unknown(format_args!("nobody knows if the key's file is on the disk ({error}): see to the disk"))
}
