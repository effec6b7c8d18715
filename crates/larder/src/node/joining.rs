//! Joins a cluster: announces the node, serves its peers, and waits until the members agree on who owns what.

use std::time::Duration;

use larder_core::{Error, ErrorKind, GroupsExpected, MemberState, Members};
use larder_peer::grpc::PeerEndpoint;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    Node, NodeBuilder, ServedBy,
    discovery::{Candidate, Discovered, MemberSource, Registration, discover},
    invalid,
    settings::ClusterSettings,
};
use crate::lifecycle::{announce, join};

/// How long peers' requests wait for groups, counted from when the node is listed as serving. Previous owners retry
/// their pushes for the same time.
const GROUPS_WAIT: Duration = Duration::from_secs(10);

/// How long a start waits for the members to agree. Gossip needs a few rounds of 250 ms, and a listed member gets as
/// long to appear as a seed does.
const AGREEMENT_TIME_MAX: Duration = Duration::from_secs(2);

/// The same limit while peers' requests wait for the program to open its groups. A push waits only a little longer.
const HURRIED_AGREEMENT_TIME_MAX: Duration = Duration::from_secs(1);

/// The most time between two checks that counts towards these limits, and the timeout of a check's pings. A longer gap
/// means that the machine is busy, as it often is when programs start, and that the members could not talk meanwhile.
const CHECK_TIME_MAX: Duration = Duration::from_millis(100);

/// How long a failed start may take to leave the cluster, and then to close its socket. Both take milliseconds.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(2);

/// How often a starting node checks its progress. Most steps take a round trip.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl NodeBuilder {
    /// Starts a node that announces itself and has a way to serve its peers.
    pub(super) async fn join_cluster(mut self, mut rng: fastrand::Rng) -> Result<Node, Error> {
        if self.transport.as_ref().is_some_and(|transport| transport.name() != "grpc") {
            return Err(invalid(
                ".listen(...) and node.peer_service() serve gRPC: remove .transport(...), or call only \
                 .membership(...) and serve the peers yourself",
            ));
        }
        let ClusterSettings { join_timeout, drain_timeout, .. } = self.settings;
        let settings = std::mem::replace(&mut self.settings, ClusterSettings { drain_timeout, ..Default::default() });
        let incarnation = self.incarnation.unwrap_or_else(|| rng.u32(1..));
        let clock_and_seed = (self.clock.clone(), rng.u64(..));
        let candidate = Candidate { name: self.name.clone(), incarnation, http: self.http.clone(), clock_and_seed };
        let Discovered { name, source, listener, listen_address } = discover(settings, candidate).await?;
        let membership = source.membership.clone();
        // Returns the node, and whether it has been announced as serving.
        let start = async {
            membership.look().await;
            let members = membership.members().borrow().clone();
            // A membership that the program has created announces an incarnation of its own.
            let listed = members.position(&name).map(|index| members[index].incarnation);
            let listed = listed.filter(|listed| *listed != 0 && source.registration != Registration::Own);
            self.incarnation = self.incarnation.or(listed).or(Some(incarnation));
            let has_serving_peer = has_serving_peer(&members, &name);
            self.name = Some(name);
            let served_by = match listener {
                Some(listener) => ServedBy::Listener(listener),
                // Peers must not route keys to this node before its program has mounted the service.
                None => {
                    ServedBy::Program { is_deferred: has_serving_peer && source.registration != Registration::External }
                }
            };
            let is_deferred = matches!(served_by, ServedBy::Program { is_deferred: true });
            let node = Node { listen_address, ..self.assemble(source.clone(), served_by, rng)? };
            if is_deferred {
                return Ok((node, false));
            }
            membership.announce(MemberState::Serving).await?;
            // Tell the peers now instead of in the next round of gossip.
            membership.look().await;
            while source.registration == Registration::Own && !node.view().is_serving() {
                sleep(POLL_INTERVAL).await;
            }
            Ok((node, true))
        };
        let joined = Box::pin(join(&*membership, LEAVE_TIME_MAX, start, sleep(join_timeout))).await;
        let error = match joined {
            Ok(Some((node, false))) => return Ok(node),
            Ok(Some((node, true))) => {
                // Slots can move only between nodes that answer calls.
                let answers_calls = node.listen_address.is_some();
                node.wait_for_agreement(&*source.has_starting_peers, answers_calls).await;
                return Ok(node);
            }
            Ok(None) => Error::new(
                ErrorKind::TimedOut,
                format!(
                    "the cluster did not accept this node within {join_timeout:?}: check the address of the registry, \
                     or raise .join_timeout(...)"
                ),
            ),
            Err(error) => error,
        };
        // Free the gossip port, in case the program tries again.
        let closed = source.closed.clone();
        drop((source, membership));
        let _in_time = timeout(LEAVE_TIME_MAX, closed).await;
        Err(error)
    }
}

impl Node {
    /// Waits until the node is a serving member, has taken over its slots and, if the program mounts
    /// [`peer_service`](Self::peer_service), has been called there.
    ///
    /// A node with a listener is normally ready when it has started, and requests work before that too. This waits
    /// without a limit if the node never becomes a member. The log then says why.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Draining`] if the node is shutting down.
    pub async fn ready(&self) -> Result<(), Error> {
        loop {
            if *self.draining.borrow() {
                return Err(Error::new(ErrorKind::Draining, "the node is shutting down"));
            }
            let is_reachable = !self.is_mounted || self.endpoint.0.was_called();
            if is_reachable && self.view().is_serving() && self.core.has_all_its_slots() {
                self.wait_for_agreement(&|| false, true).await;
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits a limited time until no member is joining and, if `includes_slots`, no slot is moving and all peers answer.
    /// A key that is requested earlier may be loaded by two nodes that each take it for their own.
    async fn wait_for_agreement(&self, has_starting_peers: &(dyn Fn() -> bool + Send + Sync), includes_slots: bool) {
        let is_stable = || {
            let members = self.members.borrow().clone();
            !has_starting_peers()
                && *self.view().members() == members
                && members.iter().all(|member| member.state != MemberState::Joining)
                && (!includes_slots || self.core.has_no_moving_slots())
        };
        let time_max = || {
            if self.core.has_requests_waiting_for_groups() { HURRIED_AGREEMENT_TIME_MAX } else { AGREEMENT_TIME_MAX }
        };
        let mut waited = Duration::ZERO;
        while waited < time_max() {
            let began = Instant::now();
            // Check again after the pings, which may have revealed a newer view.
            if is_stable() && (!includes_slots || self.core.probe_peers(began + CHECK_TIME_MAX).await && is_stable()) {
                return;
            }
            sleep(POLL_INTERVAL).await;
            waited += began.elapsed().min(CHECK_TIME_MAX);
        }
    }
}

fn has_serving_peer(members: &Members, name: &str) -> bool {
    members.iter().any(|member| member.takes_keys() && *member.name != *name)
}

/// Announces the node as serving once its program answers calls, or once no other member is left to serve.
pub(super) async fn serve_once_mounted(core: larder_core::Node, source: MemberSource, endpoint: PeerEndpoint) {
    while !endpoint.was_called() && has_serving_peer(core.view().members(), core.name()) {
        sleep(POLL_INTERVAL).await;
    }
    announce(&*source.membership, MemberState::Serving).await;
    source.membership.look().await;
}

/// Keeps peers' requests waiting for groups until the node has been serving for [`GROUPS_WAIT`].
pub(super) async fn expect_groups(_expected: GroupsExpected, name: String, mut members: watch::Receiver<Members>) {
    let is_serving = |members: &Members| members.position(&name).is_some_and(|index| members[index].takes_keys());
    // An error means that the list has stopped changing, so there is nothing to wait for either.
    drop(members.wait_for(is_serving).await);
    sleep(GROUPS_WAIT).await;
}
