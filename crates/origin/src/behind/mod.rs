//! The storage side of write-behind: a node's journal and one flusher per group.
//!
//! **This module contains no policy.** The core ([`larder_core::behind`]) decides which records this node flushes,
//! where they are replicated, and how reads use them. [`Behind`] only feeds each flusher from the journal and reports
//! the results to its group.

mod retry;

use std::{any::Any, collections::BTreeMap, fmt, future::ready, path::PathBuf, sync::Arc, time::Duration};

use futures_util::{
    TryFutureExt,
    future::{BoxFuture, join_all},
};
use larder_core::{
    Clock, Error, Group, Store, Version,
    behind::{Appended, Holder, JournalIds, Mark, Record, RecordId, RecordKey, RecordStats, Records, Settlement},
    placement::SlotSet,
    version::HybridTime,
};
use parking_lot::Mutex;
use tokio::{sync::watch, task::JoinHandle, time::Instant};

pub use self::retry::{Retried, retry_dead_letter};
use crate::{
    flush::{Flush, FlushConfig, FlushLimit, Ledger},
    journal::{self, Journal, JournalConfig, JournalError},
    storage::DiskStorage,
};

/// A node's write-behind journal and the flushers that send its records to the origins. Clones share the same state.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use larder_core::testing::clock::TokioClock;
/// use larder_origin::{behind::Behind, journal::JournalConfig};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let folder = tempfile::tempdir()?;
/// let behind = Behind::open(folder.path(), JournalConfig::default(), TokioClock::new()).await?;
/// // Pass a clone to `NodeBuilder::journal`, and open the groups with `write_behind`.
/// let unflushed = behind.flush_all(Duration::from_secs(5)).await;
/// assert_eq!(unflushed, 0);
/// behind.close().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Behind(Arc<WriteBehindState>);

struct WriteBehindState {
    journal: Journal,
    flushers: Mutex<BTreeMap<Arc<str>, FlushTask>>,
    stop: watch::Sender<bool>,
}

/// A group's flusher and the task that runs it.
struct FlushTask {
    flush: Flush,
    task: JoinHandle<()>,
}

impl fmt::Debug for Behind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Behind").field("journal", &self.0.journal).finish_non_exhaustive()
    }
}

impl Behind {
    /// Opens the journal in `data_dir`, creating the directory if necessary.
    ///
    /// # Errors
    ///
    /// Same as [`Journal::open`].
    pub async fn open(
        data_dir: impl Into<PathBuf>,
        config: JournalConfig,
        clock: impl Clock,
    ) -> Result<Self, JournalError> {
        Ok(Self::from_journal(Journal::open(DiskStorage::new(journal::path_in(data_dir)), config, clock).await?))
    }

    /// Wraps a journal that is already open.
    #[must_use]
    pub fn from_journal(journal: Journal) -> Self {
        Self(Arc::new(WriteBehindState { journal, flushers: Mutex::default(), stop: watch::Sender::new(false) }))
    }

    /// Returns the journal, for inspecting records and dead letters.
    #[must_use]
    pub fn journal(&self) -> &Journal {
        &self.0.journal
    }

    /// Flushes all pending records without the write delay, waiting for at most `within`. Returns the number of keys
    /// still pending. Normal flushing continues afterwards.
    pub async fn flush_all(&self, within: Duration) -> usize {
        let (flushes, until) = (self.all_flushers(), Instant::now() + within);
        join_all(flushes.iter().map(|flush| flush.flush_all(until))).await.into_iter().sum()
    }

    /// Waits for in-flight flushes, then closes the journal. Unflushed records remain in it.
    pub async fn close(&self) {
        self.0.stop.send_replace(true);
        let flushers = std::mem::take(&mut *self.0.flushers.lock());
        join_all(flushers.into_values().map(|flusher| flusher.task)).await;
        self.0.journal.close().await;
    }

    fn flusher_for(&self, group: &str) -> Option<Flush> {
        self.0.flushers.lock().get(group).map(|flusher| flusher.flush.clone())
    }

    fn all_flushers(&self) -> Vec<Flush> {
        self.0.flushers.lock().values().map(|flusher| flusher.flush.clone()).collect()
    }
}

/// Connects a flusher to its group. Records are read from the local journal. Flush results go to the group, which saves
/// them and sends them to the peers that hold replicas.
struct GroupLedger {
    journal: Journal,
    group: Group,
}

impl Ledger for GroupLedger {
    fn older_version(&self, id: &RecordId) -> Option<Version> {
        self.journal.version_before(id)
    }

    fn records(&self, ids: Vec<RecordId>) -> BoxFuture<'_, Result<Vec<Option<Record>>, Error>> {
        Box::pin(async move {
            let mut records = Ledger::records(&self.journal, ids).await?;
            // The origin gets what remains of a write's ttl.
            let now_ms = self.group.node().clock().wall_ms();
            for Record { id, ttl, .. } in records.iter_mut().flatten() {
                let age = Duration::from_millis(now_ms.saturating_sub(id.version.reading().wall_ms()));
                *ttl =
                    ttl.filter(|ttl| !ttl.is_zero()).map(|ttl| ttl.saturating_sub(age).max(Duration::from_millis(1)));
            }
            Ok(records)
        })
    }

    fn settle(&self, _: Arc<str>, settlements: Vec<Settlement>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.group.flushes().settle(settlements))
    }
}

/// The group's origin concurrency limit, which flushes share with loads.
struct OriginPermits(Group);

impl FlushLimit for OriginPermits {
    fn turn(&self) -> BoxFuture<'_, Box<dyn Any + Send>> {
        self.0.flushes().origin_turn()
    }
}

impl Records for Behind {
    fn floor(&self) -> HybridTime {
        self.0.journal.clock_floor()
    }

    fn members(&self) -> Option<Vec<Arc<str>>> {
        self.0.journal.members()
    }

    fn remember_members(&self, members: Vec<Arc<str>>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.0.journal.remember_members(members).err_into())
    }

    fn ids(&self) -> Option<JournalIds> {
        self.0.journal.ids()
    }

    fn remember_ids(&self, ids: JournalIds) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.0.journal.remember_ids(ids).err_into())
    }

    fn unchecked_groups(&self) -> Option<BTreeMap<Arc<str>, HybridTime>> {
        Some(self.0.journal.unchecked_groups())
    }

    fn mark_checked(&self, group: Arc<str>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.0.journal.mark_checked(group).err_into())
    }

    fn append(&self, records: Vec<Record>) -> BoxFuture<'_, Result<Vec<Appended>, Error>> {
        Box::pin(self.0.journal.append_all(records).err_into())
    }

    fn append_of_any_age(&self, records: Vec<Record>) -> BoxFuture<'_, Result<Vec<Appended>, Error>> {
        Box::pin(self.0.journal.append_of_any_age(records).err_into())
    }

    fn append_recovered(&self, records: Vec<Record>) -> BoxFuture<'_, Result<Vec<Appended>, Error>> {
        Box::pin(self.0.journal.append_recovered(records).err_into())
    }

    fn horizon(&self, group: &str) -> Version {
        self.0.journal.horizon_of(group)
    }

    fn raise_horizon(&self, group: Arc<str>, to: Version) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.0.journal.raise_horizon(group, to).err_into())
    }

    fn settle(&self, marks: Vec<Mark>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.0.journal.settle(marks).map_ok(drop).err_into())
    }

    fn bury(&self, letters: Vec<(RecordId, Arc<str>)>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.0.journal.bury(letters).map_ok(drop).err_into())
    }

    fn hold(&self, ids: Vec<RecordId>, holder: Holder) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.0.journal.hold(ids, holder).map_ok(drop).err_into())
    }

    fn discard(&self, ids: Vec<RecordId>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.0.journal.drop_records(ids).map_ok(drop).err_into())
    }

    fn discard_if_held(&self, records: Vec<(RecordId, Holder)>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.0.journal.drop_records_if_held(records).map_ok(drop).err_into())
    }

    fn newest_version(&self, place: &RecordKey) -> Option<Version> {
        self.0.journal.newest_version(place)
    }

    fn record(&self, id: RecordId) -> BoxFuture<'_, Result<Option<Record>, Error>> {
        Box::pin(self.0.journal.record(id).err_into())
    }

    fn newest(&self, place: RecordKey) -> BoxFuture<'_, Result<Option<Record>, Error>> {
        Box::pin(self.0.journal.newest(place).err_into())
    }

    fn records(
        &self,
        group: Arc<str>,
        slots: Arc<SlotSet>,
        after: Option<RecordId>,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Vec<Record>, Error>> {
        Box::pin(self.0.journal.records_in(group, slots, after, bytes_max).err_into())
    }

    fn marks(
        &self,
        group: Arc<str>,
        slots: Arc<SlotSet>,
        after: Option<RecordKey>,
    ) -> BoxFuture<'_, Result<Vec<Mark>, Error>> {
        Box::pin(self.0.journal.marks_in(group, slots, after).err_into())
    }

    fn stats(&self, group: &str) -> RecordStats {
        let stored = self.0.journal.group_stats(group);
        let flushed = self.flusher_for(group).map(|flush| flush.stats()).unwrap_or_default();
        RecordStats {
            pending: stored.records,
            pending_bytes: stored.records_bytes,
            oldest_ms: stored.oldest_ms,
            copies: stored.copies,
            dead_letters: stored.dead_letters,
            flushed: flushed.flushed,
            conflicts: flushed.conflicts,
            failed: flushed.failed,
        }
    }

    fn failure(&self) -> Option<Error> {
        self.0.journal.failure().map(Error::from)
    }

    fn open(&self, group: &Group, store: Arc<dyn Store>, write_delay: Duration) {
        let config = FlushConfig {
            write_delay,
            timeout: group.config().hard_timeout,
            // Use a different seed on each node, so that nodes do not retry in lockstep.
            seed: u64::from(group.node().identity().incarnation()),
        };
        let ledger = Arc::new(GroupLedger { journal: self.0.journal.clone(), group: group.clone() });
        let flush = Flush::new(group.name().clone(), config, store, ledger, Arc::new(OriginPermits(group.clone())));
        let mut stop = self.0.stop.subscribe();
        let stopped = async move { drop(stop.wait_for(|stop| *stop).await) };
        let task = tokio::spawn(flush.clone().run(stopped));
        self.0.flushers.lock().insert(group.name().clone(), FlushTask { flush, task });
    }

    fn close_group(&self, group: &str) {
        if let Some(flusher) = self.0.flushers.lock().remove(group) {
            flusher.task.abort();
        }
    }

    fn take_up(&self, slots: Arc<SlotSet>) -> BoxFuture<'_, Result<(), Error>> {
        let flushers: Vec<(Arc<str>, Flush)> =
            self.0.flushers.lock().iter().map(|(group, flusher)| (group.clone(), flusher.flush.clone())).collect();
        Box::pin(async move {
            for (group, flush) in flushers {
                self.0.journal.owned(&group, &slots).iter().for_each(|id| flush.recorded(id));
            }
            Ok(())
        })
    }

    fn take_up_in(&self, group: &Arc<str>, slots: Arc<SlotSet>) -> BoxFuture<'_, Result<(), Error>> {
        if let Some(flush) = self.flusher_for(group) {
            self.0.journal.owned(group, &slots).iter().for_each(|id| flush.recorded(id));
        }
        Box::pin(ready(Ok(())))
    }

    fn recorded(&self, id: &RecordId) {
        if let Some(flush) = self.flusher_for(&id.place.group) {
            flush.recorded(id);
        }
    }

    fn release(&self, slots: Arc<SlotSet>, until: Instant) -> BoxFuture<'_, ()> {
        let flushes = self.all_flushers();
        Box::pin(async move { drop(join_all(flushes.iter().map(|flush| flush.release(&slots, until))).await) })
    }

    fn drain(&self, until: Instant) -> BoxFuture<'_, usize> {
        let flushes = self.all_flushers();
        Box::pin(async move { join_all(flushes.iter().map(|flush| flush.drain(until))).await.into_iter().sum() })
    }
}
