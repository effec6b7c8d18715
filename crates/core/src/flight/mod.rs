//! Flights: however many callers miss a key at the same moment, one of them does the work and all get its result.
//!
//! The first caller to [`join`](Flights::join) a key becomes its *leader*, later ones join. The leader's work runs in a
//! task of its own, so that a caller who gives up, or panics, takes nobody along. A flight lives while any of its waiters
//! lives; when the last one leaves, the leader is told and its work is dropped.
//!
//! Two things end the right to join before the result is there. A flight is *sealed* when it has asked its question
//! elsewhere: whoever comes later must ask again, or it could get the answer to a question that was put before a write
//! it knows of. A flight is *detached* when its key was written, invalidated or given away: its waiters still get
//! what it brings, but it may not be installed anywhere. [`Leader::complete`] tells, in one step with the end of the flight,
//! whether it may.
//!
//! Who writes a key has a place in its queue of writers, a [`Writer`]. While there is any, the key is guarded: nothing that is
//! under way may be installed, and no flight of it begins.
//!
//! This module knows nothing of stores, nodes or origins. The idea is that of Go's `singleflight`; what differs is
//! written above.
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
//! let second = flights.run(&key, deadline, || async { unreachable!("the first one's work serves both") });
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
    future::Future,
    hash::BuildHasher,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Waker,
};

use foldhash::quality::RandomState;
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

use crate::Key;

/// How many flights a table has room for, whose keys chance spreads over its shards. Each is a caller's open request, so that this also bounds the
/// memory they take: about 500 bytes a flight.
pub const FLIGHTS_MAX: usize = 65_536;

/// Locks per table: enough that two cores seldom meet at one, few enough to walk when slots move.
const SHARD_COUNT: usize = 64;

/// The most flights of a shard. Keys are spread by chance, so that some shards have more of [`FLIGHTS_MAX`] than others.
const SHARD_FLIGHTS_MAX: usize = FLIGHTS_MAX / SHARD_COUNT * 5 / 4;

type RowState<T> = KeyState<Arc<Flight<T>>, oneshot::Sender<()>>;

/// A table of flights. Cheap to clone.
pub struct Flights<T>(Arc<FlightTable<T>>);

struct FlightTable<T> {
    shards: Box<[FlightShard<T>]>,
    hasher: RandomState,
    seal_epoch: AtomicU64,
    alarm: Arc<Alarm>,
}

/// What those who are in a flight share.
struct Flight<T> {
    table: Arc<FlightTable<T>>,
    key: Key,
    hash: u64,
    row: RowIndex,
    id: FlightId,
    completion: Mutex<FlightCompletion<T>>,
    is_cleared: AtomicBool,
    is_abandoned: AtomicBool,
    /// Woken when either becomes true.
    leader: AtomicWaker,
}

/// A flight's end, and who is to hear of it.
struct FlightCompletion<T> {
    /// `Some(None)`: the leader went without a result.
    result: Option<Option<T>>,
    wakers: WakerList,
}

/// What a caller becomes.
///
/// ```
/// use std::time::Duration;
/// use larder_core::{Key, flight::{Boarding, Flights}};
/// use tokio::time::Instant;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), larder_core::Error> {
/// let flights: Flights<&str> = Flights::new();
/// let key = Key::new("k")?;
/// let deadline = Instant::now() + Duration::from_secs(1);
/// let Boarding::Leads(leader, first) = flights.board(&key, deadline) else { unreachable!() };
/// let Boarding::Joined(second) = flights.board(&key, deadline) else { unreachable!() };
/// // A write comes in between: the result may not be kept.
/// flights.overtake(&key, || ());
/// leader.land(|attached| if attached { "kept" } else { "not kept" });
/// assert_eq!((first.wait().await, second.wait().await), (Ok("not kept"), Ok("not kept")));
/// # Ok(())
/// # }
/// ```
pub enum JoinOutcome<T: Clone> {
    /// One of those who wait.
    Joined(Waiter<T>),
    /// The one who does the work, and waits like the others.
    Leads(Leader<T>, Waiter<T>),
    /// Nothing: so many flights are under way that there is no room, which is about [`FLIGHTS_MAX`].
    Full,
}

/// Why a waiter got no result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WaitError {
    /// Its deadline passed.
    #[error("the deadline passed")]
    TimedOut,
    /// The leader went without a result: its work panicked, or its runtime was shut down.
    #[error("the work ended without a result")]
    LeaderLost,
    /// So many flights are under way that there is no room.
    #[error("too many flights are under way")]
    Full,
}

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
    /// An empty table.
    #[must_use]
    pub fn new() -> Self {
        Self(Arc::new(FlightTable {
            shards: std::iter::repeat_with(FlightShard::new).take(SHARD_COUNT).collect(),
            hasher: RandomState::default(),
            seal_epoch: AtomicU64::new(0),
            alarm: Alarm::new(),
        }))
    }

    /// How many flights are under way or queued.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.shards.iter().map(|shard| shard.lock_for_reading().flight_count).sum()
    }

    /// Whether no flight is under way.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Joins the key's open flight, or becomes the leader of a new one. Waits until `deadline` at most.
    #[inline]
    pub fn join(&self, key: &Key, deadline: Instant) -> JoinOutcome<T> {
        let hash = self.0.hash(key);
        let mut locked = self.0.lock_shard(hash);
        let FlightShardState { rows, next_id, flight_count: flights, .. } = &mut *locked;
        let (row, state) = match rows.find(hash, key) {
            Some(found) => found,
            None if *flights >= SHARD_FLIGHTS_MAX => return JoinOutcome::Full,
            None => rows.add(hash, key, |key| self.0.hash(key)),
        };
        let epoch = self.0.seal_epoch();
        if let Some(flight) = state.join(deadline, epoch) {
            return JoinOutcome::Joined(Waiter::new(flight, deadline));
        }
        let is_cleared = state.has_room();
        let id = FlightId(*next_id);
        *next_id += 1;
        *flights += 1;
        let flight = Arc::new(Flight {
            table: self.0.clone(),
            key: key.clone(),
            hash,
            row,
            id,
            completion: Mutex::new(FlightCompletion { result: None, wakers: WakerList::default() }),
            is_cleared: AtomicBool::new(is_cleared),
            is_abandoned: AtomicBool::new(false),
            leader: AtomicWaker::new(),
        });
        state.lead(id, deadline, flight.clone(), epoch);
        drop(locked);
        JoinOutcome::Leads(Leader::new(flight.clone()), Waiter::new(flight, deadline))
    }

    /// Detaches what is under way for `key`, runs `write`, and lets no flight of the key land or begin meanwhile: a write that
    /// takes one step. `None`, and nothing was done, while somebody else writes it: who wants to has to [queue](Self::write).
    pub fn try_write<R>(&self, key: &Key, write: impl FnOnce() -> R) -> Option<R> {
        let hash = self.0.hash(key);
        let mut locked = self.0.lock_shard(hash);
        if let Some((_, state)) = locked.rows.find(hash, key) {
            if state.is_guarded() {
                return None;
            }
            state.detach();
        }
        Some(self.0.shard(hash).with_key_busy(&mut locked, hash, write))
    }

    /// Comes to write `key`: detaches what is under way, and lets nothing begin or be installed until it has ended. `None`: too
    /// many write it already.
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
        Some(Writer { table: self.0.clone(), row, hash, id, turn })
    }

    /// Runs `work` while no flight of `key` lands or begins and nobody writes it. `None`, and nothing was done, while somebody
    /// does. Other keys may wait for the work: it must be short.
    pub fn unless_guarded<R>(&self, key: &Key, work: impl FnOnce() -> R) -> Option<R> {
        let hash = self.0.hash(key);
        let mut locked = self.0.lock_shard(hash);
        let is_guarded = locked.rows.find(hash, key).is_some_and(|(_, state)| state.is_blocked());
        (!is_guarded).then(work)
    }

    /// Runs `work` while no flight of `key` lands or begins and nothing [overtakes](Self::try_write) it.
    pub fn with_key_locked<R>(&self, key: &Key, work: impl FnOnce() -> R) -> R {
        let hash = self.0.hash(key);
        self.0.shard(hash).with_key_busy(&mut self.0.lock_shard(hash), hash, work)
    }

    /// Tells states of a key apart that may go on differently, and how many flights of it work that may be installed.
    #[cfg(test)]
    pub(crate) fn state_key(&self, key: &Key) -> (String, usize) {
        let hash = self.0.hash(key);
        let mut locked = self.0.lock_shard(hash);
        let state = locked.rows.find(hash, key).map(|(_, state)| state);
        state.map_or_else(Default::default, |state| (state.state_key(), state.attached_running_count()))
    }

    /// The keys of those that `filter` picks whose writers do what [can't be undone](Writer::begin_commit).
    pub fn committing_keys(&self, filter: impl Fn(&Key) -> bool) -> Vec<Key> {
        let mut written = Vec::new();
        for shard in &self.0.shards {
            let locked = shard.lock_all();
            let committing = locked.rows.iter().filter(|row| row.state.is_committing() && filter(&row.key));
            written.extend(committing.map(|row| row.key.clone()));
        }
        written
    }

    /// Whether a writer of `key` does what [can't be undone](Writer::begin_commit).
    #[must_use]
    pub fn is_committing(&self, key: &Key) -> bool {
        let hash = self.0.hash(key);
        self.0.lock_shard(hash).rows.find(hash, key).is_some_and(|(_, state)| state.is_committing())
    }

    /// Seals all flights that are under way: a caller that comes from here on gets nothing that was asked for before. In one step, whatever
    /// their number.
    pub fn seal_all(&self) {
        self.0.seal_epoch.fetch_add(1, Ordering::Release);
    }

    /// Detaches the flights of every key that `filter` picks.
    pub fn detach_all(&self, filter: impl Fn(&Key) -> bool) {
        for shard in &self.0.shards {
            for row in shard.lock_all().rows.iter_mut().filter(|row| filter(&row.key)) {
                row.state.detach();
            }
        }
    }

    /// Does `work` once for all who ask for `key` at the same time. Joins the flight under way if there is one.
    ///
    /// # Errors
    ///
    /// [`WaitError`]; only this caller's own deadline ends its waiting.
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
        // The table takes the top bits and the lowest ones for itself.
        &self.shards[(hash >> 32) as usize % SHARD_COUNT]
    }

    /// What there is of a key's shard, once nobody [works](FlightShard::with_key_busy) on the key.
    fn lock_shard(&self, hash: u64) -> MutexGuard<'_, FlightShardState<T>> {
        self.shard(hash).lock(hash)
    }
}

impl<T> FlightShard<T> {
    /// Adds those whose deadline is not after `now` to `expired`; returns the earliest deadline of the others.
    fn collect_expired(&self, now: Instant, expired: &mut Vec<Waker>) -> Option<Instant> {
        let mut next = None::<Instant>;
        for flight in self.lock_for_reading().rows.iter().flat_map(|row| row.state.flights()) {
            for (deadline, waker) in flight.completion.lock().wakers.iter() {
                if deadline <= now {
                    expired.push(waker.clone());
                } else {
                    next = Some(next.map_or(deadline, |next| next.min(deadline)));
                }
            }
        }
        next
    }
}

impl<T: Send + Sync + 'static> AlarmTarget for FlightTable<T> {
    fn alarm(&self) -> &Arc<Alarm> {
        &self.alarm
    }

    fn wake_expired(&self, now: Instant) -> Option<Instant> {
        let (mut expired, mut next) = (Vec::new(), None::<Instant>);
        for shard in &self.shards {
            // Only where a deadline has passed: most shards have none.
            let due = self.alarm.scan_if_due(&shard.due, now, || shard.collect_expired(now, &mut expired));
            next = next.into_iter().chain(due).min();
        }
        expired.into_iter().for_each(Waker::wake);
        next
    }

    fn wake_all(&self) {
        let mut wakers = Vec::new();
        for shard in &self.shards {
            shard.due.clear();
            for flight in shard.lock_for_reading().rows.iter().flat_map(|row| row.state.flights()) {
                wakers.extend(flight.completion.lock().wakers.iter().map(|(_, waker)| waker.clone()));
            }
        }
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl<T> Flight<T> {
    fn lock_shard(&self) -> MutexGuard<'_, FlightShardState<T>> {
        self.table.lock_shard(self.hash)
    }

    /// What the table knows of the key.
    fn state<'a>(&self, locked: &'a mut FlightShardState<T>) -> Option<&'a mut RowState<T>> {
        locked.rows.get_mut(self.row)
    }

    /// Ends the flight. `install` makes the result and is told whether the flight is attached.
    fn complete(&self, install: impl FnOnce(bool) -> T) {
        let mut locked = self.lock_shard();
        let Some(is_attached) = self.state(&mut locked).map(|state| state.is_attached(self.id)) else { return };
        let result = self.table.shard(self.hash).with_key_busy(&mut locked, self.hash, || install(is_attached));
        self.finish(locked, Some(result));
    }

    /// Takes the flight out of the table and wakes its waiters. `None`: the leader went without a result.
    #[inline]
    fn finish(&self, mut locked: MutexGuard<'_, FlightShardState<T>>, result: Option<T>) {
        let has_result = result.is_some();
        let FlightShardState { rows, flight_count: flights, .. } = &mut *locked;
        let Some(state) = rows.get_mut(self.row) else { return };
        // The result is set before the flight leaves the table, so that who finds none there finds it in the store.
        let wakers = {
            let mut completion = self.completion.lock();
            completion.result = Some(result);
            std::mem::take(&mut completion.wakers)
        };
        *flights -= 1;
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

#[cfg(test)]
mod tests;
