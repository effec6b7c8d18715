//! A member's life in its cluster: [`Join::run`], then [`announce_serving`], and finally [`Drain::run`].
//!
//! [`Node`](crate::Node) and the daemon both run this sequence. Each supplies two steps of its own: creating the node,
//! and closing its ports. This module is public only for `larder-server`.

mod drain;
mod join;
mod overtime;
mod quorum_guard;
#[cfg(test)]
mod tests;

pub use drain::{Drain, DrainBudget, warn_of_dead_letters};
pub(crate) use join::has_serving_peer;
pub use join::{Join, announce_serving, announce_when_ready, announced_over_link};
use larder_core::Membership;
pub use overtime::COPY_OVERTIME_MAX;
use tokio::time::{Instant, timeout_at};

/// Removes this node from the member list, and gives up at `until`.
pub(crate) async fn leave(membership: &dyn Membership, until: Instant) {
    if timeout_at(until, membership.leave()).await.is_err() {
        tracing::warn!("timed out notifying peers that this node is leaving: they will detect it as failed");
    }
}
