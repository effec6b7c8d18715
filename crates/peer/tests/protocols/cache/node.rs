//! A test node with a real gRPC listener, a fake origin and a fake peer network.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use larder_core::{
    Group, GroupConfig, Locks, Node, NodeConfig,
    stats::Protocol,
    testing::{
        clock::TokioClock,
        fake_locks::FakeLocks,
        fake_peer::FakeNetwork,
        node::{members, node_config},
        origin::FakeOrigin,
    },
};
use larder_peer::grpc::{
    PeerEndpoint,
    api::{DeleteRequest, GetManyRequest, GetRequest, PutRequest, cache_client::CacheClient},
    status::ERROR,
};
use larder_testkit::{http::channel::Channel, loopback::own_address};
use tokio::{net::TcpListener, sync::oneshot, task::JoinHandle};
use tonic::{Code, Status};

/// The `max_value` of both test groups.
pub(crate) const VALUE_LEN_MAX: usize = 8 << 20;

/// A group without an origin.
pub(crate) const PLAIN: &str = "plain";

/// A group with an origin.
pub(crate) const USERS: &str = "users";

pub(crate) struct TestServer {
    pub(crate) address: SocketAddr,
    pub(crate) node: Node,
    pub(crate) origin: FakeOrigin,
    pub(crate) network: FakeNetwork,
    pub(crate) locks: FakeLocks,
    pub(crate) ready: Arc<AtomicBool>,
    pub(crate) stop: Option<oneshot::Sender<()>>,
    pub(crate) listener: JoinHandle<()>,
}

impl TestServer {
    /// Starts a single-node cluster.
    pub(crate) async fn start() -> Self {
        Self::with_members(&["a"]).await
    }

    /// Starts node `a` with the given member list.
    pub(crate) async fn with_members(names: &[&str]) -> Self {
        let network = FakeNetwork::default();
        let clock = TokioClock::new();
        let locks = FakeLocks::new(clock);
        let config = NodeConfig { clock: Arc::new(clock), ..node_config("a", network.clone()) };
        let node = Node::new(config, members(names)).unwrap();
        // Use limits high enough that many large values fit in any shard and loads never queue.
        let (capacity_bytes, origin_concurrency) = (4 << 30, 10_000);
        let settings =
            GroupConfig { capacity_bytes, origin_concurrency, value_len_max: VALUE_LEN_MAX, ..GroupConfig::default() };
        let origin = FakeOrigin::new(1);
        node.open_group(PLAIN, settings.clone(), None).unwrap();
        node.open_group(USERS, settings, Some(Arc::new(origin.clone()))).unwrap();

        let listener = TcpListener::bind(own_address()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let ready = Arc::new(AtomicBool::new(true));
        let is_ready = ready.clone();
        let (stop, stopped) = oneshot::channel::<()>();
        let endpoint = PeerEndpoint::new(node.service(Protocol::Grpc), node.identity().clone(), Default::default());
        let is_ready = move || is_ready.load(Ordering::Relaxed);
        endpoint.serve_clients(node.clone(), Locks::new(locks.clone(), clock), is_ready);
        let listener = tokio::spawn(async move {
            let close = async {
                drop(stopped.await);
                endpoint.close();
            };
            tokio::join!(endpoint.serve(listener), close);
        });
        Self { address, node, origin, network, locks, ready, stop: Some(stop), listener }
    }

    /// Returns a client on a new connection.
    pub(crate) async fn client(&self) -> CacheClient<Channel> {
        self.client_on(Channel::connect(self.address).await.0)
    }

    pub(crate) fn client_on(&self, channel: Channel) -> CacheClient<Channel> {
        let uri = format!("http://{}", self.address).parse().unwrap();
        CacheClient::with_origin(channel, uri).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn group(&self, name: &str) -> Group {
        self.node.group(name).unwrap()
    }

    /// Returns a key in `group` that `owner` owns.
    pub(crate) fn key_owned_by(&self, group: &str, owner: &str) -> String {
        let owned = |key: &String| self.node.place(group, key.as_bytes()).owner.as_deref() == Some(owner);
        (0..).map(|number| format!("key{number}")).find(owned).unwrap()
    }
}

pub(crate) fn get(group: &str, key: impl AsRef<[u8]>) -> GetRequest {
    GetRequest { group: group.into(), key: key.as_ref().to_vec().into(), known_version: String::new() }
}

pub(crate) fn get_many(group: &str, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> GetManyRequest {
    let keys = keys.into_iter().map(|key| key.as_ref().to_vec().into());
    GetManyRequest { group: group.into(), keys: keys.collect() }
}

pub(crate) fn put(key: impl AsRef<[u8]>, value: impl Into<bytes::Bytes>) -> PutRequest {
    let (group, key) = (PLAIN.to_owned(), key.as_ref().to_vec().into());
    PutRequest { group, key, value: value.into(), ..PutRequest::default() }
}

pub(crate) fn delete(group: &str, key: impl AsRef<[u8]>) -> DeleteRequest {
    DeleteRequest {
        group: group.into(),
        key: key.as_ref().to_vec().into(),
        condition: None,
        idempotency_key: String::new(),
    }
}

/// Returns the status code and error type of a failed call.
#[track_caller]
pub(crate) fn unwrap_error<T: std::fmt::Debug>(outcome: Result<T, Status>) -> (Code, String) {
    let status = outcome.unwrap_err();
    let kind = status.metadata().get(ERROR).unwrap_or_else(|| panic!("no kind: {status:?}"));
    (status.code(), kind.to_str().unwrap().to_owned())
}
