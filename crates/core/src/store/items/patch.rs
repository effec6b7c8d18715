//! A *patch* turns one version of an [`ItemTree`] into another, so that a copy need not get the whole collection.
//!
//! A patch has the form of a collection. The value of a removed item is empty, and that of any other is the byte 1
//! followed by the item's new value.

use std::{cmp::Reverse, iter, ptr, sync::Arc};

use super::{ItemTree, TreeNode, item_at, items_of, put_item};

const IS_SET: u8 = 1;

impl ItemTree {
    /// Returns the names of the items that differ from those of `old`, each with its new value unless it was removed.
    /// That takes time in proportion to the changes if one tree is a version of the other.
    pub fn changes_from<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> {
        let [mut old, mut new] = unshared_leaves([old, self]).map(|it| it.into_iter().flat_map(items_of).peekable());
        let pairs = iter::from_fn(move || {
            let name = [old.peek(), new.peek()].into_iter().flatten().map(|(name, _)| *name).min()?;
            Some((name, old.next_if(|item| item.0 == name), new.next_if(|item| item.0 == name)))
        });
        pairs.filter(|(_, before, after)| before != after).map(|(name, _, after)| (name, after.map(|(_, value)| value)))
    }

    /// Returns the patch from `old` to this tree, unless it is longer than `len_max`.
    pub(crate) fn patch_from(&self, old: &Self, len_max: usize) -> Option<Vec<u8>> {
        let mut patch = Vec::new();
        for (name, value) in self.changes_from(old) {
            put_item(&mut patch, name, &value.map(|value| [&[IS_SET], value].concat()).unwrap_or_default());
            if patch.len() > len_max {
                return None;
            }
        }
        Some(patch)
    }

    /// Returns `None` if the patch is malformed.
    pub(crate) fn patched(mut self, patch: &[u8]) -> Option<Self> {
        let mut offset = 0;
        while offset < patch.len() {
            let (name, change) = item_at(patch, offset)?;
            offset = change.end;
            match &patch[change] {
                [] => self.set(&patch[name], None),
                [IS_SET, value @ ..] => self.set(&patch[name], Some(value)),
                _ => return None,
            }
        }
        Some(self)
    }

    fn is_same_node(&self, other: &Self) -> bool {
        match (&self.node, &other.node) {
            (TreeNode::Leaf(one), TreeNode::Leaf(other)) => ptr::eq::<[u8]>(&raw const **one, &raw const **other),
            (TreeNode::Branch(one), TreeNode::Branch(other)) => Arc::ptr_eq(one, other),
            _ => false,
        }
    }
}

/// Returns the leaves of each tree that the other does not share, in order. It skips a shared branch in one step.
fn unshared_leaves(trees: [&ItemTree; 2]) -> [Vec<&[u8]>; 2] {
    let mut pending = trees.map(|tree| vec![tree]);
    let mut leaves = [Vec::new(), Vec::new()];
    loop {
        let side = match (pending[0].last(), pending[1].last()) {
            (Some(one), Some(other)) if one.is_same_node(other) => {
                pending.iter_mut().for_each(|nodes| _ = nodes.pop());
                continue;
            }
            // The node that begins earlier, or else the larger one, can't be a part of the other.
            (Some(one), Some(other)) => usize::from(
                (other.first_name(), Reverse(other.memory_len)) < (one.first_name(), Reverse(one.memory_len)),
            ),
            (Some(_), None) => 0,
            (None, _) => 1,
        };
        match pending[side].pop().map(|tree| &tree.node) {
            Some(TreeNode::Leaf(bytes)) => leaves[side].push(&bytes[..]),
            Some(TreeNode::Branch(children)) => pending[side].extend(children.iter().rev()),
            None => return leaves,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_change_shares_all_but_its_leaf() {
        let mut tree = ItemTree::default();
        for number in 0..3_000_u32 {
            let old = tree.clone();
            tree.set(&number.reverse_bits().to_be_bytes(), Some(&[0; 400]));
            let [gone, added] = unshared_leaves([&old, &tree]);
            assert!(gone.len() == 1 && added.len() <= 2, "{number}");
        }
    }
}
