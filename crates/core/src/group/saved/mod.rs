//! Keeps the values of a group without an origin through a clean stop of its cluster (N4).
//!
//! Ownership moves as after any start. A node with a data directory then *withholds* its slots from requests until it
//! knows whether a member has saved their values, and fetches those from that member's snapshot.
//!
//! - [`GroupSaving`] keeps the group's record, and answers for it and for the node's own snapshot.
//! - `verdict.rs` decides from the members' records which saved values are current.
//! - `restore.rs` asks the members, fetches the values and opens the slots.

mod pages;
pub(crate) mod previous_release;
mod restore;
mod verdict;

use std::sync::Arc;

use parking_lot::Mutex;

use super::{
    cache::LocalCache,
    copies::GroupCopies,
    errors::unreachable_error,
    host::{GroupHost, Inheritance},
    marks::GroupMarks,
    moves::GroupMoves,
};
use crate::{
    Error,
    cluster::Cluster,
    message::{EntryPage, GroupRecord, PageRequest, RecordedRun, SavedSlots, SavedView, ServiceReport},
    ownership::{Authority, SlotOwnership},
    placement::{Slot, SlotSet},
    ports::saved_blocks::SavedBlocks,
    support::spawn_blocking,
};

/// How many runs a record covers. A member that has been down for longer is not confirmed.
const RUNS_MAX: usize = 64;

/// The values without an origin that a node has waited for or lost since it started.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct SavingStats {
    /// The slots whose requests this node refuses, because absent members have their values or must confirm them.
    pub awaited_slots: usize,
    /// The members that saved values wait for.
    pub missing_members: Vec<Arc<str>>,
    /// The slots whose saved values were dropped or incomplete, or that had no complete and current copy.
    pub lost_slots: u64,
}

/// The record and the saved values of one group.
pub struct GroupSaving {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    authority: Arc<Authority>,
    cache: Arc<LocalCache>,
    marks: Arc<GroupMarks>,
    moves: Arc<GroupMoves>,
    copies: Option<Arc<GroupCopies>>,
    state: Mutex<SavingState>,
}

struct SavingState {
    /// As of the node's start.
    record: GroupRecord,
    blocks: Option<Arc<dyn SavedBlocks>>,
    /// The slots whose saved values an owner has read to the end.
    fetched: SlotSet,
    stats: SavingStats,
}

/// Makes `record` cover the present run of the node.
pub(crate) fn begin_recorded_run(record: &mut GroupRecord, cluster: &Cluster) {
    let (name, incarnation) = (cluster.name().clone(), cluster.identity().incarnation());
    record.runs.push(RecordedRun { name, incarnation, started_at: cluster.next_version().reading() });
    record.runs.drain(..record.runs.len().saturating_sub(RUNS_MAX));
}

impl GroupSaving {
    pub(super) fn new(
        host: &GroupHost,
        cache: &Arc<LocalCache>,
        marks: &Arc<GroupMarks>,
        moves: &Arc<GroupMoves>,
        copies: Option<Arc<GroupCopies>>,
    ) -> Self {
        let Inheritance { mut record, blocks, .. } = host.inheritance.clone();
        // The clock has started above all saved timestamps, so only a damaged record can fail here.
        if marks.merge(&std::mem::take(&mut record.marks)).is_err() {
            record = GroupRecord::default();
        }
        if record.runs.is_empty() {
            begin_recorded_run(&mut record, &host.cluster);
        }
        Self {
            cluster: host.cluster.clone(),
            ownership: host.ownership.clone(),
            authority: host.authority.clone(),
            cache: cache.clone(),
            marks: marks.clone(),
            moves: moves.clone(),
            copies,
            state: Mutex::new(SavingState {
                record,
                blocks,
                fetched: SlotSet::default(),
                stats: SavingStats::default(),
            }),
        }
    }

    /// Returns what has become of the values that exist nowhere else, including those that had second copies.
    #[must_use]
    pub fn stats(&self) -> SavingStats {
        let stats = self.state.lock().stats.clone();
        let copies = self.copies.as_ref().map(|copies| copies.stats()).unwrap_or_default();
        let awaited_slots = stats.awaited_slots.max(copies.awaited_slots);
        SavingStats { awaited_slots, lost_slots: stats.lost_slots + copies.lost_slots, ..stats }
    }

    /// Returns the record as of now. A slot that has been withheld since the start has not been served.
    fn record(&self) -> GroupRecord {
        let withheld = self.moves.contents.withheld();
        let mut record = self.state.lock().record.clone();
        let held = self.ownership.slots().held_times(self.cluster.serving_until());
        record.served.raise_all(&held.within(&held.slots().difference(&withheld)));
        self.copies.iter().for_each(|copies| copies.add_labels(&mut record.labels));
        record.keep_saved_within(&withheld);
        record.awaited.take_if(|_| withheld.is_empty());
        record
    }

    /// Answers a node that withholds `slots`.
    pub(crate) fn report(&self, slots: &SlotSet) -> ServiceReport {
        // In this order, a slot that is just being opened shows as restoring or as served.
        let restoring = self.moves.contents.restoring().intersection(&self.ownership.unclaimed());
        let withheld = self.moves.contents.withheld();
        let is_serving = !self.ownership.unclaimed().difference(&withheld).is_empty();
        ServiceReport {
            record: self.record().within(slots),
            takers: self.cluster.takers_of(slots),
            settled: if is_serving { slots.difference(&withheld) } else { SlotSet::default() },
            restoring,
        }
    }

    /// Answers [`MoveOp::Fetch`](crate::message::MoveOp::Fetch) for this node's snapshot.
    pub(super) async fn page(&self, request: PageRequest) -> Result<(EntryPage, Option<u32>), Error> {
        let gone = || unreachable_error("this node no longer has the saved values");
        let PageRequest::Next { slots, position } = request else { return Err(gone()) };
        let (blocks, saved) = self.unused_values();
        if !slots.difference(&saved).is_empty() {
            return Err(gone());
        }
        let (cache, asked, wall_ms) = (self.cache.clone(), slots.clone(), self.cluster.clock().wall_ms());
        let read = move || blocks.map(|blocks| pages::read_page(&*blocks, &cache, &asked, position, wall_ms));
        let (page, next) = spawn_blocking(read).await.map_err(|_| gone())?.unwrap_or_default();
        if let Some(latest) = page.entries.iter().map(|entry| entry.meta.version.reading()).max() {
            // Later writes and invalidations must outrank these values, even if the wall clock went back (N3).
            self.cluster.identity().start_above(latest);
        }
        if next.is_none() {
            self.note_fetched(&slots);
        }
        Ok((page, next))
    }

    fn note_fetched(&self, slots: &SlotSet) {
        let state = &mut *self.state.lock();
        if state.blocks.as_ref().is_some_and(|blocks| !blocks.is_whole()) {
            let slots = self.cache.slots_in_use(&slots.difference(&state.fetched)).len();
            tracing::error!(group = %self.cache.name(), slots, "values may be lost, because the snapshot is incomplete");
            state.stats.lost_slots += slots as u64;
        }
        state.fetched.insert_all(slots);
    }

    /// Returns the snapshot of the last run, and the slots in it that no owner has used or given up yet.
    pub(super) fn unused_values(&self) -> (Option<Arc<dyn SavedBlocks>>, SlotSet) {
        let withheld = self.moves.contents.withheld();
        let state = self.state.lock();
        (state.blocks.clone(), state.record.saved_slots().intersection(&withheld))
    }

    /// Returns the record for the next run of a node that has stopped serving. `own` are the slots that it saves from
    /// the group's own store, and `copies` those that it saves as their backup.
    pub(super) fn final_record(&self, view: SavedView, own: SlotSet, copies: Vec<SavedSlots>) -> GroupRecord {
        let mut record = self.record();
        record.saved.push(SavedSlots { slots: own, view: view.clone(), label: None });
        record.saved.extend(copies);
        record.keep_saved_within(&Slot::all().collect());
        record.awaited.get_or_insert(view);
        GroupRecord { peer_name: Some(self.cache.peer_name().clone()), marks: self.marks.all(), ..record }
    }
}
