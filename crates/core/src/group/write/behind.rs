//! Write-behind on the key's owner: journals writes, and updates the cache once they are flushed (B1 to B3).
//!
//! Until a journaled write (a *record*) reaches the origin, it is the key's true value. A get that misses the store
//! reads the record, never the origin, so the cached entry can safely be evicted.

use std::{any::Any, sync::Arc};

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::owner::{KeptMeta, OnSuccess, placeholder_idempotency_key};
use crate::{
    Change, Error, ErrorKind, Key, Moment, Store, Update, UpdateError,
    group::{
        Group, RecordDurability,
        admission::{Acknowledgement, LockedWrite, MovedWrite, StorePermit},
        alias,
        journal::RecordStats,
        unconfirmed_replica_error,
    },
    message::{Condition, PeerWrite, Record, RecordId, RecordKey, Settlement, WriteOp},
    origin::Origin,
    ports::origin_store::Applied,
    stats::RequestResult,
};

impl Group {
    /// Returns the group's journal statistics, or `None` if it does not use write-behind.
    #[must_use]
    pub fn record_stats(&self) -> Option<RecordStats> {
        self.0.journal.replicas().map(|replicas| replicas.records().stats(self.name()))
    }

    /// Acquires a permit for one origin request, from the same limit as loads. Dropping the returned value releases it.
    ///
    /// If this node was paused, it also checks here whether a peer has taken over its keys (A1). So choose the writes
    /// to flush only after acquiring the permit. A node gets none without a quorum, or once it has stopped.
    pub fn origin_turn(&self) -> BoxFuture<'static, Box<dyn Any + Send>> {
        let permit = self.0.origin.get().map(Origin::acquire_flush_permit);
        let group = self.clone();
        Box::pin(async move {
            let permit = match permit {
                Some(permit) => Box::new(permit.await) as Box<dyn Any + Send>,
                None => Box::new(()),
            };
            group.0.gate.confirm_membership().await;
            group.0.gate.wait_for_quorum().await;
            if group.0.cluster.contact().has_ended() {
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
        let rejected = self.0.journal.settle(settlements).await?;
        // Invalidate last. While the record exists, a get would cache it again.
        for key in rejected {
            self.invalidate_rejected_key(key).await;
        }
        Ok(())
    }

    /// Invalidates a key on all nodes because the origin did not accept the cached value.
    async fn invalidate_rejected_key(&self, key: Key) {
        self.0.gate.wait_for_quorum().await;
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

    /// Journals a write, revokes the key's hot copies and updates the store. The caller holds the key's write lock and
    /// has checked the condition.
    pub(super) async fn write_behind(
        &self,
        write: &PeerWrite,
        locked: LockedWrite,
        on_success: OnSuccess<'_>,
    ) -> Result<Acknowledgement, Error> {
        let Some(replicas) = self.0.journal.replicas() else { return Err(Error::not_owner()) };
        let (key, slot) = (&write.key, locked.slot());
        let (change, ttl) = match &write.op {
            WriteOp::Put { value, ttl } => (Change::Put(value.clone()), *ttl),
            WriteOp::Delete | WriteOp::Invalidate { .. } => (Change::Delete, None),
        };
        self.0.journal.check_room(&change)?;
        let (commit, version) = self.0.admission.begin_journal_write(write, &locked).await?;
        let id = RecordKey { group: self.name().clone(), slot, key: key.clone() }.at(version);
        let record = Record { idempotency_key: write.idempotency_key.clone(), ..Record::new(id.clone(), change) };
        let record = record.with_ttl(ttl);
        let appended = match replicas.persist_record(&record, write.deadline).await {
            // The new owner may have fetched the record before it was taken back, so "nothing was written" may be
            // wrong.
            Err(_) if !self.0.admission.has_kept_slot(key, &locked).await => {
                return self.redo_on_new_owner(write, self.0.admission.abandon_write(locked), id).await;
            }
            appended => appended?,
        };
        // The write is already journaled, so the hot copies must go even if the deadline passes.
        self.0.hot_copies.end_leases(key, slot, None).await?;
        let apply = |permit: &StorePermit| {
            // The condition was checked under the write lock, which is still held.
            let op = alias::without_spelling(&write.op);
            let write = PeerWrite { op, condition: Condition::Always, ..write.clone() };
            if self.apply_to_store(&write, KeptMeta::default(), slot, version, permit).is_err() {
                // The value is too large for the store. Gets will read it from the record.
                self.0.handoff.drop_replaced_entry(key, slot);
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
            self.0.admission.acknowledge(key, version, &permit)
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
            self.0.admission.acknowledge(&write.key, version.unwrap_or(id.version), &permit)
        };
        let redone = redo.await;
        let is_replaced = redone.as_ref().is_ok_and(|ack| ack.version() > id.version);
        if let Err(error) = self.0.journal.retire_record(id, is_replaced).await {
            tracing::warn!(group = %self.name(), %error, "a record that is no longer needed stays in the journal");
        }
        redone
    }
}

/// A [`Store`] wrapper that records each flush in the group's origin metrics, and notes the keys that have to be
/// invalidated after it.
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
        let stats = &self.group.0.cache.stats().origin_write;
        stats.duration.observe(self.group.now().since(self.start));
        stats.results.of(self.result).add(1);
        if let Some(origin) = self.group.0.origin.get().filter(|_| self.result == RequestResult::Timeout) {
            origin.log.failures.add(None, &"the origin did not answer a write in time", None);
        }
    }
}

impl OriginWriteTimer<'_> {
    fn finish(mut self, results: &[Result<Applied, UpdateError>]) {
        self.result = if results.iter().all(Result::is_ok) { RequestResult::Ok } else { RequestResult::Error };
        if let Some(origin) = self.group.0.origin.get() {
            origin.log.count_failed_write(results);
        }
    }
}

impl Store for MeteredStore {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            let result = self.update_many(vec![update]).await.pop();
            result.unwrap_or_else(|| Err(UpdateError::unknown("no response")))
        })
    }

    fn update_batch_len_max(&self) -> usize {
        self.store.update_batch_len_max()
    }

    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<(), UpdateError>>> {
        Box::pin(async move {
            let timer = self.start_timer();
            let keys: Vec<Key> = updates.iter().map(|update| update.key.clone()).collect();
            let updates = updates.into_iter().map(|update| alias::as_spelled(&self.group, update)).collect();
            let results = self.store.flush_and_confirm(updates).await;
            timer.finish(&results);
            let note = |(key, result): (Key, Result<Applied, UpdateError>)| {
                if result? == Applied::Unconfirmed || self.group.0.origin.may_be_alias(&key) {
                    self.group.0.journal.invalidate_once_settled(key);
                }
                Ok(())
            };
            keys.into_iter().zip(results).map(note).collect()
        })
    }

    fn fences(&self) -> bool {
        self.store.fences()
    }
}
