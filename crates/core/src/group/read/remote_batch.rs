//! [`RemoteBatch`]: the gets that one `get_many` sends to other nodes. They share one wake-up.
//!
//! They save the cost of a flight. A key takes one only if it is already being requested, or if its request is
//! redirected or not answered. The link enforces the deadline.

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

use super::GetProgress;
use crate::{
    Error, ErrorKind, Key, Moment, Peer,
    flight::WaitError,
    group::{Answer, Group, cache::KeyReservation, split_join_outcome, wait_error},
    message::{PeerError, PeerGet, PeerResponse, ReceiverRole},
    placement::Slot,
    ports::transport::{Requester, SendDecision},
    trace::SpanHandle,
    types::Now,
};

/// The caller's side of the batch, which yields the keys' indexes and results. Create it before looking up any owner,
/// so that it notices a change of owners.
pub(super) struct RemoteBatch<'a> {
    group: &'a Group,
    deadline: Instant,
    detach_count: u64,
    /// The requests whose results the caller has not taken.
    pending: usize,
    /// Created for the first request.
    shared: Option<Arc<SharedBatch>>,
}

/// What the caller shares with its requests.
struct SharedBatch {
    group: Group,
    detach_count: u64,
    mark_epoch: u64,
    span: Option<SpanHandle>,
    is_abandoned: AtomicBool,
    results: Mutex<BatchResults>,
}

#[derive(Default)]
struct BatchResults {
    arrived: Vec<(usize, GetProgress)>,
    /// The caller, and how many results it waits for.
    waiter: Option<(Waker, usize)>,
}

impl<'a> RemoteBatch<'a> {
    pub(super) fn new(group: &'a Group, deadline: Instant) -> Self {
        let detach_count = group.0.cache.batched_gets().detach_count();
        Self { group, deadline, detach_count, pending: 0, shared: None }
    }

    /// Requests `key` from `owner`. Returns `false` if a batch may be requesting it already.
    #[inline]
    pub(super) fn try_send(&mut self, index: usize, owner: Arc<Peer>, key: &Key, slot: Slot) -> bool {
        let Self { group, deadline, detach_count, .. } = *self;
        let Some(reservation) = group.0.cache.batched_gets().reserve(key) else { return false };
        let batch = self.shared.get_or_insert_with(|| {
            Arc::new(SharedBatch {
                group: group.clone(),
                detach_count,
                mark_epoch: group.0.marks.epoch(),
                span: SpanHandle::current(),
                is_abandoned: AtomicBool::new(false),
                results: Mutex::default(),
            })
        });
        self.pending += 1;
        owner.clone().send_get(BatchedRequest {
            owner,
            request: group.0.cache.peer_request(key, ReceiverRole::Owner, deadline),
            batch: batch.clone(),
            reservation: Some(reservation),
            index,
            slot,
            sent_at: Moment::default(),
        });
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
    /// Wakes the caller for the last result, and for one that needs more work.
    #[inline]
    fn deliver(&self, index: usize, progress: GetProgress) {
        let is_unfinished = matches!(progress, GetProgress::InFlight(_));
        let mut results = self.results.lock();
        let BatchResults { arrived, waiter } = &mut *results;
        arrived.push((index, progress));
        if let Some((waker, _)) = waiter.take_if(|(_, awaited)| is_unfinished || *awaited == arrived.len()) {
            drop(results);
            waker.wake();
        }
    }
}

/// One key of a batch, as the link holds it.
struct BatchedRequest {
    owner: Arc<Peer>,
    request: PeerGet,
    batch: Arc<SharedBatch>,
    /// `None` once the result is delivered.
    reservation: Option<KeyReservation>,
    index: usize,
    slot: Slot,
    /// A lease counts from this time (L1).
    sent_at: Moment,
}

impl BatchedRequest {
    #[inline]
    fn finish(&mut self, progress: GetProgress) {
        if let Some(reservation) = self.reservation.take() {
            self.batch.group.0.cache.batched_gets().release(reservation);
            self.batch.deliver(self.index, progress);
        }
    }

    /// Hands the key to a flight, which follows a redirect, turns to the stand-in or times out like any other.
    #[cold]
    fn continue_in_flight(&self, response: Result<PeerResponse, PeerError>) -> Result<GetProgress, Error> {
        let (group, PeerGet { key, deadline, .. }) = (&self.batch.group, &self.request);
        let (leader, joined) = split_join_outcome(group.0.cache.remote_gets().join(key, *deadline))?;
        if let Some(leader) = leader {
            if let Some(span) = &self.batch.span {
                span.enter(|| group.0.spans.trace_flight(&leader, "peer"));
            }
            // A queued flight stays open to later callers, so it has to ask the owner itself (G2).
            let first = leader.is_cleared().then(|| {
                leader.seal();
                (self.owner.clone(), response)
            });
            group.spawn_remote_get(leader, self.slot, first);
        }
        Ok(GetProgress::InFlight(joined))
    }
}

impl Requester for BatchedRequest {
    fn request(&self) -> &PeerGet {
        &self.request
    }

    fn before_send(&mut self) -> SendDecision {
        self.before_send_at(self.batch.group.read_clocks())
    }

    fn before_send_at(&mut self, now: Now) -> SendDecision {
        self.sent_at = now.moment;
        let is_abandoned = self.batch.is_abandoned.load(Ordering::Relaxed);
        if is_abandoned { SendDecision::Cancel } else { SendDecision::Send(self.request.deadline) }
    }

    fn on_response(&mut self, response: Result<PeerResponse, PeerError>) {
        self.on_response_at(response, self.batch.group.read_clocks());
    }

    #[inline]
    fn on_response_at(&mut self, response: Result<PeerResponse, PeerError>, now: Now) {
        let (SharedBatch { group, detach_count, mark_epoch, .. }, key) = (&*self.batch, &self.request.key);
        let progress = match response {
            Ok(PeerResponse::Found { value, meta, lease }) => {
                let mut fetched = group.accept_peer_value(value, meta, lease, now);
                if let Some(lease) = lease {
                    let (cache, sent_at) = (&group.0.cache, self.sent_at);
                    fetched = cache.remote_gets().with_key_locked(key, || {
                        let is_attached = cache.batched_gets().is_attached(key, *detach_count);
                        if !is_attached || !group.may_keep_copy(*mark_epoch) {
                            return fetched;
                        }
                        group.0.hot_copies.store_hot_copy(
                            key,
                            self.slot,
                            (sent_at, now),
                            sent_at + lease,
                            meta,
                            fetched,
                        )
                    });
                }
                GetProgress::Done(Ok(Answer::from_flight(fetched, false, || now.moment)))
            }
            // The owner's error is final (G4). After a timeout, it may still have a stale value.
            Err(PeerError::Remote(error)) if error.kind() != ErrorKind::UnknownGroup && !error.is_timeout() => {
                GetProgress::Done(Err(error))
            }
            _ if self.batch.is_abandoned.load(Ordering::Relaxed) => return,
            other => self.continue_in_flight(other).unwrap_or_else(|error| GetProgress::Done(Err(error))),
        };
        self.finish(progress);
    }
}

impl Drop for BatchedRequest {
    fn drop(&mut self) {
        if self.reservation.is_some() {
            self.finish(GetProgress::Done(Err(wait_error(WaitError::LeaderLost))));
        }
    }
}
