//! How a caller waits for its flight: until the flight lands, the deadline passes, or a stale value will do.

use tokio::time::Instant;

use super::{Answer, FlightResult, Group, GroupInner, JoinedFlight, wait_error};
use crate::{
    Error,
    flight::{WaitError, Waiter},
};

impl Group {
    /// Waits for a flight that brings an answer, as most do, and counts the get. `None`: the flight ended otherwise or the deadline
    /// passed, and nothing was counted; [`wait_for_flight`](Self::wait_for_flight) then finds the same without waiting.
    #[inline]
    pub(super) fn wait_for_success(&self, joined: &mut JoinedFlight) -> impl Future<Output = Option<Answer>> {
        let collapsed = joined.collapsed;
        joined.waiter.wait_with(move |result| {
            let Ok(FlightResult::Fetched(fetched)) = result else { return None };
            if collapsed {
                self.0.stats.loads_deduped.add(1);
            }
            Some(self.count_answer(Answer::from_flight(fetched.clone(), collapsed, || self.now())))
        })
    }

    /// Waits for a flight, or is content with a stale value where the group allows it. `None`: the key went elsewhere.
    pub(super) async fn wait_for_flight(
        &self,
        key: &[u8],
        joined: JoinedFlight,
        deadline: Instant,
    ) -> Result<Option<Answer>, Error> {
        let GroupInner { stats, settings, .. } = &*self.0;
        let JoinedFlight { mut waiter, collapsed } = joined;
        let result = if !settings.has_soft_timeout() {
            waiter.wait_until(deadline).await
        } else {
            // In a box, as every get would have to make room for it.
            match Box::pin(self.wait_with_soft_timeout(key, waiter, deadline)).await {
                Ok(result) => result,
                Err(stale) => return Ok(Some(stale)),
            }
        };
        if collapsed {
            stats.loads_deduped.add(1);
        }
        let error = match result {
            Ok(FlightResult::Fetched(fetched)) => {
                return Ok(Some(Answer::from_flight(fetched, collapsed, || self.now())));
            }
            Ok(FlightResult::Reroute) => return Ok(None),
            Ok(FlightResult::Failed(error)) => error,
            Err(error) => wait_error(error),
        };
        // What overtook the key also took the stale value away, so that this can't be older than an acknowledged write.
        self.stale_fallback(key).map(Some).ok_or(error)
    }

    /// Waits for a flight; answers with a stale value if there is one when `soft_timeout` has passed.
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
        // The load goes on for later callers.
        let hard_deadline = Instant::now() + config.hard_timeout;
        tokio::spawn(async move { waiter.wait_until(hard_deadline).await.map(drop) });
        Err(answer)
    }
}
