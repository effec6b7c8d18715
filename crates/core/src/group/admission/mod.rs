//! Admission: may this node answer for this slot?
//!
//! A request asks once before it does any work. The slot can move during that work, so a final check follows when a
//! load completes or a write is acknowledged. Both combine the same four conditions:
//!
//! 1. **Membership.** A peer has answered this node recently. Otherwise the node may have been paused and replaced, and
//!    it first checks with its peers (A1).
//! 2. **Phase.** The slot's `SlotPhase` allows the request. See the table below.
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
//! Strong groups serve gets only in `Active`. A miss also waits in `ReadOnly` if its group has no origin, or writes behind.
//!
//! | Request | File | Admission | Final check |
//! |---|---|---|---|
//! | hit | `read.rs` | `admit_hit` | none, because a hit never waits |
//! | load | `read.rs`, `completion.rs` | `admit_load` | `complete_load` |
//! | write to the cache only | `write.rs` | `admit_write` | `try_commit_unqueued`, `commit_to_store` |
//! | write to the origin or journal | `write.rs` | `admit_write` | `finish_write` |
//! | fill ticket | `ticket.rs` | `admit_ticket` | `confirm_ticket` |
//! | lock | `locks/owner/admission.rs` | `admit_lock_call` | `lock_gate` |
//!
//! Each check returns a token that the next step requires. Only this module can create the tokens for loads and writes,
//! so a path that skips a check does not compile.

mod completion;
mod read;
mod ticket;
mod write;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use tokio::time::{Instant, sleep, timeout_at};

pub(super) use self::{
    completion::{LoadCompleter, LoadOutcome},
    read::PendingLoad,
    write::{
        Acknowledgement, AdmittedWrite, CommitPermit, JointPermit, LockedWrite, MovedWrite, OnSuccess, StorePermit,
        unproven_write_error,
    },
};
use super::{
    cache::LocalCache, errors::unreachable_error, host::GroupHost, journal::GroupJournal, marks::GroupMarks,
    moves::GroupMoves, write_state::WriteState,
};
use crate::{
    Error, Key, Moment,
    cluster::{Cluster, KeyRoute},
    ownership::{AUTHORITY_WAIT, Authority, SlotGate, SlotOwnership},
    placement::Slot,
    types::Refusal,
};

/// Decides whether this node may answer a request of a group.
pub(super) struct GroupAdmission {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    authority: Arc<Authority>,
    gate: Arc<SlotGate>,
    cache: Arc<LocalCache>,
    journal: Arc<GroupJournal>,
    marks: Arc<GroupMarks>,
    moves: Arc<GroupMoves>,
    write_state: Arc<WriteState>,
    is_closed: AtomicBool,
    /// Set once the leases from before a restart have ended, which saves each write a clock reading.
    has_outlived_old_leases: AtomicBool,
}

impl GroupAdmission {
    pub(super) fn new(
        host: &GroupHost,
        cache: &Arc<LocalCache>,
        journal: &Arc<GroupJournal>,
        marks: &Arc<GroupMarks>,
        moves: &Arc<GroupMoves>,
        write_state: &Arc<WriteState>,
    ) -> Self {
        Self {
            cluster: host.cluster.clone(),
            ownership: host.ownership.clone(),
            authority: host.authority.clone(),
            gate: host.gate.clone(),
            cache: cache.clone(),
            journal: journal.clone(),
            marks: marks.clone(),
            moves: moves.clone(),
            write_state: write_state.clone(),
            is_closed: AtomicBool::default(),
            has_outlived_old_leases: AtomicBool::default(),
        }
    }

    /// Returns where requests for `key` should be sent.
    #[inline]
    pub(super) fn locate_owner(&self, slot: Slot, key: &[u8]) -> KeyRoute {
        if self.cache.is_strong() { self.gate.route_by_view(slot, key) } else { self.gate.route_to_owner(slot, key) }
    }

    /// Returns the node to redirect to for a slot that this node does not serve.
    pub(super) fn redirect_target(&self, slot: Slot, key: &[u8]) -> Option<Arc<str>> {
        let owner = || self.cluster.view().owner(slot, key).map(|member| member.name.clone());
        self.ownership.likely_serving_peer(slot).or_else(owner).filter(|name| name != self.cluster.name())
    }

    /// Returns the error for a key whose owner lacks this group, as during a rollout that adds or removes it.
    pub(super) fn missing_at_owner_error(&self, slot: Slot, key: &Key) -> Error {
        let view = self.cluster.view();
        let (owner, group) = (view.owner(slot, key.as_bytes()).map_or("", |owner| &owner.name), self.cache.name());
        unreachable_error(&format!(
            "node {owner:?} owns the key but has no group {group:?}: try again once all nodes have it"
        ))
        .with_refusal(Some(Refusal::NoGroup))
    }

    #[cfg(test)]
    pub(super) fn ownership(&self) -> &SlotOwnership {
        &self.ownership
    }

    /// Starts or stops refusing writes to the origin and the journal.
    pub(super) fn set_closed(&self, is_closed: bool) {
        self.is_closed.store(is_closed, SeqCst);
    }

    /// Returns whether the membership registry has recently confirmed this node as the owner of `slot`. Always true
    /// unless the group is strongly consistent. Call this after reading the value.
    #[inline]
    fn is_proven(&self, slot: Slot) -> bool {
        !self.cache.is_strong() || (self.authority.has_authority(slot) && !self.is_in_doubt())
    }

    /// Returns whether the cached entries may be outdated, with no origin to reload them from.
    #[inline]
    fn is_in_doubt(&self) -> bool {
        !self.cache.has_origin() && self.authority.is_in_doubt()
    }

    /// Waits until the membership registry confirms that this node owns `slot`. Fails after [`AUTHORITY_WAIT`] or at
    /// `deadline`.
    async fn wait_for_proof(&self, slot: Slot, key: &[u8], deadline: Instant) -> Result<(), Error> {
        let until = deadline.min(Instant::now() + AUTHORITY_WAIT);
        let proven = self.gate.fetch_proofs_until(slot, key, || self.is_proven(slot));
        timeout_at(until, proven).await.map_err(|_| self.no_authority_error())
    }

    fn no_authority_error(&self) -> Error {
        self.authority.unproven_error("key")
    }

    /// Sleeps until leases that cannot be revoked expire at `until`. Fails immediately if that is past `deadline`.
    pub(super) async fn wait_for_lease_expiry(&self, until: Moment, deadline: Instant) -> Result<(), Error> {
        let left = until.since(self.cache.now());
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

    /// Returns when the registry's confirmation that this node owns `slot` expires, if it is valid now.
    fn proven_until(&self, slot: Slot) -> Option<Moment> {
        self.authority.authority_until(slot).filter(|until| self.cache.now() < *until && !self.is_in_doubt())
    }
}
