//! [`Peer`]: another member as this node reaches it: the transport's link, what is known of its health, and counters.
//!
//! A dead or silent member does not cost each caller a deadline: after a few failures, or one silence that the transport
//! tells of, it is left alone for a while ([`Health`]).

use std::{sync::Arc, time::Duration};

use tokio::{sync::Mutex, time::Instant};

use crate::{
    Clock, Member, Moment, Version,
    claim::{PeerContact, SlotReply, SlotRequest},
    clock::Now,
    health::{Admission, Health, Permit},
    peer::{PeerClient, PeerError, PeerGet, PeerResponse, PeerWrite, Requester, SendDecision, oneshot_requester},
    stats::{Histogram, RequestResult, Results, Sizes, SizesSnapshot},
};

/// For how long what a probe found out counts.
const PROBE_CACHE_TTL: Duration = Duration::from_millis(500);

/// How long a probe may take. A member that is this slow to say anything is taken for dead.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// What is counted of the requests to one member.
#[derive(Default, Debug)]
pub struct PeerStats {
    /// How they ended.
    pub results: Results,
    /// How long they took.
    pub duration: Histogram,
}

/// Another member, as this node reaches it.
pub struct Peer {
    member: Member,
    client: Arc<dyn PeerClient>,
    health: Health,
    last_probe: Mutex<Option<(Instant, bool)>>,
    clock: Arc<dyn Clock>,
    contact: Arc<PeerContact>,
    stats: PeerStats,
}

impl Peer {
    pub(crate) fn new(
        member: Member,
        client: Arc<dyn PeerClient>,
        clock: Arc<dyn Clock>,
        contact: Arc<PeerContact>,
        seed: u64,
    ) -> Self {
        let health = Health::named(member.name.clone(), seed);
        Self { member, client, health, last_probe: Mutex::new(None), clock, contact, stats: PeerStats::default() }
    }

    /// Who it is.
    #[must_use]
    pub fn member(&self) -> &Member {
        &self.member
    }

    /// What is counted of the requests to it.
    #[must_use]
    pub fn stats(&self) -> &PeerStats {
        &self.stats
    }

    /// How many requests were sent to it at a time. `None`: each by itself, as its transport has it.
    #[must_use]
    pub fn batch_sizes(&self) -> Option<SizesSnapshot> {
        self.client.batch_sizes().map(Sizes::snapshot)
    }

    /// Whether requests are made of it, or it is left alone for a while after failures.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        self.health.is_admitting(Instant::now())
    }

    /// For how long it has not been reached; `None`: it was, when this node last had something to say to it.
    #[must_use]
    pub fn unreached_for(&self) -> Option<Duration> {
        self.health.away_since().map(|since| since.elapsed())
    }

    /// Whether this is the way to that member, and to this run of it.
    pub(crate) fn is_link_to(&self, member: &Member) -> bool {
        let Member { name, address, incarnation, .. } = &self.member;
        *name == member.name && *address == member.address && *incarnation == member.incarnation
    }

    /// Asks for a key.
    #[inline]
    pub(crate) fn send_get(self: Arc<Self>, mut requester: impl Requester) {
        match self.admit() {
            Err(error) => requester.on_response(Err(error)),
            Ok(admitted) => admitted.send(requester),
        }
    }

    /// The time, for what is asked or answered outside of a batch.
    fn now(&self) -> Moment {
        self.clock.now()
    }

    /// Asks for a key, if the member gives a sign of life: for an asker that has waited for a silent member already.
    pub(crate) async fn get_if_alive(self: &Arc<Self>, request: PeerGet) -> Result<PeerResponse, PeerError> {
        let admitted = self.clone().admit()?;
        if !self.is_alive().await {
            let silent = PeerError::unresponsive(format!("node {:?} gives no sign of life", self.member.name));
            admitted.finish(Some(&silent), self.now());
            return Err(silent);
        }
        admitted.get(request).await
    }

    pub(crate) async fn write(self: &Arc<Self>, request: PeerWrite) -> Result<Option<Version>, PeerError> {
        let mut admitted = self.clone().admit()?;
        admitted.sent = Some(self.now());
        let result = self.client.write(request).await;
        admitted.finish(result.as_ref().err(), self.now());
        result
    }

    /// Asks for a key and waits for the answer.
    pub(crate) async fn get(self: &Arc<Self>, request: PeerGet) -> Result<PeerResponse, PeerError> {
        let admitted = self.clone().admit()?;
        admitted.get(request).await
    }

    /// Whether it gives a sign of life by then.
    pub(crate) async fn probe(&self, deadline: Instant) -> bool {
        let is_alive = self.client.probe(deadline).await.is_ok();
        if is_alive {
            self.health.mark_up();
        }
        is_alive
    }

    /// Finds out whether it is there at all, so that no request has to.
    pub(crate) async fn check_health(&self) {
        if self.is_alive().await {
            self.health.mark_up();
        } else {
            self.health.silent(Instant::now());
        }
    }

    /// Says something about slots. That is not kept from a member that is left alone: who claims does so on its own account.
    pub(crate) async fn send_slot_request(
        &self,
        request: SlotRequest,
        deadline: Instant,
    ) -> Result<SlotReply, PeerError> {
        self.client.slots(request, deadline).await
    }

    #[inline]
    fn admit(self: Arc<Self>) -> Result<AdmittedRequest, PeerError> {
        match self.health.admit(Instant::now) {
            Admission::Go(permit) => Ok(AdmittedRequest { peer: self, permit, sent: None }),
            Admission::BackOff { .. } => {
                Err(PeerError::not_sent(format!("node {:?} is left alone after failures", self.member.name)))
            }
        }
    }

    /// Probes the member, unless that was just done; all who wait for it share one probe.
    async fn is_alive(&self) -> bool {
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

/// A request that was let go.
struct AdmittedRequest {
    peer: Arc<Peer>,
    permit: Permit,
    /// When it left, if it has.
    sent: Option<Moment>,
}

impl AdmittedRequest {
    /// Hands the question to the transport.
    #[inline]
    fn send(self, requester: impl Requester) {
        self.peer.client.clone().send_get(Box::new(TrackedRequester { admitted: Some(self), requester }));
    }

    /// Sends the question and waits for the answer.
    async fn get(self, request: PeerGet) -> Result<PeerResponse, PeerError> {
        let deadline = request.deadline;
        let (requester, response) = oneshot_requester(request, move || SendDecision::Send(deadline));
        self.send(requester);
        response.await
    }

    /// Counts the request, and learns from it how the member is.
    fn finish(self, error: Option<&PeerError>, now: Moment) {
        let Self { peer, permit, sent } = self;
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
            // A deadline that passes says something of the deadline, or of the origin; a silent member is told of.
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

/// An asker, and what is learned from its question.
struct TrackedRequester<A> {
    /// `None` once it has ended.
    admitted: Option<AdmittedRequest>,
    requester: A,
}

impl<A> TrackedRequester<A> {
    /// What the clocks say. `None`: it has ended.
    fn now(&self) -> Option<Now> {
        self.admitted.as_ref().map(|admitted| Now::read(&*admitted.peer.clock))
    }
}

impl<A: Requester> Requester for TrackedRequester<A> {
    fn request(&self) -> &PeerGet {
        self.requester.request()
    }

    fn before_send(&mut self) -> SendDecision {
        match self.now() {
            Some(now) => self.before_send_at(now),
            None => SendDecision::Cancel,
        }
    }

    fn before_send_at(&mut self, now: Now) -> SendDecision {
        if let Some(admitted) = &mut self.admitted {
            admitted.sent = Some(now.moment);
        }
        self.requester.before_send_at(now)
    }

    fn on_response(&mut self, response: Result<PeerResponse, PeerError>) {
        if let Some(now) = self.now() {
            self.on_response_at(response, now);
        }
    }

    fn on_response_at(&mut self, response: Result<PeerResponse, PeerError>, now: Now) {
        if let Some(admitted) = self.admitted.take() {
            admitted.finish(response.as_ref().err(), now.moment);
        }
        self.requester.on_response_at(response, now);
    }
}
