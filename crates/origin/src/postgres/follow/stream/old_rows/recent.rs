//! [`RecentRows`]: the rows of one table that have changed since the held snapshot was taken.

use std::collections::HashMap;

use tokio::time::Instant;

use crate::postgres::follow::stream::{
    row::{Cell, Row},
    visibility::Snapshot,
};

pub(super) struct RecentRows {
    /// Each row by its key, with the transaction that has written it.
    rows: HashMap<Vec<Cell>, (u32, Row)>,
    size: usize,
    /// Every change that the stream has had since this time is remembered.
    complete_since: Instant,
}

impl RecentRows {
    pub(super) fn new() -> Self {
        Self { rows: HashMap::new(), size: 0, complete_since: Instant::now() }
    }

    /// Returns whether a snapshot from that time has the latest version of each row that is not remembered.
    pub(super) fn is_complete_for(&self, snapshot_taken_at: Instant) -> bool {
        self.complete_since < snapshot_taken_at
    }

    /// Returns roughly how much memory the rows take.
    pub(super) const fn size(&self) -> usize {
        self.size
    }

    pub(super) fn contains(&self, key: &[Cell]) -> bool {
        self.rows.contains_key(key)
    }

    pub(super) fn insert(&mut self, key: Vec<Cell>, transaction: u32, row: Row) {
        self.remove(&key);
        self.size += size_with_key(&row);
        self.rows.insert(key, (transaction, row));
    }

    pub(super) fn remove(&mut self, key: &[Cell]) -> Option<Row> {
        let (_, row) = self.rows.remove(key)?;
        self.size -= size_with_key(&row);
        Some(row)
    }

    /// Forgets the rows that can be read from this snapshot.
    pub(super) fn forget_shown_by(&mut self, snapshot: &Snapshot) {
        let shown = self.rows.extract_if(|_, (transaction, _)| snapshot.shows(*transaction));
        self.size -= shown.map(|(_, (_, row))| size_with_key(&row)).sum::<usize>();
        self.rows.shrink_to_fit();
    }
}

/// A key is a copy of some of the row's cells.
fn size_with_key(row: &Row) -> usize {
    2 * row.size()
}
