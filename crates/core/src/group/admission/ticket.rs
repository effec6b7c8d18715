//! Admission of fill tickets. The put that redeems a ticket is admitted like any other write.

use tokio::time::{Instant, timeout_at};

use super::{GroupAdmission, no_authority_error};
use crate::{Error, Key, group::errors::unreachable_error, placement::Slot};

impl GroupAdmission {
    /// Waits until this node could accept a write of `key`, so that the holder's time is not spent waiting for that.
    pub(in crate::group) async fn admit_ticket(&self, key: &Key, slot: Slot, deadline: Instant) -> Result<(), Error> {
        self.check_issues_tickets(slot)?;
        if timeout_at(deadline, self.gate.wait_until_active(slot, key.as_bytes())).await != Ok(true) {
            return Err(not_ticket_owner_error());
        }
        if self.cache.is_strong() {
            return self.wait_for_proof(slot, key.as_bytes(), deadline).await;
        }
        let lease = self.cache.config().hot_lease;
        self.wait_for_lease_expiry(self.cluster.startup_lease_expiry(lease), deadline).await
    }

    /// The final check of a ticket. Its holder learns that the key is missing, so this counts as a read.
    pub(in crate::group) fn confirm_ticket(&self, key: &Key, slot: Slot) -> Result<(), Error> {
        self.check_issues_tickets(slot)?;
        if !self.gate.is_active_now(slot, key.as_bytes()) {
            return Err(not_ticket_owner_error());
        }
        if self.is_proven(slot) { Ok(()) } else { Err(no_authority_error()) }
    }

    /// A draining node that has handed the slot over says so, because the caller can then ask the new owner.
    fn check_issues_tickets(&self, slot: Slot) -> Result<(), Error> {
        self.gate.check_issues_tickets().map_err(|error| {
            let has_moved = !self.ownership.holds(slot) && self.cluster.check_running().is_ok();
            if has_moved { not_ticket_owner_error() } else { error }
        })
    }
}

fn not_ticket_owner_error() -> Error {
    unreachable_error("the node that was asked for a fill ticket does not serve the key: try again")
}
