//! The transitions for a claim whose target never held the slot, or does not answer (W5).

use std::{sync::Arc, time::Duration};

use super::{CLAIM_WAIT, ClaimTable, HANDOFF_TIME};
use crate::{
    Moment, Version,
    ownership::state::SlotRole,
    placement::{Slot, SlotSet},
    types::QUIET_PERIOD,
};

impl ClaimTable {
    pub(crate) fn has_claims_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns the slots that this node holds, and the slots that may still be on their way from it to a new owner. The
    /// second set covers unconfirmed releases. It also covers very recent ones, because the new owner may have answered
    /// the same question just before it got the slots.
    ///
    /// A slot that this node is regaining without having released it counts as held. Otherwise two concurrent searches
    /// would find no holder, and both nodes would serve it.
    pub(crate) fn held_and_in_transit(&self, now: Moment) -> (SlotSet, SlotSet) {
        if self.reconciliation.is_starting() {
            // A starting node has served nothing yet, so it reports only slots that were released to it
            // (`reconciliation.rs`).
            return (self.acquired_by_release(self.held()), SlotSet::default());
        }
        let released = self.slots.retained.union_where(|_| true);
        let in_transit = self.slots.matching(&released, |entry| entry.state.is_in_transit());
        let claimed = self.slots.claims.union_where(|claim| !claim.request.is_polite);
        let regained = self.slots.matching(&claimed, |entry| entry.is_unreleased);
        // A slot that this node has given up regaining may still have a write at the origin.
        let in_transit = in_transit.union(&self.abandoned());
        (self.held().union(&regained), in_transit.union(&self.just_released(now)))
    }

    /// Returns the slots that this node has released within the time that a search for their holder takes.
    pub(crate) fn just_released(&self, now: Moment) -> SlotSet {
        self.slots.retained.union_where(|until| now + HANDOFF_TIME < *until + CLAIM_WAIT)
    }

    /// Returns the slots that this node has released without a confirmation, except those that went to `member`.
    pub(crate) fn in_transit_to_others(&self, member: &str) -> SlotSet {
        let released = self.slots.retained.union_where(|_| true);
        self.slots.matching(&released, |entry| {
            entry.state.is_in_transit()
                && matches!(entry.state.role(), SlotRole::Released { to } if **self.nodes.name_ref(*to) != *member)
        })
    }

    /// Returns the slots that this node has served and never released, but has given up regaining.
    pub(crate) fn abandoned(&self) -> SlotSet {
        self.slots.matching(&Slot::all().collect(), |entry| {
            entry.is_unreleased && matches!(entry.state.role(), SlotRole::GaveUp { to: None, .. })
        })
    }

    /// Returns the subset of `slots` that a previous owner recently released to this node.
    pub(crate) fn acquired_by_release(&self, slots: &SlotSet) -> SlotSet {
        self.slots.matching(slots, |entry| entry.handoff().is_some())
    }

    /// Treats `slots` as newly acquired under `term`, so that this node fetches their write-behind records from its
    /// peers again. Skips slots that still accept entries from a previous owner. Returns the affected slots. Their
    /// requests wait until the slots are [purged](Self::mark_purged) and [published](Self::publish).
    pub(crate) fn renew(&mut self, slots: &SlotSet, term: Version) -> SlotSet {
        let renewed = slots.intersection(self.served()).difference(&self.acquired_by_release(slots));
        self.slots.change_all(&renewed, |_, entry| {
            entry.renewal = Some((term, entry.acquired_term()));
            entry.state.renew(term);
            entry.pending_purges += 1;
        });
        self.block_requests(&renewed);
        renewed
    }

    /// Records that whichever node holds `slots` may have served them on the other side of a network partition. Its
    /// cached entries may then be stale, and its list of locks may be incomplete (H2, C4).
    ///
    /// The other side may have granted locks until `now`, so the quiet period starts over. A claim-back has not even
    /// started one:
    ///
    /// 1. `b` replaces the paused `a`, and grants a lock. `a` returns, and `b` starts to claim the slot from it.
    /// 2. This node claims the slot back from `b`, which redirects it to `a`.
    /// 3. `a` releases the slot with a list that lacks the lock.
    pub(crate) fn distrust(&mut self, slots: &SlotSet, now: Moment) {
        self.extend_quiet(&slots.difference(self.held()), now + QUIET_PERIOD);
        self.distrust_after_timeout(slots);
    }

    /// Like [`distrust`](Self::distrust), for claims whose target did not respond. The quiet period that began with the
    /// claim covers that node's locks, so it is kept but not extended.
    pub(crate) fn distrust_after_timeout(&mut self, slots: &SlotSet) {
        self.slots.change_all(slots, |_, entry| entry.distrust_holder());
    }

    /// Redirects the pending claims of `slots` to `holder`, and returns the redirected slots.
    pub(crate) fn redirect(&mut self, slots: &SlotSet, holder: &Arc<str>, now: Moment) -> SlotSet {
        let (holder, mut redirected) = (self.nodes.id(holder), SlotSet::default());
        self.slots.change_all(slots, |slots, entry| {
            if entry.state.redirect(holder) {
                // The holder may have granted leases and locks until now.
                entry.gained_at = now;
                entry.quiet_until = entry.quiet_until.max(now + QUIET_PERIOD);
                redirected = redirected.union(slots);
            }
        });
        redirected
    }

    /// Redirects the pending claims of `slots` to a member that released them and knows where they went. Returns the
    /// redirected slots.
    pub(crate) fn follow_trail(&mut self, slots: &SlotSet, releaser: &Arc<str>) -> SlotSet {
        let (releaser, mut followed) = (self.nodes.id(releaser), SlotSet::default());
        self.slots.change_all(slots, |slots, entry| {
            if entry.state.follow_trail(releaser) {
                followed = followed.union(slots);
            }
        });
        followed
    }

    /// Returns the slots whose claims have timed out. The first claim after a start waits for `lease`. Other claims
    /// wait as long as `wait` specifies for their target, or forever if it returns `None`.
    pub(crate) fn overdue(&self, wait: impl Fn(&str) -> Option<Duration>, lease: Duration, now: Moment) -> SlotSet {
        self.slots_with_claim_where(|claim, from| {
            let wait = if claim.is_first { Some(lease) } else { wait(from) };
            wait.is_some_and(|wait| now >= claim.gained_at + wait)
        })
    }

    /// Takes over those of `slots` that are still waiting for a response, and returns them.
    pub(crate) fn give_up(&mut self, slots: &SlotSet) -> SlotSet {
        let given_up = self.slots_with_claim_where(|_, _| true).intersection(slots);
        self.slots.change_all(&given_up, |_, entry| {
            entry.state.take_over();
        });
        given_up
    }
}
