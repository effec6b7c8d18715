//! Contract tests that every [`LockService`] must pass.
//!
//! [`lock_contract!`](crate::lock_contract) generates one test per function. Against real servers the tests run in real
//! time. Only tests of expiry wait for a TTL; the rest use TTLs longer than the test.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{
    Clock, LockService,
    locks::{Acquired, FENCE_MAX, Grant, LOCK_WAIT_MAX, LockRequest},
    types::{LOCK_NAME_LEN_MAX, LOCK_TTL_MAX, LockName, LockToken},
};

/// Timeout for operations that should take milliseconds. Generous for busy machines, but shorter than [`LOCK_TTL_MAX`]
/// so that waiting for a lock to expire fails the test.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Number of clients in the contention test, and acquisitions per client.
const CONTENDER_COUNT: u64 = 5;
const ROUND_COUNT: u64 = 6;

/// Maximum attempts of the renewal test, which restarts if the machine stalls for longer than a TTL.
const STALLS_MAX: usize = 5;

/// Delays before cancelling a waiter, in milliseconds, spread out to hit each phase of an acquisition.
const CANCEL_DELAYS_MS: [u64; 8] = [0, 1, 2, 4, 8, 16, 50, 150];

/// A lock service under test. It must not be shared with other tests.
pub trait LockBackend {
    /// Returns a new client of the service, acting as another node.
    fn service(&self) -> Arc<dyn LockService>;

    /// Returns the clock that the service uses.
    fn clock(&self) -> Arc<dyn Clock>;

    /// Returns the shortest TTL that the service grants without rounding and that is reliable on a busy machine.
    fn ttl(&self) -> Duration;

    /// Returns the maximum time from a crashed holder's last renewal until a lock with [`ttl`](Self::ttl) is granted
    /// again, including slack for a busy machine.
    fn expiry_time_max(&self) -> Duration;
}

fn lock_name(name: &[u8]) -> LockName {
    LockName::new(name.to_vec()).expect("valid lock name")
}

fn lock_request(name: &LockName, ttl: Duration, wait: Duration) -> LockRequest {
    LockRequest::new(name.clone(), ttl, wait).expect("valid ttl and wait")
}

async fn with_timeout<F: Future>(operation: &str, future: F) -> F::Output {
    timeout(OPERATION_TIMEOUT, future).await.unwrap_or_else(|_| panic!("{operation} timed out"))
}

/// Tries to acquire a lock without waiting. Retries temporary errors, because the service may still be starting.
async fn try_acquire(service: &Arc<dyn LockService>, name: &LockName, ttl: Duration) -> Option<Grant> {
    acquire_with_retries(service, lock_request(name, ttl, Duration::ZERO)).await
}

async fn acquire_with_retries(service: &Arc<dyn LockService>, request: LockRequest) -> Option<Grant> {
    let deadline = Instant::now() + OPERATION_TIMEOUT + request.wait();
    loop {
        let result = timeout_at(deadline, service.acquire(request.clone())).await.expect("acquiring ends in time");
        match result {
            Ok(Acquired::Granted(grant)) => {
                assert!((1..=FENCE_MAX).contains(&grant.fence), "the fence is {}", grant.fence);
                assert!(grant.hold.ttl >= request.ttl(), "{:?} were granted", grant.hold.ttl);
                return Some(grant);
            }
            Ok(Acquired::Held) => return None,
            Err(error) if error.is_retryable() && Instant::now() < deadline => {
                sleep(Duration::from_millis(50)).await;
            }
            Err(error) => panic!("a lock can't be acquired: {error}"),
        }
    }
}

/// Acquires a free lock with a TTL longer than the test.
async fn must_acquire(service: &Arc<dyn LockService>, name: &LockName) -> Grant {
    try_acquire(service, name, LOCK_TTL_MAX).await.expect("the lock is free")
}

async fn release(service: &Arc<dyn LockService>, name: &LockName, token: &LockToken) -> bool {
    with_timeout("a release", service.release(name, token)).await.expect("release succeeds")
}

async fn renew(service: &Arc<dyn LockService>, name: &LockName, token: &LockToken) -> bool {
    with_timeout("a renewal", service.renew(name, token)).await.expect("renewal succeeds").is_some()
}

/// Under contention there is at most one holder, fences increase, and no client starves.
pub async fn holders_exclude_each_other_and_fences_grow(backend: &impl LockBackend) {
    let (is_held, last_fence) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let mut contenders = JoinSet::new();
    for _ in 0..CONTENDER_COUNT {
        let (service, is_held, last_fence) = (backend.service(), is_held.clone(), last_fence.clone());
        contenders.spawn(async move {
            let name = lock_name(b"contended");
            for _ in 0..ROUND_COUNT {
                let request = lock_request(&name, LOCK_TTL_MAX, LOCK_WAIT_MAX);
                let grant = acquire_with_retries(&service, request).await.expect("everybody gets a turn");
                assert!(!is_held.swap(true, Ordering::SeqCst), "the lock has two holders");
                let last = last_fence.swap(grant.fence, Ordering::SeqCst);
                assert!(last < grant.fence, "{} came after {last}", grant.fence);
                tokio::task::yield_now().await;
                is_held.store(false, Ordering::SeqCst);
                assert!(release(&service, &name, &grant.token).await);
            }
        });
    }
    while let Some(result) = contenders.join_next().await {
        result.expect("a contender does not fail");
    }
}

/// A request with a zero wait returns immediately and leaves no waiter queued.
pub async fn zero_wait_returns_immediately(backend: &impl LockBackend) {
    let (holder, other) = (backend.service(), backend.service());
    let name = lock_name(b"held");
    let grant = must_acquire(&holder, &name).await;
    for _ in 0..3 {
        assert_eq!(with_timeout("an attempt", try_acquire(&other, &name, LOCK_TTL_MAX)).await, None);
    }
    assert!(release(&holder, &name, &grant.token).await);
    assert!(with_timeout("an attempt", try_acquire(&other, &name, LOCK_TTL_MAX)).await.is_some());
}

/// A waiter acquires the lock as soon as it is released, without waiting for the TTL.
pub async fn release_wakes_a_waiter(backend: &impl LockBackend) {
    let (holder, other) = (backend.service(), backend.service());
    let name = lock_name(b"handed over");
    let mut last = must_acquire(&holder, &name).await;
    for pause_ms in [0, 20, 300] {
        let waiter = acquire_with_retries(&other, lock_request(&name, LOCK_TTL_MAX, LOCK_WAIT_MAX));
        let (token, holder) = (last.token.clone(), holder.clone());
        let releaser = async {
            // Vary the timing: the waiter must not miss the release at any stage.
            sleep(Duration::from_millis(pause_ms)).await;
            assert!(release(&holder, &name, &token).await);
        };
        let (next, ()) = with_timeout("a hand-over", futures_util::future::join(waiter, releaser)).await;
        let next = next.expect("the lock was released");
        assert!(next.fence > last.fence);
        last = next;
    }
}

/// A waiter waits for the full time requested, and does not block others after it times out.
pub async fn waiter_times_out_and_leaves_the_queue(backend: &impl LockBackend) {
    let (holder, other, third) = (backend.service(), backend.service(), backend.service());
    let name = lock_name(b"waited for");
    let grant = must_acquire(&holder, &name).await;
    let (start, wait) = (Instant::now(), Duration::from_millis(300));
    assert_eq!(acquire_with_retries(&other, lock_request(&name, LOCK_TTL_MAX, wait)).await, None);
    assert!(start.elapsed() >= wait, "it waited {:?}", start.elapsed());
    assert!(release(&holder, &name, &grant.token).await);
    assert!(with_timeout("an attempt", try_acquire(&third, &name, LOCK_TTL_MAX)).await.is_some());
}

/// Stale tokens, forged tokens and other locks' tokens can neither renew nor release a lock.
pub async fn a_wrong_token_changes_nothing(backend: &impl LockBackend) {
    let service = backend.service();
    let (name, other_name) = (lock_name(b"guarded"), lock_name(b"guarded too"));
    let former = must_acquire(&service, &name).await;
    assert!(release(&service, &name, &former.token).await);
    let (grant, other) = (must_acquire(&service, &name).await, must_acquire(&service, &other_name).await);
    let forged = LockToken::new("0123-abc._-").expect("valid token");
    let longer = format!("{}0", grant.token.as_str());
    let longer = LockToken::new(longer).expect("valid token");
    for wrong in [&former.token, &other.token, &forged, &longer] {
        assert!(!renew(&service, &name, wrong).await, "{}", wrong.as_str());
        assert!(!release(&service, &name, wrong).await, "{}", wrong.as_str());
    }
    assert!(!renew(&service, &lock_name(b"nobody's"), &grant.token).await);
    assert!(!release(&service, &lock_name(b"nobody's"), &grant.token).await);
    assert!(renew(&service, &name, &grant.token).await && renew(&service, &other_name, &other.token).await);
    assert_eq!(try_acquire(&service, &name, LOCK_TTL_MAX).await, None);
}

/// Any node can renew or release a lock given only its name and token.
pub async fn token_is_valid_on_every_node(backend: &impl LockBackend) {
    let (holder, other) = (backend.service(), backend.service());
    let name = lock_name(b"passed on");
    let grant = must_acquire(&holder, &name).await;
    drop(holder);
    let hold = with_timeout("a renewal", other.renew(&name, &grant.token)).await.expect("renewal succeeds");
    assert!(hold.is_some_and(|hold| hold.ttl >= LOCK_TTL_MAX && hold.sent > grant.hold.sent));
    assert!(release(&other, &name, &grant.token).await);
    assert!(!release(&other, &name, &grant.token).await, "it is free already");
}

/// A renewed lock stays exclusively held beyond its original TTL.
pub async fn renewal_extends_the_lock(backend: &impl LockBackend) {
    let (holder, other) = (backend.service(), backend.service());
    let (ttl, clock) = (backend.ttl(), backend.clock());
    // If the machine stalls for longer than a TTL, the run is inconclusive, so retry.
    for number in 0..STALLS_MAX {
        let name = lock_name(format!("renewed {number}").as_bytes());
        let grant = try_acquire(&holder, &name, ttl).await.expect("the lock is free");
        let end = grant.hold.sent + ttl * 2;
        let mut until = grant.hold.until();
        while clock.now() < end {
            sleep(ttl / 6).await;
            let hold = with_timeout("a renewal", holder.renew(&name, &grant.token)).await.expect("renewal succeeds");
            let other_has_it = try_acquire(&other, &name, ttl).await.is_some();
            if clock.now() >= until {
                break;
            }
            let hold = hold.expect("it is renewed in time");
            assert!(!other_has_it && hold.until() > until && hold.sent <= clock.now());
            until = hold.until();
        }
        if clock.now() < until {
            assert!(release(&holder, &name, &grant.token).await);
            return;
        }
    }
    panic!("the machine stalled on every attempt");
}

/// A crashed holder's lock is freed, but only after its full TTL.
pub async fn abandoned_lock_expires_after_its_full_ttl(backend: &impl LockBackend) {
    let (holder, other) = (backend.service(), backend.service());
    let (name, ttl, clock) = (lock_name(b"left behind"), backend.ttl(), backend.clock());
    let grant = try_acquire(&holder, &name, ttl).await.expect("the lock is free");
    drop(holder);
    let waiter = acquire_with_retries(&other, lock_request(&name, LOCK_TTL_MAX, LOCK_WAIT_MAX));
    let next = timeout(backend.expiry_time_max(), waiter).await.expect("it is freed in time");
    let next = next.expect("the waiter gets the lock");
    let elapsed = clock.now().since(grant.hold.sent);
    assert!(elapsed >= ttl, "granted again after only {elapsed:?}");
    assert!(next.fence > grant.fence);
    assert!(!renew(&other, &name, &grant.token).await && !release(&other, &name, &grant.token).await);
    assert!(renew(&other, &name, &next.token).await);
}

/// Locks with different names are independent, whatever bytes the names contain.
pub async fn names_are_any_bytes(backend: &impl LockBackend) {
    let service = backend.service();
    let longest = [0xff; LOCK_NAME_LEN_MAX];
    let mut almost_longest = longest;
    almost_longest[0] = b'a';
    let names: [&[u8]; 18] = [
        b"a",
        b"a/",
        b"a/b",
        b"A",
        b"/",
        b"//",
        b".",
        b"..",
        b"%",
        b"%2F",
        b"\0",
        b"\0\0",
        b"\r\n",
        b" ",
        b"{a}",
        "\u{fc}".as_bytes(),
        &longest,
        &almost_longest,
    ];
    let mut grants = Vec::with_capacity(names.len());
    for name in names {
        let name = lock_name(name);
        let grant = try_acquire(&service, &name, LOCK_TTL_MAX).await;
        grants.push((grant.unwrap_or_else(|| panic!("{name:?} is not free")), name));
    }
    for (grant, name) in &grants {
        assert_eq!(try_acquire(&service, name, LOCK_TTL_MAX).await, None, "{name:?}");
        assert!(renew(&service, name, &grant.token).await, "{name:?}");
        assert!(release(&service, name, &grant.token).await, "{name:?}");
    }
}

/// A waiter cancelled at any stage does not block later waiters.
pub async fn cancelled_waiter_does_not_block_others(backend: &impl LockBackend) {
    let (holder, canceller, other) = (backend.service(), backend.service(), backend.service());
    let name = lock_name(b"given up");
    let mut grant = must_acquire(&holder, &name).await;
    for after_ms in CANCEL_DELAYS_MS {
        let waiter = canceller.acquire(lock_request(&name, LOCK_TTL_MAX, LOCK_WAIT_MAX));
        assert!(timeout(Duration::from_millis(after_ms), waiter).await.is_err(), "the lock is held");
    }
    let waiter = acquire_with_retries(&other, lock_request(&name, LOCK_TTL_MAX, LOCK_WAIT_MAX));
    let (next, freed) =
        with_timeout("a hand-over", futures_util::future::join(waiter, release(&holder, &name, &grant.token))).await;
    assert!(freed);
    // Now race the cancellation against a release.
    grant = next.expect("it was released");
    for after_ms in CANCEL_DELAYS_MS {
        let (cancel_tx, cancel_rx) = watch::channel(());
        let mut cancel = cancel_rx.clone();
        let service = canceller.clone();
        let request = lock_request(&name, LOCK_TTL_MAX, LOCK_WAIT_MAX);
        let waiter = tokio::spawn(async move {
            tokio::select! {
                acquired = service.acquire(request) => acquired.ok(),
                _ = cancel.changed() => None,
            }
        });
        let releaser = release(&other, &name, &grant.token);
        let cancel = async {
            sleep(Duration::from_millis(after_ms)).await;
            cancel_tx.send_replace(());
        };
        let (freed, ()) = futures_util::future::join(releaser, cancel).await;
        assert!(freed);
        if let Some(Acquired::Granted(acquired)) =
            with_timeout("a wait that is given up", waiter).await.expect("it does not fail")
        {
            assert!(release(&canceller, &name, &acquired.token).await);
        }
        let request = lock_request(&name, LOCK_TTL_MAX, LOCK_WAIT_MAX);
        let next = with_timeout("a wait behind one that was given up", acquire_with_retries(&other, request)).await;
        grant = next.expect("the lock is free");
    }
}

/// [`LockService::gone`] must not complete while the lock is still held.
pub async fn held_lock_is_not_reported_as_lost(backend: &impl LockBackend) {
    let (service, other) = (backend.service(), backend.service());
    let name = lock_name(b"watched");
    let grant = must_acquire(&service, &name).await;
    let lost = service.gone(&name, &grant.token);
    let renewals = async {
        for _ in 0..5 {
            assert!(renew(&service, &name, &grant.token).await);
            assert_eq!(try_acquire(&other, &name, LOCK_TTL_MAX).await, None);
        }
    };
    tokio::select! {
        () = lost => panic!("a held lock was reported as lost"),
        () = renewals => {}
    }
    assert!(release(&service, &name, &grant.token).await);
}

/// Generates a module that runs the [lock contract tests](crate::testing::lock).
///
/// `$backend` creates each test's [`LockBackend`] and may use `.await`. Requires
/// tokio's `macros` and `rt` features.
#[macro_export]
macro_rules! lock_contract {
    ($(#[$attribute:meta])? $name:ident, $backend:expr) => {
        mod $name {
            use super::*;
            $crate::contract_tests!(
                $crate::testing::lock, cfg_attr(test, $($attribute,)? tokio::test), $backend,
                holders_exclude_each_other_and_fences_grow
                zero_wait_returns_immediately
                release_wakes_a_waiter
                waiter_times_out_and_leaves_the_queue
                a_wrong_token_changes_nothing
                token_is_valid_on_every_node
                renewal_extends_the_lock
                abandoned_lock_expires_after_its_full_ttl
                names_are_any_bytes
                cancelled_waiter_does_not_block_others
                held_lock_is_not_reported_as_lost
            );
        }
    };
}
