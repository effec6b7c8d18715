//! Reads what the cluster has cached, and never loads.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::ReadPath;
use crate::{
    Error, ErrorKind, Key,
    cluster::{KeyRoute, no_owner_error},
    group::{
        answer::{Answer, Outcome},
        errors::unreachable_error,
    },
    message::{PeerError, ReceiverRole, TIMEOUT_MAX},
    placement::Slot,
    ports::loader::KeySpelling,
    store::Tier,
    types::Refusal,
};

impl ReadPath {
    /// Returns the fresh entry that the key's owner has cached, if any.
    pub(in crate::group) async fn peek(
        self: &Arc<Self>,
        key: &[u8],
        timeout: Duration,
    ) -> Result<Option<Answer>, Error> {
        if !self.cache.has_origin() {
            return self.get(key, timeout).await.map(Some);
        }
        let key = Key::copy_from(key)?;
        let key = match self.origin.spelling(&key) {
            KeySpelling::Alias { canonical, .. } => canonical,
            KeySpelling::Canonical | KeySpelling::Unknown(_) => key,
        };
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        loop {
            let error = match self.ask_for_cached(key.as_bytes(), deadline).await {
                Ok(answer) => return Ok(answer.filter(|answer| !matches!(answer.outcome, Outcome::Stale { .. }))),
                Err(error) if error.kind() == ErrorKind::OwnerUnreachable => error,
                Err(error) => return Err(error),
            };
            let (failover, slot) = (&self.cluster.failover, self.cache.slot_of(&key));
            let wait = || async {
                match self.admission.locate_owner(slot, key.as_bytes()) {
                    KeyRoute::Remote(owner) => failover.wait_for_owner(&owner, deadline).await,
                    KeyRoute::Local => failover.wait_for_agreement(deadline).await,
                    KeyRoute::NoOwner => false,
                }
            };
            if !Box::pin(self.cluster.runtime().run(wait)).await {
                return Err(error);
            }
        }
    }

    /// Returns the owner's [cached answer](Self::cached_answer).
    pub(in crate::group) async fn ask_for_cached(
        &self,
        key: &[u8],
        deadline: Instant,
    ) -> Result<Option<Answer>, Error> {
        let (key, slot) = (Key::copy_from(key)?, Slot::of(self.cache.peer_name(), key));
        let owner = match self.admission.locate_owner(slot, key.as_bytes()) {
            KeyRoute::Remote(owner) => owner,
            KeyRoute::NoOwner => return Err(no_owner_error()),
            KeyRoute::Local => {
                self.cluster.check_running()?;
                return Ok(self.cached_answer(key.as_bytes()));
            }
        };
        let ask = || owner.get(self.cache.peer_request(&key, ReceiverRole::Another, deadline));
        match self.cluster.runtime().run(ask).await {
            Ok(response) => Ok(self
                .responses
                .value_of(response)
                .map(|fetched| Answer::from_flight(fetched, false, || self.cache.now()))),
            Err(error) if error.is_unknown_group() => Ok(None),
            Err(error) if error.refusal() == Some(Refusal::Unsupported) => {
                Err(Error::new(ErrorKind::Invalid, "peek doesn't work over the HTTP peer transport: use gRPC"))
            }
            Err(PeerError::Remote(error) | PeerError::Unexplained(error)) => Err(error),
            Err(PeerError::TimedOut) => Err(Error::timed_out("the owner was asked")),
            Err(PeerError::Unreachable { .. }) => Err(unreachable_error("the owner of the key can't be reached")),
        }
    }

    /// Returns the entry that this node has as the key's owner, if it is fresh or within `stale_if_error`.
    pub(super) fn cached_answer(&self, key: &[u8]) -> Option<Answer> {
        let (now, purges) = (self.cache.now(), self.cache.store().purge_count());
        let hit = self.cache.store().peek(key, now).filter(|hit| hit.meta().tier == Tier::Main)?;
        // With an origin, the requester is a peek or another loader, and neither wants a stale value.
        let is_usable = now < hit.meta().fresh_until && !self.cache.is_bypassed()
            || !self.cache.has_origin() && self.cache.config().can_serve_on_error(&hit, now);
        (is_usable && self.admission.admit_hit(key, &hit, purges, || self.cache.now()))
            .then(|| Answer::from_store(hit, now))
    }
}
