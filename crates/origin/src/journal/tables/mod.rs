//! Defines the journal's tables and applies operations to them.
//!
//! Each operation does its reads before its writes. If it finds a corrupt entry, it can therefore fail without
//! affecting the other operations in the commit.

mod prune;
mod unchecked;

use std::{collections::HashMap, sync::Arc};

use larder_core::{
    Version,
    behind::{Appended, Holder, JournalIds, Mark, Record, RecordId, RecordKey},
    version::HybridTime,
};
use redb::{ReadTransaction, ReadableTable, Table, TableDefinition, WriteTransaction};

pub(super) use self::unchecked::UncheckedGroups;
use super::{
    JournalError,
    ids::{self, IDS},
    index::IndexDelta,
    ops::{EncodedRecord, HorizonPolicy, JournalOp, OpOutcome, cost},
    record::{self, Corruption, DeadLetter, FieldReader, MarkValue, table_keys},
};

type Bytes = &'static [u8];

/// Records, keyed by group, slot, key and version.
pub(super) const RECORDS: TableDefinition<'static, Bytes, Bytes> = TableDefinition::new("records");
/// Flush marks, keyed by group, slot and key.
pub(super) const MARKS: TableDefinition<'static, Bytes, Bytes> = TableDefinition::new("marks");
/// An index of flush marks by write time, used to prune the oldest first.
const MARK_AGES: TableDefinition<'static, Bytes, ()> = TableDefinition::new("mark_ages");
/// Dead letters, keyed by ID.
pub(super) const DEAD_LETTERS: TableDefinition<'static, u64, Bytes> = TableDefinition::new("dead_letters");
/// Journal-wide metadata, keyed by the names below.
const META: TableDefinition<'static, &str, Bytes> = TableDefinition::new("meta");

/// The number of the last commit.
const COMMIT: &str = "commit";
/// The highest reserved timestamp.
const CLOCK: &str = "clock";
/// The highest version whose flush mark was pruned, across all groups.
const HORIZON: &str = "horizon";
/// Followed by a group's name, the key of its *horizon*: the highest version whose flush mark was pruned.
const GROUP_HORIZON_PREFIX: &str = "horizon of ";
/// The last commit that kept a horizon for each group. If it is not the latest commit, an older release has written to
/// the file since and updated only the shared [`HORIZON`].
const GROUP_HORIZONS_COMMIT: &str = "horizons as of";
/// The ID of the next dead letter.
const NEXT_DEAD_LETTER_ID: &str = "next_dead_letter";
/// The last view's members.
const MEMBERS: &str = "members";

/// The maximum number of persisted members. Equal to the cluster size limit.
pub(super) const MEMBERS_MAX: usize = 4096;

/// How many flush marks may be pruned for each one added. More than one, so that a backlog shrinks.
const PRUNED_PER_MARK: usize = 2;

/// Creates all tables up front, so that readers never find one missing.
pub(super) fn create(txn: &WriteTransaction) -> Result<(), redb::Error> {
    let mut tables = Tables::open(txn)?;
    tables.put_meta(COMMIT, 0_u64.to_be_bytes().to_vec())
}

/// Removes the per-group horizons to simulate a journal written by an older release.
#[cfg(test)]
pub(super) fn remove_group_horizons(txn: &WriteTransaction) -> Result<(), redb::Error> {
    let mut tables = Tables::open(txn)?;
    tables.meta.retain(|name, _| !name.starts_with(GROUP_HORIZON_PREFIX) && name != GROUP_HORIZONS_COMMIT)?;
    Ok(())
}

/// Returns the number of the last commit, or `None` if it is missing or corrupt.
pub(super) fn last_commit(txn: &ReadTransaction) -> Result<Option<u64>, redb::Error> {
    Ok(read_meta_entry(txn, COMMIT)?.ok().flatten().and_then(|bytes| FieldReader(&bytes).u64()))
}

/// The decoded contents of the metadata table.
pub(super) struct JournalMetadata {
    /// The highest reserved timestamp.
    pub(super) clock: HybridTime,
    pub(super) horizons: Horizons,
    /// The members of the last view, if any were persisted.
    pub(super) members: Option<Vec<Arc<str>>>,
    pub(super) ids: Option<JournalIds>,
    pub(super) unchecked: UncheckedGroups,
}

/// For each group, the version up to which the journal may have forgotten which writes were flushed.
#[derive(Clone, Default, Debug)]
pub(super) struct Horizons {
    /// The highest horizon of any group.
    pub(super) highest: Version,
    by_group: HashMap<Arc<str>, Version>,
    /// Whether an older release made the last commit. It stored one version for all groups, so any group with flush
    /// marks may have lost some up to that version. The next commit stores one version per group.
    pub(super) is_legacy: bool,
}

impl Horizons {
    pub(super) fn for_group(&self, group: &str) -> Version {
        self.by_group.get(group).copied().unwrap_or_default()
    }

    pub(super) fn raise(&mut self, group: Arc<str>, to: Version) {
        let horizon = self.by_group.entry(group).or_default();
        *horizon = to.max(*horizon);
        self.highest = to.max(self.highest);
    }
}

/// Reads the metadata table. The inner error names the corrupt entry.
pub(super) fn read_metadata(
    txn: &ReadTransaction,
) -> Result<Result<JournalMetadata, (&'static str, Corruption)>, redb::Error> {
    let mut read = Vec::new();
    for name in [CLOCK, MEMBERS, IDS, COMMIT, HORIZON, GROUP_HORIZONS_COMMIT] {
        match read_meta_entry(txn, name)? {
            Ok(bytes) => read.push(bytes),
            Err(damage) => return Ok(Err((name, damage))),
        }
    }
    let [clock, members, ids, commit, highest, as_of] = &read[..] else {
        return Ok(Err((COMMIT, Corruption::Content)));
    };
    let highest = highest.as_ref().and_then(|bytes| FieldReader(bytes).version()).unwrap_or_default();
    let mut horizons = Horizons { highest, is_legacy: as_of != commit, ..Horizons::default() };
    for entry in txn.open_table(META)?.range(GROUP_HORIZON_PREFIX..)? {
        let (name, stored) = entry?;
        let Some(group) = name.value().strip_prefix(GROUP_HORIZON_PREFIX) else { break };
        let horizon = record::verify_checksum(name.value().as_bytes(), stored.value());
        match horizon.and_then(|bytes| FieldReader(bytes).version().ok_or(Corruption::Content)) {
            Ok(horizon) => horizons.raise(group.into(), horizon),
            Err(damage) => return Ok(Err((HORIZON, damage))),
        }
    }
    let unchecked = match unchecked::read(txn)? {
        Ok(unchecked) => unchecked,
        Err(damage) => return Ok(Err(("the timestamp of unchecked records", damage))),
    };
    Ok(Ok(JournalMetadata {
        unchecked,
        clock: clock.as_ref().and_then(|bytes| FieldReader(bytes).u64()).map(HybridTime::from_bits).unwrap_or_default(),
        horizons,
        ids: ids.as_deref().and_then(ids::decode),
        members: members.as_ref().map(|bytes| {
            let mut fields = FieldReader(bytes);
            std::iter::from_fn(|| fields.text().map(Arc::from)).collect()
        }),
    }))
}

fn read_meta_entry(
    txn: &ReadTransaction,
    name: &'static str,
) -> Result<Result<Option<Vec<u8>>, Corruption>, redb::Error> {
    let table = txn.open_table(META)?;
    let stored = table.get(name)?;
    let Some(stored) = stored else { return Ok(Ok(None)) };
    Ok(record::verify_checksum(name.as_bytes(), stored.value()).map(|bytes| Some(bytes.to_vec())))
}

/// Why an operation could not be applied.
pub(super) enum ApplyError {
    /// Only this operation failed.
    Operation(JournalError),
    /// The whole commit failed.
    Commit(redb::Error),
}

impl<E: Into<redb::Error>> From<E> for ApplyError {
    fn from(error: E) -> Self {
        Self::Commit(error.into())
    }
}

/// The tables, open for one commit.
pub(super) struct Tables<'a> {
    records: Table<'a, Bytes, Bytes>,
    marks: Table<'a, Bytes, Bytes>,
    mark_ages: Table<'a, Bytes, ()>,
    dead: Table<'a, u64, Bytes>,
    meta: Table<'a, &'static str, Bytes>,
}

/// The settings for applying an operation, and the index changes it produces.
pub(super) struct ApplyContext<'a> {
    pub(super) file: &'a Arc<str>,
    pub(super) now_ms: u64,
    /// Flush marks written before this time have expired.
    pub(super) mark_cutoff_ms: u64,
    pub(super) marks_max: u64,
    pub(super) deltas: &'a mut Vec<IndexDelta>,
}

impl ApplyContext<'_> {
    fn damaged(&self, what: &impl std::fmt::Display, damage: Corruption) -> ApplyError {
        ApplyError::Operation(JournalError::Damaged {
            file: Arc::clone(self.file),
            what: format!("{what}: {damage}").into(),
        })
    }
}

impl<'a> Tables<'a> {
    pub(super) fn open(txn: &'a WriteTransaction) -> Result<Self, redb::Error> {
        Ok(Self {
            records: txn.open_table(RECORDS)?,
            marks: txn.open_table(MARKS)?,
            mark_ages: txn.open_table(MARK_AGES)?,
            dead: txn.open_table(DEAD_LETTERS)?,
            meta: txn.open_table(META)?,
        })
    }

    /// Writes the commit number. `horizons` is passed, and written too, only to upgrade a file from an older release.
    pub(super) fn begin(&mut self, number: u64, horizons: Option<&Horizons>) -> Result<(), redb::Error> {
        for (group, horizon) in horizons.iter().flat_map(|horizons| &horizons.by_group) {
            self.put_horizon(&group_horizon_key(group), *horizon)?;
        }
        self.put_meta(GROUP_HORIZONS_COMMIT, number.to_be_bytes().to_vec())?;
        self.put_meta(COMMIT, number.to_be_bytes().to_vec())
    }

    pub(super) fn apply(&mut self, op: &JournalOp, context: &mut ApplyContext<'_>) -> Result<OpOutcome, ApplyError> {
        match op {
            JournalOp::Append(records, policy) => self.append(records, *policy, context),
            JournalOp::MarkFlushed(marks) => self.mark_flushed(marks, context),
            JournalOp::DeadLetter(letters) => self.move_to_dead_letters(letters, context),
            JournalOp::SetHolder(ids, holder) => self.set_holder(ids, holder, context),
            JournalOp::Drop(ids) => self.drop_records(ids, context),
            JournalOp::DropDeadLetter(id) => self.drop_dead_letter(*id, context),
            JournalOp::ReserveClock(reading) => self.reserve_clock(*reading, context),
            JournalOp::SaveMembers(members) => self.save_members(members),
            JournalOp::SaveIds(bytes) => Ok(self.put_meta(IDS, bytes.clone()).map(|()| OpOutcome::default())?),
            JournalOp::MarkChecked(group) => self.mark_checked(group),
            JournalOp::PruneMarks(count) => {
                self.prune_marks(*count, context)?;
                Ok(OpOutcome::default())
            }
            JournalOp::RaiseHorizon(group, to) => {
                self.raise_horizon(group, *to, context)?;
                Ok(OpOutcome::default())
            }
        }
    }

    fn append(
        &mut self,
        records: &[EncodedRecord],
        policy: HorizonPolicy,
        context: &mut ApplyContext<'_>,
    ) -> Result<OpOutcome, ApplyError> {
        let mut appended = Vec::with_capacity(records.len());
        for record in records {
            let table_key = table_keys::strip_version(&record.table_key);
            let flushed = self.get_mark(table_key, &record.id.place, context)?.map(|mark_value| mark_value.version);
            appended.push(match flushed {
                Some(flushed) if flushed >= record.id.version => Appended::Settled,
                // A record this old may have been flushed and forgotten, unless it is still stored here.
                None if policy == HorizonPolicy::Enforce
                    && record.id.version <= self.horizon(&record.id.place.group, context)?
                    && self.records.get(&record.table_key[..])?.is_none() =>
                {
                    Appended::Buried
                }
                _ => Appended::Stored,
            });
        }
        let mut outcome = OpOutcome { appended, ..OpOutcome::default() };
        for (record, appended) in records.iter().zip(&outcome.appended) {
            match appended {
                Appended::Stored => self.store(record, context)?,
                Appended::Settled => {}
                Appended::Buried => {
                    let reason = "it is older than the marks still retained, so it may already have been flushed; check the origin, \
                     then retry or drop it";
                    let record = record::decode(&record.table_key, &record.bytes);
                    let record = record.map_err(|damage| context.damaged(&"an incoming record", damage))?;
                    outcome.dead_letter_ids.push(self.add_dead_letter(record, reason.into(), context)?);
                }
            }
        }
        Ok(outcome)
    }

    fn store(&mut self, encoded: &EncodedRecord, context: &mut ApplyContext<'_>) -> Result<(), ApplyError> {
        let replaced = self.records.insert(&encoded.table_key[..], &encoded.bytes[..])?;
        if let Some(old) = replaced.map(|old| old.value().to_vec()) {
            let old = record::decode(&encoded.table_key, &old).map(|record| (record, cost(&encoded.table_key, &old)));
            // If the old record is corrupt, just overwrite it.
            if let Ok((record, cost)) = old {
                context.deltas.push(IndexDelta::removed(&record, cost));
            }
        }
        context.deltas.push(IndexDelta::Added {
            id: encoded.id.clone(),
            is_owned: encoded.holder == Holder::Owner,
            written_ms: encoded.written_ms,
            cost: encoded.cost(),
        });
        Ok(())
    }

    /// Marks each key as flushed up to a version and removes its records up to it. Keys in `marks` must be unique.
    fn mark_flushed(&mut self, marks: &[Mark], context: &mut ApplyContext<'_>) -> Result<OpOutcome, ApplyError> {
        let mut removed = Vec::with_capacity(marks.len());
        let mut old = Vec::with_capacity(marks.len());
        for mark in marks {
            let table_key = table_keys::key(&mark.place);
            self.for_each_record_up_to(
                &mark.place,
                mark.version,
                context,
                record::decode_header,
                |id, place, cost, header| {
                    removed.push((IndexDelta::removed_from_header(id, &header, cost), place));
                },
            )?;
            old.push((self.get_mark(&table_key, &mark.place, context)?, table_key));
        }
        let affected = removed.len();
        for (delta, place) in removed {
            self.remove(delta, &place, context)?;
        }
        for (mark, (old, table_key)) in marks.iter().zip(old) {
            self.put_mark(mark, &table_key, old, context)?;
        }
        self.prune_marks(marks.len().saturating_mul(PRUNED_PER_MARK), context)?;
        Ok(OpOutcome { affected, ..OpOutcome::default() })
    }

    /// Visits a key's records up to and including `version`, passing each one's ID, table key, cost and decoded form.
    fn for_each_record_up_to<T>(
        &self,
        place: &RecordKey,
        version: Version,
        context: &ApplyContext<'_>,
        read: impl Fn(&[u8], &[u8]) -> Result<T, Corruption>,
        mut found: impl FnMut(RecordId, Vec<u8>, u64, T),
    ) -> Result<(), ApplyError> {
        let (first, last) = (table_keys::key(place), table_keys::record(&place.clone().at(version)));
        for entry in self.records.range(&first[..]..=&last[..])? {
            let (table_key, bytes) = entry?;
            let (table_key, bytes) = (table_key.value(), bytes.value());
            let entry_version = FieldReader(&table_key[first.len()..])
                .version()
                .ok_or(Corruption::TableKey)
                .and_then(|entry_version| Ok((entry_version, read(table_key, bytes)?)));
            let (entry_version, read) =
                entry_version.map_err(|damage| context.damaged(&format_args!("a record of {place}"), damage))?;
            found(place.clone().at(entry_version), table_key.to_vec(), cost(table_key, bytes), read);
        }
        Ok(())
    }

    fn remove(&mut self, delta: IndexDelta, place: &[u8], context: &mut ApplyContext<'_>) -> Result<(), ApplyError> {
        // One commit may remove the same record twice.
        if self.records.remove(place)?.is_some() {
            context.deltas.push(delta);
        }
        Ok(())
    }

    /// Reads the flush mark stored under the given table key.
    fn get_mark(
        &self,
        table_key: &[u8],
        place: &RecordKey,
        context: &ApplyContext<'_>,
    ) -> Result<Option<MarkValue>, ApplyError> {
        let Some(stored) = self.marks.get(table_key)? else { return Ok(None) };
        let mark_value = record::decode_mark_value(table_key, stored.value());
        Ok(Some(mark_value.map_err(|damage| context.damaged(&format_args!("the mark of {place}"), damage))?))
    }

    /// Stores a flush mark, unless the existing mark `old` is at least as new.
    fn put_mark(
        &mut self,
        mark: &Mark,
        table_key: &[u8],
        old: Option<MarkValue>,
        context: &ApplyContext<'_>,
    ) -> Result<(), ApplyError> {
        if let Some(old) = old {
            if old.version >= mark.version {
                return Ok(());
            }
            self.mark_ages.remove(&mark_age_key(old.written_ms, table_key)[..])?;
        }
        let written_ms = if mark.written_ms == 0 { context.now_ms } else { mark.written_ms };
        self.marks.insert(table_key, &record::encode_mark(table_key, mark.version, written_ms)[..])?;
        self.mark_ages.insert(&mark_age_key(written_ms, table_key)[..], ())?;
        Ok(())
    }

    fn move_to_dead_letters(
        &mut self,
        letters: &[(RecordId, Arc<str>)],
        context: &mut ApplyContext<'_>,
    ) -> Result<OpOutcome, ApplyError> {
        let mut found = Vec::with_capacity(letters.len());
        for (id, reason) in letters {
            let mut records = Vec::new();
            self.for_each_record_up_to(&id.place, id.version, context, record::decode, |_, place, cost, record| {
                records.push((record, place, cost));
            })?;
            let table_key = table_keys::key(&id.place);
            self.get_mark(&table_key, &id.place, context)?;
            found.push((id, reason, records, table_key));
        }
        let mut outcome = OpOutcome::default();
        for (id, reason, records, table_key) in found {
            for (record, place, cost) in records {
                self.remove(IndexDelta::removed(&record, cost), &place, context)?;
                let reason = if record.id == *id {
                    Arc::clone(reason)
                } else {
                    format!("it was coalesced with version {}, which was abandoned: {reason}", id.version).into()
                };
                outcome.dead_letter_ids.push(self.add_dead_letter(record, reason, context)?);
            }
            // Set a flush mark so that replicas are removed too. Reread the old mark, because a key may appear twice.
            let old = self.get_mark(&table_key, &id.place, context)?;
            self.put_mark(&Mark::new(id.place.clone(), id.version), &table_key, old, context)?;
        }
        outcome.affected = outcome.dead_letter_ids.len();
        Ok(outcome)
    }

    fn add_dead_letter(
        &mut self,
        record: Record,
        reason: Arc<str>,
        context: &mut ApplyContext<'_>,
    ) -> Result<u64, ApplyError> {
        let id = self.get_meta(NEXT_DEAD_LETTER_ID, context)?.and_then(|bytes| FieldReader(&bytes).u64()).unwrap_or(1);
        let letter = DeadLetter { id, record, reason, buried_ms: context.now_ms };
        let bytes = record::encode_dead_letter(&letter);
        self.dead.insert(id, &bytes[..])?;
        self.put_meta(NEXT_DEAD_LETTER_ID, (id + 1).to_be_bytes().to_vec())?;
        context
            .deltas
            .push(IndexDelta::DeadLetterAdded { group: letter.record.id.place.group, cost: cost(&[], &bytes) });
        Ok(id)
    }

    fn set_holder(
        &mut self,
        ids: &[RecordId],
        holder: &Holder,
        context: &mut ApplyContext<'_>,
    ) -> Result<OpOutcome, ApplyError> {
        let mut found = Vec::with_capacity(ids.len());
        for id in ids {
            found.extend(self.get_record(id, context)?);
        }
        let affected = found.len();
        for (record, place, cost) in found {
            self.remove(IndexDelta::removed(&record, cost), &place, context)?;
            self.store(&EncodedRecord::new(&record.held_as(holder.clone())), context)?;
        }
        Ok(OpOutcome { affected, ..OpOutcome::default() })
    }

    fn drop_records(
        &mut self,
        ids: &[(RecordId, Option<Holder>)],
        context: &mut ApplyContext<'_>,
    ) -> Result<OpOutcome, ApplyError> {
        let mut found = Vec::with_capacity(ids.len());
        for (id, holder) in ids {
            let record = self.get_record(id, context)?;
            found.extend(record.filter(|(record, ..)| holder.as_ref().is_none_or(|holder| record.holder == *holder)));
        }
        let affected = found.len();
        for (record, place, cost) in found {
            self.remove(IndexDelta::removed(&record, cost), &place, context)?;
        }
        Ok(OpOutcome { affected, ..OpOutcome::default() })
    }

    fn get_record(
        &self,
        id: &RecordId,
        context: &ApplyContext<'_>,
    ) -> Result<Option<(Record, Vec<u8>, u64)>, ApplyError> {
        let table_key = table_keys::record(id);
        let Some(stored) = self.records.get(&table_key[..])? else { return Ok(None) };
        let record = record::decode(&table_key, stored.value()).map_err(|damage| context.damaged(id, damage))?;
        let cost = cost(&table_key, stored.value());
        Ok(Some((record, table_key, cost)))
    }

    fn get_dead_letter(&self, id: u64, context: &ApplyContext<'_>) -> Result<(DeadLetter, u64), ApplyError> {
        let not_found = || ApplyError::Operation(JournalError::invalid(format!("there is no dead letter {id}")));
        let stored = self.dead.get(id)?.ok_or_else(not_found)?;
        let letter = record::decode_dead_letter(id, stored.value());
        let letter = letter.map_err(|damage| context.damaged(&format_args!("dead letter {id}"), damage))?;
        Ok((letter, cost(&[], stored.value())))
    }

    fn drop_dead_letter(&mut self, id: u64, context: &mut ApplyContext<'_>) -> Result<OpOutcome, ApplyError> {
        let (letter, cost) = self.get_dead_letter(id, context)?;
        self.dead.remove(id)?;
        context.deltas.push(IndexDelta::DeadLetterRemoved { group: letter.record.id.place.group, cost });
        Ok(OpOutcome { affected: 1, ..OpOutcome::default() })
    }

    fn reserve_clock(&mut self, reading: HybridTime, context: &ApplyContext<'_>) -> Result<OpOutcome, ApplyError> {
        let before = self.get_meta(CLOCK, context)?.and_then(|bytes| FieldReader(&bytes).u64()).unwrap_or_default();
        let bits = reading.to_bits().max(before);
        if bits > before {
            self.put_meta(CLOCK, bits.to_be_bytes().to_vec())?;
        }
        Ok(OpOutcome { reserved: Some(HybridTime::from_bits(bits)), ..OpOutcome::default() })
    }

    fn save_members(&mut self, members: &[Arc<str>]) -> Result<OpOutcome, ApplyError> {
        let mut bytes = Vec::new();
        for member in members {
            record::push_text(member, &mut bytes);
        }
        self.put_meta(MEMBERS, bytes)?;
        Ok(OpOutcome::default())
    }

    /// Returns the highest version of the group whose flush mark may have been pruned.
    fn horizon(&self, group: &str, context: &ApplyContext<'_>) -> Result<Version, ApplyError> {
        self.get_meta_version(&group_horizon_key(group), context)
    }

    fn put_horizon(&mut self, name: &str, horizon: Version) -> Result<(), redb::Error> {
        let mut bytes = Vec::with_capacity(12);
        table_keys::push_version(horizon, &mut bytes);
        self.put_meta(name, bytes)
    }

    fn get_meta_version(&self, name: &str, context: &ApplyContext<'_>) -> Result<Version, ApplyError> {
        Ok(self.get_meta(name, context)?.and_then(|bytes| FieldReader(&bytes).version()).unwrap_or_default())
    }

    fn get_meta(&self, name: &str, context: &ApplyContext<'_>) -> Result<Option<Vec<u8>>, ApplyError> {
        let Some(stored) = self.meta.get(name)? else { return Ok(None) };
        let bytes = record::verify_checksum(name.as_bytes(), stored.value());
        Ok(Some(bytes.map_err(|damage| context.damaged(&name, damage))?.to_vec()))
    }

    fn put_meta(&mut self, name: &str, bytes: Vec<u8>) -> Result<(), redb::Error> {
        self.meta.insert(name, &record::append_checksum(name.as_bytes(), bytes)[..])?;
        Ok(())
    }
}

/// Returns the metadata key of a group's horizon.
fn group_horizon_key(group: &str) -> String {
    [GROUP_HORIZON_PREFIX, group].concat()
}

/// Returns a flush mark's key in [`MARK_AGES`].
fn mark_age_key(written_ms: u64, table_key: &[u8]) -> Vec<u8> {
    [&written_ms.to_be_bytes(), table_key].concat()
}
