//! Integration tests for the journal: normal operation, limits and disk failures.

mod crashes;
mod damage;
mod faults;
mod format;
mod full;
mod killed;
mod operations;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use larder_core::{
    Change, Clock, Key, Moment, Value, Version,
    placement::{Slot, SlotSet},
    version::HybridTime,
};
use larder_origin::{
    journal::{Journal, JournalConfig, JournalError, Mark, Record, RecordId, RecordKey},
    storage::Storage,
};

/// A clock that tests advance manually.
#[derive(Clone, Default)]
struct ManualClock(Arc<AtomicU64>);

impl ManualClock {
    fn advance(&self, time: Duration) {
        self.0.fetch_add(u64::try_from(time.as_millis()).unwrap(), Relaxed);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Moment {
        Moment::from_nanos(self.wall_ms() * 1_000_000)
    }

    fn wall_ms(&self) -> u64 {
        1_750_000_000_000 + self.0.load(Relaxed)
    }
}

async fn open(storage: impl Storage) -> Result<Journal, JournalError> {
    Journal::open(storage, JournalConfig::default(), ManualClock::default()).await
}

fn version(number: u64) -> Version {
    Version::new(HybridTime::from_bits(number), 7)
}

fn group_key(key: &str) -> RecordKey {
    RecordKey::new("users", Key::copy_from(key.as_bytes()).unwrap())
}

fn id(key: &str, number: u64) -> RecordId {
    group_key(key).at(version(number))
}

fn record(key: &str, number: u64) -> Record {
    let value = Value::new(format!("{key}={number}"));
    Record::new(id(key, number), Change::Put(value))
}

fn all_slots() -> Arc<SlotSet> {
    Arc::new(Slot::all().collect())
}

/// Returns the first page of the marks of `users`.
async fn marks(journal: &Journal) -> Vec<Mark> {
    journal.marks_in("users".into(), all_slots(), None).await.unwrap()
}

/// Returns all records of `users` in the journal's order.
async fn all_records(journal: &Journal) -> Vec<Record> {
    let mut all: Vec<Record> = Vec::new();
    loop {
        let after = all.last().map(|record| record.id.clone());
        let page = journal.records_in("users".into(), all_slots(), after, 1 << 20).await.unwrap();
        if page.is_empty() {
            return all;
        }
        all.extend(page);
    }
}

async fn ids(journal: &Journal) -> Vec<RecordId> {
    all_records(journal).await.into_iter().map(|record| record.id).collect()
}
