use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{atomic::AtomicUsize, mpsc},
    thread,
    time::Duration,
};

use futures_util::FutureExt;
use tokio::sync::oneshot;

use super::*;

fn key() -> Key {
    Key::new("k").unwrap()
}

fn in_secs(secs: u64) -> Instant {
    Instant::now() + Duration::from_secs(secs)
}

fn lead(flights: &Flights<u32>) -> (Leader<u32>, Waiter<u32>) {
    match flights.join(&key(), in_secs(10)) {
        JoinOutcome::Leads(leader, waiter) => (leader, waiter),
        _ => panic!("should lead"),
    }
}

fn join(flights: &Flights<u32>) -> Waiter<u32> {
    match flights.join(&key(), in_secs(10)) {
        JoinOutcome::Joined(waiter) => waiter,
        _ => panic!("should join"),
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_callers_share_one_execution() {
    let flights: Flights<u32> = Flights::new();
    let done = Arc::new(AtomicUsize::new(0));
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..300 {
        let (flights, done) = (flights.clone(), done.clone());
        callers.spawn(async move {
            flights
                .run(&key(), in_secs(10), || async move {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    done.fetch_add(1, Ordering::Relaxed);
                    7
                })
                .await
        });
    }
    assert!(callers.join_all().await.into_iter().all(|result| result == Ok(7)));
    assert_eq!(done.load(Ordering::Relaxed), 1);
    assert!(flights.is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_first_caller_may_leave_and_the_others_get_the_result() {
    let flights: Flights<u32> = Flights::new();
    let key = key();
    let (go, gate) = oneshot::channel();
    let mut first = Box::pin(flights.run(&key, in_secs(10), || async { gate.await.unwrap() }));
    assert!((&mut first).now_or_never().is_none());
    let second = join(&flights);
    drop(first);
    go.send(6).unwrap();
    assert_eq!(second.wait().await, Ok(6));
}

#[tokio::test(start_paused = true)]
async fn work_is_dropped_when_all_waiters_leave() {
    let flights: Flights<u32> = Flights::new();
    let (mut go, gate) = oneshot::channel::<u32>();
    let result = flights.run(&key(), in_secs(1), || async { gate.await.unwrap() }).await;
    assert_eq!(result, Err(WaitError::TimedOut));
    go.closed().await;
}

#[tokio::test]
async fn panicking_work_fails_its_waiters_and_leaves_the_key_usable() {
    let flights: Flights<u32> = Flights::new();
    let key = key();
    let broken = flights.run(&key, in_secs(10), || async { panic!("a bug in the loader") });
    assert_eq!(broken.await, Err(WaitError::LeaderLost));
    assert_eq!(flights.run(&key, in_secs(10), || async { 1 }).await, Ok(1));
    assert!(flights.is_empty());
}

#[tokio::test]
async fn a_flight_whose_last_waiter_left_is_abandoned() {
    let flights: Flights<u32> = Flights::new();
    let (leader, waiter) = lead(&flights);
    let other = join(&flights);
    drop(waiter);
    assert!((Box::pin(leader.abandoned())).now_or_never().is_none());
    drop(other);
    leader.abandoned().await;
    let (_second, _waiter) = lead(&flights);
    drop(leader);
    assert_eq!(flights.len(), 1);
}

#[tokio::test]
async fn detached_flight_delivers_its_result_but_may_not_cache_it() {
    let flights: Flights<u32> = Flights::new();
    let (leader, waiter) = lead(&flights);
    flights.try_write(&key(), || ());
    let (second, second_waiter) = lead(&flights);
    leader.complete(|attached| {
        assert!(!attached);
        1
    });
    second.complete(|attached| {
        assert!(attached);
        2
    });
    assert_eq!((waiter.wait().await, second_waiter.wait().await), (Ok(1), Ok(2)));
}

#[tokio::test]
async fn sealed_flights_cannot_be_joined_and_a_third_flight_is_queued() {
    let flights: Flights<u32> = Flights::new();
    let (first, _w1) = lead(&flights);
    first.cleared().await;
    first.seal();
    let (second, _w2) = lead(&flights);
    second.seal();
    let (third, w3) = lead(&flights);
    let mut cleared = Box::pin(third.cleared());
    assert!((&mut cleared).now_or_never().is_none());
    second.complete(|attached| {
        assert!(attached, "sealing does not detach");
        2
    });
    cleared.await;
    third.complete(|_| 3);
    assert_eq!(w3.wait().await, Ok(3));
}

#[tokio::test]
async fn detach_all_picks_by_key() {
    let flights: Flights<u32> = Flights::new();
    let (leader, _waiter) = lead(&flights);
    flights.detach_all(|key| key.as_bytes() == b"other");
    let _joined = join(&flights);
    flights.detach_all(|key| key.as_bytes() == b"k");
    leader.complete(|attached| {
        assert!(!attached);
        0
    });
}

#[tokio::test]
async fn seal_all_closes_running_flights_without_detaching_them() {
    let flights: Flights<u32> = Flights::new();
    let (first, early) = lead(&flights);
    flights.seal_all();
    let (second, late) = lead(&flights);
    for (leader, result) in [(first, 1), (second, 2)] {
        leader.complete(|attached| {
            assert!(attached);
            result
        });
    }
    assert_eq!((early.wait().await, late.wait().await), (Ok(1), Ok(2)));
}

#[tokio::test]
async fn the_table_is_bounded() {
    let flights: Flights<u32> = Flights::new();
    let join_key = |number: u32| flights.join(&Key::copy_from(&number.to_le_bytes()).unwrap(), in_secs(1));
    let joined: Vec<JoinOutcome<u32>> = (0..FLIGHTS_MAX as u32).map(join_key).collect();
    assert!(joined.iter().all(|outcome| matches!(outcome, JoinOutcome::Leads(..))), "however the keys are spread");
    assert_eq!(flights.len(), FLIGHTS_MAX);
    let more = (0..).map(|number| join_key(FLIGHTS_MAX as u32 + number));
    let more: Vec<JoinOutcome<u32>> = more.take_while(|outcome| !matches!(outcome, JoinOutcome::Full)).collect();
    assert!(flights.len() <= SHARD_COUNT * SHARD_FLIGHTS_MAX);
    drop((joined, more));
    assert!(flights.is_empty());
}

#[tokio::test(start_paused = true)]
async fn each_caller_is_woken_at_its_own_deadline() {
    let flights: Flights<u32> = Flights::new();
    let start = Instant::now();
    let mut callers = tokio::task::JoinSet::new();
    // Mix late and early deadlines, so that the alarm has to be rescheduled.
    for secs in [30_u64, 5, 20, 1, 10, 1] {
        let flights = flights.clone();
        let deadline = start + Duration::from_secs(secs);
        callers.spawn(async move {
            let result = flights.run(&key(), deadline, std::future::pending).await;
            assert_eq!(result, Err(WaitError::TimedOut));
            deadline.elapsed()
        });
    }
    while let Some(late) = callers.join_next().await {
        assert!(late.unwrap() <= Duration::from_millis(5));
    }
    assert!(flights.is_empty());
}

#[tokio::test(start_paused = true)]
async fn expired_deadline_times_out_immediately() {
    let flights: Flights<u32> = Flights::new();
    let start = Instant::now();
    assert_eq!(flights.run(&key(), start, std::future::pending).await, Err(WaitError::TimedOut));
    let (_leader, mut waiter) = lead(&flights);
    for _ in 0..3 {
        assert_eq!(waiter.wait_until(start).await, Err(WaitError::TimedOut));
    }
    assert!(start.elapsed() <= Duration::from_millis(20));
}

#[tokio::test]
async fn deadlines_still_fire_after_the_alarm_runtime_shuts_down() {
    let flights: Flights<u32> = Flights::new();
    let (_leader, mut waiter) = lead(&flights);
    let soon = Instant::now() + Duration::from_millis(100);
    let (watched, has_watch) = std::sync::mpsc::channel();
    let other = flights.clone();
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let mut other = join(&other);
            assert!(Box::pin(other.wait_until(soon)).now_or_never().is_none());
            tokio::task::yield_now().await;
            watched.send(()).unwrap();
        });
    });
    has_watch.recv().unwrap();
    let waits = tokio::spawn(async move { waiter.wait_until(soon).await });
    thread.join().unwrap();
    assert_eq!(waits.await.unwrap(), Err(WaitError::TimedOut));
}

/// Runs `work` on a new thread and returns whether it finishes within `timeout`.
fn finishes_within(timeout: Duration, work: impl FnOnce() + Send + 'static) -> bool {
    let (done, is_done) = mpsc::channel();
    thread::spawn(move || {
        work();
        done.send(())
    });
    is_done.recv_timeout(timeout).is_ok()
}

/// Runs `work` through each method that can install a value.
fn for_each_install_path(flights: &Flights<u32>, work: impl Fn()) {
    let (leader, _waiter) = lead(flights);
    leader.complete(|_| {
        work();
        1
    });
    flights.try_write(&key(), &work).unwrap();
    flights.with_key_locked(&key(), &work);
    flights.write(&key()).unwrap().end(&work);
}

/// Returns another key in the same shard.
fn neighbour(flights: &Flights<u32>) -> Key {
    let shard = |key: &Key| std::ptr::from_ref(flights.0.shard(flights.0.hash(key)));
    let mut others = (0_u32..).map(|number| Key::copy_from(&number.to_le_bytes()).unwrap());
    others.find(|other| shard(other) == shard(&key())).unwrap()
}

#[tokio::test]
async fn completed_flight_does_not_seal_a_key_that_reuses_its_row() {
    let flights: Flights<u32> = Flights::new();
    let (leader, waiter) = lead(&flights);
    let sealer = leader.sealer();
    leader.deliver(1);
    let _next = flights.join(&neighbour(&flights), in_secs(10));
    assert_eq!(sealer.seal(), Sealed::Abandoned);
    assert!(matches!(flights.join(&neighbour(&flights), in_secs(10)), JoinOutcome::Joined(_)));
    assert_eq!(waiter.wait().await, Ok(1));
}

/// Installing a large value can take milliseconds.
#[tokio::test]
async fn installing_a_value_does_not_block_other_keys() {
    let flights: Flights<u32> = Flights::new();
    let neighbour = neighbour(&flights);
    for_each_install_path(&flights, || {
        let (flights, neighbour) = (flights.clone(), neighbour.clone());
        assert!(finishes_within(Duration::from_secs(30), move || flights.try_write(&neighbour, || ()).unwrap()));
    });
}

#[tokio::test]
async fn installing_a_value_blocks_other_operations_on_its_key() {
    let others: [fn(&Flights<u32>); 4] = [
        |flights| drop(flights.join(&key(), in_secs(10))),
        |flights| flights.try_write(&key(), || ()).unwrap_or_default(),
        |flights| drop(flights.committing_keys(|_| true)),
        |flights| flights.detach_all(|_| true),
    ];
    for other in others {
        let flights: Flights<u32> = Flights::new();
        for_each_install_path(&flights, || {
            let flights = flights.clone();
            assert!(!finishes_within(Duration::from_millis(20), move || other(&flights)), "the operation should block");
        });
    }
}

#[tokio::test]
async fn a_key_whose_installation_panics_stays_usable() {
    let flights: Flights<u32> = Flights::new();
    let (leader, waiter) = lead(&flights);
    assert!(catch_unwind(AssertUnwindSafe(|| leader.complete(|_| panic!("a bug in the callback")))).is_err());
    assert_eq!(waiter.wait().await, Err(WaitError::LeaderLost));
    assert_eq!(flights.run(&key(), in_secs(10), || async { 1 }).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn solo_flights_wait_only_for_writers_and_are_limited() {
    let (flights, key) = (Flights::<u32>::new(), Key::new("k").unwrap());
    let enter = |is_solo| match flights.enter(&key, Instant::now(), is_solo) {
        JoinOutcome::Leads(leader, waiter) => Some((leader, waiter)),
        JoinOutcome::Joined(_) | JoinOutcome::Full => None,
    };
    let writer = flights.write(&key).unwrap();
    let mut entered: Vec<_> = (0..2_000).map_while(|_| enter(true)).collect();
    assert_eq!(entered.len(), 1_024);
    entered.push(enter(false).unwrap());
    assert!(entered.iter().all(|(leader, _)| !leader.is_cleared()));
    drop(writer);
    assert!(entered.iter().all(|(leader, _)| leader.is_cleared()));
}

#[tokio::test]
async fn a_write_of_several_keys_runs_only_if_all_are_distinct_and_unguarded() {
    let flights = Flights::<u32>::new();
    let keys = [key(), Key::new("other").unwrap()];
    let writer = flights.write(&keys[1]);
    assert_eq!(keys.each_ref().map(|key| flights.has_writers(key)), [false, true]);
    assert_eq!(flights.try_write_all(keys.iter(), || ()), None);
    drop(writer);
    assert_eq!(flights.try_write_all([key(), key()].iter(), || ()), None);
    let (leader, waiter) = lead(&flights);
    assert_eq!(flights.try_write_all(keys.iter(), || 7), Some(7));
    leader.complete(u32::from);
    assert_eq!(waiter.wait().await, Ok(0), "the flight is detached");
}
