//! Fuzzes etcd's responses and watch events, for membership and locks.

use http::{StatusCode, Version};
use larder_core::{
    LockService,
    lock::{Acquired, FENCE_MAX, LockName, LockRequest},
    testing::{
        clock::TokioClock,
        fuzz::{assert_printable, cases},
    },
};
use larder_testkit::http::scripted::ScriptedServer;
use prost::Message;

use super::{
    proto::{
        Event, LeaseGrantResponse, LeaseKeepAliveResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
        WatchResponse,
    },
    *,
};
use crate::locks::EtcdLocks;

/// The length of the prefix of a gRPC message.
const PREFIX_LEN: usize = 5;

/// The number of responses at the start of [`script`] with which every call succeeds.
const SUCCESSES: usize = 6;

/// Returns the responses of an etcd with one member, by the name of the call.
fn script() -> Vec<(&'static str, StatusCode, Vec<u8>)> {
    let header = Some(ResponseHeader { revision: 9, raft_term: 2 });
    let entry = KeyValue {
        key: b"/larder/members/a".into(),
        value: serde_json::to_vec(&RegistryMetadata::new(&Member::new("a", "a:1"), "")).unwrap(),
        create_revision: 9,
        mod_revision: 9,
        lease: 3,
    };
    let range = RangeResponse { header, kvs: vec![entry.clone()] };
    let responses = vec![ResponseOp { response: Some(Response::ResponseRange(range.clone())) }];
    let txn = |header, succeeded| TxnResponse { header, succeeded, responses: responses.clone() }.encode_to_vec();
    let watch = WatchResponse { header, events: vec![Event { r#type: 1, kv: Some(entry) }], ..Default::default() };
    let cancelled = WatchResponse { canceled: true, cancel_reason: "permission denied".into(), ..Default::default() };
    vec![
        ("Range", StatusCode::OK, range.encode_to_vec()),
        ("Txn", StatusCode::OK, txn(header, true)),
        ("Watch", StatusCode::OK, watch.encode_to_vec()),
        ("LeaseGrant", StatusCode::OK, LeaseGrantResponse { header, id: 3, ttl: 5 }.encode_to_vec()),
        ("LeaseKeepAlive", StatusCode::OK, LeaseKeepAliveResponse { header, id: 3, ttl: 5 }.encode_to_vec()),
        ("LeaseRevoke", StatusCode::OK, Vec::new()),
        ("Txn", StatusCode::OK, txn(header, false)),
        ("Txn", StatusCode::OK, txn(Some(ResponseHeader { revision: i64::MIN, raft_term: 2 }), true)),
        ("Watch", StatusCode::OK, cancelled.encode_to_vec()),
        ("Range", StatusCode::FORBIDDEN, b"etcdserver: permission\ndenied".into()),
    ]
}

#[tokio::test]
async fn fuzz_responses_and_events() {
    let script = script();
    let corpus: Vec<_> = script.iter().map(|(.., message)| message.clone()).collect();
    let mutated = Arc::new(Mutex::new((0, Vec::new())));
    let current = mutated.clone();
    let server = ScriptedServer::start(Version::HTTP_2, move |path, request| {
        let call = path.rsplit('/').next().unwrap();
        // No other client is ahead in a lock's queue.
        if call == "Range" && RangeRequest::decode(&request[PREFIX_LEN..]).unwrap().limit == 1 {
            return (StatusCode::OK, Vec::new());
        }
        // A node remembers this revision, so a mutated one would affect later cases.
        if call == "Range" && RangeRequest::decode(&request[PREFIX_LEN..]).unwrap().key.ends_with(b"fence-offset") {
            let header = Some(ResponseHeader { revision: 8, raft_term: 2 });
            return (StatusCode::OK, RangeResponse { header, kvs: Vec::new() }.encode_to_vec());
        }
        let (entry, bytes) = current.lock().clone();
        if call == script[entry].0 {
            return (script[entry].1, bytes);
        }
        (StatusCode::OK, script.iter().find(|(name, ..)| *name == call).unwrap().2.clone())
    })
    .await;
    let (config, ttl) = (EtcdConfig::new([&server.url]), Duration::from_secs(5));
    let registry = EtcdRegistry::new(config.clone(), "", 0, ttl).unwrap();
    let locks = EtcdLocks::new(config, TokioClock::new(), 1).unwrap();
    let me = Member::new("a", "a:1");
    for case in cases(&corpus, 60) {
        *mutated.lock() = (case.entry, case.bytes.clone());
        let request = LockRequest::new(LockName::new("job").unwrap(), ttl, Duration::ZERO).unwrap();
        let acquired = locks.acquire(request.with_note("note".into())).await;
        if let Ok(Acquired::Granted(grant)) = &acquired {
            assert!((1..=FENCE_MAX).contains(&grant.fence));
        }
        let errors = [
            acquired.err().map(|error| error.to_string()),
            registry.register(&me, |_| false).await.err().map(|error| error.to_string()),
            registry.read().await.err().map(|error| error.to_string()),
            registry.wait_for_change(9).await.err().map(|error| error.to_string()),
        ];
        assert!(errors.iter().all(Option::is_none) || !case.is_intact || case.entry >= SUCCESSES, "{errors:?}");
        errors.iter().flatten().for_each(assert_printable);
    }
}
