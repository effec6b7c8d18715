//! Starts an embedded member: decides when it may take keys, and waits until the members agree on who owns what.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use larder_core::{
    Error, ErrorKind, GroupsExpected, MemberState, Members, Membership, NodeIdentity,
    internal::{is_awaiting_marks, is_listed_as_serving, is_receiving_first_entries, runtime_of},
};
use larder_peer::grpc::PeerEndpoint;
use tokio::{
    net::TcpListener,
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    Node, NodeBuilder, ServedBy,
    discovery::{Candidate, Discovered, MemberSource, Registration, discover},
    invalid,
    settings::ClusterSettings,
    shutdown::LEAVE_TIME_MAX,
};
use crate::lifecycle::{Join, announce_when_ready, announced_over_link, has_serving_peer};

/// How long a node stays a joining member for lack of a group. Once it is listed as serving, peers' requests wait as
/// long for further groups. Previous owners wait for the same time.
const GROUPS_WAIT: Duration = Duration::from_secs(10);

/// How long a node that DNS lists delays its announcement for lack of a group. Its wait for the marks follows, and both
/// have to end within the three seconds for which a starting node expects its slots.
const LISTED_GROUPS_WAIT: Duration = Duration::from_millis(500);

/// How long a node stays a joining member after its first group has opened. Programs open their groups in a row.
const NEXT_GROUPS_WAIT: Duration = Duration::from_millis(50);

/// How long a start waits for the members to agree. Gossip needs a few rounds of 250 ms, and a listed member gets as
/// long to appear as a seed does.
const AGREEMENT_TIME_MAX: Duration = Duration::from_secs(2);

/// The same limit while peers' requests wait for the program to open its groups. A handoff waits only a little longer.
const HURRIED_AGREEMENT_TIME_MAX: Duration = Duration::from_secs(1);

/// The most time between two checks that counts towards these limits, and the timeout of a check's pings. A longer gap
/// means that the machine is busy, as it often is when programs start, and that the members could not talk meanwhile.
const CHECK_TIME_MAX: Duration = Duration::from_millis(100);

/// How often a starting node checks its progress. Most steps take a round trip.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl NodeBuilder {
    /// Returns an identity for calling peers before the node exists.
    pub(crate) fn identity(&self) -> NodeIdentity {
        let identity = NodeIdentity::new(self.name_or_default(), self.incarnation.unwrap_or(0), self.clock.clone());
        identity.name_cluster(self.cluster.clone());
        identity
    }

    pub(crate) fn uses_grpc(&self) -> bool {
        self.transport.as_ref().is_none_or(|transport| transport.name() == "grpc")
    }

    /// Starts a node that announces itself and has a way to serve its peers.
    pub(super) async fn join_cluster(mut self, mut rng: fastrand::Rng) -> Result<Node, Error> {
        if !self.uses_grpc() {
            return Err(invalid(
                ".listen(...) and node.peer_service() serve gRPC: remove .transport(...), or call only \
                 .membership(...) and serve the peers yourself",
            ));
        }
        let ClusterSettings { join_timeout, drain_timeout, copy_overtime, failover_wait, .. } = self.settings;
        let timeouts =
            ClusterSettings { join_timeout, drain_timeout, copy_overtime, failover_wait, ..Default::default() };
        let settings = std::mem::replace(&mut self.settings, timeouts);
        let incarnation = self.incarnation.unwrap_or_else(|| rng.u32(1..));
        let clock_and_seed = (self.clock.clone(), rng.u64(..));
        let candidate = Candidate {
            name: self.name.clone(),
            incarnation,
            http: self.http.clone(),
            has_tls: self.security.has_tls(),
            #[cfg(feature = "gossip")]
            cluster: self.cluster.clone(),
            clock_and_seed,
        };
        let Discovered { name, mut source, listener, listen_address, address } = discover(settings, candidate).await?;
        let (given_incarnation, security) = (self.incarnation, self.security.clone());
        let builder = self.name(name.clone()).incarnation(incarnation);
        if source.registration == Registration::External && !source.membership.is_fixed() {
            source.membership = announced_over_link(source.membership, &builder, &security);
        }
        let membership = source.membership.clone();
        source.leave_on_drop.arm(membership.clone());
        // Returns the node, and whether it has been announced as serving.
        let start = |builder: Self, listener: Option<TcpListener>| async {
            let members = membership.members().borrow().clone();
            // A membership that the program has created announces an incarnation of its own.
            let listed = members.position(&name).map(|index| members[index].incarnation);
            let listed = listed.filter(|listed| *listed != 0 && source.registration != Registration::Own);
            let builder = builder.incarnation(given_incarnation.or(listed).unwrap_or(incarnation));
            // The node must not take keys from a peer before its program can hold them. An operator's list, which the
            // program's own membership may be, gives it the keys regardless.
            let is_deferred = has_serving_peer(&members, &name)
                && match source.registration {
                    Registration::Own => true,
                    Registration::External => has_announced_peer(&*membership),
                    Registration::Unknown => !is_listed_as_serving(&members, &name),
                };
            let served_by = match listener {
                Some(socket) => ServedBy::Listener { socket, is_deferred },
                None => ServedBy::Program { is_deferred },
            };
            let node = Node { listen_address, ..builder.assemble(source.clone(), served_by, rng)? };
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
        let join = Join { builder, address: Some(address), security, listener, leave_time_max: LEAVE_TIME_MAX };
        let error = match Box::pin(join.run(&*membership, start, sleep(join_timeout))).await {
            Ok(Some((node, is_announced))) => {
                if is_announced {
                    // Slots can move only between nodes that answer calls.
                    let answers_calls = node.listen_address.is_some();
                    node.wait_for_agreement(&*source.has_starting_peers, answers_calls).await;
                }
                // A membership that the node has created stops with the node. The program's own may outlive it.
                if source.registration != Registration::Unknown {
                    source.leave_on_drop.disarm();
                }
                return Ok(node);
            }
            Ok(None) => Error::new(
                ErrorKind::TimedOut,
                format!(
                    "the cluster did not accept this node within {join_timeout:?}: check the address of the registry \
                     and the log, or raise .join_timeout(...)"
                ),
            ),
            Err(error) => error,
        };
        source.leave_on_drop.disarm();
        // Free the gossip port, in case the program tries again.
        let closed = source.closed.clone();
        drop((source, membership));
        let _in_time = timeout(LEAVE_TIME_MAX, closed).await;
        Err(error)
    }
}

impl Node {
    /// Waits until the node is a serving member, has its [quorum](NodeBuilder::min_members), has taken over its slots
    /// and, if the program mounts [`peer_service`](Self::peer_service), has been called there. Within the join timeout,
    /// it also waits for the slots' entries, so that a rolling restart may then stop the next node.
    ///
    /// Call this after opening the groups. A node that joins a running cluster takes no keys before its first group
    /// opens, and this call tells it not to wait for one. Requests work before the node is ready, but a key that is
    /// loading while its slot moves may be loaded again.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Draining`] if the node is shutting down.
    /// - [`ErrorKind::TimedOut`] after the [join timeout](NodeBuilder::join_timeout). The message says what is missing.
    ///   The node keeps trying, so the call may be repeated.
    pub async fn ready(&self) -> Result<(), Error> {
        runtime_of(&self.core).run(|| self.wait_until_ready()).await
    }

    async fn wait_until_ready(&self) -> Result<(), Error> {
        self.has_opened_groups.store(true, Ordering::Relaxed);
        let began = Instant::now();
        loop {
            if *self.draining.borrow() {
                return Err(Error::new(ErrorKind::Draining, "the node is shutting down"));
            }
            // Entries that wait for a group would never arrive if the program opens it only after this call.
            let awaits_entries =
                || is_receiving_first_entries(&self.core) && !self.core.has_requests_waiting_for_groups();
            match (self.unready_reason(), began.elapsed() >= self.join_timeout) {
                (Some(reason), true) => {
                    let message = format!("this node was not ready within {:?}: {reason}", self.join_timeout);
                    return Err(Error::new(ErrorKind::TimedOut, message));
                }
                (None, is_late) if is_late || !awaits_entries() => {
                    self.wait_for_agreement(&|| false, true).await;
                    return Ok(());
                }
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn unready_reason(&self) -> Option<String> {
        let quorum = self.core.check_quorum();
        let reason = if self.is_mounted && !self.endpoint.0.was_called() {
            "mount node.peer_service() in the server at the address in .advertise(...), or call .listen(address)"
        } else if !self.view().is_serving() && is_awaiting_marks(&self.core) {
            "it is still fetching its peers' invalidations; check that they are reachable, or raise .join_timeout(...)"
        } else if !self.view().is_serving() {
            "it is not listed as serving; call .listen(address), and check .name(...) against the member list"
        } else if let Err(error) = &quorum {
            error.message()
        } else if !self.core.has_all_its_slots() {
            "peers have not released its slots; check that they are reachable, or raise .join_timeout(...)"
        } else if !self.core.has_established_authority() {
            "the registry has not confirmed it as an owner for strong groups; check it, or raise .join_timeout(...)"
        } else {
            return None;
        };
        Some(reason.to_owned())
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
    pub(super) core: larder_core::Node,
    pub(super) source: MemberSource,
    /// The endpoint, if the program has to mount it.
    pub(super) mounted: Option<PeerEndpoint>,
    pub(super) has_opened_groups: Arc<AtomicBool>,
}

impl DeferredAnnouncement {
    /// Announces the node as serving once its program has a group and answers calls, or once no other member serves.
    pub(super) async fn run(self) {
        if self.source.registration == Registration::External {
            let _in_time = timeout(LISTED_GROUPS_WAIT, self.wait_for_program()).await;
        } else {
            self.wait_for_program().await;
        }
        announce_when_ready(&self.core, &*self.source.membership).await;
    }

    async fn wait_for_program(&self) {
        let Self { core, mounted, has_opened_groups, .. } = self;
        let mut groups_deadline = Instant::now() + GROUPS_WAIT;
        while has_serving_peer(core.view().members(), core.name()) {
            if !core.groups().is_empty() {
                groups_deadline = groups_deadline.min(Instant::now() + NEXT_GROUPS_WAIT);
            }
            let has_groups = has_opened_groups.load(Ordering::Relaxed) || Instant::now() >= groups_deadline;
            if has_groups && mounted.as_ref().is_none_or(PeerEndpoint::was_called) {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Keeps peers' requests waiting for groups until the node has been serving for [`GROUPS_WAIT`].
pub(super) async fn expect_groups(_expected: GroupsExpected, name: String, mut members: watch::Receiver<Members>) {
    // An error means that the list has stopped changing, so there is nothing to wait for either.
    drop(members.wait_for(|members| is_listed_as_serving(members, &name)).await);
    sleep(GROUPS_WAIT).await;
}
