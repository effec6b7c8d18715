//! [`Answer`]: the result of a get, with its version, freshness and source.

use std::{borrow::Cow, time::Duration};

use crate::{
    Clock, Error, Moment, Value, Version,
    message::{PeerMeta, PeerResponse},
    stats::{GetOutcome, Source},
    store::{Hit, Tier},
    types::HybridTime,
};

/// Returns whether the caller can use a value.
#[doc(hidden)]
pub type IsReadable<'a> = &'a (dyn Fn(&Value) -> bool + Sync);

/// Whether a get was a hit, a stale hit or a miss.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// Served from the local store.
    Hit(Tier),
    /// Served past its ttl, within a configured stale window, from the local store or a peer's.
    Stale {
        /// Time since the ttl expired. Zero if the value came from a peer, which does not report it.
        by: Duration,
    },
    /// Not in the local store, so it was fetched.
    Miss {
        /// Where the value came from.
        source: Source,
        /// Whether this get shared a fetch that another caller started.
        collapsed: bool,
        /// Whether this node cached the value.
        stored: bool,
    },
}

/// The result of a get: the value and its metadata.
///
/// ```
/// use larder_core::{Answer, Outcome};
///
/// fn freshness(answer: &Answer) -> &'static str {
///     match answer.outcome {
///         Outcome::Hit(_) => "cached",
///         Outcome::Stale { .. } => "cached, but past its ttl",
///         Outcome::Miss { .. } => "just fetched",
///     }
/// }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Answer {
    /// The value, or `None` if the key does not exist.
    pub value: Option<Value>,
    /// The value's version. Nodes running golang/groupcache do not report one.
    pub version: Option<Version>,
    /// When the value's load started, on the owner's hybrid clock.
    pub load_start: HybridTime,
    /// The remaining ttl: zero if the value is stale, `None` if it never expires.
    pub ttl_left: Option<Duration>,
    /// Whether the get was a hit, a stale hit or a miss.
    pub outcome: Outcome,
    /// Whether this node missed, and the key's owner had the value cached.
    pub is_owner_hit: bool,
}

impl Answer {
    // Left to itself, the compiler sometimes calls this, which adds a tenth to the instructions of `get_many`.
    #[inline(always)]
    pub(super) fn from_store(hit: Hit, now: Moment) -> Self {
        let fresh_until = hit.fresh_until();
        let outcome =
            if now < fresh_until { Outcome::Hit(hit.tier()) } else { Outcome::Stale { by: now.since(fresh_until) } };
        let ttl_left = (fresh_until != Moment::NEVER).then(|| fresh_until.since(now));
        Self {
            version: Some(hit.version()),
            load_start: hit.load_start(),
            ttl_left,
            outcome,
            is_owner_hit: false,
            value: hit.into_value(),
        }
    }

    /// Marks a value as stale even if its ttl has not ended.
    pub(super) fn into_stale(self) -> Self {
        match self.outcome {
            Outcome::Stale { .. } => self,
            _ => Self { outcome: Outcome::Stale { by: Duration::ZERO }, ttl_left: Some(Duration::ZERO), ..self },
        }
    }

    #[inline]
    pub(super) fn from_flight(fetched: FetchedValue, collapsed: bool, now: impl FnOnce() -> Moment) -> Self {
        let FetchedValue { value, version, load_start, fresh_until, source, stored, is_owner_hit, .. } = fetched;
        let outcome = if fresh_until == FetchedValue::STALE {
            Outcome::Stale { by: Duration::ZERO }
        } else {
            Outcome::Miss { source, collapsed, stored }
        };
        let ttl_left = (fresh_until != Moment::NEVER).then(|| fresh_until.since(now()));
        Self { value, version, load_start, ttl_left, outcome, is_owner_hit }
    }

    pub(super) fn not_found(load_start: HybridTime) -> Self {
        let outcome = Outcome::Miss { source: Source::Origin, collapsed: false, stored: false };
        Self { value: None, version: None, load_start, ttl_left: None, outcome, is_owner_hit: false }
    }

    /// Returns the time since the value's load started. Pass the node's
    /// [cluster clock](crate::NodeIdentity::cluster_clock), which stays right after a wall clock is set back.
    #[must_use]
    pub fn age(&self, clock: &dyn Clock) -> Duration {
        self.age_at(clock.wall_ms())
    }

    fn age_at(&self, wall_ms: u64) -> Duration {
        Duration::from_millis(wall_ms.saturating_sub(self.load_start.wall_ms()))
    }

    /// Returns whether the answer came from memory, this node's or the owner's. The hit ratio counts these, whereas
    /// [`outcome`](Self::outcome) describes only this node.
    #[inline]
    #[must_use]
    pub fn is_cluster_hit(&self) -> bool {
        self.is_owner_hit || !matches!(self.outcome, Outcome::Miss { .. })
    }

    /// Formats the outcome as an HTTP `Cache-Status` header value (RFC 9211). A hit at the owner is listed first, as
    /// the cache that is nearer to the origin.
    ///
    /// ```
    /// use larder_core::Answer;
    ///
    /// fn was_cached_here(answer: &Answer) -> bool {
    ///     answer.cache_status().starts_with("larder; hit")
    /// }
    /// ```
    #[must_use]
    pub fn cache_status(&self) -> Cow<'static, str> {
        Cow::Borrowed(match (self.outcome, &self.value) {
            (Outcome::Hit(_), None) => "larder; hit; detail=negative",
            (Outcome::Hit(Tier::Main), Some(_)) => "larder; hit",
            (Outcome::Hit(Tier::Hot | Tier::StandIn), Some(_)) => "larder; hit; detail=hot",
            (Outcome::Stale { by }, _) if by.is_zero() => "larder; hit; detail=stale",
            (Outcome::Stale { by }, _) => {
                // Round up, so that a value that is stale by half a second does not look fresh.
                let seconds = by.as_secs() + u64::from(by.subsec_nanos() > 0);
                return Cow::Owned(format!("larder; hit; ttl=-{seconds}; detail=stale"));
            }
            // Only the caller that started the fetch sees `stored`.
            (Outcome::Miss { collapsed, stored, .. }, _) => match (self.is_cluster_hit(), collapsed, stored) {
                (false, true, _) => "larder; fwd=uri-miss; collapsed",
                (false, false, true) => "larder; fwd=uri-miss; stored",
                (false, false, false) => "larder; fwd=uri-miss",
                (true, true, _) => "larder-owner; hit, larder; fwd=uri-miss; collapsed",
                (true, false, true) => "larder-owner; hit, larder; fwd=uri-miss; stored",
                (true, false, false) => "larder-owner; hit, larder; fwd=uri-miss",
            },
        })
    }

    /// Converts the answer into a response for a peer, computing its age at `wall_ms`.
    pub(super) fn into_peer_response(self, wall_ms: u64) -> PeerResponse {
        let age = self.age_at(wall_ms);
        // On the wire a ttl of zero means stale, so a fresh value must report more than zero.
        let is_stale = matches!(self.outcome, Outcome::Stale { .. });
        let ttl_left = self.ttl_left.map(|left| if is_stale { Duration::ZERO } else { left.max(TTL_LEFT_MIN) });
        let meta = self.version.map(|version| PeerMeta { version, age, ttl_left, load_start: self.load_start });
        PeerResponse::Found { value: self.value, meta, lease: None }
    }
}

/// The smallest remaining ttl reported to a peer for a fresh value.
const TTL_LEFT_MIN: Duration = Duration::from_nanos(1);

/// Returns whether a value that was just fetched is meant for one caller (G8). Links round its ttl of zero up to a
/// millisecond. A shared value in its last millisecond may be mistaken for one, which only costs another request.
#[inline]
pub(super) fn looks_private(value: Option<&Value>, ttl_left: Option<Duration>) -> bool {
    ttl_left.is_some_and(|left| left <= Duration::from_millis(1)) && value.is_some_and(|value| value.reuse().no_store)
}

#[doc(hidden)]
impl Answer {
    /// Returns whether this answer must not serve any other request than the one that got it.
    #[must_use]
    pub fn is_private(&self) -> bool {
        matches!(self.outcome, Outcome::Miss { .. }) && looks_private(self.value.as_ref(), self.ttl_left)
    }
}

/// The value and metadata that a successful flight delivers to its waiters.
#[derive(Clone, Debug)]
pub(super) struct FetchedValue {
    pub(super) value: Option<Value>,
    pub(super) version: Option<Version>,
    pub(super) load_start: HybridTime,
    pub(super) fresh_until: Moment,
    pub(super) source: Source,
    pub(super) stored: bool,
    pub(super) is_owner_hit: bool,
    /// Whether only the caller that started the flight may have the value (G8).
    pub(super) is_private: bool,
}

impl FetchedValue {
    /// Turns the answer for one key into the result of another key's flight, which caches nothing.
    pub(super) fn from_answer(answer: Answer, now: Moment) -> Self {
        let source = match answer.outcome {
            Outcome::Miss { source, .. } => source,
            Outcome::Hit(_) | Outcome::Stale { .. } => Source::Peer,
        };
        let fresh_until = match answer.outcome {
            Outcome::Stale { .. } => Self::STALE,
            Outcome::Hit(_) | Outcome::Miss { .. } => answer.ttl_left.map_or(Moment::NEVER, |left| now + left),
        };
        let (is_private, is_owner_hit) = (answer.is_private(), answer.is_cluster_hit());
        let Answer { value, version, load_start, .. } = answer;
        Self { value, version, load_start, fresh_until, source, stored: false, is_owner_hit, is_private }
    }

    /// The `fresh_until` of a value that a peer served stale. Only that peer knows the real expiry.
    pub(super) const STALE: Moment = Moment::from_nanos(0);
}

impl GetOutcome {
    /// Returns the label for the result of a get.
    #[must_use]
    pub const fn of(answer: &Result<Answer, Error>) -> Self {
        match answer {
            Err(_) => Self::Error,
            Ok(answer) => match answer.outcome {
                Outcome::Hit(Tier::Main) => Self::Hit,
                Outcome::Hit(Tier::Hot | Tier::StandIn) => Self::Hot,
                Outcome::Stale { .. } => Self::Stale,
                Outcome::Miss { .. } => Self::Miss,
            },
        }
    }
}
