//! [`ViewChanger`] applies a member list: it stops serving the lost slots, and starts to claim the gained ones.

use std::{sync::Arc, time::Duration};

use super::{NodeState, reconciler::Reconciler};
use crate::{
    Error, Group, Member, Members, Moment, View,
    cluster::{Cluster, MemberEvent, NewMembers, ServingStatus},
    group::GroupRegistry,
    locks::LockOwner,
    ownership::{Authority, PurgeExemptions, SlotOwnership},
    placement::{Slot, SlotSet},
    support::{Rule, is_enabled},
};

/// Applies member lists, one at a time.
pub(crate) struct ViewChanger {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    authority: Arc<Authority>,
    locks: Arc<LockOwner>,
    groups: Arc<GroupRegistry>,
    reconciler: Arc<Reconciler>,
}

impl ViewChanger {
    pub(crate) fn new(state: &NodeState, reconciler: Arc<Reconciler>) -> Self {
        let NodeState { cluster, ownership, authority, locks, groups, .. } = state.clone();
        Self { cluster, ownership, authority, locks, groups, reconciler }
    }

    /// Takes the slots of the node's first view.
    pub(crate) fn enter_first_view(&self) {
        let Self { cluster, ownership, .. } = self;
        let view = cluster.view();
        let now = cluster.now();
        let known = cluster.known_members();
        if cluster.needs_quorum() {
            ownership.claims().require_consent();
        }
        let owned = ownership.claims().lose_unowned_slots(view.own_slots(), |_| false, now, Duration::ZERO);
        // Ask for each slot from the member that would have served it while this node was down (C1).
        let stand_in = |slot| view.stand_in(slot, &[]).map(|member| member.name.clone());
        let previous = |slot| if cluster.uses_claims() { stand_in(slot) } else { None };
        // Members with zero weight never own keys.
        let others = || view.peers().map(|peer| peer.member()).filter(|member| member.weight > 0);
        if cluster.uses_claims() && view.is_serving() && !others().any(Member::takes_keys) {
            ownership.claims().start_reconciliation(others().map(|member| member.name.clone()), true, now);
        }
        ownership.claims().gain(&owned, previous, cluster.next_version(), now, true);
        // Existing members may have served any slot, for example if they saw all their peers as joining.
        let existing = known.record_view(view.members(), ServingStatus::NotYet, now).all;
        for name in existing.into_iter().filter(|name| name != cluster.name()) {
            known.queue_for_reconciliation(name);
        }
        self.locks.set_tag(known.rank(cluster.name()));
    }

    /// Replaces the current view with one of `members`, unless they are unchanged.
    pub(crate) fn change_view(&self, members: Members) -> Result<(), Error> {
        self.change_view_with(|_| Some(members))
    }

    /// Like [`change_view`](Self::change_view), but `choose` sees the current members and picks the new ones once no
    /// other change is running. A list that was picked earlier could replace a newer one.
    pub(crate) fn change_view_with(&self, choose: impl FnOnce(&Members) -> Option<Members>) -> Result<(), Error> {
        let _changing = self.cluster.begin_view_change();
        let old = self.cluster.view();
        let Some(members) = choose(old.members()).filter(|members| members != old.members()) else { return Ok(()) };
        let new = self.cluster.next_view(&old, members)?;
        MemberEvent::between(old.members(), new.members())
            .for_each(|(member, event)| event.log(member, &old, &new, self.cluster.name()));
        tracing::info!(members = new.members().len(), digest = format_args!("{:016x}", new.digest()), "view changed");
        let new = Arc::new(new);
        self.record_departures(&old, &new, self.cluster.now());
        self.cluster.follow_owners(&old, &new);
        self.groups.all().iter().filter_map(Group::healer).for_each(|healer| healer.change_view(&old, &new));
        // Start reconciliation before any request is served under the new view.
        let (newcomers, must_reconcile) = self.record_arrivals(&old, &new, self.cluster.now());
        let gained = self.stop_serving_moved_slots(&new, must_reconcile);
        // Fetches that start after this line see the new view. Earlier ones are dealt with per group below.
        self.cluster.publish_view(&new);
        self.locks.watch.note_view();
        self.locks.redirect_lock_waiters(|slot| !new.is_mine(slot, &[]));
        self.locks.forget_locks(&gained);
        self.update_groups(&old, &new, &gained);
        self.gain_slots(&gained, &old);
        self.finish_view_change(&new, &newcomers);
        Ok(())
    }

    /// Stops serving hits for the slots that move in or out with the `new` view. Returns the slots to claim.
    fn stop_serving_moved_slots(&self, new: &View, must_reconcile: bool) -> SlotSet {
        let ownership = &self.ownership;
        // This node serves a lost slot a little longer, because the new owner may not have this view yet. It stops at
        // once if it was removed from the cluster, or if the new owner may have been serving the slot all along.
        let allows_grace = new.contains_self() && !must_reconcile;
        let grace = if self.cluster.uses_claims() && allows_grace { self.groups.hot_lease() } else { Duration::ZERO };
        self.authority.save_proof_for_lost_slots(|slot| !new.is_mine(slot, &[]));
        let is_member = |name: &str| new.lists(name);
        let owned = new.own_slots().clone();
        if allows_grace {
            ownership.claims().resume(&owned, || self.cluster.next_version(), self.cluster.now());
        } else {
            ownership.slots().forbid_resuming();
        }
        let mut gained = ownership.claims().lose_unowned_slots(&owned, is_member, self.cluster.now(), grace);
        if self.groups.any_lacks_origin() && is_enabled(Rule::H1Back) {
            let term = self.cluster.next_version();
            let now = self.cluster.now();
            let returning = ownership.claims().expect_back(&gained, is_member, term, now);
            gained.remove_all(&returning);
        }
        gained
    }

    /// Tells the groups of the `new` view, and drops their outdated entries of the `gained` slots (W4).
    fn update_groups(&self, old: &View, new: &View, gained: &SlotSet) {
        // Slots that return before any peer has claimed them keep their entries.
        let unclaimed = gained.intersection(&self.ownership.lost());
        let intact = if old.is_serving() { unclaimed.clone() } else { SlotSet::default() };
        // A starting node that sees no owner may only have missed the others.
        let unowned = if old.has_owners() { SlotSet::default() } else { gained.difference(&unclaimed) };
        let kept = PurgeExemptions { intact, contested: unclaimed, ..PurgeExemptions::default() };
        for group in self.groups.all() {
            group.parts().change_view(old, new);
            if is_enabled(Rule::W4) {
                group.parts().purge(gained, &kept);
            }
            if let Some(merger) = group.merger() {
                merger.note_takeover(&unowned, None);
            }
            if !self.cluster.uses_claims() {
                group.cache().drop_unowned_entries(new);
            }
        }
        self.ownership.claims().keep_intact(kept.intact);
    }

    /// Records the members of a new view. Blocks requests until those that may have served this node's slots have said
    /// which slots they served.
    ///
    /// Normally this node waits for members that it did not know before. If it is starting to serve, it waits for all
    /// that were not serving in the old view. Returns the new members and whether requests are blocked.
    fn record_arrivals(&self, old: &View, new: &View, now: Moment) -> (Vec<Arc<str>>, bool) {
        let known = self.cluster.known_members();
        let was_serving = |name: &str| old.member(name).is_some_and(Member::takes_keys);
        let is_starting = new.is_serving() && !old.is_serving();
        let status = match (old.is_serving(), new.is_serving()) {
            (true, _) => ServingStatus::AlreadyServing,
            (false, true) => ServingStatus::Starting,
            (false, false) => ServingStatus::NotYet,
        };
        let NewMembers { mut all, unreconciled: mut awaited } = known.record_view(new.members(), status, now);
        self.locks.set_tag(known.rank(self.cluster.name()));
        if !self.cluster.uses_claims() {
            return (Vec::new(), false);
        }
        all.retain(|name| name != self.cluster.name());
        awaited.retain(|name| name != self.cluster.name());
        if is_starting {
            let others = new.members().iter().filter(|member| member.weight > 0 && member.name != *self.cluster.name());
            awaited = others.map(|member| &member.name).filter(|name| !was_serving(name)).cloned().collect();
        } else {
            // Do not block again for a member that already failed to respond. It is retried in the background.
            awaited.retain(|name| !known.is_unreconciled(name));
        }
        let must_wait = !awaited.is_empty();
        self.reconciler.block_until_reconciled(awaited, is_starting, now);
        (all, must_wait)
    }

    /// Queues the new members to be asked which slots they served. Also drops cached copies if the view lists another
    /// process under this node's name.
    fn finish_view_change(&self, view: &View, newcomers: &[Arc<str>]) {
        self.cluster.known_members().mark_newcomers(newcomers);
        let now = self.cluster.now();
        let has_others = self.cluster.uses_claims() && view.has_peers();
        self.cluster.contact().set_has_peers(has_others, now);
        // Notify even if no slot has moved.
        self.ownership.signals.notify_all();
        if view.has_duplicate_name() {
            // Peers now send invalidations to the other process with this name, so copies cached here would go stale.
            // Keep only the entries of slots that this node still holds, which that process will ask for.
            let others = Slot::all().collect::<SlotSet>().difference(&self.ownership.unclaimed());
            for group in self.groups.all() {
                group.cache().detach_all_flights();
                group.parts().purge(&others, &PurgeExemptions::default());
            }
            self.reconciler.reconcile_later(self.cluster.name().clone());
        }
    }

    /// Starts claiming `slots`, which other nodes owned in the `old` view.
    fn gain_slots(&self, slots: &SlotSet, old: &View) {
        let ownership = &self.ownership;
        let now = self.cluster.now();
        if !self.cluster.uses_claims() {
            return ownership.claims().gain(slots, |_| None, self.cluster.next_version(), now, false);
        }
        let new = self.cluster.view();
        let reports = self.cluster.known_members().reported_slots(now);
        let me = self.cluster.name();
        let listed_owner = |slot| old.owner(slot, &[]).map(|member| &member.name);
        let previous_owner = |slot| {
            let owner = listed_owner(slot)?;
            if new.lists(owner) {
                return Some(owner);
            }
            // Another node may have taken over before this one learned that the owner had left.
            match reports.iter().find(|(_, slots)| slots.contains(slot)) {
                Some((reporter, _)) => Some(reporter),
                None => Some(owner),
            }
        };
        let other_owner = |slot| previous_owner(slot).filter(|owner| *owner != me).cloned();
        let is_from_other_incarnation = |slot: &Slot| old.has_duplicate_name() && previous_owner(*slot) == Some(me);
        let was_taken_over = |slot: &Slot| previous_owner(*slot) != listed_owner(*slot);

        let inherited: SlotSet = slots.iter().filter(is_from_other_incarnation).collect();
        let distrusted: SlotSet = slots.iter().filter(was_taken_over).collect();
        let trusted = slots.difference(&inherited).difference(&distrusted);
        ownership.claims().gain(&trusted, other_owner, self.cluster.next_version(), now, false);
        ownership.claims().gain_distrusted(&distrusted, other_owner, self.cluster.next_version(), now);
        if !inherited.is_empty() {
            self.gain_from_other_incarnation(&inherited, old, now);
        }
    }

    /// Starts claiming `slots`, which another process with this node's name owned in the `old` view.
    fn gain_from_other_incarnation(&self, slots: &SlotSet, old: &View, now: Moment) {
        let ownership = &self.ownership;
        // Peers may still serve copies that the other process with this name allowed them to cache (C4).
        ownership.inherit_leases(slots, now + self.groups.hot_lease());
        if self.cluster.former_address().is_some() {
            // The other incarnation took over the name and lost it again. It may still be running and have the latest
            // values.
            let own_name = |_| Some(self.cluster.name().clone());
            return ownership.claims().gain(slots, own_name, self.cluster.next_version(), now, false);
        }
        // This process has just started, usually because the other one died. As after any start, ask for each slot from
        // the member that would have served it meanwhile (C1).
        let stand_in = |slot| old.stand_in(slot, &[]).map(|member| member.name.clone());
        ownership.claims().gain(slots, stand_in, self.cluster.next_version(), now, true);
    }

    /// Counts and remembers the members that a view change removed.
    fn record_departures(&self, old: &View, new: &View, now: Moment) {
        if old.has_owners() && !new.has_owners() {
            self.ownership.claims().expect_earlier_locks();
        }
        self.cluster.record_departures(old, new, now, |member| self.authority.note_removal(member, now));
    }
}
