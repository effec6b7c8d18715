//! [`StoreContents`]: for which slots the group's own store has all values.
//!
//! A node owns a slot before it has the slot's values, and still has them after it has released the slot. So ownership
//! alone does not say what a missing key means.
//!
//! ```text
//! Absent ── acquired ──► Arriving ── filled ──► Complete
//!    ▲                       │                     │
//!    └─────── purged ────────┴─ purged or parked ──┘
//! ```
//!
//! A group without copies never searches for values, so its slots are complete unless the values of a release are
//! arriving. After a start, a slot in any state can also be *withheld* from requests (`withheld.rs`).

mod withheld;

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use parking_lot::Mutex;
use tokio::sync::watch;

use self::withheld::WithheldSlots;
use crate::{
    Key, Moment, Version,
    message::{CopyLabel, SourceId},
    placement::{Slot, SlotSet},
    support::RandomState,
};

/// The most keys that are written while their slots arrive, which take about 20 MB if they are short. Further writes
/// wait until the values have arrived.
pub(super) const WRITTEN_KEYS_MAX: usize = 262_144;

/// Identifies slots whose values arrive together.
pub(in crate::group) type ArrivalId = u64;

/// Where a new owner gets the values of its slots.
#[derive(Clone)]
pub(in crate::group) enum ValueSource {
    Release(Release),
    Copy(Arc<CopySource>),
}

/// The store of the node that has released the slots under `term`.
#[derive(Clone)]
pub(in crate::group) struct Release {
    pub(in crate::group) from: Arc<str>,
    pub(in crate::group) term: Version,
    /// After a cut, a node can release slots before this one lists it again.
    pub(in crate::group) was_listed: bool,
}

/// A current copy.
#[derive(Clone)]
pub(in crate::group) struct CopySource {
    pub(in crate::group) label: CopyLabel,
    /// The nodes that have the values, in the order in which to ask them.
    pub(in crate::group) holders: Vec<Arc<str>>,
}

impl ValueSource {
    pub(super) fn id(&self) -> SourceId {
        match self {
            Self::Release(release) => SourceId::Release(release.term),
            Self::Copy(copy) => SourceId::Copy(copy.label),
        }
    }

    pub(super) fn holders(&self) -> &[Arc<str>] {
        match self {
            Self::Release(release) => std::slice::from_ref(&release.from),
            Self::Copy(copy) => &copy.holders,
        }
    }
}

impl CopySource {
    pub(in crate::group) fn is_on(&self, member: &str) -> bool {
        self.holders.iter().any(|holder| **holder == *member)
    }
}

/// Where the current state of a key is.
pub(in crate::group) enum KeyLocation {
    OwnStore,
    /// At the source, unless it has arrived already.
    Source(ArrivalId, ValueSource),
    /// The slot is not here, or its copy has yet to be found.
    Unknown,
}

pub(in crate::group) struct StoreContents {
    /// Repeats the table's complete slots that are not withheld, so that requests need no lock.
    is_complete: Box<[AtomicBool]>,
    /// Locked after a key in the flight table, and before the ledger and the stores.
    table: Mutex<ContentsTable>,
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct ContentsTable {
    complete: SlotSet,
    arrivals: BTreeMap<ArrivalId, ArrivingSlots>,
    last_arrival: ArrivalId,
    /// The slots that can be written while they arrive. With copies, that takes a copy that accepts updates.
    writable: SlotSet,
    /// The keys that were written in slots that are not complete. An arriving value must not replace them, unless it
    /// has the version that is spared.
    written: HashMap<Key, Option<Version>, RandomState>,
    /// The slots that are not absent although a peer has claimed them, and when the first of those claims came.
    released: SlotSet,
    released_at: Moment,
    /// The slots that have become absent since the sender last asked.
    ended: SlotSet,
    withheld: WithheldSlots,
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
    Found(ValueSource),
    /// The sender has seen the copy, and has continued it if possible.
    Planned(ValueSource),
    /// All pages have arrived, but the source has further values that a miss can read.
    OnDemand(ValueSource),
}

impl ArrivingSlots {
    fn source(&self) -> Option<&ValueSource> {
        match &self.stage {
            ArrivalStage::Searching => None,
            ArrivalStage::Found(source) | ArrivalStage::Planned(source) | ArrivalStage::OnDemand(source) => {
                Some(source)
            }
        }
    }
}

/// The slots that have just become absent.
pub(in crate::group) struct EndedSlots {
    pub(in crate::group) all: SlotSet,
    /// Those that a peer has claimed, and whose values were all in the store.
    pub(in crate::group) released: SlotSet,
    /// A time before which none of them had a later owner.
    pub(in crate::group) released_at: Moment,
}

impl StoreContents {
    pub(super) fn absent() -> Self {
        let is_complete = Slot::all().map(|_| AtomicBool::new(false)).collect();
        Self { is_complete, table: Mutex::default(), changed: watch::Sender::default() }
    }

    pub(super) fn complete_for_all() -> Self {
        let (contents, all) = (Self::absent(), Slot::all().collect::<SlotSet>());
        contents.publish(&all, true);
        *contents.table.lock() = ContentsTable { complete: all.clone(), writable: all, ..ContentsTable::default() };
        contents
    }

    fn publish(&self, slots: &SlotSet, is_complete: bool) {
        slots.for_each(|slot| self.is_complete[usize::from(slot.number())].store(is_complete, SeqCst));
    }
}

/// What requests ask and report.
impl StoreContents {
    /// Returns a receiver that is notified whenever a slot changes its state.
    pub(in crate::group) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Waits until `condition` holds, checking it after every change.
    pub(in crate::group) async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        let mut changes = self.changes();
        while !condition(self) {
            // Cannot fail, because `self` owns the sender.
            drop(changes.changed().await);
        }
    }

    #[inline]
    pub(in crate::group) fn is_complete(&self, slot: Slot) -> bool {
        self.is_complete[usize::from(slot.number())].load(SeqCst)
    }

    pub(in crate::group) fn is_writable(&self, slot: Slot) -> bool {
        if self.is_complete(slot) {
            return true;
        }
        let table = self.table.lock();
        table.writable.contains(slot) && !table.withheld.slots.contains(slot) && table.written.len() < WRITTEN_KEYS_MAX
    }

    pub(super) fn has_room_for_writes(&self) -> bool {
        self.table.lock().written.len() < WRITTEN_KEYS_MAX
    }

    pub(in crate::group) fn locate(&self, key: &Key, slot: Slot) -> KeyLocation {
        if self.is_complete(slot) {
            return KeyLocation::OwnStore;
        }
        let table = self.table.lock();
        if table.withheld.slots.contains(slot) {
            return KeyLocation::Unknown;
        }
        if table.complete.contains(slot) {
            return KeyLocation::OwnStore;
        }
        let Some((id, arrival)) = table.arrivals.iter().find(|(_, arrival)| arrival.slots.contains(slot)) else {
            return KeyLocation::Unknown;
        };
        if table.written.contains_key(key) {
            return KeyLocation::OwnStore;
        }
        arrival.source().map_or(KeyLocation::Unknown, |source| KeyLocation::Source(*id, source.clone()))
    }

    /// Records that the store has the current state of `key`, unless a value with the `spared` version arrives. Called
    /// under the key's lock in the flight table.
    pub(super) fn note_write(&self, key: &Key, slot: Slot, spared: Option<Version>) {
        let mut table = self.table.lock();
        if !table.complete.contains(slot) && table.written.get(key) != Some(&None) {
            table.written.insert(key.clone().detached(), spared);
        }
    }
}

/// How slots arrive.
impl StoreContents {
    pub(in crate::group) fn complete(&self) -> SlotSet {
        self.table.lock().complete.clone()
    }

    /// Returns the slots that are complete or arriving.
    pub(in crate::group) fn present(&self) -> SlotSet {
        self.table.lock().present()
    }

    pub(in crate::group) fn arriving_slots(&self) -> SlotSet {
        self.arriving_where(|_| true)
    }

    fn arriving_where(&self, is_chosen: impl Fn(&ArrivingSlots) -> bool) -> SlotSet {
        let table = self.table.lock();
        SlotSet::union_of(table.arrivals.values().filter(|arrival| is_chosen(arrival)).map(|arrival| &arrival.slots))
    }

    /// Returns the slots that arrive from the store of a previous owner that `is_chosen`.
    pub(in crate::group) fn released_by(&self, is_chosen: impl Fn(&str) -> bool) -> SlotSet {
        let is_release =
            |source: &ValueSource| matches!(source, ValueSource::Release(release) if is_chosen(&release.from));
        self.arriving_where(|arrival| arrival.source().is_some_and(is_release))
    }

    /// Marks `slots` as arriving from `source`, whatever they were before.
    pub(super) fn restart_arrival(
        &self,
        slots: &SlotSet,
        source: ValueSource,
        slot_of: impl Fn(&Key) -> Slot,
    ) -> ArrivalId {
        let mut table = self.table.lock();
        let slots = if table.is_closed { SlotSet::default() } else { slots.clone() };
        table.take_from_arrivals(&slots);
        table.forget_writes(&slots, slot_of);
        table.withheld.note_filled_otherwise(&slots);
        take_from(&mut table.complete, &slots);
        self.publish(&slots, false);
        self.changed.send_replace(());
        table.add_arrival(ArrivingSlots { slots, stage: ArrivalStage::Planned(source), is_awaited: false })
    }

    /// Marks the absent ones of `slots` as arriving.
    pub(in crate::group) fn begin_arrival(&self, slots: &SlotSet) -> ArrivalId {
        let mut table = self.table.lock();
        let slots = if table.is_closed { SlotSet::default() } else { slots.difference(&table.present()) };
        table.add_arrival(ArrivingSlots { slots, stage: ArrivalStage::Searching, is_awaited: false })
    }

    /// Returns the slots that are left of an arrival.
    pub(in crate::group) fn arriving(&self, id: ArrivalId) -> SlotSet {
        self.table.lock().arrivals.get(&id).map(|arrival| arrival.slots.clone()).unwrap_or_default()
    }

    /// Returns whether this is a change.
    pub(in crate::group) fn set_awaited(&self, id: ArrivalId, is_awaited: bool) -> bool {
        let mut table = self.table.lock();
        let Some(arrival) = table.arrivals.get_mut(&id) else { return false };
        let is_change = std::mem::replace(&mut arrival.is_awaited, is_awaited) != is_awaited;
        if is_change {
            self.changed.send_replace(());
        }
        is_change
    }

    /// Returns the slots whose requests are refused until absent nodes return.
    pub(in crate::group) fn awaited(&self) -> SlotSet {
        let awaited = self.arriving_where(|arrival| arrival.is_awaited);
        let table = self.table.lock();
        awaited.union(&table.withheld.refused.intersection(&table.present()))
    }

    pub(super) fn set_on_demand(&self, id: ArrivalId) {
        if let Some(arrival) = self.table.lock().arrivals.get_mut(&id)
            && let Some(source) = arrival.source()
        {
            arrival.stage = ArrivalStage::OnDemand(source.clone());
            arrival.is_awaited = false;
        }
        self.changed.send_replace(());
    }

    /// Returns the slots of which only misses get further values.
    pub(super) fn on_demand(&self) -> SlotSet {
        self.arriving_where(|arrival| matches!(arrival.stage, ArrivalStage::OnDemand(_)))
    }

    /// Calls `action` with the slots that are left of an arrival. No purge can end them meanwhile.
    pub(in crate::group) fn with_arriving(&self, id: ArrivalId, action: impl FnOnce(&SlotSet)) {
        if let Some(arrival) = self.table.lock().arrivals.get(&id) {
            action(&arrival.slots);
        }
    }

    /// Moves those of `slots` that belong to an arrival into one of their own, with their `source`.
    pub(in crate::group) fn set_source(&self, id: ArrivalId, slots: &SlotSet, source: ValueSource) -> ArrivalId {
        let mut table = self.table.lock();
        let (slots, is_first_source) = match table.arrivals.get_mut(&id) {
            Some(arrival) => (take_from(&mut arrival.slots, slots), matches!(arrival.stage, ArrivalStage::Searching)),
            None => (SlotSet::default(), false),
        };
        table.withheld.note_filled_otherwise(&slots);
        // A later source lacks the writes that this node has made meanwhile, so it must not be continued.
        let can_be_continued = is_first_source && matches!(source, ValueSource::Copy(_));
        let stage = if can_be_continued { ArrivalStage::Found(source) } else { ArrivalStage::Planned(source) };
        let id = table.add_arrival(ArrivingSlots { slots, stage, is_awaited: false });
        self.changed.send_replace(());
        id
    }

    /// Returns the arrivals whose copies have been found, and that are not marked as planned.
    pub(in crate::group) fn unplanned_sources(&self) -> Vec<(ArrivalId, SlotSet, Arc<CopySource>)> {
        let table = self.table.lock();
        let mut unplanned = Vec::new();
        for (id, arrival) in &table.arrivals {
            if let ArrivalStage::Found(ValueSource::Copy(source)) = &arrival.stage {
                unplanned.push((*id, arrival.slots.clone(), source.clone()));
            }
        }
        unplanned
    }

    pub(in crate::group) fn mark_planned(&self, id: ArrivalId) {
        if let Some(arrival) = self.table.lock().arrivals.get_mut(&id)
            && let ArrivalStage::Found(source) = &arrival.stage
        {
            arrival.stage = ArrivalStage::Planned(source.clone());
        }
        self.changed.send_replace(());
    }

    /// Waits until an arrival is planned or over.
    pub(in crate::group) async fn wait_until_planned(&self, id: ArrivalId) {
        self.wait_until(|contents| contents.is_planned_or_over(id)).await;
    }

    fn is_planned_or_over(&self, id: ArrivalId) -> bool {
        let table = self.table.lock();
        let Some(arrival) = table.arrivals.get(&id) else { return true };
        matches!(arrival.stage, ArrivalStage::Planned(_)) || arrival.slots.is_empty()
    }

    /// Runs `store` unless the key has been written or its arrival is over, and returns whether it did. Called under
    /// the key's lock in the flight table.
    pub(in crate::group) fn store_arrived(
        &self,
        id: ArrivalId,
        key: &Key,
        version: Version,
        slot: Slot,
        store: impl FnOnce(),
    ) -> bool {
        let table = self.table.lock();
        let is_arriving = table.arrivals.get(&id).is_some_and(|arrival| arrival.slots.contains(slot));
        let is_spared = |spared: &Option<Version>| *spared == Some(version);
        let is_wanted = is_arriving && table.written.get(key).is_none_or(is_spared);
        if is_wanted {
            store();
        }
        is_wanted
    }

    pub(in crate::group) fn written_keys(&self) -> Vec<Key> {
        self.table.lock().written.keys().cloned().collect()
    }

    pub(in crate::group) fn set_writable(&self, slots: &SlotSet) {
        let mut table = self.table.lock();
        let slots = slots.difference(&table.ended);
        if table.writable != slots {
            table.writable = slots;
            self.changed.send_replace(());
        }
    }

    /// Marks the slots of an arrival as complete, and returns them.
    pub(in crate::group) fn end_arrival(&self, id: ArrivalId, slot_of: impl Fn(&Key) -> Slot) -> SlotSet {
        let mut table = self.table.lock();
        let slots = table.arrivals.remove(&id).map(|arrival| arrival.slots).unwrap_or_default();
        self.mark_complete(&mut table, &slots, slot_of);
        slots
    }

    /// Marks those of `slots` as complete that belong to an arrival.
    pub(in crate::group) fn end_part_of_arrival(&self, id: ArrivalId, slots: &SlotSet, slot_of: impl Fn(&Key) -> Slot) {
        let mut table = self.table.lock();
        let slots = table.arrivals.get_mut(&id).map(|arrival| take_from(&mut arrival.slots, slots));
        self.mark_complete(&mut table, &slots.unwrap_or_default(), slot_of);
    }

    /// Marks the arriving ones of `slots` as complete.
    pub(super) fn end_arrivals_of(&self, slots: &SlotSet, slot_of: impl Fn(&Key) -> Slot) {
        let mut table = self.table.lock();
        let slots = table.take_from_arrivals(slots);
        self.mark_complete(&mut table, &slots, slot_of);
    }

    fn mark_complete(&self, table: &mut ContentsTable, slots: &SlotSet, slot_of: impl Fn(&Key) -> Slot) {
        if !slots.is_empty() {
            table.complete = table.complete.union(slots);
            table.withheld.note_filled_otherwise(slots);
            self.publish(&slots.difference(&table.withheld.slots), true);
            table.forget_writes(slots, slot_of);
            self.changed.send_replace(());
        }
    }
}

/// How slots leave.
impl StoreContents {
    /// Records that a peer may have served `slots` from `since` on.
    pub(in crate::group) fn release(&self, slots: &SlotSet, since: Moment) {
        let mut table = self.table.lock();
        table.released_at = if table.released.is_empty() { since } else { table.released_at.min(since) };
        table.released = table.released.union(&slots.intersection(&table.present()));
        self.changed.send_replace(());
    }

    /// Records that `slots` have returned before any other node served them.
    pub(in crate::group) fn cancel_release(&self, slots: &SlotSet) {
        let returned = take_from(&mut self.table.lock().released, slots);
        if !returned.is_empty() {
            self.changed.send_replace(());
        }
    }

    /// Returns the slots that a peer has claimed, and that are not absent yet.
    pub(in crate::group) fn released(&self) -> SlotSet {
        self.table.lock().released.clone()
    }

    /// Marks `slots` as absent. `save` runs before anybody learns of that.
    pub(in crate::group) fn end(&self, slots: &SlotSet, slot_of: impl Fn(&Key) -> Slot, save: impl FnOnce(EndedSlots)) {
        let mut table = self.table.lock();
        table.forget_writes(slots, slot_of);
        let slots = slots.intersection(&table.present());
        if slots.is_empty() {
            return;
        }
        self.publish(&slots, false);
        let complete = take_from(&mut table.complete, &slots);
        let released = take_from(&mut table.released, &slots).intersection(&complete);
        table.take_from_arrivals(&slots);
        take_from(&mut table.writable, &slots);
        table.ended = table.ended.union(&slots);
        save(EndedSlots { all: slots, released, released_at: table.released_at });
        self.changed.send_replace(());
    }

    /// Returns the slots that have become absent since the last call.
    pub(in crate::group) fn take_ended(&self) -> SlotSet {
        std::mem::take(&mut self.table.lock().ended)
    }

    pub(in crate::group) fn is_closed(&self) -> bool {
        self.table.lock().is_closed
    }

    /// Ends all arrivals, and begins no more.
    pub(in crate::group) fn close(&self) {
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

    /// Returns those of `slots` that were arriving.
    fn take_from_arrivals(&mut self, slots: &SlotSet) -> SlotSet {
        let taken = self.arrivals.values_mut().map(|arrival| take_from(&mut arrival.slots, slots));
        taken.fold(SlotSet::default(), |all, slots| all.union(&slots))
    }

    fn forget_writes(&mut self, slots: &SlotSet, slot_of: impl Fn(&Key) -> Slot) {
        self.written.retain(|key, _| !slots.contains(slot_of(key)));
        self.written.shrink_to_fit();
    }
}

/// Removes `slots` from `set`, and returns those that it had.
pub(in crate::group) fn take_from(set: &mut SlotSet, slots: &SlotSet) -> SlotSet {
    let taken = set.intersection(slots);
    set.remove_all(&taken);
    taken
}
