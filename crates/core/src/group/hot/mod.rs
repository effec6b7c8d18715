//! [`HotCopies`]: leases copies of popular keys to peers, and keeps those that peers lease to this node (L1).
//!
//! The leases on a key end before a write is acknowledged, so that no peer serves the old value (P4).

mod demand;
mod leases;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::StreamExt;
use tokio::time::Instant;

use self::{
    demand::HotKeySketch,
    leases::{KeyLease, LeaseTable},
};
use super::{
    admission::GroupAdmission, answer::FetchedValue, cache::LocalCache, config::HOT_LEASE_MAX, host::GroupHost,
    limits::DEADLINE_GRACE,
};
use crate::{
    Error, Key, Moment,
    cluster::{CallResult, Cluster, fan_out},
    message::{PeerMeta, PeerResponse, ReceivedGet, ReceiverRole, ReleasedState, call},
    ownership::SlotOwnership,
    placement::{Slot, SlotSet},
    store::{HOT_SHARE, Inserted, Meta, Tier},
    support::{Rule, is_enabled},
    types::{HybridTime, Now},
};

/// How long to wait for a lessee to confirm a revocation before retrying. Even a busy node needs only milliseconds.
const REVOKE_TIMEOUT: Duration = Duration::from_millis(250);

/// The maximum rounding error in a hot copy's age: both the owner and this node read their wall clocks in whole
/// milliseconds.
const CLOCK_ROUNDING: Duration = Duration::from_millis(2);

pub(crate) struct HotCopies {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    cache: Arc<LocalCache>,
    admission: Arc<GroupAdmission>,
    /// Tracks how often peers request each key, to decide which keys get hot copies.
    demand: HotKeySketch,
    leases: LeaseTable,
    /// The latest expiry of any copy stored so far, in nanoseconds.
    last_expiry: AtomicU64,
    /// Copies that expire no later than this count as dropped. That spares a scan of the store.
    dropped_until: AtomicU64,
}

impl HotCopies {
    pub(super) fn new(host: &GroupHost, cache: &Arc<LocalCache>, admission: &Arc<GroupAdmission>) -> Self {
        Self {
            cluster: host.cluster.clone(),
            ownership: host.ownership.clone(),
            cache: cache.clone(),
            admission: admission.clone(),
            demand: HotKeySketch::default(),
            leases: LeaseTable::default(),
            last_expiry: AtomicU64::new(0),
            dropped_until: AtomicU64::new(0),
        }
    }

    /// Counts the requests and adds a lease to each response for a hot key (L1).
    pub(super) fn lease_hot_keys(&self, requests: &[ReceivedGet], found: &mut [Option<PeerResponse>], now: Moment) {
        let (hot_lease, capacity_bytes) = {
            let config = self.cache.config();
            (config.hot_lease, config.capacity_bytes)
        };
        if hot_lease.is_zero() || self.cache.is_strong() {
            return;
        }
        let peer_count = self.cluster.peek_view().members().len().saturating_sub(1);
        // Each node reserves an eighth of its capacity for copies of other nodes' keys. On average a node hands out as
        // much as it receives, so use the same limit for what this node hands out.
        let window = self.demand.advance_window(now, hot_lease, capacity_bytes / HOT_SHARE);
        for (request, found) in requests.iter().zip(found) {
            let ReceivedGet { asker: Some(requester), key, asked_as: ReceiverRole::Owner, .. } = request else {
                continue;
            };
            let request_count = self.demand.record_request(key.as_bytes(), window);
            if let Some(PeerResponse::Found { value, meta: Some(meta), lease }) = found
                && self.demand.is_hot(request_count, peer_count)
            {
                let value_len = value.as_ref().map_or(0, crate::Value::len_with_tags);
                *lease = self.try_grant_lease(requester, &key.clone().detached(), value_len, meta, now);
            }
        }
    }

    /// Grants a lease on the value in a response, if that value is still current.
    fn try_grant_lease(
        &self,
        requester: &Arc<str>,
        key: &Key,
        value_len: usize,
        meta: &PeerMeta,
        now: Moment,
    ) -> Option<Duration> {
        let hot_lease = self.cache.config().hot_lease;
        let lease = meta.ttl_left.map_or(hot_lease, |left| left.min(hot_lease));
        if lease.is_zero() {
            return None;
        }
        let slot = self.cache.slot_of(key);
        let is_granted = self.cache.loads().unless_guarded(key, || {
            // A write may have replaced the value since the lookup.
            let is_current =
                self.cache.store().peek(key.as_bytes(), now).is_some_and(|hit| hit.meta().version == meta.version);
            // If a peer claims the slot concurrently, either this check fails or that peer is told of the lease.
            let is_active = || self.admission.admit_lease(key, slot);
            is_current && self.leases.grant(key, requester, (now, now + lease), self.cluster.departures(), is_active)
        });
        if is_granted != Some(true) {
            return None;
        }
        self.demand.record_lease((key.as_bytes().len() + value_len) as u64);
        self.cache.stats().leases.add(1);
        Some(lease)
    }

    /// Caches a copy of the owner's value until its lease or ttl expires. Call this only under the key's lock, for a
    /// request that is still attached. That guarantees that the owner has not [revoked](Self::handle_revoke) the lease
    /// since the request (G6).
    pub(super) fn store_hot_copy(
        &self,
        key: &Key,
        slot: Slot,
        (sent, now): (Moment, Now),
        lease_expiry: Moment,
        reported: Option<PeerMeta>,
        fetched: FetchedValue,
    ) -> FetchedValue {
        let (Some(reported), FetchedValue { value, load_start, fresh_until, .. }) = (reported, &fetched) else {
            return fetched;
        };
        // The responses to a batch and to a flight may overtake each other.
        let held = self.cache.store().peek(key.as_bytes(), now.moment).map(|hit| hit.meta());
        if held.is_some_and(|held| held.tier == Tier::Hot && reported.version < held.version) {
            return fetched;
        }
        // This node has just released the slot, and the entry is part of its copy (H1).
        if held.is_some_and(|held| held.tier == Tier::Main) && self.cache.config().keeps_copies {
            return fetched;
        }
        let round_trip = now.moment.since(sent);
        let (fresh_until, keep_until) = (*fresh_until, lease_expiry.min(*fresh_until));
        // The owner measured the age at some point during the round trip. Assume the oldest case, or the copy could
        // look newer than an invalidation that should remove it.
        let load_start =
            reported.load_start_bound(HybridTime::before(load_start.wall_ms(), round_trip + CLOCK_ROUNDING));
        let meta = Meta { slot, tier: Tier::Hot, version: reported.version, load_start, fresh_until, keep_until };
        self.last_expiry.fetch_max(keep_until.as_nanos(), Ordering::SeqCst);
        let stored = matches!(self.cache.store().insert(key.as_bytes(), value.clone(), meta), Inserted::Stored);
        FetchedValue { stored, ..fetched }
    }

    /// Returns whether any peer may hold a hot copy of `key`.
    #[inline]
    pub(super) fn is_leased(&self, key: &Key, slot: Slot, now: Moment) -> bool {
        if !is_enabled(Rule::P4) {
            return false;
        }
        self.leases.is_leased(key, now) || now < self.ownership.inherited_lease_expiry(slot, now)
    }

    /// Like [`is_leased`](Self::is_leased), but only for the leases that this node has granted.
    pub(super) fn has_granted_lease(&self, key: &Key) -> bool {
        self.leases.is_leased(key, self.cache.now())
    }

    /// Revokes all hot copies of `key`, or waits for their leases to expire (P4). Without a deadline this can take up
    /// to the maximum lease.
    pub(super) async fn end_leases(&self, key: &Key, slot: Slot, deadline: Option<Instant>) -> Result<(), Error> {
        if !is_enabled(Rule::P4) {
            return Ok(());
        }
        let deadline = deadline.unwrap_or_else(|| Instant::now() + HOT_LEASE_MAX + DEADLINE_GRACE);
        // Leases granted by a previous owner have unknown lessees, so wait for them to expire.
        self.admission
            .wait_for_lease_expiry(self.ownership.inherited_lease_expiry(slot, self.cache.now()), deadline)
            .await?;
        self.end_granted_leases(key, deadline).await
    }

    /// Like [`end_leases`](Self::end_leases), but only for the leases that this node has granted.
    pub(super) async fn end_granted_leases(&self, key: &Key, deadline: Instant) -> Result<(), Error> {
        let Some(KeyLease { lessees, expires_at, departures, .. }) = self.leases.get(key, self.cache.now()) else {
            return Ok(());
        };
        // A departed member cannot confirm a revocation.
        if departures != self.cluster.departures() || !self.revoke(key, lessees.as_deref(), expires_at).await {
            self.admission.wait_for_lease_expiry(expires_at, deadline).await?;
        }
        self.leases.remove(key);
        Ok(())
    }

    /// Sends a revocation to every lessee. Returns whether all confirmed it before the lease expired.
    async fn revoke(&self, key: &Key, lessees: Option<&[Arc<str>]>, expires_at: Moment) -> bool {
        let lessees: Vec<Arc<str>> = match lessees {
            Some(lessees) => lessees.to_vec(),
            None => self.cluster.view().peer_names(),
        };
        let call = call::revoke(self.cache.peer_name().clone(), key.clone());
        let deadline = Instant::now() + expires_at.since(self.cache.now());
        let replies =
            fan_out(&lessees, |lessee| self.cluster.ask_until(lessee, call.clone(), REVOKE_TIMEOUT, deadline));
        // The other lessees are told even if one fails.
        replies.collect::<Vec<CallResult<()>>>().await.iter().all(Result::is_ok)
    }

    /// Handles a revocation from the owner: drops the hot copy of `key`, including one still in flight (P4). This may
    /// also drop a newer copy, which only costs an extra request.
    pub(crate) fn handle_revoke(&self, key: &Key) {
        let drop_copy = || self.cache.store().remove_if(key.as_bytes(), |hit| hit.meta().tier == Tier::Hot);
        if is_enabled(Rule::P4Transit) {
            // Detach requests in flight, since their responses may carry the revoked lease.
            self.cache.batched_gets().detach(key);
            self.cache.remote_gets().try_write(key, drop_copy);
        } else {
            drop_copy();
        }
    }

    /// Stops serving every hot copy, including those still in flight (L3).
    pub(crate) fn drop_all(&self) {
        // In this order, a response either finds its request detached or has raised `last_expiry`.
        self.cache.batched_gets().detach_all();
        self.cache.remote_gets().detach_all(|_| true);
        self.dropped_until.fetch_max(self.last_expiry.load(Ordering::SeqCst), Ordering::SeqCst);
    }

    /// Returns whether a stored copy is newer than the last [`Self::drop_all`].
    #[inline]
    pub(super) fn may_serve(&self, copy: &Meta) -> bool {
        copy.keep_until.as_nanos() > self.dropped_until.load(Ordering::Acquire)
    }

    /// Adds the leases of `slots` to a release.
    pub(crate) fn export_leases(&self, slots: &SlotSet, carried: &mut ReleasedState) {
        self.leases.export(slots, |key| self.cache.slot_of(key), self.cache.now(), carried);
    }

    #[cfg(test)]
    pub(super) fn tables(&self) -> (&HotKeySketch, &LeaseTable) {
        (&self.demand, &self.leases)
    }
}
