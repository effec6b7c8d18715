//! [`ItemTree`]: a large collection that can be changed without being copied.
//!
//! A collection's bytes hold its items' names and values alternately, each prefixed with its length as four big-endian
//! bytes. The tree is a B-tree whose leaves are pieces of those bytes, in the order of the names. A change copies one
//! leaf and the path to it, and shares the rest with earlier versions. So readers need no lock, and an edit that fails
//! leaves no trace.

mod patch;
#[cfg(test)]
mod tests;

use std::{iter, mem, ops::Range, sync::Arc};

use bytes::{BufMut, Bytes};

use super::entry::size_class;

/// A leaf is searched item by item and copied by each change, which takes about a microsecond at this length.
const LEAF_LEN_MAX: usize = 2 << 10;

/// With this many children, three levels of branches hold the default `max_value`.
const CHILDREN_MAX: usize = 32;

/// The memory of a node beside its bytes: its place in its parent, and its reference count.
const NODE_OVERHEAD_LEN: usize = size_of::<ItemTree>() + 32;

const LEN_LEN: usize = size_of::<u32>();

/// Items in the order of their names. Cheap to clone.
#[derive(Clone)]
pub struct ItemTree {
    count: usize,
    encoded_len: usize,
    memory_len: usize,
    node: TreeNode,
}

#[derive(Clone)]
enum TreeNode {
    Leaf(Bytes),
    /// All children have the same height, and none is empty.
    Branch(Arc<Vec<ItemTree>>),
}

/// Reading.
impl ItemTree {
    /// Returns the number of items.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the length of the collection's bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.encoded_len
    }

    pub(crate) fn memory_len(&self) -> usize {
        self.memory_len
    }

    /// Returns the value of an item.
    #[must_use]
    pub fn get(&self, name: &[u8]) -> Option<Bytes> {
        match &self.node {
            TreeNode::Leaf(bytes) => items_of(bytes).find(|item| item.0 == name).map(|item| bytes.slice_ref(item.1)),
            TreeNode::Branch(children) => children[child_for(children, name)].get(name),
        }
    }

    /// Returns the rank of the first item whose name is not `is_before`.
    pub fn partition_point(&self, is_before: &dyn Fn(&[u8]) -> bool) -> usize {
        match &self.node {
            TreeNode::Leaf(bytes) => items_of(bytes).take_while(|(name, _)| is_before(name)).count(),
            TreeNode::Branch(children) => {
                let index = children[1..].partition_point(|child| is_before(child.first_name()));
                children[..index].iter().map(Self::count).sum::<usize>() + children[index].partition_point(is_before)
            }
        }
    }

    /// Appends the names and values of the items with these ranks to `items`.
    pub fn collect(&self, mut ranks: Range<usize>, items: &mut Vec<(Bytes, Bytes)>) {
        match &self.node {
            TreeNode::Leaf(bytes) => {
                let wanted = items_of(bytes).take(ranks.end).skip(ranks.start);
                items.extend(wanted.map(|(name, value)| (bytes.slice_ref(name), bytes.slice_ref(value))));
            }
            TreeNode::Branch(children) => {
                for child in children.iter() {
                    if !ranks.is_empty() && ranks.start < child.count {
                        child.collect(ranks.clone(), items);
                    }
                    ranks = ranks.start.saturating_sub(child.count)..ranks.end.saturating_sub(child.count);
                }
            }
        }
    }

    /// Returns the collection's bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut encoded = Vec::with_capacity(self.encoded_len);
        let mut pending = vec![self];
        while let Some(tree) = pending.pop() {
            match &tree.node {
                TreeNode::Leaf(bytes) => encoded.put_slice(bytes),
                TreeNode::Branch(children) => pending.extend(children.iter().rev()),
            }
        }
        encoded
    }

    /// Returns whether a clone of this version exists.
    pub(crate) fn is_shared(&self) -> bool {
        match &self.node {
            TreeNode::Leaf(bytes) => !bytes.is_unique(),
            TreeNode::Branch(children) => Arc::strong_count(children) > 1,
        }
    }

    fn first_name(&self) -> &[u8] {
        match &self.node {
            TreeNode::Leaf(bytes) => items_of(bytes).next().map_or(&[], |(name, _)| name),
            TreeNode::Branch(children) => children[0].first_name(),
        }
    }
}

/// Building and changing.
impl ItemTree {
    /// Copies a collection's bytes. Returns `None` unless they are items with ascending names.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let mut leaves = Vec::new();
        let mut leaf = 0..0;
        let mut count = 0;
        let mut last_name = None;
        while leaf.end < bytes.len() {
            let (name, value) = item_at(bytes, leaf.end)?;
            let name = Some(&bytes[name]);
            if mem::replace(&mut last_name, name) >= name {
                return None;
            }
            if count > 0 && value.end - leaf.start > LEAF_LEN_MAX {
                leaves.push(Self::leaf(&[&bytes[leaf.clone()]], mem::take(&mut count)));
                leaf.start = leaf.end;
            }
            leaf.end = value.end;
            count += 1;
        }
        leaves.push(Self::leaf(&[&bytes[leaf]], count));
        Some(Self::branch(leaves.into()).into_root())
    }

    /// Adds or replaces an item, or removes it if there is no `value`.
    pub fn set(&mut self, name: &[u8], value: Option<&[u8]>) {
        *self = mem::take(self).with_item(name, value).into_root();
    }

    /// The result may be too wide, which its parent mends.
    fn with_item(self, name: &[u8], value: Option<&[u8]>) -> Self {
        match self.node {
            TreeNode::Leaf(bytes) => {
                let start = items_of(&bytes).take_while(|item| item.0 < name).map(item_len).sum();
                let old = items_of(&bytes[start..]).next().filter(|item| item.0 == name);
                let mut new = Vec::with_capacity(value.map_or(0, |value| item_len((name, value))));
                value.into_iter().for_each(|value| put_item(&mut new, name, value));
                let count = self.count + usize::from(value.is_some()) - usize::from(old.is_some());
                Self::leaf(&[&bytes[..start], &new, &bytes[start + old.map_or(0, item_len)..]], count)
            }
            TreeNode::Branch(mut shared) => {
                let children = Arc::make_mut(&mut shared);
                let index = child_for(children, name);
                children[index] = mem::take(&mut children[index]).with_item(name, value);
                rebalance(children, index);
                Self::branch(shared)
            }
        }
    }

    fn into_root(self) -> Self {
        match &self.node {
            TreeNode::Branch(children) if children.len() <= 1 => {
                children.first().cloned().unwrap_or_default().into_root()
            }
            _ if self.is_too_wide() => Self::branch(self.split().into()).into_root(),
            _ => self,
        }
    }

    fn leaf(pieces: &[&[u8]], count: usize) -> Self {
        let bytes = Bytes::from(pieces.concat());
        let memory_len = NODE_OVERHEAD_LEN + size_class(bytes.len()) as usize;
        Self { count, encoded_len: bytes.len(), memory_len, node: TreeNode::Leaf(bytes) }
    }

    fn branch(children: Arc<Vec<Self>>) -> Self {
        let mut tree = Self { memory_len: NODE_OVERHEAD_LEN, ..Self::default() };
        for child in children.iter() {
            tree.count += child.count;
            tree.encoded_len += child.encoded_len;
            tree.memory_len += child.memory_len;
        }
        Self { node: TreeNode::Branch(children), ..tree }
    }

    fn is_too_wide(&self) -> bool {
        match &self.node {
            TreeNode::Leaf(bytes) => bytes.len() > LEAF_LEN_MAX && self.count > 1,
            TreeNode::Branch(children) => children.len() > CHILDREN_MAX,
        }
    }

    /// Halves the node until no part is too wide.
    fn split(self) -> Vec<Self> {
        let halves = match &self.node {
            _ if !self.is_too_wide() => return vec![self],
            TreeNode::Leaf(bytes) => {
                let half = self.count / 2;
                let (first, second) = bytes.split_at(items_of(bytes).take(half).map(item_len).sum());
                [Self::leaf(&[first], half), Self::leaf(&[second], self.count - half)]
            }
            TreeNode::Branch(children) => {
                let (first, second) = children.split_at(children.len() / 2);
                [first, second].map(|half| Self::branch(half.to_vec().into()))
            }
        };
        halves.into_iter().flat_map(Self::split).collect()
    }

    /// Joins two neighbours if they fill at most half a node. A fuller one could be split again by the next change.
    fn join(&self, next: &Self) -> Option<Self> {
        match (&self.node, &next.node) {
            (TreeNode::Leaf(first), TreeNode::Leaf(second)) if first.len() + second.len() <= LEAF_LEN_MAX / 2 => {
                Some(Self::leaf(&[first, second], self.count + next.count))
            }
            (TreeNode::Branch(first), TreeNode::Branch(second)) if first.len() + second.len() <= CHILDREN_MAX / 2 => {
                Some(Self::branch([&first[..], second].concat().into()))
            }
            _ => None,
        }
    }
}

impl Default for ItemTree {
    fn default() -> Self {
        Self { count: 0, encoded_len: 0, memory_len: 0, node: TreeNode::Leaf(Bytes::new()) }
    }
}

fn child_for(children: &[ItemTree], name: &[u8]) -> usize {
    children[1..].partition_point(|child| child.first_name() <= name)
}

/// Removes, splits or joins the child that has just changed, if it needs that.
fn rebalance(children: &mut Vec<ItemTree>, index: usize) {
    if children[index].count == 0 {
        children.remove(index);
    } else if children[index].is_too_wide() {
        let parts = mem::take(&mut children[index]).split();
        children.splice(index..=index, parts);
    } else {
        let first = index.saturating_sub(1);
        if let Some(joined) = children.get(first + 1).and_then(|second| children[first].join(second)) {
            children.splice(first..=first + 1, [joined]);
        }
    }
}

/// Returns where the name and the value of the item at `offset` are.
#[inline]
#[must_use]
pub fn item_at(bytes: &[u8], offset: usize) -> Option<(Range<usize>, Range<usize>)> {
    let part_at = |offset: usize| {
        let len = u32::from_be_bytes(*bytes.get(offset..)?.first_chunk()?) as usize;
        let end = (offset + LEN_LEN).checked_add(len)?;
        (end <= bytes.len()).then_some(offset + LEN_LEN..end)
    };
    let name = part_at(offset)?;
    Some((name.clone(), part_at(name.end)?))
}

/// Appends an item to a collection's bytes.
#[inline]
pub fn put_item(bytes: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    for part in [name, value] {
        // A request is far shorter than 4 GiB.
        bytes.put_u32(part.len() as u32);
        bytes.put_slice(part);
    }
}

fn items_of(bytes: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut offset = 0;
    iter::from_fn(move || {
        let (name, value) = item_at(bytes, offset)?;
        offset = value.end;
        Some((&bytes[name], &bytes[value]))
    })
}

fn item_len((name, value): (&[u8], &[u8])) -> usize {
    2 * LEN_LEN + name.len() + value.len()
}
