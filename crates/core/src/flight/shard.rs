//! [`FlightShard`]: a subset of a flight table's keys behind one lock.
//!
//! Copying a large value into the store can take milliseconds. The lock is released during the copy, and the key is
//! marked *busy* instead. Only threads that need that key wait.

use parking_lot::{Condvar, Mutex, MutexGuard};
use smallvec::SmallVec;

use super::{KeyRows, ShardDeadline};

/// One shard of a flight table. Counters are per shard, so that cores do not contend on them.
pub(super) struct FlightShard<T> {
    state: Mutex<FlightShardState<T>>,
    /// Notified when a key stops being busy.
    freed: Condvar,
    /// The deadlines of its waiters.
    pub(super) due: ShardDeadline,
}

pub(super) struct FlightShardState<T> {
    pub(super) rows: KeyRows<T>,
    /// The ID of the next flight or writer.
    pub(super) next_id: u64,
    pub(super) flight_count: usize,
    /// The hashes of the busy keys, usually one per thread at most.
    busy: SmallVec<u64, 2>,
    /// How many threads wait until no key is busy.
    waiting_for_all: usize,
}

impl<T> FlightShard<T> {
    pub(super) fn new() -> Self {
        let state = FlightShardState {
            rows: KeyRows::new(),
            next_id: 0,
            flight_count: 0,
            busy: SmallVec::new(),
            waiting_for_all: 0,
        };
        Self { state: Mutex::new(state), freed: Condvar::new(), due: ShardDeadline::default() }
    }

    /// Locks the shard without waiting for busy keys. The caller must only read.
    pub(super) fn lock_for_reading(&self) -> MutexGuard<'_, FlightShardState<T>> {
        self.state.lock()
    }

    /// Locks the shard, waiting until the key with this hash is not busy.
    #[inline]
    pub(super) fn lock(&self, hash: u64) -> MutexGuard<'_, FlightShardState<T>> {
        let mut state = self.state.lock();
        while !state.busy.is_empty() && state.busy.contains(&hash) {
            self.freed.wait(&mut state);
        }
        state
    }

    /// Locks the shard, waiting until no key is busy.
    pub(super) fn lock_all(&self) -> MutexGuard<'_, FlightShardState<T>> {
        let mut state = self.state.lock();
        while !state.busy.is_empty() {
            state.waiting_for_all += 1;
            self.freed.wait(&mut state);
            state.waiting_for_all -= 1;
        }
        state
    }

    /// Runs `work` with the shard unlocked, while other threads that need this key wait. `state` must come from
    /// [`lock`](Self::lock) with the same hash.
    pub(super) fn with_key_busy<R>(
        &self,
        state: &mut MutexGuard<'_, FlightShardState<T>>,
        hash: u64,
        work: impl FnOnce() -> R,
    ) -> R {
        if state.waiting_for_all > 0 {
            // Keep the lock, or a stream of busy keys could starve `lock_all`.
            return work();
        }
        state.busy.push(hash);
        let busy = BusyKeyGuard { shard: self, state, hash };
        MutexGuard::unlocked(&mut *busy.state, work)
    }

    /// Marks a key as busy until the result is dropped. Unlike [`with_key_busy`](Self::with_key_busy), this never keeps
    /// the lock, so a thread can mark several keys.
    pub(super) fn mark_busy(&self, hash: u64) -> BusyMark<'_, T> {
        self.lock(hash).busy.push(hash);
        BusyMark { shard: self, hash }
    }

    /// Like [`mark_busy`](Self::mark_busy), but gives way to [`lock_all`](Self::lock_all). `state` must come from
    /// [`lock`](Self::lock) with the same hash.
    pub(super) fn mark_busy_unless_awaited(
        &self,
        state: &mut FlightShardState<T>,
        hash: u64,
    ) -> Option<BusyMark<'_, T>> {
        if state.waiting_for_all > 0 {
            return None;
        }
        state.busy.push(hash);
        Some(BusyMark { shard: self, hash })
    }
}

pub(super) struct BusyMark<'a, T> {
    shard: &'a FlightShard<T>,
    hash: u64,
}

impl<T> Drop for BusyMark<'_, T> {
    fn drop(&mut self) {
        drop(BusyKeyGuard { shard: self.shard, state: &mut self.shard.state.lock(), hash: self.hash });
    }
}

/// Clears a key's busy flag on drop, even if the work panics.
struct BusyKeyGuard<'a, 'b, T> {
    shard: &'a FlightShard<T>,
    state: &'a mut MutexGuard<'b, FlightShardState<T>>,
    hash: u64,
}

impl<T> Drop for BusyKeyGuard<'_, '_, T> {
    fn drop(&mut self) {
        self.state.busy.retain(|hash| *hash != self.hash);
        self.shard.freed.notify_all();
    }
}
