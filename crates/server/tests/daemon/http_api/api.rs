//! Tests of the client API on a single node.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use larder::{
    Node,
    peer::http::path,
    untyped::{Key, loader_fn},
};
use larder_core::{
    Locks,
    testing::{clock::TokioClock, fake_locks::FakeLocks, loader::edge_case_keys},
};
use larder_server::http::{Api, ApiConfig, HttpLimits};
use larder_testkit::isolation::passed_in_own_process;
use serde_json::json;
use tokio::sync::watch;

use crate::http_api::client::{Client, RawResponse, Server};

/// An in-process node with two groups: `plain` has no origin, and `users` has one.
pub(crate) struct TestNode {
    pub(crate) node: Node,
    pub(crate) api: Api,
    pub(crate) loads: Arc<AtomicUsize>,
    pub(crate) locks: FakeLocks,
    pub(crate) draining: watch::Sender<bool>,
    clients: Server,
}

impl TestNode {
    pub(crate) async fn start() -> Self {
        Self::start_with_clock(larder::setup::SystemClock).await
    }

    pub(crate) async fn start_with_clock(clock: impl larder::setup::Clock) -> Self {
        let node = Node::builder().name("a").seed(1).clock(clock).start().await.unwrap();
        let loads = Arc::<AtomicUsize>::default();
        node.plain_group("plain").open().unwrap();
        let counted = loads.clone();
        let origin = loader_fn(move |key: Key| {
            counted.fetch_add(1, Ordering::Relaxed);
            async move {
                match key.as_bytes() {
                    b"missing" => Ok(None),
                    b"broken" => Err("the database is down"),
                    b"slow" => std::future::pending().await,
                    key => Ok(Some(format!("user {}", key.escape_ascii()))),
                }
            }
        });
        node.group("users", origin).ttl(Duration::from_secs(300)).open().unwrap();
        let (draining, watched) = watch::channel(false);
        let clock = TokioClock::new();
        let locks = FakeLocks::new(clock);
        let lock_handle = Locks::new(locks.clone(), clock);
        let max_ages = HashMap::from([("users".to_owned(), Duration::from_secs(30))]);
        let api = Api::new(ApiConfig { node: node.core().clone(), locks: lock_handle, max_ages, draining: watched });
        let clients = Server::with_handler(api.clients(), HttpLimits::default());
        Self { node, api, loads, locks, draining, clients }
    }

    pub(crate) fn connect(&self) -> Client {
        self.clients.connect()
    }

    /// Sends one request on a new connection. `headers` holds complete header lines.
    pub(crate) async fn request(&self, method: &str, path: &str, headers: &str, body: impl AsRef<[u8]>) -> RawResponse {
        let body = body.as_ref();
        let mut client = self.connect();
        let len = body.len();
        client.send(format!("{method} {path} HTTP/1.1\r\nHost: h\r\nContent-Length: {len}\r\n{headers}\r\n")).await;
        // The server may reject the request before the whole body is sent.
        let _ = tokio::io::AsyncWriteExt::write_all(&mut client.0, body).await;
        client.read_response_to(method).await.expect("an answer")
    }

    pub(crate) async fn get(&self, path: &str) -> RawResponse {
        self.request("GET", path, "", "").await
    }

    async fn put(&self, path: &str, headers: &str, body: impl AsRef<[u8]>) -> RawResponse {
        self.request("PUT", path, headers, body).await
    }
}

/// Returns the path of a key, fully percent-encoded.
fn key_path(group: &str, key: &[u8]) -> String {
    let mut uri = format!("/v1/groups/{group}/keys/");
    path::encode_into(&mut uri, key);
    uri
}

#[tokio::test(start_paused = true)]
async fn get_returns_the_put_value_and_its_version() {
    let daemon = TestNode::start().await;
    let put = daemon.put("/v1/groups/plain/keys/k", "Content-Type: text/plain\r\n", "hello").await;
    assert_eq!((put.status, put.body.len()), (204, 0));
    assert_eq!(put.header("etag").len(), 26);

    let response = daemon.get("/v1/groups/plain/keys/k").await;
    assert_eq!((response.status, response.text()), (200, "hello"));
    assert_eq!(response.header("etag"), put.header("etag"));
    assert_eq!(response.header("content-type"), "text/plain");
    assert_eq!(response.header("cache-status"), "larder; hit");
    assert_eq!(response.header("cache-control"), "no-cache");
    assert_eq!(response.header("age"), "0");
    assert_eq!(response.header("larder-ttl-ms"), "");
    assert!(!response.header("date").is_empty());

    let head = daemon.request("HEAD", "/v1/groups/plain/keys/k", "", "").await;
    assert_eq!((head.status, head.header("content-length"), head.body.len()), (200, "5", 0));
    assert_eq!(head.header("etag"), put.header("etag"));

    let later = daemon.put("/v1/groups/plain/keys/k", "", "again").await;
    assert!(later.header("etag") > put.header("etag"));
}

#[tokio::test(start_paused = true)]
async fn different_encodings_of_a_key_address_the_same_entry() {
    let daemon = TestNode::start().await;
    for key in edge_case_keys() {
        let (key, path) = (key.as_bytes(), key_path("plain", key.as_bytes()));
        assert_eq!(daemon.put(&path, "", key).await.status, 204, "{path}");
        // Encode only the bytes that are not allowed in a path.
        let mut raw = String::from("/v1/groups/plain/keys/");
        for byte in key {
            let plain = byte.is_ascii_alphanumeric() || b"/.-_~!$&'()*+,;=:@".contains(byte);
            raw += &if plain { char::from(*byte).to_string() } else { format!("%{byte:02x}") };
        }
        for path in [&path, &raw] {
            let response = daemon.get(path).await;
            assert_eq!((response.status, &*response.body), (200, key), "{path}");
        }
    }
    let stats = daemon.node.core().group("plain").unwrap().store_stats();
    assert_eq!(stats.main.items, edge_case_keys().len() as u64, "distinct keys must not collide");
}

#[tokio::test(start_paused = true)]
async fn a_key_has_1_to_1024_bytes() {
    let daemon = TestNode::start().await;
    for (len, status, slug) in [(0, 400, "bad-request"), (1024, 404, "not-found"), (1025, 413, "too-large")] {
        let path = key_path("plain", &vec![0xff; len]);
        for method in ["GET", "PUT", "DELETE"] {
            let response = daemon.request(method, &path, "", "").await;
            let done = matches!((method, len), ("PUT" | "DELETE", 1024));
            let expected = if done { (204, String::new()) } else { (status, slug.to_owned()) };
            if (method, len) != ("GET", 1024) {
                assert_eq!((response.status, response.problem()), expected, "{method} {len}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_keys_groups_paths_and_methods_have_distinct_errors() {
    let daemon = TestNode::start().await;
    for (method, path, status, slug) in [
        ("GET", "/v1/groups/plain/keys/k", 404, "not-found"),
        ("GET", "/v1/groups/nobody/keys/k", 404, "unknown-group"),
        ("PUT", "/v1/groups/nobody/keys/k", 404, "unknown-group"),
        ("GET", "/v1/groups/No%20body/keys/k", 400, "bad-request"),
        ("GET", "/v1/groups/-a/keys/k", 400, "bad-request"),
        ("GET", "/v1/cluster/owner/nobody/k", 404, "unknown-group"),
        ("POST", "/v1/groups/nobody/get-many", 404, "unknown-group"),
        ("GET", "/v1/groups/plain/keys/%zz", 400, "bad-request"),
        ("GET", "/v1/groups/plain/keys/k?x=y", 400, "bad-request"),
        ("GET", "/", 404, "unknown-path"),
        ("GET", "/v1/groups/plain", 404, "unknown-path"),
        ("GET", "/v1/groups/plain/../plain/keys/k", 404, "unknown-path"),
        ("GET", "/v1/groups/plain//keys/k", 404, "unknown-path"),
        ("GET", "//v1/groups/plain/keys/k", 404, "unknown-path"),
        ("POST", "/v1/groups/plain/keys/k", 405, "method-not-allowed"),
        ("DELETE", "/v1/cluster", 405, "method-not-allowed"),
        ("OPTIONS", "/v1/groups", 405, "method-not-allowed"),
    ] {
        let response = daemon.request(method, path, "", "").await;
        assert_eq!((response.status, &*response.problem()), (status, slug), "{method} {path}");
        assert_eq!(response.header("allow").is_empty(), status != 405);
    }
    let group = daemon.get("/v1/groups/%70lain/keys/k").await;
    assert_eq!(group.problem(), "not-found", "a group may be encoded, though it need not be");
}

#[tokio::test(start_paused = true)]
async fn tags_and_groups_are_invalidated_as_a_whole() {
    let daemon = TestNode::start().await;
    let path = |key: &str| format!("/v1/groups/plain/keys/{key}");
    let invalidate = async |body: &str| daemon.request("POST", "/v1/groups/plain/invalidate", "", body).await;
    for (key, tags) in
        [("a", "Larder-Tags: red, round\r\n"), ("b", "Larder-Tags: red\r\nLarder-Tags: blue\r\n"), ("c", "")]
    {
        assert_eq!(daemon.request("PUT", &path(key), tags, key).await.status, 204);
    }
    let found = async || {
        let mut found = String::new();
        for key in ["a", "b", "c"] {
            if daemon.get(&path(key)).await.status == 200 {
                found += key;
            }
        }
        found
    };
    assert_eq!(invalidate(r#"{"tags":["blue"]}"#).await.status, 204);
    assert_eq!(found().await, "ac");
    assert_eq!(invalidate(r#"{"tags":["round"],"keys_b64":["Yw=="]}"#).await.status, 204);
    assert_eq!(found().await, "");
    daemon.request("PUT", &path("a"), "", "a").await;
    assert_eq!(invalidate(r#"{"keys":["b"]}"#).await.status, 204);
    assert_eq!(found().await, "a");
    assert_eq!(invalidate(r#"{"all":true}"#).await.status, 204);
    assert_eq!(found().await, "");
    for body in ["", "{}", r#"{"keys":"a"}"#, r#"{"keys_b64":["_"]}"#, r#"{"keys":[""]}"#] {
        assert_eq!(invalidate(body).await.problem(), "bad-request", "{body}");
    }
    let name = |number: usize| format!("product:{number:036}");
    let many = |count| format!("Larder-Tags: {}\r\n", (0..count).map(name).collect::<Vec<_>>().join(","));
    assert_eq!(daemon.request("PUT", &path("a"), &many(1_025), "a").await.problem(), "bad-request");
    assert_eq!(daemon.request("PUT", &path("a"), &many(1_024), "a").await.status, 204);
    assert_eq!(found().await, "a");
    assert_eq!(invalidate(&format!(r#"{{"tags":["{}"]}}"#, name(1_023))).await.status, 204);
    assert_eq!(found().await, "");
}

#[tokio::test(start_paused = true)]
async fn idempotent_retry_gets_the_original_response() {
    let daemon = TestNode::start().await;
    let path = "/v1/groups/plain/keys/k";
    let first = daemon.request("PUT", path, "Idempotency-Key: 1\r\n", "one").await;
    let second = daemon.request("PUT", path, "Idempotency-Key: 2\r\n", "two").await;
    let again = daemon.request("PUT", path, "Idempotency-Key: 1\r\n", "one").await;
    assert_eq!((first.header("etag"), again.status), (again.header("etag"), 204));
    assert_ne!(first.header("etag"), second.header("etag"));
    assert_eq!(daemon.get(path).await.text(), "two");
    let too_long = format!("Idempotency-Key: {}\r\n", "x".repeat(257));
    for wrong in [&too_long, "Idempotency-Key: \r\n", "Idempotency-Key: a\r\nIdempotency-Key: b\r\n"] {
        assert_eq!(daemon.request("PUT", path, wrong, "three").await.problem(), "bad-request");
    }
    assert_eq!(daemon.get(path).await.text(), "two");
}

#[tokio::test(start_paused = true)]
async fn origin_is_loaded_once_and_cache_status_is_reported() {
    let daemon = TestNode::start().await;
    let path = "/v1/groups/users/keys/42";
    let miss = daemon.get(path).await;
    assert_eq!((miss.status, miss.text()), (200, "user 42"));
    assert_eq!(miss.header("cache-status"), "larder; fwd=uri-miss; stored");
    assert_eq!(miss.header("content-type"), "application/octet-stream");
    assert_eq!(miss.header("cache-control"), "max-age=30");
    let hit = daemon.get(path).await;
    assert_eq!(hit.header("cache-status"), "larder; hit");
    assert_eq!(hit.header("etag"), miss.header("etag"));
    assert_eq!(daemon.loads.load(Ordering::Relaxed), 1);

    let none = daemon.get("/v1/groups/users/keys/missing").await;
    assert_eq!((&*none.problem(), none.header("cache-status")), ("not-found", "larder; fwd=uri-miss; stored"));
    let again = daemon.get("/v1/groups/users/keys/missing").await;
    assert_eq!((&*again.problem(), again.header("cache-status")), ("not-found", "larder; hit; detail=negative"));

    let failed = daemon.get("/v1/groups/users/keys/broken").await;
    assert_eq!((failed.status, &*failed.problem()), (502, "origin-failed"));
}

#[tokio::test(start_paused = true)]
async fn read_only_group_returns_405_for_put_and_invalidates_on_delete() {
    let daemon = TestNode::start().await;
    let path = "/v1/groups/users/keys/42";
    daemon.get(path).await;
    let mut client = daemon.connect();
    // The server responds without waiting for the body.
    let refused = client.round_trip(format!("PUT {path} HTTP/1.1\r\nHost: h\r\nContent-Length: 5\r\n\r\n")).await;
    assert_eq!((refused.status, &*refused.problem()), (405, "read-only"));
    assert_eq!(refused.header("allow"), "GET, HEAD, DELETE");
    assert_eq!(daemon.request("DELETE", path, "", "").await.status, 204);
    assert_eq!(daemon.get(path).await.header("cache-status"), "larder; fwd=uri-miss; stored");
    assert_eq!(daemon.loads.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn timeout_header_bounds_the_whole_request() {
    let daemon = TestNode::start().await;
    let slow = "/v1/groups/users/keys/slow";
    for (headers, seconds) in [("", 10.0), ("Larder-Timeout-Ms: 250\r\n", 0.25), ("Larder-Timeout-Ms: 0\r\n", 0.0)] {
        let start = tokio::time::Instant::now();
        let response = daemon.request("GET", slow, headers, "").await;
        assert_eq!((response.status, &*response.problem()), (504, "timed-out"));
        assert!((start.elapsed().as_secs_f64() - seconds).abs() < 0.01, "{:?} for {headers}", start.elapsed());
    }
    let wrong = daemon.request("GET", slow, "Larder-Timeout-Ms: soon\r\n", "").await;
    assert_eq!(wrong.problem(), "bad-request");
}

#[tokio::test(start_paused = true)]
async fn slow_or_truncated_body_is_not_stored() {
    let daemon = TestNode::start().await;
    let head = "PUT /v1/groups/plain/keys/k HTTP/1.1\r\nHost: h\r\nLarder-Timeout-Ms: 2000\r\n";
    for framing in ["Content-Length: 100\r\n\r\n", "Transfer-Encoding: chunked\r\n\r\n64\r\n"] {
        let mut client = daemon.connect();
        let start = tokio::time::Instant::now();
        client.send(format!("{head}{framing}")).await;
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            if tokio::io::AsyncWriteExt::write_all(&mut client.0, b"x").await.is_err() {
                break;
            }
            if start.elapsed() > Duration::from_millis(2_100) {
                break;
            }
        }
        let response = client.read_response().await.unwrap();
        assert_eq!((response.status, &*response.problem()), (504, "timed-out"));
        assert!(client.read_response().await.is_none());
    }
    let mut client = daemon.connect();
    let malformed = client.round_trip(format!("{head}Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\nzz\r\n")).await;
    assert_eq!(malformed.problem(), "bad-request");
    assert_eq!(daemon.get("/v1/groups/plain/keys/k").await.status, 404);
}

#[tokio::test(start_paused = true)]
async fn a_value_over_its_limit_is_refused_before_it_is_read() {
    let daemon = TestNode::start().await;
    let head = "PUT /v1/groups/plain/keys/k HTTP/1.1\r\nHost: h\r\n";
    let mut with_length = daemon.connect();
    let response = with_length.round_trip(format!("{head}Content-Length: {}\r\n\r\n", (8 << 20) + 1)).await;
    assert_eq!((response.status, &*response.problem()), (413, "too-large"));

    let mut chunked = daemon.connect();
    chunked.send(format!("{head}Transfer-Encoding: chunked\r\n\r\n900000\r\n")).await;
    let _ = tokio::io::AsyncWriteExt::write_all(&mut chunked.0, &vec![b'x'; 9 << 20]).await;
    assert_eq!(chunked.read_response().await.unwrap().problem(), "too-large");

    let largest = vec![b'x'; 8 << 20];
    assert_eq!(daemon.put("/v1/groups/plain/keys/k", "", &largest).await.status, 204);
    assert_eq!(daemon.get("/v1/groups/plain/keys/k").await.body, largest);
}

#[tokio::test(start_paused = true)]
async fn get_many_returns_values_misses_and_errors() {
    let daemon = TestNode::start().await;
    let body = json!({ "keys": ["1", "missing", "broken", ""], "keys_b64": ["/w=="] }).to_string();
    let response = daemon.request("POST", "/v1/groups/users/get-many", "", body).await;
    assert_eq!((response.status, response.header("content-type")), (200, "application/json"));
    let json = response.json();
    assert_eq!(json["values"], json!({ "1": "dXNlciAx" }));
    assert_eq!(json["missing"], json!(["missing"]));
    assert!(json["errors"]["broken"].as_str().unwrap().contains("the database is down"));
    assert!(json["errors"][""].as_str().unwrap().contains("empty"));
    assert_eq!(json["values_b64"], json!({ "/w==": "dXNlciBceGZm" }));

    let thousand: Vec<_> = (0..1_000).map(|key| key.to_string()).collect();
    let all = daemon.request("POST", "/v1/groups/users/get-many", "", json!({ "keys": thousand }).to_string()).await;
    assert_eq!(all.json()["values"].as_object().unwrap().len(), 1_000);
    let more: Vec<_> = (0..1_001).map(|key| key.to_string()).collect();
    let refused = daemon.request("POST", "/v1/groups/users/get-many", "", json!({ "keys": more }).to_string()).await;
    assert_eq!(refused.problem(), "bad-request");
    let no_json = daemon.request("POST", "/v1/groups/users/get-many", "", "keys").await;
    assert_eq!(no_json.problem(), "bad-request");
}

#[tokio::test(start_paused = true)]
async fn each_list_of_an_invalidation_has_its_own_limit() {
    let daemon = TestNode::start().await;
    daemon.node.core().group("plain").unwrap().cache().mark_reproducible();
    for (count, status) in [(1_000, 204), (1_001, 400)] {
        let names = Vec::from_iter((0..count).map(|number| format!("example.com/{number}/")));
        let body = json!({ "tags": names, "urls": names, "prefixes": names }).to_string();
        assert_eq!(daemon.request("POST", "/v1/groups/plain/invalidate", "", body).await.status, status);
    }
}

#[tokio::test(start_paused = true)]
async fn refused_invalidation_applies_none_of_its_parts() {
    let daemon = TestNode::start().await;
    assert_eq!(daemon.put("/v1/groups/plain/keys/k", "", "v").await.status, 204);
    assert_eq!(daemon.get("/v1/groups/users/keys/k").await.status, 200);
    for group in ["plain", "users"] {
        for (body, reason) in [
            (json!({ "prefixes": ["shops/7/"] }), "keeps no pages"),
            (json!({ "urls": ["shops/7"], "keys": ["k"], "all": true }), "keeps no pages"),
            (json!({ "keys": ["k", ""], "all": true }), "key"),
            (json!({ "keys": vec!["k"; 1_001], "all": true }), "the limit"),
        ] {
            let refused = daemon.request("POST", &format!("/v1/groups/{group}/invalidate"), "", body.to_string()).await;
            assert!(refused.status == 400 && refused.text().contains(reason), "{group}: {refused:?}");
            assert_eq!(daemon.get(&format!("/v1/groups/{group}/keys/k")).await.status, 200, "{refused:?}");
            assert_eq!(daemon.loads.load(Ordering::Relaxed), 1, "{refused:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn node_reports_its_groups_members_and_key_owners() {
    let daemon = TestNode::start().await;
    daemon.get("/v1/groups/users/keys/1").await;
    daemon.get("/v1/groups/users/keys/1").await;
    let groups = daemon.get("/v1/groups").await.json();
    let names: Vec<_> = groups["groups"].as_array().unwrap().iter().map(|group| &group["name"]).collect();
    assert_eq!(names, ["plain", "users"]);
    let users = &groups["groups"][1];
    assert_eq!(users["settings"]["ttl_ms"], 300_000);
    assert_eq!(users["settings"]["has_origin"], true);
    assert_eq!(users["counters"]["gets"], 2);
    assert_eq!(users["counters"]["hits"]["main"], 1);
    assert_eq!(users["counters"]["loads"]["origin"], 1);
    assert_eq!(users["counters"]["cache_items"]["main"], 1);

    let cluster = daemon.get("/v1/cluster").await.json();
    assert_eq!(cluster["self"], "a");
    assert_eq!(cluster["view"]["settled"], true);
    assert_eq!(cluster["view"]["digest"].as_str().unwrap().len(), 16);
    let member = &cluster["members"][0];
    assert_eq!((&member["name"], &member["state"], &member["slots"]), (&json!("a"), &json!("serving"), &json!(16_384)));

    let owner = daemon.get("/v1/cluster/owner/users/user:42").await.json();
    assert_eq!(owner["owner"], "a");
    assert_eq!(owner["slot"], larder_core::placement::Slot::of("users", b"user:42").number());
    assert_eq!(owner["stand_in"], json!(null));
}

#[tokio::test(start_paused = true)]
async fn keys_and_values_do_not_get_into_the_log() {
    if passed_in_own_process() {
        return;
    }
    let log = tempfile::NamedTempFile::new().unwrap();
    let writer = log.reopen().unwrap();
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::INFO).with_writer(writer).finish();
    let _guard = tracing::subscriber::set_default(subscriber);
    tracing::info!("the log is heard");
    let daemon = TestNode::start().await;
    let secret = "hunter2-is-a-secret";
    daemon.put(&format!("/v1/groups/plain/keys/{secret}"), "", secret).await;
    for path in [format!("/v1/groups/plain/keys/{secret}"), format!("/v1/groups/{secret}/keys/{secret}?{secret}")] {
        daemon.get(&path).await;
        daemon.request("DELETE", &path, &format!("Authorization: Bearer {secret}\r\n"), secret).await;
    }
    daemon.connect().send(format!("GET /{secret} HTTP/9.9\r\n{secret}\r\n\r\n")).await;
    daemon.request("GET", "/v1/groups/users/keys/broken", "", "").await;
    let text = std::fs::read_to_string(log.path()).unwrap();
    assert!(text.contains("the log is heard"));
    assert!(!text.contains(secret), "{text}");
}
