//! Loads keys from the origin, as their owner or as a stand-in.

use std::{
    pin::{Pin, pin},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::time::{Instant, timeout_at};

use super::{
    FetchedValue, FlightResult, Group, JoinedFlight, LoadLock,
    behind::incomplete_replica_error,
    circuit_breaker::BreakerVerdict,
    handoff::{PeekResult, TransferredEntry},
    origin::{LoadContext, LoadPermit, OriginValue},
    retention::must_revalidate,
    split_join,
    strong::no_authority_error,
    unreachable_error, wait_error,
};
use crate::{
    Error, ErrorKind, Key, Moment, Value, Version,
    behind::{CoverageLease, Record},
    claim::SlotPhase,
    flight::{Leader, WaitError},
    placement::Slot,
    stats::Source,
    store::{Hit, Inserted, Meta, Tier},
    version::HybridTime,
    view::KeyRoute,
};

/// The minimum time that a load stays open to new callers while its slot is being claimed, so that a burst shares one
/// load.
const JOIN_WINDOW_MIN: Duration = Duration::from_millis(50);

/// The role in which a node loads a key. It determines how long the value is cached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LoadRole {
    /// The key's owner, which caches the value for the full ttl.
    Owner,
    /// The stand-in for an unreachable owner, which caches the value for at most `hot_lease` (S1).
    StandIn,
    /// A non-owner that received the request over a transport without redirects. It caches nothing.
    NonOwner,
}

/// A new flight to the origin whose load has yet to run.
pub(super) struct PendingLoad {
    pub(super) leader: Leader<FlightResult>,
    pub(super) key: Key,
    pub(super) slot: Slot,
}

/// The outcome of a load, before it is cached and delivered to the waiters.
enum LoadOutcome {
    /// A final result, with nothing to cache.
    Finished(FlightResult),
    /// An entry from the slot's previous owner.
    FromHandoff(TransferredEntry),
    /// The previous owner has departed and had the only copy.
    Lost,
    /// An unflushed write-behind record.
    FromRecord(LoadStart, Record),
    /// A value that a peer had already loaded under the load lock.
    FromPeer(TransferredEntry),
    /// The origin's response.
    FromOrigin(LoadStart, Result<OriginValue, Error>),
}

/// When a load started, on the monotonic and the hybrid clock.
#[derive(Clone, Copy)]
pub(super) struct LoadStart {
    pub(super) moment: Moment,
    pub(super) timestamp: HybridTime,
    /// The loaded value must not be served after this time.
    valid_until: Moment,
    /// The value of [`Group::mark_epoch`] when the load started.
    mark_epoch: u64,
}

impl Group {
    /// Joins the load of `key` that is in flight, or starts a new one.
    pub(super) fn join_load(
        &self,
        key: &Key,
        slot: Slot,
        role: LoadRole,
        deadline: Instant,
    ) -> Result<JoinedFlight, Error> {
        let (leader, joined) = split_join(self.0.loads.join(key, deadline))?;
        if let Some(leader) = leader {
            let pending = PendingLoad { leader, key: key.clone(), slot };
            tokio::spawn(self.boxed_load(pending, role, None));
        }
        Ok(joined)
    }

    /// Reloads `key` in the background while `hit` is served, unless a load is already in flight.
    pub(super) fn refresh_in_background(&self, key: &[u8], hit: &Hit) {
        let Ok(key) = Key::copy_from(key) else { return };
        // During a backoff, every hit would otherwise start a load that is rejected.
        if self.0.origin.as_ref().is_some_and(|origin| origin.would_reject(&key)) {
            return;
        }
        let hard_deadline = Instant::now() + self.0.settings.get().hard_timeout;
        if let Ok((Some(leader), JoinedFlight { waiter, .. })) = split_join(self.0.loads.join(&key, hard_deadline)) {
            let pending = PendingLoad { leader, key, slot: hit.meta().slot };
            let load = self.boxed_load(pending, LoadRole::Owner, Some(hit.meta().load_start));
            tokio::spawn(async move {
                // A flight without waiters is abandoned, so the refresh acts as its own waiter.
                let _served_from_the_store = tokio::join!(load, waiter.wait());
            });
        }
    }

    /// Boxes a load for spawning. The future is several kilobytes large, and spawning moves it several times.
    fn boxed_load(&self, pending: PendingLoad, role: LoadRole, replaces: Option<HybridTime>) -> BoxFuture<'static, ()> {
        Box::pin(self.clone().load(pending, role, replaces))
    }

    /// Runs a load. Waits for clearance and for the slot's claim, checks the store again, tries the previous owner,
    /// takes the load lock, calls the origin, and completes the flight.
    ///
    /// For a refresh, `replaces` is the load start of the cached value.
    async fn load(self, pending: PendingLoad, role: LoadRole, replaces: Option<HybridTime>) {
        let PendingLoad { leader, key, slot } = pending;
        let (started_at, mark_epoch) = (self.now(), self.mark_epoch());
        let pause_count = self.0.node.doubt_count();
        // Released only after the flight completes, so that the lock's next holder finds the value.
        let mut lock = None;
        let mut coverage = None;
        // Unless this node is the active owner, it can miss writes. Callers that arrive more than a lease later must
        // start a new load.
        let lease = self.0.settings.get().hot_lease;
        let seal_at = match role {
            LoadRole::Owner
                if matches!(self.0.node.phase(slot, key.as_bytes()), SlotPhase::Active | SlotPhase::GracePeriod) =>
            {
                None
            }
            LoadRole::Owner => Some(Instant::now() + lease.max(JOIN_WINDOW_MIN)),
            LoadRole::StandIn | LoadRole::NonOwner => Some(Instant::now() + lease),
        };
        // Pin the futures in place. Passing one by value would store it twice and enlarge this future.
        let prepared = {
            let work = pin!(async {
                let latest_deadline = leader.deadline().unwrap_or_else(Instant::now);
                if role == LoadRole::Owner {
                    if let Err(error) = self.wait_for_proof(slot, key.as_bytes(), latest_deadline).await {
                        return Err(LoadOutcome::Finished(self.fail_flight(error)));
                    }
                    self.0.node.wait_until_claimed(slot).await;
                    // Wait for the claim instead of reporting "not found": the previous owner may have the value.
                    if !self.has_origin() && self.0.node.phase(slot, key.as_bytes()) == SlotPhase::ReadOnly {
                        self.0.node.wait_until_active(slot, key.as_bytes()).await;
                    }
                    if let Err(error) = self.wait_for_records(slot, key.as_bytes(), latest_deadline).await {
                        return Err(LoadOutcome::Finished(self.fail_flight(error)));
                    }
                } else if self.writes_behind() {
                    coverage = self.replica_coverage(slot, role);
                    if coverage.is_none() {
                        return Err(LoadOutcome::Finished(self.fail_flight(incomplete_replica_error())));
                    }
                }
                if let Some(result) = self.recheck_before_load(&key, slot, role, replaces) {
                    return Err(LoadOutcome::Finished(result));
                }
                // An unflushed record is authoritative, so check it before any peer or the origin (B3).
                let start = self.stamp_load_start();
                match self.read_record(&key).await {
                    // A replica that was stored for a different owner may be outdated: the current owner has taken that
                    // record over.
                    Ok(Some(record))
                        if coverage.as_ref().is_some_and(|coverage| !coverage.is_pending_replica(&record)) =>
                    {
                        return Err(LoadOutcome::Finished(self.fail_flight(incomplete_replica_error())));
                    }
                    Ok(Some(record)) => return Err(LoadOutcome::FromRecord(start, record)),
                    Ok(None) => {}
                    Err(error) => return Err(LoadOutcome::Finished(self.fail_flight(error))),
                }
                if role == LoadRole::Owner && replaces.is_none() {
                    match self.peek_previous_owner(&key, slot).await {
                        PeekResult::Found(transferred) => return Err(LoadOutcome::FromHandoff(transferred)),
                        // The previous owner may have the value, so "not found" could be wrong.
                        PeekResult::Unknown | PeekResult::Unreachable if !self.has_origin() => {
                            let message = "the key's previous owner did not respond: try again";
                            return Err(LoadOutcome::Finished(self.fail_flight(unreachable_error(message))));
                        }
                        PeekResult::Departed if !self.has_origin() => return Err(LoadOutcome::Lost),
                        PeekResult::Closed
                        | PeekResult::NotHeld
                        | PeekResult::Departed
                        | PeekResult::Unreachable
                        | PeekResult::Unknown => {}
                    }
                }
                if !self.has_origin() {
                    // A fresh entry here was skipped above because this node may have been paused. Retry the lookup.
                    let is_cached = self.peek_main(&key).is_some_and(|hit| self.now() < hit.meta().fresh_until);
                    let result =
                        if is_cached { FlightResult::Reroute } else { FlightResult::Fetched(self.not_found_value()) };
                    return Err(LoadOutcome::Finished(result));
                }
                let verdict = match self.check_breaker(&key) {
                    Ok(verdict) => verdict,
                    Err(error) => return Err(LoadOutcome::Finished(self.fail_flight(error))),
                };
                match self.acquire_load_lock(&key).await {
                    Ok(None) => {}
                    Ok(Some(locked)) => {
                        let locked = lock.insert(locked);
                        // The lock's previous holder may have loaded the value, on this node or on a peer.
                        if let Some(result) = self.recheck_before_load(&key, slot, role, replaces) {
                            return Err(LoadOutcome::Finished(result));
                        }
                        // A peer's value may be older than this node's cached entry or replicas.
                        if replaces.is_none()
                            && coverage.is_none()
                            && let Some(found) = self.peek_recent_loaders(&key, slot, locked, started_at).await
                        {
                            return Err(LoadOutcome::FromPeer(found));
                        }
                    }
                    Err(error) => return Err(LoadOutcome::Finished(self.fail_flight(error))),
                }
                self.acquire_flight_permit(verdict, || leader.deadline())
                    .await
                    .map_err(|error| LoadOutcome::Finished(self.fail_flight(error)))
            });
            run_and_seal_at(seal_at, &leader, pin!(leader.unless_abandoned(work))).await
        };
        let outcome = match prepared {
            None => None,
            Some(Err(early_outcome)) => Some(early_outcome),
            // From here on the load stays joinable and its value is cached, even if all its callers cancel. A load
            // under a load lock is still abandoned with its last caller.
            Some(Ok(_)) if lock.is_none() && !leader.keep_alive() => None,
            Some(Ok(permit)) => {
                let until = coverage.as_ref().map_or(Moment::NEVER, |coverage| coverage.until);
                let start = LoadStart { valid_until: until, ..self.stamp_load_start() };
                // The origin keeps working if all callers cancel, so keep waiting and hold the permit. Otherwise its
                // concurrency limit would be exceeded.
                let request = pin!(async {
                    let mut request = pin!(self.load_from_origin(permit, &key));
                    tokio::select! {
                        biased;
                        loaded = &mut request => return loaded,
                        () = leader.abandoned(), if lock.is_some() => drop(lock.take()),
                    }
                    request.await
                });
                Some(LoadOutcome::FromOrigin(start, run_and_seal_at(seal_at, &leader, request).await))
            }
        };
        let was_paused = role == LoadRole::Owner && self.check_for_pause(pause_count).await;
        let verify = |result, attached: bool| match self.verify_authority(slot, role, coverage.as_ref(), result) {
            FlightResult::Fetched(_) if was_paused && !attached => FlightResult::Reroute,
            result => result,
        };
        match outcome {
            None => {}
            Some(LoadOutcome::Finished(result)) => leader.complete(|attached| verify(result, attached)),
            Some(LoadOutcome::FromHandoff(transferred)) => {
                leader.complete(|attached| {
                    // Without an origin the value's age is exact, so it cannot escape an invalidation mark.
                    let attached = attached && (mark_epoch == self.mark_epoch() || !self.has_origin());
                    let result = self.complete_from_handoff(&key, slot, transferred, attached);
                    verify(result, attached)
                });
            }
            Some(LoadOutcome::Lost) => {
                leader.complete(|attached| verify(self.complete_as_lost(&key, slot), attached));
            }
            Some(LoadOutcome::FromRecord(start, record)) => {
                leader.complete(|attached| {
                    let result = self.complete_from_record((&key, slot, role), start, record, attached);
                    verify(result, attached)
                });
            }
            Some(LoadOutcome::FromPeer(found)) => {
                leader.complete(|attached| {
                    let attached = attached && mark_epoch == self.mark_epoch();
                    let result = self.complete_from_peer(&key, slot, role, found, attached);
                    verify(result, attached)
                });
            }
            Some(LoadOutcome::FromOrigin(start, loaded)) => {
                let raced_with_write = role == LoadRole::Owner && self.may_have_raced_with_write(&key, &loaded);
                leader.complete(|attached| {
                    let result = self.complete_from_origin(&key, slot, role, start, loaded, attached);
                    if raced_with_write && !attached { FlightResult::Reroute } else { verify(result, attached) }
                });
            }
        }
    }

    /// Turns a fetched value into an error if this node may no longer serve it. The owner in a strong group still needs
    /// its proof (A2), and a stand-in still needs a complete set of records (S1). One check covers all waiters, since
    /// they joined earlier.
    fn verify_authority(
        &self,
        slot: Slot,
        role: LoadRole,
        coverage: Option<&CoverageLease>,
        result: FlightResult,
    ) -> FlightResult {
        match result {
            FlightResult::Fetched(_) if role == LoadRole::Owner && !self.is_proven(slot) => {
                self.fail_flight(no_authority_error())
            }
            FlightResult::Fetched(_) if coverage.is_some_and(|coverage| !self.0.node.is_coverage_valid(coverage)) => {
                self.fail_flight(incomplete_replica_error())
            }
            result => result,
        }
    }

    /// Returns the "not found" result of a group without an origin.
    pub(super) fn not_found_value(&self) -> FetchedValue {
        let load_start = self.0.node.next_version().reading();
        let (value, version, fresh_until) = (None, None, Moment::NEVER);
        FetchedValue { value, version, load_start, fresh_until, source: Source::Origin, stored: false }
    }

    /// Reads `key` from the origin, bypassing the cache. The request runs to completion even if this future is dropped.
    pub(super) async fn read_uncached(&self, key: &Key, deadline: Instant) -> Result<Option<Value>, Error> {
        let permit = self.acquire_load_permit(self.check_breaker(key)?, deadline).await?;
        let (group, key) = (self.clone(), key.clone());
        let request = tokio::spawn(async move { group.load_from_origin(permit, &key).await });
        request
            .await
            .map_err(|_| wait_error(WaitError::LeaderLost))?
            .map(|outcome| outcome.value)
            .map_err(Error::without_origin_backoff)
    }

    /// Rejects the load if the key or the origin is backing off after failures.
    fn check_breaker(&self, key: &Key) -> Result<BreakerVerdict, Error> {
        self.0.origin.as_ref().map_or(Ok(BreakerVerdict::Load), |origin| origin.admit(key))
    }

    /// Waits for an origin permit until `deadline`, but no longer than `hard_timeout`.
    async fn acquire_load_permit(&self, verdict: BreakerVerdict, deadline: Instant) -> Result<LoadPermit, Error> {
        let Some(origin) = &self.0.origin else { return Err(unreachable_error("the group has no origin")) };
        let hard_deadline = Instant::now() + self.0.settings.get().hard_timeout;
        origin.acquire_load_permit(verdict, deadline.min(hard_deadline)).await
    }

    /// Waits for an origin permit for a flight, retrying if a caller with a later deadline has joined.
    async fn acquire_flight_permit(
        &self,
        verdict: BreakerVerdict,
        latest_deadline: impl Fn() -> Option<Instant>,
    ) -> Result<LoadPermit, Error> {
        let mut deadline = latest_deadline().unwrap_or_else(Instant::now);
        loop {
            match self.acquire_load_permit(verdict, deadline).await {
                Err(error) if error.kind() == ErrorKind::Overloaded && latest_deadline() > Some(deadline) => {
                    deadline = latest_deadline().unwrap_or(deadline);
                }
                permit => return permit,
            }
        }
    }

    async fn load_from_origin(&self, permit: LoadPermit, key: &Key) -> Result<OriginValue, Error> {
        let Some(origin) = &self.0.origin else { return Ok(OriginValue { value: None, ttl: None }) };
        let (config, stats) = (self.config(), &self.0.stats.origin_load);
        let context = LoadContext { config: &config, clock: self.0.node.clock(), stats };
        origin.load(permit, key, self.value_to_revalidate(key), context).await
    }

    /// Spawns the loads of several flights, in the largest batches that the loader accepts.
    pub(super) fn spawn_loads(&self, mut batch: Vec<PendingLoad>) {
        let len_max = self.0.origin.as_ref().map_or(1, |origin| origin.batch_len_max().max(1));
        while !batch.is_empty() {
            let rest = batch.split_off(batch.len().min(len_max));
            let mut part = std::mem::replace(&mut batch, rest);
            if part.len() > 1 {
                tokio::spawn(self.clone().run_batch_load(part));
            } else if let Some(pending) = part.pop() {
                tokio::spawn(self.boxed_load(pending, LoadRole::Owner, None));
            }
        }
    }

    /// Like [`load`](Self::load), but serves several flights with one origin request.
    async fn run_batch_load(self, batch: Vec<PendingLoad>) {
        // If this node was paused, peers may have taken over these keys. Check before relying on local state.
        self.0.node.confirm_membership().await;
        let pause_count = self.0.node.doubt_count();
        // The batch is one request, so a key that is admitted as a probe admits the rest.
        let (mut ready, mut verdict) = (Vec::with_capacity(batch.len()), BreakerVerdict::Load);
        for pending in batch {
            // A key that must wait or check another source first would delay the batch, so it is loaded separately.
            let is_locked = self.0.settings.get().load_lock != LoadLock::Off;
            let is_settled = self.0.node.is_settled_at(pending.slot)
                && self.is_proven(pending.slot)
                && self.has_no_record(&pending.key, pending.slot)
                && !is_locked;
            if !is_settled || pending.leader.cleared().now_or_never().is_none() {
                tokio::spawn(self.boxed_load(pending, LoadRole::Owner, None));
            } else if let Some(result) = self.recheck_before_load(&pending.key, pending.slot, LoadRole::Owner, None) {
                pending.leader.complete(|_| result);
            } else {
                let admission =
                    if verdict == BreakerVerdict::Probe { Ok(verdict) } else { self.check_breaker(&pending.key) };
                match admission {
                    Ok(admission) => {
                        verdict = admission;
                        ready.push(pending);
                    }
                    Err(error) => pending.leader.complete(|_| self.fail_flight(error)),
                }
            }
        }
        if ready.is_empty() {
            return;
        }
        let latest_deadline = || ready.iter().filter_map(|pending| pending.leader.deadline()).max();
        let permit = tokio::select! {
            permit = self.acquire_flight_permit(verdict, latest_deadline) => permit,
            () = all_abandoned(&ready) => return,
        };
        ready.retain(|pending| pending.leader.keep_alive());
        if ready.is_empty() {
            return;
        }
        let start = self.stamp_load_start();
        let loaded = match permit {
            Ok(permit) => self.load_many_from_origin(permit, &ready).await,
            Err(error) => ready.iter().map(|_| Err(error.clone())).collect(),
        };
        let was_paused = self.check_for_pause(pause_count).await;
        for (pending, loaded) in ready.into_iter().zip(loaded) {
            let PendingLoad { leader, key, slot } = pending;
            let raced_with_write = self.may_have_raced_with_write(&key, &loaded);
            leader.complete(|attached| {
                let result = self.complete_from_origin(&key, slot, LoadRole::Owner, start, loaded, attached);
                if (was_paused || raced_with_write) && !attached {
                    return FlightResult::Reroute;
                }
                self.verify_authority(slot, LoadRole::Owner, None, result)
            });
        }
    }

    /// Like [`load_from_origin`](Self::load_from_origin), but loads several keys in one request.
    async fn load_many_from_origin(
        &self,
        permit: LoadPermit,
        flights: &[PendingLoad],
    ) -> Vec<Result<OriginValue, Error>> {
        let Some(origin) = &self.0.origin else { return Vec::new() };
        if let [pending] = flights {
            return vec![self.load_from_origin(permit, &pending.key).await];
        }
        let keys: Vec<Key> = flights.iter().map(|pending| pending.key.clone()).collect();
        let (config, stats) = (self.config(), &self.0.stats.origin_load_many);
        let context = LoadContext { config: &config, clock: self.0.node.clock(), stats };
        origin.load_many(permit, &keys, context).await
    }

    /// Returns whether a load may have read the value of a write-through that is still in flight. The load would report
    /// a different version than the write, which breaks compare-and-set. Its waiters must retry and wait for the write
    /// instead.
    fn may_have_raced_with_write(&self, key: &Key, loaded: &Result<OriginValue, Error>) -> bool {
        let found = matches!(loaded, Ok(OriginValue { value: Some(_), .. }));
        found && self.writes_through() && self.0.loads.is_committing(key)
    }

    /// Confirms that this node is still a member before it serves a loaded value (A1). Returns whether it may have been
    /// paused since [`doubt_count`](crate::Node::doubt_count) was sampled, even if another task noticed first. If so, a
    /// peer may have replaced it, and waiters may have to look up the owner again.
    async fn check_for_pause(&self, pause_count: u64) -> bool {
        let node = &self.0.node;
        let is_confirmed = node.contact().is_confirmed(|| self.now());
        if !is_confirmed {
            node.confirm_membership().await;
        }
        !is_confirmed || node.doubt_count() != pause_count
    }

    /// Checks the ownership and the store again, and returns the flight's result if no load is needed. The second
    /// lookup covers this race:
    ///
    /// 1. Caller A misses the store while B's load is in flight.
    /// 2. B's load stores the value and leaves the flight table.
    /// 3. A finds no flight and starts a new one.
    ///
    /// Ownership is checked after the flight is in the table, so a view change is either visible here or detaches the
    /// flight.
    pub(super) fn recheck_before_load(
        &self,
        key: &Key,
        slot: Slot,
        role: LoadRole,
        replaces: Option<HybridTime>,
    ) -> Option<FlightResult> {
        let now = self.now();
        let has_role = match role {
            LoadRole::Owner => {
                matches!(
                    self.0.node.phase(slot, key.as_bytes()),
                    SlotPhase::Active | SlotPhase::ReadOnly | SlotPhase::GracePeriod
                )
            }
            LoadRole::StandIn | LoadRole::NonOwner => {
                !matches!(self.locate_owner(slot, key.as_bytes()), KeyRoute::Local)
            }
        };
        if !has_role {
            return Some(FlightResult::Reroute);
        }
        let tier = match role {
            LoadRole::Owner => Tier::Main,
            // The record may be newer than the stand-in's cached copy.
            LoadRole::StandIn if self.newest_record_version(key).is_some() => return None,
            LoadRole::StandIn => Tier::StandIn,
            LoadRole::NonOwner => return None,
        };
        let hit = self.0.store.peek(key.as_bytes(), now)?;
        let renewed = replaces.is_none_or(|replaces| hit.meta().load_start > replaces);
        let can_serve =
            hit.meta().tier == tier && (role != LoadRole::Owner || self.can_serve(key.as_bytes(), &hit.meta()));
        (can_serve && now < hit.meta().fresh_until && renewed).then(|| {
            FlightResult::Fetched(FetchedValue {
                version: Some(hit.meta().version),
                load_start: hit.meta().load_start,
                fresh_until: hit.meta().fresh_until,
                value: hit.into_value(),
                source: source(role),
                stored: true,
            })
        })
    }

    fn stamp_load_start(&self) -> LoadStart {
        let mark_epoch = self.mark_epoch();
        LoadStart {
            moment: self.now(),
            timestamp: self.0.node.next_version().reading(),
            valid_until: Moment::NEVER,
            mark_epoch,
        }
    }

    /// Returns the cached value of `key` if it has a validator, so that the origin can reply "unchanged".
    fn value_to_revalidate(&self, key: &Key) -> Option<Value> {
        let hit = self.0.store.peek(key.as_bytes(), self.now())?;
        hit.into_value().filter(|value| value.validator().is_some())
    }

    /// Caches the origin's response if allowed, and returns the result for the waiters. Runs atomically with the
    /// completion of the flight. `attached` is false if a write or view change has superseded the load.
    fn complete_from_origin(
        &self,
        key: &Key,
        slot: Slot,
        role: LoadRole,
        start: LoadStart,
        outcome: Result<OriginValue, Error>,
        attached: bool,
    ) -> FlightResult {
        let OriginValue { value, ttl } = match outcome {
            Ok(outcome) => outcome,
            Err(error) => {
                return self.fail_flight(error);
            }
        };
        self.0.stats.loads.of(source(role)).add(1);
        let cached = self.0.store.peek(key.as_bytes(), self.now()).filter(|hit| hit.meta().tier == Tier::Main);
        // A load that returns the same bytes keeps the old version, even if the origin adds metadata (V3).
        let same = cached.filter(|hit| hit.bytes() == value.as_deref());
        let version = match same {
            Some(hit) => hit.meta().version,
            None if attached => self.0.node.next_version(),
            // Use the load's start time, so that a write that superseded the load has the greater version.
            None => Version::new(start.timestamp, self.0.node.identity().incarnation()),
        };
        let ttl = self.effective_ttl(role, value.is_some(), ttl.map(|ttl| self.jittered(ttl)));
        let fresh_until = ttl.map_or(Moment::NEVER, |ttl| start.moment + ttl).min(start.valid_until);
        // A value's tags show whether an invalidation during the load applies to it. "Not found" has no tags, so any
        // invalidation may apply.
        let can_check_marks = value.is_some() || start.mark_epoch == self.mark_epoch();
        let keep = attached
            && can_check_marks
            && role != LoadRole::NonOwner
            && (ttl != Some(Duration::ZERO) || role == LoadRole::Owner && must_revalidate(value.as_ref()))
            && self.newest_record_version(key).is_none()
            && self.0.uncacheable.is_cacheable(key, || self.now());
        let stored = keep && {
            let (tier, window) = match role {
                LoadRole::Owner => (Tier::Main, self.0.settings.get().retention_past_ttl(value.as_ref())),
                LoadRole::StandIn | LoadRole::NonOwner => (Tier::StandIn, Duration::ZERO),
            };
            let keep_until = fresh_until + window;
            let meta = Meta { slot, tier, version, load_start: start.timestamp, fresh_until, keep_until };
            matches!(self.0.store.insert(key.as_bytes(), value.clone(), meta), Inserted::Stored)
        };
        if attached && role == LoadRole::Owner && !stored {
            // The old entry is superseded and must not be served stale later.
            self.0.store.remove(key.as_bytes());
        }
        FlightResult::Fetched(FetchedValue {
            value,
            version: Some(version),
            load_start: start.timestamp,
            fresh_until,
            source: source(role),
            stored,
        })
    }

    /// Returns how long a value is fresh from the start of its load, or `None` if it never expires. An explicit ttl
    /// overrides the group's and is not jittered here.
    pub(super) fn effective_ttl(
        &self,
        role: LoadRole,
        found: bool,
        explicit_ttl: Option<Duration>,
    ) -> Option<Duration> {
        let config = self.0.settings.get();
        let ttl = match explicit_ttl {
            Some(ttl) => Some(ttl),
            None if !found => Some(config.negative_ttl),
            None => config.ttl.map(|ttl| self.jittered(ttl)),
        };
        match role {
            LoadRole::Owner | LoadRole::NonOwner => ttl,
            LoadRole::StandIn => Some(ttl.map_or(config.hot_lease, |ttl| ttl.min(config.hot_lease))),
        }
    }
}

pub(super) fn source(role: LoadRole) -> Source {
    match role {
        LoadRole::Owner | LoadRole::NonOwner => Source::Origin,
        LoadRole::StandIn => Source::StandIn,
    }
}

/// Runs `work`, and seals the flight if it is still running at `seal_at`. A node that is not the owner sees no writes,
/// so this keeps late callers from getting a value older than `hot_lease` (S1).
async fn run_and_seal_at<T>(
    seal_at: Option<Instant>,
    leader: &Leader<FlightResult>,
    mut work: Pin<&mut impl Future<Output = T>>,
) -> T {
    let Some(seal_at) = seal_at else { return work.await };
    match timeout_at(seal_at, &mut work).await {
        Ok(done) => done,
        Err(_) => {
            leader.seal();
            work.await
        }
    }
}

async fn all_abandoned(batch: &[PendingLoad]) {
    for pending in batch {
        pending.leader.abandoned().await;
    }
}
