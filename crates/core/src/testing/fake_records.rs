//! [`FakeRecords`]: an in-memory write-behind journal that tests can stall, fail and flush manually.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use crate::{
    Change, Error, Group, Key, Store, Update, UpdateError, Version,
    behind::{RecordStats, Records},
    message::{Appended, Holder, JournalIds, Mark, Record, RecordId, RecordKey, Settled, Settlement},
    placement::SlotSet,
    types::HybridTime,
};

/// Records or flush marks per page. Kept small so that tests exercise paging.
const PAGE_LEN: usize = 3;

/// Bytes charged per record in addition to its value.
const OVERHEAD: u64 = 100;

/// Timeout for one write to the origin.
const TIMEOUT: Duration = Duration::from_secs(10);

/// An in-memory journal that flushes only when asked to. Clones share state.
///
/// ```
/// use larder_core::{Change, Key, Version, behind::{Record, RecordKey, Records}, testing::fake_records::FakeRecords};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder_core::Error> {
/// let records = FakeRecords::new();
/// let place = RecordKey::new("users", Key::new("42")?);
/// records.append(vec![Record::new(place.clone().at(Version::ZERO), Change::Delete)]).await?;
/// assert_eq!(records.restarted().newest_version(&place), Some(Version::ZERO));
/// # Ok(()) }
/// ```
#[derive(Clone, Default)]
pub struct FakeRecords {
    disk: Arc<Mutex<FakeJournalDisk>>,
    volatile: Arc<VolatileState>,
}

#[derive(Default)]
struct FakeJournalDisk {
    records: BTreeMap<RecordId, Record>,
    marks: BTreeMap<RecordKey, Mark>,
    dead_letters: Vec<(Record, Arc<str>)>,
    horizons: BTreeMap<Arc<str>, Version>,
    members: Option<Vec<Arc<str>>>,
    ids: Option<JournalIds>,
    unchecked: BTreeMap<Arc<str>, HybridTime>,
}

/// A group and the origin that its records are flushed to.
type FlushTarget = (Group, Arc<dyn Store>);

/// State that is lost on restart.
#[derive(Default)]
struct VolatileState {
    groups: Mutex<BTreeMap<Arc<str>, FlushTarget>>,
    to_flush: Mutex<BTreeSet<RecordKey>>,
    failure: Mutex<Option<Error>>,
    append_error: Mutex<Option<Error>>,
    held: watch::Sender<bool>,
    appends: watch::Sender<usize>,
    /// Keeps blocked appends in order.
    append_queue: tokio::sync::Mutex<()>,
    next_discard: Mutex<Option<oneshot::Receiver<Error>>>,
    next_take_up: Gate,
    next_read: Gate,
    next_page: Gate,
}

/// Holds up the next operation of one kind.
#[derive(Default)]
struct Gate(Mutex<Option<oneshot::Receiver<()>>>);

impl Gate {
    fn close(&self) -> oneshot::Sender<()> {
        let (sender, receiver) = oneshot::channel();
        *self.0.lock() = Some(receiver);
        sender
    }

    async fn pass(&self) {
        let held = self.0.lock().take();
        if let Some(held) = held {
            let _released = held.await;
        }
    }
}

impl FakeRecords {
    /// Creates an empty journal.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a restart: returns a journal with the same disk and fresh in-memory state.
    #[must_use]
    pub fn restarted(&self) -> Self {
        let (floor, mut disk) = (self.floor(), self.disk.lock());
        let owned = disk.records.values().filter(|record| record.holder == Holder::Owner);
        let since = |group: &Arc<str>| (group.clone(), disk.unchecked.get(group).copied().unwrap_or(floor));
        disk.unchecked = owned.map(|record| since(&record.id.place.group)).collect();
        Self { disk: self.disk.clone(), volatile: Arc::default() }
    }

    /// Makes appends fail with the given error, or succeed again if it is `None`.
    pub fn reject_appends(&self, error: Option<Error>) {
        *self.volatile.append_error.lock() = error;
    }

    /// Makes all disk operations fail until the next restart.
    pub fn fail(&self, error: Error) {
        *self.volatile.failure.lock() = Some(error);
    }

    /// Blocks appends until this is called again with `false`.
    pub fn hold_appends(&self, held: bool) {
        self.volatile.held.send_replace(held);
    }

    /// Lets the next discard take effect but delays its result until the returned sender is dropped. Sending an error
    /// makes the discard return that error, and prevents the discard if it has not started.
    #[must_use]
    pub fn hold_next_discard(&self) -> oneshot::Sender<Error> {
        let (sender, receiver) = oneshot::channel();
        *self.volatile.next_discard.lock() = Some(receiver);
        sender
    }

    /// Lets the next take-up queue its records but delays its result until the returned sender is dropped.
    #[must_use]
    pub fn hold_next_take_up(&self) -> oneshot::Sender<()> {
        self.volatile.next_take_up.close()
    }

    /// Delays the next read of a key's newest record until the returned sender is dropped.
    #[must_use]
    pub fn hold_next_read(&self) -> oneshot::Sender<()> {
        self.volatile.next_read.close()
    }

    /// Lets the next page of records be read but delays its result until the returned sender is dropped.
    #[must_use]
    pub fn hold_next_page(&self) -> oneshot::Sender<()> {
        self.volatile.next_page.close()
    }

    /// Returns the number of appends started.
    #[must_use]
    pub fn appends(&self) -> usize {
        *self.volatile.appends.borrow()
    }

    /// Waits until `count` appends have started.
    pub async fn wait_for_appends(&self, count: usize) {
        let mut started = self.volatile.appends.subscribe();
        // Cannot fail, because `self` owns the sender.
        let _seen = started.wait_for(|started| *started >= count).await;
    }

    /// Returns all records, sorted by ID.
    #[must_use]
    pub fn all_records(&self) -> Vec<Record> {
        self.disk.lock().records.values().cloned().collect()
    }

    /// Returns the version of a key's flush mark.
    #[must_use]
    pub fn flush_mark(&self, group: &str, key: &str) -> Option<Version> {
        let record_key = RecordKey::new(group, Key::new(key.to_owned()).ok()?);
        self.disk.lock().marks.get(&record_key).map(|mark| mark.version)
    }

    /// Expires all flush marks and raises the horizon past them.
    pub fn forget_marks(&self) {
        let mut disk = self.disk.lock();
        for (record_key, mark) in std::mem::take(&mut disk.marks) {
            disk.raise_horizon(record_key.group, mark.version);
        }
    }

    /// Returns the dead letters and the reason for each.
    #[must_use]
    pub fn dead_letters(&self) -> Vec<(Record, Arc<str>)> {
        self.disk.lock().dead_letters.clone()
    }

    /// Clears the flush queue. The records stay on disk.
    pub fn clear_flush_queue(&self) {
        self.volatile.to_flush.lock().clear();
    }

    /// Writes the newest record of each queued key to its origin, one at a time, and persists the outcomes. Returns how
    /// many the origin accepted.
    ///
    /// # Errors
    ///
    /// Fails if an outcome cannot be persisted.
    pub async fn flush(&self) -> Result<usize, Error> {
        let record_keys: Vec<RecordKey> = self.volatile.to_flush.lock().iter().cloned().collect();
        let mut flushed = 0;
        for record_key in record_keys {
            let newest = self.disk.lock().records.values().rfind(|record| record.id.place == record_key).cloned();
            let target = self.volatile.groups.lock().get(&record_key.group).cloned();
            let (Some(Record { change, id, idempotency_key, ttl, .. }), Some((group, store))) = (newest, target) else {
                continue;
            };
            let change = match change {
                Change::Put(value) => Change::Put(value.with_expiry(ttl)),
                Change::Delete => Change::Delete,
            };
            let (key, version, deadline) = (record_key.key.clone(), id.version, Instant::now() + TIMEOUT);
            let update = Update { key: key.clone(), change, version, idempotency_key, deadline };
            let outcome = match store.update(update).await {
                Ok(()) => Settled::Flushed,
                Err(UpdateError::Conflict) => Settled::Conflict,
                Err(UpdateError::Refused(reason)) => Settled::Refused(reason.to_string().into()),
                Err(UpdateError::Unreached(_) | UpdateError::Unknown(_)) => continue,
            };
            flushed += usize::from(outcome == Settled::Flushed);
            group.flushes().settle(vec![Settlement { key, version, how: outcome }]).await?;
            let has_more = self.newest_version(&record_key).is_some();
            if !has_more {
                self.volatile.to_flush.lock().remove(&record_key);
            }
        }
        Ok(flushed)
    }

    fn queue_matching(
        &self,
        is_match: impl Fn(&RecordKey) -> bool + Send + 'static,
    ) -> BoxFuture<'_, Result<(), Error>> {
        let queued = self.with_disk(move |disk| {
            let should_queue = |record: &&Record| record.holder == Holder::Owner && is_match(&record.id.place);
            disk.records.values().filter(should_queue).map(|record| record.id.place.clone()).collect::<Vec<_>>()
        });
        Box::pin(async move {
            let queued = queued.await?;
            self.volatile.to_flush.lock().extend(queued);
            self.volatile.next_take_up.pass().await;
            Ok(())
        })
    }

    fn append_all(&self, records: Vec<Record>, may_be_old: bool) -> BoxFuture<'_, Result<Vec<Appended>, Error>> {
        Box::pin(async move {
            self.volatile.appends.send_modify(|started| *started += 1);
            let _turn = self.volatile.append_queue.lock().await;
            // Cannot fail, because `self` owns the sender.
            drop(self.volatile.held.subscribe().wait_for(|held| !held).await);
            let error = self.volatile.append_error.lock().clone();
            if let Some(error) = error {
                return Err(error);
            }
            self.with_disk(|disk| records.into_iter().map(|record| disk.append(record, may_be_old)).collect()).await
        })
    }

    fn with_disk<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut FakeJournalDisk) -> T,
    ) -> BoxFuture<'_, Result<T, Error>> {
        let failure = self.volatile.failure.lock().clone();
        Box::pin(ready(match failure {
            Some(failure) => Err(failure),
            None => Ok(change(&mut self.disk.lock())),
        }))
    }
}

impl FakeJournalDisk {
    fn raise_horizon(&mut self, group: Arc<str>, to: Version) {
        let horizon = self.horizons.entry(group).or_default();
        *horizon = to.max(*horizon);
    }

    fn append(&mut self, record: Record, may_be_old: bool) -> Appended {
        let RecordId { place: record_key, version } = &record.id;
        let mark = self.marks.get(record_key);
        if mark.is_some_and(|mark| mark.version >= *version) {
            return Appended::Settled;
        }
        let is_forgotten =
            mark.is_none() && self.horizons.get(&record_key.group).is_some_and(|horizon| version <= horizon);
        if is_forgotten && !may_be_old && !self.records.contains_key(&record.id) {
            self.dead_letters.push((record, "it is older than the marks that are kept".into()));
            return Appended::Buried;
        }
        self.records.insert(record.id.clone(), record);
        Appended::Stored
    }

    fn settle(&mut self, mark: Mark) -> Vec<Record> {
        let Mark { place: record_key, version, .. } = &mark;
        let settled: Vec<RecordId> =
            self.records.keys().filter(|id| id.place == *record_key && id.version <= *version).cloned().collect();
        let is_newer = self.marks.get(record_key).is_none_or(|known| known.version < *version);
        if is_newer {
            self.marks.insert(record_key.clone(), mark);
        }
        settled.iter().filter_map(|id| self.records.remove(id)).collect()
    }
}

impl Records for FakeRecords {
    fn floor(&self) -> HybridTime {
        let disk = self.disk.lock();
        let (records, marks) = (disk.records.keys().map(|id| id.version), disk.marks.values().map(|mark| mark.version));
        records.chain(marks).chain(disk.horizons.values().copied()).max().unwrap_or_default().reading()
    }

    fn members(&self) -> Option<Vec<Arc<str>>> {
        self.disk.lock().members.clone()
    }

    fn ids(&self) -> Option<JournalIds> {
        self.disk.lock().ids.clone()
    }

    fn remember_ids(&self, ids: JournalIds) -> BoxFuture<'_, Result<(), Error>> {
        self.disk.lock().ids = Some(ids);
        Box::pin(std::future::ready(Ok(())))
    }

    fn remember_members(&self, members: Vec<Arc<str>>) -> BoxFuture<'_, Result<(), Error>> {
        self.with_disk(|disk| disk.members = Some(members))
    }

    fn unchecked_groups(&self) -> Option<BTreeMap<Arc<str>, HybridTime>> {
        Some(self.disk.lock().unchecked.clone())
    }

    fn mark_checked(&self, group: Arc<str>) -> BoxFuture<'_, Result<(), Error>> {
        self.with_disk(move |disk| disk.unchecked.retain(|name, _| *name != group))
    }

    fn append(&self, records: Vec<Record>) -> BoxFuture<'_, Result<Vec<Appended>, Error>> {
        self.append_all(records, false)
    }

    fn append_of_any_age(&self, records: Vec<Record>) -> BoxFuture<'_, Result<Vec<Appended>, Error>> {
        self.append_all(records, true)
    }

    fn horizon(&self, group: &str) -> Version {
        self.disk.lock().horizons.get(group).copied().unwrap_or_default()
    }

    fn raise_horizon(&self, group: Arc<str>, to: Version) -> BoxFuture<'_, Result<(), Error>> {
        self.with_disk(move |disk| disk.raise_horizon(group, to))
    }

    fn settle(&self, marks: Vec<Mark>) -> BoxFuture<'_, Result<(), Error>> {
        self.with_disk(|disk| marks.into_iter().for_each(|mark| drop(disk.settle(mark))))
    }

    fn bury(&self, dead_letters: Vec<(RecordId, Arc<str>)>) -> BoxFuture<'_, Result<(), Error>> {
        self.with_disk(|disk| {
            for (RecordId { place: record_key, version }, reason) in dead_letters {
                let rejected = disk.settle(Mark::new(record_key, version));
                disk.dead_letters.extend(rejected.into_iter().map(|record| (record, reason.clone())));
            }
        })
    }

    fn hold(&self, ids: Vec<RecordId>, holder: Holder) -> BoxFuture<'_, Result<(), Error>> {
        self.with_disk(|disk| {
            for id in ids {
                if let Some(record) = disk.records.get_mut(&id) {
                    record.holder = holder.clone();
                }
            }
        })
    }

    fn discard(&self, ids: Vec<RecordId>) -> BoxFuture<'_, Result<(), Error>> {
        let mut held = self.volatile.next_discard.lock().take();
        match held.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Ok(error)) => return Box::pin(async { Err(error) }),
            Some(Err(oneshot::error::TryRecvError::Closed)) => held = None,
            Some(Err(oneshot::error::TryRecvError::Empty)) | None => {}
        }
        let discarded = self.with_disk(|disk| disk.records.retain(|id, _| !ids.contains(id)));
        let Some(held) = held else { return discarded };
        Box::pin(async move {
            match held.await {
                Ok(error) => Err(error),
                Err(_) => discarded.await,
            }
        })
    }

    fn newest_version(&self, record_key: &RecordKey) -> Option<Version> {
        self.disk.lock().records.keys().rfind(|id| id.place == *record_key).map(|id| id.version)
    }

    fn record(&self, id: RecordId) -> BoxFuture<'_, Result<Option<Record>, Error>> {
        self.with_disk(move |disk| disk.records.get(&id).cloned())
    }

    fn newest(&self, record_key: RecordKey) -> BoxFuture<'_, Result<Option<Record>, Error>> {
        Box::pin(async move {
            self.volatile.next_read.pass().await;
            self.with_disk(|disk| disk.records.values().rfind(|record| record.id.place == record_key).cloned()).await
        })
    }

    fn records(
        &self,
        group: Arc<str>,
        slots: Arc<SlotSet>,
        after: Option<RecordId>,
        _: usize,
    ) -> BoxFuture<'_, Result<Vec<Record>, Error>> {
        let page = self.with_disk(move |disk| {
            let is_match = |id: &RecordId| {
                let is_after = after.as_ref().is_none_or(|after| id > after);
                is_after && id.place.group == group && slots.contains(id.place.slot)
            };
            disk.records.values().filter(|record| is_match(&record.id)).take(PAGE_LEN).cloned().collect()
        });
        Box::pin(async move {
            self.volatile.next_page.pass().await;
            page.await
        })
    }

    fn marks(
        &self,
        group: Arc<str>,
        slots: Arc<SlotSet>,
        after: Option<RecordKey>,
    ) -> BoxFuture<'_, Result<Vec<Mark>, Error>> {
        self.with_disk(move |disk| {
            let is_match = |record_key: &RecordKey| {
                let is_after = after.as_ref().is_none_or(|after| record_key > after);
                is_after && record_key.group == group && slots.contains(record_key.slot)
            };
            disk.marks.values().filter(|mark| is_match(&mark.place)).take(PAGE_LEN).cloned().collect()
        })
    }

    fn stats(&self, group: &str) -> RecordStats {
        let disk = self.disk.lock();
        let mut stats = RecordStats::default();
        for record in disk.records.values().filter(|record| *record.id.place.group == *group) {
            let len = match &record.change {
                Change::Put(value) => value.len() as u64,
                Change::Delete => 0,
            };
            if record.holder == Holder::Owner {
                stats.pending += 1;
                stats.pending_bytes += len + OVERHEAD;
            } else {
                stats.copies += 1;
            }
        }
        stats.dead_letters =
            disk.dead_letters.iter().filter(|(letter, _)| *letter.id.place.group == *group).count() as u64;
        stats
    }

    fn failure(&self) -> Option<Error> {
        self.volatile.failure.lock().clone()
    }

    fn open(&self, group: &Group, store: Arc<dyn Store>, _: Duration) {
        self.volatile.groups.lock().insert(group.name().clone(), (group.clone(), store));
    }

    fn take_up(&self, slots: Arc<SlotSet>) -> BoxFuture<'_, Result<(), Error>> {
        self.queue_matching(move |record_key| slots.contains(record_key.slot))
    }

    fn take_up_in(&self, group: &Arc<str>, slots: Arc<SlotSet>) -> BoxFuture<'_, Result<(), Error>> {
        let group = group.clone();
        self.queue_matching(move |record_key| record_key.group == group && slots.contains(record_key.slot))
    }

    fn recorded(&self, id: &RecordId) {
        self.volatile.to_flush.lock().insert(id.place.clone());
    }

    fn release(&self, slots: Arc<SlotSet>, _: Instant) -> BoxFuture<'_, ()> {
        self.volatile.to_flush.lock().retain(|record_key| !slots.contains(record_key.slot));
        Box::pin(ready(()))
    }

    fn drain(&self, _: Instant) -> BoxFuture<'_, usize> {
        Box::pin(async move {
            drop(self.flush().await);
            self.volatile.to_flush.lock().len()
        })
    }
}
