//! Tests the object origin against local files and a mock S3 server with signatures and conditional puts.

use std::{
    collections::HashMap,
    path::Path,
    sync::{Arc, Mutex},
};

use aws_lc_rs::{digest, hmac};
use larder_core::{
    Change, Error, Found, Key, LoadRequest, Loaded, Loader, Store, UpdateError, Value, Version, loader_contract,
    store_contract,
    testing::{
        loader::{LoaderFixture, SECRET, request},
        store::{self, delete, put, update, version},
    },
};
use larder_origin::{ObjectConfig, ObjectOrigin};
use percent_encoding::percent_decode_str;

use crate::{
    behind_contract::behind_contract,
    files::FileFixture,
    loads::{key, load},
    mock_server::{MockResponse, RawRequest, Server},
};

const KEY_ID: &str = "larder";

/// The metadata header that carries an object's version.
const VERSION: &str = "x-amz-meta-larderversion";

fn files() -> FileFixture<ObjectOrigin> {
    let open = |folder: &Path| ObjectOrigin::open(ObjectConfig::new(format!("file://{}", folder.display()))).unwrap();
    FileFixture::new(open, is_valid_segment)
}

/// Returns true if `part` is a valid segment of an object name.
fn is_valid_segment(part: &[u8]) -> bool {
    str::from_utf8(part).is_ok_and(|part| !part.chars().any(|char| char.is_ascii_control()))
}

loader_contract!(of_files, files());
store_contract!(writes_of_files, files());
behind_contract!(behind_writes_of_files, files());

#[tokio::test]
async fn put_keeps_the_mode_and_owner_of_the_file_that_it_replaces() {
    files().assert_put_keeps_mode_and_owner().await;
}

/// An object stored by the mock server.
#[derive(Clone)]
struct Object {
    body: Vec<u8>,
    etag: String,
    version: Option<String>,
    content_type: Option<String>,
}

/// The fault that the mock server injects for an object.
#[derive(Clone, Copy, PartialEq)]
enum S3Fault {
    HangAll,
    Fail,
    Refuse,
    Deny,
    Disconnect,
    HangPuts,
}

/// How the mock server treats conditional puts.
#[derive(Clone, Copy, PartialEq, Default)]
enum Conditions {
    #[default]
    Supported,
    /// Responds with 501 Not Implemented.
    Unsupported,
    /// Applies the put regardless of its condition.
    Ignored,
}

#[derive(Default)]
struct Bucket {
    conditions: Conditions,
    objects: HashMap<Vec<u8>, Object>,
    faults: HashMap<Vec<u8>, S3Fault>,
    puts: u64,
    /// An object that another writer stores between the version check and the put.
    racing_write: Option<Object>,
}

struct S3 {
    origin: ObjectOrigin,
    bucket: Arc<Mutex<Bucket>>,
    server: Server,
}

impl S3 {
    async fn start() -> Self {
        Self::start_with(Conditions::Supported, |config| config).await
    }

    /// Starts a server without conditional puts, and an origin configured not to use them.
    async fn unconditional() -> Self {
        Self::start_with(Conditions::Unsupported, |config| config.option("aws_conditional_put", "disabled")).await
    }

    async fn start_with(conditions: Conditions, configure: impl FnOnce(ObjectConfig) -> ObjectConfig) -> Self {
        let bucket = Arc::new(Mutex::new(Bucket { conditions, ..Bucket::default() }));
        let server_bucket = Arc::clone(&bucket);
        let server = Server::start(move |received| match has_valid_signature(received) {
            true => serve(received, &mut server_bucket.lock().unwrap()),
            false => error_response("403 Forbidden", "SignatureDoesNotMatch"),
        })
        .await;
        let origin = ObjectOrigin::open(configure(config(&server, SECRET))).unwrap();
        Self { origin, bucket, server }
    }

    fn inject_fault(&self, key: &Key, fault: S3Fault) -> bool {
        self.bucket.lock().unwrap().faults.insert(key.as_bytes().into(), fault);
        true
    }

    /// Sets the object `k`, and a second version that replaces it right after the version check.
    fn set_up_race(&self, seen: Option<Object>, racing: Object) {
        let mut bucket = self.bucket.lock().unwrap();
        bucket.objects.clear();
        bucket.objects.extend(seen.map(|object| (b"k".to_vec(), object)));
        bucket.racing_write = Some(racing);
    }

    fn object(&self, name: &str) -> Option<Object> {
        self.bucket.lock().unwrap().objects.get(name.as_bytes()).cloned()
    }
}

fn config(server: &Server, secret: &str) -> ObjectConfig {
    config_for_url("s3://bucket/at/a", server, secret)
}

fn config_for_url(url: &str, server: &Server, secret: &str) -> ObjectConfig {
    ObjectConfig::new(url)
        .option("aws_endpoint", format!("http://{}", server.addr()))
        .option("AWS_ACCESS_KEY_ID", KEY_ID)
        .option("secret_access_key", secret)
}

/// Builds an S3 error response.
fn error_response(status: &str, code: &str) -> MockResponse {
    MockResponse::new(status, format!("<Error><Code>{code}</Code><Message>{SECRET}</Message></Error>"))
}

fn serve(received: &RawRequest, bucket: &mut Bucket) -> MockResponse {
    let target: Vec<u8> = percent_decode_str(received.target()).collect();
    let Some(name) = target.strip_prefix(b"/bucket/at/a/") else {
        return error_response("404 Not Found", "NoSuchBucket");
    };
    let (stored, is_put) = (bucket.objects.get(name).cloned(), received.method() == "PUT");
    match bucket.faults.get(name) {
        Some(S3Fault::HangAll) => return MockResponse::Hang(Vec::new()),
        Some(S3Fault::Fail) => return error_response("500 Internal Server Error", "InternalError"),
        Some(S3Fault::Refuse) if is_put => return error_response("400 Bad Request", "EntityTooLarge"),
        Some(S3Fault::Deny) if is_put => return error_response("403 Forbidden", "AccessDenied"),
        Some(S3Fault::Disconnect) if is_put => return MockResponse::Close(format!("HTTP/1.1 200 {SECRET}").into()),
        Some(S3Fault::HangPuts) if is_put => return MockResponse::Hang(Vec::new()),
        _ => {}
    }
    match received.method() {
        "DELETE" => {
            bucket.objects.remove(name);
            MockResponse::Keep(b"HTTP/1.1 204 No Content\r\n\r\n".into())
        }
        "PUT" => {
            let stored = bucket.racing_write.take().or(stored);
            if let Some(stored) = &stored {
                bucket.objects.insert(name.into(), stored.clone());
            }
            let condition = |name| match bucket.conditions {
                Conditions::Ignored => None,
                _ => received.header(name)[..].first().copied(),
            };
            let (if_match, if_none_match) = (condition("if-match"), condition("if-none-match"));
            if bucket.conditions == Conditions::Unsupported && if_match.or(if_none_match).is_some() {
                return error_response("501 Not Implemented", "NotImplemented");
            }
            match (if_match, if_none_match, stored) {
                (Some(_), _, None) => return error_response("404 Not Found", "NoSuchKey"),
                (Some(wanted), _, Some(stored)) if stored.etag != wanted => {
                    return error_response("412 Precondition Failed", "PreconditionFailed");
                }
                (_, Some("*"), Some(_)) => return error_response("412 Precondition Failed", "PreconditionFailed"),
                _ => {}
            }
            bucket.puts += 1;
            let text = |header: &str| received.header(header).first().map(|&text| text.to_owned());
            let etag = format!("\"{}\"", bucket.puts);
            let (version, content_type) = (text(VERSION), text("content-type"));
            let object = Object { body: received.body().to_vec(), etag: etag.clone(), version, content_type };
            bucket.objects.insert(name.into(), object);
            MockResponse::new(&format!("200 OK\r\nETag: {etag}"), "")
        }
        method => match stored {
            None if method == "HEAD" => MockResponse::Keep(b"HTTP/1.1 404 Not Found\r\n\r\n".into()),
            None => error_response("404 Not Found", "NoSuchKey"),
            Some(stored) if received.header("if-none-match") == [stored.etag.as_str()] => {
                MockResponse::Keep(b"HTTP/1.1 304 Not Modified\r\n\r\n".into())
            }
            Some(Object { body, etag, version, content_type }) => {
                let mut head = format!(
                    "HTTP/1.1 200 OK\r\nETag: {etag}\r\nLast-Modified: Wed, 21 Oct 2015 07:28:00 GMT\r\nContent-Length: {}\r\n",
                    body.len()
                );
                for (name, text) in [(VERSION, version), ("Content-Type", content_type)] {
                    head += &text.map(|text| format!("{name}: {text}\r\n")).unwrap_or_default();
                }
                let body = if method == "HEAD" { Vec::new() } else { body };
                MockResponse::Keep([head.as_bytes(), b"\r\n", &body].concat())
            }
        },
    }
}

/// Verifies the AWS Signature Version 4 of a request and its body.
fn has_valid_signature(received: &RawRequest) -> bool {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let sha256 = |bytes: &[u8]| hex(digest::digest(&digest::SHA256, bytes).as_ref());
    let sign = |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes());
    let [authorization] = received.header("authorization")[..] else { return false };
    let part = |name: &str| {
        let mut parts = authorization.split([' ', ',']).filter_map(|part| part.split_once('='));
        parts.find(|(found, _)| *found == name).map(|(_, text)| text).unwrap_or_default()
    };
    let (signed, Some((id, scope))) = (part("SignedHeaders"), part("Credential").split_once('/')) else { return false };
    let body_hash = received.header("x-amz-content-sha256").concat();
    if id != KEY_ID || body_hash != sha256(received.body()) {
        return false;
    }
    let headers: String =
        signed.split(';').map(|name| format!("{name}:{}\n", received.header(name).join(",").trim())).collect();
    let canonical = format!("{}\n{}\n\n{headers}\n{signed}\n{body_hash}", received.method(), received.target());
    let to_sign = format!(
        "AWS4-HMAC-SHA256\n{}\n{scope}\n{}",
        received.header("x-amz-date").concat(),
        sha256(canonical.as_bytes())
    );
    let mut secret = sign(format!("AWS4{SECRET}").as_bytes(), scope.split('/').next().unwrap());
    for part in scope.split('/').skip(1) {
        secret = sign(secret.as_ref(), part);
    }
    part("Signature") == hex(sign(secret.as_ref(), &to_sign).as_ref())
}

impl LoaderFixture for S3 {
    fn loader(&self) -> &dyn Loader {
        &self.origin
    }

    fn put(&self, key: &Key, value: &[u8]) -> bool {
        let etag = format!("\"{}-{:?}\"", value.len(), value.first());
        let object = Object { body: value.into(), etag, version: None, content_type: None };
        let fits = |part: &[u8]| !matches!(part, b"." | b"..") && is_valid_segment(part);
        let is_only_slashes = key.as_bytes().iter().all(|&byte| byte == b'/');
        if is_only_slashes || !key.as_bytes().split(|&byte| byte == b'/').all(fits) || key.as_bytes().len() > 1000 {
            return false;
        }
        self.bucket.lock().unwrap().objects.insert(key.as_bytes().into(), object);
        true
    }

    fn hang(&self, key: &Key) -> bool {
        self.inject_fault(key, S3Fault::HangAll)
    }

    fn fail(&self, key: &Key) -> bool {
        self.inject_fault(key, S3Fault::Fail)
    }
}

impl store::StoreFixture for S3 {
    fn store(&self) -> &dyn Store {
        &self.origin
    }

    fn loader(&self) -> &dyn Loader {
        &self.origin
    }

    fn reject(&self, key: &Key) -> bool {
        self.inject_fault(key, S3Fault::Refuse)
    }

    fn fail_temporarily(&self, key: &Key) -> bool {
        self.inject_fault(key, S3Fault::Deny)
    }

    fn disconnect_on_put(&self, key: &Key) -> bool {
        self.inject_fault(key, S3Fault::Disconnect)
    }

    fn hang(&self, key: &Key) -> bool {
        self.inject_fault(key, S3Fault::HangPuts)
    }
}

loader_contract!(s3, S3::start().await);
store_contract!(writes_of_s3, S3::start().await);
store_contract!(writes_of_s3_without_conditions, S3::unconditional().await);
behind_contract!(behind_writes_of_s3, S3::start().await);

#[tokio::test]
async fn content_type_beyond_ascii_is_escaped() {
    let s3 = S3::start().await;
    let value = Value::new("menu").with_content_type("text/plain; name=café");
    s3.origin.update(update(&key("k"), Change::Put(value), 5)).await.unwrap();
    assert_eq!(s3.object("k").unwrap().content_type.as_deref(), Some("text/plain; name=caf%C3%A9"));
}

#[tokio::test]
async fn object_stores_its_version_and_older_writes_conflict() {
    let s3 = S3::start().await;
    let value = Value::new("new").with_content_type("text/x-odd");
    s3.origin.update(update(&key("k"), Change::Put(value), 5)).await.unwrap();
    let stored = s3.object("k").unwrap();
    assert_eq!(stored.version.unwrap().parse::<Version>().unwrap(), version(5));
    assert_eq!(stored.content_type.as_deref(), Some("text/x-odd"));
    for older in [put(&key("k"), "old", 4), delete(&key("k"), 4)] {
        let result = s3.origin.update(older).await;
        assert!(matches!(result, Err(UpdateError::Conflict)), "{result:?}");
        assert_eq!(s3.object("k").unwrap().body, b"new");
    }
    // Both a retry of the same version and a newer version succeed.
    for sequence in [5, 6] {
        s3.origin.update(put(&key("k"), "newer", sequence)).await.unwrap();
        assert_eq!(s3.object("k").unwrap().body, b"newer");
    }
    s3.origin.update(delete(&key("k"), 7)).await.unwrap();
    assert!(s3.object("k").is_none());
}

/// Simulates a node that pauses between its version check and its put.
#[tokio::test]
async fn put_that_loses_a_race_checks_the_version_again() {
    let s3 = S3::start().await;
    let other = |sequence| {
        let (etag, version) = (format!("\"other {sequence}\""), Some(version(sequence).to_string()));
        Object { body: b"other".into(), etag, version, content_type: None }
    };
    for (seen, racing, done) in [(None, 9, false), (None, 3, true), (Some(2), 9, false), (Some(2), 3, true)] {
        s3.set_up_race(seen.map(other), other(racing));
        let result = s3.origin.update(put(&key("k"), "mine", 5)).await;
        match done {
            true => assert!(result.is_ok(), "{result:?}"),
            false => assert!(matches!(result, Err(UpdateError::Conflict)), "{result:?}"),
        }
        let stored = s3.object("k").unwrap().body;
        assert_eq!(stored, if done { &b"mine"[..] } else { b"other" }, "{seen:?} {racing}");
    }
}

/// Until conditional puts are disabled, writes fail with an error that names the option.
#[tokio::test]
async fn store_without_conditional_puts_needs_them_disabled() {
    let s3 = S3::start_with(Conditions::Unsupported, |config| config).await;
    let result = s3.origin.update(put(&key("k"), "v", 1)).await;
    let Err(UpdateError::Unreached(error)) = result else { panic!("{result:?}") };
    assert!(error.to_string().contains("aws_conditional_put"), "{error}");
    assert!(s3.object("k").is_none());

    let s3 = S3::unconditional().await;
    for sequence in [5, 4] {
        s3.origin.update(put(&key("k"), sequence.to_string(), sequence)).await.unwrap();
    }
    let stored = s3.object("k").unwrap();
    assert_eq!((&stored.body[..], stored.version), (&b"4"[..], None), "the last write wins and stores no version");
}

/// The version check still works. It misses only writes made between the check and the put.
#[tokio::test]
async fn older_write_conflicts_even_if_the_store_ignores_conditions() {
    let s3 = S3::start_with(Conditions::Ignored, |config| config).await;
    s3.origin.update(put(&key("k"), "new", 5)).await.unwrap();
    let result = s3.origin.update(put(&key("k"), "old", 4)).await;
    assert!(matches!(result, Err(UpdateError::Conflict)), "{result:?}");
    assert_eq!(s3.object("k").unwrap().body, b"new");
}

#[tokio::test]
async fn names_with_empty_segments_are_distinct_objects() {
    let s3 = S3::start().await;
    let names = ["a/b", "a//b", "folder", "folder/", "/a"];
    for name in names {
        s3.origin.update(put(&key(name), name, 1)).await.unwrap();
    }
    for name in names {
        assert_eq!(s3.object(name).unwrap().body, name.as_bytes());
        let found = load(&s3.origin, name).await.unwrap().found;
        assert!(matches!(&found, Found::Value(value) if value[..] == *name.as_bytes()), "{name}: {found:?}");
    }
}

#[tokio::test]
async fn unchanged_object_is_not_downloaded_again() {
    let s3 = S3::start().await;
    s3.origin.update(put(&key("k"), "value", 1)).await.unwrap();
    let Found::Value(value) = load(&s3.origin, "k").await.unwrap().found else { panic!("expected a value") };
    let again = || LoadRequest { previous: Some(value.clone()), ..request(&key("k")) };
    assert_eq!(s3.origin.load(again()).await.unwrap().found, Found::Unchanged);
    s3.origin.update(put(&key("k"), "other", 2)).await.unwrap();
    assert!(matches!(s3.origin.load(again()).await.unwrap().found, Found::Value(value) if &value[..] == b"other"));
}

/// A misconfiguration must not look like a missing key or an invalid write.
#[tokio::test]
async fn missing_bucket_and_wrong_secret_are_errors() {
    let s3 = S3::start().await;
    let wrong_bucket = ObjectOrigin::open(config_for_url("s3://other", &s3.server, SECRET)).unwrap();
    let wrong_secret = ObjectOrigin::open(config(&s3.server, "12345")).unwrap();
    for origin in [wrong_bucket, wrong_secret] {
        let error = load(&origin, "k").await.unwrap_err().to_string();
        assert!(error.contains("the object store") && !error.contains("12345"), "{error}");
        for change in [put(&key("k"), "v", 1), delete(&key("k"), 1)] {
            let result = origin.update(change).await;
            assert!(matches!(result, Err(UpdateError::Unreached(_))), "{result:?}");
        }
    }
    let files = files();
    std::fs::remove_dir(files.dir.path()).unwrap();
    assert!(load(&files.origin, "k").await.is_err(), "the folder is gone");
}

#[tokio::test]
async fn write_to_an_unreachable_store_is_retryable() {
    let server = Server::start_on_own_ip(|_| MockResponse::Close(Vec::new())).await;
    let unreachable_config = config(&server, SECRET);
    drop(server);
    let origin = ObjectOrigin::open(unreachable_config).unwrap();
    // The port is free once the listener's task is gone.
    tokio::task::yield_now().await;
    assert!(load(&origin, "k").await.is_err());
    let result = origin.update(put(&key("k"), "v", 1)).await;
    assert!(matches!(result, Err(UpdateError::Unreached(_))), "{result:?}");
}

/// Starts a store that always returns `body` with the given `Content-Encoding`.
async fn serve_encoded(head: &'static str, body: &'static [u8]) -> (Server, ObjectOrigin) {
    let server = Server::start(move |_| {
        let date = "Last-Modified: Wed, 21 Oct 2015 07:28:00 GMT";
        MockResponse::new(&format!("200 OK\r\nETag: \"1\"\r\n{date}\r\nContent-Encoding: {head}"), body)
    })
    .await;
    let origin = ObjectOrigin::open(config(&server, SECRET)).unwrap();
    (server, origin)
}

/// `hello`, compressed with `gzip -9n`.
pub(crate) const GZIPPED: &[u8] =
    b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x02\x03\xcb\x48\xcd\xc9\xc9\x07\x00\x86\xa6\x10\x36\x05\x00\x00\x00";

#[tokio::test]
async fn gzip_is_decoded_and_other_compression_is_an_error() {
    for (encoding, body) in [
        ("gzip", GZIPPED),
        ("aws-chunked, GZIP", GZIPPED),
        ("identity", b"hello"),
        ("", b"hello"),
        ("utf-8", b"hello"),
        ("base64", b"hello"),
        ("gzip", b"hello"),
    ] {
        let (_server, origin) = serve_encoded(encoding, body).await;
        let Found::Value(value) = load(&origin, "k").await.unwrap().found else { panic!("expected a value") };
        assert_eq!(&value[..], b"hello", "{encoding}");
        let small = LoadRequest { value_len_max: 4, ..request(&key("k")) };
        let error = origin.load(small).await.unwrap_err();
        assert!(error.downcast_ref::<Error>().unwrap().is_too_large(), "{error}");
    }
    for (encoding, body) in [("br", GZIPPED), ("zstd", GZIPPED), ("gzip, deflate", GZIPPED), ("gzip", &GZIPPED[..12])] {
        let (_server, origin) = serve_encoded(encoding, body).await;
        let error = load(&origin, "k").await.unwrap_err();
        assert!(error.to_string().contains(encoding), "{error}");
        assert!(error.downcast_ref::<Error>().unwrap().is_about_one_key());
    }
}

/// S3 returns 503 Slow Down when the request rate is too high.
#[tokio::test]
async fn throttled_request_is_retried() {
    let busy = "503 Slow Down";
    for (slow, busy_len, is_found) in [(busy, 2, true), ("500 Internal Error", 2, true), (busy, usize::MAX, false)] {
        let seen = Mutex::new(0);
        let server = Server::start(move |_| {
            let mut seen = seen.lock().unwrap();
            *seen += 1;
            match *seen > busy_len {
                true => error_response("404 Not Found", "NoSuchKey"),
                false => error_response(slow, "SlowDown"),
            }
        })
        .await;
        let origin = ObjectOrigin::open(config(&server, SECRET)).unwrap();
        match load(&origin, "k").await {
            Ok(found) => assert!(is_found && found == Loaded::nothing()),
            Err(error) => assert!(!is_found && error.to_string().contains("503"), "{error}"),
        }
        assert!((3..10).contains(&server.requests().len()));
    }
}

/// Covers S3's responses for a bucket in another region. The one without a body is its response to HEAD.
#[tokio::test]
async fn wrong_region_error_names_the_correct_region() {
    let body = "<Error><Code>AuthorizationHeaderMalformed</Code><Region>eu-central-1</Region></Error>";
    let moved = "301 Moved Permanently\r\nx-amz-bucket-region: eu-central-1";
    for (head, body) in [("400 Bad Request", body), (moved, ""), (moved, body)] {
        let server = Server::start(move |_| MockResponse::new(head, body)).await;
        let origin = ObjectOrigin::open(config(&server, SECRET)).unwrap();
        let error = load(&origin, "k").await.unwrap_err().to_string();
        assert!(error.contains("eu-central-1") && error.contains("aws_region"), "{error}");
        if !body.is_empty() && head == moved {
            let result = origin.update(put(&key("k"), "v", 1)).await;
            let Err(UpdateError::Unreached(error)) = result else { panic!("{result:?}") };
            assert!(error.to_string().contains("eu-central-1"), "{error}");
        }
    }
}

#[tokio::test]
async fn memory_store_checks_versions() {
    let origin = ObjectOrigin::open(ObjectConfig::new("memory:///")).unwrap();
    origin.update(put(&key("k"), "new", 5)).await.unwrap();
    assert!(matches!(origin.update(put(&key("k"), "old", 4)).await, Err(UpdateError::Conflict)));
    assert!(matches!(load(&origin, "k").await.unwrap().found, Found::Value(value) if &value[..] == b"new"));
}

#[test]
fn invalid_settings_are_rejected_and_secrets_are_hidden() {
    let setting = |config: ObjectConfig| ObjectOrigin::open(config).map(drop).unwrap_err().setting();
    for url in ["", "bucket", "ftp://host/path", "file:///no/such/folder", "https://user:hunter2@host/path"] {
        assert_eq!(setting(ObjectConfig::new(url)), "url", "{url}");
    }
    let s3 = || ObjectConfig::new("s3://bucket").option("aws_endpoint", "http://127.0.0.1:1");
    assert_eq!(setting(s3().option("aws_regoin", "x")), "options");
    assert_eq!(setting(s3().option("timeout", "1s")), "options");
    assert_eq!(setting(s3().option("aws_access_key_id", "x")), "options", "half of the credentials");
    assert_eq!(setting(ObjectConfig::new("memory:///").option("aws_region", "x")), "options");
    let config = s3().option("aws_access_key_id", KEY_ID).option("aws_secret_access_key", SECRET);
    let shown = format!("{config:?} {:?}", ObjectOrigin::open(config.clone()).unwrap());
    assert!(!shown.contains(SECRET), "{shown}");
}

#[tokio::test]
async fn denied_object_concerns_one_key_or_counts_as_missing() {
    let server = Server::start(|_| error_response("403 Forbidden", "AccessDenied")).await;
    let error = load(&ObjectOrigin::open(config(&server, SECRET)).unwrap(), "k").await.unwrap_err();
    let error = error.downcast::<larder_core::Error>().unwrap();
    assert_eq!((error.is_about_one_key(), error.reason()), (true, Some("AccessDenied")));
    let lenient = ObjectOrigin::open(config(&server, SECRET).not_found_statuses([403])).unwrap();
    assert_eq!(load(&lenient, "k").await.unwrap(), Loaded::nothing());
}

#[tokio::test]
async fn failed_write_is_sent_once_and_an_invalid_name_is_refused() {
    for (head, put_status, code, is_refused) in [
        ("404 Not Found", "500 Internal Error", "InternalError", false),
        ("400 Bad Request", "400 Bad Request", "XMinioInvalidObjectName", true),
    ] {
        let server = Server::start(move |request| match request.method() {
            "HEAD" => MockResponse::new(head, ""),
            _ => error_response(put_status, code),
        })
        .await;
        let origin = ObjectOrigin::open(config(&server, SECRET)).unwrap();
        let error = origin.update(put(&key("k"), "v", 1)).await.unwrap_err();
        assert_eq!((matches!(error, UpdateError::Refused(_)), server.requests().len()), (is_refused, 2), "{error}");
    }
}
