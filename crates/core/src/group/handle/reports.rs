//! The methods of [`Group`] that report on it.

use super::Group;
use crate::{
    group::{
        events::GroupEvents,
        insight::{HotKey, MissRatioCurve},
        journal::RecordStats,
    },
    stats::GroupStats,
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

    /// Returns how many of this node's [gets](GroupStats::gets) were [answered from
    /// memory](crate::Answer::is_cluster_hit).
    #[must_use]
    pub fn cluster_hits(&self) -> u64 {
        self.0.parts.counters.cluster_hits()
    }

    /// Returns the group's journal statistics, or `None` if it does not use write-behind.
    #[must_use]
    pub fn record_stats(&self) -> Option<RecordStats> {
        self.0.parts.journal.replicas().map(|replicas| replicas.record_stats(self.name()))
    }
}
