//! The caller's side of a get: looks in the local store, and on a miss joins a flight to the origin or the owner.

mod batch_load;
mod load;
mod load_lock;
mod peek;
mod remote_get;
mod serve;
mod unreadable;
mod wait;

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use tokio::time::Instant;

use self::wait::Recipient;
pub(super) use self::{
    load::{LoadOutcome, LoadRole, LoadStart, source},
    load_lock::LoadLocks,
};
pub use self::{load_lock::LoadLock, unreadable::IsReadable};
use super::{
    Answer, GET_MANY_MAX, Group, JoinedFlight, Outcome, ROUTE_TRIES_MAX, TIMEOUT_MAX,
    admission::PendingLoad,
    insight::{describe_answer, run_in},
    owner_unstable_error, split_join_outcome,
};
use crate::{
    Error, ErrorKind, Key, Moment,
    cluster::{KeyRoute, no_owner_error},
    origin::{CallPermit, as_request},
    placement::Slot,
    store::{Hit, PurgeCount, Tier},
    trace::{OpenSpan, within},
};

/// The state of a get after the steps that need no waiting.
enum GetProgress {
    Done(Result<Answer, Error>),
    InFlight(JoinedFlight),
}

impl Group {
    /// Looks up `key` in the local store only, without waiting or allocating.
    #[inline]
    #[must_use]
    pub fn get_now(&self, key: &[u8]) -> Option<Answer> {
        let answer = self.lookup_local(key);
        if let Some(answer) = &answer {
            self.count_answer(key, answer);
            if self.0.spans.is_tracing() {
                self.0.spans.trace_hit(key, answer);
            }
        }
        answer
    }

    /// Gets the value of `key` from the local store, the key's owner or the origin. `timeout` is capped at
    /// [`TIMEOUT_MAX`].
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the key is malformed, the origin fails, the timeout elapses, or no node that can serve
    /// the key is reachable. A missing value is not an error.
    pub async fn get(&self, key: impl AsRef<[u8]>, timeout: Duration) -> Result<Answer, Error> {
        let key = key.as_ref();
        match self.get_now(key) {
            Some(answer) => Ok(answer),
            None => self.fetch(key, timeout).await,
        }
    }

    /// Runs the miss path of [`get`](Self::get). Call this after [`get_now`](Self::get_now) returned `None`.
    ///
    /// # Errors
    ///
    /// As for [`get`](Self::get).
    pub async fn fetch(&self, key: &[u8], timeout: Duration) -> Result<Answer, Error> {
        Key::check(key)?;
        if let Some(permit) = CallPermit::current() {
            return self.fetch_nested(permit, key, timeout).await;
        }
        if let Some(span) = self.0.spans.start("larder.get", Some(key)) {
            return self.fetch_traced(span, key, timeout).await;
        }
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let mut joined = match self.join_flight(key, deadline) {
            Ok(GetProgress::InFlight(joined)) => joined,
            Ok(GetProgress::Done(answer)) => return self.count_get_result(key, answer),
            Err(error) => return self.count_get_result(key, Err(error)),
        };
        if !self.0.cache.settings().has_soft_timeout()
            && let Some(answer) = self.wait_for_success(&mut joined).await
        {
            self.count_answer(key, &answer);
            return Ok(answer);
        }
        self.count_get_result(key, self.fetch_slowly(key, joined, deadline).await)
    }

    /// Fetches a key for a loader or a writer.
    fn fetch_nested<'a>(
        &'a self,
        permit: Arc<CallPermit>,
        key: &'a [u8],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        Box::pin(async move {
            self.0.origin.check_not_loading(key)?;
            if let Some(span) = self.0.spans.start("larder.get", Some(key)) {
                return permit.free_during(self.fetch_traced(span, key, timeout)).await;
            }
            let fetch = self.fetch_with_reroute(key, None, Instant::now() + timeout.min(TIMEOUT_MAX));
            self.count_get_result(key, permit.free_during(fetch).await)
        })
    }

    /// Boxed, so that the slow path's timers don't enlarge every caller's future, and each crate that calls
    /// [`fetch`](Self::fetch) doesn't compile it again.
    fn fetch_slowly<'a>(
        &'a self,
        key: &'a [u8],
        joined: JoinedFlight,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        Box::pin(self.fetch_with_reroute(key, Some(joined), deadline))
    }

    /// Joins or starts the key's flight to the origin or the owner. Returns the answer directly if there is nothing to
    /// fetch.
    fn join_flight(&self, key: &[u8], deadline: Instant) -> Result<GetProgress, Error> {
        let key = Key::copy_from(key)?;
        let slot = Slot::of(self.name(), key.as_bytes());
        match self.0.admission.locate_owner(slot, key.as_bytes()) {
            KeyRoute::Local => {
                self.0.curve.count_gets_as_owner(1);
                match self.authoritative_answer(&key, slot) {
                    Some(answer) => Ok(GetProgress::Done(Ok(answer))),
                    None => self.join_load(&key, slot, LoadRole::Owner, deadline).map(GetProgress::InFlight),
                }
            }
            KeyRoute::Remote(_) => self.join_remote_get(&key, slot, deadline).map(GetProgress::InFlight),
            KeyRoute::NoOwner => Err(no_owner_error()),
        }
    }

    /// Fetches a key after a miss, retrying if its owner changes. `first` is the flight that the caller has already
    /// joined, if any.
    pub(super) async fn fetch_with_reroute(
        &self,
        key: &[u8],
        mut first: Option<JoinedFlight>,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        for attempt in 0..ROUTE_TRIES_MAX {
            let joined = match first.take() {
                Some(joined) => joined,
                None => match self.join_flight(key, deadline)? {
                    GetProgress::InFlight(joined) => joined,
                    GetProgress::Done(answer) => return answer,
                },
            };
            if let Some(answer) = self.wait_for_flight(key, joined, deadline, Recipient::Caller).await? {
                return Ok(answer);
            }
            // The flight had no answer, because the owner may have changed.
            self.back_off_before_reroute(attempt, deadline).await?;
        }
        Err(owner_unstable_error())
    }

    /// Gets several keys concurrently and returns the results in the order of `keys`. Misses on keys that this node
    /// owns are loaded in batches if the loader supports it.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] if there are more than [`GET_MANY_MAX`] keys. All other errors are reported per
    /// key.
    pub async fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: &[K],
        timeout: Duration,
    ) -> Result<Vec<Result<Answer, Error>>, Error> {
        if keys.len() > GET_MANY_MAX {
            let message = format!("{} keys in one request: the limit is {GET_MANY_MAX}", keys.len());
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let span = self.0.spans.start("larder.get_many", None);
        let answers = as_request(within(span.as_deref(), pin!(self.get_all(keys, timeout)))).await;
        if let Some(span) = span {
            let is_miss = |answer: &&Answer| matches!(answer.outcome, Outcome::Miss { .. });
            span.set("larder.keys", keys.len());
            span.set("larder.misses", answers.iter().flatten().filter(is_miss).count());
            span.set("larder.errors", answers.iter().filter(|answer| answer.is_err()).count());
            span.end();
        }
        Ok(answers)
    }

    async fn get_all<K: AsRef<[u8]>>(&self, keys: &[K], timeout: Duration) -> Vec<Result<Answer, Error>> {
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        // Start all flights before waiting for any of them.
        let mut batch = Vec::new();
        let progress: Vec<GetProgress> =
            keys.iter().map(|key| self.start_batched_get(key.as_ref(), deadline, &mut batch)).collect();
        self.spawn_loads(batch);
        let mut answers = Vec::with_capacity(progress.len());
        let mut pending = progress.into_iter().zip(keys);
        while let Some((progress, key)) = pending.next() {
            let key = key.as_ref();
            let answer = match progress {
                GetProgress::Done(answer) => answer,
                GetProgress::InFlight(joined) => {
                    match self.wait_for_flight(key, joined, deadline, Recipient::Caller).await {
                        Ok(Some(answer)) => Ok(answer),
                        Ok(None) => {
                            // A view change reroutes many keys, which must not wait for one another.
                            let mut rest = vec![self.finish_get(key, None, deadline)];
                            for (progress, key) in pending {
                                rest.push(self.finish_get(key.as_ref(), Some(progress), deadline));
                            }
                            answers.extend(join_all(rest).await);
                            break;
                        }
                        Err(error) => Err(error),
                    }
                }
            };
            answers.push(self.count_get_result(key, answer));
        }
        answers
    }

    /// Completes one key of a `get_many`, from the start if its flight was rerouted.
    async fn finish_get(&self, key: &[u8], progress: Option<GetProgress>, deadline: Instant) -> Result<Answer, Error> {
        let answer = match progress {
            Some(GetProgress::Done(answer)) => answer,
            Some(GetProgress::InFlight(joined)) => self.fetch_with_reroute(key, Some(joined), deadline).await,
            None => self.fetch_with_reroute(key, None, deadline).await,
        };
        self.count_get_result(key, answer)
    }

    /// Serves one key of a `get_many` from the store, or joins its flight. New loads are added to `batch` for the
    /// caller to run.
    fn start_batched_get(&self, key: &[u8], deadline: Instant, batch: &mut Vec<PendingLoad>) -> GetProgress {
        if let Err(error) = Key::check(key) {
            return GetProgress::Done(Err(error));
        }
        if let Some(answer) = self.lookup_local(key) {
            return GetProgress::Done(Ok(answer));
        }
        let joined = self.0.origin.check_not_loading(key).and_then(|()| Key::copy_from(key)).and_then(|key| {
            let slot = Slot::of(self.name(), key.as_bytes());
            let joined = match self.0.admission.locate_owner(slot, key.as_bytes()) {
                KeyRoute::Local => {
                    self.0.curve.count_gets_as_owner(1);
                    if let Some(answer) = self.authoritative_answer(&key, slot) {
                        return Ok(GetProgress::Done(Ok(answer)));
                    }
                    let (leader, joined) = split_join_outcome(self.0.cache.loads().join(&key, deadline))?;
                    batch.extend(leader.map(|leader| self.defer_load(leader, &key, slot)));
                    joined
                }
                KeyRoute::Remote(_) => self.join_remote_get(&key, slot, deadline)?,
                KeyRoute::NoOwner => return Err(no_owner_error()),
            };
            Ok(GetProgress::InFlight(joined))
        });
        joined.unwrap_or_else(|error| GetProgress::Done(Err(error)))
    }

    /// Serves `key` from the local store if possible, without waiting or allocating.
    #[inline]
    pub(super) fn lookup_local(&self, key: &[u8]) -> Option<Answer> {
        let store = self.0.cache.store();
        // An entry that never expires needs no clock read, so `now` stays zero for it.
        let (mut now, purges) = (Moment::default(), store.purge_count());
        let hit = store.get_when(key, || {
            now = self.now();
            now
        })?;
        self.answer_from_hit(key, hit, purges, now)
    }

    /// Turns a store hit into an answer if this node may serve it, and starts a refresh if one is due. `now` may be
    /// zero for an entry that never expires.
    #[inline]
    fn answer_from_hit(&self, key: &[u8], hit: Hit, purges: PurgeCount, now: Moment) -> Option<Answer> {
        let settings = self.0.cache.settings();
        let time = || if now == Moment::default() { self.now() } else { now };
        match hit.meta().tier {
            Tier::Main if self.0.admission.admit_hit(key, &hit.meta(), purges, time) => {}
            // Safe to serve: the owner revokes hot copies before it acknowledges a write, and the store drops them when
            // their lease ends.
            Tier::Hot => return Some(Answer::from_store(hit, now)),
            // A value loaded on behalf of an unreachable owner is served only after the owner fails to answer again.
            Tier::Main | Tier::StandIn => return None,
        }
        if now < hit.meta().fresh_until {
            if settings.refreshes_ahead() && self.0.cache.is_refresh_due(&hit, now) {
                self.refresh_in_background(key, &hit);
            }
            return Some(Answer::from_store(hit, now));
        }
        if self.has_origin() && settings.get().can_serve_while_revalidating(&hit, now) {
            self.refresh_in_background(key, &hit);
            return Some(Answer::from_store(hit, now));
        }
        None
    }

    #[inline(always)]
    pub(super) fn count_answer(&self, key: &[u8], answer: &Answer) {
        let stats = self.0.cache.stats();
        let count = match answer.outcome {
            Outcome::Hit(tier) => stats.hits(tier).increment(),
            Outcome::Stale { .. } => stats.stale_hits.increment(),
            Outcome::Miss { .. } => {
                if answer.is_cluster_hit() {
                    self.0.owner_hits.add(1);
                }
                stats.misses.increment()
            }
        };
        self.0.hot_keys.sample_get(key, count);
    }

    /// Counts a get that ended without an answer.
    pub(super) fn count_miss(&self, key: &[u8], error: Option<&Error>) {
        if let Some(error) = error {
            self.0.failed.gets.add_request(error);
        }
        self.0.hot_keys.sample_get(key, self.0.cache.stats().misses.increment());
    }

    #[inline(always)]
    fn count_get_result(&self, key: &[u8], answer: Result<Answer, Error>) -> Result<Answer, Error> {
        match &answer {
            Ok(answer) => self.count_answer(key, answer),
            Err(error) => self.count_miss(key, Some(error)),
        }
        answer
    }

    /// Returns a stale value that may be served instead of an error or a long wait.
    fn stale_fallback(&self, key: &[u8]) -> Option<Answer> {
        let (now, purges) = (self.now(), self.0.cache.store().purge_count());
        let hit = self.0.cache.store().peek(key, now)?;
        let allowed = hit.meta().tier == Tier::Main
            && self.0.admission.admit_hit(key, &hit.meta(), purges, || self.now())
            && self.0.cache.config().can_serve_on_error(&hit, now);
        allowed.then(|| Answer::from_store(hit, now))
    }

    /// Answers from the local store if it holds every value that exists in `slot`. Returns `None` if the key may have
    /// to be fetched.
    ///
    /// The caller's lookup may have ignored an entry because this node was not yet sure that it owned the slot. So this
    /// reads the store again, and checks ownership both before and after.
    fn authoritative_answer(&self, key: &Key, slot: Slot) -> Option<Answer> {
        if !self.0.admission.is_store_authoritative(slot) {
            return None;
        }
        let now = self.now();
        let cached = self.0.cache.store().peek(key.as_bytes(), now);
        let cached = cached.filter(|hit| hit.meta().tier == Tier::Main && now < hit.meta().fresh_until);
        if !self.0.admission.is_store_authoritative(slot) {
            return None;
        }
        if cached.is_none() {
            self.0.curve.count_owner_miss(key);
        }
        Some(cached.map_or_else(|| self.0.cache.not_found_answer(), |hit| Answer::from_store(hit, now)))
    }

    /// Like [`fetch`](Self::fetch), within `span`.
    #[cold]
    fn fetch_traced<'a>(
        &'a self,
        span: OpenSpan,
        key: &'a [u8],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let fetch = async move { self.count_get_result(key, self.fetch_with_reroute(key, None, deadline).await) };
        run_in(span, Box::pin(fetch), describe_answer)
    }
}
