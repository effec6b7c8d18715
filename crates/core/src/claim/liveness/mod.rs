//! Detects that peers may have served this node's slots during a pause or partition (A1, W5).
//!
//! A paused node may have been removed from the cluster and replaced. Its clock keeps running, so it notices the gap
//! and checks with its peers before it serves again. Similarly, when a member appears in the view, the node
//! *reconciles* with it: it asks which slots that member served while their views differed.

mod check;

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use self::check::CHECK_TIMEOUT;
use super::{
    message::{SlotCall, SlotReply},
    outcomes::{PurgeExemptions, ReconcileOutcome},
    ownership::ContactFailure,
};
use crate::{
    Excerpt, Moment, Node,
    membership::CONCURRENT_CALLS_MAX,
    node::REPORT_TTL,
    peer::PeerError,
    placement::{Slot, SlotSet},
};

/// The longest time for which a peer's response confirms this node's membership: half the default `hot_lease`.
const CONFIRMATION_TTL_MAX: Duration = Duration::from_millis(500);

/// The shortest time for which a response confirms membership, since busy peers respond slowly.
const CONFIRMATION_TTL_MIN: Duration = Duration::from_millis(250);

/// How long to wait for a reconciliation reply before retrying.
const RECONCILE_TIMEOUT: Duration = Duration::from_millis(500);

/// The delay before retrying a reconciliation that is blocking requests.
const RECONCILE_BACKOFF: Duration = Duration::from_millis(10);

/// Tracks when a peer last confirmed this node's membership by answering a request.
///
/// Only requests sent while the confirmation is valid extend it. Once it has expired, [`Node::confirm_membership`] must
/// run.
pub(crate) struct PeerContact {
    /// When the last answered request was sent, or [`Moment::NEVER`] if there are no peers.
    last: AtomicU64,
    /// How long a confirmation is valid, in nanoseconds: half the shortest `hot_lease` of any group.
    validity: AtomicU64,
    /// How many times the confirmation has expired.
    doubt_count: AtomicU64,
    /// Whether the node has stopped, after which nothing confirms it.
    has_ended: AtomicBool,
}

impl PeerContact {
    pub(crate) fn new() -> Self {
        let validity = AtomicU64::new(nanos(CONFIRMATION_TTL_MAX));
        Self {
            last: AtomicU64::new(Moment::NEVER.as_nanos()),
            validity,
            doubt_count: AtomicU64::new(0),
            has_ended: AtomicBool::new(false),
        }
    }

    fn last(&self) -> Moment {
        Moment::from_nanos(self.last.load(Ordering::Relaxed))
    }

    fn validity(&self) -> Duration {
        Duration::from_nanos(self.validity.load(Ordering::Relaxed))
    }

    fn expires_at(&self) -> Moment {
        self.last() + self.validity()
    }

    /// Returns whether this node's membership was confirmed recently. Always true without peers, which avoids reading
    /// the clock.
    #[inline]
    pub(crate) fn is_confirmed(&self, now: impl FnOnce() -> Moment) -> bool {
        self.is_alone() || now() < self.expires_at()
    }

    /// Returns how many times the confirmation has expired. If this changes during an operation, its result may be
    /// outdated.
    pub(crate) fn doubt_count(&self) -> u64 {
        self.doubt_count.load(Ordering::Acquire)
    }

    /// Returns whether this node has no peers.
    #[inline]
    pub(crate) fn is_alone(&self) -> bool {
        self.last() == Moment::NEVER
    }

    /// Shortens the validity of a confirmation to suit a group with this `hot_lease`.
    pub(crate) fn limit_to_lease(&self, lease: Duration) {
        self.validity.fetch_min(nanos((lease / 2).max(CONFIRMATION_TTL_MIN)), Ordering::Relaxed);
    }

    /// Records that a peer answered a request that was sent at `sent`.
    #[inline]
    pub(crate) fn record_response(&self, sent: Moment) {
        let last = self.last();
        if last < sent && sent < self.expires_at() {
            self.last.fetch_max(sent.as_nanos(), Ordering::Relaxed);
        }
    }

    fn set(&self, to: Moment) {
        self.last.store(to.as_nanos(), Ordering::SeqCst);
        // Check afterwards: a concurrent `end` is either seen here or overwrites the value.
        if self.has_ended() {
            self.last.store(0, Ordering::SeqCst);
        }
    }

    /// Lets the confirmation expire for good.
    pub(crate) fn end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
        self.validity.store(0, Ordering::SeqCst);
        self.last.store(0, Ordering::SeqCst);
    }

    #[inline]
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }

    /// Records whether the new view has any peers.
    pub(crate) fn set_has_peers(&self, has_peers: bool, now: Moment) {
        match (has_peers, self.is_alone()) {
            (true, true) => self.set(now),
            // After a pause, the peers may only seem to be gone. Believe an empty member list only if a peer has
            // answered recently.
            (false, false) if self.is_confirmed(|| now) => self.set(Moment::NEVER),
            _ => {}
        }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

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

impl Node {
    /// Probes a random peer when this node's membership confirmation is about to expire.
    pub(super) async fn refresh_contact(&self) {
        if self.contact().is_alone() && self.peek_view().peers().next().is_some() {
            // Peers joined while the last check concluded that this node was alone.
            self.contact().set_has_peers(true, self.clock().now());
        }
        let (now, expires_at) = (self.clock().now(), self.contact().expires_at());
        if self.contact().is_alone() || now < expires_at.before(self.contact().validity() / 2) {
            return;
        }
        if now >= expires_at {
            return self.confirm_membership().await;
        }
        let view = self.view();
        let admitted: Vec<_> = view.peers().filter(|peer| peer.is_admitted()).collect();
        if let Some(peer) = self.with_rng(|rng| rng.choice(&admitted).copied().cloned()) {
            if peer.probe(Instant::now() + CHECK_TIMEOUT).await {
                self.contact().record_response(now);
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
        let replies = stream::iter(members).map(reconcile).buffer_unordered(CONCURRENT_CALLS_MAX);
        replies.filter_map(|reply| ready(reply.ok().map(|status| status.member_for))).collect().await
    }

    async fn reconcile_with(&self, from: &Arc<str>) -> Result<ReconcileStatus, ContactFailure> {
        let report = if from == self.name() {
            // Another incarnation has taken this name, so this one is not a member and owns nothing.
            let report = |()| ReconcileReport { sent: self.clock().now(), member_for: None, slots: SlotSet::default() };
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
        self.stop_flushing_inactive_slots(&slots.intersection(&self.ownership().lost()));
        if !slots.is_disjoint(&self.ownership().unclaimed()) {
            self.known_members().record_overlap(from);
            self.ownership().forbid_resuming();
        }
        let view = self.view();
        let (mine, others): (Vec<Slot>, Vec<Slot>) = slots.iter().partition(|slot| view.is_mine(*slot, &[]));
        // A view change in progress has resumed such a slot, and the next reply is judged under its view.
        if others.iter().any(|slot| self.ownership().holds(*slot)) {
            self.reconcile_later(from.clone());
        }
        let is_theirs = |slot: &Slot| view.owner(*slot, &[]).is_some_and(|owner| owner.name == *from);
        let held = others.into_iter().filter(|slot| !is_theirs(slot)).collect();
        self.known_members().record_held_slots(from, held, self.clock().now());
        let mine: SlotSet = mine.into_iter().collect();
        let was_partitioned = member_for.is_none_or(|time| time < REPORT_TTL || time == Duration::MAX);
        let ReconcileOutcome { is_complete, is_premature, .. } =
            self.claim_contested_slots((from, sent), &mine, was_partitioned).await;
        if !is_complete {
            self.reconcile_later(from.clone());
        }
        Ok(ReconcileStatus { member_for, is_premature })
    }

    /// Claims the slots in `mine` from a peer that also served them, according to its reply to a request sent at
    /// `sent`.
    ///
    /// If the peer was partitioned from this node, its side may have served any slot, including on a node that has
    /// since died. This node then starts a new term for its other slots too, and drops their entries unless the group
    /// has no origin.
    pub(super) async fn claim_contested_slots(
        &self,
        (from, sent): (&Arc<str>, Moment),
        mine: &SlotSet,
        was_partitioned: bool,
    ) -> ReconcileOutcome {
        let others = if was_partitioned && !mine.is_empty() {
            self.ownership().unclaimed().difference(mine)
        } else {
            SlotSet::default()
        };
        let proven = self.exclusive_slots(&mine.union(&others));
        let outcome = self.with_flush_order_lock(|| {
            let outcome =
                self.ownership().reconcile(mine, &others, (from, sent), self.next_version(), self.clock().now());
            self.stop_flushing(&outcome.renewed);
            outcome
        });
        let slots = &outcome.claimed;
        // The other node may have flushed this node's records, and newer ones after them.
        self.stop_flushing_inactive_slots(mine);
        if !slots.is_empty() {
            tracing::info!(from = %Excerpt(&from), slots = slots.len(), "claiming slots that another node also served");
            let dirty = slots.union(&outcome.renewed);
            let kept = PurgeExemptions { proven, intact: others, ..Default::default() };
            self.drop_slots_except(dirty.clone(), kept).await;
            self.ownership().mark_purged(&dirty);
            self.ownership().publish_phases(&outcome.renewed);
        }
        outcome
    }

    /// Asks `members` which slots they served, while this node's requests wait for the replies. Requests stop waiting
    /// for an unreachable member, which is asked again later.
    pub(super) async fn reconcile_with_awaited(&self, members: Vec<Arc<str>>) {
        let reconcile = async |member: Arc<str>| {
            while let Some(call) = self.ownership().pending_round(&member) {
                match self.reconcile_with(&member).await {
                    Ok(ReconcileStatus { is_premature: false, .. }) | Err(ContactFailure::Unreachable) => {
                        self.ownership().mark_reconciled(&member, call);
                    }
                    Ok(_) | Err(ContactFailure::NoResponse) => sleep(RECONCILE_BACKOFF).await,
                }
            }
        };
        stream::iter(members).for_each_concurrent(CONCURRENT_CALLS_MAX, reconcile).await;
    }

    async fn send_reconcile_request(&self, from: Arc<str>, wait: Duration) -> Result<ReconcileReport, ContactFailure> {
        let (view, sent) = (self.view(), self.clock().now());
        let is_theirs = |slot| view.owner(slot, &[]).is_some_and(|owner| owner.name == from);
        let served_your_slots = self.known_members().needs_overlap_notice(&from)
            && self.ownership().lost().union(&self.ownership().abandoned()).iter().any(is_theirs);
        let call = SlotCall::Reconcile { served_your_slots, is_starting: self.ownership().is_starting() };
        match self.call_peer(&from, call, Instant::now() + wait).await {
            Ok(SlotReply::Reconciled { member_for, slots, claimed, earlier_locks, incarnation }) => {
                self.record_earlier_locks(&from, incarnation, earlier_locks);
                if served_your_slots {
                    self.known_members().mark_overlap_notice_sent(&from);
                }
                // Ignore the member's claims on slots that were handed to this node: they will be redirected here.
                let slots = slots.difference(&self.ownership().acquired_by_release(&claimed));
                Ok(ReconcileReport { sent, member_for, slots })
            }
            Ok(_) => Err(ContactFailure::NoResponse),
            Err(error) => {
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
    ) -> SlotReply {
        let now = self.clock().now();
        self.known_members().record_reconcile_request(from, incarnation, served_our_slots);
        // The name is untrusted input, so only schedule work for members.
        let is_member = self.peek_view().members().position(from).is_some();
        if served_our_slots && is_member {
            self.ownership().retry_claims_now();
            self.block_until_reconciled(vec![from.clone()], false, now);
        }
        let (mut slots, mut claimed) = self.ownership().report_slots(self.name(), (from, is_member), is_starting, now);
        if !is_starting && (!is_member || self.was_partitioned_from(from)) {
            // Their claimer may have given up when the partition healed, and then no node reports holding them.
            // If only the confirmation was lost and the requester has got them by a release since, it ignores them.
            let in_transit = self.ownership().in_transit_to_others(from).union(&self.ownership().abandoned());
            (slots, claimed) = (slots.union(&in_transit), claimed.union(&in_transit));
        }
        let earlier_locks = if is_member { self.earlier_locks_left(from, incarnation) } else { None };
        let member_for = self.known_members().member_for(from, incarnation, self.clock().now());
        let incarnation = self.identity().incarnation();
        SlotReply::Reconciled { member_for, slots, claimed, earlier_locks, incarnation }
    }
}
