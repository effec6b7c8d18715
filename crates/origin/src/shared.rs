//! [`SharedByKey`]: what origins share if they lead to the same database.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// Has one value for each key, for as long as anyone else holds it.
pub(crate) struct SharedByKey<K, V>(Mutex<Vec<(K, Weak<V>)>>);

impl<K: PartialEq, V: Default> Default for SharedByKey<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: PartialEq, V: Default> SharedByKey<K, V> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    pub(crate) fn get(&self, key: K) -> Arc<V> {
        let mut values = self.0.lock();
        values.retain(|(_, value)| value.strong_count() > 0);
        let existing = values.iter().filter(|(other, _)| *other == key).find_map(|(_, value)| value.upgrade());
        existing.unwrap_or_else(|| {
            let value = Arc::default();
            values.push((key, Arc::downgrade(&value)));
            value
        })
    }
}
