//! Sends many concurrent gets, each on its own connection.

use std::{sync::Arc, time::Duration};

use larder_testkit::http::client::{Connection, GROUP, HttpResponse, RequestError, get, get_key, origin_value, within};
use tokio::{
    sync::{Barrier, Semaphore},
    task::JoinSet,
};

use crate::cluster::Cluster;

/// The limit on concurrent connection attempts. Smaller than a listener's backlog.
const CONNECTING_MAX: usize = 128;

/// A set of concurrent gets in flight.
pub(crate) struct ConcurrentGets(JoinSet<(String, Result<HttpResponse, RequestError>)>);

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
                (key, result)
            });
        }
        start.wait().await;
        for &node in nodes {
            wait_for_earlier_requests(cluster, node).await;
        }
        Self(tasks)
    }

    /// Waits for every response. Panics if a connection failed.
    pub(crate) async fn responses(self) -> Vec<(String, HttpResponse)> {
        self.0.join_all().await.into_iter().map(|(key, result)| (key, result.unwrap())).collect()
    }

    /// Asserts that every caller gets the origin's value for its key within `time`.
    pub(crate) async fn assert_all_succeed(self, time: Duration) {
        for (key, response) in within(time, "the crowd", self.responses()).await {
            assert_eq!((response.status, response.text()), (200, origin_value(&key).as_str()));
        }
    }
}

/// Makes a few round trips to a node, after which it has most likely read all earlier requests.
pub(crate) async fn wait_for_earlier_requests(cluster: &Cluster, node: usize) {
    for _ in 0..3 {
        cluster[node].send(get(&format!("/v1/cluster/owner/{GROUP}/x"))).await;
    }
}
