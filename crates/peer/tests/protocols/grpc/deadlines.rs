//! Requests carry their remaining time to the peer, which rejects those that have expired.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use larder_core::{
    Error, Key, PeerService, Version,
    peer::{PeerError, PeerGet, PeerResponse, PeerWrite, ReceivedGet},
    testing::peer::{EchoNode, found, get_request},
};
use larder_peer::grpc::{
    limits::DEADLINE_MAX,
    proto::{self, Answer, Request, answer::Outcome, request::Op},
};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep};

use crate::{
    node::{WALL_MS, link, node},
    raw::{Raw, RawNode, frame, hello},
};

/// A service that records the key and deadline of every request.
#[derive(Default)]
struct RecordingService(Mutex<Vec<(Key, Instant)>>);

impl PeerService for RecordingService {
    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        self.0.lock().push((request.key.clone(), request.deadline));
        EchoNode.serve_get(request)
    }

    fn write(&self, write: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        self.0.lock().push((write.key.clone(), write.deadline));
        EchoNode.write(write)
    }
}

fn request(id: u64, left_ms: u64, op: Op) -> Request {
    Request { id, group: 0, key: format!("key {id}").into(), left_ms, op: Some(op), ..Request::default() }
}

fn get() -> Op {
    Op::Get(proto::Get { value_len_max: 1024, ..proto::Get::default() })
}

#[tokio::test]
async fn expired_request_is_rejected_without_being_served() {
    let recorder = Arc::new(RecordingService::default());
    let mut raw = Raw::hello(node(recorder.clone()).await.0).await;
    let put = proto::Put { value: "v".into(), ..proto::Put::default() };
    let expired = [get(), Op::Put(put), Op::Delete(proto::Delete::default())];
    let expired = expired.into_iter().zip(1..).map(|(op, id)| request(id, 0, op));
    raw.send(&frame(expired.chain([request(4, 1_000, get())]).collect()).encode_to_vec());
    let mut answers: Vec<Answer> = Vec::new();
    while answers.len() < 4 {
        answers.extend(raw.frame().await.answers);
    }
    for answer in answers {
        match (answer.id, answer.outcome) {
            (1..=3, Some(Outcome::Failed(failed))) => assert_eq!(failed.slug, "timed-out"),
            (4, Some(Outcome::Found(_))) => {}
            peer => panic!("{peer:?}"),
        }
    }
    let keys: Vec<Key> = recorder.0.lock().iter().map(|(key, _)| key.clone()).collect();
    assert_eq!(keys, [Key::new("key 4").unwrap()]);
}

#[tokio::test]
async fn timeout_is_capped_at_one_minute() {
    let recorder = Arc::new(RecordingService::default());
    let mut raw = Raw::hello(node(recorder.clone()).await.0).await;
    raw.send(&frame(vec![request(1, u64::MAX, get())]).encode_to_vec());
    raw.frame().await;
    assert!(recorder.0.lock()[0].1 <= Instant::now() + DEADLINE_MAX);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn request_carries_the_time_remaining_when_it_is_sent() {
    const WAITED: Duration = Duration::from_millis(200);
    let mut peer = RawNode::start().await;
    let link = link(peer.address);
    let start = Instant::now();
    let spawn_get = |key: &'static str, time: Duration| {
        let link = link.clone();
        tokio::spawn(async move { link.get(PeerGet { deadline: start + time, ..get_request(key) }).await })
    };
    let (brief, long) = (spawn_get("brief", WAITED / 2), spawn_get("long", Duration::from_secs(5)));
    let mut raw = peer.accept().await;
    raw.expect_hello().await;
    sleep(WAITED).await;
    // This request expired while it waited for the handshake.
    assert!(matches!(brief.await.unwrap(), Err(PeerError::TimedOut)));
    raw.send(&hello(WALL_MS).encode_to_vec());
    let sent = raw.frame().await;
    let took_ms = start.elapsed().as_millis() as u64 + 1;
    let [Request { id, key, left_ms, .. }] = &sent.requests[..] else { panic!("{sent:?}") };
    assert_eq!(key, "long");
    assert!((5_000 - took_ms..=5_000 - WAITED.as_millis() as u64).contains(left_ms), "{left_ms}");
    let answer = proto::Found { value: Some("v".into()), ..proto::Found::default() };
    let answer = Answer { id: *id, outcome: Some(Outcome::Found(answer)) };
    raw.respond([answer]);
    assert_eq!(long.await.unwrap().unwrap(), found("v"));
}
