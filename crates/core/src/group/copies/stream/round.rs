//! Keeps an edit of several keys whole on its way to the backup (K8).
//!
//! The owner reads the states of all such keys at one moment. If they need several pages, these form a *round*, and the
//! backup stores none before it has the last.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::group::copies::{
    CopyParts,
    contents::KeyLocation,
    outbox::{ChangedKey, CopyCause},
    page::fresh_value,
};
use crate::{
    Key, Version,
    placement::Slot,
    store::{EvictionRank, Hit},
};

/// The state of a key, as read from the owner's store.
pub(in crate::group::copies) struct CopiedState {
    pub(in crate::group::copies) hit: Option<Hit>,
    pub(in crate::group::copies) rank: Option<EvictionRank>,
    slot: Slot,
    tenure: u32,
}

impl CopiedState {
    /// Returns `None` if the store does not know the state. A key that has yet to arrive, or whose slot is being
    /// purged, would look deleted, and the backup would drop what may be the last copy of its value.
    pub(in crate::group::copies) fn read(parts: &CopyParts, ChangedKey { key, cause }: &ChangedKey) -> Option<Self> {
        let store = parts.cache.store();
        let now = parts.cache.now();
        let slot = parts.cache.slot_of(key);
        let tenure = parts.contents.tenure(slot);
        let KeyLocation::OwnStore = parts.contents.locate(key, slot) else { return None };
        let hit = fresh_value(store, key.as_bytes(), now);
        let rank = match cause {
            CopyCause::Fill => store.rank_of(key.as_bytes(), now),
            CopyCause::Write(_) | CopyCause::Removal => None,
        };
        let has_kept_slot = parts.contents.tenure(slot) == tenure;
        has_kept_slot.then_some(Self { hit, rank, slot, tenure })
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
            let tenure = tenures.entry(state.slot).or_insert_with(|| parts.contents.tenure(state.slot));
            *tenure == state.tenure
        });
    }
}

/// The values that the page in flight of each copy only refers to. The backup must get these, and not later ones.
#[derive(Default)]
pub(in crate::group::copies) struct PinnedValues(Mutex<BTreeMap<Version, Vec<(Key, Hit)>>>);

impl PinnedValues {
    pub(in crate::group::copies) fn pin(&self, copy: Version, values: Vec<(Key, Hit)>) {
        if !values.is_empty() {
            self.0.lock().insert(copy, values);
        }
    }

    pub(in crate::group::copies) fn get(&self, copy: Version, key: &Key) -> Option<Hit> {
        let by_copy = self.0.lock();
        let values = by_copy.get(&copy)?;
        let (_, hit) = values.iter().find(|(pinned, _)| pinned == key)?;
        Some(hit.clone())
    }

    pub(in crate::group::copies) fn release(&self, copy: Version) {
        self.0.lock().remove(&copy);
    }
}
