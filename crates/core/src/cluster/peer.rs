//! [`Peer`] wraps the transport's link to another member with health tracking and statistics.
//!
//! After a few failures or one unanswered ping, requests to the member fail fast for a while instead of each waiting
//! for its deadline ([`Health`]).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::{Mutex, Semaphore, watch},
    time::{Instant, sleep, timeout_at},
};

use super::{
    contact::PeerContact,
    health::{Admission, BACK_OFF_MIN, Health, HealthState, Permit},
};
use crate::{
    Clock, Error, ErrorKind, Member, Moment, PeerClient, Version,
    message::{ControlMessage, ControlReply, PeerError, PeerGet, PeerResponse, PeerWrite},
    ports::transport::{LinkStatus, Requester, SendDecision, oneshot_requester},
    stats::{Histogram, RequestResult, Results, Sizes, SizesSnapshot},
    trace::{OpenSpan, SpanKind, TraceHeaders},
    types::{Now, Refusal},
};

/// How long the result of a probe is cached.
const PROBE_CACHE_TTL: Duration = Duration::from_millis(500);

/// A member that does not respond to a probe within this time is considered dead.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// How many edits are in flight to one member; further ones wait. This leaves most of a link free for the claims and
/// revocations that those edits may be waiting for.
const EDITS_IN_FLIGHT_MAX: usize = 2_048;

/// How long a peer that said that it was stopping counts as stopping. This covers the delay between the signals of one
/// shutdown.
pub(crate) const STOP_NOTICE_TTL: Duration = Duration::from_secs(5);

const WRITE_SPAN: &str = "larder.peer.write";
const GET_SPAN: &str = "larder.peer.get";

/// Statistics of the requests sent to one member.
#[derive(Default, Debug)]
pub struct PeerStats {
    /// Request counts by outcome.
    pub results: Results,
    /// Request latencies.
    pub duration: Histogram,
}

/// This node's link to another member.
pub struct Peer {
    member: Member,
    client: Arc<dyn PeerClient>,
    pub(super) health: Health,
    /// When the membership began to check whether the process is gone, if its port still refuses connections.
    pub(super) suspected_at: parking_lot::Mutex<Option<Instant>>,
    /// Whether this node leaves the member out of its view although the membership lists it (Q4).
    is_excluded: AtomicBool,
    /// When the member last said over the link that it is stopping.
    stop_notice_at: parking_lot::Mutex<Option<Instant>>,
    last_probe: Mutex<Option<(Instant, bool)>>,
    clock: Arc<dyn Clock>,
    contact: Arc<PeerContact>,
    stats: PeerStats,
    edits: Semaphore,
}

impl Peer {
    pub(crate) fn new(
        member: Member,
        client: Arc<dyn PeerClient>,
        clock: Arc<dyn Clock>,
        contact: Arc<PeerContact>,
        seed: u64,
    ) -> Self {
        let health = Health::new(member.name.clone(), seed);
        let stats = PeerStats::default();
        let edits = Semaphore::new(EDITS_IN_FLIGHT_MAX);
        let suspected_at = parking_lot::Mutex::default();
        let last_probe = Mutex::default();
        Self {
            member,
            client,
            health,
            suspected_at,
            stop_notice_at: parking_lot::Mutex::default(),
            is_excluded: AtomicBool::new(false),
            last_probe,
            clock,
            contact,
            stats,
            edits,
        }
    }

    /// Returns the member as it was when the link was made. Only the view has its current state and weight.
    #[must_use]
    pub fn member(&self) -> &Member {
        &self.member
    }

    /// Returns the statistics of requests sent to this peer.
    #[must_use]
    pub fn stats(&self) -> &PeerStats {
        &self.stats
    }

    /// Returns the distribution of request batch sizes, or `None` if the transport does not batch.
    #[must_use]
    pub fn batch_sizes(&self) -> Option<SizesSnapshot> {
        self.client.batch_sizes().map(Sizes::snapshot)
    }

    /// Returns whether requests to this peer are allowed, that is, it is not in backoff after failures.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        self.health.is_admitting(Instant::now())
    }

    /// Returns how long the peer has been unreachable, or `None` if it was up at the last contact.
    #[must_use]
    pub fn unreached_for(&self) -> Option<Duration> {
        self.health.away_since().map(|since| since.elapsed())
    }

    /// Returns whether the last attempt to connect, for any kind of request, was refused or reached another incarnation.
    /// That is evidence that the process is gone, but no proof: a firewall may reject the port, and a draining node
    /// closes it before it leaves.
    pub(crate) fn refuses_connections(&self) -> bool {
        // Gossip or a registry would have removed a dead process before its exclusion.
        let has_outlived_refusals = self.is_excluded() && self.member.incarnation != 0;
        !has_outlived_refusals && self.link_status().is_some_and(|status| *status.borrow() == LinkStatus::Refused)
    }

    pub(crate) fn note_stop_notice(&self) {
        *self.stop_notice_at.lock() = Some(Instant::now());
    }

    /// Returns whether the member has just said that it is stopping, and has not been found gone since.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stop_notice_at.lock().is_some_and(|at| at.elapsed() < STOP_NOTICE_TTL) && !self.refuses_connections()
    }

    pub(crate) fn is_excluded(&self) -> bool {
        self.is_excluded.load(Ordering::Relaxed)
    }

    pub(crate) fn set_excluded(&self, is_excluded: bool) {
        self.is_excluded.store(is_excluded, Ordering::Relaxed);
    }

    /// See [`PeerClient::connect_failure`].
    pub(crate) fn connect_failure(&self) -> Option<String> {
        self.client.connect_failure()
    }

    /// Ends the backoff, because the peer has answered a control message.
    pub(crate) fn mark_up(&self) {
        self.health.mark_up();
    }

    pub(super) fn link_status(&self) -> Option<watch::Receiver<LinkStatus>> {
        self.client.status()
    }

    /// Marks the peer as unreachable after a failed request, unless it answers a probe.
    pub(super) async fn confirm_failure(&self) {
        if !self.probe(Instant::now() + PROBE_TIMEOUT).await {
            self.health.silent(Instant::now());
        }
    }

    /// Returns whether this link matches the name, address and incarnation of `member`.
    pub(crate) fn is_link_to(&self, member: &Member) -> bool {
        let Member { name, address, incarnation, .. } = &self.member;
        *name == member.name && *address == member.address && *incarnation == member.incarnation
    }

    /// Sends a get request and delivers the result to the requester.
    #[inline]
    pub(crate) fn send_get(self: Arc<Self>, mut requester: impl Requester) {
        match self.admit(GET_SPAN) {
            Err(error) => requester.on_response(Err(error), None),
            Ok(admitted) => admitted.send(requester),
        }
    }

    /// Reads the clock, for requests that are not part of a batch.
    fn now(&self) -> Moment {
        self.clock.now()
    }

    /// Sends a get request only if the peer answers a probe. For callers that have already lost time on an unresponsive
    /// member.
    pub(crate) async fn get_if_alive(self: &Arc<Self>, request: PeerGet) -> Result<PeerResponse, PeerError> {
        let admitted = self.clone().admit(GET_SPAN)?;
        if !self.is_alive().await {
            let silent = PeerError::unresponsive(format!("node {:?} gives no sign of life", self.member.name));
            admitted.finish(Some(&silent), self.now());
            return Err(silent);
        }
        admitted.get(request).await
    }

    pub(crate) async fn write(self: &Arc<Self>, mut request: PeerWrite) -> Result<Option<Version>, PeerError> {
        let mut admitted = self.clone().admit(WRITE_SPAN)?;
        request.trace = admitted.span.as_ref().map(|span| span.context());
        admitted.sent = Some(self.now());
        let result = self.client.write(request).await;
        admitted.finish(result.as_ref().err(), self.now());
        result
    }

    /// Sends an edit. Unlike other control messages, it counts as a write for the peer's health and statistics.
    pub(crate) async fn edit(self: &Arc<Self>, request: ControlMessage, deadline: Instant) -> Result<Bytes, PeerError> {
        let Ok(Ok(_permit)) = timeout_at(deadline, self.edits.acquire()).await else {
            return Err(PeerError::not_sent("the deadline passed before it could be sent"));
        };
        let mut admitted = self.clone().admit(WRITE_SPAN)?;
        admitted.sent = Some(self.now());
        let reply = self.client.control(request, deadline).await;
        // A transport may refuse an edit without sending it, which says nothing about the peer.
        let may_be_local = |error: &Error| error.refusal() == Some(Refusal::Unsupported) || error.is_too_large();
        if !matches!(&reply, Err(PeerError::Remote(error)) if may_be_local(error)) {
            admitted.finish(reply.as_ref().err(), self.now());
        }
        match reply? {
            ControlReply::Edit(results) => Ok(results),
            _ => Err(PeerError::interrupted("the response does not match the request")),
        }
    }

    /// Sends a get request and waits for the response.
    pub(crate) async fn get(self: &Arc<Self>, request: PeerGet) -> Result<PeerResponse, PeerError> {
        let admitted = self.clone().admit(GET_SPAN)?;
        admitted.get(request).await
    }

    /// Returns whether the peer answers a probe before `deadline`.
    pub(crate) async fn probe(&self, deadline: Instant) -> bool {
        let is_alive = self.client.probe(deadline).await.is_ok();
        if is_alive {
            self.health.mark_up();
        }
        is_alive
    }

    /// Like [`probe`](Self::probe), but an answer also replaces the cached result of an earlier probe. A cached failure
    /// would put the peer back into backoff.
    pub(crate) async fn probe_afresh(&self, deadline: Instant) -> bool {
        let is_alive = self.client.probe(deadline).await.is_ok();
        if is_alive {
            *self.last_probe.lock().await = Some((Instant::now(), true));
            self.health.mark_up();
        }
        is_alive
    }

    /// Probes the peer and updates its health, so that no request has to discover a failure.
    #[doc(hidden)]
    pub async fn check_health(&self) {
        if self.is_alive().await {
            self.health.mark_up();
        } else {
            self.health.silent(Instant::now());
        }
    }

    /// Sends a control message. Ignores the backoff, because `calls.rs` has its own.
    pub(super) async fn send_control_message(
        &self,
        request: ControlMessage,
        deadline: Instant,
    ) -> Result<ControlReply, PeerError> {
        self.client.control(request, deadline).await
    }

    #[inline]
    fn admit(self: Arc<Self>, span_name: &'static str) -> Result<AdmittedRequest, PeerError> {
        let span = OpenSpan::child_of_current(span_name, SpanKind::Client);
        if let Some(span) = &span {
            self.describe_span(span);
        }
        match self.health.admit(Instant::now) {
            Admission::Go(permit) => {
                if permit.is_probe() {
                    self.ping_if_still_probing();
                }
                Ok(AdmittedRequest { peer: self, permit, sent: None, span })
            }
            Admission::BackOff { .. } => {
                let error = PeerError::not_sent(format!("node {:?} is in backoff after failures", self.member.name));
                if let Some(span) = &span {
                    Self::end_span(span, Some(&error));
                }
                Err(error)
            }
        }
    }

    /// The request that ends a backoff keeps all others out, and may wait for seconds on a peer that is well, as for
    /// a slow origin. A ping then decides in its place.
    #[cold]
    fn ping_if_still_probing(self: &Arc<Self>) {
        let peer = self.clone();
        tokio::spawn(async move {
            sleep(BACK_OFF_MIN).await;
            if peer.health.state() == HealthState::Probing {
                peer.probe_afresh(Instant::now() + PROBE_TIMEOUT).await;
            }
        });
    }

    #[cold]
    fn describe_span(&self, span: &OpenSpan) {
        span.set("larder.peer", self.member.name.to_string());
    }

    #[cold]
    fn end_span(span: &OpenSpan, error: Option<&PeerError>) {
        match error {
            None => span.end(),
            Some(error @ PeerError::Unreachable { .. }) => span.fail("unreachable", error),
            Some(error @ PeerError::TimedOut) => span.fail(ErrorKind::TimedOut.slug(), error),
            Some(PeerError::Remote(error) | PeerError::Unexplained(error)) => span.fail(error.kind().slug(), error),
        }
    }

    /// Probes the peer unless a recent result is cached. Concurrent callers share one probe.
    pub(crate) async fn is_alive(&self) -> bool {
        let mut last = self.last_probe.lock().await;
        let now = Instant::now();
        match *last {
            Some((at, alive)) if now < at + PROBE_CACHE_TTL => alive,
            _ => {
                let alive = self.client.probe(now + PROBE_TIMEOUT).await.is_ok();
                *last = Some((Instant::now(), alive));
                alive
            }
        }
    }
}

/// A request that the peer's circuit breaker has admitted.
struct AdmittedRequest {
    peer: Arc<Peer>,
    permit: Permit,
    /// When the request was sent, or `None` if it is still queued.
    sent: Option<Moment>,
    span: Option<OpenSpan>,
}

impl AdmittedRequest {
    /// Hands the request to the transport.
    #[inline]
    fn send(self, requester: impl Requester) {
        self.peer.client.clone().send_get(Box::new(TrackedRequester { admitted: Some(self), requester }));
    }

    /// Sends the request and waits for the response.
    async fn get(self, request: PeerGet) -> Result<PeerResponse, PeerError> {
        let deadline = request.deadline;
        let (requester, response) = oneshot_requester(request, move || SendDecision::Send(deadline));
        self.send(requester);
        response.await
    }

    /// Records the outcome in the peer's statistics and health.
    fn finish(self, error: Option<&PeerError>, now: Moment) {
        let Self { peer, permit, sent, span } = self;
        if let Some(span) = span {
            Peer::end_span(&span, error);
        }
        if let Some(sent) = sent {
            peer.stats.duration.observe(now.since(sent));
        }
        let label = match error {
            None => RequestResult::Ok,
            Some(PeerError::TimedOut) => RequestResult::Timeout,
            Some(PeerError::Remote(error) | PeerError::Unexplained(error)) => RequestResult::of_answer(error.kind()),
            Some(PeerError::Unreachable { .. }) => RequestResult::Error,
        };
        peer.stats.results.of(label).add(1);
        match error {
            // A timeout may be due to a short deadline or a slow origin. The transport reports unresponsive peers
            // separately.
            Some(PeerError::TimedOut) => drop(permit),
            Some(PeerError::Unreachable { message, silent, .. }) => {
                tracing::debug!(peer = %peer.member.name, %message, "peer request failed");
                if *silent {
                    peer.health.silent(Instant::now());
                } else {
                    permit.failed(Instant::now());
                }
            }
            None | Some(PeerError::Remote(_) | PeerError::Unexplained(_)) => {
                if let Some(sent) = sent {
                    peer.contact.record_response(sent);
                }
                permit.succeeded();
            }
        }
    }
}

/// Wraps a requester to record the latency and outcome of its request.
struct TrackedRequester<A> {
    /// `None` once the request has finished.
    admitted: Option<AdmittedRequest>,
    requester: A,
}

impl<A: Requester> Requester for TrackedRequester<A> {
    fn request(&self) -> &PeerGet {
        self.requester.request()
    }

    fn trace(&self) -> Option<TraceHeaders> {
        Some(self.admitted.as_ref()?.span.as_ref()?.headers())
    }

    fn before_send(&mut self, now: Option<Now>) -> SendDecision {
        let Some(admitted) = &mut self.admitted else { return SendDecision::Cancel };
        let now = now.unwrap_or_else(|| Now::read(&*admitted.peer.clock));
        admitted.sent = Some(now.moment);
        self.requester.before_send(Some(now))
    }

    fn on_response(&mut self, response: Result<PeerResponse, PeerError>, now: Option<Now>) {
        let Some(admitted) = self.admitted.take() else { return };
        let now = now.unwrap_or_else(|| Now::read(&*admitted.peer.clock));
        admitted.finish(response.as_ref().err(), now.moment);
        self.requester.on_response(response, Some(now));
    }
}
