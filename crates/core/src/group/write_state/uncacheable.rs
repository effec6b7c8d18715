//! [`UncacheableKeys`]: keys that must not be cached because an indeterminate write may still reach the origin (P3).
//!
//! Until such a write can no longer take effect, loads of its key are served but not cached. This state moves with the
//! slot to a new owner.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use parking_lot::Mutex;

use crate::{Key, Moment, types::ExpiringSet};

/// The maximum number of uncacheable keys per group. Beyond this the origin is clearly failing, and the whole group
/// becomes uncacheable for the same period.
const UNCACHEABLE_KEYS_MAX: usize = 16_384;

#[derive(Default)]
pub(super) struct UncacheableKeys {
    keys: Mutex<UncacheableState>,
    /// Lets loads skip the lock when the set is empty.
    has_any: AtomicBool,
}

#[derive(Default)]
struct UncacheableState {
    entries: ExpiringSet<Key, UNCACHEABLE_KEYS_MAX>,
    /// No key of the group is cached before this time.
    all_until: Moment,
}

impl UncacheableKeys {
    /// Keeps `key` out of the cache for `wait`. A key reported by a previous owner has a shorter wait than the others.
    /// It still takes up space in the set until the keys added before it expire.
    pub(super) fn add(&self, key: &Key, now: Moment, wait: Duration) {
        let (mut keys, until) = (self.keys.lock(), now + wait);
        // An inherited entry must not shorten the period set by a local write.
        let is_covered = keys.entries.contains(key, until);
        if !is_covered && !keys.entries.insert(key, now, until) {
            keys.all_until = keys.all_until.max(until);
        }
        self.has_any.store(true, Ordering::Release);
    }

    /// Makes every key uncacheable for `wait`.
    pub(super) fn add_all(&self, now: Moment, wait: Duration) {
        let mut keys = self.keys.lock();
        keys.all_until = keys.all_until.max(now + wait);
        self.has_any.store(true, Ordering::Release);
    }

    /// Returns the uncacheable keys selected by `chosen` with their remaining times, and the remaining time for the
    /// whole group.
    pub(super) fn matching(&self, chosen: impl Fn(&Key) -> bool, now: Moment) -> (Vec<(Key, Duration)>, Duration) {
        if !self.has_any.load(Ordering::Acquire) {
            return (Vec::new(), Duration::ZERO);
        }
        let keys = self.keys.lock();
        let uncacheable = keys.entries.iter(now).filter(|(key, _)| chosen(key));
        (uncacheable.map(|(key, end)| (key.clone(), end.since(now))).collect(), keys.all_until.since(now))
    }

    pub(super) fn is_cacheable(&self, key: &Key, now: impl FnOnce() -> Moment) -> bool {
        if !self.has_any.load(Ordering::Acquire) {
            return true;
        }
        let now = now();
        let mut keys = self.keys.lock();
        let (has_keys, has_all) = (keys.entries.expire(now), now < keys.all_until);
        self.has_any.store(has_keys || has_all, Ordering::Release);
        !has_all && !keys.entries.contains(key, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::default() + Duration::from_millis(ms)
    }

    fn key(number: usize) -> Key {
        Key::new(number.to_string()).unwrap()
    }

    #[test]
    fn key_is_uncacheable_until_its_period_ends() {
        let uncacheable = UncacheableKeys::default();
        uncacheable.add(&key(1), at(0), Duration::from_millis(100));
        assert!(!uncacheable.is_cacheable(&key(1), || at(99)) && uncacheable.is_cacheable(&key(2), || at(99)));
        assert!(uncacheable.is_cacheable(&key(1), || at(100)));
        assert!(!uncacheable.has_any.load(Ordering::Relaxed));
    }

    #[test]
    fn inherited_key_keeps_its_expiry_and_never_shortens_a_local_one() {
        let (uncacheable, short) = (UncacheableKeys::default(), Duration::from_millis(40));
        uncacheable.add(&key(1), at(0), Duration::from_millis(100));
        for number in [1, 2] {
            uncacheable.add(&key(number), at(10), short);
        }
        assert!(!uncacheable.is_cacheable(&key(1), || at(99)));
        assert!(!uncacheable.is_cacheable(&key(2), || at(49)) && uncacheable.is_cacheable(&key(2), || at(50)));
        let remaining_at = |now| uncacheable.matching(|chosen| *chosen == key(1), at(now));
        assert_eq!(remaining_at(70), (vec![(key(1), Duration::from_millis(30))], Duration::ZERO));
        uncacheable.add_all(at(70), short);
        assert_eq!(remaining_at(100), (Vec::new(), Duration::from_millis(10)));
        assert!(!uncacheable.is_cacheable(&key(3), || at(109)) && uncacheable.is_cacheable(&key(3), || at(110)));
    }

    #[test]
    fn overflow_makes_all_keys_uncacheable() {
        let uncacheable = UncacheableKeys::default();
        for number in 0..=UNCACHEABLE_KEYS_MAX {
            uncacheable.add(&key(number), at(0), Duration::from_millis(100));
        }
        assert!(!uncacheable.is_cacheable(&Key::new("another").unwrap(), || at(99)));
        assert!(uncacheable.is_cacheable(&Key::new("another").unwrap(), || at(100)));
        assert!(!uncacheable.has_any.load(Ordering::Relaxed));
    }
}
