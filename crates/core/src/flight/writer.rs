//! [`Writer`]: a place in a key's queue of writers.

use std::sync::{Arc, atomic::Ordering};

use tokio::sync::oneshot;

use super::{FlightId, FlightTable, RowIndex};

/// A place in a key's queue of writers. While it is there the key is guarded; dropped, it leaves the queue.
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
/// let mut writer = flights.write(&key).expect("nobody else writes");
/// writer.turn().await;
/// // Who comes meanwhile waits, so that it can't bring what the write is about to replace.
/// let deadline = Instant::now() + Duration::from_secs(1);
/// let Boarding::Leads(leader, waiter) = flights.board(&key, deadline) else { unreachable!() };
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
    /// `None`: it has its turn.
    pub(super) turn: Option<oneshot::Receiver<()>>,
}

impl<T> Writer<T> {
    /// Waits for its turn: those who came before have ended.
    pub async fn turn(&mut self) {
        if let Some(turn) = &mut self.turn {
            // The sender is in the table until this one has its turn or goes.
            drop(turn.await);
            self.turn = None;
        }
    }

    /// Says that it does from here on what can't be undone, if `check` agrees, which is asked in one step with that. Whether it
    /// does.
    pub fn begin_commit(&self, check: impl FnOnce() -> bool) -> bool {
        let mut locked = self.table.lock_shard(self.hash);
        if !check() {
            return false;
        }
        if let Some(state) = locked.rows.get_mut(self.row) {
            state.begin_commit(self.id);
        }
        true
    }

    /// Ends the write: runs `work` while nothing of the key lands or begins, and leaves the queue.
    pub fn end<R>(self, work: impl FnOnce() -> R) -> R {
        self.table.shard(self.hash).with_key_busy(&mut self.table.lock_shard(self.hash), self.hash, work)
        // The lock goes first, then the place in the queue.
    }
}

impl<T> Drop for Writer<T> {
    fn drop(&mut self) {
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
            // Who has gone meanwhile passes the turn on as it goes.
            let _ignored = next.send(());
        }
    }
}
