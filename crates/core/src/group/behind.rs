//! Writes that the origin gets later (rules B1 to B3): how the owner of a key takes them down, what it answers until they are at the
//! origin, and what becomes of cached values then.
//!
//! Until it is flushed a record is the truth for its key: a get that finds nothing in the store is answered from it, and no load takes
//! its place. So nothing has to be kept from being evicted.

use std::{any::Any, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::{
    FetchedValue, FlightResult, Group, GroupInner,
    idempotency::{CompletedWrite, WriteFingerprint},
    load::LoadStart,
    owner_write::{OnSuccess, SlotTerm, not_owner_error, placeholder_idempotency_key},
    unreachable_error,
};
use crate::{
    Change, Error, ErrorKind, Key, Moment, Store, Update, UpdateError, Version,
    behind::{
        CoverageLease, Mark, Record, RecordDurability, RecordId, RecordKey, RecordStats, Settled, Settlement,
        UNFLUSHED_PART, unconfirmed_replica_error,
    },
    claim::SlotPhase,
    flight::Writer,
    group::load::LoadRole,
    peer::{Condition, PeerWrite, WriteOp},
    placement::Slot,
    rules::{Rule, is_enabled},
    stats::RequestResult,
    store::{Inserted, Meta, Tier},
};

/// How long who needs records that may be elsewhere waits for them: those who have them answer in milliseconds.
const RECOVERY_WAIT: Duration = Duration::from_secs(2);

/// When a writer should try again that found too much unflushed: the origin has to take some first.
const UNFLUSHED_RETRY: Duration = Duration::from_secs(1);

impl Group {
    /// What it has on disk, if its writes go to the origin later.
    #[must_use]
    pub fn record_stats(&self) -> Option<RecordStats> {
        self.0.records.as_ref().map(|records| records.stats(self.name()))
    }

    /// Waits for a turn to ask the origin something, shared with loads; it ends when what is given back is dropped.
    ///
    /// A node that stood still first asks whether others have replaced it (rule A1), so a flusher picks its records after it has the turn.
    pub fn origin_turn(&self) -> BoxFuture<'static, Box<dyn Any + Send>> {
        let permit = self.0.origin.as_ref().map(super::Origin::acquire_flush_permit);
        let node = self.0.node.clone();
        Box::pin(async move {
            let permit = match permit {
                Some(permit) => Box::new(permit.await) as Box<dyn Any + Send>,
                None => Box::new(()),
            };
            node.confirm_membership().await;
            permit
        })
    }

    /// Takes down what became of writes at the origin. When this is answered the next change of their keys may be made there; an error
    /// says that it has to be told again (rules B2 and B5).
    ///
    /// # Errors
    ///
    /// [`Error`] if it is not on as many disks as it has to be.
    pub async fn flushed(&self, settlements: Vec<Settlement>) -> Result<(), Error> {
        let GroupInner { records: Some(records), stats, node, .. } = &*self.0 else { return Ok(()) };
        let (mut marks, mut dead_letters, mut rejected) = (Vec::new(), Vec::new(), Vec::new());
        for Settlement { key, version, how } in settlements {
            if how != Settled::Flushed {
                rejected.push(key.clone());
            }
            let location = RecordKey::new(self.name().clone(), key);
            match how {
                Settled::Flushed | Settled::Conflict => marks.push(Mark::new(location, version)),
                Settled::Refused(reason) => dead_letters.push((location.at(version), reason)),
            }
        }
        let letter_count = dead_letters.len() as u64;
        // All of it may be asked again. What was flushed comes first, as it makes room on a full disk.
        if !marks.is_empty() {
            if is_enabled(Rule::B5) {
                node.replicate_flush_marks(self.name(), &marks).await?;
            }
            records.settle(marks).await?;
        }
        if !dead_letters.is_empty() {
            let refused: Vec<Mark> =
                dead_letters.iter().map(|(id, _)| Mark::new(id.place.clone(), id.version)).collect();
            // Before its mark, with which the other disk drops its copy.
            records.bury(dead_letters).await?;
            if is_enabled(Rule::B5) {
                node.replicate_flush_marks(self.name(), &refused).await?;
            }
        }
        stats.dead_letters.add(letter_count);
        // After that: before it, what is answered comes from the record.
        for key in rejected {
            self.invalidate_rejected(key).await;
        }
        Ok(())
    }

    /// The origin has something else than what is cached of a key.
    async fn invalidate_rejected(&self, key: Key) {
        let invalidate = PeerWrite {
            group: self.name().clone(),
            key,
            op: WriteOp::Invalidate { ends_guard: false },
            condition: Condition::Always,
            idempotency_key: None,
            deadline: Instant::now() + self.config().hard_timeout,
        };
        if let Err(error) = self.route_write(invalidate).await {
            tracing::warn!(group = %self.name(), %error, "a value that the origin does not have could not be dropped everywhere");
        }
    }

    /// `store`, with what is asked of it counted.
    pub(crate) fn metered_store(&self, store: Arc<dyn Store>) -> Arc<dyn Store> {
        Arc::new(MeteredStore { store, group: self.clone() })
    }

    /// Waits until this node has all records of a slot (rules B4 and B6).
    pub(super) async fn wait_for_records(&self, slot: Slot, key: &[u8], deadline: Instant) -> Result<(), Error> {
        let node = &self.0.node;
        let has_all = || node.has_recovered_slot(self.name(), slot);
        let is_ready = || has_all() || self.is_served_elsewhere(slot, key);
        self.wait_for_journal_state(deadline, is_ready, has_all()).await
    }

    /// The same, and until those that come can be kept as they have to be (rule B1).
    pub(super) async fn wait_until_appendable(&self, slot: Slot, key: &[u8], deadline: Instant) -> Result<(), Error> {
        let node = &self.0.node;
        let can_append = || node.can_accept_records(self.name(), slot);
        let is_ready = || can_append() || self.is_served_elsewhere(slot, key);
        self.wait_for_journal_state(deadline, is_ready, can_append()).await
    }

    async fn wait_for_journal_state(
        &self,
        deadline: Instant,
        is_ready: impl Fn() -> bool,
        is_ready_now: bool,
    ) -> Result<(), Error> {
        if !self.writes_behind() || is_ready_now {
            return Ok(());
        }
        let until = deadline.min(Instant::now() + RECOVERY_WAIT);
        timeout_at(until, self.0.node.wait_for_records(is_ready)).await.map_err(|_| {
            unreachable_error(
                "writes of the key may be on members that do not answer: start those again, or let this node take over without them",
            )
        })
    }

    fn is_served_elsewhere(&self, slot: Slot, key: &[u8]) -> bool {
        self.0.node.phase(slot, key) == SlotPhase::Inactive
    }

    /// The version of the newest record of a key here.
    pub(super) fn newest_record_version(&self, key: &Key) -> Option<Version> {
        let records = self.0.records.as_ref()?;
        records.newest_version(&RecordKey::new(self.name().clone(), key.clone()))
    }

    /// Whether a key of a slot can be loaded without regard to records.
    pub(super) fn has_no_record(&self, key: &Key, slot: Slot) -> bool {
        !self.writes_behind()
            || (self.0.node.has_recovered_slot(self.name(), slot) && self.newest_record_version(key).is_none())
    }

    /// The newest record of a key here.
    pub(super) async fn read_record(&self, key: &Key) -> Result<Option<Record>, Error> {
        match &self.0.records {
            Some(records) if is_enabled(Rule::B3) && self.newest_record_version(key).is_some() => {
                records.newest(RecordKey::new(self.name().clone(), key.clone())).await
            }
            _ => Ok(None),
        }
    }

    /// For how long this node has all that was written of a slot whose owner can't be reached (rule S1).
    pub(super) fn replica_coverage(&self, slot: Slot, role: LoadRole) -> Option<CoverageLease> {
        (role == LoadRole::StandIn)
            .then(|| self.0.node.coverage_lease(self.name(), slot, self.config().hot_lease))
            .flatten()
    }

    /// The end of a flight that found a record.
    pub(super) fn complete_from_record(
        &self,
        (key, slot, role): (&Key, Slot, LoadRole),
        start: LoadStart,
        record: Record,
        attached: bool,
    ) -> FlightResult {
        let Record { id, change, ttl, .. } = record;
        let value = match change {
            Change::Put(value) => Some(value),
            Change::Delete => None,
        };
        // From when it was looked up, as for what is loaded: what was invalidated before is the record still.
        let ttl = self.effective_ttl(role, value.is_some(), ttl.filter(|_| value.is_some()));
        let fresh_until = ttl.map_or(Moment::NEVER, |ttl| start.moment + ttl);
        let (version, load_start) = (id.version, start.timestamp);
        // A stand-in looks it up again: the next one may have come by then.
        let stored = attached && role == LoadRole::Owner && ttl != Some(Duration::ZERO) && {
            let meta = Meta { slot, tier: Tier::Main, version, load_start, fresh_until, keep_until: fresh_until };
            matches!(self.0.store.insert(key.as_bytes(), value.clone(), meta), Inserted::Stored)
        };
        if attached && role == LoadRole::Owner && !stored {
            self.0.store.remove(key.as_bytes());
        }
        let source = super::load::source(role);
        FlightResult::Fetched(FetchedValue { value, version: Some(version), load_start, fresh_until, source, stored })
    }

    /// Judges the condition of a write by the newest record of its key. `None`: there is none.
    pub(super) async fn check_condition_on_record(&self, write: &PeerWrite) -> Result<Option<bool>, Error> {
        let Some(record) = self.read_record(&write.key).await? else { return Ok(None) };
        let exists = matches!(record.change, Change::Put(_));
        Ok(Some(match write.condition {
            Condition::Always => true,
            Condition::IfVersion(version) => exists && record.id.version == version,
            Condition::IfAbsent => !exists,
        }))
    }

    /// Does a write whose turn it is and whose condition is met: it is taken down, copies elsewhere go, and its value takes the place of
    /// what is here; then it is acknowledged.
    pub(super) async fn write_behind(
        &self,
        write: &PeerWrite,
        slot_term: SlotTerm,
        writer: Writer<FlightResult>,
        on_success: OnSuccess<'_>,
    ) -> Result<Version, Error> {
        let GroupInner { records: Some(records), node, .. } = &*self.0 else { return Err(not_owner_error()) };
        let (key, slot) = (&write.key, slot_term.slot);
        let (change, ttl) = match &write.op {
            WriteOp::Put { value, ttl } => (Change::Put(value.clone()), *ttl),
            WriteOp::Delete | WriteOp::Invalidate { .. } => (Change::Delete, None),
        };
        self.check_journal_room(&change)?;
        node.confirm_membership().await;
        let version = node.next_version();
        // Either this sees that the slot was claimed, or who claims it is told of the write.
        if !writer.begin_commit(|| self.can_commit(key, slot_term) && node.can_accept_records(self.name(), slot)) {
            return Err(not_owner_error());
        }
        let id = RecordKey { group: self.name().clone(), slot, key: key.clone() }.at(version);
        let record = Record { idempotency_key: write.idempotency_key.clone(), ..Record::new(id.clone(), change) };
        let record = record.with_ttl(ttl);
        let appended = node.persist_record(&record, write.deadline).await?;
        // The copies elsewhere go, however long that takes: the write is taken down.
        self.end_leases(key, slot, None).await?;
        // While that took place this node may have stood still, and another have acted for it.
        node.confirm_membership().await;
        let has_slot = writer.end(|| {
            let has_slot = self.is_still_active(key, slot_term);
            if has_slot {
                // The condition was judged when the write had its turn, and nobody else had one since.
                let write = PeerWrite { condition: Condition::Always, ..write.clone() };
                if self.apply_to_store(&write, slot, version).is_err() {
                    // It does not fit in: it is answered from the record.
                    self.0.store.remove(key.as_bytes());
                }
                if appended != RecordDurability::Unknown {
                    on_success(version);
                }
            }
            has_slot
        });
        if !has_slot {
            return self.redo_on_new_owner(write, id).await;
        }
        records.recorded(&id);
        if !node.ownership().holds(slot) {
            // A claim on another thread may have stopped the flusher just before it heard of this record.
            node.stop_flushing_inactive(&[slot].into_iter().collect());
        }
        if appended == RecordDurability::Unknown { Err(unconfirmed_replica_error()) } else { Ok(version) }
    }

    /// The slot went to another node while a write was taken down: that one does it anew, as it may have asked for records before this one
    /// was there (rule W3).
    async fn redo_on_new_owner(&self, write: &PeerWrite, id: RecordId) -> Result<Version, Error> {
        let (version, indeterminate) = (id.version, |error: Error| {
            let message = format!("the key's owner changed while it was written: {}", error.message());
            Error::new(ErrorKind::Indeterminate, message)
        });
        if let Some(records) = &self.0.records {
            records.discard(vec![id]).await.map_err(indeterminate)?;
        }
        self.notify_new_owner(write, Some(placeholder_idempotency_key(version))).await?;
        Ok(self.route_write(write.clone()).await.map_err(indeterminate)?.unwrap_or(version))
    }

    /// A record is this node's from now on: what is older goes and is not taken from who had the slot before, also once the record is at the
    /// origin; and its writer's repetition is known.
    pub(crate) fn adopt_record(&self, record: &Record) {
        let Record { id: RecordId { place: location, version }, idempotency_key, .. } = record;
        self.0.loads.with_key_locked(&location.key, || {
            self.0.store.remove_if(location.key.as_bytes(), |hit| hit.meta().version < *version);
            self.add_tombstone(&location.key, location.slot);
        });
        if let Some(idempotency_key) = idempotency_key {
            let done = CompletedWrite {
                version: Some(*version),
                fingerprint: Some(WriteFingerprint::from_change(&record.change)),
            };
            self.0.idempotency.insert(&location.key, idempotency_key, done, self.now());
        }
    }

    /// Whether a write may be taken down beside all that is not flushed yet (rule B3).
    fn check_journal_room(&self, change: &Change) -> Result<(), Error> {
        let GroupInner { records: Some(records), settings, .. } = &*self.0 else { return Ok(()) };
        if let Some(failure) = records.failure() {
            return Err(failure);
        }
        let len = match change {
            Change::Put(value) => value.len() as u64,
            Change::Delete => 0,
        };
        let max = settings.get().capacity_bytes / UNFLUSHED_PART;
        if records.stats(self.name()).pending_bytes + len <= max {
            return Ok(());
        }
        let message = "as much is waiting to be written to the origin as the group's capacity allows: try again when it has taken some";
        Err(Error::new(ErrorKind::Overloaded, message).with_retry_after(UNFLUSHED_RETRY))
    }
}

/// A stand-in may be without something that was written.
pub(super) fn incomplete_replica_error() -> Error {
    unreachable_error("the owner of the key can't be reached, and nobody else may have all that was written: try again")
}

/// A store, with what is asked of it counted as the group's requests to its origin.
struct MeteredStore {
    store: Arc<dyn Store>,
    group: Group,
}

/// A request that is under way. One that is given up has taken too long.
struct OriginWriteTimer<'a> {
    group: &'a Group,
    start: Moment,
    result: RequestResult,
}

impl MeteredStore {
    fn start_timer(&self) -> OriginWriteTimer<'_> {
        OriginWriteTimer { group: &self.group, start: self.group.now(), result: RequestResult::Timeout }
    }
}

impl Drop for OriginWriteTimer<'_> {
    fn drop(&mut self) {
        let stats = &self.group.0.stats.origin_write;
        stats.duration.observe(self.group.now().since(self.start));
        stats.results.of(self.result).add(1);
    }
}

fn result_label<'a>(mut results: impl Iterator<Item = &'a Result<(), UpdateError>>) -> RequestResult {
    if results.all(Result::is_ok) { RequestResult::Ok } else { RequestResult::Error }
}

impl Store for MeteredStore {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            let mut timer = self.start_timer();
            let result = self.store.update(update).await;
            timer.result = result_label(std::iter::once(&result));
            result
        })
    }

    fn update_batch_len_max(&self) -> usize {
        self.store.update_batch_len_max()
    }

    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<(), UpdateError>>> {
        Box::pin(async move {
            let mut timer = self.start_timer();
            let results = self.store.update_many(updates).await;
            timer.result = result_label(results.iter());
            results
        })
    }

    fn fences(&self) -> bool {
        self.store.fences()
    }
}
