//! Brings a node into its cluster, or takes it out again if its start fails.

use std::time::Duration;

use larder_core::{Error, ErrorKind, MemberState, Membership};
use larder_peer::grpc::{GrpcTransport, MemberRefusal};
use tokio::{
    net::TcpListener,
    time::{Instant, sleep},
};

use super::{NodeBuilder, shutdown::leave_without_drain};

/// How often a starting node asks again a member that does not know its host. A DNS answer or an operator's new list
/// takes seconds to arrive.
const ACCEPTANCE_INTERVAL: Duration = Duration::from_millis(500);

/// How long a node waits while it disagrees with the members about certificates. It then leaves, because every
/// invalidation and recovery waits for each listed member. This is enough for the other nodes of a cluster to start,
/// and less than the default join timeout, whose error could not name the reason.
const DISAGREEMENT_TIME_MAX: Duration = Duration::from_secs(25);

/// How often a node repeats why it has not started.
const WAITING_WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// A node that is about to start.
pub(super) struct Join {
    /// The node's settings, which must include its name and incarnation.
    pub(super) builder: NodeBuilder,
    /// Where peers reach the node, unless the member list has another address. `None` if it will never have peers.
    pub(super) address: Option<String>,
    /// The gRPC port, which answers the handshakes of other starting nodes.
    pub(super) listener: Option<TcpListener>,
}

impl Join {
    /// Announces that the node is joining, waits until the members accept it, and calls `start`.
    ///
    /// On failure, or if `given_up` completes first, the node leaves. Otherwise peers would wait until its lease expired
    /// or they detected its failure.
    pub(super) async fn run<T, F: Future<Output = Result<T, Error>>>(
        self,
        membership: &dyn Membership,
        start: impl FnOnce(NodeBuilder, Option<TcpListener>) -> F,
        given_up: impl Future<Output = Error>,
    ) -> Result<T, Error> {
        let drain_timeout = self.builder.settings.drain_timeout;
        let joined = async move {
            membership.announce(MemberState::Joining).await?;
            membership.look().await;
            let transport = self.builder.grpc_transport();
            let accepted = async {
                self.wait_until_accepted(membership, &transport).await?;
                self.builder.check_conditions(membership).await
            };
            tokio::select! {
                biased;
                accepted = accepted => accepted?,
                never = transport.answer_while_waiting(self.listener.as_ref()) => match never {},
            }
            start(self.builder, self.listener).await
        };
        let joined = tokio::select! {
            joined = Box::pin(joined) => joined,
            error = given_up => Err(error),
        };
        if joined.is_err() {
            leave_without_drain(membership, drain_timeout).await;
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
        self.builder.security.check_own_certificate(address)?;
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

#[cfg(test)]
mod tests {
    use std::{
        future::{pending, ready},
        sync::Mutex,
    };

    use futures_util::{FutureExt, future::BoxFuture};
    use larder_core::Members;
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
        let join = || Join { builder: NodeBuilder::default().drain_timeout(second), address: None, listener: None };
        let registry = FakeMembership::default();
        let failed = async { Err::<(), _>(Error::new(ErrorKind::Invalid, "no such thing")) };
        assert!(join().run(&registry, |_, _| failed, pending()).await.is_err());
        assert_eq!(registry.events.lock().unwrap().split_off(0), ["joins", "leaves"]);
        join().run(&registry, |_, _| async { Ok(()) }, pending()).await.unwrap();
        assert_eq!(registry.events.lock().unwrap().split_off(0), ["joins"]);

        let registry = FakeMembership { is_unreachable: true, ..FakeMembership::default() };
        let stop = sleep(second).map(|()| Error::new(ErrorKind::Draining, "stopped"));
        let started = Instant::now();
        let error = join().run(&registry, |_, _| async { Ok(()) }, stop).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Draining);
        assert_eq!(registry.events.lock().unwrap().split_off(0), ["joins", "leaves"]);
        assert_eq!(started.elapsed(), 2 * second, "leaving should time out when the registry is unreachable");
    }
}
