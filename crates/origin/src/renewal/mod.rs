//! Replaces the connections to a database every minute, so that they follow a change in DNS or in a load balancer.
//!
//! The old connections are closed only once a new one has worked. They therefore outlast a failure of DNS, and a server
//! that accepts no more connections.

pub(crate) mod feed;

use std::{sync::Arc, time::Duration};

use larder_net::CONNECTION_AGE_MAX;
use parking_lot::Mutex;
use tokio::{
    sync::RwLock,
    time::{Instant, timeout_at},
};

/// A request starts the renewal at this age, so that a busy origin's requests never wait for it.
const DUE_AGE: Duration = CONNECTION_AGE_MAX.saturating_sub(Duration::from_secs(5));

/// Connections older than this were idle when their renewal was due. A load on them could cache a row of the former
/// server after the invalidation for its move, so requests wait for the renewal.
const OVERDUE_AGE: Duration = CONNECTION_AGE_MAX;

/// How long that wait takes at most. After it, requests use the old connections, because DNS may be down.
const OVERDUE_WAIT_MAX: Duration = Duration::from_secs(1);

/// Decides when an origin replaces the connections for its loads and writes.
pub(crate) struct RenewalTimer {
    latest: Mutex<Renewal>,
    /// Held for writing during a renewal.
    running: Arc<RwLock<()>>,
}

#[derive(Clone, Copy)]
struct Renewal {
    started_at: Instant,
    was_overdue: bool,
}

impl Default for RenewalTimer {
    fn default() -> Self {
        let latest = Renewal { started_at: Instant::now(), was_overdue: false };
        Self { latest: Mutex::new(latest), running: Arc::default() }
    }
}

impl RenewalTimer {
    /// Runs `renew` in a task if that is due, and waits for it if it is overdue.
    pub(crate) async fn renew_if_due<F: Future<Output = ()> + Send + 'static>(&self, renew: impl FnOnce() -> F) {
        let Renewal { started_at, was_overdue } = self.start_if_due(renew);
        if was_overdue && started_at.elapsed() < OVERDUE_WAIT_MAX {
            let _in_time = timeout_at(started_at + OVERDUE_WAIT_MAX, self.running.read()).await;
        }
    }

    /// Returns the latest renewal.
    fn start_if_due<F: Future<Output = ()> + Send + 'static>(&self, renew: impl FnOnce() -> F) -> Renewal {
        let mut latest = self.latest.lock();
        let age = latest.started_at.elapsed();
        if age >= DUE_AGE
            && let Ok(running) = self.running.clone().try_write_owned()
        {
            *latest = Renewal { started_at: Instant::now(), was_overdue: age >= OVERDUE_AGE };
            let renewal = renew();
            tokio::spawn(async move {
                renewal.await;
                drop(running);
            });
        }
        *latest
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_overdue_renewal_delays_requests() {
        let (quick, slow) = (OVERDUE_WAIT_MAX / 2, 5 * OVERDUE_WAIT_MAX);
        let cases =
            [(DUE_AGE, slow, Duration::ZERO), (OVERDUE_AGE, quick, quick), (OVERDUE_AGE, slow, OVERDUE_WAIT_MAX)];
        for (age, renewal_time, delay) in cases {
            let timer = RenewalTimer::default();
            sleep(age).await;
            let start = Instant::now();
            timer.renew_if_due(|| sleep(renewal_time)).await;
            assert_eq!(start.elapsed(), delay);
        }
    }
}
