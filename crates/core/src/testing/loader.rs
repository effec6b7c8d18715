//! Contract tests that every origin's [`Loader`] must pass.
//!
//! [`loader_contract!`](crate::loader_contract) generates one test per function. The tests control the origin only
//! through [`LoaderFixture`]. Behaviour specific to one origin is tested with that origin.

use std::{pin::pin, time::Duration};

use futures_util::{future::join_all, stream::FuturesUnordered, stream::StreamExt};
use tokio::time::{Instant, timeout_at};

use crate::{Error, Found, KEY_LEN_MAX, Key, LoadError, LoadRequest, Loaded, Loader, Value};

/// The value size limit in test requests, in bytes. Larger than any origin's read buffer.
pub const VALUE_LEN_MAX: usize = 256 * 1024;

/// Timeout for requests that should complete. Generous, so that tests pass on a busy machine.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a hanging request runs before the test cancels it.
pub(super) const CANCEL_AFTER: Duration = Duration::from_millis(50);

/// Number of hanging requests run alongside a normal one. Smaller than any origin's thread or connection pool.
pub(super) const HANGING_COUNT: usize = 4;

/// Number of hanging requests to cancel. Larger than any origin's thread or connection pool.
pub(super) const CANCELLED_COUNT: usize = 100;

/// Lets the tests set up an origin's data and faults without going through its [`Loader`]. By default it supports no
/// fault.
pub trait LoaderFixture {
    /// Returns the loader under test.
    fn loader(&self) -> &dyn Loader;

    /// Stores a value at the origin. Returns false if the origin cannot represent this key.
    fn put(&self, key: &Key, value: &[u8]) -> bool;

    /// Makes loads of `key` hang. Returns false if unsupported.
    fn hang(&self, _key: &Key) -> bool {
        false
    }

    /// Makes loads of `key` fail, with [`SECRET`] in the origin's error text if it has one. Returns false if
    /// unsupported.
    fn fail(&self, _key: &Key) -> bool {
        false
    }
}

/// Represents sensitive text in an origin's error response. It must never appear in Larder's errors.
pub const SECRET: &str = "hunter2";

/// Returns keys that URL, path or SQL handling could split, alter or confuse with each other.
#[must_use]
pub fn edge_case_keys() -> Vec<Key> {
    const TEXTS: &[&str] = &[
        " ",
        "+",
        "%",
        "%2",
        "%20",
        "%2B",
        "%2F",
        "%2f",
        "%252F",
        "a b",
        "a+b",
        "a%20b",
        "/",
        "//",
        "/a",
        "b/",
        "c/d",
        "c//d",
        "c%2Fd",
        ".",
        "..",
        "...",
        "%2E",
        "%2E%2E",
        "%2e%2e",
        "./e",
        "../e",
        "e/.",
        "e/..",
        "e/../f",
        "e/./f",
        "/../e",
        "../../../../etc/passwd",
        "/etc/passwd",
        ".hidden",
        "\\",
        "..\\g",
        "?",
        "?h=i",
        "#",
        "h#i",
        ";",
        "&",
        "=",
        ":",
        "@",
        "http://j/k",
        "{key}",
        "$1",
        "?1",
        "'",
        "''",
        "\"",
        "' OR 1=1 --",
        "*",
        "~",
        "-",
        "\0",
        "l\0m",
        "\0l",
        "\n",
        "\r\n",
        "\r\nn: o",
        "\t",
        "\u{7f}",
        "é",
        "e\u{301}",
        "ÿ",
        "💡",
        "\u{fffd}",
        "\u{feff}",
        "NULL",
        "042",
        "42",
        "42.0",
        "4.2e1",
        " 42",
        "P",
        "p",
        "CON",
        "[]",
        "[\"q\"]",
    ];
    const BYTES: &[&[u8]] =
        &[b"\x80", b"\xff", b"\xff\xfe", b"\xc3", b"\xc3\x28", b"r\xff", b"\xed\xa0\x80", b"\xc0\xaf"];

    let every_byte: Vec<u8> = (0..=255).collect();
    let longest = [b'k', b'/', b'.', b' ', 0xff].map(|byte| vec![byte; KEY_LEN_MAX]);
    TEXTS
        .iter()
        .map(|text| text.as_bytes())
        .chain(BYTES.iter().copied())
        .chain([&every_byte[..]])
        .chain(longest.iter().map(|key| &key[..]))
        .map(key)
        .collect()
}

/// Creates a key, panicking if it is invalid.
pub(super) fn key(bytes: impl AsRef<[u8]>) -> Key {
    Key::copy_from(bytes.as_ref()).expect("valid key")
}

/// Returns a load request for `key` with the suite's default limits.
#[must_use]
pub fn request(key: &Key) -> LoadRequest {
    LoadRequest {
        key: key.clone(),
        previous: None,
        value_len_max: VALUE_LEN_MAX,
        deadline: Instant::now() + RESPONSE_TIMEOUT,
    }
}

async fn load(origin: &impl LoaderFixture, request: LoadRequest) -> Result<Loaded, LoadError> {
    let deadline = request.deadline;
    timeout_at(deadline, origin.loader().load(request)).await.expect("the load was not answered")
}

/// Loads `key`, panicking on error.
async fn must_load(origin: &impl LoaderFixture, key: &Key) -> Found {
    load(origin, request(key)).await.unwrap_or_else(|error| panic!("{key:?}: {error}")).found
}

pub(super) fn bytes(found: &Found) -> Option<&[u8]> {
    match found {
        Found::Value(value) => Some(value),
        Found::Nothing | Found::Unchanged => None,
    }
}

fn is_too_large(error: &LoadError) -> bool {
    error.downcast_ref::<Error>().is_some_and(Error::is_too_large)
}

/// A missing key is reported as not found rather than as an error.
pub async fn missing_key_is_not_found(origin: &impl LoaderFixture) {
    assert_eq!(must_load(origin, &key("missing")).await, Found::Nothing);
}

/// Values of all sizes, including empty ones, are loaded byte for byte.
pub async fn values_are_loaded_unchanged(origin: &impl LoaderFixture) {
    for len in [0, 1, 255, 4096, 70_000, VALUE_LEN_MAX] {
        let value: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
        let key = key(format!("value-{len}"));
        assert!(origin.put(&key, &value));
        assert_eq!(bytes(&must_load(origin, &key).await), Some(&value[..]), "{len} bytes");
    }
}

/// A value must not be a slice of a larger buffer, because caching it would keep the whole buffer alive.
pub async fn value_owns_an_exactly_sized_buffer(origin: &impl LoaderFixture) {
    for len in [10, 1_000, 100_000] {
        let key = key(format!("own-{len}"));
        assert!(origin.put(&key, &vec![b'o'; len]));
        let Found::Value(value) = must_load(origin, &key).await else { panic!("expected a value of {len} bytes") };
        let buffer = value.into_bytes().try_into_mut().expect("the value shares its buffer");
        assert_eq!(buffer.capacity(), len);
    }
}

/// A load returns the origin's current value.
pub async fn a_changed_value_is_seen(origin: &impl LoaderFixture) {
    let key = key("changed");
    for value in ["first", "second", "third"] {
        assert!(origin.put(&key, value.as_bytes()));
        assert_eq!(bytes(&must_load(origin, &key).await), Some(value.as_bytes()));
    }
}

/// A value even one byte over the limit is rejected, and later loads still work.
pub async fn a_value_over_the_limit_is_too_large(origin: &impl LoaderFixture) {
    let (huge, small) = (key("huge"), key("small"));
    for len in [VALUE_LEN_MAX + 1, VALUE_LEN_MAX * 20] {
        assert!(origin.put(&huge, &vec![b'h'; len]));
        let error = load(origin, request(&huge)).await.expect_err("it is too large");
        assert!(is_too_large(&error), "{len} bytes: {error}");
    }
    assert!(origin.put(&small, b"small"));
    assert_eq!(bytes(&must_load(origin, &small).await), Some(&b"small"[..]));
}

/// Keys with unusual bytes never alias each other. A key that the origin cannot represent is not found.
pub async fn edge_case_keys_stay_distinct(origin: &impl LoaderFixture) {
    let keys = edge_case_keys();
    let stored: Vec<bool> = keys.iter().map(|key| origin.put(key, key.as_bytes())).collect();
    assert!(stored.contains(&true));
    for (key, stored) in keys.iter().zip(stored) {
        let found = must_load(origin, key).await;
        assert_eq!(bytes(&found), stored.then_some(key.as_bytes()), "{}", key.as_bytes().escape_ascii());
    }
}

/// A load error omits the origin's error text and does not affect other keys.
pub async fn errors_do_not_leak_origin_secrets(origin: &impl LoaderFixture) {
    let (failing, working) = (key("failing"), key("working"));
    if !origin.fail(&failing) {
        return;
    }
    assert!(origin.put(&working, b"works"));
    for _ in 0..20 {
        let error = load(origin, request(&failing)).await.expect_err("it fails");
        assert!(!is_too_large(&error), "{error}");
        assert!(!error.to_string().contains(SECRET), "{error}");
        assert_eq!(bytes(&must_load(origin, &working).await), Some(&b"works"[..]));
    }
}

/// Other keys can be loaded while loads of one key hang.
pub async fn hanging_load_does_not_block_other_keys(origin: &impl LoaderFixture) {
    let (hanging, working) = (key("hanging"), key("working"));
    if !origin.hang(&hanging) {
        return;
    }
    assert!(origin.put(&working, b"works"));
    let mut loads: FuturesUnordered<_> = (0..HANGING_COUNT).map(|_| origin.loader().load(request(&hanging))).collect();
    let mut normal_load = pin!(must_load(origin, &working));
    let result = tokio::select! {
        early = loads.next() => panic!("a hanging key was answered: {early:?}"),
        result = &mut normal_load => result,
    };
    assert_eq!(bytes(&result), Some(&b"works"[..]));
}

/// Cancelled loads release their threads and connections, so they cannot exhaust a pool.
pub async fn cancelled_loads_release_their_resources(origin: &impl LoaderFixture) {
    let (hanging, working) = (key("hanging"), key("working"));
    if !origin.hang(&hanging) {
        return;
    }
    assert!(origin.put(&working, b"works"));
    let deadline = Instant::now() + CANCEL_AFTER;
    let cancelled =
        join_all((0..CANCELLED_COUNT).map(|_| timeout_at(deadline, origin.loader().load(request(&hanging)))));
    assert!(cancelled.await.iter().all(Result::is_err), "a hanging key was answered");
    assert_eq!(bytes(&must_load(origin, &working).await), Some(&b"works"[..]));
}

/// Revalidation may report "unchanged" only if the previous value is still current.
pub async fn revalidation_detects_changed_values(origin: &impl LoaderFixture) {
    let key = key("revalidated");
    let revalidate = async |previous: &Value| {
        let request = LoadRequest { previous: Some(previous.clone()), ..request(&key) };
        load(origin, request).await.expect("revalidation succeeds").found
    };
    assert!(origin.put(&key, b"first"));
    let Found::Value(first) = must_load(origin, &key).await else { panic!("expected a value") };

    match revalidate(&first).await {
        Found::Unchanged => assert!(first.validator().is_some(), "unchanged without a validator"),
        found => assert_eq!(bytes(&found), Some(&b"first"[..])),
    }
    let foreign = Value::from("first").with_validator("\r\nnot \u{1f4a1} from here");
    assert_eq!(bytes(&revalidate(&foreign).await), Some(&b"first"[..]));
    assert!(origin.put(&key, b"other"));
    assert_eq!(bytes(&revalidate(&first).await), Some(&b"other"[..]));
}

/// A batch returns the same results as individual loads, in request order.
pub async fn batch_matches_individual_loads(origin: &impl LoaderFixture) {
    let huge = key("huge");
    assert!(origin.put(&huge, &vec![b'h'; VALUE_LEN_MAX + 1]));
    let mut keys = edge_case_keys();
    for key in &keys {
        origin.put(key, key.as_bytes());
    }
    keys.extend([key("missing"), huge, key("also missing")]);

    let batch_len = origin.loader().batch_len_max().min(keys.len());
    for keys in keys.chunks(batch_len).filter(|keys| keys.len() > 1) {
        let batch = origin.loader().load_many(keys.iter().map(request).collect());
        let results = batch.await.unwrap_or_else(|error| panic!("the batch failed: {error}"));
        assert_eq!(results.len(), keys.len());
        for (key, result) in keys.iter().zip(results) {
            match (result, load(origin, request(key)).await) {
                (Ok(result), Ok(single)) => assert_eq!(result, single, "{}", key.as_bytes().escape_ascii()),
                (Err(error), Err(single)) => assert_eq!(is_too_large(&error), is_too_large(&single), "{key:?}"),
                (result, single) => panic!("{key:?} is {result:?} in a batch and {single:?} alone"),
            }
        }
    }
}

/// Generates a module that runs the [loader contract tests](crate::testing::loader).
///
/// `$arrange` creates each test's [`LoaderFixture`]. Requires tokio's `macros`
/// and `rt` features.
///
/// An attribute before `$name`, such as `#[ignore]`, applies to each test.
#[macro_export]
macro_rules! loader_contract {
    ($(#[$attribute:meta])? $name:ident, $arrange:expr) => {
        mod $name {
            use super::*;
            $crate::contract_tests!(
                $crate::testing::loader, cfg_attr(test, $($attribute,)? tokio::test), $arrange,
                missing_key_is_not_found
                values_are_loaded_unchanged
                value_owns_an_exactly_sized_buffer
                a_changed_value_is_seen
                a_value_over_the_limit_is_too_large
                edge_case_keys_stay_distinct
                errors_do_not_leak_origin_secrets
                hanging_load_does_not_block_other_keys
                cancelled_loads_release_their_resources
                revalidation_detects_changed_values
                batch_matches_individual_loads
            );
        }
    };
}
