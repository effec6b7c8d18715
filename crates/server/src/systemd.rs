//! Tells systemd when the node is ready, reloads and stops, as `Type=notify` expects. See `sd_notify(3)`.
//!
//! Without `NOTIFY_SOCKET`, nothing is sent.

use std::time::Duration;

use larder_core::Node;
use parking_lot::Mutex;
use sd_notify::NotifyState;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::http::Api;

/// How often a starting node checks its readiness, which has several conditions and no event.
const READINESS_INTERVAL: Duration = Duration::from_millis(50);

/// How long a start waits for a quorum. Running peers answer sooner, and the script that starts the others may be
/// waiting for this node.
const QUORUM_WAIT: Duration = Duration::from_secs(5);

/// The time that a node gets to exit after its drain has timed out.
const EXIT_TIME: Duration = Duration::from_secs(5);

/// Remembers what systemd was told last. A reload ends with `READY=1`, which must not make a starting or stopping node
/// look ready.
#[derive(Default)]
pub(crate) struct ServiceNotifier(Mutex<ServiceState>);

#[derive(Clone, Copy, Default, PartialEq)]
enum ServiceState {
    #[default]
    Starting,
    Ready,
    Reloading,
    Stopping,
}

impl ServiceNotifier {
    /// Reports when `/readyz` first passes or the node is left waiting for its peers. Returns once it has reported that
    /// the node stops. It asks for `stop_time`, so that the unit's timeout need not follow the configuration.
    pub(crate) async fn follow(&self, node: Node, api: Api, mut stopping: watch::Receiver<bool>, stop_time: Duration) {
        let start = Instant::now();
        while !*stopping.borrow() {
            if api.is_ready() || start.elapsed() >= QUORUM_WAIT && node.check_quorum().is_err() {
                self.advance(ServiceState::Starting, ServiceState::Ready, NotifyState::Ready);
                break;
            }
            sleep(READINESS_INTERVAL).await;
        }
        // An error means that the daemon is gone, which is a stop too.
        drop(stopping.wait_for(|is_stopping| *is_stopping).await);
        *self.0.lock() = ServiceState::Stopping;
        // `NotifyState::ExtendTimeoutUsec` ends at 71 minutes.
        let extension = format!("EXTEND_TIMEOUT_USEC={}", (stop_time + EXIT_TIME).as_micros());
        send(&[NotifyState::Stopping, NotifyState::Custom(&extension)]);
    }

    /// Reports the start and the end of `reload`, whether or not it succeeds.
    pub(crate) fn reloading<T>(&self, reload: impl FnOnce() -> T) -> T {
        self.advance(ServiceState::Ready, ServiceState::Reloading, NotifyState::Reloading);
        let result = reload();
        self.advance(ServiceState::Reloading, ServiceState::Ready, NotifyState::Ready);
        result
    }

    fn advance(&self, from: ServiceState, to: ServiceState, message: NotifyState<'_>) {
        let mut state = self.0.lock();
        if *state == from {
            *state = to;
            send(&[message]);
        }
    }
}

fn send(message: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(message) {
        tracing::warn!(%error, "systemd can't be notified: check NOTIFY_SOCKET");
    }
}
