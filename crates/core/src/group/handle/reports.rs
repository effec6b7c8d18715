//! The methods of [`Group`] that report on it.

use super::Group;
use crate::{
    group::{
        copies::{CopySlots, CopyStats, GroupCopies},
        events::GroupEvents,
        feed::{FeedCounters, FollowingReport},
        insight::{FailedRequests, HotKey, MissRatioCurve},
        journal::RecordStats,
    },
    origin::Origin,
    placement::SlotSet,
    ports::query_feed::QueryHazard,
    stats::{Counter, Failures, GroupStats},
    store::StoreStats,
};

impl Group {
    /// Returns the group's counters and histograms.
    #[must_use]
    pub fn stats(&self) -> &GroupStats {
        self.0.parts.cache.stats()
    }

    /// Returns the size and eviction statistics of the local store.
    #[must_use]
    pub fn store_stats(&self) -> StoreStats {
        StoreStats { capacity_bytes: self.config().capacity_bytes, ..self.0.parts.cache.store().stats() }
    }

    /// Returns the number of origin requests in flight.
    #[doc(hidden)]
    #[must_use]
    pub fn origin_in_flight(&self) -> usize {
        self.0.parts.origin.get().map_or(0, Origin::in_flight)
    }

    /// Returns whether this node is subscribed to the origin's change feed, or `None` unless it
    /// [follows](Self::follow_feed) one. Two nodes of a healthy cluster are subscribed.
    #[doc(hidden)]
    #[must_use]
    pub fn is_feed_connected(&self) -> Option<bool> {
        self.0.paths.feed.is_connected()
    }

    /// Subscribes to the events of the keys that this node owns, from now on, and of those it is still handing off.
    /// Hot copies and cached "not found" results cause no events, and neither does a put.
    #[must_use]
    pub fn events(&self) -> GroupEvents {
        self.0.parts.cache.events().subscribe(self.0.parts.cache.store())
    }

    /// Estimates the hit ratio that this node would have had in the last minutes at other capacities.
    ///
    /// A larger capacity shows its full benefit only after the node has seen enough keys to fill it.
    #[must_use]
    pub fn miss_ratio_curve(&self) -> MissRatioCurve {
        self.0.parts.curve.miss_ratio_curve()
    }

    /// Returns up to `count` of the keys that this node's callers requested most in the last seconds, highest rate
    /// first. Rates are sampled, so keys with less than about 0.2% of the group's gets may be missing or misplaced.
    /// A write counts too, on the key's owner.
    #[must_use]
    pub fn hot_keys(&self, count: usize) -> Vec<HotKey> {
        self.0.parts.counters.hot_keys.hottest(count)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn failed_requests(&self) -> &FailedRequests {
        &self.0.parts.counters.failed
    }

    /// Returns the failed loads and writes that the origin did not blame on their key or value.
    #[doc(hidden)]
    #[must_use]
    pub fn origin_failures(&self) -> Option<&Failures> {
        self.0.parts.origin.get().map(|origin| &origin.log.failures)
    }

    /// Returns why this node can't follow the origin's change feed although it should.
    #[doc(hidden)]
    #[must_use]
    pub fn feed_failure(&self) -> Option<String> {
        self.0.paths.feed.failure()
    }

    /// Returns how many of this node's [gets](GroupStats::gets) were [answered from
    /// memory](crate::Answer::is_cluster_hit).
    #[must_use]
    pub fn cluster_hits(&self) -> u64 {
        self.0.parts.counters.cluster_hits()
    }

    /// Counts the cached values that a caller on this node could not decode.
    #[doc(hidden)]
    #[must_use]
    pub fn undecodable_values(&self) -> &Counter {
        &self.0.parts.counters.undecodable
    }

    /// Returns the group's journal statistics, or `None` if it does not use write-behind.
    #[must_use]
    pub fn record_stats(&self) -> Option<RecordStats> {
        self.0.parts.journal.replicas().map(|replicas| replicas.record_stats(self.name()))
    }
}

#[doc(hidden)]
impl Group {
    /// Returns `None` unless the group follows its origin's query.
    #[must_use]
    pub fn following(&self) -> Option<FollowingReport> {
        self.0.paths.feed.following()
    }

    /// Returns why the feed that this node listens to seems to miss changes.
    #[must_use]
    pub fn feed_blind_spot(&self) -> Option<String> {
        self.0.paths.feed.blind_spot()
    }

    /// Returns what is wrong with the tables of the query that this node listens to.
    #[must_use]
    pub fn query_hazards(&self) -> Vec<QueryHazard> {
        self.0.paths.feed.hazards()
    }

    /// Returns `None` unless the group has a feed.
    #[must_use]
    pub fn feed_counters(&self) -> Option<&FeedCounters> {
        self.is_feed_connected().map(|_| &self.0.paths.feed.counters)
    }

    /// Counts a read that shares the get of another.
    pub fn count_read(&self, key: &[u8], is_hit: bool) {
        self.0.parts.counters.count_read(key, is_hit);
    }

    /// Returns how many writes this node has answered as their owner, without failures. Each Redis command counts once for
    /// each of its keys.
    #[must_use]
    pub fn client_writes(&self) -> u64 {
        self.0.parts.counters.writes.sum()
    }

    /// Returns whether the group has `when_full = "reject"`.
    #[must_use]
    pub fn rejects_when_full(&self) -> bool {
        self.0.parts.cache.config().rejects_when_full
    }

    /// Declares that the group's values can be made again although it has no origin, so that their loss is no error.
    pub fn mark_reproducible(&self) {
        self.0.parts.cache.mark_reproducible();
    }

    /// Returns whether a caching layer or the proxy keeps its pages in the group, on this node.
    #[must_use]
    pub fn holds_pages(&self) -> bool {
        self.is_reproducible() && !self.has_origin()
    }

    /// Returns the state of a group's second copies, if it keeps any.
    #[must_use]
    pub fn copy_stats(&self) -> Option<CopyStats> {
        self.copies().map(GroupCopies::stats)
    }

    /// Returns whether a group has `copies = 2`.
    #[must_use]
    pub fn keeps_copies(&self) -> bool {
        self.copies().is_some()
    }

    /// Like [`copy_stats`](Self::copy_stats), but names the slots.
    #[must_use]
    pub fn copy_slots(&self) -> Option<CopySlots> {
        self.copies().map(GroupCopies::slots)
    }

    /// Returns the slots that a group has reported as lost since the last call.
    #[must_use]
    pub fn take_lost_slots(&self) -> Option<SlotSet> {
        self.copies().map(GroupCopies::take_lost_slots)
    }
}
