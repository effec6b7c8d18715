//! [`ClusterLocks`]: locks that the nodes themselves keep, without other software.
//!
//! A lock belongs to one slot, and that slot's owner keeps it (`owner.rs`); this is how any node asks for it. A question goes to the owner,
//! to the next one where that has changed, and ends within the wait: who asks makes the token, so that asking again changes nothing, and
//! what nobody waits for any more is given up by it.
//!
//! It stands here and not beside the other services, because it lives on claims and on the link to other nodes, neither of which the
//! core shows to anybody.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, ready};
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, sleep},
};

use super::{
    Acquired, Grant, Hold, LockName, LockRequest, LockService, LockToken,
    message::{Granted, LockCall, LockReply},
    owner::slot_of,
};
use crate::{
    Error, ErrorKind, Moment, Node,
    claim::{SlotCall, SlotReply},
    peer::PeerError,
    view::{KeyRoute, no_owner_error},
};

/// The most acquisitions under way at one node: each is a task here and a place at the lock's owner.
const ACQUISITIONS_MAX: usize = 1_024;

/// How long it is tried to find a lock's owner, where the wait is shorter: nodes that can hear of each other agree within that. It
/// is also how long a renewal or a release may take.
const OWNER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long one answer that is not waited for may take.
const REPLY_TIME_MAX: Duration = Duration::from_secs(1);

/// The pause before another try; it doubles, and half of it is chance.
const BACKOFF_MIN: Duration = Duration::from_millis(20);

/// The longest such pause: how late a new owner is found.
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// Which share of a ttl may have passed since a lock was asked for when it is had, before it is renewed at once.
const FRESH_TTL_DIVISOR: u32 = 4;

/// What draws tokens: 128 bits that nobody can guess.
type TokenGenerator = dyn Fn() -> Result<u128, Error> + Send + Sync;

/// Locks that the nodes of a cluster keep themselves. Cheap to clone.
///
/// One holder at a time, as long as nodes share a view of the members, or prove what they own by etcd or Consul. `docs/locks.md` tells
/// what that comes to.
///
/// ```
/// # #[cfg(feature = "testing")] {
/// use larder_core::{Locks, lock::ClusterLocks, testing::clock::TokioClock};
/// # use std::sync::Arc;
/// # use larder_core::{Member, Members, Node, NodeConfig, Ring, testing::fake_peer::FakeNetwork};
///
/// # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
/// # let (clock, transport) = (Arc::new(TokioClock::new()), Arc::new(FakeNetwork::default()));
/// # let config = NodeConfig { name: "a".into(), http: "".into(), ring: Ring::Slots, incarnation: 1, seed: 1, clock, transport };
/// # let node = Node::new(config, Members::new([Member::new("a", "a:1")]).unwrap()).unwrap();
/// node.vouch_for_locks(); // It is the first start: nobody can hold a lock yet.
/// let chance = || Ok(4); // A program takes the machine's.
/// let locks = Locks::new(ClusterLocks::new(node, random), TokioClock::new());
/// assert!(locks.lock("nightly-job").acquire().await.unwrap().is_held());
/// # });
/// # }
/// ```
#[derive(Clone)]
pub struct ClusterLocks {
    /// Without its groups, which hold this where their loads take locks.
    node: Node,
    generate_token: Arc<TokenGenerator>,
    permits: Arc<Semaphore>,
}

/// What is waited for until when.
#[derive(Clone, Copy)]
struct LockDeadlines {
    /// Until then the lock is waited for.
    wait: Instant,
    /// Until then its owner is looked for.
    owner: Instant,
}

impl LockDeadlines {
    /// For what nobody waits for.
    fn without_wait() -> Self {
        let now = Instant::now();
        Self { wait: now, owner: now + OWNER_TIMEOUT }
    }
}

impl ClusterLocks {
    /// The locks of this node's cluster. `generate_token` draws 128 bits that nobody can guess, of which tokens are made: whoever can guess one
    /// can free the lock.
    pub fn new(node: Node, generate_token: impl Fn() -> Result<u128, Error> + Send + Sync + 'static) -> Self {
        Self {
            node: node.without_resources(),
            generate_token: Arc::new(generate_token),
            permits: Arc::new(Semaphore::new(ACQUISITIONS_MAX)),
        }
    }

    /// Asks the lock's owner, whoever that is by now. Gives when what was answered had been asked.
    async fn call_owner(&self, deadlines: LockDeadlines, call: LockCall) -> Result<(LockReply, Moment), Error> {
        let mut backoff = BACKOFF_MIN;
        loop {
            let sent = self.node.clock().now();
            let error = match self.call_owner_once(deadlines, call.clone()).await {
                Ok(reply) => return Ok((reply, sent)),
                Err(error) => error,
            };
            let remaining = deadlines.owner.saturating_duration_since(Instant::now());
            if error.kind() != ErrorKind::OwnerUnreachable || remaining.is_zero() {
                return Err(error);
            }
            let jitter = self.node.with_rng(|rng| 0.5 + rng.f64() / 2.0);
            sleep(backoff.mul_f64(jitter).min(remaining)).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    async fn call_owner_once(&self, deadlines: LockDeadlines, mut call: LockCall) -> Result<LockReply, Error> {
        let (now, slot) = (Instant::now(), slot_of(call.name()));
        let remaining = deadlines.wait.saturating_duration_since(now);
        if let LockCall::Acquire { wait, .. } = &mut call {
            *wait = remaining;
        }
        match self.node.route_by_view(slot, call.name().as_bytes()) {
            KeyRoute::Local => self.node.handle_lock_call(self.node.name().clone(), call).await,
            KeyRoute::NoOwner => Err(no_owner_error()),
            KeyRoute::Remote(owner) => {
                let name = owner.member().name.clone();
                let response = self.node.call_peer(&name, SlotCall::Lock(call), now + remaining + REPLY_TIME_MAX).await;
                match response {
                    Ok(SlotReply::Lock(reply)) => Ok(reply),
                    Err(PeerError::Remote(error) | PeerError::Unexplained(error)) => Err(error),
                    Ok(_) | Err(PeerError::Unreachable { .. } | PeerError::TimedOut) => {
                        let message = format!("node {name:?}, which keeps the lock, can't be reached: try again");
                        Err(Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1)))
                    }
                }
            }
        }
    }

    async fn request_acquire(&self, request: LockRequest, token: LockToken) -> Result<Acquired, Error> {
        let now = Instant::now();
        let deadlines = LockDeadlines { wait: now + request.wait(), owner: now + request.wait().max(OWNER_TIMEOUT) };
        let (name, ttl, wait) = (request.name().clone(), request.ttl(), request.wait());
        let call = LockCall::Acquire { name: name.clone(), token: token.clone(), ttl, wait };
        match self.call_owner(deadlines, call).await? {
            (LockReply::Acquired(None), _) => Ok(Acquired::Held),
            (LockReply::Acquired(Some(Granted { fence, ttl })), sent) => {
                // It was granted at some time since it was asked for: where that was long ago, the holder has to know better.
                let hold = if self.node.clock().now().since(sent) <= ttl / FRESH_TTL_DIVISOR {
                    Hold { sent, ttl }
                } else {
                    self.request_renew(&name, &token).await?.ok_or_else(expired_error)?
                };
                // Nodes of one view need no notes.
                Ok(Acquired::Granted(Grant { token, fence, hold, note_before: Bytes::new() }))
            }
            _ => Err(unexpected_reply_error()),
        }
    }

    async fn request_renew(&self, name: &LockName, token: &LockToken) -> Result<Option<Hold>, Error> {
        let call = LockCall::Renew { name: name.clone(), token: token.clone() };
        match self.call_owner(LockDeadlines::without_wait(), call).await? {
            (LockReply::Renewed(ttl), sent) => Ok(ttl.map(|ttl| Hold { sent, ttl })),
            _ => Err(unexpected_reply_error()),
        }
    }

    async fn request_release(&self, name: &LockName, token: &LockToken) -> Result<bool, Error> {
        let call = LockCall::Release { name: name.clone(), token: token.clone() };
        match self.call_owner(LockDeadlines::without_wait(), call).await? {
            (LockReply::Released(was_held), _) => Ok(was_held),
            _ => Err(unexpected_reply_error()),
        }
    }
}

impl LockService for ClusterLocks {
    /// In a task of its own: whoever drops the future must not drop what was asked and not answered yet, because the answer may be
    /// a lock. The task ends then, and what it asked for is given up.
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            let message = "too many locks are waited for at this node: try again later";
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
                // That another held it is an answer; after any other end there may be something to take back.
                let is_indeterminate = acquired.is_err();
                let is_delivered = result_tx.send(acquired).is_ok();
                if is_indeterminate || (is_granted && !is_delivered) {
                    // Where this fails, the ttl frees it.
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
    Error::new(ErrorKind::Draining, "the lock was not waited for: the node is ending")
}

fn expired_error() -> Error {
    Error::new(ErrorKind::TimedOut, "the lock was granted and has run out on the way: give it a longer ttl")
}

fn unexpected_reply_error() -> Error {
    Error::new(ErrorKind::OwnerUnreachable, "the node that keeps the lock answered something else than it was asked")
}
