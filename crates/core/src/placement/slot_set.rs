//! [`SlotSet`]: a bitmap of slots.

use std::{borrow::Borrow, fmt};

use super::{SLOT_COUNT, Slot};

const WORDS: usize = SLOT_COUNT as usize / 64;

/// A set of slots, stored as a 2 KiB bitmap.
///
/// ```
/// use larder_core::placement::{Slot, SlotSet};
///
/// let slots: SlotSet = [Slot::of("users", b"42"), Slot::of("users", b"43")].into_iter().collect();
/// assert!(slots.contains(Slot::of("users", b"42")));
/// assert_eq!(SlotSet::from_bytes(&slots.to_bytes()), Some(slots));
/// ```
#[derive(Clone, Default)]
pub struct SlotSet {
    /// `None` stands for no slots. Most sets in messages are empty, and then cost no allocation.
    words: Option<Box<[u64; WORDS]>>,
    len: usize,
}

impl PartialEq for SlotSet {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.words() == other.words()
    }
}

impl Eq for SlotSet {}

impl SlotSet {
    /// Adds a slot to the set.
    pub fn insert(&mut self, slot: Slot) {
        let (word, bit) = bit_position(slot);
        let words = self.words.get_or_insert_with(|| Box::new([0; WORDS]));
        self.len += usize::from(words[word] & bit == 0);
        words[word] |= bit;
    }

    /// Removes a slot from the set.
    pub fn remove(&mut self, slot: Slot) {
        let (word, bit) = bit_position(slot);
        if let Some(words) = &mut self.words {
            self.len -= usize::from(words[word] & bit != 0);
            words[word] &= !bit;
        }
    }

    /// Returns true if the set contains `slot`.
    #[must_use]
    pub fn contains(&self, slot: Slot) -> bool {
        let (word, bit) = bit_position(slot);
        self.words()[word] & bit != 0
    }

    /// Returns the number of slots in the set.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns true if the set is empty.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the lowest slot in the set.
    pub(crate) fn first(&self) -> Option<Slot> {
        self.iter().next()
    }

    /// Iterates over the slots in order, in time proportional to their number.
    pub fn iter(&self) -> impl Iterator<Item = Slot> + '_ {
        let words = self.words().iter().enumerate().filter(|(_, word)| **word != 0);
        words.flat_map(|(index, word)| {
            let without_lowest = |bits: &u64| Some(bits & (bits - 1)).filter(|left| *left != 0);
            let rests = std::iter::successors(Some(*word), without_lowest);
            rests.filter_map(move |bits| Slot::new((index * 64) as u16 + bits.trailing_zeros() as u16))
        })
    }

    /// Calls `visit` for every slot in order. Intended for loops over thousands of slots while a lock is held.
    #[inline]
    pub fn for_each(&self, mut visit: impl FnMut(Slot)) {
        for (index, word) in self.words().iter().enumerate() {
            let mut rest = *word;
            while rest != 0 {
                if let Some(slot) = Slot::new((index * 64) as u16 + rest.trailing_zeros() as u16) {
                    visit(slot);
                }
                rest &= rest - 1;
            }
        }
    }

    /// Returns the slots that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        if self.is_empty() {
            return other.clone();
        }
        if other.is_empty() {
            return self.clone();
        }
        self.combined(other, |mine, theirs| mine | theirs)
    }

    /// Returns the slots that are in any of `sets`. Unlike repeated unions, it allocates and counts only once.
    pub(crate) fn union_of(sets: impl IntoIterator<Item: Borrow<Self>>) -> Self {
        let mut all: Option<Box<[u64; WORDS]>> = None;
        for set in sets {
            let Some(words) = &set.borrow().words else { continue };
            match &mut all {
                None => all = Some(words.clone()),
                Some(all) => all.iter_mut().zip(words.iter()).for_each(|(all, word)| *all |= word),
            }
        }
        all.map_or_else(Self::default, Self::new)
    }

    /// Returns the slots that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        if self.is_disjoint(other) {
            return Self::default();
        }
        self.combined(other, |mine, theirs| mine & theirs)
    }

    /// Returns the slots that are in `self` but not in `other`.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        if self.is_disjoint(other) {
            return self.clone();
        }
        self.combined(other, |mine, theirs| mine & !theirs)
    }

    /// Removes the slots of `other`. Unlike [`difference`](Self::difference), it copies nothing if there are none.
    pub(crate) fn remove_all(&mut self, other: &Self) {
        if !self.is_disjoint(other) {
            *self = self.combined(other, |mine, theirs| mine & !theirs);
        }
    }

    /// Adds the slots of `other`.
    pub(crate) fn insert_all(&mut self, other: &Self) {
        if !other.is_empty() {
            *self = self.union(other);
        }
    }

    /// Returns true if the sets have no slot in common.
    #[must_use]
    pub fn is_disjoint(&self, other: &Self) -> bool {
        if self.is_empty() || other.is_empty() {
            return true;
        }
        // Without an early exit, the loop uses vector instructions.
        self.words().iter().zip(other.words()).fold(0, |common, (mine, theirs)| common | (mine & theirs)) == 0
    }

    fn words(&self) -> &[u64; WORDS] {
        self.words.as_deref().unwrap_or(&[0; WORDS])
    }

    fn combined(&self, other: &Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        let mut words = Box::new(*self.words());
        for (mine, theirs) in words.iter_mut().zip(other.words()) {
            *mine = combine(*mine, *theirs);
        }
        Self::new(words)
    }

    fn new(words: Box<[u64; WORDS]>) -> Self {
        let len = words.iter().map(|word| word.count_ones() as usize).sum();
        Self { words: (len > 0).then_some(words), len }
    }

    /// Encodes the set for the wire: one bit per slot, with slot 0 in the lowest bit of the first byte.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.words().iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes). Returns `None` if the length is wrong.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        if bytes.len() != WORDS * 8 {
            return None;
        }
        let mut words = Box::new([0; WORDS]);
        let (read, _) = bytes.as_chunks();
        for (word, bytes) in words.iter_mut().zip(read) {
            *word = u64::from_le_bytes(*bytes);
        }
        Some(Self::new(words))
    }
}

/// Returns the word index and bit mask for `slot`.
fn bit_position(slot: Slot) -> (usize, u64) {
    let number = usize::from(slot.number());
    (number / 64, 1 << (number % 64))
}

impl FromIterator<Slot> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> Self {
        let mut set = Self::default();
        slots.into_iter().for_each(|slot| set.insert(slot));
        set
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SlotSet({} slots)", self.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_contains_exactly_the_inserted_slots() {
        let (first, last) = (Slot::new(0).unwrap(), Slot::new(SLOT_COUNT - 1).unwrap());
        let some: SlotSet = [first, last, Slot::new(64).unwrap()].into_iter().collect();
        assert_eq!(some.iter().map(Slot::number).collect::<Vec<_>>(), [0, 64, SLOT_COUNT - 1]);
        assert!(some.len() == 3 && !some.is_empty() && SlotSet::default().is_empty());
        let all: SlotSet = Slot::all().collect();
        assert_eq!(all.len(), usize::from(SLOT_COUNT));
        for set in [some, all, SlotSet::default()] {
            let mut each = Vec::new();
            set.for_each(|slot| each.push(slot));
            assert!(set.iter().eq(each));
            assert_eq!(SlotSet::from_bytes(&set.to_bytes()), Some(set));
        }
        assert!(SlotSet::from_bytes(&[0; 2047]).is_none());
    }

    #[test]
    fn set_operations_keep_the_length_correct() {
        let set = |numbers: &[u16]| numbers.iter().filter_map(|number| Slot::new(*number)).collect::<SlotSet>();
        let (some, others) = (set(&[1, 63, 64, 9_000]), set(&[63, 65, 9_000, 16_383]));
        for (combined, expected) in [
            (some.intersection(&others), set(&[63, 9_000])),
            (some.difference(&others), set(&[1, 64])),
            (others.difference(&some), set(&[65, 16_383])),
        ] {
            assert_eq!((combined.len(), &combined), (2, &expected));
        }
        assert!(!some.is_disjoint(&others) && some.is_disjoint(&set(&[0, 65])));
        let mut changed = some;
        for number in [1, 1, 2] {
            Slot::new(number).into_iter().for_each(|slot| changed.remove(slot));
        }
        others.iter().chain(others.iter()).for_each(|slot| changed.insert(slot));
        assert_eq!((changed.len(), changed.iter().count()), (5, 5));
    }
}
