//! [`Group`]: a named set of keys that share one origin and one configuration, distributed over all nodes.
//!
//! Each key hashes to a *slot*, and the current member list (the *view*) gives each slot one *owner*. The owner loads,
//! caches and writes the key. It may lease a short-lived *hot copy* of a popular key to a peer. Callers that miss the
//! same key share one fetch, called a *flight*. A *detached* flight keeps running, but no caller can join it and its
//! value is not cached. A *sealed* flight takes no new callers either, but may cache its value. A *strong* group is
//! linearizable, and fails a request rather than risk a stale value. Codes such as (G6) name rules in
//! `docs/internals/protocol.md`.
//!
//! To follow the code, read `load` in `load.rs`, `write_queued` in `owner_write.rs`, and the top of `admission/mod.rs`.
//!
//! # A get that misses
//!
//! 1. [`Group::get`] finds nothing in the local store, and joins or starts the key's flight (`get.rs`).
//! 2. If a peer owns the key, the flight sends it a request (`remote_get.rs`, received in `serve.rs`). If that peer is
//!    unreachable, the next member in line loads the key as a *stand-in*. Strong groups and groups without an origin
//!    fail instead.
//! 3. On the owner, the flight waits for *admission*: may this node answer for the slot? It then tries the store again,
//!    unflushed write-behind records, the slot's previous owner, and finally the origin (`load.rs`).
//! 4. A final check caches the value if the flight is still attached, and all waiters get the result.
//!
//! # A put
//!
//! 1. [`Group::put`] sends the write to the owner (`write.rs`). Deletes and invalidations take the same path.
//! 2. The owner waits for admission, detaches the key's flight and *guards* the key, so that no load starts until the
//!    write ends. Writes of one key run in order (`owner_write.rs`).
//! 3. It checks the write's condition. A write-through group then writes to the origin, and a write-behind group to
//!    its journal and to a *replica* in a peer's journal (`behind.rs`). Other groups write only to the cache.
//! 4. It revokes the key's hot copies, or waits until their leases expire (`revoke.rs`).
//! 5. A final check confirms that it still owns the key. It updates the store and acknowledges the write.
//!
//! A write that has nothing to wait for does steps 2 to 5 under one lock (`try_commit_unqueued`).
//!
//! # When the owner changes
//!
//! Both nodes detach the slot's flights. The new owner *claims* the slot from the previous owner, which stops serving
//! it and *releases* it together with its leases and guards (`inherited.rs`). Cached entries follow (`handoff.rs`).
//!
//! | Request | What happens |
//! |---|---|
//! | get that reaches the previous owner after the release | It is rerouted to the new owner. |
//! | get that is already loading there | Its waiters get the value, but it is not cached. |
//! | get that reaches the new owner before the release | It waits. If the release is late, it uses the origin, if any. |
//! | put that reaches the new owner before the release | It waits for the release, or until the claim times out. |
//! | put that has changed nothing yet | The previous owner rejects it, and the sender retries at the new owner. |
//! | put that was sent to the origin | It finishes, the new owner invalidates the key, and then it is acknowledged. |
//! | put that was sent to the journal | Its record is discarded, and the write is repeated on the new owner. |
//!
//! In the last two cases the new owner guards the key meanwhile. If it cannot be reached, the put fails with
//! [`ErrorKind::Indeterminate`]. Strong groups are stricter with gets: a node that cannot prove that it owns the key
//! fails them with [`ErrorKind::NoAuthority`].
//!
//! # Other files
//!
//! `marks.rs` invalidates tags and whole groups. `origin*.rs`, `circuit_breaker.rs` and `load_lock.rs` protect the
//! origin from overload. `demand.rs` and `leases.rs` choose and track hot copies. `fill/` lets callers
//! load the keys of a group without an origin. `nested.rs` lets a loader use the cache, and `unreadable.rs` replaces the
//! values of another release. `events.rs` reports loads and removals to subscribers. `hot_keys.rs`
//! and `curve.rs` tell operators which keys are popular and what more memory would gain. `traces.rs` has the spans.

mod admission;
mod answer;
mod batch_load;
mod behind;
mod circuit_breaker;
mod closing;
mod config;
mod curve;
mod demand;
mod events;
mod feed;
mod fill;
mod get;
mod handoff;
mod handoff_relay;
mod hot_keys;
mod idempotency;
mod inherited;
mod inspect;
mod jitter;
pub(crate) mod journal;
mod leases;
mod load;
mod load_lock;
mod marks;
mod nested;
mod no_origin;
mod origin;
mod origin_limiter;
mod origin_log;
mod origin_queue;
mod owner_write;
mod peek;
pub(crate) mod registry;
mod remote_get;
mod retention;
mod revoke;
mod serve;
mod settings;
#[cfg(test)]
mod tests;
mod tombstones;
mod traces;
mod uncacheable;
mod unreadable;
mod wait;
mod weak;
mod write;

use std::{
    any::Any,
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::Duration,
};

pub(crate) use self::marks::{MarkQuorum, marks_for_tags};
use self::{
    answer::FetchedValue, curve::CurveCounters, demand::HotKeySketch, events::EventSource, feed::state::FeedState,
    fill::Fills, hot_keys::HotKeyTracker, idempotency::IdempotencyCache, inherited::InheritedGuards, jitter::Jitter,
    leases::LeaseTable, load_lock::LoadLocks, marks::MarkState, origin::Origin, settings::LiveConfig,
    tombstones::Tombstones, uncacheable::UncacheableKeys,
};
pub(crate) use self::{
    journal::{CoverageLease, RecordDurability, Records, Replicas, unconfirmed_replica_error},
    marks::FAN_OUT_MAX,
    registry::{GroupRegistry, unknown_group_error},
};

pub use crate::message::{TicketCall, TicketOp};
use crate::{
    Error, ErrorKind, Key, Loader, Locks, Moment, View,
    cluster::{Cluster, KeyRoute},
    flight::{Flights, JoinOutcome, Leader, WaitError, Waiter},
    ownership::{Authority, SlotGate, SlotOwnership},
    placement::Slot,
    stats::{Counter, GroupStats, LoadErrorKind},
    store::{MemoryStore, StoreConfig, StoreStats},
    trace::Tracer,
    types::HybridTime,
};
pub use answer::{Answer, Outcome};
pub use config::{Consistency, GroupConfig, HOT_LEASE_MAX};
pub use curve::{CurvePoint, MissRatioCurve};
pub use events::{EVENTS_MAX, Event, GroupEvents};
pub use fill::{FILL_TIME_MAX, Fill, FillTicket, check_fill_time};
pub(crate) use handoff::HandoffItem;
pub use hot_keys::{HOT_KEYS_MAX, HotKey};
pub use load_lock::LoadLock;
pub use marks::MARKS_AT_ONCE_MAX;
#[doc(hidden)]
pub use unreadable::IsReadable;
pub(crate) use weak::WeakGroup;
pub(crate) use write::GroupWriteMode;
pub use write::{INVALIDATE_MANY_MAX, WriteOptions};

/// The timeout of a get whose caller does not specify one.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The maximum timeout of a request.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The time that a request needs besides a call of the origin.
const ROUTING_TIME: Duration = Duration::from_secs(1);

/// The maximum number of keys in one [`Group::get_many`].
pub const GET_MANY_MAX: usize = 1000;

/// The maximum total size of the values in one response, in bytes. Clients must request the remaining keys again.
/// Without this limit, a thousand large values could take gigabytes.
pub const GET_MANY_VALUES_LEN_MAX: usize = 64 << 20;

/// How many times a get is routed to the key's owner before it fails. The attempts take about half a second: enough for
/// connected nodes to agree on a view, and for an owner to reclaim a slot that it released (C5).
const ROUTE_TRIES_MAX: u32 = 9;

/// A named set of keys that share one origin and one configuration. Cheap to clone.
#[derive(Clone)]
pub struct Group(Arc<GroupInner>);

/// What a group needs from its node.
pub(crate) struct GroupHost {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) ownership: Arc<SlotOwnership>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) gate: Arc<SlotGate>,
    pub(crate) tracer: Option<Tracer>,
    pub(crate) load_locks: Arc<OnceLock<Locks>>,
    /// Keeps the node alive for [`Group::node`]. It is opaque, so that a group cannot call the layers above it.
    pub(crate) node: Box<dyn Any + Send + Sync>,
}

struct GroupInner {
    name: Arc<str>,
    is_strong: bool,
    default_timeout: Duration,
    settings: LiveConfig,
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    authority: Arc<Authority>,
    gate: Arc<SlotGate>,
    host: Box<dyn Any + Send + Sync>,
    store: MemoryStore,
    origin: Option<Origin>,
    /// The journal, if the group uses write-behind.
    replicas: Option<Arc<dyn Replicas>>,
    /// Flights to the origin, shared by all callers that miss the same key on this node.
    loads: Flights<FlightResult>,
    /// Flights to peers. Callers can join only until the request is sent (G2).
    remote_gets: Flights<FlightResult>,
    /// Loads in place of values that this node can't decode, by their versions (G7).
    substitutes: Flights<Result<FetchedValue, Error>>,
    undecodable: Counter,
    /// Fill tickets, if the group has no origin.
    fills: Option<Fills>,
    /// Whether puts may change the cache without reaching the origin.
    is_cache_aside: bool,
    events: EventSource,
    stats: GroupStats,
    tracer: Option<Tracer>,
    hot_keys: HotKeyTracker,
    curve: CurveCounters,
    tombstones: Tombstones,
    /// Tracks how often peers request each key, to decide which keys get hot copies.
    demand: HotKeySketch,
    leases: LeaseTable,
    /// Keys whose loads and writes must wait because a previous owner is still writing them.
    inherited_guards: InheritedGuards,
    uncacheable: UncacheableKeys,
    idempotency: IdempotencyCache,
    load_locks: LoadLocks,
    mark_state: MarkState,
    feed: FeedState,
    is_closed: AtomicBool,
    jitter: Jitter,
}

/// The result that a flight delivers to its waiters.
#[derive(Clone)]
enum FlightResult {
    Fetched(FetchedValue),
    Failed(Error),
    /// The key's owner may have changed. Waiters must look up the owner again and retry.
    Reroute,
}

impl FlightResult {
    /// Returns whether this result replaces that of an earlier flight. A load that the origin failed or had no room for
    /// read nothing. Other failures can follow a value that was read and cached.
    fn supersedes(&self) -> bool {
        !matches!(self, Self::Failed(error) if error.kind() == ErrorKind::Overloaded || error.is_origin())
    }
}

/// A caller's handle on the flight that it joined or started.
struct JoinedFlight {
    waiter: Waiter<FlightResult>,
    collapsed: bool,
}

impl Group {
    pub(crate) fn new(
        GroupHost { cluster, ownership, authority, gate, tracer, load_locks, node }: GroupHost,
        name: Arc<str>,
        config: GroupConfig,
        loader: Option<Arc<dyn Loader>>,
        writes: GroupWriteMode,
    ) -> Self {
        let is_cache_aside = matches!(writes, GroupWriteMode::Aside);
        let (write_store, replicas) = match writes {
            GroupWriteMode::None | GroupWriteMode::Aside => (None, None),
            GroupWriteMode::Through(store) => (Some(store), None),
            GroupWriteMode::Behind(replicas) => (None, Some(replicas)),
        };
        let store = MemoryStore::new(StoreConfig {
            capacity_bytes: config.capacity_bytes,
            policy: config.policy,
            shards: None,
            hash_seed: cluster.with_rng(|rng| rng.u64(..)),
        })
        .simulating();
        let seed = cluster.with_rng(|rng| rng.u64(..));
        let origin = loader.map(|loader| Origin::new(name.clone(), loader, write_store, &config, &cluster, seed));
        if origin.is_some() {
            store.remember_expired();
        }
        let load_locks = LoadLocks::new(load_locks);
        Self(Arc::new(GroupInner {
            name,
            is_strong: config.consistency == Consistency::Strong,
            default_timeout: if config.hard_timeout > TIMEOUT_DEFAULT {
                config.hard_timeout.saturating_add(ROUTING_TIME).min(TIMEOUT_MAX)
            } else {
                TIMEOUT_DEFAULT
            },
            settings: LiveConfig::new(config),
            tracer,
            cluster,
            ownership,
            authority,
            gate,
            host: node,
            store,
            fills: origin.is_none().then(Fills::default),
            is_cache_aside,
            events: EventSource::default(),
            origin,
            replicas,
            loads: Flights::superseding_if(FlightResult::supersedes),
            remote_gets: Flights::new(),
            substitutes: Flights::new(),
            undecodable: Counter::default(),
            stats: GroupStats::default(),
            hot_keys: HotKeyTracker::default(),
            curve: CurveCounters::default(),
            tombstones: Tombstones::default(),
            demand: HotKeySketch::default(),
            leases: LeaseTable::default(),
            inherited_guards: InheritedGuards::default(),
            uncacheable: UncacheableKeys::default(),
            idempotency: IdempotencyCache::default(),
            load_locks,
            mark_state: MarkState::default(),
            feed: FeedState::default(),
            is_closed: AtomicBool::new(false),
            jitter: Jitter::new(seed),
        }))
    }

    /// Returns the group's name.
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        &self.0.name
    }

    /// Returns the current configuration.
    #[must_use]
    pub fn config(&self) -> Arc<GroupConfig> {
        self.0.settings.to_arc()
    }

    /// Replaces the configuration. The new settings apply to later loads and puts. Cached entries stay, as far as
    /// they fit the capacity.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] and changes nothing if `config` is invalid or modifies a setting that is fixed
    /// while the group is open: `consistency`, `policy`, or
    /// `hard_timeout` and `hot_lease` (peers may be waiting for these to elapse).
    pub fn set_config(&self, config: GroupConfig) -> Result<(), Error> {
        let GroupInner { settings, origin, .. } = &*self.0;
        settings.update(config, &self.0.store)?;
        let Some(origin) = origin else { return Ok(()) };
        loop {
            let view = self.0.cluster.view();
            origin.resize_limit(&settings.get(), view.members(), self.0.cluster.name());
            // Retry if the view changed, or we could overwrite the limit that was computed for the newer view.
            if self.0.cluster.peek_view().number() == view.number() {
                return Ok(());
            }
        }
    }

    pub(crate) fn host(&self) -> &dyn Any {
        &*self.0.host
    }

    /// Returns whether the group uses strong consistency.
    #[must_use]
    pub fn is_strong(&self) -> bool {
        self.0.is_strong
    }

    /// Returns the timeout for a request that has none of its own: [`TIMEOUT_DEFAULT`], or enough for a longer
    /// `hard_timeout`, up to [`TIMEOUT_MAX`].
    #[must_use]
    pub fn default_timeout(&self) -> Duration {
        self.0.default_timeout
    }

    /// Returns whether the group has an origin.
    #[must_use]
    pub fn has_origin(&self) -> bool {
        self.0.origin.is_some()
    }

    /// Returns whether the origin's keys are [paths with queries](Loader::has_queries_in_keys).
    #[doc(hidden)]
    #[must_use]
    pub fn has_queries_in_keys(&self) -> bool {
        self.0.origin.as_ref().is_some_and(Origin::has_queries_in_keys)
    }

    /// Returns whether this node is subscribed to the origin's change feed, or `None` unless it
    /// [follows](Self::follow_feed) one. Two nodes of a healthy cluster are subscribed.
    #[must_use]
    pub fn is_feed_connected(&self) -> Option<bool> {
        self.0.feed.is_connected()
    }

    pub(crate) fn feed_state(&self) -> &FeedState {
        &self.0.feed
    }

    /// Returns whether puts and deletes are written to the origin before they are acknowledged.
    #[must_use]
    pub fn writes_through(&self) -> bool {
        self.0.origin.as_ref().is_some_and(Origin::is_writable)
    }

    /// Returns whether puts and deletes are journaled first and flushed to the origin later.
    #[must_use]
    pub fn writes_behind(&self) -> bool {
        self.0.replicas.is_some()
    }

    /// Returns the group's counters and histograms.
    #[must_use]
    pub fn stats(&self) -> &GroupStats {
        &self.0.stats
    }

    /// Returns the size and eviction statistics of the local store.
    #[must_use]
    pub fn store_stats(&self) -> StoreStats {
        self.0.store.stats()
    }

    /// Returns the number of origin requests in flight.
    #[must_use]
    pub fn origin_in_flight(&self) -> usize {
        self.0.origin.as_ref().map_or(0, Origin::in_flight)
    }

    /// Scans up to `entries_max` entries and frees the expired ones. Returns how many were removed.
    pub fn sweep(&self, entries_max: usize) -> usize {
        let now = self.now();
        if let Some(fills) = &self.0.fills {
            fills.tickets.sweep(now);
        }
        self.0.hot_keys.maintain(now);
        self.update_curve(now);
        self.0.store.sweep(now, entries_max)
    }

    fn age_of(&self, load_start: HybridTime) -> Duration {
        Duration::from_millis(self.0.cluster.clock().wall_ms().saturating_sub(load_start.wall_ms()))
    }

    fn now(&self) -> Moment {
        self.0.cluster.now()
    }

    /// Handles a new member list. Running fetches of keys that this node lost or gained may no longer cache their
    /// results (W3, W4). The node's share of `origin_budget` is recomputed.
    pub(crate) fn change_view(&self, old: &View, new: &View) {
        let GroupInner { name, loads, remote_gets, origin, .. } = &*self.0;
        let moved = |key: &Key| {
            let slot = Slot::of(name, key.as_bytes());
            old.is_mine(slot, key.as_bytes()) != new.is_mine(slot, key.as_bytes())
        };
        loads.detach_all(moved);
        remote_gets.detach_all(moved);
        self.close_tickets(moved);
        if let Some(origin) = origin {
            origin.resize_limit(&self.config(), new.members(), self.0.cluster.name());
        }
    }

    /// Stops all running loads and peer requests from caching their results or accepting more callers.
    pub(crate) fn detach_all_flights(&self) {
        self.0.loads.detach_all(|_| true);
        self.0.remote_gets.detach_all(|_| true);
        self.close_tickets(|_| true);
    }

    /// Drops all cached entries.
    pub(crate) fn clear_store(&self) {
        self.0.store.clear();
    }

    /// Returns where requests for `key` should be sent.
    fn locate_owner(&self, slot: Slot, key: &[u8]) -> KeyRoute {
        if self.0.is_strong { self.0.gate.route_by_view(slot, key) } else { self.0.gate.route_to_owner(slot, key) }
    }

    /// Returns the error for a key whose owner lacks this group, as during a rollout that adds or removes it.
    fn missing_at_owner_error(&self, slot: Slot, key: &Key) -> Error {
        let view = self.0.cluster.view();
        let (owner, group) = (view.owner(slot, key.as_bytes()).map_or("", |owner| &owner.name), self.name());
        unreachable_error(&format!(
            "node {owner:?} owns the key but has no group {group:?}: try again once all nodes have it"
        ))
    }

    fn count_failure(&self, error: &Error) {
        self.0.stats.load_errors.of(LoadErrorKind::of(error.kind())).add(1);
    }
}

fn wait_error(error: WaitError) -> Error {
    match error {
        WaitError::TimedOut => Error::timed_out("the value was fetched"),
        WaitError::LeaderLost => Error::origin("the load ended without a result: try again"),
        WaitError::Full => too_many_flights(),
    }
}

fn owner_unstable_error() -> Error {
    unreachable_error("the members kept changing during the owner lookup: try again")
}

/// Returns an [`ErrorKind::OwnerUnreachable`] error with a retry hint.
fn unreachable_error(message: &str) -> Error {
    Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1))
}

fn too_many_flights() -> Error {
    let message = "too many keys are being fetched at once: try again";
    Error::new(ErrorKind::Overloaded, message).with_retry_after(Duration::from_secs(1))
}

/// Splits a join result into the caller's waiter and, if the flight is new, its leader.
#[inline]
fn split_join_outcome(
    outcome: JoinOutcome<FlightResult>,
) -> Result<(Option<Leader<FlightResult>>, JoinedFlight), Error> {
    match outcome {
        JoinOutcome::Full => Err(too_many_flights()),
        JoinOutcome::Joined(waiter) => Ok((None, JoinedFlight { waiter, collapsed: true })),
        JoinOutcome::Leads(leader, waiter) => Ok((Some(leader), JoinedFlight { waiter, collapsed: false })),
    }
}
