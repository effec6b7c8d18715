//! [`LargestEntries`] finds the largest values that a node owns, at no cost to requests.

use std::cmp::Reverse;

use super::Group;
use crate::{Key, Value};

/// How many entries are listed.
const LISTED_MAX: usize = 10;

/// How many entries one step examines, which takes a few milliseconds.
const EXAMINED_MAX: u32 = 32_768;

/// A scan of one group's store that starts over whenever it ends.
#[derive(Default)]
pub struct LargestEntries {
    position: u32,
    keys: Vec<Key>,
}

impl LargestEntries {
    /// Scans a little further, and returns the largest of the entries seen so far that still exist, the largest first.
    pub fn advance(&mut self, group: &Group) -> Vec<(Key, Value)> {
        let cache = group.cache();
        let with_entry = |key: Key| cache.fresh_entry(&key).map(|hit| (key, hit));
        let mut largest = Vec::from_iter(self.keys.drain(..).filter_map(with_entry));
        let mut examined = 0;
        while examined < EXAMINED_MAX {
            let mut keys = Vec::new();
            let (count, next) =
                cache.store().scan(self.position, cache.now(), |_, key| keys.extend(Key::copy_from(key)));
            keys.retain(|key| largest.iter().all(|(listed, _)| listed != key));
            largest.extend(keys.into_iter().filter_map(with_entry));
            largest.sort_by_key(|(_, hit)| Reverse(hit.value_len()));
            largest.truncate(LISTED_MAX);
            examined += count;
            self.position = next.unwrap_or(0);
            if next.is_none() {
                break;
            }
        }
        self.keys.extend(largest.iter().map(|(key, _)| key.clone()));
        largest.into_iter().filter_map(|(key, hit)| Some((key, hit.into_value()?))).collect()
    }
}
