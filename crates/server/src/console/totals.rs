//! [`GroupTotals`] adds up the rates, sizes and latencies of groups and Redis ports.

use std::collections::HashMap;

use larder_core::stats::BOUNDS_SECONDS;
use serde_json::{Value, json};

use super::{
    report::{GroupReport, RedisReport},
    samples::BUCKETS,
};

/// The sums over some groups or members.
#[derive(Default)]
pub(super) struct GroupTotals<'a> {
    /// Gets, hits and origin loads per second.
    rates: [f64; 3],
    write_rate: f64,
    eviction_rate: f64,
    /// Failed gets per second, which are among the gets.
    get_error_rate: f64,
    /// Other failed requests per second, which are in no other rate.
    other_error_rate: f64,
    /// Items, bytes, capacity and the bytes that compression saves.
    sizes: [u64; 4],
    /// For each unsharded group, how many members have been added.
    holders: HashMap<&'a str, usize>,
    /// The buckets of hits, misses, origin loads and Redis commands.
    pub(super) latency: [[u64; BUCKETS]; 4],
}

impl<'a> GroupTotals<'a> {
    pub(super) fn of(groups: impl Iterator<Item = &'a GroupReport>) -> Self {
        let mut totals = Self::default();
        groups.for_each(|group| totals.add_group(group));
        totals
    }

    pub(super) fn add_group(&mut self, group: &'a GroupReport) {
        self.rates.iter_mut().zip(group.rates).for_each(|(sum, rate)| *sum += rate);
        self.write_rate += group.write_rate;
        self.eviction_rate += group.eviction_rate;
        self.get_error_rate += group.error_rate;
        self.other_error_rate += group.write_error_rate;
        let mut capacity = group.capacity;
        if let Some(holders) = group.holders {
            let added = self.holders.entry(&group.name).or_default();
            *added += 1;
            if *added > holders {
                capacity = 0;
            }
        }
        add(&mut self.sizes, &[group.items, group.bytes, capacity, group.saved_bytes]);
        self.latency.iter_mut().zip(&group.latency).for_each(|(sums, counts)| add(sums, counts));
    }

    pub(super) fn add_redis_latency(&mut self, redis: &RedisReport) {
        add(&mut self.latency[3], &redis.latency);
    }

    /// Adds the error replies that the node's `groups` have not counted, such as those to wrong passwords.
    pub(super) fn add_redis_errors(&mut self, redis: &RedisReport, groups: &[GroupReport]) {
        let databases = groups.iter().filter(|group| group.serves_redis);
        let counted: f64 = databases.map(|group| group.error_rate + group.write_error_rate).sum();
        self.other_error_rate += (redis.error_rate - counted).max(0.0);
    }

    pub(super) fn requests_per_second(&self) -> f64 {
        self.rates[0] + self.write_rate + self.other_error_rate
    }

    pub(super) fn capacity(&self) -> u64 {
        self.sizes[2]
    }

    pub(super) fn to_json(&self) -> Value {
        let [gets, hits, loads] = self.rates;
        let [items, bytes, capacity, saved_bytes] = self.sizes;
        let errors = self.get_error_rate + self.other_error_rate;
        // A get that is rejected early fails without being counted among the gets.
        let requests = self.requests_per_second().max(errors);
        let [mut latency, misses, _, commands] = self.latency;
        add(&mut latency, &misses);
        add(&mut latency, &commands);
        json!({
            "gets_per_second": rounded(gets),
            "hit_ratio": (gets > 0.0).then(|| rounded((hits / gets).min(1.0))),
            "loads_per_second": rounded(loads),
            "writes_per_second": rounded(self.write_rate),
            "evictions_per_second": rounded(self.eviction_rate),
            "errors_per_second": rounded(errors),
            "error_ratio": (requests > 0.0).then(|| rounded(errors / requests)),
            "p99_seconds": quantile(&latency, 0.99),
            "items": items,
            "bytes": bytes,
            "capacity_bytes": capacity,
            "saved_bytes": saved_bytes,
        })
    }
}

/// Adds up the members' Redis ports. Returns null if there is none.
pub(super) fn redis_json(ports: &[&RedisReport]) -> Value {
    if ports.is_empty() {
        return Value::Null;
    }
    let mut latency = [0; BUCKETS];
    ports.iter().for_each(|port| add(&mut latency, &port.latency));
    json!({
        "commands_per_second": rounded(ports.iter().map(|port| port.command_rate).sum()),
        "errors_per_second": rounded(ports.iter().map(|port| port.error_rate).sum()),
        "connections": ports.iter().map(|port| port.connections).fold(0, u64::saturating_add),
        "wrong_passwords": ports.iter().map(|port| port.wrong_passwords).fold(0, u64::saturating_add),
        "latency": latency_json(&latency),
    })
}

pub(super) fn latency_json(counts: &[u64; BUCKETS]) -> Value {
    json!({ "counts": counts, "p50_seconds": quantile(counts, 0.5), "p99_seconds": quantile(counts, 0.99) })
}

fn add(sums: &mut [u64], counts: &[u64]) {
    sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum = sum.saturating_add(*count));
}

pub(super) fn rounded(number: f64) -> f64 {
    (number * 1e4).round() / 1e4
}

/// Estimates a quantile in seconds by interpolation within its bucket, as Prometheus does.
fn quantile(counts: &[u64; BUCKETS], part: f64) -> Option<f64> {
    let mut rank = part * counts.iter().map(|count| *count as f64).sum::<f64>();
    let mut lower = 0.0;
    for (count, upper) in counts.iter().map(|count| *count as f64).zip(BOUNDS_SECONDS) {
        if count > 0.0 && rank <= count {
            return Some(lower + (upper - lower) * rank / count);
        }
        (rank, lower) = (rank - count, upper);
    }
    (counts[BUCKETS - 1] > 0).then_some(lower)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_interpolated_within_their_bucket() {
        let mut counts = [0; BUCKETS];
        assert_eq!(quantile(&counts, 0.99), None);
        // 90 up to 10 µs, and 10 between 0.5 ms and 1 ms.
        (counts[0], counts[6]) = (90, 10);
        assert!((quantile(&counts, 0.99).unwrap() - 0.000_95).abs() < 1e-9);
        counts[BUCKETS - 1] = 100;
        assert_eq!(quantile(&counts, 0.99), Some(10.0));
    }
}
