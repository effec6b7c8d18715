//! [`LocalCache`]: the entries that a group has on this node, and the fetches that may add to them.
//!
//! All parts of a group share it. It does not know which node may serve a key, and calls no peer or origin.

mod batched_gets;
mod flushed_puts;
mod following;
mod jitter;
mod joint_commits;
mod private_keys;
mod retention;
mod scans;
mod settings;
pub(crate) mod sharding;
mod tickets;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::Guard;
use tokio::time::Instant;

pub(super) use self::flushed_puts::FlushedPuts;
pub(crate) use self::sharding::{KeyLayout, plain_name_of};
use self::{
    batched_gets::BatchedGets, following::FollowLease, jitter::Jitter, joint_commits::JointCommits,
    private_keys::PrivateKeys, settings::LiveConfig, sharding::Sharding, tickets::TicketTable,
};
pub(super) use self::{
    batched_gets::KeyReservation,
    following::FOLLOW_LEASE,
    retention::must_revalidate,
    tickets::{Issue, OpenTicket},
};
use super::{
    answer::{Answer, FetchedValue},
    config::{Consistency, GroupConfig},
    events::EventSource,
    fetch::FlightResult,
    host::GroupHost,
};
use crate::{
    Error, Key, Loader, Moment, Value, Version, View,
    cluster::Cluster,
    flight::Flights,
    message::{PeerEntry, PeerGet, PeerMeta, ReceiverRole},
    ownership::PurgeExemptions,
    placement::{Slot, SlotSet},
    stats::{GroupStats, LoadErrorKind, Source},
    store::{EvictionRank, Hit, ImpliedTags, MemoryStore, Provenance, StoreConfig, Tier},
    support::{Rule, is_enabled, spawn_blocking},
    types::HybridTime,
};

/// A group's settings, store, flights and fill tickets on this node.
pub struct LocalCache {
    cluster: Arc<Cluster>,
    name: Arc<str>,
    sharding: Sharding,
    joint_commits: JointCommits,
    is_strong: bool,
    has_origin: bool,
    /// Whether a lost value can be made again, by the origin or by the handler behind a caching layer.
    is_reproducible: AtomicBool,
    writes_behind: bool,
    follow_lease: FollowLease,
    settings: LiveConfig,
    store: MemoryStore,
    /// Flights to the origin, shared by all callers that miss the same key on this node.
    loads: Flights<FlightResult>,
    /// Flights to peers. Callers can join only until the request is sent (G2).
    remote_gets: Flights<FlightResult>,
    batched_gets: BatchedGets,
    private_keys: PrivateKeys,
    /// Loads in place of values that this node can't decode, by their versions (G7).
    substitutes: Flights<Result<FetchedValue, Error>>,
    /// The open fill tickets of the keys that this node owns. A group with an origin has none.
    tickets: TicketTable,
    stats: GroupStats,
    events: EventSource,
    jitter: Jitter,
}

impl LocalCache {
    pub(super) fn new(
        host: &GroupHost,
        name: Arc<str>,
        config: GroupConfig,
        loader: Option<&dyn Loader>,
        writes_behind: bool,
        (hash_seed, jitter_seed): (u64, u64),
    ) -> Self {
        let (capacity_bytes, policy) = (config.store_capacity(), config.policy);
        let store = MemoryStore::new(StoreConfig { capacity_bytes, policy, shards: None, hash_seed });
        // Without evictions, the hit ratio does not depend on the capacity.
        let mut store = if config.rejects_when_full { store.evicting_last(true) } else { store.simulating() };
        let key_tags = loader.and_then(Loader::key_tags);
        store = store.with_implied_tags(key_tags.map_or(ImpliedTags::AllIfNotFound, ImpliedTags::OfKey));
        let has_origin = loader.is_some();
        if has_origin {
            store.remember_expired();
        }
        // Copies and rejections promise room for another node's values, and this node's dictionary may not suit them.
        if config.compress && !config.keeps_copies && !config.rejects_when_full {
            store = store.compressing(if has_origin { Provenance::Loaded } else { Provenance::Put });
        }
        Self {
            cluster: host.cluster.clone(),
            sharding: Sharding::new(&name, &config),
            joint_commits: JointCommits::default(),
            name,
            is_strong: config.consistency == Consistency::Strong,
            has_origin,
            is_reproducible: AtomicBool::new(has_origin),
            writes_behind,
            follow_lease: FollowLease::new(loader.is_some_and(|loader| loader.query_feed().is_some())),
            settings: LiveConfig::new(config),
            store,
            loads: Flights::superseding_if(FlightResult::supersedes),
            remote_gets: Flights::new(),
            batched_gets: BatchedGets::default(),
            private_keys: PrivateKeys::default(),
            substitutes: Flights::new(),
            tickets: TicketTable::default(),
            stats: GroupStats::default(),
            events: EventSource::default(),
            jitter: Jitter::new(jitter_seed),
        }
    }

    #[inline]
    pub(super) fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Returns the group's name in messages to peers, from which the slots of its keys follow.
    #[inline]
    pub(crate) fn peer_name(&self) -> &Arc<str> {
        &self.sharding.peer_name
    }

    /// Returns whether the group has `sharded = false`.
    #[inline]
    pub fn is_unsharded(&self) -> bool {
        self.sharding.layout == KeyLayout::Unsharded
    }

    /// Returns whether one edit can cover any keys of the group: it is unsharded, or has no origin and its node no
    /// peers.
    #[inline]
    pub fn has_one_owner(&self) -> bool {
        self.is_unsharded() || !self.has_origin && !self.cluster.peek_view().has_peers()
    }

    #[inline]
    pub(super) fn joint_commits(&self) -> &JointCommits {
        &self.joint_commits
    }

    #[inline]
    pub(crate) fn is_strong(&self) -> bool {
        self.is_strong
    }

    #[inline]
    pub(super) fn has_origin(&self) -> bool {
        self.has_origin
    }

    /// Returns whether a lost value can be made again, so that its loss is no error.
    pub fn is_reproducible(&self) -> bool {
        self.is_reproducible.load(Ordering::Relaxed)
    }

    /// Declares that the group's values can be made again although it has no origin, so that their loss is no error.
    pub fn mark_reproducible(&self) {
        self.is_reproducible.store(true, Ordering::Relaxed);
    }

    /// Returns whether a caching layer or the proxy keeps its pages in the group, on this node.
    #[must_use]
    pub fn holds_pages(&self) -> bool {
        self.is_reproducible() && !self.has_origin()
    }

    /// Returns whether the group has `when_full = "reject"`.
    #[must_use]
    pub fn rejects_when_full(&self) -> bool {
        self.config().rejects_when_full
    }

    /// Returns whether puts and deletes are journaled first and flushed to the origin later.
    #[inline]
    pub fn writes_behind(&self) -> bool {
        self.writes_behind
    }

    pub(super) fn follow_lease(&self) -> &FollowLease {
        &self.follow_lease
    }

    /// Returns whether the group's query is not followed at present, so that its entries may only cover an outage (T8).
    #[inline]
    pub(super) fn is_bypassed(&self) -> bool {
        self.follows_query() && self.has_lease_ended()
    }

    #[inline]
    pub(super) fn follows_query(&self) -> bool {
        self.follow_lease.end() != Moment::NEVER
    }

    /// Keeps the reading of the clock out of the hits of other groups.
    #[inline(never)]
    fn has_lease_ended(&self) -> bool {
        self.now() >= self.follow_lease.end()
    }

    #[inline]
    pub(super) fn settings(&self) -> &LiveConfig {
        &self.settings
    }

    /// Do not hold the guard across an `await`.
    #[inline]
    pub(super) fn config(&self) -> Guard<Arc<GroupConfig>> {
        self.settings.get()
    }

    #[inline]
    pub(super) fn store(&self) -> &MemoryStore {
        &self.store
    }

    #[inline]
    pub(super) fn loads(&self) -> &Flights<FlightResult> {
        &self.loads
    }

    /// Returns the loads, of which a get that arrives now may share any that is open.
    #[inline]
    pub(super) fn loads_to_join(&self) -> &Flights<FlightResult> {
        if self.is_bypassed() {
            self.follow_lease.seal_if_due(self.now(), || self.loads.seal_all());
        }
        &self.loads
    }

    #[inline]
    pub(super) fn remote_gets(&self) -> &Flights<FlightResult> {
        &self.remote_gets
    }

    #[inline]
    pub(super) fn batched_gets(&self) -> &BatchedGets {
        &self.batched_gets
    }

    pub(super) fn private_keys(&self) -> &PrivateKeys {
        &self.private_keys
    }

    /// Returns whether a caller of `key` should start a solo flight, because its last value was private (G8).
    #[inline]
    pub(super) fn expects_private(&self, key: &Key) -> bool {
        self.private_keys.contains(key, || self.now())
    }

    #[inline]
    pub(super) fn substitutes(&self) -> &Flights<Result<FetchedValue, Error>> {
        &self.substitutes
    }

    #[inline]
    pub(super) fn tickets(&self) -> &TicketTable {
        &self.tickets
    }

    #[inline]
    pub(super) fn stats(&self) -> &GroupStats {
        &self.stats
    }

    #[inline]
    pub(super) fn events(&self) -> &EventSource {
        &self.events
    }

    #[inline]
    pub(super) fn now(&self) -> Moment {
        self.cluster.now()
    }

    /// Returns the slot of `key`, which depends on how the group is sharded.
    #[inline]
    pub fn slot_of(&self, key: &(impl AsRef<[u8]> + ?Sized)) -> Slot {
        Slot::of(self.peer_name(), key.as_ref())
    }

    /// Returns whether a write of `key` would be sent to another node.
    #[must_use]
    pub fn is_forwarded(&self, key: &[u8]) -> bool {
        !self.cluster.peek_view().is_mine(self.slot_of(key), key)
    }

    /// Hints that `keys` are about to be read or written, so that their misses of the CPU's cache overlap.
    pub fn prefetch(&self, keys: &[&[u8]]) {
        self.store().prefetch(keys);
    }

    pub(super) fn age_of(&self, load_start: HybridTime) -> Duration {
        Duration::from_millis(self.cluster.identity().time_ms().saturating_sub(load_start.wall_ms()))
    }

    /// Reads this node's hybrid clock. An invalidation that starts later picks a later mark (T1).
    #[must_use]
    pub fn clock_reading(&self) -> u64 {
        self.cluster.next_version().reading().to_bits()
    }

    /// Returns whether the group or a tag of `value` was invalidated at or after a `clock_reading` of any member.
    #[must_use]
    pub fn is_invalidated_since(&self, value: &Value, reading: u64) -> bool {
        self.store().is_invalidated(b"", Some(value), HybridTime::from_bits(reading))
    }

    /// Returns how often the invalidation of a tag has had to cover other tags too (T1).
    #[must_use]
    pub fn mark_overflows(&self) -> u64 {
        self.store.mark_overflows()
    }

    /// Returns the main-tier entry for `key`, if any.
    pub(super) fn peek_main(&self, key: &Key) -> Option<Hit> {
        let hit = self.store.peek(key.as_bytes(), self.now())?;
        (hit.meta().tier == Tier::Main).then_some(hit)
    }

    pub(super) fn fresh_entry(&self, key: &Key) -> Option<Hit> {
        self.peek_main(key).filter(|hit| self.now() < hit.meta().fresh_until)
    }

    /// Returns an entry as it travels to another node.
    pub(super) fn describe(&self, hit: &Hit, rank: Option<EvictionRank>, now: Moment) -> Option<PeerEntry> {
        let meta = hit.meta();
        // A node without a lease may have missed invalidations that the receiver has had and forgotten (T8).
        let fresh_until = if self.is_bypassed() { meta.fresh_until.min(now) } else { meta.fresh_until };
        let ttl_left = (fresh_until != Moment::NEVER).then(|| fresh_until.since(now));
        let (version, load_start) = (meta.version, meta.load_start);
        Some(PeerEntry {
            key: Key::copy_from(hit.key()).ok()?,
            value: hit.clone().into_value(),
            meta: PeerMeta { version, age: self.age_of(load_start), ttl_left, load_start },
            stale_for: now.since(fresh_until),
            rank,
        })
    }

    /// Returns the "not found" result of a group without an origin.
    pub(super) fn not_found_value(&self) -> FetchedValue {
        let load_start = self.cluster.next_version().reading();
        let (value, version, fresh_until) = (None, None, Moment::NEVER);
        FetchedValue {
            value,
            version,
            load_start,
            fresh_until,
            source: Source::Origin,
            stored: false,
            is_private: false,
            is_owner_hit: false,
        }
    }

    /// Returns the "not found" answer of a group without an origin.
    pub(super) fn not_found_answer(&self) -> Answer {
        Answer::not_found(self.cluster.next_version().reading())
    }

    #[inline]
    pub(super) fn peer_request(&self, key: &Key, asked_as: ReceiverRole, deadline: Instant) -> PeerGet {
        let value_len_max = self.settings.value_len_max();
        PeerGet { group: self.peer_name().clone(), key: key.clone(), role: asked_as, value_len_max, deadline }
    }

    pub(super) fn count_failure(&self, error: &Error) {
        self.stats.load_errors.of(LoadErrorKind::of(error.kind())).add(1);
    }

    pub(super) fn fail_flight(&self, error: Error) -> FlightResult {
        self.count_failure(&error);
        FlightResult::Failed(error.without_origin_backoff())
    }

    /// Stops the running fetches of keys in `slots` from caching their results or accepting more callers.
    pub(crate) fn detach(&self, slots: &SlotSet) {
        self.detach_where(|key| slots.contains(self.slot_of(key)));
    }

    /// Like [`detach`](Self::detach), for all keys.
    pub(crate) fn detach_all_flights(&self) {
        self.detach_where(|_| true);
    }

    pub(super) fn detach_where(&self, filter: impl Fn(&Key) -> bool + Copy) {
        self.loads.detach_all(filter);
        self.detach_others_than_loads(filter);
    }

    /// Like [`detach`](Self::detach), except that the running loads may still cache their values.
    pub(crate) fn seal(&self, slots: &SlotSet) {
        self.loads.seal_all();
        self.detach_others_than_loads(|key| slots.contains(self.slot_of(key)));
    }

    fn detach_others_than_loads(&self, filter: impl Fn(&Key) -> bool + Copy) {
        // A hot copy that is still in flight must not replace an entry that this node stores as the owner.
        self.batched_gets.detach_all();
        self.remote_gets.detach_all(filter);
        self.close_tickets(filter);
    }

    /// Returns the key's open ticket, if that is `id`.
    #[inline]
    pub(super) fn open_ticket(&self, key: &Key, id: Version) -> Option<OpenTicket> {
        if self.has_origin() { None } else { self.tickets.get(key, || self.now()).filter(|ticket| ticket.id == id) }
    }

    /// Closes the ticket of a key that was just written. Otherwise this race would undo the write (F2):
    ///
    /// 1. The holder reads the old row from its database.
    /// 2. A writer changes the row and invalidates the key. Nothing is cached, so nothing is removed.
    /// 3. The holder puts the old row.
    #[inline]
    pub(super) fn close_ticket(&self, key: &Key) {
        if !self.has_origin() && is_enabled(Rule::F2) {
            self.tickets.close(key);
        }
    }

    /// Closes the tickets of the keys that match `filter`, because they were invalidated or have a new owner (F2).
    pub(crate) fn close_tickets(&self, filter: impl Fn(&Key) -> bool) {
        if !self.has_origin() && is_enabled(Rule::F2Moved) {
            self.tickets.close_all(filter);
        }
    }

    /// Drops all cached entries.
    pub(crate) fn clear_store(&self) {
        self.store.clear();
    }

    /// Drops this node's entries, and keeps the running fetches from adding any. Returns whether that has succeeded.
    pub(super) async fn drop_all_entries(self: &Arc<Self>, reason: &str) -> bool {
        tracing::info!(group = %self.name, "dropping this node's entries, because {reason}");
        self.detach_all_flights();
        let cache = self.clone();
        spawn_blocking(move || cache.drop_slots(&Slot::all().collect())).await.is_ok()
    }

    /// Drops all cached entries in `slots`.
    pub(crate) fn drop_slots(&self, slots: &SlotSet) {
        if !slots.is_empty() {
            self.store.drop_slots(|slot| slots.contains(slot));
        }
    }

    /// Returns those of `slots` that `kept` does not exempt from a purge in this kind of group.
    pub(super) fn unexempted(&self, slots: &SlotSet, kept: &PurgeExemptions) -> SlotSet {
        let mut dropped = slots.clone();
        if self.is_strong() {
            dropped.remove_all(&kept.proven);
        }
        let may_be_stale = self.is_strong() && kept.is_overdue;
        if !self.has_origin() && !may_be_stale {
            dropped.remove_all(&kept.intact);
        }
        dropped
    }

    /// Drops the entries that other nodes own. Used when no handoff takes place.
    pub(crate) fn drop_unowned_entries(&self, view: &View) {
        // Entries do not record their position on the groupcache ring, so with that ring all are dropped.
        self.store.drop_slots(|slot| !view.has_slots() || !view.is_mine(slot, &[]));
    }
}
