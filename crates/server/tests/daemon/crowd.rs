//! Many callers at once, each a client with a connection of its own.

use std::sync::Arc;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    sync::{Barrier, Semaphore},
    task::JoinSet,
};

use crate::{
    client::{Connection, GROUP, HttpResponse, RequestError, get, get_key},
    cluster::Cluster,
};

/// How many connections are made at once: fewer than a listener's queue holds.
const CONNECTING_MAX: usize = 128;

/// How many files this process and the daemons that it starts may have open.
const FILES_MAX: u64 = 8192;

/// What became of one caller.
pub(crate) struct CallerResult {
    pub(crate) key: String,
    pub(crate) result: Result<HttpResponse, RequestError>,
}

/// Callers that have asked and now wait.
pub(crate) struct ConcurrentGets(JoinSet<CallerResult>);

impl ConcurrentGets {
    /// Has a caller ask each node in `nodes`, in turn, for each key of `keys`; all at once, over connections that are
    /// open.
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

    /// What became of each.
    pub(crate) async fn results(self) -> Vec<CallerResult> {
        self.0.join_all().await
    }

    /// Each one's answer.
    pub(crate) async fn responses(self) -> Vec<(String, HttpResponse)> {
        self.results().await.into_iter().map(|caller| (caller.key, caller.result.unwrap())).collect()
    }
}

/// A node that answers a request has most likely read those that were sent before it.
pub(crate) async fn wait_for_earlier_requests(cluster: &Cluster, node: usize) {
    for _ in 0..3 {
        cluster[node].send(get(&format!("/v1/cluster/owner/{GROUP}/x"))).await;
    }
}

/// Allows this process, and those that it starts, the files that a crowd needs.
pub(crate) fn raise_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(FILES_MAX, |maximum| maximum.min(FILES_MAX));
    if current.is_some_and(|current| current < wanted) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }).unwrap();
    }
}
