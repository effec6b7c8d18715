//! Tests of the daemon's gRPC client API.

use std::time::Duration;

use futures_util::StreamExt;
use http::Method;
use larder::peer::grpc::{
    api::{
        Condition, DeleteRequest, GetManyRequest, GetRequest, PutRequest, cache_client::CacheClient, condition::When,
        key_answer::Outcome,
    },
    status::ERROR,
};
use larder_testkit::{
    daemon::Daemon,
    http::{
        channel::Channel,
        client::{GROUP, get_key, key_path, origin_value, put_key, request, within},
        origin::Origin,
    },
};
use rustix::process::Signal;
use tonic::{Code, Request, Status};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

use crate::cluster::{Cluster, TransportKind};

/// Longer than any unblocked operation in these tests.
const TIME_MAX: Duration = Duration::from_secs(5);

async fn channel(daemon: &Daemon) -> (Channel, http::Uri) {
    let address = daemon.peer_address.unwrap();
    (Channel::connect(address).await.0, format!("http://{address}").parse().unwrap())
}

async fn cache_client(daemon: &Daemon) -> CacheClient<Channel> {
    let (channel, uri) = channel(daemon).await;
    CacheClient::with_origin(channel, uri).max_decoding_message_size(usize::MAX)
}

fn get(key: impl AsRef<[u8]>) -> GetRequest {
    GetRequest { group: GROUP.into(), key: key.as_ref().to_vec().into(), known_version: String::new() }
}

fn put(key: &str, value: &str) -> PutRequest {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    PutRequest { group: GROUP.into(), key, value, ..PutRequest::default() }
}

#[track_caller]
fn error_kind<T: std::fmt::Debug>(outcome: Result<T, Status>) -> String {
    outcome.unwrap_err().metadata().get(ERROR).unwrap().to_str().unwrap().to_owned()
}

#[tokio::test]
async fn grpc_and_http_see_each_others_writes_on_every_node() {
    let cluster = Cluster::start(TransportKind::Grpc, 3, "[groups.g]\nttl = '10m'\nttl_jitter = 0.0").await;
    for owner in 0..3 {
        let key = cluster.key_owned_by(owner, "key").await;
        let typed = PutRequest { content_type: "text/x".into(), ..put(&key, "over gRPC") };
        let version = cache_client(&cluster[0]).await.put(typed).await.unwrap().into_inner().version;
        for node in &cluster.nodes {
            let over_http = node.send(get_key(&key)).await;
            let value = cache_client(node).await.get(get(&key)).await.unwrap().into_inner().value.unwrap();
            assert_eq!((over_http.text(), &value.data[..]), ("over gRPC", &b"over gRPC"[..]));
            assert_eq!((over_http.header("etag"), &value.version), (&*format!("\"{version}\""), &version));
            assert_eq!((over_http.header("content-type"), &*value.content_type), ("text/x", "text/x"));
            assert_eq!(over_http.header("cache-status"), value.cache_status);
            assert!(value.ttl_left_ms.unwrap().abs_diff(600_000) < 10_000);
        }
        cluster[1].send(put_key(&key, "over HTTP")).await;
        let mut last = cache_client(&cluster[2]).await;
        let value = last.get(get(&key)).await.unwrap().into_inner().value.unwrap();
        assert_eq!((&value.data[..], &*value.content_type), (&b"over HTTP"[..], "application/octet-stream"));
        let group = GROUP.to_owned();
        last.delete(DeleteRequest { group, key: key.clone().into(), condition: None, idempotency_key: String::new() })
            .await
            .unwrap();
        assert_eq!(cluster[0].send(get_key(&key)).await.status, 404);
    }
}

#[tokio::test]
async fn an_error_is_the_same_over_grpc_and_http() {
    let origin = Origin::start().await;
    let groups = format!("{}[groups.plain]\nmax_value = '1KiB'\n", origin.group("max_value = '1KiB'"));
    let cluster = Cluster::start(TransportKind::Grpc, 2, &groups).await;
    let node = &cluster[0];
    let mut client = cache_client(node).await;
    for key in ["missing", "broken", "sized/2000/k", "", &"k".repeat(1025)] {
        let (_, over_http) = node.send(get_key(key)).await.problem();
        assert_eq!(error_kind(client.get(get(key)).await), over_http, "{key}");
    }
    let plain = |request: PutRequest| PutRequest { group: "plain".into(), ..request };
    let absent =
        |request: PutRequest| PutRequest { condition: Some(Condition { when: Some(When::IfAbsent(true)) }), ..request };
    let to_plain = |key: &str, headers: &[(&str, &str)], body: &str| {
        request(Method::PUT, &key_path(key).replace("/g/", "/plain/"), headers, body.to_owned())
    };
    client.put(plain(put("there", "v"))).await.unwrap();
    let long = "v".repeat(1025);
    for (over_grpc, over_http) in [
        (put("k", "v"), put_key("k", "v")),
        (plain(put("k", &long)), to_plain("k", &[], &long)),
        (absent(plain(put("there", "v"))), to_plain("there", &[("if-none-match", "*")], "v")),
        (
            PutRequest { group: "none".into(), ..put("k", "v") },
            request(Method::PUT, "/v1/groups/none/keys/k", &[], "v"),
        ),
        (PutRequest { group: "No".into(), ..put("k", "v") }, request(Method::PUT, "/v1/groups/No/keys/k", &[], "v")),
    ] {
        let (_, over_http) = node.send(over_http).await.problem();
        assert_eq!(error_kind(client.put(over_grpc).await), over_http);
    }
    origin.hold();
    let mut short_deadline = Request::new(get("key"));
    short_deadline.set_timeout(Duration::from_millis(200));
    let late = within(TIME_MAX, "a call", client.get(short_deadline)).await.unwrap_err();
    assert_eq!(late.code(), Code::DeadlineExceeded);
    assert_eq!(error_kind::<()>(Err(late)), "timed-out");
}

#[tokio::test]
async fn grpc_get_many_spans_all_owners() {
    let origin = Origin::start().await;
    let cluster = Cluster::start(TransportKind::Grpc, 3, &origin.group("")).await;
    let keys: Vec<String> =
        (0..998).map(|number| format!("key{number}")).chain(["missing".into(), "broken".into()]).collect();
    for node in &cluster.nodes {
        let asked = keys.iter().map(|key| key.clone().into()).collect();
        let request = GetManyRequest { group: GROUP.into(), keys: asked };
        let answers = cache_client(node).await.get_many(request).await.unwrap().into_inner().answers;
        assert_eq!(answers.len(), keys.len());
        for (key, response) in keys.iter().zip(answers) {
            match response.outcome.unwrap() {
                Outcome::Value(value) => assert_eq!(value.data, origin_value(key)),
                Outcome::NotFound(_) => assert_eq!(key, "missing"),
                Outcome::Failed(failed) => assert_eq!((key.as_str(), &*failed.r#type), ("broken", "origin-failed")),
            }
        }
    }
    assert_eq!(origin.loads("key7"), 1);
}

#[tokio::test]
async fn concurrent_grpc_and_http_gets_share_one_load() {
    let origin = Origin::start().await;
    let cluster = Cluster::start(TransportKind::Grpc, 3, &origin.group("")).await;
    origin.hold();
    let mut callers = Vec::new();
    for node in &cluster.nodes {
        let client = cache_client(node).await;
        for _ in 0..50 {
            let mut client = client.clone();
            callers.push(tokio::spawn(async move {
                client.get(get("cold")).await.unwrap().into_inner().value.unwrap().data
            }));
        }
    }
    let over_http = cluster[0].send(get_key("cold"));
    let released = async {
        origin.wait_for_requests(1).await;
        origin.release();
    };
    let (over_http, ()) = tokio::join!(over_http, released);
    assert_eq!(over_http.text(), origin_value("cold"));
    for caller in callers {
        assert_eq!(within(TIME_MAX, "a caller", caller).await.unwrap(), origin_value("cold"));
    }
    assert_eq!(origin.request_paths(), ["/cold"]);
    assert_eq!(cluster.metric("larder_gets_total").await, 151);
    assert_eq!(cluster.metric("larder_get_duration_seconds_count").await, 151);
    let (frames, requests) = ("larder_peer_batch_size_count", "larder_peer_batch_size_sum");
    assert!((1..=cluster.metric(requests).await).contains(&cluster.metric(frames).await));
}

#[tokio::test]
async fn shutdown_notifies_health_watchers_and_finishes_calls() {
    let origin = Origin::start().await;
    let cluster = Cluster::start(TransportKind::Grpc, 2, &origin.group("")).await;
    let (channel, uri) = channel(&cluster[0]).await;
    let mut health = HealthClient::with_origin(channel, uri);
    let check_request = |service: &str| HealthCheckRequest { service: service.into() };
    for service in ["", "larder.v1.Cache", "larder.peer.v1.Peer"] {
        let told = health.check(check_request(service)).await.unwrap().into_inner();
        assert_eq!((told.status(), cluster[0].readiness_status().await), (ServingStatus::Serving, 200));
    }
    let mut watched = health.watch(check_request("")).await.unwrap().into_inner();
    assert_eq!(watched.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    origin.hold();
    let mut running = Vec::new();
    for owner in [0, 1] {
        let key = cluster.key_owned_by(owner, "key").await;
        let mut client = cache_client(&cluster[0]).await;
        running.push(tokio::spawn(async move { (client.get(get(&key)).await, key) }));
        origin.wait_for_requests(running.len()).await;
    }
    cluster[0].signal(Signal::TERM);
    let told = within(TIME_MAX, "the health update", watched.message()).await.unwrap().unwrap();
    assert_eq!((told.status(), cluster[0].readiness_status().await), (ServingStatus::NotServing, 503));
    assert!(within(TIME_MAX, "closing the health stream", watched.next()).await.is_none());
    origin.release();
    for call in running {
        let (response, key) = call.await.unwrap();
        assert_eq!(response.unwrap().into_inner().value.unwrap().data, origin_value(&key));
    }
    assert_eq!(within(TIME_MAX, "shutdown", cluster[0].exit_code()).await, Some(0));
}
