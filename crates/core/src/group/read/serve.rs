//! Serves get requests from peers.

use std::sync::Arc;

use tokio::time::Instant;

use super::{
    ReadPath,
    wait::{Recipient, Waited},
};
use crate::{
    Error, Key, Members, Peer,
    cluster::{Cluster, KeyRoute},
    group::{
        admission::{GroupAdmission, PendingLoad},
        cache::LocalCache,
        errors::owner_unstable_error,
        fetch::{Attempt, JoinedFlight, LoadRole, split_join_outcome},
        hot::HotCopies,
        insight::{CurveCounters, GroupSpans, run_in},
        limits::ROUTE_TRIES_MAX,
        origin_calls::OriginCalls,
        parts::GroupParts,
    },
    message::{PeerError, PeerResponse, ReceivedGet, ReceiverRole},
    placement::Slot,
    ports::transport::ServeResult,
    stats::Protocol,
    store::Tier,
    trace::{SpanHandle, TraceHeaders},
    types::HybridTime,
};

/// Answers peers' gets from the store, and joins the loads of this node's callers for the rest.
pub struct GetServer {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    origin: Arc<OriginCalls>,
    admission: Arc<GroupAdmission>,
    hot_copies: Arc<HotCopies>,
    spans: Arc<GroupSpans>,
    curve: Arc<CurveCounters>,
    reads: Arc<ReadPath>,
}

impl GetServer {
    pub(in crate::group) fn new(parts: &GroupParts, reads: &Arc<ReadPath>) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            cache: parts.cache.clone(),
            origin: parts.origin.clone(),
            admission: parts.admission.clone(),
            hot_copies: parts.hot_copies.clone(),
            spans: parts.spans.clone(),
            curve: parts.curve.clone(),
            reads: reads.clone(),
        }
    }

    /// Serves a batch of peer requests and returns the replies in order. Misses on keys that this node owns are loaded
    /// in batches if the loader supports it.
    ///
    /// Requests are never forwarded, except by a stand-in that can reach the owner (G3).
    pub fn serve_all(self: &Arc<Self>, requests: Vec<ReceivedGet>, protocol: Protocol) -> Vec<ServeResult> {
        let mut batch = Vec::new();
        let replies = self.serve_without_loading(requests, protocol, &mut batch);
        self.reads.spawn_loads(batch);
        replies
    }

    /// Like [`serve_all`](Self::serve_all), for requests that each may have a parent span. Misses still share batches.
    #[cold]
    pub(crate) fn serve_all_traced(
        self: &Arc<Self>,
        requests: Vec<(ReceivedGet, Option<TraceHeaders>)>,
        protocol: Protocol,
    ) -> Vec<ServeResult> {
        let (mut replies, mut loads, mut untraced) = (Vec::with_capacity(requests.len()), Vec::new(), Vec::new());
        for (request, parent) in requests {
            let Some(span) =
                parent.and_then(|parent| self.spans.start_serving("larder.serve.get", &request.key, parent))
            else {
                untraced.push(request);
                continue;
            };
            if !untraced.is_empty() {
                replies.append(&mut self.serve_without_loading(std::mem::take(&mut untraced), protocol, &mut loads));
            }
            let reply = span.enter(|| self.serve_without_loading(vec![request], protocol, &mut loads)).pop();
            replies.extend(reply.map(|reply| match reply {
                ServeResult::Now(response) => {
                    response.iter().for_each(|response| describe_response(&span, response, "hit"));
                    span.end_as(&response);
                    ServeResult::Now(response)
                }
                ServeResult::Later(response) => ServeResult::Later(run_in(span, response, |span, response| {
                    describe_response(span, response, "miss");
                })),
            }));
        }
        replies.append(&mut self.serve_without_loading(untraced, protocol, &mut loads));
        self.reads.spawn_loads(loads);
        replies
    }

    /// Like [`serve_all`](Self::serve_all), but adds the new loads to `batch` for the caller to run.
    fn serve_without_loading(
        self: &Arc<Self>,
        requests: Vec<ReceivedGet>,
        protocol: Protocol,
        batch: &mut Vec<PendingLoad>,
    ) -> Vec<ServeResult> {
        self.cache.stats().server_requests.of(protocol).add(requests.len() as u64);
        self.curve.count_gets_as_owner(requests.len());
        let keys: Vec<&[u8]> = requests.iter().map(|request| request.key.as_bytes()).collect();
        let (now, time_ms) = (self.cache.now(), self.cluster.identity().time_ms());
        let (mut found, purges) = (Vec::with_capacity(keys.len()), self.cache.store().purge_count());
        self.cache.store().get_many(&keys, now, |index, hit| {
            // Hot copies are only served to local callers, and a peek must not start a refresh.
            let is_peek = matches!(requests[index].asked_as, ReceiverRole::Another);
            let hit = hit.filter(|hit| hit.meta().tier == Tier::Main && !is_peek);
            let answer = hit.and_then(|hit| self.reads.answer_from_hit(keys[index], hit, purges, now));
            found.push(answer.map(|answer| answer.into_peer_response(time_ms)));
        });
        self.hot_copies.lease_hot_keys(&requests, &mut found, now);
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

    /// Serves one request. The task's [`TraceHeaders`] name the parent of its span.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        request: ReceivedGet,
        protocol: Protocol,
    ) -> Result<PeerResponse, Error> {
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
        self: &Arc<Self>,
        mut request: ReceivedGet,
        protocol: Protocol,
        batch: &mut Vec<PendingLoad>,
    ) -> ServeResult {
        // Copy the key, so that a waiting request does not keep its whole frame in memory.
        request.key = request.key.detached();
        let ReceivedGet { key, deadline, .. } = &request;
        let slot = Slot::of(self.cache.peer_name(), key.as_bytes());
        if matches!(request.asked_as, ReceiverRole::Another | ReceiverRole::Before(_)) {
            let time_ms = self.cluster.identity().time_ms();
            let cached = self.reads.cached_answer(key.as_bytes()).map(|answer| answer.into_peer_response(time_ms));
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
                let is_solo = self.cache.expects_private(key);
                match split_join_outcome(self.cache.loads_to_join().enter(key, *deadline, is_solo)) {
                    Err(error) => return ServeResult::Now(Err(error)),
                    Ok((leader, joined)) => {
                        batch.extend(leader.map(|leader| self.reads.defer_load(leader, key, slot)));
                        Some(joined)
                    }
                }
            }
            ServeAction::Load(_) | ServeAction::Forward(_) => None,
        };
        ServeResult::Later(Box::pin(self.clone().serve_miss(request, slot, protocol, first)))
    }

    async fn serve_miss(
        self: Arc<Self>,
        request: ReceivedGet,
        slot: Slot,
        protocol: Protocol,
        mut first: Option<JoinedFlight>,
    ) -> Result<PeerResponse, Error> {
        let ReceivedGet { key, deadline, .. } = &request;
        let mut attempt = Attempt::First;
        for tries in 0..ROUTE_TRIES_MAX {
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
                    if role != LoadRole::Owner && !self.cache.has_origin() {
                        return Ok(self.not_found_peer_response());
                    }
                    self.reads.join_load(key, slot, role, *deadline, attempt)?
                }
            };
            match self.reads.wait_for_flight(key.as_bytes(), joined, *deadline, Recipient::Peer).await? {
                Waited::Answered(answer) => {
                    // Only an alias is answered from memory here. A hit is reported by omitting the load start.
                    let is_hit = answer.is_cluster_hit() && self.origin.may_be_alias(key);
                    let mut response = answer.into_peer_response(self.cluster.identity().time_ms());
                    if let (true, ReceiverRole::Owner, PeerResponse::Found { meta: Some(meta), .. }) =
                        (is_hit, request.asked_as, &mut response)
                    {
                        meta.load_start = HybridTime::default();
                    }
                    return Ok(response);
                }
                Waited::TurnedAway => attempt = Attempt::TurnedAway,
                Waited::Rerouted => {
                    attempt = attempt.max(Attempt::Repeated);
                    self.reads.back_off_before_reroute(tries, *deadline).await?;
                }
            }
        }
        Err(owner_unstable_error())
    }

    /// Decides how to handle a peer's request under the current view.
    fn choose_serve_action(&self, request: &ReceivedGet, slot: Slot, protocol: Protocol) -> ServeAction {
        match (self.admission.locate_owner(slot, request.key.as_bytes()), request.asked_as) {
            (KeyRoute::Local, _) => ServeAction::Load(LoadRole::Owner),
            _ if self.cache.is_strong() => ServeAction::Redirect(self.cluster.peek_view().members().clone()),
            (KeyRoute::Remote(owner), ReceiverRole::StandIn) => ServeAction::Forward(owner),
            (KeyRoute::NoOwner, ReceiverRole::StandIn) => ServeAction::Load(LoadRole::StandIn),
            _ if protocol.can_redirect() => ServeAction::Redirect(self.cluster.peek_view().members().clone()),
            _ => ServeAction::Load(LoadRole::NonOwner),
        }
    }

    fn not_owner_response(&self, members: Members, slot: Slot, key: &Key) -> PeerResponse {
        PeerResponse::NotOwner { members, to: self.admission.redirect_target(slot, key.as_bytes()) }
    }

    fn authoritative_peer_response(&self, key: &Key, slot: Slot) -> Option<PeerResponse> {
        Some(self.reads.authoritative_answer(key, slot)?.into_peer_response(self.cluster.identity().time_ms()))
    }

    fn not_found_peer_response(&self) -> PeerResponse {
        self.cache.not_found_answer().into_peer_response(self.cluster.identity().time_ms())
    }

    /// Forwards a request to the owner for a peer that cannot reach it. Returns `None` if this node should load the key
    /// as the stand-in instead.
    async fn forward_to_owner(
        &self,
        owner: &Arc<Peer>,
        key: &Key,
        deadline: Instant,
    ) -> Result<Option<PeerResponse>, Error> {
        let request = self.cache.peer_request(key, ReceiverRole::OwnerByStandIn, deadline);
        match owner.get_if_alive(request).await {
            Ok(PeerResponse::Found { value, meta, lease: _ }) => {
                Ok(Some(PeerResponse::Found { value, meta, lease: None }))
            }
            Ok(PeerResponse::NotOwner { .. } | PeerResponse::NotHeld)
            | Err(PeerError::Unreachable { .. } | PeerError::Unexplained(_)) => Ok(None),
            Err(PeerError::TimedOut) => Err(Error::timed_out("the request was forwarded to the owner")),
            Err(error) if error.is_unknown_group() && self.reads.can_rely_on_stand_in() => Ok(None),
            Err(error) if error.is_unknown_group() => {
                Err(self.admission.missing_at_owner_error(Slot::of(self.cache.peer_name(), key.as_bytes()), key))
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

fn describe_response(span: &SpanHandle, response: &PeerResponse, outcome_if_found: &'static str) {
    let outcome = match response {
        PeerResponse::Found { .. } => outcome_if_found,
        PeerResponse::NotOwner { .. } => "not-owner",
        PeerResponse::NotHeld => "not-held",
    };
    span.set("larder.outcome", outcome);
}
