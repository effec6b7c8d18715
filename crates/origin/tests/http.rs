//! Tests the HTTP origin against a mock server that records raw requests.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

#[cfg(feature = "journal")]
#[path = "support/behind.rs"]
mod behind;
mod support;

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
use support::{MockResponse, RawRequest, Server};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::{TlsAcceptor, rustls};

fn key(bytes: impl AsRef<[u8]>) -> Key {
    Key::copy_from(bytes.as_ref()).unwrap()
}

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
            let key: Vec<u8> = percent_decode_str(received.target().strip_prefix("/v/").unwrap()).collect();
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
        Self { origin: origin(&server), entries: stored, faults, _server: server }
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
#[cfg(feature = "journal")]
behind::behind_contract!(behind_writes, HttpFixture::start().await);

#[tokio::test]
async fn key_is_encoded_once_and_never_normalised() {
    let server = Server::start(|_| MockResponse::new("200 OK", "")).await;
    let origin = origin(&server);
    let targets = [
        ("plain-._~09", "/v/plain-._~09"),
        ("..", "/v/%2E%2E"),
        (".", "/v/%2E"),
        ("%2E%2E", "/v/%252E%252E"),
        ("a/../b", "/v/a%2F..%2Fb"),
        ("a b+c", "/v/a%20b%2Bc"),
        ("%2F", "/v/%252F"),
        ("//", "/v/%2F%2F"),
        ("?q#f;p", "/v/%3Fq%23f%3Bp"),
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
        "204 No Content",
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
async fn content_type_and_etag_are_kept() {
    let server = Server::start(|_| MockResponse::new("200 OK\r\nContent-Type: text/plain\r\nETag: W/\"7\"", "x")).await;
    let value = value(load(&origin(&server), "k").await.unwrap());
    assert_eq!(value.content_type(), Some("text/plain"));
    assert_eq!(value.validator(), Some("W/\"7\""));
}

#[tokio::test]
async fn etag_is_revalidated_and_304_means_unchanged() {
    let server = Server::start(|received| match received.header("If-None-Match")[..] {
        [] => MockResponse::new("200 OK\r\nETag: \"1\"", "x"),
        [_] => MockResponse::Keep(b"HTTP/1.1 304 Not Modified\r\nCache-Control: max-age=9\r\n\r\n".into()),
        _ => panic!("sent twice"),
    })
    .await;
    let config = HttpConfig::new(format!("http://{}/{{key}}", server.addr())).respect_cache_control(true);
    let origin = HttpOrigin::new(config).unwrap();
    let first = value(load(&origin, "k").await.unwrap());
    let again = revalidate(&origin, "k", first).await.unwrap();
    assert_eq!(again, Loaded { found: Found::Unchanged, ttl: Some(Duration::from_secs(9)) });
    assert_eq!(server.requests()[1].header("If-None-Match"), ["\"1\""]);
    assert_eq!(server.connections(), 1);

    revalidate(&origin, "k", Value::from("no etag")).await.unwrap();
    assert!(server.requests()[2].header("If-None-Match").is_empty());
}

#[tokio::test]
async fn cache_control_sets_the_ttl_only_when_enabled() {
    let server = Server::start(|received| match received.target() {
        "/v/kept" => MockResponse::new("200 OK\r\nCache-Control: max-age=60\r\nAge: 20", "x"),
        "/v/not-kept" => MockResponse::new("200 OK\r\nCache-Control: no-store", "x"),
        "/v/missing" => MockResponse::new("404 Not Found\r\nCache-Control: max-age=3", ""),
        _ => MockResponse::new("200 OK", "x"),
    })
    .await;
    let config = HttpConfig::new(format!("http://{}/v/{{key}}", server.addr()));
    let respecting = HttpOrigin::new(config.clone().respect_cache_control(true)).unwrap();
    let ignoring = HttpOrigin::new(config).unwrap();
    for (name, seconds) in [("kept", Some(40)), ("not-kept", Some(0)), ("missing", Some(3)), ("silent", None)] {
        assert_eq!(load(&respecting, name).await.unwrap().ttl, seconds.map(Duration::from_secs), "{name}");
        assert_eq!(load(&ignoring, name).await.unwrap().ttl, None, "{name}");
    }
}

#[tokio::test]
async fn client_lifetime_always_applies_and_stale_windows_only_when_enabled() {
    let cache_control = "max-age=60, stale-while-revalidate=9, stale-if-error=8";
    let server = Server::start(move |received| match received.target() {
        "/v/public" => MockResponse::new(&format!("200 OK\r\nCache-Control: {cache_control}\r\nAge: 20"), "x"),
        "/v/shared" => MockResponse::new("200 OK\r\nCache-Control: max-age=5, s-maxage=60", "x"),
        "/v/no-cache" => MockResponse::new("200 OK\r\nCache-Control: no-cache", "x"),
        "/v/private" => MockResponse::new("200 OK\r\nCache-Control: private, max-age=60", "x"),
        _ => MockResponse::new("200 OK", "x"),
    })
    .await;
    let config = HttpConfig::new(format!("http://{}/v/{{key}}", server.addr()));
    let respecting = HttpOrigin::new(config.clone().respect_cache_control(true)).unwrap();
    let ignoring = HttpOrigin::new(config).unwrap();
    let seconds = |seconds| Some(Duration::from_secs(seconds));
    let keep = |clients_keep, no_store| Reuse { clients_keep, no_store, ..Reuse::default() };
    let never_stale = |reuse| Reuse { stale_while_revalidate: seconds(0), stale_if_error: seconds(0), ..reuse };
    let windows = Reuse { stale_while_revalidate: seconds(9), stale_if_error: seconds(8), ..Reuse::default() };
    for (name, respected, ignored) in [
        // Here the ttl already limits how long clients may cache the value.
        ("public", windows, keep(seconds(40), false)),
        ("shared", never_stale(keep(seconds(5), false)), keep(seconds(5), false)),
        ("no-cache", never_stale(keep(seconds(0), false)), keep(seconds(0), false)),
        ("private", never_stale(keep(seconds(0), true)), keep(seconds(0), true)),
        ("silent", Reuse::default(), Reuse::default()),
    ] {
        assert_eq!(value(load(&respecting, name).await.unwrap()).reuse(), respected, "{name}");
        assert_eq!(value(load(&ignoring, name).await.unwrap()).reuse(), ignored, "{name}");
    }
}

#[tokio::test]
async fn expires_applies_when_max_age_is_missing() {
    const MINUTE: &str = "Date: Sun, 06 Nov 1994 08:49:37 GMT\r\nExpires: Sun, 06 Nov 1994 08:50:37 GMT";
    for (headers, seconds) in [
        (MINUTE.to_owned(), 60),
        (MINUTE.replace("GMT", "+0000"), 60),
        (format!("{MINUTE}\r\nAge: 20\r\nCache-Control: public"), 40),
        (format!("{MINUTE}\r\nCache-Control: max-age=600"), 600),
        (format!("{MINUTE}\r\nCache-Control: s-maxage=5"), 5),
        (MINUTE.replace("08:50", "08:40"), 0),
        ("Expires: -1".to_owned(), 0),
        ("Expires: Sun, 06 Nov 1994 08:50:37 GMT".to_owned(), 0),
        ("Expires: Fri, 31 Dec 9999 23:59:59 GMT".to_owned(), 1 << 31),
    ] {
        let head = format!("200 OK\r\n{headers}");
        let server = Server::start(move |_| MockResponse::new(&head, "x")).await;
        let config = HttpConfig::new(format!("http://{}/v/{{key}}", server.addr()));
        let respecting = HttpOrigin::new(config.respect_cache_control(true)).unwrap();
        let lifetime = Some(Duration::from_secs(seconds));
        assert_eq!(load(&respecting, "k").await.unwrap().ttl, lifetime, "{headers}");
        let ignored = load(&origin(&server), "k").await.unwrap();
        assert_eq!((ignored.ttl, value(ignored).reuse().clients_keep), (None, lifetime), "{headers}");
    }
}

#[tokio::test]
async fn status_304_can_update_the_cache_policy() {
    let server = Server::start(|received| match received.header("If-None-Match")[..] {
        [] => MockResponse::new("200 OK\r\nETag: \"1\"\r\nCache-Control: max-age=60", "x"),
        _ => MockResponse::Keep(b"HTTP/1.1 304 Not Modified\r\nCache-Control: no-store\r\n\r\n".into()),
    })
    .await;
    let first = value(load(&origin(&server), "k").await.unwrap());
    let again = value(revalidate(&origin(&server), "k", first).await.unwrap());
    assert_eq!((&again[..], again.validator(), again.reuse().no_store), (&b"x"[..], Some("\"1\""), true));
}

const MODIFIED: &str = "Sun, 06 Nov 1994 08:49:37 GMT";

#[tokio::test]
async fn last_modified_is_the_validator_without_an_etag() {
    let server = Server::start(|received| {
        let date = if received.target() == "/v/just-now" { MODIFIED } else { "Sun, 06 Nov 1994 08:49:38 GMT" };
        match received.header("If-Modified-Since")[..] {
            [MODIFIED] => MockResponse::Keep(b"HTTP/1.1 304 Not Modified\r\n\r\n".into()),
            _ => MockResponse::new(&format!("200 OK\r\nLast-Modified: {MODIFIED}\r\nDate: {date}"), "x"),
        }
    })
    .await;
    let origin = origin(&server);
    let first = value(load(&origin, "k").await.unwrap());
    assert_eq!(revalidate(&origin, "k", first).await.unwrap().found, Found::Unchanged);
    assert!(server.requests()[1].header("If-None-Match").is_empty());
    // No validator, because the value could change again within the same second.
    assert_eq!(value(load(&origin, "just-now").await.unwrap()).validator(), None);
}

/// Many servers return 304 for any file that is not newer.
#[tokio::test]
async fn file_replaced_by_an_older_one_is_reloaded() {
    const OLDER: &str = "Sat, 05 Nov 1994 08:49:37 GMT";
    let server = Server::start(|received| {
        let is_kept = received.target() == "/v/kept";
        match received.header("If-Modified-Since")[..] {
            [_] => {
                let date = if is_kept { MODIFIED } else { OLDER };
                MockResponse::Keep(format!("HTTP/1.1 304 Not Modified\r\nLast-Modified: {date}\r\n\r\n").into())
            }
            _ => MockResponse::new(&format!("200 OK\r\nLast-Modified: {OLDER}\r\nDate: {MODIFIED}"), "older"),
        }
    })
    .await;
    let origin = origin(&server);
    let previous = || Value::new("newer").with_validator(MODIFIED);
    assert_eq!(revalidate(&origin, "kept", previous()).await.unwrap().found, Found::Unchanged);
    let loaded = value(revalidate(&origin, "replaced", previous()).await.unwrap());
    assert_eq!((&loaded[..], loaded.validator()), (&b"older"[..], Some(OLDER)));
    assert_eq!(server.requests().len(), 3);
}

#[tokio::test]
async fn retry_after_is_reported_for_429_and_503() {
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
        ("broken", None),
        ("silent", None),
    ] {
        let error = load(&origin, name).await.unwrap_err().downcast::<Error>().unwrap();
        assert_eq!(error.retry_after(), seconds.map(Duration::from_secs), "{name}");
        assert!(!error.is_about_one_key(), "{name}");
    }
}

fn assert_too_large(result: Result<Loaded, LoadError>) {
    let error = result.unwrap_err();
    assert!(error.downcast_ref::<Error>().is_some_and(Error::is_too_large), "{error}");
}

#[tokio::test]
async fn oversized_content_length_is_rejected_before_the_body() {
    let server =
        Server::start(|_| MockResponse::Hang(b"HTTP/1.1 200 OK\r\nContent-Length: 1099511627776\r\n\r\n".into())).await;
    assert_too_large(load(&origin(&server), "k").await);
    server.wait_for_disconnect().await;
}

#[tokio::test]
async fn a_body_without_a_length_is_cut_off_at_the_limit() {
    let chunked = |_: &_| {
        MockResponse::Repeat(
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".into(),
            b"10\r\n0123456789abcdef\r\n",
        )
    };
    let server = Server::start(chunked).await;
    assert_too_large(load(&origin(&server), "k").await);
    server.wait_for_disconnect().await;

    let until_closed = |_: &_| MockResponse::Repeat(b"HTTP/1.1 200 OK\r\n\r\n".into(), b"0123456789abcdef");
    let server = Server::start(until_closed).await;
    assert_too_large(load(&origin(&server), "k").await);
    server.wait_for_disconnect().await;
}

#[tokio::test]
async fn chunked_body_is_read_into_an_exactly_sized_buffer() {
    let chunks = (VALUE_LEN_MAX / 16).min(1_000);
    let server = Server::start(move |_| {
        let mut response = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec();
        response.extend(b"10\r\n0123456789abcdef\r\n".repeat(chunks));
        response.extend(b"0\r\n\r\n");
        MockResponse::Keep(response)
    })
    .await;
    let value = value(load(&origin(&server), "k").await.unwrap());
    assert_eq!(&value[..], "0123456789abcdef".repeat(chunks).as_bytes());
    assert_eq!(value.into_bytes().try_into_mut().unwrap().capacity(), chunks * 16);
}

#[tokio::test]
async fn truncated_or_malformed_response_is_an_error() {
    let endless_head =
        MockResponse::Repeat(b"HTTP/1.1 200 OK\r\n".into(), b"X-Filler: 0123456789abcdef0123456789abcdef\r\n");
    let long_head = format!("200 OK\r\nX-Filler: {}", "x".repeat(200_000));
    let responses = Mutex::new(vec![
        endless_head,
        MockResponse::new(&long_head, "value"),
        MockResponse::Close(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf".into()),
        MockResponse::Close(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhel".into()),
        MockResponse::Close(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nxx".into()),
        MockResponse::Close(b"HTTP/1.1 200 OK\r\nContent-Le".into()),
        MockResponse::Close(b"SSH-2.0-hunter2\r\n\r\n".into()),
        MockResponse::Close(b"\x16\x03\x01\x00\x00".into()),
        MockResponse::Close(Vec::new()),
        MockResponse::new("200 OK\r\nContent-Encoding: gzip", "\x1f\u{8}"),
    ]);
    let len = responses.lock().unwrap().len();
    let server = Server::start(move |_| responses.lock().unwrap().pop().unwrap()).await;
    let origin = origin(&server);
    for _ in 0..len {
        let error = load(&origin, "k").await.unwrap_err().to_string();
        assert!(error.starts_with("the origin http://127.0.0.1:") && !error.contains(SECRET), "{error}");
    }
    assert_eq!(server.requests().len(), len);
}

#[tokio::test]
async fn connection_is_reused_after_any_status() {
    let server = Server::start(|received| match received.target() {
        "/v/missing" => MockResponse::new("404 Not Found", "x".repeat(15_000)).late(),
        "/v/failing" => MockResponse::new("500 Internal Server Error", "x".repeat(15_000)).late(),
        _ => MockResponse::new("200 OK", "x".repeat(100_000)),
    })
    .await;
    let origin = origin(&server);
    // The client drops a connection if draining an error body takes too long. Allow for that on a stalled machine.
    let (mut slow, drain_time_max) = (0, Duration::from_millis(100));
    for _ in 0..5 {
        for (key, fails) in [("there", false), ("missing", false), ("failing", true)] {
            let start = Instant::now();
            assert_eq!(load(&origin, key).await.is_err(), fails);
            slow += usize::from(start.elapsed() >= drain_time_max);
        }
    }
    assert_eq!(server.requests().len(), 15);
    assert!((1..=1 + slow).contains(&server.connections()), "{} with {slow} slow loads", server.connections());
}

/// Advances tokio's clock without sleeping.
async fn advance_time(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn busy_connection_is_replaced_after_a_minute_without_failing_requests() {
    let server = Server::start(|received| match received.target() {
        "/v/late" => MockResponse::new("200 OK", "x".repeat(100_000)).late(),
        _ => MockResponse::new("200 OK", "x"),
    })
    .await;
    let origin = origin(&server);
    // Keep the connection from reaching its idle timeout.
    for _ in 0..29 {
        load(&origin, "k").await.unwrap();
        advance_time(Duration::from_secs(2)).await;
    }
    assert_eq!(server.connections(), 1);
    let late = async {
        let loaded = load(&origin, "late").await;
        assert_eq!(value(loaded.unwrap()).len(), 100_000);
    };
    let others = async {
        while server.requests().len() < 30 {
            tokio::task::yield_now().await;
        }
        advance_time(Duration::from_secs(3)).await;
        load(&origin, "k").await.unwrap();
    };
    tokio::join!(late, others);
    load(&origin, "k").await.unwrap();
    assert_eq!(server.connections(), 2);
    // The two concurrent loads needed a second connection anyway. Sequential loads show that age alone replaces a
    // connection.
    for _ in 0..31 {
        advance_time(Duration::from_secs(2)).await;
        load(&origin, "k").await.unwrap();
    }
    assert_eq!(server.connections(), 3);
}

#[tokio::test]
async fn large_error_body_is_not_drained() {
    let server = Server::start(|_| MockResponse::new("404 Not Found", "x".repeat(1_000_000))).await;
    let origin = origin(&server);
    for connections in 1..=3 {
        assert_eq!(load(&origin, "k").await.unwrap(), Loaded::nothing());
        assert_eq!(server.connections(), connections);
    }
}

#[tokio::test]
async fn endless_404_body_does_not_block_the_load() {
    let endless = |_: &_| MockResponse::Repeat(b"HTTP/1.1 404 Not Found\r\n\r\n".into(), b"<p>not here</p>");
    let stuck = |_: &_| MockResponse::Hang(b"HTTP/1.1 404 Not Found\r\nContent-Length: 9\r\n\r\n".into());
    for server in [Server::start(endless).await, Server::start(stuck).await] {
        assert_eq!(load(&origin(&server), "k").await.unwrap(), Loaded::nothing());
        server.wait_for_disconnect().await;
    }
}

#[tokio::test]
async fn dropped_load_closes_its_connection() {
    let server = Server::start(|_| MockResponse::Hang(Vec::new())).await;
    let origin = origin(&server);
    let task = tokio::spawn(async move { load(&origin, "k").await });
    while server.requests().is_empty() {
        tokio::task::yield_now().await;
    }
    task.abort();
    server.wait_for_disconnect().await;
}

#[tokio::test]
async fn unreachable_origin_is_reported_as_unreachable() {
    let server = Server::start(|_| MockResponse::Close(Vec::new())).await;
    let origin = origin(&server);
    drop(server);
    tokio::task::yield_now().await;
    let error = load(&origin, "k").await.unwrap_err().to_string();
    assert!(error.contains("can't be reached") && error.contains("refused"), "{error}");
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

/// Starts a TLS server and returns it with its self-signed certificate.
async fn tls_server() -> (Server, tempfile::NamedTempFile) {
    let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, generated.cert.pem()).unwrap();
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![generated.cert.der().clone()], key.into())
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    (Server::start_with(Some(acceptor), |_| MockResponse::new("200 OK", "over TLS")).await, file)
}

#[tokio::test]
async fn https_trusts_the_given_certificates_and_no_others() {
    let (server, ca_file) = tls_server().await;
    let (_other, other_ca_file) = tls_server().await;
    let config = HttpConfig::new(format!("https://{}/{{key}}", server.addr()));

    let origin = HttpOrigin::new(config.clone().ca_file(ca_file.path())).unwrap();
    assert_eq!(load(&origin, "..").await.unwrap(), Loaded::value("over TLS"));
    assert_eq!(server.requests()[0].target(), "/%2E%2E");

    let origin = HttpOrigin::new(config.ca_file(other_ca_file.path())).unwrap();
    let error = load(&origin, "k").await.unwrap_err().to_string();
    assert!(error.contains("can't be reached") && error.contains("certificate"), "{error}");
    assert_eq!(server.requests().len(), 1);
}

/// Writes `text` to a temporary file.
fn pem_file(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    file
}

#[tokio::test]
async fn client_certificate_is_sent_when_requested() {
    let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let (cert_file, key_file) = (pem_file(&generated.cert.pem()), pem_file(&generated.signing_key.serialize_pem()));
    let mut trusted = rustls::RootCertStore::empty();
    trusted.add(generated.cert.der().clone()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::new(trusted), provider.clone());
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![generated.cert.der().clone()], key.into())
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    let server = Server::start_with(Some(acceptor), |_| MockResponse::new("200 OK", "to you")).await;

    let config = HttpConfig::new(format!("https://{}/{{key}}", server.addr())).ca_file(cert_file.path());
    load(&HttpOrigin::new(config.clone()).unwrap(), "k").await.unwrap_err();
    let origin = HttpOrigin::new(config.cert_file(cert_file.path()).key_file(key_file.path())).unwrap();
    assert_eq!(load(&origin, "k").await.unwrap(), Loaded::value("to you"));
    assert_eq!(server.requests().len(), 1);
}

#[test]
fn invalid_client_certificate_is_rejected() {
    let generated = || rcgen::generate_simple_self_signed(["h".to_owned()]).unwrap();
    let (generated, other, empty) = (generated(), generated(), pem_file(""));
    let (cert, key) = (pem_file(&generated.cert.pem()), pem_file(&generated.signing_key.serialize_pem()));
    let others_key = pem_file(&other.signing_key.serialize_pem());
    for (cert, key, setting) in [
        (Some(&cert), None, "cert_file"),
        (None, Some(&key), "key_file"),
        (Some(&empty), Some(&key), "cert_file"),
        (Some(&cert), Some(&empty), "key_file"),
        (Some(&cert), Some(&others_key), "cert_file"),
    ] {
        let mut config = HttpConfig::new("http://h/{key}");
        config = if let Some(cert) = cert { config.cert_file(cert.path()) } else { config };
        config = if let Some(key) = key { config.key_file(key.path()) } else { config };
        assert_eq!(HttpOrigin::new(config).unwrap_err().setting(), setting);
    }
}

#[test]
fn a_ca_file_without_certificates_is_refused() {
    let empty = tempfile::NamedTempFile::new().unwrap();
    for path in [empty.path(), empty.path().with_extension("missing").as_path()] {
        let error = HttpOrigin::new(HttpConfig::new("https://h/{key}").ca_file(path)).unwrap_err();
        assert_eq!(error.setting(), "ca_file");
    }
}

/// Runs a write with a timeout, so that a hang fails the test.
async fn apply(origin: &HttpOrigin, update: Update) -> Result<(), UpdateError> {
    timeout_at(update.deadline, origin.update(update)).await.expect("the change was not answered")
}

#[tokio::test]
async fn put_sends_body_content_type_version_and_idempotency_key() {
    let server = Server::start(|_| MockResponse::new("204 No Content", "")).await;
    let config = HttpConfig::new(format!("http://{}/v/{{key}}?full=1", server.addr())).header("Authorization", "token");
    let origin = HttpOrigin::new(config).unwrap();
    let value = Value::from("{}").with_content_type("application/json");
    let first = store::update(&key("a/b"), Change::Put(value), 3);
    apply(&origin, Update { idempotency_key: Some("once".into()), ..first }).await.unwrap();
    apply(&origin, put(&key(".."), "", 4)).await.unwrap();
    apply(&origin, delete(&key("a/b"), 5)).await.unwrap();

    let received = server.requests();
    let seen: Vec<_> =
        received.iter().map(|received| (received.method(), received.target(), received.body())).collect();
    assert_eq!(
        seen,
        [("PUT", "/v/a%2Fb?full=1", &b"{}"[..]), ("PUT", "/v/%2E%2E?full=1", b""), ("DELETE", "/v/a%2Fb?full=1", b"")]
    );
    let headers = ["Content-Type", "Content-Length", "Larder-Version", "Idempotency-Key", "Authorization"];
    let seen = received.iter().map(|received| headers.map(|name| received.header(name).join(", ")));
    let versions = [3, 4, 5].map(|sequence| version(sequence).to_string());
    let [third, fourth, fifth] = versions.each_ref().map(String::as_str);
    let expected = [
        ["application/json", "2", third, "once", "token"],
        ["", "0", fourth, fourth, "token"],
        ["", "", fifth, fifth, "token"],
    ];
    assert_eq!(seen.collect::<Vec<_>>(), expected.map(|line| line.map(str::to_owned)));
}

#[tokio::test]
async fn status_code_determines_the_write_outcome() {
    #[derive(Clone, Copy, PartialEq, Debug)]
    enum WriteOutcome {
        Applied,
        Refused,
        Retryable,
        Conflict,
        Unknown,
    }
    use WriteOutcome::{Applied, Conflict, Refused, Retryable, Unknown};
    // Each status with the expected outcomes of a PUT and a DELETE.
    let statuses = [
        ("200 OK", Applied, Applied),
        ("201 Created", Applied, Applied),
        ("202 Accepted", Applied, Applied),
        ("204 No Content", Applied, Applied),
        ("303 See Other\r\nLocation: /", Unknown, Unknown),
        ("308 Permanent Redirect\r\nLocation: /", Unknown, Unknown),
        ("400 Bad Request", Refused, Refused),
        ("401 Unauthorized", Retryable, Retryable),
        ("403 Forbidden", Retryable, Retryable),
        ("404 Not Found", Refused, Applied),
        ("405 Method Not Allowed", Refused, Refused),
        ("408 Request Timeout", Unknown, Unknown),
        ("409 Conflict", Conflict, Conflict),
        ("410 Gone", Refused, Applied),
        ("412 Precondition Failed", Conflict, Conflict),
        ("413 Content Too Large", Refused, Refused),
        ("423 Locked", Retryable, Retryable),
        ("425 Too Early", Retryable, Retryable),
        ("429 Too Many Requests", Retryable, Retryable),
        ("500 Internal Server Error", Unknown, Unknown),
        ("502 Bad Gateway", Unknown, Unknown),
        ("503 Service Unavailable", Unknown, Unknown),
        ("999 hunter2", Unknown, Unknown),
    ];
    for (status, on_put, on_delete) in statuses {
        let server = Server::start(move |_| {
            MockResponse::Close(format!("HTTP/1.1 {status}\r\nX-Why: {SECRET}\r\nConnection: close\r\n\r\n").into())
        })
        .await;
        let origin = origin(&server);
        for (update, expected) in [(put(&key("k"), "v", 1), on_put), (delete(&key("k"), 2), on_delete)] {
            let response = apply(&origin, update).await;
            let text = response.as_ref().err().map(UpdateError::to_string).unwrap_or_default();
            assert!(!text.contains(SECRET), "{text}");
            let outcome = match response {
                Ok(()) => Applied,
                Err(UpdateError::Refused(_)) => Refused,
                Err(UpdateError::Unreached(_)) => Retryable,
                Err(UpdateError::Conflict) => Conflict,
                Err(UpdateError::Unknown(_)) => Unknown,
            };
            assert_eq!(outcome, expected, "{status}: {text}");
            assert!(matches!(outcome, Applied | Conflict) || text.contains(&status[..3]), "{text}");
        }
        assert_eq!(server.requests().len(), 2, "{status}");
    }
}

#[tokio::test]
async fn write_is_never_resent_after_a_broken_response() {
    let broken = Mutex::new(vec![
        MockResponse::Close(b"SSH-2.0-hunter2\r\n\r\n".into()),
        MockResponse::Close(b"HTTP/1.1 20".into()),
        MockResponse::Close(Vec::new()),
    ]);
    let len = broken.lock().unwrap().len();
    let server = Server::start(move |received| match received.method() {
        "GET" => MockResponse::new("200 OK", "x"),
        _ => broken.lock().unwrap().pop().unwrap(),
    })
    .await;
    let origin = origin(&server);
    for generated in 1..=len {
        // Make the write reuse a connection, which is when HTTP clients tend to retry.
        load(&origin, "k").await.unwrap();
        let response = apply(&origin, put(&key("k"), "v", 1)).await;
        assert!(matches!(response, Err(UpdateError::Unknown(_))), "{response:?}");
        assert_eq!(server.requests().iter().filter(|received| received.method() == "PUT").count(), generated);
    }
}

#[tokio::test]
async fn write_to_an_unreachable_origin_is_retryable() {
    let server = Server::start(|_| MockResponse::Close(Vec::new())).await;
    let origin = origin(&server);
    drop(server);
    tokio::task::yield_now().await;
    let response = apply(&origin, put(&key("k"), "v", 1)).await;
    let Err(UpdateError::Unreached(error)) = response else { panic!("{response:?}") };
    assert!(error.to_string().contains("can't be reached"), "{error}");
}

#[tokio::test]
async fn invalid_idempotency_key_is_refused_without_sending() {
    let server = Server::start(|_| MockResponse::new("200 OK", "")).await;
    let update = Update { idempotency_key: Some("a\r\nb: c".into()), ..put(&key("k"), "v", 1) };
    let response = apply(&origin(&server), update).await;
    assert!(matches!(response, Err(UpdateError::Refused(_))), "{response:?}");
    assert!(server.requests().is_empty());
}
