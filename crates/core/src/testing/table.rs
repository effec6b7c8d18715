//! [`FakeTable`]: a readable and writable in-memory origin whose loads and writes tests can pause.

use std::{collections::HashMap, sync::Arc};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::{
    Change, Found, LoadError, LoadRequest, Loaded, Loader, Store, Update, UpdateError, Value, Version,
    types::HybridTime,
};

/// How a [`FakeTable`] handles writes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum FakeWriteMode {
    /// Applies the write and reports success.
    #[default]
    Apply,
    /// Rejects the write and changes nothing.
    Reject,
    /// Applies the write but reports an unknown outcome.
    LoseResponse,
    /// Reports an unknown outcome, and applies the write only when [`FakeTable::apply_deferred`] is called.
    Defer,
    /// Never responds.
    Hang,
}

/// An in-memory origin. Clones share state.
///
/// A paused load has already read its row. A paused write has not yet changed it.
///
/// ```
/// use larder_core::testing::table::FakeTable;
///
/// let table = FakeTable::new();
/// table.set("k", "v");
/// assert_eq!(table.row("k").as_deref(), Some("v"));
/// ```
#[derive(Clone)]
pub struct FakeTable(Arc<FakeTableState>);

struct FakeTableState {
    rows: Mutex<HashMap<Vec<u8>, FakeRow>>,
    deferred: Mutex<Vec<Update>>,
    write_mode: Mutex<FakeWriteMode>,
    fences: Mutex<bool>,
    batch_len_max: Mutex<usize>,
    loads: RequestGate,
    writes: RequestGate,
}

#[derive(Clone)]
struct FakeRow {
    value: Option<Value>,
    version: Version,
}

/// Counts requests, and blocks them while closed.
struct RequestGate {
    started: watch::Sender<usize>,
    closed: Mutex<bool>,
    permits: Semaphore,
}

impl RequestGate {
    fn new() -> Self {
        Self { started: watch::Sender::new(0), closed: Mutex::default(), permits: Semaphore::new(0) }
    }

    async fn pass(&self) {
        self.started.send_modify(|started| *started += 1);
        if !*self.closed.lock() {
            return;
        }
        if let Ok(permit) = self.permits.acquire().await {
            permit.forget();
        }
    }

    async fn wait_for_count(&self, count: usize) {
        let mut started = self.started.subscribe();
        // Cannot fail, because `self` owns the sender.
        let _seen = started.wait_for(|started| *started >= count).await;
    }
}

impl Default for FakeTable {
    fn default() -> Self {
        Self::new()
    }
}

impl FakeTable {
    /// Creates an empty table.
    #[must_use]
    pub fn new() -> Self {
        Self(Arc::new(FakeTableState {
            rows: Mutex::default(),
            deferred: Mutex::default(),
            write_mode: Mutex::default(),
            fences: Mutex::default(),
            batch_len_max: Mutex::new(1),
            loads: RequestGate::new(),
            writes: RequestGate::new(),
        }))
    }

    /// Sets a row directly, bypassing the cache.
    pub fn set(&self, key: &str, value: &str) {
        let value = Some(Value::from(value.to_owned()));
        self.0.rows.lock().insert(key.into(), FakeRow { value, version: Version::ZERO });
    }

    /// Sets a row directly, with a version newer than that of any write.
    pub fn set_newer(&self, key: &str, value: &str) {
        let value = Some(Value::from(value.to_owned()));
        let version = Version::new(HybridTime::from_bits(u64::MAX), 0);
        self.0.rows.lock().insert(key.into(), FakeRow { value, version });
    }

    /// Returns a row's value.
    #[must_use]
    pub fn row(&self, key: &str) -> Option<String> {
        let rows = self.0.rows.lock();
        let value = rows.get(key.as_bytes())?.value.clone()?;
        Some(String::from_utf8_lossy(&value).into_owned())
    }

    /// Sets how writes are handled from now on.
    pub fn set_write_mode(&self, mode: FakeWriteMode) {
        *self.0.write_mode.lock() = mode;
    }

    /// Makes the table reject writes older than the stored version.
    pub fn enable_fencing(&self) {
        *self.0.fences.lock() = true;
    }

    /// Makes the table accept batches of up to `len` keys. Each key counts as one load.
    pub fn enable_batches(&self, len: usize) {
        *self.0.batch_len_max.lock() = len;
    }

    /// Applies all deferred writes.
    pub fn apply_deferred(&self) {
        for update in std::mem::take(&mut *self.0.deferred.lock()) {
            // The writer has already received its response.
            let _ignored = self.apply(&update);
        }
    }

    /// Makes new loads block after reading their row.
    pub fn pause_loads(&self) {
        *self.0.loads.closed.lock() = true;
    }

    /// Lets `count` paused loads continue.
    pub fn allow_loads(&self, count: usize) {
        self.0.loads.permits.add_permits(count);
    }

    /// Waits until `count` loads have started.
    pub async fn wait_for_loads(&self, count: usize) {
        self.0.loads.wait_for_count(count).await;
    }

    /// Returns the number of loads started.
    #[must_use]
    pub fn loads(&self) -> usize {
        *self.0.loads.started.borrow()
    }

    /// Makes new writes block before changing their row.
    pub fn pause_writes(&self) {
        *self.0.writes.closed.lock() = true;
    }

    /// Lets `count` paused writes continue.
    pub fn allow_writes(&self, count: usize) {
        self.0.writes.permits.add_permits(count);
    }

    /// Waits until `count` writes have started.
    pub async fn wait_for_writes(&self, count: usize) {
        self.0.writes.wait_for_count(count).await;
    }

    fn apply(&self, update: &Update) -> Result<(), UpdateError> {
        let mut rows = self.0.rows.lock();
        let row = rows.get(update.key.as_bytes());
        if *self.0.fences.lock() && row.is_some_and(|row| row.version > update.version) {
            return Err(UpdateError::Conflict);
        }
        let value = match &update.change {
            Change::Put(value) => Some(value.clone()),
            Change::Delete => None,
        };
        rows.insert(update.key.as_bytes().to_vec(), FakeRow { value, version: update.version });
        Ok(())
    }
}

impl Loader for FakeTable {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            let row = self.0.rows.lock().get(request.key.as_bytes()).cloned();
            self.0.loads.pass().await;
            let found = row.and_then(|row| row.value).map_or(Found::Nothing, Found::Value);
            Ok(Loaded { found, ttl: None })
        })
    }

    fn batch_len_max(&self) -> usize {
        *self.0.batch_len_max.lock()
    }
}

impl Store for FakeTable {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            self.0.writes.pass().await;
            let mode = *self.0.write_mode.lock();
            match mode {
                FakeWriteMode::Apply => self.apply(&update),
                FakeWriteMode::Reject => Err(UpdateError::refused("the table takes no such value")),
                FakeWriteMode::LoseResponse => {
                    self.apply(&update)?;
                    Err(UpdateError::unknown("the connection broke"))
                }
                FakeWriteMode::Defer => {
                    self.0.deferred.lock().push(update);
                    Err(UpdateError::unknown("the connection broke"))
                }
                FakeWriteMode::Hang => std::future::pending().await,
            }
        })
    }

    fn fences(&self) -> bool {
        *self.0.fences.lock()
    }
}
