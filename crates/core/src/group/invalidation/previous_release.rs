//! A peer of 0.1.1 can't take over a backlog, but it accepts invalidations as it would from a client, and repeats them.
//! It knows no sections either.

use std::{future::ready, time::Duration};

use futures_util::StreamExt;
use tokio::time::Instant;

use crate::{
    cluster::{CallFailure, Cluster},
    group::cache::LocalCache,
    message::{InvalidationTarget, PendingInvalidation, call},
};

/// How long a peer may take to show its release.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns true unless all peers show that they are newer. An old one would confirm a section's mark, but keep the values.
pub(in crate::group) async fn may_peer_lack_sections(cluster: &Cluster, cache: &LocalCache) -> bool {
    let probe = call::adopt_invalidations(cache.peer_name().clone(), Vec::new());
    let replies = cluster.ask_all(cluster.view().peer_names(), probe, PROBE_TIMEOUT);
    replies.any(|(_, reply)| ready(reply.is_err_and(|failure| !matches!(failure, CallFailure::Refused(_))))).await
}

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
