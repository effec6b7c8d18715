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

use super::{EditPath, check_results_len, partly_written_error, timed_out_error};
use crate::{
    Error, ErrorKind, Key,
    group::{
        admission::{Acknowledgement, AdmittedWrite},
        editor::{Draft, EditScope, Editor, KeptMeta, KeyUses, without_panics},
        write::{BegunWrite, StoreWrite, WriteBatch, unconfirmed_error},
    },
    message::{Condition, WriteOp},
    placement::Slot,
    store::Meta,
    types::Now,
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

    /// Returns true if the edit takes about as long as a reading of the clocks. Consecutive brief edits share one, which
    /// is right because all of them were requested before it.
    fn is_brief(&self) -> bool {
        false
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
    /// It has had no effect, and is left to [`EditPath::edit`].
    Skipped,
    /// It must not be repeated. It may have taken effect only if the error is [`ErrorKind::Indeterminate`].
    Failed(Error),
}

/// The outcomes of the first edits of a list. The others have not run, and belong into another batch.
pub type EditOutcomes<R = ()> = SmallVec<EditOutcome<R>, 1>;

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
    pub(super) editor: &'a dyn Editor,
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

/// An edit whose editor has run.
struct UncommittedEdit<'a> {
    key: Key,
    /// `None` if the editor has changed nothing.
    op: Option<WriteOp>,
    /// Holds while the key is as the editor has found it.
    condition: Condition,
    kept: KeptMeta,
    uses: KeyUses,
    admitted: AdmittedWrite,
    begun: BegunWrite<'a>,
}

impl UncommittedEdit<'_> {
    #[inline]
    fn to_write(&self) -> Option<StoreWrite<'_>> {
        Some(StoreWrite { key: &self.key, op: self.op.as_ref()?, condition: self.condition, kept: self.kept })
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
        let mut shared_reading: Option<Now> = None;
        outcomes.reserve(edits.len().min(BATCHED_EDITS_MAX));
        for (number, edit) in edits.iter_mut().enumerate().take(BATCHED_EDITS_MAX) {
            let is_brief = edit.is_brief();
            let read_clocks = || {
                let reading = shared_reading.filter(|_| is_brief).unwrap_or_else(|| self.cluster.identity().now());
                *shared_reading.insert(reading)
            };
            let outcome = match self.run_editor(edit, is_brief) {
                Ok(edited) => self.commit_edit(&mut batch, number, edited, read_clocks),
                Err(outcome) => outcome,
            };
            let is_last = order == EditOrder::AsGiven && !matches!(outcome, EditOutcome::Done(()));
            outcomes.push(outcome);
            if !is_brief {
                shared_reading = None;
                now = self.editors.yield_if_slow(now).await;
            }
            if is_last || now >= last_start {
                break;
            }
        }
        for number in batch.finish(deadline).await {
            outcomes[number] = EditOutcome::Failed(unconfirmed_error());
        }
        outcomes
    }

    /// Runs edits of distinct keys in one step, and waits for their copies. If any would be skipped, would fail or
    /// changes nothing, all are skipped.
    pub(super) async fn edit_all_in_place(&self, edits: &mut [impl LocalEdit], deadline: Instant) -> EditOutcome {
        if edits.len() > BATCHED_EDITS_MAX || !self.cache.has_one_owner() {
            return EditOutcome::Skipped;
        }
        let mut all = Vec::with_capacity(edits.len());
        for edit in edits {
            let Ok(edited) = self.run_editor(edit, false) else { return EditOutcome::Skipped };
            all.push(edited);
        }
        let Some(results) = self.try_commit_all(&all) else { return EditOutcome::Skipped };
        let mut batch = self.writes.new_batch();
        let mut outcome = EditOutcome::Done(());
        for (number, (edited, committed)) in all.into_iter().zip(results).enumerate() {
            if let Err(error) = self.add_committed(&mut batch, number, edited, committed) {
                outcome = EditOutcome::Failed(partly_written_error(&error));
            }
        }
        batch.finish_all(deadline).await.map_or_else(EditOutcome::Failed, |()| outcome)
    }

    fn try_commit_all(&self, all: &[UncommittedEdit<'_>]) -> Option<Vec<Result<Acknowledgement, Error>>> {
        let writes: Vec<_> =
            all.iter().map(|edited| Some((edited.to_write()?, edited.admitted.slot()))).collect::<Option<_>>()?;
        self.admission.try_lock_unqueued(all.iter().map(|edited| (&edited.key, edited.admitted)), |permit| {
            let is_ready = |(write, slot): &(StoreWrite<'_>, Slot)| {
                let must_wait =
                    self.hot_copies.is_leased(write.key, *slot, permit.now.moment) || self.moves.may_lack_values(*slot);
                !must_wait && self.writes.can_hold(write) && self.writes.holds_now(write.key, write.condition)
            };
            let may_commit =
                writes.iter().all(is_ready) && self.writes.check_room(writes.iter().map(|(write, _)| *write)).is_ok();
            may_commit.then(|| self.writes.commit_together(permit, writes.iter().copied()))
        })
    }

    /// Runs an edit on its key's current state, without any lock. An error is the outcome of an edit that ends here.
    #[inline(always)]
    fn run_editor(&self, edit: &mut impl LocalEdit, is_brief: bool) -> Result<UncommittedEdit<'_>, EditOutcome> {
        if !(edit.may_run() && self.editors.has_room()) {
            return Err(EditOutcome::Skipped);
        }
        let admitted = self.writes.admit_in_place(edit.key()).ok_or(EditOutcome::Skipped)?;
        let key = Key::copy_from(edit.key()).map_err(|_| EditOutcome::Skipped)?;
        // The commit checks for queued writes again. This check saves running the editor twice.
        if !is_brief && self.cache.loads().has_writers(&key) {
            return Err(EditOutcome::Skipped);
        }
        let begun = self.writes.begin_write(admitted.slot());
        let (mut draft, condition, stored) = self.draft_for(edit, &key, admitted.slot()).ok_or(EditOutcome::Skipped)?;
        without_panics(|| edit.apply(&mut draft)).map_err(EditOutcome::Failed)?;
        let kept = stored.map(|stored| draft.kept_of(stored)).unwrap_or_default();
        let uses = draft.final_uses();
        let op = draft.into_op();
        if let Some(op) = &op {
            self.writes.check_op(op).map_err(EditOutcome::Failed)?;
        }
        Ok(UncommittedEdit { key, op, condition, kept, uses, admitted, begun })
    }

    #[inline(always)]
    fn commit_edit<'a>(
        &'a self,
        batch: &mut WriteBatch<'a>,
        number: usize,
        edited: UncommittedEdit<'a>,
        read_clocks: impl FnOnce() -> Now,
    ) -> EditOutcome {
        let Some(write) = edited.to_write() else {
            self.count_uses(&edited.key, edited.uses);
            batch.add_unchanged((number, &edited.key), edited.begun);
            return EditOutcome::Done(());
        };
        // If the slot has left and returned meanwhile, a newer value may still be on its way here.
        let must_queue = || self.moves.may_lack_values(edited.admitted.slot());
        match self.writes.try_commit(write, edited.admitted, read_clocks, must_queue) {
            Some(Err(error)) if is_lost_race(&error) => EditOutcome::Skipped,
            Some(committed) => {
                self.add_committed(batch, number, edited, committed).map_or_else(EditOutcome::Failed, EditOutcome::Done)
            }
            None => EditOutcome::Skipped,
        }
    }

    #[inline(always)]
    fn add_committed<'a>(
        &'a self,
        batch: &mut WriteBatch<'a>,
        number: usize,
        edited: UncommittedEdit<'a>,
        committed: Result<Acknowledgement, Error>,
    ) -> Result<(), Error> {
        batch.add((number, &edited.key), edited.begun, committed)?;
        self.count_uses(&edited.key, edited.uses);
        Ok(())
    }

    /// Like [`stored_draft`](Self::stored_draft). Returns `None` if the store may not have the key's current state.
    #[inline]
    fn draft_for(&self, edit: &impl LocalEdit, key: &Key, slot: Slot) -> Option<(Draft, Condition, Option<Meta>)> {
        if let Some(condition) = edit.put_condition() {
            return Some((Draft::new(None, None), condition, None));
        }
        let purges = self.cache.store().purge_count();
        let read = self.stored_draft(key);
        // The slot may have left between the admission and the read, and taken the entry along. It may even be back.
        let has_kept_slot = self.admission.is_store_authoritative(slot) && self.cache.store().purge_count() == purges;
        has_kept_slot.then_some(read)
    }
}

/// Returns whether a commit has failed because the entry, the slot's owner or its proof has changed since the read.
fn is_lost_race(error: &Error) -> bool {
    error.is_not_owner() || matches!(error.kind(), ErrorKind::VersionMismatch | ErrorKind::NoAuthority)
}
