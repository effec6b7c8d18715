//! Admission of hits and loads.

use std::{future::Future, time::Duration};

use tokio::time::{Instant, timeout};

use super::GroupAdmission;
use crate::{
    Error, Key, Moment,
    cluster::KeyRoute,
    flight::Leader,
    group::{
        answer::FetchedValue,
        fetch::{FlightResult, LoadRole},
        journal::{CoverageLease, incomplete_replica_error},
    },
    message::Record,
    ownership::SlotPhase,
    placement::Slot,
    store::{Hit, PurgeCount, Tier},
    types::HybridTime,
};

/// The minimum time that a load stays open to new callers while its slot is being claimed, so that a burst shares one
/// load.
const JOIN_WINDOW_MIN: Duration = Duration::from_millis(50);

/// How long a write-behind load waits for a quorum's takeover, beyond `hot_lease`. That takes two seconds more (Q2).
const TAKEOVER_WAIT_MAX: Duration = Duration::from_secs(3);

/// A load from the origin that has not completed yet. Other modules can only borrow its `Leader`, so they cannot
/// complete the load without this module's checks.
pub(in crate::group) struct PendingLoad {
    pub(super) leader: Leader<FlightResult>,
    pub(in crate::group) key: Key,
    pub(in crate::group) slot: Slot,
    /// For a refresh, the load start of the cached value.
    pub(in crate::group) replaces: Option<HybridTime>,
    /// Starts at 1, and grows whenever the load is repeated after a pause of the origin.
    pub(in crate::group) attempts: usize,
}

impl PendingLoad {
    pub(in crate::group) fn new(leader: Leader<FlightResult>, key: Key, slot: Slot) -> Self {
        Self { leader, key, slot, replaces: None, attempts: 1 }
    }

    pub(in crate::group) fn leader(&self) -> &Leader<FlightResult> {
        &self.leader
    }
}

/// The conditions under which a load started. The final check verifies that they still hold.
pub(in crate::group) struct LoadConditions {
    pub(super) role: LoadRole,
    /// See `Authority::doubt_count`.
    doubt_count: u64,
    /// See `GroupMarks::epoch`.
    pub(super) mark_epoch: u64,
    /// Set when this node answers for an unreachable owner in a write-behind group. Says how long it may assume that it
    /// has a copy of each of the owner's unflushed writes.
    coverage: Option<CoverageLease>,
}

impl LoadConditions {
    pub(in crate::group) fn relies_on_replicas(&self) -> bool {
        self.coverage.is_some()
    }

    /// Returns whether `record` is a replica that may be outdated, because another owner has taken it over.
    pub(in crate::group) fn is_outdated_replica(&self, record: &Record) -> bool {
        self.coverage.as_ref().is_some_and(|coverage| !coverage.is_pending_replica(record))
    }

    /// Returns the time after which the loaded value must not be served.
    pub(in crate::group) fn valid_until(&self) -> Moment {
        self.coverage.as_ref().map_or(Moment::NEVER, |coverage| coverage.until)
    }
}

/// Shows that a load was admitted. Every `LoadOutcome` that can change the store carries one.
pub(in crate::group) struct AdmittedLoad(());

/// The result of `GroupAdmission::check_for_pause`, which a load needs in order to complete.
#[derive(Clone, Copy)]
pub(in crate::group) struct PauseCheck {
    pub(super) was_paused: bool,
}

impl GroupAdmission {
    /// Returns whether this node may serve a main-tier entry that it has just read. Never waits. `now` must be read
    /// after the request arrived, and `purges` before the entry: a slot that returns is purged and then served again,
    /// which may all happen between reading a stale entry and this check.
    #[inline]
    pub(in crate::group) fn admit_hit(
        &self,
        key: &[u8],
        hit: &Hit,
        purges: PurgeCount,
        now: impl FnOnce() -> Moment,
    ) -> bool {
        self.can_serve(key, hit, now)
            && self.is_store_readable()
            && self.is_proven(hit.slot())
            && self.cache.store().purge_count() == purges
    }

    /// Returns whether the local store holds every value that exists in `slot`.
    #[inline]
    pub(in crate::group) fn is_store_authoritative(&self, slot: Slot) -> bool {
        !self.cache.has_origin()
            && self.is_store_readable()
            && !self.moves.may_lack_values(slot)
            && self.cluster.contact().is_confirmed(|| self.cache.now())
            && self.is_proven(slot)
    }

    /// If not, a get goes the way of a miss, where it waits for the writes of its key (P9) or fails (P12).
    #[inline]
    fn is_store_readable(&self) -> bool {
        !self.cache.joint_commits().is_running() && !self.cache.is_sharding_disputed()
    }

    /// Returns whether this node may lease a hot copy of `key` to a peer.
    #[inline]
    pub(in crate::group) fn admit_lease(&self, key: &Key, slot: Slot) -> bool {
        self.gate.phase(slot, key.as_bytes()) == SlotPhase::Active
    }

    /// Records the current conditions. A load must call this before it waits for anything.
    #[inline]
    pub(in crate::group) fn load_conditions(&self, role: LoadRole) -> LoadConditions {
        LoadConditions {
            role,
            mark_epoch: self.marks.epoch(),
            doubt_count: self.authority.doubt_count(),
            coverage: None,
        }
    }

    /// Returns when a load must stop accepting new callers, if ever. A node that is not the active owner can miss
    /// writes, so callers that arrive more than a lease later must start a new load.
    #[inline]
    pub(in crate::group) fn join_deadline(&self, load: &PendingLoad, role: LoadRole) -> Option<Instant> {
        let lease = || self.cache.config().hot_lease;
        if role != LoadRole::Owner {
            return Some(Instant::now() + lease());
        }
        match self.gate.phase(load.slot, load.key.as_bytes()) {
            SlotPhase::Active | SlotPhase::GracePeriod => None,
            _ => Some(Instant::now() + lease().max(JOIN_WINDOW_MIN)),
        }
    }

    /// Waits until this node may load a key. Returns the flight's result instead if the load must not or need not run:
    /// an error, a reroute, or a value that was cached meanwhile.
    pub(in crate::group) async fn admit_load(
        &self,
        load: &PendingLoad,
        conditions: &mut LoadConditions,
    ) -> Result<AdmittedLoad, FlightResult> {
        let (slot, key) = (load.slot, load.key.as_bytes());
        self.cache.check_sharding().map_err(|error| self.cache.fail_flight(error))?;
        self.cluster.check_not_isolated().map_err(|error| self.cache.fail_flight(error))?;
        if conditions.role == LoadRole::Owner {
            self.cluster.check_may_wait().map_err(|error| self.cache.fail_flight(error))?;
            if self.cache.is_strong() {
                let proven = until_last_deadline(load, |deadline| self.wait_for_proof(slot, key, deadline));
                proven.await.map_err(|error| self.cache.fail_flight(error))?;
            }
            self.gate.wait_until_claimed(slot).await;
            // Wait for the claim instead of reporting "not found": the previous owner may have the value.
            if !self.cache.has_origin() && self.gate.phase(slot, key) == SlotPhase::ReadOnly {
                self.gate.wait_until_active(slot, key).await;
            }
            // Records are recovered only after the takeover, and a quorum's takeover outlasts the wait for them (B4).
            if self.cache.writes_behind() && self.cluster.needs_quorum() {
                // If the takeover is stuck, the wait for the records reports that.
                let wait_max = TAKEOVER_WAIT_MAX + self.cache.config().hot_lease;
                let _in_time = timeout(wait_max, self.gate.wait_until_active(slot, key)).await;
            }
            self.cluster.check_quorum().map_err(|error| self.cache.fail_flight(error))?;
            if self.cache.writes_behind() {
                let recovered =
                    until_last_deadline(load, |deadline| self.journal.wait_for_records(slot, key, deadline));
                recovered.await.map_err(|error| self.cache.fail_flight(error))?;
            }
        } else if self.cache.writes_behind() {
            conditions.coverage = self.journal.replica_coverage(slot, conditions.role);
            if conditions.coverage.is_none() {
                return Err(self.cache.fail_flight(incomplete_replica_error()));
            }
        }
        self.recheck_before_load(&load.key, slot, conditions.role, load.replaces).map_or(Ok(AdmittedLoad(())), Err)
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
    pub(in crate::group) fn recheck_before_load(
        &self,
        key: &Key,
        slot: Slot,
        role: LoadRole,
        replaces: Option<HybridTime>,
    ) -> Option<FlightResult> {
        let now = self.cache.now();
        let has_role = match role {
            LoadRole::Owner => {
                matches!(
                    self.gate.phase(slot, key.as_bytes()),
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
            LoadRole::StandIn if self.journal.newest_version(key).is_some() => return None,
            LoadRole::StandIn => Tier::StandIn,
            LoadRole::NonOwner => return None,
        };
        let hit = self.cache.store().peek(key.as_bytes(), now)?;
        let renewed = replaces.is_none_or(|replaces| hit.meta().load_start > replaces);
        let can_serve = hit.meta().tier == tier
            && !self.cache.is_bypassed()
            && (role != LoadRole::Owner || self.can_serve(key.as_bytes(), &hit, || self.cache.now()));
        (can_serve && now < hit.meta().fresh_until && renewed).then(|| {
            FlightResult::Fetched(FetchedValue {
                version: Some(hit.meta().version),
                load_start: hit.meta().load_start,
                fresh_until: hit.meta().fresh_until,
                value: hit.into_value(),
                source: role.source(),
                stored: true,
                is_private: false,
                is_owner_hit: false,
            })
        })
    }

    /// Returns the flight's result if a write has overtaken a load that has not called the origin yet. Call this after
    /// stamping the load's start, which is the version of a detached load's value. It covers this race:
    ///
    /// 1. A load waits for a permit, and a write detaches it.
    /// 2. The load starts after the write has got its version, but before the origin has the write.
    /// 3. Its waiters get the old value, with a greater version than the write's.
    pub(in crate::group) fn recheck_if_detached(&self, load: &PendingLoad, role: LoadRole) -> Option<FlightResult> {
        if load.leader.is_attached() {
            return None;
        }
        // Look in the order in which a write proceeds, so that it cannot slip through.
        let is_being_written = self.cache.loads().unless_guarded(&load.key, || ()).is_none();
        if is_being_written || self.journal.newest_version(&load.key).is_some() {
            return Some(FlightResult::Reroute);
        }
        self.recheck_before_load(&load.key, load.slot, role, load.replaces)
    }

    /// Checks whether this process was paused during a load, in which case a peer may have replaced it as the owner
    /// (A1). This may wait for a reply from a peer, so call it before locking the key.
    pub(in crate::group) async fn check_for_pause(&self, conditions: &LoadConditions) -> PauseCheck {
        if conditions.role != LoadRole::Owner {
            return PauseCheck { was_paused: false };
        }
        let is_confirmed = self.cluster.contact().is_confirmed(|| self.cache.now());
        if !is_confirmed {
            self.gate.confirm_membership().await;
        }
        PauseCheck { was_paused: !is_confirmed || self.authority.doubt_count() != conditions.doubt_count }
    }

    /// Turns a fetched value into an error if this node may no longer serve it. In a strong group, the registry's
    /// confirmation of the owner must still be valid (A2). A node that answers for an unreachable owner must still have
    /// all of that owner's unflushed writes (S1). One check covers all waiters, since they joined earlier.
    pub(super) fn verify_authority(
        &self,
        slot: Slot,
        conditions: &LoadConditions,
        result: FlightResult,
    ) -> FlightResult {
        let coverage = conditions.coverage.as_ref();
        // No view change detaches the flight of a stopped node, so callers may have joined after a peer's write.
        if conditions.role == LoadRole::Owner
            && let Err(error) = self.cluster.check_running()
        {
            return self.cache.fail_flight(error);
        }
        match result {
            FlightResult::Fetched(_) if conditions.role == LoadRole::Owner && !self.is_proven(slot) => {
                // If the slot has moved during the load, its new owner can serve the waiters.
                if self.ownership.holds(slot) {
                    self.cache.fail_flight(self.no_authority_error())
                } else {
                    FlightResult::Reroute
                }
            }
            FlightResult::Fetched(_) if coverage.is_some_and(|coverage| self.journal.has_lost_coverage(coverage)) => {
                self.cache.fail_flight(incomplete_replica_error())
            }
            result => result,
        }
    }

    /// Returns whether this node may serve a cached entry as the key's owner. It may not once it has released the slot
    /// (C2). While the previous owner is late in answering its claim, it serves only entries younger than `hot_lease`
    /// (C4).
    #[inline]
    fn can_serve(&self, key: &[u8], hit: &Hit, now: impl FnOnce() -> Moment) -> bool {
        // A paused node may have been removed from the cluster, so it must check with a peer first (A1).
        if !self.cluster.contact().is_confirmed(now) {
            return false;
        }
        match self.gate.phase(hit.slot(), key) {
            SlotPhase::Active | SlotPhase::GracePeriod => true,
            // The previous owner has not released the slot yet and may still be accepting writes.
            SlotPhase::ReadOnly => self.cache.age_of(hit.load_start()) < self.cache.config().hot_lease,
            SlotPhase::Claiming | SlotPhase::Inactive => false,
        }
    }
}

/// Runs `wait` with the flight's deadline, and goes on past that if a more patient caller has joined meanwhile (G5).
async fn until_last_deadline<F>(load: &PendingLoad, wait: impl Fn(Instant) -> F) -> Result<(), Error>
where
    F: Future<Output = Result<(), Error>>,
{
    loop {
        let deadline = load.leader.deadline().unwrap_or_else(Instant::now);
        let waited = wait(deadline).await;
        if waited.is_ok() || Instant::now() < deadline || load.leader.deadline() <= Some(deadline) {
            return waited;
        }
    }
}
