//! Gets that go on while something happens.

use std::{net::SocketAddr, time::Duration};

use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{Instant, sleep},
};

use crate::{
    client::{Connection, get_key, origin_value},
    process::Daemon,
};

/// How long it rests between two keys: it is small enough that a busy machine keeps up, and large enough that whatever
/// takes a tenth of a second meets some of it.
const GET_INTERVAL: Duration = Duration::from_millis(10);

/// A client that asks some nodes for a key that each of them knows, and for one that nobody has asked for, again and again.
pub(crate) struct BackgroundGets {
    stop: oneshot::Sender<()>,
    task: JoinHandle<GetReport>,
}

/// What the client saw.
#[derive(Debug, Default)]
pub(crate) struct GetReport {
    /// Keys that were asked for, the known ones too, each at every node.
    pub(crate) keys: Vec<String>,
    /// What else came than the key's value.
    pub(crate) failed: Vec<String>,
    /// The longest that a get took.
    pub(crate) slowest: Duration,
}

impl BackgroundGets {
    /// At these nodes; `known` are keys that they have been asked for.
    pub(crate) fn start(nodes: &[&Daemon], known: impl IntoIterator<Item = String>) -> Self {
        let nodes: Vec<SocketAddr> = nodes.iter().map(|node| node.client_address).collect();
        let known: Vec<String> = known.into_iter().collect();
        let (stop, stopped) = oneshot::channel();
        Self { stop, task: tokio::spawn(run_gets(nodes, known, stopped)) }
    }

    /// Ends it.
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
