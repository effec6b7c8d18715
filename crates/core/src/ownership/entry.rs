//! [`SlotEntry`]: everything that this node knows about one slot.

use super::{
    claim::ClaimMode,
    node_names::NodeId,
    phases::SlotPhase,
    quiet::QuietPeriod,
    retention::Retention,
    state::{SlotRole, SlotState},
};
use crate::{Moment, Version};

/// A deadline that has passed at any time. It is the initial value of the deadlines that later events extend.
pub(super) const EXPIRED: Moment = Moment::from_nanos(0);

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
    pub(super) is_first_claim: bool,
    /// Set if a peer has recently released the slot to this node.
    pub(super) handoff_window: Option<HandoffWindow>,
    /// The number of unfinished purges of the slot's cached entries. No claim is sent until this is zero.
    pub(super) pending_purges: u8,
    /// Whether the local data is still complete, because no node has claimed the slot since this node served it.
    pub(super) is_intact: bool,
    pub(super) trust: PreviousOwnerTrust,
    /// Whether this node has lost and regained the slot without releasing it. Stays set if it gives up that claim.
    pub(super) is_unreleased: bool,
    /// The end of the grace period. Until then this node serves reads of a slot that it lost, or holds requests for a
    /// slot that it [expects back](super::table::ClaimTable::expect_back).
    pub(super) grace_until: Option<Moment>,
    /// Until when this node serves a lost slot again without a claim, if a view returns it.
    pub(super) resumable_until: Option<Moment>,
    /// When the leases granted by previous owners expire.
    pub(super) leased_until: Moment,
    pub(super) proven_release: Option<ProvenRelease>,
    /// The time until which no other node can serve the slot without a release. It comes with a proven release, and is
    /// renewed when this node loses the slot. [`EXPIRED`] if there is no proof.
    pub(super) proven_until: Moment,
    pub(super) quiet: QuietPeriod,
    /// Set while this node keeps the entries of a slot that it no longer serves, so that the next owner can fetch them.
    pub(super) retained: Option<Retention>,
    pub(super) renewal: Option<TermRenewal>,
    /// The term for which this node has recovered all write-behind records of the slot (B4).
    pub(super) recovered_term: Option<Version>,
}

/// Whether this node can rely on the entries and the list of locks that the previous owner hands over (H2).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum PreviousOwnerTrust {
    Trusted,
    /// The previous owner may have served the slot concurrently with another node, and lack its writes and locks.
    Distrusted,
    /// This node was claiming from a distrusted node, and passed the distrust on when it yielded to this claimer. If
    /// the claimer has served the slot since, it has dealt with the distrusted node.
    DistrustedUnlessServedBy(NodeId),
}

/// A release by a previous owner that the membership registry had confirmed as the owner (C6).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct ProvenRelease {
    /// When this node gained the slot, and began the claim that the release answered.
    pub(super) gained_at: Moment,
    pub(super) received_at: Moment,
}

/// A term that this node started while it already held the slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct TermRenewal {
    term: Version,
    /// The earlier term in which this node acquired the slot.
    acquired_term: Version,
}

/// The period after a claim in which the previous owner keeps its entries for this node (H1).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct HandoffWindow {
    /// The previous owner.
    pub(super) from: NodeId,
    /// The term under which the slot was released to this node.
    pub(super) term: Version,
    pub(super) until: Moment,
}

impl SlotEntry {
    /// The initial entry of every slot.
    pub(super) const NEW: Self = Self {
        state: SlotState::NEW,
        is_mine: false,
        published: SlotPhase::Inactive,
        gained_at: Moment::from_nanos(0),
        is_first_claim: false,
        handoff_window: None,
        pending_purges: 0,
        is_intact: false,
        trust: PreviousOwnerTrust::Trusted,
        is_unreleased: false,
        grace_until: None,
        resumable_until: None,
        leased_until: EXPIRED,
        proven_release: None,
        proven_until: EXPIRED,
        quiet: QuietPeriod::NONE,
        retained: None,
        renewal: None,
        recovered_term: None,
    };

    /// Derives the phase from the current state. Requests see it only once it is published.
    pub(super) fn phase(&self) -> SlotPhase {
        let is_expected_back = self.is_mine && self.grace_until.is_some();
        match self.state.role() {
            SlotRole::Active { .. } => SlotPhase::Active,
            SlotRole::Released { .. } | SlotRole::Claiming(_) if is_expected_back => SlotPhase::Claiming,
            SlotRole::Claiming(claim) => match claim.mode {
                ClaimMode::Blocking => SlotPhase::Claiming,
                ClaimMode::Late => SlotPhase::ReadOnly,
                ClaimMode::Polite => SlotPhase::Inactive,
            },
            SlotRole::Lost if self.grace_until.is_some() => SlotPhase::GracePeriod,
            _ => SlotPhase::Inactive,
        }
    }

    /// Returns the handoff window, if it belongs to the term in which this node acquired the slot that it holds.
    pub(super) fn handoff(&self) -> Option<HandoffWindow> {
        self.handoff_window.filter(|window| self.held_term().is_some() && self.acquired_term() == window.term)
    }

    /// Returns whether this node last released the slot under `term`, and has not regained it since.
    pub(super) fn is_released_under(&self, term: Version) -> bool {
        self.retained.is_some_and(|retention| retention.term() == term)
    }

    /// Returns whether a claim must wait, because the stores still have stale entries.
    pub(super) fn must_postpone_release(&self) -> bool {
        if self.held_term().is_none() {
            return false;
        }
        let is_unpublished = self.state.is_active() && self.published != SlotPhase::Active;
        is_unpublished || self.pending_purges > 0
    }

    /// Returns whether this node may serve a lost slot again without a claim.
    pub(super) fn is_resumable(&self, now: Moment) -> bool {
        self.pending_purges == 0 && self.resumable_until.is_some_and(|until| now < until)
    }

    /// Returns the term in which this node last acquired the slot. A term that it started while already holding the
    /// slot does not count, since no newer values arrived with it.
    pub(super) fn acquired_term(&self) -> Version {
        match self.renewal {
            Some(renewal) if renewal.term == self.state.last_active_term() => renewal.acquired_term,
            _ => self.state.last_active_term(),
        }
    }

    /// Records that the slot continues under `term` with the same values. Call this before `state` takes the term.
    pub(super) fn record_renewal(&mut self, term: Version) {
        self.renewal = Some(TermRenewal { term, acquired_term: self.acquired_term() });
    }

    /// Records that this node starts to acquire the slot at `now`. Another node may have served the slot, so the local
    /// data may be incomplete and the earlier proofs no longer apply.
    pub(super) fn begin_acquisition(&mut self, now: Moment) {
        self.gained_at = now;
        self.is_intact = false;
        self.forget_proofs();
    }

    pub(super) fn forget_proofs(&mut self) {
        self.proven_release = None;
        self.proven_until = EXPIRED;
    }

    /// Stops keeping the entries for another owner, and ends the grace period.
    pub(super) fn stop_retaining(&mut self) {
        self.retained = None;
        self.grace_until = None;
    }

    /// Returns whether the previous owner may lack writes and locks of the slot (H2).
    pub(super) fn is_distrusted(&self) -> bool {
        self.trust != PreviousOwnerTrust::Trusted
    }

    /// Decides what a new claim inherits from this node's last one. Call this before the role changes.
    ///
    /// If the last claim distrusted its target and never completed, that node may still have the slot (H2):
    ///
    /// 1. `a` is paused and replaced. Its successor accepts a write and grants a lock.
    /// 2. `a` returns, and this node starts to claim the slot from it.
    /// 3. A view takes the slot from this node, and the next view returns it.
    /// 4. The new claim reaches `a`, whose entries and list of locks are as outdated as before.
    pub(super) fn carry_over_distrust(&mut self) {
        match *self.state.role() {
            SlotRole::Yielded { from, to } if self.is_distrusted() => {
                self.trust = if to == from {
                    PreviousOwnerTrust::Distrusted
                } else {
                    PreviousOwnerTrust::DistrustedUnlessServedBy(to)
                };
            }
            // The last claim never completed, so its findings still apply.
            SlotRole::Claiming(_) | SlotRole::Abandoned { .. } | SlotRole::Yielded { .. } => {}
            SlotRole::Lost => {
                self.trust = PreviousOwnerTrust::Trusted;
                self.is_unreleased = true;
            }
            SlotRole::Idle | SlotRole::Active { .. } | SlotRole::Released { .. } => {
                self.trust = PreviousOwnerTrust::Trusted;
                self.is_unreleased = false;
            }
        }
        self.quiet.floor = if self.is_distrusted() { self.quiet.until } else { EXPIRED };
    }

    /// Records that the previous owner may have served the slot concurrently with another node.
    pub(super) fn distrust_previous_owner(&mut self) {
        self.trust = PreviousOwnerTrust::Distrusted;
        // Its list of locks may be incomplete, so that list must not shorten the wait.
        self.quiet.floor = self.quiet.until;
    }

    /// Forgets the slot's history, and waits for a purge (Q3).
    pub(super) fn forfeit(&mut self) {
        let state = self.state.forfeited();
        let pending_purges = self.pending_purges.saturating_add(1);
        // The slot's values are as old as its acquisition, and must not be parked under the term of a renewal (K4).
        *self = Self { state, pending_purges, leased_until: self.leased_until, renewal: self.renewal, ..Self::NEW };
    }

    /// Resets the obsolete fields of a slot that another node holds, so that slots with different histories can share
    /// an entry again.
    pub(super) fn clear_history(&mut self, now: Moment) {
        self.gained_at = Self::NEW.gained_at;
        self.is_first_claim = false;
        self.proven_release = None;
        self.renewal = None;
        self.resumable_until = None;
        for deadline in [&mut self.leased_until, &mut self.proven_until, &mut self.quiet.until, &mut self.quiet.floor] {
            if *deadline <= now {
                *deadline = EXPIRED;
            }
        }
    }

    /// Returns the term in which this node holds the slot. A slot lost in a view change counts as held until it is
    /// claimed.
    pub(super) fn held_term(&self) -> Option<Version> {
        matches!(self.state.role(), SlotRole::Active { .. } | SlotRole::Lost).then(|| self.state.last_active_term())
    }
}
