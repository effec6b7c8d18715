//! [`MissRatioCurve`]: the hit ratio that a group would have with less or more memory.
//!
//! The store [simulates](crate::store) a sample of the keys at each capacity. This module turns the simulated misses
//! into ratios. It starts from the real number of misses, so the sample only has to estimate how that number changes
//! with the capacity.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;

use crate::{
    Key, Moment,
    group::cache::LocalCache,
    stats::Counter,
    store::{CAPACITY_HALVES, REAL_CAPACITY_INDEX},
};

/// A get counts half after this time. That is long enough to gather misses at a few hundred gets a second, and short
/// enough that a cold start is soon forgotten.
const HALF_LIFE: Duration = Duration::from_secs(120);

/// The real misses correct the sample's scale only once the sample has about this many of them. Fewer are mostly noise.
const CALIBRATION_MISSES: f64 = 32.0;

/// The estimated hit ratio of a group on one node, at several capacities.
///
/// A get counts at the node that answers it: the key's owner, or a node with a hot copy. It is a hit unless it makes
/// the owner load the key. To combine the curves of several nodes, weight each with its [`gets`](Self::gets).
///
/// ```
/// use larder_core::group::MissRatioCurve;
///
/// /// Returns the share of the loads that the largest capacity would save.
/// fn saved_loads(curve: &MissRatioCurve) -> f64 {
///     let (now, largest) = (&curve.points[1], &curve.points[3]);
///     (largest.hit_ratio - now.hit_ratio) / (1.0 - now.hit_ratio)
/// }
/// ```
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct MissRatioCurve {
    /// The points at half, once, twice and four times the group's capacity. The second is measured, not estimated.
    pub points: Vec<CurvePoint>,
    /// The number of gets that the curve stands for. A get counts half after two minutes. If this is zero, so are all
    /// hit ratios.
    pub gets: f64,
    /// The number of cached keys that the estimate rests on. With fewer than about a hundred, it is rough.
    pub sampled_keys: usize,
}

/// One point of a [`MissRatioCurve`].
///
/// ```
/// use larder_core::group::CurvePoint;
///
/// fn describe(point: &CurvePoint) -> String {
///     format!("{:.1}% with {} MiB", point.hit_ratio * 100.0, point.capacity_bytes >> 20)
/// }
/// ```
#[derive(Clone, Copy, PartialEq, Debug)]
#[non_exhaustive]
pub struct CurvePoint {
    /// The group's capacity on this node.
    pub capacity_bytes: u64,
    /// The share of the gets that need no load, from 0 to 1.
    pub hit_ratio: f64,
}

/// Counts that decay with [`HALF_LIFE`].
#[derive(Clone, Copy, Default)]
pub(in crate::group) struct RecentCounts {
    updated_at: Moment,
    /// The totals of gets and misses at that time.
    totals: (u64, u64),
    gets: f64,
    misses: f64,
    sampled_misses: f64,
    simulated_misses: [f64; CAPACITY_HALVES.len()],
    sample_weight: f64,
    sampled_keys: usize,
}

pub(in crate::group) struct CurveCounters {
    cache: Arc<LocalCache>,
    /// The gets that this node answers and that its hit counters leave out: those of peers, and its callers' misses.
    other_gets: Counter,
    /// Gets from any node that made this node look for a value beyond its store.
    owner_misses: Counter,
    recent: Mutex<RecentCounts>,
}

impl CurveCounters {
    pub(in crate::group) fn new(cache: &Arc<LocalCache>) -> Self {
        Self {
            cache: cache.clone(),
            other_gets: Counter::default(),
            owner_misses: Counter::default(),
            recent: Mutex::default(),
        }
    }

    /// Counts gets from peers, or gets by this node's callers that missed keys that this node owns.
    #[inline]
    pub(in crate::group) fn count_gets_as_owner(&self, count: usize) {
        self.other_gets.add(count as u64);
    }

    /// Counts a get that starts a load at the owner, or that finds nothing in a group without an origin.
    pub(in crate::group) fn count_owner_miss(&self, key: &Key) {
        self.owner_misses.add(1);
        let expiry = || (self.cache.now(), self.cache.config().stale_while_revalidate);
        self.cache.store().simulate_miss(key.as_bytes(), expiry);
    }

    /// Decays the counts to `now` and adds what happened since the last call.
    pub(in crate::group) fn update(&self, now: Moment) -> RecentCounts {
        let mut recent = self.recent.lock();
        let sample = self.cache.store().take_simulated_misses();
        let hits = self.cache.stats().hits_main.sum()
            + self.cache.stats().hits_hot.sum()
            + self.cache.stats().stale_hits.sum();
        let totals = (hits + self.other_gets.sum(), self.owner_misses.sum());
        let kept = 0.5_f64.powf(now.since(recent.updated_at).div_duration_f64(HALF_LIFE));
        let add = |count: f64, new: u64| count * kept + new as f64;
        *recent = RecentCounts {
            updated_at: now.max(recent.updated_at),
            totals,
            gets: add(recent.gets, totals.0 - recent.totals.0),
            misses: add(recent.misses, totals.1 - recent.totals.1),
            sampled_misses: add(recent.sampled_misses, sample.real),
            simulated_misses: std::array::from_fn(|at| add(recent.simulated_misses[at], sample.simulated[at])),
            sample_weight: sample.weight as f64,
            sampled_keys: sample.sampled_keys,
        };
        *recent
    }

    pub(in crate::group) fn miss_ratio_curve(&self) -> MissRatioCurve {
        let recent = self.update(self.cache.now());
        let prior = CALIBRATION_MISSES * recent.sample_weight;
        let scale = (recent.misses + prior) / (recent.sampled_misses + prior);
        let at_real_capacity = recent.simulated_misses[REAL_CAPACITY_INDEX];
        let mut misses = recent.simulated_misses.map(|misses| recent.misses + scale * (misses - at_real_capacity));
        // Correct sampling noise: a larger capacity never has a lower hit ratio.
        (0..REAL_CAPACITY_INDEX).rev().for_each(|index| misses[index] = misses[index].max(misses[index + 1]));
        (REAL_CAPACITY_INDEX + 1..misses.len()).for_each(|index| misses[index] = misses[index].min(misses[index - 1]));
        let capacity_bytes = self.cache.config().capacity_bytes;
        let points = CAPACITY_HALVES.into_iter().zip(misses).map(|(halves, misses)| CurvePoint {
            capacity_bytes: capacity_bytes.saturating_mul(halves) / 2,
            hit_ratio: if recent.gets > 0.0 { (1.0 - misses / recent.gets).clamp(0.0, 1.0) } else { 0.0 },
        });
        MissRatioCurve { points: points.collect(), gets: recent.gets, sampled_keys: recent.sampled_keys }
    }
}
