//! Announces a node as serving, once it can hold the keys that it then takes from its peers.

use std::{sync::Arc, time::Duration};

use larder_core::{GroupsExpected, MemberState, Members, Membership, Node, Ring, roll_call::RollCall};
use larder_peer::grpc::PeerEndpoint;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    NodeBuilder,
    discovery::{MemberSource, Registration},
    reachability::FirstContact,
    ready::POLL_INTERVAL,
};

/// How long a node stays a joining member for lack of a group. Once it is listed as serving, peers' requests wait as
/// long for further groups. Previous owners wait for the same time.
const GROUPS_WAIT: Duration = Duration::from_secs(10);

/// How long a node that DNS lists delays its announcement for lack of a group. Its wait for the marks follows, and both
/// have to end within the three seconds for which a starting node expects its slots.
const LISTED_GROUPS_WAIT: Duration = Duration::from_millis(500);

/// How long a node stays a joining member after its first group has opened. Programs open their groups in a row.
const NEXT_GROUPS_WAIT: Duration = Duration::from_millis(50);

/// How often a failed announcement is repeated. Each failure is logged, so this is far longer than a round trip.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);

/// How long a node delays its announcement for the invalidation marks. Even a busy node fetches them sooner, and the
/// default join timeout is longer.
const MARKS_WAIT_MAX: Duration = Duration::from_secs(20);

/// The same limit for a node that DNS lists, and that already serves in its own view. Its peers' tag invalidations wait
/// for it, and after three seconds it would report that it is ready without its slots.
const LISTED_MARKS_WAIT_MAX: Duration = Duration::from_secs(2);

/// How often a node looks whether it has the marks. A few of them take one round trip.
const MARKS_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Lets the nodes that `dns` lists announce themselves over the link.
pub(super) fn announced_over_link(dns: Arc<dyn Membership>, node: &NodeBuilder) -> Arc<dyn Membership> {
    Arc::new(RollCall::new(dns, node.identity(), node.grpc_transport()))
}

/// What a node's announcement as serving waits for. A node that waits for neither is announced during its start.
#[derive(Clone, Copy)]
pub(super) struct AnnouncementPlan {
    /// The node would take keys from a peer, which it must not do before its program can hold them.
    pub(super) awaits_program: bool,
    /// See [`FirstContact`].
    pub(super) awaits_contact: bool,
}

impl AnnouncementPlan {
    pub(super) fn new(node: &NodeBuilder, source: &MemberSource, members: &Members, has_listener: bool) -> Self {
        let name = node.name_or_default();
        // An operator's list, which the program's own membership may be, gives the node its keys regardless.
        let decides_on_keys = match source.registration {
            Registration::Own => true,
            Registration::External => has_announced_peer(&*source.membership),
            Registration::Unknown => !members.lists_as_serving(&name),
        };
        let awaits_program = node.server.is_some() || decides_on_keys && has_serving_peer(members, &name);
        let expects_peers = node.quorum() > 1 || members.iter().any(|member| member.name != name);
        // A program can mount the service only after the start, and its first requests need an owner.
        let can_wait = awaits_program || has_listener && expects_peers;
        // Without claims, peers don't call a member that has no keys.
        let gets_calls = node.uses_grpc() && node.ring == Ring::Slots;
        let awaits_contact = decides_on_keys && gets_calls && can_wait;
        Self { awaits_program, awaits_contact }
    }

    pub(super) fn is_deferred(self) -> bool {
        self.awaits_program || self.awaits_contact
    }
}

/// Returns whether a peer that DNS lists has said that it serves. Nodes that start together only presume that of each
/// other, in entries with the number zero (W6).
fn has_announced_peer(membership: &dyn Membership) -> bool {
    let roll = membership.exchange_roll(Vec::new()).unwrap_or_default();
    roll.iter().any(|entry| entry.number > 0 && entry.state == Some(MemberState::Serving))
}

/// The announcement of a node that joins a running cluster. If it were made during the start:
///
/// 1. The node claims its slots, and the previous owners' entries wait for its groups.
/// 2. The program fails before it opens them.
/// 3. The previous owners regain the slots and purge their entries, since the node may have accepted writes.
pub(super) struct DeferredAnnouncement {
    pub(super) core: Node,
    pub(super) source: MemberSource,
    pub(super) endpoint: PeerEndpoint,
    /// Whether the program has to mount the endpoint.
    pub(super) is_mounted: bool,
    pub(super) awaits_program: bool,
    pub(super) first_contact: FirstContact,
    pub(super) has_opened_groups: watch::Receiver<bool>,
}

impl DeferredAnnouncement {
    /// Announces the node as serving once it can hold keys, and is in contact with its cluster.
    pub(super) async fn run(self) {
        let contact = self.first_contact.wait(&self.core, &self.endpoint, &self.source);
        tokio::join!(biased; contact, self.wait_until_prepared());
        announce_serving(&*self.source.membership).await;
    }

    /// Waits until the program has a group and answers calls and the node has the marks, or no other member serves.
    async fn wait_until_prepared(&self) {
        if !self.awaits_program {
            return;
        }
        if self.source.registration == Registration::External {
            let _in_time = timeout(LISTED_GROUPS_WAIT, self.wait_for_program()).await;
        } else {
            self.wait_for_program().await;
        }
        wait_for_marks(&self.core).await;
    }

    async fn wait_for_program(&self) {
        let Self { core, endpoint, is_mounted, has_opened_groups, .. } = self;
        let mut groups_deadline = Instant::now() + GROUPS_WAIT;
        while has_serving_peer(core.view().members(), core.name()) {
            if !core.groups().is_empty() {
                groups_deadline = groups_deadline.min(Instant::now() + NEXT_GROUPS_WAIT);
            }
            let has_groups = *has_opened_groups.borrow() || Instant::now() >= groups_deadline;
            if has_groups && (!is_mounted || endpoint.was_called()) {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Keeps peers' requests waiting for groups until the node has been serving for [`GROUPS_WAIT`].
pub(super) async fn expect_groups(_expected: GroupsExpected, name: String, mut members: watch::Receiver<Members>) {
    // An error means that the list has stopped changing, so there is nothing to wait for either.
    drop(members.wait_for(|members| members.lists_as_serving(&name)).await);
    sleep(GROUPS_WAIT).await;
}

/// Announces that a running node takes keys. Waits for as long as the registry is unreachable.
async fn announce_serving(membership: &dyn Membership) {
    while let Err(error) = membership.announce(MemberState::Serving).await {
        tracing::error!(%error, "failed to announce this node as serving");
        // Another node has the name, and will keep it.
        if error.is_invalid() {
            return;
        }
        sleep(ANNOUNCE_INTERVAL).await;
    }
    // Tell the peers now instead of in the next round of gossip.
    membership.look().await;
}

/// A node claims no slot without the marks (T2). If peers sent it their gets meanwhile, it would load the values that the
/// previous owners still have (W4). Without a serving peer, waiting would leave the keys without any owner.
async fn wait_for_marks(node: &Node) {
    let wait_max = if node.view().is_serving() { LISTED_MARKS_WAIT_MAX } else { MARKS_WAIT_MAX };
    let deadline = Instant::now() + wait_max;
    while node.is_awaiting_marks() && has_serving_peer(node.view().members(), node.name()) && Instant::now() < deadline
    {
        sleep(MARKS_POLL_INTERVAL).await;
    }
}

fn has_serving_peer(members: &Members, name: &str) -> bool {
    members.iter().any(|member| member.takes_keys() && *member.name != *name)
}
