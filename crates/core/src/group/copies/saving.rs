//! What a group with copies saves at a clean stop, besides its own values (N4).

use super::GroupCopies;
use crate::{
    message::{SavedSlots, SavedView, SlotTimes},
    placement::{Slot, SlotSet},
    store::MemoryStore,
    types::HybridTime,
};

/// The second copies that a stopping node saves.
#[derive(Default)]
pub(in crate::group) struct FrozenCopies {
    pub(in crate::group) saved: Vec<SavedSlots>,
    /// Their slots with values in the group's own store, and those with values in the store of copies.
    pub(in crate::group) parked: SlotSet,
    pub(in crate::group) held: SlotSet,
}

impl GroupCopies {
    /// Adds the latest label that this node knows of each slot.
    pub(in crate::group) fn add_labels(&self, times: &mut SlotTimes) {
        let all = Slot::all().collect();
        let (held, announced) = self.0.backup.with_ledger(|ledger| (ledger.latest(&all), ledger.announced(&all)));
        for (label, slots) in held.into_iter().chain(announced.into_iter().map(|it| (it.label, it.slots))) {
            times.raise(&slots, label.id.reading());
        }
    }

    /// Describes the latest complete copies of `slots` that this node holds. Only a quorum of records can show that such a
    /// copy is still the latest, and only if every owner has its labels recorded (K3).
    pub(in crate::group) fn freeze(&self, slots: &SlotSet, view: &SavedView) -> FrozenCopies {
        let (cluster, backup) = (&self.0.cluster, &self.0.backup);
        if !cluster.needs_quorum() || !backup.has_coverage() {
            return FrozenCopies::default();
        }
        let (now, now_ms) = (cluster.now(), cluster.next_version().reading().wall_ms());
        backup.with_ledger(|ledger| {
            let (latest, mut saved) = (ledger.latest(slots), Vec::new());
            for copy in ledger.held.iter().filter(|copy| copy.stage.can_be_continued() && !copy.is_partial) {
                let Some(slots) = latest.get(&copy.label) else { continue };
                let mut at = HybridTime::before(now_ms, now.since(copy.relied_on_at));
                if copy.owner.0 != *cluster.name() {
                    // Its owner had the slots when it issued the label, however recently they have moved.
                    at = at.max(copy.label.id.reading());
                }
                let view = SavedView { at, ..view.clone() };
                saved.push(SavedSlots {
                    slots: slots.intersection(&copy.slots),
                    view,
                    label: Some(copy.label.id.reading()),
                });
            }
            let slots = SlotSet::union_of(saved.iter().map(|saved| &saved.slots));
            FrozenCopies {
                parked: slots.intersection(&ledger.unmoved),
                held: slots.difference(&ledger.outdated),
                saved,
            }
        })
    }

    pub(in crate::group) fn held_store(&self) -> &MemoryStore {
        &self.0.backup.stores.copies
    }

    /// Makes this node report a loss if it starts any of `slots` empty, because they had values before its start.
    pub(in crate::group) fn expect_values(&self, slots: &SlotSet) {
        self.0.history.lock().note_dropped(slots);
    }
}
