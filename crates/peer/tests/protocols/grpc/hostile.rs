//! Tests with malformed or malicious frames and invalid handshakes.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use larder_core::{
    Member, Transport,
    peer::PeerError,
    testing::peer::{EchoNode, found, get_request},
};
use larder_peer::grpc::{
    GrpcTransport,
    proto::{self, Frame, Request, request::Op},
    serve,
};
use prost::Message;
use tokio::{net::TcpListener, time::timeout};

use crate::{
    node::{WALL_MS, link, node, standing, transport},
    raw::{Raw, frame, hello},
};

fn get(id: u64, key: &str) -> Request {
    let op = proto::Get { value_len_max: 1 << 20, ..proto::Get::default() };
    Request { id, group: 0, key: key.to_owned().into(), left_ms: 10_000, op: Some(Op::Get(op)), ..Request::default() }
}

async fn start_echo_node() -> SocketAddr {
    node(Arc::new(EchoNode)).await.0
}

#[tokio::test]
async fn protocol_violation_closes_the_connection_with_a_reason() {
    let node = start_echo_node().await;
    let chunk = |len| proto::Chunk { id: 9, data: vec![0; len].into() };
    let put = proto::Put { chunked_len: 10, ..proto::Put::default() };
    let put = || Request { op: Some(Op::Put(put.clone())), ..get(9, "k") };
    let both = proto::Put { chunked_len: 10, value: Bytes::from_static(b"v"), ..proto::Put::default() };
    let cases = [
        (hello(WALL_MS), "a second hello"),
        (Frame { answers: vec![proto::Answer::default()], ..frame(vec![]) }, "must not contain responses"),
        (Frame { clock: (WALL_MS + 61_000) << 16, ..frame(vec![]) }, "ahead"),
        (Frame { groups: vec![], ..frame(vec![get(1, "k")]) }, "does%20not%20name"),
        (Frame { groups: vec!["g".repeat(65)], ..frame(vec![]) }, "too%20long"),
        (frame(vec![put(), put()]), "twice"),
        (frame(vec![Request { op: Some(Op::Put(both)), ..get(1, "k") }]), "twice"),
        (Frame { chunks: vec![chunk(0)], ..frame(vec![put()]) }, "a%20chunk"),
        (Frame { chunks: vec![chunk(11)], ..frame(vec![put()]) }, "a%20chunk"),
    ];
    for (bad, expected) in cases {
        let mut raw = Raw::hello(node).await;
        raw.send(&bad.encode_to_vec());
        let reason = timeout(Duration::from_secs(10), raw.end()).await.unwrap();
        assert!(reason.replace("%20", " ").contains(&expected.replace("%20", " ")), "{reason} for {bad:?}");
        timeout(Duration::from_secs(10), raw.wait_until_closed()).await.unwrap();
    }
    assert_eq!(link(node).get(get_request("k")).await.unwrap(), found("k"));
}

#[tokio::test]
async fn oversized_frame_closes_the_connection() {
    let node = start_echo_node().await;
    let mut raw = Raw::hello(node).await;
    raw.send_bytes(Bytes::from_static(&[0, 0xff, 0xff, 0xff, 0xff]));
    timeout(Duration::from_secs(10), raw.end()).await.unwrap();
    assert_eq!(link(node).get(get_request("k")).await.unwrap(), found("k"));
}

#[tokio::test]
async fn exchange_requires_a_hello_with_limited_clock_skew() {
    let node = start_echo_node().await;
    for (wall_ms, is_accepted) in [(WALL_MS - 11_000, false), (WALL_MS + 11_000, false), (WALL_MS + 9_000, true)] {
        assert_eq!(Raw::begin(node, &hello(wall_ms).encode_to_vec()).await.is_ok(), is_accepted, "{wall_ms}");
    }
    let reason = Raw::begin(node, &frame(vec![get(1, "k")]).encode_to_vec()).await.err().unwrap();
    assert!(reason.contains("hello"), "{reason}");
}

#[tokio::test]
async fn link_follows_a_peer_whose_clock_was_corrected() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let corrected = standing("b", WALL_MS);
    corrected.start_above(standing("b", WALL_MS + 600_000).next_version().reading());
    tokio::spawn(serve(listener, Arc::new(EchoNode), corrected, std::future::pending()));
    assert_eq!(link(address).get(get_request("k")).await.unwrap(), found("k"));
}

/// The address of a departed member may have been reassigned to another node.
#[tokio::test]
async fn link_rejects_a_peer_with_the_wrong_name_or_incarnation() {
    let address = start_echo_node().await.to_string();
    let member = |name: &str, incarnation| Member { incarnation, ..Member::new(name, address.as_str()) };
    for (member, expected) in
        [(member("c", 0), "node \"b\" instead of \"c\""), (member("b", 2), "unexpected incarnation")]
    {
        match transport().link(&member).unwrap().get(get_request("k")).await {
            Err(PeerError::Unreachable { message, sent: false, .. }) => {
                assert!(message.contains(expected), "{message}");
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(transport().link(&member("b", 1)).unwrap().get(get_request("k")).await.unwrap(), found("k"));
}

#[tokio::test]
async fn link_rejects_a_peer_from_another_cluster() {
    let in_cluster = |name, cluster: &str| {
        let standing = standing(name, WALL_MS);
        standing.name_cluster(cluster.into());
        standing
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let member = Member::new("b", listener.local_addr().unwrap().to_string());
    tokio::spawn(serve(listener, Arc::new(EchoNode), in_cluster("b", "shop"), std::future::pending()));
    let get_from = async |cluster| {
        let transport = GrpcTransport::new();
        transport.set_identity(in_cluster("a", cluster));
        transport.link(&member).unwrap().get(get_request("k")).await
    };
    assert!(get_from("shop").await.is_ok() && get_from("").await.is_ok());
    let refused = get_from("blog").await.unwrap_err().to_string();
    assert!(refused.contains("shop") && refused.contains("blog"), "{refused}");
}

#[tokio::test]
async fn link_rejects_a_peer_with_a_skewed_clock() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve(listener, Arc::new(EchoNode), standing("b", WALL_MS + 11_000), std::future::pending()));
    match link(address).get(get_request("k")).await {
        Err(PeerError::Unreachable { message, sent: false, .. }) => assert!(message.contains("clocks"), "{message}"),
        other => panic!("{other:?}"),
    }
    let same = GrpcTransport::new();
    same.set_identity(standing("a", WALL_MS + 11_000));
    let link = same.link(&Member::new("b", address.to_string())).unwrap();
    assert_eq!(link.get(get_request("k")).await.unwrap(), found("k"));
}
