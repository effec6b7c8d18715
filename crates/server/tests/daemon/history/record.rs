//! [`History`]: a log of client requests with their timing and outcomes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use larder_sim::check::Operation;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The operations recorded by all clients.
pub(crate) struct History {
    start: Instant,
    operations: Mutex<Vec<(Arc<str>, Operation)>>,
}

impl History {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { start: Instant::now(), operations: Mutex::default() })
    }

    /// Returns the time since the history started. All clients share this clock.
    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(crate) fn add(&self, key: &Arc<str>, operation: Operation) {
        self.operations.lock().push((key.clone(), operation));
    }

    pub(crate) fn len(&self) -> usize {
        self.operations.lock().len()
    }

    /// Counts the acknowledged writes that ended after the first `len` operations.
    pub(crate) fn acknowledged_since(&self, len: usize) -> usize {
        self.operations.lock()[len..].iter().filter(|(_, operation)| operation.is_acknowledged()).count()
    }

    /// Groups the operations by key, sorted by start time.
    pub(crate) fn by_key(&self) -> BTreeMap<Arc<str>, Vec<Operation>> {
        let mut keys: BTreeMap<Arc<str>, Vec<Operation>> = BTreeMap::new();
        for (key, operation) in &*self.operations.lock() {
            keys.entry(key.clone()).or_default().push(operation.clone());
        }
        keys.values_mut().for_each(|operations| operations.sort_by_key(|operation| operation.began));
        keys
    }
}
