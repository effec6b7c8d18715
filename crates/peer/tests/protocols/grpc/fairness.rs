//! Tests that one request's large values do not starve other requests on the same link.

use std::{future::ready, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use larder_core::{
    Error, PeerService, Value, Version,
    claim::{ControlMessage, ControlReply},
    peer::{PeerResponse, PeerWrite, ReceivedGet, ServeResult, WriteOp},
    placement::SlotSet,
    testing::peer::{EchoNode, found, write},
};
use larder_peer::grpc::{
    limits::{CHUNK_LEN, PARTIAL_LEN_MAX, READY_LEN, READY_LEN_MAX},
    proto::{self, Chunk, Frame, Request, answer::Outcome, request::Op},
};
use prost::Message;
use tokio::time::timeout;

use crate::{
    node::{link, node},
    raw::{Raw, RawNode, frame},
};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

const EIGHT_MIB: usize = 8 << 20;

/// The length of the values that `MostlyCachedService` serves without loading.
const CACHED_VALUE_LEN: usize = 4 * 1024;

/// A service that responds asynchronously for the keys `loaded` and `huge`, and immediately for all others. It accepts
/// every write and control message.
struct MostlyCachedService;

impl PeerService for MostlyCachedService {
    fn serve_batch(self: Arc<Self>, questions: Vec<ReceivedGet>) -> Vec<ServeResult> {
        let reply = |question: ReceivedGet| match question.key.as_bytes() {
            b"loaded" => ServeResult::Later(Box::pin(ready(Ok(found("v"))))),
            b"huge" => ServeResult::Later(Box::pin(ready(Ok(found(vec![7; READY_LEN_MAX]))))),
            _ => ServeResult::Now(Ok(found(vec![7; CACHED_VALUE_LEN]))),
        };
        questions.into_iter().map(reply).collect()
    }

    fn serve_get(&self, question: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        EchoNode.serve_get(question)
    }

    fn write(&self, _: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        Box::pin(ready(Ok(None)))
    }

    fn control(&self, _: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        Box::pin(ready(Ok(ControlReply::Confirmed)))
    }
}

fn request(id: u64, key: &'static str, op: Op) -> Request {
    Request { id, key: key.into(), left_ms: 60_000, op: Some(op), ..Request::default() }
}

#[tokio::test]
async fn loaded_response_is_not_starved_by_cache_hits() {
    const REQUESTS_PER_FRAME: u64 = 512;
    let mut raw = Raw::hello(node(Arc::new(MostlyCachedService)).await.0).await;
    let get = || Op::Get(proto::Get { value_len_max: EIGHT_MIB as u64, ..proto::Get::default() });
    raw.send(&frame(vec![request(1, "loaded", get())]).encode_to_vec());
    // Request six times the send backlog at which the server stops reading.
    let frames = 6 * READY_LEN as u64 / (REQUESTS_PER_FRAME * CACHED_VALUE_LEN as u64);
    for number in 1..=frames {
        let requests =
            (0..REQUESTS_PER_FRAME).map(|index| request(number * REQUESTS_PER_FRAME + index + 2, "at hand", get()));
        raw.send(&frame(requests.collect()).encode_to_vec());
    }
    let mut before = 0;
    loop {
        let answers = timeout(TEST_TIMEOUT, raw.frame()).await.unwrap().answers;
        if answers.iter().any(|answer| answer.id == 1) {
            break;
        }
        before += answers.len() * CACHED_VALUE_LEN;
    }
    assert!(before <= 3 * READY_LEN, "{before} bytes arrived before the loaded response");
}

#[tokio::test]
async fn large_writes_wait_for_buffer_space_at_the_peer() {
    let (address, _node) = node(Arc::new(MostlyCachedService)).await;
    let link = link(address);
    let value = Value::from(vec![7; EIGHT_MIB]);
    let put = |_| link.write(write("k", WriteOp::Put { value: value.clone(), ttl: None }));
    let puts = join_all((0..3 * PARTIAL_LEN_MAX / EIGHT_MIB).map(put));
    for outcome in timeout(TEST_TIMEOUT, puts).await.unwrap() {
        assert!(outcome.is_ok(), "{outcome:?}");
    }
}

#[tokio::test]
async fn cancelled_write_frees_its_buffer_space() {
    let mut raw = Raw::hello(node(Arc::new(MostlyCachedService)).await.0).await;
    let put =
        |id, len: usize| request(id, "k", Op::Put(proto::Put { chunked_len: len as u64, ..proto::Put::default() }));
    // The caller cancelled the write while its frame was being built.
    raw.send(&Frame { cancelled: vec![1], ..frame(vec![put(1, PARTIAL_LEN_MAX)]) }.encode_to_vec());
    let chunk = Chunk { id: 2, data: vec![7; CHUNK_LEN].into() };
    let next = Frame { chunks: vec![chunk], ..frame(vec![put(2, CHUNK_LEN)]) };
    raw.send(&next.encode_to_vec());
    let answers = timeout(TEST_TIMEOUT, raw.frame()).await.unwrap().answers;
    assert!(matches!(&answers[..], [answer] if matches!(answer.outcome, Some(Outcome::Written(_)))), "{answers:?}");
}

#[tokio::test]
async fn peer_is_notified_when_a_large_write_is_cancelled() {
    let mut other = RawNode::with_window(64 * 1024).await;
    let link = link(other.address);
    let mut put = link.write(write("k", WriteOp::Put { value: vec![7; EIGHT_MIB].into(), ttl: None }));
    let (mut raw, first) = tokio::select! {
        outcome = &mut put => panic!("{outcome:?}"),
        started = async {
            let mut raw = other.greet().await;
            let first = raw.frame().await;
            (raw, first)
        } => started,
    };
    drop(put);
    let (id, mut sent) = (first.requests[0].id, 0);
    loop {
        let next = timeout(TEST_TIMEOUT, raw.frame()).await.unwrap();
        if next.cancelled == [id] {
            break;
        }
        sent += next.chunks.iter().map(|chunk| chunk.data.len()).sum::<usize>();
        assert!(sent < EIGHT_MIB - CHUNK_LEN, "the cancelled write was sent in full");
    }
}

#[tokio::test]
async fn applied_control_call_is_not_reported_as_refused_when_the_buffers_are_full() {
    let mut raw = Raw::hello(node(Arc::new(MostlyCachedService)).await.0).await;
    let get = Op::Get(proto::Get { value_len_max: READY_LEN_MAX as u64, ..proto::Get::default() });
    let (term, slots) = (Some(proto::Version { reading: 7, incarnation: 1 }), SlotSet::default().to_bytes().into());
    let confirm = Op::Confirm(proto::Confirm { term, slots });
    raw.send(&frame(vec![request(1, "huge", get)]).encode_to_vec());
    raw.send(&frame(vec![request(2, "", confirm)]).encode_to_vec());
    let outcome = loop {
        let answers = timeout(TEST_TIMEOUT, raw.frame()).await.unwrap().answers;
        if let Some(answer) = answers.into_iter().find(|answer| answer.id == 2) {
            break answer.outcome.unwrap();
        }
    };
    assert!(matches!(outcome, Outcome::Confirmed(_)), "{outcome:?}");
}
