//! Brings a batch of edits to their owner. One request for all costs far less than one for each key (P11).
//!
//! The request is an edit for a reserved editor, so an owner that does not know that name refuses it without effect.
//! The owner runs the parts [in place](super::in_place). It skips a part that would wait or that fails without effect,
//! and the requester then sends that one as an ordinary edit.

use std::{
    borrow::Cow,
    iter,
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

/// The editors of batches. The key is the name of the real editor, and the steps are each part's key and steps as
/// [fields](put_field). The results have a field for each part, which is empty if the part was skipped.
const BATCH_EDITOR: &str = "larder.batch";
const ORDERED_BATCH_EDITOR: &str = "larder.ordered-batch";

/// The first byte of a part's field, before its results.
const HAS_RUN: u8 = 1;

/// The only byte of a part's field. The reply then has one more field, which holds the reason. An older requester takes
/// an unknown byte to mean that the part was skipped, and would repeat it. But it doesn't accept a reply with a field
/// too many, and reports all parts as indeterminate.
const IS_INDETERMINATE: u8 = 2;

/// The room that a reply keeps for that reason.
const REASON_LEN_MAX: usize = 256;

/// A request takes no further edits at this size, which is well within a transport's limit.
const REQUEST_LEN_MAX: usize = 128 << 10;

/// An owner leaves this part of a batch's time for the reply. Otherwise one silent holder would make the requester time
/// out, and fail the edits that other holders have confirmed too.
const REPLY_TIME_DIVISOR: u32 = 10;

const LEN_LEN: usize = size_of::<u32>();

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

impl EditOrder {
    /// Returns the order of a batch, or `None` if `editor` is an ordinary one.
    pub(super) fn of_editor(editor: &str) -> Option<Self> {
        match editor {
            BATCH_EDITOR => Some(Self::Any),
            ORDERED_BATCH_EDITOR => Some(Self::AsGiven),
            _ => None,
        }
    }

    fn editor(self) -> &'static str {
        match self {
            Self::Any => BATCH_EDITOR,
            Self::AsGiven => ORDERED_BATCH_EDITOR,
        }
    }
}

/// The batches of this node's callers.
impl EditPath {
    pub(in crate::group) fn batch_owner(&self, key: &[u8]) -> Option<BatchOwner> {
        if self.cache.has_origin() {
            return None;
        }
        // This saves a node without peers the key's hash. The batch checks the owner of each key again.
        if !self.cluster.peek_view().has_peers() {
            return Some(BatchOwner::ThisNode);
        }
        match self.admission.locate_owner(Slot::of(self.cache.peer_name(), key), key) {
            KeyRoute::Local => Some(BatchOwner::ThisNode),
            KeyRoute::Remote(owner) => self.cluster.check_not_isolated().is_ok().then_some(BatchOwner::Peer(owner)),
            KeyRoute::NoOwner => None,
        }
    }

    pub(in crate::group) async fn edit_here(
        &self,
        edits: &mut [impl LocalEdit],
        order: EditOrder,
        timeout: Duration,
    ) -> EditOutcomes {
        let spans = self.start_spans(edits.iter().map(LocalEdit::key));
        let outcomes = self.edit_in_place(edits, order, Instant::now() + timeout.min(TIMEOUT_MAX)).await;
        self.record(spans, &outcomes);
        outcomes
    }

    pub(in crate::group) async fn edit_at_peer<'k>(
        &self,
        (owner, editor): (&Arc<Peer>, &'static str),
        edits: impl Iterator<Item = (&'k [u8], impl FnOnce(&mut Vec<u8>))>,
        order: EditOrder,
        timeout: Duration,
    ) -> EditOutcomes<Bytes> {
        let (request, count) = encode_request(edits);
        let spans = self.start_spans(fields(&request).step_by(2));
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let mut outcomes = match self.send_batch((owner, editor), request, order, deadline).await {
            Ok(reply) => parse_reply(&reply, count),
            // An owner sends an error only before it has run a part.
            Err(PeerError::Remote(_) | PeerError::Unreachable { sent: false, .. }) => {
                EditOutcomes::from_elem(EditOutcome::Skipped, count)
            }
            Err(error) => EditOutcomes::from_elem(EditOutcome::Failed(into_write_error(error)), count),
        };
        if order == EditOrder::AsGiven
            && let Some(last) = outcomes.iter().position(|outcome| matches!(outcome, EditOutcome::Skipped))
        {
            outcomes.truncate(last + 1);
        }
        self.record(spans, &outcomes);
        outcomes
    }

    async fn send_batch(
        &self,
        (owner, editor): (&Arc<Peer>, &'static str),
        request: Vec<u8>,
        order: EditOrder,
        deadline: Instant,
    ) -> Result<Bytes, PeerError> {
        let (group, key) =
            (self.cache.peer_name().clone(), Key::copy_from(editor.as_bytes()).map_err(PeerError::Remote)?);
        let call = EditCall { group, key, editor: Cow::Borrowed(order.editor()), steps: request.into(), deadline };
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
    pub(super) async fn serve_batch(
        &self,
        call: &EditCall,
        order: EditOrder,
        protocol: Protocol,
    ) -> Result<Bytes, Error> {
        let editor = self.editors.get(&String::from_utf8_lossy(call.key.as_bytes()))?;
        let fields: SmallVec<[_; 32]> = fields(&call.steps).take(2 * BATCHED_EDITS_MAX + 1).collect();
        let (parts, []) = fields.as_chunks::<2>() else {
            return Err(Error::new(ErrorKind::Invalid, "the batch of edits is malformed or too long"));
        };
        self.cache.store().prefetch(&parts.iter().map(|[key, _]| *key).collect::<SmallVec<[_; 16]>>());
        let overhead_len = parts.len() * (LEN_LEN + 1) + LEN_LEN + REASON_LEN_MAX;
        let (editor, room) = (&*editor, &AtomicUsize::new(EDIT_RESULTS_LEN_MAX - overhead_len));
        let mut edits = Vec::from_iter(parts.iter().map(|[key, steps]| EncodedEdit {
            editor,
            key,
            steps,
            deadline: call.deadline,
            results: Bytes::new(),
            room,
        }));
        let reply_by = call.deadline - call.deadline.saturating_duration_since(Instant::now()) / REPLY_TIME_DIVISOR;
        let outcomes = self.edit_in_place(&mut edits, order, reply_by).await;
        // The others come again as requests of their own.
        let has_ended =
            |outcome: &&EditOutcome| matches!(outcome, EditOutcome::Done(())) || doubt_of(outcome).is_some();
        self.cache.stats().server_requests.of(protocol).add(outcomes.iter().filter(has_ended).count() as u64);
        Ok(encode_reply(&edits, &outcomes))
    }
}

/// Encodes as many of `edits` as fit into a request, and returns their number too.
fn encode_request<'k>(edits: impl Iterator<Item = (&'k [u8], impl FnOnce(&mut Vec<u8>))>) -> (Vec<u8>, usize) {
    let (mut request, mut steps, mut count) = (Vec::with_capacity(1 << 10), Vec::with_capacity(256), 0);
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
fn doubt_of(outcome: &EditOutcome) -> Option<&Error> {
    match outcome {
        EditOutcome::Failed(error) if error.kind() == ErrorKind::Indeterminate => Some(error),
        EditOutcome::Done(()) | EditOutcome::Skipped | EditOutcome::Failed(_) => None,
    }
}

fn encode_reply(edits: &[EncodedEdit<'_>], outcomes: &[EditOutcome]) -> Bytes {
    let (mut reply, mut reason) = (Vec::with_capacity(128), None);
    for (number, edit) in edits.iter().enumerate() {
        let outcome = outcomes.get(number).unwrap_or(&EditOutcome::Skipped);
        if matches!(outcome, EditOutcome::Done(())) {
            put_field(&mut reply, &[&[HAS_RUN], &edit.results]);
        } else if let Some(doubt) = doubt_of(outcome) {
            put_field(&mut reply, &[&[IS_INDETERMINATE]]);
            reason = Some(doubt.message().as_bytes());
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
    let fields: SmallVec<[_; 16]> = fields(reply).take(count + 2).collect();
    let mismatch = || into_write_error(PeerError::interrupted("the response does not match the request"));
    let (parts, reason) = match fields.split_at_checked(count) {
        Some((parts, [])) => (parts, None),
        Some((parts, [reason])) => (parts, Some(Error::new(ErrorKind::Indeterminate, String::from_utf8_lossy(reason)))),
        Some(_) | None => return EditOutcomes::from_elem(EditOutcome::Failed(mismatch()), count),
    };
    let outcome = |field: &&[u8]| match field {
        [] => EditOutcome::Skipped,
        [HAS_RUN, results @ ..] => EditOutcome::Done(reply.slice_ref(results)),
        _ => EditOutcome::Failed(reason.clone().unwrap_or_else(mismatch)),
    };
    parts.iter().map(outcome).collect()
}

/// Appends `pieces` after their total length as four big-endian bytes.
fn put_field(message: &mut Vec<u8>, pieces: &[&[u8]]) {
    // A longer field would be refused by the transport.
    message.put_u32(pieces.iter().map(|piece| piece.len()).sum::<usize>() as u32);
    pieces.iter().for_each(|piece| message.put_slice(piece));
}

/// Returns the complete fields at the start of `message`.
fn fields(mut message: &[u8]) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || {
        let (len, rest) = message.split_first_chunk::<LEN_LEN>()?;
        let field;
        (field, message) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
        Some(field)
    })
}
