//! Detects that peers may have served this node's slots during a pause or partition (A1, W5).
//!
//! A paused node may have been removed from the cluster and replaced. Its clock keeps running, so it notices the gap
//! and checks with its peers before it serves again. Similarly, when a member appears in the view, the node
//! *reconciles* with it: it asks which slots that member served while their views differed.

mod duplicate_name;
mod pause_check;
mod takeovers;

use std::{future::ready, sync::Arc, time::Duration};

use futures_util::StreamExt;
use tokio::time::{Instant, sleep};

use self::pause_check::CHECK_TIMEOUT;
use super::NodeState;
use crate::{
    Excerpt, Moment,
    cluster::{
        Backoff,
        CallFailure::{Gone, Refused, Unanswered},
        Cluster, ContactFailure, NEVER_LISTED, REPORT_TTL, fan_out,
    },
    group::GroupRegistry,
    locks::LockOwner,
    message::{ControlReply, PeerError, ServedSlots, call},
    ownership::{Authority, PurgeExemptions, ReconcileOutcome, Rival, SlotGate, SlotOwnership},
    placement::{Slot, SlotSet},
    replication::WriteBehind,
};

/// How often to check that a peer has responded recently.
const CONTACT_INTERVAL: Duration = Duration::from_millis(50);

/// How long to wait for a reconciliation reply before retrying.
const RECONCILE_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of reconciling with one member.
struct ReconcileStatus {
    /// How long this node has been in that member's view, or `None` if it was removed.
    member_for: Option<Duration>,
    /// Whether this node is still claiming some of the reported slots from a third node. If so, it must ask the member
    /// again afterwards.
    is_premature: bool,
}

/// A peer's reply to a reconciliation request.
struct ReconcileReport {
    /// When the request was sent.
    sent: Moment,
    /// How long this node has been in the peer's view, or `None` if it was removed.
    member_for: Option<Duration>,
    /// The slots that the peer served.
    slots: SlotSet,
}

/// Asks members which slots they served, and answers that question.
pub(crate) struct Reconciler {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    authority: Arc<Authority>,
    gate: Arc<SlotGate>,
    locks: Arc<LockOwner>,
    groups: Arc<GroupRegistry>,
    write_behind: Arc<WriteBehind>,
}

impl Reconciler {
    pub(crate) fn new(state: &NodeState) -> Self {
        let NodeState { cluster, ownership, authority, gate, locks, groups, write_behind } = state.clone();
        Self { cluster, ownership, authority, gate, locks, groups, write_behind }
    }

    /// Probes a random peer when this node's membership confirmation is about to expire.
    pub(super) async fn refresh_contact(&self) {
        if self.cluster.contact().is_alone() && self.cluster.peek_view().has_peers() {
            // Peers joined while the last check concluded that this node was alone.
            self.cluster.contact().set_has_peers(true, self.cluster.now());
        }
        let now = self.cluster.now();
        let expires_at = self.cluster.contact().expires_at();
        let probe_at = expires_at.before(self.cluster.contact().validity() / 2);
        if self.cluster.contact().is_alone() || now < probe_at {
            return;
        }
        if now >= expires_at {
            return self.gate.confirm_membership().await;
        }
        let view = self.cluster.view();
        let admitted: Vec<_> = view.peers().filter(|peer| peer.is_admitted()).collect();
        if let Some(peer) = self.cluster.with_rng(|rng| rng.choice(&admitted).copied().cloned()) {
            if peer.probe(Instant::now() + CHECK_TIMEOUT).await {
                self.cluster.contact().record_response(now);
            } else {
                // The peer may just be busy. Check it in the background, so that the next probe is not delayed.
                tokio::spawn(async move { peer.check_health().await });
            }
        }
    }

    /// Asks `members` which slots they served while their views differed, and claims the ones that this node owns (W5).
    /// Schedules a retry if a member does not reply or a slot is still being claimed elsewhere.
    ///
    /// Returns, for each member that replied, how long this node has been in its view.
    pub(super) async fn reconcile_with_all(&self, members: Vec<Arc<str>>) -> Vec<Option<Duration>> {
        let reconcile = |member: Arc<str>| async move { self.reconcile_with(&member).await };
        let replies = fan_out(members, reconcile);
        replies.filter_map(|reply| ready(reply.ok().map(|status| status.member_for))).collect().await
    }

    async fn reconcile_with(&self, from: &Arc<str>) -> Result<ReconcileStatus, ContactFailure> {
        let report = if from == self.cluster.name() {
            // Another incarnation has taken this name, so this one is not a member and owns nothing.
            let report = |()| ReconcileReport { sent: self.cluster.now(), member_for: None, slots: SlotSet::default() };
            self.give_back().await.map(report)
        } else {
            self.send_reconcile_request(from.clone(), RECONCILE_TIMEOUT).await
        };
        let ReconcileReport { slots, sent, member_for } = match report {
            Ok(report) => report,
            Err(failure) => {
                self.reconcile_later(from.clone());
                return Err(failure);
            }
        };
        // The member may have taken these slots while it could not reach this node, so no claim ever arrived. Stop
        // flushing their writes to the origin.
        self.write_behind.stop_flushing_inactive_slots(&slots.intersection(&self.ownership.lost()));
        if !slots.is_disjoint(&self.ownership.unclaimed()) {
            self.cluster.known_members().record_overlap(from);
            self.ownership.slots().forbid_resuming();
        }
        let view = self.cluster.view();
        let (mine, others): (Vec<Slot>, Vec<Slot>) = slots.iter().partition(|slot| view.is_mine(*slot, &[]));
        // This node holds a slot that it does not own if a view change in progress has resumed the slot. Ask again, so
        // that the reply is judged under the new view.
        if others.iter().any(|slot| self.ownership.holds(*slot)) {
            self.reconcile_later(from.clone());
        }
        let is_theirs = |slot: &Slot| view.owner(*slot, &[]).is_some_and(|owner| owner.name == *from);
        let of_third_nodes = others.into_iter().filter(|slot| !is_theirs(slot)).collect();
        self.cluster.known_members().record_held_slots(from, of_third_nodes, self.cluster.now());
        let mine: SlotSet = mine.into_iter().collect();
        let was_partitioned = match member_for {
            None | Some(NEVER_LISTED) => true,
            // The member may have only just readmitted this node.
            Some(time) => time < REPORT_TTL,
        };
        // The claim would cut off the values that are on their way here, which the member may not have (M1).
        let arriving = self.groups.receiving_unique_values(&mine);
        let ReconcileOutcome { is_complete, is_premature, .. } =
            self.claim_contested_slots(from, sent, &mine.difference(&arriving), was_partitioned).await;
        let is_premature = is_premature || !arriving.is_empty();
        if !is_complete || !arriving.is_empty() {
            self.reconcile_later(from.clone());
        }
        Ok(ReconcileStatus { member_for, is_premature })
    }

    /// Claims the slots in `mine` from a peer that also served them, according to its reply to a request sent at
    /// `sent`.
    ///
    /// If the peer was partitioned from this node, its side may have served any slot, including on a node that has
    /// since died. This node then starts a new term for its other slots too, and drops their entries unless the group
    /// has no origin or the peer was alone (M2).
    pub(super) async fn claim_contested_slots(
        &self,
        from: &Arc<str>,
        sent: Moment,
        mine: &SlotSet,
        was_partitioned: bool,
    ) -> ReconcileOutcome {
        let others = if was_partitioned && !mine.is_empty() {
            self.ownership.unclaimed().difference(mine)
        } else {
            SlotSet::default()
        };
        let held = self.ownership.unclaimed();
        let proven = self.authority.exclusive_slots(&mine.union(&others));
        // Entries that another purge is about to drop must not be spared.
        let outdated = Box::new(self.ownership.slots().purging(&held));
        let term = self.cluster.next_version();
        let reconcile = || {
            let now = self.cluster.now();
            self.ownership.claims().reconcile(mine, &others, (from, sent), term, now)
        };
        let outcome = self.write_behind.stop_flushing_renewed(reconcile, |outcome| &outcome.renewed);
        let slots = &outcome.claimed;
        // The other node may have flushed this node's records, and newer ones after them.
        self.write_behind.stop_flushing_inactive_slots(mine);
        if !slots.is_empty() {
            tracing::info!(from = %Excerpt(&from), slots = slots.len(), "claiming slots that another node also served");
            let dirty = slots.union(&outcome.renewed);
            let kept = PurgeExemptions {
                proven,
                rival: Some(Rival::Returned { peer: from.clone(), outdated }),
                intact: others,
                contested: slots.intersection(&held),
                ..Default::default()
            };
            self.groups.drop_slots_except(dirty.clone(), kept).await;
            self.ownership.claims().mark_purged(slots);
            self.groups.restore_spared(from, term, &outcome.renewed).await;
            self.ownership.claims().mark_purged(&outcome.renewed);
            self.ownership.claims().publish(&outcome.renewed);
        }
        outcome
    }

    /// Asks `members` which slots they served, while this node's requests wait for the replies. Requests stop waiting
    /// for an unreachable member, which is asked again later.
    pub(super) async fn reconcile_with_awaited(&self, members: Vec<Arc<str>>) {
        let reconcile = |member: Arc<str>| async move {
            let mut backoff = Backoff::default();
            let pending_round = || self.ownership.claims().reconciliation.pending_round(&member);
            while let Some(round) = pending_round() {
                match self.reconcile_with(&member).await {
                    Ok(ReconcileStatus { is_premature: false, .. }) | Err(ContactFailure::Unreachable) => {
                        self.ownership.claims().mark_reconciled(&member, round);
                    }
                    Ok(_) | Err(ContactFailure::NoResponse) => backoff.wait(&self.cluster).await,
                }
            }
        };
        fan_out(members, reconcile).collect::<()>().await;
    }

    async fn send_reconcile_request(&self, from: Arc<str>, wait: Duration) -> Result<ReconcileReport, ContactFailure> {
        let view = self.cluster.view();
        let sent = self.cluster.now();
        let is_theirs = |slot| view.owner(slot, &[]).is_some_and(|owner| owner.name == from);
        let has_served_theirs = || {
            let lost = self.ownership.lost();
            let abandoned = self.ownership.slots().abandoned();
            lost.union(&abandoned).iter().any(is_theirs)
        };
        let served_your_slots = self.cluster.known_members().needs_overlap_notice(&from) && has_served_theirs();
        let is_starting = self.ownership.claims().reconciliation.is_starting();
        let call = call::reconcile(served_your_slots, is_starting);
        match self.cluster.ask(&from, call, wait).await {
            Ok(ServedSlots { member_for, slots, claimed, earlier_locks, incarnation }) => {
                self.cluster.hear_run(&from, incarnation);
                self.locks.record_earlier_locks(&from, incarnation, earlier_locks);
                if served_your_slots {
                    self.cluster.known_members().mark_overlap_notice_sent(&from);
                }
                // Ignore the member's claims on slots that were handed to this node: they will be redirected here.
                let slots = slots.difference(&self.ownership.slots().acquired_by_release(&claimed));
                Ok(ReconcileReport { sent, member_for, slots })
            }
            Err(Refused(_)) => Err(ContactFailure::NoResponse),
            Err(Gone(error) | Unanswered(error)) => {
                tracing::debug!(%from, %error, "a reconciliation request failed");
                let is_unreachable = matches!(error, PeerError::Unreachable { sent: false, .. });
                Err(if is_unreachable { ContactFailure::Unreachable } else { ContactFailure::NoResponse })
            }
        }
    }

    /// Handles a request sent by a peer's [`reconcile_with_all`](Self::reconcile_with_all).
    pub(crate) fn handle_reconcile_request(
        &self,
        from: &Arc<str>,
        incarnation: u32,
        served_our_slots: bool,
        is_starting: bool,
    ) -> ControlReply {
        let now = self.cluster.now();
        self.cluster.known_members().record_reconcile_request(from, incarnation, served_our_slots);
        // The name is untrusted input, so only schedule work for members.
        let is_member = self.cluster.peek_view().lists(from);
        if served_our_slots && is_member {
            self.ownership.signals.retry_claims_now();
            self.block_until_reconciled(vec![from.clone()], false, now);
        }
        let (mut slots, mut claimed) =
            self.ownership.claims().report_slots(self.cluster.name(), (from, is_member), is_starting, now);
        let had_other_view = || !is_member || self.cluster.was_partitioned_from(from);
        if self.cluster.needs_quorum() {
            // The requester would drop its entries of a reported slot, although no other node can have served it (Q2).
            slots = if self.cluster.has_quorum() { self.ownership.unclaimed() } else { SlotSet::default() };
            claimed = SlotSet::default();
        } else if !is_starting && had_other_view() {
            // Also report the slots whose release is unconfirmed. Their claimer may have given up when the partition
            // healed, and then no node reports them. The requester ignores any that have been released to it since.
            let in_transit = self.ownership.claims().in_transit_to_others(from);
            let in_transit = in_transit.union(&self.ownership.slots().abandoned());
            slots.insert_all(&in_transit);
            claimed.insert_all(&in_transit);
        }
        self.locks.watch.note_run(from, incarnation);
        let earlier_locks = if is_member { self.locks.earlier_locks_left(from, incarnation) } else { None };
        let member_for = self.cluster.known_members().member_for(from, incarnation, self.cluster.now());
        let incarnation = self.cluster.identity().incarnation();
        ControlReply::Reconciled(ServedSlots { member_for, slots, claimed, earlier_locks, incarnation })
    }

    /// Blocks requests until `members` have said which slots they served (W5). Fetches that are already running may
    /// return stale values, so no new caller may join them. Their values are kept or dropped with their slots' entries.
    pub(crate) fn block_until_reconciled(&self, members: Vec<Arc<str>>, is_starting: bool, now: Moment) {
        if members.is_empty() {
            return;
        }
        self.ownership.claims().start_reconciliation(members, is_starting, now);
        let held = self.ownership.unclaimed();
        for group in &self.groups.all() {
            group.cache().seal(&held);
        }
    }

    /// Queues member `name` to be asked which slots it served.
    pub(crate) fn reconcile_later(&self, name: Arc<str>) {
        self.cluster.known_members().queue_for_reconciliation(name);
        self.ownership.signals.work.notify_one();
    }

    pub(super) async fn keep_contact(self: Arc<Self>) {
        loop {
            let mut changed = self.ownership.signals.changes();
            self.refresh_contact().await;
            if self.cluster.contact().is_alone() {
                // Sleep until the view changes. This cannot fail, because the node owns the sender.
                drop(changed.changed().await);
            } else {
                sleep(CONTACT_INTERVAL).await;
            }
        }
    }
}
