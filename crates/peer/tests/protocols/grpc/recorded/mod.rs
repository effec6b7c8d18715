//! Replays a conversation between two nodes of Larder 0.2.0, with the current code in each role in turn.
//!
//! `0.2.0.bin` holds the frames as that release's link and server sent them, each after its length as a varint.
//! Requests and responses alternate: first the hellos, then one pair for each of [`cases::all`]. Never
//! regenerate the file from newer code.

mod cases;

use std::{future::ready, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use larder_core::{
    Error, PeerClient, PeerService, Version,
    claim::{ControlCall, ControlMessage, ControlReply},
    internal::Refusal,
    peer::{PeerError, PeerGet, PeerResponse, PeerWrite, ReceivedGet},
    testing::peer::{deadline, get_request, write},
};
use larder_peer::grpc::proto::{Answer, Frame, Ping, Request, answer::Outcome, request::Op};
use prost::Message;
use tokio::time::timeout_at;

use self::cases::{Case, IDEMPOTENCY_KEY};
use crate::{
    node::{link, node},
    raw::{Raw, RawNode},
};

/// An encoded request frame and its response frame.
struct FramePair {
    request: Bytes,
    response: Bytes,
}

struct Recording {
    hellos: FramePair,
    cases: Vec<(Case, FramePair)>,
}

impl Recording {
    fn read() -> Self {
        let mut file = Bytes::from_static(include_bytes!("0.2.0.bin"));
        let mut frame = || {
            let len = prost::decode_length_delimiter(&mut file).unwrap();
            file.split_to(len)
        };
        let mut pair = || FramePair { request: frame(), response: frame() };
        let hellos = pair();
        let cases = cases::all().into_iter().map(|case| (case, pair())).collect();
        assert!(file.is_empty(), "a recorded message has no case");
        Self { hellos, cases }
    }

    /// Plays the old responder for one request, and returns the frame that carried the request.
    async fn respond<T>(&self, response: &[u8], send: impl AsyncFnOnce(Arc<dyn PeerClient>) -> T) -> (Frame, T) {
        let mut old = RawNode::start().await;
        let link = link(old.address);
        let responder = async {
            let mut raw = old.accept().await;
            raw.expect_hello().await;
            raw.send(&self.hellos.response);
            let mut request = raw.frame().await;
            // The lane for pages is tested before its first use.
            if let Request { id, op: Some(Op::Ping(_)), .. } = request.requests[0] {
                raw.respond([Answer { id, outcome: Some(Outcome::Pong(Ping::default())) }]);
                request = raw.frame().await;
            }
            let mut response = Frame::decode(response).unwrap();
            response.answers[0].id = request.requests[0].id;
            raw.send(&response.encode_to_vec());
            (request, raw)
        };
        let both = async { tokio::join!(responder, send(link)) };
        let ((request, _raw), result) = timeout_at(deadline(), both).await.unwrap();
        (request, result)
    }
}

#[tokio::test]
async fn old_requests_are_understood_and_get_the_recorded_responses() {
    let Recording { hellos, cases } = Recording::read();
    for (case, recorded) in cases {
        let mut raw = Raw::begin(node(Arc::new(case.clone())).await.0, &hellos.request).await.unwrap();
        raw.expect_hello().await;
        raw.send(&recorded.request);
        let response = timeout_at(deadline(), raw.frame()).await.unwrap();
        assert_eq!(response.answers, Frame::decode(recorded.response).unwrap().answers, "{case:?}");
    }
}

#[tokio::test]
async fn requests_match_the_recording_and_old_responses_are_understood() {
    let recording = Recording::read();
    for (case, recorded) in &recording.cases {
        let (sent, ()) = recording.respond(&recorded.response, async |link| case.clone().send(&link).await).await;
        let mut expected = Frame::decode(&*recorded.request).unwrap();
        // The ID and the remaining time differ from run to run.
        expected.requests[0].id = sent.requests[0].id;
        expected.requests[0].left_ms = sent.requests[0].left_ms;
        assert_eq!((sent.groups, sent.requests), (expected.groups, expected.requests), "{case:?}");
    }
}

async fn send_control(link: &Arc<dyn PeerClient>, call: ControlCall) -> Result<ControlReply, PeerError> {
    link.control(ControlMessage::new("a".into(), 1, call), deadline()).await
}

impl Case {
    /// Sends the request and checks the response.
    async fn send(self, link: &Arc<dyn PeerClient>) {
        match self {
            Self::Get(role, response) => {
                let get = PeerGet { role, value_len_max: 1_000, ..get_request("k") };
                assert_eq!(link.get(get).await.unwrap(), response);
            }
            Self::Write(op, condition, version) => {
                let write = PeerWrite { condition, idempotency_key: Some(IDEMPOTENCY_KEY.into()), ..write("k", op) };
                assert_eq!(link.write(write).await.unwrap(), Some(version));
            }
            Self::Control(pair) => assert_eq!(send_control(link, pair.0).await.unwrap(), pair.1),
            Self::Rejected(call, expected) => {
                let Err(PeerError::Remote(error)) = send_control(link, call).await else { panic!("not rejected") };
                let parts = |error: &Error| (error.kind(), error.message().to_owned(), error.retry_after());
                assert_eq!(parts(&error), parts(&expected));
                assert_eq!(Refusal::of(&error), Refusal::of(&expected));
            }
        }
    }
}

/// Checks the request and returns the response.
impl PeerService for Case {
    fn serve_get(&self, get: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        let Self::Get(role, response) = self else { panic!("unexpected {get:?}") };
        assert_eq!((&*get.group, get.key.as_bytes(), get.asked_as), ("g", &b"k"[..], *role));
        Box::pin(ready(Ok(response.clone())))
    }

    fn write(&self, write: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        let Self::Write(op, condition, version) = self else { panic!("unexpected {write:?}") };
        assert_eq!((&*write.group, write.key.as_bytes(), &write.op), ("g", &b"k"[..], op));
        assert_eq!((write.condition, write.idempotency_key.as_deref()), (*condition, Some(IDEMPOTENCY_KEY)));
        Box::pin(ready(Ok(Some(*version))))
    }

    fn control(&self, request: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        let (call, reply) = match self {
            Self::Control(pair) => (&pair.0, Ok(pair.1.clone())),
            Self::Rejected(call, error) => (call, Err(error.clone())),
            Self::Get(..) | Self::Write(..) => panic!("unexpected {request:?}"),
        };
        assert_eq!((&*request.from, request.incarnation, &request.call), ("a", 1, call));
        Box::pin(ready(reply))
    }
}
