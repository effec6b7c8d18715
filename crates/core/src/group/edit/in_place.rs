//! Puts and edits that finish at once, because this node owns the key and nothing has to be waited for (P9).
//!
//! Such an edit takes no turn in the key's queue. It commits on the condition that the entry is still the one that it
//! has read, and that the slot has stayed here. Otherwise it has no effect, and its caller takes the queued path, where
//! edits cannot starve each other.

use std::time::Duration;

use tokio::time::Instant;

use super::EditPath;
use crate::{
    Error, ErrorKind, Key, Value,
    group::{
        admission::AdmittedWrite,
        editor::{Draft, KeptMeta, without_panics},
    },
    message::{Condition, PeerWrite, WriteOp},
};

/// A key that this node may write right now. A method that returns `None` has had no effect.
pub struct KeyInPlace<'a> {
    path: &'a EditPath,
    key: Key,
    admitted: AdmittedWrite,
}

impl EditPath {
    pub(in crate::group) fn in_place(&self, key: &[u8]) -> Option<KeyInPlace<'_>> {
        let admitted = self.writes.admit_in_place(key)?;
        Some(KeyInPlace { path: self, key: Key::copy_from(key).ok()?, admitted })
    }
}

impl KeyInPlace<'_> {
    /// Like [`Group::put`](crate::Group::put).
    #[must_use]
    pub fn put(self, value: Value, ttl: Option<Duration>, condition: Condition) -> Option<Result<(), Error>> {
        let (path, admitted) = (self.path, self.admitted);
        let write = self.into_write(WriteOp::Put { value, ttl }, condition);
        if let Err(error) = path.writes.check_write(&write) {
            return Some(Err(error));
        }
        let committed = path.writes.commit_in_place(&write, KeptMeta::default(), admitted, || false)?;
        Some(path.writes.count_write(committed).map(drop))
    }

    /// Like [`Group::edit`](crate::Group::edit), with `apply` as the editor.
    pub async fn edit<R>(self, apply: impl FnOnce(&mut Draft) -> Result<R, Error>) -> Option<Result<R, Error>> {
        self.path.editors.run_if_free(|| self.edit_now(apply)).await
    }

    fn edit_now<R>(self, apply: impl FnOnce(&mut Draft) -> Result<R, Error>) -> Option<Result<R, Error>> {
        let (path, admitted, slot) = (self.path, self.admitted, self.admitted.slot());
        let term = path.admission.record_slot_term(admitted);
        // The commit checks for leases and queued writes again. This check only saves running the editor twice.
        let is_leased = path.cache.loads().unless_guarded(&self.key, || path.hot_copies.is_leased(&self.key, slot))?;
        if is_leased || !path.admission.is_store_authoritative(slot) {
            return None;
        }
        let (mut draft, condition, stored) = path.stored_draft(&self.key).ok()?;
        // The slot may have left between the first check and the read, and taken the entry along.
        if !path.admission.is_store_authoritative(slot) {
            return None;
        }
        let results = without_panics(|| apply(&mut draft));
        let kept = stored.map(|stored| draft.kept_of(stored)).unwrap_or_default();
        let Some(op) = draft.into_op().filter(|_| results.is_ok()) else { return Some(results) };
        let write = self.into_write(op, condition);
        if let Err(error) = path.writes.check_write(&write) {
            return Some(Err(error));
        }
        let has_moved = || path.admission.record_slot_term(admitted) != term;
        match path.writes.commit_in_place(&write, kept, admitted, has_moved)? {
            Err(error) if error.kind() == ErrorKind::VersionMismatch => None,
            committed => Some(path.writes.count_write(committed).and(results)),
        }
    }

    fn into_write(self, op: WriteOp, condition: Condition) -> PeerWrite {
        let (group, key, deadline) = (self.path.cache.name().clone(), self.key, Instant::now());
        PeerWrite { group, key, op, condition, idempotency_key: None, deadline, trace: None }
    }
}
