//! The state that a new owner takes over with released slots, apart from their entries: locks, leases and running
//! writes.

use std::sync::Arc;

use super::Claimer;
use crate::{
    Group, Key, Moment,
    message::ReleasedState,
    placement::{Slot, SlotSet},
};

impl Claimer {
    /// Records whether the previous owner had proof that it owned the `activated` slots, and takes over its locks in
    /// those that it `served`.
    pub(super) fn import_locks_and_proofs(
        &self,
        activated: &SlotSet,
        served: &SlotSet,
        carried: &ReleasedState,
        asked_at: Moment,
        now: Moment,
    ) {
        let ReleasedState { proven, proof_left, locks, .. } = carried;
        if let Some(locks) = locks
            && self.locks.has_plausible_fences(locks)
        {
            // If a registry confirms owners, trust only a confirmed owner's list of locks. Otherwise another node may
            // have granted locks after it.
            let is_trusted = |slot: &Slot| !self.authority.uses_proofs() || proven.contains(*slot);
            let trusted = served.iter().filter(is_trusted).collect();
            self.locks.import_locks(&trusted, locks, now);
        }
        // The previous owner measured the time left after the claim was sent, so its proof expires no earlier.
        self.ownership.slots().mark_release_proven(&proven.intersection(activated), now, asked_at + *proof_left);
    }

    /// Imports the leases and idempotency results of slots that this node is about to hold (C2).
    pub(super) fn import_write_state(&self, slots: &SlotSet, carried: &ReleasedState, now: Moment) {
        let ReleasedState { leased, leases_left, write_outcomes, .. } = carried;
        self.ownership.inherit_leases(&leased.intersection(slots), now + *leases_left);
        self.groups.keep_write_state_for_late_groups(slots, carried, now);
        // The list is newest first. Insert in reverse, so that the newest are evicted last.
        for outcome in write_outcomes.iter().rev() {
            let slot = Slot::of(&outcome.group, outcome.key.as_bytes());
            if slots.contains(slot)
                && let Ok(group) = self.groups.get_for_peer(&outcome.group)
            {
                group.parts().write_state.import_write_outcome(outcome);
            }
        }
    }

    /// Unblocks the keys that the previous owner is still writing, in slots that this node has stopped claiming. The
    /// previous owner will report the end of those writes to another node.
    pub(super) fn cancel_inherited_guards(&self, slots: &SlotSet, carried: &ReleasedState) {
        if !slots.is_empty() {
            for (group, key) in self.keys_in_slots(slots, &carried.guards) {
                group.parts().write_state.cancel_inherited_guard(key);
            }
        }
    }

    /// Returns the keys that belong to `slots`, each with its group.
    pub(super) fn keys_in_slots<'a>(
        &self,
        slots: &SlotSet,
        keys: &'a [(Arc<str>, Key)],
    ) -> impl Iterator<Item = (Group, &'a Key)> {
        let keys = keys.iter().filter(|(group, key)| slots.contains(Slot::of(group, key.as_bytes())));
        keys.filter_map(|(group, key)| Some((self.groups.get_for_peer(group).ok()?, key)))
    }
}
