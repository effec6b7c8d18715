//! View changes that race with in-flight loads or happen while a node is paused.

use std::{collections::HashSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use larder_testkit::http::{
    client::{self, Connection, get, get_key, origin_value, put_key, within},
    moves::{moved_keys, owners},
    origin::Origin,
};
use rustix::process::Signal;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use super::fleet::Fleet;
use crate::process::Daemon;

/// How long a node is paused: several times the failure detector's timeout.
const PAUSE: Duration = Duration::from_secs(10);

/// The minimum duration of the loads that span the view change.
const LOAD_TIME: Duration = Duration::from_secs(2);

/// The request timeout, plus slack for a busy machine.
const DEADLINE: Duration = Duration::from_secs(12);

/// The number of keys that each test checks.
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
#[ignore = "needs an idle machine"]
async fn load_finishing_after_ownership_moved_is_returned_but_not_cached() {
    let origin = Arc::new(Origin::start().await);
    // With hot copies disabled, a node only caches keys that it owns.
    let mut fleet = Fleet::start(&["a", "b", "c"], &origin.group("hot_lease = \"0s\"")).await;
    let keys = moving_keys(&["a", "b", "c"], &["a", "b", "c", "d"]);
    origin.hold();
    let start = Instant::now();
    let mut callers = JoinSet::new();
    let mut spawn_gets = |node: &Daemon| {
        for key in &keys {
            let (address, key) = (node.client_address, key.clone());
            callers.spawn(async move { (client::send_request(address, get_key(&key)).await.unwrap(), key) });
        }
    };
    fleet.iter().for_each(&mut spawn_gets);
    origin.wait_for_requests(keys.len()).await;
    let joined = fleet.add("d").await;
    spawn_gets(joined);
    origin.wait_for_requests(2 * keys.len()).await;
    sleep_until(start + LOAD_TIME).await;
    origin.release();
    for (response, key) in within(DEADLINE, "the callers", callers.join_all()).await {
        assert_eq!((response.status, response.text()), (200, origin_value(&key).as_str()), "{key}");
    }
    // Each key is loaded by the previous owner and by the new one. The new owner may reload a key that it loaded before
    // its claim completed.
    assert!(origin.request_count() <= 3 * keys.len(), "{} loads", origin.request_count());
    for node in fleet.iter() {
        for key in &keys {
            assert_eq!(node.send(get_key(key)).await.text(), origin_value(key), "{key}");
        }
    }
    for (name, items) in [("a", 0), ("b", 0), ("c", 0), ("d", keys.len() as u64)] {
        assert_eq!(fleet.get(name).metric("larder_cache_items").await, items, "at {name}");
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn resumed_node_does_not_serve_from_its_stale_view() {
    let mut fleet = Fleet::start(&["a", "b", "c"], "[groups.g]").await;
    let keys = moving_keys(&["a", "b", "c"], &["a", "b"]);
    let put = async |node: &Daemon, value: &'static str| {
        for key in &keys {
            assert_eq!(node.send(put_key(key, value)).await.status, 204, "{value}");
        }
    };
    put(fleet.get("a"), "old").await;
    let connections = connect(fleet.get("c"), keys.len()).await;
    let paused = fleet.remove("c");
    paused.signal(Signal::STOP);
    let start = Instant::now();
    fleet.wait_for_view().await;
    put(fleet.get("a"), "new").await;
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
    fleet.insert("c", paused);
    fleet.wait_for_view().await;
    for node in fleet.iter() {
        for (key, value) in &expected {
            assert_eq!(node.send(get_key(key)).await.text(), *value, "{key} at {}", node.client_address);
        }
    }
}
