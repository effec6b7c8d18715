//! [`LockTable`]: the locks that a node keeps as the owner of their slots: a state machine without I/O.
//!
//! It is told what is asked, what the time is and whether grants may be given, and says what is answered and what became of those who
//! wait. It knows neither nodes nor messages; that a node may grant at all is the affair of the code around it (`owner.rs`).
//!
//! A lock that ran out is nobody's from that moment on, whoever finds it. What nobody holds and nobody waits for takes no room but until the
//! next sweep.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use super::{HeldLock, LockName, LockToken, fence::FenceGenerator};
use crate::{
    Moment,
    expiring_set::ExpiringSet,
    placement::{Slot, SlotSet},
};

/// The most locks of one node, held or waited for. One takes some 300 bytes and its name: 90 MB with the longest.
pub(crate) const LOCKS_MAX: usize = 65_536;

/// The most who wait for one lock. The last of them has its turn after a thousand others.
pub(crate) const WAITERS_PER_LOCK_MAX: usize = 1_024;

/// The most who wait for locks of one node.
pub(crate) const WAITERS_MAX: usize = 16_384;

/// For how long a token that was given up is refused: what asked for a lock with it may arrive after what gave it up.
const CANCELLED_TOKEN_TTL: Duration = Duration::from_secs(10);

/// The most of those tokens. Beyond it, who gave up may be granted a lock, for one ttl.
const CANCELLED_TOKENS_MAX: usize = 4_096;

/// From how many locks on those that ran out are looked for.
const SWEEP_LEN_MIN: usize = 256;

/// How long after that they are not looked for again: in a full table that takes a millisecond.
const SWEEP_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Whether a node may grant a lock at this moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GrantGate {
    /// It may.
    Open,
    /// Not before then: nobody has said what the owner before granted.
    Quiet(Moment),
    /// Not now.
    Closed,
}

/// A moment, on both clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockTime {
    pub(crate) now: Moment,
    /// The hybrid clock's, in milliseconds since 1970.
    pub(crate) clock_ms: u64,
}

/// Tells those who wait apart.
pub(crate) type LockTicket = u64;

/// Who wants a lock, and how.
#[derive(Clone, Debug)]
pub(crate) struct AcquireRequest {
    pub(crate) name: LockName,
    pub(crate) slot: Slot,
    pub(crate) token: LockToken,
    pub(crate) ttl: Duration,
    /// Until when it is waited for.
    pub(crate) deadline: Moment,
    /// The node that asks.
    pub(crate) from: Arc<str>,
}

/// What became of who wants a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AcquireOutcome {
    Granted {
        fence: u64,
        ttl: Duration,
    },
    Queued(LockTicket),
    /// Another has it, and it is not waited for.
    Held,
    /// It can't be granted in time.
    Quiet(Moment),
    /// Nor now, and there is nothing to wait for.
    Closed,
    /// It has been given up already.
    Cancelled,
    /// A limit is reached.
    Full,
    /// There are no more fences.
    FencesExhausted,
}

/// What became of one who waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LockWaiterEvent {
    Granted {
        ticket: LockTicket,
        fence: u64,
        ttl: Duration,
    },
    /// It is the first from now on, and has to look when the lock is free.
    AtFront(LockTicket),
    /// The lock is not kept here any more, or was asked for anew.
    Removed(LockTicket),
}

/// Whether a token holds a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TokenStatus {
    Held,
    NotHeld,
    /// The owner before may have granted it.
    Unknown,
}

/// A lock on its way to the next owner of its slot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CarriedLock {
    /// Its name.
    pub name: LockName,
    /// What it is held with.
    pub token: LockToken,
    /// Its holder's.
    pub fence: u64,
    /// What it is renewed for.
    pub ttl: Duration,
    /// How long it lasts yet.
    pub left: Duration,
    /// The node at which its holder is.
    pub holder: Arc<str>,
}

struct LockHolder {
    token: LockToken,
    fence: u64,
    ttl: Duration,
    expires_at: Moment,
    from: Arc<str>,
    /// Who waited for it was told of it under this ticket, and may not have heard.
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
    /// Until then one may rely on it who does not hold it any more: another node had granted it too.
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
    }

    fn first_ticket(&self) -> Option<LockTicket> {
        self.queue.front().map(|waiter| waiter.ticket)
    }

    fn holder_with_token(&mut self, token: &LockToken) -> Option<&mut LockHolder> {
        self.holder.as_mut().filter(|holder| holder.token == *token)
    }
}

/// The locks that one node keeps.
#[derive(Default)]
pub(crate) struct LockTable {
    locks: HashMap<LockName, LockEntry>,
    fences: FenceGenerator,
    waiter_count: usize,
    last_ticket: LockTicket,
    /// Tokens that were given up before they were known, and until when they are refused.
    cancelled: ExpiringSet<LockToken, CANCELLED_TOKENS_MAX>,
    /// With so many locks it is swept.
    sweep_threshold: usize,
    /// When it was swept last.
    last_sweep: Moment,
}

impl LockTable {
    /// The numbers that grants bear.
    pub(crate) fn fences(&mut self) -> &mut FenceGenerator {
        &mut self.fences
    }

    /// Takes a lock, or a place in its queue. Who asks again with the same token has what it has.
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

    /// Gives a lock that has become free to who is first, if it may be given.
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
            // Who has waited long enough finds that out itself, and must not be given what it doesn't expect any more.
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

    /// When one who waits has to look again: the first when the lock may be free. `None`: it does not wait any more.
    pub(crate) fn next_check_at(&self, name: &LockName, ticket: LockTicket, gate: GrantGate) -> Option<Moment> {
        let lock = self.locks.get(name)?;
        let index = lock.queue.iter().position(|waiter| waiter.ticket == ticket)?;
        let deadline = lock.queue[index].deadline;
        if index > 0 {
            return Some(deadline);
        }
        let held_until = lock.holder.as_ref().map_or(Moment::default(), |holder| holder.expires_at);
        let quiet_until = if let GrantGate::Quiet(until) = gate { until } else { Moment::default() };
        let free = held_until.max(lock.free_from).max(quiet_until);
        // One that was free has been granted, or can't be, and nobody knows when it can.
        Some(if free == Moment::default() { deadline } else { free.min(deadline) })
    }

    /// Whether anybody has a lock.
    pub(crate) fn is_held(&self, name: &LockName, now: Moment) -> bool {
        let is_held = |lock: &LockEntry| {
            now < lock.free_from || lock.holder.as_ref().is_some_and(|holder| now < holder.expires_at)
        };
        self.locks.get(name).is_some_and(is_held)
    }

    /// One does not wait any more. Whether it did.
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

    /// One who waited was granted the lock and went away before it heard.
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

    /// Has a lock last for its ttl once more; for how long that is.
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

    /// Frees a lock, or gives up the wait for it. Whether it was held.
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
            // Where it can't be granted now, who is first has to look when it can.
            events.extend(lock.first_ticket().map(LockWaiterEvent::AtFront));
        }
        if !held && !was_queued {
            self.cancel_token(token, now);
        }
        self.grant_next(name, gate, time, events);
        if held { TokenStatus::Held } else { missing_token_status(gate, now) }
    }

    fn cancel_token(&mut self, token: &LockToken, now: Moment) {
        // Without room, see `CANCELLED_TOKENS_MAX`.
        let _has_room = self.cancelled.insert(token, now, now + CANCELLED_TOKEN_TTL);
    }

    /// Who waits for locks of slots like these is to ask elsewhere.
    pub(crate) fn redirect_waiters(&mut self, predicate: impl Fn(Slot) -> bool, events: &mut Vec<LockWaiterEvent>) {
        for lock in self.locks.values_mut().filter(|lock| predicate(lock.slot)) {
            self.waiter_count -= lock.queue.len();
            events.extend(lock.queue.drain(..).map(|waiter| LockWaiterEvent::Removed(waiter.ticket)));
        }
    }

    /// Forgets what it knows of slots like these.
    pub(crate) fn forget(&mut self, predicate: impl Fn(Slot) -> bool, events: &mut Vec<LockWaiterEvent>) {
        self.redirect_waiters(&predicate, events);
        self.locks.retain(|_, lock| !predicate(lock.slot));
    }

    /// The locks of some slots that are held: at most `len_max` of them, of `bytes_left` bytes. The slots of those that there is no room
    /// for, or of which that does not say all, and until when the last of them may be held, are told.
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

    /// Takes a lock that came with its slot. Where this node granted it as well, the later grant counts, and nobody else gets the lock
    /// before the other can't be relied on any more.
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

    /// What is held, by name.
    pub(crate) fn held(&self, now: Moment) -> Vec<HeldLock> {
        let held = self.locks.iter().filter_map(|(name, lock)| {
            let LockHolder { fence, expires_at, from, .. } =
                lock.holder.as_ref().filter(|holder| now < holder.expires_at)?;
            let (name, holder) = (name.clone(), from.clone());
            Some(HeldLock { name, holder, fence: *fence, ttl_left: expires_at.since(now), waiters: lock.queue.len() })
        });
        let mut held: Vec<HeldLock> = held.collect();
        held.sort_by(|a, b| a.name.cmp(&b.name));
        held
    }

    /// Lets go of what ran out, once there is twice as much as there was after the last time.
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

/// What is to be said of a token that holds nothing here.
fn missing_token_status(gate: GrantGate, now: Moment) -> TokenStatus {
    match gate {
        GrantGate::Quiet(until) if now < until => TokenStatus::Unknown,
        _ => TokenStatus::NotHeld,
    }
}

#[cfg(test)]
mod tests;
