//! Sends only what has changed in a large collection, or that a large value has only a new ttl (K9).
//!
//! A patch travels as an entry whose bytes are the version that it applies to, followed by the changes.

use std::{collections::HashMap, ptr, time::Duration};

use bytes::{Buf, BufMut};
use tokio::time::Instant;

use crate::{
    Key, Value, Version,
    group::{cache::LocalCache, moves::page::is_large},
    message::PeerEntry,
    store::{Hit, ItemTree},
    support::RandomState,
    types::HybridTime,
};

/// How often an owner forgets the collections that have expired or moved away.
const TIDY_INTERVAL: Duration = Duration::from_secs(5);

/// Returns whether it pays to remember that a backup has this entry. A large value that is no collection can at least
/// be confirmed as unchanged.
fn is_patchable(entry: &PeerEntry) -> bool {
    entry.value.as_ref().is_some_and(|value| value.tree().is_some()) || is_large(entry)
}

/// The state of each large value that one backup has. The entries share their memory with the owner's own values.
///
/// A base may be wrong, for example after a lost receipt. The backup then says that the patch does not apply.
#[derive(Default)]
pub(in crate::group::copies) struct PatchBases {
    confirmed: HashMap<Key, PeerEntry, RandomState>,
    in_flight: Vec<PeerEntry>,
    tidied_at: Option<Instant>,
}

impl PatchBases {
    /// Records that the backup is about to get this state of `key`. Returns a patch, if one will do.
    #[inline]
    pub(in crate::group::copies) fn advance(&mut self, key: &Key, entry: Option<&PeerEntry>) -> Option<PeerEntry> {
        let Some(entry) = entry.filter(|entry| is_patchable(entry)) else {
            self.forget(key);
            return None;
        };
        self.in_flight.push(PeerEntry { key: key.clone().detached(), ..entry.clone() });
        make_patch(self.confirmed.get(key)?, entry)
    }

    #[inline]
    pub(in crate::group::copies) fn forget(&mut self, key: &Key) {
        if !self.confirmed.is_empty() {
            self.confirmed.remove(key);
        }
    }

    /// Records that the backup had `entry` before this stream began.
    pub(in crate::group::copies) fn assume(&mut self, entry: PeerEntry) {
        let key = entry.key.clone().detached();
        self.confirmed.entry(key.clone()).or_insert(PeerEntry { key, ..entry });
    }

    pub(in crate::group::copies) fn absorb(&mut self, other: Self) {
        self.confirmed.extend(other.confirmed);
    }

    pub(in crate::group::copies) fn has(&self, key: &Key) -> bool {
        self.confirmed.contains_key(key)
    }

    /// Returns the whole entries behind the patches and large values that the backup has yet to confirm.
    pub(in crate::group::copies) fn in_flight(&self) -> &[PeerEntry] {
        &self.in_flight
    }

    pub(in crate::group::copies) fn confirm(&mut self) {
        self.confirmed.extend(self.in_flight.drain(..).map(|entry| (entry.key.clone(), entry)));
    }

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
                let is_tree_in_use = base.value.as_ref().and_then(Value::tree).is_some_and(ItemTree::is_shared);
                is_tree_in_use || cache.peek_main(key).is_some()
            });
        }
    }
}

/// Returns `None` if the patch would not be much shorter than the value.
fn make_patch(base: &PeerEntry, entry: &PeerEntry) -> Option<PeerEntry> {
    let value = entry.value.as_ref()?;
    let mut patch = Vec::new();
    patch.put_u64(base.meta.version.reading().to_bits());
    patch.put_u32(base.meta.version.incarnation());
    if entry.meta.version != base.meta.version && !shares_bytes(base.value.as_ref()?, value) {
        patch.extend(value.tree()?.patch_from(&tree_of(base.value.as_ref()?)?, value.len() / 2)?);
    }
    Some(PeerEntry { value: Some(value.with_bytes(patch.into())), ..entry.clone() })
}

/// An entry with a new ttl borrows the bytes of the one that it replaces.
fn shares_bytes(old: &Value, new: &Value) -> bool {
    new.tree().is_none() && ptr::eq(old.plain_bytes(), new.plain_bytes()) && old.metadata() == new.metadata()
}

/// A collection that has come from another node is flat until its first change.
fn tree_of(value: &Value) -> Option<ItemTree> {
    value.tree().cloned().or_else(|| ItemTree::parse(value))
}

/// Returns the entry that `patch` makes of the `held` one, or `None` if it is for another version.
pub(in crate::group::copies) fn apply_patch(patch: &PeerEntry, held: Hit) -> Option<PeerEntry> {
    let value = patch.value.as_ref()?;
    let mut changes = &value[..];
    let reading = changes.try_get_u64().ok()?;
    let incarnation = changes.try_get_u32().ok()?;
    let base = Version::new(HybridTime::from_bits(reading), incarnation);
    if held.meta().version != base {
        return None;
    }
    let held = held.into_value()?;
    let is_unchanged = changes.is_empty() && held.metadata() == value.metadata();
    let patched = if is_unchanged { held } else { value.with_tree(tree_of(&held)?.patched(changes)?) };
    Some(PeerEntry { value: Some(patched), ..patch.clone() })
}
