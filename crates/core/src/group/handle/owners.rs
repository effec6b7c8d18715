//! The methods of [`Group`] that tell where a key lives, and whether its owner answers.

use std::time::Duration;

use tokio::time::Instant;

use super::Group;
use crate::{Error, cluster::KeyRoute, placement::Slot};

#[doc(hidden)]
impl Group {
    /// Returns the slot of `key`, which depends on how the group is sharded.
    #[must_use]
    pub fn slot_of(&self, key: &[u8]) -> Slot {
        Slot::of(self.peer_name(), key)
    }

    /// Returns whether another node owns `key`.
    #[must_use]
    pub fn is_remote(&self, key: &[u8]) -> bool {
        self.0.paths.edits.is_remote(key)
    }

    /// Returns whether a write of `key` would be sent to another node.
    #[must_use]
    pub fn is_forwarded(&self, key: &[u8]) -> bool {
        !self.0.parts.cluster.peek_view().is_mine(Slot::of(self.peer_name(), key), key)
    }

    /// Returns whether the group has `sharded = false`.
    #[must_use]
    pub fn is_unsharded(&self) -> bool {
        self.0.parts.cache.is_unsharded()
    }

    /// Returns whether one edit can cover any keys of the group: it is unsharded, or has no origin and its node no peers.
    #[must_use]
    pub fn has_one_owner(&self) -> bool {
        self.0.parts.cache.has_one_owner()
    }

    /// Checks that no member disagrees about how the group is sharded.
    ///
    /// # Errors
    ///
    /// With the error that the group's requests get.
    pub fn check_sharding(&self) -> Result<(), Error> {
        self.0.parts.cache.check_sharding()
    }

    /// Waits until the owner of `key` has answered a get, which counts as none of the group's.
    ///
    /// # Errors
    ///
    /// As for [`Group::get`].
    pub async fn probe_owner(&self, key: &[u8], timeout: Duration) -> Result<(), Error> {
        let get = || self.0.paths.reads.fetch_with_reroute(key, None, Instant::now() + timeout);
        Box::pin(self.0.parts.cluster.runtime().run(get)).await.map(drop)
    }

    /// Pings the owner of `key`, and returns whether its bytes kept arriving until `deadline` but the pong did not.
    pub async fn is_link_congested(&self, key: &[u8], deadline: Instant) -> bool {
        let parts = &self.0.parts;
        let slot = Slot::of(parts.cache.peer_name(), key);
        let KeyRoute::Remote(owner) = parts.admission.locate_owner(slot, key) else { return false };
        let is_alive = parts.cluster.runtime().run(|| owner.probe(deadline)).await;
        is_alive && Instant::now() >= deadline
    }
}
