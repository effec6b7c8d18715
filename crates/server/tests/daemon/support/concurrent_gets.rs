//! Sends many concurrent gets, each on its own connection.

use std::sync::Arc;

use larder_testkit::http::client::{Connection, GROUP, HttpResponse, RequestError, get, get_key};
use tokio::{
    sync::{Barrier, Semaphore},
    task::JoinSet,
};

use crate::cluster::Cluster;

/// The limit on concurrent connection attempts. Smaller than a listener's backlog.
const CONNECTING_MAX: usize = 128;

/// The outcome of one caller's get.
pub(crate) struct CallerResult {
    pub(crate) key: String,
    pub(crate) result: Result<HttpResponse, RequestError>,
}

/// A set of concurrent gets in flight.
pub(crate) struct ConcurrentGets(JoinSet<CallerResult>);

impl ConcurrentGets {
    /// Opens one connection per key, round-robin over `nodes`, then sends all the gets simultaneously.
    pub(crate) async fn start(cluster: &Cluster, nodes: &[usize], keys: impl IntoIterator<Item = String>) -> Self {
        let keys: Vec<String> = keys.into_iter().collect();
        let connecting = Arc::new(Semaphore::new(CONNECTING_MAX));
        let start = Arc::new(Barrier::new(keys.len() + 1));
        let mut tasks = JoinSet::new();
        for (caller, key) in keys.into_iter().enumerate() {
            let address = cluster[nodes[caller % nodes.len()]].client_address;
            let (connecting, start) = (connecting.clone(), start.clone());
            tasks.spawn(async move {
                let permit = connecting.acquire().await;
                let mut connection = Connection::open(address).await.unwrap();
                connection.send(get("/v1/cluster")).await.unwrap();
                drop(permit);
                start.wait().await;
                let result = connection.send(get_key(&key)).await;
                CallerResult { key, result }
            });
        }
        start.wait().await;
        for &node in nodes {
            wait_for_earlier_requests(cluster, node).await;
        }
        Self(tasks)
    }

    /// Waits for every caller's result.
    pub(crate) async fn results(self) -> Vec<CallerResult> {
        self.0.join_all().await
    }

    /// Waits for every response. Panics if a connection failed.
    pub(crate) async fn responses(self) -> Vec<(String, HttpResponse)> {
        self.results().await.into_iter().map(|caller| (caller.key, caller.result.unwrap())).collect()
    }
}

/// Makes a few round trips to a node, after which it has most likely read all earlier requests.
pub(crate) async fn wait_for_earlier_requests(cluster: &Cluster, node: usize) {
    for _ in 0..3 {
        cluster[node].send(get(&format!("/v1/cluster/owner/{GROUP}/x"))).await;
    }
}
