//! [`FrameStream`] turns a lane's queued requests into frames.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use larder_core::clock::Now;
use parking_lot::MutexGuard;
use prost::Message;
use tokio::time::Instant;

use super::{
    Lane, LaneTable, frame_builder::FrameBuilder, frame_wait::FrameWait, inbox::LanePhase, pending::PendingRequest,
};
use crate::grpc::{
    proto::Chunk,
    shared_task::{SharedExecutor, wake_after_sockets},
    wire::convert,
};

/// The stream of encoded request frames that HTTP/2 polls for one connection.
pub(super) struct FrameStream {
    lane: Arc<Lane>,
    task: SharedExecutor,
    generation: u64,
    hello: Option<Bytes>,
    /// The encoding buffer, reused across frames.
    buffer: BytesMut,
    /// Whether the last poll found nothing to send.
    was_idle: bool,
    /// Set while the next frame waits for more requests.
    wait: Option<FrameWait>,
}

/// The contents of a frame other than requests.
#[derive(Default)]
struct FrameExtras {
    chunk: Option<Chunk>,
    cancelled: Vec<u64>,
}

impl FrameStream {
    /// Creates the stream of a new connection, which begins with the hello. Ends the previous connection's stream.
    pub(super) fn new(lane: Arc<Lane>, task: SharedExecutor) -> Self {
        let generation = {
            let mut table = lane.table.lock();
            table.generation += 1;
            table.generation
        };
        let hello = Some(convert::hello_frame(&lane.identity).encode_to_vec().into());
        Self { lane, task, generation, hello, buffer: BytesMut::new(), was_idle: false, wait: None }
    }

    /// Collects the contents of the next frame: requests, one chunk and the IDs of cancelled chunked writes. Returns
    /// `None` if the connection has ended.
    fn fill_frame(
        &mut self,
        requests: &mut FrameBuilder,
        abandoned: &mut Vec<PendingRequest>,
        now: Now,
        waker: &Waker,
    ) -> Option<FrameExtras> {
        let lane = &*self.lane;

        let mut table = lane.table.lock();
        loop {
            let inbox = lane.inbox.lock();
            let is_up = matches!(inbox.phase, LanePhase::Up);
            table.drain_inbox(inbox);
            // Each get takes one of its requester's locks, which is slow, so let other threads use the table between
            // batches.
            while is_up && table.generation == self.generation && table.send_batch(requests, abandoned, now) {
                MutexGuard::bump(&mut table);
            }
            if table.generation != self.generation {
                return None;
            }
            let LaneTable { chunks, pending, .. } = &mut *table;
            let mut cancelled = Vec::new();
            let chunk = chunks.next_chunk(|id| pending.is_pending(id), &mut cancelled);
            if chunk.is_some() || !requests.is_empty() || !cancelled.is_empty() {
                return Some(FrameExtras { chunk, cancelled });
            }
            let mut inbox = lane.inbox.lock();
            // Sleep only if neither a new get nor the peer's handshake arrived in the meantime.
            if !matches!(inbox.phase, LanePhase::Up) || is_up && inbox.gets.is_empty() {
                inbox.send_waker = Some(waker.clone());
                return Some(FrameExtras::default());
            }
        }
    }
}

impl Stream for FrameStream {
    type Item = Bytes;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if let Some(hello) = self.hello.take() {
            return Poll::Ready(Some(hello));
        }
        if self.was_idle {
            // HTTP/2 polls its body for reasons of its own too. A request would have taken the waker.
            match &self.lane.inbox.lock().send_waker {
                Some(waker) if waker.will_wake(cx.waker()) => return Poll::Pending,
                Some(_) | None => {}
            }
            // Tokio runs a woken task right after its waker, so the frame would hold that one request. Go to the back of
            // the run queue once, and let the callers that are ready add theirs. A busy lane also waits for those whose
            // requests are still in a socket.
            self.was_idle = false;
            self.wait = Some(FrameWait::begin(self.lane.load(), Instant::now()));
            if self.lane.load() > 1 {
                wake_after_sockets(cx);
            } else {
                self.task.yield_to_other_tasks(cx);
            }
            return Poll::Pending;
        }
        self.wait = self.wait.and_then(|wait| wait.after_round(self.lane.load(), Instant::now()));
        if self.wait.is_some() {
            wake_after_sockets(cx);
            return Poll::Pending;
        }
        let (mut requests, mut abandoned) = (FrameBuilder::new(std::mem::take(&mut self.buffer)), Vec::new());
        // Read the clock before any request is sent, because leases and deadlines count from this time.
        let now = self.lane.identity.now();
        let extras = self.fill_frame(&mut requests, &mut abandoned, now, cx.waker());
        self.lane.drop_abandoned(abandoned);
        let Some(FrameExtras { chunk, cancelled }) = extras else { return Poll::Ready(None) };
        if requests.is_empty() && chunk.is_none() && cancelled.is_empty() {
            self.buffer = requests.into_buffer();
            self.was_idle = true;
            return Poll::Pending;
        }
        let mut frame = convert::empty_frame(&self.lane.identity);
        frame.chunks.extend(chunk);
        frame.cancelled = cancelled;
        frame.responder_time = self.lane.responder_clock.at(now.moment);
        if !requests.is_empty() {
            self.lane.reports.batch_sizes.observe(requests.count());
        }
        let mut message = requests.into_message(frame);
        let written = message.split().freeze();
        self.buffer = message;
        Poll::Ready(Some(written))
    }
}
