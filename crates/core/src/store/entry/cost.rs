//! How much memory an entry really takes.

use std::sync::Arc;

use super::{
    BORROWED_LEN_MIN, ENTRY_BOOKKEEPING_BYTES, Entry, EntryHeader, HAS_VALUE_METADATA, Indirection, OPTIONAL_PARTS,
    WORD,
};
use crate::{
    Value,
    store::{ItemTree, value::ValueMetadata},
};

impl Entry {
    /// Returns the most that an entry of this key and value can [cost](Self::cost).
    pub(crate) fn cost_max(key: &[u8], value: &Value) -> u64 {
        let header_len = size_of::<EntryHeader>() + OPTIONAL_PARTS.count_ones() as usize * WORD;
        let outside = value.overhead() + value.tree().map_or(0, ItemTree::memory_len);
        let bytes = value.plain_bytes();
        let allocations = match value.entry().filter(|_| bytes.len() >= BORROWED_LEN_MIN) {
            Some(lender) => size_class(header_len + key.len() + WORD + size_of::<Indirection>()) + lender.size(),
            None => size_class(header_len + key.len() + bytes.len()),
        };
        allocations + ENTRY_BOOKKEEPING_BYTES + outside as u64
    }

    /// Returns the memory that the entry's own allocation takes.
    #[inline(always)]
    pub(super) fn size(&self) -> u64 {
        size_class(self.header().len())
    }

    /// Returns the entry's memory cost in bytes, including index and queue overhead.
    #[inline]
    pub(in crate::store) fn cost(&self) -> u64 {
        let header = self.header();
        if header.is_indirect() || header.has(HAS_VALUE_METADATA) {
            return self.cost_with_other_allocations();
        }
        self.size() + ENTRY_BOOKKEEPING_BYTES
    }

    #[inline(never)]
    fn cost_with_other_allocations(&self) -> u64 {
        if let Some(indirection) = self.indirection() {
            return self.indirect_cost(indirection);
        }
        let with_tree = |it: &Arc<ValueMetadata>| it.cost() + it.tree().map_or(0, ItemTree::memory_len);
        let value_metadata = self.value_metadata().map_or(0, with_tree);
        self.size() + ENTRY_BOOKKEEPING_BYTES + value_metadata as u64
    }
}

/// Rounds `len` up to a jemalloc size class (four per doubling). Other allocators use about the same or less.
#[inline]
pub(in crate::store) const fn size_class(len: usize) -> u64 {
    let len = len as u64;
    let step = if len <= 128 { 16 } else { 1 << ((len - 1).ilog2() - 2) };
    // `next_multiple_of` would divide.
    (len + step - 1) & !(step - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_round_up_to_allocator_size_classes() {
        let classes = [(1, 16), (16, 16), (113, 128), (129, 160), (160, 160), (161, 192), (257, 320), (4_097, 5_120)];
        for (len, class) in classes {
            assert_eq!(size_class(len), class, "{len}");
        }
    }
}
