//! Brings a batch of edits to their owner. One request for all costs far less than one for each key (P11).
//!
//! The request is an edit for a reserved editor, so an owner that does not know that name refuses it without effect.
//! The owner runs the parts [in place](super::in_place). It skips a part that would wait or that fails without effect,
//! and the requester then sends that one as an ordinary edit.

use std::{
    borrow::Cow,
    iter, slice,
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use bytes::{BufMut, Bytes};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::{
    EditPath,
    in_place::{BATCHED_EDITS_MAX, EditOrder, EditOutcome, EditOutcomes, EncodedEdit, LocalEdit},
};
use crate::{
    Error, ErrorKind, Key,
    cluster::{KeyRoute, Peer},
    group::write::into_write_error,
    message::{ControlCall, EDIT_RESULTS_LEN_MAX, EditCall, PeerError, TIMEOUT_MAX},
    placement::Slot,
    stats::Protocol,
    trace::OpenSpan,
};

/// The reserved editors that mark an edit as a [`BatchCall`].
const BATCH_EDITOR: &str = "larder.batch";
const ORDERED_BATCH_EDITOR: &str = "larder.ordered-batch";

/// A reply has a field for each part, which is empty if the part was skipped. If the part has run, the field has this
/// byte and then the results.
const HAS_RUN: u8 = 1;

/// The only byte of a part's field. The reply then has one more field, which holds the reason. An older requester takes
/// an unknown byte to mean that the part was skipped, and would repeat it. But it doesn't accept a reply with a field
/// too many, and reports all parts as indeterminate.
const IS_INDETERMINATE: u8 = 2;

/// The room that a reply keeps for that reason.
const REASON_LEN_MAX: usize = 256;

/// A request takes no further edits at this size, which is well within a transport's limit.
const REQUEST_LEN_MAX: usize = 128 << 10;

/// An owner leaves this part of a batch's time for the reply. Otherwise one silent backup would make the requester time
/// out, and fail the edits that other backups have confirmed too.
const REPLY_TIME_DIVISOR: u32 = 10;

/// The size of the length that precedes each field.
const FIELD_HEADER_LEN: usize = size_of::<u32>();

/// The node that runs a batch.
#[derive(Clone)]
pub enum BatchOwner {
    /// The edits run without being encoded.
    ThisNode,
    /// The edits travel in one request.
    Peer(Arc<Peer>),
}

impl PartialEq for BatchOwner {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::ThisNode, Self::ThisNode) => true,
            (Self::Peer(one), Self::Peer(other)) => Arc::ptr_eq(one, other),
            (Self::ThisNode, Self::Peer(_)) | (Self::Peer(_), Self::ThisNode) => false,
        }
    }
}

/// A batch on its way to the owner.
///
/// It travels as an [`EditCall`] whose `editor` is the reserved name for the batch's order. A batch has no key of its
/// own, so the call's `key` carries the name of the real editor.
pub(super) struct BatchCall<'a> {
    order: EditOrder,
    /// The name of the editor that runs the parts.
    editor: Cow<'a, str>,
    /// The key and the steps of each part, as [fields](put_field).
    parts: Cow<'a, [u8]>,
    deadline: Instant,
}

impl<'a> BatchCall<'a> {
    /// Returns `None` if `call` is not a batch.
    #[inline]
    pub(super) fn decode(call: &'a EditCall) -> Option<Self> {
        let order = match &*call.editor {
            BATCH_EDITOR => EditOrder::Any,
            ORDERED_BATCH_EDITOR => EditOrder::AsGiven,
            _ => return None,
        };
        let editor = String::from_utf8_lossy(call.key.as_bytes());
        Some(Self { order, editor, parts: Cow::Borrowed(&call.steps), deadline: call.deadline })
    }

    fn encode(self, group: Arc<str>) -> Result<EditCall, Error> {
        let reserved_editor = match self.order {
            EditOrder::Any => BATCH_EDITOR,
            EditOrder::AsGiven => ORDERED_BATCH_EDITOR,
        };
        Ok(EditCall {
            group,
            key: Key::copy_from(self.editor.as_bytes())?,
            editor: Cow::Borrowed(reserved_editor),
            steps: self.parts.into_owned().into(),
            deadline: self.deadline,
        })
    }
}

/// The batches of this node's callers.
impl EditPath {
    /// Returns the node that owns `key`, if the key can be edited in a batch.
    pub fn batch_owner(&self, key: &[u8]) -> Option<BatchOwner> {
        if self.cache.has_origin() {
            return None;
        }
        // This saves a node without peers the key's hash. The batch checks the owner of each key again.
        if !self.cluster.peek_view().has_peers() {
            return Some(BatchOwner::ThisNode);
        }
        match self.admission.locate_owner(Slot::of(self.cache.peer_name(), key), key) {
            KeyRoute::Local => Some(BatchOwner::ThisNode),
            KeyRoute::Remote(owner) if self.cluster.check_not_isolated().is_ok() => Some(BatchOwner::Peer(owner)),
            KeyRoute::Remote(_) | KeyRoute::NoOwner => None,
        }
    }

    /// Runs as many of `edits` as fit into one batch, and at least one. Their keys should be this node's.
    pub async fn edit_here(&self, edits: &mut [impl LocalEdit], order: EditOrder, timeout: Duration) -> EditOutcomes {
        let spans = self.start_spans(edits.iter().map(LocalEdit::key));
        let outcomes = self.edit_in_place(edits, order, Instant::now() + timeout.min(TIMEOUT_MAX)).await;
        self.record(spans, &outcomes);
        outcomes
    }

    /// Runs all of `edits` in one step, or none. They are skipped unless their keys are distinct, and this node has
    /// the whole group and nothing to wait for.
    pub async fn edit_all_here(&self, edits: &mut [impl LocalEdit], timeout: Duration) -> EditOutcome {
        let spans = self.start_spans(edits.iter().map(LocalEdit::key).take(1));
        let outcome = self.edit_all_in_place(edits, Instant::now() + timeout.min(TIMEOUT_MAX)).await;
        self.record(spans, slice::from_ref(&outcome));
        outcome
    }

    /// Sends as many of `edits` as fit into one request, for an owner and an editor. Each is a key and a function that
    /// writes its steps.
    pub async fn edit_at_peer<'k>(
        &self,
        target: (&Arc<Peer>, &'static str),
        edits: impl Iterator<Item = (&'k [u8], impl FnOnce(&mut Vec<u8>))>,
        order: EditOrder,
        timeout: Duration,
    ) -> EditOutcomes<Bytes> {
        self.cluster.runtime().run(|| self.run_batch_at(target, edits, order, timeout)).await
    }

    async fn run_batch_at<'k>(
        &self,
        (owner, editor): (&Arc<Peer>, &'static str),
        edits: impl Iterator<Item = (&'k [u8], impl FnOnce(&mut Vec<u8>))>,
        order: EditOrder,
        timeout: Duration,
    ) -> EditOutcomes<Bytes> {
        let (request, count) = encode_request(edits);
        let keys = fields(&request).step_by(2);
        let spans = self.start_spans(keys);
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let batch = BatchCall { order, editor: editor.into(), parts: request.into(), deadline };
        let mut outcomes = match self.send_batch(owner, batch).await {
            Ok(reply) => parse_reply(&reply, count),
            // An owner sends an error only before it has run a part.
            Err(PeerError::Remote(_) | PeerError::Unreachable { sent: false, .. }) => {
                iter::repeat_n(EditOutcome::Skipped, count).collect()
            }
            Err(error) => iter::repeat_n(EditOutcome::Failed(into_write_error(error)), count).collect(),
        };
        if order == EditOrder::AsGiven
            && let Some(last) = outcomes.iter().position(|outcome| matches!(outcome, EditOutcome::Skipped))
        {
            outcomes.truncate(last + 1);
        }
        self.record(spans, &outcomes);
        outcomes
    }

    async fn send_batch(&self, owner: &Arc<Peer>, batch: BatchCall<'_>) -> Result<Bytes, PeerError> {
        let deadline = batch.deadline;
        let call = batch.encode(self.cache.peer_name().clone()).map_err(PeerError::Remote)?;
        owner.edit(self.cluster.control_message(ControlCall::Edit(call)), deadline).await
    }

    /// Returns the spans of the edits that are sampled, with their numbers.
    fn start_spans<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> Vec<(usize, OpenSpan)> {
        if !self.spans.is_tracing() {
            return Vec::new();
        }
        let numbered = keys.take(BATCHED_EDITS_MAX).enumerate();
        numbered.filter_map(|(number, key)| Some((number, self.spans.start_edit(key)?))).collect()
    }

    /// Ends the spans, and counts the failures.
    fn record<R>(&self, spans: Vec<(usize, OpenSpan)>, outcomes: &[EditOutcome<R>]) {
        for (number, span) in spans {
            match outcomes.get(number) {
                Some(EditOutcome::Done(_)) => span.end(),
                Some(EditOutcome::Failed(error)) => span.end_with_error(Some(error)),
                // The edit is sampled anew when it runs.
                Some(EditOutcome::Skipped) | None => span.discard(),
            }
        }
        for outcome in outcomes {
            if let EditOutcome::Failed(error) = outcome {
                self.counters.failed.writes.add_request(error);
            }
        }
    }
}

/// The batches of peers.
impl EditPath {
    pub(super) async fn serve_batch(&self, batch: BatchCall<'_>, protocol: Protocol) -> Result<Bytes, Error> {
        let editor = self.editors.get(&batch.editor)?;
        // Each part has two fields. Taking one more leaves a remainder if the batch is too long.
        let fields: SmallVec<_, 32> = fields(&batch.parts).take(2 * BATCHED_EDITS_MAX + 1).collect();
        let (parts, []) = fields.as_chunks::<2>() else {
            return Err(Error::new(ErrorKind::Invalid, "the batch of edits is malformed or too long"));
        };
        self.cache.store().prefetch(&parts.iter().map(|[key, _]| *key).collect::<SmallVec<_, 16>>());
        let overhead_len = parts.len() * (FIELD_HEADER_LEN + 1) + FIELD_HEADER_LEN + REASON_LEN_MAX;
        let editor = &*editor;
        let room = &AtomicUsize::new(EDIT_RESULTS_LEN_MAX - overhead_len);
        let mut edits = Vec::from_iter(parts.iter().map(|[key, steps]| EncodedEdit {
            editor,
            key,
            steps,
            deadline: batch.deadline,
            results: Bytes::new(),
            room,
        }));
        let time_left = batch.deadline.saturating_duration_since(Instant::now());
        let reply_by = batch.deadline - time_left / REPLY_TIME_DIVISOR;
        let outcomes = self.edit_in_place(&mut edits, batch.order, reply_by).await;
        // A part that has had no effect is counted when it comes again as a request of its own.
        let has_ended =
            |outcome: &&EditOutcome| matches!(outcome, EditOutcome::Done(())) || indeterminate_error(outcome).is_some();
        let ended_count = outcomes.iter().filter(has_ended).count();
        self.cache.stats().server_requests.of(protocol).add(ended_count as u64);
        Ok(encode_reply(&edits, &outcomes))
    }
}

/// Encodes as many of `edits` as fit into a request, and returns their number too.
fn encode_request<'k>(edits: impl Iterator<Item = (&'k [u8], impl FnOnce(&mut Vec<u8>))>) -> (Vec<u8>, usize) {
    let mut request = Vec::with_capacity(1 << 10);
    let mut steps = Vec::with_capacity(256);
    let mut count = 0;
    for (key, encode) in edits.take(BATCHED_EDITS_MAX) {
        steps.clear();
        encode(&mut steps);
        put_field(&mut request, &[key]);
        put_field(&mut request, &[&steps]);
        count += 1;
        if request.len() >= REQUEST_LEN_MAX {
            break;
        }
    }
    (request, count)
}

/// Returns the error of an edit that may have taken effect.
fn indeterminate_error(outcome: &EditOutcome) -> Option<&Error> {
    match outcome {
        EditOutcome::Failed(error) if error.kind() == ErrorKind::Indeterminate => Some(error),
        EditOutcome::Done(()) | EditOutcome::Skipped | EditOutcome::Failed(_) => None,
    }
}

fn encode_reply(edits: &[EncodedEdit<'_>], outcomes: &[EditOutcome]) -> Bytes {
    let mut reply = Vec::with_capacity(128);
    let mut reason = None;
    for (number, edit) in edits.iter().enumerate() {
        let outcome = outcomes.get(number).unwrap_or(&EditOutcome::Skipped);
        if matches!(outcome, EditOutcome::Done(())) {
            put_field(&mut reply, &[&[HAS_RUN], &edit.results]);
        } else if let Some(error) = indeterminate_error(outcome) {
            put_field(&mut reply, &[&[IS_INDETERMINATE]]);
            reason = Some(error.message().as_bytes());
        } else {
            // Any other failure has had no effect, and the requester learns of it when it sends the edit alone.
            put_field(&mut reply, &[]);
        }
    }
    if let Some(reason) = reason {
        put_field(&mut reply, &[&reason[..reason.len().min(REASON_LEN_MAX)]]);
    }
    reply.into()
}

fn parse_reply(reply: &Bytes, count: usize) -> EditOutcomes<Bytes> {
    // A reason may follow the parts. Taking one more field shows whether the reply is too long.
    let fields: SmallVec<_, 16> = fields(reply).take(count + 2).collect();
    let mismatch = || into_write_error(PeerError::interrupted("the response does not match the request"));
    let (parts, reason) = match fields.split_at_checked(count) {
        Some((parts, [])) => (parts, None),
        Some((parts, [reason])) => (parts, Some(Error::new(ErrorKind::Indeterminate, String::from_utf8_lossy(reason)))),
        Some(_) | None => return iter::repeat_n(EditOutcome::Failed(mismatch()), count).collect(),
    };
    let outcome = |field: &&[u8]| match field {
        [] => EditOutcome::Skipped,
        [HAS_RUN, results @ ..] => EditOutcome::Done(reply.slice_ref(results)),
        // `IS_INDETERMINATE`, or an unknown byte. The part may have run, so it must not be repeated.
        _ => EditOutcome::Failed(reason.clone().unwrap_or_else(mismatch)),
    };
    parts.iter().map(outcome).collect()
}

/// Appends `pieces` after their total length as four big-endian bytes.
fn put_field(message: &mut Vec<u8>, pieces: &[&[u8]]) {
    let len: usize = pieces.iter().map(|piece| piece.len()).sum();
    // The transport would refuse a field whose length does not fit.
    message.put_u32(len as u32);
    for piece in pieces {
        message.put_slice(piece);
    }
}

/// Returns the complete fields at the start of `message`.
fn fields(mut message: &[u8]) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || {
        let (len, rest) = message.split_first_chunk::<FIELD_HEADER_LEN>()?;
        let len = u32::from_be_bytes(*len) as usize;
        let (field, rest) = rest.split_at_checked(len)?;
        message = rest;
        Some(field)
    })
}
