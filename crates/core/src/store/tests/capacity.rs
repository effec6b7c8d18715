//! Tests of how values of different sizes share the capacity.

use super::*;

const CAPACITY: u64 = (16 << 20) / SCALE;
const SHARDS: usize = 32;

fn sharded(policy: Policy, shards: usize) -> MemoryStore {
    MemoryStore::new(StoreConfig { capacity_bytes: CAPACITY, policy, shards: Some(shards), hash_seed: 1 })
}

/// A distribution of value sizes.
#[derive(Clone, Copy, Debug)]
enum SizeDistribution {
    /// All sizes in the range are equally likely.
    Uniform(u64, u64),
    /// All orders of magnitude are equally likely, so most values are small but most bytes are in large values.
    LogUniform(u64, u64),
}

impl SizeDistribution {
    fn sample(self, random: &mut fastrand::Rng) -> usize {
        match self {
            Self::Uniform(min, max) => random.u64(min..max) as usize,
            Self::LogUniform(min, max) => {
                let (min, max) = ((min as f64).ln(), (max as f64).ln());
                (min + random.f64() * (max - min)).exp() as usize
            }
        }
    }
}

/// Inserts values totalling `times` the capacity. Returns the store's utilization after each insert, excluding warm-up.
fn put_many(store: &MemoryStore, sizes: SizeDistribution, times: u64, random: &mut fastrand::Rng) -> Vec<f64> {
    let mut put = 0;
    let mut utilization = Vec::new();
    while put < times * CAPACITY {
        let len = sizes.sample(random);
        // Keys repeat, so some inserts are replacements.
        assert_eq!(store.insert(&key(random.u64(0..1 << 14)), value(len), meta()), Inserted::Stored, "{len} bytes");
        put += len as u64;
        if put > 2 * CAPACITY {
            utilization.push(store.stats().bytes() as f64 / CAPACITY as f64);
        }
    }
    utilization
}

fn mean(utilization: &[f64]) -> f64 {
    utilization.iter().sum::<f64>() / utilization.len() as f64
}

/// Evicting a large value briefly lowers utilization by that value's size.
#[test]
fn store_stays_full_and_accepts_values_of_any_size() {
    // Leave a margin, because an entry's cost is rounded up to a size class.
    let quarter = CAPACITY / 4 - CAPACITY / 64;
    for (sizes, minimum) in [
        (SizeDistribution::LogUniform(100, quarter), 0.7),
        (SizeDistribution::Uniform(100, quarter), 0.7),
        (SizeDistribution::LogUniform(100, CAPACITY / 16), 0.85),
        (SizeDistribution::Uniform(CAPACITY / 64, CAPACITY / 16), 0.85),
        (SizeDistribution::Uniform(5_000, CAPACITY / 64), 0.85),
    ] {
        for (policy, shards) in [Policy::Lru, Policy::S3Fifo].into_iter().flat_map(|p| [1, 8, SHARDS].map(|s| (p, s))) {
            let utilization = put_many(&sharded(policy, shards), sizes, 8, &mut fastrand::Rng::with_seed(5));
            let low = utilization.iter().copied().fold(1.0, f64::min);
            assert!(
                mean(&utilization) > 0.85 && low > minimum,
                "{sizes:?}, {policy:?}, {shards} shards: {}, {low}",
                mean(&utilization)
            );
        }
    }
}

#[test]
fn concurrent_large_inserts_fill_but_never_exceed_the_capacity() {
    const THREADS: u64 = 8;
    let store = sharded(Policy::S3Fifo, SHARDS);
    let sizes = SizeDistribution::LogUniform(100, CAPACITY / 4 - CAPACITY / 64);
    let utilization = std::thread::scope(|scope| {
        let put = |thread| put_many(&store, sizes, 4, &mut fastrand::Rng::with_seed(thread));
        let threads: Vec<_> = (0..THREADS).map(|thread| scope.spawn(move || put(thread))).collect();
        while !threads.iter().all(|thread| thread.is_finished()) {
            for number in 0..SHARDS {
                let shard = store.lock(number);
                assert!(shard.stats().bytes() <= shard.limit());
            }
            std::thread::yield_now();
        }
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect::<Vec<f64>>()
    });
    assert_eq!(accounted_capacity(&store), CAPACITY);
    assert!(mean(&utilization) > 0.85, "{}", mean(&utilization));
}

#[test]
fn rejected_insert_evicts_nothing() {
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let store = sharded(policy, SHARDS);
        put_many(&store, SizeDistribution::Uniform(100, 3_000), 3, &mut fastrand::Rng::with_seed(1));
        let large = CAPACITY as usize / 16;
        assert_eq!(store.insert(b"k", value(large), meta()), Inserted::Stored);
        let before = store.stats();
        let hot = Meta { tier: Tier::Hot, ..meta() };
        for len in [large, CAPACITY as usize / SHARDS / 7] {
            assert_eq!(store.insert(b"copy", value(len), hot), Inserted::TooLarge, "exceeds the hot share");
        }
        assert_eq!(
            store.insert_if(b"k", value(2 * CAPACITY as usize), meta(), at(0), |_| true),
            ConditionalInsert::TooLarge
        );
        assert!(matches!(store.insert_newer(b"k", value(large), meta(), at(0)), ConditionalInsert::Refused(Some(_))));
        assert_eq!(store.stats(), before);
        assert_eq!(store.peek(b"k", at(0)).unwrap().bytes().map(<[u8]>::len), Some(large));
        // Replacing a value with one of equal size evicts nothing.
        assert_eq!(store.insert(b"k", value(large), meta()), Inserted::Stored);
        assert_eq!(store.stats().main, before.main);
    }
}

/// A few large values fill one shard long before the others, which must not keep their room from it.
#[test]
fn nothing_is_evicted_until_the_whole_store_is_nearly_full() {
    const EARLIER_KEYS: u64 = CAPACITY / 4_000;
    let ways_to_empty: [fn(&MemoryStore, &[u8]); 3] = [
        |store, key| drop(store.remove(key)),
        |store, key| assert!(store.get(key, at(2)).is_none()),
        |store, key| assert_eq!(store.insert(key, None, meta()), Inserted::Stored),
    ];
    for policy in [Policy::Lru, Policy::S3Fifo] {
        assert_fills_without_evicting(&sharded(policy, SHARDS));
        for empty in ways_to_empty {
            let store = sharded(policy, SHARDS);
            for number in 0..EARLIER_KEYS {
                assert_eq!(store.insert(&key(number), value(4_000), meta_until(1)), Inserted::Stored);
            }
            (0..EARLIER_KEYS).for_each(|number| empty(&store, &key(number)));
            assert_fills_without_evicting(&store);
        }
    }
}

/// Inserts large and small values in turn, all into one shard.
fn assert_fills_without_evicting(store: &MemoryStore) {
    let mut keys = (0..u64::MAX).rev().map(key).filter(|key| store.shard_index(store.hasher.hash(key)) == 0);
    let mut lens = [CAPACITY as usize / SHARDS, 100].into_iter().cycle();
    while store.stats().bytes() < CAPACITY * 9 / 10 {
        let before = store.stats();
        assert_eq!(store.insert(&keys.next().unwrap(), value(lens.next().unwrap()), meta()), Inserted::Stored);
        assert_eq!(store.stats().main.items, before.main.items + 1, "{}% full", before.bytes() * 100 / CAPACITY);
    }
    assert_eq!(accounted_capacity(store), CAPACITY);
}

#[test]
fn shards_keep_no_room_from_a_larger_capacity() {
    let store = sharded(Policy::S3Fifo, SHARDS);
    store.set_capacity(16 * CAPACITY);
    for number in 0..200 {
        assert_eq!(store.insert(&key(number), value(100), meta()), Inserted::Stored);
    }
    store.set_capacity(CAPACITY);
    assert_fills_without_evicting(&store);
}

/// A shard that stayed small would evict new values while the others keep old ones.
#[test]
fn no_shard_stays_small_after_large_values_have_filled_the_store() {
    let share = CAPACITY / SHARDS as u64;
    for len in [share * 2, share / 10, share / 40] {
        let store = sharded(Policy::Lru, SHARDS);
        let mut random = fastrand::Rng::with_seed(1);
        put_many(&store, SizeDistribution::Uniform(len, len + 1), 1, &mut random);
        for _ in 0..2 * CAPACITY / 1_000 {
            assert_eq!(store.insert(&key(random.u64(..)), value(1_000), meta()), Inserted::Stored);
        }
        let smallest = (0..SHARDS).map(|number| store.lock(number).limit()).min().unwrap();
        assert!(smallest > share / 2, "after values of {len} bytes, a shard has {smallest} of {share} bytes");
    }
}

#[test]
fn shrinking_a_busy_store_evicts_only_the_surplus() {
    let store = sharded(Policy::S3Fifo, 1);
    for number in 0..CAPACITY / cost(100) {
        assert_eq!(store.insert(&key(number), value(100), meta()), Inserted::Stored);
    }
    std::thread::scope(|scope| {
        let shrinking = scope.spawn(|| store.set_capacity(CAPACITY / 2));
        while !shrinking.is_finished() {
            assert_eq!(store.insert(b"busy", value(100), meta()), Inserted::Stored);
        }
    });
    let bytes = store.stats().bytes();
    assert!((CAPACITY * 49 / 100..=CAPACITY / 2).contains(&bytes), "{bytes} bytes are left");
}
