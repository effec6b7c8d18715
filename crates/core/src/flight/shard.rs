//! [`FlightShard`]: a part of a table's keys, behind one lock.
//!
//! What lands or is written may be a value of megabytes, which takes milliseconds to copy into a store. Nobody holds the lock meanwhile: the
//! key is *busy*. A thread that wants that key waits, and the other keys of the shard go on.

use parking_lot::{Condvar, Mutex, MutexGuard};
use smallvec::SmallVec;

use super::{KeyRows, ShardDeadline};

/// A part of the keys. What all flights have to change is kept here and not in the table, where every core would wait for it.
pub(super) struct FlightShard<T> {
    state: Mutex<FlightShardState<T>>,
    /// Notified when a key is busy no more.
    freed: Condvar,
    /// The earliest deadline of its waiters.
    pub(super) due: ShardDeadline,
}

pub(super) struct FlightShardState<T> {
    pub(super) rows: KeyRows<T>,
    /// Numbers the flights and writers of the shard.
    pub(super) next_id: u64,
    /// How many flights there are.
    pub(super) flight_count: usize,
    /// The hashes of the busy keys: one for each thread that works on a key, at most.
    busy: SmallVec<[u64; 2]>,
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

    /// The keys, some of which may be busy: only to look at them.
    pub(super) fn lock_for_reading(&self) -> MutexGuard<'_, FlightShardState<T>> {
        self.state.lock()
    }

    /// The keys, once the key of this hash is not busy.
    #[inline]
    pub(super) fn lock(&self, hash: u64) -> MutexGuard<'_, FlightShardState<T>> {
        let mut state = self.state.lock();
        while !state.busy.is_empty() && state.busy.contains(&hash) {
            self.freed.wait(&mut state);
        }
        state
    }

    /// The keys, once none of them is busy.
    pub(super) fn lock_all(&self) -> MutexGuard<'_, FlightShardState<T>> {
        let mut state = self.state.lock();
        while !state.busy.is_empty() {
            state.waiting_for_all += 1;
            self.freed.wait(&mut state);
            state.waiting_for_all -= 1;
        }
        state
    }

    /// Does `with_key_busy` while the key of this hash is busy, for which `state` were [locked](Self::lock). They are unlocked meanwhile.
    pub(super) fn with_key_busy<R>(
        &self,
        state: &mut MutexGuard<'_, FlightShardState<T>>,
        hash: u64,
        work: impl FnOnce() -> R,
    ) -> R {
        if state.waiting_for_all > 0 {
            // With one busy key after the other, a thread that waits for all of them would do so without an end.
            return work();
        }
        state.busy.push(hash);
        let busy = BusyKeyGuard { shard: self, state, hash };
        MutexGuard::unlocked(&mut *busy.state, work)
    }
}

/// A key that is busy until this is dropped, also if the work panics.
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
