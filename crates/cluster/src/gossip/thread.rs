//! [`GossipThread`]: a thread that does nothing but gossip.
//!
//! Whose heartbeats come late may be taken for dead, and who looks late learns late of the dead. Among the tasks that serve requests, gossip
//! waits for its turn while they keep every worker busy. A thread of its own sleeps most of the time, and such get a processor as soon as they
//! wake, also on a machine that is busy.
//!
//! Yet a node whose workers hang serves nobody, and must not keep its keys by gossiping on. So they send the thread a pulse, and without one it
//! stands still as they do: to the others the node is then as dead as a stopped process.

use std::{
    convert::Infallible,
    io,
    sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, TrySendError, sync_channel},
    thread,
    time::Duration,
};

use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot::{self, Sender},
    task::{AbortHandle, JoinError},
    time::{Instant, interval, timeout},
};

/// After how long without a pulse the workers hang: much longer than any load keeps a task from its turn.
pub(super) const HUNG_AFTER: Duration = Duration::from_secs(10);

/// How many pulses there are in that time.
const PULSES_PER_TIMEOUT: u32 = 10;

/// Ends, with all that runs on it, when this is dropped, and when the runtime of the workers is.
pub(super) struct GossipThread {
    runtime: Handle,
    _shutdown: Sender<Infallible>,
}

impl GossipThread {
    /// Starts the thread. It goes on for as long as the runtime that this is called on takes its turns.
    pub(super) async fn start(hung_after: Duration) -> io::Result<Self> {
        let (shutdown_tx, shutdown_rx) = oneshot::channel();
        let (handle_tx, handle_rx) = oneshot::channel();
        let (beat, pulse) = sync_channel(1);
        // The runtime is made there and ends there: among tasks none may be dropped.
        let work = move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                // A caller that has given up by now has closed `ended` too, so that the runtime ends at once.
                let _sent = handle_tx.send(Ok(runtime.handle().clone()));
                runtime.block_on(run_watchdog(pulse, hung_after, shutdown_rx));
            }
            Err(error) => drop(handle_tx.send(Err(error))),
        };
        thread::Builder::new().name("gossip".to_owned()).spawn(work)?;
        let runtime = handle_rx.await.map_err(io::Error::other)??;
        tokio::spawn(async move {
            let mut beats = interval(hung_after / PULSES_PER_TIMEOUT);
            while !matches!(beat.try_send(()), Err(TrySendError::Disconnected(()))) {
                beats.tick().await;
            }
        });
        Ok(Self { runtime, _shutdown: shutdown_tx })
    }

    /// Runs this there, with all that it spawns. It is given up with the future.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, JoinError> {
        let running = self.runtime.spawn(work);
        let _abort_guard = AbortOnDrop(running.abort_handle());
        running.await
    }
}

/// Ends a task when it is dropped, if that has not ended by then.
struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Keeps the thread's runtime going until it is `shutdown_rx` or the workers are, and blocks it while they send no pulse.
async fn run_watchdog(pulse: Receiver<()>, hung_after: Duration, mut shutdown_rx: oneshot::Receiver<Infallible>) {
    let (step, mut last) = (hung_after / PULSES_PER_TIMEOUT, Instant::now());
    loop {
        match pulse.try_recv() {
            Ok(()) => last = Instant::now(),
            Err(TryRecvError::Empty) if last.elapsed() < hung_after => {}
            Err(TryRecvError::Empty) => {
                while let Err(error) = pulse.recv_timeout(step) {
                    if error == RecvTimeoutError::Disconnected
                        || shutdown_rx.try_recv() == Err(oneshot::error::TryRecvError::Closed)
                    {
                        return;
                    }
                }
                last = Instant::now();
                tracing::warn!(
                    "no request was served for {hung_after:?} or longer: this node did not gossip meanwhile"
                );
            }
            Err(TryRecvError::Disconnected) => return,
        }
        if timeout(step, &mut shutdown_rx).await.is_ok() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use tokio::time::sleep;

    use super::*;

    /// In real time: there is no other on which two threads agree.
    #[test]
    fn gossip_thread_blocks_while_the_workers_hang() {
        let hung_after = Duration::from_millis(200);
        let workers = Builder::new_current_thread().enable_time().build().unwrap();
        let (beat, beats) = channel();
        let thread = workers.block_on(async { GossipThread::start(hung_after).await.unwrap() });
        thread.runtime.spawn(async move {
            while beat.send(()).is_ok() {
                sleep(Duration::from_millis(1)).await;
            }
        });
        // Nothing polls the workers' tasks from here on.
        while beats.recv_timeout(hung_after * 10).is_ok() {}
        workers.block_on(async {
            while beats.try_recv().is_err() {
                sleep(Duration::from_millis(1)).await;
            }
        });
        // A node whose workers have ended stops gossiping.
        drop(workers);
        while beats.recv().is_ok() {}
    }
}
