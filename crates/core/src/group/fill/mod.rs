//! Fill tickets: one load for the whole cluster in a group without an origin, where only the callers know how to load
//! a key (F1, F2). They do the job of memcached's leases (Nishtala et al., "Scaling Memcache at Facebook", NSDI 2013).
//!
//! 1. A caller that misses asks the key's owner for a ticket (this file, for `get_with.rs` and the HTTP API).
//! 2. The owner gives a ticket to the first caller, and makes the others wait (`../issuer.rs`).
//! 3. The holder loads the value and puts it, with the ticket as the put's condition (`ticket.rs`).
//! 4. The owner stores the value if the ticket is still open. Any write of the key closes it, as does a change of
//!    owner.
//! 5. The waiters get the key again. If it is still missing, one of them receives the next ticket.
//!
//! A ticket carries no value. Values are read and written on the ordinary paths, so all rules of gets and puts apply. A
//! ticket is a [`Version`] that no value ever has. A node that does not know the ticket, such as a new owner, therefore
//! rejects the put like any other whose condition fails.

mod failures;
mod get_with;
mod poll;
mod ticket;

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::ticket::FillTicket;
use self::{failures::LoadFailures, get_with::ClosureLoads};
use super::{
    answer::{Answer, IsReadable},
    cache::LocalCache,
    errors::{too_many_flights, wait_error},
    insight::{GroupSpans, RequestCounters, describe_answer, run_in},
    issuer::check_fill_time,
    limits::{DEADLINE_GRACE, ROUTE_TRIES_MAX},
    parts::GroupParts,
    read::ReadPath,
    ticket_calls::{TicketCalls, is_owner_changing, slow_holder_error},
    write::{WriteOptions, WritePath},
};
use crate::{
    Error, ErrorKind, Key, Version,
    cluster::Cluster,
    flight::{Flights, JoinOutcome, Leader, WaitError},
    message::{Condition, TIMEOUT_MAX, TicketOp, WriteOp},
    origin::{OriginCall, as_request},
    trace::SpanHandle,
};

/// After this many misses in a row, as among a crawler's URLs, a caller asks for the ticket first, which saves the get.
const MISSES_EXPECTED_AFTER: u64 = 8;

/// The result of [`Group::get_or_ticket`](crate::Group::get_or_ticket).
#[derive(Debug)]
pub enum Fill {
    /// The key is cached. An answer without a value means that a ticket's holder reported "not found".
    Found(Answer),
    /// The caller should load the key. Other callers wait until it uses or drops the ticket.
    Ticket(FillTicket),
}

/// A ticket for the callers that shared a request. Only one takes it (F1). If none does, it is dropped, which frees the
/// key.
type TicketOffer = Arc<Mutex<Option<FillTicket>>>;

/// How one caller's wait has ended.
enum WaitEnd {
    Got(Fill),
    /// More than `passes_max` tickets have gone to other callers on this node.
    PassedOver,
    /// The closure of another caller on this node has failed.
    LoadFailed(Error),
}

/// The limits of one caller's wait.
#[derive(Clone, Copy)]
struct FillRequest<'a> {
    fill_time: Duration,
    timeout: Duration,
    /// How many tickets may go to other callers on this node before the caller stops waiting.
    passes_max: u32,
    /// Whether a closure that fails on this node ends the wait.
    shares_failures: bool,
    /// If set, a value that fails this test is deleted, so that the caller can fill the key.
    is_readable: Option<IsReadable<'a>>,
}

impl FillRequest<'_> {
    fn rejects(&self, answer: &Answer) -> bool {
        self.is_readable.zip(answer.value.as_ref()).is_some_and(|(is_readable, value)| !is_readable(value))
    }
}

/// The callers' side of fills. Only a group without an origin has one.
pub struct FillPath {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    spans: Arc<GroupSpans>,
    counters: Arc<RequestCounters>,
    reads: Arc<ReadPath>,
    writes: Arc<WritePath>,
    ticket_calls: Arc<TicketCalls>,
    /// Requests for a ticket. The callers of one node share them, so an owner has one waiter per key and node.
    requests: Flights<Result<Option<TicketOffer>, Error>>,
    closures: ClosureLoads,
    failures: LoadFailures,
    /// How many of the latest keys that were not on this node have got tickets.
    missed_in_a_row: AtomicU64,
}

impl FillPath {
    pub(super) fn new(
        parts: &GroupParts,
        reads: &Arc<ReadPath>,
        writes: &Arc<WritePath>,
        ticket_calls: &Arc<TicketCalls>,
    ) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            cache: parts.cache.clone(),
            spans: parts.spans.clone(),
            counters: parts.counters.clone(),
            reads: reads.clone(),
            writes: writes.clone(),
            ticket_calls: ticket_calls.clone(),
            requests: Flights::new(),
            closures: ClosureLoads::new(&parts.cache),
            failures: LoadFailures::default(),
            missed_in_a_row: AtomicU64::new(0),
        }
    }

    pub(super) async fn get_or_ticket(
        self: &Arc<Self>,
        key: &[u8],
        fill_time: Duration,
        timeout: Duration,
    ) -> Result<Fill, Error> {
        let request =
            FillRequest { fill_time, timeout, passes_max: u32::MAX, shares_failures: false, is_readable: None };
        match self.try_get_or_ticket(key, request).await? {
            WaitEnd::Got(fill) => Ok(fill),
            WaitEnd::PassedOver => Err(slow_holder_error()),
            WaitEnd::LoadFailed(error) => Err(error),
        }
    }

    pub(super) async fn abandon_ticket(&self, key: &[u8], id: Version, timeout: Duration) -> Result<(), Error> {
        let (key, deadline) = (Key::copy_from(key)?, Instant::now() + timeout.min(TIMEOUT_MAX));
        self.cluster
            .runtime()
            .run(|| self.ticket_calls.call_ticket_owner(&key, TicketOp::Abandon(id), deadline))
            .await
            .map(drop)
    }

    /// Like [`get_or_ticket`](Self::get_or_ticket), but `request` may end the wait sooner.
    async fn try_get_or_ticket(self: &Arc<Self>, key: &[u8], request: FillRequest<'_>) -> Result<WaitEnd, Error> {
        check_fill_time(request.fill_time)?;
        let is_final = |answer: &Answer| self.ends_fill_wait(answer, false) && !request.rejects(answer);
        let fill = match self.reads.lookup_local(key).filter(is_final) {
            Some(answer) => {
                self.spans.trace_hit(key, &answer);
                Ok(WaitEnd::Got(Fill::Found(answer)))
            }
            None => {
                // Fails if this task holds the ticket of `key`.
                OriginCall::check_not_loading(&self.closures, key)?;
                let key = Key::copy_from(key)?;
                let wait = || as_request(Box::pin(self.wait_for_fill(&key, request)));
                let fill = Box::pin(self.cluster.runtime().run(wait));
                match self.spans.start("larder.get", Some(key.as_bytes())) {
                    None => fill.await,
                    Some(span) => run_in(span, fill, describe_fill).await,
                }
            }
        };
        match &fill {
            Ok(WaitEnd::Got(Fill::Found(answer))) => self.counters.count_answer(key, answer),
            Ok(WaitEnd::LoadFailed(error)) | Err(error) => self.counters.count_miss(key, Some(error)),
            Ok(_) => self.counters.count_miss(key, None),
        }
        fill
    }

    /// Alternates between getting the key and waiting at its owner, until there is a value or a ticket.
    async fn wait_for_fill(self: &Arc<Self>, key: &Key, request: FillRequest<'_>) -> Result<WaitEnd, Error> {
        let FillRequest { fill_time, timeout, passes_max, .. } = request;
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let (mut reroutes, mut passes, mut has_waited) = (0, 0, false);
        let mut failure_watch = None;
        let mut expects_miss = self.missed_in_a_row.load(Relaxed) >= MISSES_EXPECTED_AFTER
            && self.cluster.check_not_isolated().and(self.cache.check_sharding()).is_ok();
        loop {
            let skips_get = mem::take(&mut expects_miss);
            let answer = match self.reads.lookup_local(key.as_bytes()) {
                Some(answer) => answer,
                // The owner refuses a ticket for a key that it has, and the next round gets that.
                None if skips_get => self.cache.not_found_answer(),
                None => self.reads.fetch_with_reroute(key.as_bytes(), None, deadline).await?,
            };
            let is_rejected = request.rejects(&answer);
            if self.ends_fill_wait(&answer, has_waited) && !is_rejected {
                self.missed_in_a_row.store(0, Relaxed);
                return Ok(WaitEnd::Got(Fill::Found(answer)));
            }
            if passes > passes_max {
                return Ok(WaitEnd::PassedOver);
            }
            if is_rejected {
                // Callers of another release may keep filling the key.
                passes += 1;
                self.delete_rejected(key, &answer, deadline).await?;
                continue;
            }
            // The reply says nothing about the value, so a caller may share a request that was already sent.
            let waiter = match self.requests.join(key, deadline) {
                JoinOutcome::Full => return Err(too_many_flights()),
                JoinOutcome::Joined(waiter) => waiter,
                JoinOutcome::Leads(leader, waiter) => {
                    tokio::spawn(self.clone().request_ticket(leader, fill_time));
                    waiter
                }
            };
            let reply = if request.shares_failures {
                // The watch outlasts this request, because the load may fail during the next get.
                let watch = failure_watch.get_or_insert_with(|| self.failures.watch(key));
                tokio::select! {
                    biased;
                    error = watch.failed() => return Ok(WaitEnd::LoadFailed(error)),
                    reply = waiter.wait() => reply,
                }
            } else {
                waiter.wait().await
            };
            match reply {
                Ok(Ok(Some(offer))) => match offer.lock().take_if(|ticket| ticket.fill_time() == fill_time) {
                    Some(ticket) => {
                        self.missed_in_a_row.fetch_add(1, Relaxed);
                        return Ok(WaitEnd::Got(Fill::Ticket(ticket)));
                    }
                    // The holder may report "not found" before this caller's next request arrives.
                    None => (passes, has_waited) = (passes.saturating_add(1), true),
                },
                Ok(Ok(None)) => has_waited = true,
                // An owner that issues no tickets, as in a drain, may still have the value.
                Ok(Err(_)) if skips_get => self.missed_in_a_row.store(0, Relaxed),
                Ok(Err(error)) if is_owner_changing(&error) && reroutes < ROUTE_TRIES_MAX => {
                    self.reads.back_off_before_reroute(reroutes, deadline).await?;
                    reroutes += 1;
                }
                // The request had the deadline of an earlier caller.
                Ok(Err(error)) if error.kind() == ErrorKind::TimedOut => {}
                Ok(Err(error)) => return Err(error),
                Err(WaitError::TimedOut) => return Err(slow_holder_error()),
                Err(error) => return Err(wait_error(error)),
            }
            if deadline <= Instant::now() {
                return Err(slow_holder_error());
            }
        }
    }

    /// Deletes the value in `answer`, unless it has been replaced.
    async fn delete_rejected(&self, key: &Key, answer: &Answer, deadline: Instant) -> Result<(), Error> {
        let Some(version) = answer.version else { return Ok(()) };
        let timeout = deadline.saturating_duration_since(Instant::now());
        let options = WriteOptions { condition: Condition::IfVersion(version), timeout, ..WriteOptions::default() };
        match self.writes.write(key.as_bytes(), WriteOp::Delete, options).await {
            // The next get shows what has happened.
            Err(error) if !matches!(error.kind(), ErrorKind::VersionMismatch | ErrorKind::Indeterminate) => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns whether `answer` makes a load unnecessary. A cached "not found" has a version, and a mere miss has none.
    #[inline]
    fn ends_fill_wait(&self, answer: &Answer, has_waited: bool) -> bool {
        answer.value.is_some() || answer.version.is_some() && self.cache.trusts_not_found(has_waited)
    }

    /// Asks the owner for a ticket. Once sent, the request is awaited even if its callers leave, so that an unwanted
    /// ticket is given back instead of blocking the key until it expires.
    async fn request_ticket(self: Arc<Self>, leader: Leader<Result<Option<TicketOffer>, Error>>, fill_time: Duration) {
        let Some(()) = leader.unless_abandoned(async {}).await else { return };
        let Some(deadline) = leader.deadline().filter(|_| leader.keep_alive()) else { return };
        let op = TicketOp::Acquire { fill_time, wait: deadline.saturating_duration_since(Instant::now()) };
        let reply = self.ticket_calls.call_ticket_owner(leader.key(), op, deadline + DEADLINE_GRACE).await;
        let offer = |id| Arc::new(Mutex::new(Some(FillTicket::new(self.clone(), leader.key().clone(), id, fill_time))));
        let offer = reply.map(|granted| granted.map(offer));
        leader.deliver(offer);
    }

    /// Describes this node's requests for the key's ticket, for the model checker.
    #[cfg(test)]
    pub(super) fn state_key(&self, key: &Key) -> String {
        let missed = self.missed_in_a_row.load(Relaxed).min(MISSES_EXPECTED_AFTER);
        format!("{:?}{:?}{missed}", self.requests.state_key(key), self.closures.flights.state_key(key))
    }

    /// Sets whether the next caller asks for its ticket without a get, for the model checker.
    #[cfg(test)]
    pub(super) fn expect_misses(&self, are_expected: bool) {
        self.missed_in_a_row.store(if are_expected { MISSES_EXPECTED_AFTER } else { 0 }, Relaxed);
    }
}

fn describe_fill(span: &SpanHandle, end: &WaitEnd) {
    match end {
        WaitEnd::Got(Fill::Found(answer)) => describe_answer(span, answer),
        WaitEnd::Got(Fill::Ticket(_)) => span.set("larder.outcome", "ticket"),
        WaitEnd::PassedOver | WaitEnd::LoadFailed(_) => span.set("larder.outcome", "miss"),
    }
}
