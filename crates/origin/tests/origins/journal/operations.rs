//! Tests journal operations on a healthy disk.

use std::sync::{Arc, OnceLock};

use larder_origin::{
    journal::{Appended, Holder, Mark, QUEUE_BYTES_MAX, RECORD_OVERHEAD, RESERVATION_LEAD_MAX, path_in},
    storage::{DiskStorage, Fill, StorageFile, fake::FakeDisk},
};

use super::*;

#[tokio::test]
async fn records_survive_reopening_in_version_order() {
    let disk = FakeDisk::new(1);
    let journal = open(disk.clone()).await.unwrap();
    let full = Record::new(id("b", 1), Change::Put(Value::from("x").with_content_type("text/plain")))
        .with_idempotency_key("once")
        .held_as(Holder::CopyFor("n2".into()));
    journal.append_all(vec![record("a", 9), record("a", 2), full.clone()]).await.unwrap();
    journal.append(Record::new(id("a", 5), Change::Delete)).await.unwrap();
    journal.close().await;

    let journal = open(disk).await.unwrap();
    let mut records_of_a = all_records(&journal).await;
    records_of_a.retain(|record| record.id.place == group_key("a"));
    assert_eq!(
        records_of_a.iter().map(|record| record.id.version).collect::<Vec<_>>(),
        [version(2), version(5), version(9)]
    );
    assert_eq!(records_of_a[1].change, Change::Delete);
    assert_eq!(journal.newest(group_key("a")).await.unwrap().unwrap().id, id("a", 9));
    let found = journal.record(id("b", 1)).await.unwrap().unwrap();
    assert_eq!(found, Record { written_ms: found.written_ms, ..full });
    assert!(found.written_ms > 0 && journal.record(id("b", 2)).await.unwrap().is_none());
}

#[tokio::test]
async fn records_are_filtered_by_group_and_slot_and_paginated() {
    let journal = open(FakeDisk::new(1)).await.unwrap();
    let other = RecordKey::new("users2", Key::new("a").unwrap()).at(version(1));
    let mut records: Vec<Record> = (0..10).map(|number| record(&format!("{{tag}}{number}"), 1)).collect();
    records.extend([record("a", 1), record("a", 2), Record::new(other.clone(), Change::Delete)]);
    journal.append_all(records).await.unwrap();
    let slot_of = |key: &str| Arc::new([group_key(key).slot].into_iter().collect::<SlotSet>());
    let count = async |group: &str, slots| journal.records_in(group.into(), slots, None, 1 << 20).await.unwrap().len();
    assert_eq!(count("users", all_slots()).await, 12);
    assert_eq!(count("users2", all_slots()).await, 1);
    assert_eq!(count("users", slot_of("{tag}")).await, 10);
    assert_eq!(count("users", slot_of("a")).await, 2);
    assert_eq!(all_records(&journal).await.len(), 12);
    let page = journal.records_in("users".into(), slot_of("a"), Some(id("a", 1)), 1 << 20).await.unwrap();
    assert_eq!(page.len(), 1);
    assert_eq!(page[0].id, id("a", 2));
    // A key with the same prefix is another key.
    journal.append(record("aa", 1)).await.unwrap();
    assert_eq!(journal.newest(group_key("a")).await.unwrap().unwrap().id, id("a", 2));
}

#[tokio::test]
async fn flush_mark_removes_and_blocks_records_up_to_its_version() {
    let disk = FakeDisk::new(1);
    let journal = open(disk.clone()).await.unwrap();
    journal.append_all(vec![record("a", 1), record("a", 2), record("a", 3), record("b", 1)]).await.unwrap();
    assert_eq!(journal.settle(vec![Mark::new(group_key("a"), version(2))]).await.unwrap(), 2);
    assert_eq!(ids(&journal).await.len(), 2);
    journal.close().await;

    let journal = open(disk).await.unwrap();
    assert_eq!(journal.mark(group_key("a")).await.unwrap().unwrap().version, version(2));
    // A delayed replica of a flushed record is ignored.
    assert_eq!(journal.append(record("a", 2)).await.unwrap(), Appended::Settled);
    assert_eq!(journal.append(record("a", 4)).await.unwrap(), Appended::Stored);
    // A delayed older mark does not replace the newer one.
    journal.settle(vec![Mark::new(group_key("a"), version(1))]).await.unwrap();
    assert_eq!(journal.mark(group_key("a")).await.unwrap().unwrap().version, version(2));
}

#[tokio::test]
async fn marks_are_pruned_and_records_below_the_horizon_become_dead_letters() {
    let clock = ManualClock::default();
    let config = JournalConfig { marks_max: 3, ..JournalConfig::default() };
    let journal = Journal::open(FakeDisk::new(1), config, clock.clone()).await.unwrap();
    for number in 1..=5 {
        clock.advance(Duration::from_secs(1));
        journal.settle(vec![Mark::new(group_key(&format!("k{number}")), version(number))]).await.unwrap();
    }
    let left = marks(&journal).await;
    assert_eq!(left.len(), 3);
    assert_eq!(journal.horizon(), version(2));

    assert_eq!(journal.append(record("k1", 1)).await.unwrap(), Appended::Buried);
    assert_eq!(journal.append(record("k4", 4)).await.unwrap(), Appended::Settled);
    assert_eq!(journal.append(record("k1", 3)).await.unwrap(), Appended::Stored);
    let dead = journal.dead_letters(0, 10).await.unwrap();
    assert_eq!(dead.len(), 1);
    assert!(dead[0].record.id == id("k1", 1) && dead[0].reason.contains("older than the marks"));

    clock.advance(Duration::from_secs(25 * 60 * 60));
    journal.forget_old_marks().await.unwrap();
    assert!(marks(&journal).await.is_empty());
    assert_eq!(journal.horizon(), version(5));
    // A stored record is known to be unflushed, so its holder can change even below the horizon.
    let replica = record("k1", 3).held_as(Holder::CopyFor("n2".into()));
    assert_eq!(journal.append(replica).await.unwrap(), Appended::Stored);
}

#[tokio::test]
async fn horizons_are_independent_per_group() {
    let (disk, config) = (FakeDisk::new(1), JournalConfig { marks_max: 3, ..JournalConfig::default() });
    let clock = ManualClock::default();
    let journal = Journal::open(disk.clone(), config.clone(), clock.clone()).await.unwrap();
    for number in 5..=12 {
        clock.advance(Duration::from_secs(1));
        journal.settle(vec![Mark::new(group_key(&format!("k{number}")), version(number))]).await.unwrap();
    }
    journal.close().await;
    let journal = Journal::open(disk, config, ManualClock::default()).await.unwrap();
    assert_eq!((journal.horizon_of("users"), journal.horizon_of("orders")), (version(9), Version::ZERO));
    let pending = Record::new(RecordKey::new("orders", Key::new("a").unwrap()).at(version(2)), Change::Delete);
    assert_eq!(journal.append(pending).await.unwrap(), Appended::Stored);
    assert_eq!(journal.append(record("a", 2)).await.unwrap(), Appended::Buried);
}

#[tokio::test]
async fn raised_horizon_persists_and_can_be_bypassed_for_unflushed_records() {
    let disk = FakeDisk::new(1);
    let journal = open(disk.clone()).await.unwrap();
    journal.raise_horizon("users".into(), version(5)).await.unwrap();
    journal.raise_horizon("users".into(), version(4)).await.unwrap();
    journal.close().await;
    let journal = open(disk).await.unwrap();
    assert_eq!((journal.horizon_of("users"), journal.clock_floor()), (version(5), version(5).reading()));
    assert_eq!(journal.append(record("a", 5)).await.unwrap(), Appended::Buried);
    assert_eq!(journal.append_of_any_age(vec![record("a", 5)]).await.unwrap(), [Appended::Stored]);
    assert_eq!(journal.append(record("b", 6)).await.unwrap(), Appended::Stored);
}

#[tokio::test]
async fn abandoned_write_and_its_coalesced_records_become_dead_letters() {
    let disk = FakeDisk::new(1);
    let journal = open(disk.clone()).await.unwrap();
    journal.append_all(vec![record("a", 1), record("a", 2), record("a", 3)]).await.unwrap();
    let dead_letter_ids = journal.bury(vec![(id("a", 2), "no such table".into())]).await.unwrap();
    assert_eq!(dead_letter_ids, [1, 2]);
    journal.close().await;

    let journal = open(disk).await.unwrap();
    assert_eq!(ids(&journal).await, [id("a", 3)]);
    let dead = journal.dead_letters(0, 10).await.unwrap();
    assert_eq!(dead.iter().map(|letter| letter.id).collect::<Vec<_>>(), [1, 2]);
    assert!(dead[0].reason.starts_with("it was coalesced with version"), "{}", dead[0].reason);
    assert_eq!(&*dead[1].reason, "no such table");
    assert_eq!(dead[1].record.change, record("a", 2).change);
    assert_eq!(journal.dead_letter(2).await.unwrap().unwrap(), dead[1]);
    assert_eq!(
        journal.mark(group_key("a")).await.unwrap().unwrap().version,
        version(2),
        "the mark also removes replicas"
    );
    assert_eq!(journal.group_stats("users").dead_letters, 2);

    journal.drop_dead_letter(1).await.unwrap();
    let error = journal.drop_dead_letter(1).await.unwrap_err();
    assert_eq!(error.to_string(), "there is no dead letter 1");
    assert_eq!(journal.dead_letters(0, 10).await.unwrap().len(), 1);
}

#[tokio::test]
async fn records_can_change_holder_and_be_dropped_without_a_mark() {
    let journal = open(FakeDisk::new(1)).await.unwrap();
    let replica = |key| record(key, 1).held_as(Holder::CopyFor("n2".into()));
    journal.append_all(vec![replica("a"), replica("b"), record("c", 1)]).await.unwrap();
    let stats = journal.group_stats("users");
    assert_eq!((stats.records, stats.copies), (1, 2));
    assert_eq!(journal.owned("users", &all_slots()), [id("c", 1)], "replicas are flushed by their owners");

    assert_eq!(journal.hold(vec![id("a", 1), id("z", 1)], Holder::Owner).await.unwrap(), 1);
    assert_eq!(journal.record(id("a", 1)).await.unwrap().unwrap().holder, Holder::Owner);
    assert_eq!(journal.drop_records(vec![id("b", 1), id("z", 1)]).await.unwrap(), 1);
    let stats = journal.group_stats("users");
    assert_eq!((stats.records, stats.copies), (2, 0));
    assert!(journal.mark(group_key("b")).await.unwrap().is_none());
}

#[tokio::test]
async fn conditional_drop_spares_a_record_whose_holder_has_changed_in_the_queue() {
    let journal = open(FakeDisk::new(1)).await.unwrap();
    journal.append_all(vec![record("a", 1), record("b", 1)]).await.unwrap();
    let replica = record("a", 1).held_as(Holder::CopyFor("n2".into()));
    let owned = vec![(id("a", 1), Holder::Owner), (id("b", 1), Holder::Owner)];
    let (appended, dropped) =
        tokio::join!(biased; journal.append_all(vec![replica]), journal.drop_records_if_held(owned));
    assert_eq!((appended.unwrap().len(), dropped.unwrap()), (1, 1));
    let stats = journal.group_stats("users");
    assert_eq!((stats.records, stats.copies), (0, 1));
}

#[tokio::test]
async fn clock_floor_covers_all_reserved_and_stored_timestamps() {
    let disk = FakeDisk::new(1);
    let timestamp = HybridTime::from_bits;
    let journal = open(disk.clone()).await.unwrap();
    assert_eq!((journal.clock_floor(), journal.members()), (timestamp(0), None));
    journal.reserve_clock(timestamp(100)).await.unwrap();
    journal.reserve_clock(timestamp(50)).await.unwrap();
    journal.remember_members(vec!["n1".into(), "n2".into()]).await.unwrap();
    journal.close().await;

    let journal = open(disk.clone()).await.unwrap();
    assert_eq!(journal.clock_floor(), timestamp(100));
    assert_eq!(journal.members().unwrap(), [Arc::<str>::from("n1"), Arc::from("n2")]);
    journal.append(record("a", 200)).await.unwrap();
    journal.settle(vec![Mark::new(group_key("b"), version(300))]).await.unwrap();
    journal.close().await;
    assert_eq!(open(disk).await.unwrap().clock_floor(), timestamp(300));
}

#[tokio::test]
async fn group_keeps_its_timestamp_until_a_run_has_checked_it() {
    let disk = FakeDisk::new(1);
    let timestamp = |ms: u64| HybridTime::from_bits(ms << 16);
    let in_group = |group| Record::new(RecordKey::new(group, Key::new("k").unwrap()).at(version(1)), Change::Delete);
    let restart = async |journal: Journal, reserved, expected: &[(&str, u64)]| {
        // A peer can take over and flush before the end of a reservation, so only its start shows the node running.
        journal.reserve_clock(timestamp(reserved + RESERVATION_LEAD_MAX.as_millis() as u64)).await.unwrap();
        journal.close().await;
        let journal = open(disk.clone()).await.unwrap();
        let expected = expected.iter().map(|(group, ms)| (Arc::from(*group), timestamp(*ms))).collect();
        assert_eq!(journal.unchecked_groups(), expected, "after the run that reserved at {reserved}");
        journal
    };
    let journal = open(disk.clone()).await.unwrap();
    let replica = in_group("replicas").held_as(Holder::CopyFor("n2".into()));
    journal.append_all(vec![in_group("a"), in_group("b"), replica]).await.unwrap();
    let journal = restart(journal, 100, &[("a", 100), ("b", 100)]).await;
    let journal = restart(journal, 200, &[("a", 100), ("b", 100)]).await;
    journal.mark_checked("a".into()).await.unwrap();
    assert_eq!(journal.unchecked_groups().len(), 1);
    let journal = restart(journal, 300, &[("a", 300), ("b", 100)]).await;
    // A group that had no records at a start needs no check, and its old timestamp does not apply to new records.
    journal.drop_records(vec![in_group("b").id]).await.unwrap();
    let journal = restart(journal, 400, &[("a", 300)]).await;
    journal.append(in_group("b")).await.unwrap();
    restart(journal, 500, &[("a", 300), ("b", 500)]).await;
}

#[tokio::test]
async fn a_full_journal_refuses_writers_until_something_is_flushed() {
    let config = JournalConfig { bytes_max: 3 * (RECORD_OVERHEAD + 60), ..JournalConfig::default() };
    let journal = Journal::open(FakeDisk::new(1), config, ManualClock::default()).await.unwrap();
    let mut number = 0;
    let error = loop {
        number += 1;
        assert!(number <= 4, "it never fills up");
        match journal.append(record(&format!("k{number}"), number)).await {
            Ok(appended) => assert_eq!(appended, Appended::Stored),
            Err(error) => break larder_core::Error::from(error),
        }
    };
    assert_eq!(number, 4);
    assert!(error.kind() == larder_core::ErrorKind::Overloaded && error.retry_after().is_some(), "{error}");
    let before = journal.stats().bytes;
    journal.settle(vec![Mark::new(group_key("k1"), version(1))]).await.unwrap();
    assert!(journal.stats().bytes < before);
    journal.append(record("k9", 9)).await.unwrap();
}

#[tokio::test]
async fn overlong_text_field_is_rejected() {
    let journal = open(FakeDisk::new(1)).await.unwrap();
    let error = journal.append(record("a", 1).with_idempotency_key("x".repeat(5000))).await.unwrap_err();
    assert_eq!(error.to_string(), "the idempotency key has more than 4096 bytes");
    journal.append(record("b", 1)).await.unwrap();
    journal.bury(vec![(id("b", 1), "é".repeat(5000).into())]).await.unwrap();
    assert!(journal.dead_letter(1).await.unwrap().unwrap().reason.len() <= 4096, "the reason is truncated");
}

#[tokio::test]
async fn journal_is_locked_until_it_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let path = path_in(dir.path().join("not/there/yet"));
    let journal = open(DiskStorage::new(&path)).await.unwrap();
    journal.append(record("a", 1)).await.unwrap();
    let error = open(DiskStorage::new(&path)).await.unwrap_err();
    assert!(matches!(error, JournalError::Locked { .. }), "{error}");
    assert!(error.to_string().starts_with(&format!("{} is open in another process", path.display())), "{error}");
    journal.close().await;
    assert_eq!(ids(&open(DiskStorage::new(&path)).await.unwrap()).await, [id("a", 1)]);
}

#[tokio::test]
async fn close_commits_queued_writes_and_rejects_new_ones() {
    let disk = FakeDisk::new(1);
    let journal = open(disk.clone()).await.unwrap();
    let waiting = journal.append(record("a", 1));
    let (appended, ()) = tokio::join!(biased; waiting, journal.close());
    appended.unwrap();
    assert!(matches!(journal.append(record("b", 1)).await, Err(JournalError::Closed)));
    assert!(matches!(journal.newest(group_key("a")).await, Err(JournalError::Closed)));
    assert_eq!(ids(&open(disk).await.unwrap()).await, [id("a", 1)]);
}

#[tokio::test]
async fn cancelled_append_is_still_committed() {
    let disk = FakeDisk::new(1);
    let journal = open(disk.clone()).await.unwrap();
    disk.close_gate();
    let append = journal.append(record("a", 1));
    assert!(futures_util::future::FutureExt::now_or_never(append).is_none());
    disk.open_gate();
    journal.append(record("b", 1)).await.unwrap();
    assert_eq!(ids(&journal).await.len(), 2);
}

#[tokio::test]
async fn record_larger_than_the_queue_neither_starves_nor_blocks_discards() {
    let disk = FakeDisk::new(1);
    let journal = open(disk.clone()).await.unwrap();
    let huge = Record { change: Change::Put(Value::new(vec![0; QUEUE_BYTES_MAX as usize + 1])), ..record("b", 1) };
    disk.close_gate();
    let (small, huge, discard, refused, ()) = tokio::join!(
        biased;
        journal.append(record("a", 1)),
        journal.append(huge),
        journal.drop_records(vec![id("a", 1)]),
        journal.append(record("c", 1)),
        async { disk.open_gate() },
    );
    assert!(small.is_ok() && huge.is_ok() && discard.is_ok(), "{small:?} {huge:?} {discard:?}");
    assert!(matches!(refused, Err(JournalError::Busy)));
    assert_eq!(ids(&journal).await, [id("b", 1)]);
}

/// A disk whose syncs block until every caller has an operation pending.
#[derive(Clone, Debug)]
struct PacedDisk {
    disk: FakeDisk,
    journal: Arc<OnceLock<Journal>>,
    callers: Arc<AtomicU64>,
}

#[derive(Debug)]
struct PacedFile {
    file: Arc<dyn StorageFile>,
    pace: PacedDisk,
}

impl Storage for PacedDisk {
    fn name(&self) -> String {
        self.disk.name()
    }

    fn open(&self, fill: Fill<'_>) -> std::io::Result<Arc<dyn StorageFile>> {
        Ok(Arc::new(PacedFile { file: self.disk.open(fill)?, pace: self.clone() }))
    }
}

impl StorageFile for PacedFile {
    fn len(&self) -> std::io::Result<u64> {
        self.file.len()
    }

    fn read(&self, at: u64, into: &mut [u8]) -> std::io::Result<()> {
        self.file.read(at, into)
    }

    fn write(&self, at: u64, bytes: &[u8]) -> std::io::Result<()> {
        self.file.write(at, bytes)
    }

    fn set_len(&self, len: u64) -> std::io::Result<()> {
        self.file.set_len(len)
    }

    fn sync(&self) -> std::io::Result<()> {
        let is_early = |journal: &Journal| journal.stats().waiting < self.pace.callers.load(Relaxed);
        while self.pace.journal.get().is_some_and(is_early) {
            std::thread::yield_now();
        }
        self.file.sync()
    }
}

#[tokio::test]
async fn concurrent_writers_share_a_commit() {
    const CALLERS: u64 = 64;
    const APPENDS: u64 = 20;
    let pace = PacedDisk { disk: FakeDisk::new(1), journal: Arc::default(), callers: Arc::default() };
    let journal = open(pace.clone()).await.unwrap();
    pace.callers.store(CALLERS, Relaxed);
    assert!(pace.journal.set(journal.clone()).is_ok());
    let callers: Vec<_> = (0..CALLERS)
        .map(|caller| {
            let (journal, pace) = (journal.clone(), pace.clone());
            tokio::spawn(async move {
                for number in 0..APPENDS {
                    if number == APPENDS - 1 {
                        // This is the caller's last append, so syncs must stop waiting for it.
                        pace.callers.fetch_sub(1, Relaxed);
                    }
                    journal.append(record(&format!("k{caller}"), number + 1)).await.unwrap();
                }
            })
        })
        .collect();
    for caller in callers {
        caller.await.unwrap();
    }
    let stats = journal.stats();
    assert_eq!((stats.operations, stats.held.records), (CALLERS * APPENDS, CALLERS * APPENDS));
    assert!(stats.commits * 20 <= CALLERS * APPENDS, "{} commits", stats.commits);
}
