//! [`Group`]: a named set of keys that share one origin and one configuration, distributed over all nodes.
//!
//! - Reads start at [`Group::get`], which checks the local store and joins a flight on a miss. The flight goes to the
//!   origin if this node owns the key (`load.rs`), and to the owner otherwise (`remote_get.rs`).
//! - Requests from peers arrive at [`Group::serve`] (`serve.rs`). They are never forwarded, with one exception
//!   described there.
//! - Writes start in `write.rs` and run on the key's owner (`owner_write.rs`, and `behind.rs` for write-behind).
//! - Tags and whole groups are invalidated in `marks.rs`.

mod answer;
mod behind;
mod circuit_breaker;
mod config;
mod demand;
#[cfg(all(test, feature = "testing"))]
#[expect(clippy::expect_used, reason = "tests may panic")]
mod explore;
mod handoff;
mod handoff_relay;
mod idempotency;
mod inherited;
mod jitter;
mod leases;
mod load;
mod load_lock;
mod marks;
mod no_origin;
mod origin;
mod origin_limiter;
mod origin_queue;
mod owner_write;
mod remote_get;
mod retention;
mod serve;
mod settings;
mod strong;
mod tombstones;
mod uncacheable;
mod wait;
mod weak;
mod write;

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

pub(crate) use self::marks::{MarkQuorum, marks_for_tags};
pub use answer::{Answer, Outcome};
pub use config::{Consistency, GroupConfig, HOT_LEASE_MAX};
pub(crate) use handoff::HandoffItem;
pub use load_lock::LoadLock;
pub(crate) use load_lock::note as load_lock_note;
pub use marks::MARKS_AT_ONCE_MAX;
pub(crate) use weak::WeakGroup;
pub(crate) use write::GroupWriteMode;
pub use write::{INVALIDATE_MANY_MAX, WriteOptions};

use self::{
    answer::FetchedValue,
    demand::HotKeySketch,
    idempotency::IdempotencyCache,
    inherited::InheritedGuards,
    jitter::Jitter,
    leases::LeaseTable,
    load::{LoadRole, PendingLoad},
    load_lock::LoadLocks,
    marks::MarkState,
    origin::Origin,
    settings::LiveConfig,
    tombstones::Tombstones,
    uncacheable::UncacheableKeys,
};
use crate::{
    Error, ErrorKind, Key, Loader, Moment, Node,
    behind::Records,
    claim::SlotPhase,
    flight::{Flights, JoinOutcome, Leader, WaitError, Waiter},
    placement::Slot,
    stats::{GroupStats, LoadErrorKind},
    store::{Hit, MemoryStore, Meta, StoreConfig, StoreStats, Tier},
    version::HybridTime,
    view::{KeyRoute, View, no_owner_error},
};

/// The timeout of a get whose caller does not specify one.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The maximum timeout of a request.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);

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

struct GroupInner {
    name: Arc<str>,
    is_strong: bool,
    settings: LiveConfig,
    /// A node handle that [does not own the groups](Node::without_resources), to avoid a reference cycle.
    node: Node,
    store: MemoryStore,
    origin: Option<Origin>,
    /// The journal, if the group uses write-behind.
    records: Option<Arc<dyn Records>>,
    /// Flights to the origin, shared by all callers that miss the same key on this node.
    loads: Flights<FlightResult>,
    /// Flights to peers. Callers can join only until the request is sent (G2).
    remote_gets: Flights<FlightResult>,
    stats: GroupStats,
    tombstones: Tombstones,
    /// Tracks how often peers request each key, to decide which keys get hot copies.
    demand: HotKeySketch,
    leases: LeaseTable,
    /// Guards for keys that a previous owner is still writing.
    inherited_guards: InheritedGuards,
    uncacheable: UncacheableKeys,
    idempotency: IdempotencyCache,
    load_locks: LoadLocks,
    mark_state: MarkState,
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

/// A caller's handle on the flight that it joined or started.
struct JoinedFlight {
    waiter: Waiter<FlightResult>,
    collapsed: bool,
}

/// The state of a get after the steps that need no waiting.
enum GetProgress {
    Done(Result<Answer, Error>),
    InFlight(JoinedFlight),
}

impl Group {
    pub(crate) fn new(
        node: Node,
        name: Arc<str>,
        config: GroupConfig,
        loader: Option<Arc<dyn Loader>>,
        writes: GroupWriteMode,
    ) -> Self {
        let (write_store, records) = match writes {
            GroupWriteMode::None => (None, None),
            GroupWriteMode::Through(store) => (Some(store), None),
            GroupWriteMode::Behind(records) => (None, Some(records)),
        };
        let store = MemoryStore::new(StoreConfig {
            capacity_bytes: config.capacity_bytes,
            policy: config.policy,
            shards: None,
            hash_seed: node.with_rng(|rng| rng.u64(..)),
        });
        let seed = node.with_rng(|rng| rng.u64(..));
        let origin = loader.map(|loader| Origin::new(loader, write_store, &config, node.view().members().len(), seed));
        let load_locks = LoadLocks::new(node.load_locks());
        Self(Arc::new(GroupInner {
            name,
            is_strong: config.consistency == Consistency::Strong,
            settings: LiveConfig::new(config),
            node,
            store,
            origin,
            records,
            loads: Flights::new(),
            remote_gets: Flights::new(),
            stats: GroupStats::default(),
            tombstones: Tombstones::default(),
            demand: HotKeySketch::default(),
            leases: LeaseTable::default(),
            inherited_guards: InheritedGuards::default(),
            uncacheable: UncacheableKeys::default(),
            idempotency: IdempotencyCache::default(),
            load_locks,
            mark_state: MarkState::default(),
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

    /// Replaces the configuration. The new settings apply to later loads and puts; cached entries are not affected.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] and changes nothing if `config` is invalid or modifies a setting that is fixed
    /// while the group is open: `consistency`, `capacity_bytes` and `policy` (the store was built from these two), or
    /// `hard_timeout` and `hot_lease` (peers may be waiting for these to elapse).
    pub fn set_config(&self, config: GroupConfig) -> Result<(), Error> {
        let GroupInner { settings, node, origin, .. } = &*self.0;
        settings.update(config)?;
        let Some(origin) = origin else { return Ok(()) };
        loop {
            let view = node.view();
            origin.resize_limit(&settings.get(), view.members().len());
            // Retry if the view changed, or we could overwrite the limit that was computed for the newer view.
            if node.peek_view().number() == view.number() {
                return Ok(());
            }
        }
    }

    /// Returns the node that hosts this group. A clone of the node keeps all its groups open.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.0.node
    }

    /// Returns whether the group has an origin.
    #[must_use]
    pub fn has_origin(&self) -> bool {
        self.0.origin.is_some()
    }

    /// Returns whether puts and deletes are written to the origin before they are acknowledged.
    #[must_use]
    pub fn writes_through(&self) -> bool {
        self.0.origin.as_ref().is_some_and(Origin::is_writable)
    }

    /// Returns whether puts and deletes are journaled first and flushed to the origin later.
    #[must_use]
    pub fn writes_behind(&self) -> bool {
        self.0.records.is_some()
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
        self.0.store.sweep(self.now(), entries_max)
    }

    /// Looks up `key` in the local store only, without waiting or allocating.
    #[inline]
    #[must_use]
    pub fn get_now(&self, key: &[u8]) -> Option<Answer> {
        Some(self.count_answer(self.lookup_local(key)?))
    }

    /// Gets the value of `key` from the local store, the key's owner or the origin. `timeout` is capped at
    /// [`TIMEOUT_MAX`].
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the key is malformed, the origin fails, the timeout elapses, or no node that can serve
    /// the key is reachable. A missing value is not an error.
    pub async fn get(&self, key: impl AsRef<[u8]>, timeout: Duration) -> Result<Answer, Error> {
        let key = key.as_ref();
        match self.get_now(key) {
            Some(answer) => Ok(answer),
            None => self.fetch(key, timeout).await,
        }
    }

    /// Runs the miss path of [`get`](Self::get). Call this after [`get_now`](Self::get_now) returned `None`.
    ///
    /// # Errors
    ///
    /// As for [`get`](Self::get).
    pub async fn fetch(&self, key: &[u8], timeout: Duration) -> Result<Answer, Error> {
        Key::check(key)?;
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let mut joined = match self.join_flight(key, deadline) {
            Ok(GetProgress::InFlight(joined)) => joined,
            Ok(GetProgress::Done(answer)) => return self.count_result(answer),
            Err(error) => return self.count_result(Err(error)),
        };
        if !self.0.settings.has_soft_timeout()
            && let Some(answer) = self.wait_for_success(&mut joined).await
        {
            return Ok(answer);
        }
        // Boxed so that the slow path's timers do not enlarge every caller's future.
        self.count_result(Box::pin(self.fetch_with_reroute(key, Some(joined), deadline)).await)
    }

    /// Gets several keys concurrently and returns the results in the order of `keys`. Misses on keys that this node
    /// owns are loaded in batches if the loader supports it.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] if there are more than [`GET_MANY_MAX`] keys. All other errors are reported per
    /// key.
    pub async fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: &[K],
        timeout: Duration,
    ) -> Result<Vec<Result<Answer, Error>>, Error> {
        if keys.len() > GET_MANY_MAX {
            let message = format!("{} keys in one request: the limit is {GET_MANY_MAX}", keys.len());
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        // Start all flights before waiting for any of them.
        let mut batch = Vec::new();
        let progress: Vec<GetProgress> =
            keys.iter().map(|key| self.start_batched_get(key.as_ref(), deadline, &mut batch)).collect();
        self.spawn_loads(batch);
        let mut answers = Vec::with_capacity(progress.len());
        for (progress, key) in progress.into_iter().zip(keys) {
            let key = key.as_ref();
            let answer = match progress {
                GetProgress::Done(answer) => answer,
                GetProgress::InFlight(joined) => match self.wait_for_flight(key, joined, deadline).await {
                    Ok(Some(answer)) => Ok(answer),
                    Ok(None) => self.fetch_with_reroute(key, None, deadline).await,
                    Err(error) => Err(error),
                },
            };
            answers.push(self.count_result(answer));
        }
        Ok(answers)
    }

    /// Serves one key of a `get_many` from the store, or joins its flight. New loads are added to `batch` for the
    /// caller to run.
    fn start_batched_get(&self, key: &[u8], deadline: Instant, batch: &mut Vec<PendingLoad>) -> GetProgress {
        if let Err(error) = Key::check(key) {
            return GetProgress::Done(Err(error));
        }
        if let Some(answer) = self.lookup_local(key) {
            return GetProgress::Done(Ok(answer));
        }
        let joined = Key::copy_from(key).and_then(|key| {
            let slot = Slot::of(self.name(), key.as_bytes());
            let joined = match self.locate_owner(slot, key.as_bytes()) {
                KeyRoute::Local => {
                    if let Some(answer) = self.authoritative_answer(&key, slot) {
                        return Ok(GetProgress::Done(Ok(answer)));
                    }
                    let (leader, joined) = split_join(self.0.loads.join(&key, deadline))?;
                    batch.extend(leader.map(|leader| PendingLoad { leader, key: key.clone(), slot }));
                    joined
                }
                KeyRoute::Remote(_) => self.join_remote_get(&key, slot, deadline)?,
                KeyRoute::NoOwner => return Err(no_owner_error()),
            };
            Ok(GetProgress::InFlight(joined))
        });
        joined.unwrap_or_else(|error| GetProgress::Done(Err(error)))
    }

    /// Serves `key` from the local store if possible, without waiting or allocating.
    #[inline]
    fn lookup_local(&self, key: &[u8]) -> Option<Answer> {
        let store = &self.0.store;
        // An entry that never expires needs no clock read, so `now` stays zero for it.
        let mut now = Moment::default();
        let hit = store.get_when(key, || {
            now = self.now();
            now
        })?;
        self.answer_from_hit(key, hit, now)
    }

    /// Turns a store hit into an answer if this node may serve it, and starts a refresh if one is due. `now` may be
    /// zero for an entry that never expires.
    #[inline]
    fn answer_from_hit(&self, key: &[u8], hit: Hit, now: Moment) -> Option<Answer> {
        let settings = &self.0.settings;
        let time = || if now == Moment::default() { self.now() } else { now };
        match hit.meta().tier {
            Tier::Main if self.can_serve_at(key, &hit.meta(), time) && self.is_proven(hit.meta().slot) => {}
            // Safe to serve: the owner revokes hot copies before it acknowledges a write.
            Tier::Hot if now < hit.meta().fresh_until => return Some(Answer::from_store(hit, now)),
            // A stand-in's copy is only served after a request to the owner has failed.
            Tier::Main | Tier::Hot | Tier::StandIn => return None,
        }
        if now < hit.meta().fresh_until {
            if settings.refreshes_ahead() && self.is_refresh_due(&hit, now) {
                self.refresh_in_background(key, &hit);
            }
            return Some(Answer::from_store(hit, now));
        }
        if settings.get().can_serve_while_revalidating(&hit, now) {
            self.refresh_in_background(key, &hit);
            return Some(Answer::from_store(hit, now));
        }
        None
    }

    /// Fetches a key after a miss, retrying if its owner changes. `first` is the flight that the caller has already
    /// joined, if any.
    async fn fetch_with_reroute(
        &self,
        key: &[u8],
        mut first: Option<JoinedFlight>,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        for attempt in 0..ROUTE_TRIES_MAX {
            let joined = match first.take() {
                Some(joined) => joined,
                None => match self.join_flight(key, deadline)? {
                    GetProgress::InFlight(joined) => joined,
                    GetProgress::Done(answer) => return answer,
                },
            };
            if let Some(answer) = self.wait_for_flight(key, joined, deadline).await? {
                return Ok(answer);
            }
            self.back_off_before_reroute(attempt, deadline).await?;
        }
        Err(owner_unstable_error())
    }

    /// Joins or starts the key's flight to the origin or the owner. Returns the answer directly if there is nothing to
    /// fetch.
    fn join_flight(&self, key: &[u8], deadline: Instant) -> Result<GetProgress, Error> {
        let key = Key::copy_from(key)?;
        let slot = Slot::of(self.name(), key.as_bytes());
        match self.locate_owner(slot, key.as_bytes()) {
            KeyRoute::Local => match self.authoritative_answer(&key, slot) {
                Some(answer) => Ok(GetProgress::Done(Ok(answer))),
                None => self.join_load(&key, slot, LoadRole::Owner, deadline).map(GetProgress::InFlight),
            },
            KeyRoute::Remote(_) => self.join_remote_get(&key, slot, deadline).map(GetProgress::InFlight),
            KeyRoute::NoOwner => Err(no_owner_error()),
        }
    }

    #[inline]
    fn count_answer(&self, answer: Answer) -> Answer {
        let stats = &self.0.stats;
        match answer.outcome {
            Outcome::Hit(tier) => stats.hits(tier).add(1),
            Outcome::Stale { .. } => stats.stale_hits.add(1),
            Outcome::Miss { .. } => stats.misses.add(1),
        }
        answer
    }

    fn count_result(&self, answer: Result<Answer, Error>) -> Result<Answer, Error> {
        match answer {
            Ok(answer) => Ok(self.count_answer(answer)),
            Err(error) => {
                self.0.stats.misses.add(1);
                Err(error)
            }
        }
    }

    /// Returns a stale value that may be served instead of an error or a long wait.
    fn stale_fallback(&self, key: &[u8]) -> Option<Answer> {
        let GroupInner { store, settings, .. } = &*self.0;
        let now = self.now();
        let hit = store.peek(key, now)?;
        let allowed = hit.meta().tier == Tier::Main
            && self.can_serve(key, &hit.meta())
            && self.is_proven(hit.meta().slot)
            && settings.get().can_serve_on_error(&hit, now);
        allowed.then(|| Answer::from_store(hit, now))
    }

    /// Returns whether this node may serve a main-tier entry. It may not after releasing the slot (C2), and only for
    /// `hot_lease` while its claim is unanswered (C4).
    #[inline]
    fn can_serve(&self, key: &[u8], meta: &Meta) -> bool {
        self.can_serve_at(key, meta, || self.now())
    }

    /// Like [`can_serve`](Self::can_serve), with a supplied time. `now` must be read after the request arrived.
    #[inline]
    fn can_serve_at(&self, key: &[u8], meta: &Meta, now: impl FnOnce() -> Moment) -> bool {
        // A paused node may have been removed from the cluster, so it must check with a peer first (A1).
        if !self.0.node.contact().is_confirmed(now) {
            return false;
        }
        match self.0.node.phase(meta.slot, key) {
            SlotPhase::Active | SlotPhase::GracePeriod => true,
            // The previous owner has not released the slot yet and may still be accepting writes.
            SlotPhase::ReadOnly => self.age_of(meta.load_start) < self.0.settings.get().hot_lease,
            SlotPhase::Claiming | SlotPhase::Inactive => false,
        }
    }

    fn age_of(&self, load_start: HybridTime) -> Duration {
        Duration::from_millis(self.0.node.clock().wall_ms().saturating_sub(load_start.wall_ms()))
    }

    /// Returns whether enough of the ttl has elapsed to trigger `refresh_ahead`.
    fn is_refresh_due(&self, hit: &Hit, now: Moment) -> bool {
        if hit.meta().fresh_until == Moment::NEVER {
            return false;
        }
        let left = hit.meta().fresh_until.since(now);
        let age = self.age_of(hit.meta().load_start);
        age.as_secs_f64() >= self.0.settings.get().refresh_ahead * (age + left).as_secs_f64()
    }

    fn now(&self) -> Moment {
        self.0.node.clock().now()
    }

    /// Detaches the flights of keys that this node lost or gained (W3, W4), and resizes its share of the origin budget.
    pub(crate) fn change_view(&self, old: &View, new: &View) {
        let GroupInner { name, loads, remote_gets: asks, origin, .. } = &*self.0;
        let moved = |key: &Key| {
            let slot = Slot::of(name, key.as_bytes());
            old.is_mine(slot, key.as_bytes()) != new.is_mine(slot, key.as_bytes())
        };
        loads.detach_all(moved);
        asks.detach_all(moved);
        if let Some(origin) = origin {
            origin.resize_limit(&self.config(), new.members().len());
        }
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
fn split_join(outcome: JoinOutcome<FlightResult>) -> Result<(Option<Leader<FlightResult>>, JoinedFlight), Error> {
    match outcome {
        JoinOutcome::Full => Err(too_many_flights()),
        JoinOutcome::Joined(waiter) => Ok((None, JoinedFlight { waiter, collapsed: true })),
        JoinOutcome::Leads(leader, waiter) => Ok((Some(leader), JoinedFlight { waiter, collapsed: false })),
    }
}
