//! The responding side of the peer protocol.
//!
//! An [`Exchange`] is the HTTP/2 response body, and it reads requests only while it is being polled. This provides
//! backpressure: if a peer stops reading responses, the node stops reading its requests. Requests that can be served
//! immediately are answered in the same poll. Requests that must wait run in separate tasks.

mod backlog;
mod body;
mod closing;
mod controls;
mod get_batch;
mod inline_edits;
mod partial_requests;
mod response_budget;
mod response_buffer;
mod waiting_frames;
mod writes;

use std::{
    collections::VecDeque,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, Stream, future::BoxFuture};
use larder_core::{
    Error, ErrorKind, Key, NodeIdentity, PeerService, Version,
    peer::{Condition, PeerResponse, PeerWrite, ServeResult, WriteOp},
};
use tokio::{task::JoinSet, time::timeout_at};
use tonic::{Status, Streaming};

pub(crate) use self::closing::Closing;
pub use self::closing::UnfinishedWork;
use self::{
    backlog::{LargeResult, LoadedResponse, large_len},
    get_batch::{GetBatch, IncomingGet},
    inline_edits::InlineEdits,
    partial_requests::{AnnouncedRequest, PartialRequests},
    response_budget::{ResponseBudget, ResponseReservation, response_len},
    response_buffer::{BufferFull, ResponseBuffer},
    waiting_frames::{WaitingFrame, WaitingFrames},
};
use super::{
    progress::{ReceivedBytes, UploadAcks},
    transit::FrameArrival,
};
use crate::grpc::{
    callers::Callers,
    limits,
    link::traced_write::TracedWrite,
    proto::{Frame, Hello, Request, answer::Outcome, request::Op},
    shared_task::wake_after_sockets,
    streams::StreamGuard,
    wire::{
        codec::RawFrame,
        control::{self, ControlRequest},
        convert,
        fast_path::{self, GetFrame},
    },
};

/// The number of group names cached to avoid allocating them for every frame. Most peers use only a few groups.
const CACHED_GROUP_NAMES_MAX: usize = 16;

/// Keys up to this many bytes are copied out of their frame. Longer keys share the frame's buffer.
const COPIED_KEY_LEN_MAX: usize = 39;

/// Reads the requests of one peer connection and produces the stream of responses.
pub(crate) struct Exchange {
    service: Arc<dyn PeerService>,
    identity: Arc<NodeIdentity>,
    /// The peer's name and incarnation.
    requester: (Arc<str>, u32),
    /// Learns of the first request. `None` afterwards.
    callers: Option<Arc<Callers>>,
    frames: Streaming<RawFrame>,
    acks: UploadAcks,
    waiting_frames: WaitingFrames,
    /// Bytes to send before the next frame: first the handshake, later the tail of the previous frame.
    tail: Bytes,
    group_names: Vec<Arc<str>>,
    tasks: JoinSet<TaskOutput>,
    task_budget: ResponseBudget,
    partial: PartialRequests,
    responses: ResponseBuffer,
    /// Gets whose responses did not fit in the buffer, with the size of each value. The values are dropped to bound
    /// memory, because one frame can request a thousand of them. The gets run again when there is space.
    postponed: VecDeque<(IncomingGet, usize)>,
    /// Large results of tasks that wait for space in the buffer. `task_budget` bounds them.
    loaded: VecDeque<LoadedResponse>,
    inline_edits: InlineEdits,
    closing: Closing,
    is_finished: bool,
    _stream: StreamGuard,
}

/// The output of a task that handled one request.
struct TaskOutput {
    id: u64,
    /// `None` if the request timed out, so the peer no longer expects a response.
    result: Option<RequestResult>,
}

enum RequestResult {
    Get(Result<PeerResponse, Error>, IncomingGet, ResponseReservation),
    /// The response did not fit in the budget and was dropped. Holds the size of its value.
    OverBudget(IncomingGet, usize),
    Write(Result<Option<Version>, Error>),
    /// A short reply has no reservation.
    Control(Result<(Outcome, Option<ResponseReservation>), Error>),
}

impl Exchange {
    pub(in crate::grpc) fn new(
        service: Arc<dyn PeerService>,
        identity: Arc<NodeIdentity>,
        requester: &Hello,
        frames: Streaming<RawFrame>,
        received: ReceivedBytes,
        closing: Closing,
        stream: StreamGuard,
    ) -> Self {
        let hello = Frame { responder_time: identity.moment().as_nanos(), ..convert::hello_frame(&identity) };
        Self {
            tail: fast_path::write_frame(&hello),
            service,
            identity,
            requester: (requester.name.as_str().into(), requester.incarnation),
            callers: None,
            frames,
            acks: UploadAcks::new(received),
            waiting_frames: WaitingFrames::default(),
            group_names: Vec::new(),
            tasks: JoinSet::new(),
            task_budget: ResponseBudget::default(),
            partial: PartialRequests::default(),
            responses: ResponseBuffer::default(),
            postponed: VecDeque::new(),
            loaded: VecDeque::new(),
            inline_edits: InlineEdits::new(),
            closing,
            is_finished: false,
            _stream: stream,
        }
    }

    pub(in crate::grpc) fn reporting_to(mut self, callers: Arc<Callers>) -> Self {
        self.callers = Some(callers);
        self
    }

    /// Handles an incoming frame. If the sender's view is unknown, it and the later frames wait for a membership refresh
    /// (W1), but their control messages that don't depend on the view run immediately.
    fn receive_frame(&mut self, frame: RawFrame) -> Result<(), Status> {
        let (is_next, len) = (self.waiting_frames.is_empty(), frame.message.len());
        if is_next
            && !self.closing.has_begun()
            && let Some(incoming) = self.decode_gets(&frame.message)?
        {
            self.handle_gets(incoming);
            return Ok(());
        }
        // Every peer soon sends a control message or a ping, so the gets above need not pay for this.
        if let Some(callers) = self.callers.take() {
            callers.note_request(&self.requester.0);
        }
        let mut frame = frame.decode()?;
        if frame.hello.is_some() || !frame.answers.is_empty() {
            return Err(protocol_error("a request frame must not contain responses or a second hello"));
        }
        let arrival = FrameArrival::new(frame.responder_time, self.identity.moment());
        let is_known = convert::check_frame(&self.identity, &frame).map_err(|error| protocol_error(error.message()))?;
        if is_known && is_next {
            return self.handle_frame(frame, arrival);
        }
        let ignores_view = |request: &Request| request.op.as_ref().is_some_and(control::ignores_view);
        if frame.requests.iter().any(ignores_view) {
            let (requests, others) = frame.requests.into_iter().partition(ignores_view);
            self.handle_frame(Frame { groups: frame.groups.clone(), requests, ..Frame::default() }, arrival)?;
            frame.requests = others;
            if frame.requests.is_empty() && frame.chunks.is_empty() && frame.cancelled.is_empty() {
                return Ok(());
            }
        }
        let (identity, view) = (self.identity.clone(), frame.view);
        let refresh = (!is_known).then(|| async move { identity.wait_for_view(view).await }.boxed());
        self.waiting_frames.push(WaitingFrame { frame, arrival, len, refresh });
        Ok(())
    }

    /// Fast path for a frame that contains only valid gets and has a known view. Returns `None` for any other frame.
    fn decode_gets(&mut self, message: &Bytes) -> Result<Option<GetBatch>, Status> {
        let Some(requests) = GetFrame::parse(message) else { return Ok(None) };
        let is_view_known = convert::check_frame_header(&self.identity, requests.clock, requests.view);
        if !is_view_known.map_err(|error| protocol_error(error.message()))? {
            return Ok(None);
        }
        let groups =
            requests.groups.iter().map(|name| self.intern_group_name(name)).collect::<Result<Vec<_>, Status>>()?;
        let arrival = FrameArrival::new(requests.responder_time, self.identity.moment());
        let mut incoming = GetBatch::with_capacity(requests.count);
        let read = requests.try_for_each(|request| {
            let key = match request.key {
                key if key.len() <= COPIED_KEY_LEN_MAX => Key::copy_from(key),
                key => Key::new(message.slice_ref(key)),
            };
            let deadline = arrival.deadline(request.left_ms)?;
            let group = groups.get(request.group as usize)?;
            incoming.add(request.id, &request.get, (&self.requester.0, group), key.ok()?, deadline)
        });
        Ok(read.map(|()| incoming))
    }

    /// Handles the requests and chunks of a decoded frame. Its gets are looked up as one batch.
    fn handle_frame(&mut self, frame: Frame, arrival: FrameArrival) -> Result<(), Status> {
        let groups =
            frame.groups.iter().map(|name| self.intern_group_name(name)).collect::<Result<Vec<Arc<str>>, Status>>()?;
        let mut incoming = GetBatch::default();
        for request in frame.requests {
            self.handle_request(request, &groups, arrival, &mut incoming)?;
        }
        self.handle_gets(incoming);
        for chunk in frame.chunks {
            self.handle_chunk(&chunk)?;
        }
        // Handle cancellations last, because a write can be announced and cancelled in the same frame.
        frame.cancelled.into_iter().for_each(|id| self.partial.cancel(id));
        Ok(())
    }

    fn intern_group_name(&mut self, name: &str) -> Result<Arc<str>, Status> {
        if let Some(known) = self.group_names.iter().find(|known| &***known == name) {
            return Ok(known.clone());
        }
        if name.len() > limits::GROUP_LEN_MAX {
            return Err(protocol_error("a group's name is too long"));
        }
        let name: Arc<str> = name.into();
        if self.group_names.len() >= CACHED_GROUP_NAMES_MAX {
            self.group_names.clear();
        }
        self.group_names.push(name.clone());
        Ok(name)
    }

    /// Handles one request. Gets are only added to the batch, which the caller runs afterwards.
    fn handle_request(
        &mut self,
        request: Request,
        groups: &[Arc<str>],
        arrival: FrameArrival,
        incoming: &mut GetBatch,
    ) -> Result<(), Status> {
        let Request { id, group, key, left_ms, op, idempotency_key, trace } = request;
        let trace = convert::parse_trace(&trace);
        let op = match op {
            Some(Op::Ping(ping)) => {
                self.respond(id, Outcome::Pong(ping));
                return Ok(());
            }
            Some(op) => op,
            None => {
                self.reject(id, ErrorKind::Invalid, "unknown operation: this node runs an older version");
                return Ok(());
            }
        };
        if let Some(refusal) = self.closing.refusal(&op) {
            self.respond(id, refusal);
            return Ok(());
        }
        let Some(deadline) = arrival.deadline(left_ms) else {
            self.reject_expired(id);
            return Ok(());
        };
        let group = groups.get(group as usize);
        if let Op::Chunked(chunked) = op {
            let announced =
                AnnouncedRequest::Control { group: group.cloned(), key: Bytes::copy_from_slice(&key), deadline };
            return self.expect_control(id, announced, chunked.len);
        }
        if control::is_control(&op) {
            self.start_control(id, ControlRequest { group: group.cloned(), key, op }, deadline);
            return Ok(());
        }
        let Some(group) = group else {
            return Err(protocol_error("a request refers to a group that its frame does not name"));
        };
        // Copy the key of a write, so that a slow write does not keep the whole frame in memory.
        let key = match op {
            Op::Get(_) => Key::new(key),
            _ => Key::copy_from(&key),
        };
        let key = match key {
            Ok(key) => key,
            Err(error) => {
                self.respond(id, convert::encode_error(&error));
                return Ok(());
            }
        };
        let idempotency_key = (!idempotency_key.is_empty()).then(|| Arc::from(idempotency_key));
        let write = |key, op, condition| {
            let (group, idempotency_key) = (group.clone(), idempotency_key.clone());
            let context = trace.as_ref().map(|trace| trace.context());
            let write = PeerWrite { group, key, op, condition, idempotency_key, deadline, trace: context };
            TracedWrite { write, trace: trace.clone() }
        };
        match op {
            Op::Get(get) => {
                if incoming.add(id, &get, (&self.requester.0, group), key, deadline).is_none() {
                    let message = "unknown role for a get: this node runs an older version";
                    self.reject(id, ErrorKind::Invalid, message);
                } else if let Some(trace) = trace {
                    incoming.trace_last(trace);
                }
            }
            Op::Put(mut put) => {
                let ttl = put.ttl_ms.map(Duration::from_millis);
                let Some(condition) = convert::parse_condition(put.condition.take()) else {
                    self.reject(id, ErrorKind::Invalid, "unknown write condition: this node runs an older version");
                    return Ok(());
                };
                let op = WriteOp::Put { value: Bytes::new().into(), ttl };
                return self.handle_put(id, write(key, op, condition), put);
            }
            Op::Delete(delete) => match convert::parse_condition(delete.condition) {
                Some(condition) => self.start_write(id, write(key, WriteOp::Delete, condition)),
                None => {
                    self.reject(id, ErrorKind::Invalid, "unknown write condition: this node runs an older version");
                }
            },
            Op::Invalidate(invalidate) => {
                let op = WriteOp::Invalidate { ends_guard: invalidate.ends_guard };
                self.start_write(id, write(key, op, Condition::Always));
            }
            // All other operations were handled above.
            _ => self.reject(id, ErrorKind::Invalid, "this node does not support the operation"),
        }
        Ok(())
    }

    /// Runs a batch of gets, queueing the responses that are available immediately and spawning tasks for the rest.
    fn handle_gets(&mut self, GetBatch { requests, incoming: retained, mut traces }: GetBatch) {
        if requests.is_empty() {
            return;
        }
        let replies = if traces.is_empty() {
            self.service.clone().serve_batch(requests)
        } else {
            traces.resize(requests.len(), None);
            self.service.clone().serve_traced_batch(requests.into_iter().zip(traces).collect())
        };
        let are_values_waiting = self.are_values_waiting();
        for (incoming, reply) in retained.into_iter().zip(replies) {
            if are_values_waiting
                && let ServeResult::Now(response) = &reply
                && let Some(len) = large_len(response)
            {
                self.postpone(incoming, len);
                continue;
            }
            match reply {
                ServeResult::Now(response) => self.respond_to_get(incoming, response),
                ServeResult::Later(response) => self.spawn_get(incoming, response, None),
            }
        }
    }

    /// Spawns a task that waits for the result of a get. Uses the given reservation if it is large enough.
    fn spawn_get(
        &mut self,
        mut incoming: IncomingGet,
        response: BoxFuture<'static, Result<PeerResponse, Error>>,
        reservation: Option<ResponseReservation>,
    ) {
        if !self.admit_task(incoming.id) {
            return;
        }
        let budget = self.task_budget.clone();
        // Copy the key so that the task does not keep the whole frame in memory.
        incoming.request.key = incoming.request.key.detached();
        self.tasks.spawn(async move {
            let (id, deadline) = (incoming.id, incoming.request.deadline);
            let response = timeout_at(deadline + limits::DEADLINE_GRACE, response).await;
            let result = response.ok().map(|response| {
                let len = response.as_ref().map_or(0, response_len).min(limits::READY_LEN_MAX);
                match reservation
                    .filter(|reservation| reservation.is_enough_for(len))
                    .or_else(|| budget.try_reserve(len))
                {
                    Some(reservation) => RequestResult::Get(response, incoming, reservation),
                    None => RequestResult::OverBudget(incoming, len),
                }
            });
            TaskOutput { id, result }
        });
    }

    fn admit_task(&mut self, id: u64) -> bool {
        let has_room = self.tasks.len() + self.postponed.len() < limits::TASKS_MAX;
        if !has_room {
            self.reject_overloaded(id);
        }
        has_room
    }

    fn complete_request(&mut self, completion: TaskOutput) {
        match completion.result {
            Some(RequestResult::Get(response, incoming, reservation)) => match large_len(&response) {
                Some(len) => {
                    let result = LargeResult::Get(response, incoming);
                    self.loaded.push_back(LoadedResponse { result, len, _reservation: reservation });
                }
                None => self.respond_to_get(incoming, response),
            },
            Some(RequestResult::OverBudget(incoming, len)) => self.postpone(incoming, len),
            Some(RequestResult::Control(Ok((outcome, Some(reservation)))))
                if !self.responses.has_room(limits::buffered_len(outcome.encoded_len())) =>
            {
                let len = limits::buffered_len(outcome.encoded_len());
                let result = LargeResult::Control(completion.id, outcome);
                self.loaded.push_front(LoadedResponse { result, len, _reservation: reservation });
            }
            Some(RequestResult::Control(Ok((outcome, _)))) => self.respond(completion.id, outcome),
            Some(RequestResult::Control(Err(error))) => self.respond(completion.id, convert::encode_error(&error)),
            Some(RequestResult::Write(Ok(version))) => {
                self.responses.push(completion.id, convert::encode_written(version));
            }
            Some(RequestResult::Write(Err(error))) => self.respond(completion.id, convert::encode_error(&error)),
            None => {}
        }
    }

    fn respond_to_get(&mut self, incoming: IncomingGet, response: Result<PeerResponse, Error>) {
        if let Err(BufferFull(len)) = self.responses.push_get(incoming.id, response, incoming.value_len_max) {
            self.postpone(incoming, len);
        }
    }

    fn respond(&mut self, id: u64, outcome: Outcome) {
        // The results of an edit fit into a frame. They don't wait for room, so announcing many could exceed the
        // requester's limit.
        let is_large = outcome.encoded_len() > limits::SLOTS_LEN_MAX && !matches!(outcome, Outcome::Edited(_));
        if is_large {
            self.responses.push_chunked(id, outcome);
        } else {
            self.responses.push(id, outcome);
        }
    }

    fn reject(&mut self, id: u64, kind: ErrorKind, message: &str) {
        self.respond(id, convert::encode_error(&Error::new(kind, message)));
    }

    fn reject_expired(&mut self, id: u64) {
        self.reject(id, ErrorKind::TimedOut, "the deadline had passed when the request arrived");
    }

    fn reject_overloaded(&mut self, id: u64) {
        self.respond(id, convert::encode_error(&overloaded()));
    }

    /// Reads one incoming frame, and further frames while the response buffer has space.
    fn read_frames(&mut self, cx: &mut Context<'_>) -> Result<ReadProgress, Status> {
        self.inline_edits.begin_poll();
        for number in 0..limits::FRAMES_PER_POLL_MAX {
            if self.has_closed() || number > 0 && self.is_backlogged() {
                return Ok(ReadProgress::Paused);
            }
            if let Some(WaitingFrame { frame, arrival, .. }) = self.waiting_frames.pop_ready(cx) {
                self.handle_frame(frame, arrival)?;
                continue;
            }
            if self.waiting_frames.is_full() {
                return Ok(ReadProgress::Paused);
            }
            match Pin::new(&mut self.frames).poll_next(cx) {
                Poll::Pending | Poll::Ready(None) if !self.waiting_frames.is_empty() => {
                    return Ok(ReadProgress::Paused);
                }
                Poll::Pending => return Ok(ReadProgress::CaughtUp),
                Poll::Ready(None) => return Ok(ReadProgress::Closed),
                Poll::Ready(Some(frame)) => self.receive_frame(frame?)?,
            }
        }
        // This wakes the exchange once other tasks have run. Its connection would follow a plain wake-up at once.
        wake_after_sockets(cx);
        Ok(ReadProgress::Paused)
    }

    fn is_idle(&self) -> bool {
        self.tasks.is_empty() && self.postponed.is_empty() && self.loaded.is_empty()
    }

    /// Returns whether the node is shutting down and has nothing left to finish.
    fn has_closed(&self) -> bool {
        self.closing.is_done() && self.is_idle()
    }

    /// Moves the results of finished tasks into the response buffer while it has space.
    fn collect_finished_tasks(&mut self, cx: &mut Context<'_>) {
        while (self.responses.len() < limits::READY_LEN || !self.responses.has_small_backlog())
            && let Poll::Ready(Some(completion)) = self.tasks.poll_join_next(cx)
        {
            match completion {
                Ok(completion) => self.complete_request(completion),
                Err(error) => tracing::error!(%error, "a task serving a peer request failed"),
            }
        }
        self.buffer_loaded();
    }

    /// Returns the next bytes to send, or `None` when the exchange has ended.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        if !self.tail.is_empty() {
            return Poll::Ready(Some(Ok(mem::take(&mut self.tail))));
        }
        self.closing.advance(cx, self.is_idle());
        let mut read = Ok(ReadProgress::Paused);
        // Give finished tasks, postponed gets and new requests a share of every poll, so that a busy source cannot
        // starve the others.
        if !self.is_backlogged() {
            let needs_values = self.responses.len() < limits::READY_LEN;
            self.collect_finished_tasks(cx);
            if needs_values {
                self.retry_postponed();
            }
            read = self.read_frames(cx);
        }
        match read {
            Ok(ReadProgress::CaughtUp | ReadProgress::Paused) => {}
            Ok(ReadProgress::Closed) => return Poll::Ready(None),
            Err(status) => {
                tracing::debug!(reason = status.message(), "closing the exchange with a peer");
                return Poll::Ready(Some(Err(status)));
            }
        }
        // Poll again so that newly spawned tasks register the waker.
        self.collect_finished_tasks(cx);
        // One receipt of a copy ends many tasks, and each would otherwise get a frame of its own.
        if !self.tasks.is_empty() && self.responses.wait_for_more() {
            wake_after_sockets(cx);
            return Poll::Pending;
        }
        if let Some((frame, tail)) = self.responses.next_frame(&self.identity) {
            self.tail = tail;
            return Poll::Ready(Some(Ok(frame)));
        }
        if self.acks.take_due() {
            return Poll::Ready(Some(Ok(fast_path::write_frame(&convert::empty_frame(&self.identity)))));
        }
        if self.closing.has_begun() {
            self.closing.advance(cx, self.is_idle());
        }
        if self.has_closed() { Poll::Ready(None) } else { Poll::Pending }
    }
}

/// The reason why the exchange stopped reading frames.
enum ReadProgress {
    CaughtUp,
    Paused,
    /// The peer closed the request stream.
    Closed,
}

fn overloaded() -> Error {
    let error = Error::new(ErrorKind::Overloaded, "the node has too many pending requests from this peer");
    error.with_retry_after(Duration::from_secs(1))
}

fn protocol_error(message: &str) -> Status {
    Status::invalid_argument(message)
}
