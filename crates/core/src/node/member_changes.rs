//! Who was a member, and who is about to be one: what a node remembers of others beside its view.

use std::{sync::Arc, time::Duration};

use super::Node;
use crate::{
    Error, ErrorKind, Member, Moment, View,
    behind::RecordsOp,
    claim::{ClaimResponse, NewMembers, ReleasedState, SlotCall, SlotReply},
    link::Peer,
    membership::MEMBERS_MAX,
    placement::{Slot, SlotSet},
    rules::{Rule, is_enabled},
};

/// For how long who left can still be claimed from: longer than it takes any node to find out that it was sent away, and as long as
/// a lease can be.
const DEPARTED_RETENTION: Duration = Duration::from_secs(60);

/// The most of them. The links of those who left first go first.
const DEPARTED_MAX: usize = 256;

/// The most links to nodes that are no members: lists that somebody writes differ in a few.
const NON_MEMBER_LINKS_MAX: usize = 64;

/// How long who took this node's marks may take to become a member of its view: as long as the slowest membership takes to tell of one.
const JOINER_TIMEOUT: Duration = Duration::from_secs(10);

impl Node {
    /// Takes down who is a member from now on. Requests wait for the word of those who may have acted for slots of this node: strangers, and if
    /// it begins to serve those of whom it did not know that they do. Gives back who came, and whether requests wait.
    pub(super) fn record_arrivals(&self, old: &View, new: &View, now: Moment) -> (Vec<Arc<str>>, bool) {
        let mut history = self.0.member_history.lock();
        let was_serving =
            |name: &str| old.members().position(name).is_some_and(|index| old.members()[index].takes_keys());
        let is_starting = new.is_serving() && !old.is_serving();
        if is_starting {
            history.forget_non_members(new.members());
        }
        let NewMembers { mut all, unreconciled: mut unknown } = history.record_view(new.members(), now);
        if old.is_serving() {
            history.reunite(&unknown, now);
        }
        self.0.lock_manager.set_tag(history.rank(self.name()));
        drop(history);
        if !self.uses_claims() {
            return (Vec::new(), false);
        }
        all.retain(|name| name != self.name());
        unknown.retain(|name| name != self.name());
        if is_starting {
            let others = new.peers().filter(|peer| peer.member().weight > 0).map(|peer| &peer.member().name);
            unknown = others.filter(|name| !was_serving(name)).cloned().collect();
        }
        // Nobody waits a second time for one that said nothing the first time: it is asked all the while.
        let unreconciled = self.0.unreconciled.lock().clone();
        unknown.retain(|name| is_starting || !unreconciled.contains(name));
        let must_wait = !unknown.is_empty();
        self.block_until_reconciled(unknown, is_starting, now);
        (all, must_wait)
    }

    /// Whether a view is being put in the place of another.
    pub(crate) fn is_changing_view(&self) -> bool {
        self.0.view_change_lock.try_lock().is_none()
    }

    /// Has requests wait for the word of these members (rule W5), and nobody join what is under way.
    pub(crate) fn block_until_reconciled(&self, members: Vec<Arc<str>>, is_starting: bool, now: Moment) {
        if members.is_empty() {
            return;
        }
        self.0.ownership.start_reconciliation(members, is_starting, now);
        let held = self.0.ownership.unclaimed();
        self.groups().iter().for_each(|group| group.detach(&held));
    }

    /// Another node has asked what this one did. `has_mine`: it had acted for what is this one's.
    pub(crate) fn note_reconcile_request(&self, name: &Arc<str>, incarnation: u32, has_mine: bool) {
        self.0.member_history.lock().record_request(name, incarnation, has_mine);
    }

    /// As [`MemberHistory::needs_overlap_notice`](crate::claim::MemberHistory::needs_overlap_notice).
    pub(crate) fn needs_overlap_notice(&self, name: &str) -> bool {
        self.0.member_history.lock().needs_overlap_notice(name)
    }

    /// As [`MemberHistory::record_held_slots`](crate::claim::MemberHistory::record_held_slots).
    pub(crate) fn note_slots_held_by(&self, name: &Arc<str>, slots: SlotSet) {
        let now = self.clock().now();
        self.0.member_history.lock().record_held_slots(name, slots, now);
    }

    /// As [`MemberHistory::was_partitioned`](crate::claim::MemberHistory::was_partitioned).
    pub(crate) fn was_partitioned_from(&self, name: &str) -> bool {
        self.0.member_history.lock().was_partitioned(name, self.clock().now())
    }

    /// A member knows that this node acted for what is its own.
    pub(crate) fn mark_notified(&self, name: &Arc<str>) {
        self.0.member_history.lock().mark_notified(name);
    }

    /// Sees to it that who came is asked for what it did before.
    pub(super) fn finish_view_change(&self, view: &View, newcomers: Vec<Arc<str>>) {
        self.0.newcomers.lock().extend(newcomers);
        let now = self.clock().now();
        let has_others = self.uses_claims() && view.peers().next().is_some();
        self.0.contact.set_has_peers(has_others, now);
        // Also where no slot has moved.
        self.0.ownership.notify_all();
        if view.has_duplicate_name() {
            // Other nodes tell the other run, and not this one, when leases end and marks are raised. The other run is to claim what this run
            // acted for.
            let others = Slot::all().collect::<SlotSet>().difference(&self.0.ownership.unclaimed());
            for group in self.groups() {
                group.detach_all_flights();
                group.drop_slots(&others);
            }
            self.reconcile_later(self.name().clone());
        }
    }

    /// Begins to own slots that others did in the view before.
    pub(super) fn gain_slots(&self, slots: &SlotSet, old: &View) {
        let (ownership, now) = (self.ownership(), self.clock().now());
        if !self.uses_claims() {
            return ownership.gain(slots, |_| None, self.next_version(), now, false);
        }
        let (new, history) = (self.view(), self.0.member_history.lock());
        let owner = |slot| {
            let owner = old.owner(slot, &[]).map(|member| member.name.clone());
            // While this node had not heard yet that the owner was gone, another may have acted in its place.
            let has_departed = owner.as_ref().is_some_and(|owner| new.members().position(owner).is_none());
            if has_departed { history.holder(slot, now).or(owner) } else { owner }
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
        // What the other run of this node lent may be out (rule C4).
        ownership.inherit_leases(&inherited, now + self.hot_lease());
        if self.former_address().is_some() {
            // The other run took the name from this one and has lost it again. It may well live, and has the latest values.
            return ownership.gain(&inherited, |_| Some(self.name().clone()), self.next_version(), now, false);
        }
        // This run has just begun, mostly because the other is dead: the stand-in may have acted since, as before any start (rule C1).
        let stand_in = |slot| old.stand_in(slot, &[]).map(|member| member.name.clone());
        ownership.gain(&inherited, stand_in, self.next_version(), now, true);
    }

    /// What a node is told that is not the member of its name, or is none yet by this node's view: it does not act for that member. `None`:
    /// what it says has nothing to do with that.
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
            // Copies are known by the name of whose they are.
            SlotCall::Records(call) if !matches!(call.op, RecordsOp::Fetch { .. } | RecordsOp::FetchPiece { .. }) => {
                let message =
                    format!("another run of node {from:?} is the member: its records are not taken for that one's");
                Some(Err(Error::new(ErrorKind::OwnerUnreachable, message)))
            }
            _ => None,
        }
    }

    /// Members that came since this was last asked, or began to serve.
    pub(crate) fn take_newcomers(&self) -> Vec<Arc<str>> {
        std::mem::take(&mut self.0.newcomers.lock())
    }

    /// A member is still to be asked for what it acted for.
    pub(crate) fn reconcile_later(&self, name: Arc<str>) {
        self.0.unreconciled.lock().insert(name);
        self.0.ownership.work.notify_one();
    }

    /// Whether there are such.
    pub(crate) fn has_unreconciled(&self) -> bool {
        !self.0.unreconciled.lock().is_empty()
    }

    /// Members that are still to be asked for that. Who has left is when it comes back.
    pub(crate) fn take_unreconciled(&self) -> Vec<Arc<str>> {
        let (unreconciled, view) = (std::mem::take(&mut *self.0.unreconciled.lock()), self.peek_view());
        unreconciled.into_iter().filter(|name| view.members().position(name).is_some()).collect()
    }

    /// As [`MemberHistory::member_for`].
    pub(crate) fn membership_duration(&self, name: &str, incarnation: u32) -> Option<Duration> {
        self.0.member_history.lock().member_for(name, incarnation, self.clock().now())
    }

    /// Who was a member until lately.
    pub(crate) fn departed(&self) -> Vec<Arc<str>> {
        let departed = self.0.departed.lock();
        departed.iter().map(|(_, peer)| peer.member().name.clone()).filter(|name| name != self.name()).collect()
    }

    /// How many members have left so far, or started anew.
    pub(crate) fn departures(&self) -> u64 {
        self.0.departures.sum()
    }

    /// Until when others may hold copies, kept for `lease` at most, that an earlier run of this node lent (rule C4).
    pub(crate) fn startup_lease_expiry(&self, lease: Duration) -> Moment {
        if self.0.started_at == Moment::NEVER || !is_enabled(Rule::C4) {
            Moment::default()
        } else {
            self.0.started_at + lease
        }
    }

    /// Whether marks can be told to all members.
    pub(crate) fn can_broadcast_marks(&self) -> bool {
        self.uses_claims() || self.peek_view().peers().next().is_none()
    }

    /// Somebody took this node's marks, who may be no member yet.
    pub(crate) fn note_marks_fetched_by(&self, name: &Arc<str>) {
        if self.peek_view().peer(name).is_some() {
            return;
        }
        let now = self.clock().now();
        let mut joiners = self.0.pending_joiners.lock();
        joiners.retain(|_, fetched_at| now.since(*fetched_at) < JOINER_TIMEOUT);
        if joiners.len() < MEMBERS_MAX {
            joiners.insert(name.clone(), now);
        }
    }

    /// One who took this node's marks and is about to be a member. What it does not know yet it must be told, and can't be.
    pub(crate) fn pending_joiner(&self) -> Option<Arc<str>> {
        let (now, view) = (self.clock().now(), self.view());
        let mut joiners = self.0.pending_joiners.lock();
        joiners.retain(|name, fetched_at| now.since(*fetched_at) < JOINER_TIMEOUT && view.peer(name).is_none());
        joiners.keys().next().cloned()
    }

    /// The link to a node that says that it is there, member or not.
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

    /// The link to who had slots before: a member, or another run of this node.
    pub(crate) fn link_to_previous_owner(&self, name: &str) -> Option<Arc<Peer>> {
        if name == &**self.name() { self.link_to(name) } else { self.view().peer(name).cloned() }
    }

    /// Another run of this node is reached at `address`, and by this node's name from now on, for [`DEPARTED_RETENTION`]. Whether it can be.
    pub(crate) fn link_other_incarnation(&self, address: &str) -> bool {
        let Some(peer) = self.link_to_address(self.name(), address) else { return false };
        let mut departed = self.0.departed.lock();
        departed.retain(|(_, known)| known.member().name != *self.name());
        departed.push((self.clock().now(), peer));
        true
    }

    /// Where others reached this node before it was a member no more. `None`: that never happened to this run.
    pub(crate) fn former_address(&self) -> Option<Arc<str>> {
        self.0.former_address.lock().clone()
    }

    /// Takes down whom a change of the view took away, for [`DEPARTED_RETENTION`].
    pub(super) fn record_departures(&self, old: &View, new: &View, now: Moment) {
        if let Some(me) = old.me().filter(|_| !new.contains_self()) {
            *self.0.former_address.lock() = Some(me.address.clone());
        }
        let is_unchanged = |member: &&Member| {
            let now = new.members().position(&member.name).map(|index| &new.members()[index]);
            now.is_some_and(|now| now.incarnation == member.incarnation)
        };
        let left = old.members().iter().filter(|member| !is_unchanged(member)).count();
        self.0.departures.add(left as u64);
        let is_member = |peer: &Arc<Peer>| new.peer(&peer.member().name).is_some();
        let mut departed = self.0.departed.lock();
        departed.retain(|(left, peer)| now.since(*left) < DEPARTED_RETENTION && !is_member(peer));
        departed.extend(old.peers().filter(|peer| !is_member(peer)).map(|peer| (now, peer.clone())));
        let excess = departed.len().saturating_sub(DEPARTED_MAX);
        departed.drain(..excess);
    }
}
