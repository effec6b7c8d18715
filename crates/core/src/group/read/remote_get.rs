//! Fetches a key from the peer that owns it, falling back to the stand-in.

use std::{pin::pin, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, timeout_at};
use tracing::Instrument;

use super::{
    ReadPath,
    response::{OwnerRequest, PeerGetResult, PeerResponses, ResponseTarget},
};
use crate::{
    Error, ErrorKind, Key, Moment, Peer,
    cluster::KeyRoute,
    flight::{Leader, Sealed},
    group::{
        answer::FetchedValue,
        errors::{owner_unstable_error, unreachable_error, wait_error},
        fetch::{Attempt, FlightResult, JoinedFlight, LoadRole, split_join_outcome},
        limits::ROUTE_TRIES_MAX,
    },
    message::{PeerError, PeerGet, PeerResponse, ReceiverRole},
    placement::Slot,
    ports::transport::{SendDecision, oneshot_requester},
    stats::Source,
    trace::within,
};

/// How many peers may reply `NotOwner` before a get falls back to the stand-in.
const OWNER_TRIES_MAX: u32 = 4;

/// The initial backoff between attempts to find the owner. It doubles each time, with 50% jitter. Views converge within
/// milliseconds once the slower node learns of the change.
const REROUTE_BACKOFF: Duration = Duration::from_millis(5);

impl ReadPath {
    /// Joins a request for `key` that has not been sent yet, or starts a new one. A caller that was turned away gets a
    /// solo flight.
    #[inline]
    pub(super) fn join_remote_get(
        self: &Arc<Self>,
        key: &Key,
        slot: Slot,
        deadline: Instant,
        attempt: Attempt,
    ) -> Result<JoinedFlight, Error> {
        let is_solo = attempt == Attempt::TurnedAway || self.cache.expects_private(key);
        let (leader, joined) = split_join_outcome(self.cache.remote_gets().enter(key, deadline, is_solo))?;
        if let Some(leader) = leader {
            match self.spans.trace_flight(&leader, "peer").cloned() {
                None => self.lead_remote_get(leader, slot, deadline),
                Some(span) => span.enter(|| self.lead_remote_get(leader, slot, deadline)),
            }
        }
        Ok(joined)
    }

    /// Sends the flight's request to the owner. Spawns a task only if the flight has to wait or retry.
    fn lead_remote_get(self: &Arc<Self>, leader: Leader<FlightResult>, slot: Slot, deadline: Instant) {
        // Look up the owner only after the flight is in the table. If the owner changes concurrently, either this
        // lookup sees it, or the change finds the flight and stops it from caching its value.
        match self.admission.locate_owner(slot, leader.key().as_bytes()) {
            KeyRoute::Remote(owner) if leader.is_cleared() => {
                let request = self.cache.peer_request(leader.key(), ReceiverRole::Owner, deadline);
                OwnerRequest::send(owner, request, slot, RemoteFlight { reads: self.clone(), leader: Some(leader) });
            }
            _ => self.spawn_remote_get(leader, slot, None),
        }
    }

    /// Continues the flight in a task. `first` is the receiver and the result of the first request, if one was sent.
    #[cold]
    pub(super) fn spawn_remote_get(
        self: &Arc<Self>,
        leader: Leader<FlightResult>,
        slot: Slot,
        first: Option<(Arc<Peer>, PeerGetResult)>,
    ) {
        let this = self.clone();
        let fetch = async move {
            let fetched =
                within(leader.span(), pin!(leader.unless_abandoned(this.get_from_owner(&leader, slot, first)))).await;
            if let Some(flight_result) = fetched {
                leader.deliver(flight_result);
            }
        };
        // It may end in a load on this node.
        tokio::spawn(fetch.in_current_span());
    }

    /// Fetches the key from its owner, or from the stand-in if the owner is unreachable.
    async fn get_from_owner(
        self: &Arc<Self>,
        leader: &Leader<FlightResult>,
        slot: Slot,
        mut first: Option<(Arc<Peer>, PeerGetResult)>,
    ) -> FlightResult {
        let key = leader.key();
        let locate_owner = || self.admission.locate_owner(slot, key.as_bytes());
        let mut reported = None;
        let tries_max = if self.can_rely_on_stand_in() { OWNER_TRIES_MAX } else { ROUTE_TRIES_MAX };
        let mut attempt = 0;
        while attempt < tries_max || self.wait_for_agreement(leader).await {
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
                    let now = self.responses.clocks();
                    return FlightResult::Fetched(self.responses.accept_value(value, meta, lease, now));
                }
                Ok(PeerResponse::NotOwner { to, .. }) => {
                    // Follow the first redirect immediately. After that, back off so that the views can converge.
                    reported = to.and_then(|to| self.cluster.view().peer(&to).cloned());
                    if attempt < tries_max && (reported.is_none() || attempt > 0) {
                        self.back_off(attempt).await;
                    }
                }
                Ok(PeerResponse::NotHeld) => self.back_off(attempt.min(tries_max)).await,
                Err(error) if error.is_unknown_group() => {
                    if self.can_rely_on_stand_in() {
                        break;
                    }
                    return self.cache.fail_flight(self.admission.missing_at_owner_error(slot, key));
                }
                Err(PeerError::Remote(error)) => return FlightResult::Failed(error),
                Err(PeerError::Unexplained(error)) => return self.load_after_peer_error(leader, slot, error).await,
                Err(PeerError::TimedOut) => return self.cache.fail_flight(Error::timed_out("the owner was asked")),
                // The key moved while the request waited, and its new owner has not failed (S1).
                Err(PeerError::Unreachable { .. }) if !is_redirected && has_new_owner() => {
                    return FlightResult::Reroute;
                }
                Err(PeerError::Unreachable { .. }) => match self.get_without_owner(leader, slot, &asked).await {
                    Some(result) => return result,
                    None => continue,
                },
            }
            attempt += 1;
        }
        // No node accepts the key as its owner, so try the stand-in.
        self.get_from_stand_in(leader, slot).await
    }

    /// Continues a get that `owner` has failed to answer. Returns `None` after a wait for the failover, when the owner
    /// is to be looked up again (W8).
    async fn get_without_owner(
        self: &Arc<Self>,
        leader: &Leader<FlightResult>,
        slot: Slot,
        owner: &Peer,
    ) -> Option<FlightResult> {
        // A later caller has not seen the owner fail (S1), and may have less time to wait.
        leader.seal();
        let (failover, deadline) = (&self.cluster.failover, latest_deadline(leader));
        let has_stand_in = self.cache.has_origin() && !self.cache.is_strong();
        let has_waited = if has_stand_in {
            failover.wait_for_verdict(owner, leader.first_deadline().unwrap_or(deadline)).await
        } else {
            failover.wait_for_owner(owner, deadline).await
        };
        if has_waited {
            return None;
        }
        let result = self.get_from_stand_in(leader, slot).await;
        // With write-behind, the stand-in refuses once its coverage has ended.
        let is_refused = self.cache.writes_behind()
            && matches!(&result, FlightResult::Failed(error) if error.kind() == ErrorKind::OwnerUnreachable);
        (!is_refused || !failover.wait_for_owner(owner, deadline).await).then_some(result)
    }

    /// Returns whether a get that no node accepts has waited for the views to agree on a failover, and should try again.
    async fn wait_for_agreement(&self, leader: &Leader<FlightResult>) -> bool {
        !self.can_rely_on_stand_in() && self.cluster.failover.wait_for_agreement(latest_deadline(leader)).await
    }

    /// Returns whether a stand-in can normally serve this group. With write-behind it may lack unflushed records.
    pub(super) fn can_rely_on_stand_in(&self) -> bool {
        self.cache.has_origin() && !self.cache.is_strong() && !self.cache.writes_behind()
    }

    /// Fetches the key from the stand-in. Only allowed after the owner failed to answer this same request (S1).
    async fn get_from_stand_in(self: &Arc<Self>, leader: &Leader<FlightResult>, slot: Slot) -> FlightResult {
        if self.cache.is_strong() {
            return self.cache.fail_flight(unreachable_error(
                "the owner of the key can't be reached, and strong consistency allows no stand-in",
            ));
        }
        if !self.cache.has_origin() {
            return self.cache.fail_flight(unreachable_error(
                "the owner of the key can't be reached, and this group has no origin to load it from",
            ));
        }
        let key = leader.key();
        let place = self.cluster.view().route_to_stand_in(slot, key).await;
        if let KeyRoute::Remote(stand_in) = place {
            let response = self.get_from_peer(leader, &stand_in, ReceiverRole::StandIn).await;
            match response.map(|response| self.responses.value_of(response)) {
                Ok(Some(fetched)) => {
                    return FlightResult::Fetched(FetchedValue {
                        source: Source::StandIn,
                        is_owner_hit: false,
                        ..fetched
                    });
                }
                Err(error) if error.is_unknown_group() => {}
                Err(PeerError::Remote(error)) => return FlightResult::Failed(error),
                Err(PeerError::TimedOut) => {
                    return self.cache.fail_flight(Error::timed_out("the stand-in was asked"));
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
    async fn load_after_peer_error(
        self: &Arc<Self>,
        leader: &Leader<FlightResult>,
        slot: Slot,
        error: Error,
    ) -> FlightResult {
        if !self.cache.has_origin() {
            return FlightResult::Failed(error);
        }
        // Later callers join the load instead of this flight.
        leader.seal();
        self.load_as_stand_in(leader.key(), slot, latest_deadline(leader)).await
    }

    /// Loads a key from the origin on behalf of its owner.
    async fn load_as_stand_in(self: &Arc<Self>, key: &Key, slot: Slot, deadline: Instant) -> FlightResult {
        // Nobody is turned away from a solo flight, so there are at most two rounds.
        let mut attempt = Attempt::First;
        loop {
            let JoinedFlight { waiter, collapsed } =
                match self.join_load(key, slot, LoadRole::StandIn, deadline, attempt) {
                    Ok(joined) => joined,
                    Err(error) => return FlightResult::Failed(error),
                };
            let is_solo = waiter.is_solo();
            let result = waiter.wait().await.unwrap_or_else(|error| FlightResult::Failed(wait_error(error)));
            if !self.is_turned_away(key.as_bytes(), &result, collapsed, is_solo) {
                return result;
            }
            attempt = Attempt::TurnedAway;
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
            let request = self.cache.peer_request(leader.key(), asked_as, latest_deadline(leader));
            let (requester, response) = oneshot_requester(request, move || send_decision(sealer.seal()));
            peer.clone().send_get(requester);
            let result = response.await;
            if !timed_out_early(&result, leader) {
                return result;
            }
        }
    }

    /// Backs off before the owner is looked up again. The first retry is immediate.
    pub(in crate::group) async fn back_off_before_reroute(&self, attempt: u32, deadline: Instant) -> Result<(), Error> {
        let Some(retry) = attempt.checked_sub(1) else { return Ok(()) };
        timeout_at(deadline, self.back_off(retry)).await.map_err(|_| owner_unstable_error())
    }

    async fn back_off(&self, attempt: u32) {
        let jitter = self.cluster.with_rng(|rng| 0.5 + rng.f64() / 2.0);
        sleep(REROUTE_BACKOFF.mul_f64(jitter) * 2_u32.pow(attempt)).await;
    }
}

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

/// The callers that share a flight to the owner.
struct RemoteFlight {
    reads: Arc<ReadPath>,
    /// `None` once the response has been handled.
    leader: Option<Leader<FlightResult>>,
}

impl ResponseTarget for RemoteFlight {
    // Each waiter asks for a stale value itself.
    const RETRIES_TIMEOUT: bool = false;

    fn responses(&self) -> &PeerResponses {
        &self.reads.responses
    }

    fn before_send(&self, _: &PeerGet) -> SendDecision {
        self.leader.as_ref().map_or(SendDecision::Cancel, |leader| send_decision(leader.seal()))
    }

    #[inline]
    fn deliver(&mut self, result: Result<FetchedValue, Error>, _: Moment) {
        if let Some(leader) = self.leader.take() {
            leader.deliver(result.map_or_else(FlightResult::Failed, FlightResult::Fetched));
        }
    }

    fn deliver_leased(&mut self, _: &Key, _: Moment, install: impl FnOnce(&PeerResponses, bool) -> FetchedValue) {
        if let Some(leader) = self.leader.take() {
            leader.complete(|is_attached| FlightResult::Fetched(install(self.responses(), is_attached)));
        }
    }

    fn retry(&mut self, _: &PeerGet, slot: Slot, first: (Arc<Peer>, PeerGetResult)) {
        if let Some(leader) = self.leader.take() {
            self.reads.spawn_remote_get(leader, slot, Some(first));
        }
    }
}
