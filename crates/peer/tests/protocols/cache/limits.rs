//! Tests of the limits on client calls and connections.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{Stream, StreamExt, future::join_all, stream};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use larder_peer::grpc::{
    api::{cache_client::CacheClient, key_answer::Outcome},
    limits,
    proto::{self, peer_client::PeerClient},
    status::ERROR,
};
use larder_testkit::http::channel::Channel;
use prost::Message;
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};
use tonic::{Code, body::Body};

use crate::cache::node::{PLAIN, TestServer, USERS, VALUE_LEN_MAX, delete, get, get_many, put, unwrap_error};

const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Builds a gRPC request with an arbitrary body.
fn raw_call(
    server: &TestServer,
    method: &str,
    timeout: &str,
    body: impl Stream<Item = Bytes> + Send + 'static,
) -> Request<Body> {
    let body = StreamBody::new(body.map(|bytes| Ok::<_, !>(Frame::data(bytes))));
    Request::post(format!("http://{}/{method}", server.address))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("grpc-timeout", timeout)
        .body(Body::new(body))
        .unwrap()
}

/// Returns the gRPC prefix for a message of `len` bytes.
fn prefix(len: usize) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(len).unwrap());
    bytes.freeze()
}

fn framed(message: &impl Message) -> Bytes {
    [prefix(message.encoded_len()), message.encode_to_vec().into()].concat().into()
}

/// Reads a response to its end and returns its status code and error type.
async fn read_status(response: Response<Incoming>) -> (Code, String) {
    let (head, body) = response.into_parts();
    let trailers = body.collect().await.unwrap().trailers().cloned();
    let lookup = |name: &str, headers: &HeaderMap| Some(headers.get(name)?.to_str().unwrap().to_owned());
    let header_or_trailer =
        |name: &str| lookup(name, &head.headers).or_else(|| lookup(name, trailers.as_ref()?)).unwrap_or_default();
    (Code::from_bytes(header_or_trailer("grpc-status").as_bytes()), header_or_trailer(ERROR))
}

#[tokio::test]
async fn oversized_message_is_rejected_from_its_length_prefix() {
    let server = TestServer::start().await;
    let (mut channel, _) = Channel::connect(server.address).await;
    for (method, len_max) in [
        ("larder.v1.Cache/Get", limits::MESSAGE_LEN_MAX),
        ("larder.v1.Cache/GetMany", limits::GET_MANY_LEN_MAX),
        ("larder.v1.Cache/Invalidate", limits::GET_MANY_LEN_MAX),
        ("larder.v1.Cache/Put", VALUE_LEN_MAX + limits::PUT_HEAD_LEN_MAX),
        ("grpc.health.v1.Health/Check", limits::MESSAGE_LEN_MAX),
    ] {
        let unsent = stream::iter([prefix(len_max + 1)]).chain(stream::pending());
        let response =
            timeout(TEST_TIMEOUT, channel.send(raw_call(&server, method, "30S", unsent))).await.unwrap().unwrap();
        let message = response.headers()["grpc-message"].to_str().unwrap();
        assert_eq!(message.contains("max_value"), method.ends_with("Put"), "{message}");
        assert_eq!(read_status(response).await, (Code::ResourceExhausted, "too-large".into()), "{method}");
    }
    let fits = put("k", vec![7; VALUE_LEN_MAX]);
    assert!(fits.encoded_len() > VALUE_LEN_MAX);
    server.client_on(channel).put(fits).await.unwrap();
}

#[tokio::test]
async fn slow_request_body_times_out_at_the_deadline() {
    let server = TestServer::start().await;
    let (mut channel, _) = Channel::connect(server.address).await;
    let whole = framed(&put("k", vec![7; 1000]));
    let timed_out = || (Code::DeadlineExceeded, "timed-out".to_owned());
    for sent in [0, 3, 5, 6, whole.len() - 1, whole.len()] {
        let part = stream::iter([whole.slice(..sent)]).chain(stream::pending());
        let put = raw_call(&server, "larder.v1.Cache/Put", "300m", part);
        let response = timeout(TEST_TIMEOUT, channel.send(put)).await.unwrap().unwrap();
        assert_eq!(read_status(response).await, timed_out(), "after {sent} bytes");
    }
    assert_eq!(server.group(PLAIN).store_stats().items(), 0, "an incomplete request must not be applied");
    let in_pieces = stream::iter(whole.chunks(1).map(Bytes::copy_from_slice).collect::<Vec<_>>());
    let put = raw_call(&server, "larder.v1.Cache/Put", "10S", in_pieces);
    assert_eq!(read_status(channel.send(put).await.unwrap()).await.0, Code::Ok);
}

#[tokio::test]
async fn puts_that_wait_for_memory_do_not_block_their_connection() {
    let server = TestServer::start().await;
    let (channel, _) = Channel::connect(server.address).await;
    let whole = framed(&put("large", vec![7; VALUE_LEN_MAX / 2]));
    let (resume, resumed) = watch::channel(false);
    let mut puts = Vec::new();
    // The first puts take the connection's budget and pause. The others send more than its window holds.
    let pausing = limits::CONNECTION_MESSAGES_LEN_MAX / whole.len();
    for number in 0..pausing + 2 * limits::CONNECTION_WINDOW as usize / whole.len() {
        let (mut channel_clone, mut resumed, rest) = (channel.clone(), resumed.clone(), whole.slice(100..));
        let rest = stream::once(async move {
            resumed.wait_for(|is_resumed| *is_resumed || number >= pausing).await.unwrap();
            rest
        });
        let call = raw_call(&server, "larder.v1.Cache/Put", "60S", stream::iter([whole.slice(..100)]).chain(rest));
        puts.push(tokio::spawn(async move { read_status(channel_clone.send(call).await.unwrap()).await.0 }));
        let mut client = server.client_on(channel.clone());
        timeout(TEST_TIMEOUT, client.put(put("small", vec![7; 1000]))).await.unwrap().unwrap();
    }
    resume.send(true).unwrap();
    for put in puts {
        assert_eq!(put.await.unwrap(), Code::Ok);
    }
}

#[tokio::test]
async fn malformed_messages_and_unknown_services_are_rejected() {
    let server = TestServer::start().await;
    let (mut channel, _) = Channel::connect(server.address).await;
    let garbage = Bytes::from_static(b"\0\0\0\0\x04\xff\xff\xff\xff");
    for (method, body, expected) in [
        ("larder.v1.Cache/Get", garbage, Code::Internal),
        ("larder.v1.Cache/Get", Bytes::new(), Code::Internal),
        ("larder.v1.Cache/Get", Bytes::from_static(b"\0\0"), Code::Internal),
        ("larder.v1.Cache/Fly", Bytes::new(), Code::Unimplemented),
        ("larder.v2.Cache/Get", Bytes::new(), Code::Unimplemented),
        ("larder.peer.v1.Peer/Fly", Bytes::new(), Code::Unimplemented),
        ("", Bytes::new(), Code::Unimplemented),
        ("larder.v1.Cache", Bytes::new(), Code::Unimplemented),
    ] {
        let call = raw_call(&server, method, "10S", stream::iter([body]));
        let response = timeout(TEST_TIMEOUT, channel.send(call)).await.unwrap().unwrap();
        assert_eq!(read_status(response).await.0, expected, "{method}");
    }
}

#[tokio::test]
async fn oversized_headers_are_rejected_without_closing_the_connection() {
    let server = TestServer::start().await;
    let (mut channel, _) = Channel::connect(server.address).await;
    let mut long = raw_call(&server, "larder.v1.Cache/Get", "10S", stream::iter([framed(&get(PLAIN, "k"))]));
    long.headers_mut().insert("x-long", "y".repeat(limits::HEADERS_LEN_MAX as usize).parse().unwrap());
    let refused = timeout(TEST_TIMEOUT, channel.send(long)).await.unwrap();
    assert!(refused.is_err() || refused.is_ok_and(|response| response.status() == 431));
    assert_eq!(unwrap_error(server.client_on(channel).get(get(PLAIN, "k")).await).0, Code::NotFound);
}

#[tokio::test]
async fn calls_beyond_the_stream_limit_wait_in_the_client() {
    let server = TestServer::start().await;
    let client = server.client().await;
    server.origin.close_gate();
    let count = limits::STREAMS_MAX as usize * 2;
    let calls = (0..count).map(|number| {
        let mut client = client.clone();
        tokio::spawn(async move { client.get(get(USERS, format!("k{number}"))).await })
    });
    let calls: Vec<_> = calls.collect();
    let started = limits::STREAMS_MAX as usize;
    timeout(TEST_TIMEOUT, server.origin.wait_for_requests(started)).await.unwrap();
    for _ in 0..1000 {
        tokio::task::yield_now().await;
    }
    assert_eq!(server.origin.requests(), started);
    server.origin.let_through(count);
    for (number, call) in calls.into_iter().enumerate() {
        let value = call.await.unwrap().unwrap().into_inner().value.unwrap();
        assert_eq!(value.data, format!("k{number}=0"));
    }
}

#[tokio::test]
async fn get_many_is_limited_to_64_mib_and_reports_keys_that_do_not_fit() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    let value = Bytes::from(vec![7; VALUE_LEN_MAX]);
    let fitting = larder_core::group::GET_MANY_VALUES_LEN_MAX / VALUE_LEN_MAX;
    let keys: Vec<String> = (0..=fitting).map(|number| number.to_string()).collect();
    for key in &keys {
        client.put(put(key, value.clone())).await.unwrap();
    }
    client.put(put("small", "")).await.unwrap();
    let requested = keys.iter().map(String::as_str).chain(["small"]);
    let answers = client.get_many(get_many(PLAIN, requested)).await.unwrap().into_inner().answers;
    let results: Vec<Result<usize, String>> = answers
        .into_iter()
        .map(|answer| match answer.outcome.unwrap() {
            Outcome::Value(value) => Ok(value.data.len()),
            Outcome::Failed(failed) => Err(failed.r#type),
            Outcome::NotFound(_) => panic!("the key should exist"),
        })
        .collect();
    let mut expected = vec![Ok(VALUE_LEN_MAX); fitting];
    expected.extend([Err("too-large".to_owned()), Ok(0)]);
    assert_eq!(results, expected);
}

/// Returns a peer's handshake frame.
fn hello(server: &TestServer) -> proto::Frame {
    let hello = proto::Hello {
        protocol_version: 3,
        name: "z".into(),
        incarnation: 9,
        wall_ms: server.node.identity().wall_ms(),
        ..proto::Hello::default()
    };
    proto::Frame { hello: Some(hello), ..proto::Frame::default() }
}

#[tokio::test]
async fn an_exchange_and_calls_share_a_connection() {
    let server = TestServer::start().await;
    let (channel, closed) = Channel::connect(server.address).await;
    let mut client = server.client_on(channel.clone());
    let uri: http::Uri = format!("http://{}", server.address).parse().unwrap();
    let (send, mut sent) = mpsc::unbounded_channel();
    let frames = stream::poll_fn(move |cx| sent.poll_recv(cx));
    send.send(hello(&server)).unwrap();
    let mut answers =
        PeerClient::with_origin(channel.clone(), uri.clone()).exchange(frames).await.unwrap().into_inner();
    assert!(answers.message().await.unwrap().unwrap().hello.is_some());
    client.put(put("k", "v")).await.unwrap();
    let op = proto::Get { value_len_max: 100, ..proto::Get::default() };
    let request = proto::Request {
        id: 7,
        group: 0,
        key: "k".into(),
        left_ms: 10_000,
        op: Some(proto::request::Op::Get(op)),
        ..proto::Request::default()
    };
    send.send(proto::Frame { groups: vec![PLAIN.into()], requests: vec![request], ..Default::default() }).unwrap();
    let answer = answers.message().await.unwrap().unwrap().answers.remove(0);
    let Some(proto::answer::Outcome::Found(found)) = answer.outcome else { panic!("{answer:?}") };
    assert_eq!((answer.id, &found.value.unwrap()[..]), (7, &b"v"[..]));

    let second = PeerClient::with_origin(channel, uri).exchange(stream::iter([hello(&server)])).await;
    assert_eq!(second.unwrap_err().code(), Code::FailedPrecondition, "only one exchange is allowed");

    // Ending the exchange closes the connection, but calls in progress still finish.
    server.origin.close_gate();
    let mut running = client.clone();
    let running = tokio::spawn(async move { running.get(get(USERS, "k")).await });
    timeout(TEST_TIMEOUT, server.origin.wait_for_requests(1)).await.unwrap();
    client.delete(delete(PLAIN, "k")).await.unwrap();
    drop(send);
    wait_until_closed(client).await;
    server.origin.let_through(1);
    assert_eq!(running.await.unwrap().unwrap().into_inner().value.unwrap().data, "k=0");
    timeout(TEST_TIMEOUT, closed).await.unwrap().unwrap();
}

#[tokio::test]
async fn exchange_without_a_hello_closes_its_connection() {
    let server = TestServer::start().await;
    let (mut channel, _) = Channel::connect(server.address).await;
    let nothing = framed(&proto::Frame::default());
    let exchange = raw_call(&server, "larder.peer.v1.Peer/Exchange", "10S", stream::iter([nothing]));
    assert_eq!(read_status(channel.send(exchange).await.unwrap()).await.0, Code::FailedPrecondition);
    wait_until_closed(server.client_on(channel)).await;
}

/// Makes calls until the connection rejects them.
async fn wait_until_closed(mut client: CacheClient<Channel>) {
    let calls =
        async { while client.get(get(PLAIN, "k")).await.is_err_and(|status| status.code() == Code::NotFound) {} };
    timeout(TEST_TIMEOUT, calls).await.unwrap();
}

/// The node buffers a stalled client's responses up to a limit, without delaying other clients.
#[tokio::test]
async fn client_that_stops_reading_blocks_only_itself() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    client.put(put("long", vec![7; VALUE_LEN_MAX])).await.unwrap();
    let (channel, _) = Channel::connect(server.address).await;
    let unread = (0..10).map(|_| {
        let body = stream::iter([framed(&get(PLAIN, "long"))]);
        let (mut channel, call) = (channel.clone(), raw_call(&server, "larder.v1.Cache/Get", "1S", body));
        async move { channel.send(call).await.unwrap() }
    });
    let unread = timeout(TEST_TIMEOUT, join_all(unread)).await.unwrap();
    let mut other = server.client().await;
    for client in [&mut client, &mut other] {
        let read = timeout(TEST_TIMEOUT, client.get(get(PLAIN, "long"))).await.unwrap().unwrap();
        assert_eq!(read.into_inner().value.unwrap().data.len(), VALUE_LEN_MAX);
    }
    let read = timeout(TEST_TIMEOUT, join_all(unread.into_iter().map(read_status))).await.unwrap();
    let fitting = limits::CONNECTION_MESSAGES_LEN_MAX / VALUE_LEN_MAX;
    assert_eq!(read.iter().filter(|(code, _)| *code == Code::Ok).count(), fitting, "buffered responses stay readable");
    assert!(read.iter().filter(|(code, _)| *code != Code::Ok).all(|(_, kind)| kind == "overloaded"), "{read:?}");
}
