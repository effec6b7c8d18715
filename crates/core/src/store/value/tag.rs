//! [`Tag`], [`Tags`] and [`TagList`]: labels for invalidating related entries together.

use crate::{
    store::section::SECTION_FINGERPRINT,
    support::{CRC_64, crc_32},
};

/// Number of distinct [tag numbers](Tag::number).
pub const TAG_COUNT: u16 = 4_096;

/// Maximum tags in a [`Tags`]. A [`TagList`] holds more.
pub const TAGS_MAX: usize = 15;

/// The bit that is set in every fingerprint.
const HAS_FINGERPRINT: u32 = 1 << 31;

/// A hashed tag name: one of [`TAG_COUNT`] numbers, and a fingerprint that tells the names of one number apart.
///
/// A tag [without a fingerprint](Self::new) stands for every name with its number. It is invalidated together with each
/// of them, but equals none of them.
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
    /// 31 more bits of the name's hash, below [`HAS_FINGERPRINT`]. Zero if the name is unknown.
    fingerprint: u32,
}

impl Tag {
    /// Hashes a tag name, alike on every node. The number is the low bits of its CRC-32 (IEEE).
    #[must_use]
    pub fn of(name: &[u8]) -> Self {
        let number = (crc_32(name) % u32::from(TAG_COUNT)) as u16;
        // CRCs are linear, so similar names would collide in whole series without the multiplication.
        let mixed = CRC_64.checksum(name).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Self { number, fingerprint: ((mixed >> 33) as u32 | HAS_FINGERPRINT).min(SECTION_FINGERPRINT - 1) }
    }

    /// Returns the tag with this number, or `None` if it is out of range.
    #[must_use]
    pub const fn new(number: u16) -> Option<Self> {
        if number < TAG_COUNT { Some(Self { number, fingerprint: 0 }) } else { None }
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
        (self.fingerprint != 0).then_some(self.fingerprint)
    }

    /// Adds a fingerprint that a peer sent, unless `bits` is none.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_fingerprint(self, bits: u32) -> Self {
        if bits & HAS_FINGERPRINT == 0 { self } else { Self { fingerprint: bits, ..self } }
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
    tags: [Tag; TAGS_MAX],
}

impl Tags {
    /// No tags.
    pub const NONE: Self = Self { len: 0, tags: [Tag { number: 0, fingerprint: 0 }; TAGS_MAX] };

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

/// Panics if there are more than [`TAGS_MAX`] tags, because an invalidation of a dropped tag would miss the value.
impl FromIterator<Tag> for Tags {
    fn from_iter<I: IntoIterator<Item = Tag>>(tags: I) -> Self {
        let mut all = Self::NONE;
        for tag in tags {
            assert!(all.push(tag), "`Tags` holds at most {TAGS_MAX} tags: use `TagList::from_tags`");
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
/// assert_eq!(Value::from("<html>").with_tag_list(tags).tags().len(), 40);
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
    use std::collections::BTreeSet;

    use super::*;
    use crate::Value;

    #[test]
    fn empty_tags_match_the_constant_as_a_pattern() {
        let all = [Tags::default(), Tags::from_iter([]), Tags::from_iter([Tag::default()])];
        assert_eq!(all.map(|tags| matches!(tags, Tags::NONE)), [true, true, false]);
    }

    #[test]
    fn value_returns_all_its_tags() {
        let tags = Vec::from_iter((0..TagList::LEN_MAX).map(|id| Tag::of(&id.to_be_bytes())));
        let value = Value::from("v").with_tag_list(TagList::from_tags(tags.clone()).unwrap());
        assert_eq!(value.tags(), tags);
    }

    #[test]
    #[should_panic(expected = "use `TagList::from_tags`")]
    fn collecting_too_many_tags_drops_none_silently() {
        let _: Tags = (0..=TAGS_MAX).map(|id| Tag::of(&id.to_be_bytes())).collect();
    }

    #[test]
    fn tag_without_a_fingerprint_equals_no_name_with_its_number() {
        let number = Tag::new(7).unwrap();
        let names = (0_u32..).map(|id| Tag::of(&id.to_be_bytes())).filter(|tag| tag.number() == 7);
        let tags = Vec::from_iter([number].into_iter().chain(names.take(2)));
        assert!(!tags[1..].contains(&number));
        assert_eq!(BTreeSet::from_iter(&tags).len(), 3);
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
