//! Keeps an edit of several keys whole on its way to the backup (K8).
//!
//! The owner reads the states of all such keys at one moment. If they need several pages, these form a *round*, and the
//! backup stores none before it has the last.

use std::collections::BTreeMap;

use super::PatchBases;
use crate::{
    Key,
    group::{
        copies::{
            CopyParts,
            outbox::{ChangedKey, CopyCause},
        },
        moves::{
            contents::KeyLocation,
            page::{PageWriter, fresh_value},
        },
    },
    placement::Slot,
    store::{EvictionRank, Hit},
};

/// The state of a key, as read from the owner's store.
pub(in crate::group::copies) struct CopiedState {
    hit: Option<Hit>,
    rank: Option<EvictionRank>,
    slot: Slot,
    tenure: u32,
}

impl CopiedState {
    /// Returns `None` if the store does not know the state. A key that has yet to arrive, or whose slot is being
    /// purged, would look deleted, and the backup would drop what may be the last copy of its value.
    pub(in crate::group::copies) fn read(parts: &CopyParts, ChangedKey { key, cause }: &ChangedKey) -> Option<Self> {
        let store = parts.cache.store();
        let now = parts.cache.now();
        let slot = match cause {
            CopyCause::Write(write) => write.slot,
            CopyCause::Fill | CopyCause::Removal => parts.cache.slot_of(key),
        };
        let tenure = parts.tenures.of(slot);
        let KeyLocation::OwnStore = parts.contents.locate(key, slot) else { return None };
        let hit = fresh_value(store, key.as_bytes(), now);
        let rank = match cause {
            CopyCause::Fill => store.rank_of(key.as_bytes(), now),
            CopyCause::Write(_) | CopyCause::Removal => None,
        };
        let has_kept_slot = parts.tenures.of(slot) == tenure;
        has_kept_slot.then_some(Self { hit, rank, slot, tenure })
    }

    /// Adds the state to a page for the backup that has these `bases`.
    pub(super) fn write(self, key: &Key, writer: &mut PageWriter<'_>, bases: &mut PatchBases) {
        // The page has this large value already.
        if bases.in_flight().iter().any(|entry| entry.key == *key) {
            return;
        }
        let entry = writer.describe(self.hit.as_ref(), self.rank);
        match bases.advance(key, entry.as_ref()) {
            Some(patch) => writer.add_patch(patch),
            None => writer.add_entry(key, entry),
        }
    }
}

/// The states that the next pages have to carry.
#[derive(Default)]
pub(in crate::group::copies) struct PageRound {
    pub(in crate::group::copies) states: BTreeMap<Key, CopiedState>,
    pub(in crate::group::copies) sent_pages: u32,
}

impl PageRound {
    /// Adds a key, and returns the length of its value.
    pub(in crate::group::copies) fn add(&mut self, parts: &CopyParts, changed: &ChangedKey) -> usize {
        if self.states.contains_key(&changed.key) {
            return 0;
        }
        let Some(state) = CopiedState::read(parts, changed) else { return 0 };
        let len = state.hit.clone().and_then(Hit::into_value).map_or(0, |value| value.len());
        self.states.insert(changed.key.clone(), state);
        len
    }

    /// Leaves out the slots that were purged while their keys were read, since only some of those keys are here.
    pub(in crate::group::copies) fn drop_purged_slots(&mut self, parts: &CopyParts) {
        // Each slot's tenure is read once, so that a concurrent purge can't drop only some of its keys.
        let mut tenures = BTreeMap::new();
        self.states.retain(|_, state| {
            let tenure = tenures.entry(state.slot).or_insert_with(|| parts.tenures.of(state.slot));
            *tenure == state.tenure
        });
    }
}
