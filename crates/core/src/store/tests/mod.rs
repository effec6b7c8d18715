//! Unit tests for the store. `reference.rs` also checks it against a naive model.

mod capacity;
#[cfg(all(feature = "compress", not(miri)))]
mod compression;
mod index;
mod puts;
mod reference;

use std::{collections::HashMap, sync::atomic::AtomicU64, sync::atomic::Ordering};

use super::*;
use crate::placement::Slot;

/// A fixed key length, so that equal-sized values have equal cost.
const KEY_LEN: usize = 8;

/// Shrinks the tests under Miri, which is about a thousand times slower.
const SCALE: u64 = if cfg!(miri) { 20 } else { 1 };

fn slot(number: u16) -> Slot {
    Slot::new(number).unwrap()
}

fn at(nanos: u64) -> Moment {
    Moment::from_nanos(nanos)
}

pub(super) fn meta_until(nanos: u64) -> Meta {
    Meta {
        slot: slot(1),
        tier: Tier::Main,
        version: Version::new(HybridTime::from_bits(5 << 16), 1),
        load_start: HybridTime::from_bits(5 << 16),
        fresh_until: at(nanos),
        keep_until: at(nanos),
    }
}

fn meta() -> Meta {
    meta_until(u64::MAX)
}

fn value(len: usize) -> Option<Value> {
    Some(Value::from(vec![7; len]))
}

fn key(number: u64) -> [u8; KEY_LEN] {
    number.to_be_bytes()
}

fn store(capacity_bytes: u64, policy: Policy) -> MemoryStore {
    MemoryStore::new(StoreConfig { capacity_bytes, policy, shards: Some(1), hash_seed: 3 })
}

/// Returns the sum of the shard limits and the pool, which must equal the capacity.
fn accounted_capacity(store: &MemoryStore) -> u64 {
    (0..store.shards.len()).map(|number| store.lock(number).limit()).sum::<u64>() + store.budget.pool()
}

/// Returns the cost of one entry with a value of `value_len` bytes.
fn cost(value_len: usize) -> u64 {
    let store = store(1 << 20, Policy::Lru);
    let _ = store.insert(&key(0), value(value_len), meta());
    store.stats().bytes()
}

/// The contents of a hit, in a form that tests can construct and compare.
#[derive(Clone, PartialEq, Debug)]
struct HitContents {
    value: Option<Value>,
    meta: Meta,
}

fn contents(hit: Option<Hit>) -> Option<HitContents> {
    hit.map(|hit| HitContents { meta: hit.meta(), value: hit.into_value() })
}

#[test]
fn oversized_value_removes_only_its_own_keys_entry() {
    let newer = Meta { version: Version::new(HybridTime::from_bits(6 << 16), 1), ..meta() };
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let store = store(64 << 10, policy);
        for number in 0..20 {
            assert_eq!(store.insert(&key(number), value(1_000), meta()), Inserted::Stored);
        }
        assert_eq!(store.insert(&key(3), value(64 << 10), meta()), Inserted::TooLarge);
        assert!(store.peek(&key(3), at(0)).is_none());
        assert_eq!(store.insert_newer(&key(4), value(64 << 10), newer, at(0)), ConditionalInsert::TooLarge);
        assert!(store.peek(&key(4), at(0)).is_none());
        // `insert_if` reports the failure and keeps the old entry.
        assert_eq!(store.insert_if(&key(5), value(64 << 10), meta(), at(0), |_| true), ConditionalInsert::TooLarge);
        assert_eq!(store.stats().items(), 18);
        assert_eq!(store.stats().main.evictions.capacity, 0);
    }
}

#[test]
fn large_value_with_a_new_ttl_is_not_copied_and_still_counts() {
    let store = store(1 << 20, Policy::S3Fifo);
    let _ = store.insert(b"k", Some(Value::from(vec![7; 100_000]).with_content_type("a/b")), meta());
    let (first, bytes) = (store.get(b"k", at(0)).unwrap().into_value().unwrap(), store.stats().bytes());
    for until in [10, 20] {
        let value = store.get(b"k", at(0)).unwrap().into_value();
        assert_eq!(store.insert(b"k", value, meta_until(until)), Inserted::Stored);
        let hit = store.get(b"k", at(0)).unwrap();
        assert_eq!((hit.meta(), hit.bytes().unwrap().as_ptr()), (meta_until(until), first.as_ptr()));
        assert_eq!(hit.into_value().unwrap(), first);
        assert!((bytes..bytes + 100).contains(&store.stats().bytes()));
    }
    assert_eq!((store.sweep(at(20), usize::MAX), store.stats().bytes()), (1, 0));
}

#[test]
fn value_metadata_counts_against_the_capacity() {
    let store = store(1 << 20, Policy::Lru);
    let _ = store.insert(&key(1), value(100), meta());
    let plain = store.stats().bytes();
    let typed = Value::from(vec![7; 100]).with_content_type("x".repeat(1_000));
    let _ = store.insert(&key(1), Some(typed), meta());
    assert!(store.stats().bytes() >= plain + 1_000);
}

#[test]
fn cached_not_found_is_a_hit_without_a_value() {
    let store = store(1 << 20, Policy::S3Fifo);
    let _ = store.insert(b"gone", None, meta());
    assert_eq!(contents(store.get(b"gone", at(0))), Some(HitContents { value: None, meta: meta() }));
}

#[test]
fn stale_entry_is_reclaimed_at_keep_until() {
    let store = store(1 << 20, Policy::S3Fifo);
    let stale = Meta { fresh_until: at(10), keep_until: at(20), ..meta() };
    let _ = store.insert(b"k", value(1), stale);
    assert_eq!(store.get(b"k", at(19)).map(|hit| hit.meta()), Some(stale));
    assert_eq!(store.get(b"k", at(20)), None);
    assert_eq!(store.stats().bytes(), 0);
    assert_eq!(store.stats().main.evictions.expired, 1);
}

#[test]
fn sweep_resumes_and_reclaims_expired_entries() {
    let store = MemoryStore::new(StoreConfig { shards: Some(4), ..StoreConfig::default() });
    for number in 0..1_000 {
        let until = if number % 2 == 0 { 10 } else { 1_000 };
        let _ = store.insert(&key(number), value(10), meta_until(until));
    }
    let before = store.stats().bytes();
    let mut steps = 0;
    while store.stats().main.evictions.expired < 500 {
        store.sweep(at(10), 50);
        steps += 1;
        assert!(steps <= 100, "two rounds of 50 entries a step reach all 1,000");
    }
    assert_eq!(store.stats().items(), 500);
    assert!(store.stats().bytes() * 2 <= before + 1);
    assert_eq!(store.sweep(at(10), usize::MAX), 0);
}

#[test]
fn sweep_examines_nothing_until_an_entry_can_be_removed() {
    let store = MemoryStore::new(StoreConfig { shards: Some(4), ..StoreConfig::default() });
    // Returns how many entries a sweep removed, or `None` if it examined none.
    let sweep = |now| {
        let removed = store.sweep(at(now), usize::MAX);
        (store.walked_max.swap(0, Ordering::Relaxed) > 0).then_some(removed)
    };
    assert_eq!(sweep(0), None);
    for (number, until) in (0..300).zip([10, 20, u64::MAX].into_iter().cycle()) {
        let _ = store.insert(&key(number), value(10), meta_until(until));
    }
    assert_eq!([9, 10, 19, 20, 1_000].map(sweep), [None, Some(100), None, Some(100), None]);
    store.raise_mark(Mark::All, meta().load_start).unwrap();
    assert_eq!([1_000; 2].map(sweep), [Some(100), None]);
    let _ = store.insert(b"loaded before the mark", value(10), meta());
    assert_eq!((store.stats().items(), sweep(1_000)), (0, None));
}

#[test]
fn evictions_are_counted_by_reason_and_tier() {
    let store = store(1 << 20, Policy::S3Fifo);
    let hot = Meta { tier: Tier::Hot, slot: slot(9), ..meta_until(10) };
    for number in 0..4 {
        let _ = store.insert(&key(number), value(10), hot);
    }
    assert_eq!(store.stats().hot.items, 4);
    assert!(store.remove(&key(0)).is_some());
    assert!(store.remove_if(&key(1), |_| true));
    assert!(!store.remove_if(&key(2), |_| false));
    assert!(store.get(&key(2), at(10)).is_none());
    assert_eq!(store.drop_slots(|slot| slot.number() == 9), 1);
    let expected = Evictions { capacity: 0, expired: 1, invalidated: 2, moved: 1 };
    assert_eq!(store.stats().hot, TierStats { bytes: 0, items: 0, evictions: expected });
    assert_eq!(store.stats().main, TierStats::default());
}

#[test]
fn drop_slots_works_in_bounded_steps() {
    const ITEMS: u64 = 10_000 / SCALE;
    let store = store(1 << 30, Policy::S3Fifo);
    for number in 0..ITEMS {
        let _ = store.insert(&key(number), value(10), Meta { slot: slot((number % 2) as u16), ..meta() });
    }
    assert_eq!(store.drop_slots(|slot| slot.number() == 0) as u64, ITEMS / 2);
    assert_eq!(store.stats().items(), ITEMS / 2);
    assert!(store.stats().touched_max <= TOUCHED_BOUND as u64);
}

/// Starts with a small capacity, so that the index must grow fully and then shrink again.
#[test]
fn no_operation_exceeds_touched_bound() {
    const ITEMS: u64 = 100_000 / SCALE;
    const LARGE: usize = 8 << 20;
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let store = store(1 << 20, policy);
        let check = |step: &str| {
            let touched = store.stats().touched_max;
            assert!((1..=TOUCHED_BOUND as u64).contains(&touched), "{policy:?}, {step}: {touched}");
        };
        let later_by = |ticks| HybridTime::from_bits(meta().load_start.to_bits() + ticks);
        let fill = |from: u64| {
            for number in from..from + ITEMS {
                let (slot, load_start) = (slot((number % 10) as u16), later_by(from));
                let until = if number % 10 == 1 { 10 } else { u64::MAX };
                let _ = store.insert(&key(number), value(10), Meta { slot, load_start, ..meta_until(until) });
            }
        };
        store.set_capacity(16 << 20);
        fill(0);
        check("growth");
        assert_eq!(store.stats().items(), ITEMS, "they fit");
        fill(0);
        check("replacement");
        let keys: Vec<_> = (0..ITEMS).map(key).collect();
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        store.get_many(&keys, at(0), |_, hit| assert!(hit.is_some()));
        check("look-ups");
        let mut from = Hottest::start();
        while store.hottest(&mut from, usize::MAX, at(0), |_| true, |_, _| {}) {}
        check("a walk");
        assert_eq!(store.sweep(at(10), usize::MAX) as u64, ITEMS / 10);
        check("a sweep");
        assert_eq!(store.drop_slots(|slot| slot.number() == 2) as u64, ITEMS / 10);
        check("a dropped slot");
        store.raise_mark(Mark::All, meta().load_start).unwrap();
        assert_eq!(store.sweep(at(0), usize::MAX) as u64, ITEMS * 8 / 10);
        check("invalidation");
        fill(ITEMS);
        assert_eq!(store.insert(b"large", value(LARGE), Meta { load_start: later_by(1), ..meta() }), Inserted::Stored);
        assert!(store.stats().items() < ITEMS);
        check("a large value");
        assert!(store.remove(b"large").is_some());
        fill(2 * ITEMS);
        fill(3 * ITEMS);
        check("eviction");
        store.set_capacity(1 << 20);
        assert!(store.stats().bytes() <= 1 << 20);
        check("a smaller capacity");
        store.clear();
        check("all gone");
    }
}

#[test]
fn concurrent_readers_never_see_another_keys_value() {
    const KEYS: u64 = 512;
    const ROUNDS: u64 = 20_000 / SCALE / SCALE;
    let store = MemoryStore::new(StoreConfig { capacity_bytes: 64 << 10, shards: Some(4), ..StoreConfig::default() });
    let hits = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for thread in 0..4u64 {
            let (store, hits) = (&store, &hits);
            scope.spawn(move || {
                let mut random = fastrand::Rng::with_seed(thread);
                for round in 0..ROUNDS {
                    let number = random.u64(0..KEYS);
                    match random.u32(0..12) {
                        0 => _ = store.remove(&key(number)),
                        4 => {
                            let keys: [_; 20] = std::array::from_fn(|at| key((number + at as u64) % KEYS));
                            store.get_many(&keys.each_ref().map(|key| &key[..]), at(round), |index, hit| {
                                let Some(hit) = hit else { return };
                                assert_eq!(hit.bytes().unwrap()[..KEY_LEN], keys[index]);
                            });
                        }
                        5 if round % 50 == 0 => store.set_capacity((16 << 10) + random.u64(0..64 << 10)),
                        6 if round % 50 == 0 => _ = store.drop_slots(|_| true),
                        7 if round % 50 == 0 => {
                            let mut from = Hottest::start();
                            let mut visit = |key: &[u8], hit: Hit| assert_eq!(hit.bytes().unwrap()[..KEY_LEN], *key);
                            while store.hottest(&mut from, 64, at(round), |_| true, &mut visit) {}
                        }
                        1 | 2 => {
                            let value = Value::from(number.to_be_bytes().repeat(random.usize(1..20)));
                            let _ = store.insert(&key(number), Some(value), meta_until(round + 1_000));
                        }
                        3 => _ = store.sweep(at(round), 8),
                        _ => {
                            let Some(hit) = store.get(&key(number), at(round)) else { continue };
                            let value = hit.bytes().unwrap();
                            assert_eq!(value[..KEY_LEN], number.to_be_bytes());
                            assert_eq!(value[value.len() - KEY_LEN..], number.to_be_bytes());
                            hits.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                }
            });
        }
    });
    assert!(hits.load(Ordering::Relaxed) > 0);
    assert_eq!(accounted_capacity(&store), store.stats().capacity_bytes);
    store.clear();
    assert_eq!((store.stats().bytes(), store.stats().items()), (0, 0));
}

#[test]
fn value_held_by_a_reader_survives_eviction() {
    let store = store(1 << 20, Policy::S3Fifo);
    let _ = store.insert(b"k", Some(Value::from("kept").with_content_type("text/plain")), meta());
    let value = store.get(b"k", at(0)).and_then(Hit::into_value).unwrap();
    let bytes = value.to_bytes();
    store.clear();
    drop(store);
    assert_eq!(&value[..], b"kept");
    assert_eq!(value.content_type(), Some("text/plain"));
    assert_eq!(bytes.as_ptr(), value.as_ptr(), "shared, not copied");
    drop(value);
    assert_eq!(&bytes[..], b"kept");
}

#[test]
fn value_larger_than_a_shard_evicts_a_little_from_every_shard() {
    const SHARDS: usize = 8;
    const CAPACITY: u64 = (1 << 20) / SCALE;
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let store =
            MemoryStore::new(StoreConfig { capacity_bytes: CAPACITY, policy, shards: Some(SHARDS), hash_seed: 1 });
        let fill =
            |from| (from..from + 10_000 / SCALE).for_each(|number| _ = store.insert(&key(number), value(100), meta()));
        fill(0);
        let before = store.stats();
        let large = CAPACITY as usize / 4;
        assert_eq!(store.insert(b"large", value(large), meta()), Inserted::Stored);
        let after = store.stats();
        assert!(store.peek(b"large", at(0)).is_some());
        assert!(after.bytes() <= CAPACITY && after.bytes() > CAPACITY * 9 / 10, "{after:?}");
        assert!(after.items() > before.items() / 2, "most of the small ones stay");
        // Removing the large value returns its capacity to the other shards.
        assert!(store.remove(b"large").is_some());
        fill(20_000);
        assert!(store.stats().bytes() > CAPACITY * 9 / 10, "{:?}", store.stats());
        assert!(store.stats().touched_max <= TOUCHED_BOUND as u64, "{:?}", store.stats());
    }
}

#[test]
fn capacity_change_takes_effect_immediately() {
    const CAPACITY: u64 = (1 << 20) / SCALE;
    let store = MemoryStore::new(StoreConfig { capacity_bytes: CAPACITY, shards: Some(4), ..StoreConfig::default() });
    let fill = || (0..10_000 / SCALE).for_each(|number| _ = store.insert(&key(number), value(100), meta()));
    fill();
    store.set_capacity(CAPACITY / 4);
    assert!(store.stats().bytes() <= CAPACITY / 4);
    assert!(store.stats().bytes() > CAPACITY / 8);
    store.set_capacity(CAPACITY * 2);
    fill();
    assert!(store.stats().bytes() > CAPACITY);
    assert!(store.stats().touched_max <= TOUCHED_BOUND as u64);
}

#[test]
fn hottest_visits_each_matching_entry_once_in_heat_order() {
    const ITEMS: u64 = 2_000 / SCALE;
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let store = MemoryStore::new(StoreConfig { policy, shards: Some(4), ..StoreConfig::default() });
        for number in 0..ITEMS {
            let _ = store.insert(&key(number), value(10), Meta { slot: slot((number % 2) as u16), ..meta() });
        }
        for number in (0..ITEMS).filter(|number| number % 20 == 0) {
            for _ in 0..3 {
                assert!(store.get(&key(number), at(0)).is_some());
            }
        }
        let mut visited = Vec::new();
        let mut from = Hottest::start();
        while store.hottest(&mut from, 100, at(0), |slot| slot.number() == 0, |key, _| visited.push(key.to_vec())) {}
        let numbers: Vec<u64> = visited.iter().map(|key| u64::from_be_bytes(key[..].try_into().unwrap())).collect();
        let last_hot = numbers.iter().rposition(|number| number % 20 == 0).unwrap();
        // Under LRU, each heat level covers a quarter of the queue.
        assert!(
            last_hot < if policy == Policy::Lru { ITEMS / 5 } else { ITEMS / 20 } as usize,
            "{policy:?}: {last_hot}"
        );
        let mut sorted = numbers;
        sorted.sort_unstable();
        assert_eq!(sorted, (0..ITEMS / 2).map(|half| half * 2).collect::<Vec<_>>());
    }
}

#[test]
fn only_a_scan_in_any_order_finds_entries_that_are_read_meanwhile() {
    const ITEMS: u64 = 200 / SCALE;
    let count_visited = |mut from: Hottest| {
        let store = MemoryStore::new(StoreConfig { shards: Some(1), ..StoreConfig::default() });
        (0..ITEMS).for_each(|number| _ = store.insert(&key(number), value(10), meta()));
        let (mut visited, mut read) = (std::collections::HashSet::new(), 0..ITEMS);
        while store.hottest(&mut from, 8, at(0), |_| true, |key, _| _ = visited.insert(key.to_vec())) {
            if let Some(number) = read.next() {
                (0..3).for_each(|_| assert!(store.get(&key(number), at(0)).is_some()));
            }
        }
        visited.len() as u64
    };
    assert!(count_visited(Hottest::start()) < ITEMS);
    assert_eq!(count_visited(Hottest::in_any_order()), ITEMS);
}

#[test]
fn an_entry_read_twice_stays_while_others_pass_through_the_small_queue() {
    let store = store(200 * cost(100), Policy::S3Fifo);
    // Fill the store so that further inserts evict.
    (1_000..1_200).for_each(|number| _ = store.insert(&key(number), value(100), meta()));
    let _ = store.insert(&key(1), value(100), meta());
    for _ in 0..2 {
        assert!(store.get(&key(1), at(0)).is_some());
    }
    (2_000..2_150).for_each(|number| _ = store.insert(&key(number), value(100), meta()));
    assert!(store.peek(&key(1), at(0)).is_some());
    assert!(store.peek(&key(2_000), at(0)).is_none());
}

/// Uses enough entries to span many queue chunks, so that sparse chunks get merged.
#[test]
fn lru_order_survives_chunk_merges() {
    const HELD: u64 = 2_000 / SCALE;
    let store = store(HELD * cost(100), Policy::Lru);
    let mut random = fastrand::Rng::with_seed(11);
    let mut used_at: HashMap<u64, u64> = HashMap::new();
    for step in 0..40_000 / SCALE {
        // Most accesses go to a few keys, which leaves holes throughout the queue.
        let number = if random.u8(0..4) == 0 { random.u64(0..2 * HELD) } else { random.u64(0..HELD / 4) };
        if store.get(&key(number), at(0)).is_none() {
            let _ = store.insert(&key(number), value(100), meta());
        }
        used_at.insert(number, step);
    }
    let mut latest: Vec<u64> = used_at.keys().copied().collect();
    latest.sort_unstable_by_key(|number| u64::MAX - used_at[number]);
    for (rank, number) in latest.iter().enumerate() {
        assert_eq!(store.peek(&key(*number), at(0)).is_some(), (rank as u64) < HELD, "rank {rank}");
    }
}

/// Many entries share each time, and the reads make the queues merge their chunks.
#[test]
fn lru_evicts_by_the_last_use_in_whichever_store_that_was() {
    let (count, mut random) = (6_000 / SCALE, fastrand::Rng::with_seed(1));
    let [from, to] = [(); 2].map(|()| store(1 << 30, Policy::Lru));
    let (mut used_at, time) = (vec![0; count as usize], |step: u64| at((step / 500) << 30));
    for step in 0..4 * count {
        if step == 3 * count {
            let mut scan = Hottest::in_any_order();
            while !scan.is_at_end() {
                for (hit, rank) in from.next_ranked(&mut scan, 100, time(step), |_| true) {
                    assert_eq!(to.insert(hit.key(), value(10), meta()), Inserted::Stored);
                    to.restore_rank(hit.key(), rank, time(step));
                    from.remove_moved(&hit);
                }
            }
        }
        let number = if step < count { step } else { random.u64(..count) };
        let store = if number % 2 == 0 && step < 3 * count { &from } else { &to };
        if step < count || random.bool() {
            let stored = store.insert_if(&key(number), value(10), meta(), time(step), |_| true);
            assert_eq!(stored, ConditionalInsert::Stored);
        } else {
            assert!(store.get(&key(number), time(step)).is_some());
        }
        used_at[number as usize] = step / 500;
    }
    for left in [count * 9 / 10, count / 2, count / 10] {
        to.set_capacity(left * cost(10));
        let (kept, evicted): (Vec<u64>, _) = (0..count).partition(|number| to.peek(&key(*number), at(0)).is_some());
        let times = |numbers: Vec<u64>| numbers.into_iter().map(|number| used_at[number as usize]);
        assert_eq!((kept.len() as u64, from.stats().items()), (left, 0));
        assert!(times(evicted).max() <= times(kept).min());
    }
}

#[test]
fn default_policy_resists_scans_better_than_lru() {
    const HELD: u64 = 1_000 / SCALE;
    let hits = [Policy::Lru, Policy::S3Fifo].map(|policy| {
        let store = store(HELD * cost(1), policy);
        let mut random = fastrand::Rng::with_seed(12);
        let mut hits = 0;
        for step in 0..60_000 / SCALE {
            // Alternate between a scan and accesses skewed towards low keys.
            let scanned = (step / (HELD / 2)).is_multiple_of(2);
            let number = if scanned { 1_000_000 + step } else { random.u64(0..HELD * 2).min(random.u64(0..HELD * 2)) };
            if store.get(&key(number), at(0)).is_some() {
                hits += 1;
            } else {
                let _ = store.insert(&key(number), value(1), meta());
            }
        }
        hits
    });
    assert!(hits[1] * 100 > hits[0] * 115, "{hits:?}");
}

#[test]
#[cfg_attr(miri, ignore = "too slow")]
fn default_policy_keeps_most_of_a_loop_that_is_a_fifth_too_long() {
    const HELD: u64 = 1_000;
    for (other_keys, len) in [(0, 1), (HELD, 1), (HELD, 10_000)] {
        let store = store(HELD * cost(len), Policy::S3Fifo);
        let is_hit = |number: &u64| {
            let is_hit = store.get(&key(*number), at(0)).is_some();
            if !is_hit {
                let _ = store.insert(&key(*number), value(len), meta());
            }
            is_hit
        };
        (0..other_keys).for_each(|number| _ = is_hit(&(5 * HELD + number)));
        let laps = [(); 12].map(|()| (0..HELD * 6 / 5).filter(is_hit).count());
        assert!(laps[6..].iter().all(|hits| *hits > 850), "{len} bytes, after {other_keys} other keys: {laps:?}");
    }
}
