//! Gets several keys in one call, so that the keys share origin requests and frames to peers.

use std::{mem, pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::Instant;

use super::{GetProgress, ReadPath, remote_batch::RemoteBatch};
use crate::{
    Error, ErrorKind, Key, Value,
    cluster::{KeyRoute, no_owner_error},
    flight::WaitError,
    group::{
        admission::PendingLoad,
        answer::{Answer, Outcome},
        errors::wait_error,
        fetch::{Attempt, split_join_outcome},
        limits::GET_MANY_MAX,
    },
    message::TIMEOUT_MAX,
    origin::as_request,
    trace::within,
};

/// Sees each value as soon as it is found. If it returns an error, that replaces the value.
type ValueFilter<'a> = &'a mut (dyn FnMut(&Value) -> Result<(), Error> + Send);

/// Takes a reference, because an answer is expensive to move.
#[inline]
fn check_value(answer: &Answer, filter: ValueFilter<'_>) -> Result<(), Error> {
    answer.value.as_ref().map_or(Ok(()), filter)
}

fn filtered(answer: Result<Answer, Error>, filter: ValueFilter<'_>) -> Result<Answer, Error> {
    answer.and_then(|answer| check_value(&answer, filter).map(|()| answer))
}

impl ReadPath {
    pub(in crate::group) async fn get_many<K: AsRef<[u8]>>(
        self: &Arc<Self>,
        keys: &[K],
        timeout: Duration,
        filter: ValueFilter<'_>,
    ) -> Result<Vec<Result<Answer, Error>>, Error> {
        if keys.len() > GET_MANY_MAX {
            let message = format!("{} keys in one request: the limit is {GET_MANY_MAX}", keys.len());
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let span = self.spans.start("larder.get_many", None);
        let answers = as_request(within(span.as_deref(), pin!(self.get_all(keys, timeout, filter)))).await;
        if let Some(span) = span {
            let is_miss = |answer: &&Answer| matches!(answer.outcome, Outcome::Miss { .. });
            span.set("larder.keys", keys.len());
            span.set("larder.misses", answers.iter().flatten().filter(is_miss).count());
            span.set("larder.errors", answers.iter().filter(|answer| answer.is_err()).count());
            span.end();
        }
        Ok(answers)
    }

    async fn get_all<K: AsRef<[u8]>>(
        self: &Arc<Self>,
        keys: &[K],
        timeout: Duration,
        filter: ValueFilter<'_>,
    ) -> Vec<Result<Answer, Error>> {
        let mut has_misses = false;
        let has_one_owner = keys.len() > 1 && self.cache.has_one_owner();
        let look_up = |key: &K| {
            let known_miss = || has_one_owner.then(|| self.answer_as_owner(key.as_ref())).flatten();
            let Some(answer) = self.lookup_local(key.as_ref()).or_else(known_miss) else {
                has_misses = true;
                return None;
            };
            self.counters.count_answer(key.as_ref(), &answer);
            match check_value(&answer, filter) {
                Ok(()) => Some(Ok(answer)),
                Err(error) => Some(Err(error)),
            }
        };
        let mut answers: Vec<_> = {
            // The owner of all keys shows each edit of several of them whole or not at all (P9).
            let _paused = has_one_owner.then(|| self.cache.joint_commits().pause());
            keys.iter().map(look_up).collect()
        };
        if has_misses {
            self.cluster.runtime().run(|| self.fetch_missing(keys, &mut answers, timeout, filter)).await;
        }
        answers.into_iter().map(|answer| answer.unwrap_or_else(|| Err(wait_error(WaitError::LeaderLost)))).collect()
    }

    fn answer_as_owner(&self, key: &[u8]) -> Option<Answer> {
        let key = Key::copy_from(key).ok()?;
        let slot = self.cache.slot_of(&key);
        let KeyRoute::Local = self.admission.locate_owner(slot, key.as_bytes()) else { return None };
        self.authoritative_answer(&key, slot).inspect(|_| self.curve.count_gets_as_owner(1))
    }

    /// Fetches the keys that have no answer yet.
    async fn fetch_missing<K: AsRef<[u8]>>(
        self: &Arc<Self>,
        keys: &[K],
        answers: &mut [Option<Result<Answer, Error>>],
        timeout: Duration,
        filter: ValueFilter<'_>,
    ) {
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let (mut loads, mut remote) = (Vec::new(), RemoteBatch::new(self, deadline));
        let mut started = Vec::new();
        for (index, key) in keys.iter().enumerate().filter(|(index, _)| answers[*index].is_none()) {
            let progress = self.start_miss(index, key.as_ref(), deadline, &mut loads, &mut remote);
            let progress = progress.unwrap_or_else(|error| Some(GetProgress::Done(Err(error))));
            started.extend(progress.map(|progress| (index, progress)));
        }
        self.spawn_loads(loads);
        // A key that is rerouted or served stale must not wait for a slow one.
        let mut flights = FuturesUnordered::new();
        loop {
            for (index, progress) in mem::take(&mut started) {
                let key = keys[index].as_ref();
                match progress {
                    GetProgress::Done(answer) => {
                        answers[index] = Some(filtered(self.counters.count_get_result(key, answer), filter));
                    }
                    GetProgress::InFlight(joined) => flights.push(async move {
                        (index, self.counters.count_get_result(key, self.fetch_slowly(key, joined, deadline).await))
                    }),
                }
            }
            tokio::select! {
                biased;
                Some((index, answer)) = flights.next() => answers[index] = Some(filtered(answer, filter)),
                Some(arrived) = remote.next() => started = arrived,
                else => break,
            }
        }
    }

    /// Starts fetching one key of a `get_many`. New loads are added to `loads` for the caller to run. Returns `None` if
    /// the key became part of `remote`.
    fn start_miss(
        self: &Arc<Self>,
        index: usize,
        key: &[u8],
        deadline: Instant,
        loads: &mut Vec<PendingLoad>,
        remote: &mut RemoteBatch<'_>,
    ) -> Result<Option<GetProgress>, Error> {
        self.cluster.check_not_isolated()?;
        self.cache.check_sharding()?;
        let key = Key::copy_from(key)?;
        self.origin.check_not_loading(key.as_bytes())?;
        let slot = self.cache.slot_of(&key);
        let joined = match self.admission.locate_owner(slot, key.as_bytes()) {
            KeyRoute::Local => {
                self.curve.count_gets_as_owner(1);
                if let Some(answer) = self.authoritative_answer(&key, slot) {
                    return Ok(Some(GetProgress::Done(Ok(answer))));
                }
                let is_solo = self.cache.expects_private(&key);
                let (leader, joined) = split_join_outcome(self.cache.loads_to_join().enter(&key, deadline, is_solo))?;
                loads.extend(leader.map(|leader| self.defer_load(leader, &key, slot)));
                joined
            }
            KeyRoute::Remote(owner) => {
                if remote.try_send(index, owner, &key, slot) {
                    return Ok(None);
                }
                self.join_remote_get(&key, slot, deadline, Attempt::First)?
            }
            KeyRoute::NoOwner => return Err(no_owner_error()),
        };
        Ok(Some(GetProgress::InFlight(joined)))
    }
}
