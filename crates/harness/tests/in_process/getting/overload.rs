//! Behaviour when the origin is overloaded or unavailable.

use futures_util::future::try_join_all;
use larder_core::{Change, Store, Update, UpdateError};
use tokio::{sync::Semaphore, task::JoinHandle, time::sleep_until};

use crate::*;

/// The time the origin needs to process one request.
const ORIGIN_LATENCY: Duration = Duration::from_millis(200);

/// The number of requests the origin processes concurrently. Further requests queue at the origin.
const ORIGIN_WORKERS: usize = 63;

/// The origin's throughput, in requests per second.
const CAPACITY: usize = 315;

/// An origin with a fixed number of workers and a fixed latency. Like most real origins, it finishes a request even if
/// the client has given up.
struct BusyOrigin {
    workers: Arc<Semaphore>,
    in_flight: Arc<AtomicUsize>,
    in_flight_max: AtomicUsize,
    requests: AtomicUsize,
    is_unavailable: AtomicBool,
}

impl BusyOrigin {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            workers: Arc::new(Semaphore::new(ORIGIN_WORKERS)),
            in_flight: Arc::default(),
            in_flight_max: AtomicUsize::new(0),
            requests: AtomicUsize::new(0),
            is_unavailable: AtomicBool::new(false),
        })
    }

    fn spawn_request(&self) -> JoinHandle<()> {
        let (workers, in_flight) = (self.workers.clone(), self.in_flight.clone());
        self.requests.fetch_add(1, Relaxed);
        self.in_flight_max.fetch_max(in_flight.fetch_add(1, Relaxed) + 1, Relaxed);
        tokio::spawn(async move {
            let place = workers.acquire_owned().await;
            sleep(ORIGIN_LATENCY).await;
            drop(place);
            in_flight.fetch_sub(1, Relaxed);
        })
    }
}

impl Loader for BusyOrigin {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            if self.is_unavailable.load(Relaxed) {
                self.requests.fetch_add(1, Relaxed);
                return Err("the origin can't be reached".into());
            }
            self.spawn_request().await?;
            Ok(Loaded::value(request.key.as_bytes().to_vec()))
        })
    }
}

impl Store for BusyOrigin {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            assert!(matches!(update.change, Change::Put(_)));
            self.spawn_request().await.map_err(|error| UpdateError::Unknown(error.into()))
        })
    }
}

async fn start(nodes: usize, config: &GroupConfig) -> (Cluster, Arc<BusyOrigin>) {
    let origin = BusyOrigin::new();
    (Cluster::of(nodes).loader(origin.clone()).config(config).start().await, origin)
}

/// The result and latency of one request.
struct TimedResult {
    result: Result<(), Error>,
    latency: Duration,
}

/// The results, grouped by the second in which each request started.
type BySecond = Vec<Vec<TimedResult>>;

/// Sends `per_second` evenly spaced requests per second.
async fn send_at_rate<F>(per_second: usize, seconds: usize, request: impl Fn(usize) -> F) -> BySecond
where
    F: Future<Output = Result<(), Error>> + Send + 'static,
{
    let start = Instant::now();
    let mut tasks = Vec::new();
    for place in 0..seconds * per_second {
        sleep_until(start + Duration::from_secs_f64(place as f64 / per_second as f64)).await;
        let request = request(place);
        let started = Instant::now();
        tasks.push(tokio::spawn(async move { TimedResult { result: request.await, latency: started.elapsed() } }));
    }
    let mut results = try_join_all(tasks).await.unwrap().into_iter();
    (0..seconds).map(|_| results.by_ref().take(per_second).collect()).collect()
}

/// Gets a new key with every request, round-robin across the nodes.
async fn send_misses(cluster: &Cluster, per_second: usize, seconds: usize, timeout: Duration, name: &str) -> BySecond {
    let get = |place: usize| {
        let (group, key) = (cluster.groups[place % cluster.groups.len()].clone(), format!("{name}{place}"));
        async move { group.get(key, timeout).await.map(drop) }
    };
    send_at_rate(per_second, seconds, get).await
}

fn count_successes(results: &[TimedResult]) -> usize {
    results.iter().filter(|results| results.result.is_ok()).count()
}

/// Asserts that, from second `from` on, goodput is at least 85% of the origin's capacity and all other requests are
/// rejected immediately with a retry hint.
fn assert_goodput(results: &[Vec<TimedResult>], from: usize, context: &str) {
    for (second, results) in results.iter().enumerate().skip(from) {
        let successes = count_successes(results);
        assert!(successes * 100 >= CAPACITY * 85, "{context}: {successes} succeed in second {second}");
        for TimedResult { result, latency } in results {
            let Err(error) = result else { continue };
            assert_eq!(error.kind(), ErrorKind::Overloaded, "{context}: second {second}: {error:?}");
            assert!(error.retry_after().is_some());
            assert!(*latency <= Duration::from_millis(10), "{context}: rejected after {latency:?} in second {second}");
        }
    }
}

/// Limits origin requests with a budget shared by all nodes.
fn shared_budget() -> GroupConfig {
    GroupConfig { origin_budget: ORIGIN_WORKERS, ..GroupConfig::default() }
}

/// Limits origin requests per node, for single-node tests.
fn per_node_limit() -> GroupConfig {
    GroupConfig { origin_concurrency: ORIGIN_WORKERS, ..GroupConfig::default() }
}

/// Asserts that goodput stays near the origin's capacity and that the concurrency limit is never exceeded.
async fn assert_steady(nodes: usize, config: &GroupConfig, per_second: usize, seconds: usize, timeout: Duration) {
    let (cluster, origin) = start(nodes, config).await;
    let overload = send_misses(&cluster, per_second, seconds, timeout, "over").await;
    assert_goodput(&overload, 4, &format!("{nodes} nodes, {per_second} misses a second, {timeout:?} each"));
    assert!(origin.in_flight_max.load(Relaxed) <= ORIGIN_WORKERS, "{:?} at once", origin.in_flight_max);
}

#[tokio::test(start_paused = true)]
async fn goodput_holds_under_slight_overload() {
    assert_steady(3, &shared_budget(), CAPACITY * 12 / 10, 10, SECOND).await;
    assert_steady(1, &per_node_limit(), CAPACITY * 12 / 10, 16, 10 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn goodput_holds_at_twice_the_origin_capacity() {
    assert_steady(3, &shared_budget(), CAPACITY * 2, 7, 2 * SECOND).await;
    assert_steady(1, &per_node_limit(), CAPACITY * 2, 7, 10 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn goodput_holds_at_ten_times_the_origin_capacity() {
    assert_steady(3, &shared_budget(), CAPACITY * 10, 6, 10 * SECOND).await;
    assert_steady(1, &per_node_limit(), CAPACITY * 10, 6, 10 * SECOND).await;
}

/// Callers that wait for their deadline would use up the clients' connections.
#[tokio::test(start_paused = true)]
async fn backlog_from_the_start_of_an_overload_is_answered_within_three_seconds() {
    for (per_second, pool) in [(CAPACITY * 12 / 10, 1_000), (CAPACITY * 2, 1_000), (CAPACITY * 10, 2_000)] {
        let (cluster, _) = start(1, &per_node_limit()).await;
        let connections = Arc::new(Semaphore::new(pool));
        let get = |place: usize| {
            let (group, connections) = (cluster.groups[0].clone(), connections.clone());
            async move {
                let _connection = connections.acquire().await.unwrap();
                group.get(format!("k{place}"), 10 * SECOND).await.map(drop)
            }
        };
        let results = send_at_rate(per_second, 5, get).await;
        let slowest = results.iter().flatten().map(|result| result.latency).max().unwrap();
        assert!(slowest < 3 * SECOND, "{per_second} a second: {slowest:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn two_seconds_after_an_overload_all_misses_succeed() {
    for (factor, timeout) in [(2, SECOND), (4, 10 * SECOND)] {
        let (cluster, _) = start(3, &shared_budget()).await;
        let overload = send_misses(&cluster, CAPACITY * factor, 4, timeout, "over");
        let after = async {
            sleep(4 * SECOND).await;
            send_misses(&cluster, CAPACITY * 7 / 10, 5, timeout, "after").await
        };
        let (_, after) = tokio::join!(overload, after);
        for results in &after[2..] {
            assert_eq!(count_successes(results), results.len(), "{factor} times, {timeout:?}");
        }
        let slowest = after[4].iter().map(|results| results.latency).max().unwrap();
        assert!(slowest <= ORIGIN_LATENCY * 2, "{factor} times, {timeout:?}: {slowest:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn burst_that_fits_the_deadline_is_not_shed() {
    let (cluster, _) = start(1, &per_node_limit()).await;
    let keys = numbered_keys(1_000);
    let answers = cluster.groups[0].get_many(&keys, 10 * SECOND).await.unwrap();
    assert_eq!(answers.iter().filter(|answer| answer.is_ok()).count(), keys.len());
}

/// There are more callers than origin workers, and each caller sends its next request when the previous one completes.
#[tokio::test(start_paused = true)]
async fn closed_loop_callers_are_all_served() {
    let (cluster, _) = start(1, &per_node_limit()).await;
    let call = async |caller| {
        for round in 0..20 {
            cluster.groups[0].get(format!("{caller}-{round}"), 10 * SECOND).await.unwrap();
        }
    };
    join_all((0..4 * ORIGIN_WORKERS).map(call)).await;
}

/// Writes succeed while loads far exceed the origin's capacity, and writes to one key stay in order.
#[tokio::test(start_paused = true)]
async fn writes_are_neither_starved_nor_reordered_under_overload() {
    let origin = BusyOrigin::new();
    let cluster = Cluster::of(3).write_through_to(origin.clone()).config(&shared_budget()).start().await;
    let loads = send_misses(&cluster, CAPACITY * 3, 6, 10 * SECOND, "over");
    let put = |place: usize| {
        let group = cluster.groups[place % 3].clone();
        let key = format!("written{}", place % 50);
        async move { group.put(key, place.to_string().into(), None, Condition::Always, 10 * SECOND).await.map(drop) }
    };
    let (loads, writes) = tokio::join!(loads, send_at_rate(60, 6, put));
    for (second, results) in writes.iter().enumerate() {
        assert_eq!(count_successes(results), results.len(), "second {second}");
    }
    for results in &loads[4..] {
        assert!((count_successes(results) + 60) * 100 >= CAPACITY * 85);
    }
    assert!(origin.in_flight_max.load(Relaxed) <= ORIGIN_WORKERS);
    for key in 0..50 {
        let last = cluster.get(0, &format!("written{key}")).await.unwrap();
        assert_eq!(text(&last), (350 - 50 * usize::from(key >= 10) + key).to_string());
    }
}

/// In FIFO order alone, every write would start just before its deadline and end as indeterminate.
#[tokio::test(start_paused = true)]
async fn goodput_of_writes_holds_under_overload() {
    // The number of seconds that the queue needs to fill, and the misses per second beside the writes.
    for (per_second, from, misses) in [(CAPACITY * 12 / 10, 12, 0), (CAPACITY * 2, 4, 0), (CAPACITY, 5, CAPACITY)] {
        let cluster = Cluster::of(1).write_through_to(BusyOrigin::new()).config(&per_node_limit()).start().await;
        let timeout = Duration::from_secs(2);
        let put = |place: usize| {
            let group = cluster.groups[0].clone();
            async move { group.put(format!("k{place}"), "v".into(), None, Condition::Always, timeout).await.map(drop) }
        };
        let (mut results, loads) = tokio::join!(
            send_at_rate(per_second, from + 3, put),
            send_misses(&cluster, misses, from + 3, timeout, "miss")
        );
        results.iter_mut().zip(loads).for_each(|(writes, loads)| writes.extend(loads));
        assert_goodput(&results, from, &format!("{per_second} writes and {misses} misses a second"));
    }
}

#[tokio::test(start_paused = true)]
async fn budget_that_the_nodes_cannot_divide_evenly_is_used_in_full() {
    let (cluster, origin) = start(3, &GroupConfig { origin_budget: 8, ..GroupConfig::default() }).await;
    send_misses(&cluster, CAPACITY, 1, SECOND, "over").await;
    assert_eq!(origin.in_flight_max.load(Relaxed), 8);
}

/// An invalidation seals the running load, so the next get starts another one, for which the origin has no room.
#[tokio::test(start_paused = true)]
async fn rejected_load_does_not_keep_an_earlier_load_from_being_cached() {
    let (cluster, origin) = start(1, &GroupConfig { origin_concurrency: 1, ..GroupConfig::default() }).await;
    let early = cluster.spawn_get(0, "k");
    sleep(ORIGIN_LATENCY / 4).await;
    cluster.groups[0].invalidate_tags(&["unrelated"], SECOND).await.unwrap();
    let error = cluster.groups[0].get("k", ORIGIN_LATENCY / 4).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Overloaded);
    early.await.unwrap().unwrap();
    cluster.get(0, "k").await.unwrap();
    assert_eq!(origin.requests.load(Relaxed), 1);
}

/// Gets the same 300 keys round-robin.
async fn get_working_set(cluster: &Cluster, per_second: usize, seconds: usize) -> BySecond {
    let get = |place: usize| {
        let (group, key) = (cluster.groups[0].clone(), format!("known{}", place % 300));
        async move { group.get(key, 10 * SECOND).await.map(drop) }
    };
    send_at_rate(per_second, seconds, get).await
}

#[tokio::test(start_paused = true)]
async fn loads_back_off_during_an_origin_outage_and_resume_afterwards() {
    for stale_if_error in [Duration::ZERO, 3_600 * SECOND] {
        let ttl = Some(SECOND);
        let config = GroupConfig { stale_if_error, ttl, origin_concurrency: ORIGIN_WORKERS, ..GroupConfig::default() };
        let (cluster, origin) = start(1, &config).await;
        get_working_set(&cluster, 600, 2).await;

        origin.is_unavailable.store(true, Relaxed);
        let failing = get_working_set(&cluster, 600, 5).await;
        let before = origin.requests.load(Relaxed);
        let during_outage = get_working_set(&cluster, 600, 10).await;
        let requests = origin.requests.load(Relaxed) - before;
        assert!((5..=20).contains(&requests), "{requests} requests in ten seconds");
        for TimedResult { result, latency } in failing[2..].iter().chain(&during_outage).flatten() {
            assert_eq!(result.is_ok(), !stale_if_error.is_zero());
            assert!(*latency <= Duration::from_millis(10));
            let Err(error) = result else { continue };
            // The error includes the origin's own message.
            let has_cause = error.message().contains("the origin can't be reached");
            assert!(error.is_origin() && has_cause, "{error:?}");
        }
        let refused = during_outage.iter().flatten().filter_map(|results| results.result.as_ref().err());
        let has_retry_after = |error: &&Error| error.retry_after().is_some() && error.message().contains(" ms");
        let with_retry_after = refused.filter(has_retry_after).count();
        assert!(with_retry_after + requests >= if stale_if_error.is_zero() { 6_000 } else { 0 });

        origin.is_unavailable.store(false, Relaxed);
        let after_outage = get_working_set(&cluster, 600, 5).await;
        for results in &after_outage[3..] {
            assert_eq!(count_successes(results), results.len());
        }
        assert!(origin.in_flight_max.load(Relaxed) <= ORIGIN_WORKERS);
        let loaded = origin.requests.load(Relaxed);
        get_working_set(&cluster, 300, 1).await;
        assert!(origin.requests.load(Relaxed) > loaded, "stale values must be reloaded after the outage");
    }
}

/// The origin keeps working on an abandoned load, so releasing its permit early would exceed the concurrency limit.
#[tokio::test(start_paused = true)]
async fn abandoned_load_holds_its_permit_until_the_origin_responds() {
    let (cluster, origin) = start(1, &GroupConfig { origin_concurrency: 2, ..GroupConfig::default() }).await;
    for place in 0..40 {
        let error = cluster.groups[0].get(format!("k{place}"), Duration::from_millis(20)).await.unwrap_err();
        assert!(error.is_timeout() || error.kind() == ErrorKind::Overloaded);
    }
    assert_eq!(origin.in_flight_max.load(Relaxed), 2);
    sleep(ORIGIN_LATENCY).await;
    assert_eq!((cluster.groups[0].origin().in_flight(), origin.in_flight.load(Relaxed)), (0, 0));
}
