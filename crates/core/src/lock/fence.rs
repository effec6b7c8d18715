//! [`FenceGenerator`]: the numbers that grants of cluster locks bear.
//!
//! A fence is milliseconds since 2025, times 4,096, and a counter. The milliseconds are those of the node's hybrid clock, which follows the
//! wall clock and never goes back while the node runs; a new owner goes on above what the one before says it gave. So fences of
//! a name grow while the slots of locks are passed on, and where they are not (a crash), as long as the clocks of nodes are less apart
//! than the time for which nobody is granted anything then.
//!
//! The lowest bits of the counter are the node's *tag*. Two nodes that both believe to own a lock, as in a cluster that was cut in two, so
//! give different numbers, also in the same millisecond.

use crate::{lock::FENCE_MAX, placement::Slot};

/// The wall clock at the start of 2025, in milliseconds since 1970.
const EPOCH_MS: u64 = 1_735_689_600_000;

/// How many values a millisecond has.
const STEPS_PER_MS: u64 = 4_096;

/// How many tags there are: as many as nodes that gossip is made for, with room. Only by gossip can a cluster be cut into parts that go on
/// by themselves.
pub(crate) const TAG_COUNT: u64 = 128;

/// For how many slots together the last fence is kept. What slots share is how far ahead of the clock they are if they give more than 32
/// fences in a millisecond, which takes longer than that.
const STRIPE_COUNT: usize = 256;

/// The last fences that a node has given.
pub(crate) struct FenceGenerator {
    last: Box<[u64; STRIPE_COUNT]>,
    /// The greatest that another node was heard to have given.
    floor: u64,
    tag: u64,
}

impl Default for FenceGenerator {
    fn default() -> Self {
        Self { last: Box::new([0; STRIPE_COUNT]), floor: 0, tag: 0 }
    }
}

impl FenceGenerator {
    /// The node's own tag from now on.
    pub(crate) fn set_tag(&mut self, tag: u64) {
        self.tag = tag % TAG_COUNT;
    }

    /// The next one, at this reading of the hybrid clock. `None`: there are no more, as the clock is some 69 years off.
    pub(crate) fn next(&mut self, slot: Slot, clock_ms: u64) -> Option<u64> {
        let last = &mut self.last[usize::from(slot.number()) % STRIPE_COUNT];
        let above = (*last).max(self.floor);
        let by_clock = clock_ms.saturating_sub(EPOCH_MS).saturating_mul(STEPS_PER_MS).saturating_add(self.tag);
        let next = if by_clock > above { by_clock } else { (above / TAG_COUNT + 1) * TAG_COUNT + self.tag };
        if next > FENCE_MAX {
            return None;
        }
        *last = next;
        Some(next)
    }

    /// The greatest that was given or heard of.
    pub(crate) fn latest(&self) -> u64 {
        self.last.iter().copied().fold(self.floor, u64::max)
    }

    /// Goes on above what another node has given.
    pub(crate) fn observe(&mut self, fence: u64) {
        self.floor = self.floor.max(fence);
    }
}

/// What the milliseconds of a fence are on the wall clock, in milliseconds since 1970.
pub(crate) const fn wall_ms_of(fence: u64) -> u64 {
    EPOCH_MS + fence / STEPS_PER_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_750_000_000_000;

    fn slot(number: u16) -> Slot {
        Slot::new(number).unwrap()
    }

    #[test]
    fn fences_increase_even_if_the_clock_stops_or_goes_back() {
        let mut fences = FenceGenerator::default();
        let first = fences.next(slot(1), NOW_MS).unwrap();
        assert_eq!((first / STEPS_PER_MS + EPOCH_MS, wall_ms_of(first)), (NOW_MS, NOW_MS));
        let mut last = first;
        for clock_ms in [NOW_MS, NOW_MS, NOW_MS - 5_000, 0, NOW_MS + 1, NOW_MS + 1] {
            let next = fences.next(slot(1), clock_ms).unwrap();
            assert!(next > last, "{next} after {last}");
            last = next;
        }
        assert_eq!(fences.latest(), last);
    }

    #[test]
    fn nodes_with_different_tags_issue_distinct_fences() {
        let (mut one, mut other) = (FenceGenerator::default(), FenceGenerator::default());
        one.set_tag(3);
        other.set_tag(4);
        let mut seen = std::collections::HashSet::new();
        for step in 0..1_000 {
            let clock_ms = NOW_MS + step / 100;
            assert!(seen.insert(one.next(slot(1), clock_ms).unwrap()));
            assert!(seen.insert(other.next(slot(1), clock_ms).unwrap()));
        }
    }

    #[test]
    fn new_owner_issues_higher_fences_despite_a_slower_clock() {
        let (mut one, mut other) = (FenceGenerator::default(), FenceGenerator::default());
        let fence = one.next(slot(1), NOW_MS + 9_000).unwrap();
        other.observe(one.latest());
        assert!(other.next(slot(2), NOW_MS).unwrap() > fence);
    }

    #[test]
    fn exhausted_range_returns_none() {
        let mut fences = FenceGenerator::default();
        assert!(fences.next(slot(1), u64::MAX).is_none());
        let year_2094 = EPOCH_MS + (FENCE_MAX + 1) / STEPS_PER_MS;
        assert!(fences.next(slot(1), year_2094 - 1).is_some());
        assert!(fences.next(slot(1), year_2094).is_none());
    }
}
