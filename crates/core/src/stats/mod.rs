//! Counters and histograms. The daemon exports them as metrics, so the core needs no metrics library.

mod failures;
mod histogram;
mod sizes;
mod striped;

use std::sync::atomic::{AtomicU64, Ordering};

#[doc(hidden)]
pub use failures::Failures;
pub use histogram::{BOUNDS_SECONDS, Histogram, HistogramSnapshot};
pub use sizes::{BOUNDS as SIZE_BOUNDS, Sizes, SizesSnapshot};
pub use striped::Striped;

use crate::{ErrorKind, store::Tier};

/// A simple atomic counter. The cache hit path uses [`Striped`] instead.
#[derive(Default, Debug)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `count`.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// Adds one, and returns the previous total.
    #[inline]
    pub(crate) fn increment(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the current total.
    #[must_use]
    pub fn sum(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Defines a label enum and a struct with one counter or histogram per label.
macro_rules! labelled {
    ($(#[$doc:meta])* $name:ident of $cell:ident, $label:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        pub enum $label { $($(#[$variant_doc])* $variant),* }

        impl $label {
            /// All labels, in declaration order.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// Returns the label value used in metrics.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text),* }
            }
        }

        #[doc = concat!("A [`", stringify!($cell), "`] for each label.")]
        #[derive(Default, Debug)]
        pub struct $name([$cell; $label::ALL.len()]);

        impl $name {
            /// Returns the counter or histogram for `label`.
            #[must_use]
            pub fn of(&self, label: $label) -> &$cell {
                &self.0[label as usize]
            }
        }
    };
}

labelled! {
    /// Where a value was loaded from.
    Loads of Counter, Source {
        /// Loaded from the origin by this node as the key's owner.
        Origin = "origin",
        /// Fetched from the key's owner.
        Peer = "peer",
        /// Loaded by the node that stands in for an unreachable owner. That may be this node or a peer.
        StandIn = "stand_in",
        /// Fetched from the slot's previous owner.
        Handoff = "handoff",
    }
}

labelled! {
    /// Why a load failed.
    LoadErrors of Counter, LoadErrorKind {
        /// The origin failed.
        Origin = "origin",
        /// A deadline passed.
        Timeout = "timeout",
        /// A limit was reached.
        Overload = "overload",
        /// No node that may serve the key was reachable.
        Peer = "peer",
    }
}

labelled! {
    /// How a request to an origin or a peer ended.
    Results of Counter, RequestResult {
        /// The request succeeded. This includes "not found".
        Ok = "ok",
        /// The request failed.
        Error = "error",
        /// The request timed out.
        Timeout = "timeout",
    }
}

labelled! {
    /// The protocol over which a peer's request arrived.
    ServerRequests of Counter, Protocol {
        /// Frames on a gRPC stream.
        Grpc = "grpc",
        /// golang/groupcache's protocol, and the client API for writes.
        Http = "http",
    }
}

labelled! {
    /// The direction in which entries were handed off.
    Handoffs of Counter, Direction {
        /// Received from the previous owner.
        In = "in",
        /// Sent to the new owner.
        Out = "out",
    }
}

labelled! {
    /// How a write ended.
    Writes of Counter, WriteResult {
        /// The write succeeded.
        Ok = "ok",
        /// The write's condition was not met.
        Conflict = "conflict",
        /// The write was rejected or failed, and changed nothing.
        Error = "error",
        /// The write may or may not have been applied.
        Indeterminate = "indeterminate",
    }
}

labelled! {
    /// The outcome of acquiring the lock that guards a load.
    LoadLocks of Counter, LoadLockResult {
        /// The lock was acquired.
        Taken = "taken",
        /// The lock was acquired, but another node had already loaded the value.
        Found = "found",
        /// The lock was not acquired, and the load ran without it.
        Bypassed = "bypassed",
        /// The lock was not acquired, so the load did not run.
        Refused = "refused",
    }
}

labelled! {
    /// The outcome of an attempt to acquire a lock.
    LockAcquisitions of Counter, LockResult {
        /// The lock was acquired.
        Granted = "granted",
        /// Another client held the lock for the whole wait.
        Held = "held",
        /// The lock service was unavailable, overloaded or rejected the request.
        Error = "error",
    }
}

labelled! {
    /// How a client's get ended.
    GetDurations of Histogram, GetOutcome {
        /// Served from a cached value or a cached "not found".
        Hit = "hit",
        /// Served from a copy of another node's value.
        Hot = "hot",
        /// Served from a value past its TTL.
        Stale = "stale",
        /// The value had to be fetched.
        Miss = "miss",
        /// The get failed.
        Error = "error",
    }
}

impl LoadErrorKind {
    /// Returns the label for an error kind.
    #[must_use]
    pub const fn of(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::TimedOut => Self::Timeout,
            ErrorKind::Overloaded => Self::Overload,
            ErrorKind::OwnerUnreachable | ErrorKind::NoAuthority | ErrorKind::Draining => Self::Peer,
            _ => Self::Origin,
        }
    }
}

impl RequestResult {
    /// Returns the label for a peer's error response. Origin and client errors count as `Ok`, because the peer itself
    /// worked.
    #[must_use]
    pub const fn of_answer(kind: ErrorKind) -> Self {
        match LoadErrorKind::of(kind) {
            LoadErrorKind::Origin => Self::Ok,
            LoadErrorKind::Timeout => Self::Timeout,
            LoadErrorKind::Overload | LoadErrorKind::Peer => Self::Error,
        }
    }
}

impl Protocol {
    /// Returns true if the protocol can tell a requester that it reached the wrong node.
    ///
    /// golang/groupcache's protocol cannot, so the node serves such a request itself, without forwarding it or caching
    /// the result.
    #[must_use]
    pub const fn can_redirect(self) -> bool {
        matches!(self, Self::Grpc)
    }
}

/// Statistics for one kind of origin request.
#[derive(Default, Debug)]
pub struct OriginStats {
    /// Request counts by result.
    pub results: Results,
    /// Request latency.
    pub duration: Histogram,
}

/// The counters of one group on one node. The store reports its own statistics separately.
#[derive(Default, Debug)]
pub struct GroupStats {
    /// Gets answered from the main tier.
    pub hits_main: Striped,
    /// Gets answered from a copy.
    pub hits_hot: Striped,
    /// Gets that the node's own store could not answer.
    pub misses: Striped,
    /// Gets answered with an expired value, within the configured stale windows.
    pub stale_hits: Counter,
    /// Keys loaded.
    pub loads: Loads,
    /// Gets that joined a load already in flight.
    pub loads_deduped: Counter,
    /// Loads that failed.
    pub load_errors: LoadErrors,
    /// Latency of single-key client gets, recorded by the client-facing server.
    pub get_durations: GetDurations,
    /// Requests received from peers.
    pub server_requests: ServerRequests,
    /// Key deletes and invalidations executed on this node.
    pub invalidations: Counter,
    /// Writes executed on this node as the owner.
    pub writes: Writes,
    /// Entries sent or received in slot handoffs.
    pub handoffs: Handoffs,
    /// Single-key loads from the origin.
    pub origin_load: OriginStats,
    /// Batch loads from the origin.
    pub origin_load_many: OriginStats,
    /// Writes to the origin.
    pub origin_write: OriginStats,
    /// Load lock acquisitions, by result.
    pub load_locks: LoadLocks,
    /// How often this node allowed a peer to cache a copy of a popular value for a limited time.
    pub leases: Counter,
    /// Acknowledged write-behind writes that the origin permanently rejected.
    pub dead_letters: Counter,
}

impl GroupStats {
    /// Returns the hit counter for `tier`.
    #[inline]
    pub(crate) fn hits(&self, tier: Tier) -> &Striped {
        match tier {
            Tier::Main => &self.hits_main,
            Tier::Hot | Tier::StandIn => &self.hits_hot,
        }
    }

    /// Returns the total number of gets by this node's clients.
    #[must_use]
    pub fn gets(&self) -> u64 {
        self.hits_main.sum() + self.hits_hot.sum() + self.stale_hits.sum() + self.misses.sum()
    }
}
