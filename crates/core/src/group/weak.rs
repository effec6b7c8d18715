//! [`WeakGroup`]: a group as its node knows it. The node must not hold it, because each group holds its node.

use std::sync::{Arc, Weak};

use super::{Group, GroupInner};

pub(crate) struct WeakGroup(Weak<GroupInner>);

impl WeakGroup {
    /// `None`: the group is closed.
    pub(crate) fn upgrade(&self) -> Option<Group> {
        self.0.upgrade().map(Group)
    }

    /// Whether anything still holds the group.
    pub(crate) fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }
}

impl Group {
    pub(crate) fn downgrade(&self) -> WeakGroup {
        WeakGroup(Arc::downgrade(&self.0))
    }
}
