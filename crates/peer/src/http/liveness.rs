//! Detects unresponsive peers.
//!
//! HTTP/1.1 allows one request per connection at a time, so a slow response looks the same as a dead peer. The link
//! therefore probes the peer during a slow request, and keeps waiting as long as the probes succeed.

use std::{future::Future, time::Duration};

use futures_util::future::BoxFuture;
use larder_core::peer::{PeerError, SILENCE_MAX};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

/// How long a request waits before the peer is probed. The result of a probe is reused for the same time.
const PROBE_AFTER: Duration = Duration::from_millis(500);

/// How long a probe may take.
const PROBE_TIMEOUT: Duration = SILENCE_MAX.saturating_sub(PROBE_AFTER);

/// Sends a liveness probe to a peer, with a deadline.
pub(super) trait Pinger: Send + Sync {
    fn ping(&self, until: Instant) -> BoxFuture<'_, Result<PingOutcome, PeerError>>;
}

/// How a peer's host reacted to a probe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PingOutcome {
    Answered,
    /// Nothing listens on the port. A node that is shutting down still answers its pending requests, and one that has
    /// died has reset their connections.
    Refused,
}

/// Probes a peer during slow requests and caches the result.
#[derive(Default)]
pub(super) struct LivenessMonitor {
    /// When the last probe finished, and whether it succeeded.
    last_probe: Mutex<Option<(Instant, bool)>>,
}

impl LivenessMonitor {
    /// Waits for `call`, but fails early if the peer stops responding to probes.
    pub(super) async fn wait_while_alive<T>(
        &self,
        call: impl Future<Output = Result<T, PeerError>>,
        link: &dyn Pinger,
    ) -> Result<T, PeerError> {
        let mut call = std::pin::pin!(call);
        loop {
            if let Ok(result) = timeout(PROBE_AFTER, &mut call).await {
                return result;
            }
            tokio::select! {
                result = &mut call => return result,
                alive = self.is_alive(link) => if !alive {
                    return Err(PeerError::unresponsive("the node is not responding"));
                }
            }
        }
    }

    /// Probes the peer. Fails immediately if a probe has just failed, to avoid a second timeout.
    pub(super) async fn probe(&self, link: &dyn Pinger, deadline: Instant) -> Result<(), PeerError> {
        let last = *self.last_probe.lock().await;
        match last {
            Some((at, false)) if Instant::now() < at + PROBE_AFTER => {
                Err(PeerError::unresponsive("the node did not respond to the last probe"))
            }
            _ => match link.ping(deadline).await? {
                PingOutcome::Answered => Ok(()),
                PingOutcome::Refused => Err(PeerError::not_sent("the node refused the connection")),
            },
        }
    }

    /// Probes the peer unless a recent result is cached. Concurrent callers share one probe.
    async fn is_alive(&self, link: &dyn Pinger) -> bool {
        let mut last = self.last_probe.lock().await;
        let now = Instant::now();
        match *last {
            Some((at, alive)) if now < at + PROBE_AFTER => alive,
            _ => {
                let alive = link.ping(now + PROBE_TIMEOUT).await.is_ok();
                *last = Some((Instant::now(), alive));
                alive
            }
        }
    }
}
