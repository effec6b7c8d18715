//! Loads keys from the origin, as their owner or as a stand-in.

use std::{
    ops::ControlFlow::{Break, Continue},
    pin::pin,
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tracing::{Instrument, Span};

use crate::{
    Change, Error, Key, Moment, Version,
    group::{
        FlightResult, Group, JoinedFlight,
        admission::{AdmittedLoad, LoadCompletion, LoadConditions, PendingLoad},
        alias,
        answer::FetchedValue,
        cache::must_revalidate,
        handoff::{PeekResult, TransferredEntry},
        journal::incomplete_replica_error,
        split_join_outcome, unreachable_error,
    },
    message::Record,
    origin::OriginValue,
    ownership::SlotPhase,
    placement::Slot,
    stats::Source,
    store::{Hit, Inserted, Meta, Tier},
    types::HybridTime,
};

/// The role in which a node loads a key. It determines how long the value is cached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::group) enum LoadRole {
    /// The key's owner, which caches the value for the full ttl.
    Owner,
    /// The stand-in for an unreachable owner, which caches the value for at most `hot_lease` (S1).
    StandIn,
    /// A non-owner that received the request over a transport without redirects. It caches nothing.
    NonOwner,
}

/// The outcome of a load, before it is cached and delivered to the waiters.
pub(in crate::group) enum LoadOutcome {
    /// A final result, with nothing to cache.
    Finished(FlightResult),
    /// An entry from the slot's previous owner.
    FromHandoff(AdmittedLoad, TransferredEntry),
    /// There is no origin, and the previous owner has departed or, in a strong group, lacks the key.
    Lost(AdmittedLoad),
    /// An unflushed write-behind record.
    FromRecord(AdmittedLoad, LoadStart, Record),
    /// A value that a peer had already loaded under the load lock.
    FromPeer(AdmittedLoad, TransferredEntry),
    /// The origin's response.
    FromOrigin(AdmittedLoad, LoadStart, Result<OriginValue, Error>),
}

/// When a load started, on the monotonic and the hybrid clock.
#[derive(Clone, Copy)]
pub(in crate::group) struct LoadStart {
    pub(super) moment: Moment,
    pub(super) timestamp: HybridTime,
    /// The loaded value must not be served after this time.
    valid_until: Moment,
    /// The value of `GroupMarks::epoch` when the load started.
    mark_epoch: u64,
    /// False if a write with an unknown outcome could still reach the origin when the load started (P3).
    is_cacheable: bool,
}

impl Group {
    /// Joins the load of `key` that is in flight, or starts a new one. A caller that was turned away gets a solo
    /// flight.
    pub(super) fn join_load(
        &self,
        key: &Key,
        slot: Slot,
        role: LoadRole,
        deadline: Instant,
        was_turned_away: bool,
    ) -> Result<JoinedFlight, Error> {
        let is_solo = was_turned_away || self.0.cache.expects_private(key);
        let (leader, joined) = split_join_outcome(self.0.cache.loads().enter(key, deadline, is_solo))?;
        if let Some(leader) = leader {
            if role == LoadRole::Owner {
                self.0.curve.count_owner_miss(key);
            }
            let pending = PendingLoad::new(leader, key.clone(), slot);
            self.spawn_load(pending, role);
        }
        Ok(joined)
    }

    /// Runs a load in its own task, and in the `tracing` span of the caller that starts it.
    pub(super) fn spawn_load(&self, pending: PendingLoad, role: LoadRole) {
        tokio::spawn(self.clone().load(pending, role, None).in_current_span());
    }

    /// Reloads `key` in the background while `hit` is served, unless a load is already in flight.
    pub(super) fn refresh_in_background(&self, key: &[u8], hit: &Hit) {
        let Ok(key) = Key::copy_from(key) else { return };
        // During a backoff, every hit would otherwise start a load that is rejected.
        if self.0.origin.get().is_some_and(|origin| origin.would_reject(&key)) {
            return;
        }
        let hard_deadline = Instant::now() + self.0.cache.config().hard_timeout;
        if let Ok((Some(leader), JoinedFlight { waiter, .. })) =
            split_join_outcome(self.0.cache.loads().join(&key, hard_deadline))
        {
            let pending = PendingLoad::new(leader, key, hit.meta().slot);
            let load = self.clone().load(pending, LoadRole::Owner, Some(hit.meta().load_start));
            let refresh = async move {
                // A flight without waiters is abandoned, so the refresh acts as its own waiter.
                let _served_from_the_store = tokio::join!(load, waiter.wait());
            };
            self.0.cluster.runtime().spawn(refresh.instrument(refresh_span(self.name())));
        }
    }

    /// Runs a load from admission to completion. For a refresh, `replaces` is the load start of the cached value.
    ///
    /// The key is not locked while the origin is called, which allows this race:
    ///
    /// 1. The load reads the old value from the origin.
    /// 2. A write of the key is acknowledged, by this node or by a new owner.
    /// 3. The load completes. Caching its value would undo the write.
    ///
    /// So every write and every change of owner detaches the flight, and the final check caches a value only if its
    /// flight is still attached (G6).
    pub(super) fn load(
        self,
        pending: PendingLoad,
        role: LoadRole,
        replaces: Option<HybridTime>,
    ) -> BoxFuture<'static, ()> {
        // A refresh outlives the request that starts it, so it is no part of that trace.
        let span =
            if replaces.is_none() { self.0.spans.trace_flight(pending.leader(), "origin").cloned() } else { None };
        // Boxed because the future is several kilobytes large, and spawning moves it several times.
        let load: BoxFuture<'static, ()> = Box::pin(async move {
            let started_at = self.now();
            let mut conditions = self.0.admission.load_conditions(role);
            self.limit_joining(&pending, role);
            // Released only after the flight completes, so that the lock's next holder finds the value.
            let mut lock = None;
            // Steps 1 to 5 start when the key's queued writes have finished, and stop if all callers cancel.
            // The futures are pinned in place, because passing one by value would store it twice.
            let prepared = {
                let work = pin!(async {
                    let (key, slot) = (&pending.key, pending.slot);

                    // 1. Wait until this node may answer for the slot.
                    let may_receive_entry = self.0.handoff.is_open(slot);
                    let admitted = match self.0.admission.admit_load(&pending, &mut conditions, replaces).await {
                        Ok(admitted) => admitted,
                        Err(result) => return Break(LoadOutcome::Finished(result)),
                    };

                    // 2. An unflushed record is authoritative, so check it before any peer or the origin (B3).
                    let start = self.stamp_load_start();
                    let was_attached = !self.writes_behind() || pending.leader().is_attached();
                    let may_be_running =
                        |record: &Record| !was_attached || record.id.version.reading() > start.timestamp;
                    match self.0.journal.read_record(key).await {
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
                    if self.0.origin.may_be_alias(key)
                        && let Some(result) = alias::load(&self, &pending).await
                    {
                        return Break(LoadOutcome::Finished(result));
                    }

                    // 3. If the slot moved here recently, its previous owner may have the value (H1).
                    if role == LoadRole::Owner && replaces.is_none() {
                        match self.0.handoff.peek_previous_owner(key, slot).await {
                            PeekResult::Found(entry) => return Break(LoadOutcome::FromHandoff(admitted, entry)),
                            // A push may have overtaken the peek, and the previous owner drops what it has pushed.
                            _ if self.has_origin() && may_receive_entry => {
                                if let Some(result) = self.0.admission.recheck_before_load(key, slot, role, None) {
                                    return Break(LoadOutcome::Finished(result));
                                }
                            }
                            PeekResult::Closed => {}
                            _ if self.has_origin() => {}
                            PeekResult::NotHeld if !self.is_strong() => {}
                            PeekResult::NotHeld | PeekResult::Departed => return Break(LoadOutcome::Lost(admitted)),
                            // The previous owner may have the only copy, so "not found" could be wrong.
                            PeekResult::Unknown | PeekResult::Unreachable => {
                                let message = "the key's previous owner did not respond: try again";
                                return Break(self.failed_outcome(unreachable_error(message)));
                            }
                        }
                    }
                    if !self.has_origin() {
                        return Break(LoadOutcome::Finished(self.result_without_origin(key)));
                    }

                    // 4. Pass the circuit breaker, and take the load lock if the group uses one.
                    let verdict = match self.0.origin.check_breaker(key) {
                        Ok(verdict) => verdict,
                        Err(error) => return Break(self.failed_outcome(error)),
                    };
                    // The lock would make solo loads take turns, and none of them can use another's value.
                    match if pending.leader().is_solo() { Ok(None) } else { self.0.load_locks.acquire(key).await } {
                        Ok(None) => {}
                        Ok(Some(locked)) => {
                            let locked = lock.insert(locked);
                            // The lock's previous holder may have loaded the value, on this node or on a peer.
                            if let Some(result) = self.0.admission.recheck_before_load(key, slot, role, replaces) {
                                return Break(LoadOutcome::Finished(result));
                            }
                            // A peer's value may be older than this node's cached entry or replicas.
                            if replaces.is_none()
                                && !conditions.relies_on_replicas()
                                && let Some(entry) =
                                    self.0.load_locks.peek_recent_loaders(key, slot, locked, started_at).await
                            {
                                return Break(LoadOutcome::FromPeer(admitted, entry));
                            }
                        }
                        Err(error) => return Break(self.failed_outcome(error)),
                    }

                    // 5. Wait for room under the origin's concurrency limit.
                    match self.0.origin.acquire_flight_permit(verdict, || pending.leader().deadline()).await {
                        Ok(permit) => Continue((admitted, permit)),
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
                Some(Continue(_)) if lock.is_none() && !pending.leader().keep_alive() => None,
                Some(Continue((admitted, permit))) => 'origin: {
                    let start = self.stamp_origin_load(&pending, role, &conditions);
                    if let Some(result) = self.0.admission.recheck_if_detached(&pending, role, replaces) {
                        break 'origin Some(LoadOutcome::Finished(result));
                    }
                    if !start.is_cacheable && self.is_strong() {
                        // The origin may yet apply a write, and another load may show it to a later caller first (P3).
                        pending.leader().seal();
                    }
                    // The slot may have left and returned while the load was queued.
                    self.limit_joining(&pending, role);
                    // The origin keeps working if all callers cancel, so keep waiting and hold the permit. Otherwise
                    // its concurrency limit would be exceeded.
                    let mut request = pin!(self.0.origin.load(permit, &pending.key));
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

            // 7. Find out whether this node was paused. The final check then caches the value and wakes the waiters.
            let pause = self.0.admission.check_for_pause(&conditions).await;
            if let Some(outcome) = outcome {
                self.complete_load(pending, &conditions, pause, outcome);
            }
        });
        match span {
            Some(span) => span.around(load),
            None => load,
        }
    }

    /// A node that is not the active owner sees no writes, so late callers must not share its load (S1).
    fn limit_joining(&self, load: &PendingLoad, role: LoadRole) {
        if let Some(deadline) = self.0.admission.join_deadline(load, role) {
            load.leader().seal_at(deadline);
        }
    }

    fn failed_outcome(&self, error: Error) -> LoadOutcome {
        LoadOutcome::Finished(self.0.cache.fail_flight(error))
    }

    /// Returns the result of a load that found no value and has no origin to call.
    fn result_without_origin(&self, key: &Key) -> FlightResult {
        // The earlier lookup ignores a fresh entry if this node may have been paused. If there is one, make the callers
        // retry instead of telling them "not found".
        let is_cached = self.0.cache.fresh_entry(key).is_some();
        if is_cached { FlightResult::Reroute } else { FlightResult::Fetched(self.0.cache.not_found_value()) }
    }

    pub(super) fn stamp_load_start(&self) -> LoadStart {
        let mark_epoch = self.0.marks.epoch();
        LoadStart {
            moment: self.now(),
            timestamp: self.0.cluster.next_version().reading(),
            valid_until: Moment::NEVER,
            mark_epoch,
            is_cacheable: true,
        }
    }

    /// Like [`stamp_load_start`](Self::stamp_load_start), with the limits on caching that apply to a single key now.
    fn stamp_origin_load(&self, load: &PendingLoad, role: LoadRole, conditions: &LoadConditions) -> LoadStart {
        let start = self.stamp_load_start();
        // During a late claim, an entry is served until it is a lease old (C4). A clock that is ahead hides its age.
        let is_ageless = role == LoadRole::Owner
            && self.0.gate.phase(load.slot, load.key.as_bytes()) == SlotPhase::ReadOnly
            && start.timestamp.wall_ms() > self.0.cluster.clock().wall_ms();
        let valid_until = if is_ageless { start.moment + self.config().hot_lease } else { conditions.valid_until() };
        LoadStart { valid_until, is_cacheable: self.0.write_state.is_cacheable(&load.key), ..start }
    }

    /// Caches the origin's response if allowed, and returns the result for the waiters. Runs atomically with the
    /// completion of the flight.
    pub(in crate::group) fn complete_from_origin(
        &self,
        key: &Key,
        slot: Slot,
        role: LoadRole,
        start: LoadStart,
        outcome: Result<OriginValue, Error>,
        completion: LoadCompletion,
    ) -> FlightResult {
        let (attached, config, now) = (completion.is_attached(), self.0.cache.config(), self.now());
        let OriginValue { value, ttl } = match outcome {
            Ok(outcome) => outcome,
            Err(error) => {
                if attached && error.withdraws_key() {
                    self.0.cache.store().remove_if(key.as_bytes(), |hit| config.is_withdrawn_by_refusal(hit));
                }
                return self.0.cache.fail_flight(error);
            }
        };
        self.0.cache.stats().loads.of(source(role)).add(1);
        // A load that returns the same bytes keeps the old version, even if the origin adds metadata (V3).
        let version = match self.0.cache.store().version_of(key.as_bytes(), value.as_deref(), now) {
            Some(version) => version,
            None if attached => self.0.cluster.next_version(),
            // Use the load's start time, so that a write that superseded the load has the greater version.
            None => Version::new(start.timestamp, self.0.cluster.identity().incarnation()),
        };
        let ttl = if value.is_some() { ttl } else { self.0.origin.limit_negative_ttl(ttl) };
        let ttl = self.0.cache.effective_ttl(value.is_some(), ttl.map(|ttl| self.0.cache.jittered(ttl)));
        let outlasted_ttl = ttl.filter(|ttl| !ttl.is_zero() && start.moment + *ttl <= now);
        if let (Some(ttl), Some(origin)) = (outlasted_ttl, self.0.origin.get()) {
            origin.log.load_outlasted_ttl(now.since(start.moment), ttl);
        }
        let (value, ttl) = config.apply_expiry(value, ttl);
        let expires_at = ttl.map_or(Moment::NEVER, |ttl| start.moment + ttl);
        let (tier, fresh_until, keep_until) = if role == LoadRole::Owner {
            (Tier::Main, expires_at.min(start.valid_until), expires_at + config.retention_past_ttl(value.as_ref()))
        } else {
            (Tier::StandIn, expires_at, expires_at.min(start.moment + config.hot_lease))
        };
        let keep_until = keep_until.min(start.valid_until);
        // A value's tags show whether an invalidation during the load applies to it. "Not found" has no tags, so any
        // invalidation may apply.
        let can_check_marks = value.is_some() || start.mark_epoch == self.0.marks.epoch();
        let keep = attached
            && can_check_marks
            && (role == LoadRole::Owner || role == LoadRole::StandIn && now < keep_until)
            && (ttl != Some(Duration::ZERO) || role == LoadRole::Owner && must_revalidate(value.as_ref()))
            && self.0.journal.newest_version(key).is_none()
            && start.is_cacheable
            && !self.0.origin.may_be_alias(key)
            && self.0.write_state.is_cacheable(key);
        let stored = keep && {
            let meta = Meta { slot, tier, version, load_start: start.timestamp, fresh_until, keep_until };
            matches!(self.0.cache.store().insert(key.as_bytes(), value.clone(), meta), Inserted::Stored)
        };
        if role == LoadRole::Owner && value.is_some() {
            self.0.cache.events().loaded(key);
        }
        if attached && role == LoadRole::Owner && !stored {
            // The old entry is superseded and must not be served stale later.
            self.0.cache.store().remove(key.as_bytes());
        }
        FlightResult::Fetched(FetchedValue {
            is_private: ttl == Some(Duration::ZERO) && value.as_ref().is_some_and(|value| value.reuse().no_store),
            value,
            version: Some(version),
            load_start: start.timestamp,
            fresh_until,
            source: source(role),
            stored: stored && now < keep_until && outlasted_ttl.is_none(),
        })
    }

    /// Completes a flight in a group without an origin after the previous owner has departed or lacks the key.
    pub(in crate::group) fn complete_as_lost(&self, key: &Key, slot: Slot, _: LoadCompletion) -> FlightResult {
        self.0.handoff.mark_lost(key, slot);
        self.0
            .admission
            .recheck_before_load(key, slot, LoadRole::Owner, None)
            .unwrap_or_else(|| FlightResult::Fetched(self.0.cache.not_found_value()))
    }

    /// Completes a flight with the value of an unflushed record.
    pub(in crate::group) fn complete_from_record(
        &self,
        (key, slot, role): (&Key, Slot, LoadRole),
        start: LoadStart,
        record: Record,
        completion: LoadCompletion,
    ) -> FlightResult {
        let attached = completion.is_attached();
        let Record { id, change, ttl, .. } = record;
        let value = match change {
            Change::Put(value) => Some(alias::take_spelling(value).0),
            Change::Delete => None,
        };
        // Count the ttl and age from this lookup, not from the write. An invalidation since the write does not apply,
        // because the journal still has the key's true value.
        let ttl = self.0.cache.effective_ttl(value.is_some(), ttl.filter(|_| value.is_some()));
        let fresh_until = ttl.map_or(Moment::NEVER, |ttl| start.moment + ttl);
        let (version, load_start) = (id.version, start.timestamp);
        // A stand-in does not cache the value, because a newer record may arrive at any time.
        let stored = attached && role == LoadRole::Owner && ttl != Some(Duration::ZERO) && {
            let meta = Meta { slot, tier: Tier::Main, version, load_start, fresh_until, keep_until: fresh_until };
            matches!(self.0.cache.store().insert(key.as_bytes(), value.clone(), meta), Inserted::Stored)
        };
        if attached && role == LoadRole::Owner && !stored {
            self.0.cache.store().remove(key.as_bytes());
        }
        let source = source(role);
        FlightResult::Fetched(FetchedValue {
            value,
            version: Some(version),
            load_start,
            fresh_until,
            source,
            stored,
            is_private: false,
        })
    }
}

/// A refresh outlives its request, and must not keep the request's span open. So its own span only follows from it.
fn refresh_span(group: &str) -> Span {
    let Some(request) = Span::current().id() else { return Span::none() };
    let span = tracing::info_span!(parent: None, "larder.refresh", group);
    span.follows_from(request);
    span
}

pub(in crate::group) fn source(role: LoadRole) -> Source {
    match role {
        LoadRole::Owner | LoadRole::NonOwner => Source::Origin,
        LoadRole::StandIn => Source::StandIn,
    }
}
