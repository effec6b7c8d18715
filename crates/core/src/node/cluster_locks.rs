//! [`ClusterLocks`]: a lock service run by the nodes themselves, with no external software.
//!
//! Each lock maps to a slot and is managed by that slot's owner (`locks/owner/`). This is the client side: it sends
//! a request to the owner and retries at the new owner if the slot moves. The requester generates the token, so retries
//! are idempotent and an abandoned request can be cancelled by its token.
//!
//! Unlike the other lock services, this one lives in the core crate because it needs claims and peer links, which are
//! private.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, ready};
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, timeout},
};

use super::Node;
use crate::{
    Error, ErrorKind, LockService, Moment,
    cluster::{Backoff, KeyRoute, no_owner_error},
    locks::{Acquired, Grant, Hold, LockRequest, slot_of},
    message::{Granted, LockCall, LockReply, PeerError, call},
    types::{LockName, LockToken},
};

/// Maximum number of concurrent acquisitions per node. Each uses a task here and a queue entry at the lock's owner.
const ACQUISITIONS_MAX: usize = 1_024;

/// Minimum time to spend trying to reach a lock's owner. Connected nodes agree on the owner within this time. Also the
/// timeout for renewals and releases.
const OWNER_TIMEOUT: Duration = Duration::from_secs(2);

/// Time allowed for the owner's reply, on top of any wait for the lock.
pub(super) const REPLY_TIME_MAX: Duration = Duration::from_secs(1);

/// A new lock is renewed immediately if acquiring it took longer than its TTL divided by this number.
const RENEW_ON_GRANT_TTL_DIVISOR: u32 = 4;

/// Generates 128 unpredictable bits for a lock token.
type TokenGenerator = dyn Fn() -> Result<u128, Error> + Send + Sync;

/// A lock service run by the cluster's own nodes. Cheap to clone.
///
/// A lock has at most one holder as long as the nodes share a view, or prove their ownership through etcd or Consul.
/// See `docs/reference/locks.md` for the guarantees.
///
/// ```
/// use larder_core::{Clock, Error, Locks, Node, lock::ClusterLocks};
///
/// async fn run_job(node: Node, clock: impl Clock, random: fn() -> Result<u128, Error>) -> Result<(), Error> {
///     let locks = Locks::new(ClusterLocks::new(node, random), clock);
///     let guard = locks.lock("nightly-job").acquire().await?;
///     // Run the job here.
///     guard.release().await?;
///     Ok(())
/// }
/// ```
#[derive(Clone)]
pub struct ClusterLocks {
    /// A handle that does not keep the node's groups alive. Groups with load locks hold this service, which would form
    /// a cycle.
    node: Node,
    generate_token: Arc<TokenGenerator>,
    permits: Arc<Semaphore>,
}

impl ClusterLocks {
    /// Creates the lock service for `node`'s cluster.
    ///
    /// `generate_token` must return 128 unpredictable bits, because the token alone is enough to release a lock.
    pub fn new(node: Node, generate_token: impl Fn() -> Result<u128, Error> + Send + Sync + 'static) -> Self {
        node.0.locks.mark_in_service();
        Self {
            node: node.without_resources(),
            generate_token: Arc::new(generate_token),
            permits: Arc::new(Semaphore::new(ACQUISITIONS_MAX)),
        }
    }

    /// Sends `call` to the lock's current owner, retrying while it is unreachable. Returns the reply and the time the
    /// successful attempt was sent.
    ///
    /// The time in the lock's queue does not count towards [`OWNER_TIMEOUT`], because a grant at the end of a long wait
    /// may still have to outlast a silent watcher (X1).
    async fn call_owner(&self, call: LockCall) -> Result<(LockReply, Moment), Error> {
        let wait = if let LockCall::Acquire { wait, .. } = &call { *wait } else { Duration::ZERO };
        let wait_until = Instant::now() + wait;
        let mut failing_since = None;
        let mut backoff = Backoff::default();
        loop {
            let sent = self.node.0.cluster.now();
            let error = match self.call_owner_once(wait_until, call.clone()).await {
                Ok(reply) => return Ok((reply, sent)),
                Err(error) => error,
            };
            if self.node.0.cluster.now().since(sent) > REPLY_TIME_MAX {
                // This attempt may have been queued, so earlier failures are over.
                failing_since = None;
            }
            let failing_since = *failing_since.get_or_insert(Instant::now().min(wait_until));
            let remaining = wait_until.max(failing_since + OWNER_TIMEOUT).saturating_duration_since(Instant::now());
            if error.kind() != ErrorKind::OwnerUnreachable || remaining.is_zero() {
                return Err(error);
            }
            let _is_in_time = timeout(remaining, backoff.wait(&self.node.0.cluster)).await;
        }
    }

    async fn call_owner_once(&self, wait_until: Instant, mut call: LockCall) -> Result<LockReply, Error> {
        let (now, slot) = (Instant::now(), slot_of(call.name()));
        let remaining = wait_until.saturating_duration_since(now);
        if let LockCall::Acquire { wait, .. } = &mut call {
            *wait = remaining;
        }
        self.node.0.cluster.check_not_isolated()?;
        match self.node.0.gate.route_by_view(slot, call.name().as_bytes()) {
            KeyRoute::Local => self.node.0.locks.handle_lock_call(self.node.name().clone(), call).await,
            KeyRoute::NoOwner => Err(no_owner_error()),
            KeyRoute::Remote(owner) => {
                let name = owner.member().name.clone();
                let deadline = now + remaining + REPLY_TIME_MAX;
                match self.node.0.cluster.forward(&name, call::lock(call), deadline).await {
                    Ok(reply) => Ok(reply),
                    Err(PeerError::Remote(error) | PeerError::Unexplained(error)) => Err(error),
                    Err(PeerError::Unreachable { .. } | PeerError::TimedOut) => {
                        let message = format!("node {name:?}, which manages the lock, can't be reached: try again");
                        Err(Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1)))
                    }
                }
            }
        }
    }

    async fn request_acquire(&self, request: LockRequest, token: LockToken) -> Result<Acquired, Error> {
        let (name, ttl, wait) = (request.name().clone(), request.ttl(), request.wait());
        let call = LockCall::Acquire { name: name.clone(), token: token.clone(), ttl, wait };
        match self.call_owner(call).await? {
            (LockReply::Acquired(None), _) => Ok(Acquired::Held),
            (LockReply::Acquired(Some(Granted { fence, ttl })), sent) => {
                // The TTL must be counted from when the request was sent. After a long wait little of it remains, so
                // renew now.
                let hold = if self.node.0.cluster.now().since(sent) <= ttl / RENEW_ON_GRANT_TTL_DIVISOR {
                    Hold { sent, ttl }
                } else {
                    self.request_renew(&name, &token).await?.ok_or_else(expired_error)?
                };
                // Nodes that share a view do not need to pass notes between holders.
                Ok(Acquired::Granted(Grant { token, fence, hold, note_before: Bytes::new() }))
            }
            _ => Err(unexpected_reply_error()),
        }
    }

    async fn request_renew(&self, name: &LockName, token: &LockToken) -> Result<Option<Hold>, Error> {
        let call = LockCall::Renew { name: name.clone(), token: token.clone() };
        match self.call_owner(call).await? {
            (LockReply::Renewed(ttl), sent) => Ok(ttl.map(|ttl| Hold { sent, ttl })),
            _ => Err(unexpected_reply_error()),
        }
    }

    async fn request_release(&self, name: &LockName, token: &LockToken) -> Result<bool, Error> {
        let call = LockCall::Release { name: name.clone(), token: token.clone() };
        match self.call_owner(call).await? {
            (LockReply::Released(was_held), _) => Ok(was_held),
            _ => Err(unexpected_reply_error()),
        }
    }
}

impl LockService for ClusterLocks {
    /// Runs in a separate task for cancellation safety. If the caller drops the future, the request in flight may still
    /// be granted, so the task sends a release before it exits.
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            let message = "too many pending lock requests at this node: try again later";
            return Box::pin(ready(Err(Error::new(ErrorKind::Overloaded, message))));
        };
        let this = self.clone();
        Box::pin(async move {
            let token_hex = format!("{:032x}", (this.generate_token)()?);
            let token = LockToken::new(token_hex)?;
            let (mut result_tx, result_rx) = oneshot::channel();
            tokio::spawn(async move {
                let _permit = permit;
                let name = request.name().clone();
                let acquired = tokio::select! {
                    acquired = this.request_acquire(request, token.clone()) => acquired,
                    () = result_tx.closed() => Err(cancelled_error()),
                };
                let is_granted = matches!(acquired, Ok(Acquired::Granted(_)));
                // After an error, the owner may still have granted or queued the request.
                let is_indeterminate = acquired.is_err();
                let is_delivered = result_tx.send(acquired).is_ok();
                if is_indeterminate || (is_granted && !is_delivered) {
                    // If the release fails, the lock expires after its TTL.
                    let _freed = this.request_release(&name, &token).await;
                }
            });
            result_rx.await.unwrap_or_else(|_| Err(cancelled_error()))
        })
    }

    fn renew<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<Option<Hold>, Error>> {
        Box::pin(self.request_renew(name, token))
    }

    fn release<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(self.request_release(name, token))
    }
}

fn cancelled_error() -> Error {
    Error::new(ErrorKind::Draining, "the lock request was cancelled: the node is shutting down")
}

fn expired_error() -> Error {
    Error::new(ErrorKind::TimedOut, "the lock expired before the grant arrived: use a longer ttl")
}

fn unexpected_reply_error() -> Error {
    Error::new(ErrorKind::OwnerUnreachable, "the lock's owner sent a reply of the wrong type")
}
