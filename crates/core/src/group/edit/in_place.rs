//! Runs a batch of edits on their keys' owner, without the keys' write queues (P9).
//!
//! Such an edit commits only if the entry has not changed since the edit read it, and no handoff could replace the
//! entry. Otherwise it is *skipped*: it has no effect, and its caller takes the queued path, where edits cannot starve
//! each other.

use std::{
    slice,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::{EditPath, check_results_len, timed_out_error};
use crate::{
    Error, ErrorKind, Key,
    group::{
        admission::AdmittedWrite,
        editor::{Draft, EditScope, ScopedEditor, without_panics},
        write::{WriteBatch, unconfirmed_error},
    },
    message::{Condition, PeerWrite},
    placement::Slot,
    store::Meta,
};

/// The most edits in a batch.
pub(super) const BATCHED_EDITS_MAX: usize = 256;

/// After this time a batch takes no further edits, so that slow ones don't hold back the results of finished ones.
const RUN_TIME_MAX: Duration = Duration::from_millis(20);

/// An edit of one key that runs on this node.
pub trait LocalEdit {
    /// Returns the key.
    fn key(&self) -> &[u8];

    /// Returns false if the edit has to be skipped.
    fn may_run(&self) -> bool {
        true
    }

    /// Returns a condition if the edit is a put, which does not depend on the key's value. It then gets an empty draft,
    /// so the old value is not looked up and does not count as read. It is skipped if the condition does not hold.
    fn put_condition(&self) -> Option<Condition> {
        None
    }

    /// Changes the draft, and keeps the results. They hold only if the edit ends as [`EditOutcome::Done`].
    ///
    /// # Errors
    ///
    /// After any error, the draft is dropped.
    fn apply(&mut self, draft: &mut Draft) -> Result<(), Error>;
}

/// How an edit of a batch has ended.
#[derive(Clone, Debug)]
pub enum EditOutcome<R = ()> {
    /// It has taken effect, and has these results.
    Done(R),
    /// It has had no effect, and is left to [`Group::edit`](crate::Group::edit).
    Skipped,
    /// It must not be repeated. It may have taken effect only if the error is [`ErrorKind::Indeterminate`].
    Failed(Error),
}

/// The outcomes of the first edits of a list. The others have not run, and belong into another batch.
pub type EditOutcomes<R = ()> = SmallVec<[EditOutcome<R>; 1]>;

/// Whether an edit of a batch may overtake an earlier one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EditOrder {
    /// The edits are independent.
    Any,
    /// The batch ends with the first edit that is skipped or fails.
    AsGiven,
}

/// An edit whose steps an editor interprets.
pub(super) struct EncodedEdit<'a> {
    pub(super) editor: &'a dyn ScopedEditor,
    pub(super) key: &'a [u8],
    pub(super) steps: &'a [u8],
    pub(super) deadline: Instant,
    pub(super) results: Bytes,
    /// How many bytes of results this edit and the later ones of its batch may still have.
    pub(super) room: &'a AtomicUsize,
}

impl LocalEdit for EncodedEdit<'_> {
    fn key(&self) -> &[u8] {
        self.key
    }

    fn may_run(&self) -> bool {
        matches!(self.editor.scope(self.steps), Ok(EditScope::Key))
    }

    fn apply(&mut self, draft: &mut Draft) -> Result<(), Error> {
        self.results = self.editor.apply(self.steps, slice::from_mut(draft))?;
        check_results_len(&self.results, self.room.load(Relaxed))?;
        self.room.fetch_sub(self.results.len(), Relaxed);
        if Instant::now() < self.deadline { Ok(()) } else { Err(timed_out_error()) }
    }
}

impl EditPath {
    /// Runs as many of `edits` as fit into a batch, and at least one. Then waits for their copies.
    pub(super) async fn edit_in_place(
        &self,
        edits: &mut [impl LocalEdit],
        order: EditOrder,
        deadline: Instant,
    ) -> EditOutcomes {
        let mut batch = self.writes.new_batch();
        let mut outcomes = EditOutcomes::new();
        let mut now = Instant::now();
        let last_start = now + RUN_TIME_MAX;
        outcomes.reserve(edits.len().min(BATCHED_EDITS_MAX));
        for (number, edit) in edits.iter_mut().enumerate().take(BATCHED_EDITS_MAX) {
            let outcome = match self.admit_edit(edit) {
                Some(admitted) => self.run_edit(&mut batch, number, edit, admitted, deadline),
                None => EditOutcome::Skipped,
            };
            let is_last = order == EditOrder::AsGiven && !matches!(outcome, EditOutcome::Done(()));
            outcomes.push(outcome);
            now = self.editors.yield_if_slow(now).await;
            if is_last || now >= last_start {
                break;
            }
        }
        for number in batch.finish(deadline).await {
            outcomes[number] = EditOutcome::Failed(unconfirmed_error());
        }
        outcomes
    }

    #[inline]
    fn admit_edit(&self, edit: &impl LocalEdit) -> Option<AdmittedWrite> {
        let may_run = edit.may_run() && self.editors.has_room();
        if may_run { self.writes.admit_in_place(edit.key()) } else { None }
    }

    fn run_edit<'a>(
        &'a self,
        batch: &mut WriteBatch<'a>,
        number: usize,
        edit: &mut impl LocalEdit,
        admitted: AdmittedWrite,
        deadline: Instant,
    ) -> EditOutcome {
        let slot = admitted.slot();
        let Ok(key) = Key::copy_from(edit.key()) else { return EditOutcome::Skipped };
        // The commit checks for queued writes again. This check saves running the editor twice.
        let has_queued_writes = self.cache.loads().unless_guarded(&key, || ()).is_none();
        if has_queued_writes {
            return EditOutcome::Skipped;
        }
        let begun = self.writes.begin_write(slot);
        let Some((mut draft, condition, stored)) = self.draft_for(edit, &key, slot) else {
            return EditOutcome::Skipped;
        };
        if let Err(error) = without_panics(|| edit.apply(&mut draft)) {
            return EditOutcome::Failed(error);
        }
        let kept = stored.map(|stored| draft.kept_of(stored)).unwrap_or_default();
        let uses = draft.final_uses();
        let Some(op) = draft.into_op() else {
            self.count_uses(&key, uses);
            batch.add_unchanged((number, &key), begun);
            return EditOutcome::Done(());
        };
        let group = self.cache.peer_name().clone();
        let write = PeerWrite { group, key, op, condition, idempotency_key: None, deadline, trace: None };
        if let Err(error) = self.writes.check_write(&write) {
            return EditOutcome::Failed(error);
        }
        // If the slot has left and returned meanwhile, a newer value may still be on its way here.
        let committed = match batch.try_commit((&write, kept), admitted, || self.moves.may_lack_values(slot)) {
            Some(Err(error)) if is_lost_race(&error) => return EditOutcome::Skipped,
            Some(committed) => committed,
            None => return EditOutcome::Skipped,
        };
        match batch.add((number, &write.key), begun, committed) {
            Ok(_) => {
                self.count_uses(&write.key, uses);
                EditOutcome::Done(())
            }
            Err(error) => EditOutcome::Failed(error),
        }
    }

    /// Like [`stored_draft`](Self::stored_draft). Returns `None` if the store may not have the key's current state.
    #[inline]
    fn draft_for(&self, edit: &impl LocalEdit, key: &Key, slot: Slot) -> Option<(Draft, Condition, Option<Meta>)> {
        if let Some(condition) = edit.put_condition() {
            return Some((Draft::new(None, None), condition, None));
        }
        let purges = self.cache.store().purge_count();
        let read = self.stored_draft(key).ok()?;
        // The slot may have left between the admission and the read, and taken the entry along. It may even be back.
        let has_kept_slot = self.admission.is_store_authoritative(slot) && self.cache.store().purge_count() == purges;
        has_kept_slot.then_some(read)
    }
}

/// Returns whether a commit has failed because the entry, the slot's owner or its proof has changed since the read.
fn is_lost_race(error: &Error) -> bool {
    error.is_not_owner() || matches!(error.kind(), ErrorKind::VersionMismatch | ErrorKind::NoAuthority)
}
