//! [`GroupKey`]: how a key of the program's own type becomes bytes, and back.

use std::{
    fmt::{self, Display, Write},
    ops::Deref,
    str::FromStr,
};

use smallvec::SmallVec;

/// A type that can be the key of a [`GroupOf`](crate::GroupOf).
///
/// Every type with [`Display`] and [`FromStr`] is one, and its key is its text. Integers are therefore decimal and
/// strings UTF-8, so `curl` and SQL reach the same keys. [`Parts`](crate::encoding::Parts) joins several. Implement the trait
/// for other types:
///
/// ```
/// use larder::encoding::{GroupKey, KeyBuffer};
///
/// struct Digest([u8; 32]);
///
/// impl GroupKey for Digest {
///     fn write_key(&self, key: &mut KeyBuffer) {
///         key.push(&self.0);
///     }
///
///     fn parse_key(key: &[u8]) -> Option<Self> {
///         key.try_into().ok().map(Self)
///     }
/// }
/// ```
pub trait GroupKey: Sized + Send + 'static {
    /// Appends the key's bytes. There must be 1 to 1,024 of them, and different keys must have different bytes.
    fn write_key(&self, key: &mut KeyBuffer);

    /// Restores a key from its bytes. The key's owner calls this for the loader. Returns `None` if they are no such
    /// key.
    fn parse_key(key: &[u8]) -> Option<Self>;
}

impl<K: Display + FromStr + Send + 'static> GroupKey for K {
    #[inline]
    fn write_key(&self, key: &mut KeyBuffer) {
        // The buffer never fails, so `Display` did. The empty key is then rejected, where part of a key might match.
        if write!(key, "{self}").is_err() {
            key.0.clear();
        }
    }

    fn parse_key(key: &[u8]) -> Option<Self> {
        str::from_utf8(key).ok()?.parse().ok()
    }
}

/// A key of type `K` or a reference to one. `&str` stands for a `String`.
pub trait AsKey<K> {
    /// Appends the same bytes as [`GroupKey::write_key`].
    fn write_as_key(&self, key: &mut KeyBuffer);
}

impl<K: GroupKey> AsKey<K> for K {
    #[inline]
    fn write_as_key(&self, key: &mut KeyBuffer) {
        self.write_key(key);
    }
}

impl<K: GroupKey> AsKey<K> for &K {
    #[inline]
    fn write_as_key(&self, key: &mut KeyBuffer) {
        K::write_key(self, key);
    }
}

impl AsKey<String> for &str {
    #[inline]
    fn write_as_key(&self, key: &mut KeyBuffer) {
        key.push(self.as_bytes());
    }
}

/// The bytes of a key while it is written. Most keys fit without an allocation. Use [`push`](Self::push) or [`write!`].
#[derive(Default, Debug)]
pub struct KeyBuffer(SmallVec<u8, 64>);

impl KeyBuffer {
    /// Appends bytes to the key.
    #[inline]
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice_copy(bytes);
    }

    #[inline]
    pub(super) fn of<K>(key: &impl AsKey<K>) -> Self {
        let mut buffer = Self::default();
        key.write_as_key(&mut buffer);
        buffer
    }
}

impl Write for KeyBuffer {
    #[inline]
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.push(text.as_bytes());
        Ok(())
    }
}

impl Deref for KeyBuffer {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<[u8]> for KeyBuffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

/// Parses bytes that may come from an HTTP client. Only the key's own spelling is accepted: a value cached under `042`
/// would survive the invalidation of 42.
pub(super) fn parse_exact<K: GroupKey>(bytes: &[u8]) -> Option<K> {
    K::parse_key(bytes).filter(|key| *KeyBuffer::of::<K>(key) == *bytes)
}
