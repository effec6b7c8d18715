//! Tests of values that are large enough to be sent in chunks.

use std::sync::Arc;

use crate::{
    node::{WALL_MS, link, node},
    raw::{Raw, RawNode, connect, frame, hello},
};
use futures_util::future::{BoxFuture, join_all};
use larder_core::{
    Error, PeerService, Value, Version,
    peer::{PeerGet, PeerResponse, PeerWrite, ReceivedGet, ServeResult, WriteOp},
    testing::peer::{EchoNode, deadline, found, get_request, write},
};
use larder_peer::grpc::{
    limits::CHUNK_LEN,
    proto::{self, Frame, Request, answer::Outcome, request::Op},
};
use prost::Message;

/// A stream's window of 8 MiB can pass during each round trip. This is larger than what passes during three, with the
/// socket buffers.
const LARGE_VALUE_LEN: usize = 56 << 20;

fn long_value() -> Vec<u8> {
    (0..32).map(|part| vec![part; LARGE_VALUE_LEN / 32]).collect::<Vec<_>>().concat()
}

/// A service that returns a large value for `big` and echoes all other keys.
struct BigNode(Value);

impl PeerService for BigNode {
    fn serve_batch(self: Arc<Self>, requests: Vec<ReceivedGet>) -> Vec<ServeResult> {
        let answer = |request: ReceivedGet| match request.key.as_bytes() {
            b"big" => found(self.0.clone()),
            key => found(key.to_vec()),
        };
        requests.into_iter().map(|request| ServeResult::Now(Ok(answer(request)))).collect()
    }

    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        EchoNode.serve_get(request)
    }

    /// Asserts that all bytes of the value are equal, to detect mixed-up chunks.
    fn write(&self, write: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        Box::pin(async move {
            let WriteOp::Put { value, .. } = &write.op else { return Ok(None) };
            assert!(value[..] == vec![value[0]; value.len()]);
            Ok(Some("0193a5c8e00000010000002a".parse().unwrap()))
        })
    }
}

#[tokio::test]
async fn large_response_does_not_block_small_ones() {
    let (address, _node) = node(Arc::new(BigNode(long_value().into()))).await;
    let link = link(address);
    link.probe(deadline()).await.unwrap();
    let big = link.get(PeerGet { value_len_max: LARGE_VALUE_LEN, ..get_request("big") });
    let mut big = std::pin::pin!(big);
    for round in 0..3 {
        let key = format!("key {round}");
        tokio::select! {
            biased;
            answer = link.get(get_request(key.clone())) => assert_eq!(answer.unwrap(), found(key)),
            _ = &mut big => panic!("the long one came first"),
        }
    }
    let Ok(PeerResponse::Found { value: Some(value), .. }) = big.await else { panic!("a value") };
    assert!(value[..] == long_value());
}

#[tokio::test]
async fn large_and_small_writes_are_interleaved_correctly() {
    let (address, _node) = node(Arc::new(BigNode(long_value().into()))).await;
    let link = link(address);
    let put = |number: usize| {
        let len = if number.is_multiple_of(2) { 5 << 20 } else { 10 };
        let value = Value::new(vec![u8::try_from(number).unwrap(); len]);
        link.write(write("k", WriteOp::Put { value, ttl: None }))
    };
    for outcome in join_all((0..8).map(put)).await {
        assert!(outcome.unwrap().is_some());
    }
}

/// An HTTP/2 window that keeps the sender from running far ahead of the reader.
const SMALL_WINDOW: u32 = 64 * 1024;

/// Maximum bytes of a large value that may precede a small message queued during its transfer: the window, the HTTP/2
/// buffer and one chunk.
const AHEAD_MAX: usize = 1024 * 1024;

const EIGHT_MIB: usize = 8 << 20;

fn get_frame(id: u64) -> Vec<u8> {
    let op = Op::Get(proto::Get { value_len_max: EIGHT_MIB as u64, ..proto::Get::default() });
    let key = if id == 0 { "big".into() } else { format!("key {id}").into() };
    let request = Request { id, group: 0, key, left_ms: 60_000, op: Some(op), ..Request::default() };
    frame(vec![request]).encode_to_vec()
}

fn chunk_bytes(frame: &Frame) -> usize {
    assert!(frame.chunks.iter().all(|chunk| chunk.data.len() <= CHUNK_LEN));
    frame.chunks.iter().map(|chunk| chunk.data.len()).sum()
}

#[tokio::test]
async fn small_response_overtakes_most_of_a_large_one() {
    let (address, _node) = node(Arc::new(BigNode(vec![7; EIGHT_MIB].into()))).await;
    let mut raw = Raw::begin_over(connect(address).await, &hello(WALL_MS).encode_to_vec(), SMALL_WINDOW).await.unwrap();
    raw.expect_hello().await;
    raw.send(&get_frame(0));
    let (mut total, mut ahead, mut sent) = (0, 0, 0);
    while total < EIGHT_MIB {
        let frame = raw.frame().await;
        total += chunk_bytes(&frame);
        ahead += chunk_bytes(&frame);
        for answer in &frame.answers {
            if answer.id > 0 {
                assert!(matches!(&answer.outcome, Some(Outcome::Found(found)) if found.value.is_some()));
                assert!(ahead <= AHEAD_MAX, "{ahead} bytes came before a short answer");
            }
        }
        // Keep one small get outstanding while the large value is in flight.
        if sent == 0 || frame.answers.iter().any(|answer| answer.id == sent) {
            (sent, ahead) = (sent + 1, 0);
            raw.send(&get_frame(sent));
        }
    }
    assert!(sent > 5, "{sent}");
}

#[tokio::test]
async fn small_request_overtakes_most_of_a_large_write() {
    let mut peer = RawNode::with_window(SMALL_WINDOW).await;
    let link = link(peer.address);
    let put = WriteOp::Put { value: vec![7; EIGHT_MIB].into(), ttl: None };
    let (write, get) = (link.write(write("big", put)), async {
        let mut raw = peer.greet().await;
        let (mut total, mut ahead, mut sent) = (0, 0, Vec::new());
        let spawn_get = |number: usize| {
            let link = link.clone();
            tokio::spawn(async move { link.get(get_request(format!("key {number}"))).await })
        };
        while total < EIGHT_MIB {
            let frame = raw.frame().await;
            total += chunk_bytes(&frame);
            ahead += chunk_bytes(&frame);
            let is_short = |request: &Request| matches!(request.op, Some(Op::Get(_)));
            if sent.is_empty() || frame.requests.iter().any(is_short) {
                assert!(ahead <= AHEAD_MAX, "{ahead} bytes came before a small request");
                sent.push(spawn_get(sent.len()));
                ahead = 0;
            }
        }
        assert!(sent.len() > 5, "{}", sent.len());
        raw.break_off();
    });
    let (outcome, ()) = tokio::join!(write, get);
    assert!(outcome.is_err(), "it was not answered");
}
