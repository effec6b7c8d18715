//! Opens a journal and scans all of it, so that the loss of an acknowledged write can't go unnoticed.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use larder_core::{
    Version,
    behind::{Holder, JournalIds},
    version::HybridTime,
};
use redb::{ReadableTable, ReadableTableMetadata};

use super::{
    JournalError, RESERVATION_LEAD_MAX,
    database::JournalDatabase,
    index::{IndexDelta, JournalIndex},
    ops,
    queries::{EntryLabel, JournalSnapshot},
    record,
    tables::{self, UncheckedGroups},
};
use crate::storage::Storage;

/// An open, verified journal.
pub(super) struct OpenedJournal {
    pub(super) database: JournalDatabase,
    /// The number of the last commit.
    pub(super) last_commit: u64,
    pub(super) contents: ScanResult,
}

pub(super) fn open(storage: &dyn Storage, name: &Arc<str>) -> Result<OpenedJournal, JournalError> {
    let file = storage.open(&mut JournalDatabase::create).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => JournalError::Locked { file: Arc::clone(name) },
        std::io::ErrorKind::StorageFull => JournalError::NoRoom { file: Arc::clone(name) },
        _ => JournalError::Open { file: Arc::clone(name), cause: error.to_string().into() },
    })?;
    let (database, last_commit) = JournalDatabase::open(file, name)?;
    let contents = rebuild_index(&database, name)?;
    Ok(OpenedJournal { database, last_commit, contents })
}

/// The state rebuilt by scanning a journal.
pub(super) struct ScanResult {
    pub(super) index: JournalIndex,
    /// The highest timestamp in the journal.
    pub(super) clock_floor: HybridTime,
    pub(super) members: Option<Vec<Arc<str>>>,
    pub(super) ids: Option<JournalIds>,
    /// Every group with records to flush, as a run that starts now must see it.
    pub(super) unchecked: UncheckedGroups,
}

/// Reads every entry and rebuilds the index. Fails on any corruption.
pub(super) fn rebuild_index(database: &JournalDatabase, name: &Arc<str>) -> Result<ScanResult, JournalError> {
    let snapshot = JournalSnapshot::new(database, Arc::clone(name))?;
    let metadata = tables::read_metadata(&snapshot.txn).map_err(|error| snapshot.read_error(error))?;
    let metadata = metadata.map_err(|(what, damage)| JournalError::Damaged {
        file: Arc::clone(name),
        what: format!("{what}: {damage}").into(),
    })?;
    let mut newest = metadata.horizons.highest.reading();
    let mut index = JournalIndex::default();
    index.horizons = metadata.horizons;
    // A horizon is the version up to which the journal has forgotten what was flushed. Older releases stored one for
    // all groups, so find an upper bound for each group. One bound is its oldest record, which was never flushed.
    // Another is its oldest flush mark, because marks are discarded oldest first.
    let mut bounds: HashMap<Arc<str>, Version> = HashMap::new();
    let mut bound = |group: &Arc<str>, to: Version| {
        let bound = bounds.entry(Arc::clone(group)).or_insert(to);
        *bound = to.min(*bound);
    };
    let records = snapshot.table(tables::RECORDS)?;
    let mut found = 0;
    let mut owned_groups = HashSet::new();
    for entry in snapshot.range(&records, &[], None)? {
        let (table_key, bytes) = entry.map_err(|error| snapshot.read_error(error))?;
        let (table_key, bytes) = (table_key.value(), bytes.value());
        let record =
            snapshot.check_decoded(&EntryLabel { kind: "a record", table_key }, record::decode(table_key, bytes))?;
        newest = newest.max(record.id.version.reading());
        bound(&record.id.place.group, Version::new(record.id.version.reading(), 0));
        if record.holder == Holder::Owner {
            owned_groups.insert(Arc::clone(&record.id.place.group));
        }
        index.apply(IndexDelta::added(&record, ops::cost(table_key, bytes)));
        found += 1;
    }
    check_entry_count(&snapshot, name, "records", found, records.len())?;
    let marks = snapshot.table(tables::MARKS)?;
    found = 0;
    for entry in snapshot.range(&marks, &[], None)? {
        let (table_key, bytes) = entry.map_err(|error| snapshot.read_error(error))?;
        let mark = EntryLabel { kind: "a mark", table_key: table_key.value() };
        let mark = snapshot.check_decoded(&mark, record::decode_mark(table_key.value(), bytes.value()))?;
        newest = newest.max(mark.version.reading());
        bound(&mark.place.group, mark.version);
        found += 1;
    }
    check_entry_count(&snapshot, name, "marks", found, marks.len())?;
    if index.horizons.is_legacy {
        let last = index.horizons.highest;
        bounds.into_iter().for_each(|(group, bound)| index.horizons.raise(group, last.min(bound)));
    }
    let dead = snapshot.table(tables::DEAD_LETTERS)?;
    found = 0;
    for entry in dead.iter().map_err(|error| snapshot.read_error(error))? {
        let (id, bytes) = entry.map_err(|error| snapshot.read_error(error))?;
        let (id, bytes) = (id.value(), bytes.value());
        let letter =
            snapshot.check_decoded(&format_args!("dead letter {id}"), record::decode_dead_letter(id, bytes))?;
        newest = newest.max(letter.record.id.version.reading());
        let group = letter.record.id.place.group;
        index.apply(IndexDelta::DeadLetterAdded { group, cost: ops::cost(&[], bytes) });
        found += 1;
    }
    check_entry_count(&snapshot, name, "dead letters", found, dead.len())?;
    // The reservation reaches past the end of the run, when a peer may already have taken over and flushed the records.
    let reserved_at_ms = metadata.clock.wall_ms().saturating_sub(RESERVATION_LEAD_MAX.as_millis() as u64);
    let running_at = newest.max(HybridTime::from_bits(reserved_at_ms << 16));
    let with_timestamp = |group: Arc<str>| {
        let since = metadata.unchecked.get(&group).copied().unwrap_or(running_at);
        (group, since)
    };
    let unchecked = owned_groups.into_iter().map(with_timestamp).collect();
    Ok(ScanResult {
        index,
        clock_floor: newest.max(metadata.clock),
        members: metadata.members,
        ids: metadata.ids,
        unchecked,
    })
}

/// Checks that the scan found as many entries as the table's stored count.
fn check_entry_count(
    snapshot: &JournalSnapshot,
    name: &Arc<str>,
    what: &str,
    found: u64,
    expected: Result<u64, redb::StorageError>,
) -> Result<(), JournalError> {
    let expected = expected.map_err(|error| snapshot.read_error(error))?;
    if found == expected {
        return Ok(());
    }
    let what = format!("it has {found} {what}, but {expected} were written");
    Err(JournalError::Damaged { file: Arc::clone(name), what: what.into() })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use larder_core::{
        Change, Key, Value, Version,
        store::{Tag, TagList},
        testing::clock::TokioClock,
    };

    use super::*;
    use crate::{
        journal::{Journal, JournalConfig, Mark, Record, RecordKey},
        storage::fake::FakeDisk,
    };

    fn version(number: u64) -> Version {
        Version::new(HybridTime::from_bits(number), 1)
    }

    fn mark(group: &str, number: u64) -> Mark {
        let place = RecordKey::new(group, Key::new(format!("k{number}")).unwrap());
        Mark { written_ms: number, ..Mark::new(place, version(number)) }
    }

    async fn open_journal(disk: &FakeDisk) -> Journal {
        let config = JournalConfig { marks_max: 2, mark_age_max: Duration::MAX, ..JournalConfig::default() };
        Journal::open(disk.clone(), config, TokioClock::new()).await.unwrap()
    }

    #[tokio::test]
    async fn file_gets_format_2_with_its_first_record_of_many_tags() {
        let disk = FakeDisk::new(1);
        let format = || disk.image().unwrap()[11];
        let put = |number, count| {
            let tags = TagList::from_tags((0..count).filter_map(Tag::new)).unwrap();
            let id = mark("users", number).place.at(version(number));
            Record::new(id, Change::Put(Value::from("v").with_tag_list(tags)))
        };
        let journal = open_journal(&disk).await;
        journal.append(put(1, 15)).await.unwrap();
        assert_eq!(format(), 1);
        journal.append(put(2, 16)).await.unwrap();
        assert_eq!(format(), 2);
        journal.close().await;
        assert_eq!(format(), 2);
    }

    /// The legacy horizon applies to groups that still have marks. Other groups are not known to have lost any.
    #[tokio::test]
    async fn legacy_journal_with_a_shared_horizon_is_readable() {
        let disk = FakeDisk::new(1);
        let journal = open_journal(&disk).await;
        journal.settle(vec![mark("idle", 1)]).await.unwrap();
        let pending = RecordKey::new("waits", Key::new("k").unwrap()).at(version(3));
        journal.append(Record::new(pending, Change::Delete)).await.unwrap();
        for number in 2..=9 {
            journal.settle(vec![mark("users", number)]).await.unwrap();
        }
        assert_eq!(journal.horizon_of("idle"), version(1));
        journal.close().await;

        let name: Arc<str> = "old".into();
        let opened = open(&disk, &name).unwrap();
        let txn = opened.database.redb().begin_write().unwrap();
        tables::remove_group_horizons(&txn).unwrap();
        txn.commit().unwrap();
        drop(opened);
        for _ in 0..2 {
            let journal = open_journal(&disk).await;
            assert_eq!(journal.horizon_of("users"), version(7));
            assert!(journal.horizon_of("waits") < version(3), "it was never flushed");
            assert_eq!((journal.horizon_of("idle"), journal.horizon()), (Version::ZERO, version(7)));
            journal.remember_members(Vec::new()).await.unwrap();
            journal.close().await;
        }
    }
}
