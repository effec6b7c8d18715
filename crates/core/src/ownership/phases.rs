//! [`PublishedPhases`]: each slot's phase as requests see it, so that a cache hit checks its slot without a lock.

use std::sync::{
    Arc,
    atomic::{AtomicU8, Ordering},
};

use crate::placement::{SLOT_COUNT, Slot, SlotSet};

/// Whether and how this node serves requests for a slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum SlotPhase {
    /// Another node serves the slot.
    Inactive,
    /// A claim is pending, and requests wait for the response.
    Claiming,
    /// The response to the claim is late, so reads proceed while writes still wait.
    ReadOnly,
    /// This node serves reads and writes as the owner.
    Active,
    /// The view has moved the slot, but the new owner may not know yet and has not claimed it. This node still serves
    /// reads.
    GracePeriod,
}

/// Flag in a slot's phase byte: this node holds the slot, but requests wait until its peers have said whether they
/// served it too (W5).
const BLOCKED: u8 = 8;

/// One atomic byte for each slot. Clones share the bytes.
///
/// Only the [`ClaimTable`](super::table::ClaimTable) writes them, under its lock. When the node gains a slot, the
/// stores are updated before the byte; when it loses one, after. That way a request never sees a store that is not
/// ready.
#[derive(Clone)]
pub(crate) struct PublishedPhases(Arc<[AtomicU8]>);

impl Default for PublishedPhases {
    fn default() -> Self {
        Self((0..SLOT_COUNT).map(|_| AtomicU8::new(SlotPhase::Inactive as u8)).collect())
    }
}

impl PublishedPhases {
    #[inline]
    pub(super) fn byte(&self, slot: Slot) -> &AtomicU8 {
        &self.0[usize::from(slot.number())]
    }

    #[inline]
    pub(super) fn get(&self, slot: Slot) -> SlotPhase {
        match self.byte(slot).load(Ordering::Acquire) {
            byte if byte == SlotPhase::Active as u8 => SlotPhase::Active,
            byte if byte == SlotPhase::ReadOnly as u8 => SlotPhase::ReadOnly,
            byte if byte == SlotPhase::Claiming as u8 => SlotPhase::Claiming,
            byte if byte == SlotPhase::GracePeriod as u8 => SlotPhase::GracePeriod,
            byte if byte & BLOCKED != 0 => SlotPhase::Claiming,
            _ => SlotPhase::Inactive,
        }
    }

    #[inline]
    pub(super) fn holds(&self, slot: Slot) -> bool {
        self.byte(slot).load(Ordering::Acquire) & !BLOCKED == SlotPhase::Active as u8
    }

    pub(super) fn set(&self, slots: &SlotSet, phase: SlotPhase, is_blocked: bool) {
        let byte = if is_blocked { phase as u8 | BLOCKED } else { phase as u8 };
        slots.for_each(|slot| self.byte(slot).store(byte, Ordering::Release));
    }

    pub(super) fn set_blocked(&self, slots: &SlotSet, is_blocked: bool) {
        for slot in slots.iter() {
            if is_blocked {
                self.byte(slot).fetch_or(BLOCKED, Ordering::AcqRel);
            } else {
                self.byte(slot).fetch_and(!BLOCKED, Ordering::AcqRel);
            }
        }
    }
}
