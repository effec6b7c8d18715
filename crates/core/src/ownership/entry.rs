//! [`SlotEntry`]: everything that this node knows about one slot.

use super::{
    phases::SlotPhase,
    state::{NodeId, SlotRole, SlotState},
};
use crate::{Moment, Version};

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
    /// [relayed](super::SlotOwnership::relay_route).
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
    /// The time until which no other node can serve the slot without a release. It comes with a proven release, and is
    /// renewed when this node loses the slot. Zero if there is no proof.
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
    pub(super) const NEW: Self = Self {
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

    /// Returns whether this node last released the slot under `term`, and has not regained it since.
    pub(super) fn is_released_under(&self, term: Version) -> bool {
        self.retained.is_some_and(|(known_term, _)| known_term == term)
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
        // The slot's values are as old as its acquisition, and must not be sealed under the term of a renewal (K4).
        *self = Self { state, pending_purges, leased_until: self.leased_until, renewal: self.renewal, ..Self::NEW };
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
