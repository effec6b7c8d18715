//! The owner's side of cluster locks: adds timers, waiting and ownership checks to [`LockTable`].
//!
//! A lock maps to a slot like a key in a reserved group. The owner grants locks only while it is active for the slot.
//! If the previous owner did not hand over its locks, the new owner first waits out a *quiet period* in which they
//! expire (C4). Ownership is checked under the table's mutex, so a concurrent claim either sees a grant or prevents it.
//!
//! Before returning a fencing token, a node with a disk stores a later timestamp there. It restarts above that
//! timestamp, so its tokens keep increasing (V2).

mod admission;
mod crashes;
mod startup;

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use self::{crashes::LockRefusals, startup::EarlierLocks};
use super::{
    FENCE_MAX, HeldLock,
    fence::wall_ms_of,
    table::{AcquireOutcome, AcquireRequest, GrantGate, LockTable, LockTicket, LockTime, LockWaiterEvent, TokenStatus},
    watch::LockWatch,
};
use crate::{
    Error, ErrorKind, Moment,
    cluster::Cluster,
    identity::READING_AHEAD_MS_MAX,
    message::{CARRIED_LOCKS_MAX, CarriedLocks, Granted, LockCall, LockReply},
    ownership::{Authority, SlotGate, SlotOwnership},
    placement::{Slot, SlotSet},
    types::{HybridTime, LockName, LockToken, QUIET_PERIOD},
};

/// The reserved group name used to map locks to slots. Users cannot open a group with this name.
const GROUP: &str = "!locks";

/// How often a waiter rechecks while the node cannot grant locks. Timers stop during system suspend, and some events
/// that allow grants again do not wake waiters.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The locks in this node's slots, and their waiters.
pub(crate) struct LockOwner {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    authority: Arc<Authority>,
    gate: Arc<SlotGate>,
    earlier: Mutex<EarlierLocks>,
    state: Mutex<OwnedLocks>,
    /// When the members were last asked where they have granted locks. Held while they are asked.
    last_survey: tokio::sync::Mutex<Option<Instant>>,
    pub(crate) watch: LockWatch,
    refusals: LockRefusals,
}

#[derive(Default)]
struct OwnedLocks {
    table: LockTable,
    /// The slots in which this node has ever granted or queued a request.
    used_slots: SlotSet,
    waiters: HashMap<LockTicket, watch::Sender<LockWaitStatus>>,
}

/// The status sent to a task that waits for a lock.
#[derive(Clone, Copy)]
enum LockWaitStatus {
    /// Still queued. The waiter should check the lock again.
    Pending,
    Granted(Granted),
    /// No longer queued at this node.
    Removed,
}

/// Returns the slot that a lock belongs to.
pub(crate) fn slot_of(name: &LockName) -> Slot {
    Slot::of(GROUP, name.as_bytes())
}

impl OwnedLocks {
    fn notify_waiters(&mut self, to_notify: Vec<LockWaiterEvent>) {
        for to_notify in to_notify {
            let (ticket, status) = match to_notify {
                LockWaiterEvent::Granted { ticket, fence, ttl } => {
                    (ticket, LockWaitStatus::Granted(Granted { fence, ttl }))
                }
                LockWaiterEvent::AtFront(ticket) => (ticket, LockWaitStatus::Pending),
                LockWaiterEvent::Removed(ticket) => (ticket, LockWaitStatus::Removed),
            };
            if let Some(waiter) = self.waiters.get(&ticket) {
                waiter.send_replace(status);
            }
        }
    }
}

impl LockOwner {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        ownership: Arc<SlotOwnership>,
        authority: Arc<Authority>,
        gate: Arc<SlotGate>,
    ) -> Self {
        let (earlier, last_survey) = (Mutex::new(EarlierLocks::new(cluster.now())), tokio::sync::Mutex::default());
        let (watch, refusals) = (LockWatch::new(cluster.clone(), authority.clone()), LockRefusals::default());
        Self { cluster, ownership, authority, gate, earlier, state: Mutex::default(), last_survey, watch, refusals }
    }

    fn used_slots(&self) -> SlotSet {
        self.state.lock().used_slots.clone()
    }

    /// Embeds `rank` in this node's fencing tokens, so that they differ from other nodes' tokens. `rank` is the
    /// position of its name among all members that it has seen.
    pub(crate) fn set_tag(&self, rank: u64) {
        self.state.lock().table.fences().set_tag(rank);
    }

    /// Handles a lock request as the lock's owner.
    pub(crate) async fn handle_lock_call(&self, from: Arc<str>, call: LockCall) -> Result<LockReply, Error> {
        if !self.cluster.uses_claims() && self.cluster.view().has_peers() {
            let message = "this transport does not support cluster locks: use etcd, Consul or Redis for locks";
            return Err(Error::new(ErrorKind::NoAuthority, message));
        }
        let slot = slot_of(call.name());
        let wait = if let LockCall::Acquire { wait, .. } = &call { *wait } else { Duration::ZERO };
        let deadline = Instant::now() + wait;
        self.admit_lock_call(slot, call.name(), deadline).await?;
        self.end_quiet_period_for_request(slot).await;
        match call {
            LockCall::Acquire { name, token, ttl, .. } => {
                let deadline = self.cluster.now() + deadline.saturating_duration_since(Instant::now());
                let request = AcquireRequest { name, slot, token, ttl, deadline, from };
                let granted = self.grant_lock(request).await?;
                if let Some(Granted { fence, ttl }) = granted {
                    // After an error the requester retries with its token, or releases the lock.
                    self.watch.cover(ttl, fence).await?;
                }
                Ok(LockReply::Acquired(granted))
            }
            LockCall::Renew { name, token } => {
                let renewed = self.renew_lock(&name, slot, &token)?;
                if let Some(ttl) = renewed {
                    self.watch.cover(ttl, 0).await?;
                }
                Ok(LockReply::Renewed(renewed))
            }
            LockCall::Release { name, token } => self.release_lock(&name, slot, &token).map(LockReply::Released),
        }
    }

    fn lock_time(&self) -> LockTime {
        // Hybrid time is at least the wall clock and later than every timestamp received from peers.
        LockTime { now: self.cluster.now(), clock_ms: self.cluster.next_version().reading().wall_ms() }
    }

    async fn grant_lock(&self, request: AcquireRequest) -> Result<Option<Granted>, Error> {
        let (name, slot, token, deadline) =
            (request.name.clone(), request.slot, request.token.clone(), request.deadline);
        let (outcome, mut queued) = self.acquire_or_enqueue(request);
        match outcome {
            AcquireOutcome::Granted { fence, ttl } => {
                if let Err(error) = self.persist_clock_past_fence(fence).await {
                    // If this fails because the slot has moved, the requester releases the lock.
                    let _freed = self.release_lock(&name, slot, &token);
                    return Err(error);
                }
                return Ok(Some(Granted { fence, ttl }));
            }
            AcquireOutcome::Held => return Ok(None),
            AcquireOutcome::Queued(_) => {}
            AcquireOutcome::Quiet(until) => return Err(self.quiet_period_error(until)),
            AcquireOutcome::Closed => return Err(self.gate_closed_error(slot, &name)),
            AcquireOutcome::Cancelled => return Err(lock_moved_error()),
            AcquireOutcome::Full => {
                let message = "the lock's owner has too many locks or waiters: try again later";
                return Err(Error::new(ErrorKind::Overloaded, message).with_retry_after(Duration::from_secs(1)));
            }
            AcquireOutcome::FencesExhausted => return Err(fences_exhausted_error()),
        }
        loop {
            let next_check = self.poll_lock(&name, slot, &queued);
            let status = *queued.status.borrow_and_update();
            match status {
                LockWaitStatus::Granted(granted) => {
                    // On error, dropping the queue guard revokes the grant.
                    self.persist_clock_past_fence(granted.fence).await?;
                    queued.is_accepted = true;
                    return Ok(Some(granted));
                }
                LockWaitStatus::Removed => return Err(lock_moved_error()),
                LockWaitStatus::Pending => {}
            }
            let now = self.cluster.now();
            if now >= deadline {
                let gate = self.lock_gate(slot, &name, now);
                let is_held = self.state.lock().table.is_held(&name, now);
                return match gate {
                    GrantGate::Open => Ok(None),
                    _ if is_held => Ok(None),
                    GrantGate::Quiet(until) => Err(self.quiet_period_error(until)),
                    GrantGate::Closed => Err(self.gate_closed_error(slot, &name)),
                };
            }
            let delay = next_check.map_or(RECHECK_INTERVAL, |at| at.since(now));
            tokio::select! {
                _ = queued.status.changed() => {}
                () = sleep(delay) => {}
            }
            // If this process was paused, peers may have replaced it. Check that it is still a member (A1).
            self.gate.confirm_membership().await;
            tracing::trace!(?name, ?token, "rechecking a contended lock");
        }
    }

    /// Waits until a timestamp later than `fence` is on disk, so that fencing tokens issued after a restart are
    /// greater. Does nothing without a disk.
    async fn persist_clock_past_fence(&self, fence: u64) -> Result<(), Error> {
        let identity = self.cluster.identity();
        let at = |counter: u16| HybridTime::from_bits(wall_ms_of(fence) << 16 | u64::from(counter));
        if identity.reserve().is_covered(at(u16::MAX)) {
            return Ok(());
        }
        // The timestamp on disk is derived from the node's clock. The fence may be ahead of that, so advance it first.
        identity.observe(at(0))?;
        identity.reserve().covers(at(u16::MAX)).await
    }

    /// Tries to acquire a lock, and registers a waiter if the request is queued.
    fn acquire_or_enqueue(&self, request: AcquireRequest) -> (AcquireOutcome, LockQueueGuard<'_>) {
        let (name, slot) = (request.name.clone(), request.slot);
        let mut state = self.state.lock();
        let (time, mut to_notify) = (self.lock_time(), Vec::new());
        let gate = self.lock_gate(request.slot, &request.name, time.now);
        let outcome = state.table.acquire(request, gate, time, &mut to_notify);
        if matches!(outcome, AcquireOutcome::Granted { .. } | AcquireOutcome::Queued(_)) {
            state.used_slots.insert(slot);
        }
        let (status_tx, status) = watch::channel(LockWaitStatus::Pending);
        let ticket = if let AcquireOutcome::Queued(ticket) = outcome { Some(ticket) } else { None };
        if let Some(ticket) = ticket {
            state.waiters.insert(ticket, status_tx);
        }
        state.notify_waiters(to_notify);
        drop(state);
        (outcome, LockQueueGuard { owner: self, name, ticket, status, is_accepted: false })
    }

    /// Grants the lock to the next waiter if it is free. Returns when the caller should check again.
    fn poll_lock(&self, name: &LockName, slot: Slot, queued: &LockQueueGuard<'_>) -> Option<Moment> {
        let mut state = self.state.lock();
        let (time, mut to_notify) = (self.lock_time(), Vec::new());
        let gate = self.lock_gate(slot, name, time.now);
        state.table.grant_next(name, gate, time, &mut to_notify);
        let next_check = queued.ticket.and_then(|ticket| state.table.next_check_at(name, ticket, gate));
        state.notify_waiters(to_notify);
        // Nothing may wake the waiter when this node is allowed to grant locks again, so poll.
        next_check.map(|at| if gate == GrantGate::Open { at } else { at.min(time.now + RECHECK_INTERVAL) })
    }

    fn renew_lock(&self, name: &LockName, slot: Slot, token: &LockToken) -> Result<Option<Duration>, Error> {
        let mut state = self.state.lock();
        let now = self.cluster.now();
        let gate = self.lock_gate(slot, name, now);
        if gate == GrantGate::Closed {
            return Err(self.gate_closed_error(slot, name));
        }
        match (state.table.renew(name, token, gate, now), gate) {
            ((TokenStatus::Unknown, _), GrantGate::Quiet(until)) => Err(self.quiet_period_error(until)),
            ((_, ttl), _) => Ok(ttl),
        }
    }

    fn release_lock(&self, name: &LockName, slot: Slot, token: &LockToken) -> Result<bool, Error> {
        let mut state = self.state.lock();
        let (time, mut to_notify) = (self.lock_time(), Vec::new());
        let gate = self.lock_gate(slot, name, time.now);
        let held = state.table.release(name, token, gate, time, &mut to_notify);
        state.notify_waiters(to_notify);
        match (held, gate) {
            (TokenStatus::Held, _) => Ok(true),
            (TokenStatus::Unknown, GrantGate::Quiet(until)) => Err(self.quiet_period_error(until)),
            (_, GrantGate::Closed) => Err(self.gate_closed_error(slot, name)),
            _ => Ok(false),
        }
    }

    /// Returns the error for a request made while this node waits, up to `until`, for an earlier owner's locks to
    /// expire.
    fn quiet_period_error(&self, until: Moment) -> Error {
        self.refusals.record(until);
        let remaining = until.since(self.cluster.now());
        let message = format!(
            "the lock's holder is unknown because a node has just started or failed: try again in {} s",
            remaining.as_secs() + 1,
        );
        Error::new(ErrorKind::NoAuthority, message).with_retry_after(remaining)
    }

    /// Dequeues the lock waiters in matching slots, so that they retry at the new owner.
    pub(crate) fn redirect_lock_waiters(&self, predicate: impl Fn(Slot) -> bool) {
        let (mut state, mut to_notify) = (self.state.lock(), Vec::new());
        state.table.redirect_waiters(predicate, &mut to_notify);
        state.notify_waiters(to_notify);
    }

    /// Discards what this node remembers of the locks in `slots`, which it is about to gain. Their quiet period starts
    /// first, or a release in between would tell the claimer that no lock is held.
    pub(crate) fn forget_locks(&self, slots: &SlotSet) {
        self.ownership.slots().extend_quiet(slots, self.cluster.now() + QUIET_PERIOD);
        self.discard_locks(|slot| slots.contains(slot));
    }

    /// Discards all locks and waiters in matching slots.
    pub(crate) fn discard_locks(&self, predicate: impl Fn(Slot) -> bool) {
        let (mut state, mut to_notify) = (self.state.lock(), Vec::new());
        state.table.forget(predicate, &mut to_notify);
        state.notify_waiters(to_notify);
    }

    /// Adds the lock state of released `slots` to `carried`, for the new owner.
    pub(crate) fn export_locks(&self, slots: &SlotSet, bytes_left: &mut usize, carried: &mut CarriedLocks) {
        let now = self.cluster.now();
        let mut state = self.state.lock();
        let len_max = CARRIED_LOCKS_MAX - carried.held.len();
        let (held, omitted, last_expiry) = state.table.export(slots, now, len_max, bytes_left);
        carried.floor = state.table.fences().latest();
        // Under the same lock, because an import replaces the quiet period with the locks.
        // The gate adds the registry's lease to a quiet period, so one that ended more recently still applies.
        let (quiet, quiet_until) = self.ownership.slots().quiet_slots(slots, now.before(self.authority.lease()));
        drop(state);
        carried.held.extend(held);
        let mut until = now + carried.quiet_left;
        for slot in omitted.iter() {
            carried.quiet.insert(slot);
            until = until.max(last_expiry);
        }
        carried.quiet.insert_all(&quiet);
        until = until.max(quiet_until);
        carried.quiet_left = until.since(now);
    }

    /// Returns whether the fencing tokens from a previous owner are not too far in the future. Each node accepts
    /// timestamps a limited time ahead of its clock (V2). Two nodes are involved, so twice that limit applies.
    pub(crate) fn has_plausible_fences(&self, carried: &CarriedLocks) -> bool {
        let greatest = carried.held.iter().map(|lock| lock.fence).fold(carried.floor, u64::max);
        greatest <= FENCE_MAX && wall_ms_of(greatest) <= self.cluster.identity().time_ms() + 2 * READING_AHEAD_MS_MAX
    }

    /// Installs the lock state received from the previous owner of `slots`, before this node starts serving them.
    pub(crate) fn import_locks(&self, slots: &SlotSet, carried: &CarriedLocks, now: Moment) {
        let CarriedLocks { floor, quiet, quiet_left, held } = carried;
        let quiet_until = now + (*quiet_left).min(QUIET_PERIOD * 2);
        let mut state = self.state.lock();
        state.table.fences().observe(*floor);
        self.ownership.slots().cancel_quiet(slots);
        self.ownership.slots().extend_quiet(&quiet.intersection(slots), quiet_until);
        for lock in held {
            let slot = slot_of(&lock.name);
            if slots.contains(slot) {
                state.table.import(slot, lock, now);
                // The next promises then cover its renewals.
                self.watch.note_use(lock.ttl, lock.fence);
            }
        }
    }

    pub(crate) fn kept_locks(&self) -> Vec<HeldLock> {
        let mut held = self.state.lock().table.held(self.cluster.now());
        held.sort_by(|a, b| a.name.cmp(&b.name));
        held
    }
}

/// A waiter's position in a lock's queue. Dropping it leaves the queue and revokes any grant that the waiter has not
/// accepted.
struct LockQueueGuard<'a> {
    owner: &'a LockOwner,
    name: LockName,
    ticket: Option<LockTicket>,
    status: watch::Receiver<LockWaitStatus>,
    is_accepted: bool,
}

impl Drop for LockQueueGuard<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        let (mut state, mut to_notify) = (self.owner.state.lock(), Vec::new());
        state.waiters.remove(&ticket);
        if self.is_accepted {
            return;
        }
        if !state.table.remove_waiter(&self.name, ticket, self.owner.cluster.now(), &mut to_notify)
            && matches!(*self.status.borrow(), LockWaitStatus::Granted(_))
        {
            let (slot, time) = (slot_of(&self.name), self.owner.lock_time());
            let gate = self.owner.lock_gate(slot, &self.name, time.now);
            state.table.revoke_grant(&self.name, ticket, gate, time, &mut to_notify);
        }
        state.notify_waiters(to_notify);
    }
}

pub(crate) fn lock_moved_error() -> Error {
    let message = "the lock has moved to another node: try again";
    Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1))
}

fn fences_exhausted_error() -> Error {
    let message = "the clock is too far ahead to issue fencing tokens: correct the system clock";
    Error::new(ErrorKind::NoAuthority, message)
}
