//! How the owner of a key carries a write out (rules P1 to P7).
//!
//! Most writes take one step: nothing has to be waited for, and what is under way for the key is detached, the condition judged, the
//! version taken and the value replaced under the key's lock in the flight table. Others have to wait: for those who came
//! before, for the origin, for copies elsewhere to be gone. They queue, and while they do the key is guarded: no load of it begins, is
//! kept, or gets a lease. Such a write goes on if its caller goes away, as what it has begun can't be undone.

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

/// How long the confirmation of a revocation is waited for before it is asked for again: it takes a busy node milliseconds.
const REVOKE_TIMEOUT: Duration = Duration::from_millis(250);

/// The pause before that.
const REVOKE_BACKOFF: Duration = Duration::from_millis(20);

/// How much longer than a write may take its end is waited for: within it, a write that did nothing says so.
const DEADLINE_GRACE: Duration = Duration::from_millis(100);

/// A slot, and the term under which this node had it when a write had its turn. While that is the same, nobody else had the slot.
#[derive(Clone, Copy)]
pub(super) struct SlotTerm {
    pub(super) slot: Slot,
    term: Option<Version>,
}

/// Called with the version of a write that succeeded, before the key's next writer has its turn: that may be a repetition of this write.
pub(super) type OnSuccess<'a> = &'a (dyn Fn(Version) + Sync);

/// What the origin said of a change.
enum OriginOutcome {
    /// It is made.
    Done,
    /// It is not.
    Refused(Error),
    /// It is not, and the origin has a newer version.
    Conflict,
    /// Nobody knows.
    Unknown(Error),
}

impl Group {
    /// Carries out a write of a key that this node owns, and counts it.
    pub(super) async fn write_as_owner(&self, mut write: PeerWrite, slot: Slot) -> Result<Version, Error> {
        let has_slot = self.wait_until_writable(&write, slot).await;
        // Not before: what the key is guarded for comes with the slot.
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

    /// Does a write that has to wait. It goes on without its caller.
    fn spawn_queued_write(&self, write: PeerWrite, slot: Slot) -> BoxFuture<'static, Result<Version, Error>> {
        let (group, deadline) = (self.clone(), write.deadline);
        Box::pin(async move {
            let queued = tokio::spawn(async move { group.write_queued(&write, slot).await });
            match timeout_at(deadline + DEADLINE_GRACE, queued).await {
                Ok(Ok(done)) => done,
                Ok(Err(_)) | Err(_) => Err(Error::new(
                    ErrorKind::Indeterminate,
                    "the deadline passed while the key was written: read it to see whether that was done",
                )),
            }
        })
    }

    /// Waits until this node acts for the slot, and what its earlier incarnation may have lent has run out (rule C4).
    async fn wait_until_writable(&self, write: &PeerWrite, slot: Slot) -> Result<(), Error> {
        let node = &self.0.node;
        match timeout_at(write.deadline, node.wait_until_active(slot, write.key.as_bytes())).await {
            Ok(true) => {}
            Ok(false) => return Err(not_owner_error()),
            Err(_) => {
                return Err(unreachable_error(
                    "the node that had the key before has not let it go, and may be writing it: nothing was written",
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

    /// Waits for a moment after which nothing that this node did not lend itself is held any more.
    async fn wait_for_lease_expiry(&self, until: Moment, deadline: Instant) -> Result<(), Error> {
        let left = until.since(self.now());
        if left.is_zero() {
            return Ok(());
        }
        if Instant::now() + left > deadline {
            let message =
                "other nodes may hold copies of the key for longer than this write may take: nothing was written";
            return Err(unreachable_error(message));
        }
        sleep(left).await;
        Ok(())
    }

    /// Whether this node has had a slot all the time since then. If it went away and came back, others may have written its keys meanwhile.
    pub(super) fn is_term_current(&self, SlotTerm { slot, term }: SlotTerm) -> bool {
        self.0.node.ownership().held_term(slot) == term
    }

    /// Whether this node acts for a key whose slot it has kept.
    pub(super) fn is_still_active(&self, key: &Key, held: SlotTerm) -> bool {
        self.0.node.is_active_now(held.slot, key.as_bytes()) && self.is_term_current(held)
    }

    /// Whether a write may leave this node for good, once this node is [awake](crate::Node::confirm_membership). If it stood still since the write's turn came,
    /// others may have acted in its place: then the slot has come back under another term, and the condition is judged anew.
    pub(super) fn can_commit(&self, key: &Key, held: SlotTerm) -> bool {
        self.is_still_active(key, held) && self.is_proven(held.slot)
    }

    /// Does a write that has to wait for nothing. `None`: this one has to.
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

    /// Whether others may hold copies of a key.
    fn is_leased(&self, key: &Key, slot: Slot) -> bool {
        if !is_enabled(Rule::P4) {
            return false;
        }
        let now = self.now();
        self.0.leases.is_leased(key, now) || now < self.0.node.ownership().inherited_lease_expiry(slot, now)
    }

    /// Does a write that has to wait.
    async fn write_queued(&self, write: &PeerWrite, slot: Slot) -> Result<Version, Error> {
        let Self(inner) = self;
        // From here on the key is guarded (rule P2).
        let Some(mut writer) = inner.loads.write(&write.key) else {
            let message = "too many writes of the key are waiting for their turns: try again";
            return Err(Error::new(ErrorKind::Overloaded, message).with_retry_after(Duration::from_secs(1)));
        };
        if timeout_at(write.deadline, writer.turn()).await.is_err() {
            let message = "the deadline passed while other writes of the key were done: nothing was written, try again";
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
            // The end of a former owner's write may be told under that write's key, which says nothing of what it wrote.
            let fingerprint = (!matches!(write.op, WriteOp::Invalidate { .. })).then_some(fingerprint);
            inner.idempotency.insert(&write.key, id, CompletedWrite { version: outcome, fingerprint }, self.now());
        };
        let result = self.write_locked(write, held, writer, &|version| remember(Some(version))).await;
        match &result {
            // It may have ended at another owner.
            Ok(version) => remember(Some(*version)),
            Err(error) if error.kind() == ErrorKind::VersionMismatch => remember(None),
            // It may be done another time.
            Err(_) => {}
        }
        result
    }

    /// Does a write whose turn it is: the condition, the origin, copies elsewhere; then, in one step, its own store.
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
        // The copies elsewhere go whatever came of it, however long that takes: the origin was asked.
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
                let message = format!("the origin was asked to write and may have done so or not: {}", error.message());
                Err(Error::new(ErrorKind::Indeterminate, message))
            }
        }
    }

    /// Has the origin make the change (rule P3). The version that it is made under is the write's.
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
        // Either this sees that the slot was claimed, or who claims it is told of the write.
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

    /// What an outcome at the origin means for this node's store. Called under the key's lock.
    fn apply_origin_outcome(&self, write: &PeerWrite, slot: Slot, version: Version, origin_outcome: &OriginOutcome) {
        let Self(inner) = self;
        match origin_outcome {
            OriginOutcome::Refused(_) => {}
            OriginOutcome::Done => {
                // The condition was judged when the write had its turn, and nobody else had one since.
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

    /// The slot went to another node while the origin was written: that one drops what it has loaded of the key since (rule W3). If it is known
    /// what came of the write, it is told so [by a key](WriteOp::Invalidate).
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
            let message =
                format!("the key's owner changed while it was written, and could not be told: {}", error.message());
            Error::new(ErrorKind::Indeterminate, message)
        };
        self.route_write(invalidate).await.map(drop).map_err(indeterminate)
    }

    /// Sees to it that what a condition depends on is known (rule P7), and judges it.
    async fn check_condition(&self, write: &PeerWrite, slot: Slot) -> Result<(), Error> {
        if let Some(is_met) = self.check_condition_on_record(write).await? {
            return if is_met { Ok(()) } else { Err(version_mismatch_error()) };
        }
        self.pull_from_previous_owner(&write.key, slot).await?;
        let (held, now) = (self.peek_main(&write.key), self.now());
        let is_known = !self.has_origin() || held.as_ref().is_some_and(|hit| now < hit.meta().fresh_until);
        match write.condition {
            // The origin has the last word on what a get would find.
            Condition::IfAbsent if !is_known => match self.read_uncached(&write.key, write.deadline).await? {
                Some(_) => Err(version_mismatch_error()),
                None => Ok(()),
            },
            condition if is_condition_met(condition, held.as_ref(), now) => Ok(()),
            _ => Err(version_mismatch_error()),
        }
    }

    /// What is held of a key as its owner.
    pub(super) fn peek_main(&self, key: &Key) -> Option<Hit> {
        let hit = self.0.store.peek(key.as_bytes(), self.now())?;
        (hit.meta().tier == Tier::Main).then_some(hit)
    }

    /// Sees to it that no copy is left elsewhere: has them dropped, or waits until they have run out (rule P4). Without a deadline
    /// that takes as long as the longest lease.
    pub(super) async fn end_leases(&self, key: &Key, slot: Slot, deadline: Option<Instant>) -> Result<(), Error> {
        let Self(inner) = self;
        if !is_enabled(Rule::P4) {
            return Ok(());
        }
        let deadline = deadline.unwrap_or_else(|| Instant::now() + super::HOT_LEASE_MAX + DEADLINE_GRACE);
        // Those who lent before this node had the slot did not say to whom.
        self.wait_for_lease_expiry(inner.node.ownership().inherited_lease_expiry(slot, self.now()), deadline).await?;
        let Some(KeyLease { holders, expires_at, departures, .. }) = inner.leases.get(key, self.now()) else {
            return Ok(());
        };
        // Who has left can't be asked.
        if departures != inner.node.departures() || !self.revoke(key, holders.as_deref(), expires_at).await {
            self.wait_for_lease_expiry(expires_at, deadline).await?;
        }
        inner.leases.remove(key);
        Ok(())
    }

    /// Has copies dropped; whether all holders confirmed it before they `end`ed.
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

    /// The owner of a key ends this node's lease on it, or one that is on its way here (rule P5). More than one is meant may go:
    /// that costs a question.
    pub(crate) fn handle_revoke(&self, key: &Key) {
        let Self(inner) = self;
        let drop_copy = || inner.store.remove_if(key.as_bytes(), |hit| hit.meta().tier == Tier::Hot);
        if is_enabled(Rule::P5) {
            // Whatever question is under way may bring what was lent.
            inner.remote_gets.try_write(key, drop_copy);
        } else {
            drop_copy();
        }
    }

    /// Replaces or drops what this node's store has, if the condition is met. Called under the key's lock in the flight table, under which
    /// writes to a key and landings of its loads all run.
    pub(super) fn apply_to_store(&self, write: &PeerWrite, slot: Slot, version: Version) -> Result<Version, Error> {
        let Self(inner) = self;
        let (key, now) = (&write.key, self.now());
        // Before the store makes room for a value: what the condition is about might be evicted for it.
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
                // Unlike `insert`, it keeps what there is if the value is too large.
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

/// Whether what is held of a key meets a condition.
fn is_condition_met(condition: Condition, held: Option<&Hit>, now: Moment) -> bool {
    let held =
        held.filter(|hit| hit.meta().tier == Tier::Main && hit.bytes().is_some() && now < hit.meta().fresh_until);
    match condition {
        Condition::Always => true,
        Condition::IfVersion(version) => held.is_some_and(|hit| hit.meta().version == version),
        Condition::IfAbsent => held.is_none(),
    }
}

/// An idempotency key that nobody repeats a write by.
pub(super) fn placeholder_idempotency_key(version: Version) -> Arc<str> {
    version.to_string().into()
}

pub(super) fn not_owner_error() -> Error {
    unreachable_error("the node that was asked does not have the key: nothing was written")
}

fn idempotency_key_reused_error() -> Error {
    let message =
        "the idempotency key was used for another write of the key, and nothing was written: give each write its own";
    Error::new(ErrorKind::IdempotencyKeyReused, message)
}

fn version_mismatch_error() -> Error {
    let message = "the key has another version than the condition names: read it and try again";
    Error::new(ErrorKind::VersionMismatch, message)
}
