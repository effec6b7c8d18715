//! Queries and flags for the slots that this node holds, has lost or has released. Nothing here needs a peer's name or
//! changes a slot's phase.

use std::collections::BTreeMap;

use super::{
    entry::ProvenRelease,
    phases::SlotPhase,
    slots::SlotStates,
    state::SlotRole,
    table::{CLAIM_WAIT, HANDOFF_TIME},
};
use crate::{Moment, Version, message::SlotTimes, placement::SlotSet, types::HybridTime};

/// Slots by the term in which this node has acquired them.
pub(crate) type SlotsByTerm = BTreeMap<Version, SlotSet>;

impl SlotStates {
    /// Returns the slots that this node is active for, even if requests still wait for the stores.
    pub(super) fn active(&self) -> SlotSet {
        self.held.difference(&self.lost)
    }

    /// Dates the slots that this node has given up since the last call. A late call only makes saved values seem outdated.
    pub(crate) fn note_given_up(&mut self, now: impl FnOnce() -> HybridTime) {
        if !self.just_given_up.is_empty() {
            self.held_until.raise(&std::mem::take(&mut self.just_given_up), now());
        }
    }

    /// Returns when this run has last held each slot.
    pub(crate) fn held_times(&self, now: HybridTime) -> SlotTimes {
        let mut times = self.held_until.clone();
        times.raise(&self.held.union(&self.just_given_up), now);
        times
    }

    pub(crate) fn is_active_for_any(&self, slots: &SlotSet) -> bool {
        !self.active().is_disjoint(slots)
    }

    pub(super) fn held_or_claimed(&self) -> SlotSet {
        self.held.union(&self.claims.union_where(|_| true))
    }

    /// Returns those of `slots` that this node neither holds, claims nor purges, and when its last claim of each began.
    pub(crate) fn given_up(&self, slots: &SlotSet) -> Vec<(Moment, SlotSet)> {
        let mut given_up = Vec::new();
        for (entry, slots) in self.entries(&slots.difference(&self.held_or_claimed())) {
            if entry.pending_purges == 0 {
                given_up.push((entry.gained_at, slots));
            }
        }
        given_up
    }

    /// Returns whether any acquired slot is still waiting for the stores to be ready.
    pub(crate) fn has_unready_slots(&self) -> bool {
        !self.active().difference(&self.served).is_empty()
    }

    /// Returns whether peers hold slots that this node owns in its view and therefore has to claim back (C5).
    pub(crate) fn has_slots_to_claim_back(&self) -> bool {
        !self.taken.is_empty() || self.claims.iter().any(|(claim, _)| claim.request.is_polite)
    }

    /// Returns the slots that this node holds by the claims that it made when it started.
    pub(crate) fn held_since_start(&self) -> SlotSet {
        self.matching(&self.held, |entry| entry.is_first_claim)
    }

    /// Returns the subset of `slots` that a previous owner recently released to this node.
    pub(crate) fn acquired_by_release(&self, slots: &SlotSet) -> SlotSet {
        self.matching(slots, |entry| entry.handoff().is_some())
    }

    /// Returns those of `slots` whose claims may follow no further redirect.
    pub(crate) fn out_of_hops(&self, slots: &SlotSet) -> SlotSet {
        self.matching(slots, |entry| entry.state.is_out_of_hops())
    }

    /// Keeps the claims of `slots` from timing out while their target is a member, even if it has refused them before.
    pub(crate) fn wait_for_listed_previous_owners(&mut self, slots: &SlotSet) {
        self.change_all(slots, |_, entry| entry.is_first_claim = false);
    }

    /// Returns the lost slots, grouped by the term under which this node was active for them.
    pub(crate) fn lost_by_term(&self) -> SlotsByTerm {
        self.by_term(&self.lost)
    }

    /// Returns the slots that accept writes.
    pub(crate) fn served(&self) -> &SlotSet {
        &self.served
    }

    /// Returns the slots that this node is active for although no node has released them.
    pub(crate) fn taken_without_release(&self) -> SlotSet {
        self.matching(&self.held, |entry| *entry.state.role() == SlotRole::Active { unilateral: true })
    }

    /// Returns whether the stores have yet to be purged or merged for any of `slots`.
    pub(crate) fn is_purging_any(&self, slots: &SlotSet) -> bool {
        self.entries(slots).any(|(entry, _)| entry.pending_purges > 0)
    }

    /// Returns those of `slots` for which the stores have yet to be purged or merged.
    pub(crate) fn purging(&self, slots: &SlotSet) -> SlotSet {
        self.matching(slots, |entry| entry.pending_purges > 0)
    }

    /// Returns those of `slots` whose entries this node has kept from an earlier term.
    pub(crate) fn intact(&self, slots: &SlotSet) -> SlotSet {
        self.matching(slots, |entry| entry.is_intact)
    }

    /// Returns those of `slots` that this node has held ever since it acquired them in `term`.
    pub(crate) fn held_since(&self, slots: &SlotSet, term: Version) -> SlotSet {
        self.matching(slots, |entry| entry.held_term().is_some() && entry.acquired_term() == term)
    }

    pub(crate) fn by_term(&self, slots: &SlotSet) -> SlotsByTerm {
        let mut by_term: SlotsByTerm = BTreeMap::new();
        for (entry, slots) in self.entries(slots) {
            let merged = by_term.entry(entry.acquired_term()).or_default();
            merged.insert_all(&slots);
        }
        by_term
    }

    /// Keeps the lost slots from being [resumed](super::table::ClaimTable::resume), as a peer may have served them.
    pub(crate) fn forbid_resuming(&mut self) {
        self.change_all(&self.lost.clone(), |_, entry| entry.resumable_until = None);
    }

    /// Returns the slots that this node has released within the time that a search for them takes.
    pub(super) fn just_released(&self, now: Moment) -> SlotSet {
        // Retention ends `HANDOFF_TIME` after it began, so these retentions began less than `CLAIM_WAIT` ago.
        self.retained.union_where(|until| now + HANDOFF_TIME < *until + CLAIM_WAIT)
    }

    /// Returns the slots that this node has served and never released, but has given up regaining.
    pub(crate) fn abandoned(&self) -> SlotSet {
        self.all_matching(|entry| entry.is_unreleased && matches!(entry.state.role(), SlotRole::Abandoned { .. }))
    }

    /// Records that the membership registry had confirmed the node that released `slots` as their owner, with a
    /// proof that expires at `until`.
    pub(crate) fn mark_release_proven(&mut self, slots: &SlotSet, now: Moment, until: Moment) {
        self.change_all(slots, |_, entry| {
            entry.proven_release = Some(ProvenRelease { gained_at: entry.gained_at, received_at: now });
            entry.proven_until = until;
        });
    }

    /// Records, just before this node loses `slots`, that no other node can be active for them before `until`.
    pub(crate) fn set_proven_until(&mut self, slots: &SlotSet, until: Moment) {
        self.change_all(slots, |_, entry| entry.proven_until = entry.proven_until.max(until));
    }

    /// Stops retaining entries for slots whose handoff window has ended.
    ///
    /// Returns the slots to purge and mark as purged before they can be claimed again, and the subset
    /// that no peer has claimed. For that subset this node may hold the only copy.
    pub(crate) fn expire_retained(&mut self, now: Moment) -> (SlotSet, SlotSet) {
        let expired = self.retained.union_where(|until| *until <= now);
        let mut forgotten = SlotSet::default();
        self.change_all(&expired, |slots, entry| {
            entry.retained = None;
            if entry.phase() != SlotPhase::Active {
                forgotten.insert_all(slots);
                entry.pending_purges += 1;
            }
            // Keep the history of a slot that this node owns in its view: the time it was gained is still needed.
            if !entry.is_mine && entry.state.is_released() {
                entry.clear_history(now);
            }
        });
        let unclaimed = forgotten.intersection(&self.lost);
        (forgotten, unclaimed)
    }
}
