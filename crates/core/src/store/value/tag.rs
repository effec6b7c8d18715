//! [`Tag`] and [`Tags`]: labels for invalidating related entries together.

use std::{
    cmp::Ordering,
    hash::{Hash, Hasher},
};

use crate::support::{CRC_64, crc_32};

/// Number of distinct [tag numbers](Tag::number).
pub const TAG_COUNT: u16 = 4_096;

/// Maximum tags per entry. Each one is checked on every hit.
pub const TAGS_MAX: usize = 15;

/// A hashed tag name: one of [`TAG_COUNT`] numbers, and a fingerprint that tells the names of one number apart.
///
/// A tag [without a fingerprint](Self::new) stands for every name with its number. It is invalidated together with each
/// of them and compares equal to each, so don't mix the two kinds in a set.
///
/// # Examples
///
/// ```
/// use larder_core::store::Tag;
///
/// assert_eq!(Tag::of(b"country:de"), Tag::of(b"country:de"));
/// assert_eq!(Tag::new(4_096), None);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Tag {
    number: u16,
    fingerprint: TagFingerprint,
}

/// 31 more bits of a name's hash, below a top bit that is always set. Zero matches any name.
#[derive(Clone, Copy, Eq, Default, Debug)]
struct TagFingerprint(u32);

impl TagFingerprint {
    const ANY: Self = Self(0);
    const TOP_BIT: u32 = 1 << 31;

    fn of(name: &[u8]) -> Self {
        // CRCs are linear, so similar names would collide in whole series without the multiplication.
        Self((CRC_64.checksum(name).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33) as u32 | Self::TOP_BIT)
    }
}

impl Ord for TagFingerprint {
    fn cmp(&self, other: &Self) -> Ordering {
        if self.0 == 0 || other.0 == 0 { Ordering::Equal } else { self.0.cmp(&other.0) }
    }
}

impl PartialOrd for TagFingerprint {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for TagFingerprint {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Hash for TagFingerprint {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl Tag {
    /// Hashes a tag name, alike on every node. The number is the low bits of its CRC-32 (IEEE).
    #[must_use]
    pub fn of(name: &[u8]) -> Self {
        Self { number: (crc_32(name) % u32::from(TAG_COUNT)) as u16, fingerprint: TagFingerprint::of(name) }
    }

    /// Returns the tag with this number, or `None` if it is out of range.
    #[must_use]
    pub const fn new(number: u16) -> Option<Self> {
        if number < TAG_COUNT { Some(Self { number, fingerprint: TagFingerprint::ANY }) } else { None }
    }

    /// Returns the tag's number, which is less than [`TAG_COUNT`].
    #[must_use]
    pub const fn number(self) -> u16 {
        self.number
    }

    /// Returns the fingerprint that travels between nodes. It is at least 2^31.
    #[doc(hidden)]
    #[must_use]
    pub fn fingerprint(self) -> Option<u32> {
        (self.fingerprint.0 != 0).then_some(self.fingerprint.0)
    }

    /// Adds a fingerprint that a peer sent, unless `bits` is none.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_fingerprint(self, bits: u32) -> Self {
        if bits & TagFingerprint::TOP_BIT == 0 { self } else { Self { fingerprint: TagFingerprint(bits), ..self } }
    }
}

/// Up to [`TAGS_MAX`] tags of an entry.
///
/// # Examples
///
/// ```
/// use larder_core::store::{Tag, Tags};
///
/// let tags: Tags = ["de", "shoes"].iter().map(|name| Tag::of(name.as_bytes())).collect();
/// assert_eq!(tags.iter().count(), 2);
/// assert!(Tags::NONE.is_empty());
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[repr(C, align(8))]
pub struct Tags {
    len: u16,
    tags: [Tag; TAGS_MAX],
}

impl Tags {
    /// No tags.
    pub const NONE: Self = Self { len: 0, tags: [Tag { number: 0, fingerprint: TagFingerprint::ANY }; TAGS_MAX] };

    /// Hashes tag names, skipping repeated ones. Returns `None` if more than [`TAGS_MAX`] remain.
    pub fn from_names(names: impl IntoIterator<Item: AsRef<[u8]>>) -> Option<Self> {
        let mut tags = Self::NONE;
        let mut hashed = names.into_iter().map(|name| Tag::of(name.as_ref()));
        hashed.all(|tag| tags.iter().any(|known| known == tag) || tags.push(tag)).then_some(tags)
    }

    /// Adds a tag. Returns false without adding it if there are already [`TAGS_MAX`].
    pub fn push(&mut self, tag: Tag) -> bool {
        let Some(free) = self.tags.get_mut(usize::from(self.len)) else { return false };
        *free = tag;
        self.len += 1;
        true
    }

    /// Returns true if there are no tags.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Iterates over the tags in insertion order.
    pub fn iter(&self) -> impl Iterator<Item = Tag> + '_ {
        self.tags[..usize::from(self.len)].iter().copied()
    }
}

/// Collects the first [`TAGS_MAX`] tags and ignores the rest.
impl FromIterator<Tag> for Tags {
    fn from_iter<I: IntoIterator<Item = Tag>>(tags: I) -> Self {
        let mut all = Self::NONE;
        for tag in tags {
            if !all.push(tag) {
                break;
            }
        }
        all
    }
}
