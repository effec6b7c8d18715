//! How the default policy evicts values that can't be loaded again.

use std::ops::Range;

use super::*;

/// How many entries the store holds.
const HELD: u64 = 1_000 / SCALE;

fn full_store(provenance: Provenance, reads: usize) -> MemoryStore {
    let store = store(HELD * cost(100), Policy::S3Fifo);
    write(&store, 0..HELD, provenance);
    (0..reads).for_each(|_| assert_eq!(read(&store, 0..HELD), HELD));
    store
}

fn write(store: &MemoryStore, numbers: Range<u64>, provenance: Provenance) {
    for number in numbers {
        assert_eq!(store.write(&key(number), &value(100).unwrap(), provenance, &meta(), at(0)), Inserted::Stored);
    }
}

/// Returns the number of hits.
fn read(store: &MemoryStore, numbers: Range<u64>) -> u64 {
    numbers.filter(|number| store.get(&key(*number), at(0)).is_some()).count() as u64
}

fn count_held(store: &MemoryStore, numbers: Range<u64>) -> u64 {
    numbers.filter(|number| store.peek(&key(*number), at(0)).is_some()).count() as u64
}

#[test]
fn unread_puts_outlast_older_values_however_often_those_were_read() {
    let new = HELD..HELD + HELD * 45 / 100;
    for (old, reads) in [(Provenance::Put, 0), (Provenance::Put, 3), (Provenance::Loaded, 0), (Provenance::Loaded, 3)] {
        let store = full_store(old, reads);
        write(&store, new.clone(), Provenance::Put);
        assert_eq!(count_held(&store, new.clone()), new.end - new.start, "{old:?}, {reads} reads");
        write(&store, 2 * HELD..7 * HELD, Provenance::Put);
        assert_eq!(count_held(&store, 6 * HELD..7 * HELD), HELD, "in the end only the newest are left");
        assert!(store.stats().touched_max <= TOUCHED_BOUND as u64);
    }
}

#[test]
#[cfg_attr(miri, ignore = "too slow")]
fn larger_values_evict_idle_ones_before_those_that_are_read() {
    const SMALL: u64 = 20_000;
    let cases = [Provenance::Put, Provenance::Loaded].map(|old| [2_000, 7_000, 60_000].map(|len| (old, len)));
    for (provenance, len) in cases.into_iter().flatten() {
        let store = store(SMALL * cost(100), Policy::S3Fifo);
        let read_sessions = || (0..SMALL).step_by(20).map(|number| read(&store, number..number + 1)).sum::<u64>();
        write(&store, 0..SMALL * 9 / 10, provenance);
        let (sessions, mut numbers) = (read_sessions(), SMALL..);
        for _ in 0..30 {
            assert_eq!(read_sessions(), sessions, "{provenance:?}, {len}");
            for number in numbers.by_ref().take((SMALL * cost(100) / 20 / cost(len)) as usize) {
                let inserted = store.write(&key(number), &value(len).unwrap(), provenance, &meta(), at(0));
                assert_eq!(inserted, Inserted::Stored);
            }
        }
        assert!(store.stats().touched_max <= TOUCHED_BOUND as u64);
    }
}

#[test]
fn overwriting_a_key_makes_it_a_new_put() {
    for old in [Provenance::Put, Provenance::Loaded] {
        let store = full_store(old, 0);
        write(&store, 0..HELD / 10, Provenance::Put);
        write(&store, HELD..HELD + HELD * 8 / 10, Provenance::Put);
        assert_eq!(count_held(&store, 0..HELD / 10), HELD / 10, "{old:?}");
    }
}

#[test]
fn a_rewritten_value_outlasts_most_idle_ones_wherever_it_was_in_the_queues() {
    let store = full_store(Provenance::Put, 0);
    let rewritten = (0..HELD).step_by(10).map(|number| number..number + 1);
    rewritten.clone().for_each(|numbers| write(&store, numbers, Provenance::Put));
    write(&store, HELD..HELD + HELD * 7 / 10, Provenance::Put);
    assert_eq!(rewritten.map(|numbers| count_held(&store, numbers)).sum::<u64>(), HELD / 10);
}

#[test]
fn a_value_that_was_rewritten_in_its_place_outlasts_its_idle_neighbors() {
    let store = store(HELD * cost(100), Policy::S3Fifo);
    write(&store, 0..HELD / 5, Provenance::Put);
    write(&store, 0..HELD / 20, Provenance::Put);
    write(&store, HELD..HELD + HELD * 95 / 100, Provenance::Put);
    assert_eq!([count_held(&store, 0..HELD / 20), count_held(&store, HELD / 20..HELD / 5)], [HELD / 20, 0]);
}

#[test]
fn puts_that_are_rewritten_outlast_any_number_of_loads() {
    let (store, puts) = (full_store(Provenance::Loaded, 0), HELD..HELD + HELD / 5);
    for step in 20..60 {
        write(&store, puts.clone(), Provenance::Put);
        write(&store, step * HELD / 10..(step + 1) * HELD / 10, Provenance::Loaded);
        assert_eq!(count_held(&store, puts.clone()), HELD / 5, "step {step}");
    }
}

#[test]
fn values_in_use_outlast_any_number_of_puts() {
    for used in [Provenance::Put, Provenance::Loaded] {
        let store = full_store(used, 0);
        for step in 10..100 {
            (0..2).for_each(|_| assert_eq!(read(&store, 0..HELD / 20), HELD / 20, "{used:?}, step {step}"));
            write(&store, step * HELD / 10..(step + 1) * HELD / 10, Provenance::Put);
        }
    }
}

#[test]
fn puts_outlast_as_many_loads_as_under_lru_and_then_make_room() {
    let (store, puts) = (full_store(Provenance::Loaded, 0), HELD..HELD + HELD / 2);
    write(&store, puts.clone(), Provenance::Put);
    write(&store, 2 * HELD..2 * HELD + HELD * 4 / 10, Provenance::Loaded);
    assert_eq!(count_held(&store, puts.clone()), HELD / 2);
    write(&store, 3 * HELD..4 * HELD, Provenance::Loaded);
    assert_eq!(count_held(&store, puts), 0);
}

#[test]
fn loaded_values_that_come_and_go_do_not_age_a_put() {
    let store = full_store(Provenance::Loaded, 0);
    write(&store, HELD..HELD + 1, Provenance::Put);
    for number in 2 * HELD..4 * HELD {
        write(&store, number..number + 1, Provenance::Loaded);
        assert!(store.remove(&key(number)).is_some());
    }
    write(&store, HELD + 1..HELD + HELD / 2, Provenance::Put);
    assert_eq!(count_held(&store, HELD..HELD + HELD / 2), HELD / 2);
}

#[test]
fn loaded_values_regain_the_room_that_puts_took_after_their_removal() {
    let store = full_store(Provenance::Loaded, 0);
    (0..HELD).for_each(|number| assert!(store.remove(&key(number)).is_some()));
    write(&store, HELD..2 * HELD, Provenance::Put);
    write(&store, 0..HELD / 2, Provenance::Loaded);
    assert_eq!(count_held(&store, 0..HELD / 2), HELD / 2);
}

#[test]
fn active_puts_that_are_handed_over_first_outlast_the_inactive_ones() {
    let (store, active) = (store(HELD * cost(100), Policy::S3Fifo), 0..HELD / 2);
    for number in 0..HELD {
        write(&store, number..number + 1, Provenance::Put);
        store.restore_rank(&key(number), EvictionRank::Put { is_active: active.contains(&number), heat: 0 }, at(0));
    }
    write(&store, HELD..HELD + HELD * 4 / 10, Provenance::Put);
    assert_eq!(count_held(&store, active), HELD / 2);
}

#[test]
fn put_that_is_replaced_by_a_loaded_value_loses_its_standing() {
    let store = full_store(Provenance::Loaded, 0);
    write(&store, HELD..HELD + 1, Provenance::Put);
    write(&store, HELD..HELD + 1, Provenance::Loaded);
    write(&store, 2 * HELD..2 * HELD + HELD / 2, Provenance::Loaded);
    assert_eq!(count_held(&store, HELD..HELD + 1), 0);
}

/// Overwrites and removals leave holes in all four queues, whose chunks then merge.
#[test]
fn mixed_store_finds_a_victim_for_every_insert() {
    let (store, mut random) = (full_store(Provenance::Loaded, 0), fastrand::Rng::with_seed(1));
    for _ in 0..40 * HELD {
        let number = random.u64(..HELD * 3 / 2);
        match random.u8(..8) {
            0 => drop(store.remove(&key(number))),
            1..=3 => _ = read(&store, number..number + 1),
            4..=5 => write(&store, number..number + 1, Provenance::Loaded),
            _ => write(&store, number..number + 1, Provenance::Put),
        }
        assert!(store.stats().items() <= HELD);
    }
    store.set_capacity(0);
    assert_eq!(store.stats().items(), 0);
}
