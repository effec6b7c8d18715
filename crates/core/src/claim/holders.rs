//! The search for a slot's holder, before this node acts for a slot that no node has handed to it (rule W5).
//!
//! A claim goes to the owner in the claimer's last view. Where members hear of changes in different orders, that node may never have had
//! the slot:
//!
//! 1. `a` holds a slot, and `b` is next in line. Both begin to drain.
//! 2. `b` hears of its own drain first, and never claims the slot.
//! 3. `c` hears of `a` first, then of `b`, and claims the slot from `b`, which has nothing to release.
//!
//! If `c` acted now, the values, leases and locks at `a` would be lost. So it asks every member, and sends its claim on to `a`. It does the
//! same before it gives up on a previous owner that does not answer. Only requests for the claimed slots wait meanwhile.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use super::{
    drive::CLAIM_BACKOFF_MIN,
    message::{SlotCall, SlotReply},
    table::{CLAIM_WAIT, ClaimTable, HANDOFF_TIME},
};
use crate::{
    Moment, Node, Version,
    lock::QUIET_PERIOD,
    placement::SlotSet,
    rules::{Rule, is_enabled},
};

/// How many members are asked at once.
const SEARCH_CONCURRENCY_MAX: usize = 64;

/// How long a node goes on claiming from a node that is no member of its view, and yet answers. Views that can agree do so sooner. Where they
/// can't, both nodes act.
const DISAGREEMENT_WAIT: Duration = Duration::from_secs(3);

impl Node {
    /// Asks the members, except `skipped` ones, whether they hold any of these claimed slots, and sends the claims on to those that do. Returns
    /// the slots for which it found a holder. A member that does not answer in time counts as cut off.
    pub(super) async fn find_holders(&self, slots: &SlotSet, skipped: impl Fn(&str) -> bool) -> SlotSet {
        let (view, deadline) = (self.view(), Instant::now() + CLAIM_WAIT);
        let members = view.peers().map(|peer| peer.member().name.clone());
        let members: Vec<Arc<str>> = members.filter(|name| !skipped(name) && is_enabled(Rule::W5Search)).collect();
        let query = |member: Arc<str>| async move { (self.call_peer(&member, SlotCall::Held, deadline).await, member) };
        let mut replies = stream::iter(members).map(query).buffer_unordered(SEARCH_CONCURRENCY_MAX);
        let (mut missing, mut trails) = (slots.clone(), Vec::new());
        while !missing.is_empty()
            && let Some((reply, member)) = replies.next().await
        {
            let Ok(SlotReply::Held { slots: held, in_transit }) = reply else { continue };
            if self.was_partitioned_from(&member) {
                self.ownership().distrust(&held.union(&in_transit).intersection(&missing));
            }
            missing = missing.difference(&self.ownership().redirect(
                &held.intersection(&missing),
                &member,
                self.clock().now(),
            ));
            if !in_transit.is_disjoint(&missing) {
                trails.push((member, in_transit));
            }
        }
        // Only where no member holds a slot: the trail may end at a dead node.
        for (releaser, in_transit) in trails {
            missing = missing.difference(&self.ownership().follow_trail(&in_transit.intersection(&missing), &releaser));
        }
        slots.difference(&missing)
    }

    /// The claimed slots for whose previous owner this node has waited long enough.
    pub(super) fn overdue_claims(&self) -> SlotSet {
        let (view, lease) = (self.view(), self.hot_lease());
        let wait = |name: &str| {
            let is_unresponsive = self.link_to(name).is_none() || self.ownership().last_failure(name).is_some();
            // A node that answers is not gone. It may be this node that was removed, and is about to hear of it.
            let wait = if is_unresponsive { lease } else { lease.max(DISAGREEMENT_WAIT) };
            view.peer(name).is_none().then_some(wait)
        };
        self.ownership().overdue(wait, lease, self.clock().now())
    }

    /// Acts for slots whose claims are [overdue](Self::overdue_claims), unless a member holds them.
    pub(super) async fn take_over_overdue(self, overdue: SlotSet) {
        let ownership = self.ownership();
        let is_waited_for =
            |name: &str| ownership.last_failure(name).is_some() && ownership.is_claiming_from(|from| from == name);
        ownership.distrust(&overdue);
        let found = self.find_holders(&overdue, is_waited_for).await;
        // Answers and views may have come meanwhile.
        ownership.activate_unanswered(&overdue.difference(&found).intersection(&self.overdue_claims()));
        if !found.is_empty() {
            // Without leases they may be overdue again at once.
            sleep(CLAIM_BACKOFF_MIN).await;
        }
    }
}

impl ClaimTable {
    /// The slots that this node holds, and those in transit: their claimer has not confirmed the release, or may have answered the same
    /// search a moment before it got them.
    pub(crate) fn held_and_in_transit(&self, now: Moment) -> (SlotSet, SlotSet) {
        if self.reconciliation.is_starting() {
            // This node has answered for nothing, and leaves its other slots to any member that claims them (`reconciliation.rs`).
            return (self.acquired_by_release(self.held()), SlotSet::default());
        }
        let released = self.slots.retained.union_where(|_| true);
        let in_transit = self.slots.entries(&released).filter(|(entry, _)| entry.state.is_in_transit());
        let just_released = self.slots.retained.union_where(|until| now + HANDOFF_TIME < *until + CLAIM_WAIT);
        (self.held().clone(), in_transit.fold(just_released, |all, (_, slots)| all.union(&slots)))
    }

    /// Those of some slots that this node holds because their former owner released them to it, a short while ago.
    pub(crate) fn acquired_by_release(&self, slots: &SlotSet) -> SlotSet {
        let received = self.slots.entries(slots).filter(|(entry, _)| entry.handoff().is_some());
        received.fold(SlotSet::default(), |all, (_, slots)| all.union(&slots))
    }

    /// Goes on acting for these slots under a new term, so that their records are gathered again; not for those whose handoff is still open. Returns
    /// the renewed slots. Requests for them wait until they are [clean](Self::mark_purged) and [shown](Self::show).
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

    /// The previous owner of these slots has not accounted for them. A member that holds them may have acted at the same time, behind a cut: its cached
    /// entries may be stale, and its locks not all (rules H2 and C4).
    pub(crate) fn distrust(&mut self, slots: &SlotSet) {
        self.slots.change_all(slots, |_, entry| (entry.is_split, entry.quiet_before) = (true, entry.quiet_until));
    }

    /// Sends the claims of these slots on to their holder. Returns the slots that are claimed from it now.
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

    /// Sends the claims of these slots on to a member that has released them, and knows to which node. Returns the slots that are claimed from
    /// it now.
    pub(crate) fn follow_trail(&mut self, slots: &SlotSet, releaser: &Arc<str>) -> SlotSet {
        let (releaser, mut followed) = (self.nodes.id(releaser), SlotSet::default());
        self.slots.change_all(slots, |slots, entry| {
            if entry.state.follow_trail(releaser) {
                followed = followed.union(slots);
            }
        });
        followed
    }

    /// The slots that were claimed for a `lease` from a stand-in after a start, or for as long as `wait` says from a node that is no member.
    pub(crate) fn overdue(&self, wait: impl Fn(&str) -> Option<Duration>, lease: Duration, now: Moment) -> SlotSet {
        self.pending_where(|claim, from| {
            let wait = if claim.is_first { Some(lease) } else { wait(from) };
            wait.is_some_and(|wait| now >= claim.gained_at + wait)
        })
    }

    /// Acts for those of these slots that still wait for the answer to a claim, and returns them.
    pub(crate) fn give_up(&mut self, slots: &SlotSet) -> SlotSet {
        let given_up = self.pending_where(|_, _| true).intersection(slots);
        self.slots.change_all(&given_up, |_, entry| {
            entry.state.take_over();
        });
        given_up
    }
}
