//! Searches for a slot's holder before this node takes over a slot that was not released to it (W5).
//!
//! A claim goes to the owner in the claimer's previous view. If members see changes in different orders, that node may
//! never have held the slot:
//!
//! 1. `a` holds a slot, and `b` is next in line. Both start to drain.
//! 2. `b` sees its own drain first, so it never claims the slot.
//! 3. `c` sees the drain of `a` first, then that of `b`. It claims the slot from `b`, which has nothing to release.
//!
//! If `c` started serving now, the values, leases and locks on `a` would be lost. So it queries every member and
//! redirects its claim to `a`. It does the same before giving up on an unresponsive previous owner. Only requests for
//! the claimed slots wait for the search.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use super::{
    drive::CLAIM_BACKOFF_MIN,
    message::{SlotCall, SlotReply},
    state::SlotRole,
    table::{CLAIM_WAIT, ClaimTable, HANDOFF_TIME},
};
use crate::{
    Moment, Node, Version,
    lock::QUIET_PERIOD,
    peer::PeerError,
    placement::{Slot, SlotSet},
    rules::{Rule, is_enabled},
};

/// The maximum number of members queried concurrently.
const SEARCH_CONCURRENCY_MAX: usize = 64;

/// How long to keep claiming from a node that responds but is not in this node's view. Views normally converge sooner.
/// If they do not, both nodes serve the slot.
const DISAGREEMENT_WAIT: Duration = Duration::from_secs(3);

/// How long a claim that has found no holder waits for a member that does not reply, and so may be the holder. A dead
/// one is normally removed by then.
const SILENT_MEMBER_WAIT: Duration = Duration::from_secs(5);

/// The delay before all members are asked again while one of them stays silent.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

/// The result of asking the members for the holders of some slots.
pub(super) struct HolderSearch {
    /// The slots whose claims were redirected.
    found: SlotSet,
    /// The slots that must not be taken yet, because a member did not reply.
    pub(super) undecided: SlotSet,
}

impl Node {
    /// Asks all members except the `skipped` ones whether they hold any of `slots`, and redirects the claims to those
    /// that do. A member that does not reply is treated as partitioned after [`SILENT_MEMBER_WAIT`].
    pub(super) async fn find_holders(&self, slots: &SlotSet, skipped: impl Fn(&str) -> bool) -> HolderSearch {
        let (view, deadline) = (self.view(), Instant::now() + CLAIM_WAIT);
        let members = view.peers().map(|peer| peer.member().name.clone());
        let members: Vec<Arc<str>> = members.filter(|name| !skipped(name) && is_enabled(Rule::W5Search)).collect();
        let query = |member: Arc<str>| async move { (self.call_peer(&member, SlotCall::Held, deadline).await, member) };
        let mut replies = stream::iter(members).map(query).buffer_unordered(SEARCH_CONCURRENCY_MAX);
        let (mut missing, mut trails, mut is_complete) = (slots.clone(), Vec::new(), true);
        while !missing.is_empty()
            && let Some((reply, member)) = replies.next().await
        {
            // Older releases reject the question.
            is_complete &= !matches!(reply, Err(PeerError::Unreachable { .. } | PeerError::TimedOut));
            let Ok(SlotReply::Held { slots: held, in_transit }) = reply else { continue };
            if self.was_partitioned_from(&member) {
                self.ownership().distrust(&held.union(&in_transit).intersection(&missing), self.clock().now());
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
        // As a last resort, ask the members that have just released the slots. They may point to a dead node.
        for (releaser, in_transit) in trails {
            missing = missing.difference(&self.ownership().follow_trail(&in_transit.intersection(&missing), &releaser));
        }
        let undecided = if is_complete { SlotSet::default() } else { self.awaiting_silent_members(&missing) };
        HolderSearch { found: slots.difference(&missing), undecided }
    }

    /// Returns those of `slots` that may not be taken yet while a member does not reply.
    fn awaiting_silent_members(&self, slots: &SlotSet) -> SlotSet {
        let now = self.clock().now();
        // Strong groups on a silent holder have dropped their entries after the handoff time.
        let wait = if self.uses_proofs() { HANDOFF_TIME + SILENT_MEMBER_WAIT } else { SILENT_MEMBER_WAIT };
        let is_waiting = |gained_at: Moment| now < gained_at + wait;
        self.ownership().claimed_after_start(is_waiting).intersection(slots)
    }

    /// Returns the slots whose claims have waited too long for the previous owner.
    pub(super) fn overdue_claims(&self) -> SlotSet {
        let (view, lease) = (self.view(), self.hot_lease());
        let wait = |name: &str| {
            let is_unresponsive = self.link_to(name).is_none() || self.known_members().claim_failure(name).is_some();
            // Wait longer for a node that still responds: it may be this node that was removed.
            let wait = if is_unresponsive { lease } else { lease.max(DISAGREEMENT_WAIT) };
            view.peer(name).is_none().then_some(wait)
        };
        self.ownership().overdue(wait, lease, self.clock().now())
    }

    /// Returns the slots that this node is claiming from a member that has drained and left. That member has passed them
    /// on, or never had them.
    pub(super) fn claims_on_drained_members(&self) -> SlotSet {
        self.ownership().claimed_from(|name| self.known_members().has_drained(name))
    }

    /// Searches for the holders of the [overdue](Self::overdue_claims) and the
    /// [misdirected](Self::claims_on_drained_members) slots. Takes the overdue ones over without a release, unless a
    /// member holds them.
    pub(super) async fn take_over_overdue_slots(self, overdue: SlotSet, misdirected: SlotSet) {
        let ownership = self.ownership();
        let is_waited_for = |name: &Arc<str>| {
            self.known_members().claim_failure(name).is_some() && ownership.is_claiming_from(|from| from == &**name)
        };
        // Decided once, because a member that responds during the search has still not been asked.
        let skipped: Vec<Arc<str>> =
            self.view().peers().map(|peer| peer.member().name.clone()).filter(is_waited_for).collect();
        let is_skipped = |name: &str| skipped.iter().any(|skipped| **skipped == *name);
        ownership.distrust_after_timeout(&overdue.difference(&misdirected));
        let HolderSearch { found, undecided } = self.find_holders(&overdue.union(&misdirected), is_skipped).await;
        let waiting = found.union(&if skipped.is_empty() { undecided } else { self.awaiting_silent_members(&overdue) });
        // Check again, since a response or a new view may have arrived during the search.
        let due = overdue.difference(&waiting).intersection(&self.overdue_claims());
        for (holder, slots) in ownership.activate_unanswered_claims(&due) {
            self.known_members().record_takeover(&holder, &slots);
        }
        if !waiting.is_empty() || !misdirected.is_empty() {
            // The claims may be overdue again at once, so avoid spinning.
            sleep(if found.is_empty() { SEARCH_INTERVAL } else { CLAIM_BACKOFF_MIN }).await;
        }
    }
}

impl ClaimTable {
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
        let just_released = self.slots.retained.union_where(|until| now + HANDOFF_TIME < *until + CLAIM_WAIT);
        let claimed = self.slots.claims.union_where(|claim| !claim.request.is_polite);
        let regained = self.slots.matching(&claimed, |entry| entry.is_unreleased);
        (self.held().union(&regained), in_transit.union(&just_released))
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
