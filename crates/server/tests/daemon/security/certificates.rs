//! Certificates that are replaced or expire while a node runs, and handshakes that never finish.

use std::fs;

use larder_testkit::{
    http::{
        client::{get_key, origin_value},
        origin::Origin,
    },
    pool::ClientControl,
};
use tokio::io::AsyncWriteExt;

use super::{nodes::start_pair, *};

const EXPIRY: &str = "larder_certificate_expiry_seconds";

#[tokio::test]
async fn files_replaced_under_load_fail_no_request_and_close_no_connection() {
    let ((authority, client), origin) = (authority_and_client(), Origin::start().await);
    authority.issue("b", &[LOCALHOST], YEAR);
    let nodes = start_pair(&authority, "grpc", &(origin.group("") + "\n[groups.kept]\n")).await;
    let mut kept = client.connect(nodes[0].client_address).await.unwrap();
    let control = ClientControl::default();
    let load = async {
        for key in control.steps().map(|step| format!("k{step}")) {
            assert_eq!(kept.send(as_token("all", get_key(&key))).await.unwrap().text(), origin_value(&key));
            assert_eq!(client.send(nodes[1].client_address, get_key(&key)).await.text(), origin_value(&key));
            let put = request(Method::PUT, &format!("/v1/groups/kept/keys/{key}"), &[], "value");
            assert_eq!(client.send(nodes[1].client_address, put).await.status, 204);
        }
    };
    let replace = async {
        // A key without its certificate, as a tool leaves it between two writes.
        fs::copy(authority.dir().join("b-key.pem"), authority.dir().join("a-key.pem")).unwrap();
        wait_for_log(&nodes[0], "the previous ones stay: the key").await;
        let reload = client.send(nodes[0].admin_address, request(Method::POST, "/v1/reload", &[], "")).await;
        assert_eq!(reload.problem(), (400, "bad-configuration".into()));
        authority.issue("b", &["web.company.test"], YEAR);
        wait_for_log(&nodes[1], "b.pem for web.company.test does not bear").await;
        for (name, node) in ["a", "b"].into_iter().zip(&nodes) {
            authority.issue(name, &[LOCALHOST], 3 * YEAR);
            wait_until("the reload", async || client.metric(node, EXPIRY).await > 2 * YEAR).await;
        }
    };
    control.run_during(load, replace).await;
}

#[tokio::test]
async fn expiry_is_announced_by_metric_and_log_before_connections_fail() {
    let (authority, client) = authority_and_client();
    let config = format!("[node]\n{FREE_PORTS}{}", security(&authority, "a", ""));
    let node = client.start(&config).await;
    let mut kept = client.connect(node.admin_address).await.unwrap();
    let mut seconds_left = async || kept.send(as_token("all", get("/metrics"))).await.unwrap().sample(EXPIRY);
    assert!((YEAR - 600..=YEAR).contains(&seconds_left().await));

    authority.issue("a", &[LOCALHOST], 8);
    wait_for_log(&node, "expires soon").await;
    assert!(seconds_left().await <= 8);
    wait_until("the expiry", async || seconds_left().await < 0).await;
    wait_for_log(&node, "has expired, so new connections fail").await;
    assert!(client.connect(node.client_address).await.is_err());
    wait_for_log(&node, "refused: this node's certificate has expired").await;
    let restarted = Daemon::start_without_waiting(&config);
    assert_eq!(restarted.exit_code().await, Some(1));
    assert!(restarted.stderr().contains("a.pem has expired: renew it"), "{}", restarted.stderr());

    authority.issue("a", &[LOCALHOST], YEAR);
    wait_until("the renewal", async || seconds_left().await > 0).await;
    assert_eq!(client.send(node.admin_address, get("/healthz")).await.status, 200);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn two_thousand_stalled_handshakes_delay_neither_clients_nor_the_shutdown() {
    let (authority, client) = authority_and_client();
    let node = client.start(&format!("[node]\n{FREE_PORTS}{}", security(&authority, "a", ""))).await;
    let mut stalled = Vec::new();
    for number in 0..2_000 {
        let mut stream = TcpStream::connect(node.client_address).await.unwrap();
        stream.write_all(&b"\x16\x03\x01\x02"[..number % 5]).await.unwrap();
        stalled.push(stream);
        // This also keeps the kernel's accept queue from overflowing.
        if number % 100 == 99 {
            assert_eq!(client.send(node.client_address, get("/v1/cluster")).await.status, 200);
        }
    }
    node.signal(rustix::process::Signal::TERM);
    assert_eq!(node.exit_code().await, Some(0));
    assert!(!node.stderr().contains("drain_timeout passed"), "{}", node.stderr());
}
