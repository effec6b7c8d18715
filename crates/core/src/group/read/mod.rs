//! The caller's side of a get: looks in the local store, and on a miss joins a flight to the origin or the owner.

mod gather;
mod load;
mod load_lock;
mod many;
mod peek;
mod probe;
mod remote_batch;
mod remote_get;
mod response;
mod response_room;
mod serve;
mod slow_batch;
mod wait;

use std::{future::Future, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::Instant;

pub(super) use self::load_lock::LoadLocks;
use self::{
    gather::{Gathering, LoadGatherer},
    response::PeerResponses,
    wait::{Recipient, Waited},
};
pub use self::{response_room::Gathered, serve::GetServer};
use super::{
    admission::{GroupAdmission, LoadCompleter},
    answer::Answer,
    cache::LocalCache,
    errors::owner_unstable_error,
    fetch::{Attempt, JoinedFlight, LoadRole},
    host::NodeHandle,
    insight::{CurveCounters, GroupSpans, RequestCounters, describe_answer, run_in},
    journal::GroupJournal,
    limits::ROUTE_TRIES_MAX,
    moves::GroupMoves,
    origin_calls::OriginCalls,
    parts::GroupParts,
};
use crate::{
    Error, Key, Moment,
    cluster::{Cluster, KeyRoute, no_owner_error},
    message::TIMEOUT_MAX,
    origin::{CallPermit, OriginValue},
    placement::Slot,
    store::{Hit, PurgeCount, Tier},
    trace::OpenSpan,
};

/// The state of a get after the steps that need no waiting.
enum GetProgress {
    Done(Result<Answer, Error>),
    InFlight(JoinedFlight),
}

/// Runs the gets of this node's callers, and the loads and peer requests that they cause. The tasks that it starts
/// keep it and the node alive.
pub struct ReadPath {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    origin: Arc<OriginCalls>,
    journal: Arc<GroupJournal>,
    moves: Arc<GroupMoves>,
    admission: Arc<GroupAdmission>,
    completer: Arc<LoadCompleter>,
    spans: Arc<GroupSpans>,
    curve: Arc<CurveCounters>,
    counters: Arc<RequestCounters>,
    gatherer: Arc<LoadGatherer>,
    load_locks: LoadLocks,
    responses: PeerResponses,
    _node: NodeHandle,
}

impl ReadPath {
    pub(super) fn new(parts: &GroupParts, load_locks: LoadLocks) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            cache: parts.cache.clone(),
            origin: parts.origin.clone(),
            journal: parts.journal.clone(),
            moves: parts.moves.clone(),
            admission: parts.admission.clone(),
            completer: parts.completer.clone(),
            spans: parts.spans.clone(),
            curve: parts.curve.clone(),
            counters: parts.counters.clone(),
            gatherer: Arc::new(LoadGatherer::new(parts.origin.clone())),
            load_locks,
            responses: PeerResponses::new(parts),
            _node: parts.node.clone(),
        }
    }

    /// Looks up `key` in the local store only, and counts a hit.
    #[inline]
    pub(super) fn get_now(self: &Arc<Self>, key: &[u8]) -> Option<Answer> {
        let answer = self.lookup_local(key);
        if let Some(answer) = &answer {
            self.counters.count_answer(key, answer);
            if self.spans.is_tracing() {
                self.spans.trace_hit(key, answer);
            }
        }
        answer
    }

    pub(super) async fn get(self: &Arc<Self>, key: &[u8], timeout: Duration) -> Result<Answer, Error> {
        match self.get_now(key) {
            Some(answer) => Ok(answer),
            None => self.fetch(key, timeout).await,
        }
    }

    /// Gets a key whose value the caller could not decode, or that has just been flushed. That happens to many keys at once,
    /// so their loads gather.
    pub(super) async fn get_again(self: &Arc<Self>, key: &[u8], deadline: Instant) -> Result<Answer, Error> {
        if let Some(answer) = self.get_now(key) {
            return Ok(answer);
        }
        self.origin.check_not_loading(key)?;
        let answer = match self.join_flight(key, deadline, Attempt::Repeated) {
            Ok(GetProgress::InFlight(joined)) => self.fetch_slowly(key, joined, deadline).await,
            Ok(GetProgress::Done(answer)) => answer,
            Err(error) => Err(error),
        };
        self.counters.count_get_result(key, answer)
    }

    /// Loads a key for this node's callers alone, and caches nothing.
    pub(super) async fn load_uncached(&self, key: &Key, deadline: Instant) -> Result<OriginValue, Error> {
        if self.gatherer.accepts(&Gathering::InBursts)
            && let Some(origin) = self.origin.get()
        {
            let load = || async move {
                let place = self.gatherer.wait_for_place(key, deadline, &Gathering::InBursts).await?;
                place.load().await
            };
            return origin.outlast_pauses(deadline, load).await;
        }
        self.origin.read_uncached(key, deadline).await
    }

    /// Runs the miss path of a get.
    pub(super) fn fetch<'a>(
        self: &'a Arc<Self>,
        key: &'a [u8],
        timeout: Duration,
    ) -> impl Future<Output = Result<Answer, Error>> + 'a {
        self.cluster.runtime().run(move || self.fetch_on_runtime(key, timeout))
    }

    async fn fetch_on_runtime(self: &Arc<Self>, key: &[u8], timeout: Duration) -> Result<Answer, Error> {
        Key::check(key)?;
        if let Some(permit) = CallPermit::current() {
            return self.fetch_nested(permit, key, timeout).await;
        }
        if let Some(span) = self.spans.start("larder.get", Some(key)) {
            return self.fetch_traced(span, key, timeout).await;
        }
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let mut joined = match self.join_flight(key, deadline, Attempt::First) {
            Ok(GetProgress::InFlight(joined)) => joined,
            Ok(GetProgress::Done(answer)) => return self.counters.count_get_result(key, answer),
            Err(error) => return self.counters.count_get_result(key, Err(error)),
        };
        if !self.cache.settings().has_soft_timeout()
            && let Some(answer) = self.wait_for_success(&mut joined).await
        {
            self.counters.count_answer(key, &answer);
            return Ok(answer);
        }
        self.counters.count_get_result(key, self.fetch_slowly(key, joined, deadline).await)
    }

    /// Fetches a key for a loader or a writer.
    fn fetch_nested<'a>(
        self: &'a Arc<Self>,
        permit: Arc<CallPermit>,
        key: &'a [u8],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        Box::pin(async move {
            self.origin.check_not_loading(key)?;
            if let Some(span) = self.spans.start("larder.get", Some(key)) {
                return permit.free_during(self.fetch_traced(span, key, timeout)).await;
            }
            let fetch = self.fetch_with_reroute(key, None, Instant::now() + timeout.min(TIMEOUT_MAX));
            self.counters.count_get_result(key, permit.free_during(fetch).await)
        })
    }

    /// Boxed, so that the slow path's timers don't enlarge every caller's future, and each crate that calls
    /// [`fetch`](Self::fetch) doesn't compile it again.
    fn fetch_slowly<'a>(
        self: &'a Arc<Self>,
        key: &'a [u8],
        joined: JoinedFlight,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        Box::pin(self.fetch_with_reroute(key, Some(joined), deadline))
    }

    /// Joins or starts the key's flight to the origin or the owner. Returns the answer directly if there is nothing to
    /// fetch.
    fn join_flight(self: &Arc<Self>, key: &[u8], deadline: Instant, attempt: Attempt) -> Result<GetProgress, Error> {
        self.cluster.check_not_isolated()?;
        self.cache.check_sharding()?;
        let key = Key::copy_from(key)?;
        let slot = Slot::of(self.cache.peer_name(), key.as_bytes());
        match self.admission.locate_owner(slot, key.as_bytes()) {
            KeyRoute::Local => {
                self.curve.count_gets_as_owner(1);
                match self.authoritative_answer(&key, slot) {
                    Some(answer) => Ok(GetProgress::Done(Ok(answer))),
                    None => self.join_load(&key, slot, LoadRole::Owner, deadline, attempt).map(GetProgress::InFlight),
                }
            }
            KeyRoute::Remote(_) => self.join_remote_get(&key, slot, deadline, attempt).map(GetProgress::InFlight),
            KeyRoute::NoOwner => Err(no_owner_error()),
        }
    }

    /// Fetches a key after a miss, retrying if its owner changes. `first` is the flight that the caller has already
    /// joined, if any.
    pub(super) async fn fetch_with_reroute(
        self: &Arc<Self>,
        key: &[u8],
        mut first: Option<JoinedFlight>,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        let mut attempt = Attempt::First;
        for tries in 0..ROUTE_TRIES_MAX {
            let joined = match first.take() {
                Some(joined) => joined,
                None => match self.join_flight(key, deadline, attempt)? {
                    GetProgress::InFlight(joined) => joined,
                    GetProgress::Done(answer) => return answer,
                },
            };
            match self.wait_for_flight(key, joined, deadline, Recipient::Caller).await? {
                Waited::Answered(answer) => return Ok(answer),
                Waited::TurnedAway => attempt = Attempt::TurnedAway,
                Waited::Rerouted => {
                    attempt = attempt.max(Attempt::Repeated);
                    self.back_off_before_reroute(tries, deadline).await?;
                }
            }
        }
        Err(owner_unstable_error())
    }

    /// Serves `key` from the local store if possible, without waiting or allocating.
    #[inline]
    pub(super) fn lookup_local(self: &Arc<Self>, key: &[u8]) -> Option<Answer> {
        let store = self.cache.store();
        // An entry that never expires needs no clock read, so `now` stays zero for it.
        let (mut now, purges) = (Moment::default(), store.purge_count());
        let hit = store.get_when(key, || {
            now = self.cache.now();
            now
        })?;
        self.answer_from_hit(key, hit, purges, now)
    }

    /// Turns a store hit into an answer if this node may serve it, and starts a refresh if one is due. `now` may be
    /// zero for an entry that never expires.
    #[inline(always)]
    fn answer_from_hit(self: &Arc<Self>, key: &[u8], hit: Hit, purges: PurgeCount, now: Moment) -> Option<Answer> {
        let settings = self.cache.settings();
        let time = || if now == Moment::default() { self.cache.now() } else { now };
        match hit.tier() {
            _ if self.cache.is_bypassed() => return None,
            Tier::Main if self.admission.admit_hit(key, &hit, purges, time) => {}
            // Safe to serve: the owner revokes hot copies before it acknowledges a write, and the store drops them when
            // their lease ends.
            Tier::Hot if self.responses.hot_copies.may_serve(&hit.meta()) => return Some(Answer::from_store(hit, now)),
            // A value loaded on behalf of an unreachable owner is served only after the owner fails to answer again.
            Tier::Main | Tier::Hot | Tier::StandIn => return None,
        }
        if now < hit.fresh_until() {
            if settings.refreshes_ahead() && self.cache.has_origin() && self.cache.is_refresh_due(&hit, now) {
                self.refresh_in_background(key, &hit);
            }
            return Some(Answer::from_store(hit, now));
        }
        if self.cache.has_origin() && settings.get().can_serve_while_revalidating(&hit, now) {
            self.refresh_in_background(key, &hit);
            return Some(Answer::from_store(hit, now));
        }
        None
    }

    /// Returns a stale value that may be served instead of an error or a long wait.
    fn stale_fallback(&self, key: &[u8]) -> Option<Answer> {
        let (now, purges) = (self.cache.now(), self.cache.store().purge_count());
        let hit = self.cache.store().peek(key, now)?;
        let config = self.cache.config();
        let is_bypassed = self.cache.is_bypassed();
        // A value that may be served during a refresh gets here only if a handoff has brought it since the miss.
        let is_revalidating =
            self.cache.has_origin() && now >= hit.meta().fresh_until && config.can_serve_while_revalidating(&hit, now);
        let allowed = hit.meta().tier == Tier::Main
            && self.admission.admit_hit(key, &hit, purges, || self.cache.now())
            && (config.can_serve_on_error(&hit, now) || is_revalidating && !is_bypassed);
        let answer = allowed.then(|| Answer::from_store(hit, now))?;
        Some(if is_bypassed { answer.into_stale() } else { answer })
    }

    /// Answers from the local store if it holds every value that exists in `slot`. Returns `None` if the key may have
    /// to be fetched.
    ///
    /// The caller's lookup may have ignored an entry because this node was not yet sure that it owned the slot. So this
    /// reads the store again, and checks ownership both before and after.
    fn authoritative_answer(&self, key: &Key, slot: Slot) -> Option<Answer> {
        if !self.admission.is_store_authoritative(slot) {
            return None;
        }
        let now = self.cache.now();
        let cached = self.cache.store().peek(key.as_bytes(), now);
        let cached = cached.filter(|hit| hit.meta().tier == Tier::Main && now < hit.meta().fresh_until);
        if !self.admission.is_store_authoritative(slot) {
            return None;
        }
        if cached.is_none() {
            self.curve.count_owner_miss(key);
        }
        Some(cached.map_or_else(|| self.cache.not_found_answer(), |hit| Answer::from_store(hit, now)))
    }

    /// Like [`fetch`](Self::fetch), within `span`.
    #[cold]
    fn fetch_traced<'a>(
        self: &'a Arc<Self>,
        span: OpenSpan,
        key: &'a [u8],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let fetch =
            async move { self.counters.count_get_result(key, self.fetch_with_reroute(key, None, deadline).await) };
        run_in(span, Box::pin(fetch), describe_answer)
    }
}
