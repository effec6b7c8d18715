//! The traits and messages for talking to other nodes, starting with [`PeerClient`].
//!
//! The messages are the same for every transport. Sockets and wire formats are left to the implementations.

use std::{
    fmt,
    future::{Future, ready},
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::{sync::oneshot, time::Instant};

pub use crate::compat::peer::*;
use crate::{
    Error, ErrorKind, Key, Member, Members, NodeIdentity, Value, Version,
    claim::{SlotReply, SlotRequest},
    clock::Now,
    stats::Sizes,
    trace::TraceContext,
    version::HybridTime,
};

/// The role in which the receiver should serve a get request (G3, S1).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ReceiverRole {
    /// The key's owner.
    Owner,
    /// The stand-in, because the requester could not reach the owner.
    StandIn,
    /// The owner, asked by the member that a requester turned to when it could not reach the owner. The receiver must
    /// not forward the request again or allow a cached copy.
    OwnerByStandIn,
    /// The previous owner, which gave up the key's slot to the claim with this version. It returns its cached entry and
    /// never loads (H1).
    Before(Version),
    /// The owner, or a node that may have loaded the key under a different view. It returns its cached entry and never
    /// loads.
    Another,
}

/// An outgoing request for a key's value.
#[derive(Clone, Debug)]
pub struct PeerGet {
    /// The group's name.
    pub group: Arc<str>,
    /// The key.
    pub key: Key,
    /// The role in which the receiver should serve the request.
    pub role: ReceiverRole,
    /// The maximum value size in bytes. Transports should reject larger values before reading them.
    pub value_len_max: usize,
    /// When the requester stops waiting for the response.
    pub deadline: Instant,
}

/// A get request together with the callbacks through which the transport reports its progress.
///
/// Dropping a requester signals that no response will come.
pub trait Requester: Send + 'static {
    /// Returns the request to send.
    fn request(&self) -> &PeerGet;

    /// Returns the span that the receiver's span should have as its parent, if the request is traced.
    fn trace(&self) -> Option<TraceContext> {
        None
    }

    /// Called just before the request is written, or earlier if the transport cannot control when that happens. Callers
    /// that ask for the key after this must not share the response, which could predate their call (G2).
    fn before_send(&mut self) -> SendDecision;

    /// Like [`Self::before_send`], for transports that read the clock once per batch.
    fn before_send_at(&mut self, _now: Now) -> SendDecision {
        self.before_send()
    }

    /// Called once with the result. Must return quickly without blocking, because other responses are queued behind it.
    fn on_response(&mut self, response: Result<PeerResponse, PeerError>);

    /// Like [`Self::on_response`], for transports that read the clock once per batch.
    fn on_response_at(&mut self, response: Result<PeerResponse, PeerError>, _now: Now) {
        self.on_response(response);
    }
}

/// Tells the transport whether to send a queued request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SendDecision {
    /// Send it and wait until this deadline, which may be later than [`PeerGet::deadline`].
    Send(Instant),
    /// Drop the request, because no caller is waiting for it any more.
    Cancel,
}

/// Metadata that a peer returns with a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerMeta {
    /// The value's version.
    pub version: Version,
    /// The time since the value's load began.
    pub age: Duration,
    /// The remaining TTL, or `None` if the value has no TTL. Zero exactly when the value is stale.
    pub ttl_left: Option<Duration>,
    /// The timestamp at which the load began, or zero if the peer did not report it.
    pub load_start: HybridTime,
}

impl PeerMeta {
    /// Returns when the value's load began: the time that the peer reported or the local `estimate`, whichever is
    /// earlier. With clock skew, the estimate alone could make the value look newer than an invalidation that applies
    /// to it.
    pub(crate) fn load_start_bound(&self, estimate: HybridTime) -> HybridTime {
        if self.load_start == HybridTime::default() { estimate } else { estimate.min(self.load_start) }
    }
}

/// A peer's response to a get request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerResponse {
    /// The lookup succeeded.
    Found {
        /// The value, or `None` if the origin has no such key.
        value: Option<Value>,
        /// The value's metadata. golang/groupcache nodes send none.
        meta: Option<PeerMeta>,
        /// How long the requester may keep a hot copy, counted from when it sent the request. `None` forbids a copy.
        lease: Option<Duration>,
    },
    /// The peer does not own the key, and returns its view instead (W2).
    NotOwner {
        /// The peer's member list.
        members: Members,
        /// The node to try instead, if the peer knows one.
        to: Option<Arc<str>>,
    },
    /// The key is not cached. Sent only for requests that must not load, such as [`ReceiverRole::Before`].
    NotHeld,
}

/// The precondition of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Condition {
    /// Write unconditionally.
    #[default]
    Always,
    /// Write only if the key has this version.
    IfVersion(Version),
    /// Write only if a get would find no value.
    IfAbsent,
}

/// The operation that a write performs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WriteOp {
    /// Stores a value.
    Put {
        /// The value.
        value: Value,
        /// The value's TTL. `None` uses the group's.
        ttl: Option<Duration>,
    },
    /// Deletes the key.
    Delete,
    /// Drops all cached copies of the key without changing the origin.
    Invalidate {
        /// Set by a previous owner that lost the slot while it was writing the key to the origin. The new owner blocks
        /// loads of the key during that write, and this tells it to stop (C2, W3).
        ///
        /// The idempotency key reports the outcome. After a successful write it is that write's key, so that a retry is
        /// not applied twice; for any other known outcome it is a placeholder. If it is absent, the outcome is unknown
        /// and the key is not cached for a while (P3).
        ends_guard: bool,
    },
}

/// A write request sent to the key's owner.
#[derive(Clone, Debug)]
pub struct PeerWrite {
    /// The group's name.
    pub group: Arc<str>,
    /// The key.
    pub key: Key,
    /// The operation to perform.
    pub op: WriteOp,
    /// The precondition for the write.
    pub condition: Condition,
    /// A retry with the same idempotency key gets the first attempt's response.
    pub idempotency_key: Option<Arc<str>>,
    /// The time by which the write must finish.
    pub deadline: Instant,
    /// The sender's span, if the write is traced.
    pub trace: Option<TraceContext>,
}

/// The maximum length of an `Idempotency-Key` in bytes, enough for several UUID strings.
pub const IDEMPOTENCY_KEY_LEN_MAX: usize = 256;

/// The error of a request to a peer.
#[derive(Clone, Debug)]
pub enum PeerError {
    /// The peer could not be reached, the connection broke, or the response was malformed.
    Unreachable {
        /// A one-sentence description of the failure.
        message: Box<str>,
        /// Whether the request may have been sent. If so, a write may have taken effect.
        sent: bool,
        /// Whether the peer failed to answer a ping, which counts as several failures.
        silent: bool,
    },
    /// The deadline passed before the peer responded.
    TimedOut,
    /// The peer returned this error. It is final and never a reason to load elsewhere (G4).
    Remote(Error),
    /// A golang/groupcache node failed, which cannot distinguish an error from a missing key. The requester loads the
    /// key itself, as groupcache does.
    Unexplained(Error),
}

impl PeerError {
    /// Returns whether the peer does not have the request's group.
    pub(crate) fn is_unknown_group(&self) -> bool {
        matches!(self, Self::Remote(error) if error.kind() == ErrorKind::UnknownGroup)
    }

    /// Creates an error for a request that was never sent.
    pub fn not_sent(message: impl Into<Box<str>>) -> Self {
        Self::Unreachable { message: message.into(), sent: false, silent: false }
    }

    /// Creates an error for a connection that failed after the request may have been sent.
    pub fn interrupted(message: impl Into<Box<str>>) -> Self {
        Self::Unreachable { message: message.into(), sent: true, silent: false }
    }

    /// Creates an error for a peer that was unresponsive for [`SILENCE_MAX`]. The request may have been sent.
    pub fn unresponsive(message: impl Into<Box<str>>) -> Self {
        Self::Unreachable { message: message.into(), sent: true, silent: true }
    }
}

impl fmt::Display for PeerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable { message, .. } => f.write_str(message),
            Self::TimedOut => f.write_str("it did not answer before the deadline"),
            Self::Remote(error) | Self::Unexplained(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for PeerError {}

/// A [`PeerGet`] as the receiving node sees it.
#[derive(Clone, Debug)]
pub struct ReceivedGet {
    /// The requester's name, needed to grant it a lease. `None` if the transport does not provide it.
    pub asker: Option<Arc<str>>,
    /// The group's name.
    pub group: Arc<str>,
    /// The key.
    pub key: Key,
    /// The role in which this node should serve the request.
    pub asked_as: ReceiverRole,
    /// When the requester stops waiting for the response.
    pub deadline: Instant,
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
    /// Serves a peer's get request. If it is traced, run the future in the sender's [scope](TraceContext::scope).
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
    fn serve_traced_batch(self: Arc<Self>, requests: Vec<(ReceivedGet, Option<TraceContext>)>) -> Vec<ServeResult> {
        self.serve_batch(requests.into_iter().map(|(request, _)| request).collect())
    }

    /// Executes a write that a peer forwarded. Returns the same result as [`PeerClient::write`].
    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>>;

    /// Handles a slot request, such as a claim. The reply variant matches the request.
    fn slots(&self, _request: SlotRequest) -> BoxFuture<'_, Result<SlotReply, Error>> {
        Box::pin(ready(Err(claims_unsupported())))
    }
}

/// How long a peer may stay unresponsive before the link gives up and fails all pending requests.
pub const SILENCE_MAX: Duration = Duration::from_millis(1_500);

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

    /// Sends a slot request and returns the matching reply. Requires [`Transport::supports_claims`].
    fn slots(&self, _request: SlotRequest, _deadline: Instant) -> BoxFuture<'_, Result<SlotReply, PeerError>> {
        Box::pin(ready(Err(PeerError::Remote(claims_unsupported()))))
    }

    /// Checks whether the peer is alive. Any response counts.
    fn probe(&self, deadline: Instant) -> BoxFuture<'_, Result<(), PeerError>>;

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

    fn before_send(&mut self) -> SendDecision {
        match &self.sender {
            Some(sender) if !sender.is_closed() => (self.before_send)(),
            _ => SendDecision::Cancel,
        }
    }

    fn on_response(&mut self, response: Result<PeerResponse, PeerError>) {
        // Ignore the error: the caller has stopped waiting.
        drop(self.sender.take().map(|sender| sender.send(response)));
    }
}

fn claims_unsupported() -> Error {
    Error::new(ErrorKind::Invalid, "this transport does not support slot handoff")
}

/// Creates links to members.
pub trait Transport: Send + Sync + 'static {
    /// Returns the transport's name in metrics: `http` or `grpc`.
    fn name(&self) -> &'static str;

    /// Returns whether the transport supports [`PeerClient::slots`]. Without it, slots change owner as soon as the view
    /// does and start with a cold cache.
    fn supports_claims(&self) -> bool {
        false
    }

    /// Sets the identity of the local node. Called before any link is created.
    fn set_identity(&self, _node: Arc<NodeIdentity>) {}

    /// Performs a handshake with a member on a separate connection and stores the result in the local [`NodeIdentity`].
    /// Does nothing if the transport has no handshake.
    fn greet(&self, _member: &Member) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Creates a link to `member` that connects on first use.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the member's address is invalid.
    fn link(&self, member: &Member) -> Result<Arc<dyn PeerClient>, Error>;
}
