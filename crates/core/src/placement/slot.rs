//! [`Slot`]: one of the 16,384 partitions of the key space.
//!
//! Slots are computed by applying Redis Cluster's function to `group:key`, so code that routes Redis keys can route
//! Larder's too. See "Key distribution model" and "Hash tags" in the Redis cluster specification.
//!
//! Among nodes, a group that must have exactly Redis's slots goes by its name in brackets, which no user's group has.
//! Such a name is left out of the hash (P12).

use std::{fmt, ops::Range};

use crate::support::CRC_16;

const CRC_BLOCK_LEN: usize = 16;

/// Up to this length, a group's name and a key are copied together for their checksum.
const JOINED_LEN_MAX: usize = 4 * CRC_BLOCK_LEN;

/// The number of slots, the same as in Redis Cluster.
pub const SLOT_COUNT: u16 = 16_384;

/// One of [`SLOT_COUNT`] partitions of the key space. Every slot has one owner.
///
/// # Examples
///
/// ```
/// use larder_core::placement::Slot;
///
/// // Only the text in the first braces is hashed, so related keys can share a slot.
/// assert_eq!(Slot::of("users", b"{42}.name"), Slot::of("carts", b"{42}.items"));
/// assert_ne!(Slot::of("users", b"42"), Slot::of("carts", b"42"));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(u16);

impl Slot {
    /// Returns a key's slot: the CRC-16/XMODEM of `group:key`, or of its hash tag if it has one, modulo [`SLOT_COUNT`].
    ///
    /// The hash tag is the text between the first `{` and the next `}`, if that text is not empty.
    #[must_use]
    pub fn of(group: &str, key: &[u8]) -> Self {
        let text: [&[u8]; 3] = match group.as_bytes() {
            [b'[', .., b']'] => [b"", b"", key],
            group => [group, b":", key],
        };
        let (mut digest, len) = (CRC_16.digest(), text.iter().map(|part| part.len()).sum::<usize>());
        // The checksum takes whole blocks much faster than single bytes, and leading zeros don't change it.
        if len <= JOINED_LEN_MAX {
            let (mut joined, mut at) = ([0; JOINED_LEN_MAX], JOINED_LEN_MAX - len);
            for part in text {
                joined[at..][..part.len()].copy_from_slice(part);
                at += part.len();
            }
            // Without an early exit, this becomes a few vector instructions.
            if !joined.iter().fold(false, |has_brace, byte| has_brace | (*byte == b'{')) {
                return Self(
                    CRC_16.checksum(&joined[JOINED_LEN_MAX - len.next_multiple_of(CRC_BLOCK_LEN)..]) % SLOT_COUNT,
                );
            }
        }
        match hash_tag(text) {
            None => text.into_iter().for_each(|part| digest.update(part)),
            Some(tag) => {
                let mut part_start = 0;
                for part in text {
                    let within = |at: usize| at.saturating_sub(part_start).min(part.len());
                    digest.update(&part[within(tag.start)..within(tag.end)]);
                    part_start += part.len();
                }
            }
        }
        Self(digest.finalize() % SLOT_COUNT)
    }

    /// Returns the slot with this number, or `None` if it is out of range.
    #[must_use]
    pub const fn new(number: u16) -> Option<Self> {
        if number < SLOT_COUNT { Some(Self(number)) } else { None }
    }

    /// Iterates over all slots in order.
    pub fn all() -> impl ExactSizeIterator<Item = Self> + DoubleEndedIterator {
        (0..SLOT_COUNT).map(Self)
    }

    /// Returns the slot's number, which is less than [`SLOT_COUNT`].
    #[must_use]
    pub const fn number(self) -> u16 {
        self.0
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Returns the byte range of the hash tag in the concatenation of the parts.
fn hash_tag(text: [&[u8]; 3]) -> Option<Range<usize>> {
    // Fast path: few keys have a hash tag, and this scan checks many bytes at a time.
    if !text.iter().any(|part| part.contains(&b'{')) {
        return None;
    }
    let mut bytes = text.into_iter().flatten();
    let start = bytes.position(|&byte| byte == b'{')? + 1;
    let len = bytes.position(|&byte| byte == b'}')?;
    (len > 0).then_some(start..start + len)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the slot of a `group:key` string, like Redis's `CLUSTER KEYSLOT`.
    fn keyslot(text: &str) -> u16 {
        let (group, key) = text.split_once(':').expect("a colon");
        Slot::of(group, key.as_bytes()).number()
    }

    #[test]
    fn slot_is_the_checksum_of_the_whole_text_at_any_length() {
        for key in (0..=100).map(|len| Vec::from_iter(0..len)) {
            assert_eq!(Slot::of("g", &key).number(), CRC_16.checksum(&[b"g:", &key[..]].concat()) % SLOT_COUNT);
        }
    }

    #[test]
    fn checksum_matches_redis_cluster() {
        assert_eq!(CRC_16.checksum(b"123456789"), 0x31c3);
        for (key, slot) in [("foo", 12_182), ("bar", 5_061), ("hello", 866), ("somekey", 11_058), ("a", 15_495)] {
            assert_eq!(CRC_16.checksum(key.as_bytes()) % SLOT_COUNT, slot, "{key}");
            assert_eq!(Slot::of("any", format!("{{{key}}}").as_bytes()).number(), slot, "{{{key}}}");
        }
    }

    #[test]
    fn group_and_key_are_hashed_as_one_string() {
        for (group, key) in [("users", ""), ("users", "42"), ("u", "a:b:c"), ("g", "a key of more than sixteen bytes")]
        {
            let whole = CRC_16.checksum(format!("{group}:{key}").as_bytes()) % SLOT_COUNT;
            assert_eq!(Slot::of(group, key.as_bytes()).number(), whole, "{group}:{key}");
        }
    }

    #[test]
    fn hash_tags_match_redis_cluster() {
        let plain_slot = |text: &str| CRC_16.checksum(text.as_bytes()) % SLOT_COUNT;
        // The examples from the specification, prefixed with a group.
        assert_eq!(keyslot("g:{user1000}.following"), plain_slot("user1000"));
        assert_eq!(keyslot("g:{user1000}.followers"), plain_slot("user1000"));
        assert_eq!(keyslot("g:foo{}{bar}"), plain_slot("g:foo{}{bar}"));
        assert_eq!(keyslot("g:foo{{bar}}zap"), plain_slot("{bar"));
        assert_eq!(keyslot("g:foo{bar}{zap}"), plain_slot("bar"));
        assert_eq!(keyslot("g:foo{hash_tag}"), 2_515);
        // Edge cases.
        assert_eq!(keyslot("g:foo}{bar"), plain_slot("g:foo}{bar"));
        assert_eq!(keyslot("g:}foo{bar}"), plain_slot("bar"));
        assert_eq!(keyslot("g:{"), plain_slot("g:{"));
        assert_eq!(keyslot("{tag}g:key"), plain_slot("tag"));
        assert_eq!(keyslot("x{y:z}"), plain_slot("y:z"));
    }

    #[test]
    fn slot_numbers_are_below_slot_count() {
        assert_eq!(Slot::new(SLOT_COUNT), None);
        assert_eq!(Slot::all().len(), usize::from(SLOT_COUNT));
        assert_eq!(Slot::all().next_back(), Slot::new(SLOT_COUNT - 1));
    }
}
