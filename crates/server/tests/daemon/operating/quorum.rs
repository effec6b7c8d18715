//! `cluster.min_members`: its validation, a node that waits for its peers, and a network partition.

use http::Method;
use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, run_larder, write_config},
    http::client::{get_key, put_key, request},
    loopback::ReservedPort,
    poll::poll_until,
};
use serde_json::json;

use crate::{
    cluster::Cluster,
    deploy::notifications::NotifySocket,
    gossip::{CONVERGENCE_TIMEOUT, keys, wait_until_settled},
};

#[tokio::test]
async fn check_reports_a_count_that_is_unreachable_or_no_majority() {
    let (_dir, path) = write_config("node.name = 'a'\ncluster.members = ['a=a:1', 'b=b:1', 'c=c:1', 'd=d:1']");
    for (count, discovery, transport, is_valid, advice) in [
        (0, "static", "grpc", false, Some("1 to 4096")),
        (2, "none", "grpc", false, Some("set cluster.discovery")),
        (3, "static", "http", false, Some("set node.transport")),
        (5, "static", "grpc", false, Some("lists only 4")),
        (2, "static", "grpc", true, Some("set it to 3")),
        (3, "static", "grpc", true, None),
        (1, "static", "http", true, None),
    ] {
        let count = format!("--set=cluster.min_members={count}");
        let discovery = format!("--set=cluster.discovery={discovery}");
        let transport = format!("--set=node.transport={transport}");
        let output = run_larder(&["check", "--config", &path, &count, &discovery, &transport]).await;
        let said = String::from_utf8(output.stderr).unwrap();
        assert_eq!((output.status.success(), said.contains("min_members")), (is_valid, advice.is_some()), "{said}");
        assert!(advice.is_none_or(|advice| said.contains(advice)), "{said}");
    }
}

#[tokio::test]
async fn lone_node_starts_refuses_external_locks_and_keeps_a_list_that_can_reach_its_quorum() {
    let (systemd, ports) = (NotifySocket::bind(), [(); 3].map(|()| ReservedPort::reserve()));
    let [a, b, redis] = ports.each_ref().map(ReservedPort::address);
    let config = FREE_PORTS.replace("peer = '127.0.0.1:0'", &format!("peer = '{a}'"))
        + &format!(
            "name = 'a'\n[groups.g]\n[cluster]\ndiscovery = 'static'\nlocks = 'redis'\nredis = 'redis://{redis}'"
        );
    let node = systemd.start_node(&format!("{config}\nmembers = ['a={a}', 'b={b}']\nmin_members = 2")).await;
    systemd.receive("READY=1").await;
    assert_refuses(&node, "key").await;

    node.rewrite_config(&format!("{config}\nmembers = ['a={a}']"));
    let reloaded = node.post_admin("/v1/reload").await.json();
    assert_eq!(reloaded, json!({ "changed": [], "needs_restart": ["cluster.members", "cluster.min_members"] }));
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn minority_refuses_during_a_split_and_no_older_put_wins() {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::with_gossip(3, "min_members = 2\n[groups.g]", data.path()).await;
    let (relays, own_key) = (cluster.relays.as_ref().unwrap(), cluster.key_owned_by(0, "key").await);
    let put_all = async |node: &Daemon, value: &'static str| {
        for key in keys() {
            assert_eq!(node.send(put_key(&key, value)).await.status, 204, "{key}");
        }
    };
    put_all(&cluster[0], "old").await;

    relays.partition();
    tokio::join!(cluster.wait_for_view(&[0]), cluster.wait_for_view(&[1, 2]));
    wait_until_settled(&[&cluster[1], &cluster[2]]).await;
    put_all(&cluster[1], "new").await;
    poll_until(CONVERGENCE_TIMEOUT, "the quorum's end", async || cluster[0].metric("larder_quorum").await == 0).await;
    assert_refuses(&cluster[0], &own_key).await;

    relays.heal();
    cluster.wait_for_view(&[0, 1, 2]).await;
    for node in &cluster.nodes {
        node.wait_until_ready().await;
        assert_eq!(node.metric("larder_quorum").await, 1);
        for key in keys() {
            assert_eq!(node.send(get_key(&key)).await.text(), "new", "{key}");
        }
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn survivor_keeps_its_values_if_a_peer_returns_with_its_data_directory() {
    let data = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::with_gossip(3, "min_members = 2\n[groups.g]", data.path()).await;
    let key = cluster.key_owned_by(0, "key").await;
    assert_eq!(cluster[0].send(put_key(&key, "kept")).await.status, 204);
    cluster.nodes[2].kill();
    cluster.wait_for_view(&[0, 1]).await;
    cluster.nodes[1].kill();
    cluster.wait_for_view(&[0]).await;
    cluster.restart(1).await;
    cluster[0].wait_until_ready().await;
    assert_eq!(cluster[0].send(get_key(&key)).await.text(), "kept");
}

#[tokio::test]
async fn run_without_a_quorum_removes_the_consent_log() {
    let data = tempfile::tempdir().unwrap();
    let log = data.path().join("consents");
    std::fs::write(&log, "an earlier run's").unwrap();
    let _node =
        Daemon::start(&format!("{FREE_PORTS}\ndata_dir = {:?}\n[groups.g]\nwarm_restart = false", data.path())).await;
    assert!(!log.exists());
}

async fn assert_refuses(node: &Daemon, key: &str) {
    let lock = request(Method::POST, "/v1/locks/job", &[], r#"{"ttl_ms":1000,"wait_ms":0}"#);
    let responses =
        tokio::join!(node.get_admin("/readyz"), node.send(get_key(key)), node.send(put_key(key, "v")), node.send(lock));
    for response in <[_; 4]>::from(responses) {
        assert_eq!(response.problem(), (503, "no-authority".to_owned()), "{}", response.text());
        assert!(response.text().contains("min_members"), "{}", response.text());
    }
    assert_eq!(node.get_admin("/healthz").await.status, 200);
}
