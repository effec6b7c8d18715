//! What the metrics and the console show of a group's feed.

use std::time::Duration;

use super::{FeedState, confirmations::FOLLOW_LEASE, state::FeedPhase};
use crate::{Moment, ports::change_feed::Changed, stats::Counter};

/// What a node has heard as a listener.
#[derive(Default, Debug)]
pub struct FeedCounters {
    /// Changed rows, or notifications.
    pub changes: Counter,
    /// Invalidations of one key.
    pub keys: Counter,
    /// Invalidations of a tag, such as that of all keys with one part.
    pub parts: Counter,
    /// Invalidations of the whole group.
    pub groups: Counter,
}

impl FeedCounters {
    pub(super) fn count(&self, changes: u64, scopes: &[Changed]) {
        self.changes.add(changes);
        for scope in scopes {
            let counter = match scope {
                Changed::Key(_) => &self.keys,
                Changed::Tag(_) => &self.parts,
                Changed::Everything => &self.groups,
            };
            counter.add(1);
        }
    }
}

/// How a node stands with the query that its group follows.
#[derive(Clone, Copy, Debug)]
pub struct FollowingReport {
    /// Whether the node serves from its cache.
    pub is_followed: bool,
    /// Whether the node listens, and could do so alone.
    pub is_listener: bool,
    /// The node is known to have applied all commits that are older than this.
    pub lag: Option<Duration>,
}

impl FeedState {
    /// Returns `None` unless the group follows its origin's query.
    pub fn following(&self) -> Option<FollowingReport> {
        self.query.as_ref()?;
        let end = self.cache.follow_lease().end();
        let lag = (end != Moment::default()).then(|| self.cache.now().since(end.before(FOLLOW_LEASE)));
        let is_listener = self.follower().is_some_and(|follower| *follower.phase.lock() == FeedPhase::Current);
        Some(FollowingReport { is_followed: !self.cache.is_bypassed(), is_listener, lag })
    }

    /// Returns `None` unless the group has a feed.
    #[must_use]
    pub fn counters(&self) -> Option<&FeedCounters> {
        self.is_connected().map(|_| &self.counters)
    }
}
