//! Fetches a key from the peer that owns it, falling back to the stand-in.

use std::{pin::pin, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, timeout_at};
use tracing::Instrument;

use super::load::LoadRole;
use crate::{
    Error, ErrorKind, Key, Moment, Peer, Value,
    cluster::KeyRoute,
    flight::{Leader, Sealed},
    group::{
        FlightResult, Group, JoinedFlight, ROUTE_TRIES_MAX, alias,
        answer::{FetchedValue, looks_private, mark_owner_hit},
        owner_unstable_error, split_join_outcome, unreachable_error, wait_error,
    },
    message::{PeerError, PeerGet, PeerMeta, PeerResponse, ReceiverRole},
    placement::Slot,
    ports::transport::{Requester, SendDecision, oneshot_requester},
    stats::Source,
    support::{Rule, is_enabled},
    trace::within,
    types::{HybridTime, Now},
};

/// How many peers may reply `NotOwner` before a get falls back to the stand-in.
const OWNER_TRIES_MAX: u32 = 4;

/// The initial backoff between attempts to find the owner. It doubles each time, with 50% jitter. Views converge within
/// milliseconds once the slower node learns of the change.
const REROUTE_BACKOFF: Duration = Duration::from_millis(5);

impl Group {
    /// Joins a request for `key` that has not been sent yet, or starts a new one. A caller that was turned away gets a
    /// solo flight.
    #[inline]
    pub(super) fn join_remote_get(
        &self,
        key: &Key,
        slot: Slot,
        deadline: Instant,
        was_turned_away: bool,
    ) -> Result<JoinedFlight, Error> {
        let is_solo = was_turned_away || self.0.cache.expects_private(key);
        let (leader, joined) = split_join_outcome(self.0.cache.remote_gets().enter(key, deadline, is_solo))?;
        if let Some(leader) = leader {
            match self.0.spans.trace_flight(&leader, "peer").cloned() {
                None => self.lead_remote_get(leader, slot, deadline),
                Some(span) => span.enter(|| self.lead_remote_get(leader, slot, deadline)),
            }
        }
        Ok(joined)
    }

    /// Sends the flight's request to the owner. Spawns a task only if the flight has to wait or retry.
    fn lead_remote_get(&self, leader: Leader<FlightResult>, slot: Slot, deadline: Instant) {
        // Look up the owner only after the flight is in the table. If the owner changes concurrently, either this
        // lookup sees it, or the change finds the flight and stops it from caching its value.
        match self.0.admission.locate_owner(slot, leader.key().as_bytes()) {
            KeyRoute::Remote(owner) if leader.is_cleared() => {
                let request = self.0.cache.peer_request(leader.key(), ReceiverRole::Owner, deadline);
                let (group, sent_at, mark_epoch) = (self.clone(), Moment::default(), self.0.marks.epoch());
                owner.clone().send_get(FirstOwnerRequest {
                    request,
                    owner,
                    group,
                    slot,
                    sent_at,
                    mark_epoch,
                    leader: Some(leader),
                });
            }
            _ => self.spawn_remote_get(leader, slot, None),
        }
    }

    /// Continues the flight in a task. `first` is the receiver and the result of the first request, if one was sent.
    #[cold]
    pub(super) fn spawn_remote_get(
        &self,
        leader: Leader<FlightResult>,
        slot: Slot,
        first: Option<(Arc<Peer>, PeerGetResult)>,
    ) {
        let group = self.clone();
        let fetch = async move {
            let fetched =
                within(leader.span(), pin!(leader.unless_abandoned(group.get_from_owner(&leader, slot, first)))).await;
            if let Some(flight_result) = fetched {
                leader.deliver(flight_result);
            }
        };
        // It may end in a load on this node.
        tokio::spawn(fetch.in_current_span());
    }

    /// Fetches the key from its owner, or from the stand-in if the owner is unreachable.
    async fn get_from_owner(
        &self,
        leader: &Leader<FlightResult>,
        slot: Slot,
        mut first: Option<(Arc<Peer>, PeerGetResult)>,
    ) -> FlightResult {
        let key = leader.key();
        let locate_owner = || self.0.admission.locate_owner(slot, key.as_bytes());
        let mut reported = None;
        let tries_max = if self.can_rely_on_stand_in() { OWNER_TRIES_MAX } else { ROUTE_TRIES_MAX };
        for attempt in 0..tries_max {
            let is_redirected = reported.is_some();
            let (asked, result) = match first.take().filter(|(_, result)| !timed_out_early(result, leader)) {
                Some(first) => first,
                None => match reported.take().map_or_else(locate_owner, KeyRoute::Remote) {
                    KeyRoute::Remote(owner) => {
                        (owner.clone(), self.get_from_peer(leader, &owner, ReceiverRole::Owner).await)
                    }
                    KeyRoute::Local | KeyRoute::NoOwner => return FlightResult::Reroute,
                },
            };
            let has_new_owner = || match locate_owner() {
                KeyRoute::Remote(owner) => owner.member().name != asked.member().name,
                KeyRoute::Local => true,
                KeyRoute::NoOwner => false,
            };
            match result {
                Ok(PeerResponse::Found { value, meta, lease }) => {
                    return FlightResult::Fetched(self.accept_peer_value(value, meta, lease, self.read_clocks()));
                }
                Ok(PeerResponse::NotOwner { to, .. }) => {
                    // Follow the first redirect immediately. After that, back off so that the views can converge.
                    reported = to.and_then(|to| self.0.cluster.view().peer(&to).cloned());
                    if reported.is_none() || attempt > 0 {
                        self.back_off(attempt).await;
                    }
                }
                Ok(PeerResponse::NotHeld) => self.back_off(attempt).await,
                Err(error) if error.is_unknown_group() => {
                    if self.can_rely_on_stand_in() {
                        break;
                    }
                    return self.0.cache.fail_flight(self.missing_at_owner_error(slot, key));
                }
                Err(PeerError::Remote(error)) => return FlightResult::Failed(error),
                Err(PeerError::Unexplained(error)) => return self.load_after_peer_error(leader, slot, error).await,
                Err(PeerError::TimedOut) => return self.0.cache.fail_flight(Error::timed_out("the owner was asked")),
                // The key moved while the request waited, and its new owner has not failed (S1).
                Err(PeerError::Unreachable { .. }) if !is_redirected && has_new_owner() => {
                    return FlightResult::Reroute;
                }
                Err(PeerError::Unreachable { .. }) => return self.get_from_stand_in(leader, slot).await,
            }
        }
        // No node accepts the key as its owner, so try the stand-in.
        self.get_from_stand_in(leader, slot).await
    }

    /// Returns whether a stand-in can normally serve this group. With write-behind it may lack unflushed records.
    pub(super) fn can_rely_on_stand_in(&self) -> bool {
        self.has_origin() && !self.is_strong() && !self.writes_behind()
    }

    /// Fetches the key from the stand-in. Only allowed after the owner failed to answer this same request (S1).
    async fn get_from_stand_in(&self, leader: &Leader<FlightResult>, slot: Slot) -> FlightResult {
        if self.is_strong() {
            return self.0.cache.fail_flight(unreachable_error(
                "the owner of the key can't be reached, and strong consistency allows no stand-in",
            ));
        }
        if !self.has_origin() {
            return self.0.cache.fail_flight(unreachable_error(
                "the owner of the key can't be reached, and this group has no origin to load it from",
            ));
        }
        let key = leader.key();
        let place = self.0.cluster.view().route_to_stand_in(slot, key).await;
        if let KeyRoute::Remote(stand_in) = place {
            let response = self.get_from_peer(leader, &stand_in, ReceiverRole::StandIn).await;
            match response.map(|response| self.value_from_response(response)) {
                Ok(Some(fetched)) => return FlightResult::Fetched(FetchedValue { source: Source::StandIn, ..fetched }),
                Err(error) if error.is_unknown_group() => {}
                Err(PeerError::Remote(error)) => return FlightResult::Failed(error),
                Err(PeerError::TimedOut) => {
                    return self.0.cache.fail_flight(Error::timed_out("the stand-in was asked"));
                }
                Ok(None) | Err(PeerError::Unreachable { .. } | PeerError::Unexplained(_)) => {}
            }
        }
        // Load the key here: either this node is next in line after the owner, or that member is unreachable too.
        // Sending a request closes the flight to new callers, but none may have been sent, so close it now. Later
        // callers share the load itself, unless it has been running too long.
        leader.seal();
        self.load_as_stand_in(key, slot, latest_deadline(leader)).await
    }

    /// Loads a key locally after its golang/groupcache owner returned an error, which may just mean "not found".
    async fn load_after_peer_error(&self, leader: &Leader<FlightResult>, slot: Slot, error: Error) -> FlightResult {
        if !self.has_origin() {
            return FlightResult::Failed(error);
        }
        // Later callers join the load instead of this flight.
        leader.seal();
        self.load_as_stand_in(leader.key(), slot, latest_deadline(leader)).await
    }

    /// Loads a key from the origin on behalf of its owner.
    async fn load_as_stand_in(&self, key: &Key, slot: Slot, deadline: Instant) -> FlightResult {
        // Nobody is turned away from a solo flight, so there are at most two rounds.
        let mut was_turned_away = false;
        loop {
            let JoinedFlight { waiter, collapsed } =
                match self.join_load(key, slot, LoadRole::StandIn, deadline, was_turned_away) {
                    Ok(joined) => joined,
                    Err(error) => return FlightResult::Failed(error),
                };
            let is_solo = waiter.is_solo();
            let result = waiter.wait().await.unwrap_or_else(|error| FlightResult::Failed(wait_error(error)));
            was_turned_away = self.is_turned_away(key.as_bytes(), &result, collapsed, is_solo);
            if !was_turned_away {
                return result;
            }
        }
    }

    /// Sends the request to `peer`, and sends it again if it times out while a waiter still has time.
    async fn get_from_peer(
        &self,
        leader: &Leader<FlightResult>,
        peer: &Arc<Peer>,
        asked_as: ReceiverRole,
    ) -> PeerGetResult {
        loop {
            let sealer = leader.sealer();
            let request = self.0.cache.peer_request(leader.key(), asked_as, latest_deadline(leader));
            let (requester, response) = oneshot_requester(request, move || send_decision(sealer.seal()));
            peer.clone().send_get(requester);
            let result = response.await;
            if !timed_out_early(&result, leader) {
                return result;
            }
        }
    }

    /// Extracts the value from a peer's response. Returns `None` if the peer does not serve the key.
    pub(super) fn value_from_response(&self, response: PeerResponse) -> Option<FetchedValue> {
        match response {
            PeerResponse::Found { value, meta, lease } => {
                Some(self.accept_peer_value(value, meta, lease, self.read_clocks()))
            }
            PeerResponse::NotOwner { .. } | PeerResponse::NotHeld => None,
        }
    }

    /// Returns whether no mark was raised since `mark_epoch`, and this node would receive a revocation.
    pub(super) fn may_keep_copy(&self, mark_epoch: u64) -> bool {
        mark_epoch == self.0.marks.epoch() && !self.0.cluster.peek_view().has_duplicate_name()
    }

    pub(super) fn read_clocks(&self) -> Now {
        Now::read(self.0.cluster.clock())
    }

    /// Counts a value received from a peer at `now` and converts its age and ttl to local time.
    #[inline]
    pub(super) fn accept_peer_value(
        &self,
        value: Option<Value>,
        meta: Option<PeerMeta>,
        lease: Option<Duration>,
        now: Now,
    ) -> FetchedValue {
        self.0.cache.stats().loads.of(Source::Peer).add(1);
        let ttl_left = meta.and_then(|meta| meta.ttl_left);
        let is_private = ttl_left != Some(Duration::ZERO) && looks_private(value.as_ref(), ttl_left);
        let fresh_until = match ttl_left {
            Some(left) if left.is_zero() => FetchedValue::STALE,
            Some(left) => now.moment + left,
            None => Moment::NEVER,
        };
        let load_start = HybridTime::before(now.wall_ms, meta.map_or(Duration::ZERO, |meta| meta.age));
        // An owner that has the value cached either leases it or omits its load start.
        let was_cached = lease.is_some() || meta.is_some_and(|meta| meta.load_start == HybridTime::default());
        let load_start = if was_cached { mark_owner_hit(load_start) } else { load_start };
        let version = meta.map(|meta| meta.version);
        // An older release serves an unflushed put with its marks (G9). It does not cache that, so it is no hit.
        let value =
            if !was_cached && self.writes_behind() { value.map(|it| alias::take_spelling(it).0) } else { value };
        FetchedValue { value, version, load_start, fresh_until, source: Source::Peer, stored: false, is_private }
    }

    /// Backs off before the owner is looked up again. The first retry is immediate.
    pub(in crate::group) async fn back_off_before_reroute(&self, attempt: u32, deadline: Instant) -> Result<(), Error> {
        let Some(retry) = attempt.checked_sub(1) else { return Ok(()) };
        timeout_at(deadline, self.back_off(retry)).await.map_err(|_| owner_unstable_error())
    }

    async fn back_off(&self, attempt: u32) {
        let jitter = self.0.cluster.with_rng(|rng| 0.5 + rng.f64() / 2.0);
        sleep(REROUTE_BACKOFF.mul_f64(jitter) * 2_u32.pow(attempt)).await;
    }
}

type PeerGetResult = Result<PeerResponse, PeerError>;

/// Returns whether the request timed out although a waiter with a later deadline had joined before it was sent.
fn timed_out_early(result: &PeerGetResult, leader: &Leader<FlightResult>) -> bool {
    matches!(result, Err(PeerError::TimedOut)) && leader.deadline().is_some_and(|latest| Instant::now() < latest)
}

/// Returns the latest deadline among the flight's waiters.
fn latest_deadline(leader: &Leader<FlightResult>) -> Instant {
    leader.deadline().unwrap_or_else(Instant::now)
}

fn send_decision(sealed: Sealed) -> SendDecision {
    match sealed {
        Sealed::Until(deadline) => SendDecision::Send(deadline),
        Sealed::Abandoned => SendDecision::Cancel,
    }
}

/// Drives a flight's first request to the owner without a task. Most flights need no other request.
struct FirstOwnerRequest {
    request: PeerGet,
    owner: Arc<Peer>,
    group: Group,
    slot: Slot,
    /// When the request was sent. A lease counts from this time.
    sent_at: Moment,
    /// The value of `GroupMarks::epoch` when the request was created.
    mark_epoch: u64,
    /// `None` once the response has been handled.
    leader: Option<Leader<FlightResult>>,
}

impl Requester for FirstOwnerRequest {
    fn request(&self) -> &PeerGet {
        &self.request
    }

    fn before_send(&mut self) -> SendDecision {
        self.before_send_at(self.group.read_clocks())
    }

    fn before_send_at(&mut self, now: Now) -> SendDecision {
        self.sent_at = now.moment;
        self.leader.as_ref().map_or(SendDecision::Cancel, |leader| send_decision(leader.seal()))
    }

    fn on_response(&mut self, response: PeerGetResult) {
        self.on_response_at(response, self.group.read_clocks());
    }

    #[inline]
    fn on_response_at(&mut self, response: PeerGetResult, now: Now) {
        let Self { group, slot, sent_at, mark_epoch, leader, request, owner } = self;
        let Some(leader) = leader.take() else { return };
        // This node counts the lease from when it sent the request. The owner counts from when it replied. So the copy
        // expires here before the owner assumes that it has (L1).
        let lease_start = if is_enabled(Rule::L1) { *sent_at } else { now.moment };
        let result = match response {
            Ok(PeerResponse::Found { value, meta, lease }) => {
                let fetched = group.accept_peer_value(value, meta, lease, now);
                let Some(lease) = lease else { return leader.deliver(FlightResult::Fetched(fetched)) };
                return leader.complete(|attached| {
                    FlightResult::Fetched(if attached && group.may_keep_copy(*mark_epoch) {
                        group.0.hot_copies.store_hot_copy(
                            &request.key,
                            *slot,
                            (*sent_at, now),
                            lease_start + lease,
                            meta,
                            fetched,
                        )
                    } else {
                        fetched
                    })
                });
            }
            Err(PeerError::Remote(error)) if error.kind() != ErrorKind::UnknownGroup => {
                return leader.deliver(FlightResult::Failed(error));
            }
            other => other,
        };
        group.spawn_remote_get(leader, *slot, Some((owner.clone(), result)));
    }
}
