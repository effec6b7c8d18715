//! Sends the edits of a pipeline in one request per owner, which costs far less than one request per key (P11).
//!
//! The request is an edit for a reserved editor, so an older owner refuses it without effect. The owner runs each part
//! in place. It skips a part that would wait or fail, and the requester then sends that one as an ordinary edit.

use std::{borrow::Cow, iter, sync::Arc, time::Duration};

use bytes::{BufMut, Bytes};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::EditPath;
use crate::{
    Error, ErrorKind, Key,
    cluster::{KeyRoute, Peer},
    group::write::into_write_error,
    message::{ControlCall, EDIT_RESULTS_LEN_MAX, EditCall, PeerError, TIMEOUT_MAX},
    placement::Slot,
    stats::Protocol,
};

/// The editor of a batch. The key is the name of the real editor, and the steps are each part's key and steps as
/// [fields](put_field). The results have a field for each part, which is empty or holds [`HAS_RUN`] and its results.
pub(super) const BATCH_EDITOR: &str = "larder.batch";

const HAS_RUN: u8 = 1;

/// The most edits in a batch.
const BATCHED_EDITS_MAX: usize = 256;

/// A request takes no further edits at this size, which is well within a transport's limit.
const REQUEST_LEN_MAX: usize = 128 << 10;

/// After this time an owner skips the rest of a batch, so that slow edits don't hold back the results of finished ones.
const RUN_TIME_MAX: Duration = Duration::from_millis(20);

const LEN_LEN: usize = size_of::<u32>();

impl EditPath {
    pub(in crate::group) fn batch_owner(&self, key: &[u8]) -> Option<Arc<Peer>> {
        let route = || self.admission.locate_owner(Slot::of(self.cache.name(), key), key);
        match (self.writes.may_write_in_place() && self.cluster.check_not_isolated().is_ok()).then(route)? {
            KeyRoute::Remote(owner) => Some(owner),
            KeyRoute::Local | KeyRoute::NoOwner => None,
        }
    }

    pub(in crate::group) async fn edit_batch<'k>(
        &self,
        (owner, editor): (&Arc<Peer>, &'static str),
        edits: impl Iterator<Item = (&'k [u8], impl FnOnce(&mut Vec<u8>))>,
        timeout: Duration,
    ) -> Vec<Option<Result<Bytes, Error>>> {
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
        let Ok(key) = Key::copy_from(editor.as_bytes()) else { return vec![None; count] };
        let (group, deadline) = (self.cache.name().clone(), Instant::now() + timeout.min(TIMEOUT_MAX));
        let call = EditCall { group, key, editor: Cow::Borrowed(BATCH_EDITOR), steps: request.into(), deadline };
        let error = match owner.edit(self.cluster.control_message(ControlCall::Edit(call)), deadline).await {
            Ok(reply) if fields(&reply).count() == count => {
                let results = |field: &[u8]| field.strip_prefix(&[HAS_RUN]).map(|part| Ok(reply.slice_ref(part)));
                return fields(&reply).map(results).collect();
            }
            // An owner sends an error only before it has run a part.
            Err(PeerError::Remote(_) | PeerError::Unreachable { sent: false, .. }) => return vec![None; count],
            Ok(_) => into_write_error(PeerError::interrupted("the response does not match the request")),
            Err(error) => into_write_error(error),
        };
        (0..count).for_each(|_| self.counters.failed.writes.add_request(&error));
        vec![Some(Err(error)); count]
    }

    pub(super) async fn serve_batch(&self, call: &EditCall, protocol: Protocol) -> Result<Bytes, Error> {
        let editor = self.editors.get(&String::from_utf8_lossy(call.key.as_bytes()))?;
        let fields: SmallVec<[_; 32]> = fields(&call.steps).take(2 * BATCHED_EDITS_MAX + 1).collect();
        let (parts, []) = fields.as_chunks::<2>() else {
            return Err(Error::new(ErrorKind::Invalid, "the batch of edits is malformed or too long"));
        };
        self.cache.store().prefetch(&parts.iter().map(|[key, _]| *key).collect::<SmallVec<[_; 16]>>());
        let (mut reply, mut room) = (Vec::with_capacity(128), EDIT_RESULTS_LEN_MAX - parts.len() * (LEN_LEN + 1));
        let last_start = call.deadline.min(Instant::now() + RUN_TIME_MAX);
        for [key, steps] in parts {
            let is_in_time = Instant::now() < last_start;
            match if is_in_time { self.edit_in_place(&*editor, (key, steps), call.deadline, room).await } else { None }
            {
                Some(Ok(results)) => {
                    self.cache.stats().server_requests.of(protocol).add(1);
                    put_field(&mut reply, &[&[HAS_RUN], &results]);
                    room -= results.len();
                }
                // An edit in place that fails has had no effect.
                None | Some(Err(_)) => put_field(&mut reply, &[]),
            }
        }
        Ok(reply.into())
    }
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
