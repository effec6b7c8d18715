//! Another member may have served this node's slots without its knowledge, for example during a partition. This module
//! blocks requests until such members have said which slots they served, which is called *reconciling* (W5).

use std::sync::Arc;

use super::{ClaimTable, HANDOFF_TIME};
use crate::{
    Moment, Version,
    ownership::{
        entry::PreviousOwnerTrust, outcomes::ReconcileOutcome, phases::SlotPhase, quiet::QuietPeriod,
        reconciliation::Reconciliation,
    },
    placement::SlotSet,
    types::QUIET_PERIOD,
};

impl ClaimTable {
    /// Applies `change` to the reconciliation state, then blocks or unblocks the active slots to match.
    fn update_reconciliation<T>(&mut self, change: impl FnOnce(&mut Reconciliation) -> T) -> T {
        let was_blocking = self.reconciliation.is_pending();
        let result = change(&mut self.reconciliation);
        let is_blocking = self.reconciliation.is_pending();
        if is_blocking != was_blocking {
            self.phases.set_blocked(&self.slots.served, is_blocking);
        }
        if is_blocking != was_blocking || self.reconciliation.has_unsent() {
            self.signals.notify_all();
        }
        result
    }

    /// Blocks requests until `members` report which slots they served, or a short timeout passes. `is_starting` means
    /// that this node is about to serve slots that no previous owner handed over.
    pub(crate) fn start_reconciliation(
        &mut self,
        members: impl IntoIterator<Item = Arc<str>>,
        is_starting: bool,
        now: Moment,
    ) {
        self.update_reconciliation(|reconciliation| reconciliation.await_members(members, is_starting, now));
    }

    /// Stops waiting for `member` in the given round, because it has responded or is unreachable.
    pub(crate) fn mark_reconciled(&mut self, member: &str, round: u32) {
        self.update_reconciliation(|reconciliation| reconciliation.record_reply(member, round));
    }

    /// Stops waiting for members whose deadline has passed.
    pub(crate) fn expire_reconciliation(&mut self, now: Moment) {
        self.update_reconciliation(|reconciliation| reconciliation.expire(now));
    }

    /// Tells the peer `from` which slots this node serves or has served.
    ///
    /// A peer that is starting asks only once, so the answer also includes the slots that this node is still asking
    /// other nodes for. The second set contains only those.
    pub(crate) fn report_slots(
        &mut self,
        me: &str,
        (from, is_member): (&Arc<str>, bool),
        is_starting: bool,
        now: Moment,
    ) -> (SlotSet, SlotSet) {
        let should_report = self.update_reconciliation(|reconciliation| {
            reconciliation.should_report_slots(me, from, is_member, is_starting, now)
        });
        if !should_report {
            return (SlotSet::default(), SlotSet::default());
        }
        let claimed = self.slots.claims.union_where(|claim| {
            let is_left_to_requester = claim.request.is_polite && self.nodes.name_ref(claim.from) == from;
            is_starting && !is_left_to_requester
        });
        (self.slots.held.union(&claimed), claimed)
    }

    /// Handles a peer's report that it may have been active for `slots` too.
    ///
    /// This node claims them from the peer once the stores are [clean](Self::mark_purged). A
    /// [starting](Reconciliation::is_starting) node instead leaves them to the peer for as long as the peer's view
    /// assigns them to it. Otherwise, if any slot is affected, the `suspect` slots are [renewed](Self::renew).
    pub(crate) fn reconcile(
        &mut self,
        slots: &SlotSet,
        suspect: &SlotSet,
        (from, asked_at): (&Arc<str>, Moment),
        term: Version,
        now: Moment,
    ) -> ReconcileOutcome {
        let from = self.nodes.id(from);
        let is_starting = self.reconciliation.is_starting();
        let mut reclaimed = SlotSet::default();
        let mut is_complete = true;
        let mut is_premature = false;
        let names = &self.nodes;
        self.slots.change_all(slots, |slots, entry| {
            // The slot arrived after the request was sent, so the report may be stale. It came either from this peer or
            // through a third node; in the second case the peer must be asked again.
            if let Some(window) = entry.handoff()
                && window.until >= asked_at + HANDOFF_TIME
            {
                if window.from != from {
                    is_complete = false;
                    is_premature = true;
                }
                return;
            }
            // When several nodes start together, the one with the smallest name keeps the slots.
            let defers_to_larger_name =
                entry.state.deferred_to().is_some_and(|other| names.name_ref(from) < names.name_ref(other));
            let changes_target = is_starting && defers_to_larger_name;
            let is_reclaimed = entry.state.on_contested(from, is_starting, changes_target, term);
            if is_reclaimed {
                entry.begin_acquisition(now);
                entry.is_first_claim = false;
                entry.handoff_window = None;
                entry.pending_purges += 1;
                // A starting node has served nothing that the peer could lack.
                entry.trust = if is_starting { PreviousOwnerTrust::Trusted } else { PreviousOwnerTrust::Distrusted };
                entry.quiet = QuietPeriod { until: now + QUIET_PERIOD, floor: entry.quiet.until };
                reclaimed.insert_all(slots);
            }
            if !entry.state.expects_slot_at(from) {
                // A third node may hold the slot.
                is_complete = false;
                if entry.state.is_claiming() {
                    is_premature = true;
                }
            }
        });
        let renewed = if reclaimed.is_empty() || is_starting { SlotSet::default() } else { self.renew(suspect, term) };
        self.publish(&reclaimed);
        ReconcileOutcome { claimed: reclaimed, renewed, is_complete, is_premature }
    }

    /// Stops trusting the previous owner's entries and locks in those of `slots` that this node holds or is claiming.
    /// Returns them, and the subset that is [renewed](Self::renew) under `term`. None is released until
    /// it is [purged](Self::mark_purged).
    pub(crate) fn distrust_held(&mut self, slots: &SlotSet, term: Version, now: Moment) -> (SlotSet, SlotSet) {
        let held = slots.intersection(&self.slots.held_or_claimed());
        self.slots.extend_quiet(&held, now + QUIET_PERIOD);
        self.slots.distrust_after_timeout(&held);
        let renewed = self.renew(&held, term);
        self.slots.change_all(&held.difference(&renewed), |_, entry| {
            entry.pending_purges = entry.pending_purges.saturating_add(1);
        });
        (held, renewed)
    }

    /// Treats `slots` as newly acquired under `term`, so that this node fetches their write-behind records from its
    /// peers again. Skips slots that still accept entries from a previous owner. Returns the affected slots. Their
    /// requests wait until the slots are [purged](Self::mark_purged) and [published](Self::publish).
    pub(super) fn renew(&mut self, slots: &SlotSet, term: Version) -> SlotSet {
        let renewed = slots.intersection(&self.slots.served).difference(&self.slots.acquired_by_release(slots));
        self.slots.change_all(&renewed, |_, entry| {
            entry.record_renewal(term);
            entry.state.renew(term);
            entry.pending_purges += 1;
        });
        self.block_requests(&renewed);
        // They stay marked active, because this node must still be able to prove that it owns them when the next member
        // replies.
        self.phases.set(&renewed, SlotPhase::Active, true);
        renewed
    }
}
