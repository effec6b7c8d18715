//! Puts and edits that finish at once, because this node owns the key and has nothing to wait for (P9).
//!
//! Such an edit bypasses the key's write queue. It commits only if the entry has not changed since the edit read it,
//! and no handoff could replace the entry. Otherwise the edit has no effect, and its caller takes the queued path,
//! where edits cannot starve each other.

use std::{slice, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;

use super::{EditPath, check_results_len, timed_out_error};
use crate::{
    Error, ErrorKind, Key, Value,
    group::{
        admission::AdmittedWrite,
        editor::{Draft, EditScope, KeptMeta, ScopedEditor, without_panics},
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

    /// Runs an editor's `steps`. Returns `None` if that has had no effect, and the edit has to be queued.
    pub(super) async fn edit_in_place(
        &self,
        editor: &dyn ScopedEditor,
        (key, steps): (&[u8], &[u8]),
        deadline: Instant,
        results_len_max: usize,
    ) -> Option<Result<Bytes, Error>> {
        if !matches!(editor.scope(steps), Ok(EditScope::Key)) {
            return None;
        }
        let apply = |draft: &mut Draft| {
            let results = editor.apply(steps, slice::from_mut(draft))?;
            check_results_len(&results, results_len_max)?;
            if Instant::now() < deadline { Ok(results) } else { Err(timed_out_error()) }
        };
        self.in_place(key)?.edit(apply).await
    }
}

impl KeyInPlace<'_> {
    /// Like [`Group::put`](crate::Group::put).
    #[must_use]
    pub fn put(self, value: Value, ttl: Option<Duration>, condition: Condition) -> Option<Result<(), Error>> {
        let (path, admitted) = (self.path, self.admitted);
        let write = self.into_write(WriteOp::Put { value, ttl }, condition, Instant::now());
        if let Err(error) = path.writes.check_write(&write) {
            return Some(Err(error));
        }
        let committed = path.writes.commit_in_place(&write, KeptMeta::default(), admitted, || false)?;
        Some(path.writes.count_write(committed).map(drop))
    }

    /// Like [`Group::edit`](crate::Group::edit), with `apply` as the editor.
    pub async fn edit<R>(self, apply: impl FnOnce(&mut Draft) -> Result<R, Error>) -> Option<Result<R, Error>> {
        self.path.editors.run_if_free(|start| self.edit_now(apply, start)).await
    }

    fn edit_now<R>(
        self,
        apply: impl FnOnce(&mut Draft) -> Result<R, Error>,
        start: Instant,
    ) -> Option<Result<R, Error>> {
        let (path, admitted, slot) = (self.path, self.admitted, self.admitted.slot());
        // The commit checks for queued writes again. This check only saves running the editor twice.
        path.cache.loads().unless_guarded(&self.key, || ())?;
        let (mut draft, condition, stored) = path.stored_draft(&self.key).ok()?;
        // The slot may have left between the admission and the read, and taken the entry along.
        if !path.admission.is_store_authoritative(slot) {
            return None;
        }
        let results = without_panics(|| apply(&mut draft));
        let kept = stored.map(|stored| draft.kept_of(stored)).unwrap_or_default();
        let Some(op) = draft.into_op().filter(|_| results.is_ok()) else { return Some(results) };
        let write = self.into_write(op, condition, start);
        if let Err(error) = path.writes.check_write(&write) {
            return Some(Err(error));
        }
        // If the slot has left and returned meanwhile, a newer value may still be on its way here.
        match path.writes.commit_in_place(&write, kept, admitted, || path.handoff.is_open(slot))? {
            Err(error) if error.kind() == ErrorKind::VersionMismatch => None,
            committed => Some(path.writes.count_write(committed).and(results)),
        }
    }

    fn into_write(self, op: WriteOp, condition: Condition, deadline: Instant) -> PeerWrite {
        let (group, key) = (self.path.cache.name().clone(), self.key);
        PeerWrite { group, key, op, condition, idempotency_key: None, deadline, trace: None }
    }
}
