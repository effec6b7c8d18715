//! A node without peers keeps its records on one disk (B1), so the first node to join it must wait for them.

use std::sync::Arc;

use crate::{MemberState, View, behind::ReplicaTracker};

/// The first peer that was the only one in a view, apart from joiners.
#[derive(Default)]
pub(in crate::behind) enum LoneMember {
    #[default]
    NotSeen,
    Seen(Arc<str>),
    /// It flushes its records before it leaves, and is not expected back.
    Draining,
}

impl ReplicaTracker {
    /// Returns the member that a new node may not skip, given its current `view`.
    pub(super) fn update_lone_member(&self, view: &View) -> Option<Arc<str>> {
        let mut lone = self.lone_member.lock();
        let peers = || view.members().iter().filter(|member| view.peer(&member.name).is_some());
        let mut serving = peers().filter(|member| member.state != MemberState::Joining);
        if let (LoneMember::NotSeen, Some(only), None) = (&*lone, serving.next(), serving.next()) {
            *lone = LoneMember::Seen(only.name.clone());
        }
        let LoneMember::Seen(name) = &*lone else { return None };
        if !peers().any(|member| member.name == *name && member.state == MemberState::Draining) {
            return Some(name.clone());
        }
        *lone = LoneMember::Draining;
        self.recoveries.lock().iter_mut().for_each(|recovery| recovery.lone_member = None);
        self.changed.send_replace(());
        None
    }
}
