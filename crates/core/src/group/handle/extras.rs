//! What the Redis port needs of a [`Group`] beyond its public methods.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::Group;
use crate::{Error, Key, Moment, message::EditCall};

/// How many entries [`sample_keys`] examines, which takes about a millisecond.
const SAMPLED_MAX: u32 = 8_192;

/// Returns whether another node owns `key`.
#[must_use]
pub fn is_remote(group: &Group, key: &[u8]) -> bool {
    group.0.paths.edits.is_remote(key)
}

/// Has another node that owns `key` run steps whose scope is [`Read`](crate::internal::EditScope::Read), so that only
/// their results travel. After `None`, the caller has to get the value, which also waits for a failover.
pub async fn read_at_owner(group: &Group, key: Key, editor: &'static str, steps: Bytes) -> Option<Bytes> {
    let deadline = Instant::now() + group.default_timeout() / 2;
    let call = EditCall { group: group.name().clone(), key, editor: editor.into(), steps, deadline };
    group.0.paths.edits.read_at_owner(call).await
}

/// Like [`Group::count_keys`], for the keys that begin with `prefix`.
///
/// # Errors
///
/// As for [`Group::count_keys`].
pub async fn count_keys_with_prefix(group: &Group, prefix: &[u8], timeout: Duration) -> Result<u64, Error> {
    group.0.paths.scanner.count_keys(prefix, timeout).await
}

/// Returns some of this node's keys with their remaining ttls, and how many keys each stands for. That is 1 unless the
/// group is large.
#[must_use]
pub fn sample_keys(group: &Group) -> (Vec<(Key, Option<Duration>)>, f64) {
    let (store, now) = (group.0.parts.cache.store(), group.0.parts.cache.now());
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
