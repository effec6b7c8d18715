//! Messages between a lock's requester and the node that manages the lock.

use std::{sync::Arc, time::Duration};

use crate::{
    placement::SlotSet,
    types::{LockName, LockToken},
};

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

/// Maximum number of locks handed over with a release of slots. If a lock is left out, the new owner grants none in its
/// slot until it has expired.
pub const CARRIED_LOCKS_MAX: usize = 4_096;

/// The lock state that a previous owner hands over when it releases slots (C2).
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CarriedLocks {
    /// The highest fence that the previous owner issued or observed.
    pub floor: u64,
    /// Slots whose lock holders are not all known. No locks may be granted in them yet.
    pub quiet: SlotSet,
    /// Time remaining until locks may be granted in the `quiet` slots.
    pub quiet_left: Duration,
    /// The locks currently held.
    pub held: Vec<CarriedLock>,
}

/// A held lock being handed over to the new owner of its slot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CarriedLock {
    /// The lock's name.
    pub name: LockName,
    /// The holder's token.
    pub token: LockToken,
    /// The holder's fencing token.
    pub fence: u64,
    /// The TTL applied on each renewal.
    pub ttl: Duration,
    /// Time remaining until the lock expires.
    pub left: Duration,
    /// The node through which the lock was acquired.
    pub holder: Arc<str>,
}
