//! The methods of [`Group`] with which the ports and the console go through its keys.

use std::time::Duration;

use super::Group;
use crate::{
    Error, Key, Moment, Value,
    group::scan::{ScanPage, ScanReach},
};

/// How many entries [`Group::sample_keys`] examines, which takes about a millisecond.
const SAMPLED_MAX: u32 = 8_192;

#[doc(hidden)]
impl Group {
    /// Counts the keys that a [scan](Self::scan_within) would return. Every owner examines all its entries for this.
    ///
    /// # Errors
    ///
    /// As for [`scan_within`](Self::scan_within). It also times out if a handoff does not end in time.
    pub async fn count_keys_with_prefix(&self, reach: ScanReach, prefix: &[u8]) -> Result<u64, Error> {
        self.0.paths.scanner.count_keys(reach, prefix, self.default_timeout()).await
    }

    /// Returns the next page of the keys that start with `prefix` and have a fresh value at their owner. Only keys
    /// within `reach` count. Start with cursor 0, and continue until a page's cursor is 0. Nothing is loaded, and
    /// the eviction order does not change.
    ///
    /// `count` is a hint: a page may have fewer keys, or a few hundred more. A key that is cached throughout the scan
    /// is returned, and more than once only if the owners change. A group with an origin may omit entries that are
    /// being handed off.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::OwnerUnreachable`](crate::ErrorKind::OwnerUnreachable) or
    ///   [`ErrorKind::TimedOut`](crate::ErrorKind::TimedOut) if an owner does not answer. `cursor` stays valid.
    /// - [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the peer transport is HTTP.
    pub async fn scan_within(
        &self,
        reach: ScanReach,
        cursor: u64,
        prefix: &[u8],
        count: usize,
    ) -> Result<ScanPage, Error> {
        self.0.paths.scanner.scan(reach, cursor, prefix, count, self.default_timeout()).await
    }

    /// Deals with what a flush would miss if it only deleted the keys of a scan. It cancels this node's fill tickets for
    /// the keys that match `filter`, and returns those keys that this node has cached as "not found".
    pub async fn cancel_fills(&self, filter: impl Fn(&[u8]) -> bool) -> Vec<Key> {
        let (cache, mut not_found, mut next) = (self.cache(), Vec::new(), Some(0));
        cache.close_tickets(|key| filter(key.as_bytes()));
        while let Some(position) = next {
            let visit = |key: &[u8]| not_found.extend(Key::copy_from(key).ok().filter(|_| filter(key)));
            next = cache.store().scan_not_found(position, cache.now(), visit);
            tokio::task::coop::consume_budget().await;
        }
        not_found
    }

    /// Returns the values that this node owns, in no order. A large store takes too long for a worker thread.
    pub fn owned_values(&self) -> impl Iterator<Item = Value> {
        let cache = self.cache();
        let mut next = Some(0);
        let steps = std::iter::from_fn(move || {
            let mut keys = Vec::new();
            (_, next) = cache.store().scan(next?, cache.now(), |_, key| keys.extend(Key::copy_from(key)));
            Some(keys)
        });
        steps.flatten().filter_map(move |key| cache.fresh_entry(&key)?.into_value())
    }

    /// Returns some of this node's keys with their remaining ttls, and how many keys each stands for. That is 1 unless the
    /// group is large.
    #[must_use]
    pub fn sample_keys(&self) -> (Vec<(Key, Option<Duration>)>, f64) {
        let (store, now) = (self.0.parts.cache.store(), self.0.parts.cache.now());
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
}
