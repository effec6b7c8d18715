//! The name of a lock, the token of its holder, and the longest time for which it can be held.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;

use super::error::{Error, ErrorKind};
use crate::support::Escaped;

/// The maximum length of a lock name in bytes. Equal to the key limit, so that any key can name a lock.
pub const LOCK_NAME_LEN_MAX: usize = 1024;

/// The maximum length of a token in bytes. Enough for every backend, and short enough for a URL.
pub const LOCK_TOKEN_LEN_MAX: usize = 128;

/// The longest lock TTL, which bounds how long a dead holder blocks waiters.
pub const LOCK_TTL_MAX: Duration = Duration::from_secs(60);

/// How long a new owner grants no locks in a slot if the previous owner did not hand over its locks.
pub(crate) const QUIET_PERIOD: Duration = LOCK_TTL_MAX;

/// A lock name of 1 to [`LOCK_NAME_LEN_MAX`] arbitrary bytes. Cheap to clone.
///
/// ```
/// use larder_core::lock::LockName;
///
/// assert_eq!(LockName::new("nightly-job")?.as_bytes(), b"nightly-job");
/// assert!(LockName::new("").unwrap_err().is_invalid());
/// # Ok::<(), larder_core::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockName(Bytes);

impl LockName {
    /// Creates a lock name from `bytes`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if `bytes` is empty, or [`ErrorKind::TooLarge`] if it is longer than
    /// [`LOCK_NAME_LEN_MAX`].
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, Error> {
        let bytes = bytes.into();
        match bytes.len() {
            0 => Err(Error::new(ErrorKind::Invalid, "the lock's name is empty: give it 1 to 1024 bytes".to_owned())),
            1..=LOCK_NAME_LEN_MAX => Ok(Self(bytes)),
            len => {
                let message = format!("the lock's name has {len} bytes: the limit is {LOCK_NAME_LEN_MAX}");
                Err(Error::new(ErrorKind::TooLarge, message))
            }
        }
    }

    /// Returns the name's bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for LockName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", Escaped(&self.0))
    }
}

/// The secret that proves ownership of a lock. The service issues it, and every node accepts it.
///
/// Anyone with the token can renew or release the lock, so `Debug` hides it to keep it out of logs.
///
/// ```
/// use larder_core::lock::LockToken;
///
/// let token = LockToken::new("694d8f1a-42")?;
/// assert_eq!((token.as_str(), format!("{token:?}").as_str()), ("694d8f1a-42", "LockToken(…)"));
/// assert!(LockToken::new("a b").unwrap_err().is_invalid());
/// # Ok::<(), larder_core::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct LockToken(Arc<str>);

impl LockToken {
    /// Creates a token from `text`. Checks only the syntax, not whether the token holds a lock.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] unless `text` consists of 1 to [`LOCK_TOKEN_LEN_MAX`] letters, digits, `-`, `.` or `_`.
    /// Tokens appear unescaped in URLs.
    pub fn new(text: impl Into<Arc<str>>) -> Result<Self, Error> {
        let text = text.into();
        let is_url_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        if (1..=LOCK_TOKEN_LEN_MAX).contains(&text.len()) && text.bytes().all(is_url_safe) {
            return Ok(Self(text));
        }
        Err(Error::new(
            ErrorKind::Invalid,
            "invalid lock token: pass the token that came with the lock, unchanged".to_owned(),
        ))
    }

    /// Returns the token as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for LockToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LockToken(…)")
    }
}
