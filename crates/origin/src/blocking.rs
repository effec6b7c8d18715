//! Runs blocking work on a bounded number of threads.

use std::sync::Arc;

use larder_core::Error;
use tokio::{sync::Semaphore, task::spawn_blocking};

/// Limits how many of the runtime's blocking threads an origin uses, so that a hung origin cannot occupy all of them.
///
/// A permit is held until the work finishes, even if the caller has stopped waiting.
pub(crate) struct BlockingPool(Arc<Semaphore>);

impl BlockingPool {
    pub(crate) fn new(len_max: usize) -> Self {
        Self(Arc::new(Semaphore::new(len_max)))
    }

    /// Runs `work` once a thread is free. If cancelled before then, it never runs; afterwards, it runs to completion
    /// and its result is dropped.
    pub(crate) async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let permit = Arc::clone(&self.0).acquire_owned().await.map_err(Error::origin)?;
        let task = spawn_blocking(move || {
            let result = work();
            drop(permit);
            result
        });
        // Fails only if `work` panics or the runtime shuts down.
        task.await.map_err(|error| Error::origin(format!("the load was aborted: {error}")))
    }
}
