//! A node's groups. [`NodeResources`] keeps them open, and [`GroupRegistry`] indexes them for timers and requests.
//!
//! Strong references point in one direction only, so dropping all handles frees everything:
//!
//! ```text
//! handles of the node ──> NodeResources ──> groups, load locks ──> the node itself
//! ```
//!
//! The node refers to its groups only weakly or by name. Groups and lock services hold a handle from
//! [`Node::without_resources`]. A loader can therefore hold other groups without creating a cycle.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::RwLock;

use super::Node;
use crate::{
    Error, ErrorKind, Locks, Moment,
    group::{Group, WeakGroup},
};

/// The hot lease assumed until a group is opened.
const DEFAULT_HOT_LEASE: Duration = Duration::from_secs(1);

/// The groups and lock service that a node's handles keep alive.
#[derive(Default)]
pub(super) struct NodeResources {
    groups: RwLock<BTreeMap<Arc<str>, Group>>,
    /// The lock service for load locks. Each group holds it too, because a group may outlive the node's handles.
    pub(super) load_locks: Arc<OnceLock<Locks>>,
}

impl NodeResources {
    pub(super) fn insert(&self, group: Group) {
        self.groups.write().insert(group.name().clone(), group);
    }
}

/// Weak references to a node's groups, with summary values that are updated as groups open.
#[derive(Default)]
pub(super) struct GroupRegistry {
    pub(super) by_name: BTreeMap<Arc<str>, WeakGroup>,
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

impl GroupRegistry {
    /// Returns until when peers may hold copies from an earlier group of this name.
    pub(super) fn take_closed_lease(&mut self, name: &str) -> Option<Moment> {
        self.closed_leases.remove(name)
    }

    pub(super) fn remove_closed(&mut self) {
        self.by_name.retain(|_, group| group.is_open());
        self.write_behind.retain(WeakGroup::is_open);
    }

    pub(super) fn insert(&mut self, group: &Group) {
        let hot_lease = group.config().hot_lease;
        self.hot_lease = self.hot_lease.max(Some(hot_lease));
        if group.writes_behind() {
            let known = self.write_behind_lease.into_iter();
            self.write_behind_lease = known.chain([hot_lease]).filter(|lease| !lease.is_zero()).min();
            self.write_behind.push(group.downgrade());
        }
        self.awaiting_marks.push(group.downgrade());
        self.by_name.insert(group.name().clone(), group.downgrade());
    }
}

/// A clone keeps the groups open, even if the original handle does not.
impl Clone for Node {
    fn clone(&self) -> Self {
        Self(self.0.clone(), self.resources())
    }
}

impl Node {
    /// Returns a handle that does not keep the groups open. Groups and lock services store it to avoid a reference
    /// cycle.
    pub(crate) fn without_resources(self) -> Self {
        Self(self.0, None)
    }

    /// Returns the node's resources, or `None` if the application has dropped all its handles.
    pub(super) fn resources(&self) -> Option<Arc<NodeResources>> {
        self.1.clone().or_else(|| self.0.resources.upgrade())
    }

    /// Returns the group with the given name.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::UnknownGroup`] if no such group is open.
    pub fn group(&self, name: &str) -> Result<Group, Error> {
        let unknown =
            || Error::new(ErrorKind::UnknownGroup, format!("there is no group {name:?}: open or configure it"));
        let group = match &self.1 {
            Some(resources) => resources.groups.read().get(name).cloned(),
            None => self.0.groups.read().by_name.get(name).and_then(WeakGroup::upgrade),
        };
        group.ok_or_else(unknown)
    }

    /// Closes all of the named groups, or none. Their handles must not be used afterwards.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if one of them has unflushed writes.
    #[doc(hidden)]
    pub fn close_groups(&self, names: &[Arc<str>]) -> Result<(), Error> {
        let groups = self.groups_named(names);
        groups.iter().for_each(|group| group.set_closed(true));
        if let Err(error) = groups.iter().try_for_each(Group::check_flushed) {
            groups.iter().for_each(|group| group.set_closed(false));
            return Err(error);
        }
        let (resources, mut registry, now) = (self.resources(), self.0.groups.write(), self.clock().now());
        registry.closed_leases.retain(|_, until| now < *until);
        for group in &groups {
            registry.by_name.remove(group.name());
            registry.write_behind.retain(|other| !other.is(group));
            registry.awaiting_marks.retain(|other| !other.is(group));
            registry.closed_leases.insert(group.name().clone(), now + group.config().hot_lease);
            resources.iter().for_each(|resources| drop(resources.groups.write().remove(group.name())));
        }
        drop(registry);
        groups.iter().for_each(Group::release_resources);
        Ok(())
    }

    /// Returns all open groups, sorted by name.
    #[must_use]
    pub fn groups(&self) -> Vec<Group> {
        self.0.groups.read().by_name.values().filter_map(WeakGroup::upgrade).collect()
    }

    /// Returns the open groups among `names`.
    pub(crate) fn groups_named(&self, names: &[Arc<str>]) -> Vec<Group> {
        names.iter().filter_map(|name| self.group(name).ok()).collect()
    }

    /// Returns whether any group has no origin, so that this node may hold the only copy of a value.
    pub(crate) fn has_group_without_origin(&self) -> bool {
        !self.groups().iter().all(Group::has_origin)
    }

    pub(crate) fn write_behind_groups(&self) -> Vec<Group> {
        self.0.groups.read().write_behind.iter().filter_map(WeakGroup::upgrade).collect()
    }

    /// Returns the longest hot lease of any group.
    pub(crate) fn hot_lease(&self) -> Duration {
        self.0.groups.read().hot_lease.unwrap_or(DEFAULT_HOT_LEASE)
    }

    /// Returns the shortest time for which a peer may serve a write-behind group in place of an unreachable owner, or
    /// `None` if no such group allows that.
    pub(crate) fn write_behind_lease(&self) -> Option<Duration> {
        self.0.groups.read().write_behind_lease
    }

    /// Returns whether any group has yet to learn from its peers what was invalidated before it was opened (T2).
    pub(crate) fn is_awaiting_marks(&self) -> bool {
        if self.0.groups.read().awaiting_marks.is_empty() {
            return false;
        }
        // Drop the upgraded groups only after unlocking. One may be the last reference, and its loader's destructor may
        // call into the node.
        let mut upgraded = Vec::new();
        let mut groups = self.0.groups.write();
        groups.awaiting_marks.retain(|group| {
            let Some(group) = group.upgrade() else { return false };
            let lacks_marks = !group.has_synced_marks();
            upgraded.push(group);
            lacks_marks
        });
        !groups.awaiting_marks.is_empty()
    }
}
