//! Checks that memory use stays bounded under heavy load and with hostile peers.
//!
//! Both ends of the link run in this process, so the measurements include both.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use larder_core::{
    Error, ErrorKind, PeerService, Version,
    claim::{ControlCall, ControlMessage},
    peer::{PeerError, PeerGet, PeerResponse, PeerWrite, ReceivedGet, SendDecision, WriteOp},
    testing::peer::{deadline, found, get_request, get_with_send_hook, write},
};
use larder_peer::grpc::{
    limits,
    proto::{self, Answer, Chunk, Frame, Request, answer::Outcome, request::Op},
};
use larder_testkit::isolation::passed_in_own_process;
use prost::Message;
use tokio::{sync::Semaphore, time::timeout};

use crate::{
    fuzz::ALLOCATOR,
    node::{link, node},
    raw::{self, Raw, RawNode, frame, framed, update_copy},
};

const MIB: usize = 1 << 20;

/// The time allowed for the other side to react to a frame.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The baseline memory of a link and a connection: buffers, tasks and HTTP/2 state.
const FIXED_OVERHEAD: usize = 4 * MIB;

/// Measures the memory allocated since its creation.
struct MemoryGauge(usize);

impl MemoryGauge {
    fn start() -> Self {
        ALLOCATOR.reset_peak_usage();
        Self(ALLOCATOR.current_usage())
    }

    fn peak_bytes(&self) -> usize {
        ALLOCATOR.peak_usage() - self.0
    }

    #[track_caller]
    fn assert_below(&self, bytes: usize) {
        println!("{} KiB of {} KiB", self.peak_bytes() / 1024, bytes / 1024);
        assert!(self.peak_bytes() < bytes, "{} bytes are more than {bytes}", self.peak_bytes());
    }
}

/// A service that blocks each request until it gets a semaphore permit. Each key starts with the size of its value.
struct GatedService(Semaphore);

impl GatedService {
    fn new() -> Arc<Self> {
        Arc::new(Self(Semaphore::new(0)))
    }
}

impl PeerService for GatedService {
    fn serve_get(&self, question: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        Box::pin(async move {
            let len = str::from_utf8(question.key.as_bytes()).unwrap().split(' ').next().unwrap().parse().unwrap();
            let _permit = self.0.acquire().await;
            tokio::task::yield_now().await;
            Ok(found(vec![0; len]))
        })
    }

    fn write(&self, write: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        Box::pin(async move {
            let _permit = self.0.acquire().await;
            drop(write);
            Ok(None)
        })
    }
}

fn request(id: u64, key: impl Into<Bytes>, op: Op) -> Request {
    Request { id, group: 0, key: key.into(), left_ms: 60_000, op: Some(op), ..Request::default() }
}

fn get() -> Op {
    Op::Get(proto::Get { value_len_max: u64::MAX, ..proto::Get::default() })
}

fn chunked(len: u64) -> Op {
    Op::Put(proto::Put { chunked_len: len, ..proto::Put::default() })
}

/// Sends a ping and returns the responses that arrive before the pong.
async fn until_pong(raw: &mut Raw, id: u64) -> Vec<Answer> {
    raw.send(&frame(vec![Request { id, op: Some(Op::Ping(proto::Ping {})), ..Request::default() }]).encode_to_vec());
    let mut answers = Vec::new();
    let pong = async {
        loop {
            for answer in raw.frame().await.answers {
                if answer.id == id {
                    return;
                }
                answers.push(answer);
            }
        }
    };
    timeout(TEST_TIMEOUT, pong).await.unwrap();
    answers
}

fn count_errors(answers: &[Answer], slug: &str) -> usize {
    let failed = |answer: &&Answer| matches!(&answer.outcome, Some(Outcome::Failed(failed)) if failed.slug == slug);
    answers.iter().filter(failed).count()
}

#[tokio::test]
async fn memory_per_concurrent_caller_is_small() {
    const CALLERS: usize = 10_000;
    /// The budget for both ends of the link and the caller's own state.
    const BYTES_PER_CALLER: usize = 4 * 1024;
    if passed_in_own_process() {
        return;
    }
    let gauge = MemoryGauge::start();
    let slow = GatedService::new();
    let (address, _node) = node(slow.clone()).await;
    let link = link(address);
    let send_get = |number| get_with_send_hook(&link, get_request(format!("100 {number}")), SendDecision::Send);
    for _ in 0..2 {
        let answers: Vec<_> = (0..CALLERS).map(send_get).collect();
        tokio::task::yield_now().await;
        slow.0.add_permits(CALLERS);
        assert!(join_all(answers).await.iter().all(Result::is_ok));
    }
    gauge.assert_below(CALLERS * BYTES_PER_CALLER + FIXED_OVERHEAD);
}

#[tokio::test]
async fn announced_but_unsent_writes_use_little_memory() {
    if passed_in_own_process() {
        return;
    }
    let (address, _node) = node(GatedService::new()).await;
    let mut raw = Raw::hello(address).await;
    let gauge = MemoryGauge::start();
    raw.send(&frame((0..100).map(|id| request(id, "k", chunked(64 << 20))).collect()).encode_to_vec());
    assert_eq!(count_errors(&until_pong(&mut raw, u64::MAX).await, "overloaded"), 99);
    let mut raw = Raw::hello(address).await;
    let mut refused = 0;
    for part in 0..2 {
        let requests = (0..10_000).map(|id| request(part * 10_000 + id, "k", chunked(1)));
        raw.send(&frame(requests.collect()).encode_to_vec());
        refused += count_errors(&until_pong(&mut raw, u64::MAX).await, "overloaded");
    }
    assert_eq!(refused, 20_000 - limits::PARTIAL_COUNT_MAX);
    gauge.assert_below(16 * MIB);
}

#[tokio::test]
async fn peer_that_stops_reading_uses_bounded_memory() {
    if passed_in_own_process() {
        return;
    }
    let slow = GatedService::new();
    slow.0.add_permits(1);
    let (address, _node) = node(slow).await;
    let raw = Raw::hello(address).await;
    let gauge = MemoryGauge::start();
    raw.send(&frame((0..1_000).map(|id| request(id, format!("{MIB} {id}"), get())).collect()).encode_to_vec());
    // A second peer is still served. Its requests also give the node time to reach its peak memory use.
    let peer = link(address);
    for number in 0..200 {
        peer.get(get_request(format!("100 {number}"))).await.unwrap();
    }
    gauge.assert_below(2 * limits::READY_LEN_MAX + raw::WIDE as usize + 16 * MIB);
}

#[tokio::test]
async fn slow_requests_are_limited_and_do_not_retain_their_frames() {
    const FRAMES: u64 = 64;
    if passed_in_own_process() {
        return;
    }
    let (address, _node) = node(GatedService::new()).await;
    let mut raw = Raw::hello(address).await;
    let gauge = MemoryGauge::start();
    let requests = (0..10_000).map(|id| request(id, format!("100 {id}"), get()));
    raw.send(&frame(requests.collect()).encode_to_vec());
    let refused = count_errors(&until_pong(&mut raw, u64::MAX).await, "overloaded");
    assert_eq!(refused, 10_000 - limits::TASKS_MAX);
    gauge.assert_below(32 * MIB);

    let mut raw = Raw::hello(address).await;
    let gauge = MemoryGauge::start();
    for id in 0..FRAMES {
        // Pad the frame with an unsolicited chunk. A pending write's key must not keep that buffer alive.
        let filler = Frame { chunks: vec![Chunk { id: 1, data: vec![0; 900_000].into() }], ..Frame::default() };
        let put = Op::Put(proto::Put { value: "v".into(), ..proto::Put::default() });
        let ops = [Op::Delete(proto::Delete::default()), put];
        let requests = ops.into_iter().map(|op| request(id, format!("100 {id}"), op)).collect();
        let mut bytes = filler.encode_to_vec();
        bytes.extend(frame(requests).encode_to_vec());
        raw.send(&bytes);
        until_pong(&mut raw, u64::MAX).await;
    }
    gauge.assert_below(16 * MIB);
}

/// An empty element takes two bytes on the wire but far more once decoded.
#[tokio::test]
async fn frame_of_empty_elements_does_not_amplify_memory() {
    if passed_in_own_process() {
        return;
    }
    let (address, _node) = node(GatedService::new()).await;
    for field in [0x2a, 0x32] {
        let mut raw = Raw::hello(address).await;
        let gauge = MemoryGauge::start();
        raw.send(&[field, 0].repeat(limits::REQUEST_FRAME_LEN_MAX / 2));
        let reason = timeout(TEST_TIMEOUT, raw.end()).await.unwrap();
        assert!(reason.contains("fields"), "{reason}");
        gauge.assert_below(8 * MIB);
    }
    for field in [0x2a, 0x32] {
        let mut peer = RawNode::start().await;
        let link = link(peer.address);
        let gauge = MemoryGauge::start();
        let bomb = async {
            let mut raw = peer.greet().await;
            raw.frame().await;
            raw.send(&[field, 0].repeat(limits::RESPONSE_FRAME_LEN_MAX / 2));
            raw.end().await;
        };
        let (outcome, ()) = tokio::join!(link.write(write("k", WriteOp::Delete)), bomb);
        assert!(outcome.is_err());
        gauge.assert_below(32 * MIB);
    }
}

/// Nested lists are not covered by the frame's top-level field count.
#[tokio::test]
async fn nested_list_of_empty_elements_does_not_amplify_memory() {
    if passed_in_own_process() {
        return;
    }
    let empty = |len: usize| Bytes::from([0x0a, 0].repeat((len - 1_000) / 2));
    let (address, _node) = node(GatedService::new()).await;
    let mut raw = Raw::hello(address).await;
    let gauge = MemoryGauge::start();
    let update = update_copy(empty(limits::REQUEST_FRAME_LEN_MAX));
    raw.send(&frame(vec![request(1, "", update)]).encode_to_vec());
    assert_eq!(count_errors(&until_pong(&mut raw, u64::MAX).await, "bad-request"), 1);
    gauge.assert_below(8 * MIB);

    let mut peer = RawNode::start().await;
    let link = link(peer.address);
    let gauge = MemoryGauge::start();
    let bomb = async {
        let mut raw = peer.greet().await;
        let id = raw.frame().await.requests[0].id;
        let claimed = proto::Claimed { responses: empty(limits::RESPONSE_FRAME_LEN_MAX), ..proto::Claimed::default() };
        raw.respond([Answer { id, outcome: Some(Outcome::Claimed(claimed)) }]);
        raw
    };
    let reconcile =
        ControlMessage::new("a".into(), 1, ControlCall::Reconcile { served_your_slots: true, is_starting: true });
    let (reply, _raw) = tokio::join!(link.control(reconcile, deadline()), bomb);
    assert!(matches!(reply, Err(PeerError::Unreachable { sent: true, .. })), "{reply:?}");
    gauge.assert_below(32 * MIB);
}

#[tokio::test]
async fn chunked_response_to_a_write_is_not_buffered() {
    if passed_in_own_process() {
        return;
    }
    let mut peer = RawNode::start().await;
    let link = link(peer.address);
    let gauge = MemoryGauge::start();
    let flood = async {
        let mut raw = peer.greet().await;
        let id = raw.frame().await.requests[0].id;
        let found = proto::Found { chunked_len: u64::MAX, ..proto::Found::default() };
        raw.respond([Answer { id, outcome: Some(Outcome::Found(found)) }]);
        let piece = Frame { chunks: vec![Chunk { id, data: vec![0; limits::CHUNK_LEN].into() }], ..Frame::default() };
        let piece = framed(&piece.encode_to_vec());
        (0..400).for_each(|_| raw.send_bytes(piece.clone()));
        raw
    };
    let (outcome, mut raw) = tokio::join!(link.write(write("k", WriteOp::Delete)), flood);
    assert!(matches!(outcome, Err(PeerError::Unreachable { sent: true, .. })), "{outcome:?}");
    // The pong follows the chunks, so receiving it proves that they were all read.
    let (alive, ()) = tokio::join!(link.probe(deadline()), async {
        let id = raw.frame().await.requests[0].id;
        let pong = Answer { id, outcome: Some(Outcome::Pong(proto::Ping {})) };
        raw.respond([pong]);
    });
    assert!(alive.is_ok());
    gauge.assert_below(32 * MIB);
}

#[tokio::test]
async fn incomplete_chunked_responses_are_limited() {
    const REQUEST_COUNT: usize = 60;
    const LEN: usize = 8 * MIB;
    if passed_in_own_process() {
        return;
    }
    let mut peer = RawNode::start().await;
    let link = link(peer.address);
    let gauge = MemoryGauge::start();
    let send_get = |number: usize| {
        let question = PeerGet { value_len_max: LEN, ..get_request(format!("key {number}")) };
        get_with_send_hook(&link, question, SendDecision::Send)
    };
    let mut answers: Vec<_> = (0..REQUEST_COUNT).map(send_get).collect();
    let mut raw = peer.greet().await;
    let sent = raw.requests(REQUEST_COUNT).await;
    let found = proto::Found { chunked_len: LEN as u64, ..proto::Found::default() };
    let announced = sent.iter().map(|sent| Answer { id: sent.id, outcome: Some(Outcome::Found(found.clone())) });
    raw.respond(announced);
    for sent in sent {
        let chunks = vec![Chunk { id: sent.id, data: vec![0; 1_000].into() }];
        raw.send(&Frame { chunks, ..Frame::default() }.encode_to_vec());
    }
    for refused in answers.split_off(limits::ANNOUNCED_LEN_MAX / LEN) {
        let answer = timeout(TEST_TIMEOUT, refused).await.unwrap();
        assert!(matches!(answer, Err(PeerError::Remote(error)) if error.kind() == ErrorKind::Overloaded));
    }
    drop(raw);
    gauge.assert_below(16 * MIB);
}
