//! Keeps a lane connected: dials the peer, detects when it stops responding, and reconnects or backs off.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use larder_core::internal::LinkStatus;
use tokio::time::{Instant, sleep_until, timeout};

use super::{Lane, frame_stream::FrameStream, inbox::LanePhase, pending::LinkFailure};
use crate::grpc::{
    limits,
    link::{
        dial::{DialCause, DialError, PeerConnection, dial},
        transit::READING_INTERVAL,
    },
    shared_task::{SharedExecutor, SharedTask},
};

/// How a connection ended.
enum Disconnect {
    /// The connection could not be established, or the peer stopped responding.
    Failed(LinkFailure),
    /// An established connection broke. The flag records whether any frame arrived after the handshake.
    Broken { cause: LinkFailure, has_received: bool },
}

impl Lane {
    /// Connects to the peer, and reconnects while there are requests to send.
    pub(super) async fn stay_connected(self: &Arc<Self>) {
        loop {
            let task = SharedTask::default();
            let connected = self.connect_once(task.executor());
            let (disconnect, status) = task.run(connected).await;
            // Report first, so that the caller of a request that fails can see why.
            self.report(status);
            if !self.handle_disconnect(disconnect) {
                return;
            }
        }
    }

    /// Opens a connection, and serves it until it ends.
    async fn connect_once(self: &Arc<Self>, executor: SharedExecutor) -> (Disconnect, LinkStatus) {
        let mut is_accepted = false;
        let connected = timeout(limits::CONNECT_TIMEOUT, self.connect(executor, || is_accepted = true)).await;
        *self.reports.connect_failure.lock() = match &connected {
            Ok(Err(error)) => Some(error.reason.clone()),
            Err(_) if !is_accepted => Some(format!("connecting to {} timed out", self.member.address)),
            Ok(Ok(_)) | Err(_) => None,
        };
        match connected {
            Ok(Ok(connection)) => {
                self.report(LinkStatus::Open);
                (self.run_exchange(connection).await, LinkStatus::Broken)
            }
            Ok(Err(DialError { reason, cause })) => {
                let is_refused = matches!(cause, DialCause::Down | DialCause::Replaced);
                let status = if is_refused { LinkStatus::Refused } else { LinkStatus::Broken };
                (Disconnect::Failed(LinkFailure::new(reason)), status)
            }
            Err(_) => (Disconnect::Failed(LinkFailure::new("the handshake timed out")), LinkStatus::Broken),
        }
    }

    fn report(&self, new: LinkStatus) {
        self.reports.status.send_if_modified(|status| std::mem::replace(status, new) != new);
    }

    async fn connect(
        self: &Arc<Self>,
        executor: SharedExecutor,
        on_accept: impl FnOnce(),
    ) -> Result<PeerConnection, DialError> {
        let outgoing = FrameStream::new(self.clone(), executor.clone());
        let mut connection =
            dial(&self.member.address, &self.uri, &self.dialer, executor, outgoing, self.received.clone(), on_accept)
                .await?;
        let responder_time = connection.receive_hello(&self.identity, &self.member).await?;
        self.responder_clock.reset();
        self.responder_clock.observe(responder_time, self.identity.moment());
        Ok(connection)
    }

    /// Enables sending and dispatches responses until the connection ends.
    async fn run_exchange(&self, mut connection: PeerConnection) -> Disconnect {
        self.is_down.store(false, Ordering::Relaxed);
        self.inbox.lock().phase = LanePhase::Up;
        self.resume_sending_if(true);
        let (mut has_received, mut quiet_ticks, mut dispatched) = (false, 0, 0);
        let mut idle_time = Duration::ZERO;
        let mut received_at_last_tick = self.received.total();
        let mut tick = std::pin::pin!(sleep_until(Instant::now() + limits::TICK_IDLE));
        loop {
            tokio::select! {
                frame = connection.frames.message() => {
                    let reason = match frame {
                        Ok(Some(frame)) => match self.receive_frame(frame, &mut dispatched).await {
                            Ok(()) => {
                                (has_received, quiet_ticks, idle_time) = (true, 0, Duration::ZERO);
                                continue;
                            }
                            Err(error) => error,
                        },
                        Ok(None) => "the peer ended the exchange".to_owned(),
                        Err(status) => format!("the connection broke: {}", status.message()),
                    };
                    return Disconnect::Broken { cause: LinkFailure::new(reason), has_received };
                }
                () = &mut tick => {
                    // On a slow link, one frame can take longer than a peer may be silent.
                    if self.received.total() != received_at_last_tick {
                        received_at_last_tick = self.received.total();
                        quiet_ticks = 0;
                    }
                    let has_pending = self.load.load(Ordering::Relaxed) > 0;
                    quiet_ticks = if has_pending { quiet_ticks + 1 } else { 0 };
                    idle_time += if has_pending { Duration::ZERO } else { limits::TICK_IDLE };
                    if quiet_ticks == limits::PING_AFTER_TICKS || !has_pending && idle_time >= READING_INTERVAL {
                        self.ping();
                    } else if quiet_ticks >= limits::GIVE_UP_AFTER_TICKS {
                        let reason = "the peer is not responding".to_owned();
                        return Disconnect::Failed(LinkFailure { reason, is_unresponsive: true });
                    }
                    let delay = if has_pending { limits::TICK } else { limits::TICK_IDLE };
                    tick.as_mut().reset(Instant::now() + delay);
                }
            }
        }
    }

    /// Sends a liveness check on the current connection.
    fn ping(&self) {
        let deadline = Instant::now() + limits::TICK * limits::GIVE_UP_AFTER_TICKS;
        self.load.fetch_add(1, Ordering::Relaxed);
        self.table.lock().pending.push_ping(deadline);
        self.resume_sending_if(true);
    }

    /// Requeues or fails the pending requests after a disconnect. Returns whether to reconnect immediately.
    fn handle_disconnect(&self, disconnect: Disconnect) -> bool {
        let mut completed = Vec::new();
        let mut table = self.table.lock();
        table.generation += 1;
        table.chunks.clear();
        let cause = match disconnect {
            Disconnect::Failed(cause) => cause,
            Disconnect::Broken { cause, has_received } => {
                table.failures = if has_received { 0 } else { table.failures + 1 };
                // Back off if connections keep breaking before they receive a frame.
                if table.failures < 2 {
                    table.pending.requeue(&cause, &mut completed);
                    let mut inbox = self.inbox.lock();
                    let should_resume = !table.pending.is_empty() || !inbox.gets.is_empty();
                    inbox.phase = if should_resume { LanePhase::Connecting } else { LanePhase::Idle };
                    drop((inbox, table));
                    tracing::debug!(
                        address = %self.member.address,
                        why.reason = cause.reason,
                        "a connection to another node broke"
                    );
                    self.complete_all(completed);
                    return should_resume;
                }
                cause
            }
        };
        table.failures = table.failures.saturating_add(1);
        let failures = table.failures;
        let delay = back_off(failures, &mut table.rng);
        drop(table);
        tracing::debug!(address = %self.member.address, why.reason = cause.reason, "no connection to another node");
        self.fail_all(LanePhase::Down { until: Instant::now() + delay, reason: cause.reason.clone() }, &cause);
        false
    }
}

fn back_off(failures: u32, rng: &mut fastrand::Rng) -> Duration {
    let full = limits::BACK_OFF_MIN * 2_u32.saturating_pow(failures.saturating_sub(1).min(16));
    full.min(limits::BACK_OFF_MAX).mul_f64(0.5 + rng.f64() / 2.0)
}
