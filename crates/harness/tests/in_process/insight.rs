//! Hot keys and the miss-ratio curve.

use larder::untyped::loader_fn;
use larder_bench::Zipf;
use larder_core::{
    Key, Moment,
    group::HOT_KEYS_MAX,
    store::{MemoryStore, Meta, Policy, StoreConfig},
};

use crate::*;

/// Returns 20 to 400 bytes, depending on the key.
fn value_of(key: &[u8]) -> Value {
    Value::from(vec![0; 20 + key.iter().fold(0, |sum, byte| (sum * 31 + usize::from(*byte)) % 381)])
}

/// Starts a cluster, and returns the count of its loads.
async fn counting_cluster(nodes: usize, config: &GroupConfig) -> (Cluster, Arc<AtomicUsize>) {
    let loads = Arc::new(AtomicUsize::new(0));
    let counter = loads.clone();
    let loader = loader_fn(move |key: Key| {
        counter.fetch_add(1, Relaxed);
        async move { Ok::<_, Error>(Some(value_of(key.as_bytes()))) }
    });
    (Cluster::of(nodes).loader(Arc::new(loader)).config(config).start().await, loads)
}

fn hit_ratios(cluster: &Cluster) -> Vec<f64> {
    let curves: Vec<_> = cluster.groups.iter().map(|group| group.miss_ratio_curve()).collect();
    let gets: f64 = curves.iter().map(|curve| curve.gets).sum();
    (0..4).map(|at| curves.iter().map(|curve| curve.points[at].hit_ratio * curve.gets / gets).sum()).collect()
}

#[tokio::test(start_paused = true)]
async fn hot_keys_show_the_rates_of_each_nodes_own_callers_and_fade() {
    let (cluster, _) = counting_cluster(2, &GroupConfig::default()).await;
    // For 40 s, 2,000 gets a second in a strict rotation, which would fool a sample of every n-th get.
    for round in 0..10_000 {
        for key in ["a", "b", "a", "c", "a", "b", "a", &format!("cold{}", round % 2_000)] {
            cluster.get(0, key).await.unwrap();
        }
        advance(Duration::from_millis(4)).await;
    }
    let hot = cluster.groups[0].hot_keys(3);
    assert_eq!(hot.iter().map(|hot| hot.key.as_bytes()).collect::<Vec<_>>(), [b"a", b"b", b"c"]);
    for (hot, rate) in hot.iter().zip([1_000.0, 500.0, 250.0]) {
        assert!((hot.gets_per_second / rate - 1.0).abs() < 0.15, "{hot:?}");
    }
    assert!(cluster.groups[0].hot_keys(usize::MAX).len() <= HOT_KEYS_MAX);
    assert_eq!(cluster.groups[1].hot_keys(3), [], "requests from peers don't count");

    advance(3_600 * SECOND).await;
    assert_eq!(cluster.groups[0].hot_keys(3), []);
    cluster.get(0, "once").await.unwrap();
    let hot = cluster.groups[0].hot_keys(3);
    assert!(matches!(&hot[..], [hot] if hot.key.as_bytes() == b"once"), "a quiet group samples every get: {hot:?}");
}

#[tokio::test(start_paused = true)]
async fn key_that_is_read_once_in_a_busy_group_is_not_hot() {
    let (cluster, _) = counting_cluster(1, &GroupConfig::default()).await;
    for number in 0..2_000 {
        cluster.get(0, &format!("once{number}")).await.unwrap();
    }
    let hottest = &cluster.groups[0].hot_keys(1)[0];
    assert!(hottest.gets_per_second < 0.2, "{hottest:?}");
}

/// Returns the curve of a node under a Zipf load, and the hit ratios of real nodes with those capacities.
async fn predicted_and_real(config: &GroupConfig, zipf: &Zipf, gets: usize) -> (Vec<f64>, Vec<f64>) {
    let (mut predicted, mut real) = (Vec::new(), Vec::new());
    for halves in [1, 2, 4, 8] {
        let config = GroupConfig { capacity_bytes: config.capacity_bytes * halves / 2, ..config.clone() };
        let ((cluster, loads), mut rng) = (counting_cluster(1, &config).await, fastrand::Rng::with_seed(5));
        for index in 0..gets {
            cluster.get(0, &format!("user:{}", zipf.rank(&mut rng))).await.unwrap();
            if index % 1_000 == 0 {
                advance(Duration::from_millis(10)).await;
            }
        }
        real.push(1.0 - loads.load(Relaxed) as f64 / gets as f64);
        if halves == 2 {
            predicted = hit_ratios(&cluster);
        }
    }
    (predicted, real)
}

#[tokio::test(start_paused = true)]
async fn merged_curve_predicts_real_stores_of_other_capacities() {
    // The smallest miniature then holds 30 entries. With 10, one sample of the keys in nine misses the bound below.
    const CAPACITY: u64 = 1_200_000;
    const GETS: usize = 60_000;
    let (cluster, loads) =
        counting_cluster(2, &GroupConfig { capacity_bytes: CAPACITY, ..GroupConfig::default() }).await;
    // Each store stands for both nodes.
    let store = |halves| MemoryStore::new(StoreConfig { capacity_bytes: CAPACITY * halves, ..StoreConfig::default() });
    let (stores, mut real) = ([1, 2, 4, 8].map(store), [0.0; 4]);
    let (zipf, mut rng) = (Zipf::new(30_000, 0.7), fastrand::Rng::with_seed(5));
    let (version, load_start, never) = (Version::ZERO, Default::default(), Moment::NEVER);
    let meta = Meta { slot: slot("k"), tier: Tier::Main, version, load_start, fresh_until: never, keep_until: never };
    for index in 0..GETS {
        let key = format!("user:{}", zipf.rank(&mut rng));
        cluster.get(index % 2, &key).await.unwrap();
        for (store, hit_ratio) in stores.iter().zip(&mut real) {
            match store.get(key.as_bytes(), Moment::default()) {
                Some(_) => *hit_ratio += 1.0 / GETS as f64,
                None => drop(store.insert(key.as_bytes(), Some(value_of(key.as_bytes())), meta)),
            }
        }
    }
    let (predicted, measured) = (hit_ratios(&cluster), 1.0 - loads.load(Relaxed) as f64 / GETS as f64);
    assert!(real[3] - real[0] > 0.2, "capacity must matter in this load: {real:?}");
    assert!((predicted[1] - measured).abs() < 0.001, "{predicted:?} against {measured}");
    assert!(predicted.iter().zip(&real).all(|(a, b)| (a - b).abs() < 0.04), "{predicted:?} against {real:?}");
}

/// Measures the error that docs/internals/testing.md states.
#[tokio::test(start_paused = true)]
#[ignore = "run by the command in docs/internals/testing.md, in an optimized build"]
async fn curve_error_by_load() {
    let five_seconds = Some(5 * SECOND);
    for (policy, exponent, mebibytes, ttl) in [
        (Policy::S3Fifo, 0.7, 8, None),
        (Policy::S3Fifo, 1.0, 8, None),
        (Policy::Lru, 1.0, 8, None),
        (Policy::S3Fifo, 1.0, 8, five_seconds),
        (Policy::S3Fifo, 1.0, 1, None),
    ] {
        let config = GroupConfig { capacity_bytes: mebibytes << 20, policy, ttl, ..GroupConfig::default() };
        let (predicted, real) = predicted_and_real(&config, &Zipf::new(500_000, exponent), 1_000_000).await;
        println!("{policy:?}, Zipf {exponent}, {mebibytes} MiB, ttl {ttl:?}: {predicted:.3?} against {real:.3?}");
        assert!(predicted.iter().zip(&real).all(|(a, b)| (a - b).abs() < 0.03));
    }
}

#[tokio::test(start_paused = true)]
async fn curve_promises_nothing_for_misses_that_memory_would_not_prevent() {
    for cause in ["none", "expiry", "keys", "group"] {
        let config = GroupConfig { capacity_bytes: 200_000, ttl: Some(2 * SECOND), ..Default::default() };
        let (cluster, _) = counting_cluster(1, &config).await;
        // A loop over three times the capacity.
        for _ in 0..3 {
            for key in (0..1_500).map(|key| format!("k{key}")) {
                cluster.get(0, &key).await.unwrap();
                if cause == "keys" {
                    cluster.groups[0].invalidate(&key, TIMEOUT).await.unwrap();
                }
            }
            advance(Duration::from_millis(if cause == "expiry" { 3_000 } else { 5 })).await;
            if cause == "group" {
                cluster.groups[0].invalidate_all(TIMEOUT).await.unwrap();
            }
        }
        let ratios = hit_ratios(&cluster);
        assert!(if cause == "none" { ratios[3] > ratios[1] + 0.2 } else { ratios[3] < 0.01 }, "{cause}: {ratios:?}");
    }
}
