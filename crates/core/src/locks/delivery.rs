//! [`Delivery`]: a lock acquired on behalf of a remote client.
//!
//! The client may disconnect before the lock is granted, leaving it unusable until its TTL expires. To prevent this,
//! the server holds a [`Delivery`] until it has sent the response. Dropping it earlier releases the lock.
//!
//! Renewal is the client's job. A response lost after it was sent cannot be detected here.

use std::{fmt, sync::Arc};

use tokio::runtime::Handle;

use super::{Acquired, Grant, LockRequest, LockService, guard::Locks};
use crate::{Error, ErrorKind, types::LockName};

impl Locks {
    /// Acquires a lock on behalf of a client, which then renews and releases it by token.
    ///
    /// Returns `None` if the lock stayed held for the whole wait. Dropping the future cancels the acquisition.
    ///
    /// # Errors
    ///
    /// See [`LockService::acquire`]. Returns [`ErrorKind::TimedOut`] if the TTL expired before the grant arrived.
    pub async fn take_for_another(&self, request: LockRequest) -> Result<Option<Delivery>, Error> {
        let name = request.name().clone();
        let Acquired::Granted(grant) = self.service().acquire(request).await? else { return Ok(None) };
        let is_held = self.clock().now() < grant.hold.until();
        let delivery = Delivery { service: self.service().clone(), name, grant, is_delivered: false };
        if is_held {
            return Ok(Some(delivery));
        }
        Err(Error::new(ErrorKind::TimedOut, "the lock expired before the grant arrived: use a longer ttl"))
    }
}

/// A lock acquired on behalf of a client. Dropping it without calling [`delivered`](Self::delivered) releases the lock.
///
/// ```
/// use std::time::Duration;
/// use larder_core::{
///     lock::{LockName, LockRequest, Locks},
///     testing::{clock::TokioClock, fake_locks::FakeLocks},
/// };
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder_core::Error> {
/// let clock = TokioClock::new();
/// let locks = Locks::new(FakeLocks::new(clock), clock);
/// let request = LockRequest::new(LockName::new("nightly-job")?, Duration::from_secs(10), Duration::from_secs(1))?;
/// drop(locks.take_for_another(request.clone()).await?.expect("the lock is free"));
/// let delivery = locks.take_for_another(request).await?.expect("the drop released the lock");
/// let token = delivery.grant().token.clone();
/// delivery.delivered();
/// assert!(locks.service().release(&LockName::new("nightly-job")?, &token).await?);
/// # Ok(()) }
/// ```
#[must_use = "dropping this releases the lock"]
pub struct Delivery {
    service: Arc<dyn LockService>,
    name: LockName,
    grant: Grant,
    is_delivered: bool,
}

impl Delivery {
    /// Returns the grant to send to the client.
    #[must_use]
    pub fn grant(&self) -> &Grant {
        &self.grant
    }

    /// Marks the grant as sent to the client, so that the lock stays held.
    pub fn delivered(mut self) {
        self.is_delivered = true;
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        // No runtime means the process is exiting. The lock will expire after its TTL.
        let Ok(runtime) = Handle::try_current() else { return };
        if self.is_delivered {
            return;
        }
        let (service, name, token) = (self.service.clone(), self.name.clone(), self.grant.token.clone());
        runtime.spawn(async move {
            if let Err(error) = service.release(&name, &token).await {
                tracing::debug!(?name, "failed to release an undelivered lock, leaving it to expire: {error}");
            }
        });
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery").field("name", &self.name).field("fence", &self.grant.fence).finish_non_exhaustive()
    }
}
