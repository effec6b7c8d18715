//! Fuzzes the gRPC API for clients: each call's message, its length prefix and its deadline.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Request};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use larder_core::{
    GroupConfig, Locks, Node, NodeConfig,
    stats::Protocol,
    testing::{
        clock::TokioClock,
        fake_locks::FakeLocks,
        fake_peer::FakeNetwork,
        fuzz::cases,
        node::{members, node_config},
    },
};
use larder_peer::grpc::{PeerEndpoint, api};
use prost::Message;
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tonic::Code;

/// How long a call may take. A lock's wait is at most 60 s.
const CALL_TIME_MAX: Duration = Duration::from_secs(90);

/// The `grpc-timeout` header, with which each corpus entry starts.
const TIMEOUT: &str = "200m";

/// Returns each method with a valid request.
fn calls() -> [(&'static str, Vec<u8>); 8] {
    let (group, key, token) = (|| "g".to_owned(), || Bytes::from("key"), || "a.1".to_owned());
    let put = api::PutRequest {
        group: group(),
        key: key(),
        value: "value".into(),
        content_type: "text/plain".into(),
        ttl_ms: Some(60_000),
        ..Default::default()
    };
    let delete = api::DeleteRequest { group: group(), key: key(), idempotency_key: "1".into(), ..Default::default() };
    let invalidate = api::InvalidateRequest { group: group(), keys: vec![key()], tags: vec!["t".into()], all: true };
    [
        ("Cache/Get", api::GetRequest { group: group(), key: key(), known_version: "0".repeat(24) }.encode_to_vec()),
        ("Cache/GetMany", api::GetManyRequest { group: group(), keys: vec![key(), "b".into()] }.encode_to_vec()),
        ("Cache/Put", put.encode_to_vec()),
        ("Cache/Delete", delete.encode_to_vec()),
        ("Cache/Invalidate", invalidate.encode_to_vec()),
        ("Lock/Acquire", api::AcquireRequest { name: key(), ttl_ms: Some(100), wait_ms: Some(0) }.encode_to_vec()),
        ("Lock/Renew", api::RenewRequest { name: key(), token: token() }.encode_to_vec()),
        ("Lock/Release", api::ReleaseRequest { name: key(), token: token() }.encode_to_vec()),
    ]
}

#[tokio::test]
async fn fuzz_calls() {
    let clock = TokioClock::new();
    let config = NodeConfig { seed: 1, clock: Arc::new(clock), ..node_config("a", FakeNetwork::default()) };
    let node = Node::new(config, members(&["a"])).unwrap();
    node.open_group("g", GroupConfig::default(), None).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let endpoint = PeerEndpoint::new(node.service(Protocol::Grpc), node.identity().clone(), Default::default());
    endpoint.serve_clients(node, Locks::new(FakeLocks::new(clock), clock), || true);
    tokio::spawn(endpoint.serve(listener));

    let calls = calls();
    let corpus = calls.each_ref().map(|(_, message)| {
        [TIMEOUT.as_bytes(), &[0], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat()
    });
    for case in cases(&corpus, 300) {
        let (deadline, body) = case.bytes.split_at(TIMEOUT.len().min(case.bytes.len()));
        let request = Request::post(format!("http://{address}/larder.v1.{}", calls[case.entry].0))
            .header("content-type", "application/grpc")
            .header("grpc-timeout", HeaderValue::from_bytes(deadline.trim_ascii()).unwrap_or(0.into()));
        // A new connection each time, because the server closes one that has had too many broken calls.
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        let call = async {
            let response = sender.send_request(request.body(Full::new(Bytes::copy_from_slice(body))).unwrap()).await;
            let (head, body) = response.unwrap().into_parts();
            body.collect().await.unwrap().trailers().cloned().unwrap_or(head.headers)
        };
        let status = tonic::Status::from_header_map(&timeout(CALL_TIME_MAX, call).await.unwrap());
        let code = status.expect("every call ends with a status").code();
        // A valid call may still fail, depending on what earlier cases have stored or locked.
        let is_rejected = matches!(code, Code::InvalidArgument | Code::Internal | Code::Unimplemented | Code::Unknown);
        assert!(!(case.is_intact && is_rejected), "{code:?}");
    }
}
