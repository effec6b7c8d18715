//! [`BatchLoad`]: loads several keys in one request, and retries a request that fails.
//!
//! A failed batch does not say whether a few of its keys are bad or the origin is down. Trying it again in halves finds
//! the bad keys in few requests. During an outage that would only add to the origin's load, so whenever the halves keep
//! failing, single keys show whether the origin answers at all.

use std::ops::Range;

use tokio::time::Instant;

use super::{LoadContext, Origin, OriginCall, OriginValue, RunningLoad, asks_for_pause, request, validate_loaded};
use crate::{Error, Key, LoadError, Loaded, support::Halves};

/// After this many batch requests have failed in a row, a single key must load before the next one is sent.
const BATCH_FAILURES_MAX: usize = 2;

/// If this many single keys then fail too, the batch is given up. That takes as many bad keys, wherever they are in
/// the batch.
const PROBES_MAX: usize = 8;

/// During an outage, a running batch stops after this many single keys have failed in a row. Fewer could be bad keys,
/// which can also cause a false outage.
const OUTAGE_FAILURES_MAX: usize = 4;

/// Why a batch ends before all its keys have a result.
enum Stop {
    /// Further requests would probably fail too. The remaining keys get this error.
    Unavailable(Error),
    /// The remaining keys must be loaded separately. Either the loader needs another key of its group, or the batch's
    /// time is up, which one slow key can cause.
    Separate,
}

pub(super) struct BatchLoad<'a, D> {
    origin: &'a Origin,
    permit: &'a RunningLoad,
    context: LoadContext<'a>,
    keys: &'a [Key],
    /// Receives each key's place and result.
    deliver: D,
    is_answered: Vec<bool>,
    /// How many batch requests, and how many single keys, have failed since the origin last answered.
    batch_failures: usize,
    single_failures: usize,
    previous_error: Option<Error>,
}

impl<'a, D: FnMut(usize, Result<OriginValue, Error>)> BatchLoad<'a, D> {
    pub(super) fn new(
        origin: &'a Origin,
        permit: &'a RunningLoad,
        keys: &'a [Key],
        context: LoadContext<'a>,
        deliver: D,
    ) -> Self {
        Self {
            origin,
            permit,
            context,
            keys,
            deliver,
            is_answered: vec![false; keys.len()],
            batch_failures: 0,
            single_failures: 0,
            previous_error: None,
        }
    }

    pub(super) async fn run(mut self) {
        match self.load_all().await {
            Ok(()) | Err(Stop::Separate) => {}
            Err(Stop::Unavailable(error)) => self.give_up(&error),
        }
    }

    async fn load_all(&mut self) -> Result<(), Stop> {
        let mut halves = Halves::of(self.keys.len());
        while let Some(half) = halves.next() {
            if self.batch_failures >= BATCH_FAILURES_MAX {
                self.probe().await?;
            }
            let places = self.unanswered(half.clone());
            if places.len() > 1 && !self.load_together(&places).await? {
                halves.failed(half);
            }
        }
        for place in self.unanswered_in_mixed_order() {
            self.load_alone(place, usize::MAX).await?;
        }
        Ok(())
    }

    /// Loads single keys until the origin answers one.
    async fn probe(&mut self) -> Result<(), Stop> {
        for place in self.unanswered_in_mixed_order() {
            if self.load_alone(place, PROBES_MAX).await? {
                break;
            }
        }
        Ok(())
    }

    /// Sends one batch request, and returns whether it succeeded. A failure does not count against its keys.
    async fn load_together(&mut self, places: &[usize]) -> Result<bool, Stop> {
        let Self { origin, keys, context, .. } = *self;
        let load = |deadline| {
            let requests = places.iter().map(|&place| request(keys[place].clone(), None, context.limits, deadline));
            origin.loader.load_many(requests.collect())
        };
        let loaded = self.call(places.len(), load).await?.and_then(|answers| match answers.len() {
            len if len == places.len() => Ok(answers),
            len => Err(Error::origin(format!("the loader was asked for {} keys and answered {len}", places.len()))),
        });
        match loaded {
            Ok(answers) => {
                for (&place, answer) in places.iter().zip(answers) {
                    let result = self.record(place, answer.map_err(Error::from_origin));
                    self.answer(place, result);
                }
                self.note_response();
                Ok(true)
            }
            Err(error) if asks_for_pause(&error) => {
                origin.log.load_failed(&keys[places[0]], &error);
                Err(self.unavailable(&error))
            }
            Err(error) => {
                // If only the batch requests are broken, every key loads alone, and nothing else would show the error.
                if self.previous_error.is_none() && !error.is_about_one_key() {
                    origin.log.read_failed("batch load", &keys[places[0]], &error);
                }
                self.batch_failures += usize::from(!error.is_about_one_key());
                self.previous_error = Some(error);
                Ok(false)
            }
        }
    }

    /// Loads one key, and returns whether the origin answered. Stops once `failures_max` keys have failed in a row.
    async fn load_alone(&mut self, place: usize, failures_max: usize) -> Result<bool, Stop> {
        let Self { origin, keys, context, .. } = *self;
        let load = |deadline| origin.loader.load(request(keys[place].clone(), None, context.limits, deadline));
        let loaded = self.call(1, load).await?;
        let result = self.record(place, loaded);
        let failure = result.as_ref().err().filter(|error| !error.is_about_one_key()).cloned();
        self.answer(place, result);
        let Some(error) = failure else {
            self.note_response();
            return Ok(true);
        };
        self.single_failures += 1;
        let is_outage = self.single_failures >= OUTAGE_FAILURES_MAX && self.origin.breaker.has_outage();
        if is_outage || self.single_failures >= failures_max || asks_for_pause(&error) {
            return Err(self.unavailable(&error));
        }
        self.previous_error = Some(error);
        Ok(false)
    }

    /// Calls the loader for `key_count` of the keys.
    async fn call<T, F>(&mut self, key_count: usize, load: impl FnOnce(Instant) -> F) -> Result<Result<T, Error>, Stop>
    where
        F: Future<Output = Result<T, LoadError>>,
    {
        let running = OriginCall::batch(self.origin, &self.permit.permit);
        let deadline = self.permit.deadline(self.context.limits);
        let loaded = self.origin.call(running, key_count, deadline, load, self.context).await;
        // The loader may have taken the refusal of its request for a missing value.
        let must_separate = self.permit.permit.has_asked_for_own_key() || loaded.as_ref().is_err_and(Error::is_timeout);
        if must_separate { Err(Stop::Separate) } else { Ok(loaded) }
    }

    /// Validates a key's result, and reports it to the circuit breaker and the log.
    fn record(&self, place: usize, loaded: Result<Loaded, Error>) -> Result<OriginValue, Error> {
        let result = loaded.and_then(|loaded| validate_loaded(loaded, None, self.context.limits));
        self.origin.record_result(self.permit, &self.keys[place], &result);
        result
    }

    /// Chooses the error for the keys that are given up after `last_error`.
    ///
    /// If the request before has failed in the same way, that is their error too. Otherwise its message may be about
    /// another client's key, so it becomes a cause, which only the program and the log see.
    fn unavailable(&self, last_error: &Error) -> Stop {
        let is_common = self.previous_error.as_ref().is_none_or(|previous| previous.message() == last_error.message());
        if is_common {
            return Stop::Unavailable(last_error.clone());
        }
        let general = last_error.with_message("the loader has failed for the batch that included this key");
        Stop::Unavailable(general.with_remote_causes(vec![format!("{last_error:#}")]))
    }

    fn give_up(&mut self, error: &Error) {
        let places = self.unanswered(0..self.keys.len());
        let keys: Vec<&Key> = places.iter().map(|&place| &self.keys[place]).collect();
        self.origin.breaker.record_batch_failure(&keys, error, self.permit.acquired_at, self.permit.response_count);
        places.into_iter().for_each(|place| self.answer(place, Err(error.clone())));
    }

    fn answer(&mut self, place: usize, result: Result<OriginValue, Error>) {
        self.is_answered[place] = true;
        (self.deliver)(place, result);
    }

    const fn note_response(&mut self) {
        self.batch_failures = 0;
        self.single_failures = 0;
    }

    fn unanswered(&self, places: Range<usize>) -> Vec<usize> {
        places.filter(|&place| !self.is_answered[place]).collect()
    }

    /// Starts with the last key, which is farthest from the halves that have failed, and goes on at random, so that no
    /// run or pattern of bad keys looks like an outage.
    fn unanswered_in_mixed_order(&self) -> Vec<usize> {
        let mut places = self.unanswered(0..self.keys.len());
        if places.len() > 1 {
            places.rotate_right(1);
            self.origin.breaker.shuffle(&mut places[1..]);
        }
        places
    }
}
