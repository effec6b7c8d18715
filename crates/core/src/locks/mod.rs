//! Distributed locks. The public module [`lock`](crate::lock) explains leases and fences.
//!
//! This file defines the service interface. `guard/` holds and renews a lock, `delivery.rs` hands a grant to a client,
//! and `metered.rs` collects statistics. `owner/` manages the locks in this node's slots, using the state machine in
//! `table/` and the fences from `fence.rs`. `watch/` finds out how long the locks of a crashed node may be held.
//! External backends are in other crates.

mod delivery;
mod fence;
mod guard;
mod metered;
mod owner;
mod table;
mod watch;

use std::{future::pending, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;

pub(crate) use self::owner::{LockOwner, slot_of};
pub use self::{
    delivery::Delivery,
    guard::{Acquire, DEFAULT_TTL, DEFAULT_WAIT, LockGuard, Locks},
    metered::LockStats,
};
use crate::{
    Error, ErrorKind, Moment,
    types::{LOCK_TTL_MAX, LockName, LockToken},
};

/// The shortest lock TTL. It must leave time for three renewal round trips.
pub const LOCK_TTL_MIN: Duration = Duration::from_millis(100);

/// The longest time to wait for a lock, the same as for any request.
pub const LOCK_WAIT_MAX: Duration = Duration::from_secs(60);

/// The largest fence. Most JSON parsers cannot represent larger integers exactly.
pub const FENCE_MAX: u64 = (1 << 53) - 1;

/// A holder gives up its lock early by the TTL divided by this, to allow for clock drift and for the time it needs to
/// stop.
const MARGIN_DIVISOR: u32 = 10;

/// A request to acquire a lock, with its TTL and the maximum time to wait.
///
/// ```
/// use std::time::Duration;
/// use larder_core::lock::{LockName, LockRequest};
///
/// let name = LockName::new("nightly-job")?;
/// let request = LockRequest::new(name.clone(), Duration::from_secs(10), Duration::ZERO)?;
/// assert_eq!(request.ttl(), Duration::from_secs(10));
/// assert!(LockRequest::new(name, Duration::ZERO, Duration::ZERO).unwrap_err().is_invalid());
/// # Ok::<(), larder_core::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LockRequest {
    name: LockName,
    ttl: Duration,
    wait: Duration,
    note: Bytes,
}

impl LockRequest {
    /// Creates a request after validating its durations.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if `ttl` is outside [`LOCK_TTL_MIN`] to [`LOCK_TTL_MAX`], or `wait` exceeds
    /// [`LOCK_WAIT_MAX`].
    pub fn new(name: LockName, ttl: Duration, wait: Duration) -> Result<Self, Error> {
        if !(LOCK_TTL_MIN..=LOCK_TTL_MAX).contains(&ttl) {
            return Err(invalid(format!("a lock can't have a ttl of {} ms: give it 100 ms to 60 s", ttl.as_millis())));
        }
        if wait > LOCK_WAIT_MAX {
            return Err(invalid(format!("can't wait {} ms for a lock: the limit is 60 s", wait.as_millis())));
        }
        Ok(Self { name, ttl, wait, note: Bytes::new() })
    }

    /// Attaches a note that the next holder receives as [`Grant::note_before`], if the service supports notes.
    #[must_use]
    pub fn with_note(self, note: Bytes) -> Self {
        Self { note, ..self }
    }

    /// Returns the name of the lock.
    #[must_use]
    pub fn name(&self) -> &LockName {
        &self.name
    }

    /// Returns the minimum time that the lock should last without renewal.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Returns how long to wait for the lock. Zero means trying once without waiting.
    #[must_use]
    pub fn wait(&self) -> Duration {
        self.wait
    }

    /// Returns the note for the next holder, which may be empty.
    #[must_use]
    pub fn note(&self) -> &Bytes {
        &self.note
    }
}

/// The period for which a lock is guaranteed to be held.
///
/// ```
/// use std::time::Duration;
/// use larder_core::{Moment, lock::Hold};
///
/// let hold = Hold { sent: Moment::from_nanos(0), ttl: Duration::from_secs(10) };
/// assert_eq!(hold.until().since(hold.sent), Duration::from_secs(9));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hold {
    /// When the acquire or renew request was *sent*, on the monotonic clock.
    pub sent: Moment,
    /// The granted TTL, which is at least the requested one. The service keeps the lock for at least this long after
    /// the request.
    pub ttl: Duration,
}

impl Hold {
    /// Returns when the holder must stop relying on the lock: `sent` plus 90% of the TTL.
    #[must_use]
    pub fn until(&self) -> Moment {
        self.sent + (self.ttl - self.ttl / MARGIN_DIVISOR)
    }
}

/// An acquired lock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Grant {
    /// The token needed to renew or release the lock.
    pub token: LockToken,
    /// The fencing token, from 1 to [`FENCE_MAX`]. Greater than that of every earlier grant of this name.
    pub fence: u64,
    /// How long the lock is guaranteed to be held.
    pub hold: Hold,
    /// The previous holder's note ([`LockRequest::with_note`]). Empty if there was none, it has expired, or the service
    /// does not support notes.
    pub note_before: Bytes,
}

/// The outcome of a request to acquire a lock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Acquired {
    /// The lock was acquired.
    Granted(Grant),
    /// Another holder had the lock for the entire wait.
    Held,
}

/// A held lock, as shown on status pages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeldLock {
    /// The lock's name.
    pub name: LockName,
    /// The name of the holder's node.
    pub holder: Arc<str>,
    /// The holder's fencing token.
    pub fence: u64,
    /// The time until the lock expires unless it is renewed.
    pub ttl_left: Duration,
    /// The number of waiters. Known only on the node that manages the lock.
    pub waiters: usize,
}

/// A backend that grants distributed locks.
///
/// The service does not renew locks. The holder does, through a [`LockGuard`] or from any process that has the token. A
/// token must work on every node that uses the same backend, so implementations must not rely on local state about
/// their grants. They must also apply their own timeouts to everything except waiting for a lock.
///
/// Every implementation must pass [`lock_contract!`](crate::lock_contract).
pub trait LockService: Send + Sync + 'static {
    /// Acquires a lock, waiting up to the request's limit if it is held. Waiters are woken on release rather than
    /// polling. A service that queues them does so in arrival order.
    ///
    /// Dropping the future must not block other waiters for longer than one call takes.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::OwnerUnreachable`] or [`ErrorKind::TimedOut`] if the service is unavailable.
    /// - [`ErrorKind::Overloaded`] if there are too many waiters.
    /// - [`ErrorKind::NoAuthority`] if the service cannot grant locks right now.
    /// - [`ErrorKind::Invalid`] if the service rejects this node.
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>>;

    /// Extends a lock by its TTL. Returns `None` if `token` does not hold the lock.
    ///
    /// The holder treats success as proof of ownership, so it must never be based on stale state.
    ///
    /// # Errors
    ///
    /// As for [`acquire`](Self::acquire). The outcome is then unknown, and the previous [`Hold`] still applies.
    fn renew<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<Option<Hold>, Error>>;

    /// Releases a lock. Returns `false` if `token` does not hold it.
    ///
    /// # Errors
    ///
    /// As for [`acquire`](Self::acquire). The lock is then freed when its TTL expires, at the latest.
    fn release<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<bool, Error>>;

    /// Completes when the service reports that the token has lost the lock, for example because an operator removed it.
    /// This is best effort, since renewals detect the loss too; the default never completes.
    fn gone<'a>(&'a self, _name: &'a LockName, _token: &'a LockToken) -> BoxFuture<'a, ()> {
        Box::pin(pending())
    }
}

impl<S: LockService + ?Sized> LockService for Arc<S> {
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
        (**self).acquire(request)
    }

    fn renew<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<Option<Hold>, Error>> {
        (**self).renew(name, token)
    }

    fn release<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<bool, Error>> {
        (**self).release(name, token)
    }

    fn gone<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, ()> {
        (**self).gone(name, token)
    }
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

/// The start of the name of a lock around a load.
pub(crate) const LOAD_LOCK_PREFIX: &[u8] = b"\0load\0";

/// Returns whether `name` is one that nodes use for their own locks.
#[must_use]
pub fn is_reserved_name(name: &[u8]) -> bool {
    name.starts_with(LOAD_LOCK_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LOCK_NAME_LEN_MAX, LOCK_TOKEN_LEN_MAX};

    #[test]
    fn a_name_is_any_bytes_up_to_its_limit() {
        for good in [&b"\0"[..], b"\xff", b"/", b"a/b", &[b'x'; LOCK_NAME_LEN_MAX]] {
            assert_eq!(LockName::new(good.to_vec()).unwrap().as_bytes(), good);
        }
        assert!(LockName::new("").unwrap_err().is_invalid());
        assert!(LockName::new(vec![0; LOCK_NAME_LEN_MAX + 1]).unwrap_err().is_too_large());
    }

    #[test]
    fn out_of_range_ttl_and_wait_are_rejected() {
        let request = |ttl, wait| LockRequest::new(LockName::new("a").unwrap(), ttl, wait);
        assert!(request(LOCK_TTL_MIN, Duration::ZERO).is_ok() && request(LOCK_TTL_MAX, LOCK_WAIT_MAX).is_ok());
        let instant = Duration::from_nanos(1);
        for (ttl, wait) in [
            (Duration::ZERO, Duration::ZERO),
            (LOCK_TTL_MIN - instant, Duration::ZERO),
            (LOCK_TTL_MAX + instant, Duration::ZERO),
            (LOCK_TTL_MIN, LOCK_WAIT_MAX + instant),
            (Duration::MAX, Duration::MAX),
        ] {
            assert!(request(ttl, wait).unwrap_err().is_invalid(), "{ttl:?} {wait:?}");
        }
    }

    #[test]
    fn token_accepts_only_url_safe_characters() {
        for good in ["a", "A-1._", &"x".repeat(LOCK_TOKEN_LEN_MAX)] {
            assert_eq!(LockToken::new(good).unwrap().as_str(), good);
        }
        for bad in ["", "a b", "a/b", "ü", "a\n", "%41", &"x".repeat(LOCK_TOKEN_LEN_MAX + 1)] {
            assert!(LockToken::new(bad).unwrap_err().is_invalid(), "{bad:?}");
        }
    }
}
