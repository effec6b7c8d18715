//! [`TestCluster`]: nodes in one process, for the tests of a program.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use larder_core::{
    Error, Member, MemberState, Membership,
    stats::Protocol,
    testing::{clock::TokioClock, fake_peer::FakeNetwork, registry::Registry},
};

use super::{Node, NodeBuilder, ServedBy, discovery::MemberSource, invalid};

/// A cluster in one process, for your own tests (feature `test-util`). It opens no sockets, and its nodes follow tokio's
/// clock: with paused time, a ttl of an hour passes at once.
///
/// The nodes place, lease and hand over keys as real ones do. [Shut one down](Node::shutdown) to drain it, or drop all
/// its handles to let it crash. Strong groups need a real registry.
///
/// Unlike a real network, it sends the keys of a `get_many` to other nodes one by one, and lets an error keep its
/// `source()` on other nodes.
///
/// ```
/// use std::time::Duration;
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() -> Result<(), larder::Error> {
/// // In a `#[tokio::test(start_paused = true)]`:
/// let nodes = larder::TestCluster::new().start_nodes::<2>().await?;
/// let open = |node: &larder::Node| node.typed_group::<u32, String>("names").ttl(Duration::from_secs(3600)).open();
/// let (a, b) = (open(&nodes[0])?, open(&nodes[1])?);
/// a.put(1, &"Ada".into()).await?;
/// assert_eq!(b.get(1).await?.as_deref(), Some("Ada"));
/// tokio::time::sleep(Duration::from_secs(3600)).await;
/// assert_eq!(b.get(1).await?, None);
/// # Ok(()) }
/// ```
pub struct TestCluster {
    network: FakeNetwork,
    registry: Registry,
    clock: TokioClock,
    starts: AtomicU32,
}

impl TestCluster {
    /// Creates a cluster without nodes. They keep running if it is dropped.
    #[must_use]
    pub fn new() -> Self {
        let (network, registry) = (FakeNetwork::with_claims(), Registry::default());
        Self { network, registry, clock: TokioClock::new(), starts: AtomicU32::new(0) }
    }

    /// Starts `N` more nodes with the default settings.
    ///
    /// # Errors
    ///
    /// As for [`start_node`](Self::start_node).
    pub async fn start_nodes<const N: usize>(&self) -> Result<[Node; N], Error> {
        let mut nodes = Vec::with_capacity(N);
        for _ in 0..N {
            nodes.push(self.start_node(Node::builder()).await?);
        }
        Ok(std::array::from_fn(|index| nodes[index].clone()))
    }

    /// Starts another node, and waits until it has its slots. Open its groups next: its peers wait for them. Unless
    /// `builder` names it, the first node is `node-1`, and so on.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if a running node has the name, or if `builder` has a
    /// membership, an address or a transport.
    pub async fn start_node(&self, builder: NodeBuilder) -> Result<Node, Error> {
        let settings = &builder.settings;
        let has_address = settings.listen.is_some() || settings.advertise.is_some();
        if has_address || settings.discovery.is_some() || builder.transport.is_some() {
            return Err(invalid("a test cluster connects its nodes itself: remove the calls that form a cluster"));
        }
        let number = self.starts.fetch_add(1, Ordering::Relaxed) + 1;
        let name = builder.name.clone().unwrap_or_else(|| format!("node-{number}").into());
        let address: Arc<str> = format!("in-process:{number}").into();
        let member = Member { incarnation: number, ..Member::new(name.clone(), address.clone()) };
        let membership: Arc<dyn Membership> = Arc::new(self.registry.join(member));
        membership.announce(MemberState::Joining).await?;
        // Nothing can split this cluster.
        let quorum = builder.quorum();
        let builder = builder.min_members(quorum).name(name).incarnation(number).clock(self.clock).first_start();
        let served_by = ServedBy::TestCluster(TestEndpoint { network: self.network.clone(), address });
        let rng = fastrand::Rng::with_seed(builder.seed.unwrap_or(number.into()));
        let builder = builder.transport(self.network.for_new_node());
        let node = builder.assemble(&MemberSource::custom(membership.clone()), served_by, rng)?;
        membership.announce(MemberState::Serving).await?;
        node.ready().await?;
        Ok(node)
    }
}

impl Default for TestCluster {
    fn default() -> Self {
        Self::new()
    }
}

impl std::fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TestCluster").finish_non_exhaustive()
    }
}

/// A node's place on the network, which it leaves when this is dropped.
pub(super) struct TestEndpoint {
    network: FakeNetwork,
    address: Arc<str>,
}

impl TestEndpoint {
    /// Makes the node reachable until the returned future is dropped.
    pub(super) fn serve(self, core: &larder_core::Node) -> impl Future<Output = ()> + use<> {
        self.network.add(self.address.clone(), core.service(Protocol::Grpc));
        async move {
            let _reachable = self;
            pending::<()>().await;
        }
    }
}

impl Drop for TestEndpoint {
    fn drop(&mut self) {
        self.network.remove(&self.address);
    }
}
