//! [`FlushedPuts`]: keeps the ttl and the tags of a write-behind put until its key has been read back from the origin.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;

use crate::{Key, Moment, Value, Version};

/// How many flushed puts may wait for a load that succeeds. They take a few MiB.
const OVERDUE_PUTS_MAX: usize = 16_384;

#[derive(Default)]
pub(in crate::group) struct FlushedPuts(Mutex<HashMap<Key, FlushedPut>>);

struct FlushedPut {
    /// Has the put's tags and media type, and what remained of its ttl as its expiry.
    metadata: Value,
    version: Version,
    flushed_at: Moment,
    /// Set once its own read has failed. The key's next load then takes it.
    is_overdue: bool,
}

impl FlushedPuts {
    pub(in crate::group) fn remember(&self, key: Key, version: Version, metadata: Value, now: Moment) {
        self.0.lock().insert(key, FlushedPut { metadata, version, flushed_at: now, is_overdue: false });
    }

    pub(in crate::group) fn contains(&self, key: &Key) -> bool {
        self.0.lock().contains_key(key)
    }

    /// Returns the metadata that a load of `key` inherits, and what is left of the put's ttl.
    pub(in crate::group) fn inherit(&self, key: &Key, now: Moment) -> Option<(Value, Option<Duration>)> {
        let mut puts = self.0.lock();
        let put = puts.get(key)?;
        let metadata = put.metadata.clone();
        let ttl_left = metadata.expiry().map(|left| left.saturating_sub(now.since(put.flushed_at)));
        if put.is_overdue {
            puts.remove(key);
        }
        Some((metadata, ttl_left))
    }

    /// Keeps a put that could not be read back for the key's next load, if there is room.
    pub(in crate::group) fn postpone(&self, key: &Key, version: Version) {
        let mut puts = self.0.lock();
        let has_room = puts.len() <= OVERDUE_PUTS_MAX;
        match puts.get_mut(key).filter(|put| put.version <= version) {
            Some(put) if has_room => put.is_overdue = true,
            Some(_) => drop(puts.remove(key)),
            None => {}
        }
    }

    /// Forgets the put of `key`, unless it is newer than `version`.
    pub(in crate::group) fn forget(&self, key: &Key, version: Version) {
        let mut puts = self.0.lock();
        if puts.get(key).is_some_and(|put| put.version <= version) {
            puts.remove(key);
        }
    }
}
