//! [`SlotStates`]: what a node knows of each slot, and which slots there is something to do about.
//!
//! Slots are gained, claimed and released by the thousand, and of all that went the same way the node knows the same. So it keeps that once, as an
//! [`SlotEntry`], with the set of slots that it is true of, and changes it once for all of them.
//!
//! Timers and requests ask the sets, so that what they cost goes by what there is to do and not by how many slots there are.
//! **Entries change in [`SlotStates::change_all`] alone**, which moves the slots from set to set: none of them can miss a change.

use std::collections::HashMap;

use foldhash::quality::RandomState;

use super::state::{ClaimRequest, NodeId, SlotRole, SlotState};
use crate::{
    Moment, Version,
    placement::{SLOT_COUNT, Slot, SlotSet, SlotsBy},
};

/// Whether a node answers for a slot that its view says is its own.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum SlotPhase {
    /// It does not act: another has it.
    Inactive,
    /// It claims it and waits for the answer.
    Claiming,
    /// It claims it, and the answer takes so long that reads begin.
    ReadOnly,
    /// It acts.
    Active,
    /// It acted, and its view says that another node does; but that one has not claimed the slot, and may not have heard.
    GracePeriod,
}

/// What a node knows of a slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct SlotEntry {
    pub(super) state: SlotState,
    /// The node's view names it the owner.
    pub(super) is_mine: bool,
    /// The phase that requests go by. It follows the state once the stores are ready for it.
    pub(super) published: SlotPhase,
    /// When the slot was gained, for a claim.
    pub(super) gained_at: Moment,
    /// The claim is the first since the node started, of a stand-in, which took no writes; or it was refused by one that does not know this node.
    pub(super) is_first: bool,
    /// The window in which the slot's former owner hands over what it holds. It stays open when the slot goes on to another: what comes then
    /// is [passed on](super::table::ClaimTable::relay_route).
    pub(super) handoff_window: Option<HandoffWindow>,
    /// How many are about to rid the stores of what they hold of the slot: before that it is not claimed.
    pub(super) pending_purges: u8,
    /// Nobody has claimed the slot from this node since it acted for it: what it holds is still all that there is.
    pub(super) is_intact: bool,
    /// Whom it was claimed from had acted for it at the same time as this node: what that one holds may be older than what was written
    /// here (rule H2).
    pub(super) is_split: bool,
    /// The node goes on answering though its view gives the slot to another; or has requests wait for a slot that is
    /// [on its way back](super::table::ClaimTable::expect_back). Until when.
    pub(super) grace_until: Option<Moment>,
    /// Until when others may hold copies that were lent before this node had the slot.
    pub(super) leased_until: Moment,
    /// Who released the slot to this node could prove that it had it: when that was heard (rule C6).
    pub(super) proven_release_at: Option<Moment>,
    /// Until when this node knows of a slot that its view took from it that nobody else has acted for it since; the clock's start: it doesn't.
    pub(super) proven_until: Moment,
    /// Until when no locks of the slot are granted, as nobody has said which there are (rule C4); the clock's start: there is nothing to
    /// wait for.
    pub(super) quiet_until: Moment,
    /// What that was before a claim whose answer may lift it.
    pub(super) quiet_before: Moment,
    /// The store may hold entries of the slot though the node does not act for it, for who claimed it under this term, or will
    /// (zero). Until when.
    pub(super) retained: Option<(Version, Moment)>,
    /// This node is still pushing those entries to the claimer.
    pub(super) is_pushing: bool,
    /// The term of the slot's last [renewal](super::table::ClaimTable::renew), and the term under which the node had got it.
    pub(super) renewal: Option<(Version, Version)>,
    /// The term under which this node has gathered all records of writes of the slot (rule B4).
    pub(super) recovered_term: Version,
}

/// The time in which what a slot's former owner holds is of use to this node (rule H1).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct HandoffWindow {
    /// The former owner.
    pub(super) from: NodeId,
    /// Under which it released the slot to this node.
    pub(super) term: Version,
    pub(super) until: Moment,
    /// Until when the slot does not move on, because entries that no origin has are still arriving.
    pub(super) pinned_until: Moment,
}

impl SlotEntry {
    /// A slot that the node knows nothing of.
    const NEW: Self = Self {
        state: SlotState::NEW,
        is_mine: false,
        published: SlotPhase::Inactive,
        gained_at: Moment::from_nanos(0),
        is_first: false,
        handoff_window: None,
        pending_purges: 0,
        is_intact: false,
        is_split: false,
        grace_until: None,
        leased_until: Moment::from_nanos(0),
        proven_release_at: None,
        proven_until: Moment::from_nanos(0),
        quiet_until: Moment::from_nanos(0),
        quiet_before: Moment::from_nanos(0),
        retained: None,
        is_pushing: false,
        renewal: None,
        recovered_term: Version::ZERO,
    };

    /// Whether the node answers for the slot, by its state.
    pub(super) fn phase(&self) -> SlotPhase {
        match self.state.role() {
            SlotRole::Active { .. } => SlotPhase::Active,
            SlotRole::Released { .. } | SlotRole::Claiming(_) if self.is_mine && self.grace_until.is_some() => {
                SlotPhase::Claiming
            }
            SlotRole::Claiming(claim) if claim.is_polite => SlotPhase::Inactive,
            SlotRole::Claiming(claim) if claim.is_late => SlotPhase::ReadOnly,
            SlotRole::Claiming(_) => SlotPhase::Claiming,
            SlotRole::Lost if self.grace_until.is_some() => SlotPhase::GracePeriod,
            _ => SlotPhase::Inactive,
        }
    }

    /// The window of the handoff by which the node holds the slot.
    pub(super) fn handoff(&self) -> Option<HandoffWindow> {
        self.handoff_window.filter(|window| self.held_term() == Some(window.term))
    }

    /// Whether entries that no origin has are still arriving.
    pub(super) fn is_pinned(&self, now: Moment) -> bool {
        self.handoff_window.is_some_and(|window| now < window.pinned_until)
    }

    /// The term under which the node got the slot last. A renewal brings no newer values, and does not count.
    pub(super) fn acquired_term(&self) -> Version {
        match self.renewal {
            Some((renewed, acquired)) if renewed == self.state.last_active_term() => acquired,
            _ => self.state.last_active_term(),
        }
    }

    /// Forgets what says nothing any more of a slot that another has, so that slots that went different ways become alike again.
    pub(super) fn clear_history(&mut self, now: Moment) {
        let clear_if_past = |until: Moment| if until <= now { Moment::default() } else { until };
        (self.gained_at, self.is_first, self.proven_release_at) = (Moment::default(), false, None);
        (self.leased_until, self.quiet_until, self.quiet_before) =
            (clear_if_past(self.leased_until), clear_if_past(self.quiet_until), clear_if_past(self.quiet_before));
        (self.proven_until, self.renewal) = (clear_if_past(self.proven_until), None);
    }

    /// The term under which the node acts for the slot, or did until its view gave it to another that has not claimed it.
    pub(super) fn held_term(&self) -> Option<Version> {
        matches!(self.state.role(), SlotRole::Active { .. } | SlotRole::Lost).then(|| self.state.last_active_term())
    }
}

/// Claims that are made, repeated and given up together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct PendingClaim {
    /// Who is asked.
    pub(super) from: NodeId,
    pub(super) request: ClaimRequest,
    pub(super) gained_at: Moment,
    pub(super) is_first: bool,
    pub(super) is_dirty: bool,
    /// Reads have begun.
    pub(super) is_late: bool,
}

/// The sets that a slot belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SlotIndexKeys {
    is_held: bool,
    is_lost: bool,
    is_served: bool,
    has_records: bool,
    taken_by: Option<NodeId>,
    claim: Option<PendingClaim>,
    grace_until: Option<Moment>,
    handoff_until: Option<Moment>,
    retained_until: Option<Moment>,
}

impl SlotIndexKeys {
    fn from_entry(entry: &SlotEntry) -> Self {
        let SlotEntry { state, is_mine, published: shown, gained_at: gained, is_first, pending_purges: dirty, .. } =
            *entry;
        let held_term = entry.held_term();
        let taken_by = match state.role() {
            SlotRole::Released { to } | SlotRole::GaveUp { to: Some(to), .. } if is_mine => Some(*to),
            _ => None,
        };
        let is_late = matches!(state.role(), SlotRole::Claiming(claim) if claim.is_late);
        let pending =
            |(from, request)| PendingClaim { from, request, gained_at: gained, is_first, is_dirty: dirty > 0, is_late };
        Self {
            is_held: held_term.is_some(),
            is_lost: matches!(state.role(), SlotRole::Lost),
            is_served: shown == SlotPhase::Active,
            has_records: held_term == Some(entry.recovered_term),
            taken_by,
            claim: state.pending_request().map(pending),
            grace_until: entry.grace_until,
            handoff_until: entry.handoff_window.map(|window| window.until),
            retained_until: entry.retained.map(|(_, until)| until),
        }
    }
}

/// Slots of which the node knows the same.
struct SlotClass {
    entry: SlotEntry,
    slots: SlotSet,
}

/// The slots of one node.
pub(super) struct SlotStates {
    /// Each slot is in one of them, and no two that have any have the same entry. An empty one is free to be used anew.
    classes: Vec<SlotClass>,
    /// Where in `classes` each slot is.
    indices: Box<[u16]>,
    /// Where in `classes` each entry is.
    by_entry: HashMap<SlotEntry, u16, RandomState>,
    free: Vec<u16>,
    /// Those with a [held term](SlotEntry::held_term).
    pub(super) held: SlotSet,
    /// Those that the node acted for until its view gave them to others, who have not claimed them.
    pub(super) lost: SlotSet,
    /// Those that requests are told the node acts for.
    pub(super) served: SlotSet,
    /// Those that are held and of which it has gathered all records under the present term.
    pub(super) recovered: SlotSet,
    /// Those of the node's own that others have and that it doesn't claim back yet, by who has them (rule C5).
    pub(super) taken: SlotsBy<NodeId>,
    pub(super) claims: SlotsBy<PendingClaim>,
    /// By when they end.
    pub(super) grace_periods: SlotsBy<Moment>,
    pub(super) handoff_windows: SlotsBy<Moment>,
    pub(super) retained: SlotsBy<Moment>,
    /// How many entries were looked at.
    #[cfg(test)]
    pub(super) lookups: std::cell::Cell<usize>,
}

impl Default for SlotStates {
    fn default() -> Self {
        Self {
            classes: vec![SlotClass { entry: SlotEntry::NEW, slots: Slot::all().collect() }],
            indices: vec![0; usize::from(SLOT_COUNT)].into(),
            by_entry: [(SlotEntry::NEW, 0)].into_iter().collect(),
            free: Vec::new(),
            held: SlotSet::default(),
            lost: SlotSet::default(),
            served: SlotSet::default(),
            recovered: SlotSet::default(),
            taken: SlotsBy::default(),
            claims: SlotsBy::default(),
            grace_periods: SlotsBy::default(),
            handoff_windows: SlotsBy::default(),
            retained: SlotsBy::default(),
            #[cfg(test)]
            lookups: std::cell::Cell::default(),
        }
    }
}

impl SlotStates {
    pub(super) fn get(&self, slot: Slot) -> &SlotEntry {
        #[cfg(test)]
        self.lookups.set(self.lookups.get() + 1);
        &self.classes[self.index(slot)].entry
    }

    fn index(&self, slot: Slot) -> usize {
        usize::from(self.indices[usize::from(slot.number())])
    }

    /// Takes slots of which the same is known out of these. `None`: there are none left.
    fn take_class(&self, remaining: &mut SlotSet) -> Option<(&SlotClass, SlotSet)> {
        let class = &self.classes[self.index(remaining.first()?)];
        #[cfg(test)]
        self.lookups.set(self.lookups.get() + 1);
        let slots = class.slots.intersection(remaining);
        *remaining = remaining.difference(&slots);
        Some((class, slots))
    }

    /// What is known of these slots, and of which of them.
    pub(super) fn entries(&self, slots: &SlotSet) -> impl Iterator<Item = (&SlotEntry, SlotSet)> {
        let mut remaining = slots.clone();
        std::iter::from_fn(move || self.take_class(&mut remaining).map(|(class, slots)| (&class.entry, slots)))
    }

    /// Changes what is known of some slots, and sees to the sets. `change` is called once for those of which the same was known.
    pub(super) fn change_all(&mut self, slots: &SlotSet, mut change: impl FnMut(&SlotSet, &mut SlotEntry)) {
        let mut remaining = slots.clone();
        while let Some((class, slots)) = self.take_class(&mut remaining) {
            let before = class.entry;
            let mut after = before;
            change(&slots, &mut after);
            if after != before {
                self.update_indexes(&slots, &SlotIndexKeys::from_entry(&before), &SlotIndexKeys::from_entry(&after));
                self.reassign(slots, &before, after);
            }
        }
    }

    /// From now on this is known of these slots, and not any more what was known of them and maybe others.
    fn reassign(&mut self, slots: SlotSet, before: &SlotEntry, entry: SlotEntry) {
        let Some(from) = slots.first().map(|slot| self.index(slot)) else { return };
        let is_whole_class = self.classes[from].slots.len() == slots.len();
        if is_whole_class {
            self.by_entry.remove(before);
        }
        let to = match self.by_entry.get(&entry) {
            Some(to) => *to,
            None if is_whole_class => {
                self.by_entry.insert(entry, from as u16);
                self.classes[from].entry = entry;
                return;
            }
            None => {
                // There are no more of them than slots.
                let to = self.free.pop().unwrap_or(self.classes.len() as u16);
                self.by_entry.insert(entry, to);
                to
            }
        };
        self.classes[from].slots = self.classes[from].slots.difference(&slots);
        if is_whole_class {
            self.free.push(from as u16);
        }
        slots.iter().for_each(|slot| self.indices[usize::from(slot.number())] = to);
        match self.classes.get_mut(usize::from(to)) {
            Some(class) => *class = SlotClass { entry, slots: class.slots.union(&slots) },
            None => self.classes.push(SlotClass { entry, slots }),
        }
    }

    fn update_indexes(&mut self, slots: &SlotSet, before: &SlotIndexKeys, after: &SlotIndexKeys) {
        for (set, before, after) in [
            (&mut self.held, before.is_held, after.is_held),
            (&mut self.lost, before.is_lost, after.is_lost),
            (&mut self.served, before.is_served, after.is_served),
            (&mut self.recovered, before.has_records, after.has_records),
        ] {
            match (before, after) {
                (false, true) => *set = set.union(slots),
                (true, false) => *set = set.difference(slots),
                _ => {}
            }
        }
        self.taken.move_slots(slots, before.taken_by, after.taken_by);
        self.claims.move_slots(slots, before.claim, after.claim);
        self.grace_periods.move_slots(slots, before.grace_until, after.grace_until);
        self.handoff_windows.move_slots(slots, before.handoff_until, after.handoff_until);
        self.retained.move_slots(slots, before.retained_until, after.retained_until);
    }

    /// When the next of the windows ends.
    pub(super) fn next_deadline(&self) -> Option<Moment> {
        [&self.grace_periods, &self.handoff_windows, &self.retained]
            .into_iter()
            .filter_map(SlotsBy::first)
            .min()
            .copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random_slots(random: &mut fastrand::Rng) -> SlotSet {
        let (every, from) = (random.usize(1..2_000), random.usize(..16_000));
        Slot::all().skip(from).step_by(every).collect()
    }

    /// Beside a table that has an entry for each slot.
    #[test]
    fn random_updates_match_a_naive_model() {
        let mut random = fastrand::Rng::with_seed(7);
        let (mut slots, mut model) = (SlotStates::default(), vec![SlotEntry::NEW; usize::from(SLOT_COUNT)]);
        for _ in 0..300 {
            let (changed, until) = (random_slots(&mut random), Moment::from_nanos(random.u64(..5)));
            let is_published = random.bool();
            let change = |entry: &mut SlotEntry| {
                entry.retained = (until != Moment::default()).then_some((Version::ZERO, until));
                entry.published = if is_published { SlotPhase::Active } else { entry.published };
                entry.leased_until = entry.leased_until.max(until);
            };
            slots.change_all(&changed, |_, entry| change(entry));
            changed.iter().for_each(|slot| change(&mut model[usize::from(slot.number())]));
        }
        let entry = |slot: &Slot| &model[usize::from(slot.number())];
        assert!(Slot::all().all(|slot| slots.get(slot) == entry(&slot)));
        let served: SlotSet = Slot::all().filter(|slot| entry(slot).published == SlotPhase::Active).collect();
        assert!(slots.served == served && !served.is_empty());
        for (until, kept) in slots.retained.iter() {
            assert!(
                *kept == Slot::all().filter(|slot| entry(slot).retained == Some((Version::ZERO, *until))).collect()
            );
        }
        let in_use = slots.classes.len() - slots.free.len();
        assert!(in_use == slots.by_entry.len() && in_use < 100, "{in_use}");
        assert_eq!(slots.classes.iter().map(|class| class.slots.len()).sum::<usize>(), usize::from(SLOT_COUNT));
    }
}
