//! [`FeedCounters`]: what the metrics and the console show of a group's feed.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use crate::{ports::change_feed::Changed, stats::Counter};

/// How many tables are counted by name. A query with partitions can have thousands, and each would be a time series.
const TABLES_MAX: usize = 32;

/// What a node has heard as a listener.
#[derive(Default, Debug)]
pub struct FeedCounters {
    /// Changed rows, or notifications.
    pub changes: Counter,
    /// Invalidations of one key.
    pub keys: Counter,
    /// Invalidations of a tag, such as that of all keys with one part.
    pub parts: Counter,
    /// Invalidations of the whole group.
    pub groups: Counter,
    by_table: Mutex<BTreeMap<Arc<str>, u64>>,
    emptyings: Mutex<Option<(u64, Arc<str>)>>,
}

impl FeedCounters {
    pub(super) fn count(&self, changes: u64, scopes: &[Changed], table: Option<Arc<str>>) {
        self.changes.add(changes);
        for scope in scopes {
            let counter = match scope {
                Changed::Key(_) => &self.keys,
                Changed::Tag(_) => &self.parts,
                Changed::Everything => &self.groups,
            };
            counter.add(1);
        }
        let Some(table) = table else { return };
        let mut by_table = self.by_table.lock();
        // A table that has done it once must not keep out one that does it all the time.
        if by_table.len() == TABLES_MAX && !by_table.contains_key(&table) {
            let rarest = by_table.iter().min_by_key(|(_, count)| **count).map(|(name, _)| name.clone());
            by_table.retain(|name, _| Some(name) != rarest.as_ref());
        }
        *by_table.entry(table).or_default() += 1;
    }

    pub(super) fn note_emptying(&self, table: &Arc<str>) {
        let mut emptyings = self.emptyings.lock();
        *emptyings = Some((emptyings.take().map_or(0, |(count, _)| count) + 1, table.clone()));
    }

    /// Returns how often the changes of a table have emptied the group on this node, and the last such table. Unlike
    /// the other figures, this is also known to a node that does not listen.
    #[must_use]
    pub fn emptyings(&self) -> Option<(u64, Arc<str>)> {
        self.emptyings.lock().clone()
    }

    /// Returns how often the changes of each table have invalidated the whole group.
    #[must_use]
    pub fn groups_by_table(&self) -> BTreeMap<Arc<str>, u64> {
        self.by_table.lock().clone()
    }
}
