//! Daemons that share a hash ring with golang/groupcache nodes.

use larder_testkit::{
    daemon::Daemon,
    http::{
        client::{GROUP, get, get_key, origin_value},
        origin::Origin,
    },
    loopback::ReservedPort,
    servers::go::GoNode,
};

/// Two Go nodes and some daemons that share an origin.
struct MixedCluster {
    origin: Origin,
    go: Vec<GoNode>,
    larder: Vec<(String, Daemon)>,
    _ports: Vec<ReservedPort>,
}

impl MixedCluster {
    async fn start(larders: usize) -> Self {
        let origin = Origin::start().await;
        let mut go: Vec<GoNode> = (0..2).map(|_| GoNode::start(&origin.url())).collect();
        let ports: Vec<ReservedPort> = (0..larders).map(|_| ReservedPort::reserve()).collect();
        let url = |port: &ReservedPort| format!("http://{}", port.address());
        let urls: Vec<String> = go.iter().map(|node| node.url.clone()).chain(ports.iter().map(url)).collect();
        let peers: Vec<&str> = urls.iter().map(String::as_str).collect();
        for node in &mut go {
            node.join(&peers);
        }
        let members: Vec<String> =
            urls.iter().enumerate().map(|(number, url)| format!("\"node{number}={url}\"")).collect();
        let mut larder = Vec::new();
        for (index, port) in ports.iter().enumerate() {
            let config = format!(
                "[node]\nname = \"node{}\"\nlisten = \"{}\"\nadmin = \"127.0.0.1:0\"\npeer = \"127.0.0.1:0\"\n\
                 transport = \"http\"\n\
                 [cluster]\ndiscovery = \"static\"\nring = \"groupcache\"\nmembers = [{}]\n{}",
                go.len() + index,
                port.address(),
                members.join(", "),
                origin.group("")
            );
            larder.push((url(port), Daemon::start(&config).await));
        }
        Self { origin, go, larder, _ports: ports }
    }

    fn urls(&self) -> Vec<&str> {
        self.go.iter().map(|node| &*node.url).chain(self.larder.iter().map(|(url, _)| &**url)).collect()
    }

    /// Returns the URL of the key's owner according to each node.
    async fn owners(&self, key: &str) -> Vec<String> {
        let urls = self.urls();
        let mut owners = Vec::new();
        for node in &self.go {
            owners.push(node.owner(key).await);
        }
        for (_, daemon) in &self.larder {
            let response = daemon.send(get(&format!("/v1/cluster/owner/{GROUP}/{key}"))).await.json();
            let index: usize = response["owner"].as_str().unwrap().strip_prefix("node").unwrap().parse().unwrap();
            owners.push(urls[index].to_owned());
        }
        owners
    }

    /// Asserts that every node returns the correct value.
    async fn check(&self, key: &str) {
        for node in &self.go {
            assert_eq!(node.get(key).await.unwrap(), origin_value(key), "{key} at Go's {}", node.url);
        }
        for (url, daemon) in &self.larder {
            let response = daemon.send(get_key(key)).await;
            assert_eq!(
                (response.status, response.text()),
                (200, origin_value(key).as_str()),
                "{key} at Larder's {url}"
            );
        }
    }
}

#[tokio::test]
#[ignore = "needs go"]
async fn go_nodes_and_daemons_agree_on_owners_and_values() {
    for larders in [1, 2] {
        let mixed = MixedCluster::start(larders).await;
        let mut owning = std::collections::HashSet::new();
        for number in 0..60 {
            let key = format!("user:{number}");
            let owners = mixed.owners(&key).await;
            assert!(owners.iter().all(|owner| *owner == owners[0]), "{key}: {owners:?}");
            owning.insert(owners[0].clone());
            mixed.check(&key).await;
            assert_eq!(mixed.origin.loads(&key), 1, "{key}");
        }
        assert_eq!(owning.len(), 2 + larders, "each owns some: {owning:?}");
    }
}

#[tokio::test]
#[ignore = "needs go"]
async fn mixed_cluster_survives_the_loss_of_any_node() {
    for (larders, victim) in [(1, 0), (1, 2), (2, 1), (2, 3)] {
        let mut mixed = MixedCluster::start(larders).await;
        for number in 0..10 {
            mixed.check(&format!("before:{number}")).await;
        }
        if victim < 2 {
            drop(mixed.go.remove(victim));
        } else {
            mixed.larder.remove(victim - 2).1.kill();
        }
        for number in 0..30 {
            mixed.check(&format!("after:{number}")).await;
            mixed.check(&format!("before:{}", number % 10)).await;
        }
    }
}

#[tokio::test]
#[ignore = "needs go"]
async fn owner_command_works_on_the_groupcache_ring() {
    let mixed = MixedCluster::start(1).await;
    let (_, daemon) = &mixed.larder[0];
    let output = crate::commands::real_nodes::run(daemon, &["owner", GROUP, "user:1"]).await;
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && stdout.starts_with("owner     node"), "{output:?}");
}
