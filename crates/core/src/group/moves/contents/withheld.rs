//! The slots that a group *withholds* from misses and writes after a start, because their values may be in a member's
//! snapshot (N4). A slot is withheld whoever holds it, and never again once it has been opened.

use super::{ArrivalStage, StoreContents, take_from};
use crate::{
    Key,
    placement::{Slot, SlotSet},
};

#[derive(Default)]
pub(super) struct WithheldSlots {
    pub(super) slots: SlotSet,
    /// Those whose requests have waited long enough, and now fail at once.
    pub(super) refused: SlotSet,
    /// Those that accept saved values. A purge ends that, because another node may have served the slot.
    restoring: SlotSet,
    /// With copies, any other source has all values, because a withheld slot gets no copy and takes no partial one.
    keeps_copies: bool,
    /// Set once the node has begun to save, which counts on no further slot being opened.
    is_frozen: bool,
}

impl WithheldSlots {
    pub(super) fn note_filled_otherwise(&mut self, slots: &SlotSet) {
        if self.keeps_copies {
            self.open(slots);
        } else {
            self.restoring.remove_all(slots);
        }
    }

    fn open(&mut self, slots: &SlotSet) -> SlotSet {
        if self.is_frozen {
            return SlotSet::default();
        }
        self.refused.remove_all(slots);
        self.restoring.remove_all(slots);
        take_from(&mut self.slots, slots)
    }
}

impl StoreContents {
    /// Call this before anything else uses the group.
    pub(in crate::group::moves) fn withhold_all(&self, keeps_copies: bool) {
        let slots = Slot::all().collect();
        self.publish(&slots, false);
        self.table.lock().withheld = WithheldSlots { slots, keeps_copies, ..WithheldSlots::default() };
    }

    pub(in crate::group) fn withheld(&self) -> SlotSet {
        self.table.lock().withheld.slots.clone()
    }

    /// Keeps the withheld slots as they are for good, and returns them.
    pub(in crate::group) fn freeze_withheld(&self) -> SlotSet {
        let withheld = &mut self.table.lock().withheld;
        withheld.is_frozen = true;
        withheld.slots.clone()
    }

    /// Returns the slots whose copy has yet to be found.
    pub(in crate::group) fn searching(&self) -> SlotSet {
        self.arriving_where(|arrival| matches!(arrival.stage, ArrivalStage::Searching))
    }

    /// Returns the withheld slots that wait for absent members.
    pub(in crate::group) fn refused(&self) -> SlotSet {
        self.table.lock().withheld.refused.clone()
    }

    /// Makes the requests of exactly these slots fail at once.
    pub(in crate::group) fn refuse_withheld(&self, slots: &SlotSet) {
        let withheld = &mut self.table.lock().withheld;
        let refused = slots.intersection(&withheld.slots);
        if withheld.refused != refused {
            withheld.refused = refused;
            self.changed.send_replace(());
        }
    }

    /// Lets requests use `slots` without any saved values.
    pub(in crate::group) fn stop_withholding(&self, slots: &SlotSet) {
        let mut table = self.table.lock();
        let opened = table.withheld.open(slots);
        if !opened.is_empty() {
            self.publish(&opened.intersection(&table.complete), true);
            self.changed.send_replace(());
        }
    }

    /// Makes exactly these slots accept saved values.
    pub(in crate::group) fn begin_restoring(&self, slots: &SlotSet) {
        let withheld = &mut self.table.lock().withheld;
        withheld.restoring = slots.intersection(&withheld.slots);
    }

    pub(in crate::group) fn cancel_restoring(&self, slots: &SlotSet) {
        self.table.lock().withheld.restoring.remove_all(slots);
    }

    pub(in crate::group) fn restoring(&self) -> SlotSet {
        self.table.lock().withheld.restoring.clone()
    }

    /// Runs `store` if `slot` accepts saved values. Called under the key's lock in the flight table.
    pub(in crate::group) fn if_restoring(&self, slot: Slot, store: impl FnOnce()) {
        let table = self.table.lock();
        if table.withheld.restoring.contains(slot) {
            store();
        }
    }

    /// Opens those of `slots` that have accepted saved values throughout, and returns them.
    pub(in crate::group) fn finish_restoring(&self, slots: &SlotSet, slot_of: impl Fn(&Key) -> Slot) -> SlotSet {
        let mut table = self.table.lock();
        let restored = table.withheld.restoring.intersection(slots).intersection(&table.present());
        let restored = table.withheld.open(&restored);
        table.take_from_arrivals(&restored);
        self.mark_complete(&mut table, &restored, slot_of);
        restored
    }
}
