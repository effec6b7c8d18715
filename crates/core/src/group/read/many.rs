//! Gets several keys in one call, which share origin requests and frames.

use std::{pin::pin, time::Duration};

use futures_util::future::join_all;
use tokio::time::Instant;

use super::{GetProgress, remote_batch::RemoteBatch, wait::Recipient};
use crate::{
    Error, ErrorKind, Key,
    cluster::{KeyRoute, no_owner_error},
    flight::WaitError,
    group::{
        Answer, GET_MANY_MAX, Group, Outcome, TIMEOUT_MAX, admission::PendingLoad, split_join_outcome, wait_error,
    },
    origin::as_request,
    trace::within,
};

impl Group {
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
        // Start all fetches before waiting for any of them.
        let (mut loads, mut remote) = (Vec::new(), RemoteBatch::new(self, keys.len(), deadline));
        let start = |key: &K| match self.lookup_local(key.as_ref()) {
            Some(answer) => Some(GetProgress::Done(Ok(answer))),
            None => self
                .start_miss(key.as_ref(), deadline, &mut loads, &mut remote)
                .unwrap_or_else(|error| Some(GetProgress::Done(Err(error)))),
        };
        let mut progress: Vec<_> = keys.iter().map(start).collect();
        self.spawn_loads(loads);
        remote.wait(progress.iter_mut().filter(|progress| progress.is_none())).await;
        let mut answers = Vec::with_capacity(keys.len());
        let timed_out = || GetProgress::Done(Err(wait_error(WaitError::TimedOut)));
        let mut pending = progress.into_iter().map(|progress| progress.unwrap_or_else(timed_out)).zip(keys);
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

    /// Starts fetching one key of a `get_many`. New loads are added to `loads` for the caller to run. Returns `None` if
    /// the key became part of `remote`.
    fn start_miss(
        &self,
        key: &[u8],
        deadline: Instant,
        loads: &mut Vec<PendingLoad>,
        remote: &mut RemoteBatch<'_>,
    ) -> Result<Option<GetProgress>, Error> {
        let key = Key::copy_from(key)?;
        self.0.origin.check_not_loading(key.as_bytes())?;
        let slot = self.0.cache.slot_of(&key);
        let joined = match self.0.admission.locate_owner(slot, key.as_bytes()) {
            KeyRoute::Local => {
                self.0.curve.count_gets_as_owner(1);
                if let Some(answer) = self.authoritative_answer(&key, slot) {
                    return Ok(Some(GetProgress::Done(Ok(answer))));
                }
                let (leader, joined) = split_join_outcome(self.0.cache.loads().join(&key, deadline))?;
                loads.extend(leader.map(|leader| self.defer_load(leader, &key, slot)));
                joined
            }
            KeyRoute::Remote(owner) => {
                if remote.try_send(owner, &key, slot) {
                    return Ok(None);
                }
                self.join_remote_get(&key, slot, deadline)?
            }
            KeyRoute::NoOwner => return Err(no_owner_error()),
        };
        Ok(Some(GetProgress::InFlight(joined)))
    }
}
