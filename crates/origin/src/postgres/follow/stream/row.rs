//! [`Row`]: what a listener keeps of a changed row. Its size does not depend on the size of the row's values.

use std::sync::Arc;

use larder_core::KEY_LEN_MAX;

/// A longer value can't be part of a key, so only its digest is kept.
pub(super) const TEXT_LEN_MAX: usize = KEY_LEN_MAX;

/// The settings that decide how values are written. Texts from two sessions can be compared only if both have them.
pub(super) const TEXT_SETTINGS: [(&str, &str); 5] = [
    ("DateStyle", "ISO"),
    ("IntervalStyle", "postgres"),
    ("TimeZone", "UTC"),
    ("bytea_output", "hex"),
    // Otherwise a small change to a float could look like none.
    ("extra_float_digits", "3"),
];

/// What the allocator adds to a small allocation, at most.
const ALLOCATION_OVERHEAD: usize = 16;

/// An insert has no old row, and a delete no new one.
pub(super) struct RowChange {
    pub(super) transaction: u32,
    pub(super) table: u32,
    pub(super) old: Option<Row>,
    pub(super) new: Option<Row>,
}

/// The known cells of the columns that some query needs.
#[derive(Clone, Default, Debug)]
pub(super) struct Row(Vec<(Arc<str>, Cell)>);

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Cell {
    Null,
    Text(Box<str>),
    /// The SHA-256 of a text that is longer than [`TEXT_LEN_MAX`], in hexadecimal.
    Digest(Box<str>),
    /// An update has left a large value as it was, so the server has not sent it.
    Unchanged,
}

impl Row {
    /// Returns `None` if the value is unknown.
    pub(super) fn cell(&self, column: &str) -> Option<&Cell> {
        self.0.iter().find(|(name, _)| **name == *column).map(|(_, cell)| cell)
    }

    /// Returns the cells of these columns, if all their values are known.
    pub(super) fn key(&self, columns: &[Arc<str>]) -> Option<Vec<Cell>> {
        columns.iter().map(|column| self.cell(column).filter(|cell| **cell != Cell::Unchanged).cloned()).collect()
    }

    /// Returns the values of these columns, if all are short texts.
    pub(super) fn texts(&self, columns: &[Arc<str>]) -> Option<Vec<&str>> {
        columns.iter().map(|column| self.text(column)).collect()
    }

    pub(super) fn text(&self, column: &str) -> Option<&str> {
        match self.cell(column)? {
            Cell::Text(text) => Some(text),
            Cell::Null | Cell::Digest(_) | Cell::Unchanged => None,
        }
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.0.retain(|(column, _)| is_kept(column));
    }

    /// Returns roughly how much memory the row takes.
    pub(super) fn size(&self) -> usize {
        let texts = self.0.iter().map(|(_, cell)| match cell {
            Cell::Text(text) | Cell::Digest(text) => text.len() + ALLOCATION_OVERHEAD,
            Cell::Null | Cell::Unchanged => 0,
        });
        size_of::<Self>() + self.0.capacity() * size_of::<(Arc<str>, Cell)>() + texts.sum::<usize>()
    }
}

impl FromIterator<(Arc<str>, Cell)> for Row {
    fn from_iter<Cells: IntoIterator<Item = (Arc<str>, Cell)>>(cells: Cells) -> Self {
        Self(cells.into_iter().collect())
    }
}

impl RowChange {
    /// Adds the cells that the old row lacks, from the row as it was `before` this change.
    pub(super) fn complete_old_row(&mut self, before: Row) {
        let Some(old) = &mut self.old else { return };
        for (column, cell) in before.0 {
            if cell != Cell::Unchanged && old.cell(&column).is_none() {
                old.0.push((column, cell));
            }
        }
        self.copy_unchanged_cells();
    }

    /// Gives the new row the values that the update has not changed, as far as the old row has them.
    pub(super) fn copy_unchanged_cells(&mut self) {
        let (Some(old), Some(new)) = (&self.old, &mut self.new) else { return };
        for (column, cell) in new.0.iter_mut().filter(|(_, cell)| *cell == Cell::Unchanged) {
            if let Some(before) = old.cell(column) {
                cell.clone_from(before);
            }
        }
    }

    /// Returns whether this is an update that is known to leave the column as it was.
    pub(super) fn keeps(&self, column: &str) -> bool {
        let (Some(old), Some(new)) = (&self.old, &self.new) else { return false };
        new.cell(column).is_some_and(|cell| *cell == Cell::Unchanged || old.cell(column) == Some(cell))
    }

    pub(super) fn size(&self) -> usize {
        size_of::<Self>() + self.old.iter().chain(&self.new).map(Row::size).sum::<usize>()
    }
}
