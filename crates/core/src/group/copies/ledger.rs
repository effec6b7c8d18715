//! [`CopyLedger`]: the copies that this node holds, and the latest label that it knows for each slot. It touches no
//! store, and only says which slots' values have to be purged or moved.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    Moment, Version,
    cluster::NodeRun,
    group::moves::contents::take_from,
    message::{AnnouncedLabel, CopyLabel, CopyStart, EntryPage, LabelStage},
    placement::{Slot, SlotSet},
};

type LabelAtStage = (CopyLabel, LabelStage);

pub(super) struct CopyLedger {
    /// For each slot, the highest label that this node has issued or held, or that has ended the older copies. Staged
    /// copies don't count.
    labels: Box<[CopyLabel]>,
    /// For each slot, the latest announcement. It is ahead of `labels` while the slot is arriving at its owner.
    ///
    /// There is one for each pair of members, which is too many to keep a set of slots for each.
    announced: Box<[Option<Arc<LabelAtStage>>]>,
    /// For each slot, the latest term in which a node has taken it over and asked for its copy.
    takeovers: Box<[Version]>,
    /// Their slots are disjoint, so there are no more of them than slots.
    pub(super) held: Vec<HeldCopy>,
    /// The slots of replaced copies, whose values are still in the store of copies.
    pub(super) outdated: SlotSet,
    /// The slots of this node's own parked copies, whose values may still be in the group's own store.
    pub(super) unmoved: SlotSet,
    /// The slots whose parked values have to leave the group's own store, even if their copy has ended since.
    pub(super) requested_moves: SlotSet,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CopyStage {
    /// It fills, while its owner still relies on another copy (K5).
    Staged,
    /// Its owner sends every write.
    Live,
    /// It takes no more updates, and waits for a later copy.
    Frozen,
    /// This node has acquired its slots, and is moving its values to the group's own store. It takes no updates, and is
    /// not offered to other nodes.
    MovingToOwnStore,
}

impl CopyStage {
    pub(super) fn takes_updates(self) -> bool {
        matches!(self, Self::Staged | Self::Live)
    }

    pub(super) fn can_be_continued(self) -> bool {
        matches!(self, Self::Live | Self::Frozen)
    }
}

#[derive(Clone)]
pub(super) struct HeldCopy {
    pub(super) label: CopyLabel,
    /// The ID of the copy whose values it has begun with.
    continues: Option<Version>,
    pub(super) owner: NodeRun,
    pub(super) slots: SlotSet,
    pub(super) stage: CopyStage,
    /// The slots that it has lost or never got, which its owner must hear of.
    pub(super) refused: SlotSet,
    /// The number of the last update that it has accepted.
    pub(super) last_number: u64,
    /// The pages of a round whose last page has yet to come (K8). They hold at most what the owner's store does.
    pub(super) held_back: Vec<EntryPage>,
    /// A time after which the owner has still relied on this copy.
    pub(super) relied_on_at: Moment,
    /// When it was last updated or read.
    pub(super) used_at: Moment,
    /// Rises whenever it may have lost a value for lack of room.
    pub(super) gap_count: u64,
    pub(super) is_partial: bool,
    /// Whether its owner has sent any value, which may be earlier than the announcement that says so.
    pub(super) is_in_use: bool,
    /// The owner's zone, if it would move the copy only to a member outside it (K3).
    pub(super) avoided_zone: Option<Arc<str>>,
    /// For a copy that this node has parked, the other member that holds it.
    pub(super) also_on: Option<Arc<str>>,
}

impl HeldCopy {
    pub(super) fn new(label: CopyLabel, owner: NodeRun, slots: SlotSet, stage: CopyStage, now: Moment) -> Self {
        Self {
            label,
            continues: None,
            owner,
            slots,
            stage,
            refused: SlotSet::default(),
            last_number: 0,
            held_back: Vec::new(),
            // The owner acknowledges nothing under a label before it has the receipt.
            relied_on_at: now,
            used_at: now,
            gap_count: 0,
            is_partial: true,
            is_in_use: false,
            avoided_zone: None,
            also_on: None,
        }
    }

    /// Returns whether it has the values of the copy with this ID, or later ones.
    pub(super) fn answers_for(&self, id: Version) -> bool {
        self.stage != CopyStage::Staged && (self.label.id == id || self.continues == Some(id))
    }

    pub(super) fn takes_updates_as(&self, id: Version) -> bool {
        self.stage.takes_updates() && self.label.id == id
    }

    /// Removes `slots` from the copy, and returns those that it had.
    fn give_up(&mut self, slots: &SlotSet) -> SlotSet {
        let given_up = take_from(&mut self.slots, slots);
        self.refused.insert_all(&given_up);
        given_up
    }
}

impl CopyLedger {
    pub(super) fn new() -> Self {
        Self {
            labels: Slot::all().map(|_| CopyLabel::MIN).collect(),
            announced: Slot::all().map(|_| None).collect(),
            takeovers: Slot::all().map(|_| Version::ZERO).collect(),
            held: Vec::new(),
            outdated: SlotSet::default(),
            unmoved: SlotSet::default(),
            requested_moves: SlotSet::default(),
        }
    }

    /// Groups `slots` by their latest labels, and leaves out the slots without one.
    pub(super) fn latest(&self, slots: &SlotSet) -> BTreeMap<CopyLabel, SlotSet> {
        let mut latest: BTreeMap<CopyLabel, SlotSet> = BTreeMap::new();
        slots.for_each(|slot| {
            let label = self.labels[index(slot)];
            if label != CopyLabel::MIN {
                latest.entry(label).or_default().insert(slot);
            }
        });
        latest
    }

    /// Returns whether `copy` is the latest of any of its slots.
    pub(super) fn is_latest(&self, copy: &HeldCopy) -> bool {
        copy.slots.iter().any(|slot| self.labels[index(slot)] == copy.label)
    }

    /// Returns those of `slots` that have a later copy than `label`, or a later owner.
    pub(super) fn outranking(&self, label: CopyLabel, slots: &SlotSet) -> SlotSet {
        let has_later_announcement = |slot| self.announced[index(slot)].as_ref().is_some_and(|known| label < known.0);
        let has_later_copy = |slot| label < self.labels[index(slot)] || has_later_announcement(slot);
        let has_later_owner = |slot| label.term < self.takeovers[index(slot)];
        slots.iter().filter(|slot| has_later_copy(*slot) || has_later_owner(*slot)).collect()
    }

    /// Makes `label` the latest of those of `slots` that have no later one. Older copies stay.
    pub(super) fn record(&mut self, label: CopyLabel, slots: &SlotSet) {
        slots.for_each(|slot| self.labels[index(slot)] = label.max(self.labels[index(slot)]));
    }

    /// Like [`record`](Self::record), but drops the older copies.
    pub(super) fn supersede(&mut self, label: CopyLabel, slots: &SlotSet) {
        self.record(label, slots);
        self.drop_where(slots, |copy| copy.label < label);
    }

    /// Remembers an announcement, unless a later one has overtaken it.
    pub(super) fn accept(&mut self, AnnouncedLabel { label, slots, stage }: &AnnouncedLabel) {
        let news = Some(Arc::new((*label, *stage)));
        slots.for_each(|slot| {
            if self.announced[index(slot)] < news {
                self.announced[index(slot)].clone_from(&news);
            }
        });
        if *stage != LabelStage::Arriving {
            self.supersede(*label, slots);
        }
    }

    pub(super) fn announced(&self, slots: &SlotSet) -> Vec<AnnouncedLabel> {
        let mut known: BTreeMap<LabelAtStage, SlotSet> = BTreeMap::new();
        slots.for_each(|slot| {
            if let Some(announced) = &self.announced[index(slot)] {
                known.entry(**announced).or_default().insert(slot);
            }
        });
        let describe = |((label, stage), slots)| {
            let is_in_use = self.held.iter().any(|copy| copy.label == label && copy.is_in_use);
            AnnouncedLabel { label, slots, stage: if is_in_use { LabelStage::InUse } else { stage } }
        };
        known.into_iter().map(describe).collect()
    }

    /// Returns the slots of the chosen copies.
    pub(super) fn held_where(&self, is_chosen: impl Fn(&HeldCopy) -> bool) -> SlotSet {
        SlotSet::union_of(self.held.iter().filter(|copy| is_chosen(copy)).map(|copy| &copy.slots))
    }

    /// Returns the copy with this ID that takes updates.
    pub(super) fn copy_taking_updates(&mut self, id: Version) -> Option<&mut HeldCopy> {
        self.held.iter_mut().find(|copy| copy.takes_updates_as(id))
    }

    /// Handles the beginning of a copy, which may be a repetition. Returns the slots that this node refuses.
    pub(super) fn begin(&mut self, new: HeldCopy, start: CopyStart) -> SlotSet {
        let label = new.label;
        let asked = new.slots.clone();
        let allowed = asked.difference(&self.outranking(label, &asked));
        let begun_stage = self.copy_taking_updates(label.id).map(|copy| copy.stage);
        match (start, begun_stage) {
            (CopyStart::Elsewhere, _) => {
                self.supersede(label, &allowed);
                return asked.difference(&allowed);
            }
            // The staged copy has caught up, and goes live with the allowed slots (K5).
            (CopyStart::Continued(_), Some(CopyStage::Staged)) => {
                let all: SlotSet = Slot::all().collect();
                self.drop_where(&all.difference(&allowed), |copy| copy.label == label);
                if let Some(copy) = self.copy_taking_updates(label.id) {
                    copy.stage = CopyStage::Live;
                }
            }
            // The request is a repetition.
            (_, Some(_)) => {}
            (CopyStart::Continued(id), None) => self.continue_copy(id, HeldCopy { slots: allowed, ..new }),
            (CopyStart::Merged, None) => self.merge_copies(&HeldCopy { slots: allowed, ..new }),
            (CopyStart::Empty | CopyStart::Staged, None) => {
                self.drop_where(&allowed, |copy| copy.label < label);
                // A later staged copy keeps its slots, and so does this copy if it has been frozen since.
                let slots = self.held.iter().fold(allowed, |free, copy| free.difference(&copy.slots));
                self.add(HeldCopy { slots, ..new });
            }
        }
        let Some(copy) = self.copy_taking_updates(label.id) else { return asked };
        copy.refused.insert_all(&asked.difference(&copy.slots));
        let slots = copy.slots.clone();
        if copy.stage == CopyStage::Live {
            self.record(label, &slots);
        }
        asked.difference(&slots)
    }

    /// Gives `new` the values of the copy with this `id`, in the slots that both have.
    fn continue_copy(&mut self, id: Version, new: HeldCopy) {
        let mut slots = SlotSet::default();
        let mut is_partial = false;
        // A repeated request must not revive a copy that has been frozen since.
        let is_source =
            |copy: &&mut HeldCopy| copy.label.id == id && copy.label < new.label && copy.stage.can_be_continued();
        for source in self.held.iter_mut().filter(is_source) {
            let taken = source.give_up(&new.slots);
            if source.is_partial && !taken.is_empty() {
                is_partial = true;
            }
            slots.insert_all(&taken);
        }
        self.add(HeldCopy { slots, is_partial, continues: Some(id), ..new });
    }

    /// Gives `new` the values of its owner's live copies. It is no more complete or recent than the worst of them.
    fn merge_copies(&mut self, new: &HeldCopy) {
        let mut merged = HeldCopy { slots: SlotSet::default(), is_partial: false, ..new.clone() };
        let is_source = |copy: &&mut HeldCopy| {
            let is_live = copy.owner == new.owner && copy.stage == CopyStage::Live;
            is_live && copy.label < new.label && !copy.slots.is_disjoint(&new.slots)
        };
        for source in self.held.iter_mut().filter(is_source) {
            merged.slots.insert_all(&source.give_up(&new.slots));
            merged.is_partial |= source.is_partial;
            // The owner adds up the gaps that it has heard of, and so notices those whose receipts it has not waited
            // for.
            merged.gap_count += source.gap_count;
            merged.is_in_use |= source.is_in_use;
            merged.relied_on_at = merged.relied_on_at.min(source.relied_on_at);
            merged.avoided_zone.clone_from(&source.avoided_zone);
        }
        self.add(merged);
    }

    /// Holds `copy`, whose values are in the group's own store, in place of any other copy of its slots.
    ///
    /// In a cluster with a quorum, a copy with a higher label stays, because it comes from this node's successor.
    /// Without one it may come from the other side of a split, and lack all values that only this side has (M1).
    pub(super) fn add_own(&mut self, mut copy: HeldCopy, needs_quorum: bool) {
        if needs_quorum {
            for later in self.held.iter().filter(|held| held.label > copy.label) {
                take_from(&mut copy.slots, &later.slots);
            }
        }
        self.drop_where(&copy.slots, |_| true);
        self.record(copy.label, &copy.slots);
        self.unmoved.insert_all(&copy.slots);
        self.add(copy);
    }

    /// Records that the parked values of `slots` have to leave the group's own store. Returns whether any remain.
    pub(super) fn request_move(&mut self, slots: &SlotSet) -> bool {
        self.requested_moves.insert_all(&self.unmoved.intersection(slots));
        !self.requested_moves.is_disjoint(slots)
    }

    fn add(&mut self, copy: HeldCopy) {
        self.held.push(copy);
        self.held.retain(|copy| !copy.slots.is_empty());
    }

    /// Records that a node has taken `slots` over in `term`, and accepts no more updates from earlier owners (K4).
    pub(super) fn fence(&mut self, term: Version, slots: &SlotSet) {
        slots.for_each(|slot| self.takeovers[index(slot)] = term.max(self.takeovers[index(slot)]));
        self.freeze_where(slots, |copy| copy.label.term < term);
    }

    /// Splits `slots` off the chosen copies, so that their owners' messages neither change them nor vouch for them.
    pub(super) fn freeze_where(&mut self, slots: &SlotSet, is_chosen: impl Fn(&HeldCopy) -> bool) {
        self.drop_where(slots, |copy| copy.stage == CopyStage::Staged && is_chosen(copy));
        self.split_off(slots, |copy| copy.stage == CopyStage::Live && is_chosen(copy), CopyStage::Frozen);
    }

    /// Records that the values of `slots` in the copy with this `label` are moving to the group's own store. Returns the
    /// slots for which this node holds that copy.
    pub(super) fn begin_move_to_own_store(&mut self, slots: &SlotSet, label: CopyLabel) -> SlotSet {
        self.split_off(slots, |copy| copy.answers_for(label.id), CopyStage::MovingToOwnStore)
    }

    /// Records that the moved values must return to the store of copies, because `slots` are about to be purged.
    pub(super) fn cancel_move_to_own_store(&mut self, slots: &SlotSet) {
        let cancelled = self.split_off(slots, |copy| copy.stage == CopyStage::MovingToOwnStore, CopyStage::Frozen);
        self.unmoved.insert_all(&cancelled);
    }

    /// Splits `slots` off the chosen copies, as separate copies in `stage`. Returns the slots that were split off.
    fn split_off(&mut self, slots: &SlotSet, is_chosen: impl Fn(&HeldCopy) -> bool, stage: CopyStage) -> SlotSet {
        let mut parts = Vec::new();
        for copy in self.held.iter_mut().filter(|copy| is_chosen(copy)) {
            let slots = copy.give_up(slots);
            parts.push(HeldCopy { slots, stage, held_back: Vec::new(), ..copy.clone() });
        }
        let mut all = SlotSet::default();
        for part in parts {
            all.insert_all(&part.slots);
            self.add(part);
        }
        all
    }

    /// Drops `slots` from the chosen copies.
    pub(super) fn drop_where(&mut self, slots: &SlotSet, is_chosen: impl Fn(&HeldCopy) -> bool) {
        for copy in self.held.iter_mut().filter(|copy| is_chosen(copy)) {
            let dropped = copy.give_up(slots);
            take_from(&mut self.unmoved, &dropped);
            self.outdated.insert_all(&dropped);
        }
        self.held.retain(|copy| !copy.slots.is_empty());
    }
}

fn index(slot: Slot) -> usize {
    usize::from(slot.number())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::HybridTime;

    fn copy_of(owner: &str, term: u64, slots: &SlotSet) -> HeldCopy {
        let term = Version::new(HybridTime::from_bits(term), 1);
        HeldCopy::new(
            CopyLabel { term, id: term },
            (owner.into(), 1),
            slots.clone(),
            CopyStage::Live,
            Moment::default(),
        )
    }

    #[test]
    fn merged_copy_has_the_slots_and_the_gaps_of_its_parts() {
        let parts = [0, 1].map(|first| Slot::all().skip(first).step_by(2).collect::<SlotSet>());
        let mut ledger = CopyLedger::new();
        for (term, slots) in (1..).zip(&parts) {
            ledger.begin(copy_of("owner", term, slots), CopyStart::Empty);
        }
        // An update has declared both complete since, but its receipt may never be read.
        ledger.held.iter_mut().for_each(|copy| (copy.gap_count, copy.is_partial) = (2, false));
        let all = SlotSet::union_of(&parts);
        assert!(ledger.begin(copy_of("owner", 3, &all), CopyStart::Merged).is_empty());
        assert!(matches!(&ledger.held[..], [merged] if merged.slots == all && merged.gap_count == 4));
    }

    #[test]
    fn parked_values_replace_a_later_copy_only_if_the_cluster_can_split() {
        let taken_over: SlotSet = Slot::all().take(2).collect();
        let all: SlotSet = Slot::all().take(5).collect();
        let mut ledger = CopyLedger::new();
        ledger.begin(copy_of("successor", 2, &taken_over), CopyStart::Empty);
        ledger.add_own(copy_of("me", 1, &all), true);
        let held = Vec::from_iter(ledger.held.iter().map(|copy| (&*copy.owner.0, copy.slots.clone())));
        assert_eq!(held, [("successor", taken_over.clone()), ("me", all.difference(&taken_over))]);

        ledger.add_own(copy_of("me", 1, &all), false);
        assert!(matches!(&ledger.held[..], [only] if only.slots == all));
    }
}
