//! [`EvictionHistory`]: what S3-FIFO learns from the keys that return after their eviction. The real policy and its
//! simulation (`miniature.rs`) both use it.

use super::ghosts::{EvictedFrom, Ghost, GhostTable};
use crate::store::hash::Locator;

/// Fixed-point scale for queue shares. This value represents the whole shard.
const SHARE_SCALE: u64 = 1 << 16;

/// The initial, minimum and maximum share of the small queue.
const SMALL_INITIAL: u64 = SHARE_SCALE / 20;
const SMALL_MIN: u64 = SHARE_SCALE / 50;
const SMALL_MAX: u64 = SHARE_SCALE * 9 / 10;

/// How much the small queue grows or shrinks when a recently evicted key returns, in percent of an average entry. Equal
/// steps would leave it too large, because some keys evicted from it really belong in the main queue.
const GROW_STEP_PERCENT: u64 = 100;
const SHRINK_STEP_PERCENT: u64 = 150;

/// Within how many further evictions a key's return is recent, in percent of the entry count. If a key returns later
/// than that, no size of the small queue would have kept it. Counting it would only let loops and scans grow that queue.
const SMALL_WINDOW: usize = 70;
const MAIN_WINDOW: usize = 100;

/// How many late returns in a row are ignored. More come from a loop, which has no other way into the main queue.
const LATE_RETURNS_MAX: u32 = 8;

/// The main queue counts as wholly in use once this many of its oldest entries in a row have been read. Skewed traffic
/// has shorter runs, and below about 32 it loses hits.
const READ_RUN_MAX: u32 = 48;

pub(super) struct EvictionHistory {
    ghosts: GhostTable,
    /// The small queue's target size, as a fraction of [`SHARE_SCALE`].
    small_share: u64,
    late_returns: u32,
    read_run: u32,
}

/// An evicted key that is inserted again, and deserves a place in the main queue.
#[derive(Clone, Copy)]
pub(super) struct ReturnedKey {
    ghost: Ghost,
    is_recent: bool,
}

impl Default for EvictionHistory {
    fn default() -> Self {
        Self { ghosts: GhostTable::default(), small_share: SMALL_INITIAL, late_returns: 0, read_run: 0 }
    }
}

impl EvictionHistory {
    #[inline]
    pub(super) const fn small_target_bytes(&self, limit: u64) -> u64 {
        // Multiply in two parts to avoid overflow for limits above 2^48.
        (limit >> 16) * self.small_share + (((limit & 0xffff) * self.small_share) >> 16)
    }

    /// Notes an eviction from a cache of `items` entries.
    pub(super) fn remember(&mut self, locator: Locator, ghost: Ghost, items: usize) {
        self.ghosts.resize_if_needed(items);
        self.ghosts.remember(locator, ghost);
    }

    /// Looks up a key that is being inserted, and forgets its eviction.
    pub(super) fn recognize(&mut self, locator: Locator, items: usize) -> Option<ReturnedKey> {
        let (ghost, age) = self.ghosts.take(locator)?;
        let window = if ghost.evicted_from == EvictedFrom::Small { SMALL_WINDOW } else { MAIN_WINDOW };
        let is_recent = age <= items * window / 100;
        self.late_returns = if is_recent { 0 } else { self.late_returns.saturating_add(1) };
        (is_recent || self.late_returns > LATE_RETURNS_MAX).then_some(ReturnedKey { ghost, is_recent })
    }

    /// Adapts the small queue to a key that enters the main queue, and returns how often it has come back before.
    pub(super) fn readmit(&mut self, ReturnedKey { ghost, is_recent }: ReturnedKey, items: usize) -> u32 {
        let step = |percent: u64| (percent * SHARE_SCALE / 100 / items.max(1) as u64).max(1);
        self.small_share = match ghost.evicted_from {
            _ if !is_recent => self.small_share,
            EvictedFrom::Small => (self.small_share + step(GROW_STEP_PERCENT)).min(SMALL_MAX),
            EvictedFrom::Main => self.small_share.saturating_sub(step(SHRINK_STEP_PERCENT)).max(SMALL_MIN),
        };
        ghost.readmissions
    }

    /// Notes whether the main queue's oldest entry has been read since its last pass.
    #[inline]
    pub(super) fn note_oldest(&mut self, was_read: bool) {
        self.read_run = if was_read { self.read_run.saturating_add(1) } else { 0 };
    }

    pub(super) const fn is_main_in_use(&self) -> bool {
        self.read_run >= READ_RUN_MAX
    }
}
