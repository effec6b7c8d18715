//! Reads what the cluster has cached, and never loads.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    Error, ErrorKind, Key,
    cluster::{KeyRoute, no_owner_error},
    group::{Answer, Group, Outcome, TIMEOUT_MAX, unreachable_error},
    message::{PeerError, ReceiverRole},
    placement::Slot,
    ports::loader::KeySpelling,
    store::{Hit, Tier},
};

impl Group {
    /// Returns the fresh entry that the key's owner has cached, if any. Unlike [`get`](Self::get), it never calls the
    /// origin, not even for a refresh.
    ///
    /// # Errors
    ///
    /// Fails if the key is malformed or its owner is unreachable, and with [`ErrorKind::Invalid`] over the HTTP peer
    /// transport.
    pub async fn peek(&self, key: &[u8], timeout: Duration) -> Result<Option<Answer>, Error> {
        if !self.has_origin() {
            return self.get(key, timeout).await.map(Some);
        }
        let key = Key::copy_from(key)?;
        let key = match self.0.origin.spelling(&key) {
            KeySpelling::Alias { canonical, .. } => canonical,
            KeySpelling::Canonical | KeySpelling::Unknown(_) => key,
        };
        let answer = self.ask_for_cached(key.as_bytes(), Instant::now() + timeout.min(TIMEOUT_MAX)).await?;
        Ok(answer.filter(|answer| !matches!(answer.outcome, Outcome::Stale { .. })))
    }

    /// Returns the owner's [cached answer](Self::cached_answer).
    pub(in crate::group) async fn ask_for_cached(
        &self,
        key: &[u8],
        deadline: Instant,
    ) -> Result<Option<Answer>, Error> {
        let (key, slot) = (Key::copy_from(key)?, Slot::of(self.name(), key));
        let owner = match self.0.admission.locate_owner(slot, key.as_bytes()) {
            KeyRoute::Remote(owner) => owner,
            KeyRoute::NoOwner => return Err(no_owner_error()),
            KeyRoute::Local => {
                self.0.cluster.check_running()?;
                return Ok(self.cached_answer(key.as_bytes()));
            }
        };
        let ask = || owner.get(self.0.cache.peer_request(&key, ReceiverRole::Another, deadline));
        match self.0.cluster.runtime().run(ask).await {
            Ok(response) => {
                Ok(self.value_from_response(response).map(|fetched| Answer::from_flight(fetched, false, || self.now())))
            }
            Err(error) if error.is_unknown_group() => Ok(None),
            Err(PeerError::Remote(error)) if error.is_invalid() => {
                Err(Error::new(ErrorKind::Invalid, "peek doesn't work over the HTTP peer transport: use gRPC"))
            }
            Err(PeerError::Remote(error) | PeerError::Unexplained(error)) => Err(error),
            Err(PeerError::TimedOut) => Err(Error::timed_out("the owner was asked")),
            Err(PeerError::Unreachable { .. }) => Err(unreachable_error("the owner of the key can't be reached")),
        }
    }

    /// Returns the entry that this node has as the key's owner, if it is fresh or within `stale_if_error`.
    pub(super) fn cached_answer(&self, key: &[u8]) -> Option<Answer> {
        let (now, purges) = (self.now(), self.0.cache.store().purge_count());
        let hit = self.0.cache.store().peek(key, now).filter(|hit| hit.meta().tier == Tier::Main)?;
        // With an origin, the requester is a peek or another loader, and neither wants a stale value.
        let is_usable =
            now < hit.meta().fresh_until || !self.has_origin() && self.0.cache.config().can_serve_on_error(&hit, now);
        (is_usable && self.0.admission.admit_hit(key, &hit.meta(), purges, || self.now()))
            .then(|| Answer::from_store(hit, now))
    }

    /// Returns this node's entry for `key`, even one that it may not serve. Unlike a get, this counts nothing, loads
    /// nothing and leaves the eviction order as it is.
    #[must_use]
    pub fn inspect(&self, key: &[u8]) -> Option<Hit> {
        self.0.cache.store().peek(key, self.now())
    }
}
