//! Finds the keys that a membership change moves, and counts the extra origin loads.

use std::collections::HashSet;

use larder_core::placement::{Slot, SlotTable};

use super::{client::GROUP, origin::Origin};

/// Origin loads beyond the first load of each key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExtraLoads {
    /// Extra loads of keys that changed owner.
    pub moved: usize,
    /// Extra loads of keys that kept their owner.
    pub stayed: usize,
    /// The highest number of extra loads for a single key.
    pub per_key_max: usize,
}

impl ExtraLoads {
    /// Counts the extra loads that `origin` has received.
    pub fn count(origin: &Origin, moved: &HashSet<String>) -> Self {
        let mut excess = Self { moved: 0, stayed: 0, per_key_max: 0 };
        for (key, loads) in origin.loads_by_key() {
            *if moved.contains(&key) { &mut excess.moved } else { &mut excess.stayed } += loads - 1;
            excess.per_key_max = excess.per_key_max.max(loads - 1);
        }
        excess
    }

    pub fn total(self) -> usize {
        self.moved + self.stayed
    }
}

/// Returns the keys whose owner changed. `before` and `after` list the owner of each key.
pub fn moved_keys(keys: &[String], before: &[String], after: &[String]) -> HashSet<String> {
    let owners = before.iter().zip(after);
    keys.iter().zip(owners).filter(|(_, (before, after))| before != after).map(|(key, _)| key.clone()).collect()
}

/// Returns the owner of each key in a cluster with the given members.
pub fn owners(keys: &[String], names: &[&str]) -> Vec<String> {
    let table = SlotTable::new(&names.iter().map(|name| (*name, 1)).collect::<Vec<_>>());
    let owner = |key: &String| table.owner(Slot::of(GROUP, key.as_bytes())).map_or("", |index| names[index]);
    keys.iter().map(|key| owner(key).to_owned()).collect()
}
