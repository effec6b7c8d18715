//! Daemons that share a hash ring with golang/groupcache nodes.

use std::collections::HashSet;

use larder_testkit::{
    daemon::Daemon,
    http::{
        client::{GROUP, get, get_key, key_path, origin_value},
        origin::Origin,
    },
    servers::go::GoNode,
};

use crate::cluster::{Cluster, TransportKind, name};

/// Starts the Go nodes `go0` and `go1`, and the daemons `a` and so on, with one origin.
async fn start(daemons: usize) -> (Origin, Vec<GoNode>, Cluster) {
    let origin = Origin::start().await;
    let mut go = Vec::from_iter((0..2).map(|_| GoNode::start(&origin.url())));
    let settings = format!("ring = 'groupcache'\n{}opaque_keys = true", origin.group(""));
    let mut cluster = Cluster::configure_static(TransportKind::Http, &vec![""; daemons], "", &settings, None);
    let go_members = go.iter().enumerate().map(|(index, node)| (format!("go{index}"), node.url.clone()));
    let own_members = (0..daemons).map(|index| (name(index).to_string(), format!("http://{}", cluster.address(index))));
    let members = Vec::from_iter(go_members.chain(own_members));
    for node in &mut go {
        node.join(&Vec::from_iter(members.iter().map(|(_, url)| url.as_str())));
    }
    let listed = Vec::from_iter(members.iter().map(|(name, url)| format!("{name}={url}")));
    for config in &mut cluster.configs {
        *config = config.replace("members = []", &format!("members = {listed:?}"));
    }
    (origin, go, cluster.launch(&[]).await)
}

/// Returns the name of the key's owner according to a daemon.
async fn owner(daemon: &Daemon, key: &str) -> String {
    let path = key_path(key).replace(&format!("/v1/groups/{GROUP}/keys"), &format!("/v1/cluster/owner/{GROUP}"));
    daemon.send(get(&path)).await.json()["owner"].as_str().unwrap().to_owned()
}

async fn key_owned_by(daemon: &Daemon, prefix: &str, name: &str) -> String {
    for number in 0..1_000 {
        let key = format!("{prefix}:{number}");
        if owner(daemon, &key).await == name {
            return key;
        }
    }
    panic!("{name} owns no key");
}

/// Asserts that each of these nodes returns the right value.
async fn check(go: &[GoNode], daemons: &[Daemon], key: &str) {
    for node in go {
        assert_eq!(node.get(key).await.unwrap(), origin_value(key), "{key:?} at Go's {}", node.url);
    }
    for daemon in daemons {
        let response = daemon.send(get_key(key)).await;
        assert_eq!((response.status, response.text()), (200, origin_value(key).as_str()), "{key:?}");
    }
}

#[tokio::test]
#[ignore = "needs go"]
async fn go_nodes_and_daemons_agree_on_owners_and_values() {
    for daemons in [1, 2] {
        let (origin, go, cluster) = start(daemons).await;
        let url_of = |name: &str| match name {
            "go0" => go[0].url.clone(),
            "go1" => go[1].url.clone(),
            "a" => format!("http://{}", cluster.address(0)),
            _ => format!("http://{}", cluster.address(1)),
        };
        let unusual_keys = ["+", "%2F", "a/b", "//", "..", "/../x", "größe", "?a=b&c#d", "\n", "a%20b"];
        let mut owners = HashSet::new();
        for key in (0..300).map(|number| format!("user:{number}")).chain(unusual_keys.map(str::to_owned)) {
            let name = owner(&cluster[0], &key).await;
            assert_eq!(owner(&cluster[daemons - 1], &key).await, name, "{key:?}");
            for node in &go {
                assert_eq!(node.owner(&key).await, url_of(&name), "{key:?} at Go's {}", node.url);
            }
            // A daemon does not send a key with a parent segment to an HTTP origin.
            let asked_daemons = if key.contains("..") { &[] } else { &cluster[..] };
            check(&go, asked_daemons, &key).await;
            assert!(origin.loads(&key) == 1 || key.contains(".."), "{key:?}");
            owners.insert(name);
        }
        assert_eq!(owners.len(), 2 + daemons, "each owns some: {owners:?}");
    }
}

#[tokio::test]
#[ignore = "needs go"]
async fn mixed_cluster_survives_the_loss_of_any_node() {
    for (daemons, victim) in [(1, 0), (1, 2), (2, 1), (2, 3)] {
        let (_origin, mut go, mut cluster) = start(daemons).await;
        for number in 0..20 {
            check(&go, &cluster, &format!("before:{number}")).await;
        }
        if victim < 2 {
            drop(go.remove(victim));
        } else {
            cluster.nodes.remove(victim - 2).kill();
        }
        for number in 0..60 {
            check(&go, &cluster, &format!("after:{number}")).await;
            check(&go, &cluster, &format!("before:{}", number % 20)).await;
        }
    }
}

#[tokio::test]
#[ignore = "needs go"]
async fn missing_keys_and_origin_errors_propagate_where_the_protocol_allows() {
    let (origin, go, cluster) = start(2).await;
    // Larder nodes report "not found" as a result. Go nodes can only report an error, so the requester loads the key too.
    for (owner, loads) in [("b", 1), ("go0", 2)] {
        let missing = key_owned_by(&cluster[0], "missing", owner).await;
        assert_eq!(cluster[0].send(get_key(&missing)).await.status, 404);
        assert_eq!(origin.loads(&missing), loads, "{owner}");
        assert_eq!(go[0].get(&missing).await, None);

        let broken = key_owned_by(&cluster[0], "broken", owner).await;
        let failed = cluster[0].send(get_key(&broken)).await;
        assert!(failed.problem().1 == "origin-failed" && failed.text().contains("500"), "{failed:?}");
        assert_eq!(origin.loads(&broken), loads, "{owner}");
    }
    let broken = key_owned_by(&cluster[0], "broken:too", "a").await;
    assert_eq!(go[0].get(&broken).await, None);
}

/// The golang/groupcache client uses query escaping for keys, which no server reverses, not even its own.
#[tokio::test]
#[ignore = "needs go"]
async fn go_node_sends_a_space_in_a_key_as_a_plus() {
    let (_origin, go, cluster) = start(1).await;
    for owner in ["a", "go1"] {
        let key = key_owned_by(&cluster[0], "a b", owner).await;
        assert_eq!(go[0].get(&key).await.unwrap(), origin_value(key.replace(' ', "+")), "from {owner}");
        check(&[], &cluster, &key).await;
    }
}

#[tokio::test]
#[ignore = "needs go"]
async fn owner_command_works_on_the_groupcache_ring() {
    let (_origin, _go, cluster) = start(1).await;
    let output = crate::commands::real_nodes::run(&cluster[0], &["owner", GROUP, "user:1"]).await;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let expected = format!("owner     {}", owner(&cluster[0], "user:1").await);
    assert!(output.status.success() && stdout.starts_with(&expected), "{output:?}");
}
