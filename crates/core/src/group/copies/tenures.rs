//! [`SlotTenures`]: what a write has to know of its slot while it waits for its copy.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use crate::placement::{Slot, SlotSet};

/// A *tenure* is a period in which the store keeps a slot's values.
pub(super) struct SlotTenures(Box<[SlotCounters]>);

#[derive(Default)]
struct SlotCounters {
    /// Rises whenever the slot becomes absent.
    tenure: AtomicU32,
    /// The writes that may have committed, and whose copies are not confirmed yet.
    running_writes: AtomicU32,
}

impl Default for SlotTenures {
    fn default() -> Self {
        Self(Slot::all().map(|_| SlotCounters::default()).collect())
    }
}

impl SlotTenures {
    fn counters(&self, slot: Slot) -> &SlotCounters {
        &self.0[usize::from(slot.number())]
    }

    /// While this number is unchanged, the store has kept the slot's values.
    pub(super) fn of(&self, slot: Slot) -> u32 {
        self.counters(slot).tenure.load(SeqCst)
    }

    pub(super) fn end(&self, slots: &SlotSet) {
        for slot in slots.iter() {
            self.counters(slot).tenure.fetch_add(1, SeqCst);
        }
    }

    pub(super) fn begin_write(&self, slot: Slot) {
        self.counters(slot).running_writes.fetch_add(1, SeqCst);
    }

    pub(super) fn end_write(&self, slot: Slot) {
        self.counters(slot).running_writes.fetch_sub(1, SeqCst);
    }

    /// Returns those of `slots` in which a write waits for its copy.
    pub(super) fn being_written(&self, slots: &SlotSet) -> SlotSet {
        slots.iter().filter(|slot| self.counters(*slot).running_writes.load(SeqCst) > 0).collect()
    }
}
