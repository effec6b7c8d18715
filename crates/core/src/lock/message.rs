//! Messages between a lock's requester and the node that manages the lock.

use std::time::Duration;

use super::{LockName, LockToken};

/// A request to the node that manages a lock.
///
/// The requester generates the token. A retry is therefore recognized, even by a new owner, and a request can be
/// cancelled even if its reply was lost.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LockCall {
    /// Acquires the lock.
    Acquire {
        /// The lock to acquire.
        name: LockName,
        /// The token that will identify the holder.
        token: LockToken,
        /// How long the lock lasts without renewal.
        ttl: Duration,
        /// How long to wait if the lock is held.
        wait: Duration,
    },
    /// Restarts the lock's TTL.
    Renew {
        /// The lock to renew.
        name: LockName,
        /// The holder's token.
        token: LockToken,
    },
    /// Releases the lock, or cancels a pending acquisition.
    Release {
        /// The lock to release.
        name: LockName,
        /// The token of the holder or of the pending acquisition.
        token: LockToken,
    },
}

impl LockCall {
    /// Returns the name of the lock.
    #[must_use]
    pub fn name(&self) -> &LockName {
        let (Self::Acquire { name, .. } | Self::Renew { name, .. } | Self::Release { name, .. }) = self;
        name
    }
}

/// The reply to a [`LockCall`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockReply {
    /// The grant, or `None` if the lock stayed held for the whole wait.
    Acquired(Option<Granted>),
    /// The lock's new TTL, or `None` if the token does not hold the lock.
    Renewed(Option<Duration>),
    /// Whether the token held the lock when it was released.
    Released(bool),
}

/// A successful acquisition, as reported by the lock's owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Granted {
    /// The fencing token.
    pub fence: u64,
    /// How long the lock lasts, counted from when the request was sent.
    pub ttl: Duration,
}
