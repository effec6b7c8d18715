//! [`GhostTable`]: a record of recently evicted keys, using five bytes per cached entry.
//!
//! The record of one evicted key is a *ghost*. It holds 12 bits of the key's hash, when and from which queue the key
//! was evicted, and how often it has come back. Each key maps to a set of four ghosts. About one lookup in a thousand
//! matches another key's ghost, which affects only eviction order.

use crate::store::hash::Locator;

/// Ghosts per set.
const WAYS: usize = 4;

/// Marks an unused position in a set. A real ghost always has its lowest bit set.
const EMPTY: u32 = 0;

/// The queue that an entry was evicted from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EvictedFrom {
    Small,
    Main,
}

/// The history retained for an evicted entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Ghost {
    pub(super) evicted_from: EvictedFrom,
    /// How often the key was readmitted after eviction, capped at 3.
    pub(super) readmissions: u32,
}

/// Ghost layout, high to low bits: locator (12), time (16), queue (1), readmissions (2), always set (1).
const TIME_SHIFT: u32 = 4;
const TIME_BITS: u32 = 16;

#[derive(Default)]
pub(super) struct GhostTable {
    sets: Box<[[u32; WAYS]]>,
    /// The entry count that the table was sized for.
    sized_for: usize,
    /// Evictions so far from each queue. A ghost's age is the number of evictions from its queue since its own.
    evictions: [u64; 2],
    /// One unit of ghost time is `2^unit_log` evictions.
    unit_log: u32,
}

impl GhostTable {
    /// Reallocates the table, discarding all ghosts, if it is far too small or large for `items` entries. This happens
    /// when the capacity or the mean value size changes.
    pub(super) fn resize_if_needed(&mut self, items: usize) {
        if items <= self.sized_for * 3 / 2 && items + 64 >= self.sized_for / 3 {
            return;
        }
        *self = Self {
            sets: vec![[EMPTY; WAYS]; items.div_ceil(WAYS) * 5 / 4 + 1].into_boxed_slice(),
            sized_for: items,
            evictions: self.evictions,
            // Pick a unit large enough that the 16-bit eviction time wraps only after several times `items` evictions.
            unit_log: (items / 8_192 + 1).ilog2(),
        };
    }

    fn set(&mut self, locator: Locator) -> Option<&mut [u32; WAYS]> {
        let set = (u64::from(locator.0) * self.sets.len() as u64) >> 32;
        self.sets.get_mut(set as usize)
    }

    fn now(&self, queue: EvictedFrom) -> u32 {
        (self.evictions[queue as usize] >> self.unit_log) as u32 & ((1 << TIME_BITS) - 1)
    }

    /// Returns how long ago the ghost's key was evicted, in units of `2^unit_log` evictions.
    fn age(&self, ghost: u32) -> u32 {
        let time = ghost >> TIME_SHIFT & ((1 << TIME_BITS) - 1);
        self.now(decode_queue(ghost)).wrapping_sub(time) & ((1 << TIME_BITS) - 1)
    }

    /// Records an eviction.
    pub(super) fn remember(&mut self, locator: Locator, ghost: Ghost) {
        let new = locator.0 << (32 - 12)
            | self.now(ghost.evicted_from) << TIME_SHIFT
            | (ghost.evicted_from as u32) << 3
            | ghost.readmissions << 1
            | 1;
        self.evictions[ghost.evicted_from as usize] += 1;
        let Some(&mut set) = self.set(locator) else { return };
        // Use an empty way if there is one, otherwise replace the oldest ghost.
        let oldest = (0..WAYS).max_by_key(|&way| if set[way] == EMPTY { u32::MAX } else { self.age(set[way]) });
        if let (Some(way), Some(set)) = (oldest, self.set(locator)) {
            set[way] = new;
        }
    }

    /// Removes the record of this key's eviction. Returns it with the number of evictions from its queue since.
    pub(super) fn take(&mut self, locator: Locator) -> Option<(Ghost, usize)> {
        let &mut set = self.set(locator)?;
        let way = set.iter().position(|&ghost| ghost != EMPTY && ghost >> (32 - 12) == locator.0 & 0xfff)?;
        let ghost = set[way];
        let age = (self.age(ghost) as usize) << self.unit_log;
        self.set(locator)?[way] = EMPTY;
        Some((Ghost { evicted_from: decode_queue(ghost), readmissions: ghost >> 1 & 3 }, age))
    }
}

const fn decode_queue(ghost: u32) -> EvictedFrom {
    if ghost & 1 << 3 == 0 { EvictedFrom::Small } else { EvictedFrom::Main }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ghost_is_taken_once_with_its_age() {
        let mut ghosts = GhostTable::default();
        ghosts.resize_if_needed(100);
        let ghost = Ghost { evicted_from: EvictedFrom::Small, readmissions: 2 };
        ghosts.remember(Locator(0x8000_0123), ghost);
        assert_eq!(ghosts.take(Locator(0x8000_0124)), None);
        assert_eq!(ghosts.take(Locator(0x8000_0123)), Some((ghost, 1)));
        assert_eq!(ghosts.take(Locator(0x8000_0123)), None);
        ghosts.remember(Locator(1), ghost);
        for other in 0..20 {
            ghosts.remember(Locator(0xf000_0000 + other), ghost);
        }
        assert_eq!(ghosts.take(Locator(1)), Some((ghost, 21)));
    }
}
