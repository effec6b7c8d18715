//! [`FakeTable`]: an origin in memory that is read and written, and that tests hold up at every step.

use std::{collections::HashMap, sync::Arc};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::{
    Change, Found, LoadError, LoadRequest, Loaded, Loader, Store, Update, UpdateError, Value, Version,
    version::HybridTime,
};

/// What becomes of a write.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum FakeWriteMode {
    /// It is done.
    #[default]
    Apply,
    /// It is refused, and nothing changes.
    Reject,
    /// It is done, and the answer gets lost.
    LoseResponse,
    /// It is not done yet, and the answer gets lost: [`FakeTable::apply_deferred`] does it.
    Defer,
    /// It never ends.
    Hang,
}

/// An origin in memory. Clones are the same origin. A load reads its row when it begins, and a write changes it when it has passed
/// its gate.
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
    loads: RequestGate,
    writes: RequestGate,
}

#[derive(Clone)]
struct FakeRow {
    value: Option<Value>,
    version: Version,
}

/// What passes here is counted, and waits where it is closed.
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
        // The sender lives as long as this gate does.
        let _seen = started.wait_for(|started| *started >= count).await;
    }
}

impl Default for FakeTable {
    fn default() -> Self {
        Self::new()
    }
}

impl FakeTable {
    /// A table without rows.
    #[must_use]
    pub fn new() -> Self {
        Self(Arc::new(FakeTableState {
            rows: Mutex::default(),
            deferred: Mutex::default(),
            write_mode: Mutex::default(),
            fences: Mutex::default(),
            loads: RequestGate::new(),
            writes: RequestGate::new(),
        }))
    }

    /// Changes a row behind everybody's back.
    pub fn set(&self, key: &str, value: &str) {
        let value = Some(Value::from(value.to_owned()));
        self.0.rows.lock().insert(key.into(), FakeRow { value, version: Version::ZERO });
    }

    /// Changes a row behind everybody's back, to what is newer than all that there is.
    pub fn set_newer(&self, key: &str, value: &str) {
        let value = Some(Value::from(value.to_owned()));
        let version = Version::new(HybridTime::from_bits(u64::MAX), 0);
        self.0.rows.lock().insert(key.into(), FakeRow { value, version });
    }

    /// What a row holds.
    #[must_use]
    pub fn row(&self, key: &str) -> Option<String> {
        let rows = self.0.rows.lock();
        let value = rows.get(key.as_bytes())?.value.clone()?;
        Some(String::from_utf8_lossy(&value).into_owned())
    }

    /// Changes what becomes of writes from now on.
    pub fn set_write_mode(&self, mode: FakeWriteMode) {
        *self.0.write_mode.lock() = mode;
    }

    /// Takes nothing older than what it has from now on.
    pub fn enable_fencing(&self) {
        *self.0.fences.lock() = true;
    }

    /// Does what writes left undone.
    pub fn apply_deferred(&self) {
        for update in std::mem::take(&mut *self.0.deferred.lock()) {
            // Nobody is there any more to be told.
            let _ignored = self.apply(&update);
        }
    }

    /// Loads that begin from now on read their row and wait.
    pub fn pause_loads(&self) {
        *self.0.loads.closed.lock() = true;
    }

    /// Lets `count` loads go on.
    pub fn allow_loads(&self, count: usize) {
        self.0.loads.permits.add_permits(count);
    }

    /// Waits until so many loads have begun.
    pub async fn wait_for_loads(&self, count: usize) {
        self.0.loads.wait_for_count(count).await;
    }

    /// How many loads have begun.
    #[must_use]
    pub fn loads(&self) -> usize {
        *self.0.loads.started.borrow()
    }

    /// Writes that begin from now on wait before they change anything.
    pub fn pause_writes(&self) {
        *self.0.writes.closed.lock() = true;
    }

    /// Lets `count` writes go on.
    pub fn allow_writes(&self, count: usize) {
        self.0.writes.permits.add_permits(count);
    }

    /// Waits until so many writes have begun.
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
