//! [`RunningBatch`]: keeps one slow key from failing the others that share its batch.
//!
//! Nobody can tell which key delays a batch. So once half of the time is over, the keys are also loaded one by one, and
//! each gets the value that arrives first. Those loads start few at a time, because the whole origin may be slow.
//! If no key at all has loaded when the batch's time is up, it is, and the others fail as they would have alone.
//!
//! Callers that have each asked for one key would not have waited for another's. So their batch counts as slow as soon
//! as it has taken much longer than the origin's usual call.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{
    FutureExt, StreamExt,
    future::{join, pending},
    stream::FuturesUnordered,
};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, sleep, timeout},
};

use super::gather::LoadResult;
use crate::{
    Error, Key,
    group::origin_calls::OriginCalls,
    message::TIMEOUT_MAX,
    origin::{LoadPermit, Origin},
    trace::{SpanHandle, within},
};

/// How many separate loads start at first. Each that succeeds makes room for two more, and each that is slow for one.
const SEPARATE_LOADS_MIN: usize = 3;

/// A batch has at least this long by itself, even if a caller has used up its time in the queue for the origin.
const PATIENCE_MIN: Duration = Duration::from_millis(100);

/// Returns how long a batch that starts now may take before a load that was queued at `queued_at` runs separately.
pub(super) fn patience_of(queued_at: Instant, deadline: Instant) -> Duration {
    let half_left = deadline.saturating_duration_since(Instant::now()) / 2;
    half_left.max(PATIENCE_MIN.min(deadline.saturating_duration_since(queued_at) / 2))
}

/// A separate load counts as slow after this part of the batch's patience.
const SLOW_LOAD_DIVISOR: u32 = 8;

/// A batch of several callers is slow after this many times the origin's mean latency.
const SLOW_BATCH_LATENCIES: u32 = 8;

/// Whose keys a batch has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchOf {
    /// Those of one request, or those that the group refreshes.
    OneCaller,
    SeveralCallers,
}

pub(super) struct RunningBatch<'a> {
    origin: &'a Arc<OriginCalls>,
    of: BatchOf,
    keys: Vec<Key>,
    /// Where each key's result goes, until it has one.
    results: Mutex<Vec<Option<oneshot::Sender<LoadResult>>>>,
    /// Limits the separate loads.
    window: Semaphore,
    has_loaded_any: AtomicBool,
}

impl<'a> RunningBatch<'a> {
    pub(super) fn new(origin: &'a Arc<OriginCalls>, of: BatchOf) -> Self {
        Self {
            origin,
            of,
            keys: Vec::new(),
            results: Mutex::default(),
            window: Semaphore::new(SEPARATE_LOADS_MIN),
            has_loaded_any: AtomicBool::default(),
        }
    }

    pub(super) fn add(&mut self, key: Key, result: oneshot::Sender<LoadResult>) {
        self.keys.push(key);
        self.results.get_mut().push(Some(result));
    }

    /// Gives each key its result. `patience` is the [least](patience_of) of their callers.
    pub(super) async fn load(&self, permit: LoadPermit, patience: Duration, trace: Option<&SpanHandle>) {
        let (began, hard_timeout) = (Instant::now(), self.origin.hard_timeout());
        let request = async {
            let deliver = |place, loaded| self.deliver(place, loaded);
            within(trace, pin!(self.origin.load_many(permit, &self.keys, deliver))).await;
            // A loader that needs another key of its group ends the batch early, and may then wait for any of them.
            if began.elapsed() < hard_timeout {
                self.window.add_permits(self.keys.len());
            }
        };
        let request = request.shared();
        if self.keys.len() < 2 {
            return request.await;
        }
        let mut patience = patience.min(hard_timeout / 2);
        tokio::select! {
            biased;
            _is_over = timeout(patience, request.clone()) => {}
            () = self.wait_until_unusually_slow(began), if self.of == BatchOf::SeveralCallers => {
                patience = began.elapsed();
            }
        }
        let separate_loads = async {
            let unanswered = (0..self.keys.len()).filter(|place| !self.is_answered(*place));
            let loads: FuturesUnordered<_> =
                unanswered.map(|at| self.load_separately(at, patience / SLOW_LOAD_DIVISOR, request.clone())).collect();
            tokio::select! {
                biased;
                () = self.wait_until_answered_by(request.clone(), began + hard_timeout) => {}
                () = loads.collect() => {}
            }
        };
        // The request holds its permit until the origin has answered.
        join(request.clone(), separate_loads).await;
    }

    async fn wait_until_unusually_slow(&self, began: Instant) {
        loop {
            sleep(PATIENCE_MIN).await;
            let usual = self.origin.get().and_then(Origin::load_latency);
            if usual.is_some_and(|usual| began.elapsed() >= usual * SLOW_BATCH_LATENCIES) {
                return;
            }
        }
    }

    async fn wait_until_answered_by(&self, request: impl Future<Output = ()>, deadline: Instant) {
        request.await;
        if (0..self.keys.len()).all(|place| self.is_answered(place)) {
            return;
        }
        if Instant::now() >= deadline && !self.has_loaded_any.load(Relaxed) {
            (0..self.keys.len()).for_each(|place| self.deliver(place, Err(Error::timed_out("the origin was asked"))));
        }
        // The separate loads that are running go on, so that the circuit breaker learns how they end.
        pending::<()>().await;
    }

    async fn load_separately(&self, place: usize, slow_time: Duration, request: impl Future<Output = ()>) {
        let Ok(turn) = self.window.acquire().await else { return };
        if self.is_answered(place) {
            return;
        }
        let mut load = pin!(self.origin.read_once(&self.keys[place], Instant::now() + TIMEOUT_MAX));
        let in_time = timeout(slow_time, &mut load).await;
        drop(turn);
        let loaded = match in_time {
            Ok(loaded) => loaded,
            Err(_slow) => load.await,
        };
        if loaded.is_ok() {
            self.window.add_permits(1);
        } else {
            // The batch may still have the value.
            request.await;
        }
        self.deliver(place, loaded);
    }

    fn is_answered(&self, place: usize) -> bool {
        self.results.lock()[place].as_ref().is_none_or(oneshot::Sender::is_closed)
    }

    fn deliver(&self, place: usize, loaded: LoadResult) {
        self.has_loaded_any.fetch_or(loaded.is_ok(), Relaxed);
        let result = self.results.lock()[place].take();
        let _is_awaited = result.map(|result| result.send(loaded));
    }
}
