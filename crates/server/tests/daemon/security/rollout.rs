//! Migrates a plaintext cluster to mutual TLS under load, and then rotates its CA and its gossip key.

use std::fs;

use larder_testkit::{
    http::{
        client::{get_key, origin_value},
        origin::Origin,
    },
    pool::ClientControl,
};

use super::*;
use crate::{
    cluster::{Cluster, is_settled},
    gossip::NAMES,
    support::balancer::Balancer,
};

const OLD_KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const NEW_KEY: &str = "HyAhIiMkJSYnKCkqKywtLi8wMTIzNDU2Nzg5Ojs8PT4=";

/// The number of values without an origin. They survive a restart only if the nodes can hand them over.
const KEPT_KEYS: usize = 60;

/// The setting with which a node that has certificates still accepts plaintext.
const INSECURE: &str = "insecure = true";

struct TlsRollout<'a> {
    cluster: Cluster,
    /// The seeds with which each node has started. A reload must not change them.
    seeds: [Vec<String>; 3],
    authority: &'a Authority,
    tls: &'a Client,
    origin: Origin,
}

/// The security of one step: the lines of `[security]` beside the files, if there is TLS, and the gossip keys.
type Stage<'a> = (Option<&'a str>, &'a [&'a str]);

impl TlsRollout<'_> {
    fn config(&self, index: usize, (extra, keys): Stage<'_>) -> String {
        let name = NAMES[index];
        let seeds = &self.seeds[index];
        let keys = if keys.is_empty() { String::new() } else { format!("gossip_key = {keys:?}") };
        let security = extra.map(|extra| security(self.authority, name, extra)).unwrap_or_default();
        format!(
            "[node]\nname = '{name}'\n{FREE_PORTS}[cluster]\ndiscovery = 'gossip'\nmin_members = 1\ngossip = '127.0.0.1:0'\n\
             name = 'shop'\nseeds = {seeds:?}\n{keys}\n[groups.kept]\n{}{security}",
            self.origin.group("")
        )
    }

    /// Starts a node, and waits until all nodes agree on the members.
    async fn start(&mut self, index: usize, stage: Stage<'_>) {
        let others = self.cluster.iter().enumerate().filter(|(other, _)| *other != index);
        self.seeds[index] = others.map(|(_, node)| node.gossip_address.unwrap().to_string()).collect();
        let config = self.config(index, stage);
        self.cluster.adopt(index, client_for(&config, self.tls).start(&config).await);
        for node in self.cluster.balancer.nodes() {
            let client = client_for(&node.config, self.tls);
            wait_until("agreeing on the members", async || {
                is_settled(&client.send(node.client_address, get("/v1/cluster")).await.json(), self.cluster.len())
            })
            .await;
        }
    }

    async fn restart(&mut self, index: usize, stage: Stage<'_>) {
        self.cluster.balancer.withdraw(index).await;
        self.cluster.stop(index, PATIENCE).await;
        self.start(index, stage).await;
        self.check_kept().await;
    }

    async fn restart_all(&mut self, stage: Stage<'_>) {
        for index in 0..NAMES.len() {
            self.restart(index, stage).await;
        }
    }

    async fn reload(&self, index: usize, stage: Stage<'_>) -> serde_json::Value {
        let config = self.config(index, stage);
        client_for(&config, self.tls).reload(&self.cluster[index], &config).await
    }

    async fn reload_all(&self, stage: Stage<'_>) {
        for index in 0..NAMES.len() {
            let report = self.reload(index, stage).await;
            assert_eq!(report, serde_json::json!({ "changed": ["cluster.gossip_key"], "needs_restart": [] }));
        }
    }

    /// Reads each value without an origin through each node.
    async fn check_kept(&self) {
        for node in self.cluster.balancer.nodes() {
            let mut connection = client_for(&node.config, self.tls).connect(node.client_address).await.unwrap();
            for key in 0..KEPT_KEYS {
                let response = connection.send(as_token("all", get(&format!("/v1/groups/kept/keys/{key}")))).await;
                assert_eq!(response.unwrap().text(), key.to_string(), "at {}", NAMES[node.index]);
            }
        }
    }
}

/// Returns the client for a node with `config`. Clients keep to plaintext for as long as a node accepts it.
fn client_for(config: &str, tls: &Client) -> Client {
    let requires_tls = config.contains("[security]") && !config.contains(INSECURE);
    if requires_tls { tls.clone() } else { Client::PLAIN }
}

/// Gets and puts new keys through every node until stopped. Returns the number of gets.
async fn use_new_keys(control: &ClientControl, balancer: Balancer, tls: &Client) -> usize {
    let mut gets = 0;
    for key in control.steps().map(|step| format!("k{step}")) {
        for node in balancer.nodes() {
            let name = NAMES[node.index];
            let client = client_for(&node.config, tls);
            assert_eq!(client.send(node.client_address, get_key(&key)).await.text(), origin_value(&key), "at {name}");
            let put = request(Method::PUT, &format!("/v1/groups/kept/keys/{key}"), &[], name);
            let response = client.send(node.client_address, put).await;
            assert_eq!(response.status, 204, "at {name}: {response:?}");
            gets += 1;
        }
    }
    gets
}

#[tokio::test]
#[ignore = "needs an idle machine, minutes"]
async fn plain_cluster_moves_to_tls_and_to_new_keys_without_a_failed_request() {
    let old = Authority::new();
    let new = Authority::new();
    let tls = Client::trusting(&[&old.ca(), &new.ca()]);
    let only_old = Client::trusting(&[&old.ca()]);
    let origin = Origin::start().await;
    let mut rollout =
        TlsRollout { cluster: Cluster::default(), seeds: Default::default(), authority: &old, tls: &tls, origin };
    for (index, name) in NAMES.into_iter().enumerate() {
        old.issue(name, &[LOCALHOST], YEAR);
        rollout.start(index, (None, &[])).await;
    }
    let first = rollout.cluster[0].client_address;
    for key in 0..KEPT_KEYS {
        let put = request(Method::PUT, &format!("/v1/groups/kept/keys/{key}"), &[], key.to_string());
        assert_eq!(Client::PLAIN.send(first, put).await.status, 204);
    }

    let control = ClientControl::default();
    let load = use_new_keys(&control, rollout.cluster.balancer.clone(), &tls);
    let steps = async {
        rollout.restart_all((Some(INSECURE), &["none", OLD_KEY])).await;
        rollout.reload_all((Some(INSECURE), &[OLD_KEY, "none"])).await;
        assert_eq!(rollout.cluster[0].send(get_key("k")).await.status, 200, "a token is optional so far");
        let plain_calls = "larder_insecure_uses_total{kind=\"plain_call\"}";
        assert!(tls.metric(&rollout.cluster[0], plain_calls).await > 0, "the first had plain peers");
        assert_eq!(tls.metric(&rollout.cluster[2], plain_calls).await, 0, "the last had none");
        rollout.restart_all((Some(""), &[OLD_KEY])).await;

        let report = rollout.reload(0, (Some(""), &[NEW_KEY])).await;
        assert_eq!(report["needs_restart"][0], "cluster.gossip_key", "the peers don't know this key yet");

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
        rollout.restart(0, (Some(""), &[NEW_KEY])).await;
    };
    let (gets, ()) = control.run_during(load, steps).await;
    assert!(gets > 100, "{gets}");
    for daemon in rollout.cluster.iter() {
        assert!(only_old.connect(daemon.client_address).await.is_err());
        assert_eq!(daemon.send(get_key("k")).await.status, 400);
    }
}
