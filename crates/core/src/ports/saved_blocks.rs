//! [`SavedBlocks`]: how the core sees a snapshot, whose file the `larder` crate keeps.

use crate::{Value, Version, store::EvictionRank, types::HybridTime};

/// An entry in a form that outlasts its process.
#[derive(Clone, PartialEq, Debug)]
pub struct SavedEntry<'a> {
    /// The entry's key.
    pub key: &'a [u8],
    /// `None` for a cached "not found".
    pub value: Option<Value>,
    /// The value's version.
    pub version: Version,
    /// When the value's load started.
    pub load_start: HybridTime,
    /// When the entry becomes stale and when it is removed, in milliseconds of the wall clock. `None` means never.
    pub expiry_ms: Option<(u64, u64)>,
    /// The entry's place in the order of eviction.
    pub rank: EvictionRank,
}

/// The saved entries of one group without an origin.
pub trait SavedBlocks: Send + Sync + 'static {
    /// Returns the number of blocks.
    fn count(&self) -> usize;

    /// Returns whether the snapshot was written to its end, and no block has turned out to be damaged.
    fn is_whole(&self) -> bool;

    /// Passes the entries of a block to `visit`, which are the same in every call. It blocks.
    fn read(&self, index: usize, visit: &mut dyn FnMut(&SavedEntry<'_>));
}

impl dyn SavedBlocks {
    /// Returns whether the group is known to have had no values.
    pub(crate) fn is_empty(&self) -> bool {
        self.count() == 0 && self.is_whole()
    }

    /// Passes all entries to `visit`, until that fails. It blocks.
    ///
    /// # Errors
    ///
    /// Returns the first error of `visit`.
    pub fn try_for_each<E>(&self, mut visit: impl FnMut(&SavedEntry<'_>) -> Result<(), E>) -> Result<(), E> {
        (0..self.count()).try_for_each(|index| {
            let mut visited = Ok(());
            self.read(index, &mut |entry| {
                if visited.is_ok() {
                    visited = visit(entry);
                }
            });
            visited
        })
    }
}
