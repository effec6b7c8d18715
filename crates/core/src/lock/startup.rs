//! [`EarlierLocks`]: tracks when the locks that members granted before their last restart expire.
//!
//! A starting node grants no locks for the maximum lock TTL, because clients may still hold locks from an earlier owner
//! of its slots (C4). In a new cluster that wait is needless. So each member reports, based on its disk, how long locks
//! from its earlier runs may still be held. Once all have reported, the node waits only that long.
//!
//! This is safe only with a static member list that names every node that could have granted locks. It also stops being
//! safe once a member leaves or restarts, because that member's grants are then unknown. Nor may a member that is added
//! rely on the reports, which omit the locks of the present runs.

use std::{collections::HashMap, sync::Arc, time::Duration};

use super::QUIET_PERIOD;
use crate::{Moment, Node};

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

impl Node {
    /// Declares how long locks granted by this node's previous incarnations may still be held. Pass zero on the first
    /// start.
    ///
    /// Once all members have declared this, a starting cluster grants locks after that time instead of after a minute.
    /// Call this before the node [claims slots](Self::claim_slots), and only with [fixed
    /// membership](crate::Membership::is_fixed).
    pub fn limit_earlier_locks(&self, remaining: Duration) {
        let (view, mut earlier) = (self.view(), self.earlier_locks().lock());
        earlier.own_expiry = Some(self.clock().now() + remaining);
        earlier.first_members = view.members().iter().map(|member| member.name.clone()).collect();
    }

    /// Returns true if no member has left or restarted since this node started.
    fn has_original_members(&self, earlier: &EarlierLocks) -> bool {
        !earlier.has_restarted && self.departures() == 0
    }

    /// Returns how long locks from this node's previous incarnations may still be held, for reporting to a peer.
    /// Returns `None` if that is unknown or no longer reliable.
    pub(crate) fn earlier_locks_left(&self, requester: &Arc<str>, incarnation: u32) -> Option<Duration> {
        let mut earlier = self.earlier_locks().lock();
        earlier.observe_incarnation(requester, incarnation);
        earlier
            .own_expiry
            .filter(|_| self.has_original_members(&earlier) && earlier.first_members.contains(requester))
            .map(|expiry| expiry.since(self.clock().now()))
    }

    /// Records how long locks from a peer's previous incarnations may still be held.
    pub(crate) fn record_earlier_locks(&self, from: &Arc<str>, incarnation: u32, remaining: Option<Duration>) {
        let (now, mut earlier) = (self.clock().now(), self.earlier_locks().lock());
        earlier.observe_incarnation(from, incarnation);
        match remaining {
            Some(remaining) => drop(earlier.peer_expiries.insert(from.clone(), now + remaining.min(QUIET_PERIOD))),
            None => drop(earlier.peer_expiries.remove(from)),
        }
    }

    /// Lets a starting node grant locks as soon as those from all members' earlier runs have expired, instead of
    /// waiting for the maximum lock TTL.
    pub(crate) fn shorten_startup_quiet_period(&self) {
        let (view, now) = (self.peek_view(), self.clock().now());
        let earlier = self.earlier_locks().lock();
        // Shorten only the wait at startup. A later wait is for locks that the members' reports do not include.
        if now.since(earlier.started_at) >= QUIET_PERIOD || !self.has_original_members(&earlier) {
            return;
        }
        if let Some(expiry) = earlier.latest_expiry(view.peers().map(|peer| &peer.member().name)) {
            self.ownership().shorten_quiet(expiry, now);
        }
    }
}
