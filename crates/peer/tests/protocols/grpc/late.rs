//! Requests that the network delivers after their deadlines (P8).

use std::sync::Arc;

use larder_core::{
    Clock, Moment, NodeIdentity,
    testing::peer::{EchoNode, get_request},
};
use larder_peer::grpc::{
    proto::{self, Frame, Request, answer::Outcome, request::Op},
    serve,
};
use prost::Message;
use tokio::net::TcpListener;

use crate::{
    node::{WALL_MS, link},
    raw::{Raw, RawNode, hello},
};

const SECOND: u64 = 1_000_000_000;
const RESPONDER_TIME: u64 = 100 * SECOND;

struct StoppedClock;

impl Clock for StoppedClock {
    fn now(&self) -> Moment {
        Moment::from_nanos(RESPONDER_TIME)
    }

    fn wall_ms(&self) -> u64 {
        WALL_MS
    }
}

#[tokio::test]
async fn request_of_any_kind_is_rejected_if_its_deadline_passed_in_transit() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, identity) = (listener.local_addr().unwrap(), NodeIdentity::new("b", 1, Arc::new(StoppedClock)));
    tokio::spawn(serve(listener, Arc::new(EchoNode), Arc::new(identity), std::future::pending()));
    let mut raw = Raw::hello(address).await;
    for op in [Op::Get(proto::Get::default()), Op::Put(proto::Put::default()), Op::Revoke(proto::Revoke {})] {
        // A node of an older build sends no time.
        for (responder_time, is_late) in [(88 * SECOND, true), (99 * SECOND, false), (0, false)] {
            let request =
                Request { id: 1, key: "k".into(), left_ms: 10_000, op: Some(op.clone()), ..Request::default() };
            let frame = Frame { groups: vec!["g".into()], requests: vec![request], responder_time, ..Frame::default() };
            raw.send(&frame.encode_to_vec());
            let reply = raw.frame().await;
            let has_expired = matches!(&reply.answers[0].outcome, Some(Outcome::Failed(it)) if it.slug == "timed-out");
            assert_eq!((has_expired, reply.responder_time), (is_late, RESPONDER_TIME), "{op:?}");
        }
    }
}

#[tokio::test]
async fn request_says_when_it_was_sent_on_the_responders_clock() {
    let mut node = RawNode::start().await;
    let link = link(node.address);
    tokio::spawn(async move { link.get(get_request("k")).await });
    let mut raw = node.accept().await;
    raw.expect_hello().await;
    raw.send(&Frame { responder_time: RESPONDER_TIME, ..hello(WALL_MS) }.encode_to_vec());
    assert_eq!(raw.frame().await.responder_time, RESPONDER_TIME);
}
