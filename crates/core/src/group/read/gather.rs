//! Gathers the loads that this node runs as an owner into batches.
//!
//! The misses of one request share a batch, and so do the refreshes of all requests. The misses of different requests
//! stay apart, because the loader of one key may get another and would then wait for its own batch.

use std::{collections::HashSet, mem, sync::Arc, time::Duration};

use tokio::time::sleep;
use tracing::{Instrument, Span};

use super::ReadPath;
use crate::{
    group::{admission::PendingLoad, fetch::LoadRole},
    origin::Origin,
};

/// How long a refresh waits for others. No caller waits for it, and a `get_many` takes less time to look its keys up.
const REFRESH_DELAY: Duration = Duration::from_millis(1);

impl ReadPath {
    /// Starts the loads of a request's misses.
    pub(super) fn spawn_loads(self: &Arc<Self>, loads: Vec<PendingLoad>) {
        for load in &loads {
            self.curve.count_owner_miss(&load.key);
        }
        self.spawn_in_batches(loads);
    }

    /// Starts a refresh, together with those that follow it at once.
    pub(super) fn spawn_refresh(self: &Arc<Self>, load: PendingLoad, span: Span) {
        let (this, runtime) = (self.clone(), self.cluster.runtime());
        if self.batch_len_max() == 1 {
            runtime.spawn(this.load(load, LoadRole::Owner).instrument(span));
            return;
        }
        let is_first = {
            let mut refreshes = self.refreshes.lock();
            refreshes.push(load);
            refreshes.len() == 1
        };
        if is_first {
            runtime.spawn(this.run_refreshes().instrument(span));
        }
    }

    async fn run_refreshes(self: Arc<Self>) {
        sleep(REFRESH_DELAY).await;
        let mut loads = mem::take(&mut *self.refreshes.lock());
        // A key has a second flight if a write has detached its first, and a loader expects each key once.
        let mut keys = HashSet::with_capacity(loads.len());
        for repeated in loads.extract_if(.., |load| !keys.insert(load.key.clone())) {
            self.spawn_load(repeated, LoadRole::Owner);
        }
        self.spawn_in_batches(loads);
    }

    /// Spawns `loads` in the largest batches that the loader accepts.
    fn spawn_in_batches(self: &Arc<Self>, mut loads: Vec<PendingLoad>) {
        let len_max = self.batch_len_max();
        while !loads.is_empty() {
            let rest = loads.split_off(loads.len().min(len_max));
            let mut batch = mem::replace(&mut loads, rest);
            if batch.len() > 1 {
                tokio::spawn(self.clone().run_batch_load(batch).in_current_span());
            } else if let Some(load) = batch.pop() {
                self.spawn_load(load, LoadRole::Owner);
            }
        }
    }

    fn batch_len_max(&self) -> usize {
        self.origin.get().map_or(1, Origin::batch_len_max).max(1)
    }
}
