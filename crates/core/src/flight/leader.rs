//! [`Leader`]: the one who does a flight's work.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
};

use tokio::time::Instant;

use super::Flight;
use crate::Key;

/// The one who does a flight's work. Dropped without [`complete`](Self::complete), it leaves its waiters with
/// [`WaitError::LeaderLost`](super::WaitError::LeaderLost).
pub struct Leader<T: Clone> {
    flight: Arc<Flight<T>>,
    is_complete: bool,
}

impl<T: Clone> Leader<T> {
    pub(super) fn new(flight: Arc<Flight<T>>) -> Self {
        Self { flight, is_complete: false }
    }

    /// The key that the flight is of.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.flight.key
    }

    /// Whether the flight may begin.
    #[must_use]
    pub fn is_cleared(&self) -> bool {
        self.flight.is_cleared.load(Ordering::Acquire)
    }

    /// Waits until the flight may begin: fewer than [`UNDER_WAY_MAX`](super::UNDER_WAY_MAX) others of its key are under way.
    pub async fn cleared(&self) {
        self.wait_for_flag(&self.flight.is_cleared).await;
    }

    /// Waits until nobody waits for the result any more.
    pub async fn abandoned(&self) {
        self.wait_for_flag(&self.flight.is_abandoned).await;
    }

    /// Only the leader's own task may wait.
    async fn wait_for_flag(&self, flag: &AtomicBool) {
        std::future::poll_fn(|cx| {
            self.flight.leader.register(cx.waker());
            if flag.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Waits for clearance and does `work`; drops it and answers `None` if everybody has left.
    pub async fn unless_abandoned<R>(&self, work: impl Future<Output = R>) -> Option<R> {
        tokio::select! {
            result = async { self.cleared().await; work.await } => Some(result),
            () = self.abandoned() => None,
        }
    }

    /// The latest deadline of those who boarded.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let flight = &self.flight;
        flight.state(&mut flight.lock_shard()).and_then(|state| state.deadline(flight.id))
    }

    /// Goes on though everybody may leave: others can still join, and what it brings is kept. False if everybody has left already.
    #[must_use]
    pub fn keep_alive(&self) -> bool {
        let flight = &self.flight;
        flight.state(&mut flight.lock_shard()).is_some_and(|state| state.keep_alive(flight.id))
    }

    /// Seals the flight.
    pub fn seal(&self) -> Sealed {
        seal(&self.flight)
    }

    /// What seals the flight, for whoever sends its question.
    #[must_use]
    pub fn sealer(&self) -> Sealer<T> {
        Sealer(self.flight.clone())
    }

    /// Ends the flight. `install` makes the result and is told whether it may be kept: whether the flight is still
    /// attached. Nothing can [overtake](super::Flights::try_write) the key between that and the end of `install`.
    pub fn complete(mut self, install: impl FnOnce(bool) -> T) {
        // If `install` panics, the leader is dropped before it has landed.
        self.flight.complete(install);
        self.is_complete = true;
    }

    /// Ends the flight with a result that is only for its waiters: nothing is installed.
    #[inline]
    pub(crate) fn deliver(mut self, result: T) {
        self.is_complete = true;
        self.flight.finish(self.flight.lock_shard(), Some(result));
    }
}

impl<T: Clone> Drop for Leader<T> {
    fn drop(&mut self) {
        if !self.is_complete {
            self.flight.finish(self.flight.lock_shard(), None);
        }
    }
}

/// What sealing a flight comes to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sealed {
    /// Nobody joins it any more, and those who did wait until then at the latest.
    Until(Instant),
    /// Nobody waits for it: its question need not be asked.
    Abandoned,
}

fn seal<T>(flight: &Flight<T>) -> Sealed {
    match flight.state(&mut flight.lock_shard()).and_then(|state| state.seal(flight.id)) {
        Some(deadline) => Sealed::Until(deadline),
        None => Sealed::Abandoned,
    }
}

/// Seals a flight: nobody joins it any more.
pub struct Sealer<T>(Arc<Flight<T>>);

impl<T> Sealer<T> {
    /// Seals it.
    pub fn seal(&self) -> Sealed {
        seal(&self.0)
    }
}
