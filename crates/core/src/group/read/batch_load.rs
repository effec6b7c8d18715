//! Loads several keys that this node owns with one origin request.

use std::{mem, pin::pin, sync::Arc};

use futures_util::future::{join, join_all};
use tokio::sync::mpsc;
use tracing::Instrument;

use super::ReadPath;
use crate::{
    Key,
    flight::Leader,
    group::{
        admission::{AdmittedLoad, BatchAdmission, LoadConditions, LoadOutcome, PendingLoad},
        fetch::{FlightResult, LoadRole},
    },
    origin::BreakerVerdict,
    placement::Slot,
    trace::{SpanHandle, within},
};

impl ReadPath {
    /// Starts the loads of a request's misses, in the largest batches that the loader accepts.
    pub(super) fn spawn_loads(self: &Arc<Self>, mut loads: Vec<PendingLoad>) {
        for load in &loads {
            self.curve.count_owner_miss(&load.key);
        }
        while !loads.is_empty() {
            let rest = loads.split_off(loads.len().min(self.origin.batch_len_max()));
            let mut batch = mem::replace(&mut loads, rest);
            if batch.len() > 1 {
                tokio::spawn(self.clone().run_batch_load(batch).in_current_span());
            } else if let Some(load) = batch.pop() {
                self.spawn_load(load, LoadRole::Owner);
            }
        }
    }

    /// Like [`load`](Self::load), but serves several flights with one origin request.
    async fn run_batch_load(self: Arc<Self>, batch: Vec<PendingLoad>) {
        let conditions = self.admission.batch_load_conditions().await;
        let (mut ready, mut verdict) = (Vec::with_capacity(batch.len()), BreakerVerdict::Load);
        for (admitted, pending) in self.admit_batch(batch, &conditions).await {
            // The circuit breaker may let a key through to test the origin. One key of the batch does that, and the
            // others follow if it succeeds.
            if verdict != BreakerVerdict::Probe {
                match self.origin.check_breaker(&pending.key) {
                    Ok(key_verdict) => verdict = key_verdict,
                    Err(error) => {
                        self.admission.fail_load(pending, error);
                        continue;
                    }
                }
            }
            ready.push((admitted, pending));
        }
        if ready.is_empty() {
            return;
        }
        let latest_deadline = || ready.iter().filter_map(|(_, pending)| pending.leader().deadline()).max();
        let permit = tokio::select! {
            permit = self.origin.acquire_flight_permit(verdict, latest_deadline) => permit,
            () = wait_until_batch_abandoned(&ready) => return,
        };
        let start = self.completer.stamp_load_start();
        let is_overtaken =
            |pending: &PendingLoad| self.admission.recheck_if_detached(pending, LoadRole::Owner).is_some();
        for (_, pending) in ready.extract_if(.., |(_, pending)| is_overtaken(pending)) {
            pending.reroute();
        }
        ready.retain(|(_, pending)| pending.leader().keep_alive());
        if ready.is_empty() {
            return;
        }
        let keys: Vec<Key> = ready.iter().map(|(_, pending)| pending.key.clone()).collect();
        let spans = ready.iter().filter_map(|(_, pending)| pending.leader().span());
        let span = permit.is_ok().then(|| link_spans(spans).cloned()).flatten();

        // A failed batch takes many more requests. Flights that have their result do not wait for those.
        let (results, mut arrivals) = mpsc::unbounded_channel();
        let load = pin!(self.origin.load_many(permit, &keys, move |place, loaded| {
            // The receiver outlives this future.
            drop(results.send((place, loaded)));
        }));
        let complete = async {
            let (mut waiting, mut arrived) = (ready.into_iter().map(Some).collect::<Vec<_>>(), Vec::new());
            while arrivals.recv_many(&mut arrived, keys.len()).await > 0 {
                let pause = self.admission.check_for_pause(&conditions).await;
                for (place, loaded) in arrived.drain(..) {
                    if let Some(load) = waiting[place].take() {
                        self.completer.complete_batched_load(load, &conditions, pause, start, loaded);
                    }
                }
            }
            for (_, pending) in waiting.into_iter().flatten() {
                self.spawn_load(pending, LoadRole::Owner);
            }
        };
        join(within(span.as_ref(), load), complete).await;
    }

    /// Returns the loads that can go to the origin together, and takes care of the others.
    async fn admit_batch(
        self: &Arc<Self>,
        batch: Vec<PendingLoad>,
        conditions: &LoadConditions,
    ) -> Vec<(AdmittedLoad, PendingLoad)> {
        let (mut ready, mut moved) = (Vec::with_capacity(batch.len()), Vec::new());
        for pending in batch {
            if self.origin.may_be_alias(&pending.key) {
                tokio::spawn(self.clone().load(pending, LoadRole::Owner));
                continue;
            }
            match self.admission.admit_to_batch(pending, conditions) {
                BatchAdmission::Completed => {}
                BatchAdmission::LoadSeparately(mut pending) => {
                    pending.may_gather = true;
                    self.spawn_load(pending, LoadRole::Owner);
                }
                BatchAdmission::Admitted(admitted, pending) if self.moves.may_lack_values(pending.slot) => {
                    moved.push((admitted, pending));
                }
                BatchAdmission::Admitted(admitted, pending) => ready.push((admitted, pending)),
            }
        }
        // If a slot moved here recently, its previous owner may have the value (H1).
        let pulls = moved.into_iter().map(|(admitted, pending)| async move {
            let Some(result) = self.pull_moving_value(&pending.key, pending.slot).await else {
                return Some((admitted, pending));
            };
            let pause = self.admission.check_for_pause(conditions).await;
            self.completer.complete_load(pending, conditions, pause, LoadOutcome::Finished(result));
            None
        });
        ready.extend(join_all(pulls).await.into_iter().flatten());
        ready
    }

    /// Creates a load that [`spawn_loads`](Self::spawn_loads) starts later, when the request's span is no longer
    /// current.
    #[inline]
    pub(super) fn defer_load(&self, leader: Leader<FlightResult>, key: &Key, slot: Slot) -> PendingLoad {
        self.spans.trace_flight(&leader, "origin");
        PendingLoad::new(leader, key.clone(), slot)
    }
}

/// Returns the span of the batch's first traced flight, preferably a sampled one, which gets the origin call as its
/// child. The other flights link to it.
pub(super) fn link_spans<'a>(spans: impl Iterator<Item = &'a SpanHandle> + Clone) -> Option<&'a SpanHandle> {
    let first = spans.clone().min_by_key(|span| !span.context().is_sampled())?;
    spans.filter(|span| span.context() != first.context()).for_each(|span| span.link(first.context()));
    Some(first)
}

async fn wait_until_batch_abandoned(batch: &[(AdmittedLoad, PendingLoad)]) {
    for (_, pending) in batch {
        pending.leader().abandoned().await;
    }
}
