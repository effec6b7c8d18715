//! The error type for journal operations.

use std::{sync::Arc, time::Duration};

use larder_core::{Error, ErrorKind};

/// The suggested retry delay when the queue is full: long enough for a few commits.
const BUSY_RETRY: Duration = Duration::from_millis(100);

/// The suggested retry delay when the journal or disk is full. Freeing space takes a flush or an operator.
const FULL_RETRY: Duration = Duration::from_secs(1);

/// An error from a journal operation. Cheap to clone, because all writers in a commit receive the same error.
///
/// # Examples
///
/// ```
/// use larder_core::{Error, ErrorKind};
/// use larder_origin::journal::JournalError;
///
/// let error = Error::from(JournalError::Full { bytes_max: 1024 });
/// assert_eq!(error.kind(), ErrorKind::Overloaded);
/// assert!(error.retry_after().is_some());
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JournalError {
    /// Too many writes are waiting for the disk. Nothing was written.
    #[error("the journal has too many writes waiting for the disk: try again")]
    Busy,
    /// The journal has reached its limit of unflushed bytes. Nothing was written.
    #[error(
        "the journal has reached its limit of {bytes_max} bytes of unflushed writes: try again after some are flushed"
    )]
    Full {
        /// The configured limit, in bytes.
        bytes_max: u64,
    },
    /// The disk is full. Nothing was written.
    #[error("the disk of {file} is full: free some space, then try again")]
    NoRoom {
        /// The journal's file.
        file: Arc<str>,
    },
    /// The request is invalid, for example because a field is too long or a dead letter does not exist.
    #[error("{0}")]
    Invalid(Arc<str>),
    /// The disk failed during this write, so its outcome is unknown. Further writes fail until the journal is reopened.
    #[error(
        "the disk failed while writing {file} ({cause}): the outcome of this write is unknown until the node restarts"
    )]
    Unknown {
        /// The journal's file.
        file: Arc<str>,
        /// The underlying I/O error.
        cause: Arc<str>,
    },
    /// The disk failed earlier. Nothing was written, and writes fail until the journal is reopened.
    #[error(
        "the disk failed while writing {file} ({cause}): this node rejects writes until you fix the disk and restart it"
    )]
    Failed {
        /// The journal's file.
        file: Arc<str>,
        /// The underlying I/O error.
        cause: Arc<str>,
    },
    /// The file is corrupt.
    #[error(
        "{file} is damaged: {what}; see `larder journal check`, and remove the file only if you can afford to lose its writes"
    )]
    Damaged {
        /// The journal's file.
        file: Arc<str>,
        /// A description of the damage and the affected record.
        what: Arc<str>,
    },
    /// Another process has the journal open.
    #[error("{file} is open in another process: stop that process, or use a different data_dir")]
    Locked {
        /// The journal's file.
        file: Arc<str>,
    },
    /// The file has an unsupported format version.
    #[error("{file} has format {found}, and this version of Larder supports {known}: use the version that wrote it")]
    Format {
        /// The journal's file.
        file: Arc<str>,
        /// The file's format version.
        found: u32,
        /// The newest format version that this release supports.
        known: u32,
    },
    /// The file can't be opened.
    #[error("{file} can't be opened ({cause}): check that this process can read and write it")]
    Open {
        /// The journal's file.
        file: Arc<str>,
        /// The underlying I/O error.
        cause: Arc<str>,
    },
    /// The journal was closed.
    #[error("the journal is closed: this node is leaving")]
    Closed,
}

impl JournalError {
    pub(crate) fn invalid(what: impl Into<String>) -> Self {
        Self::Invalid(what.into().into())
    }

    /// Returns true if a later retry may succeed without operator action.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        matches!(self, Self::Busy | Self::Full { .. } | Self::NoRoom { .. })
    }
}

impl From<JournalError> for Error {
    fn from(error: JournalError) -> Self {
        let message = error.to_string();
        match error {
            JournalError::Busy => Self::new(ErrorKind::Overloaded, message).with_retry_after(BUSY_RETRY),
            JournalError::Full { .. } | JournalError::NoRoom { .. } => {
                Self::new(ErrorKind::Overloaded, message).with_retry_after(FULL_RETRY)
            }
            JournalError::Invalid(_) => Self::new(ErrorKind::Invalid, message),
            JournalError::Unknown { .. } => Self::new(ErrorKind::Indeterminate, message),
            JournalError::Closed => Self::new(ErrorKind::Draining, message),
            // This node can't store writes. Report overload, but without a retry delay, since recovery time is unknown.
            _ => Self::new(ErrorKind::Overloaded, message),
        }
    }
}
