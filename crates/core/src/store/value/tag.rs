//! [`Tag`], [`Tags`] and [`TagList`]: labels for invalidating related entries together.

use std::{
    cmp::Ordering,
    hash::{Hash, Hasher},
};

use crate::support::{CRC_64, crc_32};

/// Number of distinct [tag numbers](Tag::number).
pub const TAG_COUNT: u16 = 4_096;

/// Maximum tags in a [`Tags`]. A [`TagList`] holds more.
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

/// Up to [`TAGS_MAX`] tags of an entry, without an allocation. Use a [`TagList`] if there may be more.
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
    /// `None` while there are no tags. [`Tags::NONE`] could not be a pattern if it held a [`Tag`], whose equality is
    /// not structural.
    tags: Option<[Tag; TAGS_MAX]>,
}

impl Tags {
    /// No tags.
    pub const NONE: Self = Self { len: 0, tags: None };

    /// Hashes tag names, skipping repeated ones. Returns `None` if more than [`TAGS_MAX`] remain.
    pub fn from_names(names: impl IntoIterator<Item: AsRef<[u8]>>) -> Option<Self> {
        let mut tags = Self::NONE;
        let mut hashed = names.into_iter().map(|name| Tag::of(name.as_ref()));
        hashed.all(|tag| tags.iter().any(|known| known == tag) || tags.push(tag)).then_some(tags)
    }

    /// Adds a tag. Returns false without adding it if there are already [`TAGS_MAX`].
    pub fn push(&mut self, tag: Tag) -> bool {
        let Some(free) = self.tags.get_or_insert_default().get_mut(usize::from(self.len)) else { return false };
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
        self.tags.as_ref().map_or(&[][..], |tags| &tags[..usize::from(self.len)]).iter().copied()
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

/// All tags of a value, up to [`LEN_MAX`](Self::LEN_MAX).
///
/// No constructor drops a tag, because an invalidation of that tag would then miss the value.
///
/// # Examples
///
/// ```
/// use larder_core::{Value, store::TagList};
///
/// let tags = TagList::from_names((0..40).map(|id| format!("product:{id}"))).ok_or("too many tags")?;
/// assert_eq!(Value::from("<html>").with_tag_list(tags).tag_list().len(), 40);
/// # Ok::<(), &str>(())
/// ```
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct TagList(pub(super) Box<[Tag]>);

impl TagList {
    /// Maximum tags per value. That many take 8 KiB of the cache, and about as much of each message with the value.
    pub const LEN_MAX: usize = 1_024;

    /// Hashes tag names, skipping repeated ones. Returns `None` if more than [`LEN_MAX`](Self::LEN_MAX) remain.
    pub fn from_names(names: impl IntoIterator<Item: AsRef<[u8]>>) -> Option<Self> {
        // Only a tag whose number has occurred can be a repetition, which spares most tags the search.
        let (mut tags, mut numbers_seen) = (Vec::new(), [0_u64; TAG_COUNT as usize / 64]);
        for name in names {
            let tag = Tag::of(name.as_ref());
            let (word, bit) = (&mut numbers_seen[usize::from(tag.number / 64)], 1 << (tag.number % 64));
            if *word & bit != 0 && tags.contains(&tag) {
                continue;
            }
            if tags.len() == Self::LEN_MAX {
                return None;
            }
            *word |= bit;
            tags.push(tag);
        }
        Some(Self(tags.into()))
    }

    /// Collects tags that are already hashed. Returns `None` if there are more than [`LEN_MAX`](Self::LEN_MAX).
    pub fn from_tags(tags: impl IntoIterator<Item = Tag>) -> Option<Self> {
        let tags: Box<[Tag]> = tags.into_iter().take(Self::LEN_MAX + 1).collect();
        (tags.len() <= Self::LEN_MAX).then_some(Self(tags))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_tags_match_the_constant_as_a_pattern() {
        let all = [Tags::default(), Tags::from_iter([]), Tags::from_iter([Tag::default()])];
        assert_eq!(all.map(|tags| matches!(tags, Tags::NONE)), [true, true, false]);
    }

    #[test]
    fn list_skips_only_repeated_names_and_refuses_too_many() {
        let names = |count: usize| (0..count).map(|id| format!("product:{id}"));
        let hashed = |count| names(count).map(|name| Tag::of(name.as_bytes()));
        let list = TagList::from_names(names(TagList::LEN_MAX).chain(names(9))).unwrap();
        assert_eq!(Some(list), TagList::from_tags(hashed(TagList::LEN_MAX)));
        assert_eq!(TagList::from_names(names(TagList::LEN_MAX + 1)), None);
        assert_eq!(TagList::from_tags(hashed(TagList::LEN_MAX + 1)), None);
        let twins = names(100_000).filter(|name| Tag::of(name.as_bytes()).number() == 7).take(2);
        assert_eq!(TagList::from_names(twins).unwrap().0.len(), 2, "names that share a number are distinct");
    }
}
