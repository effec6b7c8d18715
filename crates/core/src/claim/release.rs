//! Handles incoming claims and collects the state that moves with released slots (C2 to C4).

use std::{collections::HashMap, sync::Arc};

use super::{
    message::{CARRIED_LEN_MAX, ClaimResponse, ReleasedState, SlotsClaim},
    outcomes::ReleaseOutcome,
};
use crate::{Excerpt, Node, Version, View, lock::CarriedLocks, placement::SlotSet, version::HybridTime};

impl Node {
    /// Refuses a claim from a non-member, and names each slot's owner in this node's view (C4).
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

    /// Handles a peer's claim. Returns the responses and the state that moves with the released slots (C2, C3).
    pub(crate) fn handle_claim(
        &self,
        claimer: &Arc<str>,
        claim: &SlotsClaim,
    ) -> (Vec<(SlotSet, ClaimResponse)>, ReleasedState) {
        let (view, now) = (self.view(), self.clock().now());
        if view.members().position(claimer).is_none() {
            // Either the static member lists differ, or this node has not seen the claimer join yet.
            return (self.refuse_non_member(&view, &claim.slots), ReleasedState::default());
        }
        if self.ownership().is_starting() {
            // While starting, this node may still have to yield the slots to a peer that has not replied (W5).
            let refused = ClaimResponse::Refused { known: self.identity().next_version(), owner: None };
            return (vec![(claim.slots.clone(), refused)], ReleasedState::default());
        }
        // Check the proofs before releasing: they only cover slots that this node still serves.
        let proven = self.prove_release(&claim.slots, now);
        let ReleaseOutcome { responses: mut answers, stopped, to_hand_off: hands_over, distrusted, .. } =
            self.ownership().handle_claim(claimer, claim, now);
        for (_, response) in &mut answers {
            if let ClaimResponse::Redirect { waiver, .. } = response {
                // Include the incarnation, since this node cannot speak for its earlier runs.
                waiver.last_active_term =
                    waiver.last_active_term.max(Version::new(HybridTime::default(), self.identity().incarnation()));
            }
        }
        // Peers may still serve copies that this node leased to them before it restarted. The claimer's writes must
        // wait until those expire (C4).
        let earlier_leases_end = self.startup_lease_expiry(self.hot_lease());
        if now < earlier_leases_end {
            self.ownership().inherit_leases(&hands_over, earlier_leases_end);
        }
        if !stopped.is_empty() {
            // Once the claimer has the response, no flight of these slots may cache its result here.
            self.groups().iter().for_each(|group| group.detach(&stopped));
            self.redirect_lock_waiters(|slot| stopped.contains(slot));
        }
        // Include slots that this node had already stopped serving: it was still flushing their writes to the origin.
        self.release_records(&stopped.union(&hands_over), claim);
        if !hands_over.is_empty() {
            tracing::info!(to = %Excerpt(&claimer), slots = hands_over.len(), "released slots");
        }
        let (mut released_state, mut room) =
            (ReleasedState { distrusted, ..ReleasedState::default() }, CARRIED_LEN_MAX);
        let is_released =
            |(_, response): &&(SlotSet, ClaimResponse)| matches!(response, ClaimResponse::Released { .. });
        let mut locks = CarriedLocks::default();
        for (slots, response) in answers.iter().filter(is_released) {
            self.export_locks(slots, &mut room, &mut locks);
            self.groups().iter().for_each(|group| group.export_uncacheable_keys(slots, &mut released_state, &mut room));
            // If this node no longer held the slots, another node may have served them since, so the proof does not
            // apply.
            if *response == (ClaimResponse::Released { was_active: true }) {
                released_state.proven = released_state.proven.union(&proven.intersection(slots));
            }
            self.export_kept_write_state(slots, &mut released_state, &mut room);
            self.groups().iter().for_each(|group| group.export_write_state(slots, &mut released_state, &mut room));
            // Leases inherited from an earlier owner may still be valid.
            let (leased, left) = self.ownership().inherited_leases(slots, now);
            (released_state.leased, released_state.leases_left) =
                (released_state.leased.union(&leased), released_state.leases_left.max(left));
        }
        released_state.locks = Some(locks);
        (answers, released_state)
    }
}
