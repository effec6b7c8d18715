//! Tests of the index under hash collisions, and of its size.

use super::*;
use crate::store::{hash::Locator, index, table::ITEMS_MAX};

/// Number of leading locator bits that the keys share, more than a directory of this size can distinguish.
const SHARED_PREFIX_BITS: u32 = 6;

#[test]
fn insert_rejected_for_collisions_does_not_replace_the_table() {
    let hasher = KeyHasher::new(3);
    let (index, mut writer) = index::new_index(1, hasher.clone());
    let locator = |number: u64| hasher.hash(&key(number)).locator();
    let collides = |locator: Locator| locator.0 >> (32 - SHARED_PREFIX_BITS) == 0;
    let mut insert = |number: u64| {
        let entry = Entry::new(&key(number), value(1).as_ref(), &meta()).unwrap();
        let rebuilt = writer.insert(&index, locator(number), entry);
        // There are no readers, so replaced buckets can be freed immediately.
        rebuilt.map(drop)
    };
    let mut colliding = (0..).filter(|&number| collides(locator(number)));
    let stored: Vec<u64> = colliding.by_ref().take(ITEMS_MAX).collect();
    assert!(stored.iter().all(|&number| insert(number).is_ok()), "they fill a table of the largest size");
    // Add enough other keys to allow the directory to double.
    let others = (0..).filter(|&number| locator(number).0 >> 31 == 1).take(ITEMS_MAX);
    assert!(others.into_iter().all(|number| insert(number).is_ok()));
    let buckets = index.buckets_at(locator(stored[0]));
    assert!(insert(colliding.next().unwrap()).is_err());
    assert_eq!(index.buckets_at(locator(stored[0])), buckets, "readers may still use the table");
    let pinned = index.pin_locked(&writer);
    assert!(stored.iter().all(|&number| pinned.find(locator(number), &key(number)).is_some()));
}

/// No machine has the memory for a directory in proportion to this capacity.
#[test]
#[cfg_attr(miri, ignore = "even the limited directory is slow to fill under Miri")]
fn index_of_a_huge_capacity_starts_small() {
    let store = store(1 << 60, Policy::Lru);
    let _ = store.insert(&key(0), value(1), meta());
    assert_eq!(store.stats().bytes(), cost(1));
}
