//! [`LoadCompleter`]: the final check of a load, which caches its value and decides what the waiters get.

use std::{sync::Arc, time::Duration};

use super::{
    GroupAdmission,
    read::{AdmittedLoad, LoadConditions, PauseCheck, PendingLoad},
};
use crate::{
    Change, Error, Key, Moment, Version,
    cluster::Cluster,
    group::{
        alias,
        answer::FetchedValue,
        cache::{LocalCache, must_revalidate},
        fetch::{FlightResult, LoadRole},
        journal::GroupJournal,
        marks::GroupMarks,
        moves::GroupMoves,
        origin_calls::OriginCalls,
        write_state::WriteState,
    },
    message::{PeerEntry, Record},
    origin::OriginValue,
    ownership::{SlotGate, SlotPhase},
    placement::Slot,
    stats::Source,
    store::{Inserted, Meta, Tier},
    types::HybridTime,
};

/// How long after its removal a dead owner's last write may reach the origin without being hidden by a load. A silent
/// owner's writes have about as long, because it is removed that much later.
const LATE_WRITE_TIME: Duration = Duration::from_secs(4);

/// How long before it removes a dead owner a node may get one of its slots, from a node that has removed it sooner.
const REMOVAL_SKEW_MAX: Duration = Duration::from_secs(2);

/// The outcome of a load, before it is cached and delivered to the waiters.
pub(in crate::group) enum LoadOutcome {
    /// A final result, with nothing to cache.
    Finished(FlightResult),
    /// An unflushed write-behind record.
    FromRecord(AdmittedLoad, LoadStart, Record),
    /// A value that a peer had already loaded under the load lock, and the time from which its ttl counts.
    FromPeer(AdmittedLoad, (PeerEntry, Moment)),
    /// The origin's response, or the error that kept the load from being sent.
    FromOrigin(AdmittedLoad, LoadStart, Result<OriginValue, Error>),
}

/// When a load started, on the monotonic and the hybrid clock.
#[derive(Clone, Copy)]
pub(in crate::group) struct LoadStart {
    pub(in crate::group) moment: Moment,
    pub(in crate::group) timestamp: HybridTime,
    /// The loaded value must not be served after this time.
    valid_until: Moment,
    /// The value of `GroupMarks::epoch` when the load started.
    mark_epoch: u64,
    /// False if a write with an unknown outcome could still reach the origin when the load started (P3).
    pub(in crate::group) is_cacheable: bool,
}

pub(in crate::group) struct LoadCompleter {
    cluster: Arc<Cluster>,
    gate: Arc<SlotGate>,
    cache: Arc<LocalCache>,
    origin: Arc<OriginCalls>,
    journal: Arc<GroupJournal>,
    marks: Arc<GroupMarks>,
    moves: Arc<GroupMoves>,
    write_state: Arc<WriteState>,
    admission: Arc<GroupAdmission>,
}

impl LoadCompleter {
    pub(in crate::group) fn new(admission: &Arc<GroupAdmission>, origin: &Arc<OriginCalls>) -> Self {
        Self {
            cluster: admission.cluster.clone(),
            gate: admission.gate.clone(),
            cache: admission.cache.clone(),
            origin: origin.clone(),
            journal: admission.journal.clone(),
            marks: admission.marks.clone(),
            moves: admission.moves.clone(),
            write_state: admission.write_state.clone(),
            admission: admission.clone(),
        }
    }

    pub(in crate::group) fn stamp_load_start(&self) -> LoadStart {
        let mark_epoch = self.marks.epoch();
        LoadStart {
            moment: self.cache.now(),
            timestamp: self.cluster.next_version().reading(),
            valid_until: Moment::NEVER,
            mark_epoch,
            is_cacheable: true,
        }
    }

    /// Like [`stamp_load_start`](Self::stamp_load_start), with the limits on caching that apply to a single key now.
    pub(in crate::group) fn stamp_origin_load(
        &self,
        load: &PendingLoad,
        role: LoadRole,
        conditions: &LoadConditions,
    ) -> LoadStart {
        let start = self.stamp_load_start();
        // During a late claim, an entry is served until it is a lease old (C4). A clock that is ahead hides its age.
        let is_ageless = role == LoadRole::Owner
            && self.gate.phase(load.slot, load.key.as_bytes()) == SlotPhase::ReadOnly
            && start.timestamp.wall_ms() > self.cluster.clock().wall_ms();
        let valid_until =
            if is_ageless { start.moment + self.cache.config().hot_lease } else { conditions.valid_until() };
        LoadStart { valid_until, is_cacheable: self.write_state.is_cacheable(&load.key), ..start }
    }

    /// The final check of a load. Under the key's lock, caches the value if the flight is still attached, and decides
    /// what the waiters get.
    ///
    /// The waiters of a detached flight normally still get its value, because they joined before the write or view
    /// change that detached it. After a pause they are rerouted instead:
    ///
    /// 1. This node starts a load and is paused.
    /// 2. A peer takes over the slot and acknowledges a write.
    /// 3. This node resumes, and a new caller joins the flight before the node learns of step 2 and detaches it.
    #[inline]
    pub(in crate::group) fn complete_load(
        &self,
        load: PendingLoad,
        conditions: &LoadConditions,
        pause: PauseCheck,
        outcome: LoadOutcome,
    ) {
        let (PendingLoad { leader, key, slot, .. }, role) = (load, conditions.role);
        let has_same_marks = || conditions.mark_epoch == self.marks.epoch();
        let verify = |result, attached: bool| match self.admission.verify_authority(slot, conditions, result) {
            FlightResult::Fetched(_) if pause.was_paused && !attached => FlightResult::Reroute,
            result => result,
        };
        match outcome {
            LoadOutcome::Finished(result) => leader.complete(|attached| verify(result, attached)),
            LoadOutcome::FromRecord(_, start, record) => leader.complete(|attached| {
                verify(self.complete_from_record((&key, slot, role), start, record, attached), attached)
            }),
            LoadOutcome::FromPeer(_, entry) => leader.complete(|attached| {
                let attached = attached && has_same_marks();
                verify(self.complete_from_peer(role, entry, attached), attached)
            }),
            LoadOutcome::FromOrigin(_, start, loaded) => {
                let raced_with_write = role == LoadRole::Owner && self.may_have_raced_with_write(&key, &loaded);
                leader.complete(|attached| {
                    let result = self.complete_from_origin(&key, slot, role, start, loaded, attached);
                    if raced_with_write && !attached { FlightResult::Reroute } else { verify(result, attached) }
                });
            }
        }
    }

    /// Returns whether a load may have read the result of a write-through that is still in flight. The load would
    /// report a different version than the write, and later gets could still hit the older value. Its waiters must
    /// retry instead.
    fn may_have_raced_with_write(&self, key: &Key, loaded: &Result<OriginValue, Error>) -> bool {
        loaded.is_ok() && self.origin.writes_through() && self.cache.loads().is_committing(key)
    }

    /// Caches the origin's response if allowed, and returns the result for the waiters. Runs atomically with the
    /// completion of the flight.
    fn complete_from_origin(
        &self,
        key: &Key,
        slot: Slot,
        role: LoadRole,
        start: LoadStart,
        outcome: Result<OriginValue, Error>,
        attached: bool,
    ) -> FlightResult {
        let (config, now) = (self.cache.config(), self.cache.now());
        let OriginValue { value, ttl } = match outcome {
            Ok(outcome) => outcome,
            Err(error) => {
                if attached && error.withdraws_key() {
                    self.cache.store().remove_if(key.as_bytes(), |hit| config.is_withdrawn_by_refusal(hit));
                }
                return self.cache.fail_flight(error);
            }
        };
        self.cache.stats().loads.of(role.source()).add(1);
        // A load that returns the same bytes keeps the old version, even if the origin adds metadata (V3).
        let version = match self.cache.store().version_of(key.as_bytes(), value.as_deref(), now) {
            Some(version) => version,
            None if attached => self.cluster.next_version(),
            // Use the load's start time, so that a write that superseded the load has the greater version.
            None => Version::new(start.timestamp, self.cluster.identity().incarnation()),
        };
        let ttl = self.cache.effective_ttl(value.is_some(), ttl.map(|ttl| self.cache.jittered(ttl)));
        let outlasted_ttl = ttl.filter(|ttl| !ttl.is_zero() && start.moment + *ttl <= now);
        // A followed query's own ttl is the time until the clock changes its result, which no setting can raise.
        if let (Some(ttl), Some(origin)) =
            (outlasted_ttl.filter(|_| value.is_some() || !self.cache.follows_query()), self.origin.get())
        {
            origin.log.load_outlasted_ttl(now.since(start.moment), ttl);
        }
        let (value, ttl) = config.apply_expiry(value, ttl);
        let expires_at = match ttl {
            // Nobody may be hearing of the value's changes, so it can only cover an outage (T8).
            _ if self.cache.is_bypassed() => start.moment,
            Some(ttl) => start.moment + ttl,
            None => Moment::NEVER,
        };
        let start = if self.origin.writes_through() { self.limit_for_late_writes(slot, start) } else { start };
        let (tier, fresh_until, keep_until) = if role == LoadRole::Owner {
            (Tier::Main, expires_at.min(start.valid_until), expires_at + config.retention_past_ttl(value.as_ref()))
        } else {
            (Tier::StandIn, expires_at, expires_at.min(start.moment + config.hot_lease))
        };
        let keep_until = keep_until.min(start.valid_until);
        // A value's tags show whether an invalidation during the load applies to it. "Not found" has only those of its
        // key, and without them any invalidation may apply.
        let can_check_marks =
            value.is_some() || self.cache.store().has_key_tags() || start.mark_epoch == self.marks.epoch();
        let keep = attached
            && can_check_marks
            && (role == LoadRole::Owner || role == LoadRole::StandIn && now < keep_until)
            && (ttl != Some(Duration::ZERO) || role == LoadRole::Owner && must_revalidate(value.as_ref()))
            && self.journal.newest_version(key).is_none()
            && start.is_cacheable
            && !self.cache.store().is_invalidated(key.as_bytes(), value.as_ref(), start.timestamp)
            && !self.origin.may_be_alias(key)
            && self.write_state.is_cacheable(key);
        let stored = keep && {
            let meta = Meta { slot, tier, version, load_start: start.timestamp, fresh_until, keep_until };
            matches!(self.cache.store().insert(key.as_bytes(), value.clone(), meta), Inserted::Stored)
        };
        if role == LoadRole::Owner && value.is_some() {
            self.cache.events().loaded(key);
        }
        if attached && role == LoadRole::Owner && !stored {
            // The old entry is superseded and must not be served stale later.
            self.cache.store().remove(key.as_bytes());
        }
        FlightResult::Fetched(FetchedValue {
            is_owner_hit: false,
            is_private: ttl == Some(Duration::ZERO) && value.as_ref().is_some_and(|value| value.reuse().no_store),
            value,
            version: Some(version),
            load_start: start.timestamp,
            fresh_until,
            source: role.source(),
            stored: stored && now < keep_until && outlasted_ttl.is_none() && !self.cache.is_bypassed(),
        })
    }

    /// Limits a load that may have overtaken a dead owner's last write to the origin (W7).
    fn limit_for_late_writes(&self, slot: Slot, start: LoadStart) -> LoadStart {
        let came_with_crash = |at: &Moment| *at < self.admission.ownership.takeover_times(slot).0 + REMOVAL_SKEW_MAX;
        let crashed_at = self.cluster.runs().last_crash(LATE_WRITE_TIME, start.moment).filter(came_with_crash);
        let limit = crashed_at.map_or(Moment::NEVER, |at| at + LATE_WRITE_TIME);
        LoadStart { valid_until: start.valid_until.min(limit), ..start }
    }

    /// Completes a flight with the value of an unflushed record.
    fn complete_from_record(
        &self,
        (key, slot, role): (&Key, Slot, LoadRole),
        start: LoadStart,
        record: Record,
        attached: bool,
    ) -> FlightResult {
        let Record { id, change, ttl, .. } = record;
        let value = match change {
            Change::Put(value) => Some(alias::take_spelling(value).0),
            Change::Delete => None,
        };
        let value = value.map(|value| self.origin.without_stale_windows(&value, ttl).unwrap_or(value));
        // Count the ttl and age from this lookup, not from the write. An invalidation since the write does not apply,
        // because the journal still has the key's true value.
        let ttl = self.cache.effective_ttl(value.is_some(), ttl.filter(|_| value.is_some()));
        let fresh_until = ttl.map_or(Moment::NEVER, |ttl| start.moment + ttl);
        let (version, load_start) = (id.version, start.timestamp);
        // A stand-in does not cache the value, because a newer record may arrive at any time.
        let stored = attached && role == LoadRole::Owner && ttl != Some(Duration::ZERO) && {
            let keep_until = self.cache.retained_until(value.as_ref(), fresh_until);
            let meta = Meta { slot, tier: Tier::Main, version, load_start, fresh_until, keep_until };
            matches!(self.cache.store().insert(key.as_bytes(), value.clone(), meta), Inserted::Stored)
        };
        if attached && role == LoadRole::Owner && !stored {
            self.cache.store().remove(key.as_bytes());
        }
        let source = role.source();
        FlightResult::Fetched(FetchedValue {
            value,
            version: Some(version),
            load_start,
            fresh_until,
            source,
            stored,
            is_private: false,
            is_owner_hit: false,
        })
    }

    /// Completes a flight with a value that a peer had already loaded.
    fn complete_from_peer(&self, role: LoadRole, (found, as_of): (PeerEntry, Moment), attached: bool) -> FlightResult {
        self.cache.stats().loads.of(Source::Peer).add(1);
        let can_cache = attached && role == LoadRole::Owner && self.write_state.is_cacheable(&found.key);
        let stored = can_cache && self.moves.install(&found, as_of);
        let PeerEntry { value, meta, .. } = found;
        FlightResult::Fetched(FetchedValue {
            value,
            version: Some(meta.version),
            load_start: self.cluster.timestamp_before(meta.age),
            fresh_until: meta.ttl_left.map_or(Moment::NEVER, |left| as_of + left),
            source: Source::Peer,
            stored,
            is_private: false,
            is_owner_hit: false,
        })
    }
}
