//! The [`Key`] type that identifies a value within a group.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
    num::NonZeroU8,
};

use bytes::Bytes;

use super::error::Error;

/// The longest key, in bytes.
///
/// Long enough for a URL or a composed identifier, short enough that a thousand of them fit into one batch.
pub const KEY_LEN_MAX: usize = 1024;

/// A cache key of 1 to [`KEY_LEN_MAX`] arbitrary bytes. Cheap to clone.
///
/// # Examples
///
/// ```
/// use larder_core::Key;
///
/// let key = Key::new("user:42")?;
/// assert_eq!(key.as_bytes(), b"user:42");
/// assert!(Key::new("").unwrap_err().is_invalid());
/// # Ok::<(), larder_core::Error>(())
/// ```
#[derive(Clone)]
pub struct Key(KeyRepr);

/// The longest key stored inline. Fits a UUID string or a typical prefix plus a number. A key passes through several
/// tables during a fetch, and a heap key would touch an extra cache line in each.
const INLINE_LEN_MAX: usize = 39;

#[derive(Clone)]
enum KeyRepr {
    Inline(ShortKey),
    Shared(Bytes),
}

/// A key stored inline, in exactly five aligned words so that it is copied word by word. The length is never zero,
/// which lets the compiler store the enum's tag in that byte.
#[derive(Clone, Copy)]
#[repr(C, align(8))]
struct ShortKey {
    bytes: [u8; INLINE_LEN_MAX],
    len: NonZeroU8,
}

impl Key {
    /// Creates a key from `bytes`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if `bytes` is empty, or
    /// [`ErrorKind::TooLarge`](crate::ErrorKind::TooLarge) if it is longer than [`KEY_LEN_MAX`].
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, Error> {
        let bytes = bytes.into();
        Self::check(&bytes)?;
        Ok(Self::try_inline(&bytes).unwrap_or(Self(KeyRepr::Shared(bytes))))
    }

    /// Copies `bytes` into a new key. Fails like [`Key::new`].
    #[inline]
    pub fn copy_from(bytes: &[u8]) -> Result<Self, Error> {
        Self::check(bytes)?;
        Ok(Self::try_inline(bytes).unwrap_or_else(|| Self(KeyRepr::Shared(Bytes::copy_from_slice(bytes)))))
    }

    /// Copies the key out of any shared buffer, so that a key sliced from a large message does not keep the message
    /// alive.
    #[must_use]
    pub fn detached(self) -> Self {
        match self.0 {
            KeyRepr::Inline(_) => self,
            KeyRepr::Shared(bytes) => Self(KeyRepr::Shared(Bytes::copy_from_slice(&bytes))),
        }
    }

    #[inline]
    fn try_inline(key: &[u8]) -> Option<Self> {
        let mut bytes = [0; INLINE_LEN_MAX];
        bytes.get_mut(..key.len())?.copy_from_slice(key);
        let len = NonZeroU8::new(u8::try_from(key.len()).ok()?)?;
        Some(Self(KeyRepr::Inline(ShortKey { bytes, len })))
    }

    /// Checks that `bytes` is a valid key without creating one. Fails like [`Key::new`].
    #[inline]
    pub fn check(bytes: &[u8]) -> Result<(), Error> {
        match bytes.len() {
            1..=KEY_LEN_MAX => Ok(()),
            len => Err(Error::invalid_key_len(len)),
        }
    }

    /// Returns the key's bytes.
    #[inline]
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            KeyRepr::Inline(ShortKey { bytes, len }) => &bytes[..usize::from(len.get())],
            KeyRepr::Shared(bytes) => bytes,
        }
    }

    /// Returns the key as [`Bytes`]. A long key shares its buffer; a short one is copied.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        match &self.0 {
            KeyRepr::Inline(_) => Bytes::copy_from_slice(self.as_bytes()),
            KeyRepr::Shared(bytes) => bytes.clone(),
        }
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Key {}

/// Hashes like the byte slice, so that maps can be queried with `&[u8]`.
impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl AsRef<[u8]> for Key {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

/// Shows only the length and first bytes, because keys may be secret.
impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.as_bytes();
        let head = &bytes[..bytes.len().min(8)];
        let dots = if head.len() < bytes.len() { "…" } else { "" };
        write!(f, "Key({}{dots}, {} bytes)", head.escape_ascii(), bytes.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_1_to_1024_bytes() {
        assert!(Key::new(vec![]).is_err());
        assert!(Key::new(vec![0]).is_ok());
        assert!(Key::new(vec![0xff; KEY_LEN_MAX]).is_ok());
        assert!(Key::copy_from(&[7; KEY_LEN_MAX + 1]).unwrap_err().is_too_large());
    }

    #[test]
    fn inline_and_shared_keys_behave_the_same() {
        for len in [1, INLINE_LEN_MAX - 1, INLINE_LEN_MAX, INLINE_LEN_MAX + 1, KEY_LEN_MAX] {
            let bytes: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
            let made = [Key::new(bytes.clone()), Key::copy_from(&bytes), Key::new(bytes.clone()).map(Key::detached)];
            for key in made.map(Result::unwrap) {
                assert_eq!((key.as_bytes(), &key.to_bytes()[..]), (&bytes[..], &bytes[..]));
            }
        }
        let keys =
            ["a", "ab", &"a".repeat(40), &"b".repeat(40), "b"].map(|key| Key::copy_from(key.as_bytes()).unwrap());
        let mut sorted = keys.clone();
        sorted.sort();
        assert_eq!(sorted.map(|key| key.to_bytes()), ["a", &"a".repeat(40), "ab", "b", &"b".repeat(40)]);
        let found: std::collections::HashSet<Key> = keys.into();
        assert!(found.contains(&b"ab"[..]) && found.contains("b".repeat(40).as_bytes()) && !found.contains(&b"bb"[..]));
    }

    #[test]
    fn debug_shows_the_first_bytes_only() {
        let key = Key::new("session:very-secret").unwrap();
        assert_eq!(format!("{key:?}"), "Key(session:…, 19 bytes)");
    }
}
