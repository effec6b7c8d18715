//! Removes old flush marks, and raises their groups' horizons in the same commit (B5).

use std::{collections::BTreeMap, sync::Arc};

use larder_core::Version;
use redb::{ReadableTable, ReadableTableMetadata};

use super::{ApplyContext, ApplyError, HORIZON, Tables, group_horizon_key};
use crate::journal::{
    index::IndexDelta,
    record::{self, Corruption, table_keys},
};

impl Tables<'_> {
    /// Removes up to `count` expired or excess flush marks, oldest first.
    ///
    /// A corrupt entry ends the pruning with an error. The commit still removes the marks before it, so the horizons
    /// must cover them. Otherwise a late replica of one of their writes would be flushed again.
    pub(super) fn prune_marks(&mut self, count: usize, context: &mut ApplyContext<'_>) -> Result<(), ApplyError> {
        let mut pruned = BTreeMap::new();
        let removed = self.remove_oldest_marks(count, &mut pruned, context);
        if !matches!(removed, Err(ApplyError::Commit(_))) {
            for (group, version) in pruned {
                self.raise_horizon(&group, version, context)?;
            }
        }
        removed
    }

    /// Removes the marks, and collects each group's highest removed version in `pruned`.
    fn remove_oldest_marks(
        &mut self,
        count: usize,
        pruned: &mut BTreeMap<Arc<str>, Version>,
        context: &ApplyContext<'_>,
    ) -> Result<(), ApplyError> {
        for _ in 0..count {
            let is_over_limit = self.marks.len()? > context.marks_max;
            let Some(age) = self.mark_ages.first()?.map(|(age, _)| age.value().to_vec()) else { break };
            let Some((written, table_key)) = age.split_first_chunk() else { break };
            if !is_over_limit && u64::from_be_bytes(*written) >= context.mark_cutoff_ms {
                break;
            }
            if let Some(mark) = self.marks.get(table_key)? {
                let decoded = table_keys::read_group(table_key).ok_or(Corruption::TableKey);
                let decoded =
                    decoded.and_then(|group| Ok((group, record::decode_mark_value(table_key, mark.value())?.version)));
                let (group, version) = decoded.map_err(|damage| context.damaged(&"a mark", damage))?;
                if let Some(last) = pruned.get_mut(group) {
                    *last = version.max(*last);
                } else {
                    // A corrupt horizon cannot be raised, so fail while the group still has its marks.
                    self.get_meta_version(HORIZON, context)?;
                    pruned.insert(group.into(), version.max(self.horizon(group, context)?));
                }
            }
            self.marks.remove(table_key)?;
            self.mark_ages.remove(&age[..])?;
        }
        Ok(())
    }

    /// Records that this node or a peer has forgotten which of the group's writes up to version `to` were flushed.
    pub(super) fn raise_horizon(
        &mut self,
        group: &Arc<str>,
        to: Version,
        context: &mut ApplyContext<'_>,
    ) -> Result<(), ApplyError> {
        if to <= self.horizon(group, context)? {
            return Ok(());
        }
        if to > self.get_meta_version(HORIZON, context)? {
            self.put_horizon(HORIZON, to)?;
        }
        self.put_horizon(&group_horizon_key(group), to)?;
        context.deltas.push(IndexDelta::Horizon(Arc::clone(group), to));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use larder_core::{Change, Key, testing::clock::TokioClock, version::HybridTime};

    use super::*;
    use crate::{
        journal::{Appended, Journal, JournalConfig, JournalError, Mark, Record, RecordKey},
        storage::fake::FakeDisk,
    };

    #[tokio::test]
    async fn pruning_that_meets_a_corrupt_entry_forgets_no_flush() {
        let place = |number: u64| RecordKey::new("users", Key::new(format!("k{number}")).unwrap());
        let version = |number| Version::new(HybridTime::from_bits(number), 1);
        for (is_mark_corrupt, expected) in [(true, Appended::Buried), (false, Appended::Settled)] {
            let journal = Journal::open(FakeDisk::new(1), JournalConfig::default(), TokioClock::new()).await.unwrap();
            // Write two expired marks directly, because settling would prune them.
            let txn = journal.shared.database.read().clone().unwrap().redb().begin_write().unwrap();
            let mut tables = Tables::open(&txn).unwrap();
            let (file, deltas) = (&"file".into(), &mut Vec::new());
            let context = ApplyContext { file, now_ms: 1, mark_cutoff_ms: 0, marks_max: 2, deltas };
            for number in [1, 2] {
                let mark = Mark::new(place(number), version(number));
                assert!(tables.put_mark(&mark, &table_keys::key(&mark.place), None, &context).is_ok());
            }
            if is_mark_corrupt {
                tables.marks.insert(&table_keys::key(&place(2))[..], &b"garbage"[..]).unwrap();
            } else {
                tables.meta.insert(HORIZON, &b"garbage"[..]).unwrap();
            }
            drop(tables);
            txn.commit().unwrap();

            let error = journal.forget_old_marks().await.unwrap_err();
            assert!(matches!(error, JournalError::Damaged { .. }), "{error}");
            let late_replica = Record::new(place(1).at(version(1)), Change::Delete);
            assert_eq!(journal.append(late_replica).await.unwrap(), expected, "corrupt mark: {is_mark_corrupt}");
        }
    }
}
