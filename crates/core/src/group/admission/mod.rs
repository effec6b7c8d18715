//! Admission: may this node answer for this slot?
//!
//! A request asks once before it does any work. The slot can move during that work, so a final check follows when a
//! load completes or a write is acknowledged. Both combine the same four conditions:
//!
//! 1. **Membership.** A peer has answered this node recently. Otherwise the node may have been paused and replaced, and
//!    it first checks with its peers (A1).
//! 2. **Phase.** The slot's [`SlotPhase`] allows the request. See the table below.
//! 3. **Proof.** In a strong group, the membership registry has recently confirmed this node as the owner (A2).
//! 4. **Records.** In a write-behind group, this node has all the unflushed records of the slot (B4).
//!
//! | Phase | Meaning | Gets | Writes and locks |
//! |---|---|---|---|
//! | `Claiming` | waiting for the previous owner's release | wait | wait |
//! | `ReadOnly` | the release is late | served, up to `hot_lease` old | wait |
//! | `Active` | this node serves the slot | served | served |
//! | `GracePeriod` | lost in a view change, but not claimed yet | served | rejected |
//! | `Inactive` | another node serves the slot | rerouted | rejected |
//!
//! Strong groups serve gets only in `Active`. A miss in a group without an origin also waits in `ReadOnly`.
//!
//! | Request | File | Admission | Final check |
//! |---|---|---|---|
//! | hit | `read.rs` | `admit_hit` | none, because a hit never waits |
//! | load | `read.rs` | `admit_load` | `complete_load` |
//! | write to the cache only | `write.rs` | `admit_write` | `try_commit_unqueued`, `commit_to_store` |
//! | write to the origin or journal | `write.rs` | `admit_write` | `finish_write` |
//! | fill ticket | `ticket.rs` | `admit_ticket` | `confirm_ticket` |
//! | lock | `lock.rs` | `admit_lock_call` | `lock_gate` |
//!
//! Each check returns a token that the next step requires. Only this module can create the tokens for loads and writes,
//! so a path that skips a check does not compile.

mod read;
mod ticket;
mod write;

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

pub(super) use self::{
    read::{AdmittedLoad, BatchAdmission, LoadCompletion, LoadConditions, PendingLoad},
    write::{Acknowledgement, AdmittedWrite, CommitPermit, LockedWrite, MovedWrite, StorePermit, unproven_write_error},
};
use super::Group;
use crate::{Error, ErrorKind, ownership::AUTHORITY_WAIT, placement::Slot};

impl Group {
    /// Returns whether the previous owner of `slot` may still have entries that this node lacks.
    #[inline]
    pub(super) fn is_handoff_open(&self, slot: Slot) -> bool {
        !self.0.gate.is_settled_at(slot)
    }

    /// Returns whether the membership registry has recently confirmed this node as the owner of `slot`. Always true
    /// unless the group is strongly consistent. Call this after reading the value.
    #[inline]
    fn is_proven(&self, slot: Slot) -> bool {
        !self.0.is_strong || (self.0.authority.has_authority(slot) && !self.is_in_doubt())
    }

    /// Returns whether the cached entries may be outdated, with no origin to reload them from.
    fn is_in_doubt(&self) -> bool {
        !self.has_origin() && self.0.authority.is_in_doubt()
    }

    /// Waits until the membership registry confirms that this node owns `slot`. Fails after [`AUTHORITY_WAIT`] or at
    /// `deadline`.
    async fn wait_for_proof(&self, slot: Slot, key: &[u8], deadline: Instant) -> Result<(), Error> {
        let until = deadline.min(Instant::now() + AUTHORITY_WAIT);
        let proven = self.0.gate.fetch_proofs_until(slot, key, || self.is_proven(slot));
        timeout_at(until, proven).await.map_err(|_| no_authority_error())
    }
}

fn no_authority_error() -> Error {
    let message = "the node can't prove that it owns the key: the membership registry may be unavailable, or the owner has just changed";
    Error::new(ErrorKind::NoAuthority, message).with_retry_after(Duration::from_secs(1))
}
