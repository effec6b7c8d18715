//! Control messages: claims, handoffs, lease revocations, invalidation marks, tickets, locks, edits, scans and
//! write-behind records.
//!
//! All of them take the same path: [`call`] on the requester and [`serve`] on the responder. Lanes and exchanges carry
//! them without looking inside. A new message needs an entry in `peer.proto`, and a row in [`requests`] or [`replies`],
//! from which [`mapping`] derives its encoding, parsing and validation. The other modules map the larger payloads.
//!
//! Control messages travel in frames rather than as gRPC calls of their own. A call occupies one of a connection's
//! [`STREAMS_MAX`](crate::grpc::limits::STREAMS_MAX) streams, so waiting lock acquisitions could block the release that
//! they wait for. Frames also provide the sender's identity, clock and view, and track whether a request was sent.

mod backups;
mod claims;
mod consent;
mod entries;
mod fields;
mod locks;
mod mapping;
mod marks;
mod members;
mod records;
mod replies;
mod requests;
mod scans;
mod split;

use std::sync::Arc;

use bytes::Bytes;
use larder_core::{
    Error, PeerService,
    claim::{ControlCall, ControlMessage, ControlReply},
    peer::PeerError,
};
use tokio::time::Instant;

use super::convert;
use crate::grpc::{
    limits::SLOTS_LEN_MAX,
    proto::{answer::Outcome, request::Op},
};

/// A control message in protocol form.
pub(crate) struct ControlRequest {
    pub(crate) group: Option<Arc<str>>,
    /// The key or lock name. Empty if the message has neither.
    pub(crate) key: Bytes,
    pub(crate) op: Op,
}

/// Sends a control message with `send` and returns the peer's reply. An oversized batch is sent in parts, in order.
pub(crate) async fn call<F>(call: ControlCall, send: &impl Fn(ControlRequest) -> F) -> Result<ControlReply, PeerError>
where
    F: Future<Output = Result<Box<Outcome>, PeerError>>,
{
    let request = requests::encode(&call);
    if request.op.encoded_len() > SLOTS_LEN_MAX {
        drop(request);
        let Some((first, rest)) = split::split_in_half(&call) else { return split::oversized_result(&call) };
        let reply = Box::pin(self::call(first, send)).await?;
        if !split::should_continue(&reply) {
            return Ok(reply);
        }
        return Box::pin(self::call(rest, send)).await.map_err(split::partial_failure);
    }
    match *send(request).await? {
        Outcome::Failed(failed) => Err(PeerError::Remote(convert::parse_error(failed))),
        outcome => replies::parse(&call, outcome)
            .map_err(|error| PeerError::interrupted(format!("the peer sent an invalid response: {error}"))),
    }
}

/// Validates a peer's control message, and returns a future that passes it to `service` and encodes the reply. The
/// future does not keep the request's frame in memory.
pub(crate) fn serve(
    service: Arc<dyn PeerService>,
    (from, incarnation): (Arc<str>, u32),
    request: ControlRequest,
    deadline: Instant,
) -> Result<impl Future<Output = Result<Outcome, Error>>, Error> {
    let call = requests::parse(request, deadline)?;
    Ok(async move { service.control(ControlMessage { from, incarnation, call }).await.map(replies::encode) })
}

#[inline]
pub(crate) fn is_control(op: &Op) -> bool {
    !matches!(op, Op::Get(_) | Op::Put(_) | Op::PutWithManyTags(_) | Op::Delete(_) | Op::Invalidate(_) | Op::Ping(_))
}

/// Returns whether `op` runs even if the sender's view is unknown. A node must release claimed slots without having
/// seen the claimer's view (C2). The owner of a lock or a key depends on the view, so those operations wait for a
/// refresh (W1).
pub(crate) fn ignores_view(op: &Op) -> bool {
    is_control(op)
        && !matches!(
            op,
            Op::AcquireLock(_)
                | Op::RenewLock(_)
                | Op::ReleaseLock(_)
                | Op::AcquireTicket(_)
                | Op::RejectValue(_)
                | Op::Edit(_)
                | Op::Scan(_)
        )
}
