//! [`TreeBytes`] lets a [`Value`](super::Value) that is an [`ItemTree`] have bytes like any other.

use std::{
    panic::RefUnwindSafe,
    sync::{Arc, OnceLock, Weak},
};

use parking_lot::Mutex;

use crate::store::ItemTree;

/// A tree, with its bytes once somebody has asked for them. A clone has to ask again, which is how the store avoids
/// keeping a collection twice.
pub(super) struct TreeBytes {
    shared: Arc<SharedTree>,
    bytes: OnceLock<Arc<Vec<u8>>>,
}

struct SharedTree {
    tree: ItemTree,
    /// Concurrent readers share one encoding, which the last of them frees.
    encoded: Mutex<Weak<Vec<u8>>>,
}

/// Programs rely on this for values. The lock guards only a cache, which a panic can't leave half changed.
impl RefUnwindSafe for SharedTree {}

impl TreeBytes {
    pub(super) fn new(tree: ItemTree) -> Self {
        Self { shared: Arc::new(SharedTree { tree, encoded: Mutex::default() }), bytes: OnceLock::new() }
    }

    pub(super) fn tree(&self) -> &ItemTree {
        &self.shared.tree
    }

    pub(super) fn bytes(&self) -> &[u8] {
        self.bytes.get_or_init(|| {
            let mut encoded = self.shared.encoded.lock();
            let bytes = encoded.upgrade().unwrap_or_else(|| Arc::new(self.tree().encode()));
            *encoded = Arc::downgrade(&bytes);
            bytes
        })
    }
}

impl Clone for TreeBytes {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), bytes: OnceLock::new() }
    }
}

impl PartialEq for TreeBytes {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }
}
