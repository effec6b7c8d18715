//! [`Tombstones`]: records the keys written during a handoff, so that it cannot restore older values (H2).

use std::{
    collections::{BTreeSet, HashMap},
    hash::BuildHasher,
};

use parking_lot::Mutex;

use crate::{Key, Version, support::RandomState};

/// The maximum number of tombstones per group, about 12 MB at 46 bytes each. This exceeds what a busy group writes
/// during a handoff. If the table is full, a write makes this node reject all further entries from its slot's previous
/// owner.
const TOMBSTONES_MAX: usize = 262_144;

/// The keys written on this node while their previous owner may still send older values. Each is stored with the term
/// (the version) of this node's claim, so it does not affect a later handoff of the same slot.
///
/// Only the key's hash is stored. A collision (about one key in 10^13) causes the other key's entry to be rejected.
#[derive(Default)]
pub(super) struct Tombstones {
    table: Mutex<TombstoneTable>,
    hasher: RandomState,
}

#[derive(Default)]
struct TombstoneTable {
    by_hash: HashMap<u64, Tombstone, RandomState>,
    /// The terms of the handoffs that were running at the last purge. Another purge frees nothing until they change.
    purged_for: BTreeSet<Version>,
}

#[derive(Clone, Copy)]
pub(super) struct Tombstone {
    pub(super) term: Version,
    /// The version of the key's newest recovered record, unless the key was also written here. The previous owner's
    /// entry of that version is still current.
    pub(super) spared: Option<Version>,
}

impl Tombstones {
    /// Returns whether the previous owner's entry is outdated by a write since its slot was claimed under `term`.
    /// `version` is that of the entry, if it is known.
    pub(super) fn rejects(&self, key: &Key, term: Version, version: Option<Version>) -> bool {
        let table = self.table.lock();
        let applies = |found: &Tombstone| found.term == term && (found.spared.is_none() || found.spared != version);
        !table.by_hash.is_empty() && table.by_hash.get(&self.hasher.hash_one(key.as_bytes())).is_some_and(applies)
    }

    /// Adds a tombstone and returns whether it fit. A full table first purges the tombstones of closed handoff windows.
    pub(super) fn add(&self, key: &Key, tombstone: Tombstone, open_terms: impl FnOnce() -> BTreeSet<Version>) -> bool {
        let hash = self.hasher.hash_one(key.as_bytes());
        if self.table.lock().add(hash, tombstone) {
            return true;
        }
        // Lock order: claims first, then this table, because closing the windows clears it under the claims lock.
        let open_terms = open_terms();
        let mut table = self.table.lock();
        if table.purged_for != open_terms {
            table.by_hash.retain(|_, tombstone| open_terms.contains(&tombstone.term));
            table.purged_for = open_terms;
        }
        table.add(hash, tombstone)
    }

    pub(super) fn clear(&self) {
        *self.table.lock() = TombstoneTable::default();
    }
}

impl TombstoneTable {
    fn add(&mut self, hash: u64, mut tombstone: Tombstone) -> bool {
        let earlier = self.by_hash.get(&hash);
        let fits = self.by_hash.len() < TOMBSTONES_MAX || earlier.is_some();
        if let Some(earlier) = earlier.filter(|earlier| earlier.term == tombstone.term) {
            tombstone.spared = tombstone.spared.zip(earlier.spared).map(|(new, old)| new.max(old));
        }
        if fits {
            self.by_hash.insert(hash, tombstone);
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::HybridTime;

    fn term(number: u64) -> Version {
        Version::new(HybridTime::from_bits(number), 1)
    }

    fn written(number: u64) -> Tombstone {
        Tombstone { term: term(number), spared: None }
    }

    #[test]
    fn only_the_entry_of_the_newest_record_is_spared_and_only_until_a_write() {
        let (tombstones, key) = (Tombstones::default(), Key::new("k").unwrap());
        let add = |spared: Option<u64>| {
            tombstones.add(&key, Tombstone { spared: spared.map(term), ..written(1) }, BTreeSet::new)
        };
        let rejected = || [5, 6, 7].map(|version| tombstones.rejects(&key, term(1), Some(term(version))));
        assert!(add(Some(6)) && add(Some(5)));
        assert_eq!(rejected(), [true, false, true]);
        assert!(tombstones.rejects(&key, term(1), None));
        assert!(add(None) && add(Some(6)));
        assert_eq!(rejected(), [true; 3]);
    }

    #[test]
    fn full_table_purges_tombstones_of_closed_windows() {
        let key = |number: usize| Key::new(number.to_string()).expect("a short key");
        let tombstones = Tombstones::default();
        let both = || [term(1), term(2)].into();
        for number in 0..TOMBSTONES_MAX {
            assert!(tombstones.add(&key(number), written(1 + number as u64 % 2), || unreachable!("there is room")));
        }
        let next = key(TOMBSTONES_MAX);
        assert!(!tombstones.add(&next, written(2), both));
        assert!(tombstones.add(&key(1), written(2), || unreachable!("the key already has a tombstone")));
        assert!(tombstones.add(&next, written(2), || [term(2)].into()));
        assert!(tombstones.rejects(&next, term(2), None) && tombstones.rejects(&key(1), term(2), None));
        assert!(!tombstones.rejects(&key(0), term(1), None) && !tombstones.rejects(&next, term(1), None));
        tombstones.clear();
        assert!(!tombstones.rejects(&next, term(2), None));
    }
}
