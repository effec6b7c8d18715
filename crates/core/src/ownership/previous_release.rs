//! [`IncomingPushes`]: how far the nodes of the previous release have got with the entries that they push to this one.

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    Version,
    placement::{SlotSet, SlotsBy},
};

/// Such a node pushes one group after the other, and reports the end for all of them at once.
#[derive(Default)]
pub(crate) struct IncomingPushes {
    /// The term of each slot's last handoff that has ended, and whether its sender has no entries left.
    ended: Mutex<SlotsBy<(Version, bool)>>,
    last_push: Mutex<Option<Instant>>,
}

impl IncomingPushes {
    pub(crate) fn note_push(&self) {
        *self.last_push.lock() = Some(Instant::now());
    }

    pub(crate) fn last_push(&self) -> Option<Instant> {
        *self.last_push.lock()
    }

    pub(crate) fn note_end(&self, slots: &SlotSet, term: Version, is_complete: bool) {
        let mut ended = self.ended.lock();
        let later = ended.union_where(|(other, _)| *other > term);
        ended.assign(&slots.difference(&later), Some((term, is_complete)));
    }

    /// Returns `None` unless the handoff under `term` has ended for all `slots`, and otherwise whether it was complete.
    pub(crate) fn has_ended(&self, slots: &SlotSet, term: Version) -> Option<bool> {
        let ended = self.ended.lock();
        let covers_all = |ended: SlotSet| slots.difference(&ended).is_empty();
        let has_ended = covers_all(ended.union_where(|(other, _)| *other == term));
        has_ended.then(|| covers_all(ended.union_where(|end| *end == (term, true))))
    }
}
