//! Serves get requests from peers.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    Group, GroupInner, JoinedFlight, ROUTE_TRIES_MAX, admission::PendingLoad, load::LoadRole, owner_unstable_error,
    split_join_outcome, wait::Recipient,
};
use crate::{
    Error, Key, Members, Moment, Peer,
    cluster::KeyRoute,
    message::{PeerError, PeerMeta, PeerResponse, ReceivedGet, ReceiverRole},
    placement::Slot,
    ports::transport::ServeResult,
    stats::Protocol,
    store::{HOT_SHARE, Tier},
    trace::TraceContext,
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
    pub(super) fn serve_without_loading(
        &self,
        requests: Vec<ReceivedGet>,
        protocol: Protocol,
        batch: &mut Vec<PendingLoad>,
    ) -> Vec<ServeResult> {
        self.0.stats.server_requests.of(protocol).add(requests.len() as u64);
        self.count_gets_as_owner(requests.len());
        let keys: Vec<&[u8]> = requests.iter().map(|request| request.key.as_bytes()).collect();
        let (now, wall_ms) = (self.now(), self.0.cluster.clock().wall_ms());
        let (mut found, purges) = (Vec::with_capacity(keys.len()), self.0.store.purge_count());
        self.0.store.get_many(&keys, now, |index, hit| {
            // Hot copies are only served to local callers, and a peek must not start a refresh.
            let is_peek = matches!(requests[index].asked_as, ReceiverRole::Another);
            let hit = hit.filter(|hit| hit.meta().tier == Tier::Main && !is_peek);
            let answer = hit.and_then(|hit| self.answer_from_hit(keys[index], hit, purges, now));
            found.push(answer.map(|answer| answer.into_peer_response(wall_ms)));
        });
        self.lease_hot_keys(&requests, &mut found, now);
        let replies = requests.into_iter().zip(found).map(|(request, found)| match found {
            Some(mut answer) => {
                // Without a lease the requester caches nothing, so omit the load start to save bytes.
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

    /// Serves one get request from a peer. The task's [`TraceContext`] is the parent of its span.
    ///
    /// # Errors
    ///
    /// Fails like [`get`](Self::get). The [`Error`] should be returned to the requester.
    pub async fn serve(&self, request: ReceivedGet, protocol: Protocol) -> Result<PeerResponse, Error> {
        let mut replies = match TraceContext::current() {
            None => self.serve_all(vec![request], protocol),
            parent => self.serve_all_traced(vec![(request, parent)], protocol),
        };
        match replies.pop() {
            Some(ServeResult::Now(answer)) => answer,
            Some(ServeResult::Later(answer)) => answer.await,
            None => Err(owner_unstable_error()),
        }
    }

    /// Counts the requests and adds a lease to each response for a hot key (L1).
    fn lease_hot_keys(&self, requests: &[ReceivedGet], found: &mut [Option<PeerResponse>], now: Moment) {
        let GroupInner { settings, demand, .. } = &*self.0;
        let (hot_lease, capacity_bytes) = {
            let config = settings.get();
            (config.hot_lease, config.capacity_bytes)
        };
        if hot_lease.is_zero() || self.is_strong() {
            return;
        }
        let peer_count = self.0.cluster.peek_view().members().len().saturating_sub(1);
        // Each node reserves an eighth of its capacity for copies of other nodes' keys. On average a node hands out as
        // much as it receives, so use the same limit for what this node hands out.
        let window = demand.advance_window(now, hot_lease, capacity_bytes / HOT_SHARE);
        for (request, found) in requests.iter().zip(found) {
            let ReceivedGet { asker: Some(requester), key, asked_as: ReceiverRole::Owner, .. } = request else {
                continue;
            };
            let request_count = demand.record_request(key.as_bytes(), window);
            if let Some(PeerResponse::Found { value, meta: Some(meta), lease }) = found
                && demand.is_hot(request_count, peer_count)
            {
                let value_len = value.as_ref().map_or(0, |value| value.len());
                *lease = self.try_grant_lease(requester, &key.clone().detached(), value_len, meta, now);
            }
        }
    }

    /// Grants a lease on the value in a response, if that value is still current.
    fn try_grant_lease(
        &self,
        requester: &Arc<str>,
        key: &Key,
        value_len: usize,
        meta: &PeerMeta,
        now: Moment,
    ) -> Option<Duration> {
        let GroupInner { settings, demand, leases, store, loads, stats, .. } = &*self.0;
        let hot_lease = settings.get().hot_lease;
        let lease = meta.ttl_left.map_or(hot_lease, |left| left.min(hot_lease));
        if lease.is_zero() {
            return None;
        }
        let slot = Slot::of(self.name(), key.as_bytes());
        let is_granted = loads.unless_guarded(key, || {
            // A write may have replaced the value since the lookup.
            let is_current = store.peek(key.as_bytes(), now).is_some_and(|hit| hit.meta().version == meta.version);
            // If a peer claims the slot concurrently, either this check fails or that peer is told of the lease.
            let is_active = || self.admit_lease(key, slot);
            is_current && leases.grant(key, requester, (now, now + lease), self.0.cluster.departures(), is_active)
        });
        if is_granted != Some(true) {
            return None;
        }
        demand.record_lease((key.as_bytes().len() + value_len) as u64);
        stats.leases.add(1);
        Some(lease)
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
            return match self.serve_handoff_peek(key, slot, term) {
                PeerResponse::NotHeld if self.should_relay_peek(slot, term) => {
                    ServeResult::Later(Box::pin(self.clone().relay_peek(request, slot)))
                }
                answer => ServeResult::Now(Ok(answer)),
            };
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
                match split_join_outcome(self.0.loads.join(key, *deadline)) {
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
                    self.join_load(key, slot, role, *deadline)?
                }
            };
            if let Some(answer) = self.wait_for_flight(key.as_bytes(), joined, *deadline, Recipient::Peer).await? {
                return Ok(answer.into_peer_response(self.0.cluster.clock().wall_ms()));
            }
            self.back_off_before_reroute(attempt, *deadline).await?;
        }
        Err(owner_unstable_error())
    }

    /// Decides how to handle a peer's request under the current view.
    fn choose_serve_action(&self, request: &ReceivedGet, slot: Slot, protocol: Protocol) -> ServeAction {
        match (self.locate_owner(slot, request.key.as_bytes()), request.asked_as) {
            (KeyRoute::Local, _) => ServeAction::Load(LoadRole::Owner),
            _ if self.is_strong() => ServeAction::Redirect(self.0.cluster.peek_view().members().clone()),
            (KeyRoute::Remote(owner), ReceiverRole::StandIn) => ServeAction::Forward(owner),
            (KeyRoute::NoOwner, ReceiverRole::StandIn) => ServeAction::Load(LoadRole::StandIn),
            _ if protocol.can_redirect() => ServeAction::Redirect(self.0.cluster.peek_view().members().clone()),
            _ => ServeAction::Load(LoadRole::NonOwner),
        }
    }

    fn not_owner_response(&self, members: Members, slot: Slot, key: &Key) -> PeerResponse {
        PeerResponse::NotOwner { members, to: self.redirect_target(slot, key.as_bytes()) }
    }

    fn authoritative_peer_response(&self, key: &Key, slot: Slot) -> Option<PeerResponse> {
        Some(self.authoritative_answer(key, slot)?.into_peer_response(self.0.cluster.clock().wall_ms()))
    }

    fn not_found_peer_response(&self) -> PeerResponse {
        self.not_found_answer().into_peer_response(self.0.cluster.clock().wall_ms())
    }

    /// Forwards a request to the owner for a peer that cannot reach it. Returns `None` if this node should load the key
    /// as the stand-in instead.
    async fn forward_to_owner(
        &self,
        owner: &Arc<Peer>,
        key: &Key,
        deadline: Instant,
    ) -> Result<Option<PeerResponse>, Error> {
        let request = self.peer_request(key, ReceiverRole::OwnerByStandIn, deadline);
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
