//! Handles members joining and leaving, and tracks nodes outside the view: departed members and those about to join.

use std::{sync::Arc, time::Duration};

use super::{
    Node,
    known_members::{NewMembers, ServingStatus},
};
use crate::{
    Error, ErrorKind, Member, Moment, View,
    behind::RecordsOp,
    claim::{ClaimResponse, ReleasedState, SlotCall, SlotReply},
    link::Peer,
    placement::{Slot, SlotSet},
    rules::{Rule, is_enabled},
};

/// The maximum number of links to non-members. Static member lists differ in only a few entries.
const NON_MEMBER_LINKS_MAX: usize = 64;

impl Node {
    /// Records the members of a new view. Blocks requests until those that may have served this node's slots have said
    /// which slots they served.
    ///
    /// Normally this node waits for members that it did not know before. If it is starting to serve, it waits for all
    /// that were not serving in the old view. Returns the new members and whether requests are blocked.
    pub(super) fn record_arrivals(&self, old: &View, new: &View, now: Moment) -> (Vec<Arc<str>>, bool) {
        let known = self.known_members();
        let was_serving =
            |name: &str| old.members().position(name).is_some_and(|index| old.members()[index].takes_keys());
        let is_starting = new.is_serving() && !old.is_serving();
        let status = match (old.is_serving(), new.is_serving()) {
            (true, _) => ServingStatus::AlreadyServing,
            (false, true) => ServingStatus::Starting,
            (false, false) => ServingStatus::NotYet,
        };
        let NewMembers { mut all, unreconciled: mut unknown } = known.record_view(new.members(), status, now);
        self.0.lock_manager.set_tag(known.rank(self.name()));
        if !self.uses_claims() {
            return (Vec::new(), false);
        }
        all.retain(|name| name != self.name());
        unknown.retain(|name| name != self.name());
        if is_starting {
            let others = new.members().iter().filter(|member| member.weight > 0 && member.name != *self.name());
            unknown = others.map(|member| &member.name).filter(|name| !was_serving(name)).cloned().collect();
        }
        // Do not block again for a member that already failed to respond. It is retried in the background.
        unknown.retain(|name| is_starting || !known.is_unreconciled(name));
        let must_wait = !unknown.is_empty();
        self.block_until_reconciled(unknown, is_starting, now);
        (all, must_wait)
    }

    /// Returns whether a view change is in progress.
    pub(crate) fn is_changing_view(&self) -> bool {
        self.0.view_change_lock.try_lock().is_none()
    }

    /// Blocks requests until `members` have said which slots they served (W5). Fetches that are already running may
    /// return stale values, so no new caller may join them.
    pub(crate) fn block_until_reconciled(&self, members: Vec<Arc<str>>, is_starting: bool, now: Moment) {
        if members.is_empty() {
            return;
        }
        self.0.ownership.start_reconciliation(members, is_starting, now);
        let held = self.0.ownership.unclaimed();
        self.groups().iter().for_each(|group| group.detach(&held));
    }

    /// Returns whether a member was recently serving on the other side of a partition.
    pub(crate) fn was_partitioned_from(&self, name: &str) -> bool {
        self.known_members().was_partitioned(name, self.clock().now())
    }

    /// Queues the new members to be asked which slots they served. Also drops cached copies if the view lists another
    /// process under this node's name.
    pub(super) fn finish_view_change(&self, view: &View, newcomers: &[Arc<str>]) {
        self.known_members().mark_newcomers(newcomers);
        let now = self.clock().now();
        let has_others = self.uses_claims() && view.peers().next().is_some();
        self.0.contact.set_has_peers(has_others, now);
        // Notify even if no slot has moved.
        self.0.ownership.notify_all();
        if view.has_duplicate_name() {
            // Peers now send invalidations to the other process with this name, so copies cached here would go stale.
            // Keep only the entries of slots that this node still holds, which that process will ask for.
            let others = Slot::all().collect::<SlotSet>().difference(&self.0.ownership.unclaimed());
            for group in self.groups() {
                group.detach_all_flights();
                group.drop_slots(&others);
            }
            self.reconcile_later(self.name().clone());
        }
    }

    /// Starts claiming `slots`, which other nodes owned in the `old` view.
    pub(super) fn gain_slots(&self, slots: &SlotSet, old: &View) {
        let (ownership, now) = (self.ownership(), self.clock().now());
        if !self.uses_claims() {
            return ownership.gain(slots, |_| None, self.next_version(), now, false);
        }
        let (new, reports) = (self.view(), self.known_members().reported_holders(now));
        let holder = |slot| reports.iter().find(|(_, slots)| slots.contains(slot)).map(|(name, _)| name.clone());
        let owner = |slot| {
            let owner = old.owner(slot, &[]).map(|member| member.name.clone());
            // Another node may have taken over before this one learned that the owner had left.
            let has_departed = owner.as_ref().is_some_and(|owner| new.members().position(owner).is_none());
            if has_departed { holder(slot).or(owner) } else { owner }
        };
        let from_other_incarnation = |slot: &_| old.has_duplicate_name() && owner(*slot).as_ref() == Some(self.name());
        let inherited: SlotSet = slots.iter().filter(from_other_incarnation).collect();
        let other_owner = |slot| owner(slot).filter(|owner| owner != self.name());
        let has_other_holder = |slot: &Slot| owner(*slot).as_ref() != old.owner(*slot, &[]).map(|member| &member.name);
        let distrusted: SlotSet = slots.iter().filter(has_other_holder).collect();
        ownership.gain(
            &slots.difference(&inherited).difference(&distrusted),
            other_owner,
            self.next_version(),
            now,
            false,
        );
        ownership.gain_distrusted(&distrusted, other_owner, self.next_version(), now);
        if inherited.is_empty() {
            return;
        }
        // Peers may still serve copies that the other process with this name allowed them to cache (C4).
        ownership.inherit_leases(&inherited, now + self.hot_lease());
        if self.former_address().is_some() {
            // The other incarnation took over the name and lost it again. It may still be running and have the latest
            // values.
            return ownership.gain(&inherited, |_| Some(self.name().clone()), self.next_version(), now, false);
        }
        // This process has just started, usually because the other one died. As after any start, ask for each slot from
        // the member that would have served it meanwhile (C1).
        let stand_in = |slot| old.stand_in(slot, &[]).map(|member| member.name.clone());
        ownership.gain(&inherited, stand_in, self.next_version(), now, true);
    }

    /// Returns a rejection if the sender is not the incarnation that this node's view lists under its name. Returns
    /// `None` if it is, or if the call does not depend on the incarnation.
    pub(crate) fn reject_wrong_incarnation(
        &self,
        from: &str,
        incarnation: u32,
        call: &SlotCall,
    ) -> Option<Result<SlotReply, Error>> {
        let view = self.peek_view();
        let is_wrong_incarnation =
            view.members().position(from).is_some_and(|index| !view.members()[index].matches_incarnation(incarnation));
        if !is_wrong_incarnation {
            return None;
        }
        match call {
            SlotCall::Claim(claim) => {
                let refused = ClaimResponse::Refused { known: self.next_version(), owner: None };
                Some(Ok(SlotReply::Claimed(vec![(claim.slots.clone(), refused)], ReleasedState::default())))
            }
            SlotCall::Copies { .. } => Some(Ok(SlotReply::Copies { slots: SlotSet::default() })),
            // Replicas are stored by owner name, so the wrong incarnation must not modify them.
            SlotCall::Records(call) if !matches!(call.op, RecordsOp::Fetch { .. } | RecordsOp::FetchPiece { .. }) => {
                let message = format!("another run of node {from:?} is the member: records from this run are rejected");
                Some(Err(Error::new(ErrorKind::OwnerUnreachable, message)))
            }
            _ => None,
        }
    }

    /// Queues member `name` to be asked which slots it served.
    pub(crate) fn reconcile_later(&self, name: Arc<str>) {
        self.known_members().queue_for_reconciliation(name);
        self.0.ownership.work.notify_one();
    }

    /// Removes and returns the members queued for reconciliation. Departed members are skipped; they are reconciled if
    /// they return.
    pub(crate) fn take_unreconciled(&self) -> Vec<Arc<str>> {
        let (unreconciled, view) = (self.known_members().take_unreconciled(), self.peek_view());
        unreconciled.into_iter().filter(|name| view.members().position(name).is_some()).collect()
    }

    /// Returns the names of recently departed members.
    pub(crate) fn departed(&self) -> Vec<Arc<str>> {
        self.known_members().departed().into_iter().filter(|name| name != self.name()).collect()
    }

    /// Returns the number of members that have left or restarted so far.
    pub(crate) fn departures(&self) -> u64 {
        self.0.departures.sum()
    }

    /// Returns when peers stop serving the copies that this node let them cache before it restarted. `lease` is how
    /// long such a copy lasts (C4).
    pub(crate) fn startup_lease_expiry(&self, lease: Duration) -> Moment {
        if self.0.started_at == Moment::NEVER || !is_enabled(Rule::C4) {
            Moment::default()
        } else {
            self.0.started_at + lease
        }
    }

    /// Returns whether invalidation marks can be sent to all members.
    pub(crate) fn can_broadcast_marks(&self) -> bool {
        self.uses_claims() || self.peek_view().peers().next().is_none()
    }

    /// Records that node `name` fetched the invalidation marks, if it is not a member yet.
    pub(crate) fn note_marks_fetched_by(&self, name: &Arc<str>) {
        if self.peek_view().peer(name).is_none() {
            self.known_members().record_joiner(name, self.clock().now());
        }
    }

    /// Returns a joining node that has fetched the past invalidations but is not in the view yet. It would miss a new
    /// invalidation, because those are sent only to members.
    pub(crate) fn pending_joiner(&self) -> Option<Arc<str>> {
        let (now, view) = (self.clock().now(), self.view());
        self.known_members().pending_joiner(&view, now)
    }

    /// Returns a link to the node `name` at `address`, whether or not it is a member.
    pub(crate) fn link_to_address(&self, name: &str, address: &str) -> Option<Arc<Peer>> {
        if let Some(peer) = self.peek_view().peer(name).filter(|peer| *peer.member().address == *address) {
            return Some(peer.clone());
        }
        let mut unknown = self.0.non_member_links.lock();
        if let Some(known) = unknown.get(address).filter(|known| *known.member().name == *name) {
            return Some(known.clone());
        }
        let (member, config) = (Member::new(name, address), &self.0.config);
        let client = config.transport.link(&member).ok()?;
        let seed = self.with_rng(|rng| rng.u64(..));
        let peer = Arc::new(Peer::new(member, client, config.clock.clone(), self.0.contact.clone(), seed));
        if unknown.len() >= NON_MEMBER_LINKS_MAX {
            unknown.clear();
        }
        unknown.insert(address.into(), peer.clone());
        Some(peer)
    }

    /// Returns the link to a previous owner, which is a member or another incarnation of this node.
    pub(crate) fn link_to_previous_owner(&self, name: &str) -> Option<Arc<Peer>> {
        if name == &**self.name() { self.link_to(name) } else { self.view().peer(name).cloned() }
    }

    /// Makes calls to this node's own name go to the other process with that name, at `address`. The link expires like
    /// one to a departed member. Returns `false` if no link can be created.
    pub(crate) fn link_other_incarnation(&self, address: &str) -> bool {
        let Some(peer) = self.link_to_address(self.name(), address) else { return false };
        self.known_members().keep_link_as_departed(&peer, self.clock().now());
        true
    }

    /// Returns the address that this incarnation had when it was removed from the member list, if it ever was.
    pub(crate) fn former_address(&self) -> Option<Arc<str>> {
        self.0.former_address.lock().clone()
    }

    /// Counts and remembers the members that a view change removed.
    pub(super) fn record_departures(&self, old: &View, new: &View, now: Moment) {
        if let Some(me) = old.me().filter(|_| !new.contains_self()) {
            *self.0.former_address.lock() = Some(me.address.clone());
        }
        let has_owners = |view: &View| view.members().iter().any(Member::takes_keys);
        if has_owners(old) && !has_owners(new) {
            self.ownership().expect_earlier_locks();
        }
        let is_unchanged = |member: &&Member| {
            let now = new.members().position(&member.name).map(|index| &new.members()[index]);
            now.is_some_and(|now| now.incarnation == member.incarnation)
        };
        for member in old.members().iter().filter(|member| !is_unchanged(member)) {
            self.0.departures.add(1);
            self.note_removal(member, now);
        }
        self.known_members().record_departures(old, new, now);
    }
}
