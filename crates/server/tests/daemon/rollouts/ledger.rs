//! [`Ledger`]: the value and the expiry that each key must have, and the reads that returned something else.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    ops::Range,
    time::Duration,
};

use tokio::time::Instant;

/// How much longer than its ttl a value may last. It gains the time in transit at each move, and unoptimized daemons
/// on busy CPUs can be slow to read a message. The simulator checks the exact bound.
const TRANSIT_MAX: Duration = Duration::from_secs(1);

/// Replies state a ttl in whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(super) struct Ledger {
    entries: RefCell<HashMap<String, Entry>>,
    /// The reads that showed a wrong value or expiry.
    pub(super) lost: RefCell<Vec<String>>,
    /// The most by which a value was seen to outlast its ttl.
    pub(super) extension_max: Cell<Duration>,
}

struct Entry {
    value: String,
    /// The earliest and the latest expiry that the write can have set, if it is checked.
    expiry: Option<Range<Instant>>,
}

impl Ledger {
    /// Records a write that was sent at `sent` and has just been acknowledged.
    pub(super) fn record(&self, key: &str, value: String, ttl: Option<Duration>, sent: Instant) {
        let expiry = ttl.map(|ttl| sent + ttl..Instant::now() + ttl);
        self.entries.borrow_mut().insert(key.to_owned(), Entry { value, expiry });
    }

    /// Accepts any value for a key until its next write is acknowledged.
    pub(super) fn forget(&self, key: &str) {
        self.entries.borrow_mut().remove(key);
    }

    /// Returns the values of the keys that start with `prefix`.
    pub(super) fn values(&self, prefix: &str) -> Vec<(String, String)> {
        let entries = self.entries.borrow();
        let wanted = entries.iter().filter(|(key, _)| key.starts_with(prefix));
        wanted.map(|(key, entry)| (key.clone(), entry.value.clone())).collect()
    }

    /// Checks a read that was sent at `sent` and has just returned a value with its remaining ttl, or nothing.
    pub(super) fn check(&self, key: &str, found: Option<(&str, Option<Duration>)>, sent: Instant) {
        let (entries, now) = (self.entries.borrow(), Instant::now());
        let Some(entry) = entries.get(key) else { return };
        let fault = match (found, &entry.expiry) {
            (None, Some(expiry)) if now + ROUNDING >= expiry.start => return,
            (None, _) => "is missing".to_owned(),
            (Some((value, _)), _) if value != entry.value => format!("is {value:.20}, of {} bytes", value.len()),
            (Some(_), None) => return,
            (Some((_, None)), Some(_)) => "has lost its ttl".to_owned(),
            (Some((_, Some(left))), Some(expiry)) => {
                let (early, late) = (expiry.start.duration_since(now + left), (sent + left).duration_since(expiry.end));
                self.extension_max.update(|max| max.max(late));
                if early <= ROUNDING && late <= TRANSIT_MAX {
                    return;
                }
                format!("expires {early:?} early or {late:?} late")
            }
        };
        self.lost.borrow_mut().push(format!("{key} {fault}"));
    }
}

/// Returns a value of `len` bytes that differs for each `number`.
pub(super) fn value(number: usize, len: usize) -> String {
    let number = number.to_string();
    number.clone() + &".".repeat(len - number.len())
}
