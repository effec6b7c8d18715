//! Stores when each group's records were last known to be pending (B5).
//!
//! If the last run recovered the group, that is the last time at which the journal shows the node running. But that
//! time also advances during a run that never checks the group's records, because it stops at once or never opens the
//! group. So the first commit of every run saves the previous time for each group that has records to flush. The entry
//! stays until a run has checked the group. Releases that predate these entries ignore them.

use std::{collections::BTreeMap, sync::Arc};

use larder_core::version::HybridTime;
use redb::{ReadTransaction, ReadableTable};

use super::{ApplyError, META, Tables};
use crate::journal::{
    ops::OpOutcome,
    record::{self, Corruption, FieldReader},
};

/// Followed by a group's name, the metadata key of its timestamp.
const PREFIX: &str = "unchecked records of ";

/// For each group whose records are unchecked, the timestamp at which they were last known to be pending.
pub(in crate::journal) type UncheckedGroups = BTreeMap<Arc<str>, HybridTime>;

/// Reads the stored entries.
pub(super) fn read(txn: &ReadTransaction) -> Result<Result<UncheckedGroups, Corruption>, redb::Error> {
    let mut groups = UncheckedGroups::new();
    for entry in txn.open_table(META)?.range(PREFIX..)? {
        let (name, stored) = entry?;
        let Some(group) = name.value().strip_prefix(PREFIX) else { break };
        let bytes = record::verify_checksum(name.value().as_bytes(), stored.value());
        match bytes.and_then(|bytes| FieldReader(bytes).u64().ok_or(Corruption::Content)) {
            Ok(bits) => groups.insert(group.into(), HybridTime::from_bits(bits)),
            Err(damage) => return Ok(Err(damage)),
        };
    }
    Ok(Ok(groups))
}

impl Tables<'_> {
    /// Replaces all entries, which drops those of groups that have no records left.
    pub(in crate::journal) fn save_unchecked_groups(&mut self, groups: &UncheckedGroups) -> Result<(), redb::Error> {
        self.meta.retain_in(PREFIX.., |name, _| !name.starts_with(PREFIX))?;
        for (group, since) in groups {
            self.put_meta(&[PREFIX, group].concat(), since.to_bits().to_be_bytes().to_vec())?;
        }
        Ok(())
    }

    pub(super) fn mark_checked(&mut self, group: &str) -> Result<OpOutcome, ApplyError> {
        self.meta.remove(&*[PREFIX, group].concat())?;
        Ok(OpOutcome::default())
    }
}
