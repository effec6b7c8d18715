//! [`Clients`]: gets keys from random nodes over keep-alive connections, and checks each value. It never retries.

use std::{collections::HashMap, mem, net::SocketAddr, sync::Arc, time::Duration};

use fastrand::Rng;
use larder_testkit::http::client::{Connection, RequestError, get};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, task::JoinSet, time::timeout};

use crate::{clock::wait_until, origin::Pages, process::BenchResult};

/// Further gets wait, so that a stall does not exhaust the file descriptors.
const IN_FLIGHT_MAX: usize = 256;

/// Fills a cache quickly, with few enough connections for one nginx worker.
const BATCH_LEN: usize = 64;

/// Longer than a node's default request timeout of ten seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// With the seed of the synthetic traces, each key would always go to the same node.
const SEED: u64 = 0x5eed;

pub(crate) struct Clients {
    /// Each get in flight holds the list from which it chose its node.
    nodes: Mutex<Arc<Vec<SocketAddr>>>,
    idle: Mutex<HashMap<SocketAddr, Vec<Connection>>>,
    in_flight: Semaphore,
    random: Mutex<Rng>,
    path: fn(&str) -> String,
    pages: Pages,
}

impl Clients {
    pub(crate) fn new(nodes: Vec<SocketAddr>, path: fn(&str) -> String, pages: Pages) -> Arc<Self> {
        Arc::new(Self {
            nodes: Mutex::new(Arc::new(nodes)),
            idle: Mutex::default(),
            in_flight: Semaphore::new(IN_FLIGHT_MAX),
            random: Mutex::new(Rng::with_seed(SEED)),
            path,
            pages,
        })
    }

    pub(crate) async fn get(self: Arc<Self>, key: String) -> Result<(), String> {
        let result = timeout(RESPONSE_TIMEOUT, self.try_get(&key)).await.unwrap_or_else(|late| Err(late.into()));
        result.map_err(|error| format!("the get of {key} failed: {error}"))
    }

    /// Gets each key once, a batch at a time.
    pub(crate) async fn get_all(self: Arc<Self>, keys: &[String]) -> Result<(), String> {
        for keys in keys.chunks(BATCH_LEN) {
            let gets: JoinSet<_> = keys.iter().map(|key| Arc::clone(&self).get(key.clone())).collect();
            gets.join_all().await.into_iter().collect::<Result<(), String>>()?;
        }
        Ok(())
    }

    /// Replaces the list of nodes, and blocks until the gets in flight have ended.
    pub(crate) fn switch_to(&self, nodes: &[SocketAddr]) -> BenchResult<()> {
        let previous = mem::replace(&mut *self.nodes.lock(), Arc::new(nodes.to_vec()));
        wait_until("the gets in flight", || Arc::strong_count(&previous) == 1)?;
        self.idle.lock().retain(|node, _| nodes.contains(node));
        Ok(())
    }

    async fn try_get(&self, key: &str) -> Result<(), RequestError> {
        let _permit = self.in_flight.acquire().await?;
        let nodes = self.nodes.lock().clone();
        let node = nodes[self.random.lock().usize(..nodes.len())];
        let idle = self.idle.lock().entry(node).or_default().pop();
        let mut connection = match idle {
            Some(connection) if !connection.is_closed() => connection,
            _ => Connection::open(node).await?,
        };
        let response = connection.send(get(&(self.path)(key))).await?;
        if response.status != 200 || response.body != self.pages.body(key) {
            return Err(format!(
                "unexpected response {} {:.200}",
                response.status,
                String::from_utf8_lossy(&response.body)
            )
            .into());
        }
        self.idle.lock().entry(node).or_default().push(connection);
        Ok(())
    }
}
