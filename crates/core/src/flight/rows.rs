//! [`KeyRows`]: the keys of a shard that have flights or writers.
//!
//! A row lives for about one round trip, and a hash table would scatter the rows across its memory. So they are stored
//! in a slab, and the hash table holds only their indices. A new row reuses the most recently freed entry, which is
//! still in the CPU cache, and a flight finds its row without hashing.

use hashbrown::HashTable;
use slab::Slab;

use super::RowState;
use crate::Key;

/// A row's index in the slab. Another key may reuse it after removal, which is safe because flight and writer IDs are
/// never reused.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RowIndex(u32);

pub(super) struct KeyRow<T> {
    pub(super) key: Key,
    pub(super) state: RowState<T>,
}

pub(super) struct KeyRows<T> {
    indices: HashTable<RowIndex>,
    rows: Slab<KeyRow<T>>,
}

impl<T> KeyRows<T> {
    pub(super) fn new() -> Self {
        Self { indices: HashTable::new(), rows: Slab::new() }
    }

    #[inline]
    pub(super) fn find(&mut self, hash: u64, key: &Key) -> Option<(RowIndex, &mut RowState<T>)> {
        let row_index = *self.indices.find(hash, |row_index| self.rows[row_index.0 as usize].key == *key)?;
        Some((row_index, self.get_mut(row_index)?))
    }

    /// Adds a row for a key that has none. `hash_of` hashes the other keys if the table grows.
    #[inline]
    pub(super) fn add(&mut self, hash: u64, key: &Key, hash_of: impl Fn(&Key) -> u64) -> (RowIndex, &mut RowState<T>) {
        let index = self.rows.insert(KeyRow { key: key.clone(), state: RowState::new() });
        // Each row belongs to an open request, so the index always fits in a `u32`.
        let row_index = RowIndex(index as u32);
        self.indices.insert_unique(hash, row_index, |row_index| hash_of(&self.rows[row_index.0 as usize].key));
        (row_index, &mut self.rows[index].state)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, row_index: RowIndex) -> Option<&mut RowState<T>> {
        self.rows.get_mut(row_index.0 as usize).map(|row| &mut row.state)
    }

    #[inline]
    pub(super) fn remove(&mut self, hash: u64, row_index: RowIndex) {
        if let Ok(entry) = self.indices.find_entry(hash, |other| *other == row_index) {
            entry.remove();
            self.rows.remove(row_index.0 as usize);
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &KeyRow<T>> {
        self.indices.iter().map(|row_index| &self.rows[row_index.0 as usize])
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut KeyRow<T>> {
        self.rows.iter_mut().map(|(_, row)| row)
    }
}
