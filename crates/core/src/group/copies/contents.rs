//! [`StoreContents`]: for which slots the group's own store has all values.
//!
//! A node owns a slot before it has the slot's values, and still has them after it has released the slot. So ownership
//! alone does not say what a missing key means.
//!
//! ```text
//! Absent ── acquired ──► Arriving ── filled ──► Complete
//!    ▲                       │                     │
//!    └─────── purged ────────┴─ purged or sealed ──┘
//! ```

use std::{
    collections::{BTreeMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::SeqCst},
    },
};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    Key, Moment,
    message::CopyLabel,
    placement::{Slot, SlotSet},
    support::RandomState,
};

/// The most keys that are written while their slots arrive, which take about 20 MB if they are short. Further writes
/// wait until the values have arrived.
const WRITTEN_KEYS_MAX: usize = 262_144;

/// Identifies slots whose values arrive together.
pub(super) type ArrivalId = u64;

/// A current copy from which a new owner fills its store.
#[derive(Clone)]
pub(super) struct CopySource {
    pub(super) label: CopyLabel,
    /// The members that hold it, in the order in which to ask them.
    pub(super) backups: Vec<Arc<str>>,
}

impl CopySource {
    pub(super) fn is_on(&self, member: &str) -> bool {
        self.backups.iter().any(|backup| **backup == *member)
    }
}

/// Where the current state of a key is.
pub(super) enum KeyLocation {
    OwnStore,
    /// In a copy, unless it has arrived already.
    Copy(ArrivalId, Arc<CopySource>),
    /// The slot is not here, or its copy has yet to be found.
    Unknown,
}

pub(super) struct StoreContents {
    slots: Box<[SlotCounters]>,
    /// Locked after a key in the flight table, and before the ledger and the stores.
    table: Mutex<ContentsTable>,
    changed: watch::Sender<()>,
}

/// What requests need to know of a slot without the lock.
#[derive(Default)]
struct SlotCounters {
    is_complete: AtomicBool,
    /// Rises whenever the slot becomes absent. While it is unchanged, the store has kept the slot's values.
    tenure: AtomicU32,
    /// The writes that may have committed, and whose copies are not confirmed yet.
    running_writes: AtomicU32,
}

#[derive(Default)]
struct ContentsTable {
    complete: SlotSet,
    arrivals: BTreeMap<ArrivalId, ArrivingSlots>,
    last_arrival: ArrivalId,
    /// The arriving slots whose copy takes updates, so that they can be written.
    writable: SlotSet,
    /// The keys that were written in slots that are not complete. An arriving value must not replace them.
    written: HashSet<Key, RandomState>,
    /// The slots that are not absent although a peer has claimed them, and when the first of those claims came.
    released: SlotSet,
    released_at: Moment,
    /// The slots that have become absent since the sender last asked.
    ended: SlotSet,
    is_closed: bool,
}

struct ArrivingSlots {
    slots: SlotSet,
    stage: ArrivalStage,
    /// Whether the nodes that have the values have been absent for so long that requests don't wait for them (K10).
    is_awaited: bool,
}

enum ArrivalStage {
    /// The copy has yet to be found.
    Searching,
    /// The sender has yet to see the copy.
    Found(Arc<CopySource>),
    /// The sender has seen the copy, and has continued it if possible.
    Planned(Arc<CopySource>),
}

/// The released slots that have just become absent, and whose values were all in the store.
pub(super) struct EndedSlots {
    pub(super) released: SlotSet,
    /// A time before which none of them had a later owner.
    pub(super) released_at: Moment,
}

impl Default for StoreContents {
    fn default() -> Self {
        let slots = Slot::all().map(|_| SlotCounters::default()).collect();
        Self { slots, table: Mutex::default(), changed: watch::Sender::default() }
    }
}

/// What requests ask and report.
impl StoreContents {
    fn counters(&self, slot: Slot) -> &SlotCounters {
        &self.slots[usize::from(slot.number())]
    }

    /// Returns a receiver that is notified whenever a slot changes its state.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Waits until `condition` holds, checking it after every change.
    pub(super) async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        let mut changes = self.changes();
        while !condition(self) {
            // Cannot fail, because `self` owns the sender.
            drop(changes.changed().await);
        }
    }

    #[inline]
    pub(super) fn is_complete(&self, slot: Slot) -> bool {
        self.counters(slot).is_complete.load(SeqCst)
    }

    pub(super) fn is_writable(&self, slot: Slot) -> bool {
        if self.is_complete(slot) {
            return true;
        }
        let table = self.table.lock();
        table.writable.contains(slot) && table.written.len() < WRITTEN_KEYS_MAX
    }

    pub(super) fn tenure(&self, slot: Slot) -> u32 {
        self.counters(slot).tenure.load(SeqCst)
    }

    pub(super) fn locate(&self, key: &Key, slot: Slot) -> KeyLocation {
        if self.is_complete(slot) {
            return KeyLocation::OwnStore;
        }
        let table = self.table.lock();
        if table.complete.contains(slot) {
            return KeyLocation::OwnStore;
        }
        let Some((id, arrival)) = table.arrivals.iter().find(|(_, arrival)| arrival.slots.contains(slot)) else {
            return KeyLocation::Unknown;
        };
        if table.written.contains(key) {
            return KeyLocation::OwnStore;
        }
        match &arrival.stage {
            ArrivalStage::Searching => KeyLocation::Unknown,
            ArrivalStage::Found(source) | ArrivalStage::Planned(source) => KeyLocation::Copy(*id, source.clone()),
        }
    }

    /// Records that the store has the current state of `key`. Called under the key's lock in the flight table.
    #[inline]
    pub(super) fn note_write(&self, key: &Key, slot: Slot) {
        if self.is_complete(slot) {
            return;
        }
        let mut table = self.table.lock();
        if !table.complete.contains(slot) {
            table.written.insert(key.clone().detached());
        }
    }

    pub(super) fn begin_write(&self, slot: Slot) {
        self.counters(slot).running_writes.fetch_add(1, SeqCst);
    }

    pub(super) fn end_write(&self, slot: Slot) {
        self.counters(slot).running_writes.fetch_sub(1, SeqCst);
    }

    /// Returns those of `slots` in which a write waits for its copy.
    pub(super) fn being_written(&self, slots: &SlotSet) -> SlotSet {
        slots.iter().filter(|slot| self.counters(*slot).running_writes.load(SeqCst) > 0).collect()
    }
}

/// How slots arrive.
impl StoreContents {
    pub(super) fn complete(&self) -> SlotSet {
        self.table.lock().complete.clone()
    }

    /// Returns the slots that are complete or arriving.
    pub(super) fn present(&self) -> SlotSet {
        self.table.lock().present()
    }

    /// Returns whether none of `slots` is still arriving.
    pub(super) fn have_arrived(&self, slots: &SlotSet) -> bool {
        let arriving = self.present().difference(&self.complete());
        arriving.is_disjoint(slots)
    }

    /// Marks the absent ones of `slots` as arriving.
    pub(super) fn begin_arrival(&self, slots: &SlotSet) -> ArrivalId {
        let mut table = self.table.lock();
        let slots = if table.is_closed { SlotSet::default() } else { slots.difference(&table.present()) };
        table.add_arrival(ArrivingSlots { slots, stage: ArrivalStage::Searching, is_awaited: false })
    }

    /// Returns the slots that are left of an arrival.
    pub(super) fn arriving(&self, id: ArrivalId) -> SlotSet {
        self.table.lock().arrivals.get(&id).map(|arrival| arrival.slots.clone()).unwrap_or_default()
    }

    /// Returns whether this is a change.
    pub(super) fn set_awaited(&self, id: ArrivalId, is_awaited: bool) -> bool {
        let mut table = self.table.lock();
        let Some(arrival) = table.arrivals.get_mut(&id) else { return false };
        std::mem::replace(&mut arrival.is_awaited, is_awaited) != is_awaited
    }

    /// Returns the slots whose requests are refused until absent nodes return.
    pub(super) fn awaited(&self) -> SlotSet {
        let table = self.table.lock();
        let awaited = table.arrivals.values().filter(|arrival| arrival.is_awaited);
        SlotSet::union_of(awaited.map(|arrival| &arrival.slots))
    }

    /// Calls `action` with the slots that are left of an arrival. No purge can end them meanwhile.
    pub(super) fn with_arriving(&self, id: ArrivalId, action: impl FnOnce(&SlotSet)) {
        if let Some(arrival) = self.table.lock().arrivals.get(&id) {
            action(&arrival.slots);
        }
    }

    /// Moves those of `slots` that belong to an arrival into one of their own, with their `source`.
    pub(super) fn set_source(&self, id: ArrivalId, slots: &SlotSet, source: Arc<CopySource>) -> ArrivalId {
        let mut table = self.table.lock();
        let (slots, is_first_source) = match table.arrivals.get_mut(&id) {
            Some(arrival) => (take_from(&mut arrival.slots, slots), matches!(arrival.stage, ArrivalStage::Searching)),
            None => (SlotSet::default(), false),
        };
        // A later source lacks the writes that this node has made meanwhile, so it must not be continued.
        let stage = if is_first_source { ArrivalStage::Found(source) } else { ArrivalStage::Planned(source) };
        let id = table.add_arrival(ArrivingSlots { slots, stage, is_awaited: false });
        self.changed.send_replace(());
        id
    }

    /// Returns the arrivals whose copies have been found, and that are not marked as planned.
    pub(super) fn unplanned_sources(&self) -> Vec<(ArrivalId, SlotSet, Arc<CopySource>)> {
        let table = self.table.lock();
        let mut unplanned = Vec::new();
        for (id, arrival) in &table.arrivals {
            if let ArrivalStage::Found(source) = &arrival.stage {
                unplanned.push((*id, arrival.slots.clone(), source.clone()));
            }
        }
        unplanned
    }

    pub(super) fn mark_planned(&self, id: ArrivalId) {
        if let Some(arrival) = self.table.lock().arrivals.get_mut(&id)
            && let ArrivalStage::Found(source) = &arrival.stage
        {
            arrival.stage = ArrivalStage::Planned(source.clone());
        }
        self.changed.send_replace(());
    }

    /// Waits until an arrival is planned or over.
    pub(super) async fn wait_until_planned(&self, id: ArrivalId) {
        self.wait_until(|contents| contents.is_planned_or_over(id)).await;
    }

    fn is_planned_or_over(&self, id: ArrivalId) -> bool {
        let table = self.table.lock();
        let Some(arrival) = table.arrivals.get(&id) else { return true };
        matches!(arrival.stage, ArrivalStage::Planned(_)) || arrival.slots.is_empty()
    }

    /// Runs `store` unless the key has been written or its arrival is over, and returns whether it did. Called under
    /// the key's lock in the flight table.
    pub(super) fn store_arrived(&self, id: ArrivalId, key: &Key, slot: Slot, store: impl FnOnce()) -> bool {
        let table = self.table.lock();
        let is_arriving = table.arrivals.get(&id).is_some_and(|arrival| arrival.slots.contains(slot));
        let is_wanted = is_arriving && !table.written.contains(key);
        if is_wanted {
            store();
        }
        is_wanted
    }

    pub(super) fn written_keys(&self) -> Vec<Key> {
        self.table.lock().written.iter().cloned().collect()
    }

    pub(super) fn set_writable(&self, slots: &SlotSet) {
        let mut table = self.table.lock();
        let slots = slots.difference(&table.ended);
        if table.writable != slots {
            table.writable = slots;
            self.changed.send_replace(());
        }
    }

    /// Marks the slots of an arrival as complete, and returns them.
    pub(super) fn end_arrival(&self, id: ArrivalId, slot_of: impl Fn(&Key) -> Slot) -> SlotSet {
        let mut table = self.table.lock();
        let slots = table.arrivals.remove(&id).map(|arrival| arrival.slots).unwrap_or_default();
        if !slots.is_empty() {
            table.complete = table.complete.union(&slots);
            slots.for_each(|slot| self.counters(slot).is_complete.store(true, SeqCst));
            table.forget_writes(&slots, slot_of);
            self.changed.send_replace(());
        }
        slots
    }
}

/// How slots leave.
impl StoreContents {
    /// Records that a peer may have served `slots` from `since` on.
    pub(super) fn release(&self, slots: &SlotSet, since: Moment) {
        let mut table = self.table.lock();
        table.released_at = if table.released.is_empty() { since } else { table.released_at.min(since) };
        table.released = table.released.union(&slots.intersection(&table.present()));
        self.changed.send_replace(());
    }

    /// Records that `slots` have returned before any other node served them.
    pub(super) fn cancel_release(&self, slots: &SlotSet) {
        let returned = take_from(&mut self.table.lock().released, slots);
        if !returned.is_empty() {
            self.changed.send_replace(());
        }
    }

    /// Returns the slots that a peer has claimed, and that are not absent yet.
    pub(super) fn released(&self) -> SlotSet {
        self.table.lock().released.clone()
    }

    /// Marks `slots` as absent. `save` runs before anybody learns of that.
    pub(super) fn end(&self, slots: &SlotSet, slot_of: impl Fn(&Key) -> Slot, save: impl FnOnce(EndedSlots)) {
        let mut table = self.table.lock();
        table.forget_writes(slots, slot_of);
        let slots = slots.intersection(&table.present());
        if slots.is_empty() {
            return;
        }
        for slot in slots.iter() {
            self.counters(slot).is_complete.store(false, SeqCst);
            self.counters(slot).tenure.fetch_add(1, SeqCst);
        }
        let complete = take_from(&mut table.complete, &slots);
        let released = take_from(&mut table.released, &slots).intersection(&complete);
        for arrival in table.arrivals.values_mut() {
            take_from(&mut arrival.slots, &slots);
        }
        take_from(&mut table.writable, &slots);
        table.ended = table.ended.union(&slots);
        save(EndedSlots { released, released_at: table.released_at });
        self.changed.send_replace(());
    }

    /// Returns the slots that have become absent since the last call.
    pub(super) fn take_ended(&self) -> SlotSet {
        std::mem::take(&mut self.table.lock().ended)
    }

    /// Ends all arrivals, and begins no more.
    pub(super) fn close(&self) {
        let mut table = self.table.lock();
        table.is_closed = true;
        table.arrivals.clear();
        table.released = SlotSet::default();
        self.changed.send_replace(());
    }
}

impl ContentsTable {
    fn present(&self) -> SlotSet {
        self.arrivals.values().fold(self.complete.clone(), |all, arrival| all.union(&arrival.slots))
    }

    fn add_arrival(&mut self, arrival: ArrivingSlots) -> ArrivalId {
        self.last_arrival += 1;
        self.arrivals.insert(self.last_arrival, arrival);
        self.last_arrival
    }

    fn forget_writes(&mut self, slots: &SlotSet, slot_of: impl Fn(&Key) -> Slot) {
        self.written.retain(|key| !slots.contains(slot_of(key)));
        self.written.shrink_to_fit();
    }
}

/// Removes `slots` from `set`, and returns those that it had.
pub(super) fn take_from(set: &mut SlotSet, slots: &SlotSet) -> SlotSet {
    let taken = set.intersection(slots);
    *set = set.difference(&taken);
    taken
}
