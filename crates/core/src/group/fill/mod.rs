//! Fill tickets: one load for the whole cluster in a group without an origin, where only the callers know how to load
//! a key (F1, F2). They do the job of memcached's leases (Nishtala et al., "Scaling Memcache at Facebook", NSDI 2013).
//!
//! 1. A caller that misses asks the key's owner for a ticket (this file).
//! 2. The owner gives a ticket to the first caller, and makes the others wait (`owner.rs`, `table.rs`).
//! 3. The holder loads the value and puts it, with the ticket as the put's condition (`ticket.rs`).
//! 4. The owner stores the value if the ticket is still open. Any write of the key closes it, as does a change of owner.
//! 5. The waiters get the key again. If it is still missing, one of them receives the next ticket.
//!
//! No value travels with a ticket. Values are read and written on the ordinary paths, so every rule of those applies.
//! A ticket is a [`Version`] that no value ever has. A node that does not know the ticket, such as a new owner,
//! therefore rejects the put like any other whose condition fails.

mod message;
mod owner;
mod table;
mod ticket;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use self::table::TicketTable;
pub use self::{
    message::{FILL_TIME_MAX, TicketCall, TicketOp, TicketReply, check_fill_time},
    ticket::FillTicket,
};
use super::{
    Answer, Group, ROUTE_TRIES_MAX, TIMEOUT_DEFAULT, TIMEOUT_MAX, load::run_and_seal_at, origin::into_error,
    owner_write::DEADLINE_GRACE, too_many_flights, unreachable_error, wait_error,
};
use crate::{
    Error, ErrorKind, Key, LoadError, Value, Version,
    claim::{SlotCall, SlotReply},
    flight::{Flights, JoinOutcome, Leader, Sealed, WaitError},
    peer::PeerError,
    placement::Slot,
    view::{KeyRoute, no_owner_error},
};

/// The result of [`Group::get_or_ticket`].
#[derive(Debug)]
pub enum Fill {
    /// The key is cached. An answer without a value means that a ticket's holder reported "not found".
    Found(Answer),
    /// The caller should load the key. Other callers wait until it uses or drops the ticket.
    Ticket(FillTicket),
}

/// The fill state of a group without an origin.
#[derive(Default)]
pub(super) struct Fills {
    /// The open tickets of the keys that this node owns.
    pub(super) tickets: TicketTable,
    /// Requests for a ticket. The callers of one node share them, so an owner has at most two waiters per key and node.
    requests: Flights<Result<SharedReply, Error>>,
    /// Loads that this node's callers share while the owner is unreachable.
    local_loads: Flights<Option<Value>>,
}

/// An owner's reply, as the callers that shared the request see it.
#[derive(Clone)]
enum SharedReply {
    /// Only one caller takes the ticket (F1). If none does, it is dropped, which frees the key.
    Ticket(Arc<Mutex<Option<FillTicket>>>),
    NotFound,
    GetAgain,
}

impl Group {
    /// Gets `key`. On a miss, exactly one caller in the cluster receives a ticket and has `fill_time` to load the key.
    /// The others wait for that load until `timeout`, which is capped at [`TIMEOUT_MAX`]. Plain gets never wait.
    ///
    /// # Errors
    ///
    /// As for [`get`](Self::get), and [`ErrorKind::Invalid`] if the group has an origin, `fill_time` is not between
    /// 1 ms and [`FILL_TIME_MAX`], or the peer transport is HTTP.
    pub async fn get_or_ticket(
        &self,
        key: impl AsRef<[u8]>,
        fill_time: Duration,
        timeout: Duration,
    ) -> Result<Fill, Error> {
        let (key, fills) = (key.as_ref(), self.fills()?);
        check_fill_time(fill_time)?;
        if let Some(answer) = self.get_now(key) {
            return Ok(Fill::Found(answer));
        }
        let (key, deadline) = (Key::copy_from(key)?, Instant::now() + timeout.min(TIMEOUT_MAX));
        match Box::pin(self.wait_for_fill(fills, &key, fill_time, deadline)).await {
            Ok(Fill::Found(answer)) => Ok(Fill::Found(self.count_answer(answer))),
            missed => {
                self.0.stats.misses.add(1);
                missed
            }
        }
    }

    /// Gets `key`, and on a miss runs `load` in the caller's task, once in the whole cluster. Other callers wait for
    /// its value. If `load` fails, is cancelled or exceeds the group's `hard_timeout`, the next caller runs its own.
    ///
    /// The answer of a caller that loaded has no version or ttl.
    ///
    /// If a write or invalidation overtakes the load, the caller still gets the value, but it is not cached. While the
    /// key's owner is unreachable, the callers on each node share an uncached load, unless the group is strong.
    ///
    /// # Errors
    ///
    /// The error of this caller's own `load`, or as for [`get_or_ticket`](Self::get_or_ticket).
    pub async fn get_with<F>(&self, key: impl AsRef<[u8]>, load: impl FnOnce() -> F) -> Result<Answer, Error>
    where
        F: Future<Output = Result<Option<Value>, LoadError>>,
    {
        // A waiter must outlast a holder that hangs, or it would time out just before its turn.
        let fill_time = self.0.settings.get().hard_timeout.clamp(message::FILL_TIME_MIN, TIMEOUT_MAX - TIMEOUT_DEFAULT);
        let (key, timeout) = (key.as_ref(), fill_time + TIMEOUT_DEFAULT);
        let ticket = match self.get_or_ticket(key, fill_time, timeout).await {
            Ok(Fill::Found(answer)) => return Ok(answer),
            Ok(Fill::Ticket(ticket)) => ticket,
            Err(error) if is_owner_unavailable(&error) && !self.is_strong() => {
                let value = Box::pin(self.load_without_owner(Key::copy_from(key)?, timeout, load)).await?;
                return Ok(Answer { value, ..self.not_found_answer() });
            }
            Err(error) => return Err(error),
        };
        let value = load().await.map_err(|error| self.fill_load_error(error))?;
        if let Err(error) = Box::pin(ticket.complete(value.clone(), None)).await {
            // The caller has its value, so only later callers are affected: they load it again.
            self.count_failure(&error);
            tracing::debug!(group = %self.name(), %error, "failed to cache a value that a caller loaded");
        }
        Ok(Answer { value, ..self.not_found_answer() })
    }

    /// Gives up the ticket with this [ID](FillTicket::into_id), so that the next waiter loads at once. Does nothing if
    /// the ticket is no longer open.
    ///
    /// # Errors
    ///
    /// Fails if the group has an origin or the key's owner is unreachable. The ticket then expires by itself.
    pub async fn abandon_ticket(&self, key: impl AsRef<[u8]>, id: Version, timeout: Duration) -> Result<(), Error> {
        self.fills()?;
        let (key, deadline) = (Key::copy_from(key.as_ref())?, Instant::now() + timeout.min(TIMEOUT_MAX));
        self.call_ticket_owner(&key, TicketOp::Abandon(id), deadline).await.map(drop)
    }

    /// Alternates between getting the key and waiting at its owner, until there is a value or a ticket.
    async fn wait_for_fill(
        &self,
        fills: &Fills,
        key: &Key,
        fill_time: Duration,
        deadline: Instant,
    ) -> Result<Fill, Error> {
        let mut reroutes = 0;
        loop {
            let answer = match self.lookup_local(key.as_bytes()) {
                Some(answer) => answer,
                None => self.fetch_with_reroute(key.as_bytes(), None, deadline).await?,
            };
            // A cached "not found" has a version, and a mere miss has none.
            if answer.value.is_some() || answer.version.is_some() {
                return Ok(Fill::Found(answer));
            }
            let waiter = match fills.requests.join(key, deadline) {
                JoinOutcome::Full => return Err(too_many_flights()),
                JoinOutcome::Joined(waiter) => waiter,
                JoinOutcome::Leads(leader, waiter) => {
                    tokio::spawn(self.clone().request_ticket(leader, fill_time));
                    waiter
                }
            };
            match waiter.wait().await {
                Ok(Ok(SharedReply::Ticket(ticket))) => {
                    if let Some(ticket) = ticket.lock().take_if(|ticket| ticket.fill_time() == fill_time) {
                        return Ok(Fill::Ticket(ticket));
                    }
                }
                Ok(Ok(SharedReply::NotFound)) => return Ok(Fill::Found(self.not_found_answer())),
                Ok(Ok(SharedReply::GetAgain)) => {}
                Ok(Err(error)) if error.kind() == ErrorKind::OwnerUnreachable && reroutes < ROUTE_TRIES_MAX => {
                    self.back_off_before_reroute(reroutes, deadline).await?;
                    reroutes += 1;
                }
                Ok(Err(error)) => return Err(error),
                Err(WaitError::TimedOut) => return Err(slow_holder_error()),
                Err(error) => return Err(wait_error(error)),
            }
            if deadline <= Instant::now() {
                return Err(slow_holder_error());
            }
        }
    }

    /// Asks the owner for a ticket. Once sent, the request is awaited even if its callers leave, so that an unwanted
    /// ticket is given back instead of blocking the key until it expires.
    async fn request_ticket(self, leader: Leader<Result<SharedReply, Error>>, fill_time: Duration) {
        let Some(()) = leader.unless_abandoned(async {}).await else { return };
        // A later caller must not share this request. It could hear "not found" from before a write that it has
        // already seen acknowledged (G2).
        let Sealed::Until(deadline) = leader.seal() else { return };
        let op = TicketOp::Acquire { fill_time, wait: deadline.saturating_duration_since(Instant::now()) };
        let reply = self.call_ticket_owner(leader.key(), op, deadline + DEADLINE_GRACE).await;
        let shared = reply.map(|reply| match reply {
            TicketReply::Granted(id) => {
                let ticket = FillTicket::new(self, leader.key().clone(), id, fill_time);
                SharedReply::Ticket(Arc::new(Mutex::new(Some(ticket))))
            }
            TicketReply::NotFound => SharedReply::NotFound,
            TicketReply::Done => SharedReply::GetAgain,
        });
        leader.deliver(shared);
    }

    async fn call_ticket_owner(&self, key: &Key, op: TicketOp, deadline: Instant) -> Result<TicketReply, Error> {
        let node = &self.0.node;
        if !node.can_broadcast_marks() {
            let message = "fill tickets don't work over the HTTP peer transport: set node.transport to \"grpc\"";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let owner = match self.locate_owner(Slot::of(self.name(), key.as_bytes()), key.as_bytes()) {
            KeyRoute::Local => return self.serve_ticket_call(key, op).await,
            KeyRoute::NoOwner => return Err(no_owner_error()),
            KeyRoute::Remote(owner) => owner,
        };
        let call = SlotCall::Ticket(TicketCall { group: self.name().clone(), key: key.clone(), op });
        match node.call_peer(&owner.member().name, call, deadline).await {
            Ok(SlotReply::Ticket(reply)) => Ok(reply),
            Err(PeerError::Remote(error) | PeerError::Unexplained(error)) => Err(error),
            Err(PeerError::TimedOut) => Err(slow_holder_error()),
            Ok(_) | Err(PeerError::Unreachable { .. }) => {
                Err(unreachable_error("the owner of the key can't be reached, and only it can issue a fill ticket"))
            }
        }
    }

    /// Runs one caller's `load` for all callers on this node, and caches nothing. This node sees no writes of the key,
    /// so callers that arrive more than `hot_lease` later start a new load (S1).
    async fn load_without_owner<F>(
        &self,
        key: Key,
        timeout: Duration,
        load: impl FnOnce() -> F,
    ) -> Result<Option<Value>, Error>
    where
        F: Future<Output = Result<Option<Value>, LoadError>>,
    {
        let deadline = Instant::now() + timeout;
        let (leader, _waiter) = loop {
            match self.fills()?.local_loads.join(&key, deadline) {
                JoinOutcome::Full => return Err(too_many_flights()),
                JoinOutcome::Leads(leader, waiter) => break (leader, waiter),
                JoinOutcome::Joined(waiter) => match waiter.wait().await {
                    Ok(value) => return Ok(value),
                    // The other caller's load failed or was cancelled.
                    Err(WaitError::LeaderLost) => {}
                    Err(_) => return Err(slow_holder_error()),
                },
            }
        };
        tokio::time::timeout_at(deadline, leader.cleared()).await.map_err(|_| slow_holder_error())?;
        let seal_at = Instant::now() + self.0.settings.get().hot_lease;
        let loaded = run_and_seal_at(Some(seal_at), &leader, std::pin::pin!(load())).await;
        let value = loaded.map_err(|error| self.fill_load_error(error))?;
        leader.deliver(value.clone());
        Ok(value)
    }

    fn fill_load_error(&self, error: LoadError) -> Error {
        let error = into_error(error);
        self.count_failure(&error);
        error
    }

    fn fills(&self) -> Result<&Fills, Error> {
        self.0.fills.as_ref().ok_or_else(|| {
            let message = "the group has an origin, which loads each key once already: use a plain get";
            Error::new(ErrorKind::Invalid, message)
        })
    }
}

/// Returns whether the owner can't serve the group. During a rolling upgrade, it may not have the group yet.
fn is_owner_unavailable(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::OwnerUnreachable | ErrorKind::UnknownGroup | ErrorKind::Draining)
}

fn slow_holder_error() -> Error {
    Error::timed_out("another caller was loading the key")
}
