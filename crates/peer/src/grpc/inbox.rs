//! [`Inbox`]: where callers leave their questions for a lane.
//!
//! Its lock is held for a moment at a time, whatever the lane's task has to do.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    task::Waker,
};

use larder_core::peer::{PeerError, Requester};
use tokio::time::Instant;

use super::{limits, pending::overloaded};

/// Where callers leave their questions, and what they have to know for that.
pub(super) struct Inbox {
    /// Questions, each with its deadline.
    pub(super) gets: Vec<(Box<dyn Requester>, Instant)>,
    pub(super) phase: LanePhase,
    /// Of who draws frames, while there is nothing to send.
    pub(super) send_waker: Option<Waker>,
    /// When the sweeper looks next.
    pub(super) next_sweep: Instant,
}

/// What is to be woken for a request that was taken, once no lock is held.
pub(super) struct Wakeups {
    pub(super) spawn_task: bool,
    pub(super) rearm_sweeper: bool,
    pub(super) send_waker: Option<Waker>,
}

impl Inbox {
    /// Whether a request may come in, of which the lane has `load` others.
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

/// How the lane's connection is.
pub(super) enum LanePhase {
    /// There is no connection, and none was needed.
    Idle,
    /// No connection can be made, and none is tried until then.
    Down {
        until: Instant,
        reason: String,
    },
    Connecting,
    Up,
    /// The link is gone.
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
