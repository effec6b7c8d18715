//! Groups with strong consistency: nothing is answered without proof that this node has the key (rules A2 and C6).

use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::Group;
use crate::{Error, ErrorKind, Key, Version, placement::Slot, view::KeyRoute};

/// How long a node waits for a proof: those that come are a second apart.
const AUTHORITY_WAIT: Duration = Duration::from_secs(2);

impl Group {
    /// Whether it answers with nothing that it can't prove to be the latest.
    #[must_use]
    pub fn is_strong(&self) -> bool {
        self.0.is_strong
    }

    /// Detaches all that is under way.
    pub(crate) fn detach_all_flights(&self) {
        self.0.loads.detach_all(|_| true);
        self.0.remote_gets.detach_all(|_| true);
    }

    /// Drops all that is held.
    pub(crate) fn clear_store(&self) {
        self.0.store.clear();
    }

    /// Whether this node can prove that it answers for a slot, where the group demands it. Asked after what is answered was read.
    #[inline]
    pub(super) fn is_proven(&self, slot: Slot) -> bool {
        !self.0.is_strong || (self.0.node.has_authority(slot) && !self.is_in_doubt())
    }

    /// Whether what it holds may have been overtaken, and nobody else could say so.
    fn is_in_doubt(&self) -> bool {
        !self.has_origin() && self.0.node.is_in_doubt()
    }

    /// Does a write to this node's store, in one step with what lands of the key, if this node can prove to the end of it that it has the key.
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
        // Who claims the slot meanwhile gets no answer before this step is over, and then finds what was written.
        let version = write()?;
        if self.now() < until { Ok(version) } else { Err(unproven_write_error()) }
    }

    /// A write was done at the origin: whether this node had the key to its end, where the group demands a proof.
    pub(super) fn check_proof_after_write(&self, key: &Key, slot: Slot) -> Result<(), Error> {
        if self.is_proven(slot) {
            return Ok(());
        }
        // Whoever has the key now does not know of it. It is loaded anew if that is still this node.
        self.0.store.remove(key.as_bytes());
        Err(unproven_write_error())
    }

    /// Who is to be asked for a key.
    pub(super) fn locate_owner(&self, slot: Slot, key: &[u8]) -> KeyRoute {
        let node = &self.0.node;
        if self.0.is_strong { node.route_by_view(slot, key) } else { node.route_to_owner(slot, key) }
    }

    /// Waits until that can be proved. Where it can't soon, nobody is answered.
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
                // Told or not, it is looked at again.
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
    let message = "the node could not prove to the end that it has the key: read it to see whether the write was done";
    Error::new(ErrorKind::Indeterminate, message)
}

pub(super) fn no_authority_error() -> Error {
    let message = "the node can't prove that it has the key: the registry of the members may be away, or the owner has just changed";
    Error::new(ErrorKind::NoAuthority, message).with_retry_after(Duration::from_secs(1))
}
