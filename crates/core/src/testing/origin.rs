//! [`FakeOrigin`]: a read-only in-memory origin that counts loads and can stall or fail them.

use std::{collections::HashMap, sync::Arc};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::{Found, Key, LoadError, LoadRequest, Loaded, Loader, Value};

/// How a [`FakeOrigin`] responds to loads.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum FakeOriginMode {
    /// Returns `"{key}={n}"`, where `n` counts the key's changes. Keys starting with `missing` are not found.
    #[default]
    Healthy,
    /// Attaches a validator to each value, and returns "unchanged" if the request's validator matches.
    Validating,
    /// Reports every key as not found.
    Empty,
    /// Fails every load.
    Failing,
    /// Panics on every load.
    Panicking,
}

/// A read-only in-memory origin. Clones share state.
#[derive(Clone)]
pub struct FakeOrigin(Arc<FakeOriginState>);

struct FakeOriginState {
    mode: Mutex<FakeOriginMode>,
    batch_len_max: usize,
    /// Number of loads started, by key.
    load_counts: Mutex<HashMap<Vec<u8>, usize>>,
    /// How often each key was changed.
    change_counts: Mutex<HashMap<Vec<u8>, usize>>,
    requests: watch::Sender<usize>,
    in_flight: Mutex<HashMap<Vec<u8>, usize>>,
    in_flight_max: Mutex<usize>,
    /// While `gated` is set, each request waits for one permit.
    gate: Semaphore,
    gated: Mutex<bool>,
}

impl FakeOrigin {
    /// Creates an origin that accepts batches of up to `batch_len_max` keys.
    #[must_use]
    pub fn new(batch_len_max: usize) -> Self {
        Self(Arc::new(FakeOriginState {
            mode: Mutex::default(),
            batch_len_max,
            load_counts: Mutex::default(),
            change_counts: Mutex::default(),
            requests: watch::Sender::new(0),
            in_flight: Mutex::default(),
            in_flight_max: Mutex::default(),
            gate: Semaphore::new(0),
            gated: Mutex::default(),
        }))
    }

    /// Sets how the origin responds from now on.
    pub fn set_mode(&self, mode: FakeOriginMode) {
        *self.0.mode.lock() = mode;
    }

    /// Changes a key's value.
    pub fn change(&self, key: &str) {
        *self.0.change_counts.lock().entry(key.into()).or_default() += 1;
    }

    /// Makes new loads read their value and then block until [`let_through`](Self::let_through) is called.
    pub fn close_gate(&self) {
        *self.0.gated.lock() = true;
    }

    /// Lets `count` requests pass the closed gate.
    pub fn let_through(&self, count: usize) {
        self.0.gate.add_permits(count);
    }

    /// Returns the number of requests received. A batch counts as one.
    #[must_use]
    pub fn requests(&self) -> usize {
        *self.0.requests.borrow()
    }

    /// Waits until the origin has received `count` requests.
    pub async fn wait_for_requests(&self, count: usize) {
        let mut requests = self.0.requests.subscribe();
        // Cannot fail, because `self` owns the sender.
        let _seen = requests.wait_for(|requests| *requests >= count).await;
    }

    /// Returns the number of loads started for `key`.
    #[must_use]
    pub fn loads(&self, key: &str) -> usize {
        self.0.load_counts.lock().get(key.as_bytes()).copied().unwrap_or_default()
    }

    /// Returns the peak number of concurrent loads of any one key.
    #[must_use]
    pub fn in_flight_max(&self) -> usize {
        *self.0.in_flight_max.lock()
    }

    fn begin(&self, key: &Key) -> FakeLoadGuard {
        let FakeOriginState { load_counts, in_flight, in_flight_max, .. } = &*self.0;
        *load_counts.lock().entry(key.as_bytes().to_vec()).or_default() += 1;
        let mut in_flight = in_flight.lock();
        let count = in_flight.entry(key.as_bytes().to_vec()).or_default();
        *count += 1;
        let mut peak = in_flight_max.lock();
        *peak = (*peak).max(*count);
        FakeLoadGuard { origin: self.clone(), key: key.clone() }
    }

    fn find(&self, key: &Key) -> Loaded {
        if key.as_bytes().starts_with(b"missing") {
            return Loaded::nothing();
        }
        let state = self.0.change_counts.lock().get(key.as_bytes()).copied().unwrap_or_default();
        let mut value = key.as_bytes().to_vec();
        value.extend_from_slice(format!("={state}").as_bytes());
        Loaded { found: Found::Value(Value::new(value)), ttl: None }
    }

    /// Like [`find`](Self::find), but returns "unchanged" if `previous` is still current.
    fn validate(&self, key: &Key, previous: Option<&Value>) -> Loaded {
        let mut loaded = self.find(key);
        if let Found::Value(value) = &mut loaded.found {
            let validator = format!("v{}", value.escape_ascii());
            if previous.and_then(Value::validator) == Some(&validator) {
                loaded.found = Found::Unchanged;
            } else {
                *value = value.clone().with_validator(validator);
            }
        }
        loaded
    }

    async fn handle_request(&self, keys: Vec<Key>) -> Result<Vec<Loaded>, LoadError> {
        let _in_flight: Vec<FakeLoadGuard> = keys.iter().map(|key| self.begin(key)).collect();
        let found = keys.iter().map(|key| self.find(key)).collect();
        let gated = *self.0.gated.lock();
        self.0.requests.send_modify(|requests| *requests += 1);
        if gated {
            self.0.gate.acquire().await?.forget();
        }
        let mode = *self.0.mode.lock();
        match mode {
            FakeOriginMode::Healthy | FakeOriginMode::Validating => Ok(found),
            FakeOriginMode::Empty => Ok(keys.iter().map(|_| Loaded::nothing()).collect()),
            FakeOriginMode::Failing => Err("injected origin failure".into()),
            FakeOriginMode::Panicking => panic!("injected origin panic"),
        }
    }
}

impl Loader for FakeOrigin {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            let validated = self.validate(&request.key, request.previous.as_ref());
            let mut results = self.handle_request(vec![request.key]).await?;
            if *self.0.mode.lock() == FakeOriginMode::Validating {
                return Ok(validated);
            }
            results.pop().ok_or_else(|| "one key, one answer".into())
        })
    }

    fn batch_len_max(&self) -> usize {
        self.0.batch_len_max
    }

    fn load_many(
        &self,
        requests: Vec<LoadRequest>,
    ) -> BoxFuture<'_, Result<Vec<Result<Loaded, LoadError>>, LoadError>> {
        Box::pin(async move {
            let keys = requests.into_iter().map(|request| request.key).collect();
            Ok(self.handle_request(keys).await?.into_iter().map(Ok).collect())
        })
    }
}

/// Counts a load as in flight until dropped.
struct FakeLoadGuard {
    origin: FakeOrigin,
    key: Key,
}

impl Drop for FakeLoadGuard {
    fn drop(&mut self) {
        if let Some(count) = self.origin.0.in_flight.lock().get_mut(self.key.as_bytes()) {
            *count -= 1;
        }
    }
}
