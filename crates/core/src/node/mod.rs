//! [`Node`] creates the parts of a node, connects them, and offers them to programs and peers.

mod cluster_locks;
mod consents;
pub(crate) mod groups;
mod inherited;
pub(crate) mod locks;
pub(crate) mod members;
mod peer_service;
mod records;
mod reports;
pub(crate) mod slots;
pub(crate) mod stopping;
#[cfg(test)]
mod tests;
mod traces;

use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;

pub use self::{
    cluster_locks::ClusterLocks,
    reports::{QUESTION_LEN_MAX, REPORT_LEN_MAX, Reporter},
};
use self::{groups::NodeResources, peer_service::NodePeerService};
use crate::{
    Clock, Error, Locks, Member, Members, Membership, NodeConfig, NodeIdentity, PeerService,
    cluster::Cluster,
    group::{Editors, GroupRegistry, feed::NodeFollower},
    locks::LockOwner,
    ownership::{Authority, SlotGate, SlotOwnership},
    placement::Slot,
    replication::WriteBehind,
    stats::Protocol,
    support::NodeRuntime,
    trace::Tracer,
    transfer::{
        ClaimDriver, Claimer, CopyWatch, Exclusions, NodeState, ProofFollower, Quorum, Reconciler, Releaser,
        ViewChanger, WarmUp,
    },
};

/// A cache node. Cheap to clone.
///
/// A node owns all state that its groups share, so two nodes in one process are independent. Its groups stay open while
/// any clone exists; a [`Group`](crate::Group) does not keep other groups open. Applications start a node through the
/// `larder` crate, which adds the system clocks and the background tasks.
///
/// ```
/// fn describe(group: &larder_core::Group) -> String {
///     format!("{} on {}", group.name(), group.node().name())
/// }
/// ```
pub struct Node(
    Arc<NodeInner>,
    /// Keeps the groups open. `None` in the handles that groups and lock services hold, to avoid a reference cycle.
    Option<Arc<NodeResources>>,
);

struct NodeInner {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    authority: Arc<Authority>,
    gate: Arc<SlotGate>,
    locks: Arc<LockOwner>,
    groups: Arc<GroupRegistry>,
    editors: Arc<Editors>,
    follower: Arc<NodeFollower>,
    write_behind: Arc<WriteBehind>,
    views: Arc<ViewChanger>,
    releaser: Arc<Releaser>,
    warm_up: Arc<WarmUp>,
    reconciler: Arc<Reconciler>,
    copy_watch: Arc<CopyWatch>,
    driver: Arc<ClaimDriver>,
    proofs: ProofFollower,
    quorum: Arc<Quorum>,
    exclusions: Arc<Exclusions>,
    membership: OnceLock<Weak<dyn Membership>>,
    reporter: Mutex<Option<Weak<dyn Reporter>>>,
    /// Weak, because groups and lock services hold the node. The application's handles hold the strong references.
    resources: Weak<NodeResources>,
    /// The lock service used for load locks.
    load_locks: Weak<OnceLock<Locks>>,
    tracer: OnceLock<Tracer>,
    stops: stopping::StopNotices,
    inherited: Mutex<inherited::InheritedState>,
}

/// The slot of a key and the members responsible for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyPlace {
    /// The key's slot.
    pub slot: Slot,
    /// The name of the key's owner.
    pub owner: Option<Arc<str>>,
    /// The name of the member that serves the key while the owner is unreachable.
    pub stand_in: Option<Arc<str>>,
}

impl Node {
    /// Returns the node's name in the member list.
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        self.0.cluster.name()
    }
}

#[doc(hidden)]
impl Node {
    /// Creates a node whose first view contains `members`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if a member's address is invalid.
    pub fn new(config: NodeConfig, members: Members) -> Result<Self, Error> {
        Self::with_min_members(config, members, 1)
    }

    /// Like [`new`](Self::new), for a node that serves only while it is in touch with `min_members` members, itself
    /// included. If that is more than half of the cluster, a key never has two writers.
    ///
    /// # Errors
    ///
    /// Also fails if `min_members` is 0, or more than 1 with a transport or a ring that has no claims.
    pub fn with_min_members(config: NodeConfig, members: Members, min_members: usize) -> Result<Self, Error> {
        let cluster = Arc::new(Cluster::new(config, members, min_members)?);
        let ownership = Arc::new(SlotOwnership::new(cluster.name()));
        let authority = Arc::new(Authority::new(cluster.clone(), ownership.clone()));
        let gate = Arc::new(SlotGate::new(cluster.clone(), ownership.clone(), authority.clone()));
        let locks = Arc::new(LockOwner::new(cluster.clone(), ownership.clone(), authority.clone(), gate.clone()));
        let groups = Arc::new(GroupRegistry::new(cluster.clone(), ownership.clone()));
        let state = NodeState { cluster, ownership, authority, gate, locks, groups, write_behind: Arc::default() };

        let reconciler = Arc::new(Reconciler::new(&state));
        let copy_watch = Arc::new(CopyWatch::new(&state));
        let warm_up = Arc::new(WarmUp::new(&state, copy_watch.clone()));
        let releaser = Arc::new(Releaser::new(&state));
        let exclusions = Arc::new(Exclusions::new(&state));
        let quorum = Arc::new(Quorum::new(&state, exclusions.clone()));
        let claimer = Arc::new(Claimer::new(&state, reconciler.clone(), quorum.clone()));
        let views = Arc::new(ViewChanger::new(&state, reconciler.clone()));
        let driver = Arc::new(ClaimDriver::new(&state, reconciler.clone(), claimer, releaser.clone(), warm_up.clone()));
        let proofs = ProofFollower::new(&state, reconciler.clone(), views.clone(), exclusions.clone());
        state.gate.set_check(&reconciler);
        views.enter_first_view();

        let NodeState { cluster, ownership, authority, gate, locks, groups, write_behind } = state;
        let resources = Arc::new(NodeResources::default());
        let inner = Arc::new(NodeInner {
            follower: Arc::new(NodeFollower::new(cluster.clone())),
            cluster,
            ownership,
            authority,
            gate,
            locks,
            groups,
            write_behind,
            views,
            releaser,
            warm_up,
            reconciler,
            copy_watch,
            driver,
            proofs,
            quorum,
            exclusions,
            editors: Arc::default(),
            membership: OnceLock::new(),
            reporter: Mutex::default(),
            resources: Arc::downgrade(&resources),
            load_locks: Arc::downgrade(&resources.load_locks),
            tracer: OnceLock::new(),
            stops: stopping::StopNotices::default(),
            inherited: Mutex::default(),
        });
        Ok(Self(inner, Some(resources)))
    }

    /// Returns the slot, owner and stand-in of a key in `group`.
    #[must_use]
    pub fn place(&self, group: &str, key: &[u8]) -> KeyPlace {
        let slot =
            self.group(group).map_or_else(|_| Slot::of(group, key), |group| Slot::of(group.cache().peer_name(), key));
        let view = self.0.cluster.peek_view();
        let name = |member: Option<&Member>| member.map(|member| member.name.clone());
        KeyPlace { slot, owner: name(view.owner(slot, key)), stand_in: name(view.stand_in(slot, key)) }
    }

    /// Returns the handler that a transport's server calls for incoming peer requests.
    #[must_use]
    pub fn service(&self, protocol: Protocol) -> Arc<dyn PeerService> {
        Arc::new(NodePeerService { node: self.clone(), protocol })
    }

    /// Returns the identity, clock and view digest that this node sends to its peers.
    #[must_use]
    pub fn identity(&self) -> &Arc<NodeIdentity> {
        self.0.cluster.identity()
    }

    /// Returns the node's clock.
    #[must_use]
    pub fn clock(&self) -> &dyn Clock {
        &**self.0.cluster.clock()
    }

    /// Returns the runtime on which this node runs the tasks and timers of requests.
    #[must_use]
    pub fn runtime(&self) -> &NodeRuntime {
        self.0.cluster.runtime()
    }
}
