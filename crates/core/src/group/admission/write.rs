//! Admission of writes, and the final check before they are acknowledged.
//!
//! A write trades each token for the next:
//!
//! ```text
//! not queued:         AdmittedWrite -> Acknowledgement
//! cache only:         AdmittedWrite -> LockedWrite -> Acknowledgement
//! origin or journal:  AdmittedWrite -> LockedWrite -> CommitPermit -> AckPermit -> Acknowledgement
//! ```

use std::{
    collections::BTreeMap,
    future::Future,
    sync::{Arc, atomic::Ordering::SeqCst},
};

use tokio::time::{Instant, timeout_at};

use super::GroupAdmission;
use crate::{
    Error, ErrorKind, Key, Moment, Version,
    flight::Writer,
    group::{
        errors::{unreachable_error, version_mismatch_error},
        fetch::FlightResult,
        limits::DEADLINE_GRACE,
        write_state::{CompletedWrite, UNPROVEN},
    },
    message::{Condition, PeerWrite, WriteOp},
    placement::Slot,
    support::{Rule, is_enabled},
    types::Now,
};

/// The store takes a value up to this size faster than the flight table could let other keys go ahead.
const SHORT_WRITE_LEN_MAX: usize = 4 << 10;

/// Shows that a write was admitted for a slot.
#[derive(Clone, Copy)]
pub(in crate::group) struct AdmittedWrite(Slot);

impl AdmittedWrite {
    pub(in crate::group) fn slot(self) -> Slot {
        self.0
    }
}

/// An admitted write at the front of its key's queue. Dropping it lets the next write run.
pub(in crate::group) struct LockedWrite {
    writer: Writer<FlightResult>,
    held: SlotTerm,
}

impl LockedWrite {
    pub(in crate::group) fn new(writer: Writer<FlightResult>, held: SlotTerm) -> Self {
        Self { writer, held }
    }

    pub(in crate::group) fn slot(&self) -> Slot {
        self.held.slot
    }
}

/// A slot and its term when a write joined the queue. While the term is unchanged, no other node has
/// owned the slot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::group) struct SlotTerm {
    slot: Slot,
    term: Option<Version>,
    /// In a strong group, the number of gaps between proofs. A peer may take over during one without this node's
    /// knowledge.
    proof_gaps: u64,
}

/// Permission to send a write to the origin or the journal, which cannot be undone.
pub(in crate::group) struct CommitPermit {
    /// In a strong group, the time before which no other node can take over without this one's release.
    exclusive_until: Moment,
    /// The number of members that had left or restarted.
    departures: u64,
}

/// A write that ended after its slot had moved. The new owner must be [notified](GroupAdmission::notify_new_owner).
#[derive(Clone, Copy)]
pub(in crate::group) struct MovedWrite {
    /// Whether no peer had claimed the slot when the write ended, so that none inherits its guard.
    is_unclaimed: bool,
    /// After this time, the guard on the new owner may be another write's.
    guarded_until: Moment,
}

/// Called with the version of a successful write before the key's next writer runs, since that writer may be a retry of
/// this one.
pub(in crate::group) type OnSuccess<'a> = &'a (dyn Fn(Version) + Sync);

/// Permission to apply a write to the store. It is only lent out during a final check, under the key's lock.
pub(in crate::group) struct StorePermit {
    now: Moment,
}

impl StorePermit {
    /// Returns the time of the final check.
    #[inline]
    pub(in crate::group) fn now(&self) -> Moment {
        self.now
    }
}

/// Shows that several keys have passed their final check. They stay locked while it is lent out, so a claim hands over
/// all of their writes or none.
pub(in crate::group) struct JointPermit<'a> {
    admission: &'a GroupAdmission,
    pub(in crate::group) now: Now,
}

impl JointPermit<'_> {
    /// Commits the write of one of the keys.
    pub(in crate::group) fn commit(
        &self,
        slot: Slot,
        apply: impl FnOnce(Version, &StorePermit) -> Result<Version, Error>,
    ) -> Result<Acknowledgement, Error> {
        self.admission.apply_with_proof(slot, self.now, apply)
    }
}

/// Permission to [acknowledge](GroupAdmission::acknowledge) a write that reached the origin or the journal.
pub(in crate::group) struct AckPermit {
    /// The write's slot, or `None` if it has moved and its new owner knows of the write.
    slot: Option<Slot>,
}

/// The version of a write that has passed its final check. The owner needs one to report success.
pub(in crate::group) struct Acknowledgement(Version);

impl Acknowledgement {
    /// Repeats the response to an earlier attempt with the same idempotency key.
    pub(in crate::group) fn replay(earlier: &CompletedWrite) -> Result<Self, Error> {
        match earlier.version {
            None => Err(version_mismatch_error()),
            Some(UNPROVEN) => Err(unproven_write_error()),
            Some(version) => Ok(Self(version)),
        }
    }

    pub(in crate::group) fn version(&self) -> Version {
        self.0
    }
}

impl GroupAdmission {
    /// Waits until this node may write a key. Fails without effect if another node serves it or time runs out.
    pub(in crate::group) async fn admit_write(&self, write: &PeerWrite, slot: Slot) -> Result<AdmittedWrite, Error> {
        if let Some(admitted) = self.admit_write_now(write.key.as_bytes(), slot) {
            return Ok(admitted);
        }
        self.cluster.check_may_wait()?;
        self.cache.check_sharding()?;
        let is_active = timeout_at(write.deadline, self.gate.wait_until_active(slot, write.key.as_bytes())).await;
        self.cluster.check_quorum()?;
        match is_active {
            Ok(true) => {}
            Ok(false) => return Err(Error::not_owner()),
            Err(_) => {
                return Err(unreachable_error(
                    "the previous owner has not released the key and may still be writing it: nothing was written",
                ));
            }
        }
        if !self.moves.is_writable(slot) {
            Box::pin(self.moves.wait_until_writable(slot, write.deadline)).await?;
        }
        if self.cache.is_strong() {
            self.wait_for_proof(slot, write.key.as_bytes(), write.deadline).await?;
            return Ok(AdmittedWrite(slot));
        }
        if self.cache.writes_behind() && !matches!(write.op, WriteOp::Invalidate { .. }) {
            self.journal.wait_until_appendable(slot, write.key.as_bytes(), write.deadline).await?;
        }
        // Peers may still serve copies that this node leased to them before it restarted (C4).
        if !self.is_fill(&write.key, write.condition) {
            let lease = self.cache.config().hot_lease;
            self.wait_for_lease_expiry(self.cluster.startup_lease_expiry(lease), write.deadline).await?;
        }
        Ok(AdmittedWrite(slot))
    }

    /// Admits a write for which [`admit_write`](Self::admit_write) would have nothing to wait for.
    #[inline]
    pub(in crate::group) fn admit_write_now(&self, key: &[u8], slot: Slot) -> Option<AdmittedWrite> {
        let is_group_ready =
            !self.cache.writes_behind() && !self.cache.is_sharding_disputed() && self.moves.is_writable(slot);
        let is_owner = || self.gate.is_active_now(slot, key) && self.is_proven(slot);
        (is_group_ready && is_owner() && self.cluster.check_may_wait().is_ok() && self.has_no_old_leases())
            .then_some(AdmittedWrite(slot))
    }

    #[inline]
    fn has_no_old_leases(&self) -> bool {
        if self.has_outlived_old_leases.load(SeqCst) {
            return true;
        }
        let have_ended = self.cluster.startup_lease_expiry(self.cache.config().hot_lease) <= self.cache.now();
        self.has_outlived_old_leases.store(have_ended, SeqCst);
        have_ended
    }

    /// Records the slot's term for a write that is about to join the queue. The later checks compare it to
    /// catch this race:
    ///
    /// 1. The write checks its condition.
    /// 2. The slot moves to a peer, which accepts another write of the key.
    /// 3. The slot moves back. This node is active again, but the condition may no longer hold.
    ///
    /// A guard that comes back with the slot is queued behind the write, which must not run before it either.
    pub(in crate::group) fn record_slot_term(&self, AdmittedWrite(slot): AdmittedWrite) -> SlotTerm {
        self.slot_term(slot)
    }

    fn slot_term(&self, slot: Slot) -> SlotTerm {
        let proof_gaps = if self.cache.is_strong() { self.authority.proof_gap_count() } else { 0 };
        SlotTerm { slot, term: self.ownership.held_term(slot), proof_gaps }
    }

    /// Returns whether this node has kept the slot since the write joined the queue. If not, what it
    /// knows of the key may be outdated, and only the new owner can answer the write.
    pub(in crate::group) async fn has_kept_slot(&self, key: &Key, locked: &LockedWrite) -> bool {
        // A released slot may be waiting to return, which it can't until this write has let its values be parked (H1).
        let term = self.ownership.held_term(locked.slot());
        let is_released = term.is_none() && !self.gate.is_settled_at(locked.slot());
        if is_released || term != locked.held.term {
            return false;
        }
        self.gate.wait_until_claimed(locked.slot()).await;
        self.is_still_active(key, locked.held) && self.is_proven(locked.slot())
    }

    /// Returns whether a write that the origin has just applied outlasted its proof, and a peer may have taken over
    /// without inheriting its guard. That peer may have judged conditions without knowing of the write, so it must not
    /// be reported as a success (A2).
    pub(in crate::group) fn may_have_been_overtaken(&self, locked: &LockedWrite, commit: &CommitPermit) -> bool {
        self.guarded_until(locked.held, commit) <= self.cache.now()
    }

    /// Returns the time before which no node can serve a running write's key without having inherited its guard.
    fn guarded_until(&self, SlotTerm { slot, term, proof_gaps }: SlotTerm, commit: &CommitPermit) -> Moment {
        let had_gap = || self.authority.proof_gap_count() != proof_gaps;
        // Only a release is sure to pass the guard on, and the node that inherited it may have died with it.
        let has_heir = || self.ownership.is_released(slot) && self.cluster.departures() == commit.departures;
        let has_lost_heir = || self.ownership.held_term(slot) != term && !has_heir();
        if !self.cache.is_strong() || had_gap() || self.ownership.lost().contains(slot) || has_lost_heir() {
            return commit.exclusive_until;
        }
        self.authority.proof_expiry()
    }

    /// Checks that a write may still be sent to the origin.
    pub(in crate::group) async fn begin_origin_write(
        &self,
        write: &PeerWrite,
        locked: &LockedWrite,
    ) -> Result<CommitPermit, Error> {
        self.gate.confirm_membership().await;
        self.begin_commit(write, locked)
    }

    /// Assigns a write's version and checks that it may still be sent to the journal.
    pub(in crate::group) async fn begin_journal_write(
        &self,
        write: &PeerWrite,
        locked: &LockedWrite,
    ) -> Result<(CommitPermit, Version), Error> {
        self.gate.confirm_membership().await;
        let version = self.cluster.next_version();
        Ok((self.begin_commit(write, locked)?, version))
    }

    /// Ends a write that has changed nothing here, but that the slot's new owner may know of.
    pub(in crate::group) fn abandon_write(&self, LockedWrite { writer, held }: LockedWrite) -> MovedWrite {
        writer.end(|| self.moved_write(held, Moment::NEVER))
    }

    /// Called under the key's lock, as the write ends.
    fn moved_write(&self, held: SlotTerm, guarded_until: Moment) -> MovedWrite {
        MovedWrite { is_unclaimed: self.ownership.held_term(held.slot) == held.term, guarded_until }
    }

    /// Acknowledges a write that reached the origin or the journal. In a strong group, this fails if the registry's
    /// confirmation that this node owns the key has expired (A2).
    pub(in crate::group) fn acknowledge(
        &self,
        key: &Key,
        version: Version,
        permit: &AckPermit,
    ) -> Result<Acknowledgement, Error> {
        if permit.slot.is_none_or(|slot| self.is_proven(slot)) {
            return Ok(Acknowledgement(version));
        }
        // The current owner may not know of this write. Drop the entry, so that it is reloaded if this node still owns
        // it.
        self.cache.store().remove(key.as_bytes());
        Err(unproven_write_error())
    }

    /// Marks a write as irreversible if this node still owns the slot. The key stays locked for both steps. So if a
    /// peer claims the slot concurrently, either the write fails here, or the peer is told to block the key until the
    /// write ends.
    fn begin_commit(
        &self,
        write: &PeerWrite,
        LockedWrite { writer, held }: &LockedWrite,
    ) -> Result<CommitPermit, Error> {
        check_deadline(write)?;
        let can_commit = || {
            self.is_still_active(&write.key, *held)
                && !self.is_closed.load(SeqCst)
                && self.is_proven(held.slot)
                && self.journal.allows_writes(held.slot)
        };
        let exclusive_until = if self.cache.is_strong() {
            self.authority.authority_until(held.slot).unwrap_or_default()
        } else {
            Moment::NEVER
        };
        let permit = CommitPermit { exclusive_until, departures: self.cluster.departures() };
        if writer.begin_commit(can_commit) { Ok(permit) } else { Err(Error::not_owner()) }
    }

    /// Returns whether this node is still active for `key` under the same term.
    fn is_still_active(&self, key: &Key, held: SlotTerm) -> bool {
        self.gate.is_active_now(held.slot, key.as_bytes()) && self.slot_term(held.slot) == held
    }

    /// Runs the final check and applies a write to the store in one step. Returns `None` if the write has to wait for
    /// other writes or for hot copies. `is_leased` must report the key's leases (P4), which are kept in a higher layer.
    #[inline]
    pub(in crate::group) fn try_commit_unqueued(
        &self,
        (key, op): (&Key, &WriteOp),
        AdmittedWrite(slot): AdmittedWrite,
        read_clocks: impl FnOnce() -> Now,
        is_leased: impl FnOnce(Moment) -> bool,
        apply: impl FnOnce(Version, &StorePermit) -> Result<Version, Error>,
    ) -> Option<Result<Acknowledgement, Error>> {
        let try_apply = || {
            let now = read_clocks();
            if !self.gate.is_active_at(slot, key.as_bytes(), now.moment) {
                return Some(Err(Error::not_owner()));
            }
            if is_leased(now.moment) {
                return None;
            }
            Some(self.apply_with_proof(slot, now, apply))
        };
        let is_short = matches!(op, WriteOp::Put { value, .. } if value.len() <= SHORT_WRITE_LEN_MAX);
        let loads = self.cache.loads();
        if is_short { loads.try_short_write(key, try_apply)? } else { loads.try_write(key, try_apply)? }
    }

    /// Like [`try_commit_unqueued`](Self::try_commit_unqueued), for several keys (P9). Returns `None` if any of them
    /// would have to wait or would fail.
    pub(in crate::group) fn try_lock_unqueued<'k, R>(
        &self,
        mut writes: impl Iterator<Item = (&'k Key, AdmittedWrite)> + Clone,
        commit: impl FnOnce(&JointPermit<'_>) -> Option<R>,
    ) -> Option<R> {
        self.cache.loads().try_write_all(writes.clone().map(|(key, _)| key), || {
            let now = self.cluster.identity().now();
            let is_owner = |(key, AdmittedWrite(slot)): (&Key, AdmittedWrite)| {
                self.gate.is_active_at(slot, key.as_bytes(), now.moment) && self.is_proven(slot)
            };
            if writes.all(is_owner) { commit(&JointPermit { admission: self, now }) } else { None }
        })?
    }

    /// The final check of a queued write that changes only the cache. Applies it if this node has kept the slot.
    pub(in crate::group) async fn commit_to_store(
        &self,
        write: &PeerWrite,
        locked: LockedWrite,
        on_success: OnSuccess<'_>,
        apply: impl FnOnce(Version, &StorePermit) -> Result<Version, Error>,
    ) -> Result<Acknowledgement, Error> {
        self.gate.confirm_membership().await;
        check_deadline(write)?;
        let LockedWrite { writer, held } = locked;
        writer.end(|| {
            if !self.is_still_active(&write.key, held) {
                return Err(Error::not_owner());
            }
            self.apply_with_proof(held.slot, self.cluster.identity().now(), apply)
                .inspect(|ack| on_success(ack.version()))
        })
    }

    /// Like [`commit_to_store`](Self::commit_to_store), for several keys (P9).
    pub(in crate::group) async fn lock_queued<R>(
        &self,
        first_write: Option<&PeerWrite>,
        turns: &BTreeMap<Key, LockedWrite>,
        commit: impl FnOnce(&JointPermit<'_>) -> R,
    ) -> Result<R, Error> {
        self.gate.confirm_membership().await;
        Writer::with_all_locked(turns.values().map(|locked| &locked.writer), || {
            for (key, locked) in turns {
                if !self.is_still_active(key, locked.held) {
                    return Err(Error::not_owner());
                }
                if !self.is_proven(locked.slot()) {
                    return Err(self.no_authority_error());
                }
            }
            // The writes of an edit have one deadline.
            first_write.map(check_deadline).transpose()?;
            Ok(commit(&JointPermit { admission: self, now: self.cluster.identity().now() }))
        })
    }

    /// The final check of a write that was sent to the origin or the journal.
    ///
    /// If this node has kept the slot, `apply` updates the store and returns the write's version if it is known to
    /// have succeeded. Otherwise `on_moved` runs instead, and the caller must
    /// [notify](Self::notify_new_owner) the new owner to get its permit.
    ///
    /// A claim may arrive between this step and that notification, and then finds no guard to inherit. So the replaced
    /// value is dropped here, or the handoff would give it to the new owner as current.
    pub(in crate::group) async fn finish_write(
        &self,
        key: &Key,
        locked: LockedWrite,
        commit: CommitPermit,
        on_success: OnSuccess<'_>,
        apply: impl FnOnce(&StorePermit) -> Option<Version>,
        on_moved: impl FnOnce(),
    ) -> Result<AckPermit, MovedWrite> {
        // This node may have been paused and replaced while it waited. A new member only blocks the slot briefly (W5).
        self.gate.wait_until_claimed(locked.slot()).await;
        let LockedWrite { writer, held } = locked;
        let moved = writer.end(|| {
            let has_slot = self.is_still_active(key, held);
            if !has_slot {
                if is_enabled(Rule::W3) {
                    self.moves.drop_replaced_entry(key, held.slot);
                }
                on_moved();
            } else if let Some(version) = apply(&StorePermit { now: self.cache.now() }) {
                on_success(version);
            }
            (!has_slot).then(|| self.moved_write(held, self.guarded_until(held, &commit)))
        });
        let to_notify = moved.filter(|_| self.cache.writes_behind() || is_enabled(Rule::W3));
        to_notify.map_or(Ok(AckPermit { slot: Some(held.slot) }), Err)
    }

    /// Invalidates the key on its new owner after the slot moved during a write (W3). The
    /// [invalidation](WriteOp::Invalidate) carries an idempotency key only if the write's outcome is known.
    pub(in crate::group) async fn notify_new_owner<F: Future<Output = Result<Option<Version>, Error>>>(
        &self,
        write: &PeerWrite,
        MovedWrite { is_unclaimed, guarded_until }: MovedWrite,
        outcome_key: Option<Arc<str>>,
        route: impl FnOnce(PeerWrite) -> F,
    ) -> Result<AckPermit, Error> {
        let hard_timeout = self.cache.config().hard_timeout;
        // If the quorum doesn't return, the invalidation fails below.
        let _in_time = timeout_at(Instant::now() + hard_timeout, self.gate.wait_for_quorum()).await;
        // A claim that is still to come takes the outcome along, and no guard. A later owner's may be another write's.
        let ends_guard = !is_unclaimed || outcome_key.is_none();
        // In a strong group only a known outcome ends a guard, so it must arrive while that is still this write's.
        let guarded_for = guarded_until.since(self.cache.now());
        let outcome_key = outcome_key.filter(|_| ends_guard && !guarded_for.is_zero());
        let timeout = if outcome_key.is_some() { hard_timeout.min(guarded_for) } else { hard_timeout };
        let invalidate = PeerWrite {
            op: WriteOp::Invalidate { ends_guard },
            condition: Condition::Always,
            idempotency_key: outcome_key,
            deadline: Instant::now() + timeout,
            ..write.clone()
        };
        let indeterminate = |error: Error| {
            let message = format!(
                "the key's owner changed while it was written, and the new owner could not be notified: {}",
                error.message()
            );
            Error::new(ErrorKind::Indeterminate, message)
        };
        route(invalidate).await.map(|_| AckPermit { slot: None }).map_err(indeterminate)
    }

    /// Applies a write to the store. In a strong group, the registry's confirmation that this node owns the slot must
    /// be valid both before and after. Called under the key's lock.
    #[inline]
    fn apply_with_proof(
        &self,
        slot: Slot,
        Now { moment: now, wall_ms }: Now,
        apply: impl FnOnce(Version, &StorePermit) -> Result<Version, Error>,
    ) -> Result<Acknowledgement, Error> {
        let next_version = || self.cluster.identity().next_version_at(wall_ms);
        let apply = || apply(next_version(), &StorePermit { now }).map(Acknowledgement);
        if !self.cache.is_strong() {
            return apply();
        }
        let Some(until) = self.proven_until(slot) else { return Err(self.no_authority_error()) };
        // A concurrent claim is answered only after this step, so the claimer sees the write.
        let ack = apply()?;
        if self.cache.now() < until { Ok(ack) } else { Err(unproven_write_error()) }
    }
}

pub(in crate::group) fn unproven_write_error() -> Error {
    let message = "the node's proof of ownership expired during the write: read the key to see whether it was applied";
    Error::new(ErrorKind::Indeterminate, message)
}

/// Refuses a change whose caller has stopped waiting, and may have written a newer value since (P8).
fn check_deadline(write: &PeerWrite) -> Result<(), Error> {
    if matches!(write.op, WriteOp::Invalidate { .. }) || Instant::now() < write.deadline + DEADLINE_GRACE {
        return Ok(());
    }
    Err(Error::new(ErrorKind::TimedOut, "the deadline passed before the write began: nothing was written"))
}
