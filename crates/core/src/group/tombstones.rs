//! [`Tombstones`]: which keys were written here since their slots came (rule H2).

use std::{
    collections::{BTreeSet, HashMap},
    hash::BuildHasher,
};

use foldhash::quality::RandomState;
use parking_lot::Mutex;

use crate::{Key, Version};

/// The most tombstones of a group: more than a busy group writes keys while it takes slots over. At some 30 bytes each they take 8 MB. Beyond
/// it, slots in which more is written take nothing more from their former owners.
const TOMBSTONES_MAX: usize = 262_144;

/// The keys that were written here since their slots came, for as long as older values may come in. Each has the term under which its slot
/// came: when it comes another time, those that were written before have nothing to say any more.
///
/// A key is known by its hash. Of two that share one, which happens to one key of 10^13, the other's old value is not taken.
#[derive(Default)]
pub(super) struct Tombstones {
    table: Mutex<TombstoneTable>,
    hasher: RandomState,
}

#[derive(Default)]
struct TombstoneTable {
    terms: HashMap<u64, Version, RandomState>,
    /// The terms that were open when there was no room last. While they are, there is none.
    purged_for: BTreeSet<Version>,
}

impl Tombstones {
    /// Whether a key was written since its slot came under this term.
    pub(super) fn contains(&self, key: &Key, term: Version) -> bool {
        let table = self.table.lock();
        !table.terms.is_empty() && table.terms.get(&self.hasher.hash_one(key.as_bytes())) == Some(&term)
    }

    /// Whether there was room. Where there is none, it takes that of slots whose terms are not open any more.
    pub(super) fn add(&self, key: &Key, term: Version, open_terms: impl FnOnce() -> BTreeSet<Version>) -> bool {
        let hash = self.hasher.hash_one(key.as_bytes());
        if self.table.lock().add(hash, term) {
            return true;
        }
        // When the windows end, this table is cleared under the lock of the claims. So the claims are asked before this table is locked.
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
    use crate::version::HybridTime;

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
        assert!(tombstones.add(&key(1), term(2), || unreachable!("it is there")));
        assert!(tombstones.add(&next, term(2), || [term(2)].into()));
        assert!(tombstones.contains(&next, term(2)) && tombstones.contains(&key(1), term(2)));
        assert!(!tombstones.contains(&key(0), term(1)) && !tombstones.contains(&next, term(1)));
        tombstones.clear();
        assert!(!tombstones.contains(&next, term(2)));
    }
}
