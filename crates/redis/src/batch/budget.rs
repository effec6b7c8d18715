//! [`Budget`] limits the memory and the time of the commands that a connection runs before it sends their replies.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use larder_core::group::TIMEOUT_MAX;
use tokio::time::Instant;

use crate::{
    key::{COST_MAX, cost_error},
    server::{FREE_LEN_MAX, Shared},
    wire::Result,
};

pub(crate) struct Budget<'a> {
    pub(super) server: &'a Shared,
    cost: AtomicUsize,
    /// The part of the cost that is among the node's buffered bytes.
    charged: AtomicUsize,
    deadline: Instant,
}

impl<'a> Budget<'a> {
    pub(crate) fn new(server: &'a Shared) -> Self {
        Self { server, cost: AtomicUsize::new(0), charged: AtomicUsize::new(0), deadline: Instant::now() + TIMEOUT_MAX }
    }

    /// Fails if no more work may start. Work that has started ends as usual, so that its outcome is known.
    pub(crate) fn check(&self) -> Result<()> {
        self.check_memory()?;
        if Instant::now() > self.deadline {
            return Err(
                format!("ERR timed-out: earlier keys and commands took {TIMEOUT_MAX:?}: the rest didn't run").into()
            );
        }
        Ok(())
    }

    #[inline]
    pub(super) fn check_memory(&self) -> Result<()> {
        if self.cost() > COST_MAX {
            return Err(cost_error().into());
        }
        if self.charged.load(Relaxed) > 0 {
            self.server.check_buffers()?;
        }
        Ok(())
    }

    /// Spends the cost of a read's reply, unless that or the batch is large and the node's clients hold too much.
    pub(super) fn admit(&self, cost: usize) -> Result<()> {
        if cost > FREE_LEN_MAX || self.charged.load(Relaxed) > 0 {
            self.server.check_buffers()?;
        }
        self.spend(cost);
        Ok(())
    }

    pub(super) fn cost(&self) -> usize {
        self.cost.load(Relaxed)
    }

    /// Only the connection's task calls this, so the sum needs no atomic addition.
    pub(super) fn spend(&self, cost: usize) {
        let (total, charged) = (self.cost().saturating_add(cost), self.charged.load(Relaxed));
        self.cost.store(total, Relaxed);
        // A full batch of ordinary commands stays below this, so it is never refused for the sake of others.
        if total.min(COST_MAX) > charged + 4 * FREE_LEN_MAX {
            self.server.counters.buffered_len.fetch_add(total.min(COST_MAX) - charged, Relaxed);
            self.charged.store(total.min(COST_MAX), Relaxed);
        }
    }
}

impl Drop for Budget<'_> {
    fn drop(&mut self) {
        if *self.charged.get_mut() > 0 {
            self.server.counters.buffered_len.fetch_sub(*self.charged.get_mut(), Relaxed);
        }
    }
}
