//! [`Cleanups`]: removes what a failed acquisition may have left at its backend.
//!
//! A request that has timed out can still be applied when a stalled backend resumes. Its lock would then be held by
//! nobody until its TTL ends, so the cleanup is repeated until the backend answers.

use std::{sync::Arc, time::Duration};

use larder_core::Error;
use tokio::{
    sync::{Mutex, Semaphore},
    time::{sleep, timeout},
};

use super::BACKOFF_MAX;

/// How many cleanups may wait. A stall catches only the requests in flight, and those that follow reach no backend.
const CLEANUPS_MAX: usize = 1_024;

pub(super) struct Cleanups {
    places: Arc<Semaphore>,
    /// Cleanups take turns, so that a backend that is down gets one request at a time.
    turn: Arc<Mutex<()>>,
}

impl Cleanups {
    pub(super) fn new() -> Self {
        Self { places: Arc::new(Semaphore::new(CLEANUPS_MAX)), turn: Arc::default() }
    }

    /// Runs `clean_up`. If that fails, repeats it in the background for up to `ttl`, after which the lock has expired.
    pub(super) async fn run<F>(&self, ttl: Duration, clean_up: impl Fn() -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), Error>> + Send,
    {
        let Err(error) = clean_up().await else { return };
        let Ok(place) = self.places.clone().try_acquire_owned() else {
            return tracing::debug!("leaving a lock that may have been granted to expire: {error}");
        };
        let turn = self.turn.clone();
        let repeat = async move {
            let (_place, _turn) = (place, turn.lock().await);
            while clean_up().await.is_err() {
                sleep(BACKOFF_MAX).await;
            }
        };
        tokio::spawn(timeout(ttl, repeat));
    }
}
