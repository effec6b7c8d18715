//! The methods of [`Group`] that read values.

use std::{future::Future, time::Duration};

use super::Group;
use crate::{
    Error, LoadError, Value, Version,
    group::{answer::Answer, fill::Fill},
};

impl Group {
    /// Looks up `key` in the local store only, without waiting or allocating.
    #[inline]
    #[must_use]
    pub fn get_now(&self, key: &[u8]) -> Option<Answer> {
        self.0.paths.reads.get_now(key)
    }

    /// Gets the value of `key` from the local store, the key's owner or the origin. `timeout` is capped at
    /// [`TIMEOUT_MAX`](crate::group::TIMEOUT_MAX).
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
        self.0.paths.reads.fetch(key, timeout).await
    }

    /// Gets several keys concurrently and returns the results in the order of `keys`. Misses on keys that this node
    /// owns are loaded in batches if the loader supports it.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if there are more than
    /// [`GET_MANY_MAX`](crate::group::GET_MANY_MAX) keys. All other errors are reported per key.
    pub async fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: &[K],
        timeout: Duration,
    ) -> Result<Vec<Result<Answer, Error>>, Error> {
        self.0.paths.reads.get_many(keys, timeout, &mut |_| Ok(())).await
    }

    /// Returns the fresh entry that the key's owner has cached, if any. Unlike [`get`](Self::get), it never calls the
    /// origin, not even for a refresh.
    ///
    /// # Errors
    ///
    /// Fails if the key is malformed or its owner is unreachable, and with
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) over the HTTP peer transport.
    pub async fn peek(&self, key: &[u8], timeout: Duration) -> Result<Option<Answer>, Error> {
        self.0.paths.reads.peek(key, timeout).await
    }

    /// Gets `key`. On a miss, exactly one caller in the cluster receives a ticket and has `fill_time` to load the key.
    /// The others wait for that load until `timeout`, which is capped at [`TIMEOUT_MAX`](crate::group::TIMEOUT_MAX).
    /// Plain gets never wait.
    ///
    /// # Errors
    ///
    /// As for [`get`](Self::get), and [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the group has an origin,
    /// `fill_time` is not between 1 ms and [`FILL_TIME_MAX`](crate::group::FILL_TIME_MAX), or the peer transport is
    /// HTTP.
    pub async fn get_or_ticket(
        &self,
        key: impl AsRef<[u8]>,
        fill_time: Duration,
        timeout: Duration,
    ) -> Result<Fill, Error> {
        self.fills()?.get_or_ticket(key.as_ref(), fill_time, timeout).await
    }

    /// Gives up the ticket with this [ID](crate::group::FillTicket::into_id), so that the next waiter loads at once.
    /// Does nothing if the ticket is no longer open.
    ///
    /// # Errors
    ///
    /// Fails if the group has an origin or the key's owner is unreachable. The ticket then expires by itself.
    pub async fn abandon_ticket(&self, key: impl AsRef<[u8]>, id: Version, timeout: Duration) -> Result<(), Error> {
        self.fills()?.abandon_ticket(key.as_ref(), id, timeout).await
    }

    /// Gets `key`, and on a miss runs `load` in the caller's task, once in the whole cluster. Other callers wait for
    /// its value. If `load` fails, the callers that wait on this node share its error. If it is cancelled or exceeds the
    /// group's `hard_timeout`, the next caller runs its own.
    ///
    /// The answer of a caller that loaded has no version or ttl.
    ///
    /// If a write or invalidation overtakes the load, the caller still gets the value, but it is not cached. The
    /// callers on a node share uncached loads if several fills in a row leave the key missing, or if the owner of an
    /// eventually consistent key is unreachable.
    ///
    /// # Errors
    ///
    /// The error of the `load` that this caller ran or waited for, or as for [`get_or_ticket`](Self::get_or_ticket). A
    /// value within `stale_if_error` is returned instead.
    pub async fn get_with<F>(&self, key: impl AsRef<[u8]>, load: impl FnOnce() -> F) -> Result<Answer, Error>
    where
        F: Future<Output = Result<Option<Value>, LoadError>>,
    {
        self.fills()?.get_with(key.as_ref(), &|_| true, false, move || async move { Ok((load().await?, None)) }).await
    }
}
