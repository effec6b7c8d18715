//! [`Samples`]: one node's recent counters, from which it reports rates, latencies and its history.

use std::{
    array,
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use larder::internal::{ClientCounts, ProxyStats};
use larder_core::{
    Group, Node,
    stats::{BOUNDS_SECONDS, GetOutcome, HistogramSnapshot},
};
use larder_redis::RedisStats;
use tokio::time::Instant;

use super::report::{FeedReport, GroupReport, RedisReport};

/// The length of one step of the history. Steps are numbered by the wall clock, so that all nodes' steps line up.
pub(super) const STEP_MS: u64 = 5_000;

/// The length of the history: 15 minutes.
pub(super) const STEPS_MAX: u64 = 180;

/// The number of readings kept per group. The latencies cover this many steps, which is a minute.
const READINGS_MAX: usize = 12;

/// The shortest time over which a rate is measured, so that it does not jump right after a reading.
const RATE_TIME_MIN: Duration = Duration::from_secs(2);

/// One bucket per bound, and one for all longer durations.
pub(super) const BUCKETS: usize = BOUNDS_SECONDS.len() + 1;

/// The counters of the ports that the node has besides its own API.
#[derive(Default)]
pub(super) struct PortStats {
    pub(super) proxy: Option<ProxyStats>,
    pub(super) redis: Option<RedisStats>,
}

/// A group's counters at one moment.
#[derive(Clone)]
struct CounterReading {
    at: Instant,
    /// Gets, hits and origin loads.
    counts: [u64; 3],
    /// Failed gets, writes, failed writes and evictions, which the history leaves out.
    others: [u64; 4],
    /// The changes that the node has decoded, and its invalidations of keys, of parts and of the whole group.
    feed: [u64; 4],
    /// The latency buckets of hits, misses and origin loads.
    latency: [[u64; BUCKETS]; 3],
}

impl CounterReading {
    fn of(group: &Group, ports: &PortStats) -> Self {
        let stats = group.stats();
        let clients = ClientCounts::of(group, ports.proxy.as_ref());
        let gets = |outcome| stats.get_durations.of(outcome).snapshot();
        let latency = [
            buckets(&[GetOutcome::Hit, GetOutcome::Hot, GetOutcome::Stale].map(gets)),
            buckets(&[GetOutcome::Miss, GetOutcome::Error].map(gets)),
            buckets(&[stats.origin_load.duration.snapshot(), stats.origin_load_many.duration.snapshot()]),
        ];
        let counts = [clients.gets(), clients.cluster_hits, clients.origin_loads];
        let evictions = group.store_stats().main.evictions.capacity;
        let others = [clients.failed_gets, clients.writes, clients.failed_writes, evictions];
        let feed = group.feed().counters().map(|it| [&it.changes, &it.keys, &it.parts, &it.groups].map(|it| it.sum()));
        Self { at: Instant::now(), counts, others, feed: feed.unwrap_or_default(), latency }
    }

    /// The Redis port is sampled like a group whose gets are the commands, with all latencies in the first row.
    fn of_redis(stats: &RedisStats) -> Self {
        let commands = stats.commands.iter().map(|(_, count)| count).sum();
        let latency = [buckets(std::slice::from_ref(&stats.durations)), [0; BUCKETS], [0; BUCKETS]];
        Self { at: Instant::now(), counts: [commands, 0, 0], others: [stats.errors, 0, 0, 0], feed: [0; 4], latency }
    }
}

/// Adds up histograms, and returns the count in each bucket.
fn buckets(histograms: &[HistogramSnapshot]) -> [u64; BUCKETS] {
    let mut buckets = [0; BUCKETS];
    for snapshot in histograms {
        let mut below = 0;
        for (bucket, sum) in buckets.iter_mut().zip(snapshot.cumulative.into_iter().chain([snapshot.count])) {
            *bucket += sum - below;
            below = sum;
        }
    }
    buckets
}

fn increase<const N: usize>(from: &[u64; N], to: &[u64; N]) -> [u64; N] {
    array::from_fn(|index| to[index].saturating_sub(from[index]))
}

#[derive(Default)]
struct GroupSamples {
    readings: VecDeque<CounterReading>,
    /// A step and its gets, hits and origin loads. Idle steps are left out.
    history: VecDeque<[u64; 4]>,
}

impl GroupSamples {
    /// Adds the reading that ends the steps from `first` to `last`. There are several if the node was paused.
    fn add(&mut self, reading: CounterReading, first: u64, last: u64) {
        let counts = self.readings.back().map_or([0; 3], |before| increase(&before.counts, &reading.counts));
        if counts != [0; 3] {
            let [gets, hits, loads] = counts.map(|count| count / (last - first + 1));
            let steps = first.max(last.saturating_sub(STEPS_MAX))..=last;
            self.history.extend(steps.map(|step| [step, gets, hits, loads]));
        }
        while self.history.front().is_some_and(|[step, ..]| step + STEPS_MAX <= last) {
            self.history.pop_front();
        }
        if self.readings.len() == READINGS_MAX {
            self.readings.pop_front();
        }
        self.readings.push_back(reading);
    }

    fn recent(&self, now: &CounterReading) -> GroupReport {
        let Some(oldest) = self.readings.front() else { return GroupReport::default() };
        let start = self.readings.iter().rfind(|reading| now.at - reading.at >= RATE_TIME_MIN).unwrap_or(oldest);
        let seconds = (now.at - start.at).as_secs_f64().max(1e-3);
        let latency = array::from_fn(|kind| {
            let counts = increase(&oldest.latency[kind], &now.latency[kind]);
            counts[..counts.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1)].to_vec()
        });
        let rate = |count: u64| count as f64 / seconds;
        let rates = increase(&start.counts, &now.counts).map(rate);
        let [error_rate, write_rate, write_error_rate, eviction_rate] = increase(&start.others, &now.others).map(rate);
        GroupReport {
            rates,
            error_rate,
            write_rate,
            write_error_rate,
            eviction_rate,
            latency,
            feed: Some(FeedReport { rates: increase(&start.feed, &now.feed).map(rate), ..FeedReport::default() }),
            ..GroupReport::default()
        }
    }
}

/// The readings and histories of all groups.
#[derive(Default)]
pub(super) struct Samples {
    /// The step that is in progress.
    step: u64,
    groups: HashMap<Arc<str>, GroupSamples>,
    redis: GroupSamples,
}

impl Samples {
    pub(super) fn new(node: &Node, ports: &PortStats) -> Self {
        let mut samples = Self { step: node.clock().wall_ms() / STEP_MS, ..Self::default() };
        samples.sample(node, ports, samples.step);
        samples
    }

    /// Reads all counters if a step has ended.
    pub(super) fn sample_if_due(&mut self, node: &Node, ports: &PortStats) {
        let step = node.clock().wall_ms() / STEP_MS;
        if step > self.step {
            self.sample(node, ports, step - 1);
            self.step = step;
        } else if step + 1 < self.step {
            // The wall clock was set back, so the numbers of the recorded steps would come again.
            *self = Self::new(node, ports);
        }
    }

    fn sample(&mut self, node: &Node, ports: &PortStats, last: u64) {
        let redis = CounterReading::of_redis(ports.redis.as_ref().unwrap_or(&RedisStats::default()));
        self.redis.add(redis, self.step, last);
        let mut before = std::mem::take(&mut self.groups);
        for group in node.groups() {
            let mut samples = before.remove(group.name()).unwrap_or_default();
            samples.add(CounterReading::of(&group, ports), self.step, last);
            self.groups.insert(group.name().clone(), samples);
        }
    }

    /// Returns a report that has only a group's rates and the last minute's latencies.
    pub(super) fn recent(&self, group: &Group, ports: &PortStats) -> GroupReport {
        let samples = self.groups.get(group.name());
        samples.map(|samples| samples.recent(&CounterReading::of(group, ports))).unwrap_or_default()
    }

    /// Returns a report that has only the Redis port's rates and the last minute's latencies.
    pub(super) fn recent_redis(&self, stats: &RedisStats) -> RedisReport {
        let GroupReport { rates: [command_rate, ..], error_rate, latency: [latency, ..], .. } =
            self.redis.recent(&CounterReading::of_redis(stats));
        RedisReport { command_rate, error_rate, latency, ..RedisReport::default() }
    }

    /// Returns the last step up to which the history after `after` has at most `rows_max` rows, over all groups.
    pub(super) fn page_end(&self, after: u64, rows_max: usize) -> u64 {
        let steps = (rows_max / self.groups.len().max(1)).max(1) as u64;
        let last = self.step.saturating_sub(1);
        after.max(last.saturating_sub(STEPS_MAX)).saturating_add(steps).min(last)
    }

    /// Returns a group's rows after the step `after`, up to the step `until`.
    pub(super) fn history(&self, group: &str, after: u64, until: u64) -> Vec<[u64; 4]> {
        let rows = self.groups.get(group).into_iter().flat_map(|samples| &samples.history);
        rows.filter(|[step, ..]| after < *step && *step <= until).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(gets: u64) -> CounterReading {
        CounterReading {
            at: Instant::now(),
            counts: [gets, gets / 2, 0],
            others: [0; 4],
            feed: [0; 4],
            latency: [[0; BUCKETS]; 3],
        }
    }

    #[test]
    fn history_keeps_fifteen_minutes_and_spreads_a_pause_over_its_steps() {
        let mut samples = GroupSamples::default();
        for step in 0..500 {
            samples.add(reading(step * 10), step, step);
        }
        assert_eq!((samples.history.len(), samples.history.front()), (180, Some(&[320, 10, 5, 0])));
        assert_eq!(samples.readings.len(), READINGS_MAX);
        samples.add(reading(5_030), 500, 501);
        assert_eq!(samples.history.iter().rev().take(2).collect::<Vec<_>>(), [&[501, 20, 10, 0], &[500, 20, 10, 0]]);
    }

    #[test]
    fn a_long_history_is_reported_in_pages() {
        let groups = (0..1_000).map(|number| (number.to_string().into(), GroupSamples::default()));
        let samples = Samples { step: 1_001, groups: groups.collect(), ..Samples::default() };
        assert_eq!([0, 840, 995].map(|after| samples.page_end(after, 20_000)), [840, 860, 1_000]);
    }
}
