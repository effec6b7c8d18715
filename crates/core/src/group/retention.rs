//! For how long past its ttl a value is kept, and for what: to be served stale, as the origin or else the group allows, or only for
//! the origin to say that it has not changed.

use std::time::Duration;

use super::GroupConfig;
use crate::{Moment, Value, store::Hit};

/// For how long past its ttl a value is kept that its origin can [validate](Value::validator). Its next load costs the origin no transfer
/// if nothing changed. Most values that are asked for again at all are so within minutes; until then the value counts against the group's
/// capacity and is evicted like any other.
const REVALIDATION_WINDOW: Duration = Duration::from_secs(600);

impl GroupConfig {
    /// Whether a value may be served past its ttl while it is loaded anew.
    pub(super) fn can_serve_while_revalidating(&self, hit: &Hit, now: Moment) -> bool {
        let window = hit.reuse().stale_while_revalidate.unwrap_or(self.stale_while_revalidate);
        now < hit.meta().fresh_until + window
    }

    /// Whether a value may be served past its ttl in the place of an error or a long wait.
    pub(super) fn can_serve_on_error(&self, hit: &Hit, now: Moment) -> bool {
        let window = hit.reuse().stale_if_error.unwrap_or(self.stale_if_error);
        !window.is_zero() && now < hit.meta().fresh_until + window
    }

    /// For how long past its ttl the owner keeps a value.
    pub(super) fn retention_past_ttl(&self, value: Option<&Value>) -> Duration {
        let Some(value) = value else { return Duration::ZERO };
        let reuse = value.reuse();
        let while_revalidating = reuse.stale_while_revalidate.unwrap_or(self.stale_while_revalidate);
        let if_error = reuse.stale_if_error.unwrap_or(self.stale_if_error);
        let validated = if value.validator().is_some() { REVALIDATION_WINDOW } else { Duration::ZERO };
        while_revalidating.max(if_error).max(validated)
    }
}

/// Whether a value without a ttl is kept nonetheless, only to be validated each time that it is asked for: HTTP's `no-cache`.
pub(super) fn must_revalidate(value: Option<&Value>) -> bool {
    value.is_some_and(|value| {
        let reuse = value.reuse();
        value.validator().is_some() && !reuse.no_store && reuse.clients_keep == Some(Duration::ZERO)
    })
}
