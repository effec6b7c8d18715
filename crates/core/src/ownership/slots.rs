//! [`SlotStates`]: stores the state of every slot, and indexes the slots by the work they need.
//!
//! Slots are gained, claimed and released by the thousand, and slots with the same history have the same state. Each
//! distinct [`SlotEntry`] is therefore stored and updated once, together with its set of slots.
//!
//! Timers and requests use the indexes, so their cost depends on the pending work and not on the number of slots.
//! **Only [`SlotStates::change_all`] modifies entries**, which keeps the indexes consistent.

use std::collections::HashMap;

use super::state::{ClaimRequest, NodeId, SlotRole, SlotState};
use crate::{
    Moment, Version,
    placement::{SLOT_COUNT, Slot, SlotSet, SlotsBy},
    support::RandomState,
};

/// Whether and how this node serves requests for a slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum SlotPhase {
    /// Another node serves the slot.
    Inactive,
    /// A claim is pending, and requests wait for the response.
    Claiming,
    /// The response to the claim is late, so reads proceed while writes still wait.
    ReadOnly,
    /// This node serves reads and writes as the owner.
    Active,
    /// The view has moved the slot, but the new owner may not know yet and has not claimed it. This node still serves
    /// reads.
    GracePeriod,
}

/// This node's claim state, timers and flags for a slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct SlotEntry {
    pub(super) state: SlotState,
    /// Whether this node's view makes it the owner.
    pub(super) is_mine: bool,
    /// The phase that requests see. It catches up with `state` once the stores are ready.
    pub(super) published: SlotPhase,
    /// When the slot was gained. Claim timeouts count from here.
    pub(super) gained_at: Moment,
    /// Whether this is the node's first claim since it started. That claim goes to the peer that served reads in its
    /// absence but accepted no writes. Also set if a peer refused the claim because it does not list this node as a
    /// member.
    pub(super) is_first: bool,
    /// The open handoff window, if any. It stays open if the slot moves again, so that late entries can be
    /// [relayed](super::table::ClaimTable::relay_route).
    pub(super) handoff_window: Option<HandoffWindow>,
    /// The number of unfinished purges of the slot's cached entries. No claim is sent until this is zero.
    pub(super) pending_purges: u8,
    /// Whether the local data is still complete, because no node has claimed the slot since this node served it.
    pub(super) is_intact: bool,
    /// Whether the previous owner served the slot concurrently with this node, so that its entries may be older than
    /// local writes (H2).
    pub(super) is_split: bool,
    /// The claimer that this node passed its distrust on to, if `is_split` is left from that claim. If that node has
    /// served the slot since, it has dealt with the distrusted holder.
    pub(super) distrust_heir: Option<NodeId>,
    /// Whether this node has lost and regained the slot without releasing it. Stays set if it gives up that claim.
    pub(super) is_unreleased: bool,
    /// The end of the grace period. Until then this node serves reads of a slot that it lost, or holds requests for a
    /// slot that it [expects back](super::table::ClaimTable::expect_back).
    pub(super) grace_until: Option<Moment>,
    /// Until when this node serves a lost slot again without a claim, if a view returns it.
    pub(super) resumable_until: Moment,
    /// When the leases granted by previous owners expire.
    pub(super) leased_until: Moment,
    /// When the previous owner released the slot, if the membership registry had confirmed it as the owner (C6).
    pub(super) proven_release_at: Option<Moment>,
    /// For a slot that this node lost, the time until which it can prove that no other node served it. Zero if there is
    /// no proof.
    pub(super) proven_until: Moment,
    /// This node grants no locks in the slot before this time, because clients may still hold locks from an earlier
    /// owner (C4). Zero if there is no wait.
    pub(super) quiet_until: Moment,
    /// The value of `quiet_until` before the pending claim raised it. Restored if the previous owner reports its locks.
    pub(super) quiet_before: Moment,
    /// Set while this node keeps the entries of a slot that it no longer serves, so that the next owner can fetch them.
    /// Holds the term of that owner's claim (zero if none has arrived) and the time to drop the entries.
    pub(super) retained: Option<(Version, Moment)>,
    /// Whether this node is still pushing the retained entries to the claimer.
    pub(super) is_pushing: bool,
    /// Whether those may include values without an origin, which the slot's return to this node would purge.
    pub(super) delays_return: bool,
    /// The term of the slot's last [renewal](super::table::ClaimTable::renew), and the term in which this node acquired
    /// the slot.
    pub(super) renewal: Option<(Version, Version)>,
    /// The term for which this node has recovered all write-behind records of the slot (B4).
    pub(super) recovered_term: Version,
}

/// The period after a claim in which this node accepts entries from the previous owner (H1).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct HandoffWindow {
    /// The previous owner.
    pub(super) from: NodeId,
    /// The term under which the slot was released to this node.
    pub(super) term: Version,
    pub(super) until: Moment,
    /// The slot is not released before this time, because entries of a group without an origin are still arriving.
    pub(super) pinned_until: Moment,
    pub(super) stage: HandoffStage,
}

/// How far the previous owner has got with its entries.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum HandoffStage {
    Pushing,
    /// It pushes no more, but a miss may still find an entry there.
    Ended,
    /// It has no entries left, so misses do not ask it and writes leave no tombstones.
    Complete,
}

impl SlotEntry {
    /// The initial entry of every slot.
    const NEW: Self = Self {
        state: SlotState::NEW,
        is_mine: false,
        published: SlotPhase::Inactive,
        gained_at: Moment::from_nanos(0),
        is_first: false,
        handoff_window: None,
        pending_purges: 0,
        is_intact: false,
        is_split: false,
        distrust_heir: None,
        is_unreleased: false,
        grace_until: None,
        resumable_until: Moment::from_nanos(0),
        leased_until: Moment::from_nanos(0),
        proven_release_at: None,
        proven_until: Moment::from_nanos(0),
        quiet_until: Moment::from_nanos(0),
        quiet_before: Moment::from_nanos(0),
        retained: None,
        is_pushing: false,
        delays_return: false,
        renewal: None,
        recovered_term: Version::ZERO,
    };

    /// Derives the phase from the current state. Requests see it only once it is published.
    pub(super) fn phase(&self) -> SlotPhase {
        match self.state.role() {
            SlotRole::Active { .. } => SlotPhase::Active,
            SlotRole::Released { .. } | SlotRole::Claiming(_) if self.is_mine && self.grace_until.is_some() => {
                SlotPhase::Claiming
            }
            SlotRole::Claiming(claim) if claim.is_polite => SlotPhase::Inactive,
            SlotRole::Claiming(claim) if claim.is_late => SlotPhase::ReadOnly,
            SlotRole::Claiming(_) => SlotPhase::Claiming,
            SlotRole::Lost if self.grace_until.is_some() => SlotPhase::GracePeriod,
            _ => SlotPhase::Inactive,
        }
    }

    /// Returns the handoff window, if it belongs to the term in which this node acquired the slot that it holds.
    pub(super) fn handoff(&self) -> Option<HandoffWindow> {
        self.handoff_window.filter(|window| self.held_term().is_some() && self.acquired_term() == window.term)
    }

    /// Returns the handoff window, unless the previous owner has no entries left.
    pub(super) fn open_window(&self) -> Option<HandoffWindow> {
        self.handoff_window.filter(|window| window.stage != HandoffStage::Complete)
    }

    /// Returns whether this node must not release the slot yet. The previous owner is still sending entries that cannot
    /// be reloaded from an origin.
    pub(super) fn is_pinned(&self, now: Moment) -> bool {
        self.handoff_window.is_some_and(|window| window.stage == HandoffStage::Pushing && now < window.pinned_until)
    }

    /// Returns the term in which this node last acquired the slot. A term that it started while already holding the
    /// slot does not count, since no newer values arrived with it.
    pub(super) fn acquired_term(&self) -> Version {
        match self.renewal {
            Some((renewed, acquired)) if renewed == self.state.last_active_term() => acquired,
            _ => self.state.last_active_term(),
        }
    }

    /// Decides what a new claim inherits from this node's last one. Call this before the role changes.
    ///
    /// If the last claim distrusted the holder and never completed, that holder may still have the slot (H2):
    ///
    /// 1. `a` is paused and replaced. Its successor accepts a write and grants a lock.
    /// 2. `a` returns, and this node starts to claim the slot from it.
    /// 3. A view takes the slot from this node, and the next view returns it.
    /// 4. The new claim reaches `a`, whose entries and list of locks are as outdated as before.
    pub(super) fn carry_over_distrust(&mut self) {
        let is_unfinished = matches!(self.state.role(), SlotRole::Claiming(_) | SlotRole::GaveUp { .. });
        self.is_split &= is_unfinished;
        self.is_unreleased = *self.state.role() == SlotRole::Lost || (self.is_unreleased && is_unfinished);
        if let SlotRole::GaveUp { from, to: Some(to) } = *self.state.role() {
            self.distrust_heir = (to != from).then_some(to);
        }
        self.distrust_heir.take_if(|_| !self.is_split);
        self.quiet_before = if self.is_split { self.quiet_until } else { Moment::default() };
    }

    /// Records that the holder may have served the slot concurrently with another node.
    pub(super) fn distrust_holder(&mut self) {
        (self.is_split, self.distrust_heir, self.quiet_before) = (true, None, self.quiet_until);
    }

    /// Forgets the slot's history, and waits for a purge (Q3).
    pub(super) fn forfeit(&mut self) {
        let (state, pending_purges) = (self.state.forfeited(), self.pending_purges.saturating_add(1));
        *self = Self { state, pending_purges, leased_until: self.leased_until, ..Self::NEW };
    }

    /// Resets the obsolete fields of a slot that another node holds, so that slots with different histories can share
    /// an entry again.
    pub(super) fn clear_history(&mut self, now: Moment) {
        let clear_if_past = |until: Moment| if until <= now { Moment::default() } else { until };
        (self.gained_at, self.is_first, self.proven_release_at) = (Moment::default(), false, None);
        (self.leased_until, self.quiet_until, self.quiet_before) =
            (clear_if_past(self.leased_until), clear_if_past(self.quiet_until), clear_if_past(self.quiet_before));
        (self.proven_until, self.renewal) = (clear_if_past(self.proven_until), None);
        self.resumable_until = Moment::default();
    }

    /// Returns the term in which this node holds the slot. A slot lost in a view change counts as held until it is
    /// claimed.
    pub(super) fn held_term(&self) -> Option<Version> {
        matches!(self.state.role(), SlotRole::Active { .. } | SlotRole::Lost).then(|| self.state.last_active_term())
    }
}

/// Identifies a batch of claims that are sent, retried and abandoned together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct PendingClaim {
    /// The node that the claim is sent to.
    pub(super) from: NodeId,
    pub(super) request: ClaimRequest,
    pub(super) gained_at: Moment,
    pub(super) is_first: bool,
    pub(super) is_dirty: bool,
    /// Whether the response is late, so that reads already proceed.
    pub(super) is_late: bool,
}

/// Determines where a slot appears in each index of the table.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SlotIndexKeys {
    is_held: bool,
    is_lost: bool,
    is_served: bool,
    has_records: bool,
    taken_by: Option<NodeId>,
    claim: Option<PendingClaim>,
    grace_until: Option<Moment>,
    handoff_until: Option<Moment>,
    retained_until: Option<Moment>,
}

impl SlotIndexKeys {
    fn from_entry(entry: &SlotEntry) -> Self {
        let SlotEntry { state, is_mine, published, gained_at, is_first, pending_purges, .. } = *entry;
        let held_term = entry.held_term();
        let taken_by = match state.role() {
            SlotRole::Released { to } | SlotRole::GaveUp { to: Some(to), .. } if is_mine => Some(*to),
            _ => None,
        };
        let is_late = matches!(state.role(), SlotRole::Claiming(claim) if claim.is_late);
        let pending = |(from, request)| PendingClaim {
            from,
            request,
            gained_at,
            is_first,
            is_dirty: pending_purges > 0,
            is_late,
        };
        Self {
            is_held: held_term.is_some(),
            is_lost: matches!(state.role(), SlotRole::Lost),
            is_served: published == SlotPhase::Active,
            has_records: held_term == Some(entry.recovered_term),
            taken_by,
            claim: state.pending_request().map(pending),
            grace_until: entry.grace_until,
            handoff_until: entry.handoff_window.map(|window| window.until),
            retained_until: entry.retained.map(|(_, until)| until),
        }
    }
}

/// An entry and all the slots that share it.
struct SlotClass {
    entry: SlotEntry,
    slots: SlotSet,
}

/// The state of all slots on one node.
pub(super) struct SlotStates {
    /// Each slot is in exactly one class, and non-empty classes have distinct entries. Empty classes are reused.
    classes: Vec<SlotClass>,
    /// The index of each slot's class.
    indices: Box<[u16]>,
    /// The index of each entry's class.
    by_entry: HashMap<SlotEntry, u16, RandomState>,
    free: Vec<u16>,
    /// Slots with a [held term](SlotEntry::held_term).
    pub(super) held: SlotSet,
    /// Slots that this node lost in a view change and that have not been claimed yet.
    pub(super) lost: SlotSet,
    /// Slots whose published phase is active.
    pub(super) served: SlotSet,
    /// Held slots whose records have all been recovered in the current term.
    pub(super) recovered: SlotSet,
    /// Slots that this node owns but has yet to claim back, grouped by their holder (C5).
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
        *remaining = remaining.difference(&slots);
        Some((class, slots))
    }

    /// Returns those of `slots` whose entry matches `predicate`.
    pub(super) fn matching(&self, slots: &SlotSet, predicate: impl Fn(&SlotEntry) -> bool) -> SlotSet {
        let matching = self.entries(slots).filter(|(entry, _)| predicate(entry));
        matching.fold(SlotSet::default(), |all, (_, slots)| all.union(&slots))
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
        for (set, before, after) in [
            (&mut self.held, before.is_held, after.is_held),
            (&mut self.lost, before.is_lost, after.is_lost),
            (&mut self.served, before.is_served, after.is_served),
            (&mut self.recovered, before.has_records, after.has_records),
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
    pub(super) fn next_deadline(&self) -> Option<Moment> {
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
        let (every, from) = (random.usize(1..2_000), random.usize(..16_000));
        Slot::all().skip(from).step_by(every).collect()
    }

    /// Compares the table with a naive model that stores one entry per slot.
    #[test]
    fn random_updates_match_a_naive_model() {
        let mut random = fastrand::Rng::with_seed(7);
        let (mut slots, mut model) = (SlotStates::default(), vec![SlotEntry::NEW; usize::from(SLOT_COUNT)]);
        for _ in 0..300 {
            let (changed, until) = (random_slots(&mut random), Moment::from_nanos(random.u64(..5)));
            let is_published = random.bool();
            let change = |entry: &mut SlotEntry| {
                entry.retained = (until != Moment::default()).then_some((Version::ZERO, until));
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
            assert!(
                *kept == Slot::all().filter(|slot| entry(slot).retained == Some((Version::ZERO, *until))).collect()
            );
        }
        let in_use = slots.classes.len() - slots.free.len();
        assert!(in_use == slots.by_entry.len() && in_use < 100, "{in_use}");
        assert_eq!(slots.classes.iter().map(|class| class.slots.len()).sum::<usize>(), usize::from(SLOT_COUNT));
    }
}
