//! [`Origin`]: a group's loader and store, with what every request to them is subject to: the limit on how many are under way,
//! `hard_timeout`, the longest value, and that a panic is a failure.

use std::{future::Future, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::FutureExt;
use tokio::time::Instant;

use super::{
    GroupConfig,
    circuit_breaker::{CircuitBreaker, LoadAdmission},
    origin_limiter::{OriginLimiter, OriginPermit},
    origin_queue::PermitKind,
};
use crate::{
    Clock, Error, ErrorKind, Found, Key, LoadError, LoadRequest, Loaded, Loader, Store, Update, UpdateError, Value,
    halves::Halves,
    stats::{OriginStats, RequestResult},
};

/// How many requests for parts of a batch may fail in a row, beyond those that it takes to find one key that fails: then the others would too.
const EXTRA_FAILURES_MAX: u32 = 3;

pub(super) struct Origin {
    loader: Arc<dyn Loader>,
    /// Where writes go, if they do.
    store: Option<Arc<dyn Store>>,
    limiter: OriginLimiter,
    breaker: CircuitBreaker,
}

/// The right to load something.
pub(super) struct LoadPermit {
    permit: OriginPermit,
    /// How many requests the origin had answered when it was given.
    response_count: u64,
}

/// What a load is subject to.
#[derive(Clone, Copy)]
pub(super) struct LoadContext<'a> {
    pub(super) config: &'a GroupConfig,
    pub(super) clock: &'a dyn Clock,
    pub(super) stats: &'a OriginStats,
}

/// What a load brought.
pub(super) struct OriginValue {
    /// `None`: there is no such key.
    pub(super) value: Option<Value>,
    /// How long the origin says that it may be kept, if it says so.
    pub(super) ttl: Option<Duration>,
}

impl Origin {
    /// `seed` decides the jitter of its pauses.
    pub(super) fn new(
        loader: Arc<dyn Loader>,
        store: Option<Arc<dyn Store>>,
        config: &GroupConfig,
        member_count: usize,
        seed: u64,
    ) -> Self {
        let limit = OriginLimiter::new(in_flight_max(config, member_count));
        Self { loader, store, limiter: limit, breaker: CircuitBreaker::new(seed) }
    }

    /// Whether it takes writes.
    pub(super) fn is_writable(&self) -> bool {
        self.store.is_some()
    }

    /// Waits for its turn to make a change, for a caller that has time until then.
    pub(super) async fn acquire_write_permit(&self, deadline: Instant) -> Result<OriginPermit, Error> {
        self.limiter.acquire(PermitKind::Write(Some(deadline))).await
    }

    /// Waits for its turn to make changes, however long that takes, which is independent of this.
    pub(super) fn acquire_flush_permit(&self) -> impl Future<Output = OriginPermit> + Send + use<> {
        let limit = self.limiter.clone();
        async move {
            loop {
                // Only a request that has a deadline is refused.
                if let Ok(permit) = limit.acquire(PermitKind::Write(None)).await {
                    return permit;
                }
            }
        }
    }

    /// Whether a key may be loaded now.
    ///
    /// # Errors
    ///
    /// The last failure of the key or the origin, and when it is tried again.
    pub(super) fn admit(&self, key: &Key) -> Result<LoadAdmission, Error> {
        self.breaker.admit(key)
    }

    /// Whether a load of a key would only be refused now.
    pub(super) fn would_reject(&self, key: &Key) -> bool {
        self.breaker.would_reject(key)
    }

    /// Waits for its turn to load what was admitted, for callers that have time until then.
    pub(super) async fn acquire_load_permit(
        &self,
        admitted: LoadAdmission,
        deadline: Instant,
    ) -> Result<LoadPermit, Error> {
        let permit = self.limiter.acquire(PermitKind::Load(deadline)).await?;
        // It may have been found to be away meanwhile.
        match self.breaker.outage_error() {
            Some(error) if admitted == LoadAdmission::Load => Err(error),
            _ => Ok(LoadPermit { permit: permit.for_load(), response_count: self.breaker.response_count() }),
        }
    }

    /// Makes a change, within its deadline. From here on nobody can tell that nothing was done, unless the origin says so.
    pub(super) async fn update(
        &self,
        update: Update,
        _permit: OriginPermit,
        clock: &dyn Clock,
        stats: &OriginStats,
    ) -> Result<(), UpdateError> {
        let Some(store) = &self.store else { return Err(UpdateError::refused("the origin takes no writes")) };
        let (start, deadline) = (clock.now(), update.deadline);
        let updating = AssertUnwindSafe(async { store.update(update).await }).catch_unwind();
        let (result, label) = match tokio::time::timeout_at(deadline, updating).await {
            Ok(Ok(Ok(()))) => (Ok(()), RequestResult::Ok),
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
        result
    }

    pub(super) fn batch_len_max(&self) -> usize {
        self.loader.batch_len_max()
    }

    pub(super) fn in_flight(&self) -> usize {
        self.limiter.in_flight()
    }

    /// Takes what the settings allow a node of so many.
    pub(super) fn resize_limit(&self, config: &GroupConfig, member_count: usize) {
        self.limiter.resize(in_flight_max(config, member_count));
    }

    /// Loads a key. Once this has begun it is not to be dropped before it ends: see [`OriginPermit`].
    pub(super) async fn load(
        &self,
        permit: LoadPermit,
        key: &Key,
        previous: Option<Value>,
        context: LoadContext<'_>,
    ) -> Result<OriginValue, Error> {
        self.load_one(&permit, key, previous, context).await
    }

    /// Loads several keys in one request; answers each in its place. If it fails, for the sake of one of them maybe, they are loaded by halves.
    /// Not to be dropped either.
    pub(super) async fn load_many(
        &self,
        permit: LoadPermit,
        keys: &[Key],
        context: LoadContext<'_>,
    ) -> Vec<Result<OriginValue, Error>> {
        let mut answers: Vec<Option<Result<OriginValue, Error>>> = keys.iter().map(|_| None).collect();
        let failure_streak_max = keys.len().ilog2() + EXTRA_FAILURES_MAX;
        let (mut halves, mut failure_streak, mut fatal_error) = (Halves::of(keys.len()), 0, None);
        while fatal_error.is_none()
            && let Some(part) = halves.next()
        {
            match self.try_load_batch(&permit, &keys[part.clone()], context).await {
                Ok(found) => {
                    answers[part].iter_mut().zip(found).for_each(|(answer, found)| *answer = Some(found));
                    failure_streak = 0;
                }
                Err(error) => {
                    failure_streak += u32::from(!error.is_about_one_key());
                    let has_retry_hint = !error.is_about_one_key() && error.origin_backoff().is_some();
                    let is_unavailable = error.is_timeout() || has_retry_hint || failure_streak > failure_streak_max;
                    fatal_error = is_unavailable.then_some(error);
                    halves.failed(part);
                }
            }
        }
        if let Some(error) = &fatal_error {
            let unanswered = keys.iter().zip(&answers).filter(|(_, answer)| answer.is_none()).map(|(key, _)| key);
            self.breaker.record_batch_failure(
                &unanswered.collect::<Vec<_>>(),
                error,
                permit.permit.acquired_at(),
                permit.response_count,
            );
        }
        let mut loaded = Vec::with_capacity(keys.len());
        for (key, answer) in keys.iter().zip(answers) {
            loaded.push(match (answer, &fatal_error) {
                (Some(answer), _) => answer,
                (None, Some(error)) => Err(error.clone()),
                (None, None) => {
                    let alone = self.load_one(&permit, key, None, context).await;
                    fatal_error = alone.as_ref().err().filter(|error| error.is_timeout()).cloned();
                    alone
                }
            });
        }
        loaded
    }

    async fn load_one(
        &self,
        permit: &LoadPermit,
        key: &Key,
        previous: Option<Value>,
        context: LoadContext<'_>,
    ) -> Result<OriginValue, Error> {
        let call = |deadline| self.loader.load(request(key.clone(), previous.clone(), context.config, deadline));
        let loaded = self.call(permit, call, context).await;
        let result = loaded.and_then(|loaded| validate_loaded(loaded, previous, context.config));
        self.record_result(permit, key, &result);
        result
    }

    /// One request for several keys. An error says nothing yet of any of them.
    async fn try_load_batch(
        &self,
        permit: &LoadPermit,
        keys: &[Key],
        context: LoadContext<'_>,
    ) -> Result<Vec<Result<OriginValue, Error>>, Error> {
        let call = |deadline| {
            let requests = keys.iter().map(|key| request(key.clone(), None, context.config, deadline)).collect();
            self.loader.load_many(requests)
        };
        let answers = self.call(permit, call, context).await?;
        if answers.len() != keys.len() {
            let message = format!("the loader was asked for {} keys and answered {}", keys.len(), answers.len());
            return Err(Error::origin(message));
        }
        let answers = answers.into_iter().zip(keys).map(|(answer, key)| {
            let result = answer.map_err(into_error).and_then(|loaded| validate_loaded(loaded, None, context.config));
            self.record_result(permit, key, &result);
            result
        });
        Ok(answers.collect())
    }

    /// Remembers whether a key could be loaded.
    fn record_result(&self, permit: &LoadPermit, key: &Key, result: &Result<OriginValue, Error>) {
        match result {
            Ok(_) => self.breaker.record_success(key),
            Err(error) => self.breaker.record_failure(key, error, permit.permit.acquired_at(), permit.response_count),
        }
    }

    /// Makes a request. All of a turn end by the same time.
    async fn call<T, F>(
        &self,
        permit: &LoadPermit,
        call: impl FnOnce(Instant) -> F,
        context: LoadContext<'_>,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, LoadError>>,
    {
        let LoadContext { config, clock, stats } = context;
        let (start, deadline) = (clock.now(), permit.permit.acquired_at() + config.hard_timeout);
        // A loader may panic before its first await, too.
        let loading = AssertUnwindSafe(async { call(deadline).await }).catch_unwind();
        let (result, label) = match tokio::time::timeout_at(deadline, loading).await {
            Ok(Ok(Ok(loaded))) => (Ok(loaded), RequestResult::Ok),
            Ok(Ok(Err(error))) => (Err(into_error(error)), RequestResult::Error),
            Ok(Err(_panic)) => {
                (Err(Error::origin("the loader panicked: see the node's standard error")), RequestResult::Error)
            }
            Err(_elapsed) => (Err(Error::timed_out("the origin was asked")), RequestResult::Timeout),
        };
        stats.duration.observe(clock.now().since(start));
        stats.results.of(label).add(1);
        result
    }
}

/// How many requests a node of so many may have under way: its share of the cluster's budget, if there is one.
fn in_flight_max(config: &GroupConfig, member_count: usize) -> usize {
    match config.origin_budget {
        0 => config.origin_concurrency,
        budget => (budget / member_count.max(1)).clamp(1, config.origin_concurrency),
    }
}

fn request(key: Key, previous: Option<Value>, config: &GroupConfig, deadline: Instant) -> LoadRequest {
    LoadRequest { key, previous, value_len_max: config.value_len_max, deadline }
}

/// What a loader's answer comes to: no value that is too long, and the `previous` one where nothing changed.
fn validate_loaded(loaded: Loaded, previous: Option<Value>, config: &GroupConfig) -> Result<OriginValue, Error> {
    let max = config.value_len_max;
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
            return Err(Error::origin("the origin says that nothing changed, but was not told of a value"));
        }
    };
    Ok(OriginValue { value, ttl: loaded.ttl })
}

pub(super) fn into_error(error: LoadError) -> Error {
    match error.downcast::<Error>() {
        Ok(error) => *error,
        Err(other) => Error::origin(other),
    }
}
