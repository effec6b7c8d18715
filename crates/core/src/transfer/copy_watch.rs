//! [`CopyWatch`] tells a starting or stopping node when the cluster's copies are complete (H3).

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{StreamExt, future::join_all};
use tokio::time::{Instant, sleep};

use super::NodeState;
use crate::{
    Group, Member, Peer, View,
    cluster::{Cluster, DepartureCause},
    group::{GroupRegistry, copies::GroupCopies},
    message::{BackupStatus, call},
    ownership::CLAIM_WAIT,
};

/// How often the members are asked whether their copies are complete.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a member with another view is waited for. Static lists may never agree.
const VIEW_WAIT: Duration = Duration::from_secs(2);

/// The statuses of the peers that have answered, by name.
type Statuses = Vec<(Arc<str>, BackupStatus)>;

/// Whether the peers of a stopping node depend on its values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyDemand {
    /// They have all values, or none of them can take any.
    Unneeded,
    /// They do, and a member is filling its store or a copy.
    Copying,
    /// They do, but no member is known to be copying.
    Stalled,
}

pub(crate) struct CopyWatch {
    cluster: Arc<Cluster>,
    groups: Arc<GroupRegistry>,
    /// Whether this node leaves the cluster before its handoff, because it can't announce a drain.
    leaves_first: AtomicBool,
}

impl CopyWatch {
    pub(crate) fn new(state: &NodeState) -> Self {
        Self { cluster: state.cluster.clone(), groups: state.groups.clone(), leaves_first: AtomicBool::new(false) }
    }

    pub(crate) fn note_leaving_first(&self) {
        self.leaves_first.store(true, Relaxed);
    }

    pub(crate) fn status(&self) -> BackupStatus {
        let groups = self.groups.keeping_copies();
        BackupStatus {
            view: self.cluster.peek_view().digest(),
            is_copying: groups.iter().filter_map(Group::copies).any(|copies| copies.is_copying()),
            groups: groups.iter().map(|group| group.cache().peer_name().clone()).collect(),
        }
    }

    async fn peer_statuses(&self) -> Statuses {
        let replies = self.cluster.ask_all(self.cluster.view().peer_names(), call::backup_status(), CLAIM_WAIT);
        replies.filter_map(|(name, reply)| ready(reply.ok().map(|status| (name, status)))).collect().await
    }

    /// Waits until every slot in the cluster that can have a copy has one. A join or a drain also moves the copies of
    /// slots that keep their owner. The caller limits the wait.
    pub(crate) async fn wait_for_copies(&self) {
        self.wait_until_copied_and(|_| true).await;
    }

    /// Like [`wait_for_copies`](Self::wait_for_copies), and also waits until no slot's next owner needs a copy that this
    /// node holds. If a member has just crashed, this node may have the only values of its slots.
    pub(crate) async fn wait_until_unneeded(&self) {
        let is_unneeded = |peers: &Statuses| {
            let groups = self.groups.keeping_copies();
            !groups.iter().any(|group| self.is_needed(group, peers))
        };
        self.wait_until_copied_and(is_unneeded).await;
    }

    /// Asks the members whether this node should stay for the sake of its values. Its drain has begun in `first_view`.
    ///
    /// A member stops reporting that it is copying once its source or its backup has been silent for a while, or has no
    /// room. So the report shows progress, even of a transfer between two other nodes.
    pub(crate) async fn demand(&self, first_view: &View) -> CopyDemand {
        let mut groups = self.groups.keeping_copies();
        groups.retain(|group| group.copies().is_some_and(|copies| copies.has_own_slots() || copies.is_needed(&[])));
        if groups.is_empty() {
            return CopyDemand::Unneeded;
        }
        let peers = if self.has_successor() { self.peer_statuses().await } else { Vec::new() };
        if !groups.iter().any(|group| self.is_needed(group, &peers)) {
            return if self.is_cut_off_from(first_view).await { CopyDemand::Stalled } else { CopyDemand::Unneeded };
        }
        // Without a quorum, the members only wait to begin their copies (K4).
        let may_have_quorum = self.cluster.has_quorum() || self.leaves_first.load(Relaxed);
        let is_copying = may_have_quorum && peers.iter().any(|(_, peer)| peer.is_copying);
        if is_copying { CopyDemand::Copying } else { CopyDemand::Stalled }
    }

    fn has_successor(&self) -> bool {
        self.cluster.view().members().has_successor(self.cluster.name())
    }

    /// Returns whether no successor is left, although one of an `earlier` view may still be running and be back soon.
    async fn is_cut_off_from(&self, earlier: &View) -> bool {
        let view = self.cluster.view();
        if self.has_successor() {
            return false;
        }
        let has_vanished = |member: &&Member| {
            !view.lists(&member.name) && self.cluster.runs().departure_cause(member) == Some(DepartureCause::Silent)
        };
        let vanished = earlier.members().iter().filter(has_vanished);
        let checks: Vec<_> = vanished.map(|member| self.may_be_running(&member.name)).collect();
        join_all(checks).await.contains(&true)
    }

    /// A member that stops together with this node can vanish before its drain is seen, but its port is closed then.
    async fn may_be_running(&self, name: &str) -> bool {
        let Some(peer) = self.cluster.link_to(name) else { return true };
        peer.probe(Instant::now() + CLAIM_WAIT).await || !peer.refuses_connections()
    }

    async fn wait_until_copied_and(&self, condition: impl Fn(&Statuses) -> bool) {
        let started_at = Instant::now();
        while !self.groups.keeping_copies().is_empty() {
            let peers = self.peer_statuses().await;
            let own = self.status();
            let lags = |peer: &BackupStatus| peer.view != own.view && started_at.elapsed() < VIEW_WAIT;
            let awaits_peer = peers.iter().any(|(_, peer)| peer.is_copying || lags(peer));
            if !own.is_copying && !awaits_peer && condition(&peers) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether a peer may still need the copies that this node keeps of `group`.
    fn is_needed(&self, group: &Group, peers: &Statuses) -> bool {
        let view = self.cluster.view();
        let with_group = peers.iter().filter(|(_, status)| status.groups.contains(group.cache().peer_name()));
        let with_group: Vec<_> = with_group.map(|(name, _)| name.clone()).collect();
        let has_answered = |peer: &Arc<Peer>| peers.iter().any(|(name, _)| *name == peer.member().name);
        // A link knows only the state that its member had when the link was made.
        let serving = view.members().iter().filter(|member| member.takes_keys());
        let owners: Vec<_> = serving.filter_map(|member| view.peer(&member.name)).collect();
        // A member that is silent now may be back in time to take the values.
        let may_take_over = |peer: &Arc<Peer>| {
            if has_answered(peer) { with_group.contains(&peer.member().name) } else { !peer.refuses_connections() }
        };
        // A node that leaves with a latest copy counts as lost (K3). If a member has just crashed, that would be the
        // second loss, and would make the copies of that member's slots unusable before they are restored.
        let have_all_answered = owners.iter().copied().all(has_answered);
        // Two members that stay can hold each other's copies. If they are not copying, one of them has been silent or
        // has lacked room, and the other is going to try again.
        let is_replaceable = owners.iter().filter(|peer| with_group.contains(&peer.member().name)).count() > 1;
        let is_settled = |name: &&Arc<str>| {
            let is_idle = peers.iter().any(|(peer, status)| peer == *name && !status.is_copying);
            is_idle && have_all_answered && !is_replaceable
        };
        let settled: Vec<_> = with_group.iter().filter(is_settled).cloned().collect();
        let has_successor = owners.into_iter().any(may_take_over);
        // Only members are told when their copies are replaced. A node that has left must go by the peers' reports.
        let is_done = |(_, peer): &(_, BackupStatus)| peer.view == view.digest() && !peer.is_copying;
        let is_replaced = self.leaves_first.load(Relaxed) && have_all_answered && peers.iter().all(is_done);
        let is_in_use = |copies: &GroupCopies| copies.has_own_slots() || (!is_replaced && copies.is_needed(&settled));
        has_successor && group.copies().is_some_and(is_in_use)
    }

    /// Tells the members of each group whose copies this node no longer holds.
    pub(crate) async fn retire(&self) {
        let groups = self.groups.keeping_copies();
        join_all(groups.iter().filter_map(Group::copies).map(|copies| copies.retire())).await;
    }
}
