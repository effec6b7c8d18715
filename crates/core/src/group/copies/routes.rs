//! Chooses the member that holds the copy of a slot.

use std::{hash::BuildHasher, sync::Arc};

use foldhash::quality::FixedState;

use super::trust::MEMBERS_OUTSIDE_ZONE_MIN;
use crate::{Member, MemberState, View, placement::Slot};

/// What this node has found out about a member as a holder.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) enum HolderHealth {
    #[default]
    Usable,
    /// It does not answer, but may still have a copy. If no member is usable, writes wait for it.
    Silent,
    /// It has no copy, because its process is gone or keeps none of this group.
    Absent,
}

/// The members that are best suited to hold this node's copies.
pub(super) struct HolderChoice<'a> {
    view: &'a View,
    best: Vec<&'a Member>,
    /// Whether only members in other zones qualify, even silent ones. Then the loss of this node's whole zone can't
    /// hide a later copy (K3).
    pub(super) stays_outside_zone: bool,
}

impl<'a> HolderChoice<'a> {
    /// Prefers members that answer, then those that are going to stay, and then those in another zone.
    pub(super) fn new(view: &'a View, me: &str, health: impl Fn(&str) -> HolderHealth) -> Self {
        let zone = view.me().map(|me| &me.zone);
        let can_hold =
            |member: &&Member| *member.name != *me && member.weight > 0 && health(&member.name) != HolderHealth::Absent;
        let rank = |member: &Member| {
            let state = [MemberState::Serving, MemberState::Joining].iter().position(|state| *state == member.state);
            (health(&member.name), state.unwrap_or(usize::MAX), Some(&member.zone) == zone)
        };
        // A static list would never remove a silent zone, so writes would wait for it for ever.
        let is_outside = |member: &Member| Some(&member.zone) != zone && member.takes_keys() && member.incarnation != 0;
        let candidates = view.members().iter().filter(can_hold);
        let stays_outside_zone = candidates.clone().filter(|it| is_outside(it)).count() >= MEMBERS_OUTSIDE_ZONE_MIN;
        let candidates = candidates.filter(|member| !stays_outside_zone || is_outside(member));
        let best_rank = candidates.clone().map(rank).min();
        let best = candidates.filter(|member| Some(rank(member)) == best_rank).collect();
        Self { view, best, stays_outside_zone }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.best.is_empty()
    }

    /// Returns the slot's stand-in if that is among the best, because it will be the slot's next owner. Otherwise the
    /// slots are spread by rendezvous hashing, so that few copies move when the members change.
    pub(super) fn holder_of(&self, slot: Slot) -> Option<&'a Arc<str>> {
        let stand_in = self.best.first().and_then(|_| self.view.stand_in(slot, &[]));
        let score = |member: &&&Member| FixedState::with_seed(slot.number().into()).hash_one(&member.name);
        let chosen =
            self.best.iter().find(|member| Some(**member) == stand_in).or_else(|| self.best.iter().max_by_key(score));
        chosen.map(|member| &member.name)
    }
}
