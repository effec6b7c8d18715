//! Two counters that change their keys as Redis's scripts and large collections do, so that one checker covers all.
//!
//! The steps of both are the amount to add and the key, and their result is the sum.

use std::{iter, sync::Arc};

use bytes::{Buf, Bytes};
use larder_core::{
    Error, Key, Node, Value,
    internal::{Draft, EditScope, Editor, ItemTree, KeyScope},
};

use crate::{
    plan::LARGE_VALUE_LEN,
    values::{padded, parse_id},
};

pub(crate) const SCRIPT: &str = "script";
pub(crate) const LARGE_SCRIPT: &str = "large-script";
pub(crate) const COLLECTION: &str = "collection";

/// The lengths of a large script's further values. They need two pages of a copy, and one travels on its own (K8).
const LARGE_SCRIPT_LENS: [usize; 7] = [60 << 10, 60 << 10, 60 << 10, 60 << 10, 60 << 10, LARGE_VALUE_LEN, 0];

/// A collection has an item for every two bits of its sum.
const ITEMS_LEN: u8 = 32;

pub(crate) fn add_editors(node: &Node) {
    node.add_editor(Arc::new(Script { name: SCRIPT, further_lens: &[0, 0] }));
    node.add_editor(Arc::new(Script { name: LARGE_SCRIPT, further_lens: &LARGE_SCRIPT_LENS }));
    node.add_editor(Arc::new(Collection));
}

pub(crate) fn steps(by: u64, key: &Key) -> Bytes {
    [&by.to_be_bytes(), key.as_bytes()].concat().into()
}

/// Returns the sum in a collection. For a damaged one it is a sum that no increments have.
pub(crate) fn collection_sum(value: &Value) -> u64 {
    sum_of(&items_of(value))
}

/// Keeps the same sum in several keys. If they differ, it starts again from 0, so half an edit shows as a lost counter.
struct Script {
    name: &'static str,
    further_lens: &'static [usize],
}

impl Editor for Script {
    fn name(&self) -> &'static str {
        self.name
    }

    fn scope(&self, steps: &[u8]) -> Result<EditScope, Error> {
        let key = String::from_utf8_lossy(&steps[size_of::<u64>()..]);
        let further = (0..self.further_lens.len()).map(|index| format!("{key}/{index}"));
        let keys = iter::once(key.to_string()).chain(further).map(Key::new).collect::<Result<_, _>>()?;
        Ok(EditScope::Keys(KeyScope { keys, is_read_only: false }))
    }

    fn apply(&self, mut steps: &[u8], drafts: &mut [Draft]) -> Result<Bytes, Error> {
        let sum_in = |draft: &Draft| draft.value().map_or(0, |value| parse_id(value));
        let first = sum_in(&drafts[0]);
        let is_whole = drafts.iter().all(|draft| sum_in(draft) == first);
        let sum = steps.get_u64().saturating_add(if is_whole { first } else { 0 });
        for (draft, len) in drafts.iter_mut().zip(iter::once(&0).chain(self.further_lens)) {
            draft.update(padded(sum, *len));
        }
        Ok(sum.to_be_bytes().to_vec().into())
    }
}

/// Counts each increment in an item of its own, so that its copy gets a patch, and a missed patch stays visible (K9).
struct Collection;

impl Editor for Collection {
    fn name(&self) -> &'static str {
        COLLECTION
    }

    fn apply(&self, mut steps: &[u8], drafts: &mut [Draft]) -> Result<Bytes, Error> {
        let draft = &mut drafts[0];
        let item = |count: u8| [count; LARGE_VALUE_LEN / ITEMS_LEN as usize];
        let mut items = draft.value().map(items_of).unwrap_or_default();
        if draft.value().is_none() {
            (0..ITEMS_LEN).for_each(|index| items.set(&[index], Some(&item(0))));
        }
        let name = [(steps.get_u64().trailing_zeros() / 2) as u8];
        if let Some(old) = items.get(&name) {
            items.set(&name, Some(&item(old[0] + 1)));
        }
        let sum = sum_of(&items);
        draft.update(Value::from("").with_tree(items));
        Ok(sum.to_be_bytes().to_vec().into())
    }
}

fn items_of(value: &Value) -> ItemTree {
    value.tree().cloned().or_else(|| ItemTree::parse(value)).unwrap_or_default()
}

fn sum_of(items: &ItemTree) -> u64 {
    let amounts = (0..ITEMS_LEN).map(|index| Some(u64::from(items.get(&[index])?[0]) << (2 * index)));
    amounts.sum::<Option<u64>>().unwrap_or(u64::MAX)
}
