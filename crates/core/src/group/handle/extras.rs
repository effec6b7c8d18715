//! What the ports and the caching layer need of a [`Group`] beyond its public methods.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all, join3};
use tokio::time::Instant;

use super::Group;
use crate::{
    Error, Key, Moment, Value,
    cluster::KeyRoute,
    group::{
        MARKS_AT_ONCE_MAX,
        invalidation::{BacklogStats, check_invalidated_keys},
        scan::{ScanPage, ScanReach},
    },
    placement::Slot,
    store::ItemTree,
    trace::{AttributeValue, OpenSpan, SpanHandle, SpanKind, TraceHeaders},
    types::HybridTime,
};

/// How many entries [`sample_keys`] examines, which takes about a millisecond.
const SAMPLED_MAX: u32 = 8_192;

/// Returns the slot of `key`, which depends on how the group is sharded.
#[must_use]
pub fn slot_in(group: &Group, key: &[u8]) -> Slot {
    Slot::of(group.peer_name(), key)
}

/// Returns whether another node owns `key`.
#[must_use]
pub fn is_remote(group: &Group, key: &[u8]) -> bool {
    group.0.paths.edits.is_remote(key)
}

/// Returns whether a write of `key` would be sent to another node.
#[must_use]
pub fn is_forwarded(group: &Group, key: &[u8]) -> bool {
    !group.0.parts.cluster.peek_view().is_mine(Slot::of(group.peer_name(), key), key)
}

/// Returns a value with these bytes that shares the metadata of `model`, which saves two allocations.
#[must_use]
pub fn value_like(model: &Value, bytes: Bytes) -> Value {
    model.with_bytes(bytes)
}

/// Like [`value_like`], for a large collection.
#[must_use]
pub fn tree_like(model: &Value, tree: ItemTree) -> Value {
    model.with_tree(tree)
}

/// Returns the tree of a value that has one. Reading its bytes instead would encode the whole collection.
#[inline]
#[must_use]
pub fn tree_of(value: &Value) -> Option<&ItemTree> {
    value.tree()
}

/// Counts a read that shares the get of another.
pub fn count_read(group: &Group, key: &[u8], is_hit: bool) {
    group.0.parts.counters.count_read(key, is_hit);
}

/// Returns how many writes this node has answered as their owner, without failures. Each Redis command counts once for
/// each of its keys.
#[must_use]
pub fn client_writes(group: &Group) -> u64 {
    group.0.parts.counters.writes.sum()
}

/// Returns whether the group has `when_full = "reject"`.
#[must_use]
pub fn rejects_when_full(group: &Group) -> bool {
    group.0.parts.cache.config().rejects_when_full
}

/// Returns whether the group has `sharded = false`.
#[must_use]
pub fn is_unsharded(group: &Group) -> bool {
    group.0.parts.cache.is_unsharded()
}

/// Returns whether one edit can cover any keys of the group: it is unsharded, or has no origin and its node no peers.
#[must_use]
pub fn has_one_owner(group: &Group) -> bool {
    group.0.parts.cache.has_one_owner()
}

/// Checks that no member disagrees about how the group is sharded.
///
/// # Errors
///
/// With the error that the group's requests get.
pub fn check_sharding(group: &Group) -> Result<(), Error> {
    group.0.parts.cache.check_sharding()
}

/// Like [`Group::count_keys`], for the keys that begin with `prefix`.
///
/// # Errors
///
/// As for [`Group::count_keys`].
pub async fn count_keys_with_prefix(group: &Group, reach: ScanReach, prefix: &[u8]) -> Result<u64, Error> {
    group.0.paths.scanner.count_keys(reach, prefix, group.default_timeout()).await
}

/// Like [`Group::scan`], for the keys within `reach`.
///
/// # Errors
///
/// As for [`Group::scan`].
pub async fn scan_within(
    group: &Group,
    reach: ScanReach,
    cursor: u64,
    prefix: &[u8],
    count: usize,
) -> Result<ScanPage, Error> {
    group.0.paths.scanner.scan(reach, cursor, prefix, count, group.default_timeout()).await
}

/// Returns the values that this node owns, in no order. A large store takes too long for a worker thread.
pub fn owned_values(group: &Group) -> impl Iterator<Item = Value> {
    let cache = group.cache();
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

/// Describes the invalidations that this node has not delivered yet.
#[must_use]
pub fn invalidation_backlog(group: &Group) -> BacklogStats {
    group.invalidation_courier().stats()
}

/// Waits until the group's pending invalidations are delivered, or until `deadline`. Returns how many are left.
pub async fn finish_invalidations(group: &Group, deadline: Instant) -> usize {
    group.invalidation_courier().wait_until_delivered(deadline).await
}

/// Declares that the group's values can be made again although it has no origin, so that their loss is no error.
pub fn mark_reproducible(group: &Group) {
    group.0.parts.cache.mark_reproducible();
}

/// Returns whether a caching layer or the proxy keeps its pages in the group, on this node.
#[must_use]
pub fn holds_pages(group: &Group) -> bool {
    group.is_reproducible() && !group.has_origin()
}

/// Invalidates keys, any number of tags and, with `all`, the whole group. If a key is malformed or there are too many,
/// nothing is invalidated.
pub async fn invalidate_selection(
    group: &Group,
    keys: &[impl AsRef<[u8]>],
    tags: &[impl AsRef<[u8]>],
    all: bool,
    timeout: Duration,
) -> Result<(), Error> {
    check_invalidated_keys(keys)?;
    // The parts run together, so that one that fails or waits does not keep the others from being accepted.
    let whole_group = async { if all { group.invalidate_all(timeout).await } else { Ok(()) } };
    let tags = join_all(tags.chunks(MARKS_AT_ONCE_MAX).map(|tags| group.invalidate_tags(tags, timeout)));
    let (whole_group, tags, keys) = join3(whole_group, tags, group.invalidate_many(keys, timeout)).await;
    keys.and(whole_group).and(tags.into_iter().collect())
}

/// Reads this node's hybrid clock. An invalidation that starts later picks a later mark (T1).
#[must_use]
pub fn clock_reading(group: &Group) -> u64 {
    group.0.parts.cluster.next_version().reading().to_bits()
}

/// Returns whether the group or a tag of `value` was invalidated at or after a [`clock_reading`] of any member.
#[must_use]
pub fn is_invalidated_since(group: &Group, value: &Value, reading: u64) -> bool {
    group.0.parts.cache.store().is_invalidated(Some(value), HybridTime::from_bits(reading))
}

/// Waits until the owner of `key` has answered a get, which counts as none of the group's.
///
/// # Errors
///
/// As for [`Group::get`].
pub async fn probe_owner(group: &Group, key: &[u8], timeout: Duration) -> Result<(), Error> {
    let get = || group.0.paths.reads.fetch_with_reroute(key, None, Instant::now() + timeout);
    Box::pin(group.0.parts.cluster.runtime().run(get)).await.map(drop)
}

/// Pings the owner of `key`, and returns whether its bytes kept arriving until `deadline` but the pong did not.
pub async fn is_link_congested(group: &Group, key: &[u8], deadline: Instant) -> bool {
    let parts = &group.0.parts;
    let slot = Slot::of(parts.cache.peer_name(), key);
    let KeyRoute::Remote(owner) = parts.admission.locate_owner(slot, key) else { return false };
    let is_alive = parts.cluster.runtime().run(|| owner.probe(deadline)).await;
    is_alive && Instant::now() >= deadline
}

/// Keeps `work` within the running task's span or trace when another task runs it.
#[must_use]
pub fn in_current_trace<T: Send + 'static>(work: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    match (SpanHandle::current(), TraceHeaders::current()) {
        (Some(span), _) => span.around(work),
        (None, Some(trace)) => Box::pin(trace.scope(work)),
        (None, None) => work,
    }
}

/// The span of a request that is no operation of a group, although it causes some.
pub struct RequestSpan(OpenSpan);

impl RequestSpan {
    /// Starts the span of a client's request, if that is traced.
    #[must_use]
    pub fn serving(group: &Group, name: &'static str) -> Option<Self> {
        group.0.parts.spans.start(name, None).map(Self)
    }

    /// Starts the span of a call to another server, if the task has a span.
    #[must_use]
    pub fn calling(name: &'static str) -> Option<Self> {
        OpenSpan::child_of_current(name, SpanKind::Client).map(Self)
    }

    /// Adds an attribute.
    pub fn set(&self, name: &'static str, value: impl Into<AttributeValue>) {
        self.0.set(name, value);
    }

    /// Adds the key, if the configuration allows it.
    pub fn set_key(&self, key: &[u8]) {
        self.0.set_key(key);
    }

    /// Runs `work` within the span.
    pub fn around<'a, T: 'a>(&self, work: BoxFuture<'a, T>) -> BoxFuture<'a, T> {
        self.0.around(work)
    }

    /// Ends the span, as a failure if there is a kind of one.
    pub fn end(self, failure: Option<&'static str>) {
        failure.map_or_else(|| self.0.end(), |kind| self.0.fail(kind, &kind));
    }
}
