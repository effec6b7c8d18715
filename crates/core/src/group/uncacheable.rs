//! [`UncacheableKeys`]: keys of which a write may still arrive at the origin (rule P3).
//!
//! A write whose outcome is unknown may be done now or a little later. Until it can't be any more, what is loaded of the key is
//! answered and not kept. Who takes over the key's slot is told of it.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use parking_lot::Mutex;

use crate::{Key, Moment, expiring_set::ExpiringSet};

/// The most such keys of a group. Beyond it nothing of the group is kept for as long: an origin that leaves so many writes without an
/// answer is in trouble.
const UNCACHEABLE_KEYS_MAX: usize = 16_384;

#[derive(Default)]
pub(super) struct UncacheableKeys {
    keys: Mutex<UncacheableState>,
    /// So that a load of a group without any needs no lock.
    has_any: AtomicBool,
}

#[derive(Default)]
struct UncacheableState {
    entries: ExpiringSet<Key, UNCACHEABLE_KEYS_MAX>,
    /// Until when nothing is kept.
    all_until: Moment,
}

impl UncacheableKeys {
    /// Nothing of a key is kept for so long. That is the same for all keys but those that came with their slots, which end sooner and have
    /// their place for as long as those before them.
    pub(super) fn add(&self, key: &Key, now: Moment, wait: Duration) {
        let (mut keys, until) = (self.keys.lock(), now + wait);
        // One that came with its slot must not end sooner than a write here had it.
        let is_covered = keys.entries.contains(key, until);
        if !is_covered && !keys.entries.insert(key, now, until) {
            keys.all_until = keys.all_until.max(until);
        }
        self.has_any.store(true, Ordering::Release);
    }

    /// Nothing of any key is kept for so long.
    pub(super) fn add_all(&self, now: Moment, wait: Duration) {
        let mut keys = self.keys.lock();
        keys.all_until = keys.all_until.max(now + wait);
        self.has_any.store(true, Ordering::Release);
    }

    /// Those of some keys of which nothing is kept, and for how long yet; and for how long that is so of all keys.
    pub(super) fn matching(&self, chosen: impl Fn(&Key) -> bool, now: Moment) -> (Vec<(Key, Duration)>, Duration) {
        if !self.has_any.load(Ordering::Acquire) {
            return (Vec::new(), Duration::ZERO);
        }
        let keys = self.keys.lock();
        let uncacheable = keys.entries.iter(now).filter(|(key, _)| chosen(key));
        (uncacheable.map(|(key, end)| (key.clone(), end.since(now))).collect(), keys.all_until.since(now))
    }

    /// Whether a key may be kept.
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
