//! Loads keys from the origin, as their owner or as a stand-in.

use std::{
    ops::ControlFlow::{Break, Continue},
    pin::pin,
    sync::Arc,
};

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep_until};
use tracing::{Instrument, Span};

use super::{
    ReadPath,
    gather::{BatchPlace, Gathering},
};
use crate::{
    Error, ErrorKind, Key,
    flight::Leader,
    group::{
        admission::{LoadOutcome, PendingLoad},
        answer::FetchedValue,
        config::LoadLock,
        fetch::{Attempt, FlightResult, JoinedFlight, LoadRole, split_join_outcome},
        journal::incomplete_replica_error,
    },
    message::Record,
    origin::{BreakerVerdict, LoadPermit, PAUSED_ATTEMPTS_MAX},
    placement::Slot,
    ports::loader::KeySpelling,
    stats::Source,
    store::Hit,
};

/// A load's room under the origin's concurrency limit.
enum OriginRoom {
    Alone(LoadPermit),
    InBatch(BatchPlace),
}

impl ReadPath {
    /// Joins the load of `key` that is in flight, or starts a new one.
    pub(super) fn join_load(
        self: &Arc<Self>,
        key: &Key,
        slot: Slot,
        role: LoadRole,
        deadline: Instant,
        attempt: Attempt,
    ) -> Result<JoinedFlight, Error> {
        let is_solo = attempt == Attempt::TurnedAway || self.cache.expects_private(key);
        let (leader, joined) = split_join_outcome(self.cache.loads_to_join().enter(key, deadline, is_solo))?;
        if let Some(leader) = leader {
            if role == LoadRole::Owner {
                self.curve.count_owner_miss(key);
            }
            let may_be_one_of_many = role == LoadRole::StandIn || attempt == Attempt::Repeated;
            let gathering = if may_be_one_of_many { Gathering::InBursts } else { Gathering::WhileBusy };
            self.spawn_load(PendingLoad::new(leader, key.clone(), slot), role, gathering);
        }
        Ok(joined)
    }

    /// Runs a load in its own task, and in the `tracing` span of the caller that starts it.
    fn spawn_load(self: &Arc<Self>, pending: PendingLoad, role: LoadRole, gathering: Gathering) {
        tokio::spawn(self.clone().load(pending, role, gathering).in_current_span());
    }

    /// Creates a load that [`spawn_loads`](Self::spawn_loads) starts later, when the request's span is no longer
    /// current.
    #[inline]
    pub(super) fn defer_load(&self, leader: Leader<FlightResult>, key: &Key, slot: Slot) -> PendingLoad {
        self.spans.trace_flight(&leader, "origin");
        PendingLoad::new(leader, key.clone(), slot)
    }

    /// Starts the loads of a request's misses, in the largest batches that the loader accepts.
    pub(super) fn spawn_loads(self: &Arc<Self>, loads: Vec<PendingLoad>) {
        for load in &loads {
            self.curve.count_owner_miss(&load.key);
        }
        if loads.len() < 2 || self.origin.batch_len_max() == 1 {
            return loads.into_iter().for_each(|load| self.spawn_load(load, LoadRole::Owner, Gathering::WhileBusy));
        }
        let this = self.clone();
        self.gatherer.spawn_request(loads, move |load, gathering| this.clone().load(load, LoadRole::Owner, gathering));
    }

    /// Reloads `key` in the background while `hit` is served, unless a load is already in flight.
    pub(super) fn refresh_in_background(self: &Arc<Self>, key: &[u8], hit: &Hit) {
        let Ok(key) = Key::copy_from(key) else { return };
        // During a backoff, every hit would otherwise start a load that is rejected.
        if self.origin.get().is_some_and(|origin| origin.would_reject(&key)) {
            return;
        }
        let hard_deadline = Instant::now() + self.cache.config().hard_timeout;
        if let Ok((Some(leader), JoinedFlight { waiter, .. })) =
            split_join_outcome(self.cache.loads().join(&key, hard_deadline))
        {
            let mut pending = PendingLoad::new(leader, key, hit.meta().slot);
            pending.replaces = Some(hit.meta().load_start);
            // A flight without waiters is abandoned, so the refresh acts as its own waiter.
            self.cluster.runtime().spawn(async move { drop(waiter.wait().await) });
            let refresh = self.clone().load(pending, LoadRole::Owner, Gathering::Always);
            self.cluster.runtime().spawn(refresh.instrument(refresh_span(self.cache.name())));
        }
    }

    /// Runs a load from admission to completion.
    ///
    /// The key is not locked while the origin is called, which allows this race:
    ///
    /// 1. The load reads the old value from the origin.
    /// 2. A write of the key is acknowledged, by this node or by a new owner.
    /// 3. The load completes. Caching its value would undo the write.
    ///
    /// So every write and every change of owner detaches the flight, and the final check caches a value only if its
    /// flight is still attached (G6).
    fn load(self: Arc<Self>, mut pending: PendingLoad, role: LoadRole, gathering: Gathering) -> BoxFuture<'static, ()> {
        let replaces = pending.replaces;
        // A refresh outlives the request that starts it, so it is no part of that trace.
        let span = if replaces.is_none() { self.spans.trace_flight(pending.leader(), "origin").cloned() } else { None };
        // Boxed because the future is several kilobytes large, and spawning moves it several times.
        let load: BoxFuture<'static, ()> = Box::pin(async move {
            let started_at = self.cache.now();
            let mut conditions = self.admission.load_conditions(role);
            self.limit_joining(&pending, role);
            // Released only after the flight completes, so that the lock's next holder finds the value.
            let mut lock = None;
            // Steps 1 to 5 start when the key's queued writes have finished, and stop if all callers cancel.
            // The futures are pinned in place, because passing one by value would store it twice.
            let prepared = {
                let work = pin!(async {
                    let (key, slot) = (&pending.key, pending.slot);

                    // 1. Wait until this node may answer for the slot.
                    let may_receive_entry = self.moves.may_lack_values(slot);
                    let admitted = match self.admission.admit_load(&pending, &mut conditions).await {
                        Ok(admitted) => admitted,
                        Err(result) => return Break(LoadOutcome::Finished(result)),
                    };

                    // 2. An unflushed record is authoritative, so check it before any peer or the origin (B3).
                    let start = self.completer.stamp_load_start();
                    let was_attached = !self.cache.writes_behind() || pending.leader().is_attached();
                    let may_be_running =
                        |record: &Record| !was_attached || record.id.version.reading() > start.timestamp;
                    match self.journal.read_record(key).await {
                        Ok(Some(record)) if conditions.is_outdated_replica(&record) => {
                            return Break(self.failed_outcome(incomplete_replica_error()));
                        }
                        // The record may be that of a running write, which can still be rolled back.
                        Ok(Some(record)) if may_be_running(&record) && !pending.leader().is_attached() => {
                            return Break(LoadOutcome::Finished(FlightResult::Reroute));
                        }
                        Ok(Some(record)) => return Break(LoadOutcome::FromRecord(admitted, start, record)),
                        Ok(None) => {}
                        Err(error) => return Break(self.failed_outcome(error)),
                    }

                    // Without a record, another spelling of a key is served from that key's entry (G9).
                    if self.origin.may_be_alias(key)
                        && let Some(result) = self.load_alias(&pending).await
                    {
                        return Break(LoadOutcome::Finished(result));
                    }

                    // 3. If the slot moved here recently, a copy or its previous owner may have the value (H1).
                    if role == LoadRole::Owner
                        && replaces.is_none()
                        && (may_receive_entry || self.moves.may_lack_values(slot))
                        && let Some(result) = self.pull_moving_value(key, slot).await
                    {
                        return Break(LoadOutcome::Finished(result));
                    }
                    if !self.cache.has_origin() {
                        return Break(LoadOutcome::Finished(self.result_without_origin(key)));
                    }

                    // 4. Wait out a short pause of the origin. Gathered loads take the remaining steps together.
                    while let Some(end) = self.pause_to_wait_out(&pending) {
                        sleep_until(end).await;
                    }
                    if self.gatherer.accepts(&gathering) && self.cache.config().load_lock == LoadLock::Off {
                        return match self.wait_for_room_in_batch(&pending, &gathering).await {
                            Ok(room) => Continue((admitted, room)),
                            Err(error) => Break(LoadOutcome::FromOrigin(admitted, start, Err(error))),
                        };
                    }

                    // 5. Pass the circuit breaker, take any load lock, and wait for room under the concurrency limit.
                    let verdict = match self.origin.check_breaker(key) {
                        Ok(verdict) => verdict,
                        Err(error) => return Break(LoadOutcome::FromOrigin(admitted, start, Err(error))),
                    };
                    // The lock would make solo loads take turns, and none of them can use another's value.
                    match if pending.leader().is_solo() { Ok(None) } else { self.load_locks.acquire(key).await } {
                        Ok(None) => {}
                        Ok(Some(locked)) => {
                            let locked = lock.insert(locked);
                            // The lock's previous holder may have loaded the value, on this node or on a peer.
                            if let Some(result) = self.admission.recheck_before_load(key, slot, role, replaces) {
                                return Break(LoadOutcome::Finished(result));
                            }
                            // A peer's value may be older than this node's cached entry or replicas.
                            if replaces.is_none()
                                && !conditions.relies_on_replicas()
                                && let Some(entry) =
                                    self.load_locks.peek_recent_loaders(key, slot, locked, started_at).await
                            {
                                return Break(LoadOutcome::FromPeer(admitted, entry));
                            }
                        }
                        Err(error) => return Break(self.failed_outcome(error)),
                    }
                    match self.origin.acquire_flight_permit(verdict, || pending.leader().deadline()).await {
                        Ok(permit) => Continue((admitted, OriginRoom::Alone(permit))),
                        Err(error) => Break(self.failed_outcome(error)),
                    }
                });
                pending.leader().unless_abandoned(work).await
            };

            // 6. Call the origin, unless an earlier step produced the outcome.
            let outcome = match prepared {
                None => None,
                Some(Break(outcome)) => Some(outcome),
                // From here on the load continues even if all its callers cancel. A load under a load lock is
                // still abandoned with its last caller.
                Some(Continue((_, room))) if lock.is_none() && !pending.leader().keep_alive() => {
                    // A batch starts only once each of its places is used or dropped.
                    drop(room);
                    None
                }
                Some(Continue((admitted, room))) => 'origin: {
                    let start = self.completer.stamp_origin_load(&pending, role, &conditions);
                    if let Some(result) = self.admission.recheck_if_detached(&pending, role) {
                        break 'origin Some(LoadOutcome::Finished(result));
                    }
                    if !start.is_cacheable && self.cache.is_strong() {
                        // The origin may yet apply a write, and another load may show it to a later caller first (P3).
                        pending.leader().seal();
                    }
                    if self.origin.may_miss_changes(&pending.key) {
                        // A write in another spelling would not detach this flight (G9).
                        pending.leader().seal();
                    }
                    // The slot may have left and returned while the load was queued.
                    self.limit_joining(&pending, role);
                    let permit = match room {
                        OriginRoom::Alone(permit) => permit,
                        OriginRoom::InBatch(place) => {
                            break 'origin Some(LoadOutcome::FromOrigin(admitted, start, place.load().await));
                        }
                    };
                    // The origin keeps working if all callers cancel, so keep waiting and hold the permit. Otherwise
                    // its concurrency limit would be exceeded.
                    let mut request = pin!(self.origin.load(permit, &pending.key));
                    let loaded = tokio::select! {
                        biased;
                        loaded = &mut request => loaded,
                        () = pending.leader().abandoned(), if lock.is_some() => {
                            drop(lock.take());
                            request.await
                        }
                    };
                    Some(LoadOutcome::FromOrigin(admitted, start, loaded))
                }
            };

            if let Some(LoadOutcome::FromOrigin(_, _, Err(error))) = &outcome
                && self.is_repeated_after_pause(&pending, error)
            {
                pending.attempts += 1;
                return self.spawn_load(pending, role, Gathering::Always);
            }

            // 7. Find out whether this node was paused. The final check then caches the value and wakes the waiters.
            let pause = self.admission.check_for_pause(&conditions).await;
            if let Some(outcome) = outcome {
                self.completer.complete_load(pending, &conditions, pause, outcome);
            }
        });
        match span {
            Some(span) => span.around(load),
            None => load,
        }
    }

    /// Returns the end of a pause that the origin has asked for, if the load can wait that long.
    fn pause_to_wait_out(&self, load: &PendingLoad) -> Option<Instant> {
        self.origin.get()?.pause_end().filter(|end| self.can_wait_until(load, *end))
    }

    /// Returns whether a load that has failed with `error` starts over, because a pause was the cause.
    fn is_repeated_after_pause(&self, load: &PendingLoad, error: &Error) -> bool {
        let retry_time = self.origin.get().and_then(|origin| origin.retry_time(error));
        load.attempts < PAUSED_ATTEMPTS_MAX && retry_time.is_some_and(|at| self.can_wait_until(load, at))
    }

    /// Returns whether a caller can wait that long, and has no stale value to take instead.
    fn can_wait_until(&self, load: &PendingLoad, end: Instant) -> bool {
        let is_awaited = load.replaces.is_none() && load.leader().deadline() > Some(end);
        is_awaited && self.stale_fallback(load.key.as_bytes()).is_none()
    }

    /// If the batch finds no room, a load that a more patient caller has joined meanwhile goes on alone (G5).
    fn wait_for_room_in_batch<'a>(
        &'a self,
        load: &'a PendingLoad,
        gathering: &'a Gathering,
    ) -> BoxFuture<'a, Result<OriginRoom, Error>> {
        Box::pin(async move {
            let latest_deadline = || load.leader().deadline();
            let deadline = latest_deadline().unwrap_or_else(Instant::now);
            match self.gatherer.wait_for_place(&load.key, deadline, gathering).await {
                Err(error) if error.kind() == ErrorKind::Overloaded && latest_deadline() > Some(deadline) => {
                    let permit = self.origin.acquire_flight_permit(BreakerVerdict::Load, latest_deadline).await;
                    permit.map(OriginRoom::Alone)
                }
                place => place.map(OriginRoom::InBatch),
            }
        })
    }

    /// Returns the result of a load in a slot that has just moved here, unless the key has no fresh value anywhere.
    async fn pull_moving_value(&self, key: &Key, slot: Slot) -> Option<FlightResult> {
        let has_pulled = match self.moves.pull(key, slot).await {
            Ok(has_pulled) => has_pulled,
            Err(error) if error.is_not_owner() => return Some(FlightResult::Reroute),
            Err(_) if self.cache.has_origin() => false,
            // Another node may have the only value, so "not found" could be wrong.
            Err(error) => return Some(self.cache.fail_flight(error)),
        };
        // The value may also have come with a page meanwhile.
        let mut result = self.admission.recheck_before_load(key, slot, LoadRole::Owner, None)?;
        if has_pulled && let FlightResult::Fetched(fetched) = &mut result {
            self.cache.stats().loads.of(Source::Handoff).add(1);
            fetched.source = Source::Handoff;
        }
        Some(result)
    }

    /// Serves the load of an alias from its canonical key. Returns `None` if the key has to be loaded as it is spelled.
    fn load_alias<'a>(self: &'a Arc<Self>, load: &'a PendingLoad) -> BoxFuture<'a, Option<FlightResult>> {
        Box::pin(async move {
            let KeySpelling::Alias { canonical, .. } = self.origin.learn_spelling(&load.key).await else { return None };
            // A write of the canonical key does not detach this flight, so later callers must not share its result.
            load.leader().seal();
            let deadline = load.leader().deadline().unwrap_or_else(Instant::now);
            let answer = match self.lookup_local(canonical.as_bytes()) {
                Some(answer) => Ok(answer),
                None => self.fetch_with_reroute(canonical.as_bytes(), None, deadline).await,
            };
            Some(answer.map_or_else(FlightResult::Failed, |answer| {
                FlightResult::Fetched(FetchedValue::from_answer(answer, self.cache.now()))
            }))
        })
    }

    /// A node that is not the active owner sees no writes, so late callers must not share its load (S1).
    fn limit_joining(&self, load: &PendingLoad, role: LoadRole) {
        if let Some(deadline) = self.admission.join_deadline(load, role) {
            load.leader().seal_at(deadline);
        }
    }

    fn failed_outcome(&self, error: Error) -> LoadOutcome {
        LoadOutcome::Finished(self.cache.fail_flight(error))
    }

    /// Returns the result of a load that found no value and has no origin to call.
    fn result_without_origin(&self, key: &Key) -> FlightResult {
        // The earlier lookup ignores a fresh entry if this node may have been paused. If there is one, make the callers
        // retry instead of telling them "not found".
        let is_cached = self.cache.fresh_entry(key).is_some();
        if is_cached { FlightResult::Reroute } else { FlightResult::Fetched(self.cache.not_found_value()) }
    }
}

/// A refresh outlives its request, and must not keep the request's span open. So its own span only follows from it.
fn refresh_span(group: &str) -> Span {
    let Some(request) = Span::current().id() else { return Span::none() };
    let span = tracing::info_span!(parent: None, "larder.refresh", group);
    span.follows_from(request);
    span
}
