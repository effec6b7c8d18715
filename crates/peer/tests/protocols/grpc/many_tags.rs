//! A value with more than 15 tags reaches a current node whole, and an older node in no form that it would cache (T4).

use std::{future::ready, sync::Arc, time::Duration};

use larder_core::{
    Change, Key, PeerClient, Value, Version,
    behind::{Record, RecordKey, RecordsCall, RecordsOp, RecordsReply, SentRecord},
    claim::{ControlCall, ControlMessage, ControlReply, PushedEntry},
    internal::PushedPiece,
    peer::{PeerError, PeerGet, PeerMeta, PeerResponse, PeerWrite, ReceivedGet, ReceiverRole, WriteOp},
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

/// Returns a push, a piece of a push and a replica, each of one value with `count` tags.
fn control_calls(count: usize) -> [ControlCall; 3] {
    let (key, term, value) = (Key::new("k").unwrap(), Version::new(HybridTime::from_bits(7), 1), tagged(count));
    let record = Record::new(RecordKey::new("g", key.clone()).at(term), Change::Put(value.clone()));
    let records = vec![SentRecord { record: record.with_ttl(Some(Duration::from_secs(5))), large_value_len: 0 }];
    let entry = PushedEntry { key, value: Some(value), meta: meta(), stale_for: Duration::ZERO, rank: None };
    let piece = Box::new(PushedPiece { entry: entry.clone(), offset: 0, value_len: 1 });
    let op = RecordsOp::Replicate { records, marks: Vec::new(), horizon: Version::ZERO };
    [
        ControlCall::Push { term, group: "g".into(), entries: vec![entry] },
        ControlCall::PushPiece { term, group: "g".into(), piece },
        ControlCall::Records(RecordsCall { group: "g".into(), op }),
    ]
}

async fn send(link: &Arc<dyn PeerClient>, call: ControlCall) -> Result<ControlReply, PeerError> {
    link.control(ControlMessage { from: "a".into(), incarnation: 1, call }, deadline()).await
}

/// Has `peer` answer its next request with `outcome`, and returns the request's operation.
async fn answer(peer: &mut Raw, outcome: Outcome) -> Op {
    let Request { id, op, .. } = peer.requests(1).await.remove(0);
    peer.respond([Answer { id, outcome: Some(outcome) }]);
    op.unwrap()
}

fn unknown_operation() -> Outcome {
    let message = "unknown operation: this node runs an older version".into();
    Outcome::Failed(proto::Failed { slug: "bad-request".into(), message, ..Default::default() })
}

/// Sends a request from a node whose hello says nothing of tags, and returns the response.
async fn ask_as_older_node(peer: &mut Raw, key: &'static str, op: Op) -> Outcome {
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
    for call in control_calls(TagList::LEN_MAX) {
        let expected = call.clone();
        let receiver = ControlCallHandler(move |request: ControlMessage| {
            assert_eq!(request.call, expected);
            ready(Ok(match expected {
                ControlCall::Records(_) => ControlReply::Records(RecordsReply::Done),
                _ => ControlReply::Pushed { wants_more: true },
            }))
        });
        send(&link(node(Arc::new(receiver)).await.0), call).await.unwrap();
    }
}

#[tokio::test]
async fn only_a_current_requester_gets_a_lease_or_the_result_of_a_peek() {
    let respond = |get: ReceivedGet| ready(Ok(leased(if get.key.as_bytes() == b"few" { 15 } else { 16 })));
    let (address, _node) = node(Arc::new(GetHandler(respond))).await;
    for role in [ReceiverRole::Owner, ReceiverRole::Another] {
        assert_eq!(link(address).get(PeerGet { role, ..get_request("many") }).await.unwrap(), leased(16));
    }

    let mut older = Raw::hello(address).await;
    let get = |role: proto::ReceiverRole| {
        let term = (role == proto::ReceiverRole::Before).then(proto::Version::default);
        Op::Get(proto::Get { asked_as: role.into(), value_len_max: 9, term })
    };
    for role in [proto::ReceiverRole::Before, proto::ReceiverRole::Another] {
        assert!(matches!(ask_as_older_node(&mut older, "few", get(role)).await, Outcome::Found(_)));
        assert!(matches!(ask_as_older_node(&mut older, "many", get(role)).await, Outcome::NotHeld(_)));
    }
    for (key, lease_ms) in [("few", Some(1_000)), ("many", None)] {
        let Outcome::Found(found) = ask_as_older_node(&mut older, key, get(proto::ReceiverRole::Owner)).await else {
            panic!("{key}")
        };
        assert_eq!((found.value, found.lease_ms), (Some("v".into()), lease_ms));
    }
}

#[tokio::test]
async fn older_node_rejects_puts_skips_pushes_and_keeps_records_uncached() {
    let mut older = RawNode::start().await;
    let link = link(older.address);
    let sending = async {
        for count in [15, 16] {
            let put = write("k", WriteOp::Put { value: tagged(count), ttl: None });
            let Err(PeerError::Remote(error)) = link.write(put).await else { panic!("not rejected") };
            assert_eq!(error.message().contains("allows a value 15 tags"), count == 16);
            for call in control_calls(count) {
                send(&link, call).await.unwrap_err();
            }
        }
    };
    let receiving = async {
        let mut peer = older.greet().await;
        for has_few in [true, false] {
            assert_eq!(matches!(answer(&mut peer, unknown_operation()).await, Op::Put(_)), has_few);
            let Op::Push(push) = answer(&mut peer, unknown_operation()).await else { panic!("no push") };
            let pushed = proto::Entries::decode(push.entries).unwrap();
            assert_eq!(pushed.entries.len() + pushed.stale_entries.len(), usize::from(has_few));
            let Op::PushPiece(piece) = answer(&mut peer, unknown_operation()).await else { panic!("no piece") };
            assert_eq!(piece.entry.is_some(), has_few);
            let Op::ReplicateRecords(kept) = answer(&mut peer, unknown_operation()).await else { panic!("no replica") };
            let record = proto::Records::decode(kept.records).unwrap().records.remove(0);
            assert_eq!((record.value, record.ttl_ms), (Some("v".into()), Some(if has_few { 5_000 } else { 0 })));
        }
        peer
    };
    tokio::join!(sending, receiving);
}

#[tokio::test]
async fn peer_that_sends_too_many_tags_gets_no_value_cached() {
    let tags = vec![7; TagList::LEN_MAX + 1];
    let (address, _node) = node(Arc::new(WriteHandler(|_: PeerWrite| ready(Ok(None))))).await;
    let put = Op::PutWithManyTags(proto::Put { tags: tags.clone(), ..proto::Put::default() });
    let Outcome::Failed(failed) = ask_as_older_node(&mut Raw::hello(address).await, "k", put).await else {
        panic!("written")
    };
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
