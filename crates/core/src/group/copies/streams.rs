//! [`CopyStreams`]: an owner's streams, and the one that each slot's writes wait for.

use std::collections::BTreeMap;

use super::{
    outbox::{ChangedKey, CopyCause},
    stream::{CopyStream, StreamRole},
};
use crate::{
    Key, Version,
    message::PeerEntry,
    placement::{Slot, SlotSet},
};

/// A slot is in at most two streams: one that its writes wait for, and a staged one.
pub(super) struct CopyStreams {
    /// By the IDs of their labels.
    by_id: BTreeMap<Version, CopyStream>,
    routes: Box<[Route]>,
    /// Whether a key has made an announcement due.
    pub(super) has_news: bool,
}

/// The IDs of a slot's streams, which may have ended since.
#[derive(Clone, Copy, Default)]
struct Route {
    current: Option<Version>,
    staged: Option<Version>,
}

impl Default for CopyStreams {
    fn default() -> Self {
        Self { by_id: BTreeMap::new(), routes: Slot::all().map(|_| Route::default()).collect(), has_news: false }
    }
}

impl CopyStreams {
    pub(super) fn iter(&self) -> impl Iterator<Item = &CopyStream> {
        self.by_id.values()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut CopyStream> {
        self.by_id.values_mut()
    }

    pub(super) fn get_mut(&mut self, id: Version) -> Option<&mut CopyStream> {
        self.by_id.get_mut(&id)
    }

    pub(super) fn retain(&mut self, mut is_kept: impl FnMut(&CopyStream) -> bool) {
        self.by_id.retain(|_, stream| is_kept(stream));
    }

    fn route(&self, slot: Slot) -> Route {
        self.routes[usize::from(slot.number())]
    }

    fn with_slot(&self, id: Option<Version>, slot: Slot) -> Option<&CopyStream> {
        self.by_id.get(&id?).filter(|stream| stream.slots.contains(slot))
    }

    /// Returns the stream that the writes of `slot` wait for.
    pub(super) fn current(&self, slot: Slot) -> Option<&CopyStream> {
        self.with_slot(self.route(slot).current, slot)
    }

    pub(super) fn staged(&self, slot: Slot) -> Option<&CopyStream> {
        self.with_slot(self.route(slot).staged, slot)
    }

    /// Returns the slots of the streams that are `chosen`, without those that a member has refused.
    pub(super) fn accepted_where(&self, chosen: impl Fn(&CopyStream) -> bool) -> SlotSet {
        SlotSet::union_of(self.iter().filter(|stream| chosen(stream)).map(CopyStream::accepted))
    }

    /// Adds a stream. A staged one replaces only other staged ones.
    pub(super) fn insert(&mut self, stream: CopyStream) {
        let id = Some(stream.label.id);
        let is_staged = stream.role == StreamRole::Staged;
        self.give_up_where(&stream.slots, |other| !is_staged || other.role == StreamRole::Staged);
        for slot in stream.slots.iter() {
            let route = &mut self.routes[usize::from(slot.number())];
            if is_staged {
                route.staged = id;
            } else {
                *route = Route { current: id, staged: None };
            }
        }
        self.by_id.insert(stream.label.id, stream);
    }

    /// Like [`insert`](Self::insert), for a stream that goes on with all streams of its slots.
    pub(super) fn merge_into(&mut self, mut merged: CopyStream) {
        let (earlier, others): (BTreeMap<_, _>, _) =
            std::mem::take(&mut self.by_id).into_iter().partition(|(_, it)| !it.slots.is_disjoint(&merged.slots));
        self.by_id = others;
        earlier.into_values().for_each(|earlier| merged.absorb(earlier));
        self.insert(merged);
    }

    /// Tells the stream that continues the copy from which `entry` has arrived that its backup has it too (K9).
    pub(super) fn note_arrived(&mut self, slot: Slot, entry: PeerEntry) {
        let id = self.current(slot).filter(|stream| stream.is_continued).map(|stream| stream.label.id);
        if let Some(stream) = id.and_then(|id| self.get_mut(id)) {
            stream.bases.assume(entry);
        }
    }

    /// Makes the writes of a staged stream's slots wait for it, and freezes their earlier copies (K5).
    pub(super) fn promote(&mut self, id: Version) {
        if let Some(mut stream) = self.by_id.remove(&id) {
            let refused = stream.refused.clone();
            stream.give_up(&refused);
            stream.promote();
            self.insert(stream);
        }
    }

    /// Takes `slots` out of the `chosen` streams, and ends those that have no other.
    pub(super) fn give_up_where(&mut self, slots: &SlotSet, chosen: impl Fn(&CopyStream) -> bool) {
        if !slots.is_empty() {
            for stream in self.iter_mut().filter(|stream| chosen(stream)) {
                stream.give_up(slots);
            }
            self.retain(|stream| !stream.slots.is_empty());
        }
    }

    /// Queues a key for the backups of its slot. A key without a stream is left to the scan of the next one.
    pub(super) fn push(&mut self, slot: Slot, changed: ChangedKey) {
        if let Some(id) = self.staged(slot).map(|stream| stream.label.id) {
            // A write does not wait for a staged copy.
            let cause = match changed.cause {
                CopyCause::Write(_) | CopyCause::Fill => CopyCause::Fill,
                CopyCause::Removal => CopyCause::Removal,
            };
            self.push_to(id, ChangedKey { key: changed.key.clone(), cause });
        }
        if let Some(id) = self.current(slot).map(|stream| stream.label.id) {
            self.push_to(id, changed);
        }
    }

    pub(super) fn push_joint(&mut self, slot: Slot, key: &Key) {
        let Route { staged, current } = self.route(slot);
        for id in [staged, current].into_iter().flatten() {
            if let Some(stream) = self.get_mut(id)
                && stream.slots.contains(slot)
            {
                stream.push_joint(key.clone());
            }
        }
    }

    pub(super) fn push_to(&mut self, id: Version, changed: ChangedKey) {
        let Some(stream) = self.by_id.get_mut(&id) else { return };
        if stream.announcement.note_key(matches!(changed.cause, CopyCause::Write(_))) {
            self.has_news = true;
        }
        stream.push(changed);
    }
}
