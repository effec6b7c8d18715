//! [`Tombstones`]: records the keys written during a handoff, so that it cannot restore older values (H2).

use std::{
    collections::{BTreeSet, HashMap},
    hash::BuildHasher,
};

use parking_lot::Mutex;

use crate::{Key, Version, support::RandomState};

/// The maximum number of tombstones per group, about 8 MB at 30 bytes each. This exceeds what a busy group writes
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
    terms: HashMap<u64, Version, RandomState>,
    /// The terms of the handoffs that were running at the last purge. Another purge frees nothing until they change.
    purged_for: BTreeSet<Version>,
}

impl Tombstones {
    /// Returns whether `key` was written since its slot was claimed under `term`.
    pub(super) fn contains(&self, key: &Key, term: Version) -> bool {
        let table = self.table.lock();
        !table.terms.is_empty() && table.terms.get(&self.hasher.hash_one(key.as_bytes())) == Some(&term)
    }

    /// Adds a tombstone and returns whether it fit. A full table first purges the tombstones of closed handoff windows.
    pub(super) fn add(&self, key: &Key, term: Version, open_terms: impl FnOnce() -> BTreeSet<Version>) -> bool {
        let hash = self.hasher.hash_one(key.as_bytes());
        if self.table.lock().add(hash, term) {
            return true;
        }
        // Lock order: claims first, then this table, because closing the windows clears it under the claims lock.
        let open_terms = open_terms();
        let mut table = self.table.lock();
        if table.purged_for != open_terms {
            table.terms.retain(|_, term| open_terms.contains(term));
            table.purged_for = open_terms;
        }
        table.add(hash, term)
    }

    pub(super) fn clear(&self) {
        *self.table.lock() = TombstoneTable::default();
    }
}

impl TombstoneTable {
    fn add(&mut self, hash: u64, term: Version) -> bool {
        let fits = self.terms.len() < TOMBSTONES_MAX || self.terms.contains_key(&hash);
        if fits {
            self.terms.insert(hash, term);
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::HybridTime;

    #[test]
    fn full_table_purges_tombstones_of_closed_windows() {
        let term = |number| Version::new(HybridTime::from_bits(number), 1);
        let key = |number: usize| Key::new(number.to_string()).expect("a short key");
        let tombstones = Tombstones::default();
        let both = || [term(1), term(2)].into();
        for number in 0..TOMBSTONES_MAX {
            assert!(tombstones.add(&key(number), term(1 + number as u64 % 2), || unreachable!("there is room")));
        }
        let next = key(TOMBSTONES_MAX);
        assert!(!tombstones.add(&next, term(2), both));
        assert!(tombstones.add(&key(1), term(2), || unreachable!("the key already has a tombstone")));
        assert!(tombstones.add(&next, term(2), || [term(2)].into()));
        assert!(tombstones.contains(&next, term(2)) && tombstones.contains(&key(1), term(2)));
        assert!(!tombstones.contains(&key(0), term(1)) && !tombstones.contains(&next, term(1)));
        tombstones.clear();
        assert!(!tombstones.contains(&next, term(2)));
    }
}
