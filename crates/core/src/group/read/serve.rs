//! Serves get requests from peers.

use std::sync::Arc;

use tokio::time::Instant;

use super::{
    load::LoadRole,
    wait::{Recipient, Waited},
};
use crate::{
    Error, Key, Members, Peer,
    cluster::KeyRoute,
    group::{Group, JoinedFlight, ROUTE_TRIES_MAX, admission::PendingLoad, owner_unstable_error, split_join_outcome},
    message::{PeerError, PeerResponse, ReceivedGet, ReceiverRole},
    placement::Slot,
    ports::transport::ServeResult,
    stats::Protocol,
    store::Tier,
    trace::TraceHeaders,
    types::HybridTime,
};

impl Group {
    /// Serves a batch of peer requests and returns the replies in order. Misses on keys that this node owns are loaded
    /// in batches if the loader supports it.
    ///
    /// Requests are never forwarded, except by a stand-in that can reach the owner (G3).
    #[must_use]
    pub fn serve_all(&self, requests: Vec<ReceivedGet>, protocol: Protocol) -> Vec<ServeResult> {
        let mut batch = Vec::new();
        let replies = self.serve_without_loading(requests, protocol, &mut batch);
        self.spawn_loads(batch);
        replies
    }

    /// Like [`serve_all`](Self::serve_all), but adds the new loads to `batch` for the caller to run.
    pub(in crate::group) fn serve_without_loading(
        &self,
        requests: Vec<ReceivedGet>,
        protocol: Protocol,
        batch: &mut Vec<PendingLoad>,
    ) -> Vec<ServeResult> {
        self.0.cache.stats().server_requests.of(protocol).add(requests.len() as u64);
        self.0.curve.count_gets_as_owner(requests.len());
        let keys: Vec<&[u8]> = requests.iter().map(|request| request.key.as_bytes()).collect();
        let (now, wall_ms) = (self.now(), self.0.cluster.clock().wall_ms());
        let (mut found, purges) = (Vec::with_capacity(keys.len()), self.0.cache.store().purge_count());
        self.0.cache.store().get_many(&keys, now, |index, hit| {
            // Hot copies are only served to local callers, and a peek must not start a refresh.
            let is_peek = matches!(requests[index].asked_as, ReceiverRole::Another);
            let hit = hit.filter(|hit| hit.meta().tier == Tier::Main && !is_peek);
            let answer = hit.and_then(|hit| self.answer_from_hit(keys[index], hit, purges, now));
            found.push(answer.map(|answer| answer.into_peer_response(wall_ms)));
        });
        self.0.hot_copies.lease_hot_keys(&requests, &mut found, now);
        let replies = requests.into_iter().zip(found).map(|(request, found)| match found {
            Some(mut answer) => {
                // Without a lease the requester caches nothing, so omit the load start. That also tells it of the hit.
                if let (ReceiverRole::Owner, PeerResponse::Found { meta: Some(meta), lease: None, .. }) =
                    (request.asked_as, &mut answer)
                {
                    meta.load_start = HybridTime::default();
                }
                ServeResult::Now(Ok(answer))
            }
            None => self.begin_serving_miss(request, protocol, batch),
        });
        replies.collect()
    }

    /// Serves one get request from a peer. The task's [`TraceHeaders`] name the parent of its span.
    ///
    /// # Errors
    ///
    /// Fails like [`get`](Self::get). The [`Error`] should be returned to the requester.
    pub async fn serve(&self, request: ReceivedGet, protocol: Protocol) -> Result<PeerResponse, Error> {
        let mut replies = match TraceHeaders::current() {
            None => self.serve_all(vec![request], protocol),
            parent => self.serve_all_traced(vec![(request, parent)], protocol),
        };
        match replies.pop() {
            Some(ServeResult::Now(answer)) => answer,
            Some(ServeResult::Later(answer)) => answer.await,
            None => Err(owner_unstable_error()),
        }
    }

    /// Starts serving a request that missed the store. A new load is added to `batch` for the caller to run.
    fn begin_serving_miss(
        &self,
        mut request: ReceivedGet,
        protocol: Protocol,
        batch: &mut Vec<PendingLoad>,
    ) -> ServeResult {
        // Copy the key, so that a waiting request does not keep its whole frame in memory.
        request.key = request.key.detached();
        let ReceivedGet { key, deadline, .. } = &request;
        let slot = Slot::of(self.name(), key.as_bytes());
        if let ReceiverRole::Before(term) = request.asked_as {
            return self.0.handoff.serve_peek(request, slot, term);
        }
        if request.asked_as == ReceiverRole::Another {
            let wall_ms = self.0.cluster.clock().wall_ms();
            let cached = self.cached_answer(key.as_bytes()).map(|answer| answer.into_peer_response(wall_ms));
            return ServeResult::Now(Ok(cached.unwrap_or(PeerResponse::NotHeld)));
        }
        let first = match self.choose_serve_action(&request, slot, protocol) {
            ServeAction::Redirect(members) => {
                return ServeResult::Now(Ok(self.not_owner_response(members, slot, key)));
            }
            ServeAction::Load(LoadRole::Owner) => {
                if let Some(answer) = self.authoritative_peer_response(key, slot) {
                    return ServeResult::Now(Ok(answer));
                }
                let is_solo = self.0.cache.expects_private(key);
                match split_join_outcome(self.0.cache.loads().enter(key, *deadline, is_solo)) {
                    Err(error) => return ServeResult::Now(Err(error)),
                    Ok((leader, joined)) => {
                        batch.extend(leader.map(|leader| self.defer_load(leader, key, slot)));
                        Some(joined)
                    }
                }
            }
            ServeAction::Load(_) | ServeAction::Forward(_) => None,
        };
        ServeResult::Later(Box::pin(self.clone().serve_miss(request, slot, protocol, first)))
    }

    async fn serve_miss(
        self,
        request: ReceivedGet,
        slot: Slot,
        protocol: Protocol,
        mut first: Option<JoinedFlight>,
    ) -> Result<PeerResponse, Error> {
        let ReceivedGet { key, deadline, .. } = &request;
        let mut was_turned_away = false;
        for attempt in 0..ROUTE_TRIES_MAX {
            let joined = match first.take() {
                Some(joined) => joined,
                None => {
                    let role = match self.choose_serve_action(&request, slot, protocol) {
                        ServeAction::Redirect(members) => return Ok(self.not_owner_response(members, slot, key)),
                        ServeAction::Load(role) => role,
                        ServeAction::Forward(owner) => match self.forward_to_owner(&owner, key, *deadline).await? {
                            Some(answer) => return Ok(answer),
                            None => LoadRole::StandIn,
                        },
                    };
                    if let Some(answer) = self.authoritative_peer_response(key, slot) {
                        return Ok(answer);
                    }
                    if role != LoadRole::Owner && !self.has_origin() {
                        return Ok(self.not_found_peer_response());
                    }
                    self.join_load(key, slot, role, *deadline, was_turned_away)?
                }
            };
            match self.wait_for_flight(key.as_bytes(), joined, *deadline, Recipient::Peer).await? {
                Waited::Answered(answer) => {
                    // Only an alias is answered from memory here. A hit is reported by omitting the load start.
                    let is_hit = answer.is_cluster_hit() && self.0.origin.may_be_alias(key);
                    let mut response = answer.into_peer_response(self.0.cluster.clock().wall_ms());
                    if let (true, ReceiverRole::Owner, PeerResponse::Found { meta: Some(meta), .. }) =
                        (is_hit, request.asked_as, &mut response)
                    {
                        meta.load_start = HybridTime::default();
                    }
                    return Ok(response);
                }
                Waited::TurnedAway => was_turned_away = true,
                Waited::Rerouted => self.back_off_before_reroute(attempt, *deadline).await?,
            }
        }
        Err(owner_unstable_error())
    }

    /// Decides how to handle a peer's request under the current view.
    fn choose_serve_action(&self, request: &ReceivedGet, slot: Slot, protocol: Protocol) -> ServeAction {
        match (self.0.admission.locate_owner(slot, request.key.as_bytes()), request.asked_as) {
            (KeyRoute::Local, _) => ServeAction::Load(LoadRole::Owner),
            _ if self.is_strong() => ServeAction::Redirect(self.0.cluster.peek_view().members().clone()),
            (KeyRoute::Remote(owner), ReceiverRole::StandIn) => ServeAction::Forward(owner),
            (KeyRoute::NoOwner, ReceiverRole::StandIn) => ServeAction::Load(LoadRole::StandIn),
            _ if protocol.can_redirect() => ServeAction::Redirect(self.0.cluster.peek_view().members().clone()),
            _ => ServeAction::Load(LoadRole::NonOwner),
        }
    }

    fn not_owner_response(&self, members: Members, slot: Slot, key: &Key) -> PeerResponse {
        PeerResponse::NotOwner { members, to: self.0.admission.redirect_target(slot, key.as_bytes()) }
    }

    fn authoritative_peer_response(&self, key: &Key, slot: Slot) -> Option<PeerResponse> {
        Some(self.authoritative_answer(key, slot)?.into_peer_response(self.0.cluster.clock().wall_ms()))
    }

    fn not_found_peer_response(&self) -> PeerResponse {
        self.0.cache.not_found_answer().into_peer_response(self.0.cluster.clock().wall_ms())
    }

    /// Forwards a request to the owner for a peer that cannot reach it. Returns `None` if this node should load the key
    /// as the stand-in instead.
    async fn forward_to_owner(
        &self,
        owner: &Arc<Peer>,
        key: &Key,
        deadline: Instant,
    ) -> Result<Option<PeerResponse>, Error> {
        let request = self.0.cache.peer_request(key, ReceiverRole::OwnerByStandIn, deadline);
        match owner.get_if_alive(request).await {
            Ok(PeerResponse::Found { value, meta, lease: _ }) => {
                Ok(Some(PeerResponse::Found { value, meta, lease: None }))
            }
            Ok(PeerResponse::NotOwner { .. } | PeerResponse::NotHeld)
            | Err(PeerError::Unreachable { .. } | PeerError::Unexplained(_)) => Ok(None),
            Err(PeerError::TimedOut) => Err(Error::timed_out("the request was forwarded to the owner")),
            Err(error) if error.is_unknown_group() && self.can_rely_on_stand_in() => Ok(None),
            Err(error) if error.is_unknown_group() => {
                Err(self.missing_at_owner_error(Slot::of(self.name(), key.as_bytes()), key))
            }
            Err(PeerError::Remote(error)) => Err(error),
        }
    }
}

/// How a node handles a peer's request that missed the store.
enum ServeAction {
    /// Load the key in the given role.
    Load(LoadRole),
    /// Forward the request to the owner, which the requester could not reach.
    Forward(Arc<Peer>),
    /// Reply `NotOwner` with this node's member list.
    Redirect(Members),
}
