//! [`Origin`]: wraps a group's loader and backing store. It enforces the concurrency limit, `hard_timeout` and the
//! maximum value size, and turns panics into errors. It knows nothing of what is cached, or of who owns a key.

mod batch;
mod circuit_breaker;
mod limiter;
mod log;
mod nested;
mod pause;
mod queue;
mod streak;

use std::{
    future::Future,
    panic::AssertUnwindSafe,
    pin::pin,
    slice,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use tokio::time::{Instant, sleep_until};

use self::{
    batch::BatchLoad,
    circuit_breaker::CircuitBreaker,
    limiter::{OriginLimiter, OriginPermit},
    log::OriginLog,
    queue::PermitKind,
};
pub(crate) use self::{
    circuit_breaker::BreakerVerdict,
    nested::{CallPermit, OriginCall, as_request},
    pause::{PAUSED_ATTEMPTS_MAX, asks_for_pause},
};
use crate::{
    Clock, Error, ErrorKind, Found, Key, LoadError, LoadRequest, Loaded, Loader, Members, Store, Update, UpdateError,
    Value,
    cluster::Cluster,
    ports::{origin_scope::OriginScope, origin_store::Applied},
    stats::{OriginStats, RequestResult},
    trace::{OpenSpan, SpanKind, within},
};

pub(crate) struct Origin {
    loader: Arc<dyn Loader>,
    /// The target of writes, if the group writes through.
    store: Option<Arc<dyn Store>>,
    scope: OriginScope,
    limiter: OriginLimiter,
    breaker: CircuitBreaker,
    pub(crate) log: OriginLog,
    /// How many batches have served as probes.
    batch_probes: AtomicUsize,
    has_waited_for_cache: AtomicBool,
}

/// A permit to load one key or one batch.
pub(crate) struct LoadPermit {
    permit: OriginPermit,
    /// How many requests the origin had answered when the permit was granted.
    response_count: u64,
    verdict: BreakerVerdict,
}

/// A [`LoadPermit`] that is in use.
struct RunningLoad {
    permit: Arc<CallPermit>,
    acquired_at: Instant,
    response_count: u64,
}

impl RunningLoad {
    fn begin(LoadPermit { permit, response_count, .. }: LoadPermit) -> Self {
        Self { acquired_at: permit.acquired_at(), permit: CallPermit::new(permit), response_count }
    }

    /// Returns the deadline that all calls under this permit share.
    fn deadline(&self, limits: &OriginLimits) -> Instant {
        self.acquired_at + limits.hard_timeout
    }
}

/// The settings of a group that apply to its origin. `GroupConfig` explains them.
pub(crate) struct OriginLimits {
    pub(crate) hard_timeout: Duration,
    pub(crate) value_len_max: usize,
    pub(crate) concurrency: usize,
    pub(crate) budget: usize,
}

/// The limits, clock and metrics that a load uses.
#[derive(Clone, Copy)]
pub(crate) struct LoadContext<'a> {
    pub(crate) limits: &'a OriginLimits,
    pub(crate) clock: &'a dyn Clock,
    pub(crate) stats: &'a OriginStats,
}

/// The validated result of a load.
pub(crate) struct OriginValue {
    /// `None` if the key does not exist.
    pub(crate) value: Option<Value>,
    /// The ttl that the origin specified, if any.
    pub(crate) ttl: Option<Duration>,
}

impl Origin {
    /// `seed` seeds the backoff jitter.
    pub(crate) fn new(
        group: Arc<str>,
        loader: Arc<dyn Loader>,
        store: Option<Arc<dyn Store>>,
        limits: &OriginLimits,
        names_keys: bool,
        cluster: &Cluster,
        seed: u64,
    ) -> Self {
        let limiter = OriginLimiter::new(in_flight_max(limits, cluster.view().members(), cluster.name()));
        let log = OriginLog::new(group, loader.address(), names_keys);
        Self {
            loader,
            store,
            scope: cluster.origin_scope.clone(),
            limiter,
            log,
            breaker: CircuitBreaker::new(seed),
            batch_probes: AtomicUsize::new(0),
            has_waited_for_cache: AtomicBool::new(false),
        }
    }

    pub(crate) fn is_writable(&self) -> bool {
        self.store.is_some()
    }

    /// Waits until `deadline` for a permit to write through, and for the end of a pause that the origin has asked for.
    pub(crate) async fn acquire_write_permit(&self, deadline: Instant) -> Result<OriginPermit, Error> {
        let acquire = || async move {
            self.breaker.check_not_paused()?;
            let permit = self.limiter.acquire(PermitKind::Write(Some(deadline))).await?;
            self.breaker.begin_request().map(|()| permit)
        };
        self.outlast_pauses(deadline, acquire).await
    }

    /// Runs `attempt`, and repeats it after each pause that makes it fail, provided that the pause ends before
    /// `deadline`.
    pub(crate) async fn outlast_pauses<T, F>(&self, deadline: Instant, attempt: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let error = match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            match self.retry_time(&error) {
                Some(at) if at < deadline && attempts < PAUSED_ATTEMPTS_MAX => sleep_until(at).await,
                _ => return Err(error.without_origin_backoff()),
            }
        }
    }

    /// Returns when to repeat a request that has failed with `error`, if a pause was the cause.
    pub(crate) fn retry_time(&self, error: &Error) -> Option<Instant> {
        asks_for_pause(error).then(|| self.pause_end().unwrap_or_else(Instant::now))
    }

    /// Waits without a deadline for a permit to flush, and for the end of any pause.
    pub(crate) async fn acquire_flush_permit(&self) -> OriginPermit {
        loop {
            let permit = self.limiter.clone().acquire_without_deadline().await;
            let Some(end) = self.pause_end() else { return permit };
            drop(permit);
            sleep_until(end).await;
        }
    }

    /// Returns when the pause that the origin has asked for ends, if it has not yet.
    pub(crate) fn pause_end(&self) -> Option<Instant> {
        self.breaker.pause_end()
    }

    /// Counts the failures of one request's writes, and begins the pause that they ask for.
    pub(crate) fn record_writes(&self, results: &[Result<Applied, UpdateError>]) {
        self.log.count_failed_write(results);
        let failures = results.iter().filter_map(|result| result.as_ref().err()?.cause());
        failures.for_each(|error| self.breaker.record_write_failure(error));
    }

    /// Decides whether `key` may be loaded now.
    ///
    /// # Errors
    ///
    /// During a backoff, returns the last failure of the key or the origin, with a retry hint.
    pub(crate) fn admit(&self, key: &Key) -> Result<BreakerVerdict, Error> {
        self.breaker.admit(key)
    }

    /// Returns whether a load of `key` would be rejected now.
    pub(crate) fn would_reject(&self, key: &Key) -> bool {
        self.breaker.would_reject(key)
    }

    /// Waits until `deadline` for a permit to run an admitted load.
    pub(crate) async fn acquire_load_permit(
        &self,
        admitted: BreakerVerdict,
        deadline: Instant,
    ) -> Result<LoadPermit, Error> {
        let permit = self.limiter.acquire(PermitKind::Load(deadline)).await?;
        Ok(LoadPermit { permit, response_count: self.breaker.response_count(), verdict: admitted })
    }

    /// Writes a change to the origin within its deadline. Any failure is indeterminate, unless the origin reports that
    /// nothing changed.
    pub(crate) async fn update(
        &self,
        update: Update,
        permit: &Arc<CallPermit>,
        clock: &dyn Clock,
        stats: &OriginStats,
    ) -> Result<Applied, UpdateError> {
        let Some(store) = &self.store else { return Err(UpdateError::refused("the origin takes no writes")) };
        let (start, deadline, running) = (clock.now(), update.deadline, OriginCall::write(self, &update.key, permit));
        let key = update.key.clone();
        let updating = pin!(AssertUnwindSafe(async { store.update_and_confirm(update).await }).catch_unwind());
        let updating = self.scope.enter(running.run(updating));
        let span = OpenSpan::child_of_current("larder.origin.write", SpanKind::Client);
        let updated = within(span.as_deref(), pin!(tokio::time::timeout_at(deadline, updating))).await;
        let (result, label) = match updated {
            Ok(Ok(Ok(applied))) => (Ok(applied), RequestResult::Ok),
            Ok(Ok(Err(error))) => (Err(error), RequestResult::Error),
            Ok(Err(_panic)) => {
                (Err(UpdateError::unknown("the store panicked: see the node's standard error")), RequestResult::Error)
            }
            Err(_elapsed) => {
                (Err(UpdateError::Unknown(Error::timed_out("the origin was written").into())), RequestResult::Timeout)
            }
        };
        stats.duration.observe(clock.now().since(start));
        stats.results.of(label).add(1);
        if let Err(error) = &result {
            self.log.write_failed(&key, error);
            self.record_writes(slice::from_ref(&result));
        } else {
            self.breaker.record_write_success();
        }
        match (span, &result) {
            (None, _) => {}
            (Some(span), Ok(_)) => span.end(),
            (Some(span), Err(error)) => span.fail(update_error_kind(error), error),
        }
        result
    }

    pub(crate) fn applies_expiry(&self) -> bool {
        self.store.as_ref().is_some_and(|store| store.applies_expiry())
    }

    pub(crate) fn reads_back(&self) -> bool {
        self.store.as_ref().is_some_and(|store| store.reads_back())
    }

    /// Loads a key that has just been written, under the write's permit. Returns `None` if that fails or misses
    /// `deadline`.
    pub(crate) async fn read_back(
        &self,
        key: &Key,
        permit: &Arc<CallPermit>,
        deadline: Instant,
        context: LoadContext<'_>,
    ) -> Option<OriginValue> {
        let call = |deadline| self.loader.load(request(key.clone(), None, context.limits, deadline));
        let loaded = self.call(OriginCall::load(self, key, Some(permit)), 1, deadline, call, context).await;
        let found = loaded.and_then(|loaded| validate_loaded(loaded, None, context.limits));
        if let Err(error) = &found {
            self.log.read_failed("read after a write", key, error);
            self.breaker.record_write_failure(error);
        }
        found.ok()
    }

    pub(crate) fn loader(&self) -> &dyn Loader {
        &*self.loader
    }

    pub(crate) fn has_queries_in_keys(&self) -> bool {
        self.loader.has_queries_in_keys()
    }

    pub(crate) fn yields_to_negative_ttl(&self) -> bool {
        self.loader.yields_to_zero_negative_ttl()
    }

    pub(crate) fn can_read(&self, value: &Value) -> bool {
        self.loader.can_read(value)
    }

    pub(crate) fn batch_len_max(&self) -> usize {
        self.loader.batch_len_max()
    }

    /// Returns whether any load so far has waited for a key of this or another group.
    pub(crate) fn has_waited_for_cache(&self) -> bool {
        self.has_waited_for_cache.load(Ordering::Relaxed)
    }

    /// Returns whether a further load had better share its call with others.
    pub(crate) fn is_busy(&self) -> bool {
        self.limiter.is_busy()
    }

    pub(crate) async fn wait_while_busy(&self) {
        self.limiter.wait_while_busy().await;
    }

    /// Returns the mean time of a load, once the origin has answered any.
    pub(crate) fn load_latency(&self) -> Option<Duration> {
        (self.breaker.response_count() > 0).then(|| self.limiter.load_latency())
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.limiter.in_flight()
    }

    /// Recomputes this node's concurrency limit from the configuration and the member list.
    pub(crate) fn resize_limit(&self, limits: &OriginLimits, members: &Members, me: &str) {
        self.limiter.resize(in_flight_max(limits, members, me));
    }

    /// Loads a key. Once started, the future must run to completion: see [`OriginPermit`].
    pub(crate) async fn load(
        &self,
        permit: LoadPermit,
        key: &Key,
        previous: Option<Value>,
        context: LoadContext<'_>,
    ) -> Result<OriginValue, Error> {
        // An outage may have started during the wait for the permit.
        if permit.verdict == BreakerVerdict::Load
            && let Some(error) = self.breaker.outage_error(key)
        {
            return Err(error);
        }
        self.breaker.begin_request()?;
        self.load_one(&RunningLoad::begin(permit), key, previous, context).await
    }

    /// Loads several keys in one request. Calls `deliver` once for each key, with its place and result, as soon as the
    /// result is known. If the time runs out, or the loader misses a key of its own group, the rest are left to be
    /// loaded separately.
    /// Once started, the future must run to completion.
    pub(crate) async fn load_many(
        &self,
        permit: LoadPermit,
        keys: &[Key],
        context: LoadContext<'_>,
        mut deliver: impl FnMut(usize, Result<OriginValue, Error>),
    ) {
        let verdict = permit.verdict;
        if verdict == BreakerVerdict::Load {
            // An outage may have started during the wait for the permit. An unused permit must not count as a response.
            let refusals: Option<Vec<Error>> = keys.iter().map(|key| self.breaker.outage_error(key)).collect();
            if let Some(refusals) = refusals {
                return refusals.into_iter().enumerate().for_each(|(place, error)| deliver(place, Err(error)));
            }
        }
        if let Err(error) = self.breaker.begin_request() {
            return (0..keys.len()).for_each(|place| deliver(place, Err(error.clone())));
        }
        let permit = RunningLoad::begin(permit);
        if verdict == BreakerVerdict::Load && !self.breaker.has_outage() {
            return BatchLoad::new(self, &permit, keys, context, deliver).run().await;
        }
        let mut places: Vec<usize> = (0..keys.len()).collect();
        if verdict == BreakerVerdict::Probe {
            // Probe with one key, because a failed batch would be followed by many more requests. The keys take turns,
            // so that a key that always fails cannot hide the origin's recovery.
            let probe = places.remove(self.batch_probes.fetch_add(1, Ordering::Relaxed) % keys.len());
            deliver(probe, self.load_one(&permit, &keys[probe], None, context).await);
        }
        places.retain(|&place| {
            let Some(error) = self.breaker.outage_error(&keys[place]) else { return true };
            deliver(place, Err(error));
            false
        });
        let others: Vec<Key> = places.iter().map(|&place| keys[place].clone()).collect();
        BatchLoad::new(self, &permit, &others, context, |other, result| deliver(places[other], result)).run().await;
    }

    async fn load_one(
        &self,
        permit: &RunningLoad,
        key: &Key,
        previous: Option<Value>,
        context: LoadContext<'_>,
    ) -> Result<OriginValue, Error> {
        let call = |deadline| self.loader.load(request(key.clone(), previous.clone(), context.limits, deadline));
        let running = OriginCall::load(self, key, Some(&permit.permit));
        let loaded = self.call(running, 1, permit.deadline(context.limits), call, context).await;
        let result = loaded.and_then(|loaded| validate_loaded(loaded, previous, context.limits));
        self.record_result(permit, key, &result);
        result
    }

    /// Reports the result of a load to the circuit breaker, and logs a failure.
    fn record_result(&self, permit: &RunningLoad, key: &Key, result: &Result<OriginValue, Error>) {
        if permit.permit.has_waited() {
            self.has_waited_for_cache.store(true, Ordering::Relaxed);
        }
        match result {
            Ok(_) => self.breaker.record_success(key),
            // A key that the loader rejects is the client's mistake, and says nothing about the origin.
            Err(error) if error.is_invalid() => {}
            Err(error) => {
                self.log.load_failed(key, error);
                self.breaker.record_failure(key, error, permit.acquired_at, permit.response_count);
            }
        }
    }

    /// Calls the loader, catching panics and recording metrics.
    async fn call<T, F>(
        &self,
        running: OriginCall,
        key_count: usize,
        deadline: Instant,
        call: impl FnOnce(Instant) -> F,
        context: LoadContext<'_>,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, LoadError>>,
    {
        let LoadContext { clock, stats, .. } = context;
        let start = clock.now();
        // A loader may panic before its first await, too.
        let loading = pin!(AssertUnwindSafe(async { call(deadline).await }).catch_unwind());
        let loading = self.scope.enter(running.run(loading));
        let span = OpenSpan::child_of_current("larder.origin.load", SpanKind::Client);
        let loaded = within(span.as_deref(), pin!(tokio::time::timeout_at(deadline, loading))).await;
        let (result, label) = match loaded {
            Ok(Ok(Ok(loaded))) => (Ok(loaded), RequestResult::Ok),
            Ok(Ok(Err(error))) => (Err(Error::from_origin(error)), RequestResult::Error),
            Ok(Err(_panic)) => {
                (Err(Error::origin("the loader panicked: see the node's standard error")), RequestResult::Error)
            }
            Err(_elapsed) => (Err(Error::timed_out("the origin was asked")), RequestResult::Timeout),
        };
        stats.duration.observe(clock.now().since(start));
        stats.results.of(label).add(1);
        if let Some(span) = span {
            span.set("larder.keys", key_count);
            span.end_as(&result);
        }
        result
    }
}

const fn update_error_kind(error: &UpdateError) -> &'static str {
    match error {
        UpdateError::Refused(_) => "refused",
        UpdateError::Unreached(_) => "unreached",
        UpdateError::Conflict => "conflict",
        UpdateError::Unknown(_) => "indeterminate",
    }
}

/// Returns this node's concurrency limit: `origin_concurrency`, capped at its share of `origin_budget` if that is set.
/// The first members in the list share the remainder of the budget.
fn in_flight_max(limits: &OriginLimits, members: &Members, me: &str) -> usize {
    let (budget, count) = (limits.budget, members.len().max(1));
    if budget == 0 {
        return limits.concurrency;
    }
    let has_extra = members.position(me).is_some_and(|place| place < budget % count);
    (budget / count + usize::from(has_extra)).clamp(1, limits.concurrency)
}

fn request(key: Key, previous: Option<Value>, limits: &OriginLimits, deadline: Instant) -> LoadRequest {
    LoadRequest { key, previous, value_len_max: limits.value_len_max, deadline }
}

/// Validates a loader's response: rejects an oversized value and resolves "unchanged" to `previous`.
fn validate_loaded(loaded: Loaded, previous: Option<Value>, limits: &OriginLimits) -> Result<OriginValue, Error> {
    let max = limits.value_len_max;
    let value = match loaded.found {
        Found::Value(value) if value.len() > max => {
            let len = value.len();
            return Err(Error::new(
                ErrorKind::TooLarge,
                format!("the value at the origin has {len} bytes: max_value is {max}"),
            ));
        }
        Found::Value(value) => Some(value),
        Found::Nothing => None,
        Found::Unchanged if previous.is_some() => previous,
        Found::Unchanged => {
            return Err(Error::origin("the origin says that nothing changed, but the request had no previous value"));
        }
    };
    Ok(OriginValue { value, ttl: loaded.ttl })
}
