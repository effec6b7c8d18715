//! Searches for a slot's actual previous owner, before this node takes the slot over without a release (W5).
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

use futures_util::StreamExt;
use tokio::time::sleep;

use super::Claimer;
use crate::{
    Group, Moment,
    cluster::Backoff,
    message::{HeldSlots, call},
    ownership::{CLAIM_WAIT, HANDOFF_TIME, PurgeExemptions},
    placement::SlotSet,
    support::{Rule, is_enabled},
};

/// How long to keep claiming from a node that responds but is not in this node's view. Views normally converge sooner.
/// If they do not, both nodes serve the slot.
const DISAGREEMENT_WAIT: Duration = Duration::from_secs(3);

/// How long a claim waits for a member that does not reply, if no other member has the slot. A dead member is normally
/// removed by then.
const SILENT_MEMBER_WAIT: Duration = Duration::from_secs(5);

/// The delay before all members are asked again while one of them stays silent.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

/// The result of asking the members whether they have some slots.
pub(super) struct SearchOutcome {
    /// The slots whose claims were redirected.
    pub(super) found: SlotSet,
    /// The slots that must not be taken yet, because a member did not reply.
    pub(super) undecided: SlotSet,
}

impl Claimer {
    /// Asks all members except the skipped ones whether they hold any of `slots`, and redirects the claims to those
    /// that do. If a member does not reply, the slots stay undecided [for a while](Self::awaiting_silent_members).
    pub(super) async fn find_previous_owners(
        &self,
        slots: &SlotSet,
        is_skipped: impl Fn(&str) -> bool,
    ) -> SearchOutcome {
        let view = self.cluster.view();
        let mut members = view.peer_names();
        members.retain(|name| !is_skipped(name) && is_enabled(Rule::W5Search));
        let mut replies = self.cluster.ask_all(members, call::held(), CLAIM_WAIT);
        let mut missing = slots.clone();
        let mut trails = Vec::new();
        let mut have_all_replied = true;
        while !missing.is_empty()
            && let Some((member, reply)) = replies.next().await
        {
            let Ok(HeldSlots { slots: held, in_transit }) = reply else {
                have_all_replied = false;
                continue;
            };
            let now = self.cluster.now();
            if self.cluster.was_partitioned_from(&member) && !self.cluster.needs_quorum() {
                let served_in_partition = held.union(&in_transit).intersection(&missing);
                self.ownership.slots().distrust(&served_in_partition, now);
            }
            let redirected = self.ownership.claims().redirect(&held.intersection(&missing), &member, now);
            missing.remove_all(&redirected);
            if !in_transit.is_disjoint(&missing) {
                trails.push((member, in_transit));
            }
        }
        // As a last resort, ask the members that have just released the slots. They may point to a dead node.
        for (releaser, in_transit) in trails {
            let followed = self.ownership.claims().follow_trail(&in_transit.intersection(&missing), &releaser);
            missing.remove_all(&followed);
        }
        let undecided = if have_all_replied { SlotSet::default() } else { self.awaiting_silent_members(&missing) };
        SearchOutcome { found: slots.difference(&missing), undecided }
    }

    /// Returns those of `slots` that may not be taken yet while a member does not reply.
    fn awaiting_silent_members(&self, slots: &SlotSet) -> SlotSet {
        let now = self.cluster.now();
        // Strong groups on a silent previous owner have dropped their entries after the handoff time.
        let wait = if self.authority.uses_proofs() { HANDOFF_TIME + SILENT_MEMBER_WAIT } else { SILENT_MEMBER_WAIT };
        let is_waiting = |gained_at: Moment| now < gained_at + wait;
        self.ownership.claims().claimed_after_start(is_waiting).intersection(slots)
    }

    /// Returns the slots whose claims have waited too long for the previous owner.
    pub(crate) fn overdue_claims(&self) -> SlotSet {
        let view = self.cluster.view();
        let lease = self.groups.hot_lease();
        let wait = |name: &str| {
            if view.peer(name).is_some() {
                // A later claim waits for a member for as long as the view lists it.
                return None;
            }
            if self.recall.has_ended_leases_of(name) {
                return Some(Duration::ZERO);
            }
            let is_unresponsive =
                self.cluster.link_to(name).is_none() || self.cluster.known_members().claim_failure(name).is_some();
            // Wait longer for a node that still responds: it may be this node that was removed.
            Some(if is_unresponsive { lease } else { lease.max(DISAGREEMENT_WAIT) })
        };
        // A starting node's first claim waits only one lease, even for a member, because a stand-in accepts no
        // writes (C4).
        let first_claim_wait = lease;
        self.ownership.claims().overdue(wait, first_claim_wait, self.cluster.now())
    }

    /// Returns the slots that this node is claiming from a member that has drained and left. That member has passed
    /// them on, or never had them.
    pub(crate) fn claims_on_drained_members(&self) -> SlotSet {
        self.ownership.claims().claimed_from(|name| self.cluster.known_members().has_drained(name))
    }

    /// Searches for the previous owners of the [overdue](Self::overdue_claims) and the
    /// [misdirected](Self::claims_on_drained_members) slots. Takes the overdue ones over without a release, unless a
    /// member holds them.
    pub(crate) async fn take_over_overdue_slots(self: Arc<Self>, overdue: SlotSet, misdirected: SlotSet) {
        let ownership = &self.ownership;
        let is_ignoring_claim = |name: &Arc<str>| {
            self.cluster.known_members().claim_failure(name).is_some()
                && ownership.claims().is_claiming_from(|from| from == &**name)
        };
        // Decided once, because a member that responds during the search has still not been asked.
        let mut skipped = self.cluster.view().peer_names();
        skipped.retain(is_ignoring_claim);
        let is_skipped = |name: &str| skipped.iter().any(|skipped| **skipped == *name);
        if !self.cluster.needs_quorum() {
            ownership.slots().distrust_after_timeout(&overdue.difference(&misdirected));
        }
        let SearchOutcome { found, undecided } =
            self.find_previous_owners(&overdue.union(&misdirected), is_skipped).await;
        // A skipped member counts as one that did not reply.
        let undecided = if skipped.is_empty() { undecided } else { self.awaiting_silent_members(&overdue) };
        let mut waiting = found.union(&undecided);
        if self.cluster.needs_quorum() {
            let free = self.prepare_takeover_by_consent(&overdue.difference(&waiting)).await;
            waiting = overdue.difference(&free);
        }
        // Check again, since a response or a new view may have arrived during the search.
        let due = overdue.difference(&waiting).intersection(&self.overdue_claims());
        self.take_over(&due);
        if !waiting.is_empty() || !misdirected.is_empty() {
            // The claims may be overdue again at once, so avoid spinning.
            let delay = if found.is_empty() { SEARCH_INTERVAL } else { Backoff::default().next_delay(&self.cluster) };
            sleep(delay).await;
        }
    }

    /// Asks a quorum for those of `slots` that are still overdue (Q2). Returns the slots that this node may take, which
    /// are none if its view has changed or its confirmation has lapsed meanwhile.
    async fn prepare_takeover_by_consent(&self, slots: &SlotSet) -> SlotSet {
        let view_changes = self.cluster.view_changes();
        let doubts = self.cluster.contact().doubt_count();
        let overdue = slots.intersection(&self.overdue_claims());
        let free = self.quorum.ask_for_consent(&overdue).await;
        // The previous owner may have written to the origin since this node began to serve gets.
        let kept = PurgeExemptions { intact: free.clone(), proven: free.clone(), ..PurgeExemptions::default() };
        self.groups.drop_slots_except(free.clone(), kept).await;
        let has_view_changed = self.cluster.view_changes() != view_changes;
        let has_lapsed = self.cluster.contact().doubt_count() != doubts;
        if has_view_changed || has_lapsed { SlotSet::default() } else { free }
    }

    /// Starts to serve `slots` without a release.
    fn take_over(&self, slots: &SlotSet) {
        let (activated, taken) = self.ownership.claims().activate_unanswered_claims(slots);
        self.groups.all().iter().filter_map(Group::healer).for_each(|healer| healer.discard(&activated));
        self.note_takeover(&activated, None);
        for (previous_owner, slots) in &taken {
            self.note_takeover(slots, Some(previous_owner));
        }
        self.ownership.claims().publish(&activated);
        if !self.cluster.needs_quorum() {
            for (previous_owner, slots) in &taken {
                self.cluster.known_members().record_takeover(previous_owner, slots);
            }
        }
    }
}
