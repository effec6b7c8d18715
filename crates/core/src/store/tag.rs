//! [`Tag`] and [`Tags`]: labels for invalidating related entries together.

use crate::checksum::crc_32;

/// Number of distinct tag hashes. A store keeps one invalidation timestamp for each, 32 KiB in total.
pub const TAG_COUNT: u16 = 4_096;

/// Maximum tags per entry, chosen so that the tags and their count fit in four words.
pub const TAGS_MAX: usize = 15;

/// A tag name hashed to one of [`TAG_COUNT`] values. Tags that collide are invalidated together, which causes extra
/// loads but never stale reads.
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
pub struct Tag(u16);

impl Tag {
    /// Hashes a tag name using the low bits of its CRC-32 (IEEE). The result is the same on every node.
    #[must_use]
    pub fn of(name: &[u8]) -> Self {
        Self((crc_32(name) % u32::from(TAG_COUNT)) as u16)
    }

    /// Returns the tag with this number, or `None` if it is out of range.
    #[must_use]
    pub const fn new(number: u16) -> Option<Self> {
        if number < TAG_COUNT { Some(Self(number)) } else { None }
    }

    /// Returns the tag's number, which is less than [`TAG_COUNT`].
    #[must_use]
    pub const fn number(self) -> u16 {
        self.0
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
    pub const NONE: Self = Self { len: 0, tags: [Tag(0); TAGS_MAX] };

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
