//! Requests that a loader or a writer makes to the cache itself.
//!
//! An origin call holds one of a limited number of permits. If calls kept their permits while waiting for other keys,
//! they could hold all permits, on this node or across the cluster, and those keys would never load. So a call releases
//! its permit while it waits for the cache. A call that would wait for itself fails at once.
//!
//! The running call is a task-local value, so a task that a loader spawns is an ordinary caller.

use std::{future::Future, pin::Pin, sync::Arc};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    limiter::{OriginLimiter, OriginPermit},
    queue::PermitKind,
};
use crate::{Error, ErrorKind, Key, message::TIMEOUT_MAX};

tokio::task_local! {
    static CURRENT: OriginCall;
}

/// A running call of a loader, a writer or the closure of a `get_with`.
pub(crate) struct OriginCall {
    /// The address of the group's `Origin` or `ClosureLoads`. Two nodes in a process may have groups of one name.
    owner: usize,
    /// `None` for a batch. Any other key that it asks for may need one of its own, so all keys count as its own.
    key: Option<Key>,
    is_write: bool,
    permit: Option<Arc<CallPermit>>,
}

/// The permit of an origin call, which the call does without while it waits for the cache.
pub(crate) struct CallPermit(Mutex<PermitState>);

struct PermitState {
    limiter: OriginLimiter,
    permit: Option<OriginPermit>,
    /// How many of the call's requests to the cache are pending.
    waits: usize,
    has_waited: bool,
    /// Whether the call has asked for one of its own keys.
    has_asked_for_own: bool,
}

/// One pending request of a call.
struct Wait<'a>(&'a CallPermit);

impl OriginCall {
    pub(crate) fn load<T>(owner: &T, key: &Key, permit: Option<&Arc<CallPermit>>) -> Self {
        Self { owner: address_of(owner), key: Some(key.clone()), is_write: false, permit: permit.cloned() }
    }

    /// A call for a batch, or for some of its keys while the others wait.
    pub(super) fn batch<T>(owner: &T, permit: &Arc<CallPermit>) -> Self {
        Self { owner: address_of(owner), key: None, is_write: false, permit: Some(permit.clone()) }
    }

    pub(super) fn write<T>(owner: &T, key: &Key, permit: &Arc<CallPermit>) -> Self {
        Self { is_write: true, ..Self::load(owner, key, Some(permit)) }
    }

    /// Runs `call` as this call.
    pub(crate) fn run<F: Future>(self, call: Pin<&mut F>) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, call)
    }

    /// Fails if this task is loading or writing `key` for `owner`, since a miss would wait for that.
    pub(crate) fn check_not_loading<T>(owner: &T, key: &[u8]) -> Result<(), Error> {
        reject_if(|call| call.is_for(owner, key))
    }

    /// Fails if this task is writing `key` for `owner`, since another write would wait for that.
    pub(crate) fn check_not_writing<T>(owner: &T, key: &[u8]) -> Result<(), Error> {
        reject_if(|call| call.is_write && call.is_for(owner, key))
    }

    fn is_for<T>(&self, owner: &T, key: &[u8]) -> bool {
        address_of(owner) == self.owner && self.key.as_ref().is_none_or(|own| own.as_bytes() == key)
    }
}

impl CallPermit {
    pub(crate) fn new(mut permit: OriginPermit) -> Arc<Self> {
        permit.mark_as_used();
        Arc::new(Self(Mutex::new(PermitState {
            limiter: permit.limiter().clone(),
            permit: Some(permit),
            waits: 0,
            has_waited: false,
            has_asked_for_own: false,
        })))
    }

    /// Returns the permit of the origin call that this task is running, if any.
    #[inline]
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(|call| call.permit.clone()).ok().flatten()
    }

    pub(super) fn has_waited(&self) -> bool {
        self.0.lock().has_waited
    }

    pub(super) fn has_asked_for_own_key(&self) -> bool {
        self.0.lock().has_asked_for_own
    }

    /// Frees the permit while `request` is pending. The call's last request waits for a new one before it returns, so
    /// that the origin's limit holds. The call's own deadline bounds that wait.
    pub(crate) async fn free_during<T>(self: Arc<Self>, request: impl Future<Output = T>) -> T {
        let wait = Wait::begin(&self);
        let result = request.await;
        drop(wait);
        let limiter = Some(self.0.lock()).filter(|state| state.needs_permit()).map(|state| state.limiter.clone());
        if let Some(limiter) = limiter {
            // Writes are rejected last. The request is done, so the call goes on even then.
            let permit = limiter.acquire(PermitKind::Write(Some(Instant::now() + TIMEOUT_MAX))).await.ok();
            if let Some(mut state) = Some(self.0.lock()).filter(|state| state.needs_permit()) {
                state.permit = permit;
            }
        }
        result
    }
}

impl PermitState {
    fn needs_permit(&self) -> bool {
        self.waits == 0 && self.permit.is_none()
    }
}

impl<'a> Wait<'a> {
    fn begin(permit: &'a CallPermit) -> Self {
        let mut state = permit.0.lock();
        state.waits += 1;
        state.has_waited = true;
        state.permit = None;
        Self(permit)
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.0.0.lock().waits -= 1;
    }
}

/// Runs a request to the cache, without the permit of the origin call that makes it.
pub(crate) async fn as_request<T>(request: impl Future<Output = T>) -> T {
    match CallPermit::current() {
        None => request.await,
        Some(permit) => permit.free_during(request).await,
    }
}

fn reject_if(is_own: impl FnOnce(&OriginCall) -> bool) -> Result<(), Error> {
    if CURRENT.try_with(is_own) != Ok(true) {
        return Ok(());
    }
    if let Some(permit) = CallPermit::current() {
        permit.0.lock().has_asked_for_own = true;
    }
    let message = "a loader or writer requested its own key, and would wait for itself: read the origin directly";
    Err(Error::new(ErrorKind::Invalid, message))
}

fn address_of<T>(value: &T) -> usize {
    std::ptr::from_ref(value).addr()
}
