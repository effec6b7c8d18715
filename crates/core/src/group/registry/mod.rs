//! [`GroupRegistry`]: the only way in which the other parts of a node reach its groups.
//!
//! The registry holds weak references, because each group holds its node. The program's handles keep the groups open.

pub(crate) mod late_groups;
mod weak;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use parking_lot::RwLock;

use self::{late_groups::LateGroups, weak::WeakGroup};
use super::{
    cache::plain_name_of, config::GroupConfig, copies::GroupCopies, errors::unknown_group_error, handle::Group,
};
use crate::{
    Error, ErrorKind, Moment, Version,
    cluster::Cluster,
    ownership::{PurgeExemptions, SlotOwnership},
    placement::{Slot, SlotSet},
    support::spawn_blocking,
};

/// The hot lease assumed until a group is opened.
const DEFAULT_HOT_LEASE: Duration = Duration::from_secs(1);

/// The maximum number of groups on one node.
pub const GROUPS_MAX: usize = 1024;

/// Weak references to a node's groups, with summary values that are updated as groups open.
#[derive(Default)]
struct GroupTable {
    by_name: BTreeMap<Arc<str>, WeakGroup>,
    write_behind: Vec<WeakGroup>,
    /// The longest hot lease of any group. A group's lease never changes.
    hot_lease: Option<Duration>,
    /// The shortest non-zero hot lease of any write-behind group.
    write_behind_lease: Option<Duration>,
    /// Groups that may not have fetched their invalidation marks yet.
    awaiting_marks: Vec<WeakGroup>,
    /// When the last hot copies of recently closed groups expire.
    closed_leases: BTreeMap<Arc<str>, Moment>,
}

impl GroupTable {
    /// Returns until when peers may hold copies from an earlier group of this name.
    fn take_closed_lease(&mut self, name: &str) -> Option<Moment> {
        self.closed_leases.remove(name)
    }

    fn remove_closed(&mut self) {
        self.by_name.retain(|_, group| group.is_open());
        self.write_behind.retain(WeakGroup::is_open);
    }

    fn insert(&mut self, group: &Group) {
        let hot_lease = group.config().hot_lease;
        self.hot_lease = self.hot_lease.max(Some(hot_lease));
        if group.cache().writes_behind() {
            let known = self.write_behind_lease.into_iter();
            self.write_behind_lease = known.chain([hot_lease]).filter(|lease| !lease.is_zero()).min();
            self.write_behind.push(WeakGroup::of(group));
        }
        self.awaiting_marks.push(WeakGroup::of(group));
        self.by_name.insert(group.name().clone(), WeakGroup::of(group));
    }
}

/// The groups of a node that are open or expected.
pub(crate) struct GroupRegistry {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    table: RwLock<GroupTable>,
    late_groups: LateGroups,
}

impl GroupRegistry {
    pub(crate) fn new(cluster: Arc<Cluster>, ownership: Arc<SlotOwnership>) -> Self {
        Self { cluster, ownership, table: RwLock::default(), late_groups: LateGroups::default() }
    }

    pub(crate) fn get(&self, name: &str) -> Result<Group, Error> {
        let group = self.table.read().by_name.get(name).and_then(WeakGroup::upgrade);
        group.ok_or_else(|| unknown_group_error(name))
    }

    pub(crate) fn get_for_peer(&self, peer_name: &str) -> Result<Group, Error> {
        if_known_as(self.get(plain_name_of(peer_name))?, peer_name)
    }

    /// Opens the group that `create` returns. `keep` gets it once it is ready for requests.
    pub(crate) fn open(
        &self,
        name: &str,
        config: GroupConfig,
        create: impl FnOnce(Arc<str>, GroupConfig) -> Group,
        keep: impl FnOnce(&Group),
    ) -> Result<Group, Error> {
        check_group_name(name)?;
        config.check()?;
        let name: Arc<str> = Arc::from(name);
        let mut groups = self.table.write();
        groups.remove_closed();
        if groups.by_name.contains_key(&name) {
            return Err(Error::new(ErrorKind::Invalid, format!("group {name:?} is open already")));
        }
        if groups.by_name.len() >= GROUPS_MAX {
            return Err(Error::new(ErrorKind::Invalid, format!("{GROUPS_MAX} groups are open, which is the limit")));
        }
        self.cluster.contact().limit_to_lease(config.hot_lease);
        if let Some(until) = groups.take_closed_lease(&name).filter(|until| self.cluster.now() < *until) {
            self.ownership.inherit_leases(&Slot::all().collect(), until);
        }
        let group = create(name, config);
        self.import_kept_write_state(&group);
        group.parts().moves.expect_earlier_releases();
        groups.insert(&group);
        keep(&group);
        drop(groups);
        self.notify_group_opened();
        // Wake the background task to fetch the group's invalidation marks.
        self.ownership.signals.work.notify_one();
        Ok(group)
    }

    /// Closes all of the named groups, or none. Calls `release` for each, before its name can be used again.
    pub(crate) fn close(&self, names: &[Arc<str>], release: impl Fn(&str)) -> Result<(), Error> {
        let groups = self.named(names);
        groups.iter().for_each(|group| group.0.parts.admission.set_closed(true));
        if let Err(error) = groups.iter().try_for_each(|group| group.0.parts.journal.check_flushed()) {
            groups.iter().for_each(|group| group.0.parts.admission.set_closed(false));
            return Err(error);
        }
        let (mut registry, now) = (self.table.write(), self.cluster.now());
        registry.closed_leases.retain(|_, until| now < *until);
        for group in &groups {
            registry.by_name.remove(group.name());
            registry.write_behind.retain(|other| !other.is(group));
            registry.awaiting_marks.retain(|other| !other.is(group));
            registry.closed_leases.insert(group.name().clone(), now + group.config().hot_lease);
            release(group.name());
        }
        drop(registry);
        groups.iter().for_each(release_resources);
        Ok(())
    }

    /// Returns all open groups, sorted by name.
    pub(crate) fn all(&self) -> Vec<Group> {
        self.table.read().by_name.values().filter_map(WeakGroup::upgrade).collect()
    }

    /// Returns the open groups among `names`.
    pub(crate) fn named(&self, names: &[Arc<str>]) -> Vec<Group> {
        names.iter().filter_map(|name| self.get(name).ok()).collect()
    }

    /// Returns whether any group has no origin, so that this node may hold the only copy of a value.
    pub(crate) fn any_lacks_origin(&self) -> bool {
        !self.all().iter().all(Group::has_origin)
    }

    pub(crate) fn keeping_copies(&self) -> Vec<Group> {
        self.all().into_iter().filter(|group| group.copies().is_some()).collect()
    }

    pub(crate) fn writing_behind(&self) -> Vec<Group> {
        self.table.read().write_behind.iter().filter_map(WeakGroup::upgrade).collect()
    }

    /// Returns the longest hot lease of any group.
    pub(crate) fn hot_lease(&self) -> Duration {
        self.table.read().hot_lease.unwrap_or(DEFAULT_HOT_LEASE)
    }

    /// Returns the shortest time for which a peer may serve a write-behind group in place of an unreachable owner, or
    /// `None` if no such group allows that.
    pub(crate) fn write_behind_lease(&self) -> Option<Duration> {
        self.table.read().write_behind_lease
    }

    /// Returns whether any group has yet to learn from its peers what was invalidated before it was opened (T2).
    pub(crate) fn is_awaiting_marks(&self) -> bool {
        if self.table.read().awaiting_marks.is_empty() {
            return false;
        }
        // Drop the upgraded groups only after unlocking. One may be the last reference, and its loader's destructor may
        // call into the node.
        let mut upgraded = Vec::new();
        let mut groups = self.table.write();
        groups.awaiting_marks.retain(|group| {
            let Some(group) = group.upgrade() else { return false };
            let lacks_marks = !group.0.parts.marks.is_synced();
            upgraded.push(group);
            lacks_marks
        });
        !groups.awaiting_marks.is_empty()
    }

    /// Returns those of `slots` that were just released to this node, and whose values are still arriving in a group that
    /// would merge them after a split.
    pub(crate) fn receiving_unique_values(&self, slots: &SlotSet) -> SlotSet {
        let released = self.ownership.slots().acquired_by_release(slots);
        let groups = self.all();
        SlotSet::union_of(
            groups.iter().filter(|it| it.merger().is_some()).map(|it| it.parts().moves.fetching(&released)),
        )
    }

    /// Merges the values that the groups have set aside with those of the `slots` that `from` has released (M1).
    pub(crate) async fn merge_sides(&self, from: &Arc<str>, term: Version, slots: &SlotSet, has_changes: bool) {
        let groups = self.all();
        groups.iter().filter_map(Group::healer).for_each(|healer| healer.note_release(slots));
        let mergers = groups.iter().filter_map(Group::merger).filter(|_| !slots.is_empty());
        join_all(mergers.map(|merger| merger.merge(from, term, slots, has_changes))).await;
    }

    /// Stores the entries again that the groups with an origin have set aside because of `peer` (M2).
    pub(crate) async fn restore_spared(&self, peer: &str, term: Version, slots: &SlotSet) {
        let groups = self.all();
        join_all(groups.iter().filter_map(Group::healer).map(|healer| healer.restore(peer, term, slots))).await;
    }

    /// Detaches the flights and drops the cached entries of `slots` in all groups.
    pub(crate) async fn drop_slots(&self, slots: SlotSet) {
        self.drop_slots_except(slots, PurgeExemptions::default()).await;
    }

    /// Like `drop_slots`, but spares the entries that `kept` exempts.
    pub(crate) async fn drop_slots_except(&self, slots: SlotSet, kept: PurgeExemptions) {
        if slots.is_empty() {
            return;
        }
        let groups = self.all();
        let dropped = spawn_blocking(move || {
            for group in groups {
                group.0.parts.cache.detach(&slots);
                group.parts().purge(&slots, &kept);
            }
        });
        if dropped.await.is_err() {
            tracing::error!("failed to drop the outdated entries of moved slots");
        }
    }
}

/// Returns the group if a peer's request means it, and not one that is sharded differently (P12).
#[inline]
pub(crate) fn if_known_as(group: Group, peer_name: &str) -> Result<Group, Error> {
    if **group.cache().peer_name() == *peer_name { Ok(group) } else { Err(unknown_group_error(peer_name)) }
}

/// Frees the entries and the flusher, although requests may still hold the group.
fn release_resources(group: &Group) {
    group.feed().close();
    group.courier().close();
    group.cache().detach_all_flights();
    group.parts().moves.close();
    group.cache().clear_store();
    group.copies().into_iter().for_each(GroupCopies::close);
    group.parts().journal.replicas().into_iter().for_each(|replicas| replicas.close_group(group.name()));
}

/// Checks that `name` is a valid group name: `[a-z0-9][a-z0-9_-]{0,63}`.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] if it is not.
pub fn check_group_name(name: &str) -> Result<(), Error> {
    let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_valid = matches!(name.as_bytes(), [first, rest @ ..]
        if is_alphanumeric(*first) && rest.len() < 64 && rest.iter().all(|byte| is_alphanumeric(*byte) || matches!(byte, b'_' | b'-')));
    if is_valid {
        return Ok(());
    }
    let message =
        format!("{name:?} can't name a group: 1 to 64 of a-z, 0-9, _ and -, beginning with a letter or a digit");
    Err(Error::new(ErrorKind::Invalid, message))
}
