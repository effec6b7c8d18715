//! A process is stopped until gossip has removed it, and resumes with requests waiting in its sockets.

use std::{collections::HashSet, time::Duration};

use futures_util::future::join_all;
use larder_testkit::{
    daemon::Daemon,
    http::{
        client::{Connection, get, get_key, put_key, within},
        moves::{moved_keys, owners},
    },
};
use rustix::process::Signal;
use tokio::time::{Instant, sleep_until};

use crate::gossip::{NAMES, start_three_nodes, wait_for_members};

/// How long a node is paused: several times the failure detector's timeout.
const PAUSE: Duration = Duration::from_secs(10);

/// The request timeout, plus slack for a busy machine.
const DEADLINE: Duration = Duration::from_secs(12);

/// The number of keys that the test checks.
const KEYS_LEN: usize = 12;

/// Returns `KEYS_LEN` keys whose owner differs between the two member lists.
fn moving_keys(before: &[&str], after: &[&str]) -> Vec<String> {
    let keys: Vec<String> = (0..KEYS_LEN * 20).map(|number| format!("key{number}")).collect();
    let moved: HashSet<String> = moved_keys(&keys, &owners(&keys, before), &owners(&keys, after));
    let moving: Vec<String> = keys.into_iter().filter(|key| moved.contains(key)).take(KEYS_LEN).collect();
    assert_eq!(moving.len(), KEYS_LEN);
    moving
}

/// Opens `len` connections and makes sure that the node has accepted each.
async fn connect(node: &Daemon, len: usize) -> Vec<Connection> {
    let open = async |_| {
        let mut connection = Connection::open(node.client_address).await.unwrap();
        connection.send(get("/v1/cluster")).await.unwrap();
        connection
    };
    join_all((0..len).map(open)).await
}

#[tokio::test]
#[ignore = "needs an idle machine, minutes"]
async fn resumed_node_does_not_serve_from_its_stale_view() {
    let [a, b, paused] = &start_three_nodes("[groups.g]").await;
    let keys = moving_keys(&NAMES, &["a", "b"]);
    let put = async |node: &Daemon, value: &'static str| {
        for key in &keys {
            assert_eq!(node.send(put_key(key, value)).await.status, 204, "{value}");
        }
    };
    put(a, "old").await;
    let connections = connect(paused, keys.len()).await;
    paused.signal(Signal::STOP);
    let start = Instant::now();
    wait_for_members(&[a, b], &["a", "b"]).await;
    put(a, "new").await;
    // These requests queue in the paused node's sockets, so it reads them as soon as it resumes.
    let (read, written) = keys.split_at(keys.len() / 2);
    let requests = read.iter().map(get_key).chain(written.iter().map(|key| put_key(key, "late")));
    let waiting = requests.zip(connections).map(async |(request, mut connection)| connection.send(request).await);
    let waiting = join_all(waiting);
    let resume = async {
        sleep_until(start + PAUSE).await;
        paused.signal(Signal::CONT);
    };
    let (responses, ()) = within(PAUSE + DEADLINE, "its answers", async { tokio::join!(waiting, resume) }).await;
    let mut expected = Vec::new();
    for (response, key) in responses.into_iter().zip(&keys) {
        let response = response.unwrap();
        let is_late = written.contains(key) && response.status == 204;
        assert!(response.status == 503 || is_late || response.text() == "new", "{key}: {response:?}");
        expected.push((key, if is_late { "late" } else { "new" }));
    }
    wait_for_members(&[a, b, paused], &NAMES).await;
    for node in [a, b, paused] {
        for (key, value) in &expected {
            assert_eq!(node.send(get_key(key)).await.text(), *value, "{key} at {}", node.client_address);
        }
    }
}
