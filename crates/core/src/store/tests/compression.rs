//! A store that compresses its values once it is almost full.

use std::ops::Range;

use super::*;

const CAPACITY: u64 = 4 << 20;

/// About how many rows fit without compression.
const PLAIN_ROWS: u64 = 6_000;

type MakeValue = fn(u64) -> Value;

fn fields(number: u64, names: [&str; 3]) -> Value {
    let mut rng = fastrand::Rng::with_seed(number);
    let field = |index: usize| format!(r#""{}_{index}":"{}{}""#, names[index % 3], names[rng.usize(..3)], rng.u8(..));
    Value::from(format!("{{{}}}", Vec::from_iter((0..13).map(field)).join(","))).with_content_type("application/json")
}

fn order(number: u64) -> Value {
    fields(number, ["shipping_address", "payment_provider", "order_confirmed"])
}

fn visit(number: u64) -> Value {
    fields(number, ["BROWSER-LANGUAGE", "REFERRING-DOMAIN", "CAMPAIGN-VARIANT"])
}

fn noise(number: u64) -> Value {
    let mut rng = fastrand::Rng::with_seed(number);
    Vec::from_iter((0..500).map(|_| rng.u8(..))).into()
}

fn compressing(policy: Policy, hash_seed: u64) -> MemoryStore {
    MemoryStore::new(StoreConfig { capacity_bytes: CAPACITY, policy, shards: Some(4), hash_seed })
        .compressing(Provenance::Put)
}

/// Later numbers have later versions.
fn meta_of(number: u64) -> Meta {
    let time = HybridTime::from_bits(number + 1);
    Meta { version: Version::new(time, 1), load_start: time, ..meta() }
}

fn write(store: &MemoryStore, numbers: Range<u64>, make: MakeValue) {
    for number in numbers {
        assert_eq!(
            store.write(&key(number), &make(number), Provenance::Put, &meta_of(number), at(0)),
            Inserted::Stored
        );
    }
}

fn assert_holds(store: &MemoryStore, numbers: Range<u64>, make: MakeValue) {
    for number in numbers {
        let hit = store.get(&key(number), at(0));
        assert_eq!(hit.as_ref().and_then(Hit::value_len), Some(make(number).len()), "{number}");
        assert_eq!(contents(hit), Some(HitContents { value: Some(make(number)), meta: meta_of(number) }));
    }
}

#[test]
fn store_compresses_only_when_almost_full_and_then_rather_than_evict() {
    for policy in [Policy::S3Fifo, Policy::Lru] {
        let store = compressing(policy, 1);
        write(&store, 0..PLAIN_ROWS * 3 / 4, order);
        assert_eq!(store.stats().saved_bytes, 0);
        write(&store, PLAIN_ROWS * 3 / 4..PLAIN_ROWS * 5 / 2, order);
        assert_eq!(store.stats().main.evictions.capacity, 0);
        assert_holds(&store, 0..PLAIN_ROWS * 5 / 2, order);

        write(&store, PLAIN_ROWS * 5 / 2..PLAIN_ROWS * 8, order);
        assert!(store.stats().bytes() <= CAPACITY && store.stats().main.evictions.capacity > 0);
        assert_eq!(accounted_capacity(&store), CAPACITY);
        store.clear();
        write(&store, 0..100, order);
        assert_eq!(store.stats().saved_bytes, 0, "there is room again");
    }
}

#[test]
fn values_of_a_full_store_fit_into_a_new_one() {
    let (old, new) = (compressing(Policy::S3Fifo, 1), compressing(Policy::S3Fifo, 2));
    write(&old, 0..PLAIN_ROWS * 6, order);
    let mut position = Hottest::in_any_order();
    while !position.is_at_end() {
        for (hit, _) in old.next_ranked(&mut position, usize::MAX, at(0), |_| true) {
            let value = hit.clone().into_value().unwrap();
            assert_eq!(new.write(hit.key(), &value, Provenance::Put, &hit.meta(), at(0)), Inserted::Stored);
        }
    }
    assert!(new.stats().items() * 100 >= old.stats().items() * 99, "{:?} {:?}", old.stats(), new.stats());
}

#[test]
fn dictionary_follows_the_data() {
    let (store, fresh) = (compressing(Policy::S3Fifo, 1), compressing(Policy::S3Fifo, 1));
    write(&store, 0..PLAIN_ROWS * 2, noise);
    assert_eq!(store.stats().saved_bytes, 0);
    write(&store, PLAIN_ROWS * 2..PLAIN_ROWS * 6, order);
    write(&store, PLAIN_ROWS * 6..PLAIN_ROWS * 7, visit);
    assert_holds(&store, PLAIN_ROWS * 11 / 2..PLAIN_ROWS * 6, order);
    write(&store, PLAIN_ROWS * 7..PLAIN_ROWS * 13, visit);
    write(&fresh, 0..PLAIN_ROWS * 6, visit);
    assert!(store.stats().items() * 10 >= fresh.stats().items() * 9, "{:?} {:?}", store.stats(), fresh.stats());
}

#[test]
fn collections_edited_values_hot_copies_and_long_values_stay_plain() {
    let store = compressing(Policy::S3Fifo, 1);
    write(&store, 0..PLAIN_ROWS * 3 / 2, order);
    let is_compressed = |value: Value, meta: Meta| {
        assert_eq!(store.insert(b"k", Some(value), meta), Inserted::Stored);
        store.peek(b"k", at(0)).unwrap().entry().saved_len() > 0
    };
    assert!(is_compressed(order(1), meta_of(1)) && is_compressed(vec![1; 64 << 10].into(), meta_of(1)));
    assert!(!is_compressed(vec![1; (64 << 10) + 1].into(), meta_of(1)));
    assert!(!is_compressed(order(1).with_content_type("application/vnd.larder.hash"), meta_of(1)));
    assert!(!is_compressed(order(1), Meta { version: meta_of(2).version, ..meta_of(1) }));
    assert!(!is_compressed(order(1), Meta { tier: Tier::Hot, ..meta_of(1) }));
}

#[test]
fn entry_is_removed_and_recognized_although_it_has_been_compressed_since_it_was_found() {
    let store = compressing(Policy::S3Fifo, 1);
    store.remember_expired();
    write(&store, 0..1, order);
    let found = store.peek(&key(0), at(0)).unwrap();
    let is_compressed = || store.peek(&key(0), at(0)).unwrap().entry().saved_len() > 0;
    (1..).take_while(|_| !is_compressed()).for_each(|number| write(&store, number..number + 1, order));
    store.remove_moved(&found);
    assert_eq!(store.peek(&key(0), at(0)), None);

    assert_eq!(store.insert(b"brief", Some(order(1)), Meta { keep_until: at(5), ..meta_of(1) }), Inserted::Stored);
    for now in [at(0), at(5)] {
        assert_eq!(store.version_of(b"brief", Some(&order(1)), now), Some(meta_of(1).version));
        assert_eq!(store.version_of(b"brief", Some(&order(2)), now), None);
    }
}
