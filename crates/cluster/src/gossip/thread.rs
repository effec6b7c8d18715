//! A dedicated thread for gossip.
//!
//! On a shared runtime, gossip would queue behind requests. Late heartbeats could get this node declared dead, and it
//! would be slow to detect failures. A dedicated thread mostly sleeps, so the OS schedules it promptly even on a busy
//! machine.
//!
//! However, a node with hung workers must not keep its keys just because it still gossips. The workers therefore send
//! the thread a watchdog pulse. Without the pulse, the thread blocks too, and peers declare the node dead.

use std::{
    io,
    sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, TrySendError, sync_channel},
    thread,
    time::Duration,
};

use tokio::{
    runtime::{Builder, Handle},
    sync::{
        oneshot::{self, Sender},
        watch,
    },
    task::{AbortHandle, JoinError},
    time::{Instant, interval, timeout},
};

/// How long the request workers may go without signalling the gossip thread before they count as hung. Far longer than
/// any scheduling delay caused by load.
pub(super) const HUNG_AFTER: Duration = Duration::from_secs(10);

/// The number of pulses sent per watchdog timeout.
const PULSES_PER_TIMEOUT: u32 = 10;

/// A handle to the gossip thread. The thread and its tasks stop when the handle or the workers' runtime is dropped.
pub(super) struct GossipThread {
    runtime: Handle,
    _shutdown: Sender<!>,
    /// Closes once the thread has dropped its runtime, and with it the socket.
    running: watch::Receiver<()>,
}

impl GossipThread {
    /// Starts the thread. It runs only while the calling runtime keeps making progress.
    pub(super) async fn start(hung_after: Duration) -> io::Result<Self> {
        let (shutdown_tx, shutdown_rx) = oneshot::channel();
        let (handle_tx, handle_rx) = oneshot::channel();
        let (beat, pulse) = sync_channel(1);
        // Create and drop the runtime on the new thread, because tokio forbids dropping a runtime in async code.
        let work = move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                // If the caller was cancelled, the shutdown channel is closed too and the runtime exits immediately.
                let _sent = handle_tx.send(Ok(runtime.handle().clone()));
                runtime.block_on(run_watchdog(pulse, hung_after, shutdown_rx));
            }
            Err(error) => drop(handle_tx.send(Err(error))),
        };
        let (running_tx, running) = watch::channel(());
        thread::Builder::new().name("gossip".to_owned()).spawn(move || {
            work();
            drop(running_tx);
        })?;
        let runtime = handle_rx.await.map_err(io::Error::other)??;
        tokio::spawn(async move {
            let mut beats = interval(hung_after / PULSES_PER_TIMEOUT);
            while !matches!(beat.try_send(()), Err(TrySendError::Disconnected(()))) {
                beats.tick().await;
            }
        });
        Ok(Self { runtime, _shutdown: shutdown_tx, running })
    }

    /// Returns a future that completes once the thread has ended.
    pub(super) fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut running = self.running.clone();
        // Nothing is ever sent, so this returns only when the channel closes.
        async move { drop(running.changed().await) }
    }

    /// Runs `work`, and any tasks it spawns, on the gossip thread. Dropping the future aborts `work`.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, JoinError> {
        let running = self.runtime.spawn(work);
        let _abort_guard = AbortOnDrop(running.abort_handle());
        running.await
    }
}

/// Aborts a task when dropped.
struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs until shutdown or until the workers' runtime is dropped. Blocks the whole thread while the workers send no
/// pulse.
async fn run_watchdog(pulse: Receiver<()>, hung_after: Duration, mut shutdown_rx: oneshot::Receiver<!>) {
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

    /// Runs in real time, because tokio's paused clock cannot be shared between runtimes.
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
