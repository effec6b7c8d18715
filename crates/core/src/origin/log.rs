//! [`OriginLog`]: tells operators what is wrong with a group's origin.

use std::{fmt::Display, sync::Arc, time::Duration};

use crate::{Error, Excerpt, Key, LogLimit, UpdateError, stats::Failures, support::QuotedKey};

pub(crate) struct OriginLog {
    group: Arc<str>,
    address: Option<Box<str>>,
    limit: LogLimit,
    /// For errors about a single key or change. Clients can cause any number of those, which must not hide an outage.
    rejection_limit: LogLimit,
    pub(crate) failures: Failures,
    names_keys: bool,
}

impl OriginLog {
    pub(super) fn new(group: Arc<str>, address: Option<&str>, names_keys: bool) -> Self {
        Self {
            group,
            address: address.map(Box::from),
            limit: LogLimit::default(),
            rejection_limit: LogLimit::default(),
            failures: Failures::default(),
            names_keys,
        }
    }

    /// Returns `key` as operators may see it, if they may.
    pub(crate) fn quote<'a>(&self, key: &'a [u8]) -> Option<QuotedKey<'a>> {
        self.names_keys.then_some(QuotedKey(key))
    }

    /// A batch is named by its first key.
    pub(super) fn load_failed(&self, key: &Key, error: &Error) {
        self.read_failed("load", key, error);
        if !error.is_about_one_key() {
            self.failures.add(self.quote(key.as_bytes()), error, error.reason());
        }
    }

    pub(super) fn read_failed(&self, request: &str, key: &Key, error: &Error) {
        let limit = if error.is_about_one_key() { &self.rejection_limit } else { &self.limit };
        self.failed(limit, request, key, error, error.reason());
    }

    pub(super) fn write_failed(&self, key: &Key, error: &UpdateError) {
        let limit = match error {
            UpdateError::Refused(_) | UpdateError::Conflict => &self.rejection_limit,
            UpdateError::Unreached(_) | UpdateError::Unknown(_) => &self.limit,
        };
        self.failed(limit, "write", key, error, error.reason());
    }

    /// Counts a request with these results against the origin, unless that has at most turned down single changes.
    pub(crate) fn count_failed_write<T>(&self, results: &[Result<T, UpdateError>]) {
        let mut errors = results.iter().filter_map(|result| result.as_ref().err());
        if let Some(error) = errors.find(|it| matches!(it, UpdateError::Unreached(_) | UpdateError::Unknown(_))) {
            self.failures.add(None, error, error.reason());
        }
    }

    /// Logs that a `request`, such as "load", failed. `reason` is the origin's own.
    fn failed(&self, limit: &LogLimit, request: &str, key: &Key, error: &dyn Display, reason: Option<&str>) {
        let (origin, error) = (self.address.as_deref(), Excerpt(format_args!("{error:#}")).to_string());
        if let Some(skipped) = limit.admit((request, &error)) {
            let key = self.quote(key.as_bytes()).map(tracing::field::display);
            tracing::warn!(group = %self.group, origin, key, %error, reason, skipped, "a {request} failed");
        }
    }

    pub(crate) fn load_outlasted_ttl(&self, took: Duration, ttl: Duration) {
        if self.limit.admit("slow load").is_some() {
            let (group, origin) = (&self.group, self.address.as_deref());
            tracing::warn!(%group, origin, ?took, ?ttl, "a load took longer than its ttl and is never a hit: raise the ttl");
        }
    }
}
