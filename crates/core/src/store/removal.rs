//! Removes many entries in bounded steps: purges of slots, and the sweep for expired and invalidated entries.

use std::sync::atomic::{AtomicU64, Ordering};

use super::{Entry, EvictionReason, MemoryStore, Tier, index::IndexCursor, shard::TOUCHED_MAX};
use crate::{Moment, placement::Slot};

/// How often a store has been purged of slots, or cleared. An entry is known to have survived all purges only if the
/// count is the same before it was read and afterwards.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct PurgeCount(usize);

/// Where the next sweep resumes.
#[derive(Clone, Copy, Default)]
pub(super) struct SweepPosition {
    shard: usize,
    cursor: IndexCursor,
}

/// The earliest time at which a sweep may find something in a shard. Until then sweeps skip it, so an idle store costs
/// next to nothing.
///
/// A sweep clears the alarm under the shard's lock, walks the shard, and sets it for the entries that stay. An insert
/// sets it under the same lock. So either the walk sees the new entry, or the insert sees the cleared alarm.
pub(super) struct SweepAlarm(AtomicU64);

impl SweepAlarm {
    pub(super) const fn new() -> Self {
        Self(AtomicU64::new(Moment::NEVER.as_nanos()))
    }

    /// Makes the shard due at `at`, unless it is due earlier.
    #[inline]
    pub(super) fn set(&self, at: Moment) {
        if at.as_nanos() < self.0.load(Ordering::Relaxed) {
            self.0.fetch_min(at.as_nanos(), Ordering::Relaxed);
        }
    }

    fn is_due(&self, now: Moment) -> bool {
        self.0.load(Ordering::Relaxed) <= now.as_nanos()
    }

    fn clear(&self) {
        self.0.store(Moment::NEVER.as_nanos(), Ordering::Relaxed);
    }
}

/// What a sweep has found.
#[derive(Clone, Copy, Default)]
pub struct SweepTally {
    pub(crate) removed: usize,
    /// The memory of the examined entries that had expired or were invalidated.
    pub(crate) freed_bytes: u64,
    /// The memory of the examined entries that stay.
    pub(crate) kept_bytes: u64,
}

/// The result of one bounded step through a shard.
struct RemovalStep {
    touched: usize,
    removed: usize,
    /// Where to resume, or `None` at the end of the shard.
    next: Option<IndexCursor>,
}

impl MemoryStore {
    /// Removes all entries in the slots that match the predicate, and returns how many.
    ///
    /// Works in bounded steps and releases the lock between them, so entries inserted concurrently may survive.
    pub fn drop_slots(&self, to_remove: impl Fn(Slot) -> bool) -> usize {
        self.drop_where(|slot, _| to_remove(slot))
    }

    /// Like [`drop_slots`](Self::drop_slots), with a predicate that also sees each entry's tier.
    pub(crate) fn drop_where(&self, to_remove: impl Fn(Slot, Tier) -> bool) -> usize {
        self.simulation.record_slot_removal(|slot| to_remove(slot, Tier::Main));
        self.purge(to_remove, EvictionReason::Moved)
    }

    /// Removes all entries, in bounded steps like [`drop_slots`](Self::drop_slots).
    pub fn clear(&self) {
        self.simulation.record_slot_removal(|_| true);
        self.purge(|_, _| true, EvictionReason::Invalidated);
    }

    fn purge(&self, to_remove: impl Fn(Slot, Tier) -> bool, reason: EvictionReason) -> usize {
        let removed = self.remove_all(|entry| to_remove(entry.slot(), entry.tier()).then_some(reason));
        for shard_index in 0..self.shards.len() {
            if let Some(expired) = self.lock(shard_index).expired() {
                expired.forget_slots(|slot| to_remove(slot, Tier::Main));
            }
        }
        self.purges.fetch_add(1, Ordering::AcqRel);
        removed
    }

    /// Removes the entries for which `reason` returns `Some`, and returns how many.
    pub(super) fn remove_all(&self, reason: impl Fn(&Entry) -> Option<EvictionReason> + Copy) -> usize {
        let mut total_removed = 0;
        for shard_index in 0..self.shards.len() {
            // An insert that has begun is over after this.
            drop(self.lock(shard_index));
            let mut next = Some(IndexCursor::default());
            while let Some(from) = next {
                let step = self.remove_matching_step(shard_index, from, TOUCHED_MAX, reason);
                total_removed += step.removed;
                next = step.next;
            }
        }
        total_removed
    }

    #[inline]
    pub(crate) fn purge_count(&self) -> PurgeCount {
        PurgeCount(self.purges.load(Ordering::Acquire))
    }

    /// Scans part of a shard and removes the entries for which `reason` returns `Some`. The scan is lock-free, and
    /// removals take the lock in small batches.
    fn remove_matching_step(
        &self,
        shard_index: usize,
        from: IndexCursor,
        touched_max: usize,
        mut reason: impl FnMut(&Entry) -> Option<EvictionReason>,
    ) -> RemovalStep {
        let mut to_remove = Vec::new();
        let (touched, next) = {
            let guard = self.readers.enter(shard_index);
            self.shards[shard_index].pin(&guard).walk(from, touched_max.min(TOUCHED_MAX), |entry| {
                if let Some(reason) = reason(&entry) {
                    to_remove.push((entry.clone(), reason));
                }
            })
        };
        self.record_entries_scanned(touched);
        let mut to_remove = &to_remove[..];
        let mut total_removed = 0;
        while !to_remove.is_empty() {
            let mut shard = self.lock(shard_index);
            let (processed, removed) = shard.remove_batch(to_remove);
            to_remove = &to_remove[processed..];
            total_removed += removed;
            // Unlock fairly so that this loop cannot starve other threads.
            shard.unlock_fair();
        }
        self.readers.reclaim();
        RemovalStep { touched, removed: total_removed, next }
    }

    pub(super) fn record_entries_scanned(&self, touched: usize) {
        self.walked_max.fetch_max(touched, Ordering::Relaxed);
    }

    /// Removes expired and invalidated entries, resuming where the last call stopped. Returns how many it removed.
    ///
    /// Examines about `entries_max` entries, rounded up to a table of a few hundred, and skips the shards in which
    /// nothing can have expired. Other operations can run during a sweep, but concurrent sweeps are serialized.
    pub fn sweep(&self, now: Moment, entries_max: usize) -> usize {
        self.sweep_and_tally(now, entries_max).removed
    }

    /// Like [`sweep`](Self::sweep), and tells how worthwhile it was.
    pub(crate) fn sweep_and_tally(&self, now: Moment, entries_max: usize) -> SweepTally {
        let mut tally = SweepTally::default();
        let mut position = self.sweep_position.lock();
        let has_new_marks = self.has_new_marks.swap(false, Ordering::Acquire);
        if has_new_marks {
            self.shards.iter().for_each(|shard| shard.sweep_alarm.set(Moment::default()));
        }
        self.simulation.sweep(now, &self.marks, has_new_marks);
        if position.cursor == IndexCursor::default() && !self.shards.iter().any(|shard| shard.sweep_alarm.is_due(now)) {
            self.readers.reclaim();
            return tally;
        }
        let mut remaining = entries_max;
        // A sweep that starts mid-shard must visit that shard again to cover its first part.
        let shards_max = self.shards.len() + usize::from(position.cursor != IndexCursor::default());
        let mut shards_done = 0;
        while remaining > 0 && shards_done < shards_max {
            let SweepPosition { shard, cursor } = *position;
            let step = self.sweep_step(shard, cursor, remaining, now, &mut tally);
            remaining = remaining.saturating_sub(step.touched);
            *position = match step.next {
                Some(cursor) => SweepPosition { shard, cursor },
                None => {
                    shards_done += 1;
                    SweepPosition { shard: (shard + 1) % self.shards.len(), cursor: IndexCursor::default() }
                }
            };
        }
        tally
    }

    fn sweep_step(
        &self,
        shard_index: usize,
        from: IndexCursor,
        touched_max: usize,
        now: Moment,
        tally: &mut SweepTally,
    ) -> RemovalStep {
        let alarm = &self.shards[shard_index].sweep_alarm;
        if from == IndexCursor::default() {
            if !alarm.is_due(now) {
                return RemovalStep { touched: 0, removed: 0, next: None };
            }
            let _locked = self.lock(shard_index);
            alarm.clear();
        }
        let mut next_expiry = Moment::NEVER;
        let step = self.remove_matching_step(shard_index, from, touched_max, |entry| {
            let reason = self.removal_reason(entry, now);
            if reason.is_some() {
                tally.freed_bytes += entry.cost();
            } else {
                tally.kept_bytes += entry.cost();
                next_expiry = next_expiry.min(entry.keep_until());
            }
            reason
        });
        alarm.set(next_expiry);
        tally.removed += step.removed;
        step
    }
}
