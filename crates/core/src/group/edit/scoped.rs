//! Edits that read a part of a value, or that change several keys together (P10).

use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::time::{Instant, timeout_at};

use super::{EditPath, check_results_len, timed_out_error};
use crate::{
    Error, ErrorKind, Key,
    cluster::KeyRoute,
    group::{
        answer::Answer,
        editor::{Draft, ScopedEditor},
        write::WriteBatch,
    },
    message::{Condition, ControlCall, EDIT_RESULTS_LEN_MAX, EditCall, PeerWrite, WriteOp},
    placement::Slot,
    store::Tier,
};

/// The most keys in one edit. Each of them is closed to other writes until the edit has the turns of all.
pub const EDITED_KEYS_MAX: usize = 64;

impl EditPath {
    pub(in crate::group) fn is_remote(&self, key: &[u8]) -> bool {
        matches!(self.admission.locate_owner(Slot::of(self.cache.name(), key), key), KeyRoute::Remote(_))
    }

    /// Returns `None` if the owner is this node, or has failed for any reason.
    pub(in crate::group) async fn read_at_owner(&self, call: EditCall) -> Option<Bytes> {
        let (route, deadline) =
            (self.admission.locate_owner(self.cache.slot_of(&call.key), call.key.as_bytes()), call.deadline);
        let KeyRoute::Remote(owner) = route else { return None };
        owner.edit(self.cluster.control_message(ControlCall::Edit(call)), deadline).await.ok()
    }

    /// Runs the editor on the answer to an ordinary get, so a read has the guarantees of a get and waits for no write.
    pub(super) async fn serve_read(&self, editor: &dyn ScopedEditor, call: &EditCall) -> Result<Bytes, Error> {
        let timeout = call.deadline.saturating_duration_since(Instant::now());
        let draft = Draft::of_answer(self.reads.get(call.key.as_bytes(), timeout).await?);
        let results = self.editors.run(editor, &call.steps, &mut [draft]).await?;
        check_results_len(&results, EDIT_RESULTS_LEN_MAX).map(|()| results)
    }

    /// Edits `keys`, which this node owns, in one step.
    pub(super) async fn edit_together(
        &self,
        editor: &dyn ScopedEditor,
        call: &EditCall,
        keys: &[Key],
        results_len_max: usize,
    ) -> Result<Bytes, Error> {
        let slot = self.cache.slot_of(&call.key);
        let is_wrong = |(index, key)| self.cache.slot_of(key) != slot || keys[..index].contains(key);
        if keys.is_empty() || keys.len() > EDITED_KEYS_MAX || keys.iter().enumerate().any(is_wrong) {
            let message = format!("an edit takes up to {EDITED_KEYS_MAX} different keys with one hash tag");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let edit = self.retry_edit(call, || self.try_edit_together(editor, call, keys, results_len_max));
        let (results, mut batch) = timeout_at(call.deadline, edit).await.map_err(|_| timed_out_error())??;
        batch.finish_all(call.deadline).await.map(|()| results)
    }

    /// Returns the results and the batch that they have to wait for, or `None` to start over.
    async fn try_edit_together(
        &self,
        editor: &dyn ScopedEditor,
        call: &EditCall,
        keys: &[Key],
        results_len_max: usize,
    ) -> Result<Option<(Bytes, WriteBatch<'_>)>, Error> {
        let slot = self.cache.slot_of(&call.key);
        let write_of = |key: &Key, op| PeerWrite { key: key.clone(), ..call.to_write(op, Condition::Always) };

        // 1. Take the keys' turns in sorted order, so that two edits can't wait for each other.
        let (mut sorted, mut turns) = (Vec::from_iter(keys), Vec::new());
        sorted.sort_unstable_by_key(|key| key.as_bytes());
        for key in sorted {
            let write = write_of(key, WriteOp::Delete);
            let admitted = self.admission.admit_write(&write, slot).await?;
            match self.writes.wait_for_turn(&write, admitted).await {
                Err(error) if error.kind() == ErrorKind::Overloaded => return Ok(None),
                locked => turns.push((key, locked?)),
            }
        }

        // 2. Run the editor on the values that gets would return.
        try_join_all(keys.iter().map(|key| self.handoff.pull_from_previous_owner(key, slot))).await?;
        let (now, mut drafts, mut read) = (self.cache.now(), Vec::new(), Vec::new());
        for key in keys {
            let entry = self.cache.store().get(key.as_bytes(), now).filter(|hit| hit.meta().tier == Tier::Main);
            let stored = entry.as_ref().map(|hit| hit.meta());
            let (draft, condition) = self.draft_of(entry.map(|hit| Answer::from_store(hit, now)))?;
            drafts.push(draft);
            read.push((key, stored, condition));
        }
        let results = self.editors.run(editor, &call.steps, &mut drafts).await;
        let results = results.and_then(|results| check_results_len(&results, results_len_max).map(|()| results));

        // 3. Revoke the hot copies of the keys that have changed.
        let (conditions, mut writes) =
            (Vec::from_iter(read.iter().map(|(key, _, condition)| (*key, *condition))), Vec::new());
        for (draft, (key, stored, _)) in drafts.into_iter().zip(read).filter(|_| results.is_ok()) {
            let kept = stored.map(|stored| draft.kept_of(stored)).unwrap_or_default();
            writes.extend(draft.into_op().map(|op| (write_of(key, op), kept)));
        }
        writes.iter().try_for_each(|(write, _)| self.writes.check_write(write))?;
        let revocations =
            writes.iter().map(|(write, _)| self.hot_copies.end_leases(&write.key, slot, Some(call.deadline)));
        try_join_all(revocations).await?;

        // 4. Commit after one final check. A condition fails if any key has expired, or was evicted or invalidated by
        //    a mark, since step 2.
        let begun = Vec::from_iter(keys.iter().map(|_| self.writes.begin_write(slot)));
        let committed = match self.writes.commit_together(&conditions, &writes, &turns).await {
            Err(error) if error.kind() == ErrorKind::VersionMismatch => return Ok(None),
            committed => committed?,
        };
        let results = results?;

        // 5. Put all keys into one batch. The writes are in the order of their keys.
        let (mut batch, mut failure) = (self.writes.new_batch(), None);
        let mut committed = writes.iter().map(|(write, _)| &write.key).zip(committed).peekable();
        for (number, (key, begun)) in keys.iter().zip(begun).enumerate() {
            match committed.next_if(|(written, _)| *written == key) {
                Some((_, result)) => failure = failure.or(batch.add((number, key), begun, result).err()),
                None => batch.add_unchanged((number, key), begun),
            }
        }
        if let Some(error) = failure {
            let message = format!("only some keys may have been written: {}", error.message());
            return Err(Error::new(ErrorKind::Indeterminate, message));
        }
        Ok(Some((results, batch)))
    }
}
