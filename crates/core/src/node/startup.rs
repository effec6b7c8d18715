//! The checks that tell a starting program whether its node has found its place in the cluster.

use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use super::{GREETINGS_MAX, Node};

impl Node {
    /// Returns whether no slot is moving to or from this node: it [has all its slots](Self::has_all_its_slots), and
    /// peers have claimed the slots that it lost.
    #[must_use]
    pub fn has_no_moving_slots(&self) -> bool {
        self.has_all_its_slots() && self.ownership().lost().is_empty()
    }

    /// Pings all peers, and returns whether all of them answered by `deadline`. A peer that answers is no longer
    /// avoided for its earlier failures.
    pub async fn probe_peers(&self, deadline: Instant) -> bool {
        let peers: Vec<_> = self.view().peers().cloned().collect();
        let probes: Vec<_> = peers.into_iter().map(|peer| async move { peer.probe_afresh(deadline).await }).collect();
        let answers: Vec<bool> = stream::iter(probes).buffer_unordered(GREETINGS_MAX).collect().await;
        !answers.contains(&false)
    }
}
