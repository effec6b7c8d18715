//! Tests of the `larder.v1.Cache` calls.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all, pending};
use larder_core::{
    Error, PeerService, Version,
    peer::{PeerResponse, PeerWrite, ReceivedGet},
    testing::origin::FakeOriginMode,
};
use larder_peer::grpc::{
    api::{
        Condition, DeleteRequest, GetRequest, InvalidateRequest, KeyAnswer, PutRequest, SyncRequest, Value,
        cache_client::CacheClient, condition::When, key_answer::Outcome,
    },
    status::CACHE_STATUS,
};
use larder_testkit::http::channel::Channel;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Request};
use tonic_types::StatusExt;

use crate::cache::node::{PLAIN, TestServer, USERS, VALUE_LEN_MAX, delete, get, get_many, put, unwrap_error};

const TEST_TIMEOUT: Duration = Duration::from_secs(10);

fn with_timeout<M>(time: Duration, message: M) -> Request<M> {
    let mut request = Request::new(message);
    request.set_timeout(time);
    request
}

#[tokio::test]
async fn get_returns_the_value_and_metadata_of_a_put() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    let request = PutRequest { content_type: "text/x".into(), ttl_ms: Some(90_000), ..put("k", "value") };
    let version = client.put(request).await.unwrap().into_inner().version;
    let parsed: Version = version.parse().unwrap();
    assert_eq!(parsed.to_string(), version);
    let response = client.get(get(PLAIN, "k")).await.unwrap().into_inner();
    let Value { data, content_type, version: actual_version, age_ms, ttl_left_ms, cache_status } =
        response.value.unwrap();
    assert_eq!((&data[..], content_type.as_str(), actual_version), (&b"value"[..], "text/x", version));
    assert_eq!((cache_status.as_str(), response.unchanged), ("larder; hit", false));
    assert!(age_ms < 10_000);
    assert!(ttl_left_ms.is_some_and(|left| (80_000..=90_000).contains(&left)), "{ttl_left_ms:?}");

    let later = client.put(put("k", "")).await.unwrap().into_inner().version;
    assert!(later > parsed.to_string(), "later versions are greater as text");
    let value = client.get(get(PLAIN, "k")).await.unwrap().into_inner().value.unwrap();
    assert_eq!((value.content_type.as_str(), value.ttl_left_ms), ("application/octet-stream", None));
    assert!(value.data.is_empty());

    client.delete(delete(PLAIN, "k")).await.unwrap();
    assert_eq!(unwrap_error(client.get(get(PLAIN, "k")).await), (Code::NotFound, "not-found".into()));
    client.delete(delete(PLAIN, "k")).await.unwrap();
}

#[tokio::test]
async fn binary_keys_and_large_values_round_trip() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    let every_byte: Vec<u8> = (0..=255).collect();
    for key in [&b"a b/../%2F"[..], b"\0", b"\xff\xfe", &every_byte, &[0xfe; 1024]] {
        let value = [key, b"!"].concat();
        client.put(put(key, value.clone())).await.unwrap();
        assert_eq!(client.get(get(PLAIN, key)).await.unwrap().into_inner().value.unwrap().data, value);
    }
    let long: Vec<u8> = (0..VALUE_LEN_MAX).map(|at| (at / 1000 % 251) as u8).collect();
    client.put(put("long", long.clone())).await.unwrap();
    assert!(client.get(get(PLAIN, "long")).await.unwrap().into_inner().value.unwrap().data == long);
}

#[tokio::test]
async fn get_with_the_current_version_omits_the_data() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    let version = client.put(put("k", "value")).await.unwrap().into_inner().version;
    let known = |version: &str| GetRequest { known_version: version.into(), ..get(PLAIN, "k") };
    let response = client.get(known(&version)).await.unwrap().into_inner();
    let value = response.value.unwrap();
    assert!(response.unchanged && value.data.is_empty());
    assert_eq!((value.version, value.cache_status.as_str()), (version, "larder; hit"));
    for other in ["", "x", "000000000000000000000000"] {
        let response = client.get(known(other)).await.unwrap().into_inner();
        assert_eq!((response.unchanged, &response.value.unwrap().data[..]), (false, &b"value"[..]), "{other}");
    }
}

#[tokio::test]
async fn a_hundred_calls_on_one_connection_cost_the_origin_one_load() {
    let server = TestServer::start().await;
    let client = server.client().await;
    server.origin.close_gate();
    let calls = (0..100).map(|_| {
        let mut client = client.clone();
        tokio::spawn(async move { client.get(get(USERS, "k")).await.unwrap().into_inner().value.unwrap() })
    });
    let calls: Vec<_> = calls.collect();
    timeout(TEST_TIMEOUT, server.origin.wait_for_requests(1)).await.unwrap();
    sync_with_server(&client).await;
    server.origin.let_through(1);
    let mut collapsed = 0;
    for call in calls {
        let value = call.await.unwrap();
        assert_eq!(value.data, "k=0");
        collapsed += usize::from(value.cache_status == "larder; fwd=uri-miss; collapsed");
    }
    assert_eq!(server.origin.loads("k"), 1);
    assert!(collapsed > 50, "only {collapsed} calls joined the load");
}

/// Makes a few round trips, after which the server has very likely started all earlier calls on this connection.
async fn sync_with_server(client: &CacheClient<Channel>) {
    for _ in 0..3 {
        assert_eq!(unwrap_error(client.clone().get(get(PLAIN, "nothing")).await).0, Code::NotFound);
    }
}

#[tokio::test]
async fn get_many_returns_one_result_per_key_in_order() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    let too_long = [b'k'; 1025];
    let keys: [&[u8]; 7] = [b"a", b"missing", b"", b"b", &too_long, b"\xff", b"a"];
    let answers = client.get_many(get_many(USERS, keys)).await.unwrap().into_inner().answers;
    let results: Vec<String> = answers.into_iter().map(summarize).collect();
    let expected = ["a=0", "larder; fwd=uri-miss; stored", "bad-request", "b=0", "too-large", "\\xff=0", "a=0"];
    assert_eq!(results, expected);
    let again = client.get_many(get_many(USERS, ["missing"])).await.unwrap().into_inner().answers;
    assert_eq!(summarize(again[0].clone()), "larder; hit; detail=negative");
    server.origin.set_mode(FakeOriginMode::Failing);
    let failing = client.get_many(get_many(USERS, ["a", "c"])).await.unwrap().into_inner().answers;
    assert_eq!(failing.into_iter().map(summarize).collect::<Vec<_>>(), ["a=0", "origin-failed"]);
    assert!(client.get_many(get_many(USERS, [""; 0])).await.unwrap().into_inner().answers.is_empty());
}

fn summarize(answer: KeyAnswer) -> String {
    match answer.outcome.unwrap() {
        Outcome::Value(value) => {
            assert_eq!((value.version.len(), value.content_type.as_str()), (24, "application/octet-stream"));
            value.data.escape_ascii().to_string()
        }
        Outcome::NotFound(known) => known.cache_status,
        Outcome::Failed(failed) => {
            assert!(!failed.message.is_empty());
            failed.r#type
        }
    }
}

fn only_if(when: When) -> Option<Condition> {
    Some(Condition { when: Some(when) })
}

#[tokio::test]
async fn write_conditions_are_enforced() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    let absent = |value: &'static str| PutRequest { condition: only_if(When::IfAbsent(true)), ..put("k", value) };
    let put_if_version = |value: &'static str, version: &str| PutRequest {
        condition: only_if(When::IfVersion(version.into())),
        ..put("k", value)
    };
    let delete_if_version =
        |version: &str| DeleteRequest { condition: only_if(When::IfVersion(version.into())), ..delete(PLAIN, "k") };
    let mismatch = (Code::Aborted, "version-mismatch".to_owned());
    let first = client.put(absent("one")).await.unwrap().into_inner().version;
    assert_eq!(unwrap_error(client.put(absent("two")).await), mismatch);
    let second = client.put(put_if_version("two", &first)).await.unwrap().into_inner().version;
    assert_eq!(unwrap_error(client.put(put_if_version("three", &first)).await), mismatch);
    assert_eq!(client.get(get(PLAIN, "k")).await.unwrap().into_inner().value.unwrap().data, "two");
    assert_eq!(unwrap_error(client.delete(delete_if_version(&first)).await), mismatch);
    let if_absent = only_if(When::IfAbsent(true));
    assert_eq!(
        unwrap_error(client.delete(DeleteRequest { condition: if_absent, ..delete(PLAIN, "k") }).await),
        mismatch
    );
    client.delete(delete_if_version(&second)).await.unwrap();
    assert_eq!(unwrap_error(client.delete(delete_if_version(&second)).await), mismatch);
    client.put(absent("four")).await.unwrap();
    let not_absent = only_if(When::IfAbsent(false));
    client.put(PutRequest { condition: not_absent, ..put("k", "five") }).await.unwrap();
    let newer = Some(Condition { when: None });
    let refused = client.put(PutRequest { condition: newer, ..put("k", "six") }).await;
    assert_eq!(unwrap_error(refused), (Code::InvalidArgument, "bad-request".into()));
    for wrong in ["", "x", "00000000000000000000000g"] {
        assert_eq!(
            unwrap_error(client.put(put_if_version("v", wrong)).await),
            (Code::InvalidArgument, "bad-request".into())
        );
        assert_eq!(
            unwrap_error(client.delete(delete_if_version(wrong)).await),
            (Code::InvalidArgument, "bad-request".into())
        );
    }
}

#[tokio::test]
async fn a_thousand_of_the_longest_keys_are_invalidated_in_one_call() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    let key = |number: usize| Bytes::from(format!("{number:01024}"));
    let (first, last) = (key(0), key(999));
    for key in [&first, &last] {
        client.put(put(key, "v")).await.unwrap();
    }
    let keys = (0..1000).map(key).collect();
    client.invalidate(InvalidateRequest { group: PLAIN.into(), keys, ..Default::default() }).await.unwrap();
    for key in [&first, &last] {
        assert_eq!(unwrap_error(client.get(get(PLAIN, key)).await), (Code::NotFound, "not-found".into()));
    }
}

#[tokio::test]
async fn empty_invalidation_is_rejected() {
    let server = TestServer::start().await;
    let nothing = InvalidateRequest { group: PLAIN.into(), ..Default::default() };
    let refused = server.client().await.invalidate(nothing).await;
    assert_eq!(unwrap_error(refused), (Code::InvalidArgument, "bad-request".into()));
}

#[tokio::test]
async fn rejected_invalidation_applies_none_of_its_parts() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    let key = Bytes::from("k");
    client.put(put(&key, "v")).await.unwrap();
    for (keys, tags) in [(vec![Bytes::new()], Vec::new()), (vec![key.clone()], vec!["t".to_owned(); 1_001])] {
        let refused = client.invalidate(InvalidateRequest { group: PLAIN.into(), keys, tags, all: true }).await;
        assert_eq!(unwrap_error(refused), (Code::InvalidArgument, "bad-request".into()));
        assert!(client.get(get(PLAIN, &key)).await.is_ok());
    }
}

#[tokio::test]
async fn sync_needs_a_followed_group_only_if_it_names_one() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    client.sync(SyncRequest::default()).await.unwrap();
    let refused = client.sync(SyncRequest { group: PLAIN.into() }).await;
    assert_eq!(unwrap_error(refused), (Code::InvalidArgument, "bad-request".into()));
}

#[tokio::test]
async fn a_ttl_of_zero_is_refused_and_the_old_value_stays() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    client.put(put("k", "old")).await.unwrap();
    let refused = client.put(PutRequest { ttl_ms: Some(0), ..put("k", "new") }).await;
    assert_eq!(unwrap_error(refused), (Code::InvalidArgument, "bad-request".into()));
    assert_eq!(client.get(get(PLAIN, "k")).await.unwrap().into_inner().value.unwrap().data, "old");
}

#[tokio::test]
async fn largest_value_can_have_the_most_tags() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    let name = |number: usize| format!("product:{number:036}");
    let tagged = |count| PutRequest {
        value: vec![7; VALUE_LEN_MAX].into(),
        tags: (0..count).map(name).collect(),
        ..put("k", "")
    };
    assert_eq!(unwrap_error(client.put(tagged(1_025)).await), (Code::InvalidArgument, "bad-request".into()));
    client.put(tagged(1_024)).await.unwrap();
    client.get(get(PLAIN, "k")).await.unwrap();
    let tags = vec![name(1_023)];
    client.invalidate(InvalidateRequest { group: PLAIN.into(), tags, ..Default::default() }).await.unwrap();
    assert_eq!(unwrap_error(client.get(get(PLAIN, "k")).await), (Code::NotFound, "not-found".into()));
}

#[tokio::test]
async fn whitespace_around_tags_is_ignored() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    for (put_tag, invalid) in [("red", " red\t"), (" red ", "red")] {
        client.put(PutRequest { tags: vec![put_tag.into()], ..put("k", "v") }).await.unwrap();
        client.get(get(PLAIN, "k")).await.unwrap();
        let tags = vec![invalid.into()];
        client.invalidate(InvalidateRequest { group: PLAIN.into(), tags, ..Default::default() }).await.unwrap();
        let gone = unwrap_error(client.get(get(PLAIN, "k")).await);
        assert_eq!(gone, (Code::NotFound, "not-found".into()), "{put_tag:?} by {invalid:?}");
    }
}

#[tokio::test]
async fn invalid_requests_report_their_error_type() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    let status = |code, kind: &str| (code, kind.to_owned());
    let invalid = || status(Code::InvalidArgument, "bad-request");
    let too_large = || status(Code::ResourceExhausted, "too-large");
    for (group, expected) in [
        ("Users", invalid()),
        ("", invalid()),
        (&"g".repeat(65), invalid()),
        ("nobody", status(Code::NotFound, "unknown-group")),
    ] {
        assert_eq!(unwrap_error(client.get(get(group, "k")).await), expected, "{group}");
        assert_eq!(unwrap_error(client.get_many(get_many(group, ["k"])).await), expected, "{group}");
        assert_eq!(unwrap_error(client.delete(delete(group, "k")).await), expected, "{group}");
        assert_eq!(
            unwrap_error(client.put(PutRequest { group: group.into(), ..put("k", "v") }).await),
            expected,
            "{group}"
        );
    }
    for (key, expected) in [(vec![], invalid()), (vec![b'k'; 1025], too_large()), (vec![b'k'; 9000], too_large())] {
        assert_eq!(unwrap_error(client.get(get(PLAIN, &key)).await), expected);
        assert_eq!(unwrap_error(client.put(put(&key, "v")).await), expected);
        assert_eq!(unwrap_error(client.delete(delete(PLAIN, &key)).await), expected);
    }
    let malformed = PutRequest { content_type: "text/x\r\nevil: 1".into(), ..put("k", "v") };
    assert_eq!(unwrap_error(client.put(malformed).await), invalid());
    let too_long = vec![0; VALUE_LEN_MAX + 1];
    assert_eq!(unwrap_error(client.put(put("k", too_long)).await), too_large());
    let keys: Vec<String> = (0..1001).map(|number| number.to_string()).collect();
    assert_eq!(client.get_many(get_many(PLAIN, &keys[1..])).await.unwrap().into_inner().answers.len(), 1000);
    assert_eq!(unwrap_error(client.get_many(get_many(PLAIN, &keys)).await), invalid());
    assert_eq!(server.group(PLAIN).store_stats().items(), 0);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn origin_and_peer_failures_report_their_error_type() {
    let server = TestServer::with_members(&["a", "b"]).await;
    let mut client = server.client().await;
    let local_key = server.key_owned_by(USERS, "a");
    let read_only = PutRequest { group: USERS.into(), ..put(&local_key, "v") };
    assert_eq!(unwrap_error(client.put(read_only).await), (Code::FailedPrecondition, "read-only".into()));

    let missing = client.get(get(USERS, "missing")).await.unwrap_err();
    let info = missing.get_details_error_info().unwrap();
    assert_eq!((missing.code(), info.reason.as_str()), (Code::NotFound, "not-found"));
    assert!(info.metadata[CACHE_STATUS].starts_with("larder; fwd=uri-miss"));

    server.origin.set_mode(FakeOriginMode::Failing);
    assert_eq!(unwrap_error(client.get(get(USERS, &local_key)).await), (Code::Unknown, "origin-failed".into()));

    // No node is listening at b's address.
    let remote_key = server.key_owned_by(PLAIN, "b");
    let status = client.put(put(&remote_key, "v")).await.unwrap_err();
    assert!(status.get_details_retry_info().unwrap().retry_delay.is_some());
    assert_eq!(unwrap_error::<()>(Err(status)), (Code::Unavailable, "owner-unreachable".into()));

    // Now b is reachable but never responds.
    server.network.add("b", Arc::new(SilentPeer));
    // Wait for the backoff from the earlier failures to end.
    while !server.node.view().peers().all(|peer| peer.is_admitted()) {
        sleep(Duration::from_millis(1)).await;
    }
    let write = client.put(with_timeout(Duration::from_millis(300), put(&remote_key, "v"))).await;
    assert_eq!(unwrap_error(write), (Code::DeadlineExceeded, "indeterminate".into()));
}

/// A peer that never responds.
struct SilentPeer;

impl PeerService for SilentPeer {
    fn serve_get(&self, _: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        Box::pin(pending())
    }

    fn write(&self, _: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        Box::pin(pending())
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn calls_time_out_at_their_deadline() {
    let server = TestServer::start().await;
    let mut client = server.client().await;
    server.origin.close_gate();
    for time in [Duration::from_millis(300), Duration::ZERO] {
        let start = Instant::now();
        let timed_out = (Code::DeadlineExceeded, "timed-out".to_owned());
        assert_eq!(unwrap_error(client.get(with_timeout(time, get(USERS, "k"))).await), timed_out);
        assert!(start.elapsed() >= time && start.elapsed() < time + Duration::from_secs(5), "{:?}", start.elapsed());
    }
    let many = client.get_many(with_timeout(Duration::from_millis(100), get_many(USERS, ["k", "l"]))).await.unwrap();
    let results: Vec<String> = many.into_inner().answers.into_iter().map(summarize).collect();
    assert_eq!(results, ["timed-out", "timed-out"]);
    let mut malformed = Request::new(get(PLAIN, "k"));
    malformed.metadata_mut().insert("grpc-timeout", "soon".parse().unwrap());
    assert_eq!(unwrap_error(client.get(malformed).await), (Code::InvalidArgument, "bad-request".into()));
}

#[tokio::test]
async fn cancelled_call_does_not_affect_other_waiters() {
    let server = TestServer::start().await;
    let client = server.client().await;
    server.origin.close_gate();
    let call = |key: &'static str| {
        let mut client = client.clone();
        tokio::spawn(async move { client.get(get(USERS, key)).await.unwrap().into_inner().value.unwrap().data })
    };
    let first = call("k");
    timeout(TEST_TIMEOUT, server.origin.wait_for_requests(1)).await.unwrap();
    let remote_key: Vec<_> = (0..20).map(|_| call("k")).collect();
    sync_with_server(&client).await;
    first.abort();
    for cancelled in (0..300).map(|_| call("k")).collect::<Vec<_>>() {
        tokio::task::yield_now().await;
        cancelled.abort();
    }
    sync_with_server(&client).await;
    server.origin.let_through(1);
    for answer in join_all(remote_key).await {
        assert_eq!(answer.unwrap(), "k=0");
    }
    assert_eq!(server.origin.loads("k"), 1);
}

#[tokio::test]
async fn gets_are_counted_in_the_group_stats() {
    use larder_core::stats::GetOutcome;
    let server = TestServer::start().await;
    let mut client = server.client().await;
    client.get(get(USERS, "k")).await.unwrap();
    client.get(get(USERS, "k")).await.unwrap();
    server.origin.set_mode(FakeOriginMode::Failing);
    client.get(get(USERS, "other")).await.unwrap_err();
    let group = server.group(USERS);
    let counted = |outcome| group.stats().get_durations.of(outcome).snapshot().count;
    assert_eq!(group.stats().gets(), 3);
    assert_eq!([GetOutcome::Miss, GetOutcome::Hit, GetOutcome::Error].map(counted), [1, 1, 1]);
}
