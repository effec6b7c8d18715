//! Starts a node that has an address: finds the members, [joins](Join) them, and decides when the node takes keys.

use std::{future::pending, time::Duration};

use larder_core::{Error, ErrorKind, MemberState, NodeIdentity};
use tokio::{
    net::TcpListener,
    time::{sleep, timeout},
};

use super::{
    Node, NodeBuilder,
    announcement::{AnnouncementPlan, announced_over_link},
    assembly::ServedBy,
    discovery::{Discovered, MemberSource, Registration},
    invalid,
    join::Join,
    ready::POLL_INTERVAL,
    shutdown::LEAVE_TIME_MAX,
};

/// A node that the members have accepted.
struct Started {
    node: Node,
    /// Whether the node is announced as serving only after the start, when its program has opened a group.
    awaits_program: bool,
}

impl NodeBuilder {
    /// Returns an identity for calling peers before the node exists.
    pub(super) fn identity(&self) -> NodeIdentity {
        let identity = NodeIdentity::new(self.name_or_default(), self.incarnation.unwrap_or(0), self.clock.clone());
        identity.name_cluster(self.cluster.clone());
        identity
    }

    pub(super) fn uses_grpc(&self) -> bool {
        self.transport.as_ref().is_none_or(|transport| transport.name() == "grpc")
    }

    /// Starts a node that announces itself and has a way to serve its peers.
    pub(super) async fn join_cluster(mut self, mut rng: fastrand::Rng) -> Result<Node, Error> {
        if !self.uses_grpc() && self.server.is_none() {
            return Err(invalid(
                ".listen(...) and node.peer_service() serve gRPC: remove .transport(...), or call only \
                 .membership(...) and serve the peers yourself",
            ));
        }
        let given_incarnation = self.incarnation;
        self.incarnation.get_or_insert_with(|| rng.u32(1..));
        let cancelled = self.cancelled();
        let Discovered { mut source, listener, address } = tokio::select! {
            biased;
            discovered = self.start_discovery(rng.u64(..)) => discovered?,
            error = cancelled => return Err(error),
        };
        // A node's certificate must be accepted before it can announce itself.
        self.security.follow(&source.membership);
        if source.registration == Registration::External && !source.membership.is_fixed() && self.uses_grpc() {
            source.membership = announced_over_link(source.membership, &self);
        }
        source.leave_on_drop.arm(source.membership.clone());

        let given_up = self.given_up();
        let start = |builder: Self, listener| builder.start_accepted(&source, listener, given_incarnation, rng);
        let join = Join { builder: self, address, listener };
        let joined = Box::pin(join.run(&*source.membership, start, given_up)).await;
        match joined {
            Ok(Started { node, awaits_program }) => {
                if !awaits_program {
                    // Slots can move only between nodes that answer calls.
                    let answers_calls = node.listen_address.is_some();
                    node.wait_for_agreement(&*source.has_starting_peers, answers_calls).await;
                }
                // A membership that the node has created stops with the node. The program's own may outlive it.
                if source.registration != Registration::Unknown {
                    source.leave_on_drop.disarm();
                }
                Ok(node)
            }
            Err(error) => {
                source.leave_on_drop.disarm();
                // Free the gossip port, in case the program tries again.
                let closed = source.closed.clone();
                drop(source);
                let _in_time = timeout(LEAVE_TIME_MAX, closed).await;
                Err(error)
            }
        }
    }

    /// Creates the node, and announces it as serving unless that has to wait for the program or a peer.
    async fn start_accepted(
        mut self,
        source: &MemberSource,
        listener: Option<TcpListener>,
        given_incarnation: Option<u32>,
        rng: fastrand::Rng,
    ) -> Result<Started, Error> {
        let name = self.name_or_default();
        let membership = &*source.membership;
        let members = membership.members().borrow().clone();
        // A membership that the program has created announces an incarnation of its own.
        let listed = members.position(&name).map(|index| members[index].incarnation);
        let listed = listed.filter(|listed| *listed != 0 && source.registration != Registration::Own);
        self.incarnation = given_incarnation.or(listed).or(self.incarnation);

        let plan = AnnouncementPlan::new(&self, source, &members, listener.is_some());
        let node = self.assemble(source, ServedBy::Address { listener, plan }, rng)?;
        if plan.is_deferred() {
            return Ok(Started { node, awaits_program: plan.awaits_program });
        }
        membership.announce(MemberState::Serving).await?;
        // Tell the peers now instead of in the next round of gossip.
        membership.look().await;
        while source.registration == Registration::Own && !node.view().is_serving() {
            sleep(POLL_INTERVAL).await;
        }
        Ok(Started { node, awaits_program: false })
    }

    /// Completes when a server cancels the start.
    fn cancelled(&self) -> impl Future<Output = Error> + use<> {
        let is_cancelled = self.server.as_ref().map(|server| server.is_cancelled.clone());
        async move {
            let Some(mut is_cancelled) = is_cancelled else { return pending().await };
            if is_cancelled.wait_for(|is_cancelled| *is_cancelled).await.is_err() {
                return pending().await;
            }
            Error::new(ErrorKind::Draining, "the node was stopped during its start")
        }
    }

    /// Completes when the start is cancelled or has taken too long.
    fn given_up(&self) -> impl Future<Output = Error> + use<> {
        let cancelled = self.cancelled();
        let join_timeout = self.settings.join_timeout;
        async move { timeout(join_timeout, cancelled).await.unwrap_or_else(|_| not_accepted(join_timeout)) }
    }
}

fn not_accepted(join_timeout: Duration) -> Error {
    let message = format!(
        "the cluster did not accept this node within {join_timeout:?}: check the address of the registry and the log, \
         or raise .join_timeout(...)"
    );
    Error::new(ErrorKind::TimedOut, message)
}
