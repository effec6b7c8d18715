//! Queues changes from the Redis connections, whose callbacks can't block, for a single reader.

use std::collections::VecDeque;

use larder_core::{LoadError, changes::Changed};
use parking_lot::Mutex;
use tokio::{sync::Notify, task::coop::consume_budget};

/// The maximum number of queued changes (up to 16 MiB of keys). On overflow they collapse into [`Changed::Everything`].
const PENDING_MAX: usize = 16_384;

#[derive(Default)]
pub(super) struct Inbox {
    state: Mutex<InboxState>,
    arrived: Notify,
}

#[derive(Default)]
struct InboxState {
    pending: VecDeque<Changed>,
    /// The error to report after the pending changes have been read.
    failure: Option<String>,
}

impl Inbox {
    pub(super) fn push(&self, changed: Changed) {
        let mut state = self.state.lock();
        // Changes from healthy servers must not keep the reader from reaching the failure.
        if state.failure.is_some() {
            return;
        }
        if state.pending.len() == PENDING_MAX {
            state.pending = [Changed::Everything].into();
        } else {
            state.pending.push_back(changed);
        }
        self.arrived.notify_one();
    }

    /// Ends the stream with an error. Only the first error is reported.
    pub(super) fn fail(&self, reason: String) {
        self.state.lock().failure.get_or_insert(reason);
        self.arrived.notify_one();
    }

    pub(super) async fn next(&self) -> Result<Changed, LoadError> {
        // The reader's task also sends the invalidations, so it has to yield during a flood.
        consume_budget().await;
        loop {
            if let Some(next) = self.pop() {
                return next;
            }
            self.arrived.notified().await;
        }
    }

    fn pop(&self) -> Option<Result<Changed, LoadError>> {
        let mut state = self.state.lock();
        state.pending.pop_front().map(Ok).or_else(|| state.failure.as_deref().map(|reason| Err(reason.into())))
    }
}
