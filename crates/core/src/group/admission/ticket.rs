//! Admission of fill tickets.

use tokio::time::{Instant, timeout_at};

use super::GroupAdmission;
use crate::{Error, Key, group::errors::unreachable_error, message::Condition, placement::Slot};

impl GroupAdmission {
    /// Waits until this node could accept a fill of `key`, so that the holder's time is not spent waiting for that.
    pub(in crate::group) async fn admit_ticket(&self, key: &Key, slot: Slot, deadline: Instant) -> Result<(), Error> {
        self.check_issues_tickets(slot)?;
        if timeout_at(deadline, self.gate.wait_until_active(slot, key.as_bytes())).await != Ok(true) {
            return Err(not_ticket_owner_error());
        }
        if self.cache.is_strong() { self.wait_for_proof(slot, key.as_bytes(), deadline).await } else { Ok(()) }
    }

    /// Returns whether `write` redeems its key's open ticket. Like a load, it does not wait for the leases of an earlier
    /// owner or run, which would stall every miss after a start (F2).
    #[inline]
    pub(in crate::group) fn is_fill(&self, key: &Key, condition: Condition) -> bool {
        matches!(condition, Condition::IfVersion(id) if self.cache.open_ticket(key, id).is_some())
    }

    /// The final check of a ticket. Its holder learns that the key is missing, so this counts as a read.
    pub(in crate::group) fn confirm_ticket(&self, key: &Key, slot: Slot) -> Result<(), Error> {
        self.check_issues_tickets(slot)?;
        if !self.gate.is_active_now(slot, key.as_bytes()) {
            return Err(not_ticket_owner_error());
        }
        if self.is_proven(slot) { Ok(()) } else { Err(self.no_authority_error()) }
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
