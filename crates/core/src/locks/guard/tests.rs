//! Tests of lock guards against the fake lock service, with paused time.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::{Instant, advance};

use super::*;
use crate::testing::{
    clock::TokioClock,
    fake_locks::{FakeLocks, LockServiceFault},
};

const TTL: Duration = Duration::from_secs(3);

/// Tokio's clock plus simulated time in system suspend.
#[derive(Clone)]
struct SuspendableClock {
    awake: TokioClock,
    suspended_ns: Arc<AtomicU64>,
}

impl SuspendableClock {
    fn suspend(&self, time: Duration) {
        self.suspended_ns.fetch_add(u64::try_from(time.as_nanos()).unwrap(), Ordering::SeqCst);
    }
}

impl Clock for SuspendableClock {
    fn now(&self) -> Moment {
        self.awake.now() + Duration::from_nanos(self.suspended_ns.load(Ordering::SeqCst))
    }

    fn wall_ms(&self) -> u64 {
        self.awake.wall_ms()
    }
}

struct GuardFixture {
    clock: SuspendableClock,
    service: FakeLocks,
    locks: Locks,
}

impl GuardFixture {
    fn new() -> Self {
        let clock = SuspendableClock { awake: TokioClock::new(), suspended_ns: Arc::default() };
        let service = FakeLocks::new(clock.clone());
        let locks = Locks::new(service.clone(), clock.clone());
        Self { clock, service, locks }
    }

    async fn acquire(&self) -> LockGuard {
        self.locks.lock("a").ttl(TTL).acquire().await.unwrap()
    }

    async fn is_free(&self) -> bool {
        self.locks.lock("a").wait(Duration::ZERO).try_acquire().await.unwrap().is_some()
    }

    async fn wait_until_free(&self) {
        drop(self.locks.lock("a").wait(TTL).acquire().await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn guard_stays_held_while_the_service_is_available() {
    let fixture = GuardFixture::new();
    let guard = fixture.acquire().await;
    let fence = guard.fence();
    let lost = tokio::spawn(guard.lost());
    for _ in 0..100 {
        sleep(TTL).await;
        assert!(guard.is_held() && !lost.is_finished() && !fixture.is_free().await);
    }
    assert_eq!(guard.fence(), fence);
    let renewals = fixture.service.renewals();
    assert!((290..=300).contains(&renewals), "{renewals} renewals in 100 ttls");
    assert!(guard.release().await.unwrap());
    lost.abort();
}

#[tokio::test(start_paused = true)]
async fn drop_or_release_frees_the_lock_immediately() {
    let fixture = GuardFixture::new();
    drop(fixture.acquire().await);
    let start = Instant::now();
    fixture.wait_until_free().await;
    assert!(fixture.acquire().await.release().await.unwrap());
    assert!(fixture.is_free().await);
    assert!(start.elapsed() < TTL / 10);
}

#[tokio::test(start_paused = true)]
async fn guard_is_lost_before_the_ttl_expires_during_an_outage() {
    for fault in [LockServiceFault::Unavailable, LockServiceFault::Unresponsive] {
        for after in [Duration::ZERO, TTL / 2, TTL * 10] {
            let fixture = GuardFixture::new();
            let guard = fixture.acquire().await;
            sleep(after).await;
            fixture.service.set_fault(fault);
            let start = Instant::now();
            guard.lost().await;
            assert!(!guard.is_held());
            assert_eq!(fixture.service.in_use(), 1, "the lock must not have expired at the service");
            assert!(start.elapsed() >= TTL / 2, "it gave up after {:?}", start.elapsed());
            // A lost guard stays lost after the service recovers.
            fixture.service.set_fault(LockServiceFault::None);
            sleep(TTL).await;
            assert!(!guard.is_held());
            assert!(fixture.is_free().await);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn guard_survives_an_outage_shorter_than_the_ttl() {
    let fixture = GuardFixture::new();
    let guard = fixture.acquire().await;
    for fault in [LockServiceFault::Unavailable, LockServiceFault::Unresponsive] {
        fixture.service.set_fault(fault);
        sleep(TTL / 2).await;
        fixture.service.set_fault(LockServiceFault::None);
        sleep(TTL * 2).await;
        assert!(guard.is_held() && !fixture.is_free().await);
    }
}

#[tokio::test(start_paused = true)]
async fn guard_is_lost_after_a_suspend_longer_than_the_ttl() {
    let fixture = GuardFixture::new();
    let guard = fixture.acquire().await;
    let lost = tokio::spawn(guard.lost());
    tokio::task::yield_now().await;
    fixture.clock.suspend(TTL);
    assert!(!guard.is_held());
    let woken = Instant::now();
    lost.await.unwrap();
    assert!(woken.elapsed() <= CLOCK_CHECK_INTERVAL);
    let next = fixture.acquire().await;
    assert!(next.fence() > guard.fence() && next.is_held() && !guard.is_held());
}

/// Timers fire late after a process pause. An overdue renewal must not revive an expired guard.
#[tokio::test(start_paused = true)]
async fn renewal_after_a_pause_does_not_revive_an_expired_guard() {
    let fixture = GuardFixture::new();
    let guard = fixture.acquire().await;
    tokio::task::yield_now().await;
    advance(TTL - TTL / 20).await;
    assert!(!guard.is_held());
    assert_eq!(fixture.service.in_use(), 1, "a renewal would still be granted");
    sleep(TTL / 2).await;
    assert!(!guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn revoked_lock_is_lost_immediately() {
    let fixture = GuardFixture::new();
    let guard = fixture.acquire().await;
    tokio::task::yield_now().await;
    let start = Instant::now();
    fixture.service.revoke(guard.name());
    guard.lost().await;
    assert!(start.elapsed() < TTL / 10);
    assert!(!guard.release().await.unwrap(), "there was nothing to free");
}

#[tokio::test(start_paused = true)]
async fn contended_lock_is_none_for_try_acquire_and_an_error_for_acquire() {
    let fixture = GuardFixture::new();
    let _guard = fixture.acquire().await;
    let request = || fixture.locks.lock("a").wait(Duration::from_secs(1));
    assert!(request().try_acquire().await.unwrap().is_none());
    assert!(request().acquire().await.unwrap_err().is_timeout());
    assert!(fixture.locks.lock("a").ttl(Duration::ZERO).acquire().await.unwrap_err().is_invalid());
    assert!(fixture.locks.lock("a").wait(Duration::from_secs(3600)).acquire().await.unwrap_err().is_invalid());
    assert!(fixture.locks.lock("").acquire().await.unwrap_err().is_invalid());
}

#[tokio::test(start_paused = true)]
async fn release_times_out_if_the_service_hangs() {
    let fixture = GuardFixture::new();
    let guard = fixture.acquire().await;
    fixture.service.set_fault(LockServiceFault::Unresponsive);
    assert!(guard.release().await.unwrap_err().is_timeout());
    let guard = {
        fixture.service.set_fault(LockServiceFault::None);
        fixture.wait_until_free().await;
        fixture.acquire().await
    };
    fixture.service.set_fault(LockServiceFault::Unavailable);
    assert!(guard.release().await.unwrap_err().is_retryable());
}

#[tokio::test(start_paused = true)]
async fn cancelled_acquisition_leaves_no_state() {
    let fixture = GuardFixture::new();
    let guard = fixture.acquire().await;
    let request = fixture.locks.lock("a").wait(TTL).acquire();
    assert!(timeout(TTL / 2, request).await.is_err());
    assert!(guard.release().await.unwrap());
    assert_eq!(fixture.service.in_use(), 0);
}
