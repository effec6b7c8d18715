//! Tests that every variable-length field counts toward the frame size, and that an oversized item fails only its own
//! request.

use std::{sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all, ready};
use larder_core::{
    Change, Error, ErrorKind, Key, PeerService, Value, Version,
    behind::{FetchCursor, Record, RecordKey, RecordsCall, RecordsOp, RecordsReply},
    claim::{ControlCall, ControlMessage, ControlReply},
    internal::RecordsPage,
    peer::{PeerError, PeerGet, PeerResponse, PeerWrite, ReceivedGet, ServeResult, WriteOp},
    placement::SlotSet,
    testing::peer::{EchoNode, found, get_request, write},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::node::{link, node};

/// A service that responds by calling `answer`, either immediately or from a separate task.
struct FnService<F> {
    answer: F,
    is_immediate: bool,
}

impl<F> PeerService for FnService<F>
where
    F: Fn(&[u8]) -> Result<PeerResponse, Error> + Send + Sync + 'static,
{
    fn serve_batch(self: Arc<Self>, questions: Vec<ReceivedGet>) -> Vec<ServeResult> {
        let reply = |question: ReceivedGet| {
            let answer = (self.answer)(question.key.as_bytes());
            if self.is_immediate { ServeResult::Now(answer) } else { ServeResult::Later(Box::pin(ready(answer))) }
        };
        questions.into_iter().map(reply).collect()
    }

    fn serve_get(&self, question: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        Box::pin(ready((self.answer)(question.key.as_bytes())))
    }

    fn write(&self, write: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        EchoNode.write(write)
    }
}

#[tokio::test]
async fn responses_with_long_content_types_span_several_frames() {
    for is_immediate in [true, false] {
        let typed = || Value::from("v").with_content_type("t".repeat(30_000));
        let answer = move |_: &[u8]| Ok(found(typed()));
        let (address, _node) = node(Arc::new(FnService { answer, is_immediate })).await;
        let link = link(address);
        let gets = join_all((0..150).map(|number| link.get(get_request(format!("key {number}")))));
        for answer in gets.await {
            assert_eq!(answer.unwrap(), found(typed()));
        }
    }
}

/// Gets the key `long` between two other gets, and checks that those succeed regardless of its outcome.
async fn get_oversized_between_others(long: Result<PeerResponse, Error>) -> Result<PeerResponse, PeerError> {
    let answer = move |key: &[u8]| if key == b"long" { long.clone() } else { Ok(found(key.to_vec())) };
    let (address, _node) = node(Arc::new(FnService { answer, is_immediate: true })).await;
    let link = link(address);
    let (before, outcome, after) =
        tokio::join!(link.get(get_request("before")), link.get(get_request("long")), link.get(get_request("after")));
    assert_eq!((before.unwrap(), after.unwrap()), (found("before"), found("after")));
    outcome
}

#[tokio::test]
async fn oversized_response_fails_only_its_own_request() {
    let typed = Value::from("v").with_content_type("t".repeat(5 << 20));
    match get_oversized_between_others(Ok(found(typed))).await {
        Err(PeerError::Remote(error)) => assert_eq!(error.kind(), ErrorKind::TooLarge, "{error}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn long_error_message_is_truncated() {
    let message = "größer ".repeat(1 << 20);
    match get_oversized_between_others(Err(Error::new(ErrorKind::Origin, message.clone()))).await {
        Err(PeerError::Remote(error)) => {
            assert_eq!(error.kind(), ErrorKind::Origin);
            assert!(message.starts_with(error.message().trim_end_matches('…')) && error.message().len() > 1_000);
        }
        other => panic!("{:.200}", format!("{other:?}")),
    }
}

#[tokio::test]
async fn oversized_write_fails_only_its_own_request() {
    let (address, _node) = node(Arc::new(StoringService::default())).await;
    let link = link(address);
    let put = |value: Value| link.write(write("k", WriteOp::Put { value, ttl: None }));
    let long = put(Value::from("v").with_content_type("t".repeat(2 << 20)));
    let (before, outcome, after) = tokio::join!(link.get(get_request("before")), long, put("v".into()));
    assert!(before.is_ok() && after.is_ok(), "{before:?} {after:?}");
    match outcome {
        Err(PeerError::Remote(error)) => assert_eq!(error.kind(), ErrorKind::TooLarge, "{error}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn concurrently_requested_large_values_all_arrive() {
    const LEN: usize = 8 << 20;
    for is_immediate in [true, false] {
        let value = Value::from(vec![7; LEN]);
        let answer = move |_: &[u8]| Ok(found(value.clone()));
        let (address, _node) = node(Arc::new(FnService { answer, is_immediate })).await;
        let link = link(address);
        let get = |number: usize| link.get(PeerGet { value_len_max: LEN, ..get_request(format!("key {number}")) });
        let gets = tokio::time::timeout(Duration::from_secs(60), join_all((0..20).map(get)));
        for answer in gets.await.unwrap() {
            let Ok(PeerResponse::Found { value: Some(value), .. }) = answer else { panic!("{answer:?}") };
            assert_eq!(value.len(), LEN);
        }
    }
}

/// A service that stores records, and returns them on request.
#[derive(Default)]
struct StoringService {
    records: Mutex<Vec<Record>>,
}

impl PeerService for StoringService {
    fn serve_get(&self, question: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        EchoNode.serve_get(question)
    }

    fn write(&self, _: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        Box::pin(ready(Ok(None)))
    }

    fn control(&self, request: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        let reply = match request.call {
            ControlCall::Records(RecordsCall { op: RecordsOp::Replicate { records, .. }, .. }) => {
                self.records.lock().extend(records);
                ControlReply::Records(RecordsReply::Done)
            }
            ControlCall::Records(RecordsCall { op: RecordsOp::Fetch { .. }, .. }) => {
                let (records, marks, missing) = (self.records.lock().clone(), vec![], vec![]);
                ControlReply::Records(RecordsReply::Page(RecordsPage {
                    records,
                    marks,
                    missing,
                    horizon: Version::ZERO,
                }))
            }
            other => panic!("{other:?}"),
        };
        Box::pin(ready(Ok(reply)))
    }
}

/// The largest message exceeds all buffers of a connection.
#[tokio::test]
async fn control_message_of_any_size_travels_whole_in_both_directions() {
    let long_type = Value::from("v").with_content_type("t".repeat(30_000));
    for values in [vec![long_type; 500], vec![Value::from(vec![7; 600_000])], vec![Value::from(vec![7; 70 << 20])]] {
        let service = Arc::new(StoringService::default());
        let (address, _node) = node(service.clone()).await;
        let link = link(address);
        let send = async |op| {
            let call = ControlCall::Records(RecordsCall { group: "g".into(), op });
            let deadline = Instant::now() + Duration::from_secs(60);
            link.control(ControlMessage::new("a".into(), 1, call), deadline).await.unwrap()
        };
        let record = |(number, value): (usize, Value)| {
            let id = RecordKey::new("g", Key::new(number.to_string()).unwrap()).at(Version::ZERO);
            Record::new(id, Change::Put(value))
        };
        let records: Vec<_> = values.into_iter().enumerate().map(record).collect();
        let replicate = RecordsOp::Replicate { records: records.clone(), marks: Vec::new(), horizon: Version::ZERO };
        assert_eq!(send(replicate).await, ControlReply::Records(RecordsReply::Done));
        assert!(*service.records.lock() == records);
        let reply = send(RecordsOp::Fetch { slots: SlotSet::default(), after: FetchCursor::Start }).await;
        let ControlReply::Records(RecordsReply::Page(RecordsPage { records: page, .. })) = reply else {
            panic!("no page")
        };
        assert!(!page.is_empty() && records.starts_with(&page));
    }
}
