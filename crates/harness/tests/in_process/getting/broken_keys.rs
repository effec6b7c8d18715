//! An origin that fails promptly for some keys is not down, and one that fails for all keys is.

use larder_core::{Key, Store, Update, UpdateError};

use crate::*;

/// Fails the loads and writes of keys that contain an `x`, after `latency`.
#[derive(Default)]
struct PartlyBrokenOrigin {
    latency: Duration,
    requests: AtomicUsize,
}

impl PartlyBrokenOrigin {
    async fn answer(&self, key: &Key) -> Result<Loaded, LoadError> {
        self.requests.fetch_add(1, Relaxed);
        if !key.as_bytes().contains(&b'x') {
            return Ok(Loaded::value("v"));
        }
        sleep(self.latency).await;
        Err("500".into())
    }
}

impl Loader for PartlyBrokenOrigin {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move { self.answer(&request.key).await })
    }

    fn batch_len_max(&self) -> usize {
        10
    }
}

impl Store for PartlyBrokenOrigin {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move { self.answer(&update.key).await.map(drop).map_err(UpdateError::Unknown) })
    }
}

async fn start(nodes: usize, latency: Duration) -> (Cluster, Arc<PartlyBrokenOrigin>) {
    let origin = Arc::new(PartlyBrokenOrigin { latency, ..PartlyBrokenOrigin::default() });
    let config = GroupConfig { hard_timeout: 3 * SECOND, ..GroupConfig::default() };
    (Cluster::of(nodes).write_through_to(origin.clone()).config(&config).start().await, origin)
}

/// Gets each of `keys` at `per_second`, without waiting for the answers.
async fn request(cluster: &Cluster, per_second: u32, keys: impl Iterator<Item = String>) {
    for key in keys {
        drop(cluster.spawn_get(0, &key));
        sleep(SECOND / per_second).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_of_one_key_does_not_make_others_fail() {
    let (cluster, _) = start(1, Duration::ZERO).await;
    for round in 0..20 {
        for _ in 0..20 {
            cluster.get(0, "x").await.unwrap_err();
            sleep(Duration::from_millis(10)).await;
        }
        cluster.get(0, &format!("good{round}")).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn working_keys_are_loaded_among_many_more_that_look_alike_and_fail() {
    for distinct_keys in [10, usize::MAX] {
        let (cluster, _) = start(1, Duration::ZERO).await;
        for round in 0..10 {
            let numbers = (40 * round..40 * (round + 1)).map(|number| number % distinct_keys);
            request(&cluster, 10, numbers.map(|number| format!("{number}x"))).await;
            cluster.get(0, &round.to_string()).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn broken_paths_back_off_without_the_others_however_often_they_are_requested() {
    let (cluster, origin) = start(2, Duration::ZERO).await;
    for round in 0..4 {
        let broken = |number: usize| format!("app/{}/{round}-{number}", ["export", "index"][number % 2]);
        request(&cluster, 200, (0..400).map(broken)).await;
        let before = origin.requests.load(Relaxed);
        request(&cluster, 200, (400..800).map(broken)).await;
        assert!(origin.requests.load(Relaxed) - before < 40, "the broken paths back off");
        let page = format!("app/page/{round}");
        match round {
            0 => drop(cluster.get(0, &page).await.unwrap()),
            1 => {
                // The condition is checked with a load, which finds the key.
                let put = cluster.groups[0].put(page, "v".into(), None, Condition::IfAbsent, TIMEOUT).await;
                assert_eq!(put.unwrap_err().kind(), ErrorKind::VersionMismatch);
            }
            _ => {
                let keys: Vec<String> = (800..808).map(broken).chain((0..8).map(|at| format!("{page}{at}"))).collect();
                let answers = cluster.groups[0].get_many(&keys, TIMEOUT).await.unwrap();
                assert!(answers[8..].iter().all(Result::is_ok), "{answers:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failing_writes_hold_back_neither_other_writes_nor_loads() {
    let (cluster, _) = start(1, Duration::ZERO).await;
    for number in 0..200 {
        cluster.put(0, &format!("{number}x"), "v").await.unwrap_err();
        sleep(SECOND / 50).await;
    }
    cluster.put(0, "1", "v").await.unwrap();
    cluster.get(0, "2").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn origin_that_fails_or_hangs_for_all_new_keys_gets_only_probes() {
    let spread = |number: u32| format!("{:08X}x", number.wrapping_mul(0x9e37_79b9));
    let in_paths = |number: u32| format!("x/{}/{number}", ["a", "b", "c", "d", "e", "f"][number as usize % 6]);
    // The latency of a failure, and the seconds after which the origin is considered down.
    for (latency, seconds) in [(Duration::ZERO, 2), (2 * SECOND, 5), (3_600 * SECOND, 7)] {
        for key in [&spread as &dyn Fn(u32) -> String, &in_paths] {
            let (cluster, origin) = start(1, latency).await;
            request(&cluster, 100, (0..100 * seconds).map(key)).await;
            let before = origin.requests.load(Relaxed);
            request(&cluster, 100, (1_000..2_000).map(key)).await;
            let requests = origin.requests.load(Relaxed) - before;
            assert!((1..=20).contains(&requests), "{requests} requests in ten seconds: {latency:?}, {}", key(0));
            if !latency.is_zero() {
                assert!(cluster.get(0, "unlike the others").await.is_err(), "{latency:?}");
            }
        }
    }
}
