//! The groups of a node: [`NodeResources`] keeps them open, and [`GroupRegistry`] is what timers and requests ask of all of them, kept as they are
//! opened.
//!
//! Each thing is owned in one direction, so that a program that drops its handles gets everything back:
//!
//! ```text
//! handles of the node ──> NodeResources ──> groups, load locks ──> the node itself
//! ```
//!
//! The node itself knows its groups weakly, or by their names. What a group or a lock service holds of the node is made by
//! [`Node::without_resources`]. A loader may therefore hold other groups.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::RwLock;

use super::Node;
use crate::{
    Error, ErrorKind, Locks,
    group::{Group, WeakGroup},
};

/// How long copies may be kept elsewhere where no group says.
const DEFAULT_HOT_LEASE: Duration = Duration::from_secs(1);

/// What the handles of a node keep alive.
#[derive(Default)]
pub(super) struct NodeResources {
    groups: RwLock<BTreeMap<Arc<str>, Group>>,
    /// What loads take their locks by. Each group holds it as well, as it may outlive the handles of the node.
    pub(super) load_locks: Arc<OnceLock<Locks>>,
}

impl NodeResources {
    pub(super) fn insert(&self, group: Group) {
        self.groups.write().insert(group.name().clone(), group);
    }
}

/// The groups of a node, each for as long as something holds it.
#[derive(Default)]
pub(super) struct GroupRegistry {
    pub(super) by_name: BTreeMap<Arc<str>, WeakGroup>,
    /// Those that write behind.
    write_behind: Vec<WeakGroup>,
    /// The longest time for which any lets copies be kept elsewhere. It stands as long as the group.
    hot_lease: Option<Duration>,
    /// The shortest such time of those that write behind, but for those that have none.
    write_behind_lease: Option<Duration>,
    /// Those that may not know yet what is void.
    awaiting_marks: Vec<WeakGroup>,
}

impl GroupRegistry {
    /// Forgets those that were closed.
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

/// Keeps the groups open, also if the one that is cloned does not.
impl Clone for Node {
    fn clone(&self) -> Self {
        Self(self.0.clone(), self.resources())
    }
}

impl Node {
    /// The same node, for what the node's handles keep alive: it keeps nothing alive itself but what all groups share.
    pub(crate) fn without_resources(self) -> Self {
        Self(self.0, None)
    }

    /// `None`: the program has dropped all of its handles.
    pub(super) fn resources(&self) -> Option<Arc<NodeResources>> {
        self.1.clone().or_else(|| self.0.resources.upgrade())
    }

    /// The group of this name.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::UnknownGroup`].
    pub fn group(&self, name: &str) -> Result<Group, Error> {
        let unknown =
            || Error::new(ErrorKind::UnknownGroup, format!("there is no group {name:?}: open or configure it"));
        let group = match &self.1 {
            Some(resources) => resources.groups.read().get(name).cloned(),
            None => self.0.groups.read().by_name.get(name).and_then(WeakGroup::upgrade),
        };
        group.ok_or_else(unknown)
    }

    /// All groups, by name.
    #[must_use]
    pub fn groups(&self) -> Vec<Group> {
        self.0.groups.read().by_name.values().filter_map(WeakGroup::upgrade).collect()
    }

    /// Those of these names that are open.
    pub(crate) fn groups_named(&self, names: &[Arc<str>]) -> Vec<Group> {
        names.iter().filter_map(|name| self.group(name).ok()).collect()
    }

    /// Whether this node may hold values that are nowhere else.
    pub(crate) fn has_group_without_origin(&self) -> bool {
        !self.groups().iter().all(Group::has_origin)
    }

    /// Those that write behind.
    pub(crate) fn write_behind_groups(&self) -> Vec<Group> {
        self.0.groups.read().write_behind.iter().filter_map(WeakGroup::upgrade).collect()
    }

    /// The longest time for which any of its groups lets copies be kept elsewhere.
    pub(crate) fn hot_lease(&self) -> Duration {
        self.0.groups.read().hot_lease.unwrap_or(DEFAULT_HOT_LEASE)
    }

    /// The shortest time for which stand-ins answer in the place of this node where writes are made behind; `None`: they don't.
    pub(crate) fn write_behind_lease(&self) -> Option<Duration> {
        self.0.groups.read().write_behind_lease
    }

    /// Whether some group does not know yet which marks there were when it was opened (rule T2).
    pub(crate) fn is_awaiting_marks(&self) -> bool {
        if self.0.groups.read().awaiting_marks.is_empty() {
            return false;
        }
        // One that the program drops meanwhile is closed here, and not under the lock: a loader's end may ask the node something.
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
