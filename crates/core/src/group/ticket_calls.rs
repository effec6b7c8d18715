//! [`TicketCalls`]: asks a key's owner for a fill ticket, gives one back, or reports an unreadable value to it.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    admission::GroupAdmission,
    cache::LocalCache,
    errors::unreachable_error,
    issuer::{TicketIssuer, check_fill_time, needless_ticket_error},
    journal::GroupJournal,
    origin_calls::OriginCalls,
    parts::GroupParts,
    write::WritePath,
};
use crate::{
    Error, ErrorKind, Key, Version,
    cluster::{Cluster, KeyRoute, NodeRun, no_owner_error},
    message::{Condition, PeerError, PeerWrite, TIMEOUT_MAX, TicketCall, TicketOp, WriteOp, call},
    placement::Slot,
    types::Refusal,
};

pub(crate) struct TicketCalls {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    origin: Arc<OriginCalls>,
    journal: Arc<GroupJournal>,
    admission: Arc<GroupAdmission>,
    issuer: Arc<TicketIssuer>,
    writes: Arc<WritePath>,
    default_timeout: Duration,
}

impl TicketCalls {
    pub(super) fn new(parts: &GroupParts, writes: &Arc<WritePath>) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            cache: parts.cache.clone(),
            origin: parts.origin.clone(),
            journal: parts.journal.clone(),
            admission: parts.admission.clone(),
            issuer: parts.issuer.clone(),
            writes: writes.clone(),
            default_timeout: parts.default_timeout,
        }
    }

    /// Sends a ticket operation to the node that serves `key`. Returns the ID of the ticket, if one was granted.
    pub(super) async fn call_ticket_owner(
        &self,
        key: &Key,
        op: TicketOp,
        deadline: Instant,
    ) -> Result<Option<Version>, Error> {
        let slot = Slot::of(self.cache.peer_name(), key.as_bytes());
        if !self.cluster.can_broadcast_marks() {
            let message = "fill tickets don't work over the HTTP peer transport: set node.transport to \"grpc\"";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let mut reply =
            self.call_ticket_node(self.admission.locate_owner(slot, key.as_bytes()), key, op, deadline).await;
        // Until every static member list includes a new owner, the next member in line keeps the key (C4).
        if matches!(&reply, Err(PeerError::Remote(error)) if is_owner_changing(error)) {
            let next = self.cluster.view().route_to_stand_in(slot, key).await;
            // If there is no such member, the owner's reply stands, so that the caller tries again.
            if !matches!(next, KeyRoute::NoOwner) {
                reply = self.call_ticket_node(next, key, op, deadline).await;
            }
        }
        reply.map_err(|error| match error {
            error if error.is_unknown_group() => self.admission.missing_at_owner_error(slot, key),
            // The owner's group has an origin.
            PeerError::Remote(error) if error.refusal() == Some(Refusal::Unsupported) => Error::new(
                ErrorKind::OwnerUnreachable,
                format!("the owner issues no fill tickets: {}", error.message()),
            ),
            PeerError::Remote(error) | PeerError::Unexplained(error) => error,
            PeerError::TimedOut => slow_holder_error(),
            PeerError::Unreachable { .. } => {
                unreachable_error("the owner of the key can't be reached, and only it can issue a fill ticket")
            }
        })
    }

    async fn call_ticket_node(
        &self,
        target: KeyRoute,
        key: &Key,
        op: TicketOp,
        deadline: Instant,
    ) -> Result<Option<Version>, PeerError> {
        let peer = match target {
            KeyRoute::Local => return self.serve_ticket_call(None, key, op).await.map_err(PeerError::Remote),
            KeyRoute::NoOwner => return Err(PeerError::Remote(no_owner_error())),
            KeyRoute::Remote(peer) => peer,
        };
        let call = call::ticket(TicketCall { group: self.cache.peer_name().clone(), key: key.clone(), op });
        self.cluster.forward(&peer.member().name, call, deadline).await
    }

    /// Handles a ticket request from a peer or from a caller on this node. Returns the ID of a ticket that it issued.
    pub(crate) async fn serve_ticket_call(
        &self,
        from: Option<NodeRun>,
        key: &Key,
        op: TicketOp,
    ) -> Result<Option<Version>, Error> {
        let slot = Slot::of(self.cache.peer_name(), key.as_bytes());
        match op {
            TicketOp::Acquire { fill_time, wait } => {
                check_fill_time(fill_time)?;
                if self.cache.has_origin() {
                    return Err(needless_ticket_error());
                }
                self.issuer.issue(key, slot, from, fill_time, wait.min(TIMEOUT_MAX)).await
            }
            TicketOp::Reject(version) => Box::pin(self.serve_rejection(key, version)).await,
            TicketOp::Abandon(id) if self.cache.open_ticket(key, id).is_some() => {
                self.cache.tickets().close_by_id(key, id);
                Ok(None)
            }
            // The ticket is closed, unless another node serves the key.
            TicketOp::Abandon(_) => self.admission.confirm_ticket(key, slot).map(|()| None),
        }
    }

    /// Handles a report that a caller can't decode the value with this `version`. Returns the version if this node
    /// keeps the value, and `None` if the caller should get the key again.
    async fn serve_rejection(&self, key: &Key, version: Version) -> Result<Option<Version>, Error> {
        let (slot, deadline) =
            (Slot::of(self.cache.peer_name(), key.as_bytes()), Instant::now() + self.default_timeout);
        self.admission.admit_ticket(key, slot, deadline).await?;
        self.journal.wait_for_records(slot, key.as_bytes(), deadline).await?;
        // The origin has an older value than a record, so nobody may load it (B3).
        if !self.journal.has_no_record(key, slot) {
            return Err(unflushed_error());
        }
        self.admission.confirm_ticket(key, slot)?;
        let value =
            self.cache.peek_main(key).filter(|hit| hit.meta().version == version).and_then(|hit| hit.into_value());
        let (Some(value), Some(origin)) = (value, self.origin.get()) else { return Ok(None) };
        if origin.can_read(&value) {
            return Ok(Some(version));
        }
        let (group, key, op) = (self.cache.peer_name().clone(), key.clone(), WriteOp::Invalidate { ends_guard: false });
        let invalidation =
            PeerWrite { group, key, op, condition: Condition::Always, idempotency_key: None, deadline, trace: None };
        self.writes.write_as_owner(invalidation, slot).await.map(|_| None)
    }
}

/// Returns whether another attempt to find the owner may succeed. An owner that issues no tickets gives no retry hint.
pub(super) fn is_owner_changing(error: &Error) -> bool {
    error.kind() == ErrorKind::OwnerUnreachable && error.retry_after().is_some()
}

pub(super) fn slow_holder_error() -> Error {
    Error::timed_out("another caller was loading the key")
}

/// Has no retry hint, which would send the report to the next member.
pub(super) fn unflushed_error() -> Error {
    let message = "the key may have an unflushed write that this release can't decode: try again once it is flushed";
    Error::new(ErrorKind::OwnerUnreachable, message)
}
