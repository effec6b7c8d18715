//! [`SlotsBy`]: slots grouped by a key.

use std::{
    borrow::Borrow,
    collections::{BTreeMap, btree_map},
};

use super::SlotSet;

/// Groups slots into disjoint sets by key, so that callers can process a whole set at a time. Each set takes 2 KiB.
#[derive(Debug)]
pub(crate) struct SlotsBy<K>(BTreeMap<K, SlotSet>);

impl<K> Default for SlotsBy<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord> SlotsBy<K> {
    /// Moves `slots` from the set keyed `from` to the set keyed `to`. `None` stands for no set.
    pub(crate) fn move_slots(&mut self, slots: &SlotSet, from: Option<K>, to: Option<K>) {
        if from == to {
            return;
        }
        if let Some(btree_map::Entry::Occupied(mut present)) = from.map(|key| self.0.entry(key)) {
            present.get_mut().remove_all(slots);
            if present.get().is_empty() {
                present.remove();
            }
        }
        if let Some(key) = to {
            let present = self.0.entry(key).or_default();
            present.insert_all(slots);
        }
    }

    /// Moves `slots` to the set keyed `to`, wherever they are.
    pub(crate) fn assign(&mut self, slots: &SlotSet, to: Option<K>) {
        self.0.retain(|_, present| {
            present.remove_all(slots);
            !present.is_empty()
        });
        if !slots.is_empty() {
            self.move_slots(slots, None, to);
        }
    }

    /// Returns the parts of `slots` that are in a set, each with its key.
    pub(crate) fn within(&self, slots: &SlotSet) -> Vec<(K, SlotSet)>
    where
        K: Clone,
    {
        let parts = self.0.iter().map(|(key, present)| (key.clone(), present.intersection(slots)));
        parts.filter(|(_, slots)| !slots.is_empty()).collect()
    }

    /// Returns the slots grouped under `key`, if there are any.
    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&SlotSet>
    where
        K: Borrow<Q>,
    {
        self.0.get(key)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &SlotSet)> {
        self.0.iter()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the smallest key.
    pub(crate) fn first(&self) -> Option<&K> {
        self.0.first_key_value().map(|(key, _)| key)
    }

    /// Returns the union of the sets whose key matches the predicate.
    pub(crate) fn union_where(&self, predicate: impl Fn(&K) -> bool) -> SlotSet {
        let matching = self.0.iter().filter(|(key, _)| predicate(key));
        SlotSet::union_of(matching.map(|(_, slots)| slots))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::Slot;

    #[test]
    fn a_slot_is_in_one_set_and_no_set_is_empty() {
        let slots: Vec<Slot> = Slot::all().take(3).collect();
        let mut grouped = SlotsBy::default();
        let set = |slots: &[Slot]| slots.iter().copied().collect::<SlotSet>();
        grouped.move_slots(&set(&slots), None, Some(1));
        grouped.move_slots(&set(&slots[..1]), Some(1), Some(2));
        grouped.move_slots(&set(&slots[1..2]), Some(1), Some(1));
        assert_eq!(grouped.iter().map(|(key, slots)| (*key, slots.len())).collect::<Vec<_>>(), [(1, 2), (2, 1)]);
        assert_eq!((grouped.first(), grouped.union_where(|key| *key > 0).len()), (Some(&1), 3));
        grouped.move_slots(&set(&slots[1..]), Some(1), None);
        assert!(grouped.get(&1).is_none() && grouped.get(&2).is_some_and(|slots| slots.len() == 1));
    }
}
