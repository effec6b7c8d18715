//! Tests disk failures while the journal is running.

use std::{fs, os::unix::fs::MetadataExt};

use larder_core::{Error, ErrorKind};
use larder_origin::{
    journal::{Holder, Mark, inspect, path_in},
    storage::{DiskStorage, fake::FakeDisk},
};

use super::*;

fn large_record(key: &str, number: u64) -> Record {
    Record { change: Change::Put(Value::new(vec![b'x'; 9000])), ..record(key, number) }
}

#[tokio::test]
async fn failed_sync_stops_all_writes_and_is_never_retried() {
    for seed in 0..20 {
        let disk = FakeDisk::new(seed);
        let journal = open(disk.clone()).await.unwrap();
        let mut acknowledged = Vec::new();
        for number in 1..=seed % 3 {
            journal.append(record("before", number)).await.unwrap();
            acknowledged.push(id("before", number));
        }
        disk.fail_sync_after(0);
        let error = journal.append(record("under", 1)).await.unwrap_err();
        assert!(matches!(error, JournalError::Unknown { .. }), "{error}");
        assert_eq!(Error::from(error).kind(), ErrorKind::Indeterminate);
        let syncs = disk.syncs();
        for number in 1..=3 {
            let error = journal.append(record("after", number)).await.unwrap_err();
            assert!(error.to_string().contains("rejects writes until you fix the disk"), "{error}");
            assert_eq!(Error::from(error).kind(), ErrorKind::Overloaded);
        }
        assert!(journal.settle(vec![Mark::new(group_key("before"), version(1))]).await.is_err());
        assert!(matches!(journal.failure(), Some(JournalError::Failed { .. })));
        journal.close().await;
        assert_eq!(disk.syncs(), syncs, "no sync may follow a failed sync");

        disk.crash();
        let journal = open(disk).await.unwrap();
        let found = ids(&journal).await;
        assert!(acknowledged.iter().all(|id| found.contains(id)), "{found:?}");
        assert!(found.iter().all(|id| !id.place.key.as_bytes().starts_with(b"after")), "{found:?}");
        assert!(journal.failure().is_none());
    }
}

#[tokio::test]
async fn full_disk_rejects_writes_until_space_is_freed() {
    for seed in 0..40 {
        let disk = if seed % 2 == 0 { FakeDisk::new(seed) } else { FakeDisk::new(seed).sparse() };
        let clock = ManualClock::default();
        let journal = Journal::open(disk.clone(), JournalConfig::default(), clock.clone()).await.unwrap();
        disk.set_free_space(Some(usize::try_from(seed).unwrap() * 8000));
        let (mut acknowledged, mut refused) = (Vec::new(), Vec::new());
        for number in 1..=60 {
            clock.advance(Duration::from_millis(300));
            match journal.append(large_record(&format!("k{number}"), number)).await {
                Ok(_) => acknowledged.push(id(&format!("k{number}"), number)),
                Err(error) => {
                    assert!(matches!(error, JournalError::NoRoom { .. }), "{error}");
                    let error = Error::from(error);
                    assert!(error.kind() == ErrorKind::Overloaded && error.retry_after().is_some());
                    refused.push(id(&format!("k{number}"), number));
                }
            }
        }
        assert!(!refused.is_empty(), "seed {seed}");
        disk.set_free_space(None);
        clock.advance(Duration::from_secs(2));
        journal.append(large_record("z", 1000)).await.unwrap();
        acknowledged.push(id("z", 1000));
        let check = async |journal: &Journal| {
            let found = ids(journal).await;
            assert_eq!(found.len(), acknowledged.len(), "seed {seed}: rejected records must not be stored");
            assert!(acknowledged.iter().all(|id| found.contains(id)));
            assert_eq!(journal.stats().held.records, found.len() as u64);
        };
        check(&journal).await;
        disk.crash();
        check(&open(disk).await.unwrap()).await;
    }
}

#[tokio::test]
async fn full_disk_fails_appends_fast_and_still_serves_reads() {
    let disk = FakeDisk::new(1);
    let clock = ManualClock::default();
    let journal = Journal::open(disk.clone(), JournalConfig::default(), clock.clone()).await.unwrap();
    journal.append(large_record("k", 1)).await.unwrap();
    disk.set_free_space(Some(0));
    let mut number = 1;
    while journal.append(large_record("k", number + 1)).await.is_ok() {
        number += 1;
    }
    let syncs = disk.syncs();
    for _ in 0..10 {
        assert!(matches!(journal.append(large_record("k", number + 1)).await, Err(JournalError::NoRoom { .. })));
    }
    assert_eq!(disk.syncs(), syncs, "immediate retries must not touch the disk");
    assert_eq!(journal.newest(group_key("k")).await.unwrap().unwrap().id, id("k", number));
    disk.set_free_space(None);
    // Operations that add no records ignore the backoff.
    journal.settle(vec![Mark::new(group_key("k"), version(number))]).await.unwrap();
    clock.advance(Duration::from_secs(1));
    journal.append(large_record("k", number + 1)).await.unwrap();
    assert_eq!(ids(&journal).await, [id("k", number + 1)]);
}

/// Appends `len`-byte values until the disk is full. Returns the acknowledged IDs.
async fn fill(journal: &Journal, len: usize, from: u64) -> Vec<RecordId> {
    let mut acknowledged = Vec::new();
    for number in from.. {
        let record =
            Record { change: Change::Put(Value::new(vec![b'x'; len])), ..record(&format!("k{number}"), number) };
        let id = record.id.clone();
        match journal.append(record).await {
            Ok(_) => acknowledged.push(id),
            Err(JournalError::NoRoom { .. }) => break,
            Err(error) => panic!("{error}"),
        }
    }
    acknowledged
}

fn mark(id: &RecordId) -> Mark {
    Mark::new(id.place.clone(), id.version)
}

#[tokio::test]
async fn journal_drains_a_full_disk_and_accepts_writes_again() {
    for seed in 0..6 {
        let disk = if seed % 2 == 0 { FakeDisk::new(seed) } else { FakeDisk::new(seed).sparse() };
        let clock = ManualClock::default();
        let journal = Journal::open(disk.clone(), JournalConfig::default(), clock.clone()).await.unwrap();
        let reserve_len = disk.reserve_len();
        disk.set_free_space(Some(usize::try_from(seed).unwrap() * 100_000));
        let (mut next, mut first) = (1, None);
        for round in 0..4 {
            let pending = fill(&journal, 9000, next).await;
            let first = *first.get_or_insert(pending.len());
            assert!(pending.len() > first / 2, "seed {seed}, round {round}: {} writes of {first}", pending.len());
            assert_eq!(disk.reserve_len(), reserve_len, "seed {seed}, round {round}: the reserve must be refilled");
            next += pending.len() as u64;
            for id in pending {
                let settled = journal.settle(vec![mark(&id)]).await;
                assert_eq!(settled.unwrap_or_else(|error| panic!("seed {seed}, round {round}: {error}")), 1);
            }
            assert!(ids(&journal).await.is_empty());
            clock.advance(Duration::from_secs(1));
        }
        disk.crash();
        assert!(ids(&open(disk).await.unwrap()).await.is_empty());
    }
}

#[tokio::test]
async fn all_operations_except_appends_work_on_a_full_disk() {
    let disk = FakeDisk::new(1).sparse();
    let journal = open(disk.clone()).await.unwrap();
    disk.set_free_space(Some(40 << 20));
    let pending = fill(&journal, 1 << 20, 1).await;
    assert!(pending.len() > 10);
    disk.set_free_space(Some(0));
    journal.reserve_clock(HybridTime::from_bits(1 << 40)).await.unwrap();
    journal.remember_members(vec!["a".into()]).await.unwrap();
    journal.raise_horizon("users".into(), version(1)).await.unwrap();
    journal.forget_old_marks().await.unwrap();
    // These operations rewrite every value, which exceeds the reserve if done in one commit.
    assert_eq!(journal.hold(pending.clone(), Holder::CopyFor("b".into())).await.unwrap(), pending.len());
    let letters = pending.iter().map(|id| (id.clone(), "no".into())).collect();
    let letters = journal.bury(letters).await.unwrap();
    assert_eq!(letters.len(), pending.len());
    assert!(matches!(journal.append(record("new", 99)).await, Err(JournalError::NoRoom { .. })));
    for letter in letters {
        journal.drop_dead_letter(letter).await.unwrap();
    }
    assert!(ids(&journal).await.is_empty());
}

#[tokio::test]
async fn power_failure_while_draining_a_full_disk_loses_nothing() {
    for seed in 0..40 {
        let mut random = fastrand::Rng::with_seed(seed);
        let disk = FakeDisk::new(seed);
        let journal = open(disk.clone()).await.unwrap();
        disk.set_free_space(Some(random.usize(..200_000)));
        let mut pending = fill(&journal, random.usize(100..9000), 1).await;
        disk.crash_after(random.u64(..60));
        let mut attempted = 0;
        while let Some(id) = pending.get(attempted) {
            attempted += 1;
            if journal.settle(vec![mark(id)]).await.is_err() {
                break;
            }
        }
        disk.crash();
        let journal = open(disk).await.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let left = ids(&journal).await.len();
        // The last operation may be unacknowledged, so either outcome is valid.
        assert!(
            (pending.len() - attempted..=pending.len() + 1 - attempted).contains(&left),
            "seed {seed}: {left} left"
        );
        pending.drain(..pending.len() - left);
        assert_eq!(journal.settle(pending.iter().map(mark).collect()).await.unwrap(), left, "seed {seed}");
    }
}

#[tokio::test]
async fn reserve_file_is_fully_allocated_and_not_mistaken_for_a_journal() {
    let dir = tempfile::tempdir().unwrap();
    let path = path_in(dir.path());
    let reserve = dir.path().join("journal.larder.reserve");
    open(DiskStorage::new(&path)).await.unwrap().close().await;
    let original = fs::metadata(&reserve).unwrap();
    assert!(original.blocks() * 512 >= original.len() && original.len() > 0, "{original:?}");
    assert!(matches!(inspect(&reserve, |_| {}), Err(JournalError::Damaged { .. })));
    // Simulate a reserve left short by a crash on a full disk, and one made sparse by copying.
    for holes in [false, true] {
        let left = fs::File::options().write(true).open(&reserve).unwrap();
        left.set_len(if holes { 0 } else { original.len() / 3 }).unwrap();
        left.set_len(if holes { original.len() } else { original.len() / 3 }).unwrap();
        let journal = open(DiskStorage::new(&path)).await.unwrap();
        assert!(fs::metadata(&reserve).unwrap().blocks() * 512 >= original.len());
        journal.append(record("k", 1)).await.unwrap();
        journal.close().await;
    }
}
