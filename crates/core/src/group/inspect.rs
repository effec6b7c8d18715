//! Lets an operator look at a cached entry without affecting it.

use super::Group;
use crate::store::Hit;

impl Group {
    /// Returns this node's entry for `key`, even one that it may not serve. Unlike a get, this counts nothing, loads
    /// nothing and leaves the eviction order as it is.
    #[must_use]
    pub fn inspect(&self, key: &[u8]) -> Option<Hit> {
        self.0.store.peek(key, self.now())
    }
}
