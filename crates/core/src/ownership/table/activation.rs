//! [`Activation`] decides which data and locks this node can rely on when a response gives it a slot.

use super::{HANDOFF_TIME, RESUME_TIME};
use crate::{
    Moment, Version,
    ownership::{
        claim::{ClaimDecision, ClaimStep},
        entry::{HandoffWindow, PreviousOwnerTrust, SlotEntry},
        node_names::NodeId,
        outcomes::ClaimProgress,
        phases::SlotPhase,
        retention::Retention,
    },
    placement::SlotSet,
    support::{Rule, is_enabled},
    types::QUIET_PERIOD,
};

/// A response that has completed this node's claim.
pub(super) struct Activation<'a> {
    /// The slot's entry before the response.
    pub(super) before: &'a SlotEntry,
    pub(super) responder: NodeId,
    /// The term of the claim.
    pub(super) term: Version,
    pub(super) decision: ClaimDecision,
    pub(super) step: ClaimStep,
}

impl Activation<'_> {
    /// Updates the rest of `entry`, whose state machine has already handled the response.
    pub(super) fn apply(&self, entry: &mut SlotEntry, now: Moment) {
        self.settle_trust(entry);
        entry.forget_proofs();
        entry.is_unreleased = false;
        entry.is_intact = self.has_kept_entries();
        if self.peer_may_have_granted_locks() {
            // Grant no locks until the peer's have expired or the peer has listed them.
            entry.quiet.extend_to(now + QUIET_PERIOD);
        }
        if self.needs_purge() {
            entry.pending_purges += 1;
        }
        entry.handoff_window = self.decision.hands_over().then_some(HandoffWindow {
            from: self.responder,
            term: self.term,
            until: now + HANDOFF_TIME,
        });
        entry.stop_retaining();
        entry.resumable_until = None;
        if self.was_abandoned() {
            // The slot is already lost, so keep the arriving entries for its next owner.
            entry.retained = Some(Retention::Unclaimed { until: now + HANDOFF_TIME });
            // If the slot returns, a node that was starting or was refused as a non-member claims it again (W4).
            if !entry.is_first_claim {
                entry.resumable_until = Some(now + RESUME_TIME);
            }
        }
    }

    /// Adds `slots` to the sets that tell the caller what to do next.
    pub(super) fn report(&self, slots: &SlotSet, progress: &mut ClaimProgress) {
        progress.activated.insert_all(slots);
        if self.was_polite() {
            progress.needs_reconciliation = true;
        }
        if self.decision.hands_over() {
            progress.served_by_responder.insert_all(slots);
        }
        let is_startup_claim = self.before.is_first_claim && !self.was_polite();
        if self.is_unaccounted() && !is_startup_claim {
            progress.unaccounted.insert_all(slots);
        }
        if self.needs_purge() {
            progress.to_purge.insert_all(slots);
            if self.is_superseded() {
                progress.superseded.insert_all(slots);
            } else if self.has_kept_entries() {
                progress.intact.insert_all(slots);
            }
        }
    }

    /// Decides whether the responder may lack writes and locks of the slot (H2).
    fn settle_trust(&self, entry: &mut SlotEntry) {
        let responder_has_served = self.decision.hands_over();
        if let PreviousOwnerTrust::DistrustedUnlessServedBy(claimer) = entry.trust {
            let claimer_has_served = responder_has_served && self.responder == claimer;
            entry.trust = if claimer_has_served { PreviousOwnerTrust::Trusted } else { PreviousOwnerTrust::Distrusted };
        }
        // A peer that served the slot without this node's release may lack this node's writes and locks. Without C2
        // every slot is unreleased, and the distrust would hide the fault.
        if responder_has_served && self.before.is_unreleased && is_enabled(Rule::C2) {
            entry.distrust_previous_owner();
        }
        // A peer that never confirmed this node's release may have taken over just before the release arrived.
        if responder_has_served && self.before.state.is_in_transit() {
            entry.trust = PreviousOwnerTrust::Distrusted;
        }
    }

    /// Returns whether the claim let a peer keep serving the slot.
    fn was_polite(&self) -> bool {
        self.before.state.deferred_to().is_some()
    }

    /// Returns whether a view change had ended the claim. Such a claim may have been late or polite before that.
    fn was_abandoned(&self) -> bool {
        self.step == ClaimStep::Hold
    }

    /// Returns whether the stores still have all entries from the last time that this node served the slot.
    fn has_kept_entries(&self) -> bool {
        let resumes_retained_entries = self.step == ClaimStep::Resume && self.before.retained.is_some();
        self.before.is_intact || resumes_retained_entries
    }

    /// Returns whether the kept entries are outdated, because the responder has served the slot since.
    fn is_superseded(&self) -> bool {
        self.has_kept_entries() && self.decision.hands_over()
    }

    /// Returns whether neither node knows the slot's leases and locks. The responder may have granted some, and
    /// forgotten them in a restart (C4).
    fn is_unaccounted(&self) -> bool {
        !self.decision.hands_over() && !self.has_kept_entries()
    }

    /// Returns whether a peer may have gone on granting locks while the claim was pending.
    fn peer_may_have_granted_locks(&self) -> bool {
        let peer_may_have_served = self.decision.hands_over() || self.is_unaccounted();
        self.was_abandoned() || (self.was_polite() && peer_may_have_served)
    }

    /// Returns whether the local entries may be older than writes that a peer has accepted.
    fn needs_purge(&self) -> bool {
        let served_reads_early = self.before.phase() == SlotPhase::ReadOnly;
        served_reads_early || self.was_polite() || self.was_abandoned() || self.is_superseded()
    }
}
