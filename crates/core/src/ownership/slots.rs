//! [`SlotStates`]: stores the state of every slot, and indexes the slots by the work they need.
//!
//! Slots are gained, claimed and released by the thousand, and slots with the same history have the same state. Each
//! distinct [`SlotEntry`] is therefore stored and updated once, together with its set of slots.
//!
//! Timers and requests use the indexes, so their cost depends on the pending work and not on the number of slots.
//! **Only [`SlotStates::change_all`] modifies entries**, which keeps the indexes consistent.

use std::collections::HashMap;

use super::{
    claim::{ClaimMode, ClaimRequest},
    entry::SlotEntry,
    node_names::NodeId,
    phases::SlotPhase,
    retention::Retention,
    state::SlotRole,
};
use crate::{
    Moment,
    message::SlotTimes,
    placement::{SLOT_COUNT, Slot, SlotSet, SlotsBy},
    support::RandomState,
};

/// Identifies a batch of claims that are sent, retried and abandoned together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct PendingClaim {
    /// The node that the claim is sent to.
    pub(super) from: NodeId,
    pub(super) request: ClaimRequest,
    pub(super) gained_at: Moment,
    /// See [`SlotEntry::is_first_claim`].
    pub(super) is_first_claim: bool,
    /// Whether the stores have yet to purge the slots' old entries. The claim is not sent until they have.
    pub(super) awaits_purge: bool,
    /// Whether the response is late, so that reads already proceed.
    pub(super) is_late: bool,
}

/// Determines where a slot appears in each index of the table.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SlotIndexKeys {
    is_held: bool,
    is_lost: bool,
    is_served: bool,
    is_recovered: bool,
    taken_by: Option<NodeId>,
    claim: Option<PendingClaim>,
    grace_until: Option<Moment>,
    handoff_until: Option<Moment>,
    retained_until: Option<Moment>,
}

impl SlotIndexKeys {
    fn from_entry(entry: &SlotEntry) -> Self {
        let SlotEntry { state, is_mine, published, gained_at, is_first_claim, pending_purges, .. } = *entry;
        let held_term = entry.held_term();
        let taken_by = if is_mine { state.role().successor() } else { None };
        let is_late = matches!(state.role(), SlotRole::Claiming(claim) if claim.mode == ClaimMode::Late);
        let pending = |(from, request)| PendingClaim {
            from,
            request,
            gained_at,
            is_first_claim,
            awaits_purge: pending_purges > 0,
            is_late,
        };
        Self {
            is_held: held_term.is_some(),
            is_lost: matches!(state.role(), SlotRole::Lost),
            is_served: published == SlotPhase::Active,
            is_recovered: held_term.is_some() && held_term == entry.recovered_term,
            taken_by,
            claim: state.pending_request().map(pending),
            grace_until: entry.grace_until,
            handoff_until: entry.handoff_window.map(|window| window.until),
            retained_until: entry.retained.map(Retention::until),
        }
    }
}

/// An entry and all the slots that share it.
struct SlotClass {
    entry: SlotEntry,
    slots: SlotSet,
}

/// The state of all slots on one node.
pub(crate) struct SlotStates {
    /// Each slot is in exactly one class, and non-empty classes have distinct entries. Empty classes are reused.
    classes: Vec<SlotClass>,
    /// The index of each slot's class.
    indices: Box<[u16]>,
    /// The index of each entry's class.
    by_entry: HashMap<SlotEntry, u16, RandomState>,
    free: Vec<u16>,
    /// Slots with a [held term](SlotEntry::held_term).
    pub(super) held: SlotSet,
    /// When this node last held the other slots, except those in `just_given_up` (N4).
    pub(super) held_until: SlotTimes,
    pub(super) just_given_up: SlotSet,
    /// Slots that this node lost in a view change and that have not been claimed yet.
    pub(super) lost: SlotSet,
    /// Slots whose published phase is active.
    pub(super) served: SlotSet,
    /// Held slots whose records have all been recovered in the current term.
    pub(super) recovered: SlotSet,
    /// Slots that this node owns but has yet to claim back, grouped by the peer that took them (C5).
    pub(super) taken: SlotsBy<NodeId>,
    pub(super) claims: SlotsBy<PendingClaim>,
    /// This index and the next two are ordered by expiry.
    pub(super) grace_periods: SlotsBy<Moment>,
    pub(super) handoff_windows: SlotsBy<Moment>,
    pub(super) retained: SlotsBy<Moment>,
    /// Counts entry lookups, so that tests can bound the cost of an operation.
    #[cfg(test)]
    pub(super) lookups: std::cell::Cell<usize>,
}

impl Default for SlotStates {
    fn default() -> Self {
        Self {
            classes: vec![SlotClass { entry: SlotEntry::NEW, slots: Slot::all().collect() }],
            indices: vec![0; usize::from(SLOT_COUNT)].into(),
            by_entry: [(SlotEntry::NEW, 0)].into_iter().collect(),
            free: Vec::new(),
            held: SlotSet::default(),
            held_until: SlotTimes::default(),
            just_given_up: SlotSet::default(),
            lost: SlotSet::default(),
            served: SlotSet::default(),
            recovered: SlotSet::default(),
            taken: SlotsBy::default(),
            claims: SlotsBy::default(),
            grace_periods: SlotsBy::default(),
            handoff_windows: SlotsBy::default(),
            retained: SlotsBy::default(),
            #[cfg(test)]
            lookups: std::cell::Cell::default(),
        }
    }
}

impl SlotStates {
    pub(super) fn get(&self, slot: Slot) -> &SlotEntry {
        #[cfg(test)]
        self.lookups.set(self.lookups.get() + 1);
        &self.classes[self.index(slot)].entry
    }

    fn index(&self, slot: Slot) -> usize {
        usize::from(self.indices[usize::from(slot.number())])
    }

    /// Removes the slots of one class from `remaining` and returns them. Returns `None` once it is empty.
    fn take_class(&self, remaining: &mut SlotSet) -> Option<(&SlotClass, SlotSet)> {
        let class = &self.classes[self.index(remaining.first()?)];
        #[cfg(test)]
        self.lookups.set(self.lookups.get() + 1);
        let slots = class.slots.intersection(remaining);
        remaining.remove_all(&slots);
        Some((class, slots))
    }

    /// Returns those of `slots` whose entry matches `predicate`.
    pub(super) fn matching(&self, slots: &SlotSet, predicate: impl Fn(&SlotEntry) -> bool) -> SlotSet {
        let matching = self.entries(slots).filter(|(entry, _)| predicate(entry));
        matching.fold(SlotSet::default(), |all, (_, slots)| all.union(&slots))
    }

    /// Like [`matching`](Self::matching) for all slots, but it touches only the sets of the matching entries.
    pub(super) fn all_matching(&self, predicate: impl Fn(&SlotEntry) -> bool) -> SlotSet {
        SlotSet::union_of(self.classes.iter().filter(|class| predicate(&class.entry)).map(|class| &class.slots))
    }

    /// Returns the subset of `slots` whose `until` is still in the future, and the latest such time.
    pub(super) fn filter_unexpired(
        &self,
        slots: &SlotSet,
        now: Moment,
        until: impl Fn(&SlotEntry) -> Moment,
    ) -> (SlotSet, Moment) {
        let mut unexpired = SlotSet::default();
        let mut latest = now;
        for (entry, slots) in self.entries(slots) {
            let until = until(entry);
            if now < until {
                unexpired.insert_all(&slots);
                latest = latest.max(until);
            }
        }
        (unexpired, latest)
    }

    /// Groups `slots` by their entry.
    pub(super) fn entries(&self, slots: &SlotSet) -> impl Iterator<Item = (&SlotEntry, SlotSet)> {
        let mut remaining = slots.clone();
        std::iter::from_fn(move || self.take_class(&mut remaining).map(|(class, slots)| (&class.entry, slots)))
    }

    /// Calls `change` once for each distinct entry among `slots`, and updates the indexes.
    pub(super) fn change_all(&mut self, slots: &SlotSet, mut change: impl FnMut(&SlotSet, &mut SlotEntry)) {
        let mut remaining = slots.clone();
        while let Some((class, slots)) = self.take_class(&mut remaining) {
            let before = class.entry;
            let mut after = before;
            change(&slots, &mut after);
            if after != before {
                self.update_indexes(&slots, &SlotIndexKeys::from_entry(&before), &SlotIndexKeys::from_entry(&after));
                self.reassign(slots, &before, after);
            }
        }
    }

    /// Like [`change_all`](Self::change_all), and returns the slots for which `change` returned `true`.
    pub(super) fn change_some(&mut self, slots: &SlotSet, mut change: impl FnMut(&mut SlotEntry) -> bool) -> SlotSet {
        let mut changed = SlotSet::default();
        self.change_all(slots, |slots, entry| {
            if change(entry) {
                changed.insert_all(slots);
            }
        });
        changed
    }

    /// Moves `slots`, which all have the entry `before`, into the class of `entry`.
    fn reassign(&mut self, slots: SlotSet, before: &SlotEntry, entry: SlotEntry) {
        let Some(from) = slots.first().map(|slot| self.index(slot)) else { return };
        let is_whole_class = self.classes[from].slots.len() == slots.len();
        if is_whole_class {
            self.by_entry.remove(before);
        }
        let to = match self.by_entry.get(&entry) {
            Some(to) => *to,
            None if is_whole_class => {
                self.by_entry.insert(entry, from as u16);
                self.classes[from].entry = entry;
                return;
            }
            None => {
                // There are never more classes than slots, so the index fits in a `u16`.
                let to = self.free.pop().unwrap_or(self.classes.len() as u16);
                self.by_entry.insert(entry, to);
                to
            }
        };
        self.classes[from].slots = self.classes[from].slots.difference(&slots);
        if is_whole_class {
            self.free.push(from as u16);
        }
        slots.iter().for_each(|slot| self.indices[usize::from(slot.number())] = to);
        match self.classes.get_mut(usize::from(to)) {
            Some(class) => *class = SlotClass { entry, slots: class.slots.union(&slots) },
            None => self.classes.push(SlotClass { entry, slots }),
        }
    }

    fn update_indexes(&mut self, slots: &SlotSet, before: &SlotIndexKeys, after: &SlotIndexKeys) {
        if before.is_held && !after.is_held {
            self.just_given_up.insert_all(slots);
        }
        for (set, before, after) in [
            (&mut self.held, before.is_held, after.is_held),
            (&mut self.lost, before.is_lost, after.is_lost),
            (&mut self.served, before.is_served, after.is_served),
            (&mut self.recovered, before.is_recovered, after.is_recovered),
        ] {
            match (before, after) {
                (false, true) => *set = set.union(slots),
                (true, false) => *set = set.difference(slots),
                _ => {}
            }
        }
        self.taken.move_slots(slots, before.taken_by, after.taken_by);
        self.claims.move_slots(slots, before.claim, after.claim);
        self.grace_periods.move_slots(slots, before.grace_until, after.grace_until);
        self.handoff_windows.move_slots(slots, before.handoff_until, after.handoff_until);
        self.retained.move_slots(slots, before.retained_until, after.retained_until);
    }

    /// Returns when the next grace period, handoff window or retention period ends.
    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        [&self.grace_periods, &self.handoff_windows, &self.retained]
            .into_iter()
            .filter_map(SlotsBy::first)
            .min()
            .copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random_slots(random: &mut fastrand::Rng) -> SlotSet {
        let every = random.usize(1..2_000);
        let from = random.usize(..16_000);
        Slot::all().skip(from).step_by(every).collect()
    }

    /// Compares the table with a naive model that stores one entry per slot.
    #[test]
    fn random_updates_match_a_naive_model() {
        let mut random = fastrand::Rng::with_seed(7);
        let mut slots = SlotStates::default();
        let mut model = vec![SlotEntry::NEW; usize::from(SLOT_COUNT)];
        for _ in 0..300 {
            let changed = random_slots(&mut random);
            let until = Moment::from_nanos(random.u64(..5));
            let is_published = random.bool();
            let change = |entry: &mut SlotEntry| {
                entry.retained = (until != Moment::default()).then_some(Retention::Unclaimed { until });
                entry.published = if is_published { SlotPhase::Active } else { entry.published };
                entry.leased_until = entry.leased_until.max(until);
            };
            slots.change_all(&changed, |_, entry| change(entry));
            changed.iter().for_each(|slot| change(&mut model[usize::from(slot.number())]));
        }
        let entry = |slot: &Slot| &model[usize::from(slot.number())];
        assert!(Slot::all().all(|slot| slots.get(slot) == entry(&slot)));
        let served: SlotSet = Slot::all().filter(|slot| entry(slot).published == SlotPhase::Active).collect();
        assert!(slots.served == served && !served.is_empty());
        for (until, kept) in slots.retained.iter() {
            let retention = Some(Retention::Unclaimed { until: *until });
            assert!(*kept == Slot::all().filter(|slot| entry(slot).retained == retention).collect());
        }
        let in_use = slots.classes.len() - slots.free.len();
        assert!(in_use == slots.by_entry.len() && in_use < 100, "{in_use}");
        assert_eq!(slots.classes.iter().map(|class| class.slots.len()).sum::<usize>(), usize::from(SLOT_COUNT));
    }
}
