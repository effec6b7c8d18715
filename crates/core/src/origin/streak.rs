//! [`FailureStreak`]: decides whether the loads that have failed in a row mean an outage, and for which keys.
//!
//! Failures are never cached, so one broken page of a site can cause most of the site's loads. A streak of fast errors
//! therefore counts as an outage only if it is long, and only for keys that share a prefix with the failed keys. If the
//! origin hangs, a short streak is enough and covers all keys, because each further load would tie up a permit and a
//! caller.

use std::time::Duration;

use tokio::time::Instant;

use crate::{Error, Key};

/// How long every load must fail before the origin is considered unavailable. A quick restart stays below this. A load
/// that takes this long to fail is slow.
pub(super) const OUTAGE_AFTER: Duration = Duration::from_secs(1);

/// How many distinct keys must fail to indicate an outage. With fewer, the keys themselves may be at fault, and
/// retrying them is cheap. As many slow failures show that the origin hangs.
pub(super) const OUTAGE_KEYS_MIN: usize = 3;

/// How many loads must fail promptly to indicate an outage. If only one load in ten succeeds, one run in a thousand is
/// this long. An origin that is busy enough to need protection gets as many within [`OUTAGE_AFTER`].
pub(super) const PROMPT_FAILURES_MIN: usize = 64;

/// How many prefixes describe the failed keys. That tells a few broken parts of an origin from the rest, and few
/// enough loads have to fail before the prefixes cover an origin that is down.
const PREFIXES_MAX: usize = 4;

/// The failures since the origin last answered.
pub(super) struct FailureStreak {
    began: Instant,
    /// The first distinct keys that failed. Only the first key of a batch counts, because it may be at fault.
    first_keys: Vec<Key>,
    failed_loads: usize,
    slow_requests: usize,
    /// Sorted. Each failed key starts with one of them.
    prefixes: Vec<Vec<u8>>,
}

impl FailureStreak {
    pub(super) const fn new(began: Instant) -> Self {
        Self { began, first_keys: Vec::new(), failed_loads: 0, slow_requests: 0, prefixes: Vec::new() }
    }

    /// Adds a request for `keys` that has failed. It has held its permit `since` then.
    pub(super) fn add(&mut self, keys: &[&Key], error: &Error, since: Instant, now: Instant) {
        if let Some(&key) = keys.first()
            && self.first_keys.len() < OUTAGE_KEYS_MIN
            && !self.first_keys.contains(key)
        {
            self.first_keys.push(key.clone().detached());
        }
        self.failed_loads += keys.len();
        self.slow_requests += usize::from(error.is_timeout() || now - since.max(self.began) >= OUTAGE_AFTER);
        keys.iter().for_each(|key| self.extend_to(key));
    }

    pub(super) fn is_outage(&self, now: Instant) -> bool {
        self.first_keys.len() == OUTAGE_KEYS_MIN
            && now - self.began >= OUTAGE_AFTER
            && (self.is_hanging() || self.failed_loads >= PROMPT_FAILURES_MIN)
    }

    /// Returns whether a load of `key` would probably fail too.
    pub(super) fn covers(&self, key: &Key) -> bool {
        self.is_hanging() || self.prefixes.iter().any(|prefix| key.as_bytes().starts_with(prefix))
    }

    const fn is_hanging(&self) -> bool {
        self.slow_requests >= OUTAGE_KEYS_MIN
    }

    /// Makes `key` a prefix. If that is one too many, the two that are most alike give way to what they have in common.
    fn extend_to(&mut self, key: &Key) {
        if self.covers(key) {
            return;
        }
        self.prefixes.push(key.as_bytes().to_vec());
        self.prefixes.sort_unstable();
        let shared_len = |pair: &[Vec<u8>]| pair[0].iter().zip(&pair[1]).take_while(|(a, b)| a == b).count();
        if self.prefixes.len() > PREFIXES_MAX
            && let Some((len, at)) = self.prefixes.windows(2).map(shared_len).zip(0..).max()
        {
            self.prefixes[at].truncate(len);
            self.prefixes.sort_unstable();
        }
        self.prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
    }
}
