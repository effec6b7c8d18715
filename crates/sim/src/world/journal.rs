//! [`FakeJournal`]: the real flusher over a disk in memory, whose commits take time. Flush marks never expire in it.

use std::{
    any::Any,
    collections::BTreeMap,
    future::{pending, ready},
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, OptionFuture, try_join_all},
};
use larder::origin::flush::{Flush, FlushConfig, FlushLimit, Ledger};
use larder_core::{
    Error, Group, Store, Version,
    behind::{Appended, Holder, JournalIds, Mark, Record, RecordId, RecordKey, RecordStats, Records, Settlement},
    placement::SlotSet,
    testing::fake_records::FakeRecords,
    version::HybridTime,
};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep_until},
};

use super::World;

const COMMIT_TIME_MAX: Duration = Duration::from_millis(10);

#[derive(Clone)]
pub(super) struct FakeJournal {
    world: Arc<World>,
    disk: FakeRecords,
    commit_queue: Arc<Mutex<()>>,
    /// A plan has at most one write-behind group.
    flush: Arc<OnceLock<Flush>>,
}

impl FakeJournal {
    pub(super) fn mount(world: &Arc<World>, node: usize) -> Self {
        let disk = world.disks.lock()[node].restarted();
        Self { world: world.clone(), disk, commit_queue: Arc::default(), flush: Arc::default() }
    }

    /// Changes the disk after a delay and in order. The change survives its caller, but not a crash.
    fn commit<T: Send + 'static>(
        &self,
        change: impl FnOnce(&FakeRecords) -> BoxFuture<'_, Result<T, Error>> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, Error>> {
        let journal = self.clone();
        let commit = async move {
            let synced_at = Instant::now() + journal.world.up_to(COMMIT_TIME_MAX);
            let _turn = journal.commit_queue.lock().await;
            sleep_until(synced_at).await;
            change(&journal.disk).await
        };
        Box::pin(async { tokio::spawn(commit).await.map_err(Error::origin)? })
    }
}

impl Records for FakeJournal {
    fn floor(&self) -> HybridTime {
        self.disk.floor()
    }

    fn members(&self) -> Option<Vec<Arc<str>>> {
        self.disk.members()
    }

    fn ids(&self) -> Option<JournalIds> {
        self.disk.ids()
    }

    fn unchecked_groups(&self) -> Option<BTreeMap<Arc<str>, HybridTime>> {
        self.disk.unchecked_groups()
    }

    fn newest_version(&self, place: &RecordKey) -> Option<Version> {
        self.disk.newest_version(place)
    }

    fn record(&self, id: RecordId) -> BoxFuture<'_, Result<Option<Record>, Error>> {
        self.disk.record(id)
    }

    fn newest(&self, place: RecordKey) -> BoxFuture<'_, Result<Option<Record>, Error>> {
        self.disk.newest(place)
    }

    fn records(
        &self,
        group: Arc<str>,
        slots: Arc<SlotSet>,
        after: Option<RecordId>,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Vec<Record>, Error>> {
        self.disk.records(group, slots, after, bytes_max)
    }

    fn marks(
        &self,
        group: Arc<str>,
        slots: Arc<SlotSet>,
        after: Option<RecordKey>,
    ) -> BoxFuture<'_, Result<Vec<Mark>, Error>> {
        self.disk.marks(group, slots, after)
    }

    fn stats(&self, group: &str) -> RecordStats {
        self.disk.stats(group)
    }

    fn failure(&self) -> Option<Error> {
        self.disk.failure()
    }

    fn remember_members(&self, members: Vec<Arc<str>>) -> BoxFuture<'_, Result<(), Error>> {
        self.commit(move |disk| disk.remember_members(members))
    }

    fn remember_ids(&self, ids: JournalIds) -> BoxFuture<'_, Result<(), Error>> {
        self.commit(move |disk| disk.remember_ids(ids))
    }

    fn mark_checked(&self, group: Arc<str>) -> BoxFuture<'_, Result<(), Error>> {
        self.commit(move |disk| disk.mark_checked(group))
    }

    fn append(&self, records: Vec<Record>) -> BoxFuture<'_, Result<Vec<Appended>, Error>> {
        self.commit(move |disk| disk.append(records))
    }

    fn settle(&self, marks: Vec<Mark>) -> BoxFuture<'_, Result<(), Error>> {
        self.commit(move |disk| disk.settle(marks))
    }

    fn bury(&self, letters: Vec<(RecordId, Arc<str>)>) -> BoxFuture<'_, Result<(), Error>> {
        self.commit(move |disk| disk.bury(letters))
    }

    fn hold(&self, ids: Vec<RecordId>, holder: Holder) -> BoxFuture<'_, Result<(), Error>> {
        self.commit(move |disk| disk.hold(ids, holder))
    }

    fn discard(&self, ids: Vec<RecordId>) -> BoxFuture<'_, Result<(), Error>> {
        self.commit(move |disk| disk.discard(ids))
    }

    fn discard_if_held(&self, records: Vec<(RecordId, Holder)>) -> BoxFuture<'_, Result<(), Error>> {
        self.commit(move |disk| disk.discard_if_held(records))
    }

    fn open(&self, group: &Group, store: Arc<dyn Store>, write_delay: Duration) {
        let config = FlushConfig { write_delay, timeout: group.config().hard_timeout, seed: self.world.rng().u64(..) };
        let ledger = Arc::new(DiskLedger { disk: self.disk.clone(), group: group.clone() });
        let flush = Flush::new(group.name().clone(), config, store, ledger.clone(), ledger);
        tokio::spawn(flush.clone().run(pending()));
        assert!(self.flush.set(flush).is_ok(), "the plan has two write-behind groups");
    }

    fn take_up(&self, slots: Arc<SlotSet>) -> BoxFuture<'_, Result<(), Error>> {
        let is_taken = |record: &&Record| record.holder == Holder::Owner && slots.contains(record.id.place.slot);
        self.disk.all_records().iter().filter(is_taken).for_each(|record| self.recorded(&record.id));
        Box::pin(ready(Ok(())))
    }

    fn recorded(&self, id: &RecordId) {
        if let Some(flush) = self.flush.get() {
            flush.recorded(id);
        }
    }

    fn release(&self, slots: Arc<SlotSet>, until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(flush) = self.flush.get() {
                flush.release(&slots, until).await;
            }
        })
    }

    fn drain(&self, until: Instant) -> BoxFuture<'_, usize> {
        OptionFuture::from(self.flush.get().map(|flush| flush.drain(until))).map(Option::unwrap_or_default).boxed()
    }
}

struct DiskLedger {
    disk: FakeRecords,
    group: Group,
}

impl Ledger for DiskLedger {
    fn records(&self, ids: Vec<RecordId>) -> BoxFuture<'_, Result<Vec<Option<Record>>, Error>> {
        Box::pin(try_join_all(ids.into_iter().map(|id| self.disk.record(id))))
    }

    fn settle(&self, _: Arc<str>, settlements: Vec<Settlement>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.group.flushes().settle(settlements))
    }

    fn older_version(&self, id: &RecordId) -> Option<Version> {
        let mut ids = self.disk.all_records().into_iter().map(|record| record.id);
        ids.rfind(|other| other.place == id.place && other < id).map(|other| other.version)
    }
}

/// As with the real journal, a flush waits until the node is sure that it still owns its keys (A1, Q1).
impl FlushLimit for DiskLedger {
    fn turn(&self) -> BoxFuture<'_, Box<dyn Any + Send>> {
        self.group.flushes().origin_turn()
    }
}
