//! Tracks the slots whose write-behind records this node has recovered from its peers (B4).

use std::collections::BTreeMap;

use super::slots::SlotStates;
use crate::{
    Version,
    placement::{Slot, SlotSet},
};

impl SlotStates {
    /// Returns the held slots whose write-behind records still need recovery, each with its term. Until a slot is
    /// served, the groups don't know that its entries are arriving, and can't shield the recovered keys from them (H2).
    pub(crate) fn unrecovered(&self) -> Vec<(Slot, Version)> {
        let slots = self.active().intersection(&self.served).difference(&self.recovered);
        slots.iter().filter_map(|slot| Some((slot, self.get(slot).held_term()?))).collect()
    }

    /// Returns the active slots whose write-behind records have all been recovered.
    pub(crate) fn recovered(&self) -> SlotSet {
        self.recovered.intersection(&self.served)
    }

    /// Returns the subset of `slots` that this node still owns in its view and holds under the given terms.
    pub(crate) fn still_held(&self, slots: &[(Slot, Version)]) -> SlotSet {
        let is_held = |slot, term| self.get(slot).held_term() == Some(term) && !self.lost.contains(slot);
        slots.iter().filter(|(slot, term)| is_held(*slot, *term)).map(|(slot, _)| *slot).collect()
    }

    /// Notes that all write-behind records of `slots` have been recovered. This stays true for a slot while the node
    /// holds it under the given term (B4).
    pub(crate) fn mark_recovered(&mut self, slots: &[(Slot, Version)]) {
        let mut by_term: BTreeMap<Version, SlotSet> = BTreeMap::new();
        for (slot, term) in slots {
            by_term.entry(*term).or_default().insert(*slot);
        }
        for (term, slots) in by_term {
            self.change_all(&slots, |_, entry| entry.recovered_term = Some(term));
        }
    }

    /// Marks every slot as needing recovery again, because peers may hold more write-behind records.
    pub(crate) fn reset_recovered(&mut self) {
        let recorded = self.recovered.clone();
        self.change_all(&recorded, |_, entry| entry.recovered_term = None);
    }
}
