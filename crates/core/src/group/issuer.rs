//! The owner's side of fill tickets: issues them, makes other callers wait, and stores what the holder loaded.

use std::{future::pending, pin::pin, sync::Arc, time::Duration};

use futures_util::future::select;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    admission::{GroupAdmission, StorePermit},
    cache::{Issue, LocalCache, OpenTicket},
    errors::{capacity_error, version_mismatch_error},
    host::GroupHost,
    marks::GroupMarks,
    moves::GroupMoves,
};
use crate::{
    Error, ErrorKind, Key, Moment, Value, Version,
    cluster::{Cluster, NodeRun},
    message::{TIMEOUT_MAX, WriteOp},
    placement::Slot,
    stats::Source,
    store::{Hit, Inserted, Meta, Tier},
    types::Refusal,
};

/// The shortest lifetime of a ticket, which travels in whole milliseconds.
pub(super) const FILL_TIME_MIN: Duration = Duration::from_millis(1);

/// The longest lifetime of a ticket. No caller can wait longer for its holder.
pub const FILL_TIME_MAX: Duration = TIMEOUT_MAX;

/// How long "not found" is kept at least, so that the ticket's waiters on other nodes can still get it.
const NOT_FOUND_TTL_MIN: Duration = Duration::from_millis(250);

/// Even a request that waits for no holder has this long to learn whether the key's previous owner has a value.
const ISSUE_TIME_MIN: Duration = Duration::from_secs(1);

/// How often the owner checks on the node of a ticket's holder, while another caller waits.
const HOLDER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Issues and redeems the tickets of the keys that this node owns.
pub(super) struct TicketIssuer {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    marks: Arc<GroupMarks>,
    moves: Arc<GroupMoves>,
    admission: Arc<GroupAdmission>,
}

impl TicketIssuer {
    pub(super) fn new(
        host: &GroupHost,
        cache: &Arc<LocalCache>,
        marks: &Arc<GroupMarks>,
        moves: &Arc<GroupMoves>,
        admission: &Arc<GroupAdmission>,
    ) -> Self {
        Self {
            cluster: host.cluster.clone(),
            cache: cache.clone(),
            marks: marks.clone(),
            moves: moves.clone(),
            admission: admission.clone(),
        }
    }

    /// Issues a ticket for a missing key, after waiting for any other holder (F1). Returns `None` if the key is cached
    /// or `wait` is over.
    pub(super) async fn issue(
        &self,
        key: &Key,
        slot: Slot,
        requester: Option<NodeRun>,
        fill_time: Duration,
        wait: Duration,
    ) -> Result<Option<Version>, Error> {
        let (tickets, mut has_waited) = (self.cache.tickets(), false);
        let (waits_until, deadline) = (Instant::now() + wait, Instant::now() + wait.max(ISSUE_TIME_MIN));
        let create = |now: Moment| {
            let (mark_epoch, id, version) =
                (self.marks.epoch(), self.cluster.next_version(), self.cluster.next_version());
            OpenTicket {
                id,
                version,
                requester: requester.clone(),
                issued_at: now,
                expires_at: now + fill_time,
                mark_epoch,
            }
        };
        loop {
            self.admission.admit_ticket(key, slot, deadline).await?;
            let pulled = timeout_at(deadline, self.moves.pull(key, slot)).await;
            pulled.map_err(|_| Error::timed_out("the key was read"))??;
            // Under the key's lock, a concurrent put is either seen here or closes the new ticket.
            let issued = self.cache.loads().with_key_locked(key, || {
                let is_known = |hit: Hit| hit.has_value() || self.cache.trusts_not_found(has_waited);
                let now = self.cache.now();
                (!self.cache.fresh_entry(key).is_some_and(is_known)).then(|| tickets.issue(key, now, || create(now)))
            });
            match issued {
                None => return Ok(None),
                // Check after the ticket is in the table: a change of owner is either visible here or closes it.
                Some(Issue::Granted(id)) => {
                    self.admission.confirm_ticket(key, slot).inspect_err(|_| tickets.close_by_id(key, id))?;
                    return Ok(Some(id));
                }
                Some(Issue::Held(ticket, closed)) => {
                    let until = waits_until.min(Instant::now() + ticket.expires_at.since(self.cache.now()));
                    // Look again after either the end of the ticket or the timeout.
                    drop(timeout_at(until, select(closed, pin!(self.close_once_orphaned(key, ticket)))).await);
                    if waits_until <= Instant::now() {
                        return Ok(None);
                    }
                    has_waited = true;
                }
                Some(Issue::Full) => {
                    let message = "too many keys have an open fill ticket: try again";
                    return Err(Error::new(ErrorKind::Overloaded, message).with_retry_after(Duration::from_secs(1)));
                }
            }
        }
    }

    /// Closes `ticket` when the peer that has asked for it leaves, restarts or stops answering. Its holder has probably
    /// ended with that node. If it has not, its fill is refused, which costs one load (F2).
    async fn close_once_orphaned(&self, key: &Key, ticket: OpenTicket) {
        let Some(requester) = &ticket.requester else { return pending().await };
        while !self.cluster.runs().has_ended_since(requester, ticket.issued_at) {
            sleep(HOLDER_CHECK_INTERVAL).await;
            let peer = self.cluster.view().peer(&requester.0).cloned();
            if let Some(peer) = peer
                && !peer.is_alive().await
            {
                break;
            }
        }
        self.cache.tickets().close_by_id(key, ticket.id);
    }

    /// Applies a put or delete whose condition names the key's open ticket, and closes the ticket. Returns `None` if
    /// `id` is not that ticket. Called under the key's lock in the flight table.
    #[inline]
    pub(super) fn redeem(
        &self,
        (key, op): (&Key, &WriteOp),
        slot: Slot,
        id: Version,
        _: &StorePermit,
    ) -> Option<Result<Version, Error>> {
        let ticket = self.cache.open_ticket(key, id)?;
        let (value, ttl) = match op {
            WriteOp::Put { value, ttl } => (Some(value), *ttl),
            WriteOp::Delete => (None, None),
            WriteOp::Invalidate { .. } => return None,
        };
        let stored = self.store_filled(key, slot, &ticket, value, ttl);
        self.cache.tickets().close_by_id(key, id);
        Some(stored.map(|()| ticket.version))
    }

    fn store_filled(
        &self,
        key: &Key,
        slot: Slot,
        ticket: &OpenTicket,
        value: Option<&Value>,
        ttl: Option<Duration>,
    ) -> Result<(), Error> {
        // The previous owner's value may have arrived since the ticket was issued.
        if self.cache.fresh_entry(key).is_some_and(|hit| hit.has_value())
            || self.was_invalidated_since(ticket, key, value)
        {
            return Err(version_mismatch_error());
        }
        let ttl = self.cache.effective_ttl(value.is_some(), ttl);
        let ttl = if value.is_some() { ttl } else { ttl.max(Some(NOT_FOUND_TTL_MIN)) };
        // Count the ttl from now, as for any put. Counted from the ticket, it could be over before a waiter reads it.
        let fresh_until = ttl.map_or(Moment::NEVER, |ttl| self.cache.now() + ttl);
        let (version, load_start) = (ticket.version, ticket.version.reading());
        let keep_until = self.cache.retained_until(value, fresh_until);
        let meta = Meta { slot, tier: Tier::Main, version, load_start, fresh_until, keep_until };
        if self.cache.store().insert(key.as_bytes(), value.cloned(), meta) == Inserted::TooLarge {
            return Err(capacity_error());
        }
        self.moves.note_write(key, slot);
        self.cache.stats().loads.of(Source::Origin).add(1);
        if value.is_some() {
            self.cache.events().loaded(key);
        }
        Ok(())
    }

    /// Returns whether the group, the key's section or a tag of `value` was invalidated since the ticket was issued.
    /// "Not found" has no tags, so any invalidation may apply to it.
    fn was_invalidated_since(&self, ticket: &OpenTicket, key: &Key, value: Option<&Value>) -> bool {
        match value {
            Some(_) => self.cache.store().is_invalidated(key.as_bytes(), value, ticket.version.reading()),
            None => ticket.mark_epoch != self.marks.epoch(),
        }
    }

    /// Describes the key's ticket, for the model checker.
    #[cfg(test)]
    pub(super) fn state_key(&self, key: &Key) -> Option<(Version, bool)> {
        let ticket = self.cache.tickets().get(key, || self.cache.now());
        ticket.map(|ticket| (ticket.id, ticket.mark_epoch == self.marks.epoch()))
    }
}

/// Validates the lifetime of a ticket.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] unless it is between 1 ms and [`FILL_TIME_MAX`].
pub fn check_fill_time(fill_time: Duration) -> Result<(), Error> {
    if (FILL_TIME_MIN..=FILL_TIME_MAX).contains(&fill_time) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::Invalid, "the time for a fill must be from 1 to 60000 ms"))
}

pub(super) fn needless_ticket_error() -> Error {
    Refusal::Unsupported
        .error(ErrorKind::Invalid, "the group has an origin, which loads each key once already: use a plain get")
}
