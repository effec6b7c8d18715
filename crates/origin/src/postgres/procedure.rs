//! Keeps a procedure from applying a write twice.
//!
//! A procedure may commit by itself. If it then fails, nothing tells which rows of its batch it has committed. A batch
//! is therefore always called inside a transaction, where the server refuses a `COMMIT` and undoes the whole call. The
//! writes of such a batch are then sent one by one.
//!
//! The flusher sends all writes of a batch again if it has no answer by the deadline. A single `CALL` waits for locks
//! without a limit, so [`CallSchedule`] ends a batch early enough to report the writes that have been committed.

use tokio::time::{Instant, timeout_at};
use tokio_postgres::{Error, error::SqlState};

/// A batch starts calls during the first of this many parts of its time, so that only a very slow call is cut off.
const START_PARTS: u32 = 2;

/// A batch keeps the last of this many parts of its time to report its results.
const REPORT_PARTS: u32 = 8;

/// Returns whether a procedure has tried to commit or roll back inside our transaction.
pub(super) fn is_refused_commit(error: &Error) -> bool {
    error.code() == Some(&SqlState::INVALID_TRANSACTION_TERMINATION)
}

/// Returns whether a statement inside a procedure does not fit the schema. Unlike a `CALL` that does not fit, it may
/// have come after a commit.
pub(super) fn is_stale_inside(error: &Error) -> bool {
    let Some(error) = error.as_db_error() else { return false };
    let class = error.code().code().get(..2);
    error.where_().is_some() && matches!(class, Some("0A" | "26" | "42"))
}

/// When a batch that calls procedures has to stop. The default has no limits.
#[derive(Clone, Copy, Default)]
pub(super) struct CallSchedule {
    last_start: Option<Instant>,
    cutoff: Option<Instant>,
}

impl CallSchedule {
    pub(super) fn until(deadline: Instant) -> Self {
        let now = Instant::now();
        let time_left = deadline.saturating_duration_since(now);
        Self { last_start: Some(now + time_left / START_PARTS), cutoff: Some(deadline - time_left / REPORT_PARTS) }
    }

    pub(super) const fn is_limited(self) -> bool {
        self.cutoff.is_some()
    }

    pub(super) fn may_start(self) -> bool {
        self.last_start.is_none_or(|last_start| Instant::now() <= last_start)
    }

    /// Returns `None` if `work` is cut off. Its statement is then still running, so the connection must be dropped.
    pub(super) async fn run<T>(self, work: impl Future<Output = T>) -> Option<T> {
        match self.cutoff {
            Some(cutoff) => timeout_at(cutoff, work).await.ok(),
            None => Some(work.await),
        }
    }
}
