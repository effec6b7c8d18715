//! Replaces the connections to a database every minute, so that they follow a change in DNS or in a load balancer.
//!
//! The old connections are closed only once a new one is open. They therefore outlast a failure of DNS, and a server
//! that accepts no more connections.

pub(crate) mod feed;

use std::{sync::Arc, time::Duration};

use larder_net::CONNECTION_AGE_MAX;
use parking_lot::Mutex;
use tokio::{
    sync::RwLock,
    time::{Instant, timeout_at},
};

/// How long after its start a renewal is waited for. After that, requests use the old connections.
const RENEWAL_WAIT_MAX: Duration = Duration::from_millis(500);

/// Decides when an origin replaces the connections for its loads and writes.
pub(crate) struct RenewalTimer {
    started_at: Mutex<Instant>,
    /// Held for writing during a renewal.
    running: Arc<RwLock<()>>,
}

impl RenewalTimer {
    pub(crate) fn new() -> Self {
        Self { started_at: Mutex::new(Instant::now()), running: Arc::default() }
    }

    /// Runs `renew` in a task if that is due, and waits briefly for a renewal that has just started. After an idle
    /// time, the old connections may lead to a server that was retired long ago.
    pub(crate) async fn renew_if_due<F: Future<Output = ()> + Send + 'static>(&self, renew: impl FnOnce() -> F) {
        let wait_until = self.start_if_due(renew) + RENEWAL_WAIT_MAX;
        if Instant::now() < wait_until {
            let _in_time = timeout_at(wait_until, self.running.read()).await;
        }
    }

    /// Returns when the latest renewal has started.
    fn start_if_due<F: Future<Output = ()> + Send + 'static>(&self, renew: impl FnOnce() -> F) -> Instant {
        let mut started_at = self.started_at.lock();
        if started_at.elapsed() >= CONNECTION_AGE_MAX
            && let Ok(running) = self.running.clone().try_write_owned()
        {
            *started_at = Instant::now();
            let renewal = renew();
            tokio::spawn(async move {
                renewal.await;
                drop(running);
            });
        }
        *started_at
    }
}
