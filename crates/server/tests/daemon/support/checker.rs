//! [`Checker`]: compares reads with the value and the expiry that each key must have.
//!
//! The requests for one key must not overlap. Clients that race for their keys record a history instead, for the
//! simulator's checkers (see [`crate::history`]).

use std::{collections::BTreeMap, ops::Range, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::sink::Sink;

/// How much longer than its ttl a value may last. It gains the time in transit at each move, and unoptimized daemons
/// on busy CPUs can be slow to read a message. The simulator checks the exact bound.
const TRANSIT_MAX: Duration = Duration::from_secs(1);

/// Replies state a ttl in whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

/// The writes of a test's clients. A value of `None` is a missing key, and every key starts out missing.
#[derive(Default)]
pub(crate) struct Checker {
    keys: Mutex<BTreeMap<String, ExpectedValue>>,
    extension_max: Mutex<Duration>,
}

#[derive(Default)]
struct ExpectedValue {
    acknowledged: Option<String>,
    /// The earliest and the latest expiry that the acknowledged write can have set, if it had a ttl.
    expiry: Option<Range<Instant>>,
    /// The values of later writes of unknown outcome.
    unknown: Vec<Option<String>>,
}

impl Checker {
    /// Records an acknowledged write.
    pub(crate) fn record(&self, key: &str, value: Option<String>) {
        let expected = ExpectedValue { acknowledged: value, ..ExpectedValue::default() };
        self.keys.lock().insert(key.to_owned(), expected);
    }

    /// Records a write with a ttl that was sent at `sent` and has just been acknowledged.
    pub(crate) fn record_with_ttl(&self, key: &str, value: String, ttl: Duration, sent: Instant) {
        let expiry = Some(sent + ttl..Instant::now() + ttl);
        let expected = ExpectedValue { acknowledged: Some(value), expiry, unknown: Vec::new() };
        self.keys.lock().insert(key.to_owned(), expected);
    }

    /// Records a write that may or may not have been applied.
    pub(crate) fn record_unknown(&self, key: &str, value: Option<String>) {
        self.keys.lock().entry(key.to_owned()).or_default().unknown.push(value);
    }

    pub(crate) fn keys(&self) -> Vec<String> {
        self.keys.lock().keys().cloned().collect()
    }

    pub(crate) fn acknowledged_value(&self, key: &str) -> Option<String> {
        self.keys.lock().get(key)?.acknowledged.clone()
    }

    pub(crate) fn has_unknown_write(&self, key: &str) -> bool {
        self.keys.lock().get(key).is_some_and(|expected| !expected.unknown.is_empty())
    }

    /// Returns the most by which a value was seen to outlast its ttl.
    pub(crate) fn extension_max(&self) -> Duration {
        *self.extension_max.lock()
    }

    /// Checks a read of a key that was written without a ttl.
    pub(crate) fn check(&self, key: &str, found: Option<&str>) -> Result<(), String> {
        self.check_with_ttl(key, found, None, Instant::now())
    }

    /// Checks a read that was sent at `sent` and has just returned `found`, with `ttl_left` to live.
    pub(crate) fn check_with_ttl(
        &self,
        key: &str,
        found: Option<&str>,
        ttl_left: Option<Duration>,
        sent: Instant,
    ) -> Result<(), String> {
        let now = Instant::now();
        let keys = self.keys.lock();
        let unwritten = ExpectedValue::default();
        let ExpectedValue { acknowledged, expiry, unknown } = keys.get(key).unwrap_or(&unwritten);

        if unknown.iter().any(|value| value.as_deref() == found) {
            return Ok(());
        }
        let may_have_expired = expiry.as_ref().is_some_and(|expiry| now + ROUNDING >= expiry.start);
        if found.is_none() && may_have_expired {
            return Ok(());
        }
        if found != acknowledged.as_deref() {
            return Err(format!("{key} is {}, and should be {}", describe(found), describe(acknowledged.as_deref())));
        }

        let Some(expiry) = expiry else { return Ok(()) };
        let Some(ttl_left) = ttl_left else { return Err(format!("{key} has lost its ttl")) };
        let early = expiry.start.duration_since(now + ttl_left);
        let late = (sent + ttl_left).duration_since(expiry.end);
        let mut extension_max = self.extension_max.lock();
        *extension_max = late.max(*extension_max);
        if early > ROUNDING || late > TRANSIT_MAX {
            return Err(format!("{key} expires {early:?} early or {late:?} late"));
        }
        Ok(())
    }

    /// Waits until `origin` has the last write of each of `keys`.
    pub(crate) async fn wait_for_origin(&self, origin: &Sink, keys: &[String]) {
        let is_written = |key: &str, row: Option<&String>| self.check(key, row.map(String::as_str)).is_ok();
        origin.wait_for_rows("the last writes", |rows| keys.iter().all(|key| is_written(key, rows.get(key)))).await;
    }
}

fn describe(value: Option<&str>) -> String {
    match value {
        Some(value) => format!("{value:.100} ({} bytes)", value.len()),
        None => "missing".to_owned(),
    }
}

#[test]
fn only_the_acknowledged_value_or_a_later_unknown_one_passes() {
    let checker = Checker::default();
    let passing = || [None, Some("old"), Some("new")].map(|found| checker.check("k", found).is_ok());
    assert_eq!(passing(), [true, false, false]);
    checker.record("k", Some("old".to_owned()));
    assert_eq!(passing(), [false, true, false]);
    checker.record_unknown("k", Some("new".to_owned()));
    assert_eq!(passing(), [false, true, true]);
    checker.record("k", None);
    assert_eq!(passing(), [true, false, false]);
}

#[tokio::test(start_paused = true)]
async fn value_must_keep_its_expiry() {
    let checker = Checker::default();
    let ttl = Duration::from_secs(10);
    checker.record_with_ttl("k", "v".to_owned(), ttl, Instant::now());
    let passes = |found, ttl_left| checker.check_with_ttl("k", found, ttl_left, Instant::now()).is_ok();
    assert!(passes(Some("v"), Some(ttl + TRANSIT_MAX)));
    assert_eq!(checker.extension_max(), TRANSIT_MAX);
    for wrong in [None, Some(ttl - 2 * ROUNDING), Some(ttl + TRANSIT_MAX + ROUNDING)] {
        assert!(!passes(Some("v"), wrong), "{wrong:?}");
    }
    assert!(!passes(None, None));
    tokio::time::advance(ttl).await;
    assert!(passes(None, None));
}
