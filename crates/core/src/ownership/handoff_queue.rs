//! [`HandoffQueue`]: the released slots whose entries this node has yet to push to their claimers (H1).

use std::{sync::Arc, time::Duration};

use crate::{Moment, Version, placement::SlotSet};

/// How long to wait for the claimer's confirmation. It normally takes milliseconds, but can be lost.
const CONFIRM_WAIT: Duration = Duration::from_millis(200);

/// A pending transfer of the slots that were released to one claim.
pub(crate) struct Handoff {
    /// The claimer's name.
    pub(crate) to: Arc<str>,
    pub(crate) term: Version,
    pub(crate) slots: SlotSet,
    start: HandoffStart,
}

/// When to start pushing. The claimer rejects pushes until it has applied the release.
enum HandoffStart {
    /// The claimer has confirmed the release.
    Now,
    /// On the confirmation, or at this time in case the confirmation was lost.
    AtLatest(Moment),
}

impl Handoff {
    fn is_due(&self, now: Moment) -> bool {
        match self.start {
            HandoffStart::Now => true,
            HandoffStart::AtLatest(time) => time <= now,
        }
    }
}

#[derive(Default)]
pub(crate) struct HandoffQueue {
    waiting: Vec<Handoff>,
    /// Whether any handoff is in progress.
    is_sending: bool,
}

impl HandoffQueue {
    /// Queues a handoff, which is due when the claimer [confirms](Self::confirm) or after [`CONFIRM_WAIT`].
    pub(super) fn push(&mut self, to: Arc<str>, term: Version, slots: SlotSet, now: Moment) {
        self.waiting.push(Handoff { to, term, slots, start: HandoffStart::AtLatest(now + CONFIRM_WAIT) });
    }

    pub(super) fn confirm(&mut self, claimer: &Arc<str>, term: Version, slots: &SlotSet) {
        for handoff in &mut self.waiting {
            if handoff.to == *claimer && handoff.term == term && !handoff.slots.is_disjoint(slots) {
                handoff.start = HandoffStart::Now;
            }
        }
    }

    /// Removes and returns the handoffs that are due. They count as in progress until [`Self::finish`].
    pub(crate) fn take_due(&mut self, now: Moment) -> Vec<Handoff> {
        let due: Vec<Handoff> = self.waiting.extract_if(.., |handoff| handoff.is_due(now)).collect();
        if !due.is_empty() {
            self.is_sending = true;
        }
        due
    }

    pub(super) fn finish(&mut self) {
        self.is_sending = false;
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.is_sending && self.waiting.is_empty()
    }
}
