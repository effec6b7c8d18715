//! [`Leader`]: the handle that runs and completes a flight.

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
use crate::{
    Key,
    trace::{OpenSpan, SpanHandle},
};

/// The handle held by the task that does a flight's work. If it is dropped without calling
/// [`complete`](Self::complete), the waiters get [`WaitError::LeaderLost`](super::WaitError::LeaderLost).
pub struct Leader<T: Clone> {
    flight: Arc<Flight<T>>,
    is_complete: bool,
}

impl<T: Clone> Leader<T> {
    pub(super) fn new(flight: Arc<Flight<T>>) -> Self {
        Self { flight, is_complete: false }
    }

    /// Returns the flight's key.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.flight.key
    }

    pub(crate) fn is_solo(&self) -> bool {
        self.flight.is_solo
    }

    /// Returns the flight's span, if it is traced.
    #[inline]
    pub(crate) fn span(&self) -> Option<&SpanHandle> {
        self.flight.span.get().map(|(span, _)| &**span)
    }

    /// Gives the flight a span, which ends with the flight. It fails if `error_of` finds an error in the result.
    pub(crate) fn set_span(&self, span: OpenSpan, error_of: super::ErrorOf<T>) -> &SpanHandle {
        &self.flight.span.get_or_init(|| (span, error_of)).0
    }

    /// Returns whether the flight may start its work.
    #[must_use]
    pub fn is_cleared(&self) -> bool {
        self.flight.is_cleared.load(Ordering::Acquire)
    }

    /// Waits until the flight may start: its key has no writers and fewer than [`UNDER_WAY_MAX`](super::UNDER_WAY_MAX)
    /// running flights.
    pub async fn cleared(&self) {
        self.wait_for_flag(&self.flight.is_cleared).await;
    }

    /// Waits until all waiters have left.
    pub async fn abandoned(&self) {
        self.wait_for_flag(&self.flight.is_abandoned).await;
    }

    /// Waits until `flag` is set. There is only one waker, so only the leader's task may call this.
    async fn wait_for_flag(&self, flag: &AtomicBool) {
        std::future::poll_fn(|cx| {
            self.flight.leader.register(cx.waker());
            if flag.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Runs `work` once the flight may start. If all waiters leave first, drops it and returns `None`.
    pub async fn unless_abandoned<R>(&self, work: impl Future<Output = R>) -> Option<R> {
        tokio::select! {
            result = async { self.cleared().await; work.await } => Some(result),
            () = self.abandoned() => None,
        }
    }

    /// Returns the latest deadline of any caller that joined the flight.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let flight = &self.flight;
        flight.state(&mut flight.lock_shard()).and_then(|state| state.deadline(flight.id))
    }

    /// Returns the earliest deadline among the key's callers, including those queued behind this flight.
    pub(crate) fn first_deadline(&self) -> Option<Instant> {
        self.flight.state(&mut self.flight.lock_shard()).and_then(|state| state.first_deadline())
    }

    /// Keeps the flight joinable and its result cacheable even if all waiters leave. Returns `false` if they already
    /// have.
    #[must_use]
    pub fn keep_alive(&self) -> bool {
        let flight = &self.flight;
        flight.state(&mut flight.lock_shard()).is_some_and(|state| state.keep_alive(flight.id))
    }

    /// Returns whether the flight's result could still be cached.
    pub(crate) fn is_attached(&self) -> bool {
        let flight = &self.flight;
        flight.state(&mut flight.lock_shard()).is_some_and(|state| state.is_attached(flight.id))
    }

    /// Closes the flight to new callers.
    pub fn seal(&self) -> Sealed {
        seal(&self.flight)
    }

    /// Closes the flight to callers that arrive after `time`, unless it has such a limit already. They check it
    /// themselves, because after a pause they could get ahead of a timer.
    pub(crate) fn seal_at(&self, time: Instant) {
        let flight = &self.flight;
        if let Some(state) = flight.state(&mut flight.lock_shard()) {
            state.seal_at(flight.id, time);
        }
    }

    /// Returns a handle with which the transport can seal the flight when it sends the request.
    #[must_use]
    pub fn sealer(&self) -> Sealer<T> {
        Sealer(self.flight.clone())
    }

    /// Completes the flight with the result of `install`. Its argument is `true` if the flight is still attached, so
    /// that the result may be cached. No [write](super::Flights::try_write) to the key can run until `install` returns.
    pub fn complete(mut self, install: impl FnOnce(bool) -> T) {
        // Set the flag afterwards, so that `Drop` fails the waiters if `install` panics.
        self.flight.complete(install);
        self.is_complete = true;
    }

    /// Completes the flight with a result that is delivered to the waiters but not cached.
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

/// The result of sealing a flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sealed {
    /// The flight has waiters, and this is their latest deadline.
    Until(Instant),
    /// The flight has no waiters, so its request need not be sent.
    Abandoned,
}

fn seal<T>(flight: &Flight<T>) -> Sealed {
    match flight.state(&mut flight.lock_shard()).and_then(|state| state.seal(flight.id)) {
        Some(deadline) => Sealed::Until(deadline),
        None => Sealed::Abandoned,
    }
}

/// A handle that can seal a flight on behalf of its leader.
pub struct Sealer<T>(Arc<Flight<T>>);

impl<T> Sealer<T> {
    /// Closes the flight to new callers.
    pub fn seal(&self) -> Sealed {
        seal(&self.0)
    }
}
