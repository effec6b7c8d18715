//! A light mix of gets, puts and locks that runs in the background.
//!
//! The mix is by count and not by time, so its ratios hold however slow the machine is.

use std::{net::SocketAddr, time::Duration};

use http::Method;
use larder_testkit::http::client::{Connection, get, put_key, request};
use tokio::{sync::watch, task::JoinSet, time::sleep};

use crate::locks::services::{acquire_request, parse_grant, release_request};

/// The pause between two steps of a client. It keeps a debug build of a node to a few percent of a core.
const STEP_INTERVAL: Duration = Duration::from_millis(500);

/// The faults that come from the clients' choice of keys.
#[derive(Clone, Copy, Default)]
pub(super) struct KeyFaults {
    /// Every get in `pages` is for a new key.
    pub(super) scan_pages: bool,
    /// The origin fails for half of the gets in `users`.
    pub(super) broken_users: bool,
    /// Every get in `reports` is for a new key, and has little time.
    pub(super) scan_reports: bool,
}

pub(super) struct Workload {
    /// `None` stops the clients.
    faults: watch::Sender<Option<KeyFaults>>,
    /// Each client returns the number of gets that it sent.
    clients: JoinSet<u64>,
}

impl Workload {
    /// Starts clients for each node. `prefix` keeps their new keys apart from those of an earlier workload.
    pub(super) fn start(nodes: &[SocketAddr], prefix: &str) -> Self {
        let (faults, mut clients) = (watch::Sender::new(Some(KeyFaults::default())), JoinSet::new());
        for (index, node) in nodes.iter().enumerate() {
            let prefix = format!("{prefix}{index}");
            clients.spawn(read(*node, prefix.clone(), faults.subscribe()));
            clients.spawn(read_reports(*node, prefix.clone(), faults.subscribe()));
            clients.spawn(write_and_lock(*node, prefix, faults.subscribe()));
        }
        Self { faults, clients }
    }

    pub(super) fn set_faults(&self, faults: KeyFaults) {
        self.faults.send_replace(Some(faults));
    }

    /// Waits for the responses to all requests, and returns the number of gets.
    pub(super) async fn stop(self) -> u64 {
        self.faults.send_replace(None);
        self.clients.join_all().await.into_iter().sum()
    }
}

/// Sends requests through a proxy that its upstream fails, until the future is dropped.
pub(super) async fn fail_upstream(proxy: SocketAddr) -> ! {
    let mut connection = Connection::open(proxy).await.unwrap();
    loop {
        let response = connection.send(request(Method::POST, "/broken", &[], "")).await.unwrap();
        assert_eq!(response.status, 500, "{response:?}");
        sleep(STEP_INTERVAL).await;
    }
}

/// Waits for the next step. Returns `None` once the workload has stopped.
async fn next_step(faults: &watch::Receiver<Option<KeyFaults>>) -> Option<KeyFaults> {
    sleep(STEP_INTERVAL).await;
    *faults.borrow()
}

async fn read(node: SocketAddr, prefix: String, faults: watch::Receiver<Option<KeyFaults>>) -> u64 {
    let (mut connection, mut steps) = (Connection::open(node).await.unwrap(), 0);
    while let Some(faults) = next_step(&faults).await {
        steps += 1;
        let new = format!("{prefix}-{steps}");
        let usual = if steps % 10 == 0 { new.clone() } else { "popular".into() };
        let page = if faults.scan_pages { &new } else { &usual };
        let user = if faults.broken_users && steps % 2 == 1 { &format!("broken{new}") } else { &usual };
        for path in [format!("/v1/groups/pages/keys/{page}"), format!("/v1/groups/users/keys/{user}")] {
            let response = connection.send(get(&path)).await.unwrap();
            // Some gets are meant to fail, but none because the test asks for something wrong.
            assert!(response.status == 200 || response.status >= 500, "{path}: {response:?}");
        }
    }
    2 * steps
}

async fn read_reports(node: SocketAddr, prefix: String, faults: watch::Receiver<Option<KeyFaults>>) -> u64 {
    let (mut connection, mut steps) = (Connection::open(node).await.unwrap(), 0);
    while let Some(faults) = next_step(&faults).await {
        steps += 1;
        let (key, timeout) =
            if faults.scan_reports { (format!("{prefix}-{steps}"), "200") } else { ("0".into(), "10000") };
        let get =
            request(Method::GET, &format!("/v1/groups/reports/keys/{key}"), &[("larder-timeout-ms", timeout)], "");
        let response = connection.send(get).await.unwrap();
        assert!(response.status == 200 || response.status >= 500, "{response:?}");
    }
    steps
}

async fn write_and_lock(node: SocketAddr, prefix: String, faults: watch::Receiver<Option<KeyFaults>>) -> u64 {
    let (mut connection, mut steps) = (Connection::open(node).await.unwrap(), 0_u64);
    while next_step(&faults).await.is_some() {
        steps += 1;
        let key = format!("{prefix}-{}", steps / 4 % 20);
        let response = match steps % 4 {
            0 => connection.send(put_key(&key, steps.to_string())).await.unwrap(),
            2 => connection.send(acquire_request(&key, Duration::from_secs(1), Duration::ZERO)).await.unwrap(),
            _ => continue,
        };
        assert!(matches!(response.status, 200 | 204 | 409 | 423 | 500..), "{response:?}");
        if response.status == 200 {
            let response = connection.send(release_request(&key, &parse_grant(&response).0)).await.unwrap();
            assert!(matches!(response.status, 204 | 409 | 500..), "{response:?}");
        }
    }
    0
}
