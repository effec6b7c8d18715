//! Brings a node into its cluster, or takes it out again if its start fails.

use std::{sync::Arc, time::Duration};

use larder_core::{
    Error, ErrorKind, MemberState, Members, Membership, Node, internal::is_awaiting_marks, roll_call::RollCall,
};
use larder_peer::{
    grpc::{GrpcTransport, MemberRefusal},
    security::Security,
};
use tokio::{
    net::TcpListener,
    time::{Instant, sleep},
};

use super::leave;
use crate::NodeBuilder;

/// How often a starting node asks again a member that does not know its host. A DNS answer or an operator's new list
/// takes seconds to arrive.
const ACCEPTANCE_INTERVAL: Duration = Duration::from_millis(500);

/// How long a node waits while it disagrees with the members about certificates. It then leaves, because every
/// invalidation and recovery waits for each listed member. This is enough for the other nodes of a cluster to start,
/// and less than the default join timeout, whose error could not name the reason.
const DISAGREEMENT_TIME_MAX: Duration = Duration::from_secs(25);

/// How often a node repeats why it has not started.
const WAITING_WARNING_INTERVAL: Duration = Duration::from_secs(30);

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

/// A node that is about to start.
pub struct Join {
    /// The node's settings, which must include its incarnation.
    pub builder: NodeBuilder,
    /// Where peers reach the node, unless the member list has another address. `None` if it will never have peers.
    pub address: Option<String>,
    /// The certificates that the members have to accept.
    pub security: Security,
    /// The gRPC port, which answers the handshakes of other starting nodes.
    pub listener: Option<TcpListener>,
    /// How long leaving may take after a failed start.
    pub leave_time_max: Duration,
}

impl Join {
    /// Announces that the node is joining, waits until the members accept it, and calls `start`.
    ///
    /// On failure, or if `stop` completes first, the node leaves. Otherwise peers would wait until its lease expired or
    /// they detected its failure.
    ///
    /// # Errors
    ///
    /// Fails if the announcement or `start` fails, or if the members will not accept the node's certificate.
    pub async fn run<T, F: Future<Output = Result<T, Error>>>(
        self,
        membership: &dyn Membership,
        start: impl FnOnce(NodeBuilder, Option<TcpListener>) -> F,
        stop: impl Future<Output = ()>,
    ) -> Result<Option<T>, Error> {
        let leave_time_max = self.leave_time_max;
        let joined = async move {
            membership.announce(MemberState::Joining).await?;
            membership.look().await;
            let transport = GrpcTransport::with_security(self.security.clone());
            tokio::select! {
                biased;
                accepted = self.wait_until_accepted(membership, &transport) => accepted?,
                never = transport.answer_while_waiting(self.listener.as_ref()) => match never {},
            }
            start(self.builder, self.listener).await.map(Some)
        };
        let joined = tokio::select! {
            joined = Box::pin(joined) => joined,
            () = stop => Ok(None),
        };
        if !matches!(joined, Ok(Some(_))) {
            leave(membership, Instant::now() + leave_time_max).await;
        }
        joined
    }

    /// Waits while a member's list lacks this node's host, or while the members disagree with it about certificates.
    /// Otherwise this node would consider those members unreachable, and serve keys that they still serve (C4).
    async fn wait_until_accepted(&self, membership: &dyn Membership, transport: &GrpcTransport) -> Result<(), Error> {
        let Some(address) = self.address.as_deref() else { return Ok(()) };
        let (identity, lists) = (self.builder.identity(), membership.members());
        let members = lists.borrow().clone();
        let address = members.position(identity.name()).map_or(address, |me| &members[me].address);
        self.security.check_own_certificate(address)?;
        // The HTTP transport has no claims, so there is nothing to wait for.
        if !self.builder.uses_grpc() {
            return Ok(());
        }
        let (mut refusing, mut warned_at, mut disagreeing_since) = (Vec::new(), None::<Instant>, None);
        loop {
            let members = lists.borrow().clone();
            refusing = transport.find_refusing_members((&identity, address), &members, &refusing).await;
            let Some(MemberRefusal { member, reason, .. }) = refusing.first() else { return Ok(()) };
            if warned_at.is_none_or(|at| at.elapsed() >= WAITING_WARNING_INTERVAL) {
                warned_at = Some(Instant::now());
                tracing::warn!(%member, members = refusing.len(), "waiting to start until the members accept this node: {reason}");
            }
            match refusing.iter().find(|refusal| refusal.is_about_certificates()) {
                Some(MemberRefusal { member, reason, .. })
                    if disagreeing_since.get_or_insert_with(Instant::now).elapsed() >= DISAGREEMENT_TIME_MAX =>
                {
                    let message = format!("this node and member {member:?} disagree about certificates: {reason}");
                    return Err(Error::new(ErrorKind::Forbidden, message));
                }
                Some(_) => {}
                None => disagreeing_since = None,
            }
            sleep(ACCEPTANCE_INTERVAL).await;
        }
    }
}

/// Lets the nodes that `dns` lists announce themselves over the link.
pub fn announced_over_link(dns: Arc<dyn Membership>, node: &NodeBuilder, security: &Security) -> Arc<dyn Membership> {
    // A node's certificate must be accepted before it can announce itself.
    security.follow(&dns);
    Arc::new(RollCall::new(dns, node.identity(), GrpcTransport::with_security(security.clone())))
}

/// Announces that a running node takes keys, once its open groups have the invalidation marks.
pub async fn announce_when_ready(node: &Node, membership: &dyn Membership) {
    wait_for_marks(node).await;
    announce_serving(membership).await;
}

/// Announces that a running node takes keys. Waits for as long as the registry is unreachable.
pub async fn announce_serving(membership: &dyn Membership) {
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
    while is_awaiting_marks(node) && has_serving_peer(node.view().members(), node.name()) && Instant::now() < deadline {
        sleep(MARKS_POLL_INTERVAL).await;
    }
}

pub(crate) fn has_serving_peer(members: &Members, name: &str) -> bool {
    members.iter().any(|member| member.takes_keys() && *member.name != *name)
}

#[cfg(test)]
mod tests {
    use std::{
        future::{pending, ready},
        sync::Mutex,
    };

    use futures_util::future::BoxFuture;
    use tokio::sync::watch;

    use super::*;

    /// A membership that records this node's announcements.
    #[derive(Default)]
    struct FakeMembership {
        events: Mutex<Vec<&'static str>>,
        is_unreachable: bool,
    }

    impl Membership for FakeMembership {
        fn members(&self) -> watch::Receiver<Members> {
            watch::channel(Members::default()).1
        }

        fn announce(&self, _: MemberState) -> BoxFuture<'_, Result<(), Error>> {
            self.events.lock().unwrap().push("joins");
            if self.is_unreachable { Box::pin(pending()) } else { Box::pin(ready(Ok(()))) }
        }

        fn leave(&self) -> BoxFuture<'_, ()> {
            self.events.lock().unwrap().push("leaves");
            if self.is_unreachable { Box::pin(pending()) } else { Box::pin(ready(())) }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn node_leaves_if_startup_fails_or_is_cancelled() {
        let second = Duration::from_secs(1);
        let join = || Join {
            builder: NodeBuilder::default(),
            address: None,
            security: Security::default(),
            listener: None,
            leave_time_max: second,
        };
        let registry = FakeMembership::default();
        let failed = async { Err::<(), _>(Error::new(ErrorKind::Invalid, "no such thing")) };
        assert!(join().run(&registry, |_, _| failed, pending()).await.is_err());
        assert_eq!(registry.events.lock().unwrap().split_off(0), ["joins", "leaves"]);
        assert_eq!(join().run(&registry, |_, _| async { Ok(()) }, pending()).await.unwrap(), Some(()));
        assert_eq!(registry.events.lock().unwrap().split_off(0), ["joins"]);

        let registry = FakeMembership { is_unreachable: true, ..FakeMembership::default() };
        let stop = tokio::time::sleep(second);
        let started = tokio::time::Instant::now();
        assert_eq!(join().run(&registry, |_, _| async { Ok(()) }, stop).await.unwrap(), None);
        assert_eq!(registry.events.lock().unwrap().split_off(0), ["joins", "leaves"]);
        assert_eq!(started.elapsed(), 2 * second, "leaving should time out when the registry is unreachable");
    }
}
