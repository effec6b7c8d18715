//! [`ChangeRecord`]: the keys that have changed since their slots were taken over without a release (M1, M2).
//!
//! The previous owner may only be cut off, and still have all values. When the two nodes meet again, this record says
//! which of those values are outdated. Without a record, all of them may be.

use std::{
    collections::BTreeSet,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;

use super::{cache::LocalCache, host::GroupHost};
use crate::{
    Key,
    cluster::Cluster,
    message::{ChangePage, PAGE_LEN, SplitPoint},
    placement::{Slot, SlotSet, SlotsBy},
};

/// The most keys in a group's record, which take about 5 MB if they are short. Beyond that, the keys of the oldest
/// takeover are dropped.
pub(super) const RECORDED_KEYS_MAX: usize = 65_536;

/// How long after a takeover its changes are recorded. Most takeovers follow a crash, and their records are never used.
/// A record outlasts this time until the next change.
const RECORDING_TIME: Duration = Duration::from_secs(15 * 60);

/// The most keys in one page.
const PAGE_KEYS_MAX: usize = 4_096;

pub(crate) struct ChangeRecord {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    /// Whether any takeover is recorded, so that other writes need no lock.
    is_recording: AtomicBool,
    state: Mutex<RecordedChanges>,
}

/// A record, or the part of it that is about some slots.
#[derive(Default)]
pub(super) struct RecordedChanges {
    pub(super) takeovers: SlotsBy<SplitPoint>,
    pub(super) keys: BTreeSet<Key>,
}

impl RecordedChanges {
    /// Returns the takeovers whose changes are known, the oldest first.
    fn recorded(&self) -> impl Iterator<Item = (&SplitPoint, &SlotSet)> {
        self.takeovers.iter().filter(|(takeover, _)| takeover.is_recorded)
    }
}

impl ChangeRecord {
    pub(super) fn new(host: &GroupHost, cache: &Arc<LocalCache>) -> Self {
        let cluster = host.cluster.clone();
        Self { cluster, cache: cache.clone(), is_recording: AtomicBool::new(false), state: Mutex::default() }
    }

    /// Called under the key's lock in the flight table, also for the delete of a key that has no value.
    #[inline]
    pub(super) fn note_write(&self, key: &Key, slot: Slot) {
        if self.is_recording.load(Ordering::Acquire) {
            self.add(key, slot);
        }
    }

    fn add(&self, key: &Key, slot: Slot) {
        let mut state = self.state.lock();
        let Some((takeover, _)) = state.recorded().find(|(_, slots)| slots.contains(slot)) else { return };
        // By the wall clock, because the cluster clock may jump ahead just when the previous owner returns (V2).
        let age_ms = self.cluster.clock().wall_ms().saturating_sub(takeover.since.reading().wall_ms());
        if Duration::from_millis(age_ms) > RECORDING_TIME {
            let takeover = takeover.clone();
            return self.stop_recording(&mut state, takeover);
        }
        if !state.keys.contains(key) {
            state.keys.insert(key.clone().detached());
            self.keep_within_limit(&mut state);
        }
    }

    fn keep_within_limit(&self, state: &mut RecordedChanges) {
        while state.keys.len() > RECORDED_KEYS_MAX {
            let Some((oldest, _)) = state.recorded().next() else { return };
            self.stop_recording(state, oldest.clone());
        }
    }

    /// Drops the keys of a takeover. It is still remembered, or an earlier one of the other side would pass for the
    /// cause of a split.
    fn stop_recording(&self, state: &mut RecordedChanges, takeover: SplitPoint) {
        let slots = state.takeovers.get(&takeover).cloned().unwrap_or_default();
        self.set_takeover(state, &slots, Some(SplitPoint { is_recorded: false, ..takeover }));
    }

    /// Gives `slots` another takeover, and drops their keys.
    fn set_takeover(&self, state: &mut RecordedChanges, slots: &SlotSet, takeover: Option<SplitPoint>) {
        state.takeovers.assign(slots, takeover);
        state.keys.retain(|key| !slots.contains(self.cache.slot_of(key)));
        self.is_recording.store(state.recorded().next().is_some(), Ordering::Release);
    }

    /// Replaces the record of `slots`, which this node does not serve yet. Those without a takeover in `new` have none
    /// afterwards.
    pub(super) fn replace(&self, slots: &SlotSet, new: &RecordedChanges) {
        let mut state = self.state.lock();
        self.set_takeover(&mut state, slots, None);
        for (takeover, slots) in new.takeovers.within(slots) {
            state.takeovers.assign(&slots, Some(takeover));
        }
        let recorded = new.takeovers.union_where(|it| it.is_recorded).intersection(slots);
        state.keys.extend(new.keys.iter().filter(|key| recorded.contains(self.cache.slot_of(key))).cloned());
        self.is_recording.store(state.recorded().next().is_some(), Ordering::Release);
        self.keep_within_limit(&mut state);
    }

    /// Dates this node's takeovers of `slots` to now, because it has withheld them so far (N4). It has neither values
    /// nor changes of them, while the other side may have restored saved values after its own takeover.
    pub(super) fn postpone_own_takeovers(&self, slots: &SlotSet) {
        let mut state = self.state.lock();
        for (takeover, slots) in state.takeovers.within(slots).into_iter().filter(|(it, _)| self.is_own(it)) {
            state.takeovers.assign(&slots, Some(SplitPoint { since: self.cluster.next_version(), ..takeover }));
        }
    }

    /// Returns the slots that this run has taken over itself.
    pub(super) fn own_takeovers(&self) -> SlotSet {
        self.state.lock().takeovers.union_where(|takeover| self.is_own(takeover))
    }

    fn is_own(&self, takeover: &SplitPoint) -> bool {
        takeover.since.incarnation() == self.cluster.identity().incarnation()
    }

    /// Returns the part of the record that is about `slots`.
    pub(super) fn of(&self, slots: &SlotSet) -> RecordedChanges {
        let state = self.state.lock();
        let mut takeovers = SlotsBy::default();
        for (takeover, slots) in state.takeovers.within(slots) {
            takeovers.assign(&slots, Some(takeover));
        }
        let keys = state.keys.iter().filter(|key| slots.contains(self.cache.slot_of(key))).cloned().collect();
        RecordedChanges { takeovers, keys }
    }

    /// Returns whether the next owner of `slots` has a takeover to remember, with or without its keys. One whose previous
    /// owner has restarted is of no use.
    pub(crate) fn is_worth_passing_on(&self, slots: &SlotSet) -> bool {
        let view = self.cluster.view();
        let has_restarted = |(name, incarnation): &(Arc<str>, u32)| {
            view.lists(name) && view.members().position_of_run(name, *incarnation).is_none()
        };
        let takeovers = self.state.lock().takeovers.within(slots);
        takeovers.iter().any(|(takeover, _)| !takeover.from.as_ref().is_some_and(has_restarted))
    }

    /// Returns the changed keys of `slots` that follow `after`.
    pub(super) fn page(&self, slots: &SlotSet, after: Option<&Key>) -> ChangePage {
        let state = self.state.lock();
        let mut page = ChangePage { takeovers: state.takeovers.within(slots), ..ChangePage::default() };
        let following = state.keys.range::<Key, _>((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let mut len = 0;
        for key in following.filter(|key| slots.contains(self.cache.slot_of(key))) {
            if len >= PAGE_LEN || page.keys.len() == PAGE_KEYS_MAX {
                page.has_more = true;
                break;
            }
            len += key.as_bytes().len();
            page.keys.push(key.clone());
        }
        page
    }
}
