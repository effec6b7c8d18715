//! Benchmarks the Larder library end to end. In a view of two members, the server node owns and has preloaded every
//! key, and the client node requests them.

use std::{sync::Arc, time::Duration};

use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use larder::{
    ByteSize, Error, Node,
    cluster::Static,
    core::stats::Protocol,
    peer::{
        grpc::{GrpcTransport, PeerEndpoint},
        http::{HttpTransport, groupcache},
        security::Security,
    },
    setup::{GroupConfig, Member, SystemClock},
    untyped::{Group, Key, loader_fn},
};
use larder_bench::Keys;
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::{
    keys::{self, Dataset},
    sides::{ExitResult, Target, run_server_control},
    tls,
    turn::LocalGets,
};

const GROUP: &str = "things";

/// Large enough for all keys and values.
const CAPACITY: ByteSize = ByteSize::gib(2);

/// The seed for sampling the rest of a batch. The load generator supplies only the first key.
const BATCH_SEED: u64 = 1;

/// A placeholder address for the client node, which owns no keys and receives no requests.
const UNUSED_ADDRESS: &str = "127.0.0.1:9";

/// Returns the default lease duration for hot copies.
pub(crate) fn default_lease() -> Duration {
    GroupConfig::default().hot_lease
}

pub(crate) async fn serve(protocol: Protocol, has_tls: bool, hot_lease: Duration, dataset: Dataset) -> ExitResult {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let security = if has_tls { tls::create(&address)? } else { Security::default() };
    let node = start("serving", &address, protocol, security.clone()).await?;
    let loader = loader_fn(move |key: Key| async move {
        Ok::<_, !>(keys::index(key.as_bytes()).map(|index| keys::value(index, dataset.value_len)))
    });
    let config = GroupConfig { capacity_bytes: CAPACITY.as_u64(), hot_lease, ..GroupConfig::default() };
    let group = node.group(GROUP, loader).config(config).open()?;
    for index in 0..dataset.keys {
        group.get(keys::key(index)).await?;
    }
    let core = node.core().clone();
    tokio::spawn(async move {
        match protocol {
            Protocol::Grpc => {
                PeerEndpoint::new(core.service(protocol), core.identity().clone(), security).serve(listener).await;
            }
            Protocol::Http => serve_http(listener, core).await,
        }
    });
    run_server_control(address, || group.core().stats().server_requests.of(protocol).sum()).await
}

/// Starts the client node and opens its group.
async fn start_client(protocol: Protocol, security: Security, address: &str) -> Result<(Node, Group), Error> {
    let node = start("asking", address, protocol, security).await?;
    let no_loads = loader_fn(|_: Key| async { Err::<Option<Vec<u8>>, _>("the client node must not load") });
    let group = node.group(GROUP, no_loads).open()?;
    Ok((node, group))
}

/// Counts the gets that the client node served without a peer request.
fn local_gets(group: &Group) -> LocalGets {
    let stats = group.core().stats();
    LocalGets { copied: stats.hits_hot.sum(), shared: stats.loads_deduped.sum() }
}

/// Runs a client whose callers each get `keys_len` keys per request.
pub(crate) async fn run_batch_client(keys_len: usize, target: &Target) -> ExitResult {
    let (_node, group) = start_client(Protocol::Grpc, Security::default(), &target.address).await?;
    let (shared_group, value_len) = (group.clone(), target.dataset.value_len);
    let others = Arc::new(Mutex::new(Keys::new(target.distribution, target.dataset.keys, BATCH_SEED)));
    let get = move |index| {
        let (group, others) = (shared_group.clone(), others.clone());
        async move {
            let mut indices = vec![index];
            indices.extend(others.lock().by_ref().take(keys_len - 1));
            let Ok(responses) = group.get_many(indices.iter().map(|index| keys::key(*index))).await else {
                return false;
            };
            let mut responses = indices.into_iter().zip(responses);
            responses.all(|(index, response)| matches!(response, Ok(Some(value)) if keys::is_expected_value(index, value_len, &value)))
        }
    };
    target.run_batched_trials(keys_len as u64, || local_gets(&group), get).await
}

pub(crate) async fn run_client(protocol: Protocol, security: Security, target: &Target) -> ExitResult {
    let (_node, group) = start_client(protocol, security, &target.address).await?;
    let (shared_group, value_len) = (group.clone(), target.dataset.value_len);
    let get = move |index| {
        let group = shared_group.clone();
        async move {
            let response = group.get(keys::key(index)).await;
            matches!(response, Ok(Some(value)) if keys::is_expected_value(index, value_len, &value))
        }
    };
    target.run_trials(|| local_gets(&group), get).await
}

async fn start(name: &str, serving: &str, protocol: Protocol, security: Security) -> Result<Node, Error> {
    let client = Member { weight: 0, ..Member::new("asking", UNUSED_ADDRESS) };
    let node = Node::builder().name(name).membership(Static::new([Member::new("serving", serving), client])?);
    match protocol {
        Protocol::Grpc => node.transport(GrpcTransport::with_security(security)),
        Protocol::Http => node.transport(HttpTransport::new()),
    }
    .start()
    .await
}

async fn serve_http(listener: TcpListener, node: larder::core::Node) {
    let peers = node.service(Protocol::Http);
    while let Ok((stream, _)) = listener.accept().await {
        if stream.set_nodelay(true).is_err() {
            continue;
        }
        let peers = peers.clone();
        let response = service_fn(move |request: Request<Incoming>| {
            let peers = peers.clone();
            async move {
                let response = groupcache::serve(&*peers, &SystemClock, request.uri().path(), request.headers());
                Ok::<_, !>(response.await)
            }
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), response));
    }
}
