//! Handles the owner's response to a get, for a flight (`remote_get.rs`) and for a batch (`remote_batch.rs`) alike.
//!
//! The link calls an [`OwnerRequest`] before it sends the request and again with the response, so most remote gets need
//! no task. This is the only place that accepts a lease.

use std::{sync::Arc, time::Duration};

use crate::{
    Error, ErrorKind, Key, Moment, Peer, Value,
    cluster::Cluster,
    group::{
        answer::{FetchedValue, looks_private},
        cache::LocalCache,
        hot::HotCopies,
        marks::GroupMarks,
        parts::GroupParts,
    },
    message::{PeerError, PeerGet, PeerMeta, PeerResponse},
    placement::Slot,
    ports::transport::{Requester, SendDecision},
    stats::Source,
    support::{Rule, is_enabled},
    types::{HybridTime, Now},
};

pub(super) type PeerGetResult = Result<PeerResponse, PeerError>;

/// Turns peers' responses into values.
pub(super) struct PeerResponses {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    marks: Arc<GroupMarks>,
    pub(super) hot_copies: Arc<HotCopies>,
}

impl PeerResponses {
    pub(super) fn new(parts: &GroupParts) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            cache: parts.cache.clone(),
            marks: parts.marks.clone(),
            hot_copies: parts.hot_copies.clone(),
        }
    }

    #[inline]
    pub(super) fn clocks(&self) -> Now {
        Now::read(self.cluster.clock())
    }

    /// Extracts the value from a peer's response. Returns `None` if the peer does not serve the key.
    pub(super) fn value_of(&self, response: PeerResponse) -> Option<FetchedValue> {
        match response {
            PeerResponse::Found { value, meta, lease } => Some(self.accept_value(value, meta, lease, self.clocks())),
            PeerResponse::NotOwner { .. } | PeerResponse::NotHeld => None,
        }
    }

    /// Counts a value received from a peer at `now` and converts its age and ttl to local time.
    #[inline]
    pub(super) fn accept_value(
        &self,
        value: Option<Value>,
        meta: Option<PeerMeta>,
        lease: Option<Duration>,
        now: Now,
    ) -> FetchedValue {
        self.cache.stats().loads.of(Source::Peer).add(1);
        let ttl_left = meta.and_then(|meta| meta.ttl_left);
        let is_private = ttl_left != Some(Duration::ZERO) && looks_private(value.as_ref(), ttl_left);
        let fresh_until = match ttl_left {
            Some(left) if left.is_zero() => FetchedValue::STALE,
            Some(left) => now.moment + left,
            None => Moment::NEVER,
        };
        let time_ms = self.cluster.identity().time_at(now.wall_ms);
        let load_start = HybridTime::before(time_ms, meta.map_or(Duration::ZERO, |meta| meta.age));
        // An owner that has the value cached either leases it or omits its load start.
        let was_cached = lease.is_some() || meta.is_some_and(|meta| meta.load_start == HybridTime::default());
        let version = meta.map(|meta| meta.version);
        FetchedValue {
            value,
            version,
            load_start,
            fresh_until,
            source: Source::Peer,
            stored: false,
            is_owner_hit: was_cached,
            is_private,
        }
    }
}

/// The callers for whom an [`OwnerRequest`] is sent.
pub(super) trait ResponseTarget: Send + 'static {
    /// Whether the owner's timeout leads to another request instead of being delivered.
    const RETRIES_TIMEOUT: bool;

    fn responses(&self) -> &PeerResponses;

    /// Decides whether the request is still wanted. No caller may join it afterwards (G2).
    fn before_send(&self, request: &PeerGet) -> SendDecision;

    fn deliver(&mut self, result: Result<FetchedValue, Error>, now: Moment);

    /// Delivers the value that `install` returns. It runs under the key's lock, and is told whether the request is
    /// still attached.
    fn deliver_leased(&mut self, key: &Key, now: Moment, install: impl FnOnce(&PeerResponses, bool) -> FetchedValue);

    /// Continues in a task, which follows a redirect, turns to the stand-in or times out.
    fn retry(&mut self, request: &PeerGet, slot: Slot, first: (Arc<Peer>, PeerGetResult));
}

/// The first request for a key to its owner, as the link holds it.
pub(super) struct OwnerRequest<T> {
    request: PeerGet,
    owner: Arc<Peer>,
    slot: Slot,
    /// When the request was sent.
    sent_at: Moment,
    /// The value of `GroupMarks::epoch` when the request was created.
    mark_epoch: u64,
    target: T,
}

impl<T: ResponseTarget> OwnerRequest<T> {
    #[inline]
    pub(super) fn send(owner: Arc<Peer>, request: PeerGet, slot: Slot, target: T) {
        let mark_epoch = target.responses().marks.epoch();
        owner.clone().send_get(Self { request, owner, slot, sent_at: Moment::default(), mark_epoch, target });
    }
}

impl<T: ResponseTarget> Requester for OwnerRequest<T> {
    fn request(&self) -> &PeerGet {
        &self.request
    }

    fn before_send(&mut self, now: Option<Now>) -> SendDecision {
        self.sent_at = now.unwrap_or_else(|| self.target.responses().clocks()).moment;
        self.target.before_send(&self.request)
    }

    #[inline]
    fn on_response(&mut self, response: PeerGetResult, now: Option<Now>) {
        let Self { request, owner, slot, sent_at, mark_epoch, target } = self;
        let now = now.unwrap_or_else(|| target.responses().clocks());
        match response {
            Ok(PeerResponse::Found { value, meta, lease }) => {
                let fetched = target.responses().accept_value(value, meta, lease, now);
                let Some(lease) = lease else { return target.deliver(Ok(fetched), now.moment) };
                // This node counts the lease from when it sent the request. The owner counts from when it replied. So
                // the copy expires here before the owner assumes that it has (L1).
                let expiry = if is_enabled(Rule::L1) { *sent_at } else { now.moment } + lease;
                target.deliver_leased(&request.key, now.moment, |responses, is_attached| {
                    // A node whose name is in use twice may miss the revocation.
                    let may_keep = is_attached
                        && *mark_epoch == responses.marks.epoch()
                        && !responses.cluster.peek_view().has_duplicate_name();
                    if !may_keep {
                        return fetched;
                    }
                    responses.hot_copies.store_hot_copy(&request.key, *slot, (*sent_at, now), expiry, meta, fetched)
                });
            }
            // The owner's error is final (G4).
            Err(PeerError::Remote(error))
                if error.kind() != ErrorKind::UnknownGroup && !(T::RETRIES_TIMEOUT && error.is_timeout()) =>
            {
                target.deliver(Err(error), now.moment);
            }
            other => target.retry(request, *slot, (owner.clone(), other)),
        }
    }
}
