//! The requesting side of the peer protocol: [`GrpcTransport`] and its links.

use std::{
    future::ready,
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use futures_util::future::BoxFuture;
use http::{
    Uri,
    uri::{Authority, Scheme},
};
use larder_core::{
    Error, ErrorKind, Member, NodeIdentity, PeerClient, Transport, Version,
    claim::{ControlCall, ControlMessage, ControlReply},
    internal::LinkStatus,
    peer::{PeerError, PeerWrite, Requester},
    stats::Sizes,
};
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, timeout},
};

use super::{
    dial::{DialCause, DialError, Dialer, handshake},
    lane::{
        Lane, LinkReports, frame_builder,
        pending::{RequestKind, check_not_shutting_down},
    },
};
use crate::{
    grpc::{
        limits::{BULK_CONNECT_WAIT, BULK_UPDATE_LEN_MIN, CONNECT_TIMEOUT, LANE_LOAD, LANES_MAX, REQUEST_LEN_MAX},
        link::traced_write::TracedWrite,
        proto::{answer::Outcome, request::Op},
        wire::control::{self, ControlRequest, OutgoingControl},
    },
    security::Security,
};

/// Creates gRPC links to other nodes. Each [`Member::address`] must have the form `host:port`.
///
/// # Examples
///
/// ```
/// use larder_core::Transport;
/// use larder_peer::grpc::GrpcTransport;
///
/// let transport = GrpcTransport::new(); // Pass it to `NodeBuilder::transport`.
/// assert_eq!(transport.name(), "grpc");
/// ```
#[derive(Default, Debug)]
pub struct GrpcTransport {
    identity: OnceLock<Arc<NodeIdentity>>,
    pub(super) dialer: Dialer,
}

impl GrpcTransport {
    /// Creates a transport that is not attached to a node yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Like [`new`](Self::new), but calls use TLS if `security` has a certificate.
    #[must_use]
    pub fn with_security(security: Security) -> Self {
        Self { identity: OnceLock::new(), dialer: Dialer::new(security) }
    }

    /// Connects to `member` as the node `identity`, exchanges handshakes and disconnects. A node can call itself, to
    /// check the address that its peers use.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the address is malformed. [`ErrorKind::OwnerUnreachable`], with the reason, if nothing
    /// answers in time or another node does.
    /// [`ErrorKind::Forbidden`] if the member does not take this transport's certificate for a node's.
    #[doc(hidden)]
    pub async fn check_member(&self, identity: &NodeIdentity, member: &Member) -> Result<(), Error> {
        let uri = parse_address(&member.address)?;
        let outcome = timeout(CONNECT_TIMEOUT, handshake(member, &uri, identity, &self.dialer)).await;
        let outcome = outcome.unwrap_or_else(|_| Err(format!("there was no answer within {CONNECT_TIMEOUT:?}").into()));
        outcome.map_err(|DialError { reason, cause }| {
            Error::new(
                if cause == DialCause::Forbidden { ErrorKind::Forbidden } else { ErrorKind::OwnerUnreachable },
                reason,
            )
        })
    }
}

impl Transport for GrpcTransport {
    fn name(&self) -> &'static str {
        "grpc"
    }

    /// Only the first call has an effect.
    fn set_identity(&self, node: Arc<NodeIdentity>) {
        self.identity.get_or_init(|| node);
    }

    fn supports_claims(&self) -> bool {
        true
    }

    fn greet(&self, member: &Member) -> BoxFuture<'static, ()> {
        let (identity, member, dialer) = (self.identity.get().cloned(), member.clone(), self.dialer.clone());
        Box::pin(async move {
            let (Some(identity), Ok(uri)) = (identity, parse_address(&member.address)) else { return };
            let address = &member.address;
            match timeout(CONNECT_TIMEOUT, handshake(&member, &uri, &identity, &dialer)).await {
                Ok(Ok(())) => {}
                Ok(Err(DialError { reason, .. })) => {
                    tracing::debug!(%address, reason, "the handshake with a member failed");
                }
                Err(_) => tracing::debug!(%address, "the handshake with a member timed out"),
            }
        })
    }

    fn link(&self, member: &Member) -> Result<Arc<dyn PeerClient>, Error> {
        let Some(identity) = self.identity.get() else {
            return Err(Error::new(
                ErrorKind::Invalid,
                "the gRPC transport belongs to no node: call set_identity first",
            ));
        };
        let uri = parse_address(&member.address)?;
        let reports = Arc::default();
        let lane = |number, reports| {
            Lane::new(member.clone(), uri.clone(), identity.clone(), self.dialer.clone(), reports, number)
        };
        Ok(Arc::new(GrpcLink {
            lanes: std::array::from_fn(|number| lane(number, Arc::clone(&reports))),
            active_lanes: AtomicUsize::new(1),
            // Its reports are not the link's, because the link works without it.
            bulk_lane: lane(LANES_MAX, Arc::default()),
            reports,
        }))
    }
}

pub(super) fn parse_address(address: &str) -> Result<Uri, Error> {
    let invalid_address = || {
        let message = format!("{address:?} is not a valid node address: use host:port");
        Error::new(ErrorKind::Invalid, message)
    };
    let authority = Authority::try_from(address).map_err(|_| invalid_address())?;
    if authority.port_u16().is_none() || authority.host().is_empty() || address.contains('@') {
        return Err(invalid_address());
    }
    let uri = Uri::builder().scheme(Scheme::HTTP).authority(authority).path_and_query("/");
    uri.build().map_err(|_| invalid_address())
}

struct GrpcLink {
    lanes: [Arc<Lane>; LANES_MAX],
    /// The number of lanes in use, counted from the start of `lanes`.
    active_lanes: AtomicUsize,
    /// Carries large control messages, and the values of slots that move. Nothing overtakes the bytes that a connection
    /// has buffered, but TCP shares the network among connections.
    bulk_lane: Arc<Lane>,
    reports: Arc<LinkReports>,
}

impl GrpcLink {
    /// Returns the first lane unless it is busy, otherwise the least loaded one. Opens another lane if all are busy.
    fn pick_lane(&self) -> &Arc<Lane> {
        let active_lanes = self.active_lanes.load(Ordering::Relaxed);
        let mut least_loaded = (&self.lanes[0], self.lanes[0].load());
        if least_loaded.1 < LANE_LOAD {
            return least_loaded.0;
        }
        for lane in &self.lanes[1..active_lanes] {
            let load = lane.load();
            if load < least_loaded.1 {
                least_loaded = (lane, load);
            }
        }
        if least_loaded.1 < LANE_LOAD || least_loaded.1 == usize::MAX || active_lanes == LANES_MAX {
            return least_loaded.0;
        }
        self.active_lanes.store(active_lanes + 1, Ordering::Relaxed);
        &self.lanes[active_lanes]
    }

    /// Returns the bulk lane if it can connect. A draining peer closes its port, but still serves the lanes that are open.
    async fn pick_bulk_lane(&self) -> &Arc<Lane> {
        let lane = &self.bulk_lane;
        let is_up = lane.is_up() || ping(lane, Instant::now() + BULK_CONNECT_WAIT).await.is_ok();
        if is_up { lane } else { self.pick_lane() }
    }

    async fn send_control(&self, control: OutgoingControl, deadline: Instant) -> Result<Box<Outcome>, PeerError> {
        let control = Box::new(control);
        let lane = if is_bulk(&control.request.op) { Box::pin(self.pick_bulk_lane()).await } else { self.pick_lane() };
        send_request(lane, deadline, |sender| RequestKind::Control(Some(control), sender)).await
    }
}

/// Returns whether a request or its reply moves so many bytes that it would delay the requests behind it.
fn is_bulk(op: &Op) -> bool {
    match op {
        Op::Chunked(_) | Op::FetchPage(_) | Op::FetchKeys(_) => true,
        Op::UpdateCopy(update) => {
            update.page.as_ref().is_some_and(|page| page.entries.len() + page.patches.len() >= BULK_UPDATE_LEN_MIN)
        }
        _ => false,
    }
}

async fn ping(lane: &Arc<Lane>, deadline: Instant) -> Result<(), PeerError> {
    send_request(lane, deadline, |sender| RequestKind::Ping(Some(sender))).await
}

/// Queues a request and waits for the response. Dropping the future cancels the request.
async fn send_request<T>(
    lane: &Arc<Lane>,
    deadline: Instant,
    make_request: impl FnOnce(oneshot::Sender<Result<T, PeerError>>) -> RequestKind + Send,
) -> Result<T, PeerError> {
    let (sender, receiver) = oneshot::channel();
    let mut cancel_guard = CancelGuard { lane, id: lane.push(make_request(sender), deadline) };
    let response = receiver.await;
    cancel_guard.id = None;
    response.unwrap_or_else(|_| Err(PeerError::interrupted("the link was closed")))
}

impl Drop for GrpcLink {
    fn drop(&mut self) {
        for lane in &self.lanes {
            lane.close();
        }
        self.bulk_lane.close();
    }
}

/// Removes a request from its lane if the caller stops waiting.
struct CancelGuard<'a> {
    lane: &'a Arc<Lane>,
    id: Option<u64>,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.lane.cancel(id);
        }
    }
}

impl PeerClient for GrpcLink {
    fn send_get(self: Arc<Self>, requester: Box<dyn Requester>) {
        self.pick_lane().push_get(requester);
    }

    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, PeerError>> {
        let deadline = request.deadline;
        if frame_builder::write_len(&request) > REQUEST_LEN_MAX {
            let message =
                format!("the request exceeds {REQUEST_LEN_MAX} bytes with its metadata: use a shorter content type");
            return Box::pin(ready(Err(PeerError::Remote(Error::new(ErrorKind::TooLarge, message)))));
        }
        let write = Box::new(TracedWrite::in_current_trace(request));
        Box::pin(send_request(self.pick_lane(), deadline, |sender| RequestKind::Write(Some(write), sender)))
    }

    /// The sender's name and incarnation are not transmitted, because the peer knows them from the handshake.
    fn control(&self, request: ControlMessage, deadline: Instant) -> BoxFuture<'_, Result<ControlReply, PeerError>> {
        Box::pin(async move {
            let outgoing = ControlRequest::of(&request.call).into_outgoing()?;
            let outcome = *self.send_control(outgoing, deadline).await?;
            // A watcher has to learn that the port is closed, which an open connection would hide (X2).
            let is_watcher = matches!(request.call, ControlCall::Watch(_));
            control::parse_reply(&request.call, if is_watcher { outcome } else { check_not_shutting_down(outcome)? })
        })
    }

    /// The answer may wait behind large values, so bytes that arrive in the second half of the wait count too. Earlier
    /// ones may be the last that a dead peer has sent.
    fn probe(&self, deadline: Instant) -> BoxFuture<'_, Result<(), PeerError>> {
        Box::pin(async move {
            let lane = self.pick_lane();
            let mut pong = pin!(ping(lane, deadline));
            let first_half = deadline.saturating_duration_since(Instant::now()) / 2;
            if let Ok(result) = timeout(first_half, &mut pong).await {
                return result;
            }
            let received = lane.received.total();
            match pong.await {
                Err(PeerError::TimedOut) if lane.is_up() && lane.received.total() != received => Ok(()),
                result => result,
            }
        })
    }

    fn status(&self) -> Option<watch::Receiver<LinkStatus>> {
        Some(self.reports.status.subscribe())
    }

    fn connect_failure(&self) -> Option<String> {
        self.reports.connect_failure.lock().clone()
    }

    fn batch_sizes(&self) -> Option<&Sizes> {
        Some(&self.reports.batch_sizes)
    }
}

#[cfg(test)]
mod tests {
    use larder_core::testing::clock::TokioClock;

    use super::*;

    #[tokio::test]
    async fn link_needs_an_identity_and_a_port() {
        let transport = GrpcTransport::new();
        let member = Member::new("b", "127.0.0.1:5274");
        assert!(transport.link(&member).is_err());
        transport.set_identity(Arc::new(NodeIdentity::new("a", 1, Arc::new(TokioClock::new()))));
        assert!(transport.link(&member).is_ok());
        assert!(transport.link(&Member::new("c", "127.0.0.1")).is_err());
    }
}
