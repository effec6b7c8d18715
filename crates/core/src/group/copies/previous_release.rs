//! Keeps copies together with a node of the previous release.
//!
//! Such a node takes labels one at a time. Its pages have no large values: their receiver gets those one by one, and so
//! it does with the collections whose patches don't apply.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use super::{CopyParts, GroupCopies};
use crate::{
    Error, Key, Version,
    group::{
        errors::unreachable_error,
        moves::{
            page::{PAGE_TIMEOUT, fresh_value},
            previous_release::{get_values, omit_large_values},
        },
    },
    message::{
        AnnouncedLabel, BackupOp, CopyLabel, CopyReceipt, CopyStart, CopyUpdate, LabelStage, PeerError,
        ProtocolVersion, PushedEntry,
    },
    placement::{Slot, SlotSet},
};

/// The values that the page in flight of each copy only refers to. The backup must get these, and not later ones.
#[derive(Default)]
pub(super) struct PinnedValues(Mutex<BTreeMap<Version, Vec<PushedEntry>>>);

/// Keeps the values of one page pinned.
pub(super) struct ValuePin(Arc<CopyParts>, Version);

impl Drop for ValuePin {
    fn drop(&mut self) {
        self.0.pinned.0.lock().remove(&self.1);
    }
}

/// Takes the large values out of an update for such a backup. `whole` has them, and the collections behind patches.
pub(super) fn pin_large_values(parts: &Arc<CopyParts>, op: &mut BackupOp, whole: &[PushedEntry]) -> Option<ValuePin> {
    let BackupOp::Update(CopyUpdate { label, page, .. }) = op else { return None };
    omit_large_values(page);
    parts.pinned.0.lock().insert(label.id, whole.to_vec());
    Some(ValuePin(parts.clone(), label.id))
}

/// Returns the value of `key` in the copy `id`, if this node holds that copy or is its owner.
pub(in crate::group) fn large_value(copies: &GroupCopies, id: Version, key: &Key) -> Option<PushedEntry> {
    let CopyParts { cluster, cache, pinned, backup, .. } = &*copies.0;
    if let Some(entry) = pinned.0.lock().get(&id).and_then(|values| values.iter().find(|entry| entry.key == *key)) {
        return Some(entry.clone());
    }
    let hit = match backup.value(id, key) {
        Ok(held) => held,
        Err(_) if id.incarnation() == cluster.identity().incarnation() => {
            fresh_value(cache.store(), key.as_bytes(), cache.now())
        }
        Err(_) => None,
    };
    cache.describe(&hit?, None, cache.now())
}

/// Gets the values that such an `owner` has left out of an update, and those whose patches don't apply.
pub(super) async fn add_whole_values(parts: &CopyParts, owner: &str, update: &mut CopyUpdate) -> Result<(), Error> {
    let CopyUpdate { label, page, .. } = update;
    let mut keys = parts.backup.apply_patches(page);
    keys.append(&mut page.omitted);
    if keys.is_empty() {
        return Ok(());
    }
    let unreached = || unreachable_error("the backup can't get a large value from its owner");
    let owner = parts.cluster.link_to(owner).ok_or_else(unreached)?;
    let add = |key, entry| match entry {
        Some(entry) => page.entries.push(entry),
        None => page.removed.push(key),
    };
    get_values(&parts.cache, owner, label.id, keys, add).await.map_err(|_| unreached())
}

pub(super) fn is_run_by(parts: &CopyParts, member: &str) -> bool {
    let version = parts.cluster.link_to(member).and_then(|peer| peer.protocol_version());
    version == Some(ProtocolVersion::PREVIOUS_RELEASE)
}

/// Such a node drops its older copies as soon as it hears of a label, so it is not told of slots that are still arriving.
/// It need not know those, because it is never a witness (K3).
pub(super) async fn announce(parts: &CopyParts, to: &str, labels: &[AnnouncedLabel]) -> Result<CopyReceipt, PeerError> {
    let begin = |label, slots| BackupOp::Begin { label, slots, start: CopyStart::Elsewhere };
    // The lowest label changes nothing, and shows whether the node can hold copies.
    let probe = begin(CopyLabel::NONE, Slot::all().take(1).collect());
    let receipt = parts.call_for_receipt(to, probe, PAGE_TIMEOUT).await?;
    let mut refused = SlotSet::default();
    for announced in labels.iter().filter(|announced| announced.stage != LabelStage::Arriving) {
        let receipt = parts.call_for_receipt(to, begin(announced.label, announced.slots.clone()), PAGE_TIMEOUT).await?;
        refused = refused.union(&receipt.refused);
    }
    if !is_run_by(parts, to) {
        return Err(PeerError::interrupted("the member has been upgraded meanwhile"));
    }
    Ok(CopyReceipt { refused, ..receipt })
}
