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

use super::{CLAIM_BACKOFF_MIN, Claimer};
use crate::{
    Moment,
    message::{ControlCall, ControlReply, PeerError},
    ownership::{CLAIM_WAIT, HANDOFF_TIME, PurgeExemptions},
    placement::SlotSet,
    support::{Rule, is_enabled},
};

/// The maximum number of members queried concurrently.
pub(super) const SEARCH_CONCURRENCY_MAX: usize = 64;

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
    pub(super) found: SlotSet,
    /// The slots that must not be taken yet, because a member did not reply.
    pub(super) undecided: SlotSet,
}

impl Claimer {
    /// Asks all members except the `skipped` ones whether they hold any of `slots`, and redirects the claims to those
    /// that do. A member that does not reply is treated as partitioned after [`SILENT_MEMBER_WAIT`].
    pub(super) async fn find_holders(&self, slots: &SlotSet, skipped: impl Fn(&str) -> bool) -> HolderSearch {
        let (view, deadline) = (self.cluster.view(), Instant::now() + CLAIM_WAIT);
        let members = view.peers().map(|peer| peer.member().name.clone());
        let members: Vec<Arc<str>> = members.filter(|name| !skipped(name) && is_enabled(Rule::W5Search)).collect();
        let query = |member: Arc<str>| async move {
            (self.cluster.call_peer(&member, ControlCall::Held, deadline).await, member)
        };
        let mut replies = stream::iter(members).map(query).buffer_unordered(SEARCH_CONCURRENCY_MAX);
        let (mut missing, mut trails, mut is_complete) = (slots.clone(), Vec::new(), true);
        while !missing.is_empty()
            && let Some((reply, member)) = replies.next().await
        {
            // Older releases reject the question.
            is_complete &= !matches!(reply, Err(PeerError::Unreachable { .. } | PeerError::TimedOut));
            let Ok(ControlReply::Held { slots: held, in_transit }) = reply else { continue };
            let now = self.cluster.now();
            if self.cluster.was_partitioned_from(&member) && !self.cluster.needs_quorum() {
                self.ownership.slots().distrust(&held.union(&in_transit).intersection(&missing), now);
            }
            missing = missing.difference(&self.ownership.claims().redirect(&held.intersection(&missing), &member, now));
            if !in_transit.is_disjoint(&missing) {
                trails.push((member, in_transit));
            }
        }
        // As a last resort, ask the members that have just released the slots. They may point to a dead node.
        for (releaser, in_transit) in trails {
            let followed = self.ownership.claims().follow_trail(&in_transit.intersection(&missing), &releaser);
            missing = missing.difference(&followed);
        }
        let undecided = if is_complete { SlotSet::default() } else { self.awaiting_silent_members(&missing) };
        HolderSearch { found: slots.difference(&missing), undecided }
    }

    /// Returns those of `slots` that may not be taken yet while a member does not reply.
    fn awaiting_silent_members(&self, slots: &SlotSet) -> SlotSet {
        let now = self.cluster.now();
        // Strong groups on a silent holder have dropped their entries after the handoff time.
        let wait = if self.authority.uses_proofs() { HANDOFF_TIME + SILENT_MEMBER_WAIT } else { SILENT_MEMBER_WAIT };
        let is_waiting = |gained_at: Moment| now < gained_at + wait;
        self.ownership.claims().claimed_after_start(is_waiting).intersection(slots)
    }

    /// Returns the slots whose claims have waited too long for the previous owner.
    pub(crate) fn overdue_claims(&self) -> SlotSet {
        let (view, lease) = (self.cluster.view(), self.groups.hot_lease());
        let wait = |name: &str| {
            let is_unresponsive =
                self.cluster.link_to(name).is_none() || self.cluster.known_members().claim_failure(name).is_some();
            // Wait longer for a node that still responds: it may be this node that was removed.
            let wait = if is_unresponsive { lease } else { lease.max(DISAGREEMENT_WAIT) };
            let wait = if self.recall.has_ended_leases_of(name) { Duration::ZERO } else { wait };
            view.peer(name).is_none().then_some(wait)
        };
        self.ownership.claims().overdue(wait, lease, self.cluster.now())
    }

    /// Returns the slots that this node is claiming from a member that has drained and left. That member has passed
    /// them on, or never had them.
    pub(crate) fn claims_on_drained_members(&self) -> SlotSet {
        self.ownership.claims().claimed_from(|name| self.cluster.known_members().has_drained(name))
    }

    /// Searches for the holders of the [overdue](Self::overdue_claims) and the
    /// [misdirected](Self::claims_on_drained_members) slots. Takes the overdue ones over without a release, unless a
    /// member holds them.
    pub(crate) async fn take_over_overdue_slots(self: Arc<Self>, overdue: SlotSet, misdirected: SlotSet) {
        let ownership = &self.ownership;
        let is_waited_for = |name: &Arc<str>| {
            self.cluster.known_members().claim_failure(name).is_some()
                && ownership.claims().is_claiming_from(|from| from == &**name)
        };
        // Decided once, because a member that responds during the search has still not been asked.
        let skipped: Vec<Arc<str>> =
            self.cluster.view().peers().map(|peer| peer.member().name.clone()).filter(is_waited_for).collect();
        let is_skipped = |name: &str| skipped.iter().any(|skipped| **skipped == *name);
        if !self.cluster.needs_quorum() {
            ownership.slots().distrust_after_timeout(&overdue.difference(&misdirected));
        }
        let HolderSearch { found, undecided } = self.find_holders(&overdue.union(&misdirected), is_skipped).await;
        let mut waiting =
            found.union(&if skipped.is_empty() { undecided } else { self.awaiting_silent_members(&overdue) });
        if self.cluster.needs_quorum() {
            let epoch = || (self.cluster.view_changes(), self.cluster.contact().doubt_count());
            let (before, unheld) = (epoch(), overdue.difference(&waiting).intersection(&self.overdue_claims()));
            let free = self.quorum.ask_for_consent(&unheld).await;
            // The previous owner may have written to the origin since this node began to serve gets.
            let kept = PurgeExemptions { intact: free.clone(), proven: free.clone(), ..PurgeExemptions::default() };
            self.groups.drop_slots_except(free.clone(), kept).await;
            waiting = if epoch() == before { overdue.difference(&free) } else { overdue.clone() };
        }
        // Check again, since a response or a new view may have arrived during the search.
        let due = overdue.difference(&waiting).intersection(&self.overdue_claims());
        let (activated, taken) = ownership.claims().activate_unanswered_claims(&due);
        self.note_takeover(&activated, None);
        taken.iter().for_each(|(holder, slots)| self.note_takeover(slots, Some(holder)));
        ownership.claims().publish(&activated);
        for (holder, slots) in taken {
            if !self.cluster.needs_quorum() {
                self.cluster.known_members().record_takeover(&holder, &slots);
            }
        }
        if !waiting.is_empty() || !misdirected.is_empty() {
            // The claims may be overdue again at once, so avoid spinning.
            sleep(if found.is_empty() { SEARCH_INTERVAL } else { CLAIM_BACKOFF_MIN }).await;
        }
    }
}
