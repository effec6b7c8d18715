//! Decides which members listen to a query, and which of them decodes (T9).
//!
//! A role goes before a rank, so a node that starts displaces nobody. Nothing here is needed for correctness: a second
//! decoder only repeats the invalidations of the first, and without one the leases end.

use std::sync::Arc;

use tokio::time::Instant;

use super::{STALL_TIME, peers::Census};
use crate::message::{ListenerRole, QueryStatus};

/// How many nodes listen. One may fail without a gap.
const LISTENERS: usize = 2;

/// This node, as it compares itself with its peers.
#[derive(Clone, Copy)]
pub(super) struct Contender<'name> {
    pub(super) role: ListenerRole,
    pub(super) rank: u32,
    pub(super) name: &'name str,
}

fn is_confirming(status: &QueryStatus) -> bool {
    status.settled.is_some_and(|age| age < STALL_TIME)
}

impl Census {
    fn ahead_of(&self, own: Contender<'_>) -> impl Iterator<Item = &QueryStatus> {
        let is_ahead = move |(name, status): &&(Arc<str>, QueryStatus)| {
            (status.role, status.rank, &**name) > (own.role, own.rank, own.name)
        };
        self.peers.iter().filter(is_ahead).map(|(_, status)| status)
    }

    fn statuses(&self) -> impl Iterator<Item = &QueryStatus> {
        self.peers.iter().map(|(_, status)| status)
    }

    pub(super) fn needs_listener(&self, own: Contender<'_>) -> bool {
        self.ahead_of(own).count() < LISTENERS
    }

    /// Returns whether enough peers have subscribed already.
    pub(super) fn has_all_listeners(&self) -> bool {
        self.statuses().filter(|status| status.role >= ListenerRole::Standby).count() >= LISTENERS
    }

    /// Returns whether a decoder that goes before this one has taken the query over.
    pub(super) fn replaces_decoder(&self, own: Contender<'_>) -> bool {
        self.ahead_of(own).any(|status| status.role == ListenerRole::Decoder && is_confirming(status))
    }

    /// Returns whether a standby should begin to decode. One that has been vouched for keeps the cache, so it waits for no other.
    pub(super) fn needs_decoder(&self, own: Contender<'_>, is_vouched_for: bool) -> bool {
        let has_decoder = self.statuses().any(|status| status.role == ListenerRole::Decoder);
        let gives_way = !is_vouched_for && self.ahead_of(own).any(|status| status.role == ListenerRole::Standby);
        self.taken_at.is_some() && !has_decoder && !gives_way
    }

    /// Returns whether no decoder is going to vouch for a subscription to `server` from that time.
    pub(super) fn lacks_voucher(&self, server: u64, since: Instant) -> bool {
        self.taken_at >= Some(since) && !self.has_voucher(server)
    }

    pub(super) fn has_voucher(&self, server: u64) -> bool {
        self.statuses().any(|status| status.server == server && is_confirming(status))
    }

    /// Returns whether all members have said that they don't listen.
    pub(super) fn has_no_listener(&self) -> bool {
        let listens = |status: &QueryStatus| status.role >= ListenerRole::Standby || status.confirmed.is_some();
        self.taken_at.is_some() && !self.lacks_members && !self.statuses().any(listens)
    }

    /// Returns whether a peer may still take the query over from a decoder that is leaving.
    pub(super) fn has_successor(&self) -> bool {
        self.taken_at.is_none() || self.statuses().any(|status| status.role >= ListenerRole::Candidate)
    }
}
