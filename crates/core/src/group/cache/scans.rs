//! Lets the ports and the console go through this node's entries, without counting as requests.

use std::time::Duration;

use super::LocalCache;
use crate::{Key, Moment, Value, store::Hit};

/// How many entries [`LocalCache::sample_keys`] examines, which takes about a millisecond.
const SAMPLED_MAX: u32 = 8_192;

impl LocalCache {
    /// Deals with what a flush would miss if it only deleted the keys of a scan. It cancels this node's fill tickets
    /// for the keys that match `filter`, and returns those keys that this node has cached as "not found".
    pub async fn cancel_fills(&self, filter: impl Fn(&[u8]) -> bool) -> Vec<Key> {
        let (mut not_found, mut next) = (Vec::new(), Some(0));
        self.close_tickets(|key| filter(key.as_bytes()));
        while let Some(position) = next {
            let visit = |key: &[u8]| not_found.extend(Key::copy_from(key).ok().filter(|_| filter(key)));
            next = self.store().scan_not_found(position, self.now(), visit);
            tokio::task::coop::consume_budget().await;
        }
        not_found
    }

    /// Returns the values that this node owns, in no order. A large store takes too long for a worker thread.
    pub fn owned_values(&self) -> impl Iterator<Item = Value> {
        let mut next = Some(0);
        let steps = std::iter::from_fn(move || {
            let mut keys = Vec::new();
            (_, next) = self.store().scan(next?, self.now(), |_, key| keys.extend(Key::copy_from(key)));
            Some(keys)
        });
        steps.flatten().filter_map(move |key| self.fresh_entry(&key)?.into_value())
    }

    /// Returns some of this node's keys with their remaining ttls, and how many keys each stands for. That is 1 unless
    /// the group is large.
    #[must_use]
    pub fn sample_keys(&self) -> (Vec<(Key, Option<Duration>)>, f64) {
        let (store, now) = (self.store(), self.now());
        let (mut keys, mut next, mut examined) = (Vec::new(), Some(0), 0);
        while let Some(position) = next.filter(|_| examined < SAMPLED_MAX) {
            let (count, end) = store.scan(position, now, |_, key| keys.extend(Key::copy_from(key)));
            (next, examined) = (end, examined + count);
        }
        let with_ttl = |key: Key| {
            let expiry = store.peek(key.as_bytes(), now)?.meta().fresh_until;
            Some((key, (expiry != Moment::NEVER).then(|| expiry.since(now))))
        };
        let weight = next.map_or(1.0, |_| store.stats().items() as f64 / f64::from(examined));
        (keys.into_iter().filter_map(with_ttl).collect(), weight)
    }

    /// Returns this node's entry for `key`, even one that it may not serve. Unlike a get, this counts nothing, loads
    /// nothing and leaves the eviction order as it is.
    #[must_use]
    pub fn inspect(&self, key: &[u8]) -> Option<Hit> {
        self.store().peek(key, self.now())
    }
}
