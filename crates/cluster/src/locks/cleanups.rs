//! [`Cleanups`]: removes what a failed acquisition may have left at its backend.
//!
//! A request that has timed out can still be applied when a stalled backend resumes. Its lock would then be held by
//! nobody until its TTL ends, so the cleanup is repeated.

use std::{sync::Arc, time::Duration};

use larder_core::{Error, ErrorKind};
use tokio::{
    sync::{Mutex, Semaphore},
    time::{Instant, sleep, timeout_at},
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

    /// Runs `clean_up`. If the backend is unavailable, repeats that in the background for up to the lock's `ttl`. The
    /// lock is then left to expire.
    pub(super) async fn run<F>(&self, ttl: Duration, clean_up: impl Fn() -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), Error>> + Send,
    {
        let Err(mut error) = clean_up().await else { return };
        let Ok(place) = self.places.clone().try_acquire_owned() else { return note_given_up(&error) };
        let (turn, deadline) = (self.turn.clone(), Instant::now() + ttl);
        tokio::spawn(async move {
            let _place = place;
            while error.kind() == ErrorKind::OwnerUnreachable
                && let Ok(_turn) = timeout_at(deadline, turn.lock()).await
                && Instant::now() < deadline
            {
                let Err(next_error) = clean_up().await else { return };
                error = next_error;
                sleep(BACKOFF_MAX).await;
            }
            note_given_up(&error);
        });
    }
}

fn note_given_up(error: &Error) {
    tracing::debug!("leaving a lock that may have been granted to expire: {error}");
}
