//! Executes a write on the key's owner (P1 to P7).
//!
//! Most writes take the fast path. Under the key's lock in the flight table, they detach the key's flights, check the
//! condition, assign a version and replace the value.
//!
//! A write is queued if it must wait for earlier writes, the origin or the revocation of hot copies. While writes are
//! queued the key is guarded: no load starts, no loaded value is cached and no lease is granted. A queued write
//! continues if its caller cancels, because it cannot be undone.

use std::{sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    FlightResult, Group,
    idempotency::{CompletedWrite, WriteFingerprint, WrittenVersion},
    leases::KeyLease,
    unreachable_error,
};
use crate::{
    Change, Error, ErrorKind, Key, Moment, Update, UpdateError, Version,
    claim::{SlotCall, SlotReply},
    flight::Writer,
    peer::{Condition, PeerWrite, WriteOp},
    placement::Slot,
    rules::{Rule, is_enabled},
    stats::WriteResult,
    store::{ConditionalInsert, Hit, Meta, Tier},
};

/// How long to wait for a holder to confirm a revocation before retrying. Even a busy node needs only milliseconds.
const REVOKE_TIMEOUT: Duration = Duration::from_millis(250);

/// The delay between revocation attempts.
const REVOKE_BACKOFF: Duration = Duration::from_millis(20);

/// Extra time to wait past a write's deadline, so that a write that changed nothing can report that instead of being
/// indeterminate.
const DEADLINE_GRACE: Duration = Duration::from_millis(100);

/// A slot and its term at the time a write acquired the key's lock. While the term is unchanged, no other node has
/// owned the slot.
#[derive(Clone, Copy)]
pub(super) struct SlotTerm {
    pub(super) slot: Slot,
    term: Option<Version>,
}

/// Called with the version of a successful write before the key's next writer runs, since that writer may be a retry of
/// this one.
pub(super) type OnSuccess<'a> = &'a (dyn Fn(Version) + Sync);

/// The result of writing a change to the origin.
enum OriginOutcome {
    /// The origin applied the change.
    Done,
    /// The origin definitely did not apply the change.
    Refused(Error),
    /// The origin rejected the change because it has a newer version.
    Conflict,
    /// The change may or may not have been applied.
    Unknown(Error),
}

impl Group {
    /// Executes a write to a key that this node owns, and records the result in the metrics.
    pub(super) async fn write_as_owner(&self, mut write: PeerWrite, slot: Slot) -> Result<Version, Error> {
        let has_slot = self.wait_until_writable(&write, slot).await;
        // This must follow the wait, because inherited guards arrive with the slot.
        if let WriteOp::Invalidate { ends_guard: true } = write.op {
            self.finish_inherited_write(&write.key, write.idempotency_key.take());
        }
        let result = match has_slot {
            Ok(()) => match self.try_write_immediately(&write, slot) {
                Some(done) => done,
                None => self.spawn_queued_write(write, slot).await,
            },
            Err(error) => Err(error),
        };
        let label = match &result {
            Ok(_) => WriteResult::Ok,
            Err(error) if error.kind() == ErrorKind::VersionMismatch => WriteResult::Conflict,
            Err(error) if error.kind() == ErrorKind::Indeterminate => WriteResult::Indeterminate,
            Err(_) => WriteResult::Error,
        };
        self.0.stats.writes.of(label).add(1);
        result
    }

    /// Runs a queued write in its own task, so that it finishes even if the caller cancels.
    fn spawn_queued_write(&self, write: PeerWrite, slot: Slot) -> BoxFuture<'static, Result<Version, Error>> {
        let (group, deadline) = (self.clone(), write.deadline);
        Box::pin(async move {
            let queued = tokio::spawn(async move { group.write_queued(&write, slot).await });
            match timeout_at(deadline + DEADLINE_GRACE, queued).await {
                Ok(Ok(done)) => done,
                Ok(Err(_)) | Err(_) => Err(Error::new(
                    ErrorKind::Indeterminate,
                    "the deadline passed during the write: read the key to see whether it was applied",
                )),
            }
        })
    }

    /// Waits until this node is active for `slot` and any leases granted by its previous incarnation have expired (C4).
    async fn wait_until_writable(&self, write: &PeerWrite, slot: Slot) -> Result<(), Error> {
        let node = &self.0.node;
        match timeout_at(write.deadline, node.wait_until_active(slot, write.key.as_bytes())).await {
            Ok(true) => {}
            Ok(false) => return Err(not_owner_error()),
            Err(_) => {
                return Err(unreachable_error(
                    "the previous owner has not released the key and may still be writing it: nothing was written",
                ));
            }
        }
        if self.is_strong() {
            return self.wait_for_proof(slot, write.key.as_bytes(), write.deadline).await;
        }
        if !matches!(write.op, WriteOp::Invalidate { .. }) {
            self.wait_until_appendable(slot, write.key.as_bytes(), write.deadline).await?;
        }
        let lease = self.0.settings.get().hot_lease;
        self.wait_for_lease_expiry(node.startup_lease_expiry(lease), write.deadline).await
    }

    /// Sleeps until leases that cannot be revoked expire at `until`. Fails immediately if that is past `deadline`.
    async fn wait_for_lease_expiry(&self, until: Moment, deadline: Instant) -> Result<(), Error> {
        let left = until.since(self.now());
        if left.is_zero() {
            return Ok(());
        }
        if Instant::now() + left > deadline {
            let message = "other nodes may hold copies of the key past this write's deadline: nothing was written";
            return Err(unreachable_error(message));
        }
        sleep(left).await;
        Ok(())
    }

    /// Returns whether this node has held the slot without interruption. If it lost and regained the slot, another node
    /// may have accepted writes.
    pub(super) fn is_term_current(&self, SlotTerm { slot, term }: SlotTerm) -> bool {
        self.0.node.ownership().held_term(slot) == term
    }

    /// Returns whether this node is still active for `key` under the same term.
    pub(super) fn is_still_active(&self, key: &Key, held: SlotTerm) -> bool {
        self.0.node.is_active_now(held.slot, key.as_bytes()) && self.is_term_current(held)
    }

    /// Returns whether a write may be sent to the origin or journal, which cannot be undone. Call this after the
    /// [liveness check](crate::Node::confirm_membership). If this node was paused and replaced, the term has changed
    /// and the write's condition must be checked again.
    pub(super) fn can_commit(&self, key: &Key, held: SlotTerm) -> bool {
        self.is_still_active(key, held) && self.is_proven(held.slot)
    }

    /// Tries to apply a write without waiting. Returns `None` if it has to be queued.
    fn try_write_immediately(&self, write: &PeerWrite, slot: Slot) -> Option<Result<Version, Error>> {
        let Self(inner) = self;
        let reaches_origin =
            (self.writes_through() || self.writes_behind()) && !matches!(write.op, WriteOp::Invalidate { .. });
        let needs_read = write.condition != Condition::Always && (self.has_origin() || !inner.node.is_settled_at(slot));
        if reaches_origin || needs_read || write.idempotency_key.is_some() {
            return None;
        }
        let is_leased = || self.is_leased(&write.key, slot);
        let try_apply = || {
            if !inner.node.is_active_now(slot, write.key.as_bytes()) {
                return Some(Err(not_owner_error()));
            }
            if is_leased() {
                return None;
            }
            Some(self.write_with_proof(slot, || self.apply_to_store(write, slot, inner.node.next_version())))
        };
        inner.loads.try_write(&write.key, try_apply).flatten()
    }

    /// Returns whether any peer may hold a hot copy of `key`.
    fn is_leased(&self, key: &Key, slot: Slot) -> bool {
        if !is_enabled(Rule::P4) {
            return false;
        }
        let now = self.now();
        self.0.leases.is_leased(key, now) || now < self.0.node.ownership().inherited_lease_expiry(slot, now)
    }

    /// Waits for the key's write lock and executes the write, unless its idempotency key shows that it already ran.
    async fn write_queued(&self, write: &PeerWrite, slot: Slot) -> Result<Version, Error> {
        let Self(inner) = self;
        // Raise the write guard: from here on the key is not loaded, cached from a load or leased (P2).
        let Some(mut writer) = inner.loads.write(&write.key) else {
            let message = "too many writes of the key are queued: try again";
            return Err(Error::new(ErrorKind::Overloaded, message).with_retry_after(Duration::from_secs(1)));
        };
        if timeout_at(write.deadline, writer.turn()).await.is_err() {
            let message =
                "the deadline passed while waiting for earlier writes of the key: nothing was written, try again";
            return Err(Error::new(ErrorKind::TimedOut, message));
        }
        let held = SlotTerm { slot, term: inner.node.ownership().held_term(slot) };
        let idempotency = write.idempotency_key.as_ref().map(|id| (id, WriteFingerprint::from_op(&write.op)));
        if let Some((id, fingerprint)) = idempotency
            && let Some(done) = inner.idempotency.get(&write.key, id, self.now())
        {
            return if done.matches(fingerprint) {
                done.version.ok_or_else(version_mismatch_error)
            } else {
                Err(idempotency_key_reused_error())
            };
        }
        let remember = |outcome: WrittenVersion| {
            let Some((id, fingerprint)) = idempotency else { return };
            // A previous owner reports a finished write as an invalidation with that write's idempotency key, so the
            // contents are unknown.
            let fingerprint = (!matches!(write.op, WriteOp::Invalidate { .. })).then_some(fingerprint);
            inner.idempotency.insert(&write.key, id, CompletedWrite { version: outcome, fingerprint }, self.now());
        };
        let result = self.write_locked(write, held, writer, &|version| remember(Some(version))).await;
        match &result {
            // The write may have completed on another owner.
            Ok(version) => remember(Some(*version)),
            Err(error) if error.kind() == ErrorKind::VersionMismatch => remember(None),
            // Other errors are not remembered, so that a retry runs again.
            Err(_) => {}
        }
        result
    }

    /// Executes a write that holds the key's write lock: checks the condition, writes to the origin, revokes hot
    /// copies, and then updates the store atomically.
    async fn write_locked(
        &self,
        write: &PeerWrite,
        held: SlotTerm,
        writer: Writer<FlightResult>,
        on_success: OnSuccess<'_>,
    ) -> Result<Version, Error> {
        let Self(inner) = self;
        let (key, slot) = (&write.key, held.slot);
        if write.condition != Condition::Always {
            timeout_at(write.deadline, self.check_condition(write, slot))
                .await
                .map_err(|_| Error::timed_out("the key was read"))??;
        }
        let is_change = !matches!(write.op, WriteOp::Invalidate { .. });
        if is_change && self.writes_behind() {
            return self.write_behind(write, held, writer, on_success).await;
        }
        let reaches_origin = is_change && self.writes_through();
        if !reaches_origin {
            self.end_leases(key, slot, Some(write.deadline)).await?;
            inner.node.confirm_membership().await;
            return writer.end(|| {
                if !self.is_still_active(key, held) {
                    return Err(not_owner_error());
                }
                let written =
                    self.write_with_proof(slot, || self.apply_to_store(write, slot, inner.node.next_version()));
                written.inspect(|version| on_success(*version))
            });
        }
        let (origin_outcome, version) = self.write_to_origin(write, held, &writer).await?;
        // The origin may have changed, so the hot copies must go regardless of the outcome and the deadline.
        self.end_leases(key, slot, None).await?;
        inner.node.confirm_membership().await;
        let has_slot = writer.end(|| {
            let has_slot = self.is_still_active(key, held);
            if has_slot {
                self.apply_origin_outcome(write, slot, version, &origin_outcome);
                if matches!(origin_outcome, OriginOutcome::Done) && self.is_proven(slot) {
                    on_success(version);
                }
            }
            has_slot
        });
        if !has_slot && is_enabled(Rule::W3) {
            let outcome_key = match &origin_outcome {
                OriginOutcome::Done => {
                    Some(write.idempotency_key.clone().unwrap_or_else(|| placeholder_idempotency_key(version)))
                }
                OriginOutcome::Refused(_) => Some(placeholder_idempotency_key(version)),
                OriginOutcome::Conflict | OriginOutcome::Unknown(_) => None,
            };
            self.notify_new_owner(write, outcome_key).await?;
        } else if let OriginOutcome::Done = origin_outcome {
            self.check_proof_after_write(key, slot)?;
        }
        match origin_outcome {
            OriginOutcome::Done => Ok(version),
            OriginOutcome::Refused(error) => Err(error),
            OriginOutcome::Conflict => {
                let message = "the origin has a newer version of the key than this write: read the key and try again";
                Err(Error::new(ErrorKind::Indeterminate, message))
            }
            OriginOutcome::Unknown(error) => {
                let message = format!("the origin may or may not have applied the write: {}", error.message());
                Err(Error::new(ErrorKind::Indeterminate, message))
            }
        }
    }

    /// Assigns the write's version and sends the change to the origin (P3).
    async fn write_to_origin(
        &self,
        write: &PeerWrite,
        held: SlotTerm,
        writer: &Writer<FlightResult>,
    ) -> Result<(OriginOutcome, Version), Error> {
        let Self(inner) = self;
        let Some(origin) = &inner.origin else { return Err(not_owner_error()) };
        let change = match &write.op {
            WriteOp::Put { value, .. } => Change::Put(value.clone()),
            WriteOp::Delete | WriteOp::Invalidate { .. } => Change::Delete,
        };
        let permit = origin.acquire_write_permit(write.deadline).await?;
        let version = inner.node.next_version();
        let covered = inner.node.identity().reserve().covers(version.reading());
        timeout_at(write.deadline, covered)
            .await
            .map_err(|_| Error::timed_out("the clock was reserved on the disk"))??;
        inner.node.confirm_membership().await;
        // Either this check sees a concurrent claim, or the claimer is notified of this write.
        if !writer.begin_commit(|| self.can_commit(&write.key, held)) {
            return Err(not_owner_error());
        }
        let (key, idempotency_key) = (write.key.clone(), write.idempotency_key.clone());
        let config = self.config();
        let deadline = Instant::now() + config.hard_timeout;
        let update = Update { key, change, version, idempotency_key, deadline };
        let outcome = origin.update(update, permit, inner.node.clock(), &inner.stats.origin_write).await;
        let origin_outcome = match outcome {
            Ok(()) => OriginOutcome::Done,
            Err(UpdateError::Refused(error) | UpdateError::Unreached(error)) => {
                OriginOutcome::Refused(super::origin::into_error(error))
            }
            Err(UpdateError::Conflict) => OriginOutcome::Conflict,
            Err(UpdateError::Unknown(error)) => OriginOutcome::Unknown(super::origin::into_error(error)),
        };
        Ok((origin_outcome, version))
    }

    /// Updates the local store to match the outcome at the origin. Called under the key's lock.
    fn apply_origin_outcome(&self, write: &PeerWrite, slot: Slot, version: Version, origin_outcome: &OriginOutcome) {
        let Self(inner) = self;
        match origin_outcome {
            OriginOutcome::Refused(_) => {}
            OriginOutcome::Done => {
                // The condition was checked under the write lock, which is still held.
                let write = PeerWrite { condition: Condition::Always, ..write.clone() };
                if self.apply_to_store(&write, slot, version).is_err() {
                    inner.store.remove(write.key.as_bytes());
                }
            }
            OriginOutcome::Conflict | OriginOutcome::Unknown(_) => {
                inner.store.remove(write.key.as_bytes());
                self.add_tombstone(&write.key, slot);
                let wait = inner.settings.get().hard_timeout;
                inner.uncacheable.add(&write.key, self.now(), wait);
            }
        }
    }

    /// Invalidates the key on its new owner after the slot moved during a write (W3). The
    /// [invalidation](WriteOp::Invalidate) carries an idempotency key only if the write's outcome is known.
    pub(super) async fn notify_new_owner(&self, write: &PeerWrite, outcome_key: Option<Arc<str>>) -> Result<(), Error> {
        let hard_timeout = self.0.settings.get().hard_timeout;
        let invalidate = PeerWrite {
            op: WriteOp::Invalidate { ends_guard: true },
            condition: Condition::Always,
            idempotency_key: outcome_key,
            deadline: Instant::now() + hard_timeout,
            ..write.clone()
        };
        let indeterminate = |error: Error| {
            let message = format!(
                "the key's owner changed while it was written, and the new owner could not be notified: {}",
                error.message()
            );
            Error::new(ErrorKind::Indeterminate, message)
        };
        self.route_write(invalidate).await.map(drop).map_err(indeterminate)
    }

    /// Evaluates a write's condition against the value that a get would return, fetching it if necessary (P7).
    async fn check_condition(&self, write: &PeerWrite, slot: Slot) -> Result<(), Error> {
        if let Some(is_met) = self.check_condition_on_record(write).await? {
            return if is_met { Ok(()) } else { Err(version_mismatch_error()) };
        }
        self.pull_from_previous_owner(&write.key, slot).await?;
        let (held, now) = (self.peek_main(&write.key), self.now());
        let is_known = !self.has_origin() || held.as_ref().is_some_and(|hit| now < hit.meta().fresh_until);
        match write.condition {
            // A key that is not cached may still exist at the origin.
            Condition::IfAbsent if !is_known => match self.read_uncached(&write.key, write.deadline).await? {
                Some(_) => Err(version_mismatch_error()),
                None => Ok(()),
            },
            condition if is_condition_met(condition, held.as_ref(), now) => Ok(()),
            _ => Err(version_mismatch_error()),
        }
    }

    /// Returns the main-tier entry for `key`, if any.
    pub(super) fn peek_main(&self, key: &Key) -> Option<Hit> {
        let hit = self.0.store.peek(key.as_bytes(), self.now())?;
        (hit.meta().tier == Tier::Main).then_some(hit)
    }

    /// Revokes all hot copies of `key`, or waits for their leases to expire (P4). Without a deadline this can take up
    /// to the maximum lease.
    pub(super) async fn end_leases(&self, key: &Key, slot: Slot, deadline: Option<Instant>) -> Result<(), Error> {
        let Self(inner) = self;
        if !is_enabled(Rule::P4) {
            return Ok(());
        }
        let deadline = deadline.unwrap_or_else(|| Instant::now() + super::HOT_LEASE_MAX + DEADLINE_GRACE);
        // Leases granted by a previous owner have unknown holders, so wait for them to expire.
        self.wait_for_lease_expiry(inner.node.ownership().inherited_lease_expiry(slot, self.now()), deadline).await?;
        let Some(KeyLease { holders, expires_at, departures, .. }) = inner.leases.get(key, self.now()) else {
            return Ok(());
        };
        // A departed member cannot confirm a revocation.
        if departures != inner.node.departures() || !self.revoke(key, holders.as_deref(), expires_at).await {
            self.wait_for_lease_expiry(expires_at, deadline).await?;
        }
        inner.leases.remove(key);
        Ok(())
    }

    /// Sends a revocation to every holder. Returns whether all confirmed it before the lease expired.
    async fn revoke(&self, key: &Key, holders: Option<&[Arc<str>]>, expires_at: Moment) -> bool {
        let node = &self.0.node;
        let holders: Vec<Arc<str>> = match holders {
            Some(holders) => holders.to_vec(),
            None => node.view().peers().map(|peer| peer.member().name.clone()).collect(),
        };
        let revoke_from = async |holder: Arc<str>| {
            loop {
                let left = expires_at.since(self.now());
                if left.is_zero() {
                    return false;
                }
                let call = SlotCall::Revoke { group: self.name().clone(), key: key.clone() };
                if let Ok(SlotReply::Revoked) =
                    node.call_peer(&holder, call, Instant::now() + REVOKE_TIMEOUT.min(left)).await
                {
                    return true;
                }
                sleep(REVOKE_BACKOFF.min(expires_at.since(self.now()))).await;
            }
        };
        join_all(holders.into_iter().map(revoke_from)).await.into_iter().all(|confirmed| confirmed)
    }

    /// Handles a revocation from the owner: drops the hot copy of `key`, including one still in flight (P5). This may
    /// also drop a newer copy, which only costs an extra request.
    pub(crate) fn handle_revoke(&self, key: &Key) {
        let Self(inner) = self;
        let drop_copy = || inner.store.remove_if(key.as_bytes(), |hit| hit.meta().tier == Tier::Hot);
        if is_enabled(Rule::P5) {
            // Detach requests in flight, since their responses may carry the revoked lease.
            inner.remote_gets.try_write(key, drop_copy);
        } else {
            drop_copy();
        }
    }

    /// Applies a write to the local store if its condition holds. Called under the key's lock in the flight table,
    /// which serializes the key's writes and load completions.
    pub(super) fn apply_to_store(&self, write: &PeerWrite, slot: Slot, version: Version) -> Result<Version, Error> {
        let Self(inner) = self;
        let (key, now) = (&write.key, self.now());
        // Check first: making room for the new value could evict the entry that the condition refers to.
        if write.condition != Condition::Always
            && !is_condition_met(write.condition, inner.store.peek(key.as_bytes(), now).as_ref(), now)
        {
            return Err(version_mismatch_error());
        }
        match &write.op {
            WriteOp::Put { value, ttl } => {
                let ttl = ttl.or_else(|| inner.settings.get().ttl.map(|ttl| self.jittered(ttl)));
                let fresh_until = ttl.map_or(Moment::NEVER, |ttl| now + ttl);
                let keep_until = fresh_until;
                let load_start = version.reading();
                let meta = Meta { slot, tier: Tier::Main, version, load_start, fresh_until, keep_until };
                // Unlike `insert`, `insert_if` keeps the old entry if the new value is too large.
                match inner.store.insert_if(key.as_bytes(), Some(value.clone()), meta, now, |_| true) {
                    ConditionalInsert::Stored | ConditionalInsert::Refused(_) => {}
                    ConditionalInsert::TooLarge => {
                        let message = "the value does not fit into the group's capacity: raise it";
                        return Err(Error::new(ErrorKind::TooLarge, message));
                    }
                }
            }
            WriteOp::Delete | WriteOp::Invalidate { .. } => {
                inner.store.remove(key.as_bytes());
                inner.stats.invalidations.add(1);
            }
        }
        self.add_tombstone(key, slot);
        Ok(version)
    }
}

/// Returns whether a key's cached entry satisfies `condition`.
fn is_condition_met(condition: Condition, held: Option<&Hit>, now: Moment) -> bool {
    let held =
        held.filter(|hit| hit.meta().tier == Tier::Main && hit.bytes().is_some() && now < hit.meta().fresh_until);
    match condition {
        Condition::Always => true,
        Condition::IfVersion(version) => held.is_some_and(|hit| hit.meta().version == version),
        Condition::IfAbsent => held.is_none(),
    }
}

/// Returns a unique idempotency key that no client will retry with.
pub(super) fn placeholder_idempotency_key(version: Version) -> Arc<str> {
    version.to_string().into()
}

pub(super) fn not_owner_error() -> Error {
    unreachable_error("the node that received the write does not own the key: nothing was written")
}

fn idempotency_key_reused_error() -> Error {
    let message =
        "the idempotency key was used for another write of the key, and nothing was written: give each write its own";
    Error::new(ErrorKind::IdempotencyKeyReused, message)
}

fn version_mismatch_error() -> Error {
    let message = "the key's version does not match the condition: read it and try again";
    Error::new(ErrorKind::VersionMismatch, message)
}
