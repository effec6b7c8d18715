//! How long a value is retained past its ttl, to be served stale or revalidated. Stale windows set by the origin
//! override the group's.

use std::time::Duration;

use super::GroupConfig;
use crate::{Moment, Value, store::Hit};

/// How long past its ttl a value with a [validator](Value::validator) is retained, so that reloading it needs no
/// transfer if it is unchanged. Most repeat requests come within minutes. The value still counts against the capacity
/// and can be evicted.
const REVALIDATION_WINDOW: Duration = Duration::from_secs(600);

impl GroupConfig {
    /// Returns whether an expired value may be served while it is refreshed.
    pub(super) fn can_serve_while_revalidating(&self, hit: &Hit, now: Moment) -> bool {
        let window = hit.reuse().stale_while_revalidate.unwrap_or(self.stale_while_revalidate);
        now < hit.meta().fresh_until + window
    }

    /// Returns whether an expired value may be served instead of an error or a long wait.
    pub(super) fn can_serve_on_error(&self, hit: &Hit, now: Moment) -> bool {
        let window = hit.reuse().stale_if_error.unwrap_or(self.stale_if_error);
        !window.is_zero() && now < hit.meta().fresh_until + window
    }

    /// Returns how long the owner retains `value` past its ttl.
    pub(super) fn retention_past_ttl(&self, value: Option<&Value>) -> Duration {
        let Some(value) = value else { return Duration::ZERO };
        let reuse = value.reuse();
        let while_revalidating = reuse.stale_while_revalidate.unwrap_or(self.stale_while_revalidate);
        let if_error = reuse.stale_if_error.unwrap_or(self.stale_if_error);
        let validated = if value.validator().is_some() { REVALIDATION_WINDOW } else { Duration::ZERO };
        while_revalidating.max(if_error).max(validated)
    }
}

/// Returns whether a value with a zero ttl is still cached and revalidated on every get, like HTTP's `no-cache`.
pub(super) fn must_revalidate(value: Option<&Value>) -> bool {
    value.is_some_and(|value| {
        let reuse = value.reuse();
        value.validator().is_some() && !reuse.no_store && reuse.clients_keep == Some(Duration::ZERO)
    })
}
