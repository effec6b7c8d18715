//! Waits for a flight until it completes, the deadline passes, or a stale value can be served instead.

use tokio::time::Instant;

use super::{Answer, FlightResult, Group, GroupInner, JoinedFlight, wait_error};
use crate::{
    Error,
    flight::{WaitError, Waiter},
    trace::SpanHandle,
};

impl Group {
    /// The fast path: waits for a flight and, if it succeeds, returns the answer. Otherwise returns `None`, and
    /// [`wait_for_flight`](Self::wait_for_flight) then gets the same result without waiting.
    #[inline]
    pub(super) fn wait_for_success(&self, joined: &mut JoinedFlight) -> impl Future<Output = Option<Answer>> {
        let collapsed = joined.collapsed;
        joined.waiter.wait_with(move |result| {
            let Ok(FlightResult::Fetched(fetched)) = result else { return None };
            if collapsed {
                self.0.stats.loads_deduped.add(1);
            }
            Some(Answer::from_flight(fetched.clone(), collapsed, || self.now()))
        })
    }

    /// Waits for a flight, falling back to a stale value if the group allows it. Returns `None` if the caller must look
    /// up the owner again.
    pub(super) async fn wait_for_flight(
        &self,
        key: &[u8],
        joined: JoinedFlight,
        deadline: Instant,
    ) -> Result<Option<Answer>, Error> {
        let GroupInner { stats, settings, .. } = &*self.0;
        let JoinedFlight { mut waiter, collapsed } = joined;
        let flight_span = (collapsed && self.0.tracer.is_some()).then(|| waiter.flight_span());
        let result = if !settings.has_soft_timeout() {
            waiter.wait_until(deadline).await
        } else {
            // Boxed so that this rare path does not enlarge every get's future.
            match Box::pin(self.wait_with_soft_timeout(key, waiter, deadline)).await {
                Ok(result) => result,
                Err(stale) => return Ok(Some(stale)),
            }
        };
        if collapsed {
            stats.loads_deduped.add(1);
        }
        if let Some(flight) = flight_span.and_then(|read| read())
            && let Some(span) = SpanHandle::current()
        {
            span.link(flight);
        }
        let error = match result {
            Ok(FlightResult::Fetched(fetched)) => {
                return Ok(Some(Answer::from_flight(fetched, collapsed, || self.now())));
            }
            Ok(FlightResult::Reroute) => return Ok(None),
            Ok(FlightResult::Failed(error)) => error,
            Err(error) => wait_error(error),
        };
        // A write also removes the stale value, so this is never older than an acknowledged write.
        self.stale_fallback(key).map(Some).ok_or(error)
    }

    /// Waits for a flight. If `soft_timeout` elapses first and a stale value is available, returns that value as `Err`.
    async fn wait_with_soft_timeout(
        &self,
        key: &[u8],
        mut waiter: Waiter<FlightResult>,
        deadline: Instant,
    ) -> Result<Result<FlightResult, WaitError>, Answer> {
        let config = self.config();
        let first_wait = waiter.wait_until(deadline.min(Instant::now() + config.soft_timeout)).await;
        if !matches!(first_wait, Err(WaitError::TimedOut)) {
            return Ok(first_wait);
        }
        let Some(answer) = self.stale_fallback(key) else { return Ok(waiter.wait_until(deadline).await) };
        // Keep the load alive for later callers.
        let hard_deadline = Instant::now() + config.hard_timeout;
        tokio::spawn(async move { waiter.wait_until(hard_deadline).await.map(drop) });
        Err(answer)
    }
}
