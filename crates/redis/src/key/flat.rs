//! [`FlatCollection`]: a collection as one buffer, which is how small ones are stored and how all arrive from elsewhere.
//!
//! The layout has no table of offsets, so a node builds an index of a large value once per version and keeps it beside
//! the store. A lookup is then a binary search. Changes are collected and applied in one copy of the value.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::{BufMut, Bytes};
use indexmap::IndexMap;
use larder_core::{
    Version,
    internal::{ItemTree, item_at, put_item},
};
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::collection::CollectionKind;

/// A hash with up to this many fields keeps them in the order of their insertion, as in Redis. A larger one is sorted.
const ORDERED_FIELDS_MAX: usize = 512;

/// Redis keeps that order only for fields and values of up to 64 bytes, which make a shorter hash than this.
const ORDERED_LEN_MAX: usize = 128 << 10;

/// From this length on, changing a tree is cheaper than copying and indexing the buffer.
pub(super) const TREE_LEN_MIN: usize = 4 << 10;

/// A shorter value is indexed again for each use, which takes about as long as finding a kept index.
const KEPT_INDEX_LEN_MIN: usize = 1 << 10;

/// The memory for the kept indexes of a node. An item takes four bytes, and an index about a hundred more.
const KEPT_INDEXES_LEN_MAX: usize = 16 << 20;

/// Where the items of a value begin, in the order of their names.
#[derive(Default)]
pub(super) struct ItemIndex {
    offsets: Box<[u32]>,
    /// Whether the value has its items in that order, so that a range of them can be copied at once.
    is_sorted: bool,
}

impl ItemIndex {
    /// Returns `None` if the bytes are no collection. Of items with the same name, the last one counts.
    fn of(bytes: &[u8]) -> Option<Self> {
        let (mut offsets, mut offset, mut last, mut is_sorted) = (Vec::new(), 0, None, true);
        while offset < bytes.len() {
            let (name, value) = item_at(bytes, offset)?;
            offsets.push(u32::try_from(offset).ok()?);
            is_sorted &= last < Some(&bytes[name.clone()]);
            (offset, last) = (value.end, Some(&bytes[name]));
        }
        if !is_sorted {
            offsets.reverse();
            offsets.sort_by_key(|offset| name_at(bytes, *offset));
            offsets.dedup_by_key(|offset| name_at(bytes, *offset));
        }
        Some(Self { offsets: offsets.into(), is_sorted })
    }

    fn memory_len(&self) -> usize {
        size_of_val(&*self.offsets) + 100
    }
}

/// The indexes of the large values that this node has read lately, with the memory that they take.
#[derive(Default)]
pub(super) struct KeptIndexes(Mutex<(IndexMap<Version, Arc<ItemIndex>>, usize)>);

impl KeptIndexes {
    fn index_of(&self, bytes: &[u8], version: Option<Version>) -> Option<Arc<ItemIndex>> {
        let Some(version) = version else { return ItemIndex::of(bytes).map(Arc::new) };
        if let Some(index) = self.0.lock().0.get(&version) {
            return Some(index.clone());
        }
        let index = Arc::new(ItemIndex::of(bytes)?);
        let (indexes, len) = &mut *self.0.lock();
        while *len + index.memory_len() > KEPT_INDEXES_LEN_MAX && !indexes.is_empty() {
            // The victim is as good as random, so a loop over too many values still finds some.
            let victim = std::hash::BuildHasher::hash_one(indexes.hasher(), version) as usize % indexes.len();
            *len -= indexes.swap_remove_index(victim).map_or(0, |(_, index)| index.memory_len());
        }
        if indexes.insert(version, index.clone()).is_none() {
            *len += index.memory_len();
        }
        Some(index)
    }

    fn forget(&self, version: Version) {
        let (indexes, len) = &mut *self.0.lock();
        *len -= indexes.swap_remove(&version).map_or(0, |index| index.memory_len());
    }
}

/// A stored collection, and the changes that have not been applied to it yet.
pub(super) struct FlatCollection {
    kind: CollectionKind,
    bytes: Bytes,
    index: Arc<ItemIndex>,
    /// The version under which the index is kept.
    kept_as: Option<Version>,
    changes: BTreeMap<Bytes, ChangedItem>,
    len: usize,
    added_count: usize,
    pub(super) is_changed: bool,
}

struct ChangedItem {
    /// `None` if the item is removed.
    value: Option<Bytes>,
    /// The item's place among the added ones, unless it keeps that of a stored item.
    added_as: Option<usize>,
}

impl FlatCollection {
    /// Returns `None` if the bytes are no collection.
    pub(super) fn open(
        kind: CollectionKind,
        bytes: Bytes,
        version: Option<Version>,
        kept: &KeptIndexes,
    ) -> Option<Self> {
        let kept_as = version.filter(|_| bytes.len() >= KEPT_INDEX_LEN_MIN);
        let index = kept.index_of(&bytes, kept_as)?;
        let len = index.offsets.len();
        Some(Self { kind, bytes, index, kept_as, changes: BTreeMap::new(), len, added_count: 0, is_changed: false })
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<Bytes> {
        match self.changes.get(name) {
            Some(change) => change.value.clone(),
            None => self.search(name).ok().map(|rank| self.item(rank).1),
        }
    }

    /// Returns whether the name is new.
    pub(super) fn insert(&mut self, name: &[u8], value: &[u8]) -> bool {
        let old = self.get(name);
        if old.as_deref() != Some(value) {
            let place = self.changes.get(name).and_then(|change| change.added_as);
            let added_as = if old.is_some() { place } else { Some(self.added_count) };
            let change = ChangedItem { value: Some(Bytes::copy_from_slice(value)), added_as };
            self.changes.insert(Bytes::copy_from_slice(name), change);
        }
        (self.len, self.added_count) = (self.len + usize::from(old.is_none()), self.added_count + 1);
        // A client that watches the key must notice a write of a field's own value, as in Redis.
        self.is_changed |= self.kind == CollectionKind::Hash || !self.changes.is_empty();
        old.is_none()
    }

    /// Returns whether the name was there.
    pub(super) fn remove(&mut self, name: &[u8]) -> bool {
        let exists = self.get(name).is_some();
        if exists {
            self.changes.insert(Bytes::copy_from_slice(name), ChangedItem { value: None, added_as: None });
            (self.len, self.is_changed) = (self.len - 1, true);
        }
        exists
    }

    /// Applies the changes, which the methods that take or return ranks need. Returns how many bytes it has copied.
    pub(super) fn settle(&mut self) -> usize {
        if self.changes.is_empty() {
            return 0;
        }
        self.bytes = self.pack();
        self.index = Arc::new(ItemIndex::of(&self.bytes).unwrap_or_default());
        self.changes.clear();
        self.bytes.len()
    }

    /// Returns the name and the value of the item with this rank by name.
    pub(super) fn item(&self, rank: usize) -> (Bytes, Bytes) {
        self.item_from(self.index.offsets[rank])
    }

    pub(super) fn items(&self) -> Vec<(Bytes, Bytes)> {
        let (mut items, stored) = (Vec::with_capacity(self.len), self.bytes.as_ptr_range());
        let share = |part: &[u8]| match stored.contains(&part.as_ptr()) {
            true => self.bytes.slice_ref(part),
            false => Bytes::copy_from_slice(part),
        };
        self.for_each_item(|name, value| items.push((share(name), share(value))));
        items
    }

    /// Visits the stored items in their order, and then the added ones in theirs.
    fn for_each_item(&self, mut visit: impl FnMut(&[u8], &[u8])) {
        let mut offsets = SmallVec::<[_; 16]>::from_slice(&self.index.offsets);
        offsets.sort_unstable();
        for (name, stored) in offsets.into_iter().filter_map(|offset| item_at(&self.bytes, offset as usize)) {
            let name = &self.bytes[name];
            match self.changes.get(name) {
                None => visit(name, &self.bytes[stored]),
                Some(ChangedItem { value: Some(value), added_as: None }) => visit(name, value),
                Some(_) => {}
            }
        }
        let added = self.changes.iter().filter_map(|(name, it)| Some((it.added_as?, name, it.value.as_ref()?)));
        let mut added = SmallVec::<[_; 8]>::from_iter(added);
        added.sort_unstable_by_key(|(place, ..)| *place);
        added.into_iter().for_each(|(_, name, value)| visit(name, value));
    }

    /// Returns the rank of the first item whose name is not `is_before`.
    pub(super) fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        self.index.offsets.partition_point(|offset| is_before(name_at(&self.bytes, *offset)))
    }

    /// Returns the bytes to store, if anything has changed.
    pub(super) fn into_changed_bytes(self, kept: &KeptIndexes) -> Option<Bytes> {
        self.is_changed.then(|| {
            self.kept_as.into_iter().for_each(|version| kept.forget(version));
            if self.changes.is_empty() { self.bytes.clone() } else { self.pack() }
        })
    }

    fn search(&self, name: &[u8]) -> Result<usize, usize> {
        self.index.offsets.binary_search_by(|offset| name_at(&self.bytes, *offset).cmp(name))
    }

    fn item_from(&self, offset: u32) -> (Bytes, Bytes) {
        let (name, value) = item_at(&self.bytes, offset as usize).unwrap_or_default();
        (self.bytes.slice(name), self.bytes.slice(value))
    }

    pub(super) fn is_worth_a_tree(&self) -> bool {
        self.bytes.len() >= if self.keeps_order() { ORDERED_LEN_MAX } else { TREE_LEN_MIN }
    }

    pub(super) fn to_tree(&self) -> Option<ItemTree> {
        ItemTree::parse(&self.pack_in_order(false))
    }

    fn keeps_order(&self) -> bool {
        self.kind == CollectionKind::Hash && self.len <= ORDERED_FIELDS_MAX
    }

    fn pack(&self) -> Bytes {
        self.pack_in_order(self.keeps_order())
    }

    fn pack_in_order(&self, of_insertion: bool) -> Bytes {
        let added =
            self.changes.iter().map(|(name, change)| 8 + name.len() + change.value.as_ref().map_or(0, Bytes::len));
        let mut packed = Vec::with_capacity(self.bytes.len() + added.sum::<usize>());
        if of_insertion {
            self.for_each_item(|name, value| put_item(&mut packed, name, value));
            return packed.into();
        }
        let mut next = 0;
        for (name, change) in &self.changes {
            let found = self.search(name);
            let (Ok(rank) | Err(rank)) = found;
            self.copy_items(next..rank, &mut packed);
            next = rank + usize::from(found.is_ok());
            change.value.iter().for_each(|value| put_item(&mut packed, name, value));
        }
        self.copy_items(next..self.index.offsets.len(), &mut packed);
        packed.into()
    }

    fn copy_items(&self, ranks: Range<usize>, packed: &mut Vec<u8>) {
        if self.index.is_sorted {
            let start_of =
                |rank| self.index.offsets.get(rank).map_or(self.bytes.len(), |offset: &u32| *offset as usize);
            return packed.put_slice(&self.bytes[start_of(ranks.start)..start_of(ranks.end)]);
        }
        ranks.map(|rank| self.item(rank)).for_each(|(name, value)| put_item(packed, &name, &value));
    }
}

fn name_at(bytes: &[u8], offset: u32) -> &[u8] {
    item_at(bytes, offset as usize).map_or(&[], |(name, _)| &bytes[name])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_agrees_with_a_map_while_it_grows_and_shrinks_past_the_ordered_size() {
        let (mut rng, kept) = (fastrand::Rng::with_seed(1), KeptIndexes::default());
        let (mut bytes, mut model) = (Bytes::new(), BTreeMap::new());
        for round in 0..120 {
            let mut hash = FlatCollection::open(CollectionKind::Hash, bytes.clone(), None, &kept).unwrap();
            for _ in 0..rng.usize(..100) {
                let (name, value) =
                    (Bytes::from(rng.u16(..900).to_string()), Bytes::from(vec![rng.u8(..); rng.usize(..4)]));
                if rng.u8(..10) < if round < 60 { 8 } else { 1 } {
                    assert_eq!(hash.insert(&name, &value), model.insert(name, value).is_none());
                } else {
                    assert_eq!(hash.remove(&name), model.remove(&name).is_some());
                }
            }
            if rng.bool() {
                hash.settle();
                assert!((0..hash.len()).map(|rank| hash.item(rank)).eq(model.clone()), "round {round}");
            }
            assert!(round != 60 || hash.len() > ORDERED_FIELDS_MAX);
            bytes = hash.into_changed_bytes(&kept).unwrap_or(bytes);
        }
    }

    #[test]
    fn last_of_two_items_with_one_name_counts_and_a_cut_value_is_none() {
        let mut bytes = Vec::new();
        [("b", "1"), ("a", "2"), ("b", "3")]
            .iter()
            .for_each(|(name, it)| put_item(&mut bytes, name.as_bytes(), it.as_bytes()));
        let open = |len| {
            FlatCollection::open(CollectionKind::Hash, bytes[..len].to_vec().into(), None, &KeptIndexes::default())
        };
        assert_eq!(open(30).map(|hash| (hash.len(), hash.get(b"b"))), Some((2, Some("3".into()))));
        assert!((21..30).all(|len| open(len).is_none()));
    }
}
