//! [`TenureLog`]: since when each member of a static list has owned its slots, according to this node's lists (N4).
//!
//! A listed member keeps its slots while it is down, so no other node can write their keys. That ends if an operator
//! changes the list meanwhile, and the member itself can't tell that afterwards. So it asks the other members.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{Cluster, NodeRun, QUORUM_TTL, View};
use crate::{
    message::LastRun,
    placement::{Slot, SlotSet},
    types::HybridTime,
};

/// Slots that a member has owned without interruption.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tenure {
    /// The member's name.
    pub member: Arc<str>,
    /// When this node first had a list that gave the slots to that member.
    pub since: HybridTime,
    /// The slots, which are in no other tenure.
    pub slots: SlotSet,
}

/// A process that has run under a member's name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeardRun {
    /// The member's name.
    pub member: Arc<str>,
    /// The process's incarnation.
    pub incarnation: u32,
    /// When this node first heard from it.
    pub first_heard_at: HybridTime,
}

/// What a member of a static list can tell about the others. It outlasts a clean stop.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TenureLog {
    /// When the log begins. The node does not know which lists it had before.
    pub known_since: HybridTime,
    /// At most one for each slot.
    pub tenures: Vec<Tenure>,
    /// The latest two of each member, the older one first.
    pub runs: Vec<HeardRun>,
}

impl TenureLog {
    /// Ends the tenures that `view` interrupts, and begins new ones at `now`.
    fn follow(&mut self, view: &View, now: HybridTime) {
        let owner = |slot| view.owner(slot, &[]).map(|member| &member.name);
        let mut moved: SlotSet = Slot::all().collect();
        for tenure in &mut self.tenures {
            tenure.slots = tenure.slots.iter().filter(|slot| owner(*slot) == Some(&tenure.member)).collect();
            moved.remove_all(&tenure.slots);
        }
        self.tenures.retain(|tenure| !tenure.slots.is_empty());
        let mut by_owner: BTreeMap<&Arc<str>, SlotSet> = BTreeMap::new();
        for slot in moved.iter() {
            if let Some(member) = owner(slot) {
                by_owner.entry(member).or_default().insert(slot);
            }
        }
        let begun = by_owner.into_iter().map(|(member, slots)| Tenure { member: member.clone(), since: now, slots });
        self.tenures.extend(begun);
        self.runs.retain(|run| view.lists(&run.member));
    }

    fn runs_of(&self, member: &str) -> impl DoubleEndedIterator<Item = &HeardRun> {
        self.runs.iter().filter(move |run| *run.member == *member)
    }

    fn slots_owned_since(&self, member: &str, time: HybridTime) -> Option<SlotSet> {
        let unbroken = self.tenures.iter().filter(|tenure| *tenure.member == *member && tenure.since <= time);
        (self.known_since <= time).then(|| SlotSet::union_of(unbroken.map(|tenure| &tenure.slots)))
    }
}

impl Cluster {
    /// Begins to record the tenures, or continues the log that the last run has `saved`.
    pub(crate) fn record_tenures(&self, saved: Option<TenureLog>) {
        let now = self.next_version().reading();
        let mut log = saved.unwrap_or(TenureLog { known_since: now, tenures: Vec::new(), runs: Vec::new() });
        log.follow(&self.view(), now);
        *self.tenure_log.lock() = Some(log);
    }

    pub(crate) fn tenures(&self) -> Option<TenureLog> {
        self.tenure_log.lock().clone()
    }

    /// Call this before any slot moves under `view`.
    pub(crate) fn update_tenures(&self, view: &View) {
        if let Some(log) = &mut *self.tenure_log.lock() {
            log.follow(view, self.next_version().reading());
        }
    }

    pub(super) fn note_listed_run(&self, member: &Arc<str>, incarnation: u32) {
        let Some(log) = &mut *self.tenure_log.lock() else { return };
        let latest = log.runs_of(member).next_back().map(|run| run.incarnation);
        if latest != Some(incarnation) {
            log.runs.retain(|run| run.member != *member || Some(run.incarnation) == latest);
            let first_heard_at = self.next_version().reading();
            log.runs.push(HeardRun { member: member.clone(), incarnation, first_heard_at });
        }
    }

    /// Describes this run for the next one. If its quorum has lapsed, the others may have changed their lists since.
    pub(crate) fn this_run(&self) -> LastRun {
        let now = self.next_version().reading();
        let lapse = self.in_touch_at().map_or(Duration::ZERO, |at| self.now().since(at + QUORUM_TTL));
        let stopped_at = if lapse.is_zero() { now } else { HybridTime::before(now.wall_ms(), lapse) };
        LastRun { incarnation: self.identity().incarnation(), stopped_at }
    }

    /// Returns the slots that have had no other owner between `last_run` and the present run of a member, or `None` if
    /// this node can't tell.
    pub(crate) fn slots_kept_for(&self, (name, incarnation): &NodeRun, last_run: LastRun) -> Option<SlotSet> {
        self.hear_run(name, *incarnation);
        let log = self.tenure_log.lock();
        let log = log.as_ref()?;
        // A process with the member's name and another data directory has owned all its slots.
        let is_between = |run: &HeardRun| {
            ![last_run.incarnation, *incarnation].contains(&run.incarnation) && run.first_heard_at > last_run.stopped_at
        };
        if log.runs_of(name).any(is_between) {
            return Some(SlotSet::default());
        }
        log.slots_owned_since(name, last_run.stopped_at)
    }
}
