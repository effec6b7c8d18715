//! [`FlatCollection`]: a collection as one buffer, which is how small ones are stored and how all arrive from elsewhere.
//!
//! The layout has no table of offsets, so a node builds an index of a large value once per version and keeps it beside
//! the store. A lookup is then a binary search. The first change copies the value, and each change is spliced into that
//! copy.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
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

/// Redis keeps that order only if no field or value is longer than this.
const ORDERED_ITEM_LEN_MAX: usize = 64;

/// From this length on, changing a tree is cheaper than copying and indexing the buffer.
pub(super) const TREE_LEN_MIN: usize = 4 << 10;

/// A buffer that has been copied already is cheaper to change than a tree up to this length.
const SPLICED_LEN_MAX: usize = 32 << 10;

/// The room that the copy of a value has for new items. That is enough for the changes of most commands.
const SPARE_LEN: usize = 128;

/// A shorter value is indexed again for each use, which takes about as long as finding a kept index.
const KEPT_INDEX_LEN_MIN: usize = 1 << 10;

/// The memory for the kept indexes of a node. An item takes four bytes, and an index about 250 more.
const KEPT_INDEXES_LEN_MAX: usize = 16 << 20;

/// Where the items of a value begin, in the order of their names.
#[derive(Clone, Default)]
pub(super) struct ItemIndex {
    offsets: SmallVec<u32, 32>,
    /// Whether the value has its items in that order.
    is_sorted: bool,
    /// Whether it has further items, which later ones of the same name hide. Only an HTTP client can store such a value.
    has_duplicates: bool,
    /// Whether a name or a value has been longer than [`ORDERED_ITEM_LEN_MAX`].
    has_long_item: bool,
}

impl ItemIndex {
    /// Returns `None` if the bytes are no collection.
    fn of(bytes: &[u8]) -> Option<Self> {
        let (mut offsets, mut offset, mut last, mut is_sorted) = (SmallVec::new(), 0, None, true);
        let mut has_long_item = false;
        while offset < bytes.len() {
            let (name, value) = item_at(bytes, offset)?;
            has_long_item |= name.len().max(value.len()) > ORDERED_ITEM_LEN_MAX;
            offsets.push(u32::try_from(offset).ok()?);
            is_sorted = is_sorted && last < Some(&bytes[name.clone()]);
            (offset, last) = (value.end, Some(&bytes[name]));
        }
        let stored_count = offsets.len();
        if !is_sorted {
            offsets.reverse();
            offsets.sort_by_key(|offset| name_at(bytes, *offset));
            offsets.dedup_by_key(|offset| name_at(bytes, *offset));
        }
        offsets.shrink_to_fit();
        Some(Self { has_duplicates: offsets.len() < stored_count, offsets, is_sorted, has_long_item })
    }

    fn memory_len(&self) -> usize {
        size_of_val(&*self.offsets) + size_of::<Self>() + 100
    }

    fn offsets_as_stored(&self) -> SmallVec<u32, 32> {
        let mut offsets = self.offsets.clone();
        offsets.sort_unstable();
        offsets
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

#[derive(Clone)]
pub(super) struct FlatCollection {
    kind: CollectionKind,
    bytes: Bytes,
    /// The length before any change.
    stored_len: usize,
    is_changed: bool,
    index: Arc<ItemIndex>,
    /// The version under which the stored value's index is kept.
    kept_as: Option<Version>,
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
        Some(Self { kind, stored_len: bytes.len(), bytes, is_changed: false, index, kept_as })
    }

    pub(super) fn len(&self) -> usize {
        self.index.offsets.len()
    }

    pub(super) fn encoded_len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<Bytes> {
        let (_, value) = self.ranges_of(self.search(name).ok()?);
        Some(self.bytes.slice(value))
    }

    /// Returns the name and the value of the item with this rank by name.
    pub(super) fn item(&self, rank: usize) -> (Bytes, Bytes) {
        let (name, value) = self.ranges_of(rank);
        (self.bytes.slice(name), self.bytes.slice(value))
    }

    /// Returns the items in the order in which they are stored.
    pub(super) fn items(&self) -> Vec<(Bytes, Bytes)> {
        let bytes = &self.bytes;
        let item = |offset: &u32| {
            let (name, value) = item_at(bytes, *offset as usize).unwrap_or_default();
            (bytes.slice(name), bytes.slice(value))
        };
        self.index.offsets_as_stored().iter().map(item).collect()
    }

    /// Returns the rank of the first item whose name is not `is_before`.
    pub(super) fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        self.index.offsets.partition_point(|offset| is_before(name_at(&self.bytes, *offset)))
    }

    fn search(&self, name: &[u8]) -> Result<usize, usize> {
        let bytes = &*self.bytes;
        self.index.offsets.binary_search_by(|offset| name_at(bytes, *offset).cmp(name))
    }

    fn ranges_of(&self, rank: usize) -> (Range<usize>, Range<usize>) {
        item_at(&self.bytes, self.index.offsets[rank] as usize).unwrap_or_default()
    }
}

/// Changes.
impl FlatCollection {
    /// Adds or replaces an item, or removes it if there is no `value`. Returns whether the name was there.
    pub(super) fn set(&mut self, name: &[u8], value: Option<&[u8]>) -> bool {
        let found = self.search(name);
        let old = found.ok().map(|rank| &self.bytes[self.ranges_of(rank).1]);
        if self.kind.is_change(old, value) {
            if self.index.has_duplicates {
                self.rearrange(self.pack(&self.index.offsets_as_stored()));
            }
            self.splice(found, name, value);
            if !self.index.is_sorted && !self.keeps_order() {
                self.rearrange(self.pack(&self.index.offsets));
            }
        }
        found.is_ok()
    }

    /// `found` is the rank of the item, or the rank that it gets.
    fn splice(&mut self, found: Result<usize, usize>, name: &[u8], value: Option<&[u8]>) {
        let is_appended = self.keeps_order() || !self.index.is_sorted;
        let start_of = |rank| self.index.offsets.get(rank).map_or(self.bytes.len(), |offset: &u32| *offset as usize);
        let replaced = match found {
            Ok(rank) => start_of(rank)..self.ranges_of(rank).1.end,
            Err(_) if is_appended => self.bytes.len()..self.bytes.len(),
            Err(rank) => start_of(rank)..start_of(rank),
        };
        // A value and a request are far shorter than 4 GiB.
        let (start, old_end) = (replaced.start as u32, replaced.end as u32);
        let new_end = self.replace_bytes(replaced, name, value) as u32;

        let index = Arc::make_mut(&mut self.index);
        index.has_long_item |= value.is_some_and(|value| name.len().max(value.len()) > ORDERED_ITEM_LEN_MAX);
        for offset in &mut index.offsets {
            *offset = if *offset < old_end { *offset } else { *offset - old_end + new_end };
        }
        match found {
            Ok(_) if value.is_some() => {}
            Ok(rank) => drop(index.offsets.remove(rank)),
            Err(rank) => {
                if is_appended && rank < index.offsets.len() {
                    index.is_sorted = false;
                }
                index.offsets.insert(rank, start);
            }
        }
    }

    /// Replaces `range` with an item, or with nothing if there is no `value`. Returns where the bytes after it begin now.
    fn replace_bytes(&mut self, range: Range<usize>, name: &[u8], value: Option<&[u8]>) -> usize {
        let old = std::mem::take(&mut self.bytes);
        let saved_tail;
        let (mut new, tail) = if self.is_changed {
            saved_tail = old[range.end..].to_vec();
            // This copies nothing, unless a reply still refers to the buffer.
            let mut head = Vec::from(old);
            head.truncate(range.start);
            (head, &saved_tail[..])
        } else {
            let mut head = Vec::with_capacity(old.len() + SPARE_LEN);
            head.extend_from_slice(&old[..range.start]);
            (head, &old[range.end..])
        };
        if let Some(value) = value {
            put_item(&mut new, name, value);
        }
        let tail_start = new.len();
        new.extend_from_slice(tail);
        self.bytes = new.into();
        self.is_changed = true;
        tail_start
    }

    /// Returns the items at `offsets` as a value.
    fn pack(&self, offsets: &[u32]) -> Vec<u8> {
        let mut packed = Vec::with_capacity(self.bytes.len());
        for (name, value) in offsets.iter().filter_map(|offset| item_at(&self.bytes, *offset as usize)) {
            put_item(&mut packed, &self.bytes[name], &self.bytes[value]);
        }
        packed
    }

    fn rearrange(&mut self, packed: Vec<u8>) {
        self.index = Arc::new(ItemIndex::of(&packed).unwrap_or_default());
        self.bytes = packed.into();
    }

    pub(super) fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Returns the bytes to store, if anything has changed.
    pub(super) fn into_changed_bytes(self, kept: &KeptIndexes) -> Option<Bytes> {
        if !self.is_changed {
            return None;
        }
        if let Some(version) = self.kept_as {
            kept.forget(version);
        }
        Some(self.bytes)
    }

    pub(super) fn is_worth_a_tree(&self) -> bool {
        !self.keeps_order() && (self.stored_len >= TREE_LEN_MIN || self.bytes.len() >= SPLICED_LEN_MAX)
    }

    pub(super) fn to_tree(&self) -> Option<ItemTree> {
        if self.index.is_sorted {
            ItemTree::parse(&self.bytes)
        } else {
            ItemTree::parse(&self.pack(&self.index.offsets))
        }
    }

    fn keeps_order(&self) -> bool {
        self.kind == CollectionKind::Hash && self.len() <= ORDERED_FIELDS_MAX && !self.index.has_long_item
    }
}

fn name_at(bytes: &[u8], offset: u32) -> &[u8] {
    item_at(bytes, offset as usize).map_or(&[], |(name, _)| &bytes[name])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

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
                    assert_eq!(hash.set(&name, Some(&value)), model.insert(name, value).is_some());
                } else {
                    assert_eq!(hash.set(&name, None), model.remove(&name).is_some());
                }
            }
            assert!((0..hash.len()).map(|rank| hash.item(rank)).eq(model.clone()), "round {round}");
            assert!(hash.len() <= ORDERED_FIELDS_MAX || hash.items().is_sorted(), "round {round}");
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
        let mut hash = open(30).unwrap();
        hash.set(b"b", None);
        assert_eq!(*hash.bytes, bytes[10..20], "the hidden item must not return");
    }

    /// A short request can ask for the same large field a million times.
    #[test]
    fn reads_of_a_changed_collection_share_its_buffer() {
        let mut hash = FlatCollection::open(CollectionKind::Hash, Bytes::new(), None, &KeptIndexes::default()).unwrap();
        hash.set(b"f", Some(b"old"));
        let (by_name, (_, by_rank)) = (hash.get(b"f").unwrap(), hash.item(0));
        assert_eq!(by_name.as_ptr(), by_rank.as_ptr());
        hash.set(b"f", Some(b"new"));
        assert_eq!([by_name, hash.get(b"f").unwrap()], ["old", "new"]);
    }
}
