//! A member *covers* a slot if it has a copy of each of the owner's unflushed writes and knows which were flushed. Only
//! then may it serve the slot's reads as a stand-in while the owner is unreachable (S1).
//!
//! The owner tracks which member covers each slot in [`ReplicaCoverage`]. A stand-in asks the owner several times per
//! lease and keeps the reply in `CoverageReports`. It trusts a reply for `hot_lease`, counted from when it *sent* the
//! request (L1). Every write acknowledged before then is in its journal or at the origin. So the stand-in's responses
//! are at most `hot_lease` stale, whatever happens to the owner.
//!
//! **A member reports dropped replicas in its next poll.** After a restart it reports that it may have dropped all of
//! them. The owner then sends them again.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;

use crate::placement::{Slot, SlotSet, SlotsBy};

/// The owner's record of which member has a complete set of replicas for each slot.
#[derive(Default)]
pub(super) struct ReplicaCoverage(Mutex<CoverageTable>);

#[derive(Default)]
struct CoverageTable {
    targets: HashMap<Slot, ReplicaTarget>,
    /// The fully replicated slots, by the member that stores the replicas.
    complete: SlotsBy<Arc<str>>,
    /// Incremented whenever a member's set of replicas for a slot may have become incomplete.
    generation: u64,
    /// The number of the last transfer that started.
    last_transfer: u64,
}

#[derive(Clone)]
struct ReplicaTarget {
    name: Arc<str>,
    /// `false` while the initial transfer is running. New writes go to the member during the transfer too.
    is_complete: bool,
    /// The first transfer that began after the member last missed a write.
    since: u64,
}

impl CoverageTable {
    /// Sets or clears the replica target of `slots`. All changes go through here, so that the per-member index stays in
    /// sync; it is updated in batches.
    fn set(&mut self, slots: &[Slot], target: Option<&ReplicaTarget>) {
        let covering_member = |target: &ReplicaTarget| target.is_complete.then(|| target.name.clone());
        let after = target.and_then(covering_member);
        let mut moved: HashMap<Option<Arc<str>>, SlotSet> = HashMap::new();
        for slot in slots {
            let before = match target {
                Some(target) => self.targets.insert(*slot, target.clone()),
                None => self.targets.remove(slot),
            };
            let before = before.as_ref().and_then(covering_member);
            if before != after {
                moved.entry(before).or_default().insert(*slot);
            }
        }
        for (before, slots) in moved {
            self.complete.move_slots(&slots, before, after.clone());
        }
    }

    fn retain(&mut self, slots: impl IntoIterator<Item = Slot>, keep: impl Fn(&ReplicaTarget) -> bool) {
        let leaves = |slot: &Slot| self.targets.get(slot).is_none_or(|target| !keep(target));
        let leaving: Vec<Slot> = slots.into_iter().filter(leaves).collect();
        self.generation += leaving.len() as u64;
        self.set(&leaving, None);
    }
}

impl ReplicaCoverage {
    /// Records that a full transfer of `slots` to member `name` is starting, and returns its number.
    pub(super) fn start_transfer(&self, slots: &SlotSet, name: &Arc<str>) -> u64 {
        let mut complete = self.0.lock();
        complete.last_transfer += 1;
        let since = complete.last_transfer;
        let is_elsewhere = |slot: &Slot| complete.targets.get(slot).is_none_or(|target| target.name != *name);
        let started: Vec<Slot> = slots.iter().filter(is_elsewhere).collect();
        complete.set(&started, Some(&ReplicaTarget { name: name.clone(), is_complete: false, since }));
        since
    }

    /// Records that member `name` now has all replicas of `slots`. Skips a slot if one of its writes was copied to
    /// another member during the transfer, even if a later transfer is making up for that.
    pub(super) fn finish_transfer(&self, slots: &SlotSet, name: &Arc<str>, transfer: u64) {
        let mut complete = self.0.lock();
        let is_here = |slot: &Slot| {
            complete.targets.get(slot).is_some_and(|target| target.name == *name && target.since <= transfer)
        };
        let ended: Vec<Slot> = slots.iter().filter(is_here).collect();
        complete.set(&ended, Some(&ReplicaTarget { name: name.clone(), is_complete: true, since: transfer }));
    }

    /// Notes that a write in `slot` was copied to `name`. Any other member lacks it, and so no longer has a complete
    /// set. Call this before acknowledging the write.
    pub(super) fn note_replica(&self, slot: Slot, name: &str) {
        self.0.lock().retain([slot], |target| *target.name == *name);
    }

    /// Stops counting on any member to have all replicas of `slot`, because it is unknown where one was stored.
    pub(super) fn note_unknown_replica(&self, slot: Slot) {
        self.0.lock().retain([slot], |_| false);
    }

    /// Notes which members learned that writes in each slot reached the origin. Any other member's replicas are now out
    /// of date. Call this before the owner stores the flush marks itself.
    pub(super) fn note_flush_mark_nodes<'a>(&self, stored_by: impl IntoIterator<Item = (Slot, &'a [Arc<str>])>) {
        let mut complete = self.0.lock();
        for (slot, names) in stored_by {
            complete.retain([slot], |target| names.contains(&target.name));
        }
    }

    /// Stops counting on any member to have all replicas of `slots`.
    pub(super) fn invalidate(&self, slots: &SlotSet) {
        self.0.lock().retain(slots.iter(), |_| false);
    }

    /// Stops counting on `member` to have all replicas of `slots`, because it may have dropped some.
    pub(super) fn note_dropped(&self, slots: &SlotSet, member: &str) {
        self.0.lock().retain(slots.iter(), |target| *target.name != *member);
    }

    pub(super) fn generation(&self) -> u64 {
        self.0.lock().generation
    }

    /// Returns the member that has or is receiving all replicas of `slot`. It must get the flush marks too.
    pub(super) fn target(&self, slot: Slot) -> Option<Arc<str>> {
        self.0.lock().targets.get(&slot).map(|target| target.name.clone())
    }

    /// Returns the slots for which member `name` has all replicas.
    pub(super) fn covered_by(&self, name: &str) -> SlotSet {
        self.0.lock().complete.get(name).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_that_missed_a_write_does_not_complete_a_later_one() {
        let (coverage, stand_in, slots): (_, Arc<str>, SlotSet) =
            (ReplicaCoverage::default(), "b".into(), Slot::all().take(1).collect());
        let first = coverage.start_transfer(&slots, &stand_in);
        slots.for_each(|slot| coverage.note_replica(slot, "c"));
        let second = coverage.start_transfer(&slots, &stand_in);
        coverage.finish_transfer(&slots, &stand_in, first);
        assert!(coverage.covered_by("b").is_empty());
        coverage.finish_transfer(&slots, &stand_in, second);
        assert_eq!(coverage.covered_by("b"), slots);
    }
}
