//! Benchmarks Petroniuss's `groupcache` crate, which makes one gRPC call per remote key.
//!
//! A node can't be configured to own no keys, so the client only uses keys that the ring assigns to the server. The hot
//! cache is disabled, because one get in ten would otherwise be a local hit.

use std::{
    error::Error,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use groupcache::{Groupcache, GroupcachePeer, ValueLoader, moka::future::Cache};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use tokio::task::JoinSet;
use tonic::service::interceptor::InterceptedService;

use super::{
    keys::{self, Dataset},
    sides::{ExitResult, Target, run_server_control},
    turn::LocalGets,
    unary,
};

/// A placeholder for a node's own address, which is never contacted.
const UNUSED_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 9);

/// The number of keys whose owner is probed concurrently.
const PROBE_CONCURRENCY: usize = 100;

type LoadError = Box<dyn Error + Send + Sync>;

struct GeneratingLoader {
    value_len: usize,
}

#[tonic::async_trait]
impl ValueLoader for GeneratingLoader {
    type Value = Bytes;

    async fn load(&self, key: &str) -> Result<Bytes, LoadError> {
        let index = keys::index(key.as_bytes()).ok_or("no such key")?;
        Ok(keys::value(index, self.value_len).into())
    }
}

/// The client's loader. It always fails, which identifies the keys that the client owns.
struct FailingLoader;

#[tonic::async_trait]
impl ValueLoader for FailingLoader {
    type Value = Bytes;

    async fn load(&self, _: &str) -> Result<Bytes, LoadError> {
        Err("the client node must not load".into())
    }
}

pub(crate) async fn serve(Dataset { value_len, .. }: Dataset) -> ExitResult {
    // The server's ring has no other peer, so it owns every key regardless of its address.
    let peer = Groupcache::builder(GroupcachePeer::from_socket(UNUSED_ADDRESS), GeneratingLoader { value_len }).build();
    let served = Arc::new(AtomicU64::new(0));
    let counted = served.clone();
    let service = InterceptedService::new(peer.grpc_service(), move |request| {
        counted.fetch_add(1, Ordering::Relaxed);
        Ok(request)
    });
    let (address, server) = unary::listen(|mut it| it.add_service(service)).await?;
    tokio::spawn(server);
    run_server_control(address, || served.load(Ordering::Relaxed)).await
}

/// Captures the client's counters, which the crate only exposes through the global metrics recorder.
#[derive(Clone, Default)]
struct CounterRecorder {
    gets: Arc<AtomicU64>,
    requests: Arc<AtomicU64>,
}

impl CounterRecorder {
    /// Caching is disabled, so every get that sent no request shared another caller's.
    fn local_gets(&self) -> LocalGets {
        let shared = self.gets.load(Ordering::Relaxed) - self.requests.load(Ordering::Relaxed);
        LocalGets { copied: 0, shared }
    }
}

impl Recorder for CounterRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        match key.name() {
            "groupcache_get_total" => Counter::from_arc(self.gets.clone()),
            "groupcache_remote_load_total" => Counter::from_arc(self.requests.clone()),
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

pub(crate) async fn run_client(target: &Target) -> ExitResult {
    let counts = CounterRecorder::default();
    metrics::set_global_recorder(counts.clone())?;
    let hot_cache = Cache::builder().max_capacity(0).build();
    let peer =
        Groupcache::builder(GroupcachePeer::from_socket(UNUSED_ADDRESS), FailingLoader).hot_cache(hot_cache).build();
    peer.add_peer(GroupcachePeer::from_socket(target.address.parse()?)).await?;
    let (indices, value_len) =
        (Arc::new(find_remote_keys(&peer, target.dataset.keys).await?), target.dataset.value_len);
    let get = move |number| {
        let (peer, index) = (peer.clone(), indices[number as usize]);
        async move {
            let response = peer.get(keys::text(&keys::key(index))).await;
            response.is_ok_and(|value| keys::is_expected_value(index, value_len, &value))
        }
    };
    target.run_trials(|| counts.local_gets(), get).await
}

/// Finds at least `keys` keys that the server owns. Requesting them also preloads the server.
async fn find_remote_keys(peer: &Groupcache<Bytes>, keys: u64) -> Result<Vec<u64>, Box<dyn Error>> {
    let mut indices = Vec::with_capacity(keys as usize);
    // Each of the two peers owns roughly half of the ring.
    for first in (0..keys * 10).step_by(PROBE_CONCURRENCY) {
        let gets = (first..first + PROBE_CONCURRENCY as u64).map(|index| {
            let peer = peer.clone();
            async move { peer.get(keys::text(&keys::key(index))).await.is_ok().then_some(index) }
        });
        indices.extend(gets.collect::<JoinSet<_>>().join_all().await.into_iter().flatten());
        if indices.len() >= keys as usize {
            return Ok(indices);
        }
    }
    Err("the other peer owns hardly anything".into())
}
