//! Tests of clusters that programs form with the builder's calls, over real sockets on loopback.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod behind;
mod causes;
mod closed;
mod ending;
mod examples;
mod executors;
mod followed;
mod forming;
mod joining;
mod late_groups;
mod mistakes;
mod mounting;
mod processes;
mod programs_0_2_0;
mod releases;
mod stopping;
mod typed;
mod warm_restart;
mod web;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use larder::{
    Node, NodeBuilder,
    untyped::{Group, Key, loader_fn},
};
use larder_testkit::loopback::own_address;
use tokio::{
    net::TcpListener,
    time::{sleep, timeout},
};

/// Far longer than anything here takes on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

const ANY_PORT: &str = "127.0.0.1:0";

/// Enough keys that each node owns some.
const KEYS: usize = 24;

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("k{number}"))
}

async fn bind() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind(ANY_PORT).await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Returns a builder for a node that listens and gossips on its own IP, so that no other test can take a port that it
/// frees.
fn gossiping(name: &str, seed: Option<&Node>) -> NodeBuilder {
    let address = own_address();
    Node::builder().name(name).listen(address).gossip(address, seed.and_then(Node::gossip_address)).min_members(1)
}

/// Starts two nodes with a static member list.
async fn listed_pair() -> [Node; 2] {
    let ((a, at_a), (b, at_b)) = (bind().await, bind().await);
    let members = [format!("a={at_a}"), format!("b={at_b}")];
    let start = |name: &str, listener| Node::builder().name(name).listen_on(listener).members(&members).first_start();
    tokio::try_join!(start("a", a).start(), start("b", b).start()).unwrap().into()
}

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    timeout(TEST_TIMEOUT, future).await.expect("the test timed out")
}

async fn wait_until(condition: impl Fn() -> bool) {
    in_time(async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// Waits until each of `nodes` lists exactly these nodes, all serving, and has its slots.
async fn wait_until_formed(nodes: &[&Node]) {
    for node in nodes {
        // A node without a group serves only after this call.
        in_time(node.ready()).await.unwrap();
    }
    for node in nodes {
        let owners = || node.view().members().iter().filter(|member| member.takes_keys()).count();
        wait_until(|| owners() == nodes.len() && node.view().members().len() == nodes.len()).await;
    }
    for node in nodes {
        in_time(node.ready()).await.unwrap();
    }
}

/// An origin whose values are their keys.
#[derive(Clone, Default)]
struct CountingOrigin(Arc<AtomicUsize>);

impl CountingOrigin {
    fn open(&self, node: &Node) -> Group {
        let loads = self.0.clone();
        let loader = loader_fn(move |key: Key| {
            loads.fetch_add(1, Ordering::Relaxed);
            async move {
                // A load must take a while, or a second owner would find its value by handoff.
                sleep(Duration::from_millis(300)).await;
                Ok::<_, !>(Some(key.to_bytes()))
            }
        });
        node.group("loaded", loader).open().unwrap()
    }

    fn loads(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// Gets all keys concurrently, and checks that each value is its key.
async fn get_all(group: &Group) {
    let get = async |key: String| assert_eq!(group.get(&key).await.unwrap().as_deref(), Some(key.as_bytes()));
    join_all(keys().map(get)).await;
}

/// Puts each key as its own value.
async fn put_all(group: &Group) {
    join_all(keys().map(async |key| group.put(&key, key.clone()).await.unwrap())).await;
}

/// Checks that two nodes share their loads, and that `a` has the plain values of `b` after `b` has shut down.
async fn assert_one_load_and_handover(a: &Node, b: &Node) {
    let origin = CountingOrigin::default();
    let (loaded_a, loaded_b) = (origin.open(a), origin.open(b));
    let (plain_a, plain_b) = (a.plain_group("plain").open().unwrap(), b.plain_group("plain").open().unwrap());
    wait_until_formed(&[a, b]).await;
    tokio::join!(get_all(&loaded_a), get_all(&loaded_b), put_all(&plain_a));
    assert_eq!(origin.loads(), KEYS);
    assert!(plain_b.core().store_stats().items() > 0, "b should own some keys");

    in_time(b.shutdown()).await;
    wait_until_formed(&[a]).await;
    tokio::join!(get_all(&plain_a), get_all(&loaded_a));
    assert_eq!(origin.loads(), KEYS, "the loaded values should have been handed over");
}
