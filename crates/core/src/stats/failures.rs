//! [`Failures`]: a count of failures, with the reason for the latest.

use std::fmt::Display;

use parking_lot::Mutex;

use super::Counter;
use crate::{Error, ErrorKind, Excerpt, support::QuotedKey};

/// The failures of one kind of request.
#[derive(Default, Debug)]
pub struct Failures {
    count: Counter,
    latest: Mutex<String>,
}

impl Failures {
    /// Counts a failure. `reason` is the origin's own.
    pub(crate) fn add(&self, key: Option<QuotedKey<'_>>, error: &dyn Display, reason: Option<&str>) {
        // Of failures that happen at once, any will do.
        if let Some(mut latest) = self.latest.try_lock() {
            let key = key.map(|key| format!("key {key}: ")).unwrap_or_default();
            *latest = reason.map_or_else(|| format!("{key}{error:#}"), |reason| format!("{key}{error:#} ({reason})"));
        }
        self.count.add(1);
    }

    /// Counts a caller's failed request, unless it was malformed or its condition was not met.
    #[cold]
    pub(crate) fn add_request(&self, error: &Error) {
        self.add_request_for(None, error);
    }

    /// Like [`add_request`](Self::add_request), and names the key.
    #[cold]
    pub(crate) fn add_request_for(&self, key: Option<QuotedKey<'_>>, error: &Error) {
        if error.is_retryable() || matches!(error.kind(), ErrorKind::Origin | ErrorKind::Indeterminate) {
            self.add(key, error, None);
        }
    }

    /// Returns the number of failures so far.
    #[must_use]
    pub fn sum(&self) -> u64 {
        self.count.sum()
    }

    /// Returns an [`Excerpt`] of the latest error. It may quote a key.
    #[must_use]
    pub fn latest(&self) -> String {
        Excerpt(&*self.latest.lock()).to_string()
    }
}
