//! [`Collection`]: a hash, a set or a sorted set, while commands work on it.
//!
//! A collection is one value, which holds its items' names and values alternately, each prefixed with its length as
//! four big-endian bytes. Its media type says which kind it is. HTTP clients, other releases and snapshots see these
//! bytes, so a change of layout needs a new media type.
//!
//! A change to a small collection copies its bytes. The first change to a large one makes it a tree, which the store
//! keeps in place of the bytes. A large collection that is written at once may never change, so it is stored as bytes.

use std::ops::Range;

use bytes::Bytes;
use larder_core::{
    Value,
    internal::{Draft, ItemTree},
};

use super::flat::{FlatCollection, KeptIndexes, TREE_LEN_MIN};

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum CollectionKind {
    Hash,
    Set,
    SortedSet,
}

impl CollectionKind {
    const ALL: [Self; 3] = [Self::Hash, Self::Set, Self::SortedSet];

    #[inline]
    pub(super) fn of(value: &Value) -> Option<Self> {
        let content_type = value.content_type()?;
        Self::ALL.into_iter().find(|kind| kind.content_type() == content_type)
    }

    /// Returns the name that `TYPE` gives.
    pub(super) fn name(self) -> &'static str {
        self.content_type().trim_start_matches("application/vnd.larder.")
    }

    /// Returns whether it counts as a change to give an item a `new` value. As in Redis, a client that watches the key
    /// must notice a write of a field's own value.
    pub(super) fn is_change(self, old: Option<&[u8]>, new: Option<&[u8]>) -> bool {
        (self == Self::Hash && new.is_some()) || old != new
    }

    pub(super) fn items_per_member(self) -> usize {
        if self == Self::SortedSet { 2 } else { 1 }
    }

    const fn content_type(self) -> &'static str {
        match self {
            Self::Hash => "application/vnd.larder.hash",
            Self::Set => "application/vnd.larder.set",
            Self::SortedSet => "application/vnd.larder.zset",
        }
    }
}

/// An empty value of each kind. All collections of a kind share its metadata.
pub(super) struct CollectionModels([Value; 3]);

impl Default for CollectionModels {
    fn default() -> Self {
        Self(CollectionKind::ALL.map(|kind| Value::from(Bytes::new()).with_content_type(kind.content_type())))
    }
}

impl CollectionModels {
    pub(super) fn value_of(&self, kind: CollectionKind, bytes: Bytes) -> Value {
        self.0[kind as usize].with_bytes(bytes)
    }
}

#[derive(Clone)]
pub(super) struct Collection {
    pub(super) kind: CollectionKind,
    /// Whether the draft had no large collection when this was opened.
    was_small: bool,
    /// Whether this has become a tree since it was opened.
    is_converted: bool,
    form: CollectionForm,
}

#[derive(Clone)]
enum CollectionForm {
    Flat(FlatCollection),
    Tree { tree: ItemTree, is_changed: bool },
}

impl Collection {
    /// Returns `None` if the draft's bytes are no collection.
    pub(super) fn open(kind: CollectionKind, draft: &Draft, kept: &KeptIndexes) -> Option<Self> {
        if let Some(tree) = draft.value().and_then(Value::tree) {
            return Some(Self {
                kind,
                was_small: false,
                is_converted: false,
                form: CollectionForm::Tree { tree: tree.clone(), is_changed: false },
            });
        }
        let bytes = draft.value().map(Value::to_bytes).unwrap_or_default();
        let was_small = bytes.len() < TREE_LEN_MIN;
        let flat = FlatCollection::open(kind, bytes, draft.version(), kept)?;
        Some(Self { kind, was_small, is_converted: false, form: CollectionForm::Flat(flat) })
    }

    pub(super) fn tree(&self) -> Option<&ItemTree> {
        match &self.form {
            CollectionForm::Flat(_) => None,
            CollectionForm::Tree { tree, .. } => Some(tree),
        }
    }

    pub(super) fn encoded_len(&self) -> usize {
        match &self.form {
            CollectionForm::Flat(flat) => flat.encoded_len(),
            CollectionForm::Tree { tree, .. } => tree.encoded_len(),
        }
    }

    pub(super) fn len(&self) -> usize {
        match &self.form {
            CollectionForm::Flat(flat) => flat.len(),
            CollectionForm::Tree { tree, .. } => tree.count(),
        }
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<Bytes> {
        match &self.form {
            CollectionForm::Flat(flat) => flat.get(name),
            CollectionForm::Tree { tree, .. } => tree.get(name),
        }
    }

    /// Adds or replaces an item, or removes it if there is no `value`. Returns whether the name was there.
    pub(super) fn set(&mut self, name: &[u8], value: Option<&[u8]>) -> bool {
        match &mut self.form {
            CollectionForm::Flat(flat) => {
                let was_there = flat.set(name, value);
                if flat.is_changed() {
                    self.become_tree_if_large();
                }
                was_there
            }
            CollectionForm::Tree { tree, is_changed } => {
                let old = tree.get(name);
                if self.kind.is_change(old.as_deref(), value) {
                    tree.set(name, value);
                    *is_changed = true;
                }
                old.is_some()
            }
        }
    }

    /// The tree has to be stored, so this is only for a key that is being written anyway.
    pub(super) fn become_tree_if_large(&mut self) {
        if let CollectionForm::Flat(flat) = &self.form
            && flat.is_worth_a_tree()
            && let Some(tree) = flat.to_tree()
        {
            self.form = CollectionForm::Tree { tree, is_changed: flat.is_changed() };
            self.is_converted = true;
        }
    }

    pub(super) fn has_changed_items(&self) -> bool {
        match &self.form {
            CollectionForm::Flat(flat) => flat.is_changed(),
            CollectionForm::Tree { is_changed, .. } => *is_changed,
        }
    }

    /// Returns the name and the value of the item with this rank by name.
    pub(super) fn item(&self, rank: usize) -> (Bytes, Bytes) {
        match &self.form {
            CollectionForm::Flat(flat) => flat.item(rank),
            CollectionForm::Tree { .. } => self.items_in(rank..rank + 1).pop().unwrap_or_default(),
        }
    }

    pub(super) fn items_in(&self, ranks: Range<usize>) -> Vec<(Bytes, Bytes)> {
        let mut items = Vec::with_capacity(ranks.len());
        match &self.form {
            CollectionForm::Flat(flat) => items.extend(ranks.map(|rank| flat.item(rank))),
            CollectionForm::Tree { tree, .. } => tree.collect(ranks, &mut items),
        }
        items
    }

    pub(super) fn items(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        match &self.form {
            CollectionForm::Flat(flat) => flat.items().into_iter(),
            CollectionForm::Tree { tree, .. } => self.items_in(0..tree.count()).into_iter(),
        }
    }

    /// Returns the rank of the first item whose name is not `is_before`.
    pub(super) fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        match &self.form {
            CollectionForm::Flat(flat) => flat.partition_point(is_before),
            CollectionForm::Tree { tree, .. } => tree.partition_point(&is_before),
        }
    }

    /// Returns the value to store, if anything has changed.
    pub(super) fn into_changed_value(self, models: &CollectionModels, kept: &KeptIndexes) -> Option<Value> {
        match self.form {
            CollectionForm::Flat(flat) => Some(models.value_of(self.kind, flat.into_changed_bytes(kept)?)),
            CollectionForm::Tree { is_changed: false, .. } if !self.is_converted => None,
            CollectionForm::Tree { tree, .. } if self.was_small || tree.encoded_len() < TREE_LEN_MIN / 2 => {
                Some(models.value_of(self.kind, tree.encode().into()))
            }
            CollectionForm::Tree { tree, .. } => Some(models.0[self.kind as usize].with_tree(tree)),
        }
    }
}
