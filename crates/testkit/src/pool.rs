//! [`ClientPool`]: runs clients while a test disturbs a cluster, and counts and times their requests.
//!
//! The pool knows no protocol. A client is a future that sends requests until its [`ClientControl`] says to stop.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::join;
use tokio::{sync::watch, task::JoinSet};

/// Clients that run as tasks. Dropping the pool aborts them.
///
/// Clients that borrow from their test cannot be tasks, and use [`ClientControl::run_during`] instead.
#[derive(Default)]
pub struct ClientPool {
    pub control: ClientControl,
    tasks: JoinSet<()>,
}

impl ClientPool {
    pub fn spawn<C: Future<Output = ()> + Send + 'static>(&mut self, client: impl FnOnce(ClientControl) -> C) {
        self.tasks.spawn(client(self.control.clone()));
    }

    /// Lets each client finish its step, and returns their records. Panics if a client has panicked.
    pub async fn stop(self) -> ClientControl {
        self.control.stop();
        self.tasks.join_all().await;
        self.control
    }
}

/// Tells clients when to stop, and tells their test how far they have come. Clones share their state.
#[derive(Clone, Default)]
pub struct ClientControl {
    is_stopped: Arc<AtomicBool>,
    latencies: watch::Sender<Vec<Duration>>,
}

impl ClientControl {
    /// Runs `clients` beside `event`, and stops them when it has completed. Returns the outputs of both.
    pub fn run_during<C: Future, E: Future>(
        &self,
        clients: C,
        event: E,
    ) -> impl Future<Output = (C::Output, E::Output)> {
        // A whole scenario is too large a future for the stack.
        let event = Box::pin(event);
        join(Box::pin(clients), async move {
            let output = event.await;
            self.stop();
            output
        })
    }

    pub fn is_running(&self) -> bool {
        !self.is_stopped.load(Relaxed)
    }

    /// Counts from 0 until the clients must stop.
    pub fn steps(&self) -> impl Iterator<Item = usize> {
        (0..).take_while(|_| self.is_running())
    }

    /// Records a completed request.
    pub fn record(&self, latency: Duration) {
        self.latencies.send_modify(|latencies| latencies.push(latency));
    }

    /// Returns the number of recorded requests.
    pub fn requests(&self) -> usize {
        self.latencies.borrow().len()
    }

    /// Waits until `count` more requests have been recorded.
    pub async fn wait_for_requests(&self, count: usize) {
        let goal = self.requests() + count;
        self.latencies.subscribe().wait_for(|latencies| latencies.len() >= goal).await.unwrap();
    }

    /// Returns the least latency that `percent` of the requests did not exceed, or zero if there were none.
    pub fn latency_percentile(&self, percent: usize) -> Duration {
        let mut latencies = self.latencies.borrow().clone();
        latencies.sort_unstable();
        let rank = (latencies.len() * percent).div_ceil(100);
        latencies[..rank].last().copied().unwrap_or_default()
    }

    pub fn latency_max(&self) -> Duration {
        self.latency_percentile(100)
    }

    fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }
}
