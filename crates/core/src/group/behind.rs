//! Write-behind on the key's owner: journals writes, serves them until they are flushed, and updates the cache
//! afterwards (B1 to B3).
//!
//! Until a journaled write (a *record*) reaches the origin, it is the key's true value. A get that misses the store
//! reads the record, never the origin, so the cached entry can safely be evicted.

use std::{any::Any, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::{
    FetchedValue, FlightResult, Group, GroupInner,
    admission::{Acknowledgement, LoadCompletion, LockedWrite, MovedWrite, StorePermit},
    idempotency::{CompletedWrite, WriteFingerprint},
    journal::{CoverageLease, RecordDurability, RecordStats, UNFLUSHED_PART, unconfirmed_replica_error},
    load::LoadStart,
    owner_write::{OnSuccess, not_owner_error, placeholder_idempotency_key},
    unreachable_error,
};
use crate::{
    Change, Error, ErrorKind, Key, Moment, Store, Update, UpdateError, Version,
    group::load::LoadRole,
    message::{Condition, Holder, Mark, PeerWrite, Record, RecordId, RecordKey, Settled, Settlement, WriteOp},
    ownership::SlotPhase,
    placement::Slot,
    stats::RequestResult,
    store::{Inserted, Meta, Tier},
    support::{Rule, is_enabled},
};

/// How long a request waits for records to be recovered from peers. A healthy peer replies within milliseconds.
const RECOVERY_WAIT: Duration = Duration::from_secs(2);

/// The retry hint for a write that was rejected because too much data is waiting to be flushed.
const UNFLUSHED_RETRY: Duration = Duration::from_secs(1);

impl Group {
    /// Returns the group's journal statistics, or `None` if it does not use write-behind.
    #[must_use]
    pub fn record_stats(&self) -> Option<RecordStats> {
        self.0.replicas.as_ref().map(|replicas| replicas.records().stats(self.name()))
    }

    /// Acquires a permit for one origin request, from the same limit as loads. Dropping the returned value releases it.
    ///
    /// If this node was paused, it also checks here whether a peer has taken over its keys (A1). So choose the writes
    /// to flush only after acquiring the permit. A node that has stopped never gets one.
    pub fn origin_turn(&self) -> BoxFuture<'static, Box<dyn Any + Send>> {
        let permit = self.0.origin.as_ref().map(super::Origin::acquire_flush_permit);
        let group = self.clone();
        Box::pin(async move {
            let permit = match permit {
                Some(permit) => Box::new(permit.await) as Box<dyn Any + Send>,
                None => Box::new(()),
            };
            group.0.gate.confirm_membership().await;
            if group.0.cluster.check_running().is_err() {
                // A peer may have taken over the key and flushed a newer write. The journal keeps the record.
                drop(permit);
                return std::future::pending().await;
            }
            permit
        })
    }

    /// Persists the outcomes of flushed writes. The next write of these keys may be flushed only after this succeeds
    /// (B2, B5).
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the outcomes did not reach enough disks. The caller must report them again.
    pub async fn flushed(&self, settlements: Vec<Settlement>) -> Result<(), Error> {
        let GroupInner { replicas: Some(replicas), stats, .. } = &*self.0 else { return Ok(()) };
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
        // Every step is safe to retry. Record the finished writes first, because that frees space on a full disk.
        if !marks.is_empty() {
            if is_enabled(Rule::B5) {
                replicas.replicate_flush_marks(self.name(), &marks).await?;
            }
            replicas.records().settle(marks).await?;
        }
        if !dead_letters.is_empty() {
            let refused: Vec<Mark> =
                dead_letters.iter().map(|(id, _)| Mark::new(id.place.clone(), id.version)).collect();
            // Save the rejected writes for the operator first. The next step makes the peer delete its copies.
            replicas.records().bury(dead_letters).await?;
            if is_enabled(Rule::B5) {
                replicas.replicate_flush_marks(self.name(), &refused).await?;
            }
        }
        stats.dead_letters.add(letter_count);
        // Invalidate last. While the record exists, a get would cache it again.
        for key in rejected {
            self.invalidate_rejected_key(key).await;
        }
        Ok(())
    }

    /// Invalidates a key on all nodes because the origin did not accept the cached value.
    async fn invalidate_rejected_key(&self, key: Key) {
        let invalidate = PeerWrite {
            group: self.name().clone(),
            key,
            op: WriteOp::Invalidate { ends_guard: false },
            condition: Condition::Always,
            idempotency_key: None,
            deadline: Instant::now() + self.config().hard_timeout,
            trace: None,
        };
        if let Err(error) = self.route_write(invalidate).await {
            tracing::warn!(group = %self.name(), %error, "failed to invalidate a value that the origin rejected");
        }
    }

    /// Wraps `store` so that its requests appear in this group's origin metrics.
    pub(crate) fn metered_store(&self, store: Arc<dyn Store>) -> Arc<dyn Store> {
        Arc::new(MeteredStore { store, group: self.clone() })
    }

    /// Waits until this node has fetched all unflushed writes of `slot` from its peers, or no longer serves it (B4,
    /// B6).
    pub(super) async fn wait_for_records(&self, slot: Slot, key: &[u8], deadline: Instant) -> Result<(), Error> {
        let has_all =
            || self.0.replicas.as_ref().is_some_and(|replicas| replicas.has_recovered_slot(self.name(), slot));
        let is_ready = || has_all() || self.is_served_elsewhere(slot, key);
        self.wait_for_journal_state(deadline, is_ready, has_all()).await
    }

    /// Waits until this node has all unflushed writes of `slot` and can copy new ones to a peer (B1).
    pub(super) async fn wait_until_appendable(&self, slot: Slot, key: &[u8], deadline: Instant) -> Result<(), Error> {
        let can_append =
            || self.0.replicas.as_ref().is_some_and(|replicas| replicas.can_accept_records(self.name(), slot));
        let is_ready = || can_append() || self.is_served_elsewhere(slot, key);
        self.wait_for_journal_state(deadline, is_ready, can_append()).await
    }

    async fn wait_for_journal_state(
        &self,
        deadline: Instant,
        is_ready: impl Fn() -> bool + Sync,
        is_ready_now: bool,
    ) -> Result<(), Error> {
        let Some(replicas) = self.0.replicas.as_ref().filter(|_| !is_ready_now) else { return Ok(()) };
        let until = deadline.min(Instant::now() + RECOVERY_WAIT);
        timeout_at(until, replicas.wait_for_records(&is_ready)).await.map_err(|_| {
            unreachable_error(
                "writes of the key may be on members that do not answer: start those again, or let this node take over without them",
            )
        })
    }

    fn is_served_elsewhere(&self, slot: Slot, key: &[u8]) -> bool {
        self.0.gate.phase(slot, key) == SlotPhase::Inactive
    }

    /// Returns the version of the newest local record for `key`.
    pub(super) fn newest_record_version(&self, key: &Key) -> Option<Version> {
        let replicas = self.0.replicas.as_ref()?;
        replicas.records().newest_version(&RecordKey::new(self.name().clone(), key.clone()))
    }

    /// Returns whether `key` is known to have no unflushed record, so that it can be loaded from the origin.
    pub(super) fn has_no_record(&self, key: &Key, slot: Slot) -> bool {
        !self.writes_behind()
            || (self.0.replicas.as_ref().is_some_and(|replicas| replicas.has_recovered_slot(self.name(), slot))
                && self.newest_record_version(key).is_none())
    }

    /// Reads the newest local record for `key`.
    pub(super) async fn read_record(&self, key: &Key) -> Result<Option<Record>, Error> {
        match &self.0.replicas {
            Some(replicas) if is_enabled(Rule::B3) && self.newest_record_version(key).is_some() => {
                replicas.records().newest(RecordKey::new(self.name().clone(), key.clone())).await
            }
            _ => Ok(None),
        }
    }

    /// Returns how long this node may assume that it has a copy of every unflushed write of `slot`. With `None` it must
    /// not answer for the unreachable owner, because it could miss a write (S1).
    pub(super) fn replica_coverage(&self, slot: Slot, role: LoadRole) -> Option<CoverageLease> {
        (role == LoadRole::StandIn)
            .then(|| self.0.replicas.as_ref()?.coverage_lease(self.name(), slot, self.config().hot_lease))
            .flatten()
    }

    /// Completes a flight with the value of an unflushed record.
    pub(super) fn complete_from_record(
        &self,
        (key, slot, role): (&Key, Slot, LoadRole),
        start: LoadStart,
        record: Record,
        completion: LoadCompletion,
    ) -> FlightResult {
        let attached = completion.is_attached();
        let Record { id, change, ttl, .. } = record;
        let value = match change {
            Change::Put(value) => Some(value),
            Change::Delete => None,
        };
        // Count the ttl and age from this lookup, not from the write. An invalidation since the write does not apply,
        // because the journal still has the key's true value.
        let ttl = self.effective_ttl(value.is_some(), ttl.filter(|_| value.is_some()));
        let fresh_until = ttl.map_or(Moment::NEVER, |ttl| start.moment + ttl);
        let (version, load_start) = (id.version, start.timestamp);
        // A stand-in does not cache the value, because a newer record may arrive at any time.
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

    /// Evaluates a write's condition against the key's newest record. Returns `None` if there is no record.
    pub(super) async fn check_condition_on_record(&self, write: &PeerWrite) -> Result<Option<bool>, Error> {
        let Some(record) = self.read_record(&write.key).await? else { return Ok(None) };
        if write.idempotency_key.is_some()
            && record.idempotency_key == write.idempotency_key
            && WriteFingerprint::from_change(&record.change) == WriteFingerprint::from_op(&write.op)
        {
            // The record is an earlier attempt of this write, which has met the condition.
            return Ok(Some(true));
        }
        let exists = matches!(record.change, Change::Put(_));
        Ok(Some(match write.condition {
            Condition::Always => true,
            Condition::IfVersion(version) => exists && record.id.version == version,
            Condition::IfAbsent => !exists,
        }))
    }

    /// Journals a write, revokes the key's hot copies and updates the store. The caller holds the key's write lock and
    /// has checked the condition.
    pub(super) async fn write_behind(
        &self,
        write: &PeerWrite,
        locked: LockedWrite,
        on_success: OnSuccess<'_>,
    ) -> Result<Acknowledgement, Error> {
        let GroupInner { replicas: Some(replicas), .. } = &*self.0 else { return Err(not_owner_error()) };
        let (key, slot) = (&write.key, locked.slot());
        let (change, ttl) = match &write.op {
            WriteOp::Put { value, ttl } => (Change::Put(value.clone()), *ttl),
            WriteOp::Delete | WriteOp::Invalidate { .. } => (Change::Delete, None),
        };
        self.check_journal_room(&change)?;
        let (commit, version) = self.begin_journal_write(write, &locked).await?;
        let id = RecordKey { group: self.name().clone(), slot, key: key.clone() }.at(version);
        let record = Record { idempotency_key: write.idempotency_key.clone(), ..Record::new(id.clone(), change) };
        let record = record.with_ttl(ttl);
        let appended = match replicas.persist_record(&record, write.deadline).await {
            // The new owner may have fetched the record before it was taken back, so "nothing was written" may be
            // wrong.
            Err(_) if !self.has_kept_slot(key, &locked).await => {
                return self.redo_on_new_owner(write, self.abandon_write(locked), id).await;
            }
            appended => appended?,
        };
        // The write is already journaled, so the hot copies must go even if the deadline passes.
        self.end_leases(key, slot, None).await?;
        let apply = |permit: &StorePermit| {
            // The condition was checked under the write lock, which is still held.
            let write = PeerWrite { condition: Condition::Always, ..write.clone() };
            if self.apply_to_store(&write, slot, version, permit).is_err() {
                // The value is too large for the store. Gets will read it from the record.
                self.drop_replaced_entry(key, slot);
            }
            (appended != RecordDurability::Unknown).then_some(version)
        };
        let permit = match self.finish_write(key, locked, commit, on_success, apply, || {}).await {
            Ok(permit) => permit,
            Err(moved) => return self.redo_on_new_owner(write, moved, id).await,
        };
        replicas.schedule_flush(&id);
        if appended == RecordDurability::Unknown {
            Err(unconfirmed_replica_error())
        } else {
            self.acknowledge(key, version, &permit)
        }
    }

    /// Repeats a write on the new owner, because the slot moved while this node was journaling it. The new owner may
    /// have collected the slot's unflushed writes too early to see this one (W3).
    ///
    /// If the new owner did see it, the write's idempotency key makes it answer with that record, and the copy here may
    /// be one of its two. So the record stays at least until the write has been repeated.
    async fn redo_on_new_owner(
        &self,
        write: &PeerWrite,
        moved: MovedWrite,
        id: RecordId,
    ) -> Result<Acknowledgement, Error> {
        let redo = async {
            let permit = self.notify_new_owner(write, moved, Some(placeholder_idempotency_key(id.version))).await?;
            let version = self.route_write(write.clone()).await.map_err(|error| {
                let message = format!("the key's owner changed while it was written: {}", error.message());
                Error::new(ErrorKind::Indeterminate, message)
            })?;
            self.acknowledge(&write.key, version.unwrap_or(id.version), &permit)
        };
        let redone = redo.await;
        let is_replaced = redone.as_ref().is_ok_and(|ack| ack.version() > id.version);
        if let Err(error) = self.retire_record(id, is_replaced).await {
            tracing::warn!(group = %self.name(), %error, "a record that is no longer needed stays in the journal");
        }
        redone
    }

    /// Discards the record of a repeated write, unless this node has the slot again or keeps it for the new owner.
    async fn retire_record(&self, id: RecordId, is_replaced: bool) -> Result<(), Error> {
        let GroupInner { replicas: Some(replicas), .. } = &*self.0 else { return Ok(()) };
        if is_replaced {
            return replicas.records().discard(vec![id]).await;
        }
        if self.is_served_elsewhere(id.place.slot, id.place.key.as_bytes()) {
            return replicas.records().discard_if_held(vec![(id, Holder::Owner)]).await;
        }
        replicas.schedule_flush(&id);
        Ok(())
    }

    /// Updates the cache for an unflushed write that this node takes over. Drops any older cached value and remembers
    /// the write's idempotency key. Also adds a tombstone, so that an older value sent by the previous owner is
    /// rejected even after the flush.
    pub(crate) fn adopt_record(&self, record: &Record) {
        let Record { id: RecordId { place: location, version }, idempotency_key, .. } = record;
        self.0.loads.with_key_locked(&location.key, || {
            self.0.store.remove_if(location.key.as_bytes(), |hit| hit.meta().version < *version);
            self.add_tombstone(&location.key, location.slot);
        });
        // A superseded record may be from a write that was never visible, and whose condition a later one has used.
        if let Some(idempotency_key) = idempotency_key
            && self.newest_record_version(&location.key) == Some(*version)
            && self.0.idempotency.get(&location.key, idempotency_key, self.now()).is_none()
        {
            let done = CompletedWrite {
                version: Some(*version),
                fingerprint: Some(WriteFingerprint::from_change(&record.change)),
            };
            self.0.idempotency.insert(&location.key, idempotency_key, done, self.now());
        }
    }

    /// Rejects a write if the journal has failed or the group's limit on unflushed bytes would be exceeded (B3).
    fn check_journal_room(&self, change: &Change) -> Result<(), Error> {
        let GroupInner { replicas: Some(replicas), settings, .. } = &*self.0 else { return Ok(()) };
        if let Some(failure) = replicas.records().failure() {
            return Err(failure);
        }
        let len = match change {
            Change::Put(value) => value.len() as u64,
            Change::Delete => 0,
        };
        let max = settings.get().capacity_bytes / UNFLUSHED_PART;
        if replicas.records().stats(self.name()).pending_bytes + len <= max {
            return Ok(());
        }
        let message = "too much data is waiting to be written to the origin for the group's capacity: try again later";
        Err(Error::new(ErrorKind::Overloaded, message).with_retry_after(UNFLUSHED_RETRY))
    }
}

/// Returns the error for a node that cannot answer for an unreachable owner because it may lack recent writes.
pub(super) fn incomplete_replica_error() -> Error {
    unreachable_error("the owner of the key can't be reached, and the stand-in may be missing recent writes: try again")
}

/// A [`Store`] wrapper that records each request in the group's origin metrics.
struct MeteredStore {
    store: Arc<dyn Store>,
    group: Group,
}

/// Records a request's duration and result when dropped. A cancelled request counts as a timeout.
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
