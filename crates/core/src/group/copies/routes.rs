//! Chooses the member that holds the copy of a slot.

use std::{hash::BuildHasher, sync::Arc};

use foldhash::quality::FixedState;

use super::restore::{MEMBERS_OUTSIDE_ZONE_MIN, known_incarnation};
use crate::{Member, MemberState, View, placement::Slot};

/// What this node has found out about a member as a backup.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) enum BackupHealth {
    #[default]
    Usable,
    /// It does not answer, but may still have a copy. If no member is usable, writes wait for it.
    Silent,
    /// It has no copy, because its process is gone or keeps none of this group.
    Absent,
}

/// How well a member is suited as a backup. The lowest rank is the best, and earlier fields count more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BackupRank {
    health: BackupHealth,
    state: u8,
    is_in_own_zone: bool,
}

/// The members that are best suited to hold this node's copies.
pub(super) struct BackupChoice<'a> {
    view: &'a View,
    best: Vec<&'a Member>,
    /// Whether only members in other zones qualify, even silent ones. Then the loss of this node's whole zone can't
    /// hide a later copy (K3).
    pub(super) stays_outside_zone: bool,
}

impl<'a> BackupChoice<'a> {
    /// Prefers members that answer, then those that are going to stay, and then those in another zone.
    pub(super) fn new(view: &'a View, me: &str, health: impl Fn(&str) -> BackupHealth) -> Self {
        let zone = view.me().map(|me| &me.zone);
        let can_hold =
            |member: &&Member| *member.name != *me && member.weight > 0 && health(&member.name) != BackupHealth::Absent;
        let is_in_own_zone = |member: &Member| Some(&member.zone) == zone;
        let rank = |member: &Member| BackupRank {
            health: health(&member.name),
            state: match member.state {
                MemberState::Serving => 0,
                MemberState::Joining => 1,
                _ => 2,
            },
            is_in_own_zone: is_in_own_zone(member),
        };
        let is_outside = |member: &Member| {
            // A static list would never remove a silent zone, so writes would wait for it for ever.
            let is_from_static_list = known_incarnation(member.incarnation).is_none();
            !is_in_own_zone(member) && member.takes_keys() && !is_from_static_list
        };
        let candidates = view.members().iter().filter(can_hold);
        let outside_count = candidates.clone().filter(|member| is_outside(member)).count();
        let stays_outside_zone = outside_count >= MEMBERS_OUTSIDE_ZONE_MIN;
        let candidates = candidates.filter(|member| !stays_outside_zone || is_outside(member));
        let best_rank = candidates.clone().map(rank).min();
        let best = candidates.filter(|member| Some(rank(member)) == best_rank).collect();
        Self { view, best, stays_outside_zone }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.best.is_empty()
    }

    pub(super) fn is_in_own_zone(&self, name: &str) -> bool {
        self.view.member(name).map(|member| &member.zone) == self.view.me().map(|me| &me.zone)
    }

    /// Returns the slot's stand-in if that is among the best, because it will be the slot's next owner. Otherwise the
    /// slots are spread by rendezvous hashing, so that few copies move when the members change.
    pub(super) fn backup_of(&self, slot: Slot) -> Option<&'a Arc<str>> {
        if self.best.is_empty() {
            return None;
        }
        let stand_in = self.view.stand_in(slot, &[]).map(|member| &member.name);
        if let Some(member) =
            self.best.iter().find(|member| stand_in.is_some_and(|name| Arc::ptr_eq(name, &member.name)))
        {
            return Some(&member.name);
        }
        let hasher = FixedState::with_seed(slot.number().into());
        let chosen = self.best.iter().max_by_key(|member| hasher.hash_one(&member.name))?;
        Some(&chosen.name)
    }
}
