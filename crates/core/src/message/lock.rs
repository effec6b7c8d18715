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

/// A request that helps to shorten the wait for locks after a crash (X1, X2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WatchCall {
    /// Asks for a promise, which makes the sender a watcher of the receiver.
    Promise,
    /// Replaces the limits of the sender's earlier promises to the receiver, without prolonging them.
    Raise(LockPromise),
    /// Says that the sender's promises may be broken, although some last this much longer.
    Retract(Duration),
    /// Asks what the receiver knows about the locks in slots that it does not hold.
    Survey,
}

/// Limits that a node keeps to for a short time, unless the watcher confirms higher ones (X1).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockPromise {
    /// A later promise of the same run has a higher number.
    pub number: u64,
    /// Whenever the node stops, its locks expire within this time.
    pub ttl: Duration,
    /// The node's hybrid time. The timestamps of its fences advance from here no faster than time passes.
    pub clock_ms: u64,
    /// For how long the promise also binds a node that is cut off. Zero unless it needs a quorum or a proof.
    pub cut_off_for: Duration,
}

/// The reply to a [`WatchCall`]. It has only the fields that the call asks for.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LockReport {
    /// The responder's incarnation.
    pub incarnation: u32,
    /// The digest of the responder's view.
    pub view: u64,
    /// `None` if the responder does not list the requester.
    pub promise: Option<LockPromise>,
    /// The runs that may have granted locks that are still held.
    pub runs: Vec<RunReport>,
    /// For how long that list may still lack a run from before the responder's start.
    pub incomplete_for: Duration,
    /// The slots that the responder holds.
    pub held: SlotSet,
    /// The time until the locks expire that it has had in other slots, or has discarded.
    pub locks_left: Duration,
    /// The highest fence that it has issued or observed.
    pub fence: u64,
}

/// What a node knows about one run of a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RunReport {
    /// The member's name.
    pub name: Arc<str>,
    /// 0 stands for the runs that a member of a static list may have had before it first answered.
    pub incarnation: u32,
    /// The time since any node is known to have listed the run.
    pub unlisted_for: Duration,
    /// Set if the run grants no more locks, and a promise limits those that it has granted.
    pub end: Option<RunEnd>,
}

/// What a run that grants no more locks has left behind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunEnd {
    /// The time until its last lock expires.
    pub locks_left: Duration,
    /// No fence of the run has a later timestamp.
    pub clock_ms: u64,
    /// Whether the process is gone. Otherwise it has lost its quorum or proof, unless another node listed it for
    /// longer.
    pub is_gone: bool,
}
