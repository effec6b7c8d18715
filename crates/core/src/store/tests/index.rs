//! The index where hashes are much alike.

use super::*;
use crate::store::{hash::Locator, index, table::ITEMS_MAX};

/// So many upper bits of the locators are alike that no directory of these few entries tells them apart.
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
        // Nobody reads here, so that what was replaced can go at once.
        rebuilt.map(drop)
    };
    let mut colliding = (0..).filter(|&number| collides(locator(number)));
    let stored: Vec<u64> = colliding.by_ref().take(ITEMS_MAX).collect();
    assert!(stored.iter().all(|&number| insert(number).is_ok()), "they fill a table of the largest size");
    // Enough others that the directory may double for the table's sake.
    let others = (0..).filter(|&number| locator(number).0 >> 31 == 1).take(ITEMS_MAX);
    assert!(others.into_iter().all(|number| insert(number).is_ok()));
    let buckets = index.buckets_at(locator(stored[0]));
    assert!(insert(colliding.next().unwrap()).is_err());
    assert_eq!(index.buckets_at(locator(stored[0])), buckets, "readers may be there");
    let pinned = index.pin_locked(&writer);
    assert!(stored.iter().all(|&number| pinned.find(locator(number), &key(number)).is_some()));
}
