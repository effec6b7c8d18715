//! What a node says to another's claim, and what it tells with the slots that it releases (rules C2 to C4).

use std::{collections::HashMap, sync::Arc};

use super::{
    message::{CARRIED_LEN_MAX, ClaimResponse, ReleasedState, SlotsClaim},
    outcomes::ReleaseOutcome,
};
use crate::{Node, Version, View, lock::CarriedLocks, placement::SlotSet, version::HybridTime};

impl Node {
    /// Refuses the claim of a node that is no member, and names the nodes that have the slots (rule C4).
    fn refuse_non_member(&self, view: &View, slots: &SlotSet) -> Vec<(SlotSet, ClaimResponse)> {
        let mut by_owner: HashMap<Option<&str>, SlotSet> = HashMap::new();
        for slot in slots.iter() {
            by_owner.entry(view.owner(slot, &[]).map(|owner| &*owner.name)).or_default().insert(slot);
        }
        let known = self.identity().next_version();
        let refused =
            |(owner, slots): (Option<&str>, _)| (slots, ClaimResponse::Refused { known, owner: owner.map(Arc::from) });
        by_owner.into_iter().map(refused).collect()
    }

    /// Answers another node's claim (rules C2 and C3), and tells what goes with what is released.
    pub(crate) fn handle_claim(
        &self,
        claimer: &Arc<str>,
        claim: &SlotsClaim,
    ) -> (Vec<(SlotSet, ClaimResponse)>, ReleasedState) {
        let (view, now) = (self.view(), self.clock().now());
        if view.members().position(claimer).is_none() {
            // Lists that differ, where somebody writes them; else this node is about to hear of the other.
            return (self.refuse_non_member(&view, &claim.slots), ReleasedState::default());
        }
        if self.ownership().is_starting() {
            // This node may have to leave them to another one itself, which it has not heard yet (rule W5).
            let refused = ClaimResponse::Refused { known: self.identity().next_version(), owner: None };
            return (vec![(claim.slots.clone(), refused)], ReleasedState::default());
        }
        // Only what it stops acting for now has it had until now.
        let proven = self.prove_release(&claim.slots, now);
        let ReleaseOutcome { responses: mut answers, stopped: stops, to_hand_off: hands_over, .. } =
            self.ownership().handle_claim(claimer, claim, now);
        for (_, response) in &mut answers {
            if let ClaimResponse::Redirect { waiver: given_up, .. } = response {
                // Only this run is known not to have acted.
                given_up.last_active_term =
                    given_up.last_active_term.max(Version::new(HybridTime::default(), self.identity().incarnation()));
            }
        }
        // The leases of this node's earlier run go along with the slots (rule C4).
        let earlier_leases_end = self.startup_lease_expiry(self.hot_lease());
        if now < earlier_leases_end {
            self.ownership().inherit_leases(&hands_over, earlier_leases_end);
        }
        if !stops.is_empty() {
            // What is under way must not come in any more once the claimer knows.
            self.groups().iter().for_each(|group| group.detach(&stops));
            self.redirect_lock_waiters(|slot| stops.contains(slot));
        }
        self.stop_flushing(&stops);
        if !hands_over.is_empty() {
            tracing::info!(to = %claimer, slots = hands_over.len(), "slots are released");
        }
        let (mut released_state, mut room) = (ReleasedState::default(), CARRIED_LEN_MAX);
        let is_released =
            |(_, response): &&(SlotSet, ClaimResponse)| matches!(response, ClaimResponse::Released { .. });
        let mut locks = CarriedLocks::default();
        for (slots, response) in answers.iter().filter(is_released) {
            self.export_locks(slots, &mut room, &mut locks);
            self.groups().iter().for_each(|group| group.export_uncacheable(slots, &mut released_state, &mut room));
            // Another may have acted since for what this node has nothing of any more.
            if *response == (ClaimResponse::Released { was_active: true }) {
                released_state.proven = released_state.proven.union(&proven.intersection(slots));
            }
            self.groups().iter().for_each(|group| group.export_write_state(slots, &mut released_state, &mut room));
            // What was lent before this node had the slots may still be out.
            let (leased, left) = self.ownership().inherited_leases(slots, now);
            (released_state.leased, released_state.leases_left) =
                (released_state.leased.union(&leased), released_state.leases_left.max(left));
        }
        released_state.locks = Some(locks);
        (answers, released_state)
    }
}
