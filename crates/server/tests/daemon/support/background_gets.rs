//! Background gets that run while a test injects faults.

use std::{net::SocketAddr, time::Duration};

use larder_testkit::http::client::{Connection, get_key, origin_value};
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{Instant, sleep},
};

use crate::process::Daemon;

/// The delay between keys. A busy machine can keep up with this rate, and any 100 ms disruption still affects some
/// gets.
const GET_INTERVAL: Duration = Duration::from_millis(10);

/// A client that repeatedly gets one cached key and one new key from each node.
pub(crate) struct BackgroundGets {
    stop: oneshot::Sender<()>,
    task: JoinHandle<GetReport>,
}

/// The results of the background gets.
#[derive(Debug, Default)]
pub(crate) struct GetReport {
    /// All requested keys, including those cached beforehand.
    pub(crate) keys: Vec<String>,
    /// Descriptions of the responses that did not contain the expected value.
    pub(crate) failed: Vec<String>,
    /// The highest latency of any get.
    pub(crate) slowest: Duration,
}

impl BackgroundGets {
    /// Starts sending gets to `nodes`. `known` lists the keys that are already cached.
    pub(crate) fn start(nodes: &[&Daemon], known: impl IntoIterator<Item = String>) -> Self {
        let nodes: Vec<SocketAddr> = nodes.iter().map(|node| node.client_address).collect();
        let known: Vec<String> = known.into_iter().collect();
        let (stop, stopped) = oneshot::channel();
        Self { stop, task: tokio::spawn(run_gets(nodes, known, stopped)) }
    }

    /// Stops the gets and returns their results.
    pub(crate) async fn finish(self) -> GetReport {
        self.stop.send(()).unwrap();
        self.task.await.unwrap()
    }
}

async fn run_gets(nodes: Vec<SocketAddr>, known: Vec<String>, mut stopped: oneshot::Receiver<()>) -> GetReport {
    let mut report = GetReport { keys: known.clone(), ..GetReport::default() };
    let mut connections = Vec::new();
    for node in nodes {
        connections.push(Connection::open(node).await.unwrap());
    }
    for (number, known) in known.iter().cycle().enumerate() {
        if stopped.try_recv().is_ok() {
            break;
        }
        let new = format!("new{number}");
        for (node, connection) in connections.iter_mut().enumerate() {
            for key in [known, &new] {
                let start = Instant::now();
                let response = connection.send(get_key(key)).await.unwrap();
                report.slowest = report.slowest.max(start.elapsed());
                if (response.status, response.text()) != (200, &origin_value(key)) {
                    report.failed.push(format!("{key} at {node}: {} {}", response.status, response.text()));
                }
            }
        }
        report.keys.push(new);
        sleep(GET_INTERVAL).await;
    }
    report
}
