//! [`Writer`]: a position in a key's write queue.

use std::sync::{Arc, atomic::Ordering};

use tokio::sync::oneshot;

use super::{FlightId, FlightTable, RowIndex};

/// A position in a key's write queue. The key stays guarded while the writer exists, and dropping it leaves the queue.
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
/// let mut writer = flights.write(&key).expect("the queue is empty");
/// writer.turn().await;
/// // A new flight waits, so that it cannot read the value that the write is about to replace.
/// let deadline = Instant::now() + Duration::from_secs(1);
/// let JoinOutcome::Leads(leader, waiter) = flights.join(&key, deadline) else { unreachable!() };
/// assert!(!leader.is_cleared());
/// writer.end(|| ());
/// assert!(leader.is_cleared());
/// # drop(waiter);
/// # Ok(())
/// # }
/// ```
pub struct Writer<T> {
    pub(super) table: Arc<FlightTable<T>>,
    pub(super) row: RowIndex,
    pub(super) hash: u64,
    pub(super) id: FlightId,
    /// Signals that this writer has reached the front of the queue. `None` once it has.
    pub(super) turn: Option<oneshot::Receiver<()>>,
}

impl<T> Writer<T> {
    /// Waits until all earlier writers of the key have finished.
    pub async fn turn(&mut self) {
        if let Some(turn) = &mut self.turn {
            // The table holds the sender until this writer reaches the front or is dropped.
            drop(turn.await);
            self.turn = None;
        }
    }

    /// Marks the write as irreversible if `check` returns `true`, and returns that result. Both steps run under the
    /// key's lock.
    pub fn begin_commit(&self, check: impl FnOnce() -> bool) -> bool {
        let mut locked = self.table.lock_shard(self.hash);
        if !check() {
            return false;
        }
        if let Some(state) = locked.rows.get_mut(self.row) {
            state.set_committing(self.id, true);
        }
        true
    }

    /// Runs `work` under the locks of several keys, whose `writers` have their turns.
    pub(crate) fn with_all_locked<'a, R>(writers: impl Iterator<Item = &'a Self>, work: impl FnOnce() -> R) -> R
    where
        T: 'a,
    {
        let _marks: Vec<_> = writers.map(|writer| writer.table.shard(writer.hash).mark_busy(writer.hash)).collect();
        work()
    }

    /// Finishes the write: runs `work` under the key's lock, then leaves the queue.
    pub fn end<R>(self, work: impl FnOnce() -> R) -> R {
        let mut locked = self.table.lock_shard(self.hash);
        let result = self.table.shard(self.hash).with_key_busy(&mut locked, self.hash, work);
        // In the same step, or a claim could take along the guard of a write that has ended.
        if let Some(state) = locked.rows.get_mut(self.row) {
            state.set_committing(self.id, false);
        }
        result
        // The lock guard is dropped before `self`, whose `Drop` takes the lock again.
    }
}

impl<T> Drop for Writer<T> {
    fn drop(&mut self) {
        self.table.writer_count.fetch_sub(1, Ordering::Relaxed);
        let mut locked = self.table.lock_shard(self.hash);
        let Some(state) = locked.rows.get_mut(self.row) else { return };
        let (next, started) = state.remove_writer(self.id, self.table.seal_epoch());
        for flight in started {
            flight.is_cleared.store(true, Ordering::Release);
            flight.leader.wake();
        }
        if state.is_empty() {
            locked.rows.remove(self.hash, self.row);
        }
        drop(locked);
        if let Some(next) = next {
            // If the next writer has been cancelled, its own `Drop` notifies its successor.
            let _ignored = next.send(());
        }
    }
}
