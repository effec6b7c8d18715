//! The queue through which callers submit gets to a lane.
//!
//! It has its own lock, which is held only briefly, so callers are not blocked by the lane's task.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    task::Waker,
};

use larder_core::peer::{PeerError, Requester};
use tokio::time::Instant;

use super::pending::overloaded;
use crate::grpc::limits;

/// Newly submitted gets, and the lane state needed to admit a request.
pub(super) struct Inbox {
    /// The submitted gets and their deadlines.
    pub(super) gets: Vec<(Box<dyn Requester>, Instant)>,
    pub(super) phase: LanePhase,
    /// Wakes the outgoing frame stream. Set while the stream has nothing to send.
    pub(super) send_waker: Option<Waker>,
    /// When the lane next checks for expired requests.
    pub(super) next_sweep: Instant,
}

/// The wake-ups that an admitted request requires. The caller performs them after releasing its locks.
pub(super) struct Wakeups {
    pub(super) spawn_task: bool,
    pub(super) rearm_sweeper: bool,
    pub(super) send_waker: Option<Waker>,
}

impl Inbox {
    /// Admits a request and increments `load`. Fails if the lane is closed, backing off or full.
    pub(super) fn admit(&mut self, deadline: Instant, load: &AtomicUsize) -> Result<Wakeups, PeerError> {
        match &self.phase {
            LanePhase::Closed => return Err(PeerError::not_sent("the link is closed")),
            LanePhase::Down { until, reason } if Instant::now() < *until => {
                return Err(PeerError::not_sent(reason.as_str()));
            }
            _ => {}
        }
        if load.fetch_add(1, Ordering::Relaxed) >= limits::PENDING_MAX {
            load.fetch_sub(1, Ordering::Relaxed);
            return Err(overloaded());
        }
        let spawn_task = matches!(self.phase, LanePhase::Idle | LanePhase::Down { .. });
        if spawn_task {
            self.phase = LanePhase::Connecting;
            self.next_sweep = deadline;
        }
        let rearm_sweeper = deadline < self.next_sweep;
        if rearm_sweeper {
            self.next_sweep = deadline;
        }
        Ok(Wakeups { spawn_task, rearm_sweeper, send_waker: self.send_waker.take() })
    }
}

/// The state of a lane's connection.
pub(super) enum LanePhase {
    /// Not connected. The next request opens a connection.
    Idle,
    /// The connection failed. Requests are rejected until the backoff ends.
    Down {
        until: Instant,
        reason: String,
    },
    Connecting,
    Up,
    /// The link was dropped.
    Closed,
}

#[cfg(test)]
mod tests {
    use larder_core::ErrorKind;

    use super::*;

    #[tokio::test]
    async fn request_over_the_limit_is_rejected_and_not_counted() {
        let now = Instant::now();
        let mut inbox = Inbox { gets: Vec::new(), phase: LanePhase::Up, send_waker: None, next_sweep: now };
        let load = AtomicUsize::new(limits::PENDING_MAX - 1);
        assert!(inbox.admit(now, &load).is_ok());
        assert!(
            matches!(inbox.admit(now, &load), Err(PeerError::Remote(error)) if error.kind() == ErrorKind::Overloaded)
        );
        load.fetch_sub(1, Ordering::Relaxed);
        assert!(inbox.admit(now, &load).is_ok());
    }
}
