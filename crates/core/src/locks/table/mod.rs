//! [`LockTable`]: a state machine, without I/O, for the locks in a node's slots.
//!
//! Each operation takes a request, the time and whether grants are allowed. It returns the outcome and the events to
//! send to waiters. The caller (`owner/`) deals with nodes, messages and ownership.
//!
//! Expiry is lazy: every operation treats an expired lock as free, and an occasional sweep removes locks with no holder
//! and no waiters.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use super::{HeldLock, fence::FenceGenerator};
use crate::{
    Moment,
    message::CarriedLock,
    placement::{Slot, SlotSet},
    types::{ExpiringSet, LockName, LockToken},
};

/// Maximum number of locks per node, held or awaited. Each takes about 300 bytes plus its name, or 90 MB in total with
/// the longest names.
pub(crate) const LOCKS_MAX: usize = 65_536;

/// Maximum number of waiters for one lock.
pub(crate) const WAITERS_PER_LOCK_MAX: usize = 1_024;

/// Maximum number of lock waiters per node.
pub(crate) const WAITERS_MAX: usize = 16_384;

/// How long a cancelled token is rejected. An acquire request may arrive after the release that cancels it.
const CANCELLED_TOKEN_TTL: Duration = Duration::from_secs(10);

/// Maximum number of cancelled tokens remembered. Beyond this, a cancelled request may be granted and block its lock
/// for one TTL.
const CANCELLED_TOKENS_MAX: usize = 4_096;

/// Minimum table size that triggers a sweep of expired locks.
const SWEEP_LEN_MIN: usize = 256;

/// Minimum time between sweeps. Sweeping a full table takes about a millisecond.
const SWEEP_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Whether a node may grant a lock at this moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GrantGate {
    /// Grants are allowed.
    Open,
    /// No grants until the given time, because the previous owner's locks are unknown.
    Quiet(Moment),
    /// No grants, because the node is not active for the slot or cannot prove that it is.
    Closed,
}

/// The current time on the monotonic and hybrid clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockTime {
    pub(crate) now: Moment,
    /// Hybrid time, in milliseconds since the Unix epoch.
    pub(crate) clock_ms: u64,
}

/// Identifies a waiter in a lock's queue.
pub(crate) type LockTicket = u64;

/// A request to acquire a lock.
#[derive(Clone, Debug)]
pub(crate) struct AcquireRequest {
    pub(crate) name: LockName,
    pub(crate) slot: Slot,
    pub(crate) token: LockToken,
    pub(crate) ttl: Duration,
    /// When to stop waiting for the lock.
    pub(crate) deadline: Moment,
    /// The requesting node.
    pub(crate) from: Arc<str>,
}

/// The immediate outcome of an acquire request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AcquireOutcome {
    Granted {
        fence: u64,
        ttl: Duration,
    },
    Queued(LockTicket),
    /// The lock is held, and the request has no time left to wait.
    Held,
    /// The node must wait until this time for an earlier owner's locks to expire, and the request cannot wait that
    /// long.
    Quiet(Moment),
    /// The node cannot grant locks now, and the request has no time left to wait or is a retry by the holder.
    Closed,
    /// The token was cancelled before this request arrived.
    Cancelled,
    /// There are too many locks or waiters.
    Full,
    /// The range of fencing tokens is exhausted.
    FencesExhausted,
}

/// A notification for a queued waiter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LockWaiterEvent {
    Granted {
        ticket: LockTicket,
        fence: u64,
        ttl: Duration,
    },
    /// The waiter is now at the front of the queue and must watch for the lock to expire.
    AtFront(LockTicket),
    /// The waiter was dequeued, because the lock moved or the request was retried or cancelled.
    Removed(LockTicket),
}

/// Whether a token holds a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TokenStatus {
    Held,
    NotHeld,
    /// The previous owner may have granted the lock to this token.
    Unknown,
}

struct LockHolder {
    token: LockToken,
    fence: u64,
    ttl: Duration,
    expires_at: Moment,
    from: Arc<str>,
    /// Set if the lock was granted to a queued waiter, which may not have seen the grant yet.
    ticket: Option<LockTicket>,
}

struct LockWaiter {
    ticket: LockTicket,
    token: LockToken,
    ttl: Duration,
    deadline: Moment,
    from: Arc<str>,
}

struct LockEntry {
    slot: Slot,
    holder: Option<LockHolder>,
    /// The earliest time for a new grant. If two nodes granted this lock to different clients, only one is kept as the
    /// holder, but the other may go on using the lock until this time.
    free_from: Moment,
    queue: VecDeque<LockWaiter>,
}

impl LockEntry {
    fn new(slot: Slot) -> Self {
        Self { slot, holder: None, free_from: Moment::default(), queue: VecDeque::new() }
    }

    fn is_free(&self, now: Moment) -> bool {
        self.holder.is_none() && self.free_from <= now
    }

    fn is_idle(&self, now: Moment) -> bool {
        self.is_free(now) && self.queue.is_empty()
    }

    fn expire(&mut self, now: Moment) {
        self.holder.take_if(|holder| holder.expires_at <= now);
        // Clear a time that has passed. Otherwise a waiter would keep waking at once while grants are not allowed.
        if self.free_from <= now {
            self.free_from = Moment::default();
        }
    }

    fn held_until(&self) -> Moment {
        self.holder.as_ref().map_or(self.free_from, |holder| holder.expires_at.max(self.free_from))
    }

    fn first_ticket(&self) -> Option<LockTicket> {
        self.queue.front().map(|waiter| waiter.ticket)
    }

    fn holder_with_token(&mut self, token: &LockToken) -> Option<&mut LockHolder> {
        self.holder.as_mut().filter(|holder| holder.token == *token)
    }
}

/// The locks that one node manages.
#[derive(Default)]
pub(crate) struct LockTable {
    locks: HashMap<LockName, LockEntry>,
    fences: FenceGenerator,
    waiter_count: usize,
    last_ticket: LockTicket,
    /// Tokens released before their acquire request arrived. Such requests are rejected for a while.
    cancelled: ExpiringSet<LockToken, CANCELLED_TOKENS_MAX>,
    /// The table size that triggers the next sweep.
    sweep_threshold: usize,
    last_sweep: Moment,
    /// When the last lock expires that was [discarded](Self::forget) while it was held.
    forgotten_until: Moment,
}

impl LockTable {
    pub(crate) fn fences(&mut self) -> &mut FenceGenerator {
        &mut self.fences
    }

    /// Grants a lock or queues the request. A retry with the same token keeps its grant or queue position.
    pub(crate) fn acquire(
        &mut self,
        request: AcquireRequest,
        gate: GrantGate,
        time: LockTime,
        events: &mut Vec<LockWaiterEvent>,
    ) -> AcquireOutcome {
        let LockTime { now, .. } = time;
        if self.cancelled.contains(&request.token, now) {
            return AcquireOutcome::Cancelled;
        }
        self.sweep_if_due(now);
        if let Some(lock) = self.locks.get_mut(&request.name) {
            lock.expire(now);
            if let Some(holder) = lock.holder_with_token(&request.token) {
                // A retry extends the lock like a renewal, so this node must be sure that it still owns the slot.
                if gate == GrantGate::Closed {
                    return AcquireOutcome::Closed;
                }
                holder.expires_at = holder.expires_at.max(now + holder.ttl);
                holder.ticket = None;
                return AcquireOutcome::Granted { fence: holder.fence, ttl: holder.ttl };
            }
            if let Some(queued) = lock.queue.iter_mut().find(|waiter| waiter.token == request.token) {
                self.last_ticket += 1;
                events.push(LockWaiterEvent::Removed(queued.ticket));
                (queued.ticket, queued.deadline) = (self.last_ticket, request.deadline);
                return AcquireOutcome::Queued(self.last_ticket);
            }
        }
        let lock = self.locks.get(&request.name);
        let is_held = lock.is_some_and(|lock| !lock.is_free(now));
        let has_waiters = lock.is_some_and(|lock| !lock.queue.is_empty());
        if lock.is_none() && self.locks.len() >= LOCKS_MAX {
            return AcquireOutcome::Full;
        }
        if gate == GrantGate::Open && !is_held && !has_waiters {
            return self.grant(request, time);
        }
        match gate {
            GrantGate::Quiet(until) if !is_held && until >= request.deadline => return AcquireOutcome::Quiet(until),
            GrantGate::Closed if !is_held && request.deadline <= now => return AcquireOutcome::Closed,
            _ if request.deadline <= now => return AcquireOutcome::Held,
            _ => {}
        }
        if lock.is_some_and(|lock| lock.queue.len() >= WAITERS_PER_LOCK_MAX) || self.waiter_count >= WAITERS_MAX {
            return AcquireOutcome::Full;
        }
        self.last_ticket += 1;
        self.waiter_count += 1;
        let AcquireRequest { name, slot, token, ttl, deadline, from } = request;
        let waiter = LockWaiter { ticket: self.last_ticket, token, ttl, deadline, from };
        let lock = self.locks.entry(name).or_insert_with(|| LockEntry::new(slot));
        lock.queue.push_back(waiter);
        AcquireOutcome::Queued(self.last_ticket)
    }

    fn grant(&mut self, request: AcquireRequest, time: LockTime) -> AcquireOutcome {
        let AcquireRequest { name, slot, token, ttl, from, .. } = request;
        let Some(fence) = self.fences.next(slot, time.clock_ms) else { return AcquireOutcome::FencesExhausted };
        let holder = Some(LockHolder { token, fence, ttl, expires_at: time.now + ttl, from, ticket: None });
        let lock = self.locks.entry(name).or_insert_with(|| LockEntry::new(slot));
        lock.holder = holder;
        AcquireOutcome::Granted { fence, ttl }
    }

    /// Grants a free lock to the first waiter, if `gate` says that this node may grant locks.
    pub(crate) fn grant_next(
        &mut self,
        name: &LockName,
        gate: GrantGate,
        time: LockTime,
        events: &mut Vec<LockWaiterEvent>,
    ) {
        let LockTime { now, clock_ms } = time;
        let Some(lock) = self.locks.get_mut(name) else { return };
        lock.expire(now);
        let first = lock.first_ticket();
        if lock.is_free(now) && gate == GrantGate::Open {
            // Skip waiters past their deadline. They time out on their own and no longer expect a grant.
            if let Some(index) = lock.queue.iter().position(|waiter| now < waiter.deadline)
                && let Some(fence) = self.fences.next(lock.slot, clock_ms)
                && let Some(LockWaiter { ticket, token, ttl, from, .. }) = lock.queue.remove(index)
            {
                self.waiter_count -= 1;
                lock.holder = Some(LockHolder { token, fence, ttl, expires_at: now + ttl, from, ticket: Some(ticket) });
                events.push(LockWaiterEvent::Granted { ticket, fence, ttl });
            }
        }
        if lock.first_ticket() != first {
            events.extend(lock.first_ticket().map(LockWaiterEvent::AtFront));
        }
        if lock.is_idle(now) {
            self.locks.remove(name);
        }
    }

    /// Returns when a waiter should next check the lock, or `None` if it is no longer queued. The first waiter checks
    /// when the lock may become free, the others at their deadline. Call `grant_next` first, which clears past times.
    pub(crate) fn next_check_at(&self, name: &LockName, ticket: LockTicket, gate: GrantGate) -> Option<Moment> {
        let lock = self.locks.get(name)?;
        let index = lock.queue.iter().position(|waiter| waiter.ticket == ticket)?;
        let deadline = lock.queue[index].deadline;
        if index > 0 {
            return Some(deadline);
        }
        let quiet_until = if let GrantGate::Quiet(until) = gate { until } else { Moment::default() };
        let free = lock.held_until().max(quiet_until);
        // A free lock that could not be granted has no known wake-up time, so use the deadline.
        Some(if free == Moment::default() { deadline } else { free.min(deadline) })
    }

    /// Returns true if any client may still be relying on the lock.
    pub(crate) fn is_held(&self, name: &LockName, now: Moment) -> bool {
        self.locks.get(name).is_some_and(|lock| now < lock.held_until())
    }

    /// Removes a waiter from the queue. Returns false if it was not queued.
    pub(crate) fn remove_waiter(
        &mut self,
        name: &LockName,
        ticket: LockTicket,
        now: Moment,
        events: &mut Vec<LockWaiterEvent>,
    ) -> bool {
        let Some(lock) = self.locks.get_mut(name) else { return false };
        let Some(index) = lock.queue.iter().position(|waiter| waiter.ticket == ticket) else { return false };
        lock.queue.remove(index);
        self.waiter_count -= 1;
        if index == 0 {
            events.extend(lock.first_ticket().map(LockWaiterEvent::AtFront));
        }
        if lock.is_idle(now) {
            self.locks.remove(name);
        }
        true
    }

    /// Revokes a grant whose waiter was cancelled before it saw the grant.
    pub(crate) fn revoke_grant(
        &mut self,
        name: &LockName,
        ticket: LockTicket,
        gate: GrantGate,
        time: LockTime,
        events: &mut Vec<LockWaiterEvent>,
    ) {
        let Some(lock) = self.locks.get_mut(name) else { return };
        if lock.holder.take_if(|holder| holder.ticket == Some(ticket)).is_some() {
            events.extend(lock.first_ticket().map(LockWaiterEvent::AtFront));
            self.grant_next(name, gate, time, events);
        }
    }

    /// Restarts the lock's TTL and returns it, if `token` holds the lock.
    pub(crate) fn renew(
        &mut self,
        name: &LockName,
        token: &LockToken,
        gate: GrantGate,
        now: Moment,
    ) -> (TokenStatus, Option<Duration>) {
        let held = self.locks.get_mut(name).and_then(|lock| {
            lock.expire(now);
            lock.holder_with_token(token)
        });
        match held {
            Some(holder) => {
                holder.expires_at = holder.expires_at.max(now + holder.ttl);
                (TokenStatus::Held, Some(holder.ttl))
            }
            None => (missing_token_status(gate, now), None),
        }
    }

    /// Releases a lock or cancels a pending request. Returns whether `token` held the lock.
    pub(crate) fn release(
        &mut self,
        name: &LockName,
        token: &LockToken,
        gate: GrantGate,
        time: LockTime,
        events: &mut Vec<LockWaiterEvent>,
    ) -> TokenStatus {
        let now = time.now;
        let (mut held, mut was_queued) = (false, false);
        if let Some(lock) = self.locks.get_mut(name) {
            lock.expire(now);
            held = lock.holder.take_if(|holder| holder.token == *token).is_some();
            if let Some(index) = lock.queue.iter().position(|waiter| waiter.token == *token) {
                was_queued = true;
                events.extend(lock.queue.remove(index).map(|waiter| LockWaiterEvent::Removed(waiter.ticket)));
                self.waiter_count -= 1;
            }
            // Wake the first waiter, so that it reschedules its check if the lock cannot be granted now.
            events.extend(lock.first_ticket().map(LockWaiterEvent::AtFront));
        }
        if !held && !was_queued {
            self.cancel_token(token, now);
        }
        self.grant_next(name, gate, time, events);
        if held { TokenStatus::Held } else { missing_token_status(gate, now) }
    }

    fn cancel_token(&mut self, token: &LockToken, now: Moment) {
        // A full set is tolerated: see `CANCELLED_TOKENS_MAX`.
        let _has_room = self.cancelled.insert(token, now, now + CANCELLED_TOKEN_TTL);
    }

    /// Dequeues all waiters in matching slots, so that they retry at the new owner.
    pub(crate) fn redirect_waiters(&mut self, predicate: impl Fn(Slot) -> bool, events: &mut Vec<LockWaiterEvent>) {
        for lock in self.locks.values_mut().filter(|lock| predicate(lock.slot)) {
            self.waiter_count -= lock.queue.len();
            events.extend(lock.queue.drain(..).map(|waiter| LockWaiterEvent::Removed(waiter.ticket)));
        }
    }

    /// Discards all locks and waiters in matching slots.
    pub(crate) fn forget(&mut self, predicate: impl Fn(Slot) -> bool, events: &mut Vec<LockWaiterEvent>) {
        self.redirect_waiters(&predicate, events);
        self.forgotten_until = self.last_expiry(&predicate);
        self.locks.retain(|_, lock| !predicate(lock.slot));
    }

    /// Returns when the locks in matching slots and all discarded locks have expired.
    pub(crate) fn last_expiry(&self, predicate: impl Fn(Slot) -> bool) -> Moment {
        let locks = self.locks.values().filter(|lock| predicate(lock.slot));
        locks.map(LockEntry::held_until).fold(self.forgotten_until, Moment::max)
    }

    /// Returns the held locks in `slots`, limited to `len_max` locks and `bytes_left` bytes.
    ///
    /// Also returns the slots for which that list is incomplete, and when the last omitted grant expires.
    pub(crate) fn export(
        &self,
        slots: &SlotSet,
        now: Moment,
        len_max: usize,
        bytes_left: &mut usize,
    ) -> (Vec<CarriedLock>, SlotSet, Moment) {
        let (mut carried, mut omitted, mut last_expiry) = (Vec::new(), SlotSet::default(), now);
        for (name, lock) in self.locks.iter().filter(|(_, lock)| slots.contains(lock.slot)) {
            if now < lock.free_from {
                omitted.insert(lock.slot);
                last_expiry = last_expiry.max(lock.free_from);
            }
            let Some(LockHolder { token, fence, ttl, expires_at, from, .. }) =
                lock.holder.as_ref().filter(|holder| now < holder.expires_at)
            else {
                continue;
            };
            let len = name.as_bytes().len() + token.as_str().len() + from.len();
            if carried.len() >= len_max || len > *bytes_left {
                omitted.insert(lock.slot);
                last_expiry = last_expiry.max(*expires_at);
                continue;
            }
            *bytes_left -= len;
            let (name, token, holder) = (name.clone(), token.clone(), from.clone());
            carried.push(CarriedLock { name, token, fence: *fence, ttl: *ttl, left: expires_at.since(now), holder });
        }
        (carried, omitted, last_expiry)
    }

    /// Adds a lock that the slot's previous owner granted. If this node granted it to another client, the one with the
    /// higher fencing token keeps it. No one else gets the lock until the other client's grant has expired.
    pub(crate) fn import(&mut self, slot: Slot, carried: &CarriedLock, now: Moment) {
        let CarriedLock { name, token, fence, ttl, left, holder } = carried.clone();
        self.fences.observe(fence);
        let theirs = LockHolder { token, fence, ttl, expires_at: now + left, from: holder, ticket: None };
        let lock = self.locks.entry(name).or_insert_with(|| LockEntry::new(slot));
        lock.expire(now);
        let (later, earlier_expiry) = match lock.holder.take() {
            None => (theirs, now),
            Some(ours) if ours.token == theirs.token => {
                (LockHolder { expires_at: ours.expires_at.max(theirs.expires_at), ..ours }, now)
            }
            Some(ours) if ours.fence > theirs.fence => (ours, theirs.expires_at),
            Some(ours) => (theirs, ours.expires_at),
        };
        lock.free_from = lock.free_from.max(earlier_expiry);
        lock.holder = Some(later);
    }

    /// Lists the held locks, sorted by name.
    pub(crate) fn held(&self, now: Moment) -> Vec<HeldLock> {
        let held = self.locks.iter().filter_map(|(name, lock)| {
            let LockHolder { fence, expires_at, from, .. } =
                lock.holder.as_ref().filter(|holder| now < holder.expires_at)?;
            let (name, holder) = (name.clone(), from.clone());
            Some(HeldLock { name, holder, fence: *fence, ttl_left: expires_at.since(now), waiters: lock.queue.len() })
        });
        held.collect()
    }

    /// Removes expired locks if the table has doubled in size since the last sweep.
    fn sweep_if_due(&mut self, now: Moment) {
        let is_due = self.locks.len() >= self.sweep_threshold.clamp(SWEEP_LEN_MIN, LOCKS_MAX);
        if !is_due || now < self.last_sweep + SWEEP_INTERVAL_MIN {
            return;
        }
        self.last_sweep = now;
        self.locks.retain(|_, lock| {
            lock.expire(now);
            !lock.is_idle(now)
        });
        self.sweep_threshold = 2 * self.locks.len();
    }
}

/// Returns the status of a token that holds no lock in this table.
fn missing_token_status(gate: GrantGate, now: Moment) -> TokenStatus {
    match gate {
        GrantGate::Quiet(until) if now < until => TokenStatus::Unknown,
        _ => TokenStatus::NotHeld,
    }
}

#[cfg(test)]
mod tests;
