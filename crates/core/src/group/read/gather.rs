//! [`LoadGatherer`]: lets loads that have started one by one share a call of a batch loader.
//!
//! A request's misses start as a batch (`batch_load.rs`). The batch falls apart when its keys are refreshed, rerouted,
//! loaded by a stand-in or replaced after a deploy, and those loads meet again here. They wait for one origin permit
//! together, and each then gets a [`BatchPlace`], which it uses as it would use a permit of its own.

use std::{collections::HashSet, mem, pin::pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep},
};
use tracing::{Instrument, Span};

use super::batch_load::link_spans;
use crate::{
    Error, Key,
    flight::WaitError,
    group::{errors::wait_error, origin_calls::OriginCalls},
    message::TIMEOUT_MAX,
    origin::{BreakerVerdict, OriginValue},
    trace::{SpanHandle, within},
};

/// How long a load waits for the next one.
const GATHER_TIME: Duration = Duration::from_millis(1);

/// How often that wait starts again because more loads have come.
const GATHER_ROUNDS_MAX: usize = 10;

type LoadResult = Result<OriginValue, Error>;

pub(super) struct LoadGatherer {
    origin: Arc<OriginCalls>,
    state: Mutex<GatherState>,
}

#[derive(Default)]
struct GatherState {
    /// Leads to the task that gathers, and closes when that has finished or its runtime has ended. Each load in it was
    /// a flight within the last rounds, so the flight tables limit their number.
    waiting: Option<mpsc::UnboundedSender<WaitingLoad>>,
    last_awaited_at: Option<Instant>,
}

struct WaitingLoad {
    key: Key,
    /// How long the load may wait for the permit.
    deadline: Instant,
    trace: Option<SpanHandle>,
    span: Span,
    place: oneshot::Sender<Result<BatchPlace, Error>>,
}

/// A key's place in a batch that has its permit. The batch starts once all its places are used or dropped.
pub(super) struct BatchPlace(oneshot::Sender<oneshot::Sender<LoadResult>>);

impl BatchPlace {
    /// Loads the key. The request runs to completion even if this future is dropped.
    pub(super) async fn load(self) -> LoadResult {
        let (result, arrival) = oneshot::channel();
        self.0.send(result).map_err(|_| lost_error())?;
        arrival.await.unwrap_or_else(|_| Err(lost_error()))
    }
}

impl LoadGatherer {
    pub(super) fn new(origin: Arc<OriginCalls>) -> Self {
        Self { origin, state: Mutex::default() }
    }

    /// Returns whether a load is to be gathered. A load that tests whether the origin has recovered goes alone.
    ///
    /// One that a caller awaits is gathered only if it follows another at once, so a lone miss is not delayed. It also
    /// goes alone if the loader uses the cache, because the loader of a batch could then wait for one of its own keys.
    pub(super) fn accepts(&self, verdict: BreakerVerdict, is_awaited: bool) -> bool {
        if verdict != BreakerVerdict::Load || self.origin.batch_len_max() == 1 {
            return false;
        }
        if !is_awaited {
            return true;
        }
        let now = Instant::now();
        let previous = self.state.lock().last_awaited_at.replace(now);
        previous.is_some_and(|previous| now <= previous + GATHER_TIME) && !self.origin.has_waited_for_cache()
    }

    /// Waits for a place in a batch, which fails if the origin has no room before `deadline`.
    pub(super) async fn wait_for_place(self: &Arc<Self>, key: &Key, deadline: Instant) -> Result<BatchPlace, Error> {
        self.enqueue(key, deadline).await.unwrap_or_else(|_| Err(lost_error()))
    }

    fn enqueue(self: &Arc<Self>, key: &Key, deadline: Instant) -> oneshot::Receiver<Result<BatchPlace, Error>> {
        let (place, arrival) = oneshot::channel();
        let load =
            WaitingLoad { key: key.clone(), deadline, trace: SpanHandle::current(), span: Span::current(), place };
        let waiting = &mut self.state.lock().waiting;
        let refused = match waiting {
            Some(waiting) => waiting.send(load).err().map(|refusal| refusal.0),
            None => Some(load),
        };
        if let Some(first) = refused {
            let (sender, others) = mpsc::unbounded_channel();
            *waiting = Some(sender);
            tokio::spawn(self.clone().gather(first, others));
        }
        arrival
    }

    async fn gather(self: Arc<Self>, first: WaitingLoad, mut others: mpsc::UnboundedReceiver<WaitingLoad>) {
        for _ in 0..GATHER_ROUNDS_MAX {
            let len_before = others.len();
            sleep(GATHER_TIME).await;
            if others.len() == len_before {
                break;
            }
        }
        others.close();
        let mut loads = vec![first];
        while others.recv_many(&mut loads, usize::MAX).await > 0 {}
        // A key has a second flight if a write has detached its first, and a loader expects each key once.
        let mut keys = HashSet::with_capacity(loads.len());
        for repeated in loads.extract_if(.., |load| !keys.insert(load.key.clone())) {
            self.spawn_batch(vec![repeated]);
        }
        while !loads.is_empty() {
            let rest = loads.split_off(loads.len().min(self.origin.batch_len_max()));
            self.spawn_batch(mem::replace(&mut loads, rest));
        }
    }

    fn spawn_batch(self: &Arc<Self>, batch: Vec<WaitingLoad>) {
        let span = batch[0].span.clone();
        tokio::spawn(self.clone().run_batch(batch).instrument(span));
    }

    async fn run_batch(self: Arc<Self>, mut batch: Vec<WaitingLoad>) {
        let deadline = batch.iter().map(|load| load.deadline).max();
        let permit = tokio::select! {
            biased;
            permit = self.origin.acquire_flight_permit(BreakerVerdict::Load, || deadline) => permit,
            () = wait_until_abandoned(&mut batch) => return,
        };
        let trace = link_spans(batch.iter().filter_map(|load| load.trace.as_ref())).cloned();
        let mut offered = Vec::with_capacity(batch.len());
        for load in batch {
            let (place, used) = oneshot::channel();
            if load.place.send(permit.as_ref().map(|_| BatchPlace(place)).map_err(Error::clone)).is_ok() {
                offered.push((load.key, used));
            }
        }
        let (mut keys, mut results) = (Vec::new(), Vec::new());
        for (key, used) in offered {
            if let Ok(result) = used.await {
                keys.push(key);
                results.push(Some(result));
            }
        }
        if keys.is_empty() {
            return;
        }
        let deliver = |place: usize, loaded| {
            if let Some(result) = results[place].take() {
                let _is_awaited = result.send(loaded);
            }
        };
        within(trace.as_ref(), pin!(self.origin.load_many(permit, &keys, deliver))).await;
        // Keys are left if the loader has asked for another key of its group.
        for (key, result) in keys.into_iter().zip(results) {
            if let Some(result) = result {
                tokio::spawn(self.clone().load_alone(key, result).in_current_span());
            }
        }
    }

    async fn load_alone(self: Arc<Self>, key: Key, result: oneshot::Sender<LoadResult>) {
        let deadline = Instant::now() + TIMEOUT_MAX;
        let _is_awaited = result.send(self.origin.read_uncached(&key, deadline).await);
    }
}

async fn wait_until_abandoned(batch: &mut [WaitingLoad]) {
    for load in batch {
        load.place.closed().await;
    }
}

fn lost_error() -> Error {
    wait_error(WaitError::LeaderLost)
}
