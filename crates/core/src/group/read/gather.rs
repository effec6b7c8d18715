//! [`LoadGatherer`]: lets loads share a call of a batch loader.
//!
//! Each load takes its own steps (`load.rs`) until it needs the origin. Those that get there together pass the circuit
//! breaker and wait for one origin permit together. Each then gets a [`BatchPlace`], which it uses as it would use a
//! permit of its own. The misses of one request meet at once, and other loads within a few milliseconds.

use std::{collections::HashSet, mem, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    task::unconstrained,
    time::{Instant, sleep},
};
use tracing::{Instrument, Span};

use super::slow_batch::{RunningBatch, patience_of};
use crate::{
    Error, Key,
    flight::WaitError,
    group::{errors::wait_error, origin_calls::OriginCalls},
    message::TIMEOUT_MAX,
    origin::{BreakerVerdict, OriginValue},
    trace::SpanHandle,
};

/// How long a load waits for the next one.
const GATHER_TIME: Duration = Duration::from_millis(1);

/// How often that wait starts again because more loads have come.
const GATHER_ROUNDS_MAX: usize = 10;

pub(super) type LoadResult = Result<OriginValue, Error>;

/// Whether a load waits for others.
pub(super) enum Gathering {
    Never,
    /// Only if it follows another at once, so that a lone miss is not delayed.
    InBursts,
    Always,
    /// With the other misses of its request. If it has to wait for something else first, it joins later loads.
    InRequest(mpsc::UnboundedSender<WaitingLoad>),
}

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

pub(super) struct WaitingLoad {
    key: Key,
    /// How long the load may wait for the permit.
    queued_at: Instant,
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

    /// Returns whether a load is to be gathered.
    ///
    /// A burst is not if the loader uses the cache, because the loader of a batch could then wait for one of its own keys.
    pub(super) fn accepts(&self, gathering: &Gathering) -> bool {
        match gathering {
            Gathering::Never => false,
            _ if self.origin.batch_len_max() == 1 => false,
            Gathering::Always | Gathering::InRequest(_) => true,
            Gathering::InBursts => {
                let now = Instant::now();
                let previous = self.state.lock().last_awaited_at.replace(now);
                previous.is_some_and(|previous| now <= previous + GATHER_TIME) && !self.origin.has_waited_for_cache()
            }
        }
    }

    /// Runs each of a request's `misses` until it first waits, and then sends those that wait for a place.
    pub(super) fn spawn_request<T: Send + 'static>(
        self: &Arc<Self>,
        misses: Vec<T>,
        start: impl Fn(T, Gathering) -> BoxFuture<'static, ()> + Send + 'static,
    ) {
        let this = self.clone();
        let request = async move {
            let (sender, waiting) = mpsc::unbounded_channel();
            for miss in misses {
                let mut load = start(miss, Gathering::InRequest(sender.clone()));
                if (&mut load).now_or_never().is_none() {
                    tokio::spawn(load.in_current_span());
                }
            }
            this.spawn_batches(waiting).await;
        };
        // A load that only yields to other tasks would miss the batch.
        tokio::spawn(unconstrained(request).in_current_span());
    }

    /// Waits for a place in a batch, which fails if the key is backing off or the origin has no room before `deadline`.
    pub(super) async fn wait_for_place(
        self: &Arc<Self>,
        key: &Key,
        deadline: Instant,
        gathering: &Gathering,
    ) -> Result<BatchPlace, Error> {
        let (place, arrival) = oneshot::channel();
        let load = WaitingLoad {
            key: key.clone(),
            queued_at: Instant::now(),
            deadline,
            trace: SpanHandle::current(),
            span: Span::current(),
            place,
        };
        match gathering {
            Gathering::InRequest(request) => request.send(load).unwrap_or_else(|late| self.enqueue(late.0)),
            Gathering::Never | Gathering::InBursts | Gathering::Always => self.enqueue(load),
        }
        arrival.await.unwrap_or_else(|_| Err(lost_error()))
    }

    fn enqueue(self: &Arc<Self>, load: WaitingLoad) {
        let waiting = &mut self.state.lock().waiting;
        let refused = match waiting {
            Some(waiting) => waiting.send(load).err().map(|refusal| refusal.0),
            None => Some(load),
        };
        if let Some(first) = refused {
            let (sender, loads) = mpsc::unbounded_channel();
            if sender.send(first).is_ok() {
                tokio::spawn(self.clone().gather(loads));
            }
            *waiting = Some(sender);
        }
    }

    async fn gather(self: Arc<Self>, waiting: mpsc::UnboundedReceiver<WaitingLoad>) {
        for _ in 0..GATHER_ROUNDS_MAX {
            let len_before = waiting.len();
            sleep(GATHER_TIME).await;
            if waiting.len() == len_before {
                break;
            }
        }
        self.spawn_batches(waiting).await;
    }

    async fn spawn_batches(self: &Arc<Self>, mut waiting: mpsc::UnboundedReceiver<WaitingLoad>) {
        waiting.close();
        let mut loads = Vec::new();
        while waiting.recv_many(&mut loads, usize::MAX).await > 0 {}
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

    async fn run_batch(self: Arc<Self>, batch: Vec<WaitingLoad>) {
        let (mut batch, verdict) = self.pass_breaker(batch);
        let Some(last_deadline) = batch.iter().map(|load| load.deadline).max() else { return };
        let permit = tokio::select! {
            biased;
            permit = self.origin.acquire_flight_permit(verdict, || Some(last_deadline)) => permit,
            () = wait_until_abandoned(&mut batch) => return,
        };
        let awaited = batch.iter().filter(|load| load.deadline > Instant::now());
        let patience = awaited.map(|load| patience_of(load.queued_at, load.deadline)).min().unwrap_or(TIMEOUT_MAX);
        let traces = batch.iter().filter_map(|load| load.trace.as_ref());
        let trace = permit.is_ok().then(|| link_spans(traces).cloned()).flatten();
        let mut offered = Vec::with_capacity(batch.len());
        for load in batch {
            let (place, used) = oneshot::channel();
            if load.place.send(permit.as_ref().map(|_| BatchPlace(place)).map_err(Error::clone)).is_ok() {
                offered.push((load.key, used));
            }
        }
        let mut running = RunningBatch::new(&self.origin);
        for (key, used) in offered {
            if let Ok(result) = used.await {
                running.add(key, result);
            }
        }
        if let Ok(permit) = permit {
            running.load(permit, patience, trace.as_ref()).await;
        }
    }

    /// Fails the loads that are backing off. If the breaker lets one through to test the origin, the others follow it.
    fn pass_breaker(&self, batch: Vec<WaitingLoad>) -> (Vec<WaitingLoad>, BreakerVerdict) {
        let (mut admitted, mut verdict) = (Vec::with_capacity(batch.len()), BreakerVerdict::Load);
        for load in batch {
            if verdict != BreakerVerdict::Probe {
                match self.origin.check_breaker(&load.key) {
                    Ok(key_verdict) => verdict = key_verdict,
                    Err(error) => {
                        let _is_awaited = load.place.send(Err(error));
                        continue;
                    }
                }
            }
            admitted.push(load);
        }
        (admitted, verdict)
    }
}

/// Returns the span of the batch's first traced flight, preferably a sampled one, which gets the origin call as its
/// child. The other flights link to it.
fn link_spans<'a>(spans: impl Iterator<Item = &'a SpanHandle> + Clone) -> Option<&'a SpanHandle> {
    let first = spans.clone().min_by_key(|span| !span.context().is_sampled())?;
    spans.filter(|span| span.context() != first.context()).for_each(|span| span.link(first.context()));
    Some(first)
}

async fn wait_until_abandoned(batch: &mut [WaitingLoad]) {
    for load in batch {
        load.place.closed().await;
    }
}

fn lost_error() -> Error {
    wait_error(WaitError::LeaderLost)
}
