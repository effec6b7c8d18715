//! [`ExpiringSet`] is a bounded set whose items expire.
//!
//! All items of a set have the same lifetime, so they expire in insertion order. Each insertion removes expired items
//! from the front of a queue; the set is never scanned, even when it is full.

use std::{
    borrow::Borrow,
    collections::{HashMap, VecDeque},
    hash::Hash,
};

use super::clock::Moment;

pub(crate) struct ExpiringSet<T, const LEN_MAX: usize> {
    expiries: HashMap<T, Moment>,
    /// One entry per item, with the time at which to check its expiry.
    order: VecDeque<(T, Moment)>,
}

impl<T, const LEN_MAX: usize> Default for ExpiringSet<T, LEN_MAX> {
    fn default() -> Self {
        Self { expiries: HashMap::new(), order: VecDeque::new() }
    }
}

impl<T: Clone + Eq + Hash, const LEN_MAX: usize> ExpiringSet<T, LEN_MAX> {
    /// Inserts an item or updates its expiry. Returns `false` if the set is full.
    pub(crate) fn insert(&mut self, item: &T, now: Moment, expiry: Moment) -> bool {
        self.expire(now);
        if let Some(existing) = self.expiries.get_mut(item) {
            *existing = expiry;
            return true;
        }
        let has_room = self.order.len() < LEN_MAX;
        if has_room {
            self.expiries.insert(item.clone(), expiry);
            self.order.push_back((item.clone(), expiry));
        }
        has_room
    }

    pub(crate) fn contains<Q>(&self, item: &Q, now: Moment) -> bool
    where
        T: Borrow<Q>,
        Q: Eq + Hash + ?Sized,
    {
        self.expiries.get(item).is_some_and(|expiry| now < *expiry)
    }

    /// Iterates over the unexpired items and their expiry times.
    pub(crate) fn iter(&self, now: Moment) -> impl Iterator<Item = (&T, Moment)> {
        self.expiries.iter().filter(move |(_, expiry)| now < **expiry).map(|(item, expiry)| (item, *expiry))
    }

    /// Removes expired items and returns whether any item remains.
    pub(crate) fn expire(&mut self, now: Moment) -> bool {
        while self.order.front().is_some_and(|(_, expiry)| *expiry <= now)
            && let Some((item, _)) = self.order.pop_front()
        {
            match self.expiries.get(&item) {
                // The item was renewed, so queue it again.
                Some(expiry) if now < *expiry => self.order.push_back((item, *expiry)),
                _ => drop(self.expiries.remove(&item)),
            }
        }
        !self.order.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(nanos: u64) -> Moment {
        Moment::from_nanos(nanos)
    }

    #[test]
    fn items_expire_and_free_their_space() {
        let mut set = ExpiringSet::<_, 2>::default();
        assert!(set.insert(&"a", at(0), at(10)) && set.insert(&"b", at(1), at(11)));
        assert!(!set.insert(&"c", at(9), at(19)), "it is full");
        assert!(
            set.contains("a", at(9))
                && !set.contains("a", at(10))
                && set.contains("b", at(10))
                && !set.contains("c", at(9))
        );
        assert!(set.insert(&"c", at(10), at(20)) && !set.insert(&"d", at(10), at(20)));
        assert!(set.expire(at(19)) && !set.expire(at(20)));
        assert_eq!((set.expiries.len(), set.order.len()), (0, 0));
    }

    #[test]
    fn reinserting_an_item_extends_its_expiry() {
        let mut set = ExpiringSet::<_, 1>::default();
        assert!(set.insert(&1, at(0), at(10)) && set.insert(&1, at(5), at(15)), "reinserting needs no extra space");
        assert!(set.expire(at(10)));
        assert!(set.contains(&1, at(14)) && !set.contains(&1, at(15)));
        assert!(!set.expire(at(15)));
    }
}
