//! [`SlotHistory`]: how this node got each slot's values, and what became of them.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    Version,
    group::moves::contents::take_from,
    message::CopyLabel,
    placement::{SlotSet, SlotsBy},
};

#[derive(Default)]
pub(super) struct SlotHistory {
    /// The complete copies from which slots were restored.
    pub(super) restored: SlotsBy<CopyLabel>,
    /// The last copies of this node's own that could confirm writes.
    pub(super) opened: SlotsBy<CopyLabel>,
    /// The highest terms under which this node has begun copies. A backup may know one whose receipt never came.
    begun: SlotsBy<Version>,
    /// The slots whose parked copy has the values of their last release.
    pub(super) parked: SlotSet,
    /// The slots for which this node has reported a loss, until the simulator collects them.
    pub(super) lost: SlotSet,
    /// The slots that have started empty for lack of any label, by the members that did not reply to the search.
    pub(super) unanswered: BTreeMap<Arc<str>, SlotSet>,
    /// The slots that have started empty while this node knew no other member.
    started_alone: SlotSet,
    /// The incarnations of the nodes that have handed over slots which are unanswered. Their values are not lost.
    pub(super) releasers: Vec<u32>,
    /// The slots whose values were purged without a release, and have not come back from anywhere.
    dropped: SlotSet,
}

impl SlotHistory {
    /// Called when `slots` begin to arrive again.
    pub(super) fn forget_earlier_tenure(&mut self, slots: &SlotSet) {
        take_from(&mut self.parked, slots);
        self.restored.assign(slots, None);
        self.opened.assign(slots, None);
        self.begun.assign(slots, None);
        self.forget_unanswered(slots);
    }

    pub(super) fn note_unanswered(&mut self, member: &Arc<str>, slots: &SlotSet) {
        if !slots.is_empty() {
            let unanswered = self.unanswered.entry(member.clone()).or_default();
            unanswered.insert_all(slots);
        }
    }

    pub(super) fn note_started_alone(&mut self, slots: &SlotSet) {
        self.started_alone.insert_all(slots);
    }

    /// Counts the first `peers` that this node has as silent in the searches that it has made alone.
    pub(super) fn note_peers(&mut self, peers: &[Arc<str>]) {
        let slots = std::mem::take(&mut self.started_alone);
        peers.iter().for_each(|peer| self.note_unanswered(peer, &slots));
    }

    /// Returns the slots that have started empty although a member may know of values.
    pub(super) fn unconfirmed(&self) -> SlotSet {
        SlotSet::union_of(self.unanswered.values()).union(&self.started_alone)
    }

    pub(super) fn forget_unanswered(&mut self, slots: &SlotSet) {
        take_from(&mut self.started_alone, slots);
        self.unanswered.retain(|_, unanswered| {
            take_from(unanswered, slots);
            !unanswered.is_empty()
        });
        if self.unanswered.is_empty() {
            self.releasers.clear();
        }
    }

    pub(super) fn note_begun(&mut self, slots: &SlotSet, term: Version) {
        let mut raised = slots.clone();
        for (known_term, slots) in self.begun.within(slots) {
            if known_term > term {
                raised.remove_all(&slots);
            }
        }
        self.begun.assign(&raised, Some(term));
    }

    /// Groups those of `slots` that have had a copy by the highest term of any.
    pub(super) fn begun_terms(&self, slots: &SlotSet) -> Vec<(Version, SlotSet)> {
        self.begun.within(slots)
    }

    pub(super) fn note_restored(&mut self, slots: &SlotSet, label: CopyLabel) {
        self.restored.assign(slots, Some(label));
    }

    pub(super) fn note_dropped(&mut self, slots: &SlotSet) {
        self.dropped.insert_all(slots);
    }

    pub(super) fn take_dropped(&mut self, slots: &SlotSet) -> SlotSet {
        take_from(&mut self.dropped, slots)
    }
}
