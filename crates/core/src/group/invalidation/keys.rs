//! [`KeyInvalidator`]: one attempt to invalidate a key on the node that owns it now.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    Error, ErrorKind, Key, Version,
    cluster::{CallFailure::Refused, Cluster},
    group::{
        cache::LocalCache,
        marks::{Cutoff, GroupMarks},
        parts::GroupParts,
        read::ReadPath,
        write::WritePath,
    },
    message::{Condition, PeerWrite, WriteOp, call},
    types::Refusal,
};

/// How long an owner that has just answered may take to say whether it has the group.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The write with which a caller has asked to invalidate a key.
#[derive(Clone)]
pub(in crate::group) struct KeyRemoval {
    pub(in crate::group) op: WriteOp,
    pub(in crate::group) idempotency_key: Option<Arc<str>>,
}

impl KeyRemoval {
    pub(in crate::group) const PLAIN: Self =
        Self { op: WriteOp::Invalidate { ends_guard: false }, idempotency_key: None };

    /// Without an origin a delete has the same effect, and the link carries a condition only for that.
    const CONDITIONAL: Self = Self { op: WriteOp::Delete, idempotency_key: None };
}

/// How an invalidation has ended.
pub(super) enum InvalidationOutcome {
    /// No older value is left. Has the version of the write, if there was one.
    Applied(Option<Version>),
    /// The key has been written since the first attempt, and keeps that value.
    Overtaken,
}

pub(super) struct KeyInvalidator {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    marks: Arc<GroupMarks>,
    reads: Arc<ReadPath>,
    writes: Arc<WritePath>,
}

impl KeyInvalidator {
    pub(super) fn new(parts: &GroupParts, reads: &Arc<ReadPath>, writes: &Arc<WritePath>) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            cache: parts.cache.clone(),
            marks: parts.marks.clone(),
            reads: reads.clone(),
            writes: writes.clone(),
        }
    }

    /// Sends a write that may remove a value.
    ///
    /// In a strong group, a write whose outcome stays unknown makes the cutoff final. If it has removed a value, then it
    /// has also advanced the owner's clock past the cutoff, so no later value can pass for an older one (T6).
    pub(super) async fn remove_value(
        &self,
        key: &Key,
        removal: KeyRemoval,
        condition: Condition,
        cutoff: &mut Cutoff,
        deadline: Instant,
    ) -> Result<InvalidationOutcome, Error> {
        let was_final = cutoff.is_final;
        // This comes first, because the caller may cancel the write.
        cutoff.is_final |= self.cache.is_strong();
        let result = self.remove(key, removal, condition, deadline).await;
        if result.as_ref().is_err_and(|error| error.kind() != ErrorKind::Indeterminate) {
            cutoff.is_final = was_final;
        }
        result
    }

    async fn remove(
        &self,
        key: &Key,
        KeyRemoval { op, idempotency_key }: KeyRemoval,
        condition: Condition,
        deadline: Instant,
    ) -> Result<InvalidationOutcome, Error> {
        let group = self.cache.peer_name().clone();
        let write = PeerWrite { group, key: key.clone(), op, condition, idempotency_key, deadline, trace: None };
        self.writes.attempt_write(write).await.map(InvalidationOutcome::Applied)
    }

    /// Removes the key's value unless it is newer than `cutoff` (T6). Every release and every transport has the
    /// conditional deletes that this uses, and they do no harm however late they arrive.
    ///
    /// A change of ttl keeps the version's timestamp, so it does not make a value newer.
    pub(super) async fn remove_if_older(
        &self,
        key: &Key,
        cutoff: &mut Cutoff,
        deadline: Instant,
    ) -> Result<InvalidationOutcome, Error> {
        match self.try_remove_if_older(key, cutoff, deadline).await? {
            // A get can see a value that the backup lacks, and a crash would then bring back the older one. The second
            // round begins with a delete, whose refusal waits for the backup.
            InvalidationOutcome::Overtaken => self.try_remove_if_older(key, cutoff, deadline).await,
            applied @ InvalidationOutcome::Applied(_) => Ok(applied),
        }
    }

    async fn try_remove_if_older(
        &self,
        key: &Key,
        cutoff: &mut Cutoff,
        deadline: Instant,
    ) -> Result<InvalidationOutcome, Error> {
        // A missing key needs the delete too, which closes its fill ticket and reaches its backup.
        match self.remove(key, KeyRemoval::CONDITIONAL, Condition::IfAbsent, deadline).await {
            Err(error) if error.kind() == ErrorKind::VersionMismatch => {}
            removed => return removed,
        }
        let answer = self.reads.get(key.as_bytes(), deadline.saturating_duration_since(Instant::now())).await?;
        let version = answer.version.ok_or_else(changed_error)?;
        if version.reading() > cutoff.time {
            let note = |reading| cutoff.allow_for_clock(reading, &self.cluster);
            // The owner has just answered, and another member that is down must not hold up this key.
            let _unheard = self.marks.read_clocks(&self.cluster.view(), deadline, note).await;
        }
        if version.reading() > cutoff.time {
            return Ok(InvalidationOutcome::Overtaken);
        }
        match self.remove_value(key, KeyRemoval::CONDITIONAL, Condition::IfVersion(version), cutoff, deadline).await {
            Err(error) if error.kind() == ErrorKind::VersionMismatch => Err(changed_error()),
            removed => removed,
        }
    }

    /// Returns whether an owner that did not know the group has nothing to invalidate (T7). It says the same if it
    /// shards the group differently, or is about to open it and to receive its entries.
    pub(super) async fn has_owner_without_group(&self, key: &Key, deadline: Instant) -> bool {
        // Without claims, no entries move.
        if !self.cluster.uses_claims() {
            return true;
        }
        let view = self.cluster.view();
        let started_at = self.cache.now();
        let Some(owner) = view.owner(self.cache.slot_of(key), key.as_bytes()) else { return false };
        let probe = call::revoke(self.cache.peer_name().clone(), key.clone());
        let reply = self.cluster.ask(&owner.name, probe, PROBE_TIMEOUT).await;
        matches!(reply, Err(Refused(Refusal::NoGroup)))
            && matches!(self.cache.ask_for_other_layout(&owner.name).await, Ok(None))
            && self.marks.confirm_members(&view, started_at, deadline).await.is_ok()
            && self.cluster.peek_view().number() == view.number()
    }
}

fn changed_error() -> Error {
    Error::new(ErrorKind::Indeterminate, "the key changed during the attempt")
}
