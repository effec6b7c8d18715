//! Ends the leases on a key's hot copies before a write is acknowledged, so that no peer serves the old value (P4).

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::{Group, leases::KeyLease, owner_write::DEADLINE_GRACE, unreachable_error};
use crate::{
    Error, Key, Moment,
    message::{SlotCall, SlotReply},
    placement::Slot,
    store::Tier,
    support::{Rule, is_enabled},
};

/// How long to wait for a holder to confirm a revocation before retrying. Even a busy node needs only milliseconds.
const REVOKE_TIMEOUT: Duration = Duration::from_millis(250);

/// The delay between revocation attempts.
const REVOKE_BACKOFF: Duration = Duration::from_millis(20);

impl Group {
    /// Returns whether any peer may hold a hot copy of `key`.
    pub(super) fn is_leased(&self, key: &Key, slot: Slot) -> bool {
        if !is_enabled(Rule::P4) {
            return false;
        }
        let now = self.now();
        self.0.leases.is_leased(key, now) || now < self.0.ownership.inherited_lease_expiry(slot, now)
    }

    /// Revokes all hot copies of `key`, or waits for their leases to expire (P4). Without a deadline this can take up
    /// to the maximum lease.
    pub(super) async fn end_leases(&self, key: &Key, slot: Slot, deadline: Option<Instant>) -> Result<(), Error> {
        let Self(inner) = self;
        if !is_enabled(Rule::P4) {
            return Ok(());
        }
        let deadline = deadline.unwrap_or_else(|| Instant::now() + super::HOT_LEASE_MAX + DEADLINE_GRACE);
        // Leases granted by a previous owner have unknown holders, so wait for them to expire.
        self.wait_for_lease_expiry(inner.ownership.inherited_lease_expiry(slot, self.now()), deadline).await?;
        let Some(KeyLease { holders, expires_at, departures, .. }) = inner.leases.get(key, self.now()) else {
            return Ok(());
        };
        // A departed member cannot confirm a revocation.
        if departures != inner.cluster.departures() || !self.revoke(key, holders.as_deref(), expires_at).await {
            self.wait_for_lease_expiry(expires_at, deadline).await?;
        }
        inner.leases.remove(key);
        Ok(())
    }

    /// Sleeps until leases that cannot be revoked expire at `until`. Fails immediately if that is past `deadline`.
    pub(super) async fn wait_for_lease_expiry(&self, until: Moment, deadline: Instant) -> Result<(), Error> {
        let left = until.since(self.now());
        if left.is_zero() {
            return Ok(());
        }
        if Instant::now() + left > deadline {
            let message = "other nodes may hold copies of the key past this write's deadline: nothing was written";
            return Err(unreachable_error(message));
        }
        sleep(left).await;
        Ok(())
    }

    /// Sends a revocation to every holder. Returns whether all confirmed it before the lease expired.
    async fn revoke(&self, key: &Key, holders: Option<&[Arc<str>]>, expires_at: Moment) -> bool {
        let holders: Vec<Arc<str>> = match holders {
            Some(holders) => holders.to_vec(),
            None => self.0.cluster.view().peers().map(|peer| peer.member().name.clone()).collect(),
        };
        let revoke_from = async |holder: Arc<str>| {
            loop {
                let left = expires_at.since(self.now());
                if left.is_zero() {
                    return false;
                }
                let call = SlotCall::Revoke { group: self.name().clone(), key: key.clone() };
                if let Ok(SlotReply::Revoked) =
                    self.0.cluster.call_peer(&holder, call, Instant::now() + REVOKE_TIMEOUT.min(left)).await
                {
                    return true;
                }
                sleep(REVOKE_BACKOFF.min(expires_at.since(self.now()))).await;
            }
        };
        join_all(holders.into_iter().map(revoke_from)).await.into_iter().all(|confirmed| confirmed)
    }

    /// Handles a revocation from the owner: drops the hot copy of `key`, including one still in flight (P5). This may
    /// also drop a newer copy, which only costs an extra request.
    pub(crate) fn handle_revoke(&self, key: &Key) {
        let Self(inner) = self;
        let drop_copy = || inner.store.remove_if(key.as_bytes(), |hit| hit.meta().tier == Tier::Hot);
        if is_enabled(Rule::P5) {
            // Detach requests in flight, since their responses may carry the revoked lease.
            inner.remote_gets.try_write(key, drop_copy);
        } else {
            drop_copy();
        }
    }
}
