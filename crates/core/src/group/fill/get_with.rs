//! [`get_with`](crate::Group::get_with): fills a key from the caller's closure. If the caller cannot get a ticket, it
//! still gets a value, which is not cached.

use std::{future::Future, pin::pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::{Fill, FillPath, FillRequest, WaitEnd};
use crate::{
    Error, ErrorKind, Key, LoadError, Value,
    flight::{Flights, JoinOutcome, WaitError},
    group::{
        answer::{Answer, IsReadable},
        cache::LocalCache,
        errors::too_many_flights,
        issuer::FILL_TIME_MIN,
        limits::TIMEOUT_DEFAULT,
        ticket_calls::slow_holder_error,
    },
    message::TIMEOUT_MAX,
    origin::{CallPermit, OriginCall},
    support::NodeRuntime,
};

/// How many other callers on its node a [`Group::get_with`](crate::Group::get_with) lets load in vain before it stops
/// waiting for a ticket. Otherwise the callers of a key that can't be cached, because it is too large or keeps
/// changing, would load one after another until they time out.
const TICKET_PASSES_MAX: u32 = 2;

/// How long a caller whose load has failed waits for the owner's stale value.
const STALE_WAIT: Duration = Duration::from_secs(1);

/// How often a group warns that it can't cache what its callers load.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// What a caller's closure has loaded, with a ttl in the place of the group's.
type Filled = (Option<Value>, Option<Duration>);

impl FillPath {
    /// Like [`get_with`](crate::Group::get_with), but `load` also returns a ttl, and a stale value must be readable.
    /// With `replaces_unreadable`, a cached value that is not readable counts as a miss.
    ///
    /// # Errors
    ///
    /// As for [`get_with`](crate::Group::get_with).
    pub async fn get_with<F>(
        self: &Arc<Self>,
        key: &[u8],
        is_readable: IsReadable<'_>,
        replaces_unreadable: bool,
        load: impl FnOnce() -> F,
    ) -> Result<Answer, Error>
    where
        F: Future<Output = Result<Filled, LoadError>>,
    {
        // A waiter must outlast a holder that hangs, or it would time out just before its turn.
        let fill_time = self.cache.config().hard_timeout.clamp(FILL_TIME_MIN, TIMEOUT_MAX - TIMEOUT_DEFAULT);
        let request = FillRequest {
            fill_time,
            timeout: fill_time + TIMEOUT_DEFAULT,
            passes_max: TICKET_PASSES_MAX,
            shares_failures: true,
            is_readable: replaces_unreadable.then_some(is_readable),
        };
        let error = match self.fill_from(key, request, load).await {
            Err(error) if !self.cache.config().stale_if_error.is_zero() => error,
            result => return result,
        };
        // The closure's error says more than one of this last attempt.
        let stale = Box::pin(self.reads.ask_for_cached(key, Instant::now() + STALE_WAIT)).await.ok().flatten();
        stale.filter(|answer| answer.value.as_ref().is_some_and(is_readable)).ok_or(error)
    }

    async fn fill_from<F>(
        self: &Arc<Self>,
        key: &[u8],
        request: FillRequest<'_>,
        load: impl FnOnce() -> F,
    ) -> Result<Answer, Error>
    where
        F: Future<Output = Result<Filled, LoadError>>,
    {
        let closures = &self.closures;
        let ticket = match self.try_get_or_ticket(key, request).await {
            Ok(WaitEnd::Got(Fill::Found(answer))) => return Ok(answer),
            Ok(WaitEnd::Got(Fill::Ticket(ticket))) => ticket,
            Ok(WaitEnd::LoadFailed(error)) => return Err(error),
            Err(error) if !is_owner_unavailable(&error) || self.cache.is_strong() => return Err(error),
            missed => {
                if let Err(error) = missed {
                    self.cache.count_failure(&error);
                    closures.warn_of_uncached_loads(&error);
                }
                let (key, runtime) = (Key::copy_from(key)?, self.cluster.runtime());
                let value = Box::pin(closures.load_without_ticket(key, request, runtime, load)).await?;
                return Ok(Answer { value, ..self.cache.not_found_answer() });
            }
        };
        let began = Instant::now();
        let key = Key::copy_from(key)?;
        let loaded = closures.run_closure(&key, load).await;
        let has_expired = began.elapsed() >= request.fill_time;
        // Once the ticket has expired, the other callers are waiting for a later load.
        if let Err(error) = &loaded
            && !has_expired
        {
            self.failures.share(&key, error);
        }
        let (value, ttl) = loaded?;
        if has_expired {
            closures.warn_of_uncached_loads(&"a load took longer than the group's hard_timeout: raise it");
        }
        if let Err(error) = Box::pin(ticket.complete(value.clone(), ttl)).await {
            // The caller has its value, so only later callers are affected: they load it again.
            self.cache.count_failure(&error);
            closures.warn_of_uncached_loads(&error);
        }
        Ok(Answer { value, ..self.cache.not_found_answer() })
    }
}

/// Runs the callers' closures, and lets callers that have no ticket share a load.
pub(super) struct ClosureLoads {
    cache: Arc<LocalCache>,
    pub(super) flights: Flights<Result<Option<Value>, Error>>,
    /// When the group last warned of uncached loads.
    warned_at: Mutex<Option<Instant>>,
}

impl ClosureLoads {
    pub(super) fn new(cache: &Arc<LocalCache>) -> Self {
        Self { cache: cache.clone(), flights: Flights::new(), warned_at: Mutex::default() }
    }

    /// Runs one caller's `load` for the callers on this node, and caches nothing. This node sees no writes of the key,
    /// so a caller never joins a load that has started (G2). At most two run at once, and later callers share the next.
    async fn load_without_ticket<F>(
        &self,
        key: Key,
        FillRequest { fill_time, timeout, .. }: FillRequest<'_>,
        runtime: &NodeRuntime,
        load: impl FnOnce() -> F,
    ) -> Result<Option<Value>, Error>
    where
        F: Future<Output = Result<Filled, LoadError>>,
    {
        let deadline = Instant::now() + timeout;
        let mut loading = pin!(async { self.run_closure(&key, load).await.map(|(value, _)| value) });
        let (leader, _waiter) = loop {
            match self.flights.join(&key, deadline) {
                JoinOutcome::Full => return Err(too_many_flights()),
                JoinOutcome::Leads(leader, waiter) => break (leader, waiter),
                JoinOutcome::Joined(waiter) => match runtime.run(|| waiter.wait()).await {
                    Ok(loaded) => return loaded,
                    // The other caller's load was cancelled or took too long.
                    Err(WaitError::LeaderLost) => {}
                    Err(_) => return Err(slow_holder_error()),
                },
            }
        };
        runtime.run(|| timeout_at(deadline, leader.cleared())).await.map_err(|_| slow_holder_error())?;
        leader.seal();
        // Only the timer is the node's. The closure stays in its caller's context.
        let limited = {
            let _context = runtime.enter();
            tokio::time::timeout(fill_time, &mut loading)
        };
        let Ok(loaded) = limited.await else {
            // Let the next caller load, as an expired ticket would.
            drop(leader);
            return loading.await;
        };
        leader.deliver(loaded.clone());
        loaded
    }

    async fn run_closure<F>(&self, key: &Key, load: impl FnOnce() -> F) -> Result<Filled, Error>
    where
        F: Future<Output = Result<Filled, LoadError>>,
    {
        let call = OriginCall::load(self, key, CallPermit::current().as_ref());
        call.run(pin!(load())).await.map_err(Error::from_origin).inspect_err(|error| self.cache.count_failure(error))
    }

    /// Logs why `get_with` does not cache. Its callers get their values, so nothing else would tell.
    fn warn_of_uncached_loads(&self, reason: &dyn std::fmt::Display) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(group = %self.cache.name(), "get_with does not cache what it loads: {reason}");
        }
    }
}

/// Returns whether the owner can't serve the group. During a rolling upgrade, it may not have the group yet.
fn is_owner_unavailable(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::OwnerUnreachable | ErrorKind::UnknownGroup | ErrorKind::Draining)
}
