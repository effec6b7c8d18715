//! [`Budget`] limits the memory and the time of the commands that a connection runs before it sends their replies.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use larder_core::group::TIMEOUT_MAX;
use tokio::time::Instant;

use crate::{
    key::{COST_MAX, cost_error},
    wire::Result,
};

pub(crate) struct Budget {
    cost: AtomicUsize,
    deadline: Instant,
}

impl Budget {
    pub(crate) fn new() -> Self {
        Self { cost: AtomicUsize::new(0), deadline: Instant::now() + TIMEOUT_MAX }
    }

    /// Fails if no more work may start. Work that has started ends as usual, so that its outcome is known.
    pub(crate) fn check(&self) -> Result<()> {
        if self.cost() > COST_MAX {
            return Err(cost_error().into());
        }
        if Instant::now() > self.deadline {
            return Err(
                format!("ERR timed-out: earlier keys and commands took {TIMEOUT_MAX:?}: the rest didn't run").into()
            );
        }
        Ok(())
    }

    pub(super) fn cost(&self) -> usize {
        self.cost.load(Relaxed)
    }

    /// Only the connection's task calls this, so the sum needs no atomic addition.
    pub(super) fn spend(&self, cost: usize) {
        self.cost.store(self.cost().saturating_add(cost), Relaxed);
    }
}
