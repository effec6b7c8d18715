//! [`FakeStore`]: an origin in memory that takes writes, and that tests can make refuse, break off or hang.

use std::{collections::HashMap, future::pending, sync::Arc};

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;

use crate::{
    Change, Error, ErrorKind, Key, LoadError, LoadRequest, Loaded, Loader, Store, Update, UpdateError, Value, Version,
};

/// What the origin does with those who put a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PutFault {
    /// Refuses.
    Reject,
    /// Makes the change, and breaks off before it says so.
    Disconnect,
    /// Never answers, and changes nothing.
    Hang,
    /// It takes nothing for now, and nothing changes.
    Full,
}

/// An origin in memory that fences if it is told to. Clones are the same origin.
///
/// ```
/// use larder_core::{Store, testing::{fake_store::FakeStore, store::put}};
/// use larder_core::Key;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder_core::UpdateError> {
/// let origin = FakeStore::fencing(1);
/// let key = Key::new("42").expect("a key");
/// origin.update(put(&key, "Ada", 2)).await?;
/// origin.update(put(&key, "Bo", 1)).await.expect_err("it is older than what is there");
/// assert_eq!(origin.held(&key).as_deref(), Some(&b"Ada"[..]));
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct FakeStore(Arc<FakeStoreState>);

struct FakeStoreState {
    batch_len_max: usize,
    fences: bool,
    /// The last change of each key; nothing where it was a deletion.
    rows: Mutex<HashMap<Key, (Version, Option<Value>)>>,
    faults: Mutex<HashMap<Key, PutFault>>,
    /// All changes that were made, in their order.
    applied: Mutex<Vec<(Key, Version)>>,
}

impl FakeStore {
    /// An origin that takes batches of up to this many changes, in whatever order they come.
    #[must_use]
    pub fn new(batch_len_max: usize) -> Self {
        Self::build(batch_len_max, false)
    }

    /// The same, for one that takes nothing older than what it has.
    #[must_use]
    pub fn fencing(batch_len_max: usize) -> Self {
        Self::build(batch_len_max, true)
    }

    fn build(batch_len_max: usize, fences: bool) -> Self {
        let (rows, faults, applied) = Default::default();
        Self(Arc::new(FakeStoreState { batch_len_max, fences, rows, faults, applied }))
    }

    /// Changes what becomes of those who put `key` from now on; `None`: what they ask for.
    pub fn set_fault(&self, key: &Key, fault: Option<PutFault>) {
        let mut faults = self.0.faults.lock();
        match fault {
            Some(fault) => faults.insert(key.clone(), fault),
            None => faults.remove(key),
        };
    }

    /// What it holds under `key`.
    #[must_use]
    pub fn value(&self, key: &Key) -> Option<Value> {
        self.0.rows.lock().get(key).and_then(|(_, value)| value.clone())
    }

    /// The versions of the changes of `key` that were made, in the order in which they were.
    #[must_use]
    pub fn applied_versions(&self, key: &Key) -> Vec<Version> {
        self.0.applied.lock().iter().filter(|(applied, _)| applied == key).map(|(_, version)| *version).collect()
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
        self.0.applied.lock().push((key.clone(), version));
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
                Some(PutFault::Reject) => Err(UpdateError::refused("the origin is in a bad mood")),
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
