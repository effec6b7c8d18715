//! Executes a write on the key's owner (P1 to P7).
//!
//! Most writes take the fast path. Under the key's lock in the flight table, they detach the key's flights, check the
//! condition, assign a version and replace the value.
//!
//! A write is queued if it must wait for earlier writes, the origin or the revocation of hot copies. While writes are
//! queued the key is guarded: no load starts, no loaded value is cached and no lease is granted. A queued write
//! continues if its caller cancels, because it cannot be undone.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};
use tracing::Instrument;

use super::{StoreWrite, WriteBatch, WritePath, commit::is_met};
use crate::{
    Change, Error, ErrorKind, Key, Update, UpdateError, Version,
    group::{
        admission::{
            Acknowledgement, AdmittedWrite, CommitPermit, LockedWrite, OnSuccess, StorePermit, unproven_write_error,
        },
        alias,
        editor::KeptMeta,
        errors::version_mismatch_error,
        fingerprint::WriteFingerprint,
        limits::DEADLINE_GRACE,
        write_state::{CompletedWrite, UNPROVEN, WrittenVersion},
    },
    message::{Condition, PeerWrite, WriteOp},
    origin::{CallPermit, Origin, PAUSED_ATTEMPTS_MAX, asks_for_pause},
    placement::Slot,
    stats::WriteResult,
    store::Meta,
    trace::{SpanHandle, within},
    types::Now,
};

/// The result of writing a change to the origin.
enum OriginOutcome {
    /// The origin applied the change, and the cache follows it with `op`.
    Done {
        op: WriteOp,
        /// Whether the origin has stored other bytes than those that were put.
        is_revised: bool,
    },
    /// The origin applied the change, but another node may have owned the key by then.
    Unproven,
    /// The origin definitely did not apply the change.
    Refused(Error),
    /// The origin rejected the change because it has a newer version.
    Conflict,
    /// The change may or may not have been applied.
    Unknown(Error),
}

impl OriginOutcome {
    /// Returns the idempotency key to send to the key's new owner if the slot moved during the write. `None` tells that
    /// node that the value at the origin is uncertain.
    fn idempotency_key(&self, write: &PeerWrite, version: Version) -> Option<Arc<str>> {
        match self {
            Self::Done { .. } => {
                Some(write.idempotency_key.clone().unwrap_or_else(|| placeholder_idempotency_key(version)))
            }
            Self::Refused(_) | Self::Unproven => Some(placeholder_idempotency_key(version)),
            Self::Conflict | Self::Unknown(_) => None,
        }
    }

    fn into_result(self) -> Result<(), Error> {
        match self {
            Self::Done { .. } => Ok(()),
            Self::Unproven => Err(unproven_write_error()),
            Self::Refused(error) => Err(error),
            Self::Conflict => {
                let message = "the origin has a newer version of the key than this write: read the key and try again";
                Err(Error::new(ErrorKind::Indeterminate, message))
            }
            Self::Unknown(error) => {
                let message = format!("the origin may or may not have applied the write: {}", error.message());
                Err(Error::new(ErrorKind::Indeterminate, message).with_source_of(&error))
            }
        }
    }
}

impl WritePath {
    /// Admits a write, executes it immediately or through the [queue](Self::write_queued), and counts the result.
    pub(in crate::group) async fn write_as_owner(
        self: &Arc<Self>,
        mut write: PeerWrite,
        slot: Slot,
    ) -> Result<Version, Error> {
        alias::previous_release::restore_ttl(&mut write.op);
        let admitted = {
            let admission = self.admission.admit_write(&write, slot).await;
            // A previous owner reports that its write has ended. Handle that only after the wait above, because this
            // node learns of such writes when it receives the slot.
            if let WriteOp::Invalidate { ends_guard: true } = write.op {
                self.write_state.finish_inherited_write(&write.key, write.idempotency_key.take());
            }
            match admission {
                Ok(admitted) => admitted,
                Err(error) => return self.count_write(Err(error)),
            }
        };
        if self.origin.may_be_alias(&write.key) {
            return self.write_alias(write, admitted).await;
        }
        let mut batch = self.new_batch();
        let in_place = self.may_skip_queue(&write, slot).then(|| self.write_in_place(&mut batch, &write, admitted));
        let written = match in_place.flatten() {
            Some(written) => written,
            None => {
                let begun = self.begin_write(slot);
                let committed = self.spawn_queued_write(write.clone(), admitted).await;
                batch.add_only(&write.key, begun, committed)
            }
        };

        // A repeat of an invalidation concludes from this refusal that the backup has lost the older value too (T6).
        let is_repeat = matches!(write.op, WriteOp::Delete) && write.condition == Condition::IfAbsent;
        if is_repeat && written.as_ref().is_err_and(|error| error.kind() == ErrorKind::VersionMismatch) {
            batch.add_unchanged((0, &write.key), self.begin_write(slot));
        }

        // The key is free while the write waits for its copy, so later writes need not wait.
        batch.finish_all(write.deadline).await?;
        written
    }

    /// Commits a write without the key's queue. Returns `None` if that has had no effect, because the write has to wait
    /// or the slot is moving.
    #[inline]
    pub(super) fn write_in_place<'a>(
        &'a self,
        batch: &mut WriteBatch<'a>,
        write: &PeerWrite,
        admitted: AdmittedWrite,
    ) -> Option<Result<Version, Error>> {
        let begun = self.begin_write(admitted.slot());
        match self.try_commit(StoreWrite::of(write), admitted, || self.cluster.identity().now(), || false)? {
            Err(error) if error.is_not_owner() || error.kind() == ErrorKind::NoAuthority => None,
            committed => Some(batch.add_only(&write.key, begun, committed)),
        }
    }

    /// Invalidates `key` if this node owns it and has nothing to wait for. Returns false if that has had no effect.
    pub(in crate::group) fn invalidate_at_once(&self, key: &Key, now: Now) -> bool {
        // A copy has to confirm the removal, and a proof can expire during it.
        if self.copies.is_some() || self.cache.is_strong() || self.spans.is_tracing() || self.origin.may_be_alias(key) {
            return false;
        }
        let Some(admitted) = self.admission.admit_write_now(key.as_bytes(), self.cache.slot_of(key)) else {
            return false;
        };
        let op = &WriteOp::Invalidate { ends_guard: false };
        let write = StoreWrite { key, op, condition: Condition::Always, kept: KeptMeta::default() };
        let committed = self.try_commit(write, admitted, || now, || false).filter(Result::is_ok);
        committed.is_some_and(|ack| self.new_batch().add_only(key, self.begin_write(admitted.slot()), ack).is_ok())
    }

    #[inline]
    pub(in crate::group) fn count_write(&self, result: Result<Acknowledgement, Error>) -> Result<Version, Error> {
        let label = match &result {
            Ok(_) => WriteResult::Ok,
            Err(error) if error.kind() == ErrorKind::VersionMismatch => WriteResult::Conflict,
            Err(error) if error.kind() == ErrorKind::Indeterminate => WriteResult::Indeterminate,
            Err(_) => WriteResult::Error,
        };
        self.cache.stats().writes.of(label).add(1);
        result.map(|ack| ack.version())
    }

    /// Runs a queued write in its own task, so that it finishes even if the caller cancels.
    pub(super) fn spawn_queued_write(
        self: &Arc<Self>,
        write: PeerWrite,
        admitted: AdmittedWrite,
    ) -> BoxFuture<'static, Result<Acknowledgement, Error>> {
        let (this, deadline) = (self.clone(), write.deadline);
        Box::pin(async move {
            let span = SpanHandle::current();
            let queued = async move { within(span.as_ref(), pin!(this.write_queued(&write, admitted))).await };
            match timeout_at(deadline + DEADLINE_GRACE, tokio::spawn(queued.in_current_span())).await {
                Ok(Ok(done)) => done,
                Ok(Err(_)) | Err(_) => Err(Error::new(
                    ErrorKind::Indeterminate,
                    "the deadline passed during the write: read the key to see whether it was applied",
                )),
            }
        })
    }

    /// Returns whether a write needs nothing but this node's store.
    fn may_skip_queue(&self, write: &PeerWrite, slot: Slot) -> bool {
        let reaches_origin = (self.origin.writes_through() || self.cache.writes_behind())
            && !matches!(write.op, WriteOp::Invalidate { .. });
        let needs_read =
            write.condition != Condition::Always && (self.cache.has_origin() || self.moves.may_lack_values(slot));
        !reaches_origin && !needs_read && write.idempotency_key.is_none()
    }

    /// Admits a write of a key that this node owns, if the group has no origin and there is nothing to wait for.
    #[inline]
    pub(in crate::group) fn admit_in_place(&self, key: &[u8]) -> Option<AdmittedWrite> {
        if self.cache.has_origin() {
            return None;
        }
        let slot = Slot::of(self.cache.peer_name(), key);
        if self.moves.may_lack_values(slot) { None } else { self.admission.admit_write_now(key, slot) }
    }

    /// Runs an admitted write from the key's queue to its acknowledgement.
    ///
    /// The slot can move at any point. Until the write is sent to the origin or the journal, it then fails without
    /// effect and the sender retries at the new owner. After that point there is a race:
    ///
    /// 1. This node sends the write to the origin.
    /// 2. A peer takes over the slot. It inherits the key's guard only if its claim reaches this node.
    /// 3. Without the guard, the peer loads and caches the old value.
    /// 4. The origin applies the write.
    ///
    /// So a node that has lost the slot makes the new owner invalidate the key before it acknowledges (W3).
    async fn write_queued(
        self: &Arc<Self>,
        write: &PeerWrite,
        admitted: AdmittedWrite,
    ) -> Result<Acknowledgement, Error> {
        // 1. Guard the key and wait for earlier writes. A guarded key is not loaded, cached from a load or leased (P2).
        self.moves.note_attempt(&write.key, self.cache.slot_of(&write.key));
        let locked = self.wait_for_turn(write, admitted).await?;

        // 2. If this is a retry of a completed write, repeat its response.
        let idempotency = write.idempotency_key.as_ref().map(|id| (id, WriteFingerprint::from_op(&write.op)));
        if let Some((id, fingerprint)) = idempotency
            && let Some(done) = self.write_state.outcome_of(&write.key, id)
        {
            if !done.matches(fingerprint) {
                return Err(idempotency_key_reused_error());
            }
            return self.replay(write, locked, &done).await;
        }
        let remember = |outcome: WrittenVersion| {
            let Some((id, fingerprint)) = idempotency else { return };
            let done = CompletedWrite { version: outcome, fingerprint: Some(fingerprint) };
            self.write_state.remember(&write.key, id, done);
        };
        let on_success = |version| remember(Some(version));

        let result = async {
            let (key, slot) = (&write.key, locked.slot());

            // 3. Check the condition against the value that a get would return.
            if write.condition != Condition::Always {
                let checked = timeout_at(write.deadline, self.check_condition(write, slot))
                    .await
                    .map_err(|_| Error::timed_out("the key was read"))?;
                if checked.is_err() && !self.admission.has_kept_slot(key, &locked).await {
                    return Err(Error::not_owner());
                }
                checked?;
            }

            // 4. Write to the origin. Write-behind runs steps 4 to 7 with the journal instead. A write that changes
            //    only the cache needs just steps 5 and 6.
            let is_change = !matches!(write.op, WriteOp::Invalidate { .. });
            if is_change && self.cache.writes_behind() {
                return self.write_behind(write, locked, &on_success).await;
            }
            if !(is_change && self.origin.writes_through()) {
                // Without a fresh entry, step 3 has asked the origin, which the store cannot repeat.
                let has_asked = self.cache.has_origin() && self.cache.fresh_entry(key).is_none();
                let condition = if has_asked { Condition::Always } else { write.condition };
                if self.admission.is_fill(&write.key, write.condition) {
                    self.hot_copies.end_granted_leases(key, write.deadline).await?;
                } else {
                    self.hot_copies.end_leases(key, slot, Some(write.deadline)).await?;
                }
                let write = PeerWrite { condition, ..write.clone() };
                let committed = self.commit_to_store(&write, locked, &on_success).await;
                // The caller may have left, and then asks for no copy.
                self.copies.iter().for_each(|copies| copies.note_change(key));
                return committed;
            }
            let (commit, version, outcome) = self.write_to_origin(write, &locked).await?;
            if matches!(outcome, OriginOutcome::Unproven) {
                remember(Some(UNPROVEN));
            }

            // 5. Revoke the hot copies. The origin may have changed, so this ignores the outcome and the deadline.
            self.hot_copies.end_leases(key, slot, None).await?;

            // 6. If this node still owns the key, update the store. Then unblock the key.
            let apply = |permit: &StorePermit| {
                self.apply_origin_outcome(write, slot, version, &outcome, permit);
                matches!(outcome, OriginOutcome::Done { .. }).then_some(version)
            };
            // A later claim takes this state to the new owner.
            let on_moved = || match outcome {
                OriginOutcome::Done { .. } => on_success(version),
                OriginOutcome::Refused(_) | OriginOutcome::Unproven => {}
                OriginOutcome::Conflict | OriginOutcome::Unknown(_) => self.write_state.suspend_caching(key),
            };
            let permit = self.admission.finish_write(key, locked, commit, &on_success, apply, on_moved).await;

            // 7. Acknowledge. If the slot has moved, notify its new owner first.
            let permit = match permit {
                Ok(permit) => permit,
                Err(moved) => {
                    let outcome_key = outcome.idempotency_key(write, version);
                    self.admission.notify_new_owner(write, moved, outcome_key, |it| self.route_write(it)).await?
                }
            };
            outcome.into_result()?;
            self.admission.acknowledge(key, version, &permit)
        }
        .await;

        // 8. Remember the response for retries.
        match &result {
            // The write may have completed on another owner.
            Ok(ack) => remember(Some(ack.version())),
            // A result without a version records that the condition failed.
            Err(error) if error.kind() == ErrorKind::VersionMismatch => remember(None),
            // After other errors a retry runs again, unless the write was remembered as unproven.
            Err(_) => {}
        }
        result
    }

    /// Joins the key's write queue and waits for its front. Fails as [`ErrorKind::Overloaded`] if the queue is full.
    pub(in crate::group) async fn wait_for_turn(
        &self,
        write: &PeerWrite,
        admitted: AdmittedWrite,
    ) -> Result<LockedWrite, Error> {
        let term = self.admission.record_slot_term(admitted);
        let Some(mut writer) = self.cache.loads().write(&write.key) else {
            let message = "too many writes of the key are queued: try again";
            return Err(Error::new(ErrorKind::Overloaded, message).with_retry_after(Duration::from_secs(1)));
        };
        if timeout_at(write.deadline, writer.turn()).await.is_err() {
            let message =
                "the deadline passed while waiting for earlier writes of the key: nothing was written, try again";
            return Err(Error::new(ErrorKind::TimedOut, message));
        }
        Ok(LockedWrite::new(writer, term))
    }

    /// Applies a queued write that changes only the cache, if it passes its final check.
    async fn commit_to_store(
        &self,
        write: &PeerWrite,
        locked: LockedWrite,
        on_success: OnSuccess<'_>,
    ) -> Result<Acknowledgement, Error> {
        let slot = locked.slot();
        self.check_room([StoreWrite::of(write)].into_iter())?;
        let apply = |version, permit: &StorePermit| self.apply_to_store(StoreWrite::of(write), slot, version, permit);
        self.admission.commit_to_store(write, locked, on_success, apply).await
    }

    /// Repeats the response to an earlier attempt of `write`. That attempt may have ended on a previous owner that
    /// could not notify this one, so a value that may be older must go first (W3).
    async fn replay(
        &self,
        write: &PeerWrite,
        locked: LockedWrite,
        done: &CompletedWrite,
    ) -> Result<Acknowledgement, Error> {
        let (key, slot) = (&write.key, locked.slot());
        let is_cached = self.cache.peek_main(key).is_some_and(|hit| {
            let Meta { version, load_start, .. } = hit.meta();
            let is_from_later_put = Some(version) > done.version && load_start == version.reading();
            Some(version) == done.version || is_from_later_put
        });
        if (self.origin.writes_through() || self.cache.writes_behind()) && done.version.is_some() && !is_cached {
            self.hot_copies.end_leases(key, slot, Some(write.deadline)).await?;
            self.cache.loads().with_key_locked(key, || self.moves.drop_replaced_entry(key, slot));
        }
        if !self.admission.has_kept_slot(key, &locked).await {
            return Err(Error::not_owner());
        }
        Acknowledgement::replay(done)
    }

    /// Sends the change to the origin. If that applies nothing and asks for a pause, sends it again afterwards.
    async fn write_to_origin(
        &self,
        write: &PeerWrite,
        locked: &LockedWrite,
    ) -> Result<(CommitPermit, Version, OriginOutcome), Error> {
        let mut sent = self.send_to_origin(write, locked).await?;
        for _ in 1..PAUSED_ATTEMPTS_MAX {
            if !matches!(&sent, (.., OriginOutcome::Refused(error)) if asks_for_pause(error)) {
                break;
            }
            // The deadline may be too close, or the slot may have moved. The write has begun its commit, so it must
            // then end as a refused one, which also lifts a new owner's guard (W3).
            let Ok(again) = Box::pin(self.send_to_origin(write, locked)).await else { break };
            sent = again;
        }
        if let (.., OriginOutcome::Refused(error)) = &mut sent {
            *error = error.clone().without_origin_backoff();
        }
        Ok(sent)
    }

    /// Assigns the write's version and sends the change to the origin (P3).
    async fn send_to_origin(
        &self,
        write: &PeerWrite,
        locked: &LockedWrite,
    ) -> Result<(CommitPermit, Version, OriginOutcome), Error> {
        let Some(origin) = self.origin.get() else { return Err(Error::not_owner()) };
        let change = match &write.op {
            // A ttl of zero only keeps the value out of the cache.
            WriteOp::Put { value, ttl } => Change::Put(value.clone().with_expiry(ttl.filter(|ttl| !ttl.is_zero()))),
            WriteOp::Delete | WriteOp::Invalidate { .. } => Change::Delete,
        };
        let permit = origin.acquire_write_permit(write.deadline).await?;
        let version = self.cluster.next_version();
        let covered = self.cluster.identity().reserve().covers(version.reading());
        timeout_at(write.deadline, covered)
            .await
            .map_err(|_| Error::timed_out("the clock was reserved on the disk"))??;
        let commit = self.admission.begin_origin_write(write, locked).await?;
        let (key, idempotency_key) = (write.key.clone(), write.idempotency_key.clone());
        let deadline = Instant::now() + self.cache.config().hard_timeout;
        let update = self.origin.as_spelled(Update { key, change, version, idempotency_key, deadline });
        let permit = CallPermit::new(permit);
        let outcome = origin.update(update, &permit, self.cluster.clock(), &self.cache.stats().origin_write).await;
        let origin_outcome = match outcome {
            Ok(applied) => {
                let op = self.origin.read_back(origin, write, applied, &permit, deadline).await;
                if self.admission.may_have_been_overtaken(locked, &commit) {
                    OriginOutcome::Unproven
                } else {
                    let is_revised = origin.reads_back() && bytes_of(&op) != bytes_of(&write.op);
                    OriginOutcome::Done { op, is_revised }
                }
            }
            Err(UpdateError::Refused(error)) => {
                OriginOutcome::Refused(Error::from_origin(error).with_origin_refusal(true))
            }
            Err(UpdateError::Unreached(error)) => OriginOutcome::Refused(Error::from_origin(error)),
            Err(UpdateError::Conflict) => OriginOutcome::Conflict,
            Err(UpdateError::Unknown(error)) => {
                OriginOutcome::Unknown(Error::from_origin(error).without_origin_backoff())
            }
        };
        Ok((commit, version, origin_outcome))
    }

    /// Updates the local store to match the outcome at the origin. Called under the key's lock.
    fn apply_origin_outcome(
        &self,
        write: &PeerWrite,
        slot: Slot,
        version: Version,
        origin_outcome: &OriginOutcome,
        permit: &StorePermit,
    ) {
        match origin_outcome {
            OriginOutcome::Refused(error) if !error.withdraws_key() => {}
            OriginOutcome::Refused(_) | OriginOutcome::Unproven => self.moves.drop_replaced_entry(&write.key, slot),
            OriginOutcome::Done { op, is_revised } => {
                // The writer takes `version` for that of its own bytes, so a conditional get must not match it (V3).
                let version = if *is_revised { version.revised() } else { version };
                // The condition was checked under the write lock, which is still held.
                let write = StoreWrite { op, condition: Condition::Always, ..StoreWrite::of(write) };
                if self.apply_to_store(write, slot, version, permit).is_err() {
                    self.moves.drop_replaced_entry(write.key, slot);
                }
            }
            OriginOutcome::Conflict | OriginOutcome::Unknown(_) => {
                self.moves.drop_replaced_entry(&write.key, slot);
                self.write_state.suspend_caching(&write.key);
            }
        }
    }

    /// Evaluates a write's condition against the value that a get would return, fetching it if necessary (P7).
    async fn check_condition(&self, write: &PeerWrite, slot: Slot) -> Result<(), Error> {
        if let Some(is_met) = self.journal.check_condition(write).await? {
            return if is_met { Ok(()) } else { Err(version_mismatch_error()) };
        }
        if self.admission.is_fill(&write.key, write.condition) {
            return Ok(());
        }
        self.moves.pull(&write.key, slot).await?;
        let (held, now) = (self.cache.peek_main(&write.key), self.cache.now());
        let is_known = !self.cache.has_origin() || held.as_ref().is_some_and(|hit| now < hit.meta().fresh_until);
        match self.follow_revision(write) {
            // A key that is not cached may still exist at the origin.
            Condition::IfAbsent if !is_known => {
                match self.origin.read_uncached(&write.key, write.deadline).await?.value {
                    Some(_) => Err(version_mismatch_error()),
                    None => Ok(()),
                }
            }
            // A value that has only expired keeps its version if the origin still has the same bytes (V3).
            Condition::IfVersion(version)
                if !is_known && self.cache.store().last_version(write.key.as_bytes(), now) == Some(version) =>
            {
                let loaded = self.origin.read_uncached(&write.key, write.deadline).await?;
                let current = loaded.value.ok_or_else(version_mismatch_error)?;
                let is_unchanged =
                    self.cache.store().version_of(write.key.as_bytes(), Some(&current), now) == Some(version);
                if is_unchanged { Ok(()) } else { Err(version_mismatch_error()) }
            }
            condition if is_met(condition, held.as_ref().and_then(|hit| hit.current_version(now))) => Ok(()),
            _ => Err(version_mismatch_error()),
        }
    }

    /// Returns the condition of `write`. The version of a put also stands for the origin's revision of its bytes, because
    /// no other write has come between them (V3).
    fn follow_revision(&self, write: &PeerWrite) -> Condition {
        let Condition::IfVersion(version) = write.condition else { return write.condition };
        let may_be_revised = self.origin.get().is_some_and(Origin::reads_back);
        let is_revised = may_be_revised
            && self.cache.store().last_version(write.key.as_bytes(), self.cache.now()) == Some(version.revised());
        Condition::IfVersion(if is_revised { version.revised() } else { version })
    }
}

fn bytes_of(op: &WriteOp) -> Option<&[u8]> {
    match op {
        WriteOp::Put { value, .. } => Some(value),
        WriteOp::Delete | WriteOp::Invalidate { .. } => None,
    }
}

/// Returns a unique idempotency key that no client will retry with.
pub(super) fn placeholder_idempotency_key(version: Version) -> Arc<str> {
    version.to_string().into()
}

fn idempotency_key_reused_error() -> Error {
    let message =
        "the idempotency key was used for another write of the key, and nothing was written: give each write its own";
    Error::new(ErrorKind::IdempotencyKeyReused, message)
}
