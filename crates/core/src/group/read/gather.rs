//! [`LoadGatherer`]: lets loads share a call of a batch loader.
//!
//! Each load takes its own steps (`load.rs`) until it needs the origin. Those that get there together pass the circuit
//! breaker and wait for one origin permit together. Each then gets a [`BatchPlace`], which it uses as it would use a
//! permit of its own. The misses of one request meet at once, and refreshes and bursts within a few milliseconds.
//!
//! Other misses gather as the writes of a group commit do: only while the origin is busy with earlier calls, and only
//! until one of those ends. So a lone miss never waits, and batches grow with the load.

use std::{collections::HashSet, mem, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    task::unconstrained,
    time::{Instant, sleep, timeout},
};
use tracing::{Instrument, Span};

use super::slow_batch::{BatchOf, RunningBatch, patience_of};
use crate::{
    Error, Key,
    flight::WaitError,
    group::{errors::wait_error, origin_calls::OriginCalls},
    message::TIMEOUT_MAX,
    origin::{BreakerVerdict, OriginValue},
    trace::SpanHandle,
};

/// How long a miss waits for a busy origin. The timer rounds this up to its next millisecond.
const BUSY_WAIT_MAX: Duration = Duration::from_micros(100);

/// How long a refresh waits for the next one.
const GATHER_TIME: Duration = Duration::from_millis(1);

/// How often that wait starts again because more loads have come.
const GATHER_ROUNDS_MAX: usize = 10;

pub(super) type LoadResult = Result<OriginValue, Error>;

/// Whether a load waits for others.
pub(super) enum Gathering {
    /// Only if the origin is busy with other loads.
    WhileBusy,
    /// Only if it follows another at once. This is for loads that come in thousands, as when an owner has failed.
    InBursts,
    Always,
    /// With the other misses of its request. If it has to wait for something else first, it joins later loads.
    InRequest(mpsc::UnboundedSender<WaitingLoad>),
}

pub(super) struct LoadGatherer {
    origin: Arc<OriginCalls>,
    misses: OpenRound,
    refreshes: OpenRound,
    last_burst_load_at: Mutex<Option<Instant>>,
}

/// Leads to the task that gathers, and closes when that has finished or its runtime has ended. Each load in it was a
/// flight a moment ago, so the flight tables limit their number.
#[derive(Default)]
struct OpenRound(Mutex<Option<mpsc::UnboundedSender<WaitingLoad>>>);

impl OpenRound {
    /// Adds `load` to the round. If none is open, starts one and returns its loads, for a task to gather.
    fn join(&self, load: WaitingLoad) -> Option<mpsc::UnboundedReceiver<WaitingLoad>> {
        let mut round = self.0.lock();
        let first = match &*round {
            Some(round) => round.send(load).err()?.0,
            None => load,
        };
        let (sender, loads) = mpsc::unbounded_channel();
        round.insert(sender).send(first).ok().map(|()| loads)
    }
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
        Self {
            origin,
            misses: OpenRound::default(),
            refreshes: OpenRound::default(),
            last_burst_load_at: Mutex::default(),
        }
    }

    /// Returns whether a load is to be gathered.
    ///
    /// A miss is not if the loader uses the cache, because the loader of a batch could then wait for one of its own keys.
    pub(super) fn accepts(&self, gathering: &Gathering) -> bool {
        match gathering {
            _ if self.origin.batch_len_max() == 1 => false,
            Gathering::Always | Gathering::InRequest(_) => true,
            Gathering::WhileBusy => self.origin.get().is_some_and(|it| it.is_busy() && !it.has_waited_for_cache()),
            Gathering::InBursts => {
                let now = Instant::now();
                let is_burst =
                    self.last_burst_load_at.lock().replace(now).is_some_and(|last| now <= last + GATHER_TIME);
                is_burst && self.origin.get().is_some_and(|it| !it.has_waited_for_cache())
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
            this.spawn_batches(waiting, BatchOf::OneCaller).await;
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
            Gathering::InRequest(request) => request.send(load).unwrap_or_else(|late| self.enqueue_refresh(late.0)),
            Gathering::Always | Gathering::InBursts => self.enqueue_refresh(load),
            Gathering::WhileBusy => self.enqueue_miss(load),
        }
        arrival.await.unwrap_or_else(|_| Err(lost_error()))
    }

    fn enqueue_miss(self: &Arc<Self>, load: WaitingLoad) {
        if let Some(loads) = self.misses.join(load) {
            tokio::spawn(self.clone().gather_misses(loads));
        }
    }

    async fn gather_misses(self: Arc<Self>, waiting: mpsc::UnboundedReceiver<WaitingLoad>) {
        if let Some(origin) = self.origin.get() {
            let _has_room = timeout(BUSY_WAIT_MAX, origin.wait_while_busy()).await;
        }
        self.spawn_batches(waiting, BatchOf::SeveralCallers).await;
    }

    fn enqueue_refresh(self: &Arc<Self>, load: WaitingLoad) {
        if let Some(loads) = self.refreshes.join(load) {
            tokio::spawn(self.clone().gather_refreshes(loads));
        }
    }

    async fn gather_refreshes(self: Arc<Self>, waiting: mpsc::UnboundedReceiver<WaitingLoad>) {
        for _ in 0..GATHER_ROUNDS_MAX {
            let len_before = waiting.len();
            sleep(GATHER_TIME).await;
            if waiting.len() == len_before {
                break;
            }
        }
        self.spawn_batches(waiting, BatchOf::OneCaller).await;
    }

    async fn spawn_batches(self: &Arc<Self>, mut waiting: mpsc::UnboundedReceiver<WaitingLoad>, of: BatchOf) {
        waiting.close();
        let mut loads = Vec::new();
        while waiting.recv_many(&mut loads, usize::MAX).await > 0 {}
        // A key has a second flight if a write has detached its first, and a loader expects each key once.
        let mut keys = HashSet::with_capacity(loads.len());
        for repeated in loads.extract_if(.., |load| !keys.insert(load.key.clone())) {
            self.spawn_batch(vec![repeated], of);
        }
        while !loads.is_empty() {
            let rest = loads.split_off(loads.len().min(self.origin.batch_len_max()));
            self.spawn_batch(mem::replace(&mut loads, rest), of);
        }
    }

    fn spawn_batch(self: &Arc<Self>, batch: Vec<WaitingLoad>, of: BatchOf) {
        let span = batch[0].span.clone();
        tokio::spawn(self.clone().run_batch(batch, of).instrument(span));
    }

    async fn run_batch(self: Arc<Self>, batch: Vec<WaitingLoad>, of: BatchOf) {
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
        let mut running = RunningBatch::new(&self.origin, of);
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
