//! Tests that every variable-length field counts toward the frame size, and that an oversized item fails only its own
//! request.

use std::{sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all, ready};
use larder_core::{
    Change, Error, ErrorKind, KEY_LEN_MAX, Key, PeerClient, PeerService, Value, Version,
    behind::{FetchCursor, Mark, RECORDS_MAX, Record, RecordKey, RecordsCall, RecordsOp, RecordsReply, SentRecord},
    claim::{ControlCall, ControlMessage, ControlReply, PushedEntry},
    peer::{PeerError, PeerGet, PeerMeta, PeerResponse, PeerWrite, ReceivedGet, ServeResult, WriteOp},
    placement::SlotSet,
    testing::peer::{EchoNode, deadline, found, get_request, write},
};
use parking_lot::Mutex;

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

/// A service that stores pushed entries and records, and returns its records on request.
#[derive(Default)]
struct StoringService {
    entries: Mutex<Vec<Key>>,
    records: Mutex<Vec<SentRecord>>,
    marks: Mutex<Vec<Mark>>,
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
            ControlCall::Push { entries, .. } => {
                self.entries.lock().extend(entries.into_iter().map(|entry| entry.key));
                ControlReply::Pushed { wants_more: true }
            }
            ControlCall::Records(RecordsCall { op: RecordsOp::Replicate { records, marks, .. }, .. }) => {
                self.records.lock().extend(records);
                self.marks.lock().extend(marks);
                ControlReply::Records(RecordsReply::Done)
            }
            ControlCall::Records(RecordsCall { op: RecordsOp::Fetch { after, .. }, .. }) => {
                let records = self.records.lock().clone();
                let is_after = |sent: &SentRecord| match &after {
                    FetchCursor::Record(id) => sent.record.id.place.key > id.place.key,
                    _ => true,
                };
                let (records, marks, missing) = (records.into_iter().filter(is_after).collect(), vec![], vec![]);
                ControlReply::Records(RecordsReply::Page { records, marks, missing, horizon: Version::ZERO })
            }
            other => panic!("{other:?}"),
        };
        Box::pin(ready(Ok(reply)))
    }
}

/// Returns enough keys to fill one message. With 30 kB content types, their entries total 15 MB.
fn keys() -> Vec<Key> {
    (100..600).map(|number| Key::new(format!("key {number}")).unwrap()).collect()
}

fn value_with_type_len(len: usize) -> Value {
    Value::from("v").with_content_type("t".repeat(len))
}

async fn send_control_call(link: &Arc<dyn PeerClient>, call: ControlCall) -> Result<ControlReply, PeerError> {
    link.control(ControlMessage { from: "a".into(), incarnation: 1, call }, deadline()).await
}

#[tokio::test]
async fn push_is_split_into_parts_and_skips_an_oversized_entry() {
    let service = Arc::new(StoringService::default());
    let (address, _node) = node(service.clone()).await;
    let meta = PeerMeta { version: Version::ZERO, age: Duration::ZERO, ttl_left: None, load_start: Default::default() };
    let entry = |key: Key| {
        let len = if key.as_bytes() == b"key 300" { 600_000 } else { 30_000 };
        PushedEntry { key, value: Some(value_with_type_len(len)), meta, stale_for: Duration::ZERO, rank: None }
    };
    let entries = keys().into_iter().map(entry).collect();
    let push = ControlCall::Push { term: Version::ZERO, group: "g".into(), entries };
    assert_eq!(send_control_call(&link(address), push).await.unwrap(), ControlReply::Pushed { wants_more: true });
    let mut expected = keys();
    expected.retain(|key| key.as_bytes() != b"key 300");
    assert_eq!(*service.entries.lock(), expected);
}

#[tokio::test]
async fn records_with_long_content_types_are_stored_and_fetched_in_parts() {
    let service = Arc::new(StoringService::default());
    let (address, _node) = node(service.clone()).await;
    let link = link(address);
    let about = |about| ControlCall::Records(RecordsCall { group: "g".into(), op: about });
    let record = |key: Key| {
        let record = Record::new(RecordKey::new("g", key).at(Version::ZERO), Change::Put(value_with_type_len(30_000)));
        SentRecord { record, large_value_len: 0 }
    };
    let records: Vec<SentRecord> = keys().into_iter().map(record).collect();
    let keep = RecordsOp::Replicate { records: records.clone(), marks: Vec::new(), horizon: Version::ZERO };
    assert_eq!(send_control_call(&link, about(keep)).await.unwrap(), ControlReply::Records(RecordsReply::Done));
    assert!(*service.records.lock() == records);
    let (mut received, mut after) = (Vec::new(), FetchCursor::Start);
    loop {
        let fetch = RecordsOp::Fetch { slots: SlotSet::default(), after };
        let reply = send_control_call(&link, about(fetch)).await.unwrap();
        let ControlReply::Records(RecordsReply::Page { records, .. }) = reply else { panic!("{reply:?}") };
        let Some(last) = records.last() else { break };
        after = FetchCursor::Record(last.record.id.clone());
        received.extend(records);
    }
    assert!(received == records);
}

#[tokio::test]
async fn flush_marks_with_long_keys_are_stored_in_parts() {
    let service = Arc::new(StoringService::default());
    let (address, _node) = node(service.clone()).await;
    let key = |number| Key::new(format!("{number:0KEY_LEN_MAX$}")).unwrap();
    let marks: Vec<Mark> =
        (0..RECORDS_MAX).map(|number| Mark::new(RecordKey::new("g", key(number)), Version::ZERO)).collect();
    let op = RecordsOp::Replicate { records: Vec::new(), marks: marks.clone(), horizon: Version::ZERO };
    let reply = send_control_call(&link(address), ControlCall::Records(RecordsCall { group: "g".into(), op })).await;
    assert_eq!(reply.unwrap(), ControlReply::Records(RecordsReply::Done));
    assert!(*service.marks.lock() == marks);
}
