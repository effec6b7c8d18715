//! [`EarlierLocks`]: tracks when the locks that members granted before their last restart expire.
//!
//! A starting node grants no locks for the maximum lock TTL, because clients may still hold locks from an earlier owner
//! of its slots (C4). In a new cluster that wait is needless. So each member reports, based on its disk, how long locks
//! from its earlier runs may still be held. Once all have reported, the node waits only that long.
//!
//! This is safe only with a static member list that names every node that could have granted locks. It also stops being
//! safe once a member leaves or restarts, because that member's grants are then unknown. A member that is added later
//! cannot rely on the reports either, because they omit the locks of the current runs.
//!
//! If all nodes were declared new, a second shortcut works with any membership. When nodes start together, several may
//! hold a slot for a moment, which also starts a quiet period. That period ends as soon as all members report that they
//! granted no lock in the slot.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures_util::StreamExt;
use tokio::time::Instant;

use super::LockOwner;
use crate::{
    Moment,
    cluster::CallFailure::{Gone, Refused, Unanswered},
    message::call,
    placement::{Slot, SlotSet},
    types::QUIET_PERIOD,
};

/// How long the members have to say where they granted locks, and the least time between two such questions.
const SURVEY_TIME: Duration = Duration::from_millis(250);

/// Expiry times of locks granted before this node started.
pub(crate) struct EarlierLocks {
    /// When this node started.
    started_at: Moment,
    /// When the last lock from this node's previous incarnations expires, or `None` if unknown.
    own_expiry: Option<Moment>,
    /// The expiry reported by each peer for its previous incarnations.
    peer_expiries: HashMap<Arc<str>, Moment>,
    /// The incarnation of each peer this node has heard from, or 0 if the peer reported none.
    incarnations: HashMap<Arc<str>, u32>,
    /// Whether any peer has restarted since this node started.
    has_restarted: bool,
    /// The members when this node declared its own expiry.
    first_members: Vec<Arc<str>>,
    /// Whether the cluster was declared new when this node started.
    is_first_start: bool,
}

impl EarlierLocks {
    /// Creates the empty state for a node that starts at `now`.
    pub(crate) fn new(now: Moment) -> Self {
        Self {
            started_at: now,
            own_expiry: None,
            peer_expiries: HashMap::new(),
            incarnations: HashMap::new(),
            has_restarted: false,
            first_members: Vec::new(),
            is_first_start: false,
        }
    }

    /// Records a member's incarnation to detect restarts, which a static member list does not show.
    fn observe_incarnation(&mut self, member: &Arc<str>, incarnation: u32) {
        self.has_restarted |=
            self.incarnations.insert(member.clone(), incarnation).is_some_and(|previous| previous != incarnation);
    }

    /// Returns the latest expiry across this node and `others`, or `None` if any of them is unknown.
    fn latest_expiry<'a>(&self, others: impl Iterator<Item = &'a Arc<str>>) -> Option<Moment> {
        let mut expiry = self.own_expiry?;
        for other in others {
            expiry = expiry.max(*self.peer_expiries.get(other)?);
        }
        Some(expiry)
    }
}

impl LockOwner {
    /// Returns true if no member has left or restarted since this node started.
    fn has_original_members(&self, earlier: &EarlierLocks) -> bool {
        !earlier.has_restarted && self.cluster.departures() == 0
    }

    /// Returns how long locks from this node's previous incarnations may still be held, for reporting to a peer.
    /// Returns `None` if that is unknown or no longer reliable.
    pub(crate) fn earlier_locks_left(&self, requester: &Arc<str>, incarnation: u32) -> Option<Duration> {
        let mut earlier = self.earlier.lock();
        earlier.observe_incarnation(requester, incarnation);
        earlier
            .own_expiry
            .filter(|_| self.has_original_members(&earlier) && earlier.first_members.contains(requester))
            .map(|expiry| expiry.since(self.cluster.now()))
    }

    /// Records how long locks from a peer's previous incarnations may still be held.
    pub(crate) fn record_earlier_locks(&self, from: &Arc<str>, incarnation: u32, remaining: Option<Duration>) {
        self.watch.note_run(from, incarnation);
        let (now, mut earlier) = (self.cluster.now(), self.earlier.lock());
        earlier.observe_incarnation(from, incarnation);
        match remaining {
            Some(remaining) => drop(earlier.peer_expiries.insert(from.clone(), now + remaining.min(QUIET_PERIOD))),
            None => drop(earlier.peer_expiries.remove(from)),
        }
    }

    /// Returns whether every node that can have granted a lock is still a member, as far as this node knows.
    pub(super) fn is_in_first_run(&self) -> bool {
        let earlier = self.earlier.lock();
        earlier.is_first_start && self.has_original_members(&earlier)
    }

    /// Answers [`ControlCall::LockSlots`](crate::message::ControlCall::LockSlots).
    pub(crate) fn slots_with_possible_locks(&self, requester: &Arc<str>, incarnation: u32) -> SlotSet {
        if self.cluster.peek_view().peer(requester).is_none() {
            return Slot::all().collect();
        }
        self.earlier.lock().observe_incarnation(requester, incarnation);
        // In this order, because a slot gets no more locks once it is released.
        if self.is_in_first_run() {
            self.ownership.unclaimed().union(&self.used_slots())
        } else {
            Slot::all().collect()
        }
    }

    /// Tries to end the quiet period of `slot` for a request. Requests that arrive together share one attempt.
    pub(super) async fn end_quiet_period_for_request(&self, slot: Slot) {
        if self.ownership.quiet_until(slot) <= self.quiet_clock() || !self.is_in_first_run() {
            return;
        }
        let mut last_survey = self.last_survey.lock().await;
        if last_survey.is_none_or(|at| at.elapsed() >= SURVEY_TIME) {
            self.end_needless_quiet_periods().await;
            *last_survey = Some(Instant::now());
        }
    }

    /// If the cluster is new, ends the quiet period wherever no member has granted a lock.
    pub(super) async fn end_needless_quiet_periods(&self) {
        if !self.is_in_first_run() {
            return;
        }
        let (view, asked_at) = (self.cluster.view(), self.cluster.now());
        let mut unused = self.ownership.unclaimed().difference(&self.used_slots());
        let mut replies = self.cluster.ask_all(view.peer_names(), call::lock_slots(), SURVEY_TIME);
        while let Some((_, reply)) = replies.next().await {
            unused = match reply {
                Ok(used) => unused.difference(&used),
                Err(Refused(_) | Gone(_) | Unanswered(_)) => SlotSet::default(),
            };
        }
        if self.is_in_first_run() && self.cluster.peek_view().number() == view.number() {
            self.ownership.slots().end_quiet_begun_by(&unused, asked_at);
        }
    }

    /// Lets a starting node grant locks as soon as those from all members' earlier runs have expired, instead of
    /// waiting for the maximum lock TTL.
    pub(crate) fn shorten_startup_quiet_period(&self) {
        let (view, now) = (self.cluster.peek_view(), self.cluster.now());
        let earlier = self.earlier.lock();
        // Shorten only the wait at startup. A later wait is for locks that the members' reports do not include.
        if now.since(earlier.started_at) >= QUIET_PERIOD || !self.has_original_members(&earlier) {
            return;
        }
        if let Some(expiry) = earlier.latest_expiry(view.peers().map(|peer| &peer.member().name)) {
            self.ownership.slots().shorten_quiet(expiry, now);
            self.watch.limit_unknown_runs(expiry);
        }
    }

    /// Drops the locks of `slots`. What this node knew at its start no longer says when all locks in them have expired.
    pub(crate) fn forfeit_locks(&self, slots: &SlotSet) {
        let mut earlier = self.earlier.lock();
        (earlier.own_expiry, earlier.is_first_start) = (None, false);
        drop(earlier);
        self.forget_locks(slots);
    }

    /// Declares that this is the cluster's first start.
    pub(crate) fn vouch_for_locks(&self) {
        self.earlier.lock().is_first_start = true;
        self.watch.limit_unknown_runs(Moment::default());
        self.ownership.claims().assume_no_locks();
    }

    /// Declares how long locks granted by this node's previous incarnations may still be held.
    pub(crate) fn limit_earlier_locks(&self, remaining: Duration) {
        let (view, mut earlier) = (self.cluster.view(), self.earlier.lock());
        earlier.own_expiry = Some(self.cluster.now() + remaining);
        earlier.first_members = view.members().iter().map(|member| member.name.clone()).collect();
        drop(earlier);
        // A node without peers has no other report to wait for.
        self.shorten_startup_quiet_period();
    }
}
