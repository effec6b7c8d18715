//! The records that a member keeps through a clean stop, and that tell whose saved values are still current (N4).

mod encoding;
mod older_records;
mod slot_times;

use std::sync::Arc;

pub use self::slot_times::SlotTimes;
use super::PendingInvalidation;
use crate::{
    placement::{Slot, SlotSet},
    store::Mark,
    types::HybridTime,
};

/// One run of the node that keeps a record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordedRun {
    /// The node's name in that run.
    pub name: Arc<str>,
    /// The run's incarnation.
    pub incarnation: u32,
    /// When the record begins to cover the run.
    pub started_at: HybridTime,
}

/// Another node's run that may have taken slots. Only its own record shows whether it has served them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Taker {
    /// Empty if it is unknown.
    pub name: Arc<str>,
    /// 0 stands for any run with that name.
    pub incarnation: u32,
    /// When it may last have taken them.
    pub at: HybridTime,
    /// The slots.
    pub slots: SlotSet,
}

/// The cluster in which a node has stopped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedView {
    /// When the node's values were last known to be current.
    pub at: HybridTime,
    /// The members' names, including the node's own.
    pub members: Vec<Arc<str>>,
    /// The node's quorum.
    pub min_members: u32,
}

/// Slots whose values are in a node's snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedSlots {
    /// The slots.
    pub slots: SlotSet,
    /// The members that have to confirm them.
    pub view: SavedView,
    /// For a second copy, when its label was issued. `None` if the node was serving the slots itself.
    pub label: Option<HybridTime>,
}

/// What a node knows of one group without an origin. It has no gap, so a crash ends it.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct GroupRecord {
    /// The name by which the peers knew the group, which says how it was sharded (P12). Older snapshots lack it.
    pub peer_name: Option<Arc<str>>,
    /// The runs that the record covers, the oldest first.
    pub runs: Vec<RecordedRun>,
    /// When one of those runs last served each slot.
    pub served: SlotTimes,
    /// When the latest label that the node knows of each slot was issued (K2).
    pub labels: SlotTimes,
    /// The values that the node has saved, and that no owner has used yet. Their slots are disjoint.
    pub saved: Vec<SavedSlots>,
    /// The cluster of the node's last stop, while its other members may still bring values.
    pub awaited: Option<SavedView>,
    /// The group's marks. An open group exchanges them instead (T2).
    pub marks: Vec<(Mark, HybridTime)>,
}

/// A member's answer to a node that has restarted.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ServiceReport {
    /// Its record of the slots that it was asked about.
    pub record: GroupRecord,
    /// The runs that it has seen or allowed to take those slots.
    pub takers: Vec<Taker>,
    /// The slots for which it expects no saved values, if it has begun to serve.
    pub settled: SlotSet,
    /// The slots that it holds, and is itself looking for saved values of.
    pub restoring: SlotSet,
}

/// What a member saves beside its values.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct MemberRecord {
    /// No timestamp of the run is later.
    pub stopped_at: HybridTime,
    /// The runs that the node has seen or allowed to take slots.
    pub takers: Vec<Taker>,
    /// The record of each group, with its name.
    pub groups: Vec<(Arc<str>, GroupRecord)>,
    /// The invalidations that the other members may have missed, each with its group. Their ages are not saved.
    pub backlog: Vec<(Arc<str>, PendingInvalidation)>,
}

impl GroupRecord {
    /// Returns the node's latest run as of `time`, or `None` if the record begins later.
    pub(crate) fn run_at(&self, time: HybridTime) -> Option<&RecordedRun> {
        self.runs.iter().rfind(|run| run.started_at <= time)
    }

    pub(crate) fn name_at(&self, time: HybridTime) -> Option<&Arc<str>> {
        self.run_at(time).map(|run| &run.name)
    }

    /// Returns whether `served` covers the run of `taker`.
    pub(crate) fn speaks_for(&self, taker: &Taker) -> bool {
        self.runs.iter().any(|run| run.name == taker.name && [0, run.incarnation].contains(&taker.incarnation))
    }

    pub(crate) fn saved_slots(&self) -> SlotSet {
        SlotSet::union_of(self.saved.iter().map(|saved| &saved.slots))
    }

    pub(crate) fn keep_saved_within(&mut self, slots: &SlotSet) {
        self.saved.iter_mut().for_each(|saved| saved.slots = saved.slots.intersection(slots));
        self.saved.retain(|saved| !saved.slots.is_empty());
    }

    /// Leaves out all that concerns other slots.
    pub(crate) fn within(mut self, slots: &SlotSet) -> Self {
        self.keep_saved_within(slots);
        Self { served: self.served.within(slots), labels: self.labels.within(slots), ..self }
    }
}

impl MemberRecord {
    /// Describes the snapshot of the single node `name`, which now starts as a member. It counts as older than anything
    /// that a cluster has done, so its values are used only where no member has ever served.
    #[must_use]
    pub fn of_single_node(name: &Arc<str>, saved_at_ms: u64, groups: Vec<Arc<str>>) -> Self {
        let at = HybridTime::default();
        let view = SavedView { at, members: vec![name.clone()], min_members: 1 };
        let record = GroupRecord {
            runs: vec![RecordedRun { name: name.clone(), incarnation: 0, started_at: at }],
            saved: vec![SavedSlots { slots: Slot::all().collect(), view, label: None }],
            ..GroupRecord::default()
        };
        Self {
            stopped_at: HybridTime::before(saved_at_ms + 1, std::time::Duration::ZERO),
            groups: groups.into_iter().map(|group| (group, record.clone())).collect(),
            ..Self::default()
        }
    }
}
