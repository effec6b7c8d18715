//! [`GroupJournal`]: a group's unflushed write-behind records, as its gets and writes see them (B1 to B6).

mod replicas;

use std::{collections::HashSet, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

pub(crate) use self::replicas::{CoverageLease, RecordDurability, Replicas, unconfirmed_replica_error};
pub use self::replicas::{RecordStats, UNFLUSHED_PART};
use super::{
    cache::LocalCache, errors::unreachable_error, fetch::LoadRole, fingerprint::WriteFingerprint, host::GroupHost,
};
use crate::{
    Change, Error, ErrorKind, Key, Version,
    message::{Condition, Holder, Mark, PeerWrite, Record, RecordId, RecordKey, Settled, Settlement},
    ownership::{SlotGate, SlotPhase},
    placement::Slot,
    support::{Rule, is_enabled},
};

/// How long a request waits for records to be recovered from peers. A healthy peer replies within milliseconds.
const RECOVERY_WAIT: Duration = Duration::from_secs(2);

/// The retry hint for a write that was rejected because too much data is waiting to be flushed.
const UNFLUSHED_RETRY: Duration = Duration::from_secs(1);

/// In a group without write-behind, it has no records and never waits.
pub(super) struct GroupJournal {
    gate: Arc<SlotGate>,
    cache: Arc<LocalCache>,
    replicas: Option<Arc<dyn Replicas>>,
    /// Keys whose flush has succeeded, but whose cached value the origin may not have. It holds no more than the
    /// flushes that wait to be settled.
    doubtful: Mutex<HashSet<Key>>,
}

impl GroupJournal {
    pub(super) fn new(host: &GroupHost, cache: &Arc<LocalCache>, replicas: Option<Arc<dyn Replicas>>) -> Self {
        Self { gate: host.gate.clone(), cache: cache.clone(), replicas, doubtful: Mutex::default() }
    }

    /// Returns `None` unless the group uses write-behind.
    #[inline]
    pub(super) fn replicas(&self) -> Option<&dyn Replicas> {
        self.replicas.as_deref()
    }

    fn has_recovered(&self, slot: Slot) -> bool {
        self.replicas().is_none_or(|replicas| replicas.has_recovered_slot(self.cache.name(), slot))
    }

    /// Returns whether the state of the journal, if any, allows writes in `slot` (B1).
    pub(super) fn allows_writes(&self, slot: Slot) -> bool {
        self.replicas().is_none_or(|replicas| replicas.can_accept_records(self.cache.name(), slot))
    }

    /// Waits until this node has fetched all unflushed writes of `slot` from its peers, or no longer serves it (B4,
    /// B6).
    pub(super) async fn wait_for_records(&self, slot: Slot, key: &[u8], deadline: Instant) -> Result<(), Error> {
        self.wait_until(slot, key, deadline, || self.has_recovered(slot)).await
    }

    /// Waits until this node has all unflushed writes of `slot` and can copy new ones to a peer (B1).
    pub(super) async fn wait_until_appendable(&self, slot: Slot, key: &[u8], deadline: Instant) -> Result<(), Error> {
        self.wait_until(slot, key, deadline, || self.allows_writes(slot)).await
    }

    async fn wait_until(
        &self,
        slot: Slot,
        key: &[u8],
        deadline: Instant,
        is_met: impl Fn() -> bool + Sync,
    ) -> Result<(), Error> {
        let Some(replicas) = self.replicas().filter(|_| !is_met()) else { return Ok(()) };
        let is_ready = || is_met() || self.is_served_elsewhere(slot, key);
        let until = deadline.min(Instant::now() + RECOVERY_WAIT);
        timeout_at(until, replicas.wait_for_records(&is_ready)).await.map_err(|_| {
            unreachable_error(
                "writes of the key may still be on other members: retry, and if any are down, start those again or let this node take over without them",
            )
        })
    }

    fn is_served_elsewhere(&self, slot: Slot, key: &[u8]) -> bool {
        self.gate.phase(slot, key) == SlotPhase::Inactive
    }

    /// Returns the version of the newest local record for `key`.
    #[inline]
    pub(super) fn newest_version(&self, key: &Key) -> Option<Version> {
        let replicas = self.replicas()?;
        replicas.newest_version(&RecordKey::new(self.cache.name().clone(), key.clone()))
    }

    /// Returns whether `key` is known to have no unflushed record, so that it can be loaded from the origin.
    pub(super) fn has_no_record(&self, key: &Key, slot: Slot) -> bool {
        self.has_recovered(slot) && self.newest_version(key).is_none()
    }

    /// Reads the newest local record for `key`.
    pub(super) async fn read_record(&self, key: &Key) -> Result<Option<Record>, Error> {
        match self.replicas() {
            Some(replicas) if is_enabled(Rule::B3) && self.newest_version(key).is_some() => {
                replicas.newest_record(RecordKey::new(self.cache.name().clone(), key.clone())).await
            }
            _ => Ok(None),
        }
    }

    /// Returns how long this node may assume that it has a copy of every unflushed write of `slot`. With `None` it must
    /// not answer for the unreachable owner, because it could miss a write (S1).
    pub(super) fn replica_coverage(&self, slot: Slot, role: LoadRole) -> Option<CoverageLease> {
        let replicas = self.replicas().filter(|_| role == LoadRole::StandIn)?;
        replicas.coverage_lease(self.cache.name(), slot, self.cache.config().hot_lease)
    }

    pub(super) fn has_lost_coverage(&self, coverage: &CoverageLease) -> bool {
        self.replicas().is_some_and(|replicas| !replicas.is_coverage_valid(coverage))
    }

    /// Evaluates a write's condition against the key's newest record. Returns `None` if there is no record.
    pub(super) async fn check_condition(&self, write: &PeerWrite) -> Result<Option<bool>, Error> {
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

    /// Rejects a write if the journal has failed or the group's limit on unflushed bytes would be exceeded (B3).
    pub(super) fn check_room(&self, change: &Change) -> Result<(), Error> {
        let Some(replicas) = self.replicas() else { return Ok(()) };
        if let Some(failure) = replicas.journal_failure() {
            return Err(failure);
        }
        let len = match change {
            Change::Put(value) => value.len_with_tags() as u64,
            Change::Delete => 0,
        };
        let max = self.cache.config().capacity_bytes / UNFLUSHED_PART;
        if replicas.record_stats(self.cache.name()).pending_bytes + len <= max {
            return Ok(());
        }
        let message = "too much data is waiting to be written to the origin for the group's capacity: try again later";
        Err(Error::new(ErrorKind::Overloaded, message).with_retry_after(UNFLUSHED_RETRY))
    }

    /// Discards the record of a repeated write, unless this node has the slot again or keeps it for the new owner.
    pub(super) async fn retire_record(&self, id: RecordId, is_replaced: bool) -> Result<(), Error> {
        let Some(replicas) = self.replicas() else { return Ok(()) };
        if is_replaced {
            return replicas.discard(id, None).await;
        }
        if self.is_served_elsewhere(id.place.slot, id.place.key.as_bytes()) {
            return replicas.discard(id, Some(Holder::Owner)).await;
        }
        replicas.schedule_flush(&id);
        Ok(())
    }

    /// Makes [`settle`](Self::settle) return `key` even though its flush has succeeded.
    pub(super) fn invalidate_once_settled(&self, key: Key) {
        self.doubtful.lock().insert(key);
    }

    /// Persists the outcomes of flushed writes, and returns those whose bytes the origin may not have.
    pub(super) async fn settle(&self, settlements: Vec<Settlement>) -> Result<Vec<Settlement>, Error> {
        let Some(replicas) = self.replicas() else { return Ok(Vec::new()) };
        let is_doubtful = |it: &&Settlement| it.how != Settled::Flushed || self.doubtful.lock().contains(&it.key);
        let to_invalidate = Vec::from_iter(settlements.iter().filter(is_doubtful).cloned());
        let (mut marks, mut dead_letters) = (Vec::new(), Vec::new());
        for Settlement { key, version, how } in settlements {
            let location = RecordKey::new(self.cache.name().clone(), key);
            match how {
                Settled::Flushed | Settled::Conflict => marks.push(Mark::new(location, version)),
                Settled::Refused(reason) => dead_letters.push((location.at(version), reason)),
            }
        }
        let letter_count = dead_letters.len() as u64;
        // Every step is safe to retry. Record the finished writes first, because that frees space on a full disk.
        if !marks.is_empty() {
            replicas.settle(self.cache.name(), marks).await?;
        }
        if !dead_letters.is_empty() {
            replicas.bury(self.cache.name(), dead_letters).await?;
        }
        self.cache.stats().dead_letters.add(letter_count);
        let mut doubtful = self.doubtful.lock();
        for settlement in &to_invalidate {
            doubtful.remove(&settlement.key);
        }
        Ok(to_invalidate)
    }

    /// Fails if this node has write-behind records of the group, or is about to.
    pub(super) fn check_flushed(&self) -> Result<(), Error> {
        let Some(replicas) = self.replicas() else { return Ok(()) };
        // In the order in which a write passes through them.
        let committing = self.cache.loads().committing_keys(|_| true).len() as u64;
        let stats = replicas.record_stats(self.cache.name());
        match committing + stats.pending + stats.copies {
            0 => Ok(()),
            count => {
                let name = self.cache.name();
                let message = format!(
                    "group {name:?} has {count} unflushed writes: stop writing, and remove it once they are flushed"
                );
                Err(Error::new(ErrorKind::Invalid, message))
            }
        }
    }
}

/// Returns the error for a node that cannot answer for an unreachable owner because it may lack recent writes.
pub(super) fn incomplete_replica_error() -> Error {
    unreachable_error("the owner of the key can't be reached, and the stand-in may be missing recent writes: try again")
}
