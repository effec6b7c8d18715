//! [`MemberChanges`]: the recent joins, departures and changes of state, as this node saw them.

use std::{collections::VecDeque, sync::Arc};

use larder_core::View;

use super::samples::{STEP_MS, STEPS_MAX};

/// The number of changes kept, which is more than a person reads.
const CHANGES_MAX: usize = 50;

/// What happens to a member that is no longer in the view.
pub(super) const LEFT: &str = "left";

#[derive(Clone)]
pub(super) struct MemberChange {
    pub(super) at_ms: u64,
    pub(super) member: Arc<str>,
    /// Completes a sentence that begins with the member's name.
    pub(super) what: String,
}

pub(super) struct MemberChanges {
    view: Arc<View>,
    /// The newest is first.
    changes: VecDeque<MemberChange>,
}

impl MemberChanges {
    pub(super) fn new(view: Arc<View>) -> Self {
        Self { view, changes: VecDeque::new() }
    }

    /// Notes how `view` differs from the last one.
    pub(super) fn note_view(&mut self, view: &Arc<View>, now_ms: u64) {
        if view.number() <= self.view.number() {
            return;
        }
        let old = std::mem::replace(&mut self.view, view.clone());
        let (old, new) = (old.members(), view.members());
        for member in old.iter().filter(|member| new.position(&member.name).is_none()) {
            self.note(&member.name, LEFT, now_ms);
        }
        for member in new.iter() {
            match old.position(&member.name).map(|index| &old[index]) {
                None => self.note(&member.name, "joined", now_ms),
                Some(before) if before.incarnation != member.incarnation => {
                    self.note(&member.name, "restarted", now_ms);
                }
                Some(before) if before.state != member.state => {
                    self.note(&member.name, &format!("is {}", member.state), now_ms);
                }
                Some(_) => {}
            }
        }
    }

    pub(super) fn note(&mut self, member: &str, what: &str, at_ms: u64) {
        self.changes.truncate(CHANGES_MAX - 1);
        self.changes.push_front(MemberChange { at_ms, member: member.into(), what: what.to_owned() });
    }

    /// Returns the changes within the time of the history, the newest first.
    pub(super) fn recent(&self, now_ms: u64) -> Vec<MemberChange> {
        self.changes.iter().filter(|change| change.at_ms + STEPS_MAX * STEP_MS > now_ms).cloned().collect()
    }
}
