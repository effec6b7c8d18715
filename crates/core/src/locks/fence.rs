//! [`FenceGenerator`]: generates fencing tokens for cluster locks.
//!
//! A fence is `milliseconds since 2025 * 4096 + counter`. The milliseconds come from the node's hybrid clock, which
//! never goes back while the node runs. When a slot is handed over, the new owner continues above the previous owner's
//! highest fence. After a crash, the new owner first waits for the old locks to expire. After the full quiet period,
//! fences still increase if the two nodes' clocks differ by less than that wait. A shorter wait comes with a limit on
//! the old owner's fences (X2).
//!
//! The low bits of the counter hold the node's *tag*. During a partition, two nodes that both consider themselves a
//! lock's owner therefore issue different fences, even in the same millisecond.

use super::FENCE_MAX;
use crate::placement::Slot;

/// The start of 2025, in milliseconds since the Unix epoch.
const EPOCH_MS: u64 = 1_735_689_600_000;

/// Number of counter values per millisecond.
const STEPS_PER_MS: u64 = 4_096;

/// How many nodes can have distinct numbers (tags) in the low bits of their fences. Sized for gossip clusters, because
/// only they can split into parts that each grant locks.
pub(crate) const TAG_COUNT: u64 = 128;

/// Number of counters that the slots are spread over. A counter runs ahead of the clock only if its slots together
/// issue more than 32 fences per millisecond.
const STRIPE_COUNT: usize = 256;

/// Issues increasing fencing tokens for one node.
pub(crate) struct FenceGenerator {
    last: Box<[u64; STRIPE_COUNT]>,
    /// The highest fence known to have been issued by another node.
    floor: u64,
    tag: u64,
}

impl Default for FenceGenerator {
    fn default() -> Self {
        Self { last: Box::new([0; STRIPE_COUNT]), floor: 0, tag: 0 }
    }
}

impl FenceGenerator {
    /// Sets the node tag embedded in future fences.
    pub(crate) fn set_tag(&mut self, tag: u64) {
        self.tag = tag % TAG_COUNT;
    }

    /// Returns the next fence for `slot` at hybrid time `clock_ms`, or `None` if the range is exhausted (about 69 years
    /// after 2025).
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

    /// Returns the highest fence issued or observed.
    pub(crate) fn latest(&self) -> u64 {
        self.last.iter().copied().fold(self.floor, u64::max)
    }

    /// Records a fence issued by another node, so that future fences are greater.
    pub(crate) fn observe(&mut self, fence: u64) {
        self.floor = self.floor.max(fence);
    }
}

/// Returns a fence's timestamp, in milliseconds since the Unix epoch.
pub(crate) const fn wall_ms_of(fence: u64) -> u64 {
    EPOCH_MS + fence / STEPS_PER_MS
}

/// Returns a fence that is greater than all with a timestamp up to `wall_ms`.
pub(crate) const fn fence_after(wall_ms: u64) -> u64 {
    wall_ms.saturating_add(1).saturating_sub(EPOCH_MS).saturating_mul(STEPS_PER_MS)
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
