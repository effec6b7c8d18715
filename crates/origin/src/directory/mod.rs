//! An origin that stores each key as a file in a directory.

mod access;
pub(crate) mod store;

use std::{
    ffi::OsStr,
    io::{self, Read},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use cap_std::{
    ambient_authority,
    fs::{Dir, File, OpenOptions, OpenOptionsExt},
};
use futures_util::future::BoxFuture;
use larder_core::{Error, Key, LoadError, LoadRequest, Loaded, Loader};
use rustix::{fs::OFlags, io::Errno};

use crate::{ConfigError, blocking::BlockingPool, definition::Definition, too_large};

/// The maximum number of concurrent file operations. Enough to fill a deep disk queue, while leaving most of tokio's
/// 512 blocking threads free if a network file system hangs.
const THREADS_MAX: usize = 64;

/// The name prefix of files that are being written. No key component may start with it, so partial values are never
/// accessible.
const TEMP_PREFIX: &str = ".larder-tmp-";

/// An origin that serves the files under a directory, using each file's relative path as its key.
///
/// - `/` separates path components: the key `de/home` is the file `home` in the subdirectory `de`. Keys need not be
///   UTF-8.
/// - Every regular file, hidden or not, has exactly one key. Temporary files (`.larder-tmp-*`) have none.
/// - Missing files and invalid paths are reported as not found. A path is invalid if it has an empty component (`/a`,
///   `a//b`, `a/`), a `.` or `..` component, a component that starts with `.larder-tmp-`, or a NUL byte, or if it is
///   too long for the file system.
/// - Symbolic links are followed within the directory. Links that are absolute or lead outside it are reported as not
///   found.
/// - Directories, FIFOs, sockets and devices are reported as not found, without blocking.
/// - The directory is reopened for each load, so it can be swapped as a whole. Replace a file by renaming over it;
///   writing in place can cause torn reads.
///
/// An unreadable file or a missing root directory is an error. Requires a tokio runtime.
///
/// As a [`Store`](larder_core::Store), it writes a temporary file, calls `fsync`, and renames it over the old one. The
/// key therefore has a complete old or new value, even after a power failure. Subdirectories are created as needed and
/// never removed. A write to a symbolic link replaces the link with a file.
///
/// The new file gets the mode of the old one, without the setuid and setgid bits. It also gets the old owner and group
/// if the process may set them. Access control lists are not copied.
///
/// A write is rejected permanently if the path is invalid or names a directory. A full disk or an unwritable directory
/// is a retryable failure. Writes are not fenced: if two nodes write the same file, the last one wins. A killed process
/// may leave a `.larder-tmp-*` file, which is safe to delete while no node is writing.
///
/// # Examples
///
/// ```
/// use larder_core::{Found, Key, LoadRequest, Loader};
/// use larder_origin::DirectoryOrigin;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// let folder = tempfile::tempdir()?;
/// std::fs::write(folder.path().join("greeting"), "hello")?;
///
/// let origin = DirectoryOrigin::open(folder.path())?;
/// let request = |key| LoadRequest {
///     key,
///     previous: None,
///     value_len_max: 1024,
///     deadline: tokio::time::Instant::now() + std::time::Duration::from_secs(10),
/// };
/// let loaded = origin.load(request(Key::new("greeting")?)).await?;
/// assert_eq!(loaded.found, Found::Value("hello".into()));
/// let loaded = origin.load(request(Key::new("../greeting")?)).await?;
/// assert_eq!(loaded.found, Found::Nothing);
/// # Ok(())
/// # }
/// ```
pub struct DirectoryOrigin {
    root: Arc<Path>,
    threads: BlockingPool,
    definition: String,
}

impl DirectoryOrigin {
    /// Opens the directory at `path`, blocking while it checks access. A relative path is resolved against the current
    /// working directory.
    ///
    /// # Errors
    ///
    /// Returns an error for the `path` setting if it cannot be opened as a directory.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, ConfigError> {
        let path = path.into();
        let fail = |error: io::Error| {
            ConfigError::new("path", format!("{} can't be opened as a directory: {error}", path.display()))
        };
        let root = std::path::absolute(&path).map_err(fail)?;
        open_root(&root).map_err(fail)?;
        let definition = Definition::of("directory").with("path", [path.display()]).into_text();
        Ok(Self { root: root.into(), threads: BlockingPool::new(THREADS_MAX), definition })
    }
}

impl std::fmt::Debug for DirectoryOrigin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DirectoryOrigin").field("folder", &self.root).finish_non_exhaustive()
    }
}

impl Loader for DirectoryOrigin {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            if !is_valid_path(&request.key) {
                return Ok(Loaded::nothing());
            }
            let root = Arc::clone(&self.root);
            let read = self.threads.run(move || read(&root, &request.key, request.value_len_max)).await??;
            Ok(read.map_or(Loaded::nothing(), Loaded::value))
        })
    }

    fn definition(&self) -> Option<String> {
        Some(self.definition.clone())
    }

    fn source_id(&self, _salt: u64) -> Option<Vec<u8>> {
        Some(self.root.as_os_str().as_encoded_bytes().into())
    }
}

/// Returns whether `key` is a canonical relative path. Keys like `a//b` and `a/./b` are rejected because they would
/// alias `a/b`.
pub(crate) fn is_valid_path(key: &Key) -> bool {
    let is_name = |part: &[u8]| !matches!(part, b"" | b"." | b"..") && !part.starts_with(TEMP_PREFIX.as_bytes());
    key.as_bytes().split(|&byte| byte == b'/').all(is_name)
}

fn open_root(root: &Path) -> io::Result<Dir> {
    Dir::open_ambient_dir(root, ambient_authority())
}

/// Reads the file for `key`, or returns `None` if it does not exist. Fails without reading if its size exceeds
/// `len_max`.
fn read(root: &Path, key: &Key, len_max: usize) -> Result<Option<Bytes>, Error> {
    let root = open_root(root)
        .map_err(|error| Error::origin(format!("the origin's directory can't be opened ({error}): restore it")))?;
    let Some((file, len)) = open_file(&root, key).map_err(read_error)? else { return Ok(None) };
    if len > len_max as u64 {
        return Err(too_large(len_max));
    }
    // Limit the read as well: the file may grow, and some file systems report no size.
    let mut bytes = Vec::with_capacity(usize::try_from(len).unwrap_or(len_max));
    file.take((len_max as u64).saturating_add(1)).read_to_end(&mut bytes).map_err(read_error)?;
    if bytes.len() > len_max {
        return Err(too_large(len_max));
    }
    Ok(Some(bytes.into_boxed_slice().into()))
}

/// Opens the file for `key` and returns it with its size in bytes. Returns `None` unless it is a regular file inside
/// the directory.
fn open_file(root: &Dir, key: &Key) -> io::Result<Option<(File, u64)>> {
    // NONBLOCK avoids waiting for a FIFO's writer. NOCTTY keeps a terminal from becoming the controlling terminal.
    let flags = (OFlags::NONBLOCK | OFlags::NOCTTY).bits().cast_signed();
    let path = Path::new(OsStr::from_bytes(key.as_bytes()));
    let file = match root.open_with(path, OpenOptions::new().read(true).custom_flags(flags)) {
        Err(error) if is_not_found(&error) => return Ok(None),
        opened => opened?,
    };
    // Check the open handle, because the path may refer to a different file by now.
    let metadata = file.metadata()?;
    Ok(metadata.is_file().then(|| (file, metadata.len())))
}

/// Returns whether the error means that no regular file with this name exists inside the directory.
fn is_not_found(error: &io::Error) -> bool {
    // INVAL and ILSEQ mean an invalid name, such as one with a NUL byte. NXIO and NODEV mean a socket or a device
    // without a driver.
    const NOT_FOUND_ERRNOS: [Errno; 9] = [
        Errno::NOENT,
        Errno::NOTDIR,
        Errno::ISDIR,
        Errno::NAMETOOLONG,
        Errno::LOOP,
        Errno::INVAL,
        Errno::ILSEQ,
        Errno::NXIO,
        Errno::NODEV,
    ];
    match Errno::from_io_error(error) {
        Some(errno) => NOT_FOUND_ERRNOS.contains(&errno),
        // cap-std reports a path that escapes the directory as `PermissionDenied` without an errno.
        None => error.kind() == io::ErrorKind::PermissionDenied,
    }
}

#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn read_error(error: io::Error) -> Error {
    let load_error = Error::origin(format!("the key's file can't be read ({error}): check its permissions"));
    // A permission error affects only this key, whereas a failing disk affects all keys.
    match Errno::from_io_error(&error) {
        Some(Errno::ACCESS | Errno::PERM) => load_error.about_one_key(),
        _ => load_error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses synthetic errors, because file permissions do not apply when the tests run as root.
    #[test]
    fn permission_errors_affect_one_key_and_disk_errors_affect_all() {
        for (errno, is_about_one_key) in [
            (Errno::ACCESS, true),
            (Errno::PERM, true),
            (Errno::IO, false),
            (Errno::STALE, false),
            (Errno::MFILE, false),
        ] {
            assert_eq!(read_error(errno.into()).is_about_one_key(), is_about_one_key, "{errno}");
        }
    }
}
