//! [`InheritedState`]: what the node's last run has left, until the groups that it belongs to open (N4).
//!
//! A program opens its groups after the node has begun to answer its peers, and perhaps much later. A member that
//! restores its values in that time needs this node's records and undelivered invalidations too.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::Node;
use crate::{
    Error, ErrorKind, GROUPS_MAX, Group, GroupConfig,
    cluster::NodeRun,
    group::{
        Inheritance,
        cache::{KeyLayout, plain_name_of},
        saved::{begin_recorded_run, previous_release},
    },
    message::{AbsenceReport, GroupRecord, LastRun, MemberRecord, PendingInvalidation, ServiceReport},
    placement::{SLOT_COUNT, Slot, SlotSet},
    ports::saved_blocks::SavedBlocks,
};

#[derive(Default)]
pub(super) struct InheritedState {
    /// Each invalidation with the name of its group.
    backlog: Vec<(Arc<str>, PendingInvalidation)>,
    groups: BTreeMap<Arc<str>, UnopenedGroup>,
    /// Whether the node has a data directory, and has not yet told a peer that a group has nothing to invalidate (T7).
    is_starting: bool,
}

struct UnopenedGroup {
    record: GroupRecord,
    blocks: Option<Arc<dyn SavedBlocks>>,
}

impl InheritedState {
    pub(super) fn backlog_of(&self, group: &str) -> Vec<PendingInvalidation> {
        self.backlog.iter().filter(|(name, _)| **name == *group).map(|(_, pending)| pending.clone()).collect()
    }

    /// Call this only once peers can find the group, so that their reports never lack its record or its invalidations.
    pub(super) fn forget(&mut self, group: &str) {
        self.backlog.retain(|(name, _)| **name != *group);
        self.groups.remove(group);
    }
}

impl UnopenedGroup {
    /// Another sharding puts the keys into other slots, which matters unless one node has saved them all.
    fn fits(&self, peer_name: &str) -> bool {
        let has_all = self.record.saved.iter().any(|saved| saved.slots.len() == usize::from(SLOT_COUNT));
        has_all || self.record.peer_name.as_deref().is_none_or(|known| known == peer_name)
    }

    fn drop_values(&mut self, name: &str, reason: &str) {
        self.record.saved.clear();
        if self.blocks.take().is_some_and(|blocks| blocks.count() > 0) {
            tracing::warn!(group = name, "the saved entries are not used, because {reason}");
        }
    }
}

/// Makes a new group repeat the invalidations of the last run, whose ages were not saved.
pub(super) fn resume_invalidations(group: &Group, mut backlog: Vec<PendingInvalidation>) {
    let now_ms = group.node().clock().wall_ms();
    for pending in &mut backlog {
        pending.age = Duration::from_millis(now_ms.saturating_sub(pending.cutoff.wall_ms()));
    }
    if let Err(error) = group.courier().adopt(backlog) {
        tracing::error!(group = %group.name(), %error, "the last run's invalidations are lost: invalidate the group");
    }
}

#[doc(hidden)]
impl Node {
    /// Makes the groups without an origin look for saved values, and continues what the last run has left. `blocks_of`
    /// returns the values of a group. Call this before the node opens a group or answers its peers.
    pub fn resume(&self, last_run: MemberRecord, blocks_of: impl Fn(&str) -> Option<Arc<dyn SavedBlocks>>) {
        let (MemberRecord { stopped_at, takers, groups, backlog }, cluster) = (last_run, &self.0.cluster);
        // What this run records must be later than all that the last has seen, even if the wall clock went back.
        cluster.identity().start_above(stopped_at);
        cluster.inherit_takers(takers);
        let resume_group = |(name, mut record): (Arc<str>, GroupRecord)| {
            begin_recorded_run(&mut record, cluster);
            let blocks = blocks_of(&name);
            (name, UnopenedGroup { record, blocks })
        };
        let groups = groups.into_iter().map(resume_group).collect();
        *self.0.inherited.lock() = InheritedState { backlog, groups, is_starting: true };
    }

    /// Drops the saved values of the groups that are not open. Call this before the node stops
    /// [expecting groups](Self::expect_groups), because their invalidations are acknowledged from then on.
    pub fn drop_unopened_values(&self) {
        let mut inherited = self.0.inherited.lock();
        inherited.is_starting = false;
        for (name, group) in &mut inherited.groups {
            group.drop_values(name, "the group was not opened soon after the start");
            group.record.awaited = None;
        }
        // Elsewhere this node could miss a mark, and be the only member to confirm the values that it applies to.
        if self.0.cluster.needs_quorum() && !self.0.cluster.failover.has_fixed_members() {
            inherited.groups.clear();
        }
    }

    /// Makes a group that is about to open start without what the last run has saved of it.
    pub fn drop_saved_values(&self, group: &str) {
        self.0.inherited.lock().groups.remove(group);
    }

    /// Returns what the next run needs, given the records of the open `groups` that this one saves. The node must have
    /// [stopped serving](Self::stop_serving).
    #[must_use]
    pub fn final_record(&self, mut groups: Vec<(Arc<str>, GroupRecord)>) -> MemberRecord {
        let inherited = self.0.inherited.lock();
        let unopened = inherited.groups.iter().map(|(name, it)| (name.clone(), self.record_of(it, &inherited)));
        groups.extend(unopened.take(GROUPS_MAX));
        let mut backlog = inherited.backlog.clone();
        drop(inherited);
        for group in self.groups().iter().filter(|group| !group.has_origin()) {
            backlog.extend(group.courier().repeated().into_iter().map(|pending| (group.name().clone(), pending)));
        }
        let takers = self.0.cluster.takers_of(&Slot::all().collect());
        MemberRecord { stopped_at: self.0.cluster.next_version().reading(), takers, groups, backlog }
    }

    pub(super) fn inheritance_of(&self, name: &str, config: &GroupConfig, has_origin: bool) -> Inheritance {
        let inherited = &mut *self.0.inherited.lock();
        let is_withheld = inherited.is_starting && !has_origin && self.0.cluster.uses_claims();
        let Some(group) = inherited.groups.get_mut(name) else {
            return Inheritance { is_withheld, ..Default::default() };
        };
        if has_origin || !group.fits(&KeyLayout::of(config).peer_name(&name.into())) {
            group.drop_values(name, "the group has got an origin or another sharding");
            return Inheritance { is_withheld, ..Default::default() };
        }
        Inheritance { record: group.record.clone(), blocks: group.blocks.clone(), is_withheld }
    }

    /// An owner without the group acknowledges the invalidation of a key (T7), which counts as serving its slot.
    fn record_of(&self, group: &UnopenedGroup, inherited: &InheritedState) -> GroupRecord {
        let mut record = group.record.clone();
        if !inherited.is_starting {
            record.served.raise_all(&self.0.ownership.slots().held_times(self.0.cluster.serving_until()));
        }
        record
    }

    /// Fails while a group of the last run may still open. This node would forget a mark, and yet confirm saved values.
    pub(super) fn check_not_opening(&self, peer_name: &str) -> Result<(), Error> {
        let inherited = self.0.inherited.lock();
        let is_opening = inherited.is_starting && inherited.groups.contains_key(plain_name_of(peer_name));
        if is_opening { Err(opening_error()) } else { Ok(()) }
    }

    /// Answers [`ControlCall::Absence`](crate::message::ControlCall::Absence).
    pub(super) fn report_absence(
        &self,
        asker: &NodeRun,
        peer_name: &str,
        last_run: LastRun,
        slots: &SlotSet,
    ) -> Result<AbsenceReport, Error> {
        self.0.cluster.hear_run(&asker.0, asker.1);
        if slots.is_empty() {
            let (report, pending) = self.report_service(peer_name, &Slot::all().collect())?;
            return Ok(AbsenceReport { pending, ..previous_release::to_absence(&report, asker, last_run) });
        }
        let (report, pending) = self.report_service(peer_name, slots)?;
        Ok(AbsenceReport { service: Some(Box::new(report)), pending, ..AbsenceReport::default() })
    }

    /// Also returns the invalidations that this node has yet to deliver.
    fn report_service(
        &self,
        peer_name: &str,
        slots: &SlotSet,
    ) -> Result<(ServiceReport, Vec<PendingInvalidation>), Error> {
        // In this order, a group that opens meanwhile is found twice instead of not at all.
        let (record, mut pending, is_starting) = {
            let (inherited, name) = (self.0.inherited.lock(), plain_name_of(peer_name));
            let unopened = inherited.groups.get(name).filter(|group| group.fits(peer_name));
            (unopened.map(|group| self.record_of(group, &inherited)), inherited.backlog_of(name), inherited.is_starting)
        };
        if let Ok(group) = self.group_for_peer(peer_name) {
            pending.extend(group.courier().repeated());
            return Ok((group.saving().report(slots), pending));
        }
        if record.is_none() && (is_starting || self.0.groups.is_expecting_groups()) {
            return Err(opening_error());
        }
        let (record, takers) = (record.unwrap_or_default().within(slots), self.0.cluster.takers_of(slots));
        Ok((ServiceReport { record, takers, ..ServiceReport::default() }, pending))
    }
}

pub(super) fn opening_error() -> Error {
    Error::new(ErrorKind::OwnerUnreachable, "this node is still opening its groups: try again")
}
