//! Brings the groups' invalidation marks up to date with those of other members (T2).

use std::sync::Arc;

use futures_util::StreamExt;

use super::ClaimDriver;
use crate::{
    Group, MemberState,
    cluster::{Backoff, fan_out},
};

/// The maximum number of attempts to exchange marks with a member.
const EXCHANGE_TRIES_MAX: usize = 7;

impl ClaimDriver {
    /// Exchanges the invalidation timestamps of all groups with new members. A member that does not reply catches up
    /// the next time it reconciles with its peers.
    ///
    /// A draining node leaves the exchange to the new members. A member that does not list this node would take it for
    /// a joiner, and would delay invalidations for a node that never comes.
    pub(crate) async fn sync_marks_with(&self, members: Vec<Arc<str>>) {
        let is_draining = self.cluster.view().me().is_some_and(|me| me.state == MemberState::Draining);
        if !is_draining && !self.cluster.has_stopped_claiming() {
            self.exchange_group_marks(&self.groups.all(), members).await;
        }
    }

    /// Fetches all members' marks for newly opened groups. A member that stays unreachable is skipped, and reconciled
    /// when it returns.
    pub(crate) async fn fetch_initial_marks(self: Arc<Self>) {
        let groups: Vec<Group> =
            self.groups.all().into_iter().filter(|group| !group.parts().marks.is_synced()).collect();
        let members = self.cluster.view().peer_names();
        self.exchange_group_marks(&groups, members).await;
        for group in groups {
            group.parts().marks.finish_sync();
        }
        self.ownership.signals.work.notify_one();
    }

    async fn exchange_group_marks(&self, groups: &[Group], members: Vec<Arc<str>>) {
        let pairs = groups.iter().flat_map(|group| members.iter().map(move |member| (group, member)));
        fan_out(pairs, |(group, member)| self.exchange_marks(group, member)).collect::<()>().await;
    }

    async fn exchange_marks(&self, group: &Group, member: &Arc<str>) {
        let mut backoff = Backoff::default();
        for _ in 0..EXCHANGE_TRIES_MAX {
            // A starting node claims nothing meanwhile, so it does not wait for a member that has been removed.
            if !self.cluster.view().lists(member) {
                return;
            }
            if group.parts().marks.exchange_with(member).await {
                return;
            }
            backoff.wait(&self.cluster).await;
        }
        tracing::debug!(%member, group = %group.name(), "failed to exchange invalidation marks with a member");
    }
}
