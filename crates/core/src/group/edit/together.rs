//! Edits that wait in their keys' queues, and change one or several keys in one step (P9).
//!
//! An edit takes the turns of the keys that its scope names. If this node has the whole group, the editor may open
//! further keys as it runs. Their turns are taken afterwards, and the editor runs again if any of them has changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::identity,
    pin::pin,
};

use bytes::Bytes;
use futures_util::{FutureExt, TryFutureExt, TryStreamExt};
use tokio::{task::coop::consume_budget, time::timeout_at};

use super::{EditPath, check_results_len, partly_written_error, timed_out_error};
use crate::{
    Error, ErrorKind, Key, Value,
    cluster::fan_out,
    group::{
        admission::{AdmittedWrite, JointPermit, LockedWrite},
        editor::{Draft, Editor, KeptMeta, KeyScope},
        errors::capacity_error,
        write::{StoreWrite, WriteBatch},
    },
    message::{Condition, EditCall, PeerWrite, WriteOp},
    store::{MarkReach, Meta},
};

/// The most keys in one edit. Their commit takes some tens of milliseconds.
pub const EDITED_KEYS_MAX: usize = 32_768;

/// How often an editor runs while its edit keeps its turns. Each run follows a chain of keys one step further.
const RUNS_MAX: usize = 64;

/// An edit of up to this many keys starts over if one expires or is evicted while it runs. A larger one might never end
/// that way, so it commits what it has read, although a get may have missed the key meanwhile.
const RESTARTED_KEYS_MAX: usize = 64;

/// What an edit may do, which depends on its scope.
#[derive(Clone, Copy)]
pub(super) struct EditLimits {
    pub(super) results_len_max: usize,
    pub(super) may_open_keys: bool,
}

/// One attempt at an edit.
struct JointEdit<'p, 'c> {
    path: &'p EditPath,
    editor: &'c dyn Editor,
    call: &'c EditCall,
    scope: &'c KeyScope,
    limits: EditLimits,
    turns: BTreeMap<Key, LockedWrite>,
}

/// What one run of the editor has done.
struct EditorRun {
    results: Result<Bytes, Error>,
    /// The keys of the scope, and then those that the editor has opened.
    keys: Vec<ReadKey>,
    drafts: Vec<Draft>,
}

struct ReadKey {
    key: Key,
    /// Holds while the key is as the editor has found it.
    condition: Condition,
    stored: Option<Meta>,
    value: Option<Value>,
}

impl EditPath {
    /// Edits keys that this node owns in one step.
    pub(super) async fn edit_together(
        &self,
        editor: &dyn Editor,
        call: &EditCall,
        scope: &KeyScope,
        limits: EditLimits,
    ) -> Result<Bytes, Error> {
        let named = BTreeSet::from_iter(scope.keys.iter().cloned());
        let has_duplicates = named.len() != scope.keys.len();
        if has_duplicates || !(1..=EDITED_KEYS_MAX).contains(&named.len()) {
            return Err(too_many_keys());
        }
        let slot = self.cache.slot_of(&call.key);
        let share_an_owner = self.cache.has_one_owner() || named.iter().all(|key| self.cache.slot_of(key) == slot);
        if !share_an_owner {
            return Err(Error::new(ErrorKind::Invalid, "the keys of an edit need one hash tag: nothing was written"));
        }
        // If another write has the turn of an opened key, the attempt lists its keys here. The next one waits for them.
        let expected = parking_lot::Mutex::new(named);
        let attempt = || async {
            let mut edit = JointEdit { path: self, editor, call, scope, limits, turns: BTreeMap::new() };
            let keys = expected.lock().clone();
            if !edit.wait_for_turns(keys).await? {
                return Ok(None);
            }
            for _ in 0..RUNS_MAX {
                let run = edit.run_editor().await?;
                let opened = Vec::from_iter(run.keys.iter().filter(|read| !edit.turns.contains_key(&read.key)));
                if !edit.take_free_turns(&opened).await? {
                    *expected.lock() = run.keys.into_iter().map(|read| read.key).collect();
                    return Ok(None);
                }
                let are_unchanged = opened.iter().all(|read| self.writes.holds_now(&read.key, read.condition));
                if are_unchanged {
                    return edit.commit(run).await;
                }
            }
            Ok(None)
        };
        let edit = timeout_at(call.deadline, self.retry_edit(call, attempt));
        let (results, mut batch) = edit.await.map_err(|_| timed_out_error())??;
        batch.finish_all(call.deadline).await?;
        Ok(results)
    }
}

impl<'p> JointEdit<'p, '_> {
    fn write_of(&self, key: &Key, op: WriteOp) -> PeerWrite {
        PeerWrite { key: key.clone(), ..self.call.to_write(op, Condition::Always) }
    }

    /// Returns `None` if the edit has given up its turns to wait for the admission. Otherwise this could happen:
    ///
    /// 1. The slot is released, and a view gives it back. The edit waits for its return.
    /// 2. The slot returns only once its values are parked, which waits for its running writes (H1).
    /// 3. One of those waits for a turn that the edit has.
    async fn admit(&mut self, write: &PeerWrite) -> Result<Option<AdmittedWrite>, Error> {
        let mut admission = pin!(self.path.admission.admit_write(write, self.path.cache.slot_of(&write.key)));
        if self.turns.is_empty() {
            return admission.await.map(Some);
        }
        if let Some(admitted) = admission.as_mut().now_or_never() {
            return admitted.map(Some);
        }
        self.turns.clear();
        admission.await.map(|_| None)
    }

    /// Takes the turns in sorted order, so that two edits can't wait for each other. Returns false to start over.
    async fn wait_for_turns(&mut self, keys: BTreeSet<Key>) -> Result<bool, Error> {
        for key in &keys {
            let write = self.write_of(key, WriteOp::Delete);
            let Some(admitted) = self.admit(&write).await? else { return Ok(false) };
            let locked = match self.path.writes.wait_for_turn(&write, admitted).await {
                Err(error) if error.kind() == ErrorKind::Overloaded => return Ok(false),
                locked => locked?,
            };
            self.turns.insert(write.key, locked);
            consume_budget().await;
        }
        self.pull(keys.iter().collect()).await?;
        Ok(true)
    }

    /// Takes the turns of the keys that the editor has opened. They are out of order, so waiting could deadlock.
    /// Returns false if a turn is not free.
    async fn take_free_turns(&mut self, opened: &[&ReadKey]) -> Result<bool, Error> {
        for ReadKey { key, .. } in opened {
            let write = self.write_of(key, WriteOp::Delete);
            let Some(admitted) = self.admit(&write).await? else { return Ok(false) };
            let Some(Ok(locked)) = self.path.writes.wait_for_turn(&write, admitted).now_or_never() else {
                return Ok(false);
            };
            self.turns.insert(write.key, locked);
        }
        self.pull(opened.iter().map(|read| &read.key).collect()).await?;
        Ok(true)
    }

    /// Makes sure that the store has the values that gets would return.
    async fn pull(&self, mut keys: Vec<&Key>) -> Result<(), Error> {
        let moves = &self.path.moves;
        let slot_of = |key: &Key| self.turns[key].slot();
        keys.retain(|key| moves.may_lack_values(slot_of(key)));
        run_all(keys.into_iter().map(|key| moves.pull(key, slot_of(key)).map_ok(drop)).collect()).await
    }

    async fn run_editor(&self) -> Result<EditorRun, Error> {
        let EditLimits { results_len_max, may_open_keys } = self.limits;
        let mut keys = Vec::with_capacity(self.scope.keys.len());
        let mut open = |key: Key| {
            if keys.len() == EDITED_KEYS_MAX {
                return Err(too_many_keys());
            }
            let (draft, condition, stored) = self.path.stored_draft(&key);
            keys.push(ReadKey { key, condition, stored, value: draft.value().cloned() });
            Ok(draft)
        };
        let mut drafts = self.scope.keys.iter().cloned().map(&mut open).collect::<Result<Vec<_>, _>>()?;
        let apply = || {
            if may_open_keys {
                self.editor.apply_and_open(&self.call.steps, &mut drafts, &mut open)
            } else {
                self.editor.apply(&self.call.steps, &mut drafts)
            }
        };
        let results = self.path.editors.run_with(apply).await;
        let results = results.and_then(|results| check_results_len(&results, results_len_max).map(|()| results));
        Ok(EditorRun { results, keys, drafts })
    }

    /// Returns the results and the batch that they have to wait for, or `None` to start over.
    async fn commit(
        self,
        EditorRun { results, keys, drafts }: EditorRun,
    ) -> Result<Option<(Bytes, WriteBatch<'p>)>, Error> {
        let uses = Vec::from_iter(drafts.iter().map(Draft::final_uses));
        let mut writes = Vec::new();
        for (draft, read) in drafts.into_iter().zip(&keys) {
            // An editor that has failed writes nothing, but its error counts only if the keys are still as read.
            if results.is_err() {
                break;
            }
            let kept = read.stored.map(|stored| draft.kept_of(stored)).unwrap_or_default();
            if let Some(op) = draft.into_op() {
                writes.push((self.write_of(&read.key, op), kept));
            }
        }
        self.prepare(&writes).await?;

        let path = &self.path.writes;
        let tolerates_lapses = keys.len() > RESTARTED_KEYS_MAX;
        let is_as_read = |read: &ReadKey| {
            let is_unchanged = path.holds_now(&read.key, read.condition);
            is_unchanged || (tolerates_lapses && self.has_lapsed(read))
        };
        let begun = Vec::from_iter(keys.iter().map(|read| path.begin_write(self.turns[&read.key].slot())));
        let commit = |permit: &JointPermit<'_>| {
            let writes = writes.iter().map(|(write, kept)| {
                (StoreWrite { kept: *kept, ..StoreWrite::of(write) }, self.turns[&write.key].slot())
            });
            keys.iter().all(is_as_read).then(|| path.commit_together(permit, writes))
        };
        let first_write = writes.first().map(|(write, _)| write);
        let Some(committed) = self.path.admission.lock_queued(first_write, &self.turns, commit).await? else {
            return Ok(None);
        };
        let results = results?;
        for (read, uses) in keys.iter().zip(uses) {
            self.path.count_uses(&read.key, uses);
        }

        // The writes are in the order of the keys.
        let mut batch = path.new_batch();
        let mut first_failure = None;
        let mut committed = writes.iter().map(|(write, _)| &write.key).zip(committed).peekable();
        for (number, (ReadKey { key, .. }, begun)) in keys.iter().zip(begun).enumerate() {
            match committed.next_if(|(written, _)| *written == key) {
                Some((_, result)) => {
                    if let Err(error) = batch.add((number, key), begun, result) {
                        first_failure.get_or_insert(error);
                    }
                }
                None if self.scope.is_read_only => {}
                None => batch.add_unchanged((number, key), begun),
            }
        }
        if let Some(error) = first_failure {
            return Err(partly_written_error(&error));
        }
        Ok(Some((results, batch)))
    }

    /// Returns whether a key has expired or was evicted since it was read.
    ///
    /// While the edit has the key's turn, the only other possible change is an invalidation. That does not count,
    /// because an invalidated value must not reach another key.
    fn has_lapsed(&self, read: &ReadKey) -> bool {
        let is_absent = self.path.writes.holds_now(&read.key, Condition::IfAbsent);
        let Some(stored) = read.stored else { return false };
        is_absent
            && !self.path.cache.store().is_invalidated_by(
                MarkReach::Kept,
                read.key.as_bytes(),
                read.value.as_ref(),
                stored.load_start,
            )
    }

    /// Checks the writes, and revokes the hot copies of their keys.
    async fn prepare(&self, writes: &[(PeerWrite, KeptMeta)]) -> Result<(), Error> {
        self.path.writes.check_room(writes.iter().map(|(write, _)| StoreWrite::of(write)))?;
        let mut revocations = Vec::new();
        for (write, _) in writes {
            self.path.writes.check_write(write)?;
            if !self.path.writes.can_hold(&StoreWrite::of(write)) {
                return Err(capacity_error());
            }
            let slot = self.turns[&write.key].slot();
            if self.path.hot_copies.is_leased(&write.key, slot, self.path.cache.now()) {
                revocations.push(self.path.hot_copies.end_leases(&write.key, slot, Some(self.call.deadline)));
            }
        }
        run_all(revocations).await
    }
}

async fn run_all(calls: Vec<impl Future<Output = Result<(), Error>>>) -> Result<(), Error> {
    if calls.is_empty() {
        return Ok(());
    }
    fan_out(calls, identity).try_collect().await
}

fn too_many_keys() -> Error {
    Error::new(ErrorKind::TooLarge, format!("an atomic step covers up to {EDITED_KEYS_MAX} keys: nothing was written"))
}
