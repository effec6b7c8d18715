//! Applies writes to the owner's store. This is the last step of every kind of write, and runs under the keys' locks.

use std::time::Duration;

use super::WritePath;
use crate::{
    Error, Key, Moment, Value, Version,
    group::{
        admission::{Acknowledgement, AdmittedWrite, JointPermit, StorePermit},
        editor::KeptMeta,
        errors::{capacity_error, version_mismatch_error},
    },
    message::{Condition, PeerWrite, WriteOp},
    origin::Origin,
    placement::Slot,
    store::{Inserted, Meta, Provenance, Tier},
    types::Now,
};

/// What a put, a delete or an edit does to the store.
#[derive(Clone, Copy)]
pub(in crate::group) struct StoreWrite<'a> {
    pub(in crate::group) key: &'a Key,
    pub(in crate::group) op: &'a WriteOp,
    pub(in crate::group) condition: Condition,
    pub(in crate::group) kept: KeptMeta,
}

impl<'a> StoreWrite<'a> {
    #[inline]
    pub(in crate::group) fn of(write: &'a PeerWrite) -> Self {
        Self { key: &write.key, op: &write.op, condition: write.condition, kept: KeptMeta::default() }
    }
}

impl WritePath {
    /// Runs the final check and commits, unless the write has to wait for earlier writes of its key, for hot copies or
    /// because `must_queue` says so. That is asked under the key's lock.
    #[inline]
    pub(in crate::group) fn try_commit(
        &self,
        write: StoreWrite<'_>,
        admitted: AdmittedWrite,
        read_clocks: impl FnOnce() -> Now,
        must_queue: impl FnOnce() -> bool,
    ) -> Option<Result<Acknowledgement, Error>> {
        let slot = admitted.slot();
        let is_leased = |now| match self.admission.is_fill(write.key, write.condition) {
            true => self.hot_copies.has_granted_lease(write.key),
            false => self.hot_copies.is_leased(write.key, slot, now),
        };
        let apply = |version, permit: &StorePermit| {
            self.check_room([write].into_iter())?;
            self.apply_to_store(write, slot, version, permit)
        };
        let must_wait = |now| is_leased(now) || must_queue();
        self.admission.try_commit_unqueued((write.key, write.op), admitted, read_clocks, must_wait, apply)
    }

    /// Commits the writes of one edit, whose conditions the caller has checked. Returns the result of each.
    pub(in crate::group) fn commit_together<'a>(
        &self,
        permit: &JointPermit<'_>,
        writes: impl ExactSizeIterator<Item = (StoreWrite<'a>, Slot)>,
    ) -> Vec<Result<Acknowledgement, Error>> {
        let is_joint = writes.len() > 1;
        let commits = writes.map(|(write, slot)| {
            permit.commit(slot, |version, permit| {
                if is_joint && let Some(copies) = &self.copies {
                    copies.note_joint_write(write.key);
                }
                // An earlier one of these writes may have evicted the entry that the condition refers to.
                self.apply_to_store(StoreWrite { condition: Condition::Always, ..write }, slot, version, permit)
            })
        });
        if is_joint { self.cache.joint_commits().run(|| commits.collect()) } else { commits.collect() }
    }

    /// Returns whether the key's entry meets `condition`.
    #[inline]
    pub(in crate::group) fn holds_now(&self, key: &Key, condition: Condition) -> bool {
        if condition == Condition::Always {
            return true;
        }
        let now = self.cache.now();
        is_met(condition, self.cache.store().peek(key.as_bytes(), now).and_then(|hit| hit.current_version(now)))
    }

    /// Returns false if a value is larger than the whole store.
    pub(in crate::group) fn can_hold(&self, write: &StoreWrite<'_>) -> bool {
        match write.op {
            WriteOp::Put { value, .. } => self.cache.store().can_hold(write.key.as_bytes(), value),
            WriteOp::Delete | WriteOp::Invalidate { .. } => true,
        }
    }

    /// Applies a write to the local store if its condition holds. Called under the key's lock in the flight table,
    /// which serializes the key's writes and load completions.
    pub(super) fn apply_to_store(
        &self,
        StoreWrite { key, op, condition, kept }: StoreWrite<'_>,
        slot: Slot,
        version: Version,
        permit: &StorePermit,
    ) -> Result<Version, Error> {
        if let Condition::IfVersion(id) = condition
            && let Some(filled) = self.issuer.redeem((key, op), slot, id, permit)
        {
            return filled;
        }
        let version = kept.version.map_or(version, Version::renewed);
        match op {
            WriteOp::Put { value, ttl } => {
                let now = permit.now();
                let limited = self.origin.get().and_then(|origin| self.limit_stale_windows(origin, value, *ttl));
                let value = limited.as_ref().unwrap_or(value);
                let ttl = ttl.or_else(|| self.cache.put_ttl());
                let fresh_until = kept.fresh_until.unwrap_or_else(|| ttl.map_or(Moment::NEVER, |ttl| now + ttl));
                let keep_until = self.cache.retained_until(Some(value), fresh_until);
                let load_start = kept.load_start.unwrap_or(version.reading());
                let meta = Meta { slot, tier: Tier::Main, version, load_start, fresh_until, keep_until };
                let provenance = if self.cache.has_origin() { Provenance::Loaded } else { Provenance::Put };
                let is_expected = |current| is_met(condition, current);
                match self.cache.store().write_if(key.as_bytes(), (value, provenance), &meta, now, is_expected) {
                    Some(Inserted::Stored) => {}
                    Some(Inserted::TooLarge) => return Err(capacity_error()),
                    None => return Err(version_mismatch_error()),
                }
            }
            WriteOp::Delete | WriteOp::Invalidate { .. } => {
                if !self.holds_now(key, condition) {
                    return Err(version_mismatch_error());
                }
                self.cache.store().remove(key.as_bytes());
                self.cache.stats().invalidations.add(1);
            }
        }
        self.moves.note_write(key, slot);
        self.cache.close_ticket(key);
        Ok(version)
    }

    /// Returns `None` if `value` can be stored as it is. One that has been read back has the windows of a load.
    fn limit_stale_windows(&self, origin: &Origin, value: &Value, ttl: Option<Duration>) -> Option<Value> {
        let is_read_back = origin.reads_back() && !self.cache.writes_behind();
        if is_read_back { None } else { self.origin.without_stale_windows(value, ttl) }
    }
}

/// Returns whether `condition` holds for a key whose value has the version `current`.
#[inline]
pub(super) fn is_met(condition: Condition, current: Option<Version>) -> bool {
    match condition {
        Condition::Always => true,
        Condition::IfVersion(version) => current == Some(version),
        Condition::IfAbsent => current.is_none(),
    }
}
