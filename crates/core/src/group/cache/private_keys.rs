//! [`PrivateKeys`]: the keys whose callers recently could not share a value (G8).
//!
//! The next callers of such a key start solo flights at once, instead of first waiting for a shared flight. Varnish
//! calls this hit-for-miss. The set only saves time: a private value is never shared, even if its key is not listed.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use parking_lot::Mutex;

use crate::{Key, Moment, types::ExpiringSet};

/// The most keys per group. Only keys with concurrent callers are noted, and they take at most 4 MiB.
const PRIVATE_KEYS_MAX: usize = 4_096;

/// How long a key is noted after its last private value, as in Varnish. A value that may be shared ends that at once.
const PRIVATE_KEY_TTL: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(in crate::group) struct PrivateKeys {
    keys: Mutex<ExpiringSet<Key, PRIVATE_KEYS_MAX>>,
    /// Lets misses skip the lock while the set is empty.
    has_any: AtomicBool,
}

impl PrivateKeys {
    #[inline]
    pub(super) fn contains(&self, key: &Key, now: impl FnOnce() -> Moment) -> bool {
        self.has_any.load(Ordering::Relaxed) && self.look_up(key, now())
    }

    #[cold]
    fn look_up(&self, key: &Key, now: Moment) -> bool {
        let mut keys = self.keys.lock();
        self.has_any.store(keys.expire(now), Ordering::Relaxed);
        keys.contains(key, now)
    }

    /// Notes whether the latest value of `key` was private.
    #[cold]
    pub(in crate::group) fn note(&self, key: &[u8], is_private: bool, now: Moment) {
        let (Ok(key), mut keys) = (Key::copy_from(key), self.keys.lock()) else { return };
        if is_private || keys.contains(&key, now) {
            keys.insert(&key, now, if is_private { now + PRIVATE_KEY_TTL } else { now });
            self.has_any.store(true, Ordering::Relaxed);
        }
    }
}
