//! The traits for talking to other nodes, starting with [`PeerClient`]. Sockets and wire formats are left to their
//! implementations.

use std::{
    future::{Future, ready},
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use crate::{
    Error, ErrorKind, Member, NodeIdentity, Version,
    message::{ControlMessage, ControlReply, PeerError, PeerGet, PeerResponse, PeerWrite, ReceivedGet},
    stats::Sizes,
    trace::TraceHeaders,
    types::{Now, Refusal},
};

/// A get request together with the callbacks through which the transport reports its progress.
///
/// Dropping a requester signals that no response will come.
pub trait Requester: Send + 'static {
    /// Returns the request to send.
    fn request(&self) -> &PeerGet;

    /// Returns the span that the receiver's span should have as its parent, if the request is traced.
    fn trace(&self) -> Option<TraceHeaders> {
        None
    }

    /// Called just before the request is written, or earlier if the transport cannot control when that happens. Callers
    /// that ask for the key after this must not share the response, which could predate their call (G2).
    ///
    /// A transport that reads the clocks once per batch passes `now`. Without it, the requester reads them itself.
    fn before_send(&mut self, now: Option<Now>) -> SendDecision;

    /// Called once with the result. Must return quickly without blocking, because other responses are queued behind it.
    /// `now` is as for [`Self::before_send`].
    fn on_response(&mut self, response: Result<PeerResponse, PeerError>, now: Option<Now>);
}

/// Tells the transport whether to send a queued request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SendDecision {
    /// Send it and wait until this deadline, which may be later than [`PeerGet::deadline`].
    Send(Instant),
    /// Drop the request, because no caller is waiting for it any more.
    Cancel,
}

/// The result of serving a peer's get request, either ready or pending.
pub enum ServeResult {
    /// The response is available immediately.
    Now(Result<PeerResponse, Error>),
    /// The response must be awaited.
    Later(BoxFuture<'static, Result<PeerResponse, Error>>),
}

/// Handles the peer requests that a transport's server receives.
pub trait PeerService: Send + Sync + 'static {
    /// Serves a peer's get request. If it is traced, run the future in the sender's [scope](TraceHeaders::scope).
    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>>;

    /// Serves a batch of get requests and returns the results in request order. Hits are ready immediately; misses may
    /// share origin requests.
    fn serve_batch(self: Arc<Self>, requests: Vec<ReceivedGet>) -> Vec<ServeResult> {
        let defer = |request| {
            let this = self.clone();
            ServeResult::Later(Box::pin(async move { this.serve_get(request).await }))
        };
        requests.into_iter().map(defer).collect()
    }

    /// Like [`serve_batch`](Self::serve_batch), for a batch in which some requests carry the sender's span.
    fn serve_traced_batch(self: Arc<Self>, requests: Vec<(ReceivedGet, Option<TraceHeaders>)>) -> Vec<ServeResult> {
        self.serve_batch(requests.into_iter().map(|(request, _)| request).collect())
    }

    /// Executes a write that a peer forwarded. Returns the same result as [`PeerClient::write`].
    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>>;

    /// Handles a control message, such as a claim. The reply variant matches the request.
    fn control(&self, _request: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        Box::pin(ready(Err(claims_unsupported())))
    }
}

/// How long a peer may stay unresponsive before the link gives up and fails all pending requests.
pub const SILENCE_MAX: Duration = Duration::from_millis(1_500);

/// What last happened to a link's connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LinkStatus {
    /// The last attempt to connect succeeded, or none was made.
    #[default]
    Open,
    /// A connection broke, or an attempt to connect failed for a reason that says nothing about the peer's process.
    Broken,
    /// The last attempt to connect was refused, or reached another incarnation than the member's.
    Refused,
}

/// A link to one other node.
///
/// Every call completes by its deadline. While a response is slow the link pings the peer, and it fails the call early
/// only if the peer is unresponsive for about [`SILENCE_MAX`].
pub trait PeerClient: Send + Sync + 'static {
    /// Sends a get request and delivers the result to the requester.
    fn send_get(self: Arc<Self>, requester: Box<dyn Requester>);

    /// Sends a write and returns its version, which deletes have too. Returns `None` if the transport does not carry
    /// versions.
    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, PeerError>>;

    /// Sends a control message and returns the matching reply. Requires [`Transport::supports_claims`].
    fn control(&self, _request: ControlMessage, _deadline: Instant) -> BoxFuture<'_, Result<ControlReply, PeerError>> {
        Box::pin(ready(Err(PeerError::Remote(claims_unsupported()))))
    }

    /// Checks whether the peer is alive. Any response counts.
    fn probe(&self, deadline: Instant) -> BoxFuture<'_, Result<(), PeerError>>;

    /// Returns the link's status and its changes, or `None` if the transport does not track it.
    fn status(&self) -> Option<watch::Receiver<LinkStatus>> {
        None
    }

    /// Returns why the last attempt to connect failed. `None` if it succeeded, or if the peer accepted the connection and
    /// then said nothing, as a busy or paused process does.
    fn connect_failure(&self) -> Option<String> {
        None
    }

    /// Returns the distribution of request batch sizes, or `None` if the transport does not batch.
    fn batch_sizes(&self) -> Option<&Sizes> {
        None
    }
}

impl dyn PeerClient {
    /// Sends a get request and waits for the response. Dropping the future cancels the request if it has not been sent
    /// yet.
    ///
    /// # Errors
    ///
    /// [`PeerError`] if the peer is unreachable, times out or returns an error.
    pub async fn get(self: &Arc<Self>, request: PeerGet) -> Result<PeerResponse, PeerError> {
        let deadline = request.deadline;
        let (requester, response) = oneshot_requester(request, move || SendDecision::Send(deadline));
        self.clone().send_get(Box::new(requester));
        response.await
    }
}

/// Returns a requester and a future for its response. The callback decides whether to send the request, unless the
/// future has been dropped.
pub(crate) fn oneshot_requester(
    request: PeerGet,
    before_send: impl FnMut() -> SendDecision + Send + 'static,
) -> (impl Requester, impl Future<Output = Result<PeerResponse, PeerError>>) {
    let (sender, receiver) = oneshot::channel();
    let response = async { receiver.await.unwrap_or_else(|_| Err(PeerError::interrupted("the link was closed"))) };
    (OneshotRequester { request, sender: Some(sender), before_send }, response)
}

struct OneshotRequester<L> {
    request: PeerGet,
    /// `None` once the response has been delivered.
    sender: Option<oneshot::Sender<Result<PeerResponse, PeerError>>>,
    before_send: L,
}

impl<L: FnMut() -> SendDecision + Send + 'static> Requester for OneshotRequester<L> {
    fn request(&self) -> &PeerGet {
        &self.request
    }

    fn before_send(&mut self, _: Option<Now>) -> SendDecision {
        match &self.sender {
            Some(sender) if !sender.is_closed() => (self.before_send)(),
            _ => SendDecision::Cancel,
        }
    }

    fn on_response(&mut self, response: Result<PeerResponse, PeerError>, _: Option<Now>) {
        // Ignore the error: the caller has stopped waiting.
        drop(self.sender.take().map(|sender| sender.send(response)));
    }
}

fn claims_unsupported() -> Error {
    Refusal::Unsupported.error(ErrorKind::Invalid, "this transport does not support slot handoff")
}

/// Creates links to members. `larder-peer` has the implementations, since the messages may change in any release.
pub trait Transport: Send + Sync + 'static {
    /// Returns the transport's name in metrics: `http` or `grpc`.
    fn name(&self) -> &'static str;

    /// Returns whether the transport supports [`PeerClient::control`]. Without it, slots move as soon as the view
    /// does and start with a cold cache.
    #[doc(hidden)]
    fn supports_claims(&self) -> bool {
        false
    }

    /// Sets the identity of the local node. Called before any link is created.
    #[doc(hidden)]
    fn set_identity(&self, _node: Arc<NodeIdentity>) {}

    /// Performs a handshake with a member on a separate connection and stores the result in the local [`NodeIdentity`].
    /// Does nothing if the transport has no handshake.
    #[doc(hidden)]
    fn greet(&self, _member: &Member) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Creates a link to `member` that connects on first use.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the member's address is invalid.
    #[doc(hidden)]
    fn link(&self, member: &Member) -> Result<Arc<dyn PeerClient>, Error>;
}
