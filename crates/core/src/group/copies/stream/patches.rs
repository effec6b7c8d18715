//! Sends only what has changed in a large collection (K9).
//!
//! A patch travels as an entry whose bytes are the version that it applies to, followed by the changes.

use std::{collections::HashMap, time::Duration};

use bytes::{Buf, BufMut};
use tokio::time::Instant;

use crate::{
    Key, Value, Version,
    group::cache::LocalCache,
    message::{PUSH_VALUE_LEN_MAX, PushedEntry},
    store::{Hit, ItemTree},
    support::RandomState,
    types::HybridTime,
};

/// Leaves room for the version and the value's metadata.
const PATCH_LEN_MAX: usize = PUSH_VALUE_LEN_MAX - (1 << 10);

/// How often an owner forgets the collections that have expired or moved away.
const TIDY_INTERVAL: Duration = Duration::from_secs(5);

/// The state of a value to which a patch applies.
struct PatchBase {
    version: Version,
    /// A value without a tree can only be confirmed as unchanged.
    tree: Option<ItemTree>,
}

/// The version of each large value that one backup has. The trees share their memory with the owner's own values.
#[derive(Default)]
pub(in crate::group::copies) struct PatchBases {
    confirmed: HashMap<Key, PatchBase, RandomState>,
    in_flight: Vec<(Key, PatchBase)>,
    tidied_at: Option<Instant>,
}

impl PatchBases {
    /// Records that the backup is about to get this state of `key`. Returns a patch, if one will do.
    #[inline]
    pub(in crate::group::copies) fn advance(&mut self, key: &Key, entry: Option<&PushedEntry>) -> Option<Value> {
        let base = if self.confirmed.is_empty() { None } else { self.confirmed.remove(key) };
        let entry = entry?;
        let value = entry.value.as_ref()?;
        let version = entry.meta.version;
        if value.tree().is_none() && value.len() <= PUSH_VALUE_LEN_MAX {
            return None;
        }
        let next_base = PatchBase { version, tree: value.tree().cloned() };
        self.in_flight.push((key.clone().detached(), next_base));
        let base = base?;
        let mut patch = Vec::new();
        patch.put_u64(base.version.reading().to_bits());
        patch.put_u32(base.version.incarnation());
        if version != base.version {
            let tree = value.tree()?;
            let base_tree = base.tree?;
            let changes = tree.patch_from(&base_tree, PATCH_LEN_MAX)?;
            patch.extend(changes);
        }
        Some(value.with_bytes(patch.into()))
    }

    pub(in crate::group::copies) fn has(&self, key: &Key) -> bool {
        self.confirmed.get(key).is_some_and(|base| base.tree.is_some())
    }

    pub(in crate::group::copies) fn confirm(&mut self) {
        self.confirmed.extend(self.in_flight.drain(..));
    }

    /// The backup may have either version now, or may not know patches. So it gets the whole collections next.
    pub(in crate::group::copies) fn discard_in_flight(&mut self) {
        self.in_flight.clear();
    }

    pub(in crate::group::copies) fn tidy(&mut self, cache: &LocalCache, now: Instant) {
        if self.confirmed.is_empty() {
            return;
        }
        let is_due = self.tidied_at.is_none_or(|at| at + TIDY_INTERVAL <= now);
        if is_due {
            self.tidied_at = Some(now);
            self.confirmed.retain(|key, base| {
                let is_tree_in_use = base.tree.as_ref().is_some_and(ItemTree::is_shared);
                is_tree_in_use || cache.peek_main(key).is_some()
            });
        }
    }
}

/// Returns the entry that `patch` makes of the `held` one, or `None` if it is for another version.
pub(in crate::group::copies) fn apply_patch(patch: &PushedEntry, held: Hit) -> Option<PushedEntry> {
    let value = patch.value.as_ref()?;
    let mut changes = &value[..];
    let reading = changes.try_get_u64().ok()?;
    let incarnation = changes.try_get_u32().ok()?;
    let base = Version::new(HybridTime::from_bits(reading), incarnation);
    if held.meta().version != base {
        return None;
    }
    let held = held.into_value()?;
    let tree = held.tree().cloned().or_else(|| ItemTree::parse(&held))?;
    let patched = tree.patched(changes)?;
    Some(PushedEntry { value: Some(value.with_tree(patched)), ..patch.clone() })
}
