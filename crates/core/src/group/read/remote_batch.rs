//! [`RemoteBatch`]: the gets that one `get_many` sends to other nodes. They share a timer and a wake-up.
//!
//! They have no flights, which would cost more than the rest of a get. A key takes one only if it is already being
//! requested, or if its owner does not serve it.

use std::{
    future::poll_fn,
    mem,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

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

/// The caller's side of the batch. Create it before looking up any owner, so that it notices a change of owners.
pub(super) struct RemoteBatch<'a> {
    group: &'a Group,
    deadline: Instant,
    detach_count: u64,
    len_max: usize,
    len: usize,
    /// Created for the first request.
    shared: Option<Arc<SharedBatch>>,
}

/// What the caller shares with its requests.
struct SharedBatch {
    group: Group,
    detach_count: u64,
    mark_epoch: u64,
    span: Option<SpanHandle>,
    results: Mutex<BatchResults>,
}

#[derive(Default)]
struct BatchResults {
    /// In the order of the requests. Empty once the caller has stopped waiting.
    list: Vec<Option<GetProgress>>,
    count: usize,
    /// The caller, and the count that it waits for.
    waiter: Option<(Waker, usize)>,
}

impl<'a> RemoteBatch<'a> {
    pub(super) fn new(group: &'a Group, len_max: usize, deadline: Instant) -> Self {
        let detach_count = group.0.cache.batched_gets().detach_count();
        Self { group, deadline, detach_count, len_max, len: 0, shared: None }
    }

    /// Requests `key` from `owner`. Returns `false` if a batch may be requesting it already.
    #[inline]
    pub(super) fn try_send(&mut self, owner: Arc<Peer>, key: &Key, slot: Slot) -> bool {
        let Self { group, deadline, detach_count, len_max, len: index, .. } = *self;
        let Some(reservation) = group.0.cache.batched_gets().reserve(key) else { return false };
        let batch = self.shared.get_or_insert_with(|| {
            let list = std::iter::repeat_with(|| None).take(len_max).collect();
            let results = Mutex::new(BatchResults { list, ..BatchResults::default() });
            let (mark_epoch, span) = (group.0.marks.epoch(), SpanHandle::current());
            Arc::new(SharedBatch { group: group.clone(), detach_count, mark_epoch, span, results })
        });
        self.len += 1;
        owner.send_get(BatchedRequest {
            request: group.0.cache.peer_request(key, ReceiverRole::Owner, deadline),
            batch: batch.clone(),
            reservation: Some(reservation),
            index,
            slot,
            sent_at: Moment::default(),
        });
        true
    }

    /// Waits for all responses or the deadline, and moves what has arrived to `places`, in the order of the requests.
    pub(super) async fn wait(self, places: impl Iterator<Item = &mut Option<GetProgress>>) {
        let Some(shared) = &self.shared else { return };
        let _in_time = timeout_at(self.deadline, poll_fn(|cx| shared.poll_count(self.len, cx))).await;
        shared.take_results().into_iter().zip(places).for_each(|(result, place)| *place = result);
    }
}

impl Drop for RemoteBatch<'_> {
    /// Cancels the unsent requests, and leaves the flights that others have joined.
    fn drop(&mut self) {
        drop(self.shared.as_ref().map(|shared| shared.take_results()));
    }
}

impl SharedBatch {
    fn poll_count(&self, count: usize, cx: &Context<'_>) -> Poll<()> {
        let mut results = self.results.lock();
        if results.count == count {
            return Poll::Ready(());
        }
        results.waiter = Some((cx.waker().clone(), count));
        Poll::Pending
    }

    fn take_results(&self) -> Vec<Option<GetProgress>> {
        mem::take(&mut self.results.lock().list)
    }

    #[inline]
    fn deliver(&self, index: usize, progress: GetProgress) {
        let mut results = self.results.lock();
        let BatchResults { list, count, waiter } = &mut *results;
        let Some(place) = list.get_mut(index) else { return };
        *place = Some(progress);
        *count += 1;
        if let Some((waker, _)) = waiter.take_if(|(_, awaited)| awaited == count) {
            drop(results);
            waker.wake();
        }
    }
}

/// One key of a batch, as the link holds it.
struct BatchedRequest {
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

    /// Hands the key to a flight, which follows a redirect or turns to the stand-in.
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
                response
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
        let is_abandoned = self.batch.results.lock().list.is_empty();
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
                        // A copy that arrived meanwhile may be newer.
                        let is_attached = cache.batched_gets().detach_count() == *detach_count
                            && cache.store().peek(key.as_bytes(), now.moment).is_none();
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
            Err(PeerError::Remote(error)) if error.kind() != ErrorKind::UnknownGroup => GetProgress::Done(Err(error)),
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
