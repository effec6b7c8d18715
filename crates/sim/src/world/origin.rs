//! [`FakeOrigin`]: one table for all groups, which remembers every load and every write that it applied.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, future::BoxFuture, stream};
use larder_core::{
    Change, Error, Key, LoadError, LoadRequest, Loaded, Loader, Store, Update, UpdateError, Value, Version,
    changes::{ChangeFeed, Changes},
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{TICK, World};
use crate::{
    check::{OpKind, Operation, Outcome},
    plan::{Fault, HARD_TIMEOUT},
};

#[derive(Default)]
pub(crate) struct FakeOrigin {
    rows: Mutex<BTreeMap<(&'static str, Vec<u8>), Row>>,
    log: Mutex<Vec<Applied>>,
    loads: Mutex<Vec<(Key, Operation)>>,
}

/// A deleted row keeps its version, so that it still fences.
#[derive(Default)]
struct Row {
    value: Option<Value>,
    version: Version,
}

/// A node's write that the origin applied.
#[derive(Clone, Debug)]
pub(crate) struct Applied {
    pub(crate) at: Duration,
    pub(crate) key: Key,
    pub(crate) version: Version,
}

impl FakeOrigin {
    pub(crate) fn row(&self, group: &'static str, key: &[u8]) -> Option<Bytes> {
        self.value(group, key).map(|value| Bytes::copy_from_slice(&value))
    }

    /// Changes a row without telling the cache.
    pub(crate) fn change(&self, group: &'static str, key: &[u8], value: Value) {
        self.rows.lock().entry((group, key.into())).or_default().value = Some(value);
    }

    pub(crate) fn log(&self) -> Vec<Applied> {
        self.log.lock().clone()
    }

    /// Returns the loads of a key that the origin has answered.
    pub(crate) fn loads(&self, key: &[u8]) -> Vec<Operation> {
        self.loads.lock().iter().filter(|(loaded, _)| loaded.as_bytes() == key).map(|(_, load)| load.clone()).collect()
    }

    fn value(&self, group: &'static str, key: &[u8]) -> Option<Value> {
        self.rows.lock().get(&(group, key.into()))?.value.clone()
    }
}

#[derive(Clone)]
pub(super) struct OriginClient {
    pub(super) world: Arc<World>,
    pub(super) group: &'static str,
}

impl OriginClient {
    fn latency(&self) -> Duration {
        self.world.up_to(self.world.plan.origin_latency)
    }

    /// Returns a loader that follows the world's database. A node that has lost the registry has lost its log too.
    pub(super) fn followed(self, node: usize) -> Arc<dyn Loader> {
        let client = self.clone();
        let latency = move || {
            let is_cut = client.world.faults().any(|it| it == Fault::OriginDown || it == Fault::RegistryCut { node });
            (!is_cut).then(|| client.latency())
        };
        self.world.database.connect(latency).follow(self.group, Arc::new(self))
    }

    async fn apply_within(self, delay_max: Duration, update: Update) -> Result<(), UpdateError> {
        let (Self { world, group }, Update { key, change, version, .. }) = (self, update);
        sleep(world.up_to(delay_max)).await;
        let mut rows = world.origin.rows.lock();
        let row = rows.entry((group, key.as_bytes().into())).or_default();
        if world.plan.origin_fences && version < row.version {
            return Err(UpdateError::Conflict);
        }
        let value = match change {
            Change::Put(value) => Some(value),
            Change::Delete => None,
        };
        *row = Row { value, version };
        world.origin.log.lock().push(Applied { at: world.now(), key, version });
        Ok(())
    }
}

impl Loader for OriginClient {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            sleep(TICK).await;
            if self.world.has_fault(Fault::OriginDown) {
                return Err(Error::origin("connection refused").into());
            }
            let value = self.world.origin.value(self.group, request.key.as_bytes());
            let (node, now) = (format!("n{}", self.world.current_node()), self.world.now());
            let (outcome, latency) = (Outcome::Acknowledged(None), self.latency());
            let load =
                Operation { node, op: OpKind::Load, began: now, ended: now + latency, outcome, summary: String::new() };
            self.world.origin.loads.lock().push((request.key.clone(), load));
            sleep(latency).await;
            Ok(value.map_or(Loaded::nothing(), Loaded::value))
        })
    }
}

impl ChangeFeed for OriginClient {
    fn listen(&self) -> BoxFuture<'_, Result<Changes, LoadError>> {
        Box::pin(async move {
            sleep(self.latency()).await;
            Ok(stream::pending().boxed())
        })
    }
}

impl Store for OriginClient {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            let world = &self.world;
            if world.has_fault(Fault::OriginDown) {
                return Err(UpdateError::unreached("connection refused"));
            }
            tracing::debug!(key = ?update.key, version = %update.version, "sent a write to the origin");
            // A request that has been sent goes on if its node pauses or dies.
            let send = |delay_max| world.outside.spawn(self.clone().apply_within(delay_max, update));
            if world.has_fault(Fault::OriginLate) && world.one_in(2) {
                if !world.one_in(4) {
                    send(HARD_TIMEOUT - 2 * TICK);
                }
                return Err(UpdateError::unknown("connection reset"));
            }
            let applied = send(world.plan.origin_latency).await.map_err(UpdateError::unknown)?;
            sleep(self.latency()).await;
            applied
        })
    }

    fn fences(&self) -> bool {
        self.world.plan.origin_fences
    }
}
