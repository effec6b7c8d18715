//! Put, delete and invalidate. Any node accepts a write and routes it to the key's owner, which executes it
//! (`owner.rs`) in a batch (`batch.rs`).

mod alias;
mod batch;
mod behind;
mod commit;
mod owner;
pub(crate) mod room;

use std::{future::Future, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

pub(super) use self::{
    batch::{BegunWrite, WriteBatch, unconfirmed_error},
    commit::StoreWrite,
};
use super::{
    admission::GroupAdmission,
    cache::LocalCache,
    copies::GroupCopies,
    errors::unreachable_error,
    host::NodeHandle,
    hot::HotCopies,
    insight::{GroupSpans, RequestCounters, run_in},
    issuer::TicketIssuer,
    journal::GroupJournal,
    limits::TIMEOUT_DEFAULT,
    moves::GroupMoves,
    origin_calls::OriginCalls,
    parts::GroupParts,
    write_state::WriteState,
};
use crate::{
    Error, ErrorKind, Key, Version,
    cluster::{Cluster, KeyRoute, no_owner_error},
    message::{Condition, IDEMPOTENCY_KEY_LEN_MAX, PeerError, PeerWrite, TIMEOUT_MAX, WriteOp},
    origin::{CallPermit, OriginCall},
    placement::Slot,
    stats::Protocol,
    trace::OpenSpan,
};

/// The initial backoff when no node accepts a write as the owner. It doubles each time.
const WRITE_BACKOFF: Duration = Duration::from_millis(25);

/// The largest part of a backoff that jitter takes away.
const WRITE_JITTER: f64 = 0.3;

/// The maximum number of attempts per write, apart from those while it waits for a failover (W8) or the view changes.
///
/// They span about two thirds of a second, enough for connected nodes to
/// agree on a view. They also outlast [a peer's backoff](crate::health::BACK_OFF_MAX), so that a write reaches an owner
/// that has just come back.
const WRITE_TRIES_MAX: u32 = 6;

/// The condition, idempotency key and timeout of a write.
///
/// ```
/// use std::time::Duration;
/// use larder_core::{group::WriteOptions, peer::Condition};
///
/// let once = WriteOptions { condition: Condition::IfAbsent, ..WriteOptions::default() };
/// assert_eq!(once.timeout, Duration::from_secs(10));
/// ```
#[derive(Clone, Debug)]
pub struct WriteOptions {
    /// The condition that must hold for the write to be applied.
    pub condition: Condition,
    /// Makes retries safe: for ten minutes, a retry with the same key gets the original response, unless the owner has
    /// crashed. At most [`IDEMPOTENCY_KEY_LEN_MAX`] bytes.
    pub idempotency_key: Option<Arc<str>>,
    /// The time limit for the write, capped at [`TIMEOUT_MAX`].
    pub timeout: Duration,
}

impl Default for WriteOptions {
    /// An unconditional write with a timeout of ten seconds.
    fn default() -> Self {
        Self { condition: Condition::Always, idempotency_key: None, timeout: TIMEOUT_DEFAULT }
    }
}

/// Routes the writes of this node's callers, and executes those of the keys that this node owns. The tasks that it
/// starts keep it and the node alive.
pub struct WritePath {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    origin: Arc<OriginCalls>,
    journal: Arc<GroupJournal>,
    copies: Option<Arc<GroupCopies>>,
    moves: Arc<GroupMoves>,
    write_state: Arc<WriteState>,
    admission: Arc<GroupAdmission>,
    hot_copies: Arc<HotCopies>,
    issuer: Arc<TicketIssuer>,
    spans: Arc<GroupSpans>,
    counters: Arc<RequestCounters>,
    /// Only a group that rejects writes when it is full has this.
    room: Option<room::KnownRoom>,
    is_cache_aside: bool,
    _node: NodeHandle,
}

impl WritePath {
    pub(super) fn new(parts: &GroupParts) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            cache: parts.cache.clone(),
            origin: parts.origin.clone(),
            journal: parts.journal.clone(),
            copies: parts.copies.clone(),
            moves: parts.moves.clone(),
            write_state: parts.write_state.clone(),
            admission: parts.admission.clone(),
            hot_copies: parts.hot_copies.clone(),
            issuer: parts.issuer.clone(),
            spans: parts.spans.clone(),
            counters: parts.counters.clone(),
            room: parts.cache.config().rejects_when_full.then(Default::default),
            is_cache_aside: parts.is_cache_aside,
            _node: parts.node.clone(),
        }
    }

    pub(super) async fn write(
        self: &Arc<Self>,
        key: &[u8],
        op: WriteOp,
        options: WriteOptions,
    ) -> Result<Option<Version>, Error> {
        let WriteOptions { condition, idempotency_key, timeout } = options;
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let (group, key) = (self.cache.peer_name().clone(), Key::copy_from(key)?);
        let write = PeerWrite { group, key, op, condition, idempotency_key, deadline, trace: None };
        self.check_write(&write)?;
        let span = self.spans.start_write(&write);
        let mut batch = self.new_batch();
        // A sampled write reaches the same steps through its route, which runs within its span.
        let in_place = if span.is_none() { self.write_without_routing(&mut batch, &write) } else { None };
        let written = match in_place {
            Some(Ok(version)) => batch.finish_all(deadline).await.map(|()| Some(version)),
            Some(Err(error)) => Err(error),
            None => self.cluster.runtime().run(|| self.route_own_write(span, write)).await,
        };
        written.inspect_err(|error| self.counters.failed.writes.add_request(error))
    }

    /// Commits a caller's write without routing it. Returns `None` if that has had no effect, and it has to be routed.
    #[inline]
    fn write_without_routing<'a>(
        &'a self,
        batch: &mut WriteBatch<'a>,
        write: &PeerWrite,
    ) -> Option<Result<Version, Error>> {
        if write.idempotency_key.is_some() || matches!(write.op, WriteOp::Invalidate { .. }) {
            return None;
        }
        let admitted = self.admit_in_place(write.key.as_bytes())?;
        self.write_in_place(batch, write, admitted)
    }

    async fn route_own_write(
        self: &Arc<Self>,
        span: Option<OpenSpan>,
        write: PeerWrite,
    ) -> Result<Option<Version>, Error> {
        match (CallPermit::current(), span) {
            (Some(permit), span) => self.write_nested(permit, span, write).await,
            (None, Some(span)) => self.route_write_traced(span, write).await,
            (None, None) => self.route_write(write).await,
        }
    }

    /// Routes a write that its caller repeats, so that a failure does not count as a failed request.
    pub(super) async fn attempt_write(self: &Arc<Self>, write: PeerWrite) -> Result<Option<Version>, Error> {
        self.check_write(&write)?;
        self.route_own_write(self.spans.start_write(&write), write).await
    }

    /// Returns whether a caller's write only drops what is cached. So does a delete that doesn't reach the origin.
    #[inline]
    pub(super) fn is_invalidation(&self, op: &WriteOp, condition: Condition) -> bool {
        let drops_cached = match op {
            WriteOp::Put { .. } => false,
            WriteOp::Delete => {
                self.cache.is_reproducible() && !self.origin.writes_through() && !self.cache.writes_behind()
            }
            WriteOp::Invalidate { ends_guard } => !ends_guard,
        };
        drops_cached && condition == Condition::Always
    }

    /// Writes for a loader or a writer.
    fn write_nested(
        self: &Arc<Self>,
        permit: Arc<CallPermit>,
        span: Option<OpenSpan>,
        write: PeerWrite,
    ) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        Box::pin(async move {
            if let Some(origin) = self.origin.get() {
                let checked = OriginCall::check_not_writing(origin, write.key.as_bytes());
                checked.inspect_err(|error| span.iter().for_each(|span| span.end_with_error(Some(error))))?;
            }
            match span {
                Some(span) => permit.free_during(self.route_write_traced(span, write)).await,
                None => permit.free_during(self.route_write(write)).await,
            }
        })
    }

    pub(super) async fn route_write(self: &Arc<Self>, write: PeerWrite) -> Result<Option<Version>, Error> {
        let slot = Slot::of(self.cache.peer_name(), write.key.as_bytes());
        self.route_to_owner(&write.key, slot, write.deadline, |target| self.write_at(target, write.clone(), slot)).await
    }

    /// Sends a write or an edit to the key's owner. Retries while ownership is changing, but only after an attempt that
    /// is known to have had no effect.
    pub(super) async fn route_to_owner<T, F: Future<Output = Result<T, PeerError>>>(
        &self,
        key: &Key,
        slot: Slot,
        deadline: Instant,
        send: impl Fn(KeyRoute) -> F,
    ) -> Result<T, Error> {
        let (mut tries, mut backoff, mut is_refused) = (1, WRITE_BACKOFF, false);
        let mut owner_error = None;
        loop {
            self.cluster.check_not_isolated()?;
            self.cache.check_sharding()?;
            // Until every static member list includes a new owner, the next member in line keeps the key (C4). So try
            // that member after a refusal. This is safe: it rejects the write unless it really serves the key. The
            // last attempt is the owner's, whose view has had the most time to catch up by then.
            let target = if is_refused {
                self.cluster.view().route_to_stand_in(slot, key).await
            } else {
                self.admission.locate_owner(slot, key.as_bytes())
            };
            let view_number = self.cluster.peek_view().number();
            let result = match send(target).await {
                Err(error) if error.is_unknown_group() && is_refused => Err(PeerError::Remote(Error::not_owner())),
                Err(error) if error.is_unknown_group() => {
                    Err(PeerError::Remote(self.admission.missing_at_owner_error(slot, key)))
                }
                result => result,
            };
            let has_missed_owner = !is_refused && matches!(result, Err(PeerError::Unreachable { sent: false, .. }));
            is_refused = !is_refused
                && tries + 1 < WRITE_TRIES_MAX
                && matches!(&result, Err(PeerError::Remote(error)) if is_routing_error(error));
            let error = match result.map_err(into_write_error) {
                // Nothing was written, and another node may have the slot.
                Err(error) if is_routing_error(&error) => error,
                written => return written,
            };
            let is_last_try = tries == WRITE_TRIES_MAX;
            if (has_missed_owner || is_last_try) && self.wait_for_failover(key, slot, has_missed_owner, deadline).await
            {
                continue;
            }
            // Report the owner's reason for refusing. The next member usually just says that it is not the owner.
            let error = owner_error.take().unwrap_or(error);
            if is_last_try || Instant::now() + backoff >= deadline {
                // An attempt can wait for a hot copy's lease, so the key may have moved during each of them.
                if self.cluster.view().number() == view_number || Instant::now() + WRITE_BACKOFF >= deadline {
                    return Err(error);
                }
                is_refused = false;
                continue;
            }
            owner_error = (is_refused && !error.is_not_owner()).then_some(error);
            sleep(backoff.mul_f64(self.cluster.with_rng(|rng| 1.0 - WRITE_JITTER * rng.f64()))).await;
            (tries, backoff) = (tries + 1, backoff * 2);
        }
    }

    /// Waits after an attempt without effect, and returns whether to try again (W8). Boxed, so that its timers don't
    /// enlarge every write's future.
    #[cold]
    fn wait_for_failover<'a>(
        &'a self,
        key: &'a Key,
        slot: Slot,
        has_missed_owner: bool,
        deadline: Instant,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            match self.admission.locate_owner(slot, key.as_bytes()) {
                KeyRoute::Remote(owner) if has_missed_owner => {
                    self.cluster.failover.wait_for_owner(&owner, deadline).await
                }
                KeyRoute::Remote(_) | KeyRoute::Local => self.cluster.failover.wait_for_agreement(deadline).await,
                KeyRoute::NoOwner => false,
            }
        })
    }

    async fn write_at(
        self: &Arc<Self>,
        target: KeyRoute,
        write: PeerWrite,
        slot: Slot,
    ) -> Result<Option<Version>, PeerError> {
        match target {
            KeyRoute::Local => self.write_as_owner(write, slot).await.map(Some).map_err(PeerError::Remote),
            KeyRoute::NoOwner => Err(PeerError::Remote(no_owner_error())),
            KeyRoute::Remote(node) => node.write(write).await,
        }
    }

    /// Executes a write that a peer forwarded. It is never forwarded again.
    pub async fn serve_write(self: &Arc<Self>, write: PeerWrite, protocol: Protocol) -> Result<Version, Error> {
        self.cache.stats().server_requests.of(protocol).add(1);
        self.check_write(&write)?;
        let slot = Slot::of(self.cache.peer_name(), write.key.as_bytes());
        if let Some(span) = self.spans.start_served_write(&write) {
            return run_in(span, Box::pin(self.write_as_owner(write, slot)), |_, _| {}).await;
        }
        self.write_as_owner(write, slot).await
    }

    pub(super) fn check_write(&self, write: &PeerWrite) -> Result<(), Error> {
        if write.idempotency_key.as_ref().is_some_and(|key| key.len() > IDEMPOTENCY_KEY_LEN_MAX) {
            let message = format!("the idempotency key is too long: the limit is {IDEMPOTENCY_KEY_LEN_MAX} bytes");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        self.check_op(&write.op)
    }

    #[inline]
    pub(super) fn check_op(&self, op: &WriteOp) -> Result<(), Error> {
        let WriteOp::Put { value, .. } = op else { return Ok(()) };
        if self.cache.has_origin()
            && !self.origin.writes_through()
            && !self.cache.writes_behind()
            && !self.is_cache_aside
        {
            let message =
                "the group has an origin and takes no writes: change the origin, or delete the key to drop its copies";
            return Err(Error::new(ErrorKind::ReadOnly, message));
        }
        let (len, max) = (value.len(), self.cache.settings().value_len_max());
        if len > max {
            return Err(Error::new(ErrorKind::TooLarge, format!("the value has {len} bytes: max_value is {max}")));
        }
        Ok(())
    }

    /// Like [`route_write`](Self::route_write), within `span`.
    #[cold]
    fn route_write_traced(
        self: &Arc<Self>,
        span: OpenSpan,
        write: PeerWrite,
    ) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        run_in(span, Box::pin(self.route_write(write)), |_, _| {})
    }
}

/// Returns whether a write failed without effect because no owner accepted it.
fn is_routing_error(error: &Error) -> bool {
    error.kind() == ErrorKind::OwnerUnreachable
}

/// Converts a peer error into a write error. A write that was sent but not answered is indeterminate.
pub(super) fn into_write_error(error: PeerError) -> Error {
    match error {
        PeerError::Remote(error) | PeerError::Unexplained(error) => error,
        PeerError::Unreachable { sent: false, .. } => {
            unreachable_error("the owner of the key can't be reached: nothing was written")
        }
        PeerError::Unreachable { sent: true, .. } | PeerError::TimedOut => Error::new(
            ErrorKind::Indeterminate,
            "the write was sent to its owner but got no response: read the key to see whether it was applied",
        ),
    }
}
