//! [`RequestCounters`]: counts the outcomes of this node's callers' requests, for the metrics and the list of problems.

use std::sync::Arc;

use super::hot_keys::HotKeyTracker;
use crate::{
    Error,
    group::{
        answer::{Answer, Outcome},
        cache::LocalCache,
        origin_calls::OriginCalls,
    },
    stats::{Counter, Failures, Striped},
};

/// The requests of this node's callers that the cluster or the origin failed or refused.
#[derive(Default, Debug)]
#[non_exhaustive]
pub struct FailedRequests {
    /// Each key of a get-many is one get.
    pub gets: Failures,
    /// Puts, deletes and invalidations of keys.
    pub writes: Failures,
}

/// Counts the requests of one group's callers on this node.
pub struct RequestCounters {
    cache: Arc<LocalCache>,
    origin: Arc<OriginCalls>,
    /// The misses that the owner answered from its store.
    owner_hits: Striped,
    /// The writes that this node has answered as their owner, without failures. Each command of an edit counts.
    writes: Striped,
    pub(in crate::group) hot_keys: HotKeyTracker,
    pub(in crate::group) failed: FailedRequests,
    undecodable: Counter,
}

impl RequestCounters {
    pub(in crate::group) fn new(cache: &Arc<LocalCache>, origin: &Arc<OriginCalls>) -> Self {
        Self {
            cache: cache.clone(),
            origin: origin.clone(),
            owner_hits: Striped::default(),
            writes: Striped::default(),
            hot_keys: HotKeyTracker::new(cache),
            failed: FailedRequests::default(),
            undecodable: Counter::default(),
        }
    }

    #[inline(always)]
    pub(in crate::group) fn count_answer(&self, key: &[u8], answer: &Answer) {
        let stats = self.cache.stats();
        let count = match answer.outcome {
            Outcome::Hit(tier) => stats.hits(tier).increment(),
            Outcome::Stale { .. } => stats.stale_hits.increment(),
            Outcome::Miss { .. } => {
                if answer.is_cluster_hit() {
                    self.owner_hits.add(1);
                }
                stats.misses.increment()
            }
        };
        self.hot_keys.sample_get(key, count);
    }

    /// Counts a get that ended without an answer.
    pub(in crate::group) fn count_miss(&self, key: &[u8], error: Option<&Error>) {
        if let Some(error) = error {
            self.failed.gets.add_request_for(self.origin.get().and_then(|origin| origin.log.quote(key)), error);
        }
        self.hot_keys.sample_get(key, self.cache.stats().misses.increment());
    }

    #[inline(always)]
    pub(in crate::group) fn count_get_result(
        &self,
        key: &[u8],
        answer: Result<Answer, Error>,
    ) -> Result<Answer, Error> {
        match &answer {
            Ok(answer) => self.count_answer(key, answer),
            Err(error) => self.count_miss(key, Some(error)),
        }
        answer
    }

    #[inline]
    pub(in crate::group) fn count_write(&self, key: &[u8]) {
        self.hot_keys.sample_get(key, self.writes.increment());
    }

    /// Counts a read that shares the get of another.
    pub fn count_read(&self, key: &[u8], is_hit: bool) {
        let stats = self.cache.stats();
        self.hot_keys.sample_get(key, if is_hit { &stats.hits_main } else { &stats.misses }.increment());
    }

    pub(in crate::group) fn cluster_hits(&self) -> u64 {
        let stats = self.cache.stats();
        stats.hits_main.sum() + stats.hits_hot.sum() + stats.stale_hits.sum() + self.owner_hits.sum()
    }

    /// Returns the requests that have failed.
    #[must_use]
    pub fn failed_requests(&self) -> &FailedRequests {
        &self.failed
    }

    /// Counts the cached values that a caller on this node could not decode.
    #[must_use]
    pub fn undecodable_values(&self) -> &Counter {
        &self.undecodable
    }

    /// Returns how many writes this node has answered as their owner, without failures. Each Redis command counts once
    /// for each of its keys.
    #[must_use]
    pub fn client_writes(&self) -> u64 {
        self.writes.sum()
    }
}
