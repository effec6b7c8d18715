//! The gets and writes that a node sends to a key's owner, with their responses and errors.

use std::{fmt, sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    Error, ErrorKind, Key, Members, Value, Version,
    trace::TraceContext,
    types::{HybridTime, Refusal},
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
    /// Means the same as [`Another`](Self::Another). No node sends it.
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
    /// The key is not cached. Sent only for requests that must not load, such as [`ReceiverRole::Another`].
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

/// The maximum timeout of a request.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);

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
    /// Returns the refusal that the peer or the transport has named.
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        match self {
            Self::Remote(error) => error.refusal(),
            Self::Unreachable { .. } | Self::TimedOut | Self::Unexplained(_) => None,
        }
    }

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

    /// Creates an error for a peer that was unresponsive for [`SILENCE_MAX`](crate::peer::SILENCE_MAX). The request may
    /// have been sent.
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
