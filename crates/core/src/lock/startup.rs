//! [`EarlierLocks`]: until when locks may be held that earlier runs of the members granted.
//!
//! A node that starts grants no locks for as long as one can last (rule C4): the node that had its slots before may have granted some, and
//! be gone. In a new cluster there was no such node. So each member says until when locks of its own earlier runs may be held, as far
//! as its disk tells, and once all have, a node that starts waits no longer than that.
//!
//! That counts only where a list that does not change names every node that can have granted locks, and only until a member leaves or starts
//! anew: what it granted in the run before is known to nobody.

use std::{collections::HashMap, sync::Arc, time::Duration};

use super::QUIET_PERIOD;
use crate::{Moment, Node};

/// What a node knows of locks that were granted before it started.
pub(crate) struct EarlierLocks {
    /// When this run of the node began.
    started_at: Moment,
    /// Until when locks of its own earlier runs may be held. `None`: it doesn't know.
    own_expiry: Option<Moment>,
    /// The same of other members, as they say.
    peer_expiries: HashMap<Arc<str>, Moment>,
    /// The run of each member that has asked this node or answered it; 0: it did not say.
    incarnations: HashMap<Arc<str>, u32>,
    /// A member has started anew since this node did.
    has_restarted: bool,
}

impl EarlierLocks {
    /// A node that starts `now` and knows nothing.
    pub(crate) fn new(now: Moment) -> Self {
        Self {
            started_at: now,
            own_expiry: None,
            peer_expiries: HashMap::new(),
            incarnations: HashMap::new(),
            has_restarted: false,
        }
    }

    /// A member is there, in this run. Lists that don't change don't tell one run from another.
    fn observe_incarnation(&mut self, member: &Arc<str>, incarnation: u32) {
        self.has_restarted |=
            self.incarnations.insert(member.clone(), incarnation).is_some_and(|previous| previous != incarnation);
    }

    /// Until when locks may be held that earlier runs of this node and of these members granted. `None`: one of them doesn't say.
    fn latest_expiry<'a>(&self, others: impl Iterator<Item = &'a Arc<str>>) -> Option<Moment> {
        let mut expiry = self.own_expiry?;
        for other in others {
            expiry = expiry.max(*self.peer_expiries.get(other)?);
        }
        Some(expiry)
    }
}

impl Node {
    /// Says for how long a lock may still be held that an earlier run of this node granted; zero if there was none. Once all members
    /// have said so, a cluster that starts grants locks after that time, and else after a minute. To be called before the node
    /// [claims slots](Self::claim_slots), and only where its [members never change](crate::Membership::is_fixed).
    pub fn limit_earlier_locks(&self, remaining: Duration) {
        self.earlier_locks().lock().own_expiry = Some(self.clock().now() + remaining);
    }

    /// Whether all members are there that were there when this node started, in the same runs.
    fn has_original_members(&self, earlier: &EarlierLocks) -> bool {
        !earlier.has_restarted && self.departures() == 0
    }

    /// What a member is told that asks for how long locks of this node's earlier runs may be held. `None`: it can't go by that.
    pub(crate) fn earlier_locks_left(&self, requester: &Arc<str>, incarnation: u32) -> Option<Duration> {
        let mut earlier = self.earlier_locks().lock();
        earlier.observe_incarnation(requester, incarnation);
        earlier
            .own_expiry
            .filter(|_| self.has_original_members(&earlier))
            .map(|expiry| expiry.since(self.clock().now()))
    }

    /// A member has said that of itself, in this run.
    pub(crate) fn record_earlier_locks(&self, from: &Arc<str>, incarnation: u32, remaining: Option<Duration>) {
        let (now, mut earlier) = (self.clock().now(), self.earlier_locks().lock());
        earlier.observe_incarnation(from, incarnation);
        match remaining {
            Some(remaining) => drop(earlier.peer_expiries.insert(from.clone(), now + remaining.min(QUIET_PERIOD))),
            None => drop(earlier.peer_expiries.remove(from)),
        }
    }

    /// Grants locks of the slots that nobody gave this node as soon as no earlier run of a member can have granted any that is still held.
    pub(crate) fn shorten_startup_quiet_period(&self) {
        let (view, now) = (self.peek_view(), self.clock().now());
        let earlier = self.earlier_locks().lock();
        // Later on there are other reasons to grant none.
        if now.since(earlier.started_at) >= QUIET_PERIOD || !self.has_original_members(&earlier) {
            return;
        }
        if let Some(expiry) = earlier.latest_expiry(view.peers().map(|peer| &peer.member().name)) {
            self.ownership().shorten_quiet(expiry, now);
        }
    }
}
