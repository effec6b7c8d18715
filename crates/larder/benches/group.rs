//! Measures a group's overhead by comparing a local hit with a direct store lookup, on one thread.
//!
//! Run `cargo xtask bench group`. Both hold the same entries and read the same pregenerated key sequence, in
//! interleaved rounds. The direct lookup gets a fixed `now`, while the group reads the clock, checks ownership and
//! updates counters. A third variant adds only the clock read, which matters because it stops the CPU from overlapping
//! the cache misses of consecutive lookups.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

use std::{convert::Infallible, hint::black_box, time::Instant};

use larder::{
    ByteSize, Clock, Group, Key, Node, SystemClock, Value, Version,
    core::{
        Moment,
        placement::Slot,
        store::{Inserted, MemoryStore, Meta, StoreConfig, Tier},
        version::HybridTime,
    },
    loader_fn,
};
use larder_bench::{Distribution, Keys, Scaled, interleave};

const KEYS: Scaled<u64> = Scaled::new(100_000, 1_000);
const VALUE_LEN: usize = 100;
const GETS: Scaled<usize> = Scaled::new(2_000_000, 10_000);
const ROUNDS: Scaled<usize> = Scaled::new(5, 1);
const CAPACITY: ByteSize = ByteSize::mib(256);

fn main() {
    let keys: Vec<String> = (0..KEYS.get()).map(|index| format!("user:{index:015}")).collect();
    let zipf = Keys::new(Distribution::Zipf { exponent: 0.99 }, KEYS.get(), 1);
    let requests: Vec<&[u8]> = zipf.take(GETS.get()).map(|index| keys[index as usize].as_bytes()).collect();

    let store = filled_store(&keys);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (_node, group) = runtime.block_on(filled_group(&keys));

    let now = Moment::from_nanos(1);
    let mut bare = || nanos_per_get(|| requests.iter().for_each(|key| drop(black_box(store.get(key, now).unwrap()))));
    let clock = SystemClock;
    let mut timed =
        || nanos_per_get(|| requests.iter().for_each(|key| drop(black_box(store.get(key, clock.now()).unwrap()))));
    let mut hit = || {
        nanos_per_get(|| {
            runtime.block_on(async {
                for key in &requests {
                    drop(black_box(group.get(key).await.unwrap()));
                }
            });
        })
    };
    let mut measured: [(&str, &mut dyn FnMut() -> f64); 3] =
        [("store look-up", &mut bare), ("store look-up and clock", &mut timed), ("group hit", &mut hit)];
    let spreads = interleave(ROUNDS.get(), &mut measured);

    let (keys, rounds, gets) = (KEYS.get(), ROUNDS.get(), GETS.get());
    println!("ns a get, one thread, {keys} keys, Zipf 0.99, median of {rounds} rounds of {gets} (least to greatest)");
    spreads.iter().for_each(|spread| println!("{spread}"));
    println!("group hit / store look-up {:.2}", spreads[2].median / spreads[0].median);
    let misses = group.core().stats().misses.sum();
    assert_eq!(misses, KEYS.get(), "every measured get should be a hit");
}

fn nanos_per_get(gets: impl FnOnce()) -> f64 {
    let started = Instant::now();
    gets();
    started.elapsed().as_nanos() as f64 / GETS.get() as f64
}

fn value(key: &[u8]) -> Value {
    key.iter().copied().cycle().take(VALUE_LEN).collect::<Vec<u8>>().into()
}

fn filled_store(keys: &[String]) -> MemoryStore {
    let store = MemoryStore::new(StoreConfig { capacity_bytes: CAPACITY.as_u64(), ..StoreConfig::default() });
    for key in keys {
        let meta = Meta {
            slot: Slot::of("users", key.as_bytes()),
            tier: Tier::Main,
            version: Version::ZERO,
            load_start: HybridTime::default(),
            fresh_until: Moment::NEVER,
            keep_until: Moment::NEVER,
        };
        assert_eq!(store.insert(key.as_bytes(), Some(value(key.as_bytes())), meta), Inserted::Stored);
    }
    store
}

/// Starts a standalone node and loads `keys` into a group.
async fn filled_group(keys: &[String]) -> (Node, Group) {
    let node = Node::builder().start().await.unwrap();
    let loader = loader_fn(|key: Key| async move { Ok::<_, Infallible>(Some(value(key.as_bytes()))) });
    let group = node.group("users", loader).capacity(CAPACITY).open().unwrap();
    for key in keys {
        group.get(key).await.unwrap();
    }
    (node, group)
}
