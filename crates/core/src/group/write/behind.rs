//! Write-behind on the key's owner: journals writes, and updates the cache (B1 to B3).
//!
//! Until a journaled write (a *record*) reaches the origin, it is the key's true value. A get that misses the store
//! reads the record, never the origin, so the cached entry can safely be evicted.

use std::sync::Arc;

use super::{StoreWrite, WritePath, owner::placeholder_idempotency_key};
use crate::{
    Change, Error, ErrorKind,
    group::{
        admission::{Acknowledgement, LockedWrite, MovedWrite, OnSuccess, StorePermit},
        alias,
        journal::{RecordDurability, unconfirmed_replica_error},
    },
    message::{Condition, PeerWrite, Record, RecordId, RecordKey, WriteOp},
};

impl WritePath {
    /// Journals a write, revokes the key's hot copies and updates the store. The caller holds the key's write lock and
    /// has checked the condition.
    pub(super) async fn write_behind(
        self: &Arc<Self>,
        write: &PeerWrite,
        locked: LockedWrite,
        on_success: OnSuccess<'_>,
    ) -> Result<Acknowledgement, Error> {
        let Some(replicas) = self.journal.replicas() else { return Err(Error::not_owner()) };
        let (key, slot) = (&write.key, locked.slot());
        let (change, ttl) = match &write.op {
            WriteOp::Put { value, ttl } => (Change::Put(value.clone()), *ttl),
            WriteOp::Delete | WriteOp::Invalidate { .. } => (Change::Delete, None),
        };
        self.journal.check_room(&change)?;
        let (commit, version) = self.admission.begin_journal_write(write, &locked).await?;
        let id = RecordKey { group: self.cache.name().clone(), slot, key: key.clone() }.at(version);
        let record = Record { idempotency_key: write.idempotency_key.clone(), ..Record::new(id.clone(), change) };
        let record = record.with_ttl(ttl);
        let appended = match replicas.persist_record(&record, write.deadline).await {
            // The new owner may have fetched the record before it was taken back, so "nothing was written" may be
            // wrong.
            Err(_) if !self.admission.has_kept_slot(key, &locked).await => {
                return self.redo_on_new_owner(write, self.admission.abandon_write(locked), id).await;
            }
            appended => appended?,
        };
        // The write is already journaled, so the hot copies must go even if the deadline passes.
        self.hot_copies.end_leases(key, slot, None).await?;
        let apply = |permit: &StorePermit| {
            // The condition was checked under the write lock, which is still held.
            let op = alias::without_spelling(&write.op);
            let write = PeerWrite { op, condition: Condition::Always, ..write.clone() };
            if self.apply_to_store(StoreWrite::of(&write), slot, version, permit).is_err() {
                // The value is too large for the store. Gets will read it from the record.
                self.moves.drop_replaced_entry(key, slot);
            }
            (appended != RecordDurability::Unknown).then_some(version)
        };
        let permit = match self.admission.finish_write(key, locked, commit, on_success, apply, || {}).await {
            Ok(permit) => permit,
            Err(moved) => return self.redo_on_new_owner(write, moved, id).await,
        };
        replicas.schedule_flush(&id);
        if appended == RecordDurability::Unknown {
            Err(unconfirmed_replica_error())
        } else {
            self.admission.acknowledge(key, version, &permit)
        }
    }

    /// Repeats a write on the new owner, because the slot moved while this node was journaling it. The new owner may
    /// have collected the slot's unflushed writes too early to see this one (W3).
    ///
    /// If the new owner did see it, the write's idempotency key makes it answer with that record, and the copy here may
    /// be one of its two. So the record stays at least until the write has been repeated.
    async fn redo_on_new_owner(
        self: &Arc<Self>,
        write: &PeerWrite,
        moved: MovedWrite,
        id: RecordId,
    ) -> Result<Acknowledgement, Error> {
        let redo = async {
            let outcome_key = Some(placeholder_idempotency_key(id.version));
            let permit = self.admission.notify_new_owner(write, moved, outcome_key, |it| self.route_write(it)).await?;
            let version = self.route_write(write.clone()).await.map_err(|error| {
                let message = format!("the key's owner changed while it was written: {}", error.message());
                Error::new(ErrorKind::Indeterminate, message)
            })?;
            self.admission.acknowledge(&write.key, version.unwrap_or(id.version), &permit)
        };
        let redone = redo.await;
        let is_replaced = redone.as_ref().is_ok_and(|ack| ack.version() > id.version);
        if let Err(error) = self.journal.retire_record(id, is_replaced).await {
            tracing::warn!(group = %self.cache.name(), %error, "a record that is no longer needed stays in the journal");
        }
        redone
    }
}
