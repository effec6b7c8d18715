//! One connection to a peer, with its pending requests and its background task.
//!
//! Callers push gets into the [`Inbox`]. HTTP/2 polls the stream in `frame_stream.rs`, which batches the queued
//! requests into a frame. The lane's task connects, drives HTTP/2, dispatches responses, expires requests and detects an
//! unresponsive peer. A get needs no task, timer or channel of its own.
//!
//! The inbox has a separate lock because the table stays locked while a frame is built, which takes one of the
//! requester's locks for each get. **Lock order: table, then inbox. Never complete or drop a request under either
//! lock**, because its requester may hold the last reference to the link.

mod connection;
pub(super) mod frame_builder;
mod frame_stream;
mod frame_wait;
mod inbox;
pub(super) mod pending;
mod request_table;

use std::{
    collections::hash_map::DefaultHasher,
    hash::{Hash, Hasher},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use http::Uri;
use larder_core::{Member, NodeIdentity, clock::Now, internal::LinkStatus, peer::Requester, stats::Sizes};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, watch},
    task::yield_now,
    time::{Instant, sleep_until},
};

use self::{
    frame_builder::FrameBuilder,
    inbox::{Inbox, LanePhase, Wakeups},
    pending::{Completion, LinkFailure, PendingRequest, PendingRequests, RequestKind},
};
use super::{dial::Dialer, progress::ReceivedBytes, transit::ResponderClock};
use crate::grpc::{
    limits,
    proto::{Answer, Frame},
    wire::{chunks, codec::RawFrame, convert, fast_path::ResponseFrame},
};

/// The number of requests encoded before the table lock is offered to other threads.
const SEND_BATCH_LEN: usize = 64;

/// The number of responses decoded and dispatched together. Sized so that they and their requests fit in the L1 cache.
const READ_BATCH_LEN: usize = 32;

/// What the lanes of a link report to it.
#[derive(Default)]
pub(super) struct LinkReports {
    /// A histogram of requests per frame.
    pub(super) batch_sizes: Sizes,
    pub(super) status: watch::Sender<LinkStatus>,
    /// Why the last attempt to connect failed, unless the peer was only slow.
    pub(super) connect_failure: Mutex<Option<String>>,
}

/// One connection of a link, and the requests pending on it.
pub(super) struct Lane {
    /// The peer that the lane connects to.
    member: Member,
    uri: Uri,
    identity: Arc<NodeIdentity>,
    dialer: Dialer,
    reports: Arc<LinkReports>,
    responder_clock: ResponderClock,
    pub(super) received: ReceivedBytes,
    table: Mutex<LaneTable>,
    inbox: Mutex<Inbox>,
    /// Notified when the sweeper must run earlier than scheduled.
    rearm: Notify,
    closing: Notify,
    /// The number of pending requests: at most [`limits::PENDING_MAX`], plus one ping.
    load: AtomicUsize,
    /// Whether the lane is backing off after a failure.
    is_down: AtomicBool,
}

/// The state shared by the lane's task and its outgoing frame stream.
struct LaneTable {
    pending: PendingRequests,
    /// A scratch buffer for moving gets from the inbox to `pending`, reused to avoid allocations.
    arrived: Vec<(Box<dyn Requester>, Instant)>,
    chunks: chunks::ChunkSender,
    /// Incremented whenever the connection changes, so that the frame stream of an old connection stops.
    generation: u64,
    /// The number of consecutive connection failures.
    failures: u32,
    rng: fastrand::Rng,
}

impl LaneTable {
    /// Adds up to [`SEND_BATCH_LEN`] requests to the frame. Returns whether the caller should try to add more.
    fn send_batch(&mut self, requests: &mut FrameBuilder, abandoned: &mut Vec<PendingRequest>, now: Now) -> bool {
        let Self { pending, chunks, .. } = self;
        for _ in 0..SEND_BATCH_LEN {
            if requests.is_full() {
                return false;
            }
            let sent =
                pending.send_deferred(requests, chunks).or_else(|| pending.send(requests, abandoned, chunks, now));
            if sent.is_none() {
                return false;
            }
            for (id, value) in requests.large_values.drain(..) {
                chunks.send(id, value);
            }
        }
        true
    }

    /// Moves all gets from the inbox to `pending`, releasing the inbox lock first.
    fn drain_inbox(&mut self, mut inbox: MutexGuard<'_, Inbox>) {
        std::mem::swap(&mut inbox.gets, &mut self.arrived);
        drop(inbox);
        for (requester, deadline) in self.arrived.drain(..) {
            self.pending.push(RequestKind::Get(requester), deadline);
        }
    }
}

impl Lane {
    pub(super) fn new(
        member: Member,
        uri: Uri,
        identity: Arc<NodeIdentity>,
        dialer: Dialer,
        reports: Arc<LinkReports>,
        number: usize,
    ) -> Arc<Self> {
        let mut seed = DefaultHasher::new();
        (identity.name(), identity.incarnation(), &member.address, number).hash(&mut seed);
        Arc::new(Self {
            member,
            uri,
            identity,
            dialer,
            reports,
            responder_clock: ResponderClock::default(),
            received: ReceivedBytes::default(),
            table: Mutex::new(LaneTable {
                pending: PendingRequests::default(),
                arrived: Vec::new(),
                chunks: chunks::ChunkSender::default(),
                generation: 0,
                failures: 0,
                rng: fastrand::Rng::with_seed(seed.finish()),
            }),
            inbox: Mutex::new(Inbox {
                gets: Vec::new(),
                phase: LanePhase::Idle,
                send_waker: None,
                next_sweep: Instant::now(),
            }),
            rearm: Notify::new(),
            closing: Notify::new(),
            load: AtomicUsize::new(0),
            is_down: AtomicBool::new(false),
        })
    }

    /// Returns the number of pending requests, or `usize::MAX` if the lane is down.
    pub(super) fn load(&self) -> usize {
        if self.is_down.load(Ordering::Relaxed) { usize::MAX } else { self.load.load(Ordering::Relaxed) }
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(self.inbox.lock().phase, LanePhase::Up)
    }

    /// Queues a get. If the lane rejects it, the requester receives the error immediately.
    pub(super) fn push_get(self: &Arc<Self>, requester: Box<dyn Requester>) {
        let deadline = requester.request().deadline;
        let mut inbox = self.inbox.lock();
        match inbox.admit(deadline, &self.load) {
            Ok(wakeups) => {
                inbox.gets.push((requester, deadline));
                drop(inbox);
                self.wake(wakeups);
            }
            Err(error) => {
                drop(inbox);
                RequestKind::Get(requester).fail(error, self.identity.now());
            }
        }
    }

    /// Queues a request other than a get and returns its ID. If the lane rejects it, fails the request and returns
    /// `None`.
    pub(super) fn push(self: &Arc<Self>, request: RequestKind, deadline: Instant) -> Option<u64> {
        let mut table = self.table.lock();
        let mut inbox = self.inbox.lock();
        match inbox.admit(deadline, &self.load) {
            Ok(wakeups) => {
                // Queue the earlier gets first to preserve the order of requests.
                table.drain_inbox(inbox);
                let id = table.pending.push(request, deadline);
                drop(table);
                self.wake(wakeups);
                Some(id)
            }
            Err(error) => {
                drop((inbox, table));
                request.fail(error, self.identity.now());
                None
            }
        }
    }

    fn wake(self: &Arc<Self>, Wakeups { spawn_task, rearm_sweeper, send_waker }: Wakeups) {
        if spawn_task {
            tokio::spawn(run(LaneTaskGuard { lane: self.clone(), has_ended: false }));
        } else if rearm_sweeper {
            self.rearm.notify_one();
        }
        if let Some(send_waker) = send_waker {
            send_waker.wake();
        }
    }

    /// Removes a request whose caller has stopped waiting.
    pub(super) fn cancel(&self, id: u64) {
        let removed = self.table.lock().pending.remove(id);
        if let Some((_request, should_resume)) = removed {
            self.load.fetch_sub(1, Ordering::Relaxed);
            self.resume_sending_if(should_resume);
        }
    }

    pub(super) fn close(&self) {
        self.closing.notify_one();
        self.fail_all(LanePhase::Closed, &LinkFailure::new("the link is closed"));
    }

    /// Wakes the outgoing frame stream if the condition is true.
    fn resume_sending_if(&self, should_resume: bool) {
        let outgoing = if should_resume { self.inbox.lock().send_waker.take() } else { None };
        if let Some(outgoing) = outgoing {
            outgoing.wake();
        }
    }

    /// Drops requests that have no waiters left. Call this without holding the lane's locks, because the destructors
    /// may take them.
    fn drop_abandoned(&self, abandoned: Vec<PendingRequest>) {
        self.load.fetch_sub(abandoned.len(), Ordering::Relaxed);
        drop(abandoned);
    }

    fn complete_all(&self, completed: Vec<Completion>) {
        self.load.fetch_sub(completed.len(), Ordering::Relaxed);
        if completed.is_empty() {
            return;
        }
        let now = self.identity.now();
        for completed in completed {
            completed.deliver(now);
        }
    }

    /// Moves the lane to `phase` and fails all pending requests.
    fn fail_all(&self, phase: LanePhase, cause: &LinkFailure) {
        let mut completed = Vec::new();
        let mut table = self.table.lock();
        let mut inbox = self.inbox.lock();
        self.is_down.store(matches!(phase, LanePhase::Down { .. }), Ordering::Relaxed);
        inbox.phase = phase;
        table.drain_inbox(inbox);
        table.generation += 1;
        table.chunks.clear();
        table.pending.fail_all(cause, &mut completed);
        drop(table);
        self.complete_all(completed);
    }

    /// Dispatches the responses in a frame in small batches, and counts those dispatched since the last yield.
    async fn receive_frame(&self, frame: RawFrame, dispatched: &mut usize) -> Result<(), String> {
        let Some(mut responses) = ResponseFrame::parse(&frame.message) else {
            let frame = frame.decode().map_err(|status| format!("the connection broke: {}", status.message()))?;
            return self.receive_mixed_frame(frame, dispatched).await;
        };
        // Responses are valid regardless of the peer's view, so they need not wait for a membership refresh.
        let _is_view_known = convert::check_frame_header(&self.identity, responses.clock, responses.view)
            .map_err(|error| error.to_string())?;
        self.responder_clock.observe(responses.responder_time, self.identity.moment());
        let mut next = Vec::new();
        while responses.unread > 0 {
            let count = self.next_batch_len(responses.unread.min(READ_BATCH_LEN), dispatched).await;
            responses.read(&mut next, count).ok_or("the peer sent a malformed response")?;
            self.dispatch(&mut next)?;
        }
        Ok(())
    }

    /// Slow path for a frame that contains more than responses, such as chunks.
    async fn receive_mixed_frame(&self, mut frame: Frame, dispatched: &mut usize) -> Result<(), String> {
        let _is_view_known = convert::check_frame(&self.identity, &frame).map_err(|error| error.to_string())?;
        if frame.hello.is_some() || !frame.requests.is_empty() {
            return Err("the peer sent requests or a second hello in a response frame".to_owned());
        }
        self.responder_clock.observe(frame.responder_time, self.identity.moment());
        let mut responses = &mut frame.answers[..];
        while !responses.is_empty() {
            let count = self.next_batch_len(responses.len(), dispatched).await;
            let (next, rest) = responses.split_at_mut(count);
            self.dispatch(next)?;
            responses = rest;
        }
        for chunk in frame.chunks {
            let matched = self.table.lock().pending.add_chunk(&chunk)?;
            if let Some((completed, should_resume)) = matched {
                self.resume_sending_if(should_resume);
                self.complete_all(vec![completed]);
            }
        }
        Ok(())
    }

    /// Returns how many of `count` responses to dispatch next.
    ///
    /// Yields after a fraction of the lane's requests, so that their callers can send new ones. The peer then works on
    /// those while this node dispatches the rest, which keeps both nodes busy.
    async fn next_batch_len(&self, count: usize, dispatched: &mut usize) -> usize {
        // Include the requests completed since the last yield.
        let batch_len = ((self.load.load(Ordering::Relaxed) + *dispatched) / limits::DISPATCH_BATCH_DIVISOR)
            .clamp(limits::DISPATCH_BATCH_MIN, limits::DISPATCH_BATCH_MAX);
        if *dispatched >= batch_len {
            *dispatched = 0;
            yield_now().await;
        }
        let count = count.min(batch_len - *dispatched);
        *dispatched += count;
        count
    }

    /// Matches responses to their requests under one lock acquisition, then completes the requests without the lock.
    fn dispatch(&self, responses: &mut [Answer]) -> Result<(), String> {
        let (mut requests, mut should_resume) = (Vec::with_capacity(responses.len()), false);
        let mut table = self.table.lock();
        let looked_up = responses.iter_mut().try_for_each(|response| {
            let matched = table.pending.match_response(response)?;
            requests.push(matched.map(|(request, is_unblocked)| {
                should_resume |= is_unblocked;
                request
            }));
            Ok::<_, &'static str>(())
        });
        drop(table);
        self.resume_sending_if(should_resume);
        self.load.fetch_sub(requests.iter().flatten().count(), Ordering::Relaxed);
        // Read the clock once for the whole batch.
        let now = self.identity.now();
        for (request, response) in requests.into_iter().zip(responses) {
            if let Some(request) = request {
                request.complete(&mut response.outcome, now);
            }
        }
        looked_up.map_err(str::to_owned)
    }

    /// Fails requests as their deadlines pass. Never returns.
    async fn sweep(&self) {
        loop {
            let next_sweep = self.inbox.lock().next_sweep;
            tokio::select! {
                () = sleep_until(next_sweep) => {}
                () = self.rearm.notified() => continue,
            }
            let now = Instant::now();
            let mut completed = Vec::new();
            let mut table = self.table.lock();
            let mut inbox = self.inbox.lock();
            // From here on, a new request with an earlier deadline moves the sweep forward.
            inbox.next_sweep = now + limits::SWEEP_EVERY_MAX;
            table.drain_inbox(inbox);
            let next = table.pending.expire(now, &mut completed);
            if let Some(next) = next {
                let mut inbox = self.inbox.lock();
                inbox.next_sweep = inbox.next_sweep.min(next.max(now + limits::SWEEP_EVERY_MIN));
            }
            drop(table);
            self.resume_sending_if(!completed.is_empty());
            self.complete_all(completed);
        }
    }
}

/// Fails all pending requests if the lane's task panics or is dropped with its runtime.
struct LaneTaskGuard {
    lane: Arc<Lane>,
    has_ended: bool,
}

impl Drop for LaneTaskGuard {
    fn drop(&mut self) {
        if !self.has_ended {
            let cause = LinkFailure::new("the connection task was aborted");
            self.lane.fail_all(LanePhase::Idle, &cause);
        }
    }
}

async fn run(mut guard: LaneTaskGuard) {
    let lane = &guard.lane;
    tokio::select! {
        () = lane.stay_connected() => {}
        () = lane.sweep() => {}
        () = lane.closing.notified() => {}
    }
    // The lane's state is already updated, and a new task may be running, so disarm the guard.
    guard.has_ended = true;
}
