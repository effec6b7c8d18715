//! [`Waiter`]: a caller's handle for receiving a flight's result.

use std::{
    future::Future,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
};

use tokio::time::Instant;

use super::{Flight, WaitError};
use crate::trace::TraceContext;

/// Receives a flight's result. Dropping it leaves the flight.
pub struct Waiter<T: Clone> {
    flight: Arc<Flight<T>>,
    deadline: Instant,
    /// This waiter's index in the waker list, once it has been polled.
    waker_index: Option<u32>,
    has_result: bool,
}

impl<T: Clone> Waiter<T> {
    pub(super) fn new(flight: Arc<Flight<T>>, deadline: Instant) -> Self {
        Self { flight, deadline, waker_index: None, has_result: false }
    }

    #[inline]
    pub(crate) fn is_solo(&self) -> bool {
        self.flight.is_solo
    }

    /// Returns a function that reads the flight's span. Call it after waiting, because the leader may set the span
    /// after this waiter joined.
    pub(crate) fn flight_span(&self) -> impl FnOnce() -> Option<TraceContext> + use<T> {
        let flight = self.flight.clone();
        move || flight.span.get().map(|(span, _)| span.context())
    }
}

impl<T: Clone + Send + Sync + 'static> Waiter<T> {
    /// Waits for the result until the deadline that was given when joining.
    ///
    /// # Errors
    ///
    /// Returns a [`WaitError`] if the deadline passes or the leader is dropped.
    pub async fn wait(mut self) -> Result<T, WaitError> {
        self.wait_until(self.deadline).await
    }

    /// Waits for the result until `deadline`. Can be called again after a timeout.
    ///
    /// # Errors
    ///
    /// [`WaitError::TimedOut`] if there is no result by then.
    pub fn wait_until(&mut self, deadline: Instant) -> impl Future<Output = Result<T, WaitError>> + Send {
        std::future::poll_fn(move |cx| self.poll(cx, deadline, |result| result.cloned()))
    }

    /// Like [`wait`](Self::wait), but passes the result to `read` by reference and can be called again. `read` runs
    /// under a lock, so it must be short.
    pub(crate) fn wait_with<R>(&mut self, read: impl Fn(Result<&T, WaitError>) -> R) -> impl Future<Output = R> {
        std::future::poll_fn(move |cx| self.poll(cx, self.deadline, &read))
    }

    #[inline]
    fn poll<R>(
        &mut self,
        cx: &Context<'_>,
        deadline: Instant,
        read: impl FnOnce(Result<&T, WaitError>) -> R,
    ) -> Poll<R> {
        let table = &self.flight.table;
        let mut completion = self.flight.completion.lock();
        if let Some(result) = &completion.result {
            self.has_result = true;
            return Poll::Ready(read(result.as_ref().ok_or(WaitError::LeaderLost)));
        }
        let is_first_poll = self.waker_index.is_none();
        match self.waker_index {
            Some(index) => completion.wakers.update(index, deadline, cx.waker().clone()),
            None => self.waker_index = Some(completion.wakers.add(deadline, cx.waker().clone())),
        }
        let due = &table.shard(self.flight.hash).due;
        let is_alarm_set = table.alarm.is_set_for(due, deadline);
        drop(completion);
        // Skip the clock read on the first poll: an expired deadline triggers the alarm anyway.
        if !is_first_poll && deadline <= Instant::now() {
            return Poll::Ready(read(Err(WaitError::TimedOut)));
        }
        if !is_alarm_set {
            table.alarm.set_for(due, deadline, table);
        }
        Poll::Pending
    }
}

impl<T: Clone> Drop for Waiter<T> {
    fn drop(&mut self) {
        if self.has_result {
            return;
        }
        let flight = &self.flight;
        {
            let mut completion = flight.completion.lock();
            if completion.result.is_some() {
                return;
            }
            if let Some(index) = self.waker_index {
                completion.wakers.remove(index);
            }
        }
        if flight.state(&mut flight.lock_shard()).is_some_and(|state| state.leave(flight.id)) {
            flight.is_abandoned.store(true, Ordering::Release);
            flight.leader.wake();
        }
    }
}
