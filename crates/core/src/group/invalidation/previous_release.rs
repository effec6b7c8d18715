//! A peer of 0.1.1 can't take over a backlog, but it accepts invalidations as it would from a client, and repeats them.

use tokio::time::Instant;

use crate::{
    cluster::Cluster,
    group::cache::LocalCache,
    message::{InvalidationTarget, PendingInvalidation},
};

/// Returns whether `peer` has accepted the invalidations.
///
/// It gives them a new cutoff, and knows tags only by their names, so the whole group stands in for those. That removes
/// too much, which is harmless only if the values can be made again.
pub(super) async fn hand_over(
    cluster: &Cluster,
    cache: &LocalCache,
    peer: &str,
    pending: &[PendingInvalidation],
    deadline: Instant,
) -> bool {
    let Some(link) = cluster.link_to(peer).filter(|_| cache.is_reproducible()) else { return false };
    let key_of = |invalidation: &PendingInvalidation| match &invalidation.target {
        InvalidationTarget::Key(key) => Some(key.clone()),
        InvalidationTarget::Marks(_) => None,
    };
    let keys = pending.iter().map(key_of).collect();
    link.invalidate_as_client(cache.name().clone(), keys, deadline).await
}
