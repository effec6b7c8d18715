//! [`Group`]: keys with one origin and one set of rules, spread over all nodes.
//!
//! The read path starts at [`Group::get`]: the node's own store, else a flight. The flight of a key that this node owns goes
//! to the origin (`load.rs`), that of another node's key to its owner (`remote_get.rs`). What other nodes ask comes in through
//! [`Group::serve`] (`serve.rs`), which never asks a third node but for one exception told there. Writes begin in
//! `write.rs`, and the key's owner carries them out (`owner_write.rs`); those that the origin gets later, in `behind.rs`. What marks
//! make void, tags and whole groups, is in `marks.rs`.

mod answer;
mod behind;
mod circuit_breaker;
mod config;
mod demand;
#[cfg(all(test, feature = "testing"))]
#[expect(clippy::expect_used, reason = "a test that can't go on fails")]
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

/// How long a get may take if its caller doesn't say, and the most it may say.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The longest time that a caller may allow for a request.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The most keys of one [`Group::get_many`].
pub const GET_MANY_MAX: usize = 1000;

/// The most bytes of values that clients are told in one answer. The keys that come after are told to be asked for in
/// another request: a thousand large values would take gigabytes.
pub const GET_MANY_VALUES_LEN_MAX: usize = 64 << 20;

/// How often a get may find that the key went elsewhere before it gives up: it takes half a second, in which nodes that can hear of each other
/// agree, and who let go of what is its own has it back (rule C5).
const ROUTE_TRIES_MAX: u32 = 9;

/// Keys with one origin and one set of rules. Cheap to clone.
#[derive(Clone)]
pub struct Group(Arc<GroupInner>);

struct GroupInner {
    name: Arc<str>,
    is_strong: bool,
    settings: LiveConfig,
    /// [Without its groups](Node::without_resources), of which this is one.
    node: Node,
    store: MemoryStore,
    origin: Option<Origin>,
    /// Where writes are taken down that the origin gets later.
    records: Option<Arc<dyn Records>>,
    /// Flights to the origin. Whoever misses the key here joins.
    loads: Flights<FlightResult>,
    /// Flights to other nodes. Callers join until the question has left (rule G2).
    remote_gets: Flights<FlightResult>,
    stats: GroupStats,
    tombstones: Tombstones,
    /// How often other nodes ask for keys of this one, and what copies they may keep for it.
    demand: HotKeySketch,
    leases: LeaseTable,
    /// Keys that a former owner is still writing.
    inherited_guards: InheritedGuards,
    uncacheable: UncacheableKeys,
    idempotency: IdempotencyCache,
    load_locks: LoadLocks,
    mark_state: MarkState,
    jitter: Jitter,
}

/// How a flight ends.
#[derive(Clone)]
enum FlightResult {
    Fetched(FetchedValue),
    Failed(Error),
    /// The view changed before anything was asked: whoever waits looks for the owner again.
    Reroute,
}

/// A place in a flight.
struct JoinedFlight {
    waiter: Waiter<FlightResult>,
    collapsed: bool,
}

/// How far a key of many has come without waiting.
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

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        &self.0.name
    }

    /// Its present settings.
    #[must_use]
    pub fn config(&self) -> Arc<GroupConfig> {
        self.0.settings.to_arc()
    }

    /// Changes its settings. What is loaded or put from here on is kept by the new ones, and what is kept already as it was when
    /// it came.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the settings can't be, or if they change one that stands as long as the group: `capacity_bytes`
    /// and `policy`, which its store was made by, and `hard_timeout` and `hot_lease`, which other nodes may be waiting out. All
    /// stay as they were then.
    pub fn set_config(&self, config: GroupConfig) -> Result<(), Error> {
        let GroupInner { settings, node, origin, .. } = &*self.0;
        settings.update(config)?;
        let Some(origin) = origin else { return Ok(()) };
        loop {
            let view = node.view();
            origin.resize_limit(&settings.get(), view.members().len());
            // A view that came meanwhile may have been told of first.
            if node.peek_view().number() == view.number() {
                return Ok(());
            }
        }
    }

    /// The node it is on. A clone of it keeps all of its groups open.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.0.node
    }

    /// Whether it has an origin.
    #[must_use]
    pub fn has_origin(&self) -> bool {
        self.0.origin.is_some()
    }

    /// Whether what is put or deleted is written to the origin.
    #[must_use]
    pub fn writes_through(&self) -> bool {
        self.0.origin.as_ref().is_some_and(Origin::is_writable)
    }

    /// Whether what is put or deleted is taken down, and written to the origin later.
    #[must_use]
    pub fn writes_behind(&self) -> bool {
        self.0.records.is_some()
    }

    /// What it counts.
    #[must_use]
    pub fn stats(&self) -> &GroupStats {
        &self.0.stats
    }

    /// What its store holds and has given up.
    #[must_use]
    pub fn store_stats(&self) -> StoreStats {
        self.0.store.stats()
    }

    /// How many requests to the origin are under way.
    #[must_use]
    pub fn origin_in_flight(&self) -> usize {
        self.0.origin.as_ref().map_or(0, Origin::in_flight)
    }

    /// Gives back the bytes of expired entries, looking at `entries_max` of them at most; says how many went.
    pub fn sweep(&self, entries_max: usize) -> usize {
        self.0.store.sweep(self.now(), entries_max)
    }

    /// The answer, if this node's own store has it: nothing is awaited and nothing allocated.
    #[inline]
    #[must_use]
    pub fn get_now(&self, key: &[u8]) -> Option<Answer> {
        Some(self.count_answer(self.lookup_local(key)?))
    }

    /// The value of `key`, from wherever it is. Ends within `timeout`, [`TIMEOUT_MAX`] at most.
    ///
    /// # Errors
    ///
    /// [`Error`] says whether the key was malformed, the origin failed, the deadline passed, or nobody could be reached who
    /// may answer. That there is no value is not an error.
    pub async fn get(&self, key: impl AsRef<[u8]>, timeout: Duration) -> Result<Answer, Error> {
        let key = key.as_ref();
        match self.get_now(key) {
            Some(answer) => Ok(answer),
            None => self.fetch(key, timeout).await,
        }
    }

    /// What [`get`](Self::get) does for a key that [`get_now`](Self::get_now) has no answer for.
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
        // In a box, as every caller would have to make room for its timers.
        self.count_result(Box::pin(self.fetch_with_reroute(key, Some(joined), deadline)).await)
    }

    /// The values of several keys, each in its place. Keys that this node owns and has to load go to the origin in batches
    /// where its loader takes them, all others out at the same time.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if there are more than [`GET_MANY_MAX`]; else each key has its own result.
    pub async fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: &[K],
        timeout: Duration,
    ) -> Result<Vec<Result<Answer, Error>>, Error> {
        if keys.len() > GET_MANY_MAX {
            let message = format!("{} keys in one request: {GET_MANY_MAX} is the most", keys.len());
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        // Every key's flight is under way before the first is waited for.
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

    /// One key of many: answers it from the store, or boards its flight. Loads that are to be led go into `batch`.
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

    /// What the node's own store has to say, if that is enough. Nothing is awaited and nothing allocated.
    #[inline]
    fn lookup_local(&self, key: &[u8]) -> Option<Answer> {
        let store = &self.0.store;
        // Stays at the clock's start for an entry without an end, which is fresh at any time.
        let mut now = Moment::default();
        let hit = store.get_when(key, || {
            now = self.now();
            now
        })?;
        self.answer_from_hit(key, hit, now)
    }

    /// What the store's `hit` of a key comes to. `now` may be left at the clock's start for an entry without an end.
    #[inline]
    fn answer_from_hit(&self, key: &[u8], hit: Hit, now: Moment) -> Option<Answer> {
        let settings = &self.0.settings;
        let time = || if now == Moment::default() { self.now() } else { now };
        match hit.meta().tier {
            Tier::Main if self.can_serve_at(key, &hit.meta(), time) && self.is_proven(hit.meta().slot) => {}
            // The owner has it dropped before it acknowledges a write.
            Tier::Hot if now < hit.meta().fresh_until => return Some(Answer::from_store(hit, now)),
            // A copy that was kept as the stand-in answers only for the owner that can't be reached.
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

    /// Gets what the node's own store didn't have. Follows the key if it goes elsewhere, from the `first` flight if one was boarded.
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

    /// Boards the key's flight to wherever it belongs, unless there is nothing to be fetched.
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

    /// A value past its ttl that may be served in the place of an error or a long wait.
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

    /// Whether what the main tier holds of a key is this node's to answer with (rules C2 and C4).
    #[inline]
    fn can_serve(&self, key: &[u8], meta: &Meta) -> bool {
        self.can_serve_at(key, meta, || self.now())
    }

    /// The same, by a clock reading that was taken after the request came.
    #[inline]
    fn can_serve_at(&self, key: &[u8], meta: &Meta, now: impl FnOnce() -> Moment) -> bool {
        // One that was sent away without knowing asks first (rule A1).
        if !self.0.node.contact().is_confirmed(now) {
            return false;
        }
        match self.0.node.phase(meta.slot, key) {
            SlotPhase::Active | SlotPhase::GracePeriod => true,
            // Nobody has said yet that it stopped, and may have written since.
            SlotPhase::ReadOnly => self.age_of(meta.load_start) < self.0.settings.get().hot_lease,
            SlotPhase::Claiming | SlotPhase::Inactive => false,
        }
    }

    fn age_of(&self, load_start: HybridTime) -> Duration {
        Duration::from_millis(self.0.node.clock().wall_ms().saturating_sub(load_start.wall_ms()))
    }

    /// Whether so much of the ttl has passed that the value should be loaded anew while it is fresh.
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

    /// Ends what the change of owners overtakes: flights of keys that went elsewhere or came here (rules W3 and W4).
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
    unreachable_error("the members kept changing while the owner was looked for: try again")
}

/// An error of kind [`ErrorKind::OwnerUnreachable`], worth a try a little later.
fn unreachable_error(message: &str) -> Error {
    Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1))
}

fn too_many_flights() -> Error {
    let message = "too many keys are being fetched at once: try again";
    Error::new(ErrorKind::Overloaded, message).with_retry_after(Duration::from_secs(1))
}

/// The two ways of boarding, for the flights of any table.
#[inline]
fn split_join(outcome: JoinOutcome<FlightResult>) -> Result<(Option<Leader<FlightResult>>, JoinedFlight), Error> {
    match outcome {
        JoinOutcome::Full => Err(too_many_flights()),
        JoinOutcome::Joined(waiter) => Ok((None, JoinedFlight { waiter, collapsed: true })),
        JoinOutcome::Leads(leader, waiter) => Ok((Some(leader), JoinedFlight { waiter, collapsed: false })),
    }
}
