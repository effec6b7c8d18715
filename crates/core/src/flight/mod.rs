//! Request coalescing, like Go's `singleflight`: concurrent callers for one key share one unit of work, called a
//! *flight*.
//!
//! The first caller to [`join`](Flights::join) becomes the flight's *leader*, and later callers wait for its result.
//! The work runs in its own task, so a caller that cancels or panics does not affect the others. When the last waiter
//! leaves, the work is dropped.
//!
//! Unlike `singleflight`, a flight can close to new callers before it completes:
//!
//! - It is *sealed* once its request has been sent to a peer. A later caller must send a new request, or it could get a
//!   response that predates a write it has already seen.
//! - It is *detached* when its key is written, invalidated or moved to another node. Its waiters still get the result,
//!   but the result must not be cached. [`Leader::complete`] reports this atomically with the completion.
//!
//! A *solo* flight serves a caller that must not share its result. Nobody joins it, and it waits for no other flight.
//!
//! Writes to a key queue up as [`Writer`]s. While any exists, the key is *guarded*: running flights are detached and
//! new ones wait.
//!
//! This module does not depend on stores, nodes or origins.
//!
//! # Examples
//!
//! ```
//! use std::time::Duration;
//! use larder_core::{Key, flight::Flights};
//! use tokio::time::Instant;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), larder_core::Error> {
//! let flights: Flights<u32> = Flights::new();
//! let key = Key::new("answer")?;
//! let deadline = Instant::now() + Duration::from_secs(1);
//! let first = flights.run(&key, deadline, || async { 42 });
//! let second = flights.run(&key, deadline, || async { unreachable!("shares the first call's result") });
//! assert_eq!(tokio::join!(first, second), (Ok(42), Ok(42)));
//! # Ok(())
//! # }
//! ```

mod alarm;
mod key_state;
mod leader;
mod rows;
mod shard;
mod waiter;
mod waker_list;
mod writer;

use std::{
    fmt,
    future::Future,
    hash::BuildHasher,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    task::Waker,
};

use futures_util::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::oneshot, time::Instant};

use alarm::{Alarm, AlarmTarget, ShardDeadline};
use key_state::{FlightId, KeyState, SealEpoch};
pub use key_state::{UNDER_WAY_MAX, WRITERS_MAX};
pub use leader::{Leader, Sealed, Sealer};
use rows::{KeyRows, RowIndex};
use shard::{FlightShard, FlightShardState};
pub use waiter::Waiter;
use waker_list::WakerList;
pub use writer::Writer;

use crate::{Key, support::RandomState, trace::OpenSpan};

/// The approximate capacity of a flight table, which is enforced per shard. Each flight belongs to an open request and
/// takes about 500 bytes.
pub const FLIGHTS_MAX: usize = 65_536;

/// Shards per table: enough to make lock contention rare, but few enough to scan when slots move.
const SHARD_COUNT: usize = 64;

/// The maximum number of flights per shard: its share of [`FLIGHTS_MAX`], plus 25% because keys hash unevenly.
const SHARD_FLIGHTS_MAX: usize = FLIGHTS_MAX / SHARD_COUNT * 5 / 4;

type RowState<T> = KeyState<Arc<Flight<T>>, oneshot::Sender<()>>;

/// A table of flights. Cheap to clone.
pub struct Flights<T>(Arc<FlightTable<T>>);

struct FlightTable<T> {
    shards: Box<[FlightShard<T>]>,
    hasher: RandomState,
    seal_epoch: AtomicU64,
    /// The number of [`Writer`]s, which is zero most of the time.
    writer_count: AtomicUsize,
    alarm: Arc<Alarm>,
    /// Tells whether a result makes those of the key's earlier flights obsolete.
    supersedes: fn(&T) -> bool,
}

/// The state shared by a flight's leader and waiters.
struct Flight<T> {
    table: Arc<FlightTable<T>>,
    key: Key,
    hash: u64,
    row: RowIndex,
    id: FlightId,
    is_solo: bool,
    completion: Mutex<FlightCompletion<T>>,
    is_cleared: AtomicBool,
    is_abandoned: AtomicBool,
    /// Woken when `is_cleared` or `is_abandoned` is set.
    leader: AtomicWaker,
    /// Set if the leader's request is traced.
    span: OnceLock<(OpenSpan, ErrorOf<T>)>,
}

/// A flight's result and the tasks waiting for it.
struct FlightCompletion<T> {
    /// `Some(None)` if the leader was dropped without a result.
    result: Option<Option<T>>,
    wakers: WakerList,
}

/// The result of [`Flights::join`]: the caller joined a flight, leads a new one, or found the table full.
///
/// ```
/// use std::time::Duration;
/// use larder_core::{Key, flight::{Flights, JoinOutcome}};
/// use tokio::time::Instant;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), larder_core::Error> {
/// let flights: Flights<&str> = Flights::new();
/// let key = Key::new("k")?;
/// let deadline = Instant::now() + Duration::from_secs(1);
/// let JoinOutcome::Leads(leader, first) = flights.join(&key, deadline) else { unreachable!() };
/// let JoinOutcome::Joined(second) = flights.join(&key, deadline) else { unreachable!() };
/// // A concurrent write detaches the flight, so its result must not be cached.
/// flights.try_write(&key, || ());
/// leader.complete(|attached| if attached { "kept" } else { "not kept" });
/// assert_eq!((first.wait().await, second.wait().await), (Ok("not kept"), Ok("not kept")));
/// # Ok(())
/// # }
/// ```
pub enum JoinOutcome<T: Clone> {
    /// The caller joined an existing flight.
    Joined(Waiter<T>),
    /// The caller started a new flight. It must do the work, and receives the result like any other waiter.
    Leads(Leader<T>, Waiter<T>),
    /// The table is at its capacity of about [`FLIGHTS_MAX`] flights.
    Full,
}

/// Why a waiter got no result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitError {
    /// The waiter's deadline passed.
    TimedOut,
    /// The leader was dropped without a result, because its work panicked or its runtime shut down.
    LeaderLost,
    /// The flight table is full.
    Full,
}

impl fmt::Display for WaitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::TimedOut => "the deadline passed",
            Self::LeaderLost => "the work ended without a result",
            Self::Full => "too many flights are under way",
        })
    }
}

impl std::error::Error for WaitError {}

impl<T> Clone for Flights<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: Clone + Send + Sync + 'static> Default for Flights<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: Clone + Send + Sync + 'static> Flights<T> {
    /// Creates an empty table.
    #[must_use]
    pub fn new() -> Self {
        Self::superseding_if(|_| true)
    }

    /// Creates an empty table in which a flight detaches the key's earlier flights only if its result `supersedes`.
    pub(crate) fn superseding_if(supersedes: fn(&T) -> bool) -> Self {
        Self(Arc::new(FlightTable {
            shards: std::iter::repeat_with(FlightShard::new).take(SHARD_COUNT).collect(),
            hasher: RandomState::default(),
            seal_epoch: AtomicU64::new(0),
            writer_count: AtomicUsize::new(0),
            alarm: Alarm::new(),
            supersedes,
        }))
    }

    /// Returns the number of running and queued flights.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.shards.iter().map(|shard| shard.lock_for_reading().flight_count).sum()
    }

    /// Returns whether the table has no flights.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Joins the open flight for `key`, or starts a new one with the caller as its leader. The returned waiter times
    /// out at `deadline`.
    #[inline]
    pub fn join(&self, key: &Key, deadline: Instant) -> JoinOutcome<T> {
        self.enter(key, deadline, false)
    }

    /// Like [`join`](Self::join), but if `is_solo` is set, starts a solo flight.
    #[inline]
    pub(crate) fn enter(&self, key: &Key, deadline: Instant, is_solo: bool) -> JoinOutcome<T> {
        let hash = self.0.hash(key);
        let mut locked = self.0.lock_shard(hash);
        let FlightShardState { rows, next_id, flight_count, .. } = &mut *locked;
        let (row, state) = match rows.find(hash, key) {
            Some(_) if is_solo && *flight_count >= SHARD_FLIGHTS_MAX => return JoinOutcome::Full,
            Some(found) => found,
            None if *flight_count >= SHARD_FLIGHTS_MAX => return JoinOutcome::Full,
            None => rows.add(hash, key, |key| self.0.hash(key)),
        };
        let epoch = self.0.seal_epoch();
        if is_solo && !state.has_room_for_solo() {
            return JoinOutcome::Full;
        }
        if !is_solo && let Some(flight) = state.join(deadline, epoch) {
            return JoinOutcome::Joined(Waiter::new(flight, deadline));
        }
        let is_cleared = if is_solo { !state.is_blocked() } else { state.has_room() };
        let id = FlightId(*next_id);
        *next_id += 1;
        *flight_count += 1;
        let flight = Arc::new(Flight {
            table: self.0.clone(),
            key: key.clone(),
            hash,
            row,
            id,
            is_solo,
            completion: Mutex::new(FlightCompletion { result: None, wakers: WakerList::default() }),
            is_cleared: AtomicBool::new(is_cleared),
            is_abandoned: AtomicBool::new(false),
            leader: AtomicWaker::new(),
            span: OnceLock::new(),
        });
        state.lead(id, deadline, flight.clone(), epoch);
        if is_solo {
            state.make_last_solo();
        }
        drop(locked);
        JoinOutcome::Leads(Leader::new(flight.clone()), Waiter::new(flight, deadline))
    }

    /// Runs `write` under the key's lock, and stops the key's running flights from caching their results. If other
    /// writes of the key are queued, does nothing and returns `None`. The caller must then [queue](Self::write) too.
    pub fn try_write<R>(&self, key: &Key, write: impl FnOnce() -> R) -> Option<R> {
        let hash = self.0.hash(key);
        let mut locked = self.0.lock_for_write(hash, key)?;
        Some(self.0.shard(hash).with_key_busy(&mut locked, hash, write))
    }

    /// Like [`try_write`](Self::try_write), for a write that is so short that it may block the shard's other keys.
    #[inline]
    pub(crate) fn try_short_write<R>(&self, key: &Key, write: impl FnOnce() -> R) -> Option<R> {
        let _locked = self.0.lock_for_write(self.0.hash(key), key)?;
        Some(write())
    }

    /// Like [`try_write`](Self::try_write), under the locks of several keys. Also returns `None` if one is repeated.
    pub(crate) fn try_write_all<'k, R>(
        &self,
        keys: impl Iterator<Item = &'k Key>,
        write: impl FnOnce() -> R,
    ) -> Option<R> {
        let mut keys = Vec::from_iter(keys.map(|key| (self.0.hash(key), key)));
        // In this order, two such writes can't wait for each other. With a hash twice, one would wait for itself.
        keys.sort_unstable_by_key(|(hash, _)| *hash);
        if keys.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return None;
        }
        let mut marks = Vec::with_capacity(keys.len());
        for (hash, key) in keys {
            let mut locked = self.0.lock_for_write(hash, key)?;
            marks.push(self.0.shard(hash).mark_busy_unless_awaited(&mut locked, hash)?);
        }
        Some(write())
    }

    /// Returns whether writes of `key` are queued. That can change at once, so it is only a hint.
    #[inline]
    pub(crate) fn has_writers(&self, key: &Key) -> bool {
        self.0.writer_count.load(Ordering::Relaxed) > 0 && self.unless_guarded(key, || ()).is_none()
    }

    /// Queues a writer for `key`. Running flights are detached, and no new flight starts until the writer is dropped.
    /// Returns `None` if the queue is full.
    #[must_use]
    pub fn write(&self, key: &Key) -> Option<Writer<T>> {
        let hash = self.0.hash(key);
        let mut locked = self.0.lock_shard(hash);
        let FlightShardState { rows, next_id, .. } = &mut *locked;
        let (row, state) = match rows.find(hash, key) {
            Some(found) => found,
            None => rows.add(hash, key, |key| self.0.hash(key)),
        };
        let id = FlightId(*next_id);
        *next_id += 1;
        let (turn_tx, turn_rx) = oneshot::channel();
        let is_first = state.enqueue_writer(id, turn_tx)?;
        let turn = if is_first { None } else { Some(turn_rx) };
        self.0.writer_count.fetch_add(1, Ordering::Relaxed);
        Some(Writer { table: self.0.clone(), row, hash, id, turn })
    }

    /// Runs `work` under the shard's lock, or returns `None` if `key` has writers. `work` must be short, because it
    /// blocks other keys.
    pub fn unless_guarded<R>(&self, key: &Key, work: impl FnOnce() -> R) -> Option<R> {
        let hash = self.0.hash(key);
        let mut locked = self.0.lock_shard(hash);
        let is_guarded = locked.rows.find(hash, key).is_some_and(|(_, state)| state.is_blocked());
        (!is_guarded).then(work)
    }

    /// Runs `work` under the key's lock, so that no flight of `key` starts or completes and no [write](Self::try_write)
    /// is applied meanwhile.
    pub fn with_key_locked<R>(&self, key: &Key, work: impl FnOnce() -> R) -> R {
        let hash = self.0.hash(key);
        self.0.shard(hash).with_key_busy(&mut self.0.lock_shard(hash), hash, work)
    }

    /// Returns the key's state for the model checker, and its number of running, attached flights.
    #[cfg(test)]
    pub(crate) fn state_key(&self, key: &Key) -> (String, usize) {
        let hash = self.0.hash(key);
        let mut locked = self.0.lock_shard(hash);
        let state = locked.rows.find(hash, key).map(|(_, state)| state);
        state.map_or_else(Default::default, |state| (state.state_key(), state.attached_running_count()))
    }

    /// Returns the keys that match `filter` and have a write that [can no longer be undone](Writer::begin_commit).
    pub fn committing_keys(&self, filter: impl Fn(&Key) -> bool) -> Vec<Key> {
        let mut written = Vec::new();
        for shard in &self.0.shards {
            let locked = shard.lock_all();
            let committing = locked.rows.iter().filter(|row| row.state.is_committing() && filter(&row.key));
            written.extend(committing.map(|row| row.key.clone()));
        }
        written
    }

    /// Returns whether `key` has a write that [can no longer be undone](Writer::begin_commit).
    #[must_use]
    pub fn is_committing(&self, key: &Key) -> bool {
        let hash = self.0.hash(key);
        self.0.lock_shard(hash).rows.find(hash, key).is_some_and(|(_, state)| state.is_committing())
    }

    /// Closes all running flights to new callers, so that those never share work that started earlier. Takes constant
    /// time.
    pub fn seal_all(&self) {
        self.0.seal_epoch.fetch_add(1, Ordering::Release);
    }

    /// Detaches the flights of every key that matches `filter`.
    pub fn detach_all(&self, filter: impl Fn(&Key) -> bool) {
        for shard in &self.0.shards {
            for row in shard.lock_all().rows.iter_mut().filter(|row| filter(&row.key)) {
                row.state.detach();
            }
        }
    }

    /// Runs `work` once for all concurrent callers with the same `key`, and returns the shared result.
    ///
    /// # Errors
    ///
    /// Returns a [`WaitError`] if there is no result. Each caller times out only at its own deadline.
    pub async fn run<F, W>(&self, key: &Key, deadline: Instant, work: F) -> Result<T, WaitError>
    where
        F: FnOnce() -> W,
        W: Future<Output = T> + Send + 'static,
    {
        let waiter = match self.join(key, deadline) {
            JoinOutcome::Joined(waiter) => waiter,
            JoinOutcome::Full => return Err(WaitError::Full),
            JoinOutcome::Leads(leader, waiter) => {
                let work = work();
                tokio::spawn(async move {
                    if let Some(result) = leader.unless_abandoned(work).await {
                        leader.deliver(result);
                    }
                });
                waiter
            }
        };
        waiter.wait().await
    }
}

impl<T> FlightTable<T> {
    fn hash(&self, key: &Key) -> u64 {
        self.hasher.hash_one(key.as_bytes())
    }

    fn seal_epoch(&self) -> SealEpoch {
        SealEpoch(self.seal_epoch.load(Ordering::Acquire))
    }

    fn shard(&self, hash: u64) -> &FlightShard<T> {
        // Use the middle bits, because the shard's hash table uses the highest and the lowest.
        &self.shards[(hash >> 32) as usize % SHARD_COUNT]
    }

    /// Locks the key's shard, waiting until the key is not [busy](FlightShard::with_key_busy).
    fn lock_shard(&self, hash: u64) -> MutexGuard<'_, FlightShardState<T>> {
        self.shard(hash).lock(hash)
    }

    /// Locks the key's shard and detaches the key's flights, unless the key is guarded.
    #[inline]
    fn lock_for_write(&self, hash: u64, key: &Key) -> Option<MutexGuard<'_, FlightShardState<T>>> {
        let mut locked = self.lock_shard(hash);
        if let Some((_, state)) = locked.rows.find(hash, key) {
            if state.is_guarded() {
                return None;
            }
            state.detach();
        }
        Some(locked)
    }
}

impl<T> FlightShard<T> {
    /// Returns the deadline and waker of every waiter that has been polled.
    fn waiters(&self) -> Vec<(Instant, Waker)> {
        let mut waiters = Vec::new();
        for flight in self.lock_for_reading().rows.iter().flat_map(|row| row.state.flights()) {
            waiters.extend(flight.completion.lock().wakers.iter().map(|(deadline, waker)| (deadline, waker.clone())));
        }
        waiters
    }
}

impl<T: Send + Sync + 'static> AlarmTarget for FlightTable<T> {
    fn alarm(&self) -> &Arc<Alarm> {
        &self.alarm
    }

    fn wake_expired(&self, now: Instant) -> Option<Instant> {
        let (mut expired, mut next) = (Vec::new(), None::<Instant>);
        for shard in &self.shards {
            let due = self.alarm.take_expired(&shard.due, now, || shard.waiters(), &mut expired);
            next = next.into_iter().chain(due).min();
        }
        expired.into_iter().for_each(Waker::wake);
        next
    }

    fn wake_all(&self) {
        for shard in &self.shards {
            shard.due.clear();
            shard.waiters().into_iter().for_each(|(_, waker)| waker.wake());
        }
    }
}

impl<T> Flight<T> {
    fn lock_shard(&self) -> MutexGuard<'_, FlightShardState<T>> {
        self.table.lock_shard(self.hash)
    }

    /// Returns the state of this flight's key.
    fn state<'a>(&self, locked: &'a mut FlightShardState<T>) -> Option<&'a mut RowState<T>> {
        locked.rows.get_mut(self.row)
    }

    /// Completes the flight with the result of `install`, whose argument says whether the result may be cached.
    fn complete(&self, install: impl FnOnce(bool) -> T) {
        let mut locked = self.lock_shard();
        let Some(is_attached) = self.state(&mut locked).map(|state| state.is_attached(self.id)) else { return };
        let result = self.table.shard(self.hash).with_key_busy(&mut locked, self.hash, || install(is_attached));
        self.finish(locked, Some(result));
    }

    /// Removes the flight from the table and wakes its waiters. `result` is `None` if the leader was dropped.
    #[inline]
    fn finish(&self, mut locked: MutexGuard<'_, FlightShardState<T>>, result: Option<T>) {
        let has_result = result.as_ref().is_some_and(self.table.supersedes);
        let FlightShardState { rows, flight_count, .. } = &mut *locked;
        let Some(state) = rows.get_mut(self.row) else { return };
        if let (Some((span, error_of)), Some(result)) = (self.span.get(), &result) {
            span.end_with_error(error_of(result));
        }
        // Publish the result before removing the flight, so that a caller that finds no flight finds the value in the
        // store.
        let wakers = {
            let mut completion = self.completion.lock();
            completion.result = Some(result);
            std::mem::take(&mut completion.wakers)
        };
        *flight_count -= 1;
        if let Some(next) = state.finish(self.id, has_result, self.table.seal_epoch()) {
            next.is_cleared.store(true, Ordering::Release);
            next.leader.wake();
        }
        if state.is_empty() {
            rows.remove(self.hash, self.row);
        }
        drop(locked);
        wakers.wake_all();
    }
}

/// Finds the error in a flight's result, if the flight has failed.
type ErrorOf<T> = fn(&T) -> Option<&crate::Error>;

#[cfg(test)]
mod tests;
