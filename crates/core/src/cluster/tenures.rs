//! [`TenureLog`]: since when each member of a static list has owned its slots, according to this node's lists (N4).
//!
//! A listed member keeps its slots while it is down, so no other node can write their keys. That ends if an operator
//! changes the list meanwhile, and the member itself can't tell that afterwards. So it asks the other members.

use std::{collections::BTreeMap, sync::Arc};

use super::{Cluster, NodeRun, View};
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

/// The tenures under a node's present list. It outlasts a clean stop.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TenureLog {
    /// When the log begins. The node does not know which lists it had before.
    pub known_since: HybridTime,
    /// At most one for each slot.
    pub tenures: Vec<Tenure>,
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
    }

    fn slots_owned_since(&self, member: &str, time: HybridTime) -> Option<SlotSet> {
        let unbroken = self.tenures.iter().filter(|tenure| *tenure.member == *member && tenure.since <= time);
        (self.known_since <= time).then(|| SlotSet::union_of(unbroken.map(|tenure| &tenure.slots)))
    }
}

/// What a member of a static list can tell about the others.
pub(super) struct ListHistory {
    log: TenureLog,
    runs: BTreeMap<Arc<str>, LatestRuns>,
}

struct LatestRuns {
    current: HeardRun,
    previous: Option<HeardRun>,
}

#[derive(Clone, Copy)]
struct HeardRun {
    incarnation: u32,
    first_heard_at: HybridTime,
}

impl Cluster {
    /// Begins to record the tenures, or continues the log that the last run has `saved`.
    pub(crate) fn record_tenures(&self, saved: Option<TenureLog>) {
        let now = self.next_version().reading();
        let mut log = saved.unwrap_or(TenureLog { known_since: now, tenures: Vec::new() });
        log.follow(&self.view(), now);
        *self.list_history.lock() = Some(ListHistory { log, runs: BTreeMap::new() });
    }

    pub(crate) fn tenures(&self) -> Option<TenureLog> {
        self.list_history.lock().as_ref().map(|history| history.log.clone())
    }

    /// Call this before any slot moves under `view`.
    pub(crate) fn update_tenures(&self, view: &View) {
        if let Some(history) = &mut *self.list_history.lock() {
            history.log.follow(view, self.next_version().reading());
            history.runs.retain(|name, _| view.lists(name));
        }
    }

    pub(super) fn note_listed_run(&self, name: &Arc<str>, incarnation: u32) {
        let Some(history) = &mut *self.list_history.lock() else { return };
        let previous = history.runs.get(name).map(|runs| runs.current);
        if previous.is_none_or(|run| run.incarnation != incarnation) {
            let current = HeardRun { incarnation, first_heard_at: self.next_version().reading() };
            history.runs.insert(name.clone(), LatestRuns { current, previous });
        }
    }

    /// Returns the slots that have had no other owner between `last_run` and the present run of a member, or `None` if
    /// this node can't tell.
    pub(crate) fn slots_kept_for(&self, (name, incarnation): &NodeRun, last_run: LastRun) -> Option<SlotSet> {
        self.hear_run(name, *incarnation);
        let history = self.list_history.lock();
        let ListHistory { log, runs } = history.as_ref()?;
        // A process with the member's name and another data directory has owned all its slots.
        let is_between =
            |run: HeardRun| run.incarnation != last_run.incarnation && run.first_heard_at > last_run.stopped_at;
        if runs.get(name).and_then(|runs| runs.previous).is_some_and(is_between) {
            return Some(SlotSet::default());
        }
        log.slots_owned_since(name, last_run.stopped_at)
    }
}
