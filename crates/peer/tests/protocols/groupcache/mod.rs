//! Tests of mixed clusters of golang/groupcache and Larder nodes that share one ring.

mod larder;

use larder::{LarderNode, Origin, value};
use larder_testkit::servers::go::GoNode;

/// Two Go nodes, one or more Larder nodes, and their shared origin.
struct Cluster {
    origin: Origin,
    go: Vec<GoNode>,
    larder: Vec<LarderNode>,
}

impl Cluster {
    async fn start(larder_count: usize) -> Self {
        let origin = Origin::start().await;
        let mut go: Vec<GoNode> = (0..2).map(|_| GoNode::start(&origin.url)).collect();
        let mut bound = Vec::new();
        for _ in 0..larder_count {
            bound.push(LarderNode::bind().await);
        }
        let urls: Vec<String> =
            go.iter().map(|node| &node.url).chain(bound.iter().map(|(url, _)| url)).cloned().collect();
        let urls: Vec<&str> = urls.iter().map(String::as_str).collect();
        for node in &mut go {
            node.join(&urls);
        }
        let start = |(url, listener): (String, _)| LarderNode::start(&url, listener, &origin.url, &urls);
        let larder = bound.into_iter().map(start).collect();
        Self { origin, go, larder }
    }

    /// Asserts that every node returns the correct value for `key`.
    async fn check(&self, key: &str) {
        for node in &self.go {
            assert_eq!(node.get(key).await, Some(value(key)), "{key:?} at Go's {}", node.url);
        }
        for node in &self.larder {
            let got = node.get(key).await;
            assert!(
                matches!(&got, Ok(Some(got)) if got[..] == value(key)),
                "{key:?} at Larder's {}: {got:?}",
                node.url
            );
        }
    }

    /// Returns a key that starts with `name` and is owned by the node at `url`.
    fn key_owned_by(&self, name: &str, url: &str) -> String {
        let mut keys = (0..).map(|number| format!("{name}:{number}"));
        keys.find(|key| self.larder[0].owner(key) == url).unwrap()
    }
}

#[tokio::test]
#[ignore = "needs go"]
async fn all_nodes_agree_on_owners_and_values() {
    for larder_count in [1, 2] {
        let cluster = Cluster::start(larder_count).await;
        let unusual_keys =
            ["+", "%2F", "a/b", "//", "..", "/../x", "größe", "?a=b&c#d", "\n", "a%20b"].map(str::to_owned);
        let mut owned = std::collections::HashMap::<String, usize>::new();
        for key in (0..300).map(|number| format!("user:{number}")).chain(unusual_keys) {
            let owner = cluster.larder[0].owner(&key);
            for node in &cluster.larder {
                assert_eq!(node.owner(&key), owner, "{key:?} at Larder's {}", node.url);
            }
            for node in &cluster.go {
                assert_eq!(node.owner(&key).await, owner, "{key:?} at Go's {}", node.url);
            }
            cluster.check(&key).await;
            assert_eq!(cluster.origin.loads(&key), 1, "{key:?}");
            *owned.entry(owner).or_default() += 1;
        }
        assert_eq!(owned.len(), 2 + larder_count, "each owns some: {owned:?}");
    }
}

#[tokio::test]
#[ignore = "needs go"]
async fn cluster_keeps_serving_after_any_node_dies() {
    for (larder_count, victim) in [(1, 0), (1, 2), (2, 1), (2, 3)] {
        let mut cluster = Cluster::start(larder_count).await;
        for number in 0..20 {
            cluster.check(&format!("before:{number}")).await;
        }
        if victim < 2 {
            drop(cluster.go.remove(victim));
        } else {
            drop(cluster.larder.remove(victim - 2));
        }
        for number in 0..60 {
            cluster.check(&format!("after:{number}")).await;
            cluster.check(&format!("before:{}", number % 20)).await;
        }
    }
}

#[tokio::test]
#[ignore = "needs go"]
async fn missing_keys_and_origin_errors_propagate_where_the_protocol_allows() {
    let cluster = Cluster::start(2).await;
    let (local, remote) = (&cluster.larder[0], &cluster.larder[1]);
    // Larder nodes report "not found" as a result. Go nodes can only report an error.
    let missing = cluster.key_owned_by("missing", &remote.url);
    assert_eq!(local.get(&missing).await.unwrap(), None);
    assert_eq!(cluster.go[0].get(&missing).await, None);
    // If a Go owner fails to load a key, the requester loads it itself.
    let missing = cluster.key_owned_by("missing", &cluster.go[0].url);
    assert_eq!(local.get(&missing).await.unwrap(), None);
    assert_eq!(cluster.origin.loads(&missing), 2);

    for (owner, loads) in [(&remote.url, 1), (&cluster.go[0].url, 2)] {
        let broken = cluster.key_owned_by("broken", owner);
        let error = local.get(&broken).await.unwrap_err();
        assert!(error.is_origin() && error.message().contains("the origin answered 500"), "{error}");
        assert_eq!(cluster.origin.loads(&broken), loads, "a Larder node's error is the answer");
    }
    let broken = cluster.key_owned_by("broken:too", &local.url);
    assert_eq!(cluster.go[0].get(&broken).await, None);
}

/// The golang/groupcache client uses query escaping for keys, which no server reverses, not even its own.
#[tokio::test]
#[ignore = "needs go"]
async fn go_node_sends_a_space_in_a_key_as_a_plus() {
    let cluster = Cluster::start(1).await;
    for owner in [&cluster.larder[0].url, &cluster.go[1].url] {
        let key = cluster.key_owned_by("a b", owner);
        let got = cluster.go[0].get(&key).await;
        assert_eq!(got, Some(value(&key.replace(' ', "+"))), "from {owner}");
        assert_eq!(cluster.larder[0].get(&key).await.unwrap().unwrap()[..], value(&key));
    }
}
