//! Whether a node has been among the others all the time (rules A1 and W5).
//!
//! A node that slept, or was stopped, may have been sent away meanwhile and others have acted in its place. It finds that out
//! by its clock, which goes on: before it answers for anything again, it asks. Likewise a node whose view gains a member
//! asks it for what it acted for while they did not share a view.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, future::select_ok, stream};
use tokio::time::{Instant, sleep};

use super::{
    message::{SlotCall, SlotReply},
    outcomes::{PurgeExemptions, ReconcileOutcome},
    ownership::ContactFailure,
};
use crate::{
    Member, Members, Moment, Node,
    membership::MEMBERS_MAX,
    peer::PeerError,
    placement::{Slot, SlotSet},
};

/// For how long a node is sure to be among the others after it heard of one, at most: half of a usual lease.
const VALIDITY_MAX: Duration = Duration::from_millis(500);

/// The shortest such time: nodes under load take some time to say a word.
const VALIDITY_MIN: Duration = Duration::from_millis(250);

/// How long who is asked whether the view stands has for the answer. If nobody has one, the node is cut off anyway, and goes
/// on.
const CHECK_TIMEOUT: Duration = Duration::from_millis(50);

/// How long a node asks that has not even done so for a while. It stood still, so that most likely it is not cut off, and others have acted
/// in its place: its links are to be made anew, and they may be busy.
const AFTER_PAUSE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node that others have sent away waits to hear of it from its own membership, or that it is back. Where somebody writes the lists, they
/// may differ for good.
const REMOVAL_WAIT: Duration = Duration::from_secs(3);

/// How many are asked at once.
const CHECKED_PEERS_MAX: usize = 3;

/// How many members are asked at once for what they acted for.
const RECONCILE_CONCURRENCY_MAX: usize = 32;

/// How long that may take each of them. Who takes longer is asked again.
const RECONCILE_TIMEOUT: Duration = Duration::from_millis(500);

/// For how long it counts what a member said that it had: longer than a node takes to hear that another is gone. Later on others may have it.
const REPORT_TTL: Duration = Duration::from_secs(30);

/// The pause before one is asked again for whose word requests wait.
const RECONCILE_BACKOFF: Duration = Duration::from_millis(10);

/// When this node last asked something of another that was answered.
///
/// It moves on by questions that were sent before its time was over; after that it takes [`Node::confirm_membership`].
pub(crate) struct PeerContact {
    /// [`Moment::NEVER`] while there is nobody else.
    last: AtomicU64,
    /// Half of the shortest lease of any group, in nanoseconds.
    validity: AtomicU64,
    /// How often the node was not sure to be among the others.
    doubt_count: AtomicU64,
}

impl PeerContact {
    pub(crate) fn new() -> Self {
        let validity = AtomicU64::new(nanos(VALIDITY_MAX));
        Self { last: AtomicU64::new(Moment::NEVER.as_nanos()), validity, doubt_count: AtomicU64::new(0) }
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

    /// Whether the node is sure to be among the others. A node by itself always is, and needs no clock for it.
    #[inline]
    pub(crate) fn is_confirmed(&self, now: impl FnOnce() -> Moment) -> bool {
        self.is_alone() || now() < self.expires_at()
    }

    /// How often the node was not sure to be among the others: what began at another count may have been overtaken.
    pub(crate) fn doubt_count(&self) -> u64 {
        self.doubt_count.load(Ordering::Acquire)
    }

    /// Whether there is nobody else.
    #[inline]
    pub(crate) fn is_alone(&self) -> bool {
        self.last() == Moment::NEVER
    }

    /// Copies of some group's values may be kept for so long.
    pub(crate) fn limit_to_lease(&self, lease: Duration) {
        self.validity.fetch_min(nanos((lease / 2).max(VALIDITY_MIN)), Ordering::Relaxed);
    }

    /// A question that was sent then has been answered.
    #[inline]
    pub(crate) fn record_response(&self, sent: Moment) {
        let last = self.last();
        if last < sent && sent < self.expires_at() {
            self.last.fetch_max(sent.as_nanos(), Ordering::Relaxed);
        }
    }

    fn set(&self, to: Moment) {
        self.last.store(to.as_nanos(), Ordering::Relaxed);
    }

    /// There are others from now on, or none.
    pub(crate) fn set_has_peers(&self, has_peers: bool, now: Moment) {
        match (has_peers, self.is_alone()) {
            (true, true) => self.set(now),
            // To one that slept the others seem to be gone, until it hears them.
            (false, false) if self.is_confirmed(|| now) => self.set(Moment::NEVER),
            _ => {}
        }
    }
}

/// Since when a node's view has had the members that it has, and which it had before.
#[derive(Default)]
pub(crate) struct MemberHistory {
    seen: HashMap<Arc<str>, MemberPresence>,
    /// Which nodes have asked this one what it did, and had done nothing that was this one's to do: what they do from then on they claim
    /// first. Some are no members yet.
    reconciled: HashMap<Arc<str>, u32>,
    /// Who has been told, under this view, that this node acted for what is its own. It is told once, or two that disagree would ask each
    /// other without end.
    notified: HashSet<Arc<str>>,
    /// Slots that members had when they were asked last, though by this node's view they were neither theirs nor its own: this node had not
    /// heard yet which member had left.
    reported_slots: HashMap<Arc<str>, (Moment, SlotSet)>,
    /// When members came that had been serving apart from this node.
    reunited: HashMap<Arc<str>, Moment>,
}

/// Who is new in a view.
#[derive(PartialEq, Eq, Default, Debug)]
pub(crate) struct NewMembers {
    /// Members that came, or take keys from now on.
    pub(crate) all: Vec<Arc<str>>,
    /// Those of them that take keys and may have done so without knowing this node.
    pub(crate) unreconciled: Vec<Arc<str>>,
}

struct MemberPresence {
    incarnation: u32,
    takes_keys: bool,
    /// `None`: it was sent away.
    since: Option<Moment>,
}

impl MemberHistory {
    /// Takes down the members of a view. Those are told that came, and who takes keys from now on: by its own view it may have done so
    /// for a while, and have been the only one.
    pub(crate) fn record_view(&mut self, members: &Members, now: Moment) -> NewMembers {
        let Self { seen: all, reconciled: acquainted, notified: told, reported_slots: holds, reunited } = self;
        reunited.retain(|_, joined| now.since(*joined) < REPORT_TTL);
        told.clear();
        if all.len() > 2 * MEMBERS_MAX {
            all.retain(|_, seen| seen.since.is_some());
        }
        for (name, seen) in all.iter_mut() {
            if members.position(name).is_none() && seen.since.take().is_some() {
                // Apart from this node it may do anything.
                acquainted.remove(name);
            }
        }
        holds.retain(|name, _| members.position(name).is_some());
        let mut joined = NewMembers::default();
        for member in members.iter() {
            let Member { name, incarnation, .. } = member;
            let takes_keys = member.takes_keys();
            let stays = |seen: &&MemberPresence| seen.incarnation == *incarnation && seen.since.is_some();
            let before = all.get(name).filter(stays);
            if before.is_none() {
                holds.remove(name);
            }
            if before.is_none_or(|before| takes_keys && !before.takes_keys) {
                joined.all.push(name.clone());
                // Not every list of members knows incarnations.
                let is_known = |known: &u32| *known == *incarnation || *incarnation == 0;
                if takes_keys && !acquainted.get(name).is_some_and(is_known) {
                    joined.unreconciled.push(name.clone());
                }
            }
            let since = before.map_or(Some(now), |before| before.since);
            all.insert(name.clone(), MemberPresence { incarnation: *incarnation, takes_keys, since });
        }
        joined
    }

    /// A node has asked what this one did. `served_our_slots`: it had done what was this one's to do.
    pub(crate) fn record_request(&mut self, name: &Arc<str>, incarnation: u32, served_our_slots: bool) {
        if served_our_slots {
            self.reconciled.remove(name);
        } else {
            if self.reconciled.len() >= 2 * MEMBERS_MAX {
                // Of those that never became members some are left.
                self.reconciled.retain(|name, _| self.seen.contains_key(name));
            }
            self.reconciled.insert(name.clone(), incarnation);
        }
    }

    /// A member has said that it has these slots, which are neither its own nor this node's by this node's view.
    pub(crate) fn record_held_slots(&mut self, name: &Arc<str>, slots: SlotSet, now: Moment) {
        if slots.is_empty() {
            self.reported_slots.remove(name);
        } else {
            self.reported_slots.insert(name.clone(), (now, slots));
        }
    }

    /// The member that has said so of a slot lately.
    pub(crate) fn holder(&self, slot: Slot, now: Moment) -> Option<Arc<str>> {
        let holds = |(_, (reported_at, slots)): &(_, &(Moment, SlotSet))| {
            now.since(*reported_at) < REPORT_TTL && slots.contains(slot)
        };
        self.reported_slots.iter().find(holds).map(|(name, _)| name.clone())
    }

    /// These members have been serving apart from this node until now.
    pub(crate) fn reunite(&mut self, members: &[Arc<str>], now: Moment) {
        self.reunited.extend(members.iter().map(|name| (name.clone(), now)));
    }

    /// Whether a member has been serving apart from this node until lately.
    pub(crate) fn was_partitioned(&self, name: &str, now: Moment) -> bool {
        self.reunited.get(name).is_some_and(|joined| now.since(*joined) < REPORT_TTL)
    }

    /// Whether a member has still to be told that this node acted for what is that one's.
    pub(crate) fn needs_overlap_notice(&self, name: &str) -> bool {
        !self.notified.contains(name)
    }

    pub(crate) fn mark_notified(&mut self, name: &Arc<str>) {
        self.notified.insert(name.clone());
    }

    /// This node begins to take keys that nobody gave it, and hears its members first: others don't know that.
    pub(crate) fn forget_non_members(&mut self, members: &Members) {
        self.reconciled.retain(|name, _| members.position(name).is_some());
    }

    /// How many nodes of lesser names have been members, this run of it being asked.
    pub(crate) fn rank(&self, name: &str) -> u64 {
        self.seen.keys().filter(|known| ***known < *name).count() as u64
    }

    /// For how long this run of a node has been a member without a break. `None`: it was sent away, or another run has its name. One
    /// whose name never was a member's has not been: where somebody writes them, lists may differ.
    pub(crate) fn member_for(&self, name: &str, incarnation: u32, now: Moment) -> Option<Duration> {
        match self.seen.get(name) {
            None => Some(Duration::MAX),
            // Not every list of members knows incarnations.
            Some(seen) if seen.incarnation == incarnation || seen.incarnation == 0 => {
                seen.since.map(|since| now.since(since))
            }
            // One that has just begun is about to be a member, and waits until it is.
            Some(_) => None,
        }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// What came of asking a member for what it did.
struct ReconcileStatus {
    /// Whether this node is a member by that one's view.
    is_member: bool,
    /// Some of what it has is being claimed from somebody else: it is to be asked again then.
    is_premature: bool,
}

/// What another says of this node and of itself.
struct ReconcileReport {
    /// When it was asked.
    sent: Moment,
    /// For how long this node has been in its view; `None`: it was sent away.
    member_for: Option<Duration>,
    /// What it acted for.
    slots: SlotSet,
}

impl Node {
    /// Waits until the node is sure that its view stands, or that nobody can tell it (rule A1).
    pub(crate) async fn confirm_membership(&self) {
        let is_confirmed = || self.contact().is_confirmed(|| self.clock().now());
        while !is_confirmed() {
            let check_lock = self.waking().clone().lock_owned().await;
            if is_confirmed() {
                return;
            }
            // In a task of its own: who waits for it may go at any time, and what it has begun is not to be left half done.
            let node = self.clone();
            let check = tokio::spawn(async move {
                node.run_membership_check().await;
                // Timers may have stood still as well.
                node.ownership().work.notify_one();
                drop(check_lock);
            });
            // If it panicked another begins.
            drop(check.await);
        }
    }

    async fn run_membership_check(&self) {
        self.contact().doubt_count.fetch_add(1, Ordering::AcqRel);
        let now = || self.clock().now();
        let stood_still = || now().since(self.contact().last());
        // Also while it asked: what comes to nothing then does not say that it is cut off.
        let is_paused = || stood_still() > 2 * self.contact().validity();
        let (mut was_paused, mut query_all, mut until) = (false, false, Instant::now() + CHECK_TIMEOUT);
        let disagreement_deadline = Instant::now() + REMOVAL_WAIT;
        while !self.contact().is_confirmed(now) {
            if !was_paused && is_paused() {
                tracing::info!(stood_still = ?stood_still(), "this node stood still: it asks what others did in its place");
                (was_paused, query_all, until) = (true, true, Instant::now() + AFTER_PAUSE_TIMEOUT);
            }
            let (view, sent) = (self.view(), now());
            let is_alone = view.peers().next().is_none();
            let mut peers: Vec<Arc<str>> = view.peers().map(|peer| peer.member().name.clone()).collect();
            if is_alone {
                peers = self.departed();
            }
            let is_member = if query_all {
                self.reconcile_with_all(peers.clone()).await
            } else {
                self.sample_membership(peers.clone()).await
            };
            // The slowest of all may take longer than what the others said counts.
            query_all &= is_member.is_none();
            match is_member {
                None if !was_paused && is_paused() => {}
                // Links of before may be dead, and who is there be busy.
                None if !peers.is_empty() && Instant::now() + CHECK_TIMEOUT < until => sleep(CHECK_TIMEOUT).await,
                None => {
                    tracing::debug!("nobody says whether the view stands");
                    // Those that are members are asked all the same, until they say it.
                    peers.into_iter().for_each(|peer| self.reconcile_later(peer));
                    self.contact().set(if is_alone { Moment::NEVER } else { now() });
                }
                Some(true) => self.contact().set(sent),
                Some(false) if !view.is_serving() => self.contact().set(now()),
                // It was sent away. Its membership is about to say so, or that it is back.
                Some(false) if Instant::now() < disagreement_deadline => sleep(CHECK_TIMEOUT).await,
                Some(false) => {
                    tracing::warn!(
                        "other members' lists do not name this node, and its own does: others answer for its keys"
                    );
                    // They refuse its claims, and its callers are sent to them (rule C4).
                    self.reconcile_with_all(peers).await;
                    self.contact().set(now());
                }
            }
        }
    }

    /// Asks some members whether this node is one, and all of them what they acted for if it was sent away. `None`: nobody answers.
    async fn sample_membership(&self, mut members: Vec<Arc<str>>) -> Option<bool> {
        let last = self.contact().last();
        self.with_rng(|rng| rng.shuffle(&mut members));
        let requests = members
            .iter()
            .take(CHECKED_PEERS_MAX)
            .map(|name| Box::pin(self.send_reconcile_request(name.clone(), CHECK_TIMEOUT)));
        let requests = requests.collect::<Vec<_>>();
        if requests.is_empty() {
            return None;
        }
        let (ReconcileReport { sent, member_for, .. }, _) = select_ok(requests).await.ok()?;
        if member_for.is_some_and(|member_for| member_for < sent.since(last)) {
            tracing::info!("this node was sent away for a while: it asks what others did in its place");
            self.reconcile_with_all(members).await;
        }
        Some(member_for.is_some())
    }

    /// Sees to it that the node stays sure.
    pub(super) async fn refresh_contact(&self) {
        if self.contact().is_alone() && self.peek_view().peers().next().is_some() {
            // They came while it found out that it was alone.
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
                // It may only be busy, and others are to be asked meanwhile.
                tokio::spawn(async move { peer.check_health().await });
            }
        }
    }

    /// Asks members for what they acted for while they did not share a view with this node, and claims from them what of it
    /// is this node's (rule W5). Who does not say it, or has some that is still being claimed from another, is to be asked again. Gives
    /// back whether this node is a member by somebody's view; `None`: nobody answered.
    pub(super) async fn reconcile_with_all(&self, members: Vec<Arc<str>>) -> Option<bool> {
        let reconcile = |member: Arc<str>| async move { self.reconcile_with(&member).await };
        let mut report = stream::iter(members).map(reconcile).buffer_unordered(RECONCILE_CONCURRENCY_MAX);
        let mut is_member = None;
        while let Some(report) = report.next().await {
            if let Ok(report) = report {
                is_member = Some(is_member == Some(true) || report.is_member);
            }
        }
        is_member
    }

    async fn reconcile_with(&self, from: &Arc<str>) -> Result<ReconcileStatus, ContactFailure> {
        let report = if from == self.name() {
            // Another run has the name: this one is no member, and owns nothing.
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
        // A member that replaced this node without reaching it has never claimed these slots.
        self.stop_flushing_inactive(&slots.intersection(&self.ownership().lost()));
        let view = self.view();
        let (mine, others): (Vec<Slot>, Vec<Slot>) = slots.iter().partition(|slot| view.is_mine(*slot, &[]));
        let is_theirs = |slot: &Slot| view.owner(*slot, &[]).is_some_and(|owner| owner.name == *from);
        self.note_slots_held_by(from, others.into_iter().filter(|slot| !is_theirs(slot)).collect());
        let mine: SlotSet = mine.into_iter().collect();
        let was_partitioned = member_for.is_none_or(|time| time < REPORT_TTL || time == Duration::MAX);
        let ReconcileOutcome { is_complete: is_all, is_premature: is_early, .. } =
            self.claim_contested((from, sent), &mine, was_partitioned).await;
        if !is_all {
            self.reconcile_later(from.clone());
        }
        Ok(ReconcileStatus { is_member: member_for.is_some(), is_premature: is_early })
    }

    /// Claims slots of this node from one that acted for them as well, as it said when it was asked at `sent`.
    ///
    /// `was_partitioned`: its view was without this node. Then its side may have acted for all slots, and a node of that side may have died since and can't
    /// say so. This node begins a new term for its other slots, and keeps of them only what no origin has.
    pub(super) async fn claim_contested(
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
        self.stop_flushing_inactive(mine);
        if !slots.is_empty() {
            tracing::info!(%from, slots = slots.len(), "another node acted for slots of this one: they are claimed");
            let dirty = slots.union(&outcome.renewed);
            self.drop_slots_except(dirty.clone(), PurgeExemptions { proven, intact: others }).await;
            self.ownership().mark_purged(&dirty);
            self.ownership().publish_phases(&outcome.renewed);
        }
        outcome
    }

    /// Hears those for whose word requests wait. Who can't be reached has nothing to say, and is asked again later.
    pub(super) async fn reconcile_with_awaited(&self, members: Vec<Arc<str>>) {
        let reconcile = async |member: Arc<str>| {
            while let Some(call) = self.ownership().pending_round(&member) {
                match self.reconcile_with(&member).await {
                    Ok(ReconcileStatus { is_premature: false, .. }) | Err(ContactFailure::Unreachable) => {
                        self.ownership().mark_reconciled(&member, call)
                    }
                    Ok(_) | Err(ContactFailure::NoResponse) => sleep(RECONCILE_BACKOFF).await,
                }
            }
        };
        stream::iter(members).for_each_concurrent(RECONCILE_CONCURRENCY_MAX, reconcile).await;
    }

    async fn send_reconcile_request(&self, from: Arc<str>, wait: Duration) -> Result<ReconcileReport, ContactFailure> {
        let (view, sent) = (self.view(), self.clock().now());
        let is_theirs = |slot| view.owner(slot, &[]).is_some_and(|owner| owner.name == from);
        let has_yours = self.needs_overlap_notice(&from) && self.ownership().lost().iter().any(is_theirs);
        let call = SlotCall::Reconcile { served_your_slots: has_yours, is_starting: self.ownership().is_starting() };
        match self.call_peer(&from, call, Instant::now() + wait).await {
            Ok(SlotReply::Reconciled { member_for, slots, claimed, earlier_locks, incarnation }) => {
                self.record_earlier_locks(&from, incarnation, earlier_locks);
                if has_yours {
                    self.mark_notified(&from);
                }
                // The member's claim of a slot that was handed to this node will be sent on to this node.
                let slots = slots.difference(&self.ownership().acquired_by_release(&claimed));
                Ok(ReconcileReport { sent, member_for, slots })
            }
            Ok(_) => Err(ContactFailure::NoResponse),
            Err(error) => {
                tracing::debug!(%from, %error, "a member was not heard");
                let is_unreachable = matches!(error, PeerError::Unreachable { sent: false, .. });
                Err(if is_unreachable { ContactFailure::Unreachable } else { ContactFailure::NoResponse })
            }
        }
    }

    /// Answers a member that asks what [`reconcile_with_all`](Self::reconcile_with_all) does.
    pub(crate) fn handle_reconcile_request(
        &self,
        from: &Arc<str>,
        incarnation: u32,
        served_our_slots: bool,
        is_starting: bool,
    ) -> SlotReply {
        let now = self.clock().now();
        self.note_reconcile_request(from, incarnation, served_our_slots);
        // Names come from outside: only members are remembered.
        let is_member = self.peek_view().members().position(from).is_some();
        if served_our_slots && is_member {
            self.ownership().retry_claims_now();
            self.block_until_reconciled(vec![from.clone()], false, now);
        }
        let (slots, claimed) = self.ownership().report_slots(self.name(), (from, is_member), is_starting, now);
        let earlier_locks = if is_member { self.earlier_locks_left(from, incarnation) } else { None };
        let (member_for, incarnation) = (self.membership_duration(from, incarnation), self.identity().incarnation());
        SlotReply::Reconciled { member_for, slots, claimed, earlier_locks, incarnation }
    }
}
