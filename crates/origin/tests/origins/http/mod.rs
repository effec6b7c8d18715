//! Tests the HTTP origin against a mock server that records raw requests.

mod caching;
mod connections;
mod responses;
mod tls;
mod updates;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use larder_core::{
    Change, Error, Found, Key, LoadError, LoadRequest, Loaded, Loader, Reuse, Store, Update, UpdateError, Value,
    loader_contract, store_contract,
    testing::{
        loader::{LoaderFixture, SECRET, VALUE_LEN_MAX, edge_case_keys, request},
        store::{self, delete, put, version},
    },
};
use larder_origin::{HttpConfig, HttpOrigin};
use percent_encoding::percent_decode_str;
use tokio::time::{Instant, timeout_at};

use crate::{
    behind_contract::behind_contract,
    loads::key,
    mock_server::{MockResponse, RawRequest, Server},
};

fn origin(server: &Server) -> HttpOrigin {
    HttpOrigin::new(HttpConfig::new(format!("http://{}/v/{{key}}", server.addr()))).unwrap()
}

async fn load(origin: &HttpOrigin, name: &str) -> Result<Loaded, LoadError> {
    load_with_timeout(origin, request(&key(name))).await
}

async fn revalidate(origin: &HttpOrigin, name: &str, previous: Value) -> Result<Loaded, LoadError> {
    load_with_timeout(origin, LoadRequest { previous: Some(previous), ..request(&key(name)) }).await
}

/// Runs a load with a timeout, so that a hang fails the test.
async fn load_with_timeout(origin: &HttpOrigin, request: LoadRequest) -> Result<Loaded, LoadError> {
    timeout_at(request.deadline, origin.load(request)).await.expect("the load was not answered")
}

fn value(loaded: Loaded) -> Value {
    match loaded.found {
        Found::Value(value) => value,
        found => panic!("{found:?}"),
    }
}

/// How the contract test server responds to a GET of a key.
#[derive(Clone)]
enum GetBehavior {
    Value { body: Vec<u8>, etag: String },
    Hang,
    Fail,
}

/// The fault that the contract test server injects for a PUT of a key.
#[derive(Clone, Copy)]
enum PutFault {
    Refuse,
    Throttle,
    Disconnect,
    Hang,
}

type PerKey<T> = Arc<Mutex<HashMap<Vec<u8>, T>>>;

struct HttpFixture {
    origin: HttpOrigin,
    entries: PerKey<GetBehavior>,
    faults: PerKey<PutFault>,
    _server: Server,
}

impl HttpFixture {
    async fn start() -> Self {
        let (stored, faults) = (PerKey::default(), PerKey::default());
        let (server_entries, server_faults) = (Arc::clone(&stored), Arc::clone(&faults));
        let server = Server::start(move |received| {
            let key: Vec<u8> = percent_decode_str(received.target().strip_prefix("/v?k=").unwrap()).collect();
            if received.method() != "GET" {
                return handle_write(received, key, &server_entries, &server_faults);
            }
            let stored = server_entries.lock().unwrap().get(&key).cloned();
            match stored {
                None => MockResponse::new("404 Not Found", "no such key"),
                Some(GetBehavior::Hang) => MockResponse::Hang(Vec::new()),
                Some(GetBehavior::Fail) => {
                    MockResponse::new("500 Internal Server Error", format!("the password is {SECRET}"))
                }
                Some(GetBehavior::Value { etag, .. }) if received.header("If-None-Match") == [etag.as_str()] => {
                    MockResponse::Keep(b"HTTP/1.1 304 Not Modified\r\n\r\n".into())
                }
                Some(GetBehavior::Value { body, etag }) => MockResponse::new(&format!("200 OK\r\nETag: {etag}"), body),
            }
        })
        .await;
        // Only a query takes every key, including those with a `..` segment.
        let origin = HttpOrigin::new(HttpConfig::new(format!("http://{}/v?k={{key}}", server.addr()))).unwrap();
        Self { origin, entries: stored, faults, _server: server }
    }

    fn inject_fault(&self, key: &Key, fault: PutFault) -> bool {
        self.faults.lock().unwrap().insert(key.as_bytes().into(), fault);
        true
    }

    fn set_entry(&self, key: &Key, stored: GetBehavior) -> bool {
        self.entries.lock().unwrap().insert(key.as_bytes().into(), stored);
        true
    }
}

fn handle_write(
    received: &RawRequest,
    key: Vec<u8>,
    stored: &PerKey<GetBehavior>,
    faults: &PerKey<PutFault>,
) -> MockResponse {
    if received.method() == "DELETE" {
        let existed = stored.lock().unwrap().remove(&key).is_some();
        return MockResponse::new(if existed { "200 OK" } else { "404 Not Found" }, "");
    }
    assert_eq!(received.method(), "PUT");
    match faults.lock().unwrap().get(&key) {
        Some(PutFault::Refuse) => MockResponse::new("422 Unprocessable Content", SECRET),
        Some(PutFault::Throttle) => MockResponse::new("429 Too Many Requests", SECRET),
        Some(PutFault::Disconnect) => MockResponse::Close(format!("HTTP/1.1 200 {SECRET}").into()),
        Some(PutFault::Hang) => MockResponse::Hang(Vec::new()),
        None => {
            let body = received.body().to_vec();
            let etag = format!("\"{}\"", received.header("Larder-Version")[0]);
            stored.lock().unwrap().insert(key, GetBehavior::Value { body, etag });
            MockResponse::new("201 Created", "made")
        }
    }
}

impl store::StoreFixture for HttpFixture {
    fn store(&self) -> &dyn Store {
        &self.origin
    }

    fn loader(&self) -> &dyn Loader {
        &self.origin
    }

    fn reject(&self, key: &Key) -> bool {
        self.inject_fault(key, PutFault::Refuse)
    }

    fn fail_temporarily(&self, key: &Key) -> bool {
        self.inject_fault(key, PutFault::Throttle)
    }

    fn disconnect_on_put(&self, key: &Key) -> bool {
        self.inject_fault(key, PutFault::Disconnect)
    }

    fn hang(&self, key: &Key) -> bool {
        self.inject_fault(key, PutFault::Hang)
    }
}

impl LoaderFixture for HttpFixture {
    fn loader(&self) -> &dyn Loader {
        &self.origin
    }

    fn put(&self, key: &Key, value: &[u8]) -> bool {
        let etag = format!("\"{}-{:?}\"", value.len(), value.first());
        self.set_entry(key, GetBehavior::Value { body: value.into(), etag })
    }

    fn hang(&self, key: &Key) -> bool {
        self.set_entry(key, GetBehavior::Hang)
    }

    fn fail(&self, key: &Key) -> bool {
        self.set_entry(key, GetBehavior::Fail)
    }
}

loader_contract!(contract, HttpFixture::start().await);
store_contract!(writes, HttpFixture::start().await);
behind_contract!(behind_writes, HttpFixture::start().await);

#[tokio::test]
async fn key_is_encoded_once_and_never_normalised() {
    let server = Server::start(|_| MockResponse::new("200 OK", "")).await;
    let origin = origin(&server);
    let targets = [
        ("plain-._~09", "/v/plain-._~09"),
        ("a%2E", "/v/a%252E"),
        ("a/./b", "/v/a%2F.%2Fb"),
        ("a b+c", "/v/a%20b%2Bc"),
        ("%2Fa", "/v/%252Fa"),
        ("//a", "/v/%2F%2Fa"),
        ("a?q#f;p", "/v/a%3Fq%23f%3Bp"),
        ("\r\nx: y", "/v/%0D%0Ax%3A%20y"),
        ("é", "/v/%C3%A9"),
    ];
    for (name, _) in targets {
        load(&origin, name).await.unwrap();
    }
    origin.load(request(&key(b"\xff\x00"))).await.unwrap();
    let received: Vec<_> = server.requests().iter().map(|received| received.target().to_owned()).collect();
    let expected: Vec<_> = targets.iter().map(|(_, target)| *target).chain(["/v/%FF%00"]).collect();
    assert_eq!(received, expected);
}

#[tokio::test]
async fn unusual_keys_round_trip_in_a_query_string() {
    let server = Server::start(|_| MockResponse::new("200 OK", "")).await;
    let origin = HttpOrigin::new(HttpConfig::new(format!("http://{}?k={{key}}", server.addr()))).unwrap();
    for key in edge_case_keys() {
        origin.load(request(&key)).await.unwrap();
        let received = server.requests().pop().unwrap();
        let arrived: Vec<u8> = percent_decode_str(received.target().strip_prefix("/?k=").unwrap()).collect();
        assert_eq!(arrived, key.as_bytes());
    }
}

#[tokio::test]
async fn statuses_404_and_410_mean_not_found() {
    for status in ["404 Not Found", "410 Gone"] {
        let server = Server::start(move |_| MockResponse::new(status, "<h1>Not here</h1>")).await;
        assert_eq!(load(&origin(&server), "k").await.unwrap(), Loaded::nothing(), "{status}");
    }
}

#[tokio::test]
async fn other_statuses_fail_with_the_status_code() {
    let statuses = [
        "201 Created",
        "202 Accepted",
        "202 Accepted",
        "206 Partial Content",
        "300 Multiple Choices",
        "304 Not Modified",
        "400 Bad Request",
        "401 Unauthorized",
        "403 Forbidden",
        "429 Too Many Requests",
        "500 Internal Server Error",
        "502 Bad Gateway",
        "503 Service Unavailable",
        "599 hunter2",
        "999 hunter2",
    ];
    for status in statuses {
        let server = Server::start(move |_| {
            MockResponse::Close(format!("HTTP/1.1 {status}\r\nX-Why: {SECRET}\r\nConnection: close\r\n\r\n").into())
        })
        .await;
        let origin =
            HttpOrigin::new(HttpConfig::new(format!("http://u:{SECRET}@{}/{SECRET}?{SECRET}={{key}}", server.addr())));
        let error = load(&origin.unwrap(), SECRET).await.unwrap_err().to_string();
        assert!(error.contains(&status[..3]) && error.contains(&server.addr().to_string()), "{error}");
        assert!(!error.contains(SECRET), "{error}");
        assert_eq!(server.requests().len(), 1, "{status}");
    }
}

#[tokio::test]
async fn a_redirect_is_not_followed() {
    let server = Server::start(|received| match received.target() {
        "/elsewhere" => MockResponse::new("200 OK", "followed"),
        _ => MockResponse::new("302 Found\r\nLocation: /elsewhere", ""),
    })
    .await;
    let error = load(&origin(&server), "k").await.unwrap_err().to_string();
    assert!(error.contains("302") && error.contains("redirect"), "{error}");
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn retry_after_is_reported_for_every_failing_status() {
    let server = Server::start(|received| {
        let date = "Date: Sun, 06 Nov 1994 08:49:37 GMT\r\nRetry-After: Sun, 06 Nov 1994 08:50:07 GMT";
        MockResponse::new(
            &match received.target() {
                "/v/busy" => "429 Too Many Requests\r\nRetry-After: 7".to_owned(),
                "/v/restarts" => "503 Service Unavailable\r\nRetry-After: 120".to_owned(),
                "/v/date" => format!("503 Service Unavailable\r\n{date}"),
                "/v/past" => format!("503 Service Unavailable\r\n{}", date.replace("08:50", "08:40")),
                "/v/odd" => "503 Service Unavailable\r\nRetry-After: soon".to_owned(),
                "/v/broken" => "500 Internal Server Error\r\nRetry-After: 7".to_owned(),
                _ => "503 Service Unavailable".to_owned(),
            },
            "",
        )
    })
    .await;
    let origin = origin(&server);
    for (name, seconds) in [
        ("busy", Some(7)),
        ("restarts", Some(120)),
        ("date", Some(30)),
        ("past", None),
        ("odd", None),
        ("broken", Some(7)),
        ("silent", None),
    ] {
        let error = load(&origin, name).await.unwrap_err().downcast::<Error>().unwrap();
        assert_eq!(error.retry_after(), seconds.map(Duration::from_secs), "{name}");
        assert!(!error.is_about_one_key(), "{name}");
    }
}

#[tokio::test]
async fn headers_are_sent_as_configured() {
    let server = Server::start(|_| MockResponse::new("200 OK", "")).await;
    let config = HttpConfig::new(format!("http://me:{SECRET}@{}/{{key}}", server.addr()));
    let config = config.header("X-Twice", "1").header("x-twice", "2").header("User-Agent", "test");
    let origin = HttpOrigin::new(config.clone()).unwrap();
    load(&origin, "k").await.unwrap();
    let origin = HttpOrigin::new(config.header("Authorization", "Bearer t")).unwrap();
    load(&origin, "k").await.unwrap();

    let received = server.requests();
    assert_eq!(received[0].header("Authorization"), ["Basic bWU6aHVudGVyMg=="]);
    assert_eq!(received[1].header("Authorization"), ["Bearer t"]);
    assert_eq!(received[0].header("Host"), [server.addr().to_string()]);
    assert_eq!(received[0].header("X-Twice"), ["1", "2"]);
    assert_eq!(received[0].header("User-Agent"), ["test"]);
    assert_eq!(received[0].header("Accept-Encoding"), ["identity"]);
}

#[test]
fn debug_output_and_errors_hide_secrets() {
    let config = HttpConfig::new(format!("http://me:{SECRET}@h/{SECRET}/{{key}}")).header("X-Token", SECRET);
    let shown = format!("{config:?} {:?}", HttpOrigin::new(config.clone()).unwrap());
    assert!(!shown.contains(SECRET), "{shown}");
    let broken = HttpOrigin::new(config.header("X-Token", format!("{SECRET}\n"))).unwrap_err();
    assert!(!broken.to_string().contains(SECRET), "{broken}");
}

#[test]
fn invalid_header_is_rejected() {
    for (name, value) in [("", "v"), ("a b", "v"), ("X-A", "v\r\nX-B: w"), ("Content-Length", "5"), ("connection", "x")]
    {
        let error = HttpOrigin::new(HttpConfig::new("http://h/{key}").header(name, value)).unwrap_err();
        assert_eq!(error.setting(), "headers", "{name}");
    }
}
