//! [`Restorer`] restores the values of slots that this node takes over from their second copies, and reports when the
//! cluster's copies are complete (K2).

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, future::join_all, stream};
use tokio::time::{Instant, sleep};

use super::NodeState;
use crate::{
    Excerpt, Group,
    cluster::Cluster,
    group::GroupRegistry,
    message::{BackupStatus, ControlCall, ControlReply},
    ownership::{CLAIM_WAIT, SlotOwnership, SlotsByTerm},
    types::CONCURRENT_CALLS_MAX,
};

/// How often the members are asked whether their copies are complete.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a member with another view is waited for. Static lists may never agree.
const VIEW_WAIT: Duration = Duration::from_secs(2);

/// How often a takeover waits for a group that has copies and is not open yet, each time as long as a push would.
const OPEN_TRIES_MAX: u32 = 4;

pub(crate) struct Restorer {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    groups: Arc<GroupRegistry>,
}

impl Restorer {
    pub(crate) fn new(state: &NodeState) -> Self {
        let NodeState { cluster, ownership, groups, .. } = state.clone();
        Self { cluster, ownership, groups }
    }

    /// Returns whether a slot that nobody has released may have a copy.
    pub(super) fn is_needed(&self) -> bool {
        self.groups.is_expecting_groups() || !self.groups.keeping_copies().is_empty()
    }

    /// Restores the slots in a task of their own, and then lets requests have them.
    pub(super) fn start(self: &Arc<Self>, pending: SlotsByTerm) {
        for (term, slots) in pending {
            let this = self.clone();
            tokio::spawn(async move {
                let groups = this.groups_with_copies().await;
                join_all(groups.iter().filter_map(Group::copies).map(|copies| copies.restore(term, &slots))).await;
                // Another node turned out to serve these, and the purge for that may have come before some values.
                let contested = slots.difference(&this.ownership.slots().held_since(&slots, term));
                if !groups.is_empty() {
                    this.groups.drop_slots(contested).await;
                }
                this.ownership.claims().end_restore(&slots);
            });
        }
    }

    /// Returns the open groups with copies, after waiting for those that peers have and this node is about to open.
    async fn groups_with_copies(&self) -> Vec<Group> {
        if self.groups.is_expecting_groups() {
            let mut names: Vec<_> = self.peer_statuses().await.into_iter().flat_map(|status| status.groups).collect();
            names.sort_unstable();
            names.dedup();
            let wait = |name| async move {
                for _ in 0..OPEN_TRIES_MAX {
                    if self.groups.group_for_push(name).await.is_ok() || !self.groups.is_expecting_groups() {
                        return;
                    }
                }
                tracing::warn!(group = %Excerpt(name), "the group is not open yet, so its copies are not restored");
            };
            join_all(names.iter().map(wait)).await;
        }
        self.groups.keeping_copies()
    }

    pub(crate) fn status(&self) -> BackupStatus {
        let groups = self.groups.keeping_copies();
        BackupStatus {
            view: self.cluster.peek_view().digest(),
            is_copying: groups.iter().filter_map(Group::copies).any(|copies| copies.is_copying()),
            groups: groups.iter().map(|group| group.name().clone()).collect(),
        }
    }

    /// Returns the statuses of the peers that answer.
    async fn peer_statuses(&self) -> Vec<BackupStatus> {
        let ask = |name: Arc<str>| async move {
            match self.cluster.call_peer(&name, ControlCall::BackupStatus, Instant::now() + CLAIM_WAIT).await {
                Ok(ControlReply::BackupStatus(status)) => Some(status),
                // The peer is down or of an older build.
                Ok(_) | Err(_) => None,
            }
        };
        let asked = stream::iter(self.cluster.view().peer_names()).map(ask).buffer_unordered(CONCURRENT_CALLS_MAX);
        asked.collect::<Vec<_>>().await.into_iter().flatten().collect()
    }

    /// Waits until every slot in the cluster that can have a copy has one. A join or a drain also moves the copies of
    /// slots that keep their owner. The caller limits the wait.
    pub(crate) async fn wait_for_copies(&self) {
        let started_at = Instant::now();
        while !self.groups.keeping_copies().is_empty() {
            let (peers, own) = (self.peer_statuses().await, self.status());
            let lags = |peer: &BackupStatus| peer.view != own.view && started_at.elapsed() < VIEW_WAIT;
            if !own.is_copying && !peers.iter().any(|peer| peer.is_copying || lags(peer)) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
