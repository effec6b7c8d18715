//! Admission of lock requests. A cluster lock maps to a slot like a key in a reserved group.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::{LockOwner, lock_moved_error};
use crate::{
    Error, ErrorKind, Moment,
    locks::{LOAD_LOCK_PREFIX, table::GrantGate},
    ownership::SlotPhase,
    placement::Slot,
    types::LockName,
};

/// Minimum time a lock request waits for a pending claim of its slot. A successful claim takes milliseconds.
const CLAIM_WAIT_MIN: Duration = Duration::from_millis(500);

impl LockOwner {
    /// Waits until this node is active for a lock's slot. Fails if another node serves it, or if the claim is late.
    pub(crate) async fn admit_lock_call(&self, slot: Slot, name: &LockName, deadline: Instant) -> Result<(), Error> {
        self.cluster.check_may_wait()?;
        let active = self.gate.wait_until_active(slot, name.as_bytes());
        let deadline = deadline.max(Instant::now() + CLAIM_WAIT_MIN);
        let is_active = timeout_at(deadline, active).await;
        self.cluster.check_quorum()?;
        match is_active {
            // A slot that has just arrived needs a newer proof, which takes one read of the registry.
            Ok(true) if self.authority.uses_proofs() && self.authority.time_until_provable(slot) < CLAIM_WAIT_MIN => {
                let proven = self.gate.fetch_proofs_until(slot, name.as_bytes(), || self.authority.has_authority(slot));
                let until = deadline.min(Instant::now() + CLAIM_WAIT_MIN);
                // Without a proof the gate stays closed, and the lock table decides what that means for the call.
                let _in_time = timeout_at(until, proven).await;
                (self.gate.phase(slot, name.as_bytes()) == SlotPhase::Active).then_some(()).ok_or_else(lock_moved_error)
            }
            Ok(true) => Ok(()),
            Ok(false) => Err(lock_moved_error()),
            Err(_) => Err(claim_pending_error()),
        }
    }

    /// The final check: determines whether this node may grant locks in `slot` now. The lock table needs the result for
    /// every grant, renewal and release. Call with the table's mutex held, so that a claim cannot miss a grant.
    pub(crate) fn lock_gate(&self, slot: Slot, name: &LockName, now: Moment) -> GrantGate {
        let active =
            self.gate.phase(slot, name.as_bytes()) == SlotPhase::Active && self.cluster.contact().is_confirmed(|| now);
        let Some(lease) =
            self.authority.lock_authority_lease(slot).filter(|_| active && !self.has_stopped_granting(name))
        else {
            return GrantGate::Closed;
        };
        match self.ownership.quiet_until(slot) {
            until if until == Moment::default() => GrantGate::Open,
            // The previous owner may have kept granting locks for one more registry lease, so wait that much longer.
            until if now < until + lease => GrantGate::Quiet(until + lease),
            _ => GrantGate::Open,
        }
    }

    pub(crate) fn gate_closed_error(&self, slot: Slot, name: &LockName) -> Error {
        // The next attempt waits until the membership is confirmed again.
        if !self.gate.is_active_now(slot, name.as_bytes()) || self.has_stopped_granting(name) {
            return lock_moved_error();
        }
        self.authority.unproven_error("lock")
    }

    /// Returns whether this node has stopped reading its peers' requests. Its watchers take the closed port for the end
    /// of its grants (X2). The gets that it is finishing still need load locks, for which two holders cost only a load.
    fn has_stopped_granting(&self, name: &LockName) -> bool {
        !self.gate.issues_tickets()
            && self.cluster.peek_view().has_peers()
            && !name.as_bytes().starts_with(LOAD_LOCK_PREFIX)
    }
}

fn claim_pending_error() -> Error {
    let message = "the lock's previous owner has not handed it over yet: try again";
    Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1))
}
