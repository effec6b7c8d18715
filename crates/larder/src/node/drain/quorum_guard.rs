//! [`QuorumGuard`] keeps a stopping node in its cluster while the others need it for `min_members` (H3).
//!
//! The node cannot tell whether a missing member will return, so it waits as long as its drain timeout allows. It does
//! not wait if the whole cluster is stopping.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use larder_core::{
    Group, Member, MemberState, Node,
    internal::{PeerPlan, StoppingNode},
};
use tokio::time::{Instant, sleep, timeout_at};

use super::Drain;

/// How long a step waits for a lost quorum if no value depends on it. This is two rounds of asking the peers, which
/// outlasts a short stall.
const QUORUM_WAIT: Duration = Duration::from_secs(1);

/// How often a draining node checks its quorum and its peers, which change without an event.
const QUORUM_INTERVAL: Duration = Duration::from_millis(100);

/// What becomes of the cluster if this node leaves now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ClusterOutlook {
    /// Enough members stay.
    Serves,
    /// Too few members are known to stay.
    LacksQuorum,
    /// The members that this node was in touch with are all stopping.
    Stops,
}

pub(super) struct QuorumGuard<'a> {
    node: &'a Node,
    stopping: &'a StoppingNode<'a>,
    is_fixed: bool,
    /// The groups that the node saves, and when it stops waiting for a successor so as to have the time for that.
    saved_groups: &'a [Group],
    save_from: Instant,
    /// Whether the cluster is known to be stopping. This lasts while the peers disappear, until one says that it stays.
    is_cluster_stopping: AtomicBool,
}

impl<'a> QuorumGuard<'a> {
    pub(super) fn new(drain: &'a Drain<'a>, stopping: &'a StoppingNode<'a>, save_from: Instant) -> Self {
        let (is_fixed, saved_groups) = (drain.membership.is_fixed(), &drain.saved_groups);
        Self {
            node: drain.node,
            stopping,
            is_fixed,
            saved_groups,
            save_from,
            is_cluster_stopping: AtomicBool::new(false),
        }
    }

    /// Runs `step` up to `until`, or until the quorum is lost and not worth waiting for.
    pub(super) async fn while_useful(&self, until: Instant, step: impl Future<Output = ()>) {
        let useless = async {
            self.quorum_lost().await;
            while self.has_values_to_hand_over() && self.outlook().await != ClusterOutlook::Stops {
                self.quorum_lost().await;
            }
        };
        tokio::select! {
            biased;
            // The drain reports what a late step has left undone.
            _in_time = timeout_at(until, step) => {}
            () = useless => {}
        }
    }

    /// Waits up to `until` for enough members to stay, so that they share this node's values. Waits on while this node
    /// has no quorum, because it can hand nothing over then.
    pub(super) async fn wait_for_replacement(&self, until: Instant) {
        if !self.is_needed().await {
            return;
        }
        let min_members = self.node.min_members();
        tracing::warn!(min_members, "too few members would remain: waiting for another one before this node stops");
        let _in_time = timeout_at(until, self.wait_until_spared()).await;
        while self.node.check_quorum().is_err() && self.is_needed().await {
            sleep(QUORUM_INTERVAL).await;
        }
    }

    /// Waits until the other members have a quorum without this node, or are stopping too.
    pub(super) async fn wait_until_spared(&self) {
        while self.is_needed().await {
            sleep(QUORUM_INTERVAL).await;
        }
    }

    /// Waits until all other members are stopping.
    pub(super) async fn wait_until_cluster_stops(&self) {
        while self.outlook().await != ClusterOutlook::Stops {
            sleep(QUORUM_INTERVAL).await;
        }
    }

    /// Returns, after a pause, whether this node still has values that a returning member could take.
    pub(super) async fn may_get_successor(&self) -> bool {
        let is_possible = self.node.min_members() > 1
            && self.has_values_to_hand_over()
            && self.outlook().await != ClusterOutlook::Stops;
        if is_possible {
            sleep(QUORUM_INTERVAL).await;
        }
        is_possible
    }

    /// Completes once the node has had no quorum for [`QUORUM_WAIT`]. It neither flushes nor releases slots then (Q1).
    pub(super) async fn quorum_lost(&self) {
        let mut confirmed_at = Instant::now();
        loop {
            if self.node.check_quorum().is_ok() {
                confirmed_at = Instant::now();
            } else if confirmed_at.elapsed() >= QUORUM_WAIT {
                return;
            }
            sleep(QUORUM_INTERVAL).await;
        }
    }

    /// Asks the peers whether they stay.
    pub(super) async fn outlook(&self) -> ClusterOutlook {
        let (view, me, min_members) = (self.node.view(), self.node.name(), self.node.min_members());
        // Of the nodes that stop together, the first in this order stay for the quorum and let the others go.
        let is_draining = |member: &Member| member.state == MemberState::Draining;
        let my_rank = (view.members().iter().any(|member| member.name == *me && is_draining(member)), me);
        let peers = view.members().iter().filter(|member| member.name != *me);
        let mut replies: FuturesUnordered<_> =
            peers.map(|peer| async move { (peer, self.stopping.ask(&peer.name).await) }).collect();
        let (mut remaining, mut stopping, mut has_staying_peer, mut silent) = (0, 1, false, Vec::new());
        while let Some((peer, plan)) = replies.next().await {
            match plan {
                None if is_draining(peer) => {}
                None => silent.push(&peer.name),
                Some(PeerPlan::Stays | PeerPlan::WarmsUp) if !is_draining(peer) => {
                    has_staying_peer = true;
                    self.is_cluster_stopping.store(false, Ordering::Relaxed);
                    // Until a new member has its entries, the others have no room for this node's.
                    remaining += usize::from(peer.state == MemberState::Serving && plan == Some(PeerPlan::Stays));
                }
                Some(plan) => {
                    stopping += 1;
                    remaining += usize::from(plan == PeerPlan::Stops && (is_draining(peer), &peer.name) < my_rank);
                }
            }
            if has_staying_peer && remaining >= min_members {
                return ClusterOutlook::Serves;
            }
        }
        // A silent member may be running behind a cut, unless it has said that it stops or cannot have a quorum.
        let recent = self.stopping.recently_stopping();
        let have_all_stopped = recent.len() + 1 >= min_members && silent.iter().all(|name| recent.contains(name));
        if !has_staying_peer && (have_all_stopped || min_members > 1 && stopping >= min_members) {
            self.is_cluster_stopping.store(true, Ordering::Relaxed);
        }
        match self.is_cluster_stopping.load(Ordering::Relaxed) {
            true => ClusterOutlook::Stops,
            false => ClusterOutlook::LacksQuorum,
        }
    }

    async fn is_needed(&self) -> bool {
        let min_members = self.node.min_members();
        // No member can replace this one in a static list that has none to spare.
        let is_replaceable = !self.is_fixed || self.node.view().members().len() > min_members;
        min_members > 1 && is_replaceable && self.outlook().await == ClusterOutlook::LacksQuorum
    }

    /// Unflushed writes do not count, because the journal keeps them. A node in a static list hands nothing over.
    fn has_values_to_hand_over(&self) -> bool {
        let is_saving = !self.saved_groups.is_empty() && Instant::now() >= self.save_from;
        let left = if is_saving {
            self.stopping.irreplaceable_values_left(self.saved_groups)
        } else {
            self.stopping.values_left()
        };
        !self.is_fixed && left > 0
    }
}
