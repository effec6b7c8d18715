//! [`Section`]: a numbered part of a group's keys, which can be invalidated at once. Redis databases that share a group
//! are its sections.

use super::{TAG_COUNT, Tag};

/// The fingerprint of the tags that stand for sections. No name has it.
pub(super) const SECTION_FINGERPRINT: u32 = u32::MAX;

/// The keys with a prefix such as `~db~5:`. Section 0 has the keys that don't begin with [`MARK`](Self::MARK).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Section(u16);

impl Section {
    /// How the prefixes of the sections after the first begin.
    pub const MARK: &'static [u8] = b"~db~";

    /// Returns `None` if there can't be that many sections.
    #[must_use]
    pub fn new(number: usize) -> Option<Self> {
        number.try_into().ok().filter(|number| *number < TAG_COUNT).map(Self)
    }

    pub(crate) fn of_key(key: &[u8]) -> Option<Self> {
        let Some(rest) = key.strip_prefix(Self::MARK) else { return Some(Self(0)) };
        let digits = &rest[..rest.iter().position(|byte| *byte == b':')?];
        let is_canonical = matches!(digits, [b'1'..=b'9', ..]);
        Self::new(str::from_utf8(digits).ok().filter(|_| is_canonical)?.parse().ok()?)
    }

    pub(crate) fn of_tag(tag: Tag) -> Option<Self> {
        (tag.fingerprint() == Some(SECTION_FINGERPRINT)).then_some(Self(tag.number()))
    }

    /// Returns the tag as which the section's invalidation travels between nodes.
    pub(crate) fn tag(self) -> Tag {
        Tag::new(self.0).unwrap_or_default().with_fingerprint(SECTION_FINGERPRINT)
    }

    pub(super) fn index(self) -> usize {
        self.0.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_in_the_section_that_its_prefix_names() {
        let keys = ["a", "~d", "~db~5:", "~db~1023:a:b", "~db~0:a", "~db~05:a", "~db~+5:a", "~db~5", "~db~4096:a"];
        let sections = keys.map(|key| Section::of_key(key.as_bytes()).map(Section::index));
        assert_eq!(sections, [Some(0), Some(0), Some(5), Some(1_023), None, None, None, None, None]);
    }
}
