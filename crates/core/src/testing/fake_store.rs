//! [`FakeStore`]: a writable in-memory origin with per-key fault injection.

use std::{collections::HashMap, future::pending, sync::Arc};

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;

use crate::{
    Change, Error, ErrorKind, Key, LoadError, LoadRequest, Loaded, Loader, Store, Update, UpdateError, Value, Version,
};

/// A fault that [`FakeStore`] can simulate for puts of one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PutFault {
    /// Rejects the put permanently.
    Reject,
    /// Applies the put, then disconnects before responding.
    Disconnect,
    /// Never responds and changes nothing.
    Hang,
    /// Fails with a temporary error and changes nothing.
    Full,
}

/// A writable in-memory origin with optional fencing. Clones share state.
///
/// ```
/// use larder_core::{Store, testing::{fake_store::FakeStore, store::put}};
/// use larder_core::Key;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder_core::UpdateError> {
/// let origin = FakeStore::fencing(1);
/// let key = Key::new("42").expect("a key");
/// origin.update(put(&key, "Ada", 2)).await?;
/// origin.update(put(&key, "Bo", 1)).await.expect_err("version 1 is stale");
/// assert_eq!(origin.value(&key).as_deref(), Some(&b"Ada"[..]));
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct FakeStore(Arc<FakeStoreState>);

struct FakeStoreState {
    batch_len_max: usize,
    fences: bool,
    /// The latest version and value of each key. A deleted key has the value `None`.
    rows: Mutex<HashMap<Key, (Version, Option<Value>)>>,
    faults: Mutex<HashMap<Key, PutFault>>,
}

impl FakeStore {
    /// Creates an origin that accepts batches of up to `batch_len_max` updates and ignores their versions.
    #[must_use]
    pub fn new(batch_len_max: usize) -> Self {
        Self::build(batch_len_max, false)
    }

    /// Like [`new`](Self::new), but the origin rejects updates older than the stored version.
    #[must_use]
    pub fn fencing(batch_len_max: usize) -> Self {
        Self::build(batch_len_max, true)
    }

    fn build(batch_len_max: usize, fences: bool) -> Self {
        let (rows, faults) = Default::default();
        Self(Arc::new(FakeStoreState { batch_len_max, fences, rows, faults }))
    }

    /// Sets or clears the fault for puts of `key`.
    pub fn set_fault(&self, key: &Key, fault: Option<PutFault>) {
        let mut faults = self.0.faults.lock();
        match fault {
            Some(fault) => faults.insert(key.clone(), fault),
            None => faults.remove(key),
        };
    }

    /// Returns the value stored under `key`.
    #[must_use]
    pub fn value(&self, key: &Key) -> Option<Value> {
        self.0.rows.lock().get(key).and_then(|(_, value)| value.clone())
    }

    fn apply(&self, update: Update) -> Result<(), UpdateError> {
        let Update { key, change, version, .. } = update;
        let mut rows = self.0.rows.lock();
        if self.0.fences && rows.get(&key).is_some_and(|(newest, _)| *newest > version) {
            return Err(UpdateError::Conflict);
        }
        let value = match change {
            Change::Put(value) => Some(value),
            Change::Delete => None,
        };
        rows.insert(key, (version, value));
        Ok(())
    }
}

impl Loader for FakeStore {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            let Some(value) = self.value(&request.key) else { return Ok(Loaded::nothing()) };
            if value.len() > request.value_len_max {
                return Err(Error::new(ErrorKind::TooLarge, "the value is over the limit").into());
            }
            Ok(Loaded::value(value))
        })
    }
}

impl Store for FakeStore {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            let fault = self.0.faults.lock().get(&update.key).copied();
            match fault.filter(|_| matches!(update.change, Change::Put(_))) {
                None => self.apply(update),
                Some(PutFault::Reject) => Err(UpdateError::refused("injected rejection")),
                Some(PutFault::Disconnect) => {
                    self.apply(update)?;
                    Err(UpdateError::unknown("the origin broke off its answer"))
                }
                Some(PutFault::Hang) => pending().await,
                Some(PutFault::Full) => Err(UpdateError::unreached("the origin is full")),
            }
        })
    }

    fn update_batch_len_max(&self) -> usize {
        self.0.batch_len_max
    }

    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<(), UpdateError>>> {
        Box::pin(join_all(updates.into_iter().map(|update| self.update(update))))
    }

    fn fences(&self) -> bool {
        self.0.fences
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{store_contract, testing::store::StoreFixture};

    impl StoreFixture for FakeStore {
        fn store(&self) -> &dyn Store {
            self
        }

        fn loader(&self) -> &dyn Loader {
            self
        }

        fn reject(&self, key: &Key) -> bool {
            self.set_fault(key, Some(PutFault::Reject));
            true
        }

        fn fail_temporarily(&self, key: &Key) -> bool {
            self.set_fault(key, Some(PutFault::Full));
            true
        }

        fn disconnect_on_put(&self, key: &Key) -> bool {
            self.set_fault(key, Some(PutFault::Disconnect));
            true
        }

        fn hang(&self, key: &Key) -> bool {
            self.set_fault(key, Some(PutFault::Hang));
            true
        }
    }

    store_contract!(contract, FakeStore::new(1));
    store_contract!(contract_with_batches, FakeStore::new(100));
    store_contract!(contract_with_fencing, FakeStore::fencing(7));
}
