//! [`MemberChanges`]: the recent joins, departures and changes of state, as this node saw them.

use std::{collections::VecDeque, sync::Arc};

use larder_core::{MemberEvent, Node, View, internal::DepartureCause};

use super::samples::{STEP_MS, STEPS_MAX};

/// The number of changes kept, which is more than a person reads.
const CHANGES_MAX: usize = 50;

/// The ways in which a member leaves the view, each with its entry in the list of changes.
pub(super) const DEPARTURES: [(&str, &str); 3] = [("left", "left"), ("crashed", CRASHED), ("silent", FELL_SILENT)];

const CRASHED: &str = "crashed";
const FELL_SILENT: &str = "fell silent and was removed";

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
    pub(super) fn note_view(&mut self, node: &Node, view: &Arc<View>, now_ms: u64) {
        if view.number() <= self.view.number() {
            return;
        }
        let old = std::mem::replace(&mut self.view, view.clone());
        for (member, event) in MemberEvent::between(old.members(), view.members()) {
            let has_ended = matches!(event, MemberEvent::Left | MemberEvent::Lost | MemberEvent::Restarted);
            let ended = old.members().position(&member.name).filter(|_| has_ended && member.name != *node.name());
            let failure = match ended.and_then(|index| node.departure_cause(&old.members()[index])) {
                Some(DepartureCause::Gone) => Some(CRASHED),
                Some(DepartureCause::Silent) => Some(FELL_SILENT),
                Some(DepartureCause::Orderly) | None => None,
            };
            if let Some(failure) = failure {
                self.note(&member.name, failure, now_ms);
            }
            if failure.is_none() || event == MemberEvent::Restarted {
                self.note(&member.name, &event.to_string(), now_ms);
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
