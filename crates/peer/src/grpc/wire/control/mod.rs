//! Control messages: claims, handoffs, lease revocations, invalidation marks, tickets, locks, edits, scans and
//! write-behind records.
//!
//! All of them take the same path: [`ControlRequest::of`] on the requester and [`serve`] on the responder. Lanes and
//! exchanges carry them without looking inside. A new message needs an entry in `peer.proto`, and a row in [`requests`]
//! or [`replies`], from which [`mapping`] derives its encoding, parsing and validation. The other modules map the
//! larger payloads.
//!
//! Control messages travel in frames rather than as gRPC calls of their own. A call occupies one of a connection's
//! [`STREAMS_MAX`](crate::grpc::limits::STREAMS_MAX) streams, so waiting lock acquisitions could block the release that
//! they wait for. Frames also provide the sender's identity, clock and view, and track whether a request was sent.

mod backlogs;
mod backups;
mod claims;
mod consent;
mod entries;
mod fields;
mod following;
mod locks;
mod mapping;
mod marks;
mod members;
mod moves;
mod records;
mod replies;
mod requests;
mod scans;

use std::sync::Arc;

use bytes::Bytes;
use larder_core::{
    Error, ErrorKind, PeerService,
    claim::{ControlCall, ControlMessage, ControlReply},
    peer::PeerError,
};
use prost::Message;
use tokio::time::Instant;

use super::convert;
use crate::grpc::{
    limits::{CONTROL_LEN_MAX, SLOTS_LEN_MAX},
    proto::{Chunked, Request, answer::Outcome, request::Op},
};

/// A control message in protocol form.
pub(crate) struct ControlRequest {
    pub(crate) group: Option<Arc<str>>,
    /// The key or lock name. Empty if the message has neither.
    pub(crate) key: Bytes,
    pub(crate) op: Op,
}

/// A control message on its way to a peer.
pub(crate) struct OutgoingControl {
    pub(crate) request: ControlRequest,
    /// The bytes that follow in chunks. Empty unless the operation is [`Op::Chunked`].
    pub(crate) body: Bytes,
}

impl ControlRequest {
    pub(crate) fn of(call: &ControlCall) -> Self {
        requests::encode(call)
    }

    /// Prepares the request for sending, in chunks if it does not fit into a frame.
    pub(crate) fn into_outgoing(self) -> Result<OutgoingControl, PeerError> {
        let len = self.op.encoded_len();
        if len <= SLOTS_LEN_MAX {
            return Ok(OutgoingControl { request: self, body: Bytes::new() });
        }
        if len > CONTROL_LEN_MAX {
            return Err(PeerError::Remote(too_large()));
        }
        let body = Bytes::from(Request { op: Some(self.op), ..Request::default() }.encode_to_vec());
        let op = Op::Chunked(Chunked { len: body.len() as u64 });
        Ok(OutgoingControl { request: Self { op, ..self }, body })
    }
}

/// Returns the error for a message beyond [`CONTROL_LEN_MAX`].
pub(crate) fn too_large() -> Error {
    Error::new(ErrorKind::TooLarge, "a message between nodes can't have more than 1 GiB: use smaller values")
}

/// Returns the operation that has arrived in chunks.
pub(crate) fn parse_chunked(body: Bytes) -> Result<Op, Error> {
    let op = Request::decode(body).ok().and_then(|request| request.op).filter(is_control);
    op.ok_or_else(|| fields::invalid("the chunks hold no control message that this node knows"))
}

/// Validates the peer's response to `call`.
pub(crate) fn parse_reply(call: &ControlCall, outcome: Outcome) -> Result<ControlReply, PeerError> {
    match outcome {
        Outcome::Failed(failed) => Err(PeerError::Remote(convert::parse_error(failed))),
        outcome => replies::parse(call, outcome)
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
    !matches!(op, Op::Get(_) | Op::Put(_) | Op::Delete(_) | Op::Invalidate(_) | Op::Ping(_))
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
                | Op::Chunked(_)
        )
}
