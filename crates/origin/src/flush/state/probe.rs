//! Chooses the write with which an origin that seems to be down is probed.

use larder_core::Key;
use tokio::time::Instant;

use super::{FlushPhase, Flusher};

impl Flusher {
    /// Moves the newest write that is due and has failed least often to the front of the queue.
    pub(in crate::flush) fn promote_least_tried(&mut self, now: Instant) {
        let Some(front) = self.wake_at().map(|at| (at, 0)).filter(|front| !self.queued.contains_key(front)) else {
            return;
        };
        let attempts = |key: &Key| self.keys.get(key).map(|pending| pending.attempts);
        let due = self.queued.range(..=(now, u64::MAX)).rev();
        let newest = due.min_by_key(|(_, key)| attempts(key)).map(|(due, _)| *due);
        if let Some(key) = newest.and_then(|due| self.queued.remove(&due))
            && let Some(pending) = self.keys.get_mut(&key)
        {
            pending.phase = FlushPhase::Queued(front);
            self.queued.insert(front, key);
        }
    }
}
