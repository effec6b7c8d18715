//! Waits for a flight until it completes, the deadline passes, or a stale value can be served instead.

use std::{future::Future, time::Duration};

use tokio::time::Instant;

use super::ReadPath;
use crate::{
    Error, Key,
    cluster::KeyRoute,
    flight::{WaitError, Waiter},
    group::{
        answer::Answer,
        errors::wait_error,
        fetch::{FlightResult, JoinedFlight},
    },
    message::ReceiverRole,
    placement::Slot,
    trace::SpanHandle,
};

/// How long before a peer's deadline it is sent a stale value, so that the value arrives in time. A short wait loses at
/// most a quarter.
const RETURN_TIME_MAX: Duration = Duration::from_millis(250);

/// How long past its deadline a caller waits for the owner's stale value.
const STALE_GRACE: Duration = Duration::from_millis(100);

/// Who gets the result of a wait.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Recipient {
    Caller,
    Peer,
}

/// How a wait ended, unless it failed.
pub(super) enum Waited {
    Answered(Answer),
    /// The owner may have changed, and must be looked up again.
    Rerouted,
    /// The value is another caller's, so this one needs a solo flight (G8).
    TurnedAway,
}

impl ReadPath {
    /// The fast path: waits for a flight and, if it succeeds, returns the answer. Otherwise returns `None`, and
    /// [`wait_for_flight`](Self::wait_for_flight) then gets the same result without waiting.
    #[inline]
    pub(super) fn wait_for_success(&self, joined: &mut JoinedFlight) -> impl Future<Output = Option<Answer>> {
        let (collapsed, is_solo) = (joined.collapsed, joined.waiter.is_solo());
        joined.waiter.wait_with(move |result| {
            let Ok(FlightResult::Fetched(fetched)) = result else { return None };
            if fetched.is_private || is_solo {
                return None;
            }
            if collapsed {
                self.cache.stats().loads_deduped.add(1);
            }
            Some(Answer::from_flight(fetched.clone(), collapsed, || self.cache.now()))
        })
    }

    /// Waits for a flight, falling back to a stale value if the group allows it.
    pub(super) async fn wait_for_flight(
        &self,
        key: &[u8],
        joined: JoinedFlight,
        deadline: Instant,
        recipient: Recipient,
    ) -> Result<Waited, Error> {
        let JoinedFlight { mut waiter, collapsed } = joined;
        let is_solo = waiter.is_solo();
        let flight_span = (collapsed && self.spans.is_tracing()).then(|| waiter.flight_span());
        let result = match self.patience(key, deadline, recipient) {
            None => waiter.wait_until(deadline).await,
            // Boxed so that this rare path does not enlarge every get's future.
            Some(patience) => match Box::pin(self.wait_or_serve_stale(key, waiter, patience, deadline)).await {
                Ok(result) => result,
                Err(stale) => return Ok(Waited::Answered(stale)),
            },
        };
        if result.as_ref().is_ok_and(|result| self.is_turned_away(key, result, collapsed, is_solo)) {
            return Ok(Waited::TurnedAway);
        }
        if collapsed {
            self.cache.stats().loads_deduped.add(1);
        }
        if let Some(flight) = flight_span.and_then(|read| read())
            && let Some(span) = SpanHandle::current()
        {
            span.link(flight);
        }
        let error = match result {
            Ok(FlightResult::Fetched(fetched)) => {
                return Ok(Waited::Answered(Answer::from_flight(fetched, collapsed, || self.cache.now())));
            }
            Ok(FlightResult::Reroute) => return Ok(Waited::Rerouted),
            Ok(FlightResult::Failed(error)) => error,
            Err(error) => wait_error(error),
        };
        // A write also removes the stale value, so this is never older than an acknowledged write.
        let mut stale = self.stale_fallback(key);
        if stale.is_none() && error.is_timeout() && recipient == Recipient::Caller {
            stale = Box::pin(self.ask_owner_for_stale(key, deadline)).await;
        }
        stale.map(Waited::Answered).ok_or(error)
    }

    /// Returns whether a waiter must not have its flight's result, and notes for later callers whether to expect that.
    pub(super) fn is_turned_away(&self, key: &[u8], result: &FlightResult, collapsed: bool, is_solo: bool) -> bool {
        let FlightResult::Fetched(fetched) = result else { return false };
        let is_turned_away = collapsed && fetched.is_private;
        if is_turned_away || is_solo {
            self.cache.private_keys().note(key, fetched.is_private, self.cache.now());
        }
        is_turned_away
    }

    /// Returns how long to wait before a stale value will do, if that is sooner than `deadline`.
    fn patience(&self, key: &[u8], deadline: Instant, recipient: Recipient) -> Option<Duration> {
        let soft_timeout = self.cache.settings().has_soft_timeout().then(|| self.cache.config().soft_timeout);
        let for_peer = (recipient == Recipient::Peer && self.stale_fallback(key).is_some()).then(|| {
            let left = deadline.saturating_duration_since(Instant::now());
            left - RETURN_TIME_MAX.min(left / 4)
        });
        soft_timeout.into_iter().chain(for_peer).min()
    }

    /// Asks the owner once more for a caller whose deadline has just passed. The owner may not have known that
    /// deadline, because a shared request carries the latest of its callers'.
    async fn ask_owner_for_stale(&self, key: &[u8], deadline: Instant) -> Option<Answer> {
        let grace = deadline..deadline + STALE_GRACE;
        if self.cache.config().stale_if_error.is_zero() || !grace.contains(&Instant::now()) {
            return None;
        }
        let KeyRoute::Remote(owner) = self.admission.locate_owner(Slot::of(self.cache.peer_name(), key), key) else {
            return None;
        };
        let request = self.cache.peer_request(&Key::copy_from(key).ok()?, ReceiverRole::Owner, grace.end);
        let fetched = self.responses.value_of(owner.get(request).await.ok()?)?;
        Some(Answer::from_flight(fetched, false, || self.cache.now()))
    }

    /// Waits for a flight. If `patience` elapses first and a stale value is available, returns that value as `Err`.
    async fn wait_or_serve_stale(
        &self,
        key: &[u8],
        mut waiter: Waiter<FlightResult>,
        patience: Duration,
        deadline: Instant,
    ) -> Result<Result<FlightResult, WaitError>, Answer> {
        let hard_timeout = self.cache.config().hard_timeout;
        let first_wait = waiter.wait_until(deadline.min(Instant::now() + patience)).await;
        if !matches!(first_wait, Err(WaitError::TimedOut)) {
            return Ok(first_wait);
        }
        let Some(answer) = self.stale_fallback(key) else { return Ok(waiter.wait_until(deadline).await) };
        // Keep the load alive for later callers.
        let hard_deadline = Instant::now() + hard_timeout;
        tokio::spawn(async move { waiter.wait_until(hard_deadline).await.map(drop) });
        Err(answer)
    }
}
