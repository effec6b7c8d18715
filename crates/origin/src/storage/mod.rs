//! [`Storage`]: the journal's interface to a single file on disk.
//!
//! [`DiskStorage`] uses the real file system. The fake (feature `testing`) injects seeded faults and drops, tears and
//! reorders unsynced writes. Calls are unbuffered and go straight to the operating system.

mod disk;
#[cfg(feature = "testing")]
pub mod fake;

use std::{fmt, io, sync::Arc};

pub use disk::DiskStorage;
pub(crate) use disk::ReadOnlyFile;

/// A callback that writes the initial contents of a new file.
pub type Fill<'a> = &'a mut dyn FnMut(&Arc<dyn StorageFile>) -> io::Result<()>;

/// Opens or creates a single file.
pub trait Storage: fmt::Debug + Send + Sync + 'static {
    /// Returns the file's name for use in messages.
    fn name(&self) -> String;

    /// Opens the file with exclusive access until the returned handle is dropped.
    ///
    /// A missing file is created atomically: it gets its name only after `fill` has written and synced it. An existing
    /// file is therefore always initialized.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::WouldBlock`] if the file is already open, or the underlying I/O error.
    fn open(&self, fill: Fill<'_>) -> io::Result<Arc<dyn StorageFile>>;
}

/// An open file. Positions and lengths are in bytes.
///
/// A write is durable only after a later [`sync`](Self::sync) succeeds. After a failed sync the contents on disk are
/// unknown, even if another sync succeeds.
pub trait StorageFile: fmt::Debug + Send + Sync + 'static {
    /// Returns the file's length.
    ///
    /// # Errors
    ///
    /// Returns the underlying I/O error.
    fn len(&self) -> io::Result<u64>;

    /// Returns true if the file is empty.
    ///
    /// # Errors
    ///
    /// Returns the underlying I/O error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `into` with the bytes at offset `at`. Reading past the end is an error.
    ///
    /// # Errors
    ///
    /// Returns the underlying I/O error.
    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()>;

    /// Writes `bytes` at offset `at`. After [`io::ErrorKind::StorageFull`], they may be partly written.
    ///
    /// # Errors
    ///
    /// Returns the underlying I/O error.
    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()>;

    /// Truncates the file or extends it with zeroes. Preallocates the space if possible; otherwise later writes may
    /// find the disk full.
    ///
    /// # Errors
    ///
    /// Returns the underlying I/O error.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Makes all previous writes and the file's length durable.
    ///
    /// # Errors
    ///
    /// Returns the underlying I/O error.
    fn sync(&self) -> io::Result<()>;

    /// Returns the size of the reserve, which is disk space set aside for writes to this file, or `None` if there is no
    /// reserve.
    ///
    /// # Errors
    ///
    /// Returns the underlying I/O error.
    fn reserve_len(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }

    /// Resizes the reserve. Released space is available as soon as this returns.
    ///
    /// # Errors
    ///
    /// Returns the underlying I/O error. [`io::ErrorKind::StorageFull`] leaves the reserve unchanged, and
    /// [`io::ErrorKind::Unsupported`] means that reserves are not supported.
    fn set_reserve_len(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the total capacity of the disk.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::Unsupported`] if the capacity is unknown, or the underlying I/O error.
    fn disk_len(&self) -> io::Result<u64> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
