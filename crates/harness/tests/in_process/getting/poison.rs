//! A batch mixes keys from different clients, so one failing or slow key must not affect the others.

use crate::*;

/// A loader that fails a whole batch if any key starts with `bad`, without identifying the key. Fails every batch if
/// `is_unavailable` is set. A batch with the key `slow` takes two seconds.
#[derive(Default)]
struct BatchFailingLoader {
    requests: AtomicUsize,
    is_unavailable: AtomicBool,
    latency: Duration,
}

impl BatchFailingLoader {
    async fn load_batch(&self, requests: &[LoadRequest]) -> Result<Vec<Result<Loaded, LoadError>>, LoadError> {
        self.requests.fetch_add(1, Relaxed);
        let has_key = |prefix: &[u8]| requests.iter().any(|request| request.key.as_bytes().starts_with(prefix));
        sleep(if has_key(b"slow") { 2 * SECOND } else { self.latency }).await;
        if self.is_unavailable.load(Relaxed) || has_key(b"bad") {
            return Err("a row can't be read".into());
        }
        Ok(requests.iter().map(|_| Ok(Loaded::value("v"))).collect())
    }
}

impl Loader for BatchFailingLoader {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move { self.load_batch(&[request]).await?.pop().ok_or("no answer")? })
    }

    fn batch_len_max(&self) -> usize {
        100
    }

    fn load_many(&self, keys: Vec<LoadRequest>) -> BoxFuture<'_, Result<Vec<Result<Loaded, LoadError>>, LoadError>> {
        assert!(keys.len() > 1, "a single key goes to `load`");
        Box::pin(async move { self.load_batch(&keys).await })
    }
}

async fn failed_keys_and_request_count(origin: BatchFailingLoader, keys: &[String]) -> (Vec<String>, usize) {
    let origin = Arc::new(origin);
    let cluster = Cluster::of(1).loader(origin.clone()).start().await;
    let answers = cluster.groups[0].get_many(keys, TIMEOUT).await.unwrap();
    let failed = answers.iter().zip(keys).filter(|(answer, _)| answer.is_err()).map(|(_, key)| key.clone());
    (failed.collect(), origin.requests.load(Relaxed))
}

#[tokio::test(start_paused = true)]
async fn only_the_bad_key_fails_at_any_position_in_the_batch() {
    for at in [0, 1, 50, 98, 99] {
        let mut keys = numbered_keys(100);
        keys[at] = "bad".to_owned();
        let (failed, requests) = failed_keys_and_request_count(BatchFailingLoader::default(), &keys).await;
        assert_eq!(failed, ["bad"], "at {at}");
        assert!(requests <= 18, "{requests} requests, at {at}");
    }
}

#[tokio::test(start_paused = true)]
async fn several_bad_keys_do_not_look_like_an_outage() {
    for (len, places) in [
        (100, vec![0, 7, 13, 19, 25]),
        (100, vec![0, 7, 13, 19, 99]),
        (100, vec![0, 7, 13, 19, 97, 98, 99]),
        (100, (0..30).collect()),
        (100, (0..90).step_by(5).collect()),
        (18, vec![3, 7, 11, 17]),
        (17, vec![0, 1, 2, 3, 4, 5, 16]),
        (32, vec![0, 8, 16, 24, 31]),
        (31, (0..31).step_by(2).collect()),
    ] {
        let name = |place| if places.contains(&place) { format!("bad{place}") } else { format!("k{place}") };
        let keys: Vec<String> = (0..len).map(name).collect();
        let (failed, _) = failed_keys_and_request_count(BatchFailingLoader::default(), &keys).await;
        assert_eq!(failed, places.iter().copied().map(name).collect::<Vec<_>>());
    }
}

#[tokio::test(start_paused = true)]
async fn slowly_failing_keys_at_the_front_do_not_look_like_an_outage() {
    let keys = ["bad0", "bad1", "bad2", "k3", "k4", "k5"].map(String::from);
    let origin = BatchFailingLoader { latency: Duration::from_millis(300), ..BatchFailingLoader::default() };
    assert_eq!(failed_keys_and_request_count(origin, &keys).await.0, keys[..3]);
}

/// Finding all the bad keys takes longer than the callers wait.
#[tokio::test(start_paused = true)]
async fn keys_that_have_loaded_do_not_wait_for_the_rest_of_their_batch() {
    let name = |place| if place % 20 == 19 { format!("bad{place}") } else { format!("k{place}") };
    let keys: Vec<String> = (0..100).map(name).collect();
    let origin = BatchFailingLoader { latency: TIMEOUT / 40, ..BatchFailingLoader::default() };
    let (failed, _) = failed_keys_and_request_count(origin, &keys).await;
    assert_eq!(failed, [19, 39, 59, 79, 99].map(name));
}

async fn assert_few_requests_if_all_keys_fail(len: usize) {
    let keys = numbered_keys(len);
    let origin = BatchFailingLoader { is_unavailable: true.into(), ..BatchFailingLoader::default() };
    let (failed, requests) = failed_keys_and_request_count(origin, &keys).await;
    assert_eq!(failed, keys);
    // Two batch requests, and eight single keys.
    assert!(requests <= 10, "{requests} requests for {len} keys");
}

#[tokio::test(start_paused = true)]
async fn batch_is_not_retried_per_key_if_all_keys_fail() {
    assert_few_requests_if_all_keys_fail(100).await;
}

/// A cluster splits a `get_many` among the owners, so most batches are small.
#[tokio::test(start_paused = true)]
async fn small_batch_is_not_retried_per_key_if_all_keys_fail() {
    for len in [2, 8, 12, 17, 25, 31, 32, 33, 64] {
        assert_few_requests_if_all_keys_fail(len).await;
    }
}

#[tokio::test(start_paused = true)]
async fn batches_probe_an_unavailable_origin_with_single_requests() {
    let origin = Arc::new(BatchFailingLoader { is_unavailable: true.into(), ..BatchFailingLoader::default() });
    let cluster = Cluster::of(1).loader(origin.clone()).start().await;
    let keys: Vec<String> = std::iter::once("bad".to_owned()).chain((1..32).map(|key| format!("k{key}"))).collect();
    // Returns the number of origin requests, and how many keys the last call found.
    let get_for = async |seconds: usize| {
        let (before, mut found) = (origin.requests.load(Relaxed), 0);
        for _ in 0..10 * seconds {
            found = cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap().iter().flatten().count();
            sleep(Duration::from_millis(100)).await;
        }
        (origin.requests.load(Relaxed) - before, found)
    };
    get_for(5).await;
    let (requests, _) = get_for(10).await;
    assert!((1..=20).contains(&requests), "{requests} requests in ten seconds");
    origin.is_unavailable.store(false, Relaxed);
    assert_eq!(get_for(3).await.1, keys.len() - 1, "the bad key does not hide the recovery");
}

#[tokio::test(start_paused = true)]
async fn running_batches_stop_when_the_origin_is_known_to_be_down() {
    let latency = Duration::from_millis(300);
    let origin = Arc::new(BatchFailingLoader { latency, ..BatchFailingLoader::default() });
    let cluster = Cluster::of(1).loader(origin.clone()).start().await;
    let get_many = async |batch| {
        let keys: Vec<String> = (0..32).map(|key| format!("{batch}-{key}")).collect();
        cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap()
    };
    // The origin goes down just after the batches have begun, and after it has answered an earlier request.
    let last_success = async {
        cluster.get(0, "k").await.unwrap();
        origin.is_unavailable.store(true, Relaxed);
    };
    let batches = async {
        sleep(latency / 2).await;
        timeout(4 * SECOND, join_all((0..8).map(get_many))).await.unwrap()
    };
    let ((), batches) = tokio::join!(last_success, batches);
    assert!(batches.iter().flatten().all(Result::is_err));
    let requests = origin.requests.load(Relaxed);
    sleep(5 * SECOND).await;
    assert_eq!(origin.requests.load(Relaxed), requests);
}

/// Retries of the halves of a failed batch share the deadline of the original request.
#[tokio::test(start_paused = true)]
async fn batch_bisection_ends_within_one_hard_timeout() {
    let origin = BatchFailingLoader { latency: Duration::from_millis(900), ..BatchFailingLoader::default() };
    let config = GroupConfig { hard_timeout: 2 * SECOND, ..GroupConfig::default() };
    let cluster = Cluster::of(1).loader(Arc::new(origin)).config(&config).start().await;
    let keys = Vec::from_iter((0..100).map(|number| format!("bad{number}")));
    let start = Instant::now();
    let answers = cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap();
    assert!(answers.iter().all(Result::is_err));
    assert_eq!(start.elapsed(), config.hard_timeout);
}

#[tokio::test(start_paused = true)]
async fn slow_row_does_not_hold_up_the_callers_that_share_its_request() {
    let origin = BatchFailingLoader { latency: Duration::from_millis(10), ..BatchFailingLoader::default() };
    let cluster = Cluster::of(1).loader(Arc::new(origin)).start().await;
    let spawn_gets = |prefix: &str| Vec::from_iter((0..20).map(|it| cluster.spawn_get(0, &format!("{prefix}{it}"))));
    let (start, before, slow, after) = (Instant::now(), spawn_gets("a"), cluster.spawn_get(0, "slow"), spawn_gets("b"));
    assert_all_return(before.into_iter().chain(after), "v").await;
    assert!(start.elapsed() < Duration::from_millis(200), "{:?}", start.elapsed());
    assert_all_return([slow], "v").await;
}
