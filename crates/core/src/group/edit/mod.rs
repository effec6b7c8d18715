//! Edits: writes whose value depends on the key's current one (P9).
//!
//! The caller sends *steps*, which only an [`Editor`] on the owner understands. The owner runs the editor at once if it
//! can, and otherwise at the front of the key's write queue, where concurrent edits take turns instead of conflicting.

mod batch;
mod in_place;
mod scoped;
mod together;

use std::{
    cell::LazyCell,
    future::Future,
    slice,
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::Instrument;

use self::{batch::BatchCall, in_place::EncodedEdit, together::EditLimits};
pub use self::{
    batch::BatchOwner,
    in_place::{EditOrder, EditOutcome, EditOutcomes, LocalEdit},
    together::EDITED_KEYS_MAX,
};
use super::{
    admission::GroupAdmission,
    answer::{Answer, Outcome},
    cache::LocalCache,
    editor::{Draft, EditScope, Editor, Editors, KeyScope, KeyUses},
    hot::HotCopies,
    insight::{CurveCounters, GroupSpans, RequestCounters, run_in},
    moves::GroupMoves,
    parts::GroupParts,
    read::ReadPath,
    write::WritePath,
};
use crate::{
    Error, ErrorKind, Key, Moment,
    cluster::{Cluster, KeyRoute, no_owner_error},
    message::{Condition, ControlCall, EDIT_RESULTS_LEN_MAX, EditCall, JOINT_RESULTS_LEN_MAX, PeerError, TIMEOUT_MAX},
    stats::Protocol,
    store::{Hit, Meta, Tier},
    trace::SpanHandle,
    types::Refusal,
};

/// The longest pause before an edit that had no effect starts over. It is about a round trip, which lets competing
/// nodes fall out of step.
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(4);

/// How often an edit starts over. The pauses add up to several seconds, in which a full write queue drains.
const EDIT_TRIES_MAX: u32 = 2_000;

/// Routes the edits of this node's callers, and runs those of the keys that this node owns.
pub struct EditPath {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    moves: Arc<GroupMoves>,
    admission: Arc<GroupAdmission>,
    hot_copies: Arc<HotCopies>,
    spans: Arc<GroupSpans>,
    counters: Arc<RequestCounters>,
    reads: Arc<ReadPath>,
    writes: Arc<WritePath>,
    editors: Arc<Editors>,
    curve: Arc<CurveCounters>,
    default_timeout: Duration,
}

impl EditPath {
    pub(super) fn new(
        parts: &GroupParts,
        reads: &Arc<ReadPath>,
        writes: &Arc<WritePath>,
        editors: &Arc<Editors>,
    ) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            cache: parts.cache.clone(),
            moves: parts.moves.clone(),
            admission: parts.admission.clone(),
            hot_copies: parts.hot_copies.clone(),
            spans: parts.spans.clone(),
            counters: parts.counters.clone(),
            reads: reads.clone(),
            writes: writes.clone(),
            editors: editors.clone(),
            curve: parts.curve.clone(),
            default_timeout: parts.default_timeout,
        }
    }

    /// Applies `steps` to `key` atomically with the [`Editor`] named `editor`, and returns their results. The edit
    /// takes effect at most once, and may still do so after the caller has cancelled.
    ///
    /// # Errors
    ///
    /// As for [`put`](crate::Group::put), or the editor's own. [`ErrorKind::Invalid`] if the group has an origin or
    /// this node lacks the editor. Only after [`ErrorKind::Indeterminate`] may the key have changed.
    pub async fn edit(
        self: &Arc<Self>,
        key: &Key,
        editor: &str,
        steps: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Error> {
        self.check_editable()?;
        let editor = self.editors.get(editor)?;
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let call = EditCall {
            group: self.cache.peer_name().clone(),
            key: key.clone(),
            editor: editor.name().into(),
            steps,
            deadline,
        };
        let route = || async {
            match self.spans.start_edit(key.as_bytes()) {
                Some(span) => run_in(span, self.route_edit(&editor, &call).boxed(), |_, _| {}).await,
                None => self.route_edit(&editor, &call).await,
            }
        };
        let results = self.cluster.runtime().run(route).await;
        results.inspect_err(|error| self.counters.failed.writes.add_request(error))
    }

    /// Executes a peer's edit. It is never forwarded again.
    pub(crate) async fn serve_edit(&self, call: &EditCall, protocol: Protocol) -> Result<Bytes, Error> {
        if let Some(batch) = BatchCall::decode(call) {
            return self.serve_batch(batch, protocol).await;
        }
        self.cache.stats().server_requests.of(protocol).add(1);
        let editor = self.editors.get(&call.editor);
        let lookup = || self.reads.get_now(call.key.as_bytes());
        if let Some(results) = editor.as_ref().ok().and_then(|editor| editor.read_cached(&call.steps, &lookup)) {
            return Ok(results);
        }
        self.check_editable()?;
        let editor = editor?;
        self.edit_as_owner(&*editor, call, EDIT_RESULTS_LEN_MAX).await
    }

    async fn route_edit(self: &Arc<Self>, editor: &Arc<dyn Editor>, call: &EditCall) -> Result<Bytes, Error> {
        let slot = self.cache.slot_of(&call.key);
        let edit_at = |target| self.edit_at(target, editor, call);
        if let Some(results) = self.writes.route_to_owner(&call.key, slot, call.deadline, edit_at).await? {
            return Ok(results);
        }
        let this = self.clone();
        let editor = editor.clone();
        let call = call.clone();
        detached(async move { this.edit_by_conditional_write(&*editor, &call).await }.boxed()).await
    }

    /// Returns `None` if the owner is a peer that can't run this edit.
    async fn edit_at(
        self: &Arc<Self>,
        target: KeyRoute,
        editor: &Arc<dyn Editor>,
        call: &EditCall,
    ) -> Result<Option<Bytes>, PeerError> {
        let owner = match target {
            KeyRoute::Remote(owner) => owner,
            KeyRoute::NoOwner => return Err(PeerError::Remote(no_owner_error())),
            KeyRoute::Local => {
                let this = self.clone();
                let editor = editor.clone();
                let call = call.clone();
                let edit = async move { this.edit_as_owner(&*editor, &call, usize::MAX).await };
                return detached(edit.boxed()).await.map(Some).map_err(PeerError::Remote);
            }
        };
        // The fallback is a conditional write, which covers only one key.
        let has_fallback = || match editor.scope(&call.steps) {
            Ok(EditScope::Keys(scope)) => scope.keys.len() == 1 && !self.cache.is_unsharded(),
            Ok(EditScope::Read | EditScope::Key | EditScope::Node) | Err(_) => true,
        };
        match owner.edit(self.cluster.control_message(ControlCall::Edit(call.clone())), call.deadline).await {
            // Nothing was written. If the error is the editor's own, it comes up again on this node.
            Err(PeerError::Remote(error)) if error.is_edit_rejected() && has_fallback() => Ok(None),
            results => results.map(Some),
        }
    }

    async fn edit_as_owner(
        &self,
        editor: &dyn Editor,
        call: &EditCall,
        results_len_max: usize,
    ) -> Result<Bytes, Error> {
        let key = call.key.as_bytes();
        let steps = &*call.steps;
        let deadline = call.deadline;
        let room = &AtomicUsize::new(results_len_max);
        let mut edit = EncodedEdit { editor, key, steps, deadline, results: Bytes::new(), room };
        let results = match self.edit_in_place(slice::from_mut(&mut edit), EditOrder::Any, deadline).await.pop() {
            Some(EditOutcome::Done(())) => Ok(edit.results),
            Some(EditOutcome::Failed(error)) => Err(error),
            Some(EditOutcome::Skipped) | None => Box::pin(self.edit_queued(editor, call, results_len_max)).await,
        };
        results.map_err(name_rejection)
    }

    async fn edit_queued(&self, editor: &dyn Editor, call: &EditCall, results_len_max: usize) -> Result<Bytes, Error> {
        match editor.scope(&call.steps)? {
            EditScope::Read => Box::pin(self.serve_read(editor, call)).await,
            EditScope::Node => self.editors.run(editor, &call.steps, &mut []).await,
            EditScope::Key => {
                let scope = KeyScope { keys: vec![call.key.clone()], is_read_only: false };
                self.edit_together(editor, call, &scope, EditLimits { results_len_max, may_open_keys: false }).await
            }
            EditScope::Keys(scope) => {
                let results_len_max = results_len_max.max(JOINT_RESULTS_LEN_MAX);
                let limits = EditLimits { results_len_max, may_open_keys: self.cache.has_one_owner() };
                self.edit_together(editor, call, &scope, limits).await
            }
        }
    }

    /// Runs the editor on this node, because the owner or the transport lacks it, or the results are too large
    /// for a reply.
    async fn edit_by_conditional_write(&self, editor: &dyn Editor, call: &EditCall) -> Result<Bytes, Error> {
        let slot = self.cache.slot_of(&call.key);
        let _turn =
            timeout_at(call.deadline, self.editors.lock_for_fallback(slot)).await.map_err(|_| timed_out_error())?;
        let attempt = || async move {
            let timeout = call.deadline.saturating_duration_since(Instant::now());
            let answer = self.reads.get(call.key.as_bytes(), timeout).await?;
            let (mut draft, condition) = self.draft_of(answer)?;
            let results =
                self.editors.run(editor, &call.steps, slice::from_mut(&mut draft)).await.map_err(name_rejection)?;
            let Some(op) = draft.into_op() else { return Ok(Some(results)) };
            let write = call.to_write(op, condition);
            self.writes.check_write(&write)?;
            match self.writes.route_write(write).await {
                Err(error) if error.kind() == ErrorKind::VersionMismatch => Ok(None),
                written => written.map(|_| Some(results)),
            }
        };
        self.retry_edit(call, attempt).await
    }

    /// Counts the requests of an edit that has taken effect on this node.
    #[inline]
    fn count_uses(&self, key: &Key, KeyUses { hits, misses, writes }: KeyUses) {
        for _ in 0..writes {
            self.counters.count_write(key.as_bytes());
        }
        for _ in 0..hits {
            self.counters.count_read(key.as_bytes(), true);
        }
        for _ in 0..misses {
            self.counters.count_read(key.as_bytes(), false);
            self.curve.count_gets_as_owner(1);
            self.curve.count_owner_miss(key);
        }
    }

    /// Repeats `attempt` while it returns `None`.
    async fn retry_edit<T, F>(&self, call: &EditCall, attempt: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<Option<T>, Error>>,
    {
        for _ in 0..EDIT_TRIES_MAX {
            if Instant::now() >= call.deadline {
                return Err(timed_out_error());
            }
            if let Some(results) = attempt().await? {
                return Ok(results);
            }
            let jitter = self.cluster.with_rng(|rng| rng.f64());
            sleep(RETRY_PAUSE_MAX.mul_f64(jitter)).await;
        }
        let message = "too many writes compete for the key: nothing was written, try again";
        Err(Error::new(ErrorKind::Overloaded, message).with_retry_after(Duration::from_secs(1)))
    }

    /// Like [`draft_of`](Self::draft_of), for this node's own entry, and with its metadata.
    #[inline]
    fn stored_draft(&self, key: &Key) -> (Draft, Condition, Option<Meta>) {
        // A key without a ttl needs no clock reading.
        let now = LazyCell::new(|| self.cache.now());
        let hit = self.cache.store().get_when(key.as_bytes(), || *now).filter(|hit| hit.tier() == Tier::Main);
        let stored = hit.as_ref().map(Hit::meta);
        let ttl_left = stored.filter(|it| it.fresh_until != Moment::NEVER).map(|it| it.fresh_until.since(*now));
        let value = hit.filter(|_| ttl_left != Some(Duration::ZERO)).and_then(Hit::into_value);
        let (draft, condition) = match value.zip(stored) {
            Some((value, Meta { version, .. })) => {
                (Draft::of_value(value, version, ttl_left), Condition::IfVersion(version))
            }
            None => (Draft::new(None, None), Condition::IfAbsent),
        };
        (self.in_group(draft), condition, stored)
    }

    /// Returns a draft of a key's current state, and the condition that this state has not changed.
    fn draft_of(&self, answer: Answer) -> Result<(Draft, Condition), Error> {
        let (draft, condition) = match answer {
            Answer { value: None, .. } | Answer { outcome: Outcome::Stale { .. }, .. } => {
                (Draft::new(None, None), Condition::IfAbsent)
            }
            Answer { version: Some(version), .. } => (Draft::of_answer(answer), Condition::IfVersion(version)),
            _ => {
                return Err(
                    Refusal::Unsupported.error(ErrorKind::Invalid, "the key's owner runs groupcache, which can't edit")
                );
            }
        };
        Ok((self.in_group(draft), condition))
    }

    #[inline]
    fn in_group(&self, draft: Draft) -> Draft {
        draft.in_group(self.cache.settings().ttl(), self.cache.settings().value_len_max())
    }

    fn check_editable(&self) -> Result<(), Error> {
        if self.cache.has_origin() {
            let message = "the group has an origin, so its keys can't be changed in place: use a group without one";
            return Err(Refusal::Unsupported.error(ErrorKind::Invalid, message));
        }
        Ok(())
    }
}

/// Gives an edit a task if it has to wait. Otherwise a caller that stops polling would block the key for everyone.
async fn detached(mut edit: BoxFuture<'static, Result<Bytes, Error>>) -> Result<Bytes, Error> {
    if let Some(results) = edit.as_mut().now_or_never() {
        return results;
    }
    if let Some(span) = SpanHandle::current() {
        edit = span.around(edit);
    }
    tokio::spawn(edit.in_current_span()).await.unwrap_or_else(|_| {
        let message = "the edit was interrupted: read the key to see whether it was applied";
        Err(Error::new(ErrorKind::Indeterminate, message))
    })
}

#[doc(hidden)]
impl Error {
    /// Returns whether an edit has had no effect, and can't run in this form at its owner.
    #[must_use]
    pub fn is_edit_rejected(&self) -> bool {
        use Refusal::{EditRejected, NeedsListing, NeedsMoreKeys, NoEditor, Unsupported};
        self.is_too_large()
            || matches!(self.refusal(), Some(Unsupported | NoEditor | EditRejected | NeedsMoreKeys | NeedsListing))
    }
}

/// Names the refusal in an error of this node's editor, so that no editor has to do that itself.
fn name_rejection(error: Error) -> Error {
    if error.is_invalid() && error.refusal().is_none() {
        error.with_refusal(Some(Refusal::EditRejected))
    } else {
        error
    }
}

fn check_results_len(results: &[u8], len_max: usize) -> Result<(), Error> {
    if results.len() > len_max {
        return Err(Refusal::ResultsTooLarge
            .error(ErrorKind::TooLarge, "the results do not fit into a reply: nothing was written"));
    }
    Ok(())
}

fn partly_written_error(cause: &Error) -> Error {
    Error::new(ErrorKind::Indeterminate, format!("only some keys may have been written: {}", cause.message()))
}

fn timed_out_error() -> Error {
    Error::new(ErrorKind::TimedOut, "the deadline passed before the key could be edited: nothing was written")
}
