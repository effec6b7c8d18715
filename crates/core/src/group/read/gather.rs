//! [`LoadGatherer`]: lets loads that have started one by one share a call of a batch loader.
//!
//! A request's misses start as a batch (`batch_load.rs`). The batch falls apart when its keys are refreshed, rerouted,
//! loaded by a stand-in or replaced after a deploy, and those loads meet again here. A first miss at its owner does not
//! come here, so it is never delayed.

use std::{collections::HashSet, mem, pin::pin, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};
use tracing::Instrument;

use crate::{
    Error, Key,
    flight::WaitError,
    group::{errors::wait_error, origin_calls::OriginCalls},
    origin::{BreakerVerdict, OriginValue},
    trace::{SpanHandle, within},
};

/// How long a load waits for the next one.
const GATHER_TIME: Duration = Duration::from_millis(1);

/// How often that wait starts again because more loads have come.
const GATHER_ROUNDS_MAX: usize = 10;

pub(super) struct LoadGatherer {
    origin: Arc<OriginCalls>,
    /// Each is a flight, so the flight tables limit their number.
    waiting: Mutex<Vec<GatheredLoad>>,
}

struct GatheredLoad {
    key: Key,
    /// How long the load may wait for room under the origin's concurrency limit.
    deadline: Instant,
    result: oneshot::Sender<Result<OriginValue, Error>>,
}

impl LoadGatherer {
    pub(super) fn new(origin: Arc<OriginCalls>) -> Self {
        Self { origin, waiting: Mutex::default() }
    }

    /// Returns whether a load may be gathered. One that tests whether the origin has recovered goes alone.
    pub(super) fn accepts(&self, verdict: BreakerVerdict) -> bool {
        verdict == BreakerVerdict::Load && self.origin.batch_len_max() > 1
    }

    /// Loads `key` from the origin. The request runs to completion even if this future is dropped.
    pub(super) fn load(
        self: &Arc<Self>,
        key: Key,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<OriginValue, Error>> {
        let (result, arrival) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        if waiting.is_empty() {
            tokio::spawn(self.clone().gather(SpanHandle::current()).in_current_span());
        }
        waiting.push(GatheredLoad { key, deadline, result });
        Box::pin(async { arrival.await.unwrap_or_else(|_| Err(wait_error(WaitError::LeaderLost))) })
    }

    async fn gather(self: Arc<Self>, span: Option<SpanHandle>) {
        for _ in 0..GATHER_ROUNDS_MAX {
            let len_before = self.waiting.lock().len();
            sleep(GATHER_TIME).await;
            if self.waiting.lock().len() == len_before {
                break;
            }
        }
        let mut loads = mem::take(&mut *self.waiting.lock());
        // A key has a second flight if a write has detached its first, and a loader expects each key once.
        let mut keys = HashSet::with_capacity(loads.len());
        for repeated in loads.extract_if(.., |load| !keys.insert(load.key.clone())) {
            self.spawn_batch(vec![repeated], span.clone());
        }
        while !loads.is_empty() {
            let rest = loads.split_off(loads.len().min(self.origin.batch_len_max()));
            self.spawn_batch(mem::replace(&mut loads, rest), span.clone());
        }
    }

    fn spawn_batch(self: &Arc<Self>, batch: Vec<GatheredLoad>, span: Option<SpanHandle>) {
        let this = self.clone();
        let run = async move {
            let unanswered = within(span.as_ref(), pin!(this.load_batch(batch))).await;
            for load in unanswered {
                this.spawn_batch(vec![load], span.clone());
            }
        };
        tokio::spawn(run.in_current_span());
    }

    /// Returns the loads that have to be made one by one, because the loader has asked for another key of its group.
    async fn load_batch(&self, batch: Vec<GatheredLoad>) -> Vec<GatheredLoad> {
        let keys: Vec<Key> = batch.iter().map(|load| load.key.clone()).collect();
        let deadline = batch.iter().map(|load| load.deadline).max();
        let permit = self.origin.acquire_flight_permit(BreakerVerdict::Load, || deadline).await;
        let mut unanswered: Vec<_> = batch.into_iter().map(Some).collect();
        let deliver = |place: usize, loaded| {
            if let Some(load) = unanswered[place].take() {
                let _is_awaited = load.result.send(loaded);
            }
        };
        self.origin.load_many(permit, &keys, deliver).await;
        unanswered.into_iter().flatten().collect()
    }
}
