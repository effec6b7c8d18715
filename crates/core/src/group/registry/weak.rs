//! [`WeakGroup`]: a node's reference to a group. It is weak because each group holds its node.

use std::sync::{Arc, Weak};

use crate::group::handle::{Group, GroupInner};

pub(crate) struct WeakGroup(Weak<GroupInner>);

impl WeakGroup {
    pub(crate) fn of(group: &Group) -> Self {
        Self(Arc::downgrade(&group.0))
    }

    pub(crate) fn is(&self, group: &Group) -> bool {
        self.0.as_ptr() == Arc::as_ptr(&group.0)
    }

    /// Returns `None` if the group has been closed.
    pub(crate) fn upgrade(&self) -> Option<Group> {
        self.0.upgrade().map(Group)
    }

    /// Returns whether any handle to the group still exists.
    pub(crate) fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }
}
