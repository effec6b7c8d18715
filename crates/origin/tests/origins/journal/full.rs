//! Tests that a journal keeps working and drains after it fills its quota or its disk.

use std::{io, sync::atomic::AtomicBool, task::Poll};

use futures_util::poll;
use larder_origin::{
    journal::{Appended, Holder, Mark, RECORD_OVERHEAD},
    storage::{Fill, StorageFile, fake::FakeDisk},
};

use super::*;

/// A disk that counts journal opens and syncs, and can simulate a full copy-on-write file system.
#[derive(Clone, Debug)]
struct ObservedDisk {
    disk: FakeDisk,
    openings: Arc<AtomicU64>,
    syncs: Arc<AtomicU64>,
    /// While set, rewriting the header and growing the file both fail. Freeing reserve space clears it.
    is_full: Arc<AtomicBool>,
}

#[derive(Debug)]
struct ObservedFile {
    file: Arc<dyn StorageFile>,
    observer: ObservedDisk,
}

impl ObservedDisk {
    fn new(disk: &FakeDisk) -> Self {
        let (openings, syncs, is_full) = Default::default();
        Self { disk: disk.clone(), openings, syncs, is_full }
    }

    fn openings(&self) -> u64 {
        self.openings.load(Relaxed)
    }
}

impl Storage for ObservedDisk {
    fn name(&self) -> String {
        self.disk.name()
    }

    fn open(&self, fill: Fill<'_>) -> io::Result<Arc<dyn StorageFile>> {
        Ok(Arc::new(ObservedFile { file: self.disk.open(fill)?, observer: self.clone() }))
    }
}

impl StorageFile for ObservedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        // The header at offset 0 is read once per open.
        self.observer.openings.fetch_add(u64::from(at == 0), Relaxed);
        self.file.read(at, into)
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        if at < 4096 && self.observer.is_full.load(Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.write(at, bytes)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        if len > self.len()? && self.observer.is_full.load(Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.observer.syncs.fetch_add(1, Relaxed);
        self.file.sync()
    }

    fn reserve_len(&self) -> io::Result<Option<u64>> {
        self.file.reserve_len()
    }

    fn set_reserve_len(&self, len: u64) -> io::Result<()> {
        let is_freed = self.reserve_len()?.is_some_and(|old| len < old);
        self.file.set_reserve_len(len)?;
        if is_freed {
            self.observer.is_full.store(false, Relaxed);
        }
        Ok(())
    }

    fn disk_len(&self) -> io::Result<u64> {
        self.file.disk_len()
    }
}

fn record_of_size(number: u64, len: usize) -> Record {
    Record { change: Change::Put(Value::new(vec![b'x'; len])), ..record(&format!("k{number}"), number) }
}

/// Appends `len`-byte values until one is rejected. Returns the acknowledged records.
async fn fill(journal: &Journal, len: usize) -> Vec<Record> {
    let mut acknowledged = Vec::new();
    for number in 1.. {
        match journal.append(record_of_size(number, len)).await {
            Ok(_) => acknowledged.push(record_of_size(number, len)),
            Err(JournalError::NoRoom { .. } | JournalError::Full { .. }) => break,
            Err(error) => panic!("{error}"),
        }
    }
    acknowledged
}

fn mark(record: &Record) -> Mark {
    Mark::new(record.id.place.clone(), record.id.version)
}

/// After a cluster restart, nodes resend records that their peers already have (B4, B6).
#[tokio::test]
async fn full_journal_accepts_existing_records_and_rejects_new_ones() {
    for is_disk_full in [false, true] {
        let disk = FakeDisk::new(1);
        let bytes_max = if is_disk_full { 1 << 30 } else { 20 * (RECORD_OVERHEAD + 1000) };
        let config = JournalConfig { bytes_max, ..JournalConfig::default() };
        let journal = Journal::open(disk.clone(), config, ManualClock::default()).await.unwrap();
        if is_disk_full {
            disk.set_free_space(Some(0));
        }
        let mut records = fill(&journal, 1000).await;
        let before = journal.stats();
        for holder in [Holder::CopyFor("n2".into()), Holder::Owner] {
            records.iter_mut().for_each(|record| record.holder = holder.clone());
            let appended = journal.append_of_any_age(records.clone()).await.unwrap();
            assert!(appended.len() == records.len() && appended.iter().all(|appended| *appended == Appended::Stored));
            let stats = journal.group_stats("users");
            assert_eq!(if holder == Holder::Owner { stats.records } else { stats.copies }, records.len() as u64);
        }
        assert_eq!(journal.stats().bytes, before.bytes);
        // Batching a new record with an existing one does not bypass the limit.
        journal.append_of_any_age(vec![records[0].clone(), record_of_size(9999, 1000)]).await.unwrap_err();
        journal.settle(records.iter().map(mark).collect()).await.unwrap();
        assert!(ids(&journal).await.is_empty());
    }
}

#[tokio::test]
async fn rejected_appends_on_a_full_disk_do_not_reopen_the_journal() {
    let disk = FakeDisk::new(1);
    let (storage, clock) = (ObservedDisk::new(&disk), ManualClock::default());
    let journal = Journal::open(storage.clone(), JournalConfig::default(), clock.clone()).await.unwrap();
    disk.set_free_space(Some(200_000));
    fill(&journal, 9000).await;
    let (openings, mut accepted, mut refused) = (storage.openings(), 0, 0);
    for number in 1001..=1050 {
        clock.advance(Duration::from_secs(1));
        match journal.append(record_of_size(number, 9000)).await {
            Ok(_) => accepted += 1,
            Err(_) => refused += 1,
        }
    }
    assert!(refused >= 25, "{refused} refused");
    // Allow one reopen after each append that still fit.
    assert!(storage.openings() - openings <= accepted, "{} openings", storage.openings() - openings);
    // The journal notices externally freed space within a second.
    let openings = storage.openings();
    disk.set_free_space(Some(1 << 20));
    clock.advance(Duration::from_secs(1));
    journal.append(record_of_size(9999, 9000)).await.unwrap();
    assert_eq!(storage.openings(), openings);
}

#[tokio::test]
async fn reads_wait_while_the_journal_is_compacted() {
    let disk = FakeDisk::new(1);
    let (storage, clock) = (ObservedDisk::new(&disk), ManualClock::default());
    let journal = Journal::open(storage.clone(), JournalConfig::default(), clock.clone()).await.unwrap();
    disk.set_free_space(Some(200_000));
    let pending = fill(&journal, 9000).await;
    assert!(pending.len() > 4);
    let (last, flushed) = pending.split_last().unwrap();
    for record in flushed {
        journal.settle(vec![mark(record)]).await.unwrap();
    }
    clock.advance(Duration::from_secs(1));
    disk.close_gate();
    let syncs = storage.syncs.load(Relaxed);
    let append = tokio::spawn({
        let journal = journal.clone();
        async move { journal.append(record_of_size(9999, 9000)).await }
    });
    while storage.syncs.load(Relaxed) == syncs && !append.is_finished() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let mut read = std::pin::pin!(journal.newest(last.id.place.clone()));
    assert!(matches!(poll!(&mut read), Poll::Pending));
    disk.open_gate();
    assert_eq!(read.await.unwrap().unwrap().id, last.id);
    append.await.unwrap().unwrap();
}

/// On btrfs and ZFS, even overwriting the journal's header needs free space.
#[tokio::test]
async fn full_disk_is_not_fatal_on_a_copy_on_write_file_system() {
    for has_reserve in [true, false] {
        let disk = FakeDisk::new(1);
        let (storage, clock) = (ObservedDisk::new(&disk), ManualClock::default());
        if !has_reserve {
            disk.set_free_space(Some(1 << 20));
        }
        let journal = Journal::open(storage.clone(), JournalConfig::default(), clock.clone()).await.unwrap();
        assert_eq!(disk.reserve_len().is_some(), has_reserve);
        journal.append(record("a", 1)).await.unwrap();
        storage.is_full.store(true, Relaxed);
        // The append succeeds, because the commit is durable before the seal is written.
        journal.append(record("a", 2)).await.unwrap();
        assert!(journal.failure().is_none());
        assert_eq!(journal.settle(vec![Mark::new(group_key("a"), version(1))]).await.unwrap(), 1);
        if has_reserve {
            let long: Vec<Record> = (1..=6).map(|number| record_of_size(number, 1 << 20)).collect();
            journal.append_all(long.clone()).await.unwrap();
            storage.is_full.store(true, Relaxed);
            let ids = long.iter().map(|record| record.id.clone()).collect();
            assert_eq!(journal.hold(ids, Holder::CopyFor("b".into())).await.unwrap(), 6);
            journal.settle(long.iter().map(mark).collect()).await.unwrap();
        }
        storage.is_full.store(false, Relaxed);
        disk.set_free_space(None);
        clock.advance(Duration::from_secs(1));
        journal.append(record("a", 3)).await.unwrap();
        journal.close().await;
        disk.crash();
        assert_eq!(ids(&open(disk).await.unwrap()).await, [id("a", 2), id("a", 3)]);
    }
}

#[tokio::test]
async fn small_records_are_rewritten_in_batches_on_a_full_disk() {
    let disk = FakeDisk::new(1);
    let journal = open(disk.clone()).await.unwrap();
    let records: Vec<Record> = (1001..=1640).map(|number| record_of_size(number, 100)).collect();
    journal.append_all(records.clone()).await.unwrap();
    disk.set_free_space(Some(0));
    fill(&journal, 100_000).await;
    let ids: Vec<RecordId> = records.iter().map(|record| record.id.clone()).collect();
    let commits = journal.stats().commits;
    assert_eq!(journal.hold(ids.clone(), Holder::CopyFor("b".into())).await.unwrap(), ids.len());
    assert!(journal.stats().commits - commits <= 10, "{} commits", journal.stats().commits - commits);
    let commits = journal.stats().commits;
    let letters = ids.iter().map(|id| (id.clone(), "no".into())).collect();
    assert_eq!(journal.bury(letters).await.unwrap().len(), ids.len());
    assert!(journal.stats().commits - commits <= 10, "{} commits", journal.stats().commits - commits);
}

#[tokio::test]
async fn missing_reserve_is_created_once_space_is_available() {
    let (disk, clock) = (FakeDisk::new(1), ManualClock::default());
    disk.set_free_space(Some(1 << 20));
    let journal = Journal::open(disk.clone(), JournalConfig::default(), clock.clone()).await.unwrap();
    journal.append(record("a", 1)).await.unwrap();
    assert_eq!(disk.reserve_len(), None);
    disk.set_free_space(None);
    clock.advance(Duration::from_secs(60));
    journal.append(record("a", 2)).await.unwrap();
    // The reserve is checked between commits, so wait for one more.
    journal.append(record("a", 3)).await.unwrap();
    assert!(disk.reserve_len().is_some_and(|len| len > 0));
}
