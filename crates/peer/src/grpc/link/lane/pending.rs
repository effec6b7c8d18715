//! Tracks a lane's requests from submission until they complete.

use std::collections::VecDeque;

use larder_core::{
    Error, ErrorKind, Version,
    clock::Now,
    internal::Refusal,
    peer::{PeerError, PeerResponse, Requester, SendDecision, WriteOp},
};
use prost::Message;
use tokio::{sync::oneshot, time::Instant};

use super::{frame_builder::FrameBuilder, request_table::RequestTable};
use crate::grpc::{
    limits,
    link::traced_write::TracedWrite,
    proto::{self, answer::Outcome},
    wire::{
        chunks::{self, ChunkAssembler, ChunkSender},
        control::OutgoingControl,
        convert,
    },
};

/// A request, together with the means to deliver its response.
pub(crate) enum RequestKind {
    Get(Box<dyn Requester>),
    /// The write is taken when it is sent, because writes are never resent.
    Write(Option<Box<TracedWrite>>, oneshot::Sender<Result<Option<Version>, PeerError>>),
    /// The request is taken when it is sent, because control messages are never resent.
    Control(Option<Box<OutgoingControl>>, oneshot::Sender<Result<Box<Outcome>, PeerError>>),
    /// The sender is `None` for the lane's own liveness pings.
    Ping(Option<oneshot::Sender<Result<(), PeerError>>>),
}

/// A request that is queued or in flight.
pub(crate) struct PendingRequest {
    kind: RequestKind,
    is_sent: bool,
    /// Whether the request was already requeued after a broken connection.
    is_retry: bool,
    /// A chunked response that is being reassembled.
    partial: Option<Box<PartialResponse>>,
}

struct PartialResponse {
    /// The response to a get, whose chunks hold only the value. Other chunks hold their whole response.
    found: Option<proto::Found>,
    chunks: ChunkAssembler,
}

/// The connection failure to report to pending requests.
#[derive(Clone)]
pub(crate) struct LinkFailure {
    pub(crate) reason: String,
    /// Whether the peer stopped responding on an open connection.
    pub(crate) is_unresponsive: bool,
}

impl LinkFailure {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), is_unresponsive: false }
    }
}

/// A result and its recipient, to be delivered after the lane's locks are released.
pub(crate) enum Completion {
    Get(Box<dyn Requester>, Result<PeerResponse, PeerError>),
    Write(oneshot::Sender<Result<Option<Version>, PeerError>>, Result<Option<Version>, PeerError>),
    Control(oneshot::Sender<Result<Box<Outcome>, PeerError>>, Result<Box<Outcome>, PeerError>),
    Ping(Option<oneshot::Sender<Result<(), PeerError>>>, Result<(), PeerError>),
}

#[derive(Default)]
pub(crate) struct PendingRequests {
    /// All pending requests. The unsent ones form the table's queue.
    table: RequestTable<PendingRequest>,
    in_flight: usize,
    /// The total announced size of incomplete chunked responses.
    announced_len: usize,
    /// Chunked requests that have left the queue but must wait for buffer space at the peer, with their deadlines. May
    /// contain cancelled ones.
    deferred: VecDeque<(u64, Instant)>,
}

/// Reports a request that a stopping peer has turned away as one that was never sent, so that it can go elsewhere.
pub(crate) fn check_not_shutting_down(outcome: Outcome) -> Result<Outcome, PeerError> {
    match outcome {
        Outcome::Failed(failed) if convert::refusal_in(&failed) == Some(Refusal::ShuttingDown) => {
            Err(PeerError::not_sent("the peer is shutting down"))
        }
        outcome => Ok(outcome),
    }
}

impl RequestKind {
    /// Delivers the peer's response. Takes `outcome` by reference because the type is expensive to move.
    #[inline]
    pub(crate) fn complete(self, outcome: &mut Option<Outcome>, now: Now) {
        match (self, outcome) {
            (Self::Get(mut requester), Some(Outcome::Found(found))) => {
                requester.on_response(Ok(convert::parse_found(std::mem::take(found))), Some(now));
            }
            (kind, outcome) => {
                let unknown_response =
                    || PeerError::interrupted("unknown response type: the peer may run a newer version");
                kind.into_completion(outcome.take().ok_or_else(unknown_response)).deliver(now);
            }
        }
    }

    /// Returns how many bytes of an unsent request follow in chunks.
    fn chunked_len(&self) -> usize {
        match self {
            Self::Write(Some(traced), _) => match &traced.write.op {
                WriteOp::Put { value, .. } if chunks::needs_chunking(value.len()) => value.len(),
                _ => 0,
            },
            Self::Control(Some(control), _) => control.body.len(),
            _ => 0,
        }
    }

    /// Moves a write or a control message into `frame`.
    fn move_into(&mut self, frame: &mut FrameBuilder, id: u64, deadline: Instant) {
        match self {
            Self::Write(write, _) => write.take().into_iter().for_each(|write| frame.push_write(id, *write)),
            Self::Control(call, _) => call.take().into_iter().for_each(|call| frame.push_control(id, *call, deadline)),
            Self::Get(_) | Self::Ping(_) => {}
        }
    }

    /// Completes the request with an error.
    pub(crate) fn fail(self, error: PeerError, now: Now) {
        self.into_completion(Err(error)).deliver(now);
    }

    fn into_completion(self, outcome: Result<Outcome, PeerError>) -> Completion {
        let outcome =
            if matches!(self, Self::Control(..)) { outcome } else { outcome.and_then(check_not_shutting_down) };
        match self {
            Self::Get(requester) => Completion::Get(requester, outcome.and_then(parse_get_response)),
            Self::Write(_, sender) => Completion::Write(sender, outcome.and_then(parse_write_response)),
            Self::Control(_, sender) => Completion::Control(sender, outcome.map(Box::new)),
            Self::Ping(sender) => Completion::Ping(sender, outcome.map(drop)),
        }
    }
}

impl Completion {
    /// Delivers the result, unless the caller has stopped waiting.
    pub(crate) fn deliver(self, now: Now) {
        match self {
            Self::Get(mut requester, response) => requester.on_response(response, Some(now)),
            Self::Write(sender, outcome) => drop(sender.send(outcome)),
            Self::Control(sender, outcome) => drop(sender.send(outcome)),
            Self::Ping(sender, outcome) => drop(sender.map(|sender| sender.send(outcome))),
        }
    }
}

fn parse_get_response(outcome: Outcome) -> Result<PeerResponse, PeerError> {
    match outcome {
        Outcome::Found(found) => Ok(convert::parse_found(found)),
        Outcome::NotHeld(_) => Ok(PeerResponse::NotHeld),
        Outcome::NotOwner(members) => convert::parse_not_owner(members)
            .map_err(|error| PeerError::interrupted(format!("the peer sent an invalid view: {error}"))),
        other => Err(into_peer_error(other)),
    }
}

fn parse_write_response(outcome: Outcome) -> Result<Option<Version>, PeerError> {
    match outcome {
        Outcome::Written(written) => Ok(convert::parse_written(written)),
        other => Err(into_peer_error(other)),
    }
}

fn into_peer_error(outcome: Outcome) -> PeerError {
    match outcome {
        Outcome::Failed(failed) => PeerError::Remote(convert::parse_error(failed)),
        _ => PeerError::interrupted("the response does not match the request"),
    }
}

impl PendingRequest {
    fn new(kind: RequestKind) -> Self {
        Self { kind, is_sent: false, is_retry: false, partial: None }
    }

    fn into_completion(self, outcome: Result<Outcome, PeerError>) -> Completion {
        self.kind.into_completion(outcome)
    }

    /// Returns what the chunked response counts towards the limit, or 0 if there is none.
    fn announced_len(&self) -> usize {
        self.partial.as_ref().map_or(0, |partial| limits::buffered_len(partial.chunks.len()))
    }

    /// Returns the error for this request after a connection failure.
    fn unreachable_error(&self, cause: &LinkFailure) -> PeerError {
        let LinkFailure { reason, is_unresponsive } = cause;
        PeerError::Unreachable { message: reason.as_str().into(), sent: self.is_sent, silent: *is_unresponsive }
    }

    /// Returns the error for this request after its deadline has passed.
    fn timeout_error(&self) -> PeerError {
        match &self.kind {
            RequestKind::Write(..) | RequestKind::Control(..) if !self.is_sent => {
                PeerError::not_sent("the deadline passed before it could be sent")
            }
            _ => PeerError::TimedOut,
        }
    }
}

impl PendingRequests {
    pub(crate) fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Queues a request and returns its ID.
    pub(crate) fn push(&mut self, kind: RequestKind, deadline: Instant) -> u64 {
        self.table.push_back(PendingRequest::new(kind), deadline)
    }

    /// Puts a liveness ping at the front of the queue. The lane sends only one at a time.
    pub(crate) fn push_ping(&mut self, deadline: Instant) {
        self.table.push_front(PendingRequest::new(RequestKind::Ping(None)), deadline);
    }

    pub(crate) fn is_pending(&self, id: u64) -> bool {
        self.table.contains(id)
    }

    /// Removes a request. Also returns whether this unblocks requests that were waiting for the in-flight limit.
    #[inline]
    pub(crate) fn remove(&mut self, id: u64) -> Option<(PendingRequest, bool)> {
        let request = self.table.remove(id)?;
        let is_unblocked = self.record_removal(&request);
        Some((request, is_unblocked))
    }

    /// Updates the counters for a removed request. Returns whether this unblocks sending.
    fn record_removal(&mut self, request: &PendingRequest) -> bool {
        self.announced_len -= request.announced_len();
        let was_full = self.in_flight >= limits::IN_FLIGHT_MAX;
        self.in_flight -= usize::from(request.is_sent);
        was_full && request.is_sent && (self.table.has_queued() || !self.deferred.is_empty())
    }

    /// Adds the next deferred request to `frame` if the peer now has space for its chunks.
    pub(crate) fn send_deferred(&mut self, frame: &mut FrameBuilder, chunks: &ChunkSender) -> Option<()> {
        while self.in_flight < limits::IN_FLIGHT_MAX {
            let (id, deadline) = *self.deferred.front()?;
            if let Some(request) = self.table.get_mut(id) {
                if !chunks.can_announce(request.kind.chunked_len()) {
                    return None;
                }
                request.kind.move_into(frame, id, deadline);
                request.is_sent = true;
                self.in_flight += 1;
                self.deferred.pop_front();
                return Some(());
            }
            self.deferred.pop_front();
        }
        None
    }

    /// Adds the next queued request to `frame` and marks it as sent. Returns `None` if no request can be sent. Gets
    /// that have no waiters left are moved to `abandoned`.
    pub(crate) fn send(
        &mut self,
        frame: &mut FrameBuilder,
        abandoned: &mut Vec<PendingRequest>,
        chunks: &ChunkSender,
        now: Now,
    ) -> Option<()> {
        while self.in_flight < limits::IN_FLIGHT_MAX || self.is_ping_first() {
            let (id, deadline, request) = self.table.pop_front()?;
            match &mut request.kind {
                RequestKind::Get(requester) => match requester.before_send(Some(now)) {
                    SendDecision::Send(latest) => {
                        frame.push_get(id, requester.request(), requester.trace(), latest);
                        request.is_sent = true;
                        if latest != deadline {
                            self.table.set_deadline(id, latest);
                        }
                        self.in_flight += 1;
                        return Some(());
                    }
                    SendDecision::Cancel => {
                        abandoned.extend(self.table.remove(id));
                        continue;
                    }
                },
                kind @ (RequestKind::Write(..) | RequestKind::Control(..)) => {
                    let len = kind.chunked_len();
                    if len > 0 && !(self.deferred.is_empty() && chunks.can_announce(len)) {
                        self.defer(id, deadline);
                        continue;
                    }
                    kind.move_into(frame, id, deadline);
                }
                RequestKind::Ping(_) => frame.push_ping(id, deadline),
            }
            request.is_sent = true;
            self.in_flight += 1;
            return Some(());
        }
        None
    }

    /// Defers a request until the peer has space for its chunks.
    fn defer(&mut self, id: u64, deadline: Instant) {
        // Purge cancelled IDs before they outnumber the pending requests.
        if self.deferred.len() >= 2 * self.table.len() {
            self.deferred.retain(|(id, _)| self.table.contains(*id));
        }
        self.deferred.push_back((id, deadline));
    }

    /// Returns whether the next request is a ping. Pings bypass the in-flight limit so that a stalled peer is still
    /// detected.
    fn is_ping_first(&mut self) -> bool {
        self.table.front().is_some_and(|request| matches!(request.kind, RequestKind::Ping(_)))
    }

    /// Removes and returns the request that a response belongs to, and whether this unblocks sending. Returns `None` if
    /// the request is no longer pending or its value follows in chunks. Replaces the response with an error if its
    /// value exceeds a size limit.
    ///
    /// # Errors
    ///
    /// Fails if the request was not sent yet or already has a response.
    #[inline]
    pub(crate) fn match_response(
        &mut self,
        response: &mut proto::Answer,
    ) -> Result<Option<(RequestKind, bool)>, &'static str> {
        let proto::Answer { id, outcome } = response;
        let Some(request) = self.table.get_mut(*id) else { return Ok(None) };
        if !request.is_sent || request.partial.is_some() {
            return Err("the peer responded to an unsent request, or responded twice");
        }
        if let (Some(Outcome::Found(found)), RequestKind::Get(requester)) = (&mut *outcome, &request.kind) {
            let value_len_max = requester.request().value_len_max;
            let inline_len = found.value.as_ref().map_or(0, |value| value.len());
            let len = usize::try_from(found.chunked_len).unwrap_or(usize::MAX);
            if len.max(inline_len) > value_len_max {
                *outcome = Some(convert::encode_error(&convert::too_large(value_len_max)));
            } else if len > 0 && self.announced_len + len > limits::ANNOUNCED_LEN_MAX {
                *outcome = Some(convert::encode_error(&too_many_requests()));
            } else if len > 0 {
                let found = Some(std::mem::take(found));
                request.partial = Some(Box::new(PartialResponse { found, chunks: ChunkAssembler::new(len) }));
                self.announced_len += request.announced_len();
                return Ok(None);
            }
        }
        if let (Some(Outcome::Chunked(chunked)), RequestKind::Control(..)) = (&*outcome, &request.kind) {
            let len = usize::try_from(chunked.len).unwrap_or(usize::MAX);
            let has_room = self.announced_len + limits::buffered_len(len) <= limits::ANNOUNCED_LEN_MAX;
            if len == 0 || len > limits::CONTROL_LEN_MAX || !has_room {
                return Err("the peer announced a longer response than it may");
            }
            request.partial = Some(Box::new(PartialResponse { found: None, chunks: ChunkAssembler::new(len) }));
            self.announced_len += request.announced_len();
            return Ok(None);
        }
        Ok(self.remove(*id).map(|(request, is_unblocked)| (request.kind, is_unblocked)))
    }

    /// Adds a chunk to a response and completes the request if it was the last one. Returns `None` if more chunks
    /// follow or the request is no longer pending.
    ///
    /// # Errors
    ///
    /// Fails if the chunk was not announced or has an invalid size.
    pub(crate) fn add_chunk(&mut self, chunk: &proto::Chunk) -> Result<Option<(Completion, bool)>, &'static str> {
        let Some(request) = self.table.get_mut(chunk.id) else { return Ok(None) };
        let Some(partial) = &mut request.partial else { return Err("a chunk arrived before its response") };
        let Some(bytes) = partial.chunks.add(&chunk.data)? else { return Ok(None) };
        let outcome = match partial.found.take() {
            Some(found) => Outcome::Found(proto::Found { value: Some(bytes), ..found }),
            None => proto::Answer::decode(bytes).ok().and_then(|it| it.outcome).ok_or("a response is malformed")?,
        };
        Ok(self.remove(chunk.id).map(|(request, is_unblocked)| (request.into_completion(Ok(outcome)), is_unblocked)))
    }

    /// Fails the requests whose deadline has passed, and returns when to check again.
    pub(crate) fn expire(&mut self, now: Instant, completed: &mut Vec<Completion>) -> Option<Instant> {
        while let Some(request) = self.table.remove_expired(now) {
            self.record_removal(&request);
            let error = request.timeout_error();
            completed.push(request.into_completion(Err(error)));
        }
        self.table.next_check()
    }

    /// Removes all requests and fails them as unreachable.
    pub(crate) fn fail_all(&mut self, cause: &LinkFailure, completed: &mut Vec<Completion>) {
        (self.in_flight, self.announced_len) = (0, 0);
        self.deferred.clear();
        completed.extend(self.table.drain().map(|request| {
            let error = request.unreachable_error(cause);
            request.into_completion(Err(error))
        }));
    }

    /// Handles a broken connection. Deferred requests and sent gets return to the front of the queue, but each get is
    /// retried only once. All other sent requests fail.
    pub(crate) fn requeue(&mut self, cause: &LinkFailure, completed: &mut Vec<Completion>) {
        self.deferred.clear();
        for id in self.table.sent().into_iter().rev() {
            let Some(request) = self.table.get_mut(id) else { continue };
            if !request.is_sent {
                self.table.requeue_front(id);
            } else if matches!(request.kind, RequestKind::Get(_)) && !request.is_retry {
                request.is_sent = false;
                request.is_retry = true;
                let announced_len = request.announced_len();
                request.partial = None;
                self.announced_len -= announced_len;
                self.in_flight -= 1;
                self.table.requeue_front(id);
            } else if let Some((request, _)) = self.remove(id) {
                let error = request.unreachable_error(cause);
                completed.push(request.into_completion(Err(error)));
            }
        }
    }
}

/// Returns the error for a request beyond [`limits::PENDING_MAX`].
pub(crate) fn overloaded() -> PeerError {
    PeerError::Remote(too_many_requests())
}

fn too_many_requests() -> Error {
    Error::new(ErrorKind::Overloaded, "too many requests to the key's owner are pending")
}

#[cfg(test)]
mod tests {
    use larder_core::{Moment, Value, testing::peer::write};

    use super::*;

    #[tokio::test]
    async fn late_response_does_not_match_a_request_that_reuses_its_index() {
        let mut pending = PendingRequests::default();
        let (deadline, now) = (Instant::now(), Now { moment: Moment::default(), wall_ms: 0 });
        let cancelled = pending.push(RequestKind::Ping(None), deadline);
        assert!(pending.send(&mut FrameBuilder::default(), &mut Vec::new(), &ChunkSender::default(), now).is_some());
        assert!(pending.remove(cancelled).is_some());
        let next = pending.push(RequestKind::Ping(None), deadline);
        assert!(pending.send(&mut FrameBuilder::default(), &mut Vec::new(), &ChunkSender::default(), now).is_some());
        assert_eq!(cancelled as u32, next as u32, "the index is reused");
        let pong = |id| proto::Answer { id, outcome: Some(Outcome::Pong(proto::Ping {})) };
        assert!(matches!(pending.match_response(&mut pong(cancelled)), Ok(None)));
        assert!(matches!(pending.match_response(&mut pong(next)), Ok(Some(_))));
        assert!(pending.is_empty());
    }

    #[tokio::test]
    async fn cancelled_deferred_write_does_not_block_later_writes() {
        let (mut pending, mut frame, mut chunks) =
            (PendingRequests::default(), FrameBuilder::default(), ChunkSender::default());
        let (deadline, now) = (Instant::now(), Now { moment: Moment::default(), wall_ms: 0 });
        let value = Value::from(vec![0; limits::PARTIAL_LEN_MAX]);
        let ids = [(); 3].map(|()| {
            let put = write("k", WriteOp::Put { value: value.clone(), ttl: None });
            pending.push(
                RequestKind::Write(Some(Box::new(TracedWrite::in_current_trace(put))), oneshot::channel().0),
                deadline,
            )
        });
        while pending.send(&mut frame, &mut Vec::new(), &chunks, now).is_some() {
            frame.large_values.drain(..).for_each(|(id, value)| chunks.send(id, value));
        }
        assert!(pending.send_deferred(&mut frame, &chunks).is_none() && frame.count() == 1);
        assert!(pending.remove(ids[1]).is_some());
        chunks.clear();
        assert!(pending.send_deferred(&mut frame, &chunks).is_some());
        assert_eq!(frame.large_values[0].0, ids[2]);
    }
}
