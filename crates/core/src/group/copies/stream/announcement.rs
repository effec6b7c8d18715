//! [`Announcement`]: which nodes know the label of a copy, and the writes that wait until a quorum does (K2).

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    group::copies::outbox::WaitingWrite,
    message::LabelStage,
    placement::SlotSet,
    support::{Rule, is_enabled},
};

pub(in crate::group::copies) struct Announcement {
    stage: LabelStage,
    /// The members that have heard of the label in its present stage.
    told: BTreeSet<Arc<str>>,
    /// The members that count towards the quorum, besides the owner and the backup.
    recorders: BTreeSet<Arc<str>>,
    recorders_min: usize,
    /// Whether any write has been queued. Until then, an older copy is as good as this one.
    has_writes: bool,
    /// The writes that have their copy, and wait only for the quorum.
    waiting: Vec<WaitingWrite>,
}

impl Announcement {
    pub(super) fn new(min_members: usize, has_backup: bool) -> Self {
        let holders = if has_backup { 2 } else { 1 };
        Self {
            stage: LabelStage::Arriving,
            told: BTreeSet::new(),
            recorders: BTreeSet::new(),
            recorders_min: if is_enabled(Rule::K2Quorum) { min_members.saturating_sub(holders) } else { 0 },
            has_writes: false,
            waiting: Vec::new(),
        }
    }

    pub(in crate::group::copies) fn stage(&self) -> LabelStage {
        self.stage
    }

    pub(in crate::group::copies) fn advance_to(&mut self, stage: LabelStage) {
        // A search does not wait for a copy that was announced as empty, so its first write needs a quorum again.
        if self.stage == LabelStage::Empty {
            self.recorders.clear();
        }
        self.stage = stage;
        self.told.clear();
    }

    /// Notes that a key has been queued for the copy. Returns whether that calls for an announcement.
    pub(in crate::group::copies) fn note_key(&mut self, is_write: bool) -> bool {
        let is_first_write = is_write && !self.has_writes;
        self.has_writes |= is_write;
        let was_empty = self.stage == LabelStage::Empty;
        if was_empty {
            self.advance_to(LabelStage::InUse);
        }
        was_empty || is_first_write
    }

    /// Returns whether a quorum knows the label, once the backup has accepted it.
    fn is_recorded(&self) -> bool {
        self.recorders.len() >= self.recorders_min
    }

    pub(in crate::group::copies) fn has_told(&self, member: &str) -> bool {
        self.told.contains(member)
    }

    pub(in crate::group::copies) fn note_told(&mut self, member: &Arc<str>) {
        self.told.insert(member.clone());
    }

    /// Forgets a member that has left or restarted. A quorum that was complete stays valid.
    pub(in crate::group::copies) fn forget(&mut self, member: &str) {
        self.told.remove(member);
        if !self.is_recorded() {
            self.recorders.remove(member);
        }
    }

    /// Returns whether the label has to be recorded by now.
    pub(in crate::group::copies) fn is_due(&self) -> bool {
        self.has_writes || self.stage != LabelStage::Arriving
    }

    pub(super) fn needs_recorder(&self, member: &str) -> bool {
        self.is_due() && !self.is_recorded() && !self.recorders.contains(member)
    }

    /// Counts a member towards the quorum. If that completes it, the waiting writes of the `accepted` slots are confirmed,
    /// and the others try again.
    pub(super) fn add_recorder(&mut self, member: &Arc<str>, accepted: &SlotSet) {
        self.recorders.insert(member.clone());
        if self.is_recorded() {
            self.waiting.drain(..).filter(|write| accepted.contains(write.slot)).for_each(WaitingWrite::confirm);
        }
    }

    pub(super) fn confirm_once_recorded(&mut self, write: WaitingWrite) {
        if self.is_recorded() {
            write.confirm();
        } else {
            self.waiting.push(write);
        }
    }

    /// Makes the waiting writes try again. Calling this regularly keeps those whose callers have left from piling up.
    pub(in crate::group::copies) fn retry_writes(&mut self) {
        self.waiting = Vec::new();
    }
}
