//! How long a value is retained past its ttl, to be served stale or revalidated. Stale windows set by the origin
//! override the group's.

use std::time::Duration;

use super::LocalCache;
use crate::{
    Moment, Reuse, Value,
    group::{GroupConfig, config::TTL_DEFAULT},
    store::Hit,
};

/// How long past its ttl a value with a [validator](Value::validator) is retained, so that reloading it needs no
/// transfer if it is unchanged. Most repeat requests come within minutes. The value still counts against the capacity
/// and can be evicted.
const REVALIDATION_WINDOW: Duration = Duration::from_secs(600);

impl GroupConfig {
    /// Returns whether an expired value may be served while it is refreshed.
    pub(in crate::group) fn can_serve_while_revalidating(&self, hit: &Hit, now: Moment) -> bool {
        let window = hit.reuse().stale_while_revalidate.unwrap_or(self.stale_while_revalidate);
        now < hit.meta().fresh_until + window
    }

    /// Returns whether an expired value may be served instead of an error or a long wait.
    pub(in crate::group) fn can_serve_on_error(&self, hit: &Hit, now: Moment) -> bool {
        let window = hit.reuse().stale_if_error.unwrap_or(self.stale_if_error);
        !window.is_zero() && now < hit.meta().fresh_until + window
    }

    /// Shortens the ttl and the stale windows of a loaded value so that none outlasts its [expiry](Value::expiry).
    pub(in crate::group) fn apply_expiry(
        &self,
        value: Option<Value>,
        ttl: Option<Duration>,
    ) -> (Option<Value>, Option<Duration>) {
        let Some((expiry, reuse)) = value.as_ref().and_then(|value| Some((value.expiry()?, value.reuse()))) else {
            return (value, ttl);
        };
        let ttl = ttl.map_or(expiry, |ttl| ttl.min(expiry));
        let shorten =
            |own: Option<Duration>, groups| if own.unwrap_or(groups) > expiry - ttl { Some(expiry - ttl) } else { own };
        let reuse = Reuse {
            stale_while_revalidate: shorten(reuse.stale_while_revalidate, self.stale_while_revalidate),
            stale_if_error: shorten(reuse.stale_if_error, self.stale_if_error),
            ..reuse
        };
        (value.map(|value| value.with_expiry(None).with_reuse(reuse)), Some(ttl))
    }

    /// Shortens the ttl and the stale windows that an origin has given `value`, so that it is served for no longer than
    /// the group's stated `ttl` and its own windows allow.
    pub(in crate::group) fn limit_lifetime(&self, value: Value, ttl: Option<Duration>) -> (Value, Option<Duration>) {
        let Some(ttl_max) = self.ttl else { return (value, ttl) };
        let ttl = ttl.map(|ttl| ttl.min(ttl_max));
        let unused = ttl_max - ttl.unwrap_or(ttl_max);
        let limit = |own: Option<Duration>, groups| own.map(|own| own.min(unused.saturating_add(groups)));
        let reuse = value.reuse();
        let reuse = Reuse {
            stale_while_revalidate: limit(reuse.stale_while_revalidate, self.stale_while_revalidate),
            stale_if_error: limit(reuse.stale_if_error, self.stale_if_error),
            ..reuse
        };
        (value.with_reuse(reuse), ttl)
    }

    /// Returns whether `hit` must go when the origin refuses its key, as with HTTP's 403. The origin's own stale
    /// windows cover only its failures (RFC 5861, section 4), whereas the group's `stale_if_error` covers any error.
    pub(in crate::group) fn is_withdrawn_by_refusal(&self, hit: &Hit) -> bool {
        let reuse = hit.reuse();
        reuse.stale_if_error.is_some() || reuse.stale_while_revalidate.is_some() && self.stale_if_error.is_zero()
    }

    /// Returns how long the owner retains `value` past its ttl.
    pub(in crate::group) fn retention_past_ttl(&self, value: Option<&Value>) -> Duration {
        let Some(value) = value else { return Duration::ZERO };
        let reuse = value.reuse();
        let while_revalidating = reuse.stale_while_revalidate.unwrap_or(self.stale_while_revalidate);
        let if_error = reuse.stale_if_error.unwrap_or(self.stale_if_error);
        let validated = if value.validator().is_some() { REVALIDATION_WINDOW } else { Duration::ZERO };
        while_revalidating.max(if_error).max(validated)
    }
}

/// Returns whether a value with a zero ttl is still cached and revalidated on every get, like HTTP's `no-cache`.
pub(in crate::group) fn must_revalidate(value: Option<&Value>) -> bool {
    value.is_some_and(|value| {
        let reuse = value.reuse();
        value.validator().is_some() && !reuse.no_store && reuse.clients_keep == Some(Duration::ZERO)
    })
}

impl LocalCache {
    /// Returns how long a loaded value is fresh from the start of its load, or `None` if it never expires. An explicit
    /// ttl overrides the group's and is not jittered here.
    #[inline]
    pub(in crate::group) fn effective_ttl(&self, found: bool, explicit_ttl: Option<Duration>) -> Option<Duration> {
        let config = self.settings.get();
        match explicit_ttl {
            Some(ttl) => Some(ttl),
            None if !found => Some(config.negative_ttl),
            None => config.loaded_ttl().map(|ttl| self.jittered(ttl)),
        }
    }

    /// Returns the ttl of a put that names none. Without an origin the value can't be loaded again, so it expires only
    /// if the group says so.
    #[inline]
    pub(in crate::group) fn put_ttl(&self) -> Option<Duration> {
        if self.has_origin() {
            return self.effective_ttl(true, None);
        }
        self.settings.ttl().map(|ttl| self.jittered(ttl))
    }

    /// Returns when an entry expires that comes without a ttl from a peer or a snapshot. If this group's loads get a
    /// ttl, such entries get one too, spread out so that they are not all reloaded at once.
    pub(in crate::group) fn adopted_expiry(&self, now: Moment) -> Moment {
        match self.settings.get().loaded_ttl().filter(|_| self.has_origin()) {
            Some(ttl) => now + ttl.min(TTL_DEFAULT).mul_f64(self.jitter.next_fraction()),
            None => Moment::NEVER,
        }
    }

    /// Randomly shortens the group's or origin's ttl, so that values loaded together do not expire together. Not used
    /// for a ttl that a client supplied.
    pub(in crate::group) fn jittered(&self, ttl: Duration) -> Duration {
        let share = self.settings.get().ttl_jitter;
        if share == 0.0 {
            return ttl;
        }
        ttl.mul_f64(1.0 - share * self.jitter.next_fraction())
    }

    /// Returns until when the owner keeps an entry. Without an origin, `get_with` may fall back on an expired value.
    #[inline]
    pub(in crate::group) fn retained_until(&self, value: Option<&Value>, fresh_until: Moment) -> Moment {
        if fresh_until == Moment::NEVER || value.is_none() {
            fresh_until
        } else if self.has_origin() {
            fresh_until + self.settings.get().retention_past_ttl(value)
        } else {
            fresh_until + self.settings.stale_if_error()
        }
    }

    /// Returns whether enough of the ttl has elapsed to trigger `refresh_ahead`.
    pub(in crate::group) fn is_refresh_due(&self, hit: &Hit, now: Moment) -> bool {
        if hit.meta().fresh_until == Moment::NEVER {
            return false;
        }
        let left = hit.meta().fresh_until.since(now);
        let age = self.age_of(hit.meta().load_start);
        age.as_secs_f64() >= self.settings.get().refresh_ahead * (age + left).as_secs_f64()
    }

    /// A group without negative caching keeps "not found" for a moment too, but only for the callers that waited for
    /// it.
    pub(in crate::group) fn trusts_not_found(&self, has_waited: bool) -> bool {
        has_waited || !self.settings.get().negative_ttl.is_zero()
    }
}
