//! Loads: what a flight to the origin does, as the key's owner or in its place.

use std::{
    pin::{Pin, pin},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::time::{Instant, timeout_at};

use super::{
    FetchedValue, FlightResult, Group, JoinedFlight, LoadLock,
    behind::incomplete_replica_error,
    circuit_breaker::LoadAdmission,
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

/// How long callers may join a load at least whose key is being claimed: they come in bursts.
const JOIN_WINDOW_MIN: Duration = Duration::from_millis(50);

/// In which part a node loads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LoadRole {
    /// The key's owner: keeps the value as long as the group says.
    Owner,
    /// The stand-in of an owner that can't be reached: keeps it for `hot_lease` at most (rule S1).
    StandIn,
    /// Asked for a key that isn't its own, over a transport whose askers can't be told so: keeps nothing.
    NonOwner,
}

/// A flight to the origin that is led here.
pub(super) struct PendingLoad {
    pub(super) leader: Leader<FlightResult>,
    pub(super) key: Key,
    pub(super) slot: Slot,
}

/// What a flight's work brings.
enum LoadOutcome {
    /// Its end.
    Finished(FlightResult),
    /// What the node that had the slot before held.
    FromHandoff(TransferredEntry),
    /// That this node is gone, and nobody else has the value.
    Lost,
    /// What its owner has taken down and the origin does not have yet.
    FromRecord(LoadStart, Record),
    /// What another node that may load the key had loaded.
    FromPeer(TransferredEntry),
    /// What the origin said.
    FromOrigin(LoadStart, Result<OriginValue, Error>),
}

/// When a load began, on both clocks.
#[derive(Clone, Copy)]
pub(super) struct LoadStart {
    pub(super) moment: Moment,
    pub(super) timestamp: HybridTime,
    /// Until when what it brings may be answered with.
    valid_until: Moment,
    /// How often [marks were raised](Group::mark_epoch) before.
    mark_epoch: u64,
}

impl Group {
    /// Joins the load of a key, or leads one.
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

    /// Loads a key anew while `hit` is served, unless that is under way.
    pub(super) fn refresh_in_background(&self, key: &[u8], hit: &Hit) {
        let Ok(key) = Key::copy_from(key) else { return };
        // Each hit would begin another one in vain.
        if self.0.origin.as_ref().is_some_and(|origin| origin.would_reject(&key)) {
            return;
        }
        let hard_deadline = Instant::now() + self.0.settings.get().hard_timeout;
        if let Ok((Some(leader), JoinedFlight { waiter, .. })) = split_join(self.0.loads.join(&key, hard_deadline)) {
            let pending = PendingLoad { leader, key, slot: hit.meta().slot };
            let load = self.boxed_load(pending, LoadRole::Owner, Some(hit.meta().load_start));
            tokio::spawn(async move {
                // A refresh is an ordinary flight; this is the one who waits for it.
                let _served_from_the_store = tokio::join!(load, waiter.wait());
            });
        }
    }

    /// A load for a task of its own. In a box, as a task moves its future several times, and this one is several kilobytes long.
    fn boxed_load(&self, pending: PendingLoad, role: LoadRole, replaces: Option<HybridTime>) -> BoxFuture<'static, ()> {
        Box::pin(self.clone().load(pending, role, replaces))
    }

    /// A flight's work: clearance, the slot's claim, a second look, the node that had the slot before, the load's lock, the origin, the
    /// landing.
    /// `replaces` is the load start of the value that this load is to renew, if it is to renew one that is still fresh.
    async fn load(self, pending: PendingLoad, role: LoadRole, replaces: Option<HybridTime>) {
        let PendingLoad { leader, key, slot } = pending;
        let (started_at, mark_epoch) = (self.now(), self.mark_epoch());
        let pause_count = self.0.node.doubt_count();
        // Let go after the landing, so that who has it next finds what landed.
        let mut lock = None;
        let mut coverage = None;
        // Others may write the key meanwhile: callers that come later than a lease load it anew.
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
        // In their place from the start: this future is moved with all that it awaits, and each that takes another by value has it twice.
        let prepared = {
            let work = pin!(async {
                let latest_deadline = leader.deadline().unwrap_or_else(Instant::now);
                if role == LoadRole::Owner {
                    if let Err(error) = self.wait_for_proof(slot, key.as_bytes(), latest_deadline).await {
                        return Err(LoadOutcome::Finished(self.fail_flight(error)));
                    }
                    self.0.node.wait_until_claimed(slot).await;
                    // What may be elsewhere is not "not found".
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
                // Before anybody else is asked (rule B3).
                let start = self.stamp_load_start();
                match self.read_record(&key).await {
                    // One that was kept for another has been overtaken: whoever had it told the owner of it.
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
                        // What may be elsewhere is not "not found".
                        PeekResult::Unknown | PeekResult::Unreachable if !self.has_origin() => {
                            let message = "the node that had the key before does not say what it has: try again";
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
                    // If something is held all the same, it did not count when this node looked, as it may have stood still: it looks anew.
                    let is_cached = self.peek_main(&key).is_some_and(|hit| self.now() < hit.meta().fresh_until);
                    let result =
                        if is_cached { FlightResult::Reroute } else { FlightResult::Fetched(self.not_found_value()) };
                    return Err(LoadOutcome::Finished(result));
                }
                let admitted = match self.admit_load(&key) {
                    Ok(admitted) => admitted,
                    Err(error) => return Err(LoadOutcome::Finished(self.fail_flight(error))),
                };
                match self.acquire_load_lock(&key).await {
                    Ok(None) => {}
                    Ok(Some(locked)) => {
                        let locked = lock.insert(locked);
                        // Whoever had it before may have brought the value here, or elsewhere.
                        if let Some(result) = self.recheck_before_load(&key, slot, role, replaces) {
                            return Err(LoadOutcome::Finished(result));
                        }
                        // What another has loaded since may be older than what this node has copies of.
                        if replaces.is_none()
                            && coverage.is_none()
                            && let Some(found) = self.peek_recent_loaders(&key, slot, locked, started_at).await
                        {
                            return Err(LoadOutcome::FromPeer(found));
                        }
                    }
                    Err(error) => return Err(LoadOutcome::Finished(self.fail_flight(error))),
                }
                self.acquire_flight_permit(admitted, || leader.deadline())
                    .await
                    .map_err(|error| LoadOutcome::Finished(self.fail_flight(error)))
            });
            run_and_seal_at(seal_at, &leader, pin!(leader.unless_abandoned(work))).await
        };
        let outcome = match prepared {
            None => None,
            Some(Err(early_outcome)) => Some(early_outcome),
            // Later callers join this load, and its value is kept, also if all have left for whom it was begun. A load under a lock ends with its callers.
            Some(Ok(_)) if lock.is_none() && !leader.keep_alive() => None,
            Some(Ok(permit)) => {
                let until = coverage.as_ref().map_or(Moment::NEVER, |coverage| coverage.until);
                let start = LoadStart { valid_until: until, ..self.stamp_load_start() };
                // The origin goes on if everybody leaves, and so does this: else it would have more to do than it is allowed.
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
                    // Where there is no origin, it is known exactly how old the value is.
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

    /// What a flight comes to, if this node could prove to the end that it has the key, where the group demands it (rule A2), and, as
    /// a stand-in, had all that was written: whoever joined it did so before (rule S1).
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

    /// What a group without an origin finds where there is nothing.
    pub(super) fn not_found_value(&self) -> FetchedValue {
        let load_start = self.0.node.next_version().reading();
        let (value, version, fresh_until) = (None, None, Moment::NEVER);
        FetchedValue { value, version, load_start, fresh_until, source: Source::Origin, stored: false }
    }

    /// What the origin has of a key. It is asked to the end, also if this is dropped.
    pub(super) async fn read_uncached(&self, key: &Key, deadline: Instant) -> Result<Option<Value>, Error> {
        let permit = self.acquire_load_permit(self.admit_load(key)?, deadline).await?;
        let (group, key) = (self.clone(), key.clone());
        let request = tokio::spawn(async move { group.load_from_origin(permit, &key).await });
        request
            .await
            .map_err(|_| wait_error(WaitError::LeaderLost))?
            .map(|outcome| outcome.value)
            .map_err(Error::without_origin_backoff)
    }

    /// Whether the origin may be asked for a key, which it may not for a moment if that failed.
    fn admit_load(&self, key: &Key) -> Result<LoadAdmission, Error> {
        self.0.origin.as_ref().map_or(Ok(LoadAdmission::Load), |origin| origin.admit(key))
    }

    /// Waits for its turn to load something, for callers that have time until then.
    async fn acquire_load_permit(&self, admitted: LoadAdmission, deadline: Instant) -> Result<LoadPermit, Error> {
        let Some(origin) = &self.0.origin else { return Err(unreachable_error("the group has no origin")) };
        let hard_deadline = Instant::now() + self.0.settings.get().hard_timeout;
        origin.acquire_load_permit(admitted, deadline.min(hard_deadline)).await
    }

    /// The same for a flight. Callers that joined it meanwhile may have more time than those before.
    async fn acquire_flight_permit(
        &self,
        admitted: LoadAdmission,
        latest_deadline: impl Fn() -> Option<Instant>,
    ) -> Result<LoadPermit, Error> {
        let mut deadline = latest_deadline().unwrap_or_else(Instant::now);
        loop {
            match self.acquire_load_permit(admitted, deadline).await {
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

    /// Loads the keys of several flights, in batches as large as the loader takes.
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

    /// What [`load`](Self::load) does, for several flights in one request.
    async fn run_batch_load(self, batch: Vec<PendingLoad>) {
        // If this node stood still, others may have acted for these keys: what it knows of them counts from here on.
        self.0.node.confirm_membership().await;
        let pause_count = self.0.node.doubt_count();
        // Where one key is admitted as a probe, the others go along: it is one request.
        let (mut ready, mut admitted) = (Vec::with_capacity(batch.len()), LoadAdmission::Load);
        for pending in batch {
            // One that has to wait for clearance, or to look elsewhere first, would hold up all others: it goes on its own.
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
                    if admitted == LoadAdmission::Probe { Ok(admitted) } else { self.admit_load(&pending.key) };
                match admission {
                    Ok(admission) => {
                        admitted = admission;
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
            permit = self.acquire_flight_permit(admitted, latest_deadline) => permit,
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

    /// What [`load_from_origin`](Self::load_from_origin) does, for several flights in one request.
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

    /// Whether a load may have read what is being written to the origin right now. That has a version already, which the store gets with the end
    /// of the write: a caller that was told another could not make a write depend on it. So who waits looks again, and waits for the write.
    fn may_have_raced_with_write(&self, key: &Key, loaded: &Result<OriginValue, Error>) -> bool {
        let found = matches!(loaded, Ok(OriginValue { value: Some(_), .. }));
        found && self.writes_through() && self.0.loads.is_committing(key)
    }

    /// This node is about to answer as the owner of what it has loaded since its [`doubt_count`](crate::Node::doubt_count) were so many (rule A1).
    /// If it has not been sure all the time that it is, others may have acted in its place, and who joined the load meanwhile has to look for
    /// the owner again. Whether it was not: somebody else may have found that out before this load ended.
    async fn check_for_pause(&self, pause_count: u64) -> bool {
        let node = &self.0.node;
        let is_confirmed = node.contact().is_confirmed(|| self.now());
        if !is_confirmed {
            node.confirm_membership().await;
        }
        !is_confirmed || node.doubt_count() != pause_count
    }

    /// Why there is nothing to load after all, if so.
    ///
    /// The second look in the store: between this caller's first look and its boarding, another flight may have landed. And
    /// the look at the view comes after the boarding, so that a change of owner either shows here or finds this flight in
    /// the table and detaches it.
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
            // What has been written since is in a record.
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

    /// What the store holds of the key, for an origin that can say that nothing changed.
    fn value_to_revalidate(&self, key: &Key) -> Option<Value> {
        let hit = self.0.store.peek(key.as_bytes(), self.now())?;
        hit.into_value().filter(|value| value.validator().is_some())
    }

    /// The end of a load: decides what is kept, keeps it, and says what the waiters get. Runs in one step with the end of the
    /// flight: `attached` says that nothing has overtaken the key until then.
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
        // A load that brings the same bytes keeps the version (rule V3), also where the origin says more of them than a writer did.
        let same = cached.filter(|hit| hit.bytes() == value.as_deref());
        let version = match same {
            Some(hit) => hit.meta().version,
            None if attached => self.0.node.next_version(),
            // A write may have replaced what was read, and has a greater version.
            None => Version::new(start.timestamp, self.0.node.identity().incarnation()),
        };
        let ttl = self.effective_ttl(role, value.is_some(), ttl.map(|ttl| self.jittered(ttl)));
        let fresh_until = ttl.map_or(Moment::NEVER, |ttl| start.moment + ttl).min(start.valid_until);
        // The tags of a value tell whether a mark that was raised since the load began makes it void. "Not found" has no tags.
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
            // What this load has overtaken must not be served as stale later.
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

    /// How long what was loaded is fresh, from the start of its load; `None`: without an end. A ttl that was `explicit_ttl` for the key counts as it is.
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

/// Does a flight's work; nobody joins it later than `seal_at`. Where this node is not the key's owner, what it brings may be as old as its
/// beginning, and this node doesn't hear of what is written meanwhile: it closes after `hot_lease` (rule S1).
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
