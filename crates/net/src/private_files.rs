//! Creates the files and directories of a node's data directory, which only the node's user may read.
//!
//! The journal and the snapshot hold values, and a node trusts what the other files say. The umask can't be relied on,
//! because the usual one lets every user of the machine read a new file.

use std::{
    ffi::OsString,
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    path::Path,
};

const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// The permissions of the group and of all other users.
const SHARED_BITS: u32 = 0o077;

/// Opens `path` as a private file. A file that exists already becomes private too, if this user may change its mode.
pub fn open(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let file = options.mode(FILE_MODE).open(path)?;
    let metadata = file.metadata()?;
    let mode = metadata.permissions().mode();
    if metadata.is_file() && mode & SHARED_BITS != 0 {
        match file.set_permissions(Permissions::from_mode(mode & !SHARED_BITS)) {
            // The file is another user's, or the options of its mount fix the mode. Either is the operator's choice.
            Err(error) if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported) => {}
            changed => changed?,
        }
    }
    Ok(file)
}

/// Creates a private directory and its missing parents, and syncs each new entry so that it survives a crash. A
/// directory that exists keeps its mode, because other programs may use it too.
pub fn create_directory(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    let parent = parent_directory(directory);
    if parent != directory {
        create_directory(parent)?;
    }
    match DirBuilder::new().mode(DIRECTORY_MODE).create(directory) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        created => created?,
    }
    sync_directory(parent)
}

/// Replaces the file at `path` with a private one, atomically and durably. Creates its directory if necessary.
pub fn replace(path: &Path, contents: &[u8]) -> io::Result<()> {
    let directory = parent_directory(path);
    create_directory(directory)?;
    // Some names end with a node's name, so with a suffix the temporary name could be that of another node's file.
    let mut new_name = OsString::from("new-");
    new_name.push(path.file_name().ok_or(io::ErrorKind::InvalidInput)?);
    let new_path = directory.join(new_name);
    let mut file = open(&new_path, File::options().write(true).create(true).truncate(true))?;
    file.write_all(contents)?;
    file.sync_all()?;
    fs::rename(new_path, path)?;
    sync_directory(directory)
}

/// Makes the creation, renaming and removal of the directory's files durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Returns the directory that holds `path`, which is the working directory for a bare name.
#[must_use]
pub fn parent_directory(path: &Path) -> &Path {
    match path.parent() {
        Some(directory) if !directory.as_os_str().is_empty() => directory,
        _ => Path::new("."),
    }
}
