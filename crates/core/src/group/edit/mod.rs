//! Edits: writes whose value depends on the key's current one (P9).
//!
//! The owner runs an [`Editor`] while the edit is at the front of the key's write queue, so concurrent edits take
//! turns instead of conflicting. Core does not know what the steps mean.

mod built_in;
mod draft;
mod editors;

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::Instrument;

pub(crate) use self::editors::Editors;
pub use self::{draft::Draft, editors::Editor};
use super::{Answer, Group, Outcome, TIMEOUT_MAX, insight::run_in};
use crate::{
    Error, ErrorKind, Key,
    cluster::{KeyRoute, no_owner_error},
    message::{Condition, EDIT_RESULTS_LEN_MAX, EditCall, PeerError, PeerWrite, SlotCall, WriteOp},
    placement::Slot,
    stats::Protocol,
    store::Tier,
};

/// The longest pause before an edit that had no effect starts over. It is about a round trip, which lets competing
/// nodes fall out of step.
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(4);

/// How often an edit starts over. The pauses add up to several seconds, in which a full write queue drains.
const EDIT_TRIES_MAX: u32 = 2_000;

impl Group {
    /// Applies `steps` to `key` atomically with the [`Editor`] named `editor`, and returns their results. The edit
    /// takes effect at most once, and continues if the caller cancels.
    ///
    /// # Errors
    ///
    /// As for [`put`](Self::put), or the editor's own. [`ErrorKind::Invalid`] if the group has an origin or this node
    /// lacks the editor. Only after [`ErrorKind::Indeterminate`] may the key have changed.
    pub async fn edit(&self, key: &Key, editor: &str, steps: Bytes, timeout: Duration) -> Result<Bytes, Error> {
        self.check_editable()?;
        let (group, editor) = (self.clone(), self.0.editors.get(editor)?);
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let call =
            EditCall { group: self.name().clone(), key: key.clone(), editor: editor.name().into(), steps, deadline };
        let mut edit = async move { group.route_edit(&*editor, &call).await }.boxed();
        if let Some(span) = self.0.spans.start_edit(key) {
            edit = run_in(span, edit, |_, _| {});
        }
        // An edit that waits gets a task. Otherwise a caller that stops polling would block the key for everyone.
        let started = {
            let _context = self.0.cluster.runtime().enter();
            edit.as_mut().now_or_never().ok_or_else(|| tokio::spawn(edit.in_current_span()))
        };
        let results = match started {
            Ok(results) => results,
            Err(task) => task.await.unwrap_or_else(|_| {
                let message = "the edit was interrupted: read the key to see whether it was applied";
                Err(Error::new(ErrorKind::Indeterminate, message))
            }),
        };
        results.inspect_err(|error| self.0.failed.writes.add_request(error))
    }

    /// Executes a peer's edit. It is never forwarded again.
    pub(crate) async fn serve_edit(&self, call: &EditCall, protocol: Protocol) -> Result<Bytes, Error> {
        self.0.cache.stats().server_requests.of(protocol).add(1);
        self.check_editable()?;
        let editor = self.0.editors.get(&call.editor)?;
        self.edit_as_owner(&*editor, call, self.0.cache.slot_of(&call.key), EDIT_RESULTS_LEN_MAX).await
    }

    async fn route_edit(&self, editor: &dyn Editor, call: &EditCall) -> Result<Bytes, Error> {
        let slot = self.0.cache.slot_of(&call.key);
        let edit_at = |target| self.edit_at(target, editor, call, slot);
        match self.route_to_owner(&call.key, slot, call.deadline, edit_at).await? {
            Some(results) => Ok(results),
            None => Box::pin(self.edit_by_conditional_write(editor, call, slot)).await,
        }
    }

    /// Returns `None` if the owner is a peer that can't run this edit.
    async fn edit_at(
        &self,
        target: KeyRoute,
        editor: &dyn Editor,
        call: &EditCall,
        slot: Slot,
    ) -> Result<Option<Bytes>, PeerError> {
        let owner = match target {
            KeyRoute::Remote(owner) => owner,
            KeyRoute::NoOwner => return Err(PeerError::Remote(no_owner_error())),
            KeyRoute::Local => {
                return self.edit_as_owner(editor, call, slot, usize::MAX).await.map(Some).map_err(PeerError::Remote);
            }
        };
        match owner.edit(self.0.cluster.slot_request(SlotCall::Edit(call.clone())), call.deadline).await {
            // Nothing was written. If the error is the editor's own, it comes up again on this node.
            Err(PeerError::Remote(error)) if error.is_invalid() || error.is_too_large() => Ok(None),
            results => results.map(Some),
        }
    }

    async fn edit_as_owner(
        &self,
        editor: &dyn Editor,
        call: &EditCall,
        slot: Slot,
        results_len_max: usize,
    ) -> Result<Bytes, Error> {
        let edit = self.retry_edit(call, || self.try_edit_as_owner(editor, call, slot, results_len_max));
        // Nothing is awaited after the commit, so an edit that is cut short has had no effect.
        timeout_at(call.deadline, edit).await.map_err(|_| timed_out_error())?
    }

    /// Runs an edit from admission to commit. Returns `None` if it had no effect and must start over.
    async fn try_edit_as_owner(
        &self,
        editor: &dyn Editor,
        call: &EditCall,
        slot: Slot,
        results_len_max: usize,
    ) -> Result<Option<Bytes>, Error> {
        // 1. Wait for the key's earlier writes. The operation is not known yet, and admission treats all changes alike.
        let (key, write) = (&call.key, call.to_write(WriteOp::Delete, Condition::Always));
        let admitted = self.0.admission.admit_write(&write, slot).await?;
        let locked = match self.wait_for_turn(&write, admitted).await {
            Err(error) if error.kind() == ErrorKind::Overloaded => return Ok(None),
            locked => locked?,
        };

        // 2. Run the editor on the value that a get would return.
        self.0.handoff.pull_from_previous_owner(key, slot).await?;
        let now = self.now();
        let entry = self.0.cache.store().get(key.as_bytes(), now).filter(|hit| hit.meta().tier == Tier::Main);
        let stored = entry.as_ref().map(|hit| hit.meta());
        let (mut draft, condition) = self.draft_of(entry.map(|hit| Answer::from_store(hit, now)))?;
        let results = self.0.editors.run(editor, &call.steps, &mut draft).await;
        if results.as_ref().is_ok_and(|results| results.len() > results_len_max) {
            return Err(Error::new(ErrorKind::TooLarge, "the results do not fit into a reply: nothing was written"));
        }

        // 3. Without a change, the results hold if no other node has owned the key meanwhile.
        let kept = stored.map(|stored| draft.kept_of(stored)).unwrap_or_default();
        let Some(op) = draft.into_op().filter(|_| results.is_ok()) else {
            let has_kept_slot = self.0.admission.has_kept_slot(key, &locked).await;
            return if has_kept_slot { results.map(Some) } else { Err(Error::not_owner()) };
        };

        // 4. Revoke the hot copies and commit. The condition fails if the entry has expired, or was evicted or
        //    invalidated by a mark, since step 2.
        let write = PeerWrite { op, condition, ..write };
        self.check_write(&write)?;
        self.0.hot_copies.end_leases(key, slot, Some(call.deadline)).await?;
        match self.commit_to_store(&write, kept, locked, &|_| {}).await {
            Err(error) if error.kind() == ErrorKind::VersionMismatch => Ok(None),
            committed => self.count_write(committed).and(results).map(Some),
        }
    }

    /// Runs the editor on this node, because the owner or the transport lacks it, or the steps or the results are too
    /// large for a message.
    async fn edit_by_conditional_write(
        &self,
        editor: &dyn Editor,
        call: &EditCall,
        slot: Slot,
    ) -> Result<Bytes, Error> {
        let _turn =
            timeout_at(call.deadline, self.0.editors.lock_for_fallback(slot)).await.map_err(|_| timed_out_error())?;
        let attempt = || async move {
            let answer = self.get(call.key.as_bytes(), call.deadline.saturating_duration_since(Instant::now())).await?;
            let (mut draft, condition) = self.draft_of(Some(answer))?;
            let results = self.0.editors.run(editor, &call.steps, &mut draft).await?;
            let Some(op) = draft.into_op() else { return Ok(Some(results)) };
            let write = call.to_write(op, condition);
            self.check_write(&write)?;
            match self.route_write(write).await {
                Err(error) if error.kind() == ErrorKind::VersionMismatch => Ok(None),
                written => written.map(|_| Some(results)),
            }
        };
        self.retry_edit(call, attempt).await
    }

    /// Repeats `attempt` while it returns `None`.
    async fn retry_edit<F>(&self, call: &EditCall, attempt: impl Fn() -> F) -> Result<Bytes, Error>
    where
        F: Future<Output = Result<Option<Bytes>, Error>>,
    {
        for _ in 0..EDIT_TRIES_MAX {
            if Instant::now() >= call.deadline {
                return Err(timed_out_error());
            }
            if let Some(results) = attempt().await? {
                return Ok(results);
            }
            sleep(RETRY_PAUSE_MAX.mul_f64(self.0.cluster.with_rng(|rng| rng.f64()))).await;
        }
        let message = "too many writes compete for the key: nothing was written, try again";
        Err(Error::new(ErrorKind::Overloaded, message).with_retry_after(Duration::from_secs(1)))
    }

    /// Returns a draft of a key's current state, and the condition that this state has not changed.
    fn draft_of(&self, answer: Option<Answer>) -> Result<(Draft, Condition), Error> {
        let (draft, condition) = match answer {
            None | Some(Answer { value: None, .. } | Answer { outcome: Outcome::Stale { .. }, .. }) => {
                (Draft::new(None, None), Condition::IfAbsent)
            }
            Some(Answer { value, version: Some(version), ttl_left, .. }) => {
                (Draft::new(value, ttl_left), Condition::IfVersion(version))
            }
            Some(_) => return Err(Error::new(ErrorKind::Invalid, "the key's owner runs groupcache, which can't edit")),
        };
        Ok((draft.in_group(self.0.cache.config().ttl, self.0.cache.settings().value_len_max()), condition))
    }

    fn check_editable(&self) -> Result<(), Error> {
        if self.has_origin() {
            let message = "the group has an origin, so its keys can't be changed in place: use a group without one";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        Ok(())
    }
}

fn timed_out_error() -> Error {
    Error::new(ErrorKind::TimedOut, "the deadline passed before the key could be edited: nothing was written")
}
