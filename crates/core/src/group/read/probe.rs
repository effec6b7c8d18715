//! Finds out whether a key's owner answers.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::ReadPath;
use crate::{Error, cluster::KeyRoute};

impl ReadPath {
    /// Waits until the owner of `key` has answered a get, which counts as none of the group's.
    ///
    /// # Errors
    ///
    /// As for [`get`](crate::Group::get).
    pub async fn probe_owner(self: &Arc<Self>, key: &[u8], timeout: Duration) -> Result<(), Error> {
        let get = || self.fetch_with_reroute(key, None, Instant::now() + timeout);
        Box::pin(self.cluster.runtime().run(get)).await.map(drop)
    }

    /// Pings the owner of `key`, and returns whether its bytes kept arriving until `deadline` but the pong did not.
    pub async fn is_link_congested(&self, key: &[u8], deadline: Instant) -> bool {
        let slot = self.cache.slot_of(key);
        let KeyRoute::Remote(owner) = self.admission.locate_owner(slot, key) else { return false };
        let is_alive = self.cluster.runtime().run(|| owner.probe(deadline)).await;
        is_alive && Instant::now() >= deadline
    }
}
