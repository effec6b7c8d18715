//! Strong consistency: a node serves a key only while it can prove that it owns it (A2, C6).

use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::Group;
use crate::{Error, ErrorKind, Key, Version, placement::Slot, view::KeyRoute};

/// How long a request waits for a proof. Proofs normally arrive once per second.
const AUTHORITY_WAIT: Duration = Duration::from_secs(2);

impl Group {
    /// Returns whether the group uses strong consistency.
    #[must_use]
    pub fn is_strong(&self) -> bool {
        self.0.is_strong
    }

    /// Detaches all loads and peer requests in flight.
    pub(crate) fn detach_all_flights(&self) {
        self.0.loads.detach_all(|_| true);
        self.0.remote_gets.detach_all(|_| true);
    }

    /// Drops all cached entries.
    pub(crate) fn clear_store(&self) {
        self.0.store.clear();
    }

    /// Returns whether this node has proof of authority for `slot`, or the group needs none. Must be checked after the
    /// value is read.
    #[inline]
    pub(super) fn is_proven(&self, slot: Slot) -> bool {
        !self.0.is_strong || (self.0.node.has_authority(slot) && !self.is_in_doubt())
    }

    /// Returns whether the cached entries may be outdated, with no origin to reload them from.
    fn is_in_doubt(&self) -> bool {
        !self.has_origin() && self.0.node.is_in_doubt()
    }

    /// Runs a write to the local store. In a strong group, the proof must be valid both before and after it. Called
    /// under the key's lock.
    pub(super) fn write_with_proof(
        &self,
        slot: Slot,
        write: impl FnOnce() -> Result<Version, Error>,
    ) -> Result<Version, Error> {
        if !self.0.is_strong {
            return write();
        }
        let until = self.0.node.authority_until(slot).filter(|until| self.now() < *until && !self.is_in_doubt());
        let Some(until) = until else { return Err(no_authority_error()) };
        // A concurrent claim is answered only after this step, so the claimer sees the write.
        let version = write()?;
        if self.now() < until { Ok(version) } else { Err(unproven_write_error()) }
    }

    /// Checks that this node still has its proof after a write to the origin, if the group needs one.
    pub(super) fn check_proof_after_write(&self, key: &Key, slot: Slot) -> Result<(), Error> {
        if self.is_proven(slot) {
            return Ok(());
        }
        // The current owner may not know of this write. Drop the entry, so that it is reloaded if this node still owns
        // it.
        self.0.store.remove(key.as_bytes());
        Err(unproven_write_error())
    }

    /// Returns where requests for `key` should be sent.
    pub(super) fn locate_owner(&self, slot: Slot, key: &[u8]) -> KeyRoute {
        let node = &self.0.node;
        if self.0.is_strong { node.route_by_view(slot, key) } else { node.route_to_owner(slot, key) }
    }

    /// In a strong group, waits for proof of authority over `slot`. Fails after [`AUTHORITY_WAIT`] or at `deadline`.
    pub(super) async fn wait_for_proof(&self, slot: Slot, key: &[u8], deadline: Instant) -> Result<(), Error> {
        if !self.0.is_strong {
            return Ok(());
        }
        let node = &self.0.node;
        let until = deadline.min(Instant::now() + AUTHORITY_WAIT);
        let proven = async {
            let mut proofs = node.proofs();
            while node.wait_until_active(slot, key).await && !self.is_proven(slot) {
                let due_in = node.time_until_provable(slot);
                if due_in.is_zero() && !node.has_authority(slot) {
                    node.request_proof();
                }
                let wait = if due_in.is_zero() { AUTHORITY_WAIT } else { due_in };
                // Check again after either a new proof or the timeout.
                drop(timeout(wait, proofs.changed()).await);
            }
        };
        match timeout_at(until, proven).await {
            Ok(()) => Ok(()),
            Err(_) => Err(no_authority_error()),
        }
    }
}

fn unproven_write_error() -> Error {
    let message = "the node's proof of ownership expired during the write: read the key to see whether it was applied";
    Error::new(ErrorKind::Indeterminate, message)
}

pub(super) fn no_authority_error() -> Error {
    let message = "the node can't prove that it owns the key: the membership registry may be unavailable, or the owner has just changed";
    Error::new(ErrorKind::NoAuthority, message).with_retry_after(Duration::from_secs(1))
}
