//! [`LogLimit`]: keeps a fault that repeats from flooding the log.

use std::{
    hash::{BuildHasher, Hash},
    mem,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use foldhash::fast::FixedState;
use tokio::time::Instant;

/// How often the same line may appear.
const PERIOD: Duration = Duration::from_secs(10);

/// How many different lines may appear in a period, so that a frequent fault does not hide the next one.
const LINES_PER_PERIOD_MAX: usize = 5;

/// Limits the rate of one kind of log line.
#[derive(Default, Debug)]
pub struct LogLimit(Mutex<LoggedLines>);

#[derive(Default, Debug)]
struct LoggedLines {
    /// The hash and the time of each line of the last period.
    recent: Vec<(u64, Instant)>,
    skipped: u64,
}

impl LogLimit {
    /// If a line about `subject` may be logged now, returns how many lines were skipped since the last one.
    pub fn admit(&self, subject: impl Hash) -> Option<u64> {
        let (hash, now) = (FixedState::default().hash_one(subject), Instant::now());
        let LoggedLines { recent, skipped } = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        recent.retain(|(_, logged_at)| now < *logged_at + PERIOD);
        if recent.len() == LINES_PER_PERIOD_MAX || recent.iter().any(|(known, _)| *known == hash) {
            *skipped += 1;
            return None;
        }
        recent.push((hash, now));
        Some(mem::take(skipped))
    }
}
