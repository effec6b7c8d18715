//! A daemon says that its peers can't call it, and leaves the keys with them unless a static list assigns them (W4).

use std::net::SocketAddr;

use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, run_larder},
    http::client::{get_key, put_key},
    loopback::{ReservedPort, free_address, own_address},
    poll::poll_until,
};

use crate::{
    gossip::{CONVERGENCE_TIMEOUT, NO_QUORUM, gossip_config, join_with},
    rollouts::dns::NameServer,
};

const GROUP: &str = "[groups.g]\n";

const KEYS: usize = 60;

#[tokio::test]
async fn node_that_is_listed_at_a_wrong_address_names_the_keys_to_check() {
    let (wrong, peer) = (ReservedPort::reserve(), ReservedPort::reserve());
    let members = format!("members = ['a={}', 'b={}']", wrong.address(), peer.address());
    let node =
        Daemon::start_unready(&format!("{FREE_PORTS}name = 'a'\n[cluster]\ndiscovery = 'static'\n{members}")).await;
    let warning = format!("peers can't call this node at {}", wrong.address());
    poll_until(CONVERGENCE_TIMEOUT, "the warning", async || node.stderr().contains(&warning)).await;
    assert!(node.stderr().contains("leads to the one in node.peer, and node.advertise"), "{}", node.stderr());
}

/// Returns the `[node]` lines of a node that advertises `address`, but listens for its peers on another IP.
fn listening_beside(address: SocketAddr) -> String {
    let peer = SocketAddr::new(own_address().ip(), address.port());
    format!("listen = '127.0.0.1:0'\npeer = '{peer}'\nadvertise = '{}'\n", address.ip())
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("k{number}"))
}

async fn fill(node: &Daemon) {
    for key in keys() {
        assert_eq!(node.send(put_key(key, "value")).await.status, 204);
    }
}

/// Fills `first`, and then starts and stops a node that can't be called at `address`.
async fn assert_takes_no_keys(first: &Daemon, config: &str, address: SocketAddr) {
    fill(first).await;
    let wrong = Daemon::start_unready(config).await;
    let cause = format!("takes no keys yet: peers can't call this node at {address}");
    let explains = |text: &str| text.contains(&cause) && text.contains("node.advertise");
    poll_until(CONVERGENCE_TIMEOUT, "the warning", async || explains(&wrong.stderr())).await;
    let readiness = wrong.get_admin("/readyz").await;
    assert!(readiness.status == 503 && explains(readiness.text()), "{}", readiness.text());
    poll_until(CONVERGENCE_TIMEOUT, "the problem", async || {
        let status = run_larder(&["status", "--node", &wrong.client_address.to_string()]).await;
        explains(&Vec::from_iter(String::from_utf8_lossy(&status.stdout).split_whitespace()).join(" "))
    })
    .await;

    wrong.stop_within(CONVERGENCE_TIMEOUT).await;
    for key in keys() {
        assert_eq!(first.send(get_key(key)).await.text(), "value");
    }
}

#[tokio::test]
async fn gossiping_node_with_a_wrong_address_says_so_and_its_stop_loses_nothing() {
    let first = join_with("a", &[], GROUP).await;
    let address = free_address();
    let gossip = SocketAddr::new(address.ip(), 0).to_string();
    let config = gossip_config("b", &listening_beside(address), &gossip, &[first.gossip_address.unwrap()], GROUP);
    assert_takes_no_keys(&first, &config, address).await;
}

#[tokio::test]
async fn node_that_dns_lists_at_a_wrong_address_says_so_and_its_stop_loses_nothing() {
    let names = NameServer::start().await;
    let config = |node: String, address| {
        format!("[node]\nadmin = '127.0.0.1:0'\n{node}[cluster]\n{NO_QUORUM}{}\n{GROUP}", names.add(address))
    };
    let peer = free_address();
    let first = Daemon::start(&config(format!("listen = '127.0.0.1:0'\npeer = '{peer}'\n"), peer)).await;
    let address = free_address();
    assert_takes_no_keys(&first, &config(listening_beside(address), address), address).await;
}

#[tokio::test]
async fn quorum_that_excludes_a_waiting_node_reports_no_lost_values() {
    let groups = format!("min_members = 2\n{GROUP}");
    let listeners = "listen = '127.0.0.1:0'\npeer = '127.0.0.1:0'";
    let first = Daemon::start_unready(&gossip_config("a", listeners, "127.0.0.1:0", &[], &groups)).await;
    let _second = join_with("b", &[&first], &groups).await;
    first.wait_until_ready().await;
    fill(&first).await;
    let address = free_address();
    let gossip = SocketAddr::new(address.ip(), 0).to_string();
    let seeds = [first.gossip_address.unwrap()];
    let _wrong = Daemon::start_unready(&gossip_config("c", &listening_beside(address), &gossip, &seeds, &groups)).await;

    let status = async || {
        let output = run_larder(&["status", "--node", &first.client_address.to_string()]).await;
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let names_removal = |text: String| text.contains("was removed") || text.contains("has crashed");
    poll_until(CONVERGENCE_TIMEOUT, "the notice", async || names_removal(status().await)).await;
    let problems = status().await;
    assert!(!problems.contains("lost, without copies"), "{problems}");
}
