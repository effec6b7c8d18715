//! [`Group`]: a named set of keys that share one origin and one configuration, distributed over all nodes.
//!
//! Each key hashes to a *slot*, and the current member list (the *view*) gives each slot one *owner*. The owner loads,
//! caches and writes the key. It may lease a short-lived *hot copy* of a popular key to a peer. Callers that miss the
//! same key share one fetch, called a *flight*. A *detached* flight keeps running, but no caller can join it and its
//! value is not cached. A *sealed* flight takes no new callers either, but may cache its value. A *strong* group is
//! linearizable, and fails a request rather than risk a stale value. Codes such as (G6) name rules in
//! `docs/internals/protocol.md`.
//!
//! To follow the code, read `load` in `read/load.rs`, `write_queued` in `write/owner.rs`, and `admission/mod.rs`.
//!
//! # A get that misses
//!
//! 1. [`Group::get`] finds nothing in the local store, and joins or starts the key's flight (`read/mod.rs`).
//! 2. If a peer owns the key, the flight sends it a request (`read/remote_get.rs`, `read/serve.rs`). If that peer is
//!    unreachable, the next member in line loads the key as a *stand-in*. Strong groups and groups without an origin
//!    fail instead.
//! 3. On the owner, the flight waits for *admission*: may this node answer for the slot? It then tries the store again,
//!    unflushed write-behind records, the slot's previous owner, and finally the origin (`read/load.rs`).
//! 4. A final check caches the value if the flight is still attached, and all waiters get the result.
//!
//! # A put
//!
//! 1. [`Group::put`] sends the write to the owner (`write/mod.rs`). Deletes and invalidations take the same path.
//! 2. The owner waits for admission, detaches the key's flight and *guards* the key, so that no load starts until the
//!    write ends. Writes of one key run in order (`write/owner.rs`).
//! 3. It checks the write's condition. A write-through group then writes to the origin, and a write-behind group to
//!    its journal and to a *replica* in a peer's journal (`write/behind.rs`). Other groups write only to the cache.
//! 4. It revokes the key's hot copies, or waits until their leases expire (`hot/`).
//! 5. A final check confirms that it still owns the key. It updates the store and acknowledges the write.
//!
//! A write that has nothing to wait for does steps 2 to 5 under one lock (`try_commit_unqueued`).
//!
//! # When the owner changes
//!
//! Both nodes detach the slot's flights. The new owner *claims* the slot from the previous owner, which stops serving
//! it and *releases* it with its leases (`hot/`) and guards (`write_state/`). Cached entries follow (`handoff/`).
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
//! # Parts
//!
//! [`Group`] runs the gets (`read/`), the writes (`write/`, `edit/`) and the callers' side of fills (`fill/`). Its
//! state is in parts, each of which holds only parts that are listed before it.
//!
//! | Part | Where | Responsibility |
//! |---|---|---|
//! | `LocalCache` | `cache/` | the settings, the store, the flights and the open fill tickets |
//! | `OriginCalls` | `origin_calls.rs` | permits for the origin, and loads from it |
//! | `GroupJournal` | `journal/` | unflushed write-behind records |
//! | `GroupMarks` | `marks.rs` | invalidation of tags and of the whole group |
//! | `GroupHandoff` | `handoff/` | entries that move with a slot, and tombstones |
//! | `WriteState` | `write_state/` | inherited guards, idempotency results and uncacheable keys |
//! | `GroupAdmission` | `admission/` | whether this node may answer for a slot |
//! | `HotCopies` | `hot/` | leases on popular keys, and their revocation |
//! | `TicketIssuer`, `ClosureLoads` | `fill/` | loads by callers, in a group without an origin |
//! | `LoadLocks` | `read/load_lock.rs` | one load of a key while nodes disagree about its owner |
//! | `FeedState` | `feed/` | who listens to the origin's change feed |
//! | `HotKeyTracker`, `CurveCounters`, `GroupSpans` | `insight/` | reports for operators |

mod admission;
mod alias;
pub(crate) mod answer;
mod cache;
pub(crate) mod config;
pub(crate) mod edit;
mod feed;
mod fill;
mod handoff;
mod hot;
pub(crate) mod insight;
pub(crate) mod journal;
mod marks;
mod origin_calls;
mod read;
pub(crate) mod registry;
mod scan;
#[cfg(test)]
mod tests;
mod write;
mod write_state;

use std::{
    any::Any,
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use self::{
    admission::GroupAdmission,
    answer::FetchedValue,
    cache::LocalCache,
    feed::FeedState,
    fill::{Fills, TicketIssuer},
    handoff::GroupHandoff,
    hot::HotCopies,
    insight::{CurveCounters, GroupSpans, HotKeyTracker},
    journal::GroupJournal,
    marks::GroupMarks,
    origin_calls::OriginCalls,
    read::LoadLocks,
    write_state::WriteState,
};
pub use self::{
    answer::{Answer, Outcome},
    config::{Consistency, GroupConfig, HOT_LEASE_MAX},
    fill::{FILL_TIME_MAX, Fill, FillTicket, check_fill_time},
    insight::{CurvePoint, EVENTS_MAX, Event, GroupEvents, HOT_KEYS_MAX, HotKey, MissRatioCurve},
    marks::MARKS_AT_ONCE_MAX,
    read::LoadLock,
    scan::ScanPage,
    write::{INVALIDATE_MANY_MAX, WriteOptions},
};
pub(crate) use self::{
    edit::Editors,
    handoff::{OutgoingEntry, PushFailure, PushSource},
    journal::{CoverageLease, RecordDurability, Records, Replicas, unconfirmed_replica_error},
    marks::FAN_OUT_MAX,
    registry::{GroupRegistry, unknown_group_error},
    write::GroupWriteMode,
};
#[doc(hidden)]
pub use self::{insight::FailedRequests, read::IsReadable};
pub use crate::message::{TIMEOUT_MAX, TicketCall, TicketOp};
use crate::{
    Error, ErrorKind, Key, Loader, Locks, Moment, View,
    cluster::Cluster,
    flight::{JoinOutcome, Leader, WaitError, Waiter},
    origin::Origin,
    ownership::{Authority, SlotGate, SlotOwnership},
    placement::Slot,
    stats::{Counter, GroupStats, Striped},
    store::StoreStats,
    trace::Tracer,
};

/// The timeout of a get whose caller does not specify one.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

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

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Group").field(self.name()).finish()
    }
}

/// What a group needs from its node.
pub(crate) struct GroupHost {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) ownership: Arc<SlotOwnership>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) gate: Arc<SlotGate>,
    pub(crate) editors: Arc<Editors>,
    pub(crate) tracer: Option<Tracer>,
    pub(crate) load_locks: Arc<OnceLock<Locks>>,
    /// Keeps the node alive for [`Group::node`]. It is opaque, so that a group cannot call the layers above it.
    pub(crate) node: Box<dyn Any + Send + Sync>,
}

struct GroupInner {
    default_timeout: Duration,
    /// Whether puts may change the cache without reaching the origin.
    is_cache_aside: bool,
    cluster: Arc<Cluster>,
    gate: Arc<SlotGate>,
    editors: Arc<Editors>,
    host: Box<dyn Any + Send + Sync>,
    cache: Arc<LocalCache>,
    origin: Arc<OriginCalls>,
    journal: Arc<GroupJournal>,
    marks: Arc<GroupMarks>,
    handoff: Arc<GroupHandoff>,
    write_state: Arc<WriteState>,
    admission: Arc<GroupAdmission>,
    hot_copies: HotCopies,
    issuer: TicketIssuer,
    load_locks: LoadLocks,
    feed: FeedState,
    hot_keys: HotKeyTracker,
    curve: CurveCounters,
    spans: GroupSpans,
    /// `None` if the group has an origin.
    fills: Option<Fills>,
    undecodable: Counter,
    /// The misses that the owner answered from its store.
    owner_hits: Striped,
    failed: FailedRequests,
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
        host: GroupHost,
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
        let default_timeout = if config.hard_timeout > TIMEOUT_DEFAULT {
            config.hard_timeout.saturating_add(ROUTING_TIME).min(TIMEOUT_MAX)
        } else {
            TIMEOUT_DEFAULT
        };
        let seeds @ (_, jitter_seed) = host.cluster.with_rng(|rng| (rng.u64(..), rng.u64(..)));
        let limits = config.origin_limits();
        let origin =
            loader.map(|loader| Origin::new(name.clone(), loader, write_store, &limits, &host.cluster, jitter_seed));
        let writes_through = origin.as_ref().is_some_and(Origin::is_writable);

        // Each part holds only parts that were created before it, so there are no reference cycles.
        let cache = Arc::new(LocalCache::new(&host, name, config, origin.is_some(), replicas.is_some(), seeds));
        let origin = Arc::new(OriginCalls::new(&host, &cache, origin));
        let journal = Arc::new(GroupJournal::new(&host, &cache, replicas));
        let marks = Arc::new(GroupMarks::new(&host, &cache));
        let handoff = Arc::new(GroupHandoff::new(&host, &cache, &journal));
        let write_state = Arc::new(WriteState::new(&host, &cache, &journal, &handoff, writes_through));
        let admission = Arc::new(GroupAdmission::new(&host, &cache, &journal, &marks, &write_state));
        Self(Arc::new(GroupInner {
            default_timeout,
            is_cache_aside,
            hot_copies: HotCopies::new(&host, &cache, &admission),
            issuer: TicketIssuer::new(&host, &cache, &marks, &handoff, &admission),
            load_locks: LoadLocks::new(&host, &cache, &handoff),
            feed: FeedState::new(&host, &cache),
            hot_keys: HotKeyTracker::new(&cache),
            curve: CurveCounters::new(&cache),
            spans: GroupSpans::new(&host, &cache),
            fills: (!cache.has_origin()).then(|| Fills::new(&cache)),
            undecodable: Counter::default(),
            owner_hits: Striped::default(),
            failed: FailedRequests::default(),
            cluster: host.cluster,
            gate: host.gate,
            editors: host.editors,
            host: host.node,
            cache,
            origin,
            journal,
            marks,
            handoff,
            write_state,
            admission,
        }))
    }

    /// Returns the group's name.
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        self.0.cache.name()
    }

    /// Returns the current configuration.
    #[must_use]
    pub fn config(&self) -> Arc<GroupConfig> {
        self.0.cache.settings().to_arc()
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
        self.0.cache.settings().update(config, self.0.cache.store())?;
        loop {
            let view = self.0.cluster.view();
            self.0.origin.resize_limit(&view);
            // Retry if the view changed, or we could overwrite the limit that was computed for the newer view.
            if self.0.cluster.peek_view().number() == view.number() {
                return Ok(());
            }
        }
    }

    pub(crate) fn cache(&self) -> &LocalCache {
        &self.0.cache
    }

    pub(crate) fn marks(&self) -> &GroupMarks {
        &self.0.marks
    }

    pub(crate) fn handoff(&self) -> &GroupHandoff {
        &self.0.handoff
    }

    pub(crate) fn write_state(&self) -> &Arc<WriteState> {
        &self.0.write_state
    }

    pub(crate) fn hot_copies(&self) -> &HotCopies {
        &self.0.hot_copies
    }

    pub(crate) fn feed(&self) -> &FeedState {
        &self.0.feed
    }

    pub(crate) fn host(&self) -> &dyn Any {
        &*self.0.host
    }

    /// Returns whether the group uses strong consistency.
    #[must_use]
    pub fn is_strong(&self) -> bool {
        self.0.cache.is_strong()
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
        self.0.cache.has_origin()
    }

    /// Returns whether the origin's keys are [paths with queries](Loader::has_queries_in_keys).
    #[doc(hidden)]
    #[must_use]
    pub fn has_queries_in_keys(&self) -> bool {
        self.0.origin.get().is_some_and(Origin::has_queries_in_keys)
    }

    /// Returns whether this node is subscribed to the origin's change feed, or `None` unless it
    /// [follows](Self::follow_feed) one. Two nodes of a healthy cluster are subscribed.
    #[must_use]
    pub fn is_feed_connected(&self) -> Option<bool> {
        self.0.feed.is_connected()
    }

    /// Returns whether puts and deletes are written to the origin before they are acknowledged.
    #[must_use]
    pub fn writes_through(&self) -> bool {
        self.0.origin.get().is_some_and(Origin::is_writable)
    }

    /// Returns whether puts and deletes are journaled first and flushed to the origin later.
    #[must_use]
    pub fn writes_behind(&self) -> bool {
        self.0.cache.writes_behind()
    }

    /// Returns the group's counters and histograms.
    #[must_use]
    pub fn stats(&self) -> &GroupStats {
        self.0.cache.stats()
    }

    /// Returns how many of this node's [gets](GroupStats::gets) were [answered from memory](Answer::is_cluster_hit).
    #[must_use]
    pub fn cluster_hits(&self) -> u64 {
        let stats = self.stats();
        stats.hits_main.sum() + stats.hits_hot.sum() + stats.stale_hits.sum() + self.0.owner_hits.sum()
    }

    /// Returns the size and eviction statistics of the local store.
    #[must_use]
    pub fn store_stats(&self) -> StoreStats {
        self.0.cache.store().stats()
    }

    /// Returns the number of origin requests in flight.
    #[must_use]
    pub fn origin_in_flight(&self) -> usize {
        self.0.origin.get().map_or(0, Origin::in_flight)
    }

    /// Scans up to `entries_max` entries and frees the expired ones. Returns how many were removed.
    pub fn sweep(&self, entries_max: usize) -> usize {
        let now = self.now();
        self.0.cache.tickets().sweep(now);
        self.0.hot_keys.maintain(now);
        self.0.curve.update(now);
        self.0.cache.store().sweep(now, entries_max)
    }

    fn now(&self) -> Moment {
        self.0.cluster.now()
    }

    /// Handles a new member list. Running fetches of keys that this node lost or gained may no longer cache their
    /// results (W3, W4). The node's share of `origin_budget` is recomputed.
    pub(crate) fn change_view(&self, old: &View, new: &View) {
        let moved = |key: &Key| {
            let slot = Slot::of(self.name(), key.as_bytes());
            old.is_mine(slot, key.as_bytes()) != new.is_mine(slot, key.as_bytes())
        };
        self.0.cache.detach_where(moved);
        self.0.origin.resize_limit(new);
    }

    /// Returns the error for a key whose owner lacks this group, as during a rollout that adds or removes it.
    fn missing_at_owner_error(&self, slot: Slot, key: &Key) -> Error {
        let view = self.0.cluster.view();
        let (owner, group) = (view.owner(slot, key.as_bytes()).map_or("", |owner| &owner.name), self.name());
        unreachable_error(&format!(
            "node {owner:?} owns the key but has no group {group:?}: try again once all nodes have it"
        ))
    }

    /// Frees the entries and the flusher, although requests may still hold the group.
    pub(crate) fn release_resources(&self) {
        self.0.cache.detach_all_flights();
        self.0.cache.clear_store();
        self.0.journal.replicas().into_iter().for_each(|replicas| replicas.records().close_group(self.name()));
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
