//! Migrates a plaintext cluster to mutual TLS under load, and then rotates its CA and its gossip key.

use std::{cell::Cell, fs};

use larder_testkit::http::{
    client::{get_key, origin_value},
    origin::Origin,
};
use tokio::sync::RwLock;

use super::*;
use crate::gossip::NAMES;

const OLD_KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const NEW_KEY: &str = "HyAhIiMkJSYnKCkqKywtLi8wMTIzNDU2Nzg5Ojs8PT4=";

/// The number of values without an origin. They survive a restart only if the nodes can hand them over.
const KEPT_KEYS: usize = 60;

struct RunningNode {
    name: &'static str,
    daemon: Daemon,
    client: Client,
    seeds: Vec<String>,
}

/// The nodes that receive requests, as a load balancer knows them.
struct TlsRollout {
    nodes: RwLock<Vec<RunningNode>>,
    authority: Authority,
    origin: Origin,
}

/// The security of one step: the lines of `[security]` beside the files, if there is TLS, and the gossip keys.
type Stage<'a> = (Option<&'a str>, &'a [&'a str]);

impl TlsRollout {
    fn config(&self, name: &str, seeds: &[String], (extra, keys): Stage<'_>) -> String {
        let keys = if keys.is_empty() { String::new() } else { format!("gossip_key = {keys:?}") };
        let security = extra.map(|extra| security(&self.authority, name, extra)).unwrap_or_default();
        format!(
            "[node]\nname = '{name}'\n{FREE_PORTS}[cluster]\ndiscovery = 'gossip'\ngossip = '127.0.0.1:0'\n\
             seeds = {seeds:?}\n{keys}\n[groups.kept]\n{}{security}",
            self.origin.group("")
        )
    }

    /// Drains the node `name` if it runs, starts it anew, and waits until all nodes agree on the members.
    async fn restart(&self, name: &'static str, stage: Stage<'_>, client: &Client) {
        let old = self.nodes.write().await.extract_if(.., |node| node.name == name).next();
        if let Some(RunningNode { daemon, .. }) = old {
            daemon.stop_within(PATIENCE).await;
        }
        let gossip_address = |node: &RunningNode| node.daemon.gossip_address.unwrap().to_string();
        let seeds: Vec<String> = self.nodes.read().await.iter().map(gossip_address).collect();
        let daemon = client.start(&self.config(name, &seeds, stage)).await;
        self.nodes.write().await.push(RunningNode { name, daemon, client: client.clone(), seeds });
        let nodes = self.nodes.read().await;
        for RunningNode { daemon, client, .. } in nodes.iter() {
            wait_until("agreeing on the members", async || {
                let cluster = client.send(daemon.client_address, get("/v1/cluster")).await.json();
                let serving = cluster["members"].as_array().unwrap().iter().filter(|it| it["state"] == "serving");
                serving.count() == nodes.len() && cluster["view"]["settled"] == true
            })
            .await;
        }
    }

    async fn restart_all(&self, stage: Stage<'_>, client: &Client) {
        for name in NAMES {
            self.restart(name, stage, client).await;
            self.check_kept().await;
        }
    }

    async fn reload_all(&self, stage: Stage<'_>) {
        for RunningNode { name, daemon, client, seeds } in self.nodes.read().await.iter() {
            let report = client.reload(daemon, &self.config(name, seeds, stage)).await;
            assert_eq!(report, serde_json::json!({ "changed": ["cluster.gossip_key"], "needs_restart": [] }));
        }
    }

    /// Reads each value without an origin through each node.
    async fn check_kept(&self) {
        for RunningNode { name, daemon, client, .. } in self.nodes.read().await.iter() {
            let mut connection = client.connect(daemon.client_address).await.unwrap();
            for key in 0..KEPT_KEYS {
                let response = connection.send(as_token("all", get(&format!("/v1/groups/kept/keys/{key}")))).await;
                assert_eq!(response.unwrap().text(), key.to_string(), "at {name}");
            }
        }
    }

    /// Gets and puts new keys through every node until `is_done`. Returns the number of gets.
    async fn load(&self, is_done: &Cell<bool>) -> usize {
        let mut gets = 0;
        for key in (0..).map(|key| format!("k{key}")).take_while(|_| !is_done.get()) {
            for RunningNode { name, daemon, client, .. } in self.nodes.read().await.iter() {
                assert_eq!(
                    client.send(daemon.client_address, get_key(&key)).await.text(),
                    origin_value(&key),
                    "at {name}"
                );
                let put = request(Method::PUT, &format!("/v1/groups/kept/keys/{key}"), &[], *name);
                let response = client.send(daemon.client_address, put).await;
                assert_eq!(response.status, 204, "at {name}: {response:?}");
                gets += 1;
            }
        }
        gets
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn plain_cluster_moves_to_tls_and_to_new_keys_without_a_failed_request() {
    let rollout = TlsRollout { nodes: RwLock::default(), authority: Authority::new(), origin: Origin::start().await };
    let (old, new) = (&rollout.authority, Authority::new());
    let (tls, only_old) = (Client::trusting(&[&old.ca(), &new.ca()]), Client::trusting(&[&old.ca()]));
    for name in NAMES {
        old.issue(name, &[LOCALHOST], YEAR);
        rollout.restart(name, (None, &[]), &Client::PLAIN).await;
    }
    let first = rollout.nodes.read().await[0].daemon.client_address;
    for key in 0..KEPT_KEYS {
        let put = request(Method::PUT, &format!("/v1/groups/kept/keys/{key}"), &[], key.to_string());
        assert_eq!(Client::PLAIN.send(first, put).await.status, 204);
    }

    let is_done = Cell::new(false);
    let steps = async {
        let changing = Some("insecure = true");
        rollout.restart_all((changing, &["none", OLD_KEY]), &Client::PLAIN).await;
        rollout.reload_all((changing, &[OLD_KEY, "none"])).await;
        {
            let nodes = rollout.nodes.read().await;
            assert_eq!(nodes[0].daemon.send(get_key("k")).await.status, 200, "a token is optional so far");
            let plain_calls = "larder_insecure_uses_total{kind=\"plain_call\"}";
            assert!(tls.metric(&nodes[0].daemon, plain_calls).await > 0, "the first had plain peers");
            assert_eq!(tls.metric(&nodes[2].daemon, plain_calls).await, 0, "the last had none");
        }
        rollout.restart_all((Some(""), &[OLD_KEY]), &tls).await;

        {
            let RunningNode { name, daemon, seeds, .. } = &rollout.nodes.read().await[0];
            let report = tls.reload(daemon, &rollout.config(name, seeds, (Some(""), &[NEW_KEY]))).await;
            assert_eq!(report["needs_restart"][0], "cluster.gossip_key", "the peers don't know this key yet");
        }

        // Each reload also reads the certificate files, so each step is complete before the next.
        let (old_pem, new_pem) = (fs::read(old.ca()).unwrap(), fs::read(new.ca()).unwrap());
        fs::write(old.ca(), [&old_pem[..], &new_pem].concat()).unwrap();
        rollout.reload_all((Some(""), &[OLD_KEY, NEW_KEY])).await;
        for file in NAMES.into_iter().flat_map(|name| new.issue(name, &[LOCALHOST], YEAR)) {
            fs::copy(&file, old.dir().join(file.file_name().unwrap())).unwrap();
        }
        rollout.reload_all((Some(""), &[NEW_KEY, OLD_KEY])).await;
        fs::write(old.ca(), new_pem).unwrap();
        rollout.reload_all((Some(""), &[NEW_KEY])).await;
        // This node has never known the old authority or the old key.
        rollout.restart("a", (Some(""), &[NEW_KEY]), &tls).await;
        rollout.check_kept().await;
        is_done.set(true);
    };
    let (gets, ()) = tokio::join!(rollout.load(&is_done), Box::pin(steps));
    assert!(gets > 100, "{gets}");
    for RunningNode { daemon, .. } in rollout.nodes.read().await.iter() {
        assert!(only_old.connect(daemon.client_address).await.is_err());
        assert_eq!(daemon.send(get_key("k")).await.status, 400);
    }
}
