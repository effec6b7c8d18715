//! Handles incoming claims and collects the state that moves with released slots (C2 to C4).

mod handoff;

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;

use self::handoff::Handoff;
use super::{ClaimAnswers, NodeState, slots_answered};
use crate::{
    Excerpt, Group, Moment, Version, View,
    cluster::Cluster,
    group::GroupRegistry,
    locks::LockOwner,
    message::{CARRIED_LEN_MAX, CarriedLocks, ClaimResponse, ReleasedState, SlotsClaim},
    ownership::{Authority, ReleaseOutcome, SlotOwnership},
    placement::SlotSet,
    replication::WriteBehind,
    types::HybridTime,
};

/// The previous owner's side of a claim.
pub(crate) struct Releaser {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    authority: Arc<Authority>,
    locks: Arc<LockOwner>,
    groups: Arc<GroupRegistry>,
    write_behind: Arc<WriteBehind>,
    /// The releases whose handoffs have yet to start.
    handoffs: Mutex<Vec<Handoff>>,
}

impl Releaser {
    pub(crate) fn new(state: &NodeState) -> Self {
        let NodeState { cluster, ownership, authority, locks, groups, write_behind, .. } = state.clone();
        Self { cluster, ownership, authority, locks, groups, write_behind, handoffs: Mutex::default() }
    }

    /// Refuses a claim from a non-member, and names each slot's owner in this node's view (C4).
    fn refuse_non_member(&self, view: &View, slots: &SlotSet) -> ClaimAnswers {
        let mut by_owner: HashMap<Option<&str>, SlotSet> = HashMap::new();
        for slot in slots.iter() {
            let owner = view.owner(slot, &[]).map(|owner| &*owner.name);
            by_owner.entry(owner).or_default().insert(slot);
        }
        let known = self.cluster.identity().next_version();
        let refused =
            |(owner, slots): (Option<&str>, _)| (slots, ClaimResponse::Refused { known, owner: owner.map(Arc::from) });
        by_owner.into_iter().map(refused).collect()
    }

    /// Handles a peer's claim. Returns the responses and the state that moves with the released slots (C2, C3).
    pub(crate) fn handle_claim(&self, claimer: &Arc<str>, claim: &SlotsClaim) -> (ClaimAnswers, ReleasedState) {
        let _transfer = self.ownership.transfer.lock();
        let view = self.cluster.view();
        let now = self.cluster.now();
        if !view.lists(claimer) {
            // Either the static member lists differ, or this node has not seen the claimer join yet.
            return (self.refuse_non_member(&view, &claim.slots), ReleasedState::default());
        }
        // A node that gets its slots back drops their old entries (H1).
        let is_premature =
            self.groups.all().iter().any(|group| group.parts().moves.needs_values_from(claimer, &claim.slots));
        if is_premature || self.ownership.claims().reconciliation.is_starting() || !self.cluster.has_quorum() {
            // While starting, this node may still have to yield the slots to a peer that has not replied (W5). Without
            // a quorum, it may have to forfeit them (Q3).
            let refused = ClaimResponse::Refused { known: self.cluster.identity().next_version(), owner: None };
            return (vec![(claim.slots.clone(), refused)], ReleasedState::default());
        }
        // Check the proofs before releasing: they only cover slots that this node still serves.
        let proven = self.authority.prove_release(&claim.slots, now);
        let ReleaseOutcome { responses: mut answers, stopped, to_hand_off, distrusted, .. } =
            self.ownership.handle_claim(claimer, claim, now);
        for (_, response) in &mut answers {
            if let ClaimResponse::Redirect { waiver, .. } = response {
                // Include the incarnation, since this node cannot speak for its earlier runs.
                let run_start = Version::new(HybridTime::default(), self.cluster.identity().incarnation());
                waiver.last_active_term = waiver.last_active_term.max(run_start);
            }
        }
        // Peers may still serve copies that this node leased to them before it restarted. The claimer's writes must
        // wait until those expire (C4).
        let earlier_leases_end = self.cluster.startup_lease_expiry(self.groups.hot_lease());
        if now < earlier_leases_end {
            self.ownership.inherit_leases(&to_hand_off, earlier_leases_end);
        }
        if !stopped.is_empty() {
            // Once the claimer has the response, no flight of these slots may cache its result here.
            for group in &self.groups.all() {
                group.cache().detach(&stopped);
            }
            self.locks.redirect_lock_waiters(|slot| stopped.contains(slot));
        }
        // Include slots that this node had already stopped serving: it was still flushing their writes to the origin.
        self.write_behind.release_records(&stopped.union(&to_hand_off), claim);
        if !to_hand_off.is_empty() {
            self.cluster.note_taker((claimer.clone(), claim.term.incarnation()), to_hand_off.clone());
            self.ownership.slots().note_given_up(|| self.cluster.serving_until());
            for copies in self.groups.keeping_copies().iter().filter_map(Group::copies) {
                copies.note_release(&to_hand_off);
            }
            tracing::info!(to = %Excerpt(&claimer), slots = to_hand_off.len(), "released slots");
            self.handoffs.lock().push(Handoff { to: claimer.clone(), term: claim.term, slots: to_hand_off });
            self.ownership.signals.work.notify_one();
        }

        let released = slots_answered(&answers, |response| matches!(response, ClaimResponse::Released { .. }));
        let redirected = slots_answered(&answers, |response| matches!(response, ClaimResponse::Redirect { .. }));
        // If this node no longer held a slot, another node may have served it since, so the proof does not apply.
        let held = slots_answered(&answers, |response| *response == ClaimResponse::Released { was_active: true });
        let proven = proven.intersection(&held);
        let has_record = |group: &Group| group.merger().is_some_and(|merger| merger.record.is_worth_passing_on(&held));
        let released_state = ReleasedState {
            has_changes: self.groups.all().iter().any(has_record),
            distrusted,
            proof_left: self.authority.proof_left(&proven, now),
            proven,
            ..self.export_state(&released, &redirected, now)
        };
        (answers, released_state)
    }

    /// Collects what moves with the `released` slots. The space is limited, so the order matters: the claimer can make
    /// up for missing locks and uncacheable keys by waiting, but not for a missing guard.
    ///
    /// Guards and uncacheable keys also go with a redirect, because this node may have lost and regained the slot while
    /// its write was at the origin.
    fn export_state(&self, released: &SlotSet, redirected: &SlotSet, now: Moment) -> ReleasedState {
        let mut state = ReleasedState::default();
        let mut locks = CarriedLocks::default();
        let mut room = CARRIED_LEN_MAX;
        let answered = released.union(redirected);
        if !answered.is_empty() {
            // Leases inherited from an earlier owner may still be valid.
            (state.leased, state.leases_left) = self.ownership.inherited_leases(released, now);
            let mut outcomes = self.groups.export_kept_write_state(&answered, &mut state, &mut room);
            let groups = self.groups.all();
            for group in &groups {
                group.parts().hot_copies.export_leases(&answered, &mut state);
                group.parts().write_state.export_guards(&answered, &mut state, &mut room);
            }
            self.locks.export_locks(released, &mut room, &mut locks);
            for slots in [released, redirected].into_iter().filter(|slots| !slots.is_empty()) {
                for group in &groups {
                    group.parts().write_state.export_uncacheable_keys(slots, &mut state, &mut room);
                }
            }
            outcomes.extend(groups.iter().flat_map(|group| group.parts().write_state.recent_writes(released)));
            // Uncacheable keys first. Then the newest results of any group, whose retries are the likeliest.
            outcomes.sort_by_key(|write| {
                let is_result = !write.idempotency_key.is_empty();
                (is_result, write.age)
            });
            for write in outcomes {
                state.add_outcome(write, &mut room);
            }
        }
        ReleasedState { locks: Some(locks), ..state }
    }

    /// Handles a claimer's confirmation that it has received what was released to it (C2).
    pub(crate) fn handle_confirm(&self, from: &Arc<str>, term: Version, slots: &SlotSet) {
        // Ignore a late confirmation for slots that have since returned to this node.
        let slots = self.ownership.claims().handle_confirm(from, term, slots);
        self.cluster.known_members().forget_takeover(from, &slots);
        self.locks.discard_locks(|slot| slots.contains(slot) && !self.ownership.holds(slot));
    }
}
