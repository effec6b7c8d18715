//! [`RemoteBatch`]: the gets that one `get_many` sends to other nodes. They share one wake-up, unless their
//! values are large.
//!
//! To save the cost of a flight, these gets bypass the flight table, and the link enforces their deadline. A key uses a
//! flight only if it is already being requested, or if its request is redirected or not answered.

use std::{
    mem,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
};

use futures_util::Stream;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    GetProgress, ReadPath,
    response::{OwnerRequest, PeerGetResult, PeerResponses, ResponseTarget},
};
use crate::{
    Error, Key, Moment, Peer,
    flight::WaitError,
    group::{
        answer::{Answer, FetchedValue},
        cache::KeyReservation,
        errors::wait_error,
        fetch::split_join_outcome,
    },
    message::{PeerGet, ReceiverRole},
    placement::Slot,
    ports::transport::SendDecision,
    trace::SpanHandle,
};

/// How many bytes of values may arrive before the caller is woken. It may have to find room for them, or drop them.
const UNSEEN_LEN_MAX: usize = 64 << 10;

/// The caller's side of the batch, which yields the keys' indexes and results. Create it before looking up any owner,
/// so that it notices a change of owners.
pub(super) struct RemoteBatch<'a> {
    reads: &'a Arc<ReadPath>,
    deadline: Instant,
    detach_count: u64,
    /// The requests whose results the caller has not taken.
    pending: usize,
    /// Created for the first request.
    shared: Option<Arc<SharedBatch>>,
}

/// What the caller shares with its requests.
struct SharedBatch {
    reads: Arc<ReadPath>,
    detach_count: u64,
    span: Option<SpanHandle>,
    is_abandoned: AtomicBool,
    results: Mutex<BatchResults>,
}

#[derive(Default)]
struct BatchResults {
    arrived: Vec<(usize, GetProgress)>,
    /// The length of the values among those.
    arrived_len: usize,
    /// The caller, and how many results it waits for.
    waiter: Option<(Waker, usize)>,
}

impl<'a> RemoteBatch<'a> {
    pub(super) fn new(reads: &'a Arc<ReadPath>, deadline: Instant) -> Self {
        let detach_count = reads.cache.batched_gets().detach_count();
        Self { reads, deadline, detach_count, pending: 0, shared: None }
    }

    /// Requests `key` from `owner`. Returns `false` if a batch may be requesting it already.
    #[inline]
    pub(super) fn try_send(&mut self, index: usize, owner: Arc<Peer>, key: &Key, slot: Slot) -> bool {
        let Self { reads, deadline, detach_count, .. } = *self;
        let Some(reservation) = reads.cache.batched_gets().reserve(key) else { return false };
        let batch = self.shared.get_or_insert_with(|| {
            Arc::new(SharedBatch {
                reads: reads.clone(),
                detach_count,
                span: SpanHandle::current(),
                is_abandoned: AtomicBool::new(false),
                results: Mutex::default(),
            })
        });
        self.pending += 1;
        let request = reads.cache.peer_request(key, ReceiverRole::Owner, deadline);
        OwnerRequest::send(
            owner,
            request,
            slot,
            BatchedKey { batch: batch.clone(), reservation: Some(reservation), index },
        );
        true
    }
}

impl Stream for RemoteBatch<'_> {
    type Item = Vec<(usize, GetProgress)>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { shared: Some(shared), pending: pending @ 1.., .. } = self.get_mut() else {
            return Poll::Ready(None);
        };
        let mut results = shared.results.lock();
        if results.arrived.is_empty() {
            results.arrived.reserve(*pending);
            results.waiter = Some((cx.waker().clone(), *pending));
            return Poll::Pending;
        }
        *pending -= results.arrived.len();
        results.arrived_len = 0;
        Poll::Ready(Some(mem::take(&mut results.arrived)))
    }
}

impl Drop for RemoteBatch<'_> {
    fn drop(&mut self) {
        if let Some(shared) = &self.shared {
            shared.is_abandoned.store(true, Ordering::Relaxed);
            // This leaves the flights that keys were handed to.
            let _dropped_unlocked = mem::take(&mut shared.results.lock().arrived);
        }
    }
}

impl SharedBatch {
    /// Wakes the caller for the last result, for one that needs more work, and for large values.
    #[inline]
    fn deliver(&self, index: usize, progress: GetProgress) {
        let mut results = self.results.lock();
        let BatchResults { arrived, arrived_len, waiter } = &mut *results;
        if let GetProgress::Done(Ok(Answer { value: Some(value), .. })) = &progress {
            *arrived_len += value.len();
        }
        let is_urgent = matches!(progress, GetProgress::InFlight(_)) || *arrived_len > UNSEEN_LEN_MAX;
        arrived.push((index, progress));
        if let Some((waker, _)) = waiter.take_if(|(_, awaited)| is_urgent || *awaited == arrived.len()) {
            drop(results);
            waker.wake();
        }
    }
}

/// One key of a batch.
struct BatchedKey {
    batch: Arc<SharedBatch>,
    /// `None` once the result is delivered.
    reservation: Option<KeyReservation>,
    index: usize,
}

impl BatchedKey {
    #[inline]
    fn finish(&mut self, progress: GetProgress) {
        if let Some(reservation) = self.reservation.take() {
            self.batch.reads.cache.batched_gets().release(reservation);
            self.batch.deliver(self.index, progress);
        }
    }
}

impl ResponseTarget for BatchedKey {
    // The owner may still have a stale value, which only a flight's waiter asks for.
    const RETRIES_TIMEOUT: bool = true;

    fn responses(&self) -> &PeerResponses {
        &self.batch.reads.responses
    }

    fn before_send(&self, request: &PeerGet) -> SendDecision {
        let is_abandoned = self.batch.is_abandoned.load(Ordering::Relaxed);
        if is_abandoned { SendDecision::Cancel } else { SendDecision::Send(request.deadline) }
    }

    #[inline]
    fn deliver(&mut self, result: Result<FetchedValue, Error>, now: Moment) {
        self.finish(GetProgress::Done(result.map(|fetched| Answer::from_flight(fetched, false, || now))));
    }

    fn deliver_leased(&mut self, key: &Key, now: Moment, install: impl FnOnce(&PeerResponses, bool) -> FetchedValue) {
        let cache = &self.batch.reads.cache;
        let fetched = cache.remote_gets().with_key_locked(key, || {
            install(self.responses(), cache.batched_gets().is_attached(key, self.batch.detach_count))
        });
        self.deliver(Ok(fetched), now);
    }

    /// Hands the key to a flight.
    #[cold]
    fn retry(&mut self, PeerGet { key, deadline, .. }: &PeerGet, slot: Slot, first: (Arc<Peer>, PeerGetResult)) {
        let SharedBatch { reads, span, is_abandoned, .. } = &*self.batch;
        if is_abandoned.load(Ordering::Relaxed) {
            return;
        }
        let (leader, joined) = match split_join_outcome(reads.cache.remote_gets().join(key, *deadline)) {
            Ok(joined) => joined,
            Err(error) => return self.finish(GetProgress::Done(Err(error))),
        };
        if let Some(leader) = leader {
            if let Some(span) = span {
                span.enter(|| reads.spans.trace_flight(&leader, "peer"));
            }
            // A queued flight stays open to later callers, so it has to ask the owner itself (G2).
            let first = leader.is_cleared().then(|| {
                leader.seal();
                first
            });
            reads.spawn_remote_get(leader, slot, first);
        }
        self.finish(GetProgress::InFlight(joined));
    }
}

impl Drop for BatchedKey {
    fn drop(&mut self) {
        if self.reservation.is_some() {
            self.finish(GetProgress::Done(Err(wait_error(WaitError::LeaderLost))));
        }
    }
}
