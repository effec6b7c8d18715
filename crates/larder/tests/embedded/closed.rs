//! Clusters whose nodes have certificates.

use std::sync::Arc;

use larder::{
    Node,
    core::NodeIdentity,
    peer::grpc::GrpcTransport,
    setup::{Member, SystemClock},
};
use larder_testkit::certificates::{Authority, YEAR};

use crate::{ANY_PORT, assert_one_load_and_handover, gossiping, wait_until};

#[tokio::test]
async fn nodes_on_different_hosts_cooperate_over_tls_and_refuse_a_plain_caller() {
    let authority = Authority::new();
    let start = async |name: &str, host: &str, seed: Option<&Node>| {
        let [cert, key] = authority.issue(name, &[host], YEAR);
        let builder = gossiping(name, seed).listen("0.0.0.0:0").advertise(host);
        let builder = builder.gossip(format!("{host}:0"), seed.and_then(Node::gossip_address));
        builder.tls(cert, key, authority.ca()).start().await.unwrap()
    };
    let a = start("a", "127.0.0.1", None).await;
    let b = start("b", "127.0.0.2", Some(&a)).await;
    assert_one_load_and_handover(&a, &b).await;

    let me = Member::new("a", format!("127.0.0.1:{}", a.listen_address().unwrap().port()));
    assert!(GrpcTransport::new().check_member(&NodeIdentity::new("c", 1, Arc::new(SystemClock)), &me).await.is_err());
    wait_until(|| a.metrics_text().contains("larder_auth_failures_total{reason=\"plain\"} 1\n")).await;
}

#[tokio::test]
async fn incomplete_security_settings_fail_the_start() {
    let authority = Authority::new();
    let [cert, key] = authority.issue("a", &["127.0.0.1"], YEAR);
    let pem = std::fs::read_to_string(&key).unwrap();
    let with_tls = || Node::builder().tls(&cert, &key, authority.ca());
    for (builder, expected) in [
        (Node::builder().node_names(["*.larder.test"]), "without .tls(cert, key, ca)"),
        (with_tls().transport(GrpcTransport::new()), "can't protect the calls of .transport"),
        (with_tls().node_names(["a b"]), "is not a node name"),
        (Node::builder().tls(&cert, &cert, authority.ca()), "has no PEM private key"),
        (Node::builder().tls(&cert, &pem, authority.ca()), "but found its contents"),
        (gossiping("a", None).gossip("0.0.0.0:0", [ANY_PORT]).gossip_keys(["none"]), "call .gossip_key(key)"),
    ] {
        let error = builder.start().await.err().unwrap();
        assert!(error.message().contains(expected) && !error.message().contains("BEGIN"), "{error}");
    }
}
