//! The `groupcache` crate, by Petroniuss: a gRPC call for each key that another peer owns.
//!
//! A node can't be told to own nothing, so the asker takes the keys that the ring gives to the other. What a node
//! keeps of the others' values is turned off, as every get would otherwise be a hit in process one time in ten.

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

/// Where the asker would be reached.
const UNUSED_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 9);

/// Keys whose owner is looked for together, to be done sooner.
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

/// What an asker loads from: asked for its own keys, it fails.
struct FailingLoader;

#[tonic::async_trait]
impl ValueLoader for FailingLoader {
    type Value = Bytes;

    async fn load(&self, _: &str) -> Result<Bytes, LoadError> {
        Err("the asking node is to load nothing".into())
    }
}

pub(crate) async fn serve(Dataset { value_len, .. }: Dataset) -> ExitResult {
    // It owns every key it is asked for, wherever it is: its ring has no other peer.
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

/// What the crate counts at the asker: it tells its counters to whatever the program has for metrics, and to nobody else.
#[derive(Clone, Default)]
struct CounterRecorder {
    gets: Arc<AtomicU64>,
    requests: Arc<AtomicU64>,
}

impl CounterRecorder {
    /// Nothing is kept, so that a get without a request of its own has shared another's.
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

/// As many keys as there are, all owned by the other peer. Asks for each, so that the other has them loaded.
async fn find_remote_keys(peer: &Groupcache<Bytes>, keys: u64) -> Result<Vec<u64>, Box<dyn Error>> {
    let mut indices = Vec::with_capacity(keys as usize);
    // The ring gives each of two peers half, give or take.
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
