//! [`Journal`]: durable local storage for acknowledged writes that have not reached their origin yet.
//!
//! The journal holds *records* (a put or delete of a key), *flush marks* (the version up to which a key is flushed) and
//! *dead letters* (abandoned writes). It also stores the reserved timestamp and the members of the last view, which a
//! node needs after a restart.
//!
//! Changes are applied in serial redb commits, and callers get their result once the commit is on disk. See `database`
//! and `writer` for integrity checks and disk failures, and `reserve` for recovery from a full disk.
//!
//! **The journal knows nothing about group settings, nodes or the network.** Higher layers decide how records are
//! replicated, flushed and read (B1 to B7 in docs/internals/protocol.md).

mod database;
mod error;
mod ids;
mod index;
mod inspect;
mod ops;
mod queries;
mod record;
mod reserve;
mod scan;
mod tables;
mod writer;

use std::{
    collections::BTreeMap,
    fmt,
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
    thread,
    time::Duration,
};

use larder_core::{Clock, Version, behind::JournalIds, placement::SlotSet, version::HybridTime};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, oneshot, watch};

use self::{
    ops::{EncodedRecord, HorizonPolicy, JournalOp, OpOutcome},
    scan::OpenedJournal,
    tables::UncheckedGroups,
    writer::{JournalState, JournalWriter, QueuedOp, WriterMessage},
};
use crate::{blocking::BlockingPool, storage::Storage};

pub use error::JournalError;
pub use index::GroupStats;
pub use larder_core::behind::{Appended, Holder, Mark, Record, RecordId, RecordKey};
pub use queries::PAGE_LEN_MAX;
pub use record::{DeadLetter, RECORD_OVERHEAD};
#[doc(hidden)]
pub use {
    inspect::{DAMAGED_ITEMS_MAX, DamagedItem, JournalItem, Report, inspect},
    record::TEXT_LEN_MAX,
};

/// How far ahead of the present a node may [reserve](Journal::reserve_clock) its clock. A restarted node's clock can
/// run ahead by this much, so it must stay well below the 60 s that peers tolerate.
#[doc(hidden)]
pub const RESERVATION_LEAD_MAX: Duration = Duration::from_secs(10);

/// The maximum number of operations waiting for a commit. Enough to fill several commits.
pub const QUEUE_LEN_MAX: usize = 16_384;

/// The maximum bytes queued in memory while waiting for a commit. One operation of over half this size may exceed it.
pub const QUEUE_BYTES_MAX: u64 = 64 << 20;

/// The maximum number of concurrent reads. Most are served from memory.
const READS_MAX: usize = 16;

/// The name of the journal file in a node's data directory.
pub const FILE_NAME: &str = "journal.larder";

/// Size limits for a journal.
#[derive(Clone, Debug)]
pub struct JournalConfig {
    /// The maximum bytes of records and dead letters, including [`RECORD_OVERHEAD`] for each. Writes beyond it are
    /// rejected, but the records that the node takes over from a peer are not. The file can grow to about twice its
    /// contents, and each record to be flushed uses about 300 bytes of memory.
    pub bytes_max: u64,
    /// The maximum number of flush marks. Each key flushed within [`mark_age_max`](Self::mark_age_max) has one mark of
    /// about 100 bytes.
    pub marks_max: u64,
    /// How long the journal remembers that a key was flushed, so that a late replica of the write is not flushed again.
    /// Should exceed the time a replica can spend in transit or on an unreachable node.
    pub mark_age_max: Duration,
}

impl Default for JournalConfig {
    fn default() -> Self {
        Self { bytes_max: 1 << 30, marks_max: 1_000_000, mark_age_max: Duration::from_secs(24 * 60 * 60) }
    }
}

/// The journal's current size, and counters since it was opened.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct JournalStats {
    /// The number of commits. Each commit syncs once.
    pub commits: u64,
    /// The number of operations committed.
    pub operations: u64,
    /// The number of records written.
    pub records_written: u64,
    /// The total size of the records written.
    pub bytes_written: u64,
    /// The number of operations waiting for a commit.
    pub waiting: u64,
    /// The journal's contents, summed over all groups.
    pub held: GroupStats,
    /// The size of all records and dead letters, as counted against [`JournalConfig::bytes_max`].
    pub bytes: u64,
}

/// A cloneable handle to a node's journal. Dropping the last handle or calling [`close`](Self::close) closes the
/// journal.
///
/// A dedicated thread applies all changes, and completes them even if the caller is cancelled. Requires a tokio
/// runtime.
///
/// # Examples
///
/// ```
/// use larder_core::testing::clock::TokioClock;
/// use larder_origin::{
///     journal::{Journal, JournalConfig},
///     storage::DiskStorage,
/// };
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let folder = tempfile::tempdir()?;
/// let storage = DiskStorage::new(folder.path().join("journal.larder"));
/// let journal = Journal::open(storage, JournalConfig::default(), TokioClock::new()).await?;
///
/// // List the first ten writes that wait for an operator.
/// for letter in journal.dead_letters(0, 10).await? {
///     println!("{letter:?}");
/// }
/// journal.close().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Journal {
    shared: Arc<JournalState>,
    queue: mpsc::Sender<WriterMessage>,
    readers: Arc<BlockingPool>,
    bytes_max: u64,
    /// The highest timestamp found on open or reserved since.
    floor: Arc<Mutex<HybridTime>>,
    members: Arc<Mutex<Option<Vec<Arc<str>>>>>,
    ids: Arc<Mutex<Option<JournalIds>>>,
    unchecked: Arc<Mutex<UncheckedGroups>>,
}

impl fmt::Debug for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Journal").field("file", &self.shared.name).finish_non_exhaustive()
    }
}

impl Journal {
    /// Opens the journal and verifies all of its contents. Creates it if it does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`JournalError::Locked`] if another process has it open, and [`JournalError::Damaged`] if any part is
    /// corrupt. A damaged journal is rejected entirely, so that acknowledged writes are never lost silently.
    pub async fn open(storage: impl Storage, config: JournalConfig, clock: impl Clock) -> Result<Self, JournalError> {
        let name: Arc<str> = storage.name().into();
        let (sender, receiver) = oneshot::channel();
        let (queue, messages) = mpsc::channel(QUEUE_LEN_MAX);
        let (file_name, builder) = (Arc::clone(&name), thread::Builder::new().name("journal".to_owned()));
        let thread = move || match scan::open(&storage, &name) {
            Err(error) => drop(sender.send(Err(error))),
            Ok(OpenedJournal { database, last_commit, contents }) => {
                let file = Arc::clone(database.file());
                let shared = Arc::new(JournalState {
                    name,
                    clock: Arc::new(clock),
                    marks_max: config.marks_max,
                    mark_age_max: config.mark_age_max,
                    database: RwLock::new(Some(Arc::new(database))),
                    index: Mutex::new(contents.index),
                    failure: Mutex::default(),
                    full_until: Mutex::default(),
                    reopened: watch::Sender::new(()),
                    waiting: 0.into(),
                    waiting_bytes: 0.into(),
                    commits: 0.into(),
                    operations: 0.into(),
                    records: 0.into(),
                    bytes: 0.into(),
                });
                let writer =
                    JournalWriter::new(Arc::clone(&shared), file, messages, last_commit, contents.unchecked.clone());
                if sender
                    .send(Ok((shared, contents.clock_floor, contents.members, contents.ids, contents.unchecked)))
                    .is_ok()
                {
                    writer.run();
                }
            }
        };
        let open_error = |cause: String| JournalError::Open { file: file_name, cause: cause.into() };
        if let Err(error) = builder.spawn(thread) {
            return Err(open_error(error.to_string()));
        }
        let (shared, floor, members, ids, unchecked) =
            receiver.await.map_err(|_| open_error("the journal thread exited during startup".to_owned()))??;
        Ok(Self {
            shared,
            queue,
            readers: Arc::new(BlockingPool::new(READS_MAX)),
            bytes_max: config.bytes_max,
            floor: Arc::new(Mutex::new(floor)),
            members: Arc::new(Mutex::new(members)),
            ids: Arc::new(Mutex::new(ids)),
            unchecked: Arc::new(Mutex::new(unchecked)),
        })
    }

    /// Commits queued operations, rejects new ones and waits for the file to close.
    pub async fn close(&self) {
        let (done, closed) = oneshot::channel();
        if self.queue.send(WriterMessage::Close(done)).await.is_ok() {
            // An error means that the writer has already exited, which is fine.
            let _ = closed.await;
        }
    }

    /// Permanently removes a dead letter.
    ///
    /// # Errors
    ///
    /// [`JournalError::Invalid`] if there is no such dead letter.
    pub async fn drop_dead_letter(&self, id: u64) -> Result<(), JournalError> {
        self.submit(JournalOp::DropDeadLetter(id)).await.map(drop)
    }

    /// Returns the journal's counters and current size.
    #[must_use]
    pub fn stats(&self) -> JournalStats {
        let shared = &*self.shared;
        let index = shared.index.lock();
        JournalStats {
            commits: shared.commits.load(Relaxed),
            operations: shared.operations.load(Relaxed),
            records_written: shared.records.load(Relaxed),
            bytes_written: shared.bytes.load(Relaxed),
            waiting: shared.waiting.load(Relaxed),
            held: index.total_stats(),
            bytes: index.bytes,
        }
    }

    /// Returns the statistics of one group.
    #[must_use]
    pub fn group_stats(&self, group: &str) -> GroupStats {
        self.shared.index.lock().group_stats(group)
    }

    /// Returns the fatal error that stopped all writes, if any. The node must report it and be restarted.
    #[must_use]
    pub fn failure(&self) -> Option<JournalError> {
        self.shared.failure.lock().clone()
    }
}

/// The operations of the write-behind machinery.
#[doc(hidden)]
impl Journal {
    /// Appends a record and returns once it is durable.
    ///
    /// # Errors
    ///
    /// - [`JournalError::Busy`], [`Full`](JournalError::Full), [`NoRoom`](JournalError::NoRoom): not written; retry
    ///   later.
    /// - [`Unknown`](JournalError::Unknown): the record may or may not have been written.
    /// - [`Failed`](JournalError::Failed): not written, and all further writes will fail.
    pub async fn append(&self, record: Record) -> Result<Appended, JournalError> {
        let mut appended = self.append_all(vec![record]).await?;
        appended.pop().ok_or(JournalError::Closed)
    }

    /// Appends records in one commit. Appending a stored record again replaces it, for example to turn a replica into a
    /// record that this node must flush. Replacing succeeds even when the journal is full.
    ///
    /// # Errors
    ///
    /// Same as [`append`](Self::append). Either all records are written or none.
    pub async fn append_all(&self, records: Vec<Record>) -> Result<Vec<Appended>, JournalError> {
        self.encode_and_append(records, HorizonPolicy::Enforce).await
    }

    /// Like [`append_all`](Self::append_all), but also stores records so old that the journal no longer knows whether
    /// they were flushed. Normally those become [dead letters](Appended::Buried). The caller must know that they are
    /// unflushed, or check later.
    ///
    /// # Errors
    ///
    /// Same as [`append_all`](Self::append_all).
    pub async fn append_of_any_age(&self, records: Vec<Record>) -> Result<Vec<Appended>, JournalError> {
        self.encode_and_append(records, HorizonPolicy::Ignore).await
    }

    /// Like [`append_of_any_age`](Self::append_of_any_age), but ignores [`JournalConfig::bytes_max`]. The peers' own
    /// limits bound what they can send.
    pub(crate) async fn append_recovered(&self, records: Vec<Record>) -> Result<Vec<Appended>, JournalError> {
        self.encode_and_append(records, HorizonPolicy::Recover).await
    }

    async fn encode_and_append(
        &self,
        mut records: Vec<Record>,
        policy: HorizonPolicy,
    ) -> Result<Vec<Appended>, JournalError> {
        let now_ms = self.shared.clock.wall_ms();
        for record in &mut records {
            if let Some(field) = record::find_oversized_field(record) {
                return Err(JournalError::invalid(format!("the {field} has more than {TEXT_LEN_MAX} bytes")));
            }
            if record.written_ms == 0 {
                record.written_ms = now_ms;
            }
        }
        let encoded: Vec<EncodedRecord> = records.iter().map(EncodedRecord::new).collect();
        Ok(self.submit(JournalOp::Append(encoded, policy)).await?.appended)
    }

    /// Marks each key as flushed up to the given version and removes its records up to that version. Returns the number
    /// of records removed.
    ///
    /// Like other operations that add no records, this works on a full disk by using reserved space.
    ///
    /// # Errors
    ///
    /// Same as [`append`](Self::append). After [`JournalError::NoRoom`] the operation may be partly applied, and is
    /// safe to retry.
    pub async fn settle(&self, mut marks: Vec<Mark>) -> Result<usize, JournalError> {
        // Sort into file order, and keep only the newest version of each key.
        marks.sort_unstable_by(|one, other| one.place.cmp(&other.place).then(other.version.cmp(&one.version)));
        marks.dedup_by(|later, kept| later.place == kept.place);
        Ok(self.submit(JournalOp::MarkFlushed(marks)).await?.affected)
    }

    /// Gives up on flushing the given records and older records of the same keys. They are kept as dead letters for an
    /// operator. Their versions are marked as flushed, so that replicas are dropped too. Returns the dead letters' IDs.
    ///
    /// # Errors
    ///
    /// Same as [`append`](Self::append).
    pub async fn bury(&self, letters: Vec<(RecordId, Arc<str>)>) -> Result<Vec<u64>, JournalError> {
        let truncate = |reason: Arc<str>| match reason.char_indices().find(|(at, c)| at + c.len_utf8() > TEXT_LEN_MAX) {
            Some((at, _)) => reason[..at].into(),
            None => reason,
        };
        let letters = letters.into_iter().map(|(id, reason)| (id, truncate(reason))).collect();
        Ok(self.submit(JournalOp::DeadLetter(letters)).await?.dead_letter_ids)
    }

    /// Sets whether this node must flush the given records or only keeps them as replicas for another node. Returns how
    /// many of them were found.
    ///
    /// # Errors
    ///
    /// Same as [`append`](Self::append).
    pub async fn hold(&self, ids: Vec<RecordId>, holder: Holder) -> Result<usize, JournalError> {
        Ok(self.submit(JournalOp::SetHolder(ids, holder)).await?.affected)
    }

    /// Removes records that other nodes hold, without marking them as flushed. Returns the number removed.
    ///
    /// # Errors
    ///
    /// Same as [`append`](Self::append).
    pub async fn drop_records(&self, ids: Vec<RecordId>) -> Result<usize, JournalError> {
        Ok(self.submit(JournalOp::Drop(ids.into_iter().map(|id| (id, None)).collect())).await?.affected)
    }

    /// Like [`drop_records`](Self::drop_records), but spares each record that has another holder than the given one.
    ///
    /// # Errors
    ///
    /// Same as [`append`](Self::append).
    pub async fn drop_records_if_held(&self, records: Vec<(RecordId, Holder)>) -> Result<usize, JournalError> {
        let records = records.into_iter().map(|(id, holder)| (id, Some(holder))).collect();
        Ok(self.submit(JournalOp::Drop(records)).await?.affected)
    }

    /// Reserves timestamps up to the given one, so that [`clock_floor`](Self::clock_floor) is at least that high after
    /// a restart.
    ///
    /// # Errors
    ///
    /// Same as [`append`](Self::append).
    pub async fn reserve_clock(&self, reading: HybridTime) -> Result<(), JournalError> {
        let reserved = self.submit(JournalOp::ReserveClock(reading)).await?.reserved.unwrap_or(reading);
        let mut floor = self.floor.lock();
        *floor = reserved.max(*floor);
        Ok(())
    }

    /// Returns the highest timestamp that was reserved or found on open. The node's clock must resume above it.
    #[must_use]
    pub fn clock_floor(&self) -> HybridTime {
        *self.floor.lock()
    }

    /// Persists the members of the current view.
    ///
    /// # Errors
    ///
    /// Returns [`JournalError::Invalid`] if there are too many members or a name is too long.
    pub async fn remember_members(&self, members: Vec<Arc<str>>) -> Result<(), JournalError> {
        let is_long = |name: &Arc<str>| name.len() > TEXT_LEN_MAX;
        if members.len() > tables::MEMBERS_MAX || members.iter().any(is_long) {
            return Err(JournalError::invalid("the view has more members, or longer names, than a cluster may have"));
        }
        self.submit(JournalOp::SaveMembers(members.clone())).await?;
        *self.members.lock() = Some(members);
        Ok(())
    }

    /// Returns the most recently persisted members, or `None` for a new journal.
    #[must_use]
    pub fn members(&self) -> Option<Vec<Arc<str>>> {
        self.members.lock().clone()
    }

    /// Returns the groups that had records to flush when the journal was opened, and have not been
    /// [checked](Self::mark_checked) since. Each comes with the latest timestamp known to have passed in the last run
    /// that checked it or wrote its first records.
    #[must_use]
    pub fn unchecked_groups(&self) -> BTreeMap<Arc<str>, HybridTime> {
        self.unchecked.lock().clone()
    }

    /// Records that the node has compared the group's records from earlier runs with what its peers have flushed.
    ///
    /// # Errors
    ///
    /// Same as [`append`](Self::append).
    pub async fn mark_checked(&self, group: Arc<str>) -> Result<(), JournalError> {
        self.submit(JournalOp::MarkChecked(Arc::clone(&group))).await?;
        self.unchecked.lock().remove(&group);
        Ok(())
    }

    /// Removes expired flush marks. Adding a mark also removes a few expired ones, so this is only needed when no
    /// flushes are happening.
    ///
    /// # Errors
    ///
    /// Same as [`append`](Self::append).
    pub async fn forget_old_marks(&self) -> Result<(), JournalError> {
        self.submit(JournalOp::PruneMarks(usize::MAX)).await.map(drop)
    }

    /// Returns the highest version, in any group, for which the journal may have forgotten that it was flushed.
    #[must_use]
    pub fn horizon(&self) -> Version {
        self.shared.index.lock().horizons.highest
    }

    /// Returns the group's *horizon*: the highest version for which this node or [a peer](Self::raise_horizon) may have
    /// forgotten that it was flushed. If a record at or below it arrives, the origin may or may not already have it.
    #[must_use]
    pub fn horizon_of(&self, group: &str) -> Version {
        self.shared.index.lock().horizons.for_group(group)
    }

    /// Records that another node no longer remembers which of the group's writes up to version `to` were flushed.
    ///
    /// # Errors
    ///
    /// Same as [`append`](Self::append).
    pub async fn raise_horizon(&self, group: Arc<str>, to: Version) -> Result<(), JournalError> {
        self.submit(JournalOp::RaiseHorizon(group, to)).await.map(drop)
    }

    /// Returns the group's records in `slots` that this node must flush, oldest first.
    #[must_use]
    pub fn owned(&self, group: &str, slots: &SlotSet) -> Vec<RecordId> {
        self.shared.index.lock().owned(group, slots)
    }

    /// Returns the version of a key's newest record or replica, as of the last commit. Does not read the disk.
    #[must_use]
    pub fn newest_version(&self, place: &RecordKey) -> Option<Version> {
        self.shared.index.lock().newest_version(place)
    }

    /// Returns the version of the record that precedes `id` for the same key.
    pub(crate) fn version_before(&self, id: &RecordId) -> Option<Version> {
        self.shared.index.lock().version_before(id)
    }

    async fn submit(&self, op: JournalOp) -> Result<OpOutcome, JournalError> {
        if let Some(failure) = self.failure() {
            return Err(failure);
        }
        let (done, result) = oneshot::channel();
        let len = op.len();
        let cost = self.reserve_capacity(&op, len)?;
        let Err(error) = self.queue.try_send(WriterMessage::Job(QueuedOp { op, len, cost, done })) else {
            return result.await.unwrap_or(Err(JournalError::Closed));
        };
        self.shared.waiting.fetch_sub(1, Relaxed);
        self.shared.waiting_bytes.fetch_sub(len, Relaxed);
        let mut index = self.shared.index.lock();
        index.reserved = index.reserved.saturating_sub(cost);
        Err(match error {
            mpsc::error::TrySendError::Full(_) => JournalError::Busy,
            mpsc::error::TrySendError::Closed(_) => JournalError::Closed,
        })
    }

    /// Reserves journal and queue capacity for an operation carrying `len` bytes of records. Returns the journal bytes
    /// reserved.
    fn reserve_capacity(&self, op: &JournalOp, len: u64) -> Result<u64, JournalError> {
        let full_until = *self.shared.full_until.lock();
        let mut index = self.shared.index.lock();
        let cost = op.cost(&index);
        if cost > 0 && full_until.is_some_and(|until| self.shared.clock.now() < until) {
            return Err(JournalError::NoRoom { file: Arc::clone(&self.shared.name) });
        }
        let is_limited = cost > 0 && !matches!(op, JournalOp::Append(_, HorizonPolicy::Recover));
        if is_limited && index.bytes.saturating_add(index.reserved).saturating_add(cost) > self.bytes_max {
            return Err(JournalError::Full { bytes_max: self.bytes_max });
        }
        // A huge record needs only half of the queue to be free, or a stream of small ones would starve it.
        let waiting = self.shared.waiting_bytes.load(Relaxed);
        if len > 0 && waiting + len.min(QUEUE_BYTES_MAX / 2) > QUEUE_BYTES_MAX {
            return Err(JournalError::Busy);
        }
        index.reserved += cost;
        self.shared.waiting.fetch_add(1, Relaxed);
        self.shared.waiting_bytes.fetch_add(len, Relaxed);
        Ok(cost)
    }
}

/// Returns the path of the journal in `data_dir`.
#[must_use]
pub fn path_in(data_dir: impl Into<PathBuf>) -> PathBuf {
    data_dir.into().join(FILE_NAME)
}
