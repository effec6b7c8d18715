//! A value with more than 15 tags arrives whole in every kind of message.

use std::{future::ready, sync::Arc, time::Duration};

use larder_core::{
    Change, Key, PeerClient, Value, Version,
    behind::{Record, RecordKey, RecordsCall, RecordsOp, RecordsReply},
    claim::{ControlCall, ControlMessage, ControlReply},
    internal::{EntryPage, MoveOp, MoveReply, PageRequest, PeerEntry, SourceId},
    peer::{PeerError, PeerMeta, PeerResponse, PeerWrite, WriteOp},
    store::TagList,
    testing::{
        peer::{GetHandler, WriteHandler, deadline, get_request, write},
        slots::ControlCallHandler,
    },
    version::HybridTime,
};
use larder_peer::grpc::{
    limits::CHUNK_LEN,
    proto::{self, Answer, Request, answer::Outcome, request::Op},
};
use prost::Message;

use crate::{
    node::{link, node},
    raw::{Raw, RawNode, frame},
};

fn tagged(count: usize) -> Value {
    Value::from("v").with_tag_list(TagList::from_names((0..count).map(usize::to_be_bytes)).unwrap())
}

fn meta() -> PeerMeta {
    PeerMeta { version: Version::ZERO, age: Duration::ZERO, ttl_left: None, load_start: HybridTime::from_bits(9) }
}

fn leased(count: usize) -> PeerResponse {
    PeerResponse::Found { value: Some(tagged(count)), meta: Some(meta()), lease: Some(Duration::from_secs(1)) }
}

/// Returns the calls and replies that carry a page's entry and a replica, each with `count` tags.
fn control_calls(count: usize) -> [(ControlCall, ControlReply); 2] {
    let (key, term, value) = (Key::new("k").unwrap(), Version::new(HybridTime::from_bits(7), 1), tagged(count));
    let record = Record::new(RecordKey::new("g", key.clone()).at(term), Change::Put(value.clone()));
    let records = vec![record.with_ttl(Some(Duration::from_secs(5)))];
    let read = MoveOp::Fetch(SourceId::Release(term), PageRequest::Miss(key.clone()));
    let entry = PeerEntry { key, value: Some(value), meta: meta(), stale_for: Duration::ZERO, rank: None };
    let page = EntryPage { entries: vec![entry], ..EntryPage::default() };
    let op = RecordsOp::Replicate { records, marks: Vec::new(), horizon: Version::ZERO };
    [
        (ControlCall::Move { group: "g".into(), op: read }, ControlReply::Move(MoveReply::Page(page, None))),
        (ControlCall::Records(RecordsCall { group: "g".into(), op }), ControlReply::Records(RecordsReply::Done)),
    ]
}

async fn send(link: &Arc<dyn PeerClient>, call: ControlCall) -> Result<ControlReply, PeerError> {
    link.control(ControlMessage::new("a".into(), 1, call), deadline()).await
}

/// Has `peer` answer its next request with `outcome`, and returns the request's operation.
async fn answer(peer: &mut Raw, outcome: Outcome) -> Op {
    let Request { id, op, .. } = peer.requests(1).await.remove(0);
    peer.respond([Answer { id, outcome: Some(outcome) }]);
    op.unwrap()
}

/// Sends a request, and returns the response.
async fn ask(peer: &mut Raw, key: &'static str, op: Op) -> Outcome {
    let request = Request { id: 1, key: key.into(), left_ms: 10_000, op: Some(op), ..Request::default() };
    peer.send(&frame(vec![request]).encode_to_vec());
    peer.frame().await.answers.remove(0).outcome.unwrap()
}

#[tokio::test]
async fn puts_and_control_messages_carry_all_tags() {
    for bytes in [vec![7], vec![7; CHUNK_LEN + 1]] {
        let op = WriteOp::Put { value: Value::from(bytes).with_tags_of(&tagged(TagList::LEN_MAX)), ttl: None };
        let expected = op.clone();
        let owner = WriteHandler(move |write: PeerWrite| ready(Ok((write.op == expected).then_some(Version::ZERO))));
        assert!(link(node(Arc::new(owner)).await.0).write(write("k", op)).await.unwrap().is_some());
    }
    for (call, reply) in control_calls(TagList::LEN_MAX) {
        let (expected, sent) = (call.clone(), reply.clone());
        let receiver = ControlCallHandler(move |request: ControlMessage| {
            assert_eq!(request.call, expected);
            ready(Ok(sent.clone()))
        });
        assert_eq!(send(&link(node(Arc::new(receiver)).await.0), call).await.unwrap(), reply);
    }
}

#[tokio::test]
async fn response_carries_all_tags() {
    let (address, _node) = node(Arc::new(GetHandler(|_| ready(Ok(leased(TagList::LEN_MAX)))))).await;
    assert_eq!(link(address).get(get_request("k")).await.unwrap(), leased(TagList::LEN_MAX));
}

#[tokio::test]
async fn peer_that_sends_too_many_tags_gets_no_value_cached() {
    let tags = vec![7; TagList::LEN_MAX + 1];
    let (address, _node) = node(Arc::new(WriteHandler(|_: PeerWrite| ready(Ok(None))))).await;
    let put = Op::Put(proto::Put { tags: tags.clone(), ..proto::Put::default() });
    let Outcome::Failed(failed) = ask(&mut Raw::hello(address).await, "k", put).await else { panic!("written") };
    assert_eq!(failed.message, "a value has more than 1024 tags");

    let mut owner = RawNode::start().await;
    let (link, version) = (link(owner.address), Some(proto::Version::default()));
    let found = proto::Found { value: Some("v".into()), version, lease_ms: Some(9), tags, ..proto::Found::default() };
    let (response, _peer) = tokio::join!(link.get(get_request("k")), async {
        let mut peer = owner.greet().await;
        answer(&mut peer, Outcome::Found(found)).await;
        peer
    });
    assert_eq!(response.unwrap(), PeerResponse::Found { value: Some("v".into()), meta: None, lease: None });
}
