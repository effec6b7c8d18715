//! What a node does as the owner of locks: time, waiting and the right to grant, around [`LockTable`].
//!
//! A lock belongs to a slot as a key does, of a group that nobody can open. Its owner grants while it acts for the slot, and not before
//! the owner before said what it had granted, or all that it may have granted has run out (rule C4). Whether it may is
//! looked at under the same lock as the table: so either who claims the slot is told of a grant, or it was not given.
//!
//! A fence goes out once the node's clock is reserved on its disk beyond it, where it has one (rule V2): a restart goes on above.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use super::{
    FENCE_MAX, HeldLock, LOCK_TTL_MAX, LockName, LockToken,
    fence::wall_ms_of,
    message::{Granted, LockCall, LockReply},
    table::{
        AcquireOutcome, AcquireRequest, CarriedLock, GrantGate, LockTable, LockTicket, LockTime, LockWaiterEvent,
        TokenStatus,
    },
};
use crate::{
    Error, ErrorKind, Moment, Node,
    claim::SlotPhase,
    placement::{Slot, SlotSet},
    standing::READING_AHEAD_MS_MAX,
    version::HybridTime,
};

/// The group of whose keys locks are. No group can be opened under this name.
const GROUP: &str = "!locks";

/// For how long nobody is granted a lock of a slot whose owner before did not say what it had granted: the longest ttl.
pub(crate) const QUIET_PERIOD: Duration = LOCK_TTL_MAX;

/// How long a slot that is being claimed is waited for, by who doesn't want to wait for the lock: a claim that is answered at all takes
/// milliseconds.
const CLAIM_WAIT_MIN: Duration = Duration::from_millis(500);

/// The longest sleep of who is first in a queue. Timers stand still while the machine sleeps, and not everything that lets a node
/// grant again tells of it.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The most locks that go with slots to another node. The slots of others are quiet there until those have run out.
pub const CARRIED_LOCKS_MAX: usize = 4_096;

/// The locks that a node keeps, and who waits for them here.
#[derive(Default)]
pub(crate) struct LockManager(Mutex<LockManagerState>);

#[derive(Default)]
struct LockManagerState {
    table: LockTable,
    waiters: HashMap<LockTicket, watch::Sender<LockWaitStatus>>,
}

/// What one who waits knows.
#[derive(Clone, Copy)]
enum LockWaitStatus {
    /// It is to look again.
    Pending,
    Granted(Granted),
    /// Not here any more.
    Removed,
}

/// What goes with slots that are released of their locks (rule C2).
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CarriedLocks {
    /// The greatest fence that the releaser gave or heard of.
    pub floor: u64,
    /// Slots of which the releaser could not tell who holds their locks.
    pub quiet: SlotSet,
    /// For how long yet.
    pub quiet_left: Duration,
    /// Those that are held.
    pub held: Vec<CarriedLock>,
}

/// The slot of a lock.
pub(crate) fn slot_of(name: &LockName) -> Slot {
    Slot::of(GROUP, name.as_bytes())
}

impl LockManager {
    /// The node's rank among all members that it has known, which tells its fences from those of others.
    pub(crate) fn set_tag(&self, rank: u64) {
        self.0.lock().table.fences().set_tag(rank);
    }
}

impl LockManagerState {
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

impl Node {
    /// Answers what is asked about a lock, as its owner.
    pub(crate) async fn handle_lock_call(&self, from: Arc<str>, call: LockCall) -> Result<LockReply, Error> {
        if !self.uses_claims() && self.view().peers().next().is_some() {
            let message = "nodes can't pass locks on over this transport: let etcd, Consul or Redis keep them";
            return Err(Error::new(ErrorKind::NoAuthority, message));
        }
        let slot = slot_of(call.name());
        let wait = if let LockCall::Acquire { wait, .. } = &call { *wait } else { Duration::ZERO };
        let deadline = Instant::now() + wait;
        let active = self.wait_until_active(slot, call.name().as_bytes());
        match timeout_at(deadline.max(Instant::now() + CLAIM_WAIT_MIN), active).await {
            Ok(true) => {}
            Ok(false) => return Err(not_owner_error()),
            Err(_) => return Err(claim_pending_error()),
        }
        match call {
            LockCall::Acquire { name, token, ttl, .. } => {
                let deadline = self.clock().now() + deadline.saturating_duration_since(Instant::now());
                let request = AcquireRequest { name, slot, token, ttl, deadline, from };
                self.grant_lock(request).await.map(LockReply::Acquired)
            }
            LockCall::Renew { name, token } => self.renew_lock(&name, slot, &token).map(LockReply::Renewed),
            LockCall::Release { name, token } => self.release_lock(&name, slot, &token).map(LockReply::Released),
        }
    }

    /// Whether this node may grant locks of a slot now. To be asked under the table's lock.
    fn lock_gate(&self, slot: Slot, name: &LockName, now: Moment) -> GrantGate {
        let active = self.phase(slot, name.as_bytes()) == SlotPhase::Active && self.contact().is_confirmed(|| now);
        let Some(lease) = self.lock_proof(slot).filter(|_| active) else { return GrantGate::Closed };
        match self.ownership().quiet_until(slot) {
            until if until == Moment::default() => GrantGate::Open,
            // Whoever acted before may have had a proof for so long.
            until if now < until + lease => GrantGate::Quiet(until + lease),
            _ => GrantGate::Open,
        }
    }

    fn lock_time(&self) -> LockTime {
        // Hybrid: at least the wall clock, and above all that other nodes have told of.
        LockTime { now: self.clock().now(), clock_ms: self.next_version().reading().wall_ms() }
    }

    async fn grant_lock(&self, request: AcquireRequest) -> Result<Option<Granted>, Error> {
        let (name, slot, token, deadline) =
            (request.name.clone(), request.slot, request.token.clone(), request.deadline);
        let (outcome, mut queued) = self.acquire_or_enqueue(request);
        match outcome {
            AcquireOutcome::Granted { fence, ttl } => {
                if let Err(error) = self.reserve_fence(fence).await {
                    // Where it isn't freed here, as its owner has changed, who asked gives it up.
                    let _freed = self.release_lock(&name, slot, &token);
                    return Err(error);
                }
                return Ok(Some(Granted { fence, ttl }));
            }
            AcquireOutcome::Held => return Ok(None),
            AcquireOutcome::Queued(_) => {}
            AcquireOutcome::Quiet(until) => return Err(self.quiet_period_error(until)),
            AcquireOutcome::Closed => return Err(self.gate_closed_error(slot, &name)),
            AcquireOutcome::Cancelled => return Err(not_owner_error()),
            AcquireOutcome::Full => {
                let message = "too many locks are held or waited for at their owner: try again later";
                return Err(Error::new(ErrorKind::Overloaded, message).with_retry_after(Duration::from_secs(1)));
            }
            AcquireOutcome::FencesExhausted => return Err(fences_exhausted_error()),
        }
        loop {
            let next_check = self.poll_lock(&name, slot, &queued);
            let status = *queued.status.borrow_and_update();
            match status {
                LockWaitStatus::Granted(granted) => {
                    // Where that fails, it is taken back.
                    self.reserve_fence(granted.fence).await?;
                    queued.is_accepted = true;
                    return Ok(Some(granted));
                }
                LockWaitStatus::Removed => return Err(not_owner_error()),
                LockWaitStatus::Pending => {}
            }
            let now = self.clock().now();
            if now >= deadline {
                let gate = self.lock_gate(slot, &name, now);
                let is_held = self.lock_manager().0.lock().table.is_held(&name, now);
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
            // One that slept asks before it goes on (rule A1).
            self.confirm_membership().await;
            tracing::trace!(?name, ?token, "a lock that is waited for is looked at");
        }
    }

    /// Waits until no later run of this node can give a fence as small as this one, if it has a disk.
    async fn reserve_fence(&self, fence: u64) -> Result<(), Error> {
        let standing = self.identity();
        let at = |counter: u16| HybridTime::from_bits(wall_ms_of(fence) << 16 | u64::from(counter));
        if standing.reserve().is_covered(at(u16::MAX)) {
            return Ok(());
        }
        // It is reserved ahead of the node's clock, which fences may be ahead of.
        standing.observe(at(0))?;
        standing.reserve().covers(at(u16::MAX)).await
    }

    /// Asks for a lock, and takes a place to wait for it.
    fn acquire_or_enqueue(&self, request: AcquireRequest) -> (AcquireOutcome, LockQueueGuard<'_>) {
        let name = request.name.clone();
        let mut state = self.lock_manager().0.lock();
        let (time, mut to_notify) = (self.lock_time(), Vec::new());
        let gate = self.lock_gate(request.slot, &request.name, time.now);
        let outcome = state.table.acquire(request, gate, time, &mut to_notify);
        let (status_tx, status) = watch::channel(LockWaitStatus::Pending);
        let ticket = if let AcquireOutcome::Queued(ticket) = outcome { Some(ticket) } else { None };
        if let Some(ticket) = ticket {
            state.waiters.insert(ticket, status_tx);
        }
        state.notify_waiters(to_notify);
        drop(state);
        (outcome, LockQueueGuard { node: self, name, ticket, status, is_accepted: false })
    }

    /// Gives a lock on if it has become free; when who waits is to look again.
    fn poll_lock(&self, name: &LockName, slot: Slot, queued: &LockQueueGuard<'_>) -> Option<Moment> {
        let mut state = self.lock_manager().0.lock();
        let (time, mut to_notify) = (self.lock_time(), Vec::new());
        let gate = self.lock_gate(slot, name, time.now);
        state.table.grant_next(name, gate, time, &mut to_notify);
        let next_check = queued.ticket.and_then(|ticket| state.table.next_check_at(name, ticket, gate));
        state.notify_waiters(to_notify);
        // Where it can't grant now, nobody may tell when it can.
        next_check.map(|at| if gate == GrantGate::Open { at } else { at.min(time.now + RECHECK_INTERVAL) })
    }

    fn renew_lock(&self, name: &LockName, slot: Slot, token: &LockToken) -> Result<Option<Duration>, Error> {
        let mut state = self.lock_manager().0.lock();
        let now = self.clock().now();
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
        let mut state = self.lock_manager().0.lock();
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

    /// Why a lock can't be granted, renewed or found free until then.
    fn quiet_period_error(&self, until: Moment) -> Error {
        let remaining = until.since(self.clock().now());
        let message = format!(
            "the lock's owner can't know yet who holds it, as it or the owner before has just started or was lost: try again in {} s",
            remaining.as_secs() + 1,
        );
        Error::new(ErrorKind::NoAuthority, message).with_retry_after(remaining)
    }

    fn gate_closed_error(&self, slot: Slot, name: &LockName) -> Error {
        if self.phase(slot, name.as_bytes()) != SlotPhase::Active {
            return not_owner_error();
        }
        let message = "the node can't prove that it owns the lock: the registry of the members may be away";
        Error::new(ErrorKind::NoAuthority, message).with_retry_after(Duration::from_secs(1))
    }

    /// The locks that this node keeps as their owner and that are held, by name: cluster locks only.
    #[must_use]
    pub fn kept_locks(&self) -> Vec<HeldLock> {
        self.lock_manager().0.lock().table.held(self.clock().now())
    }

    /// The name of the node that keeps a lock, if it is a cluster lock.
    #[must_use]
    pub fn lock_owner(&self, name: &LockName) -> Option<Arc<str>> {
        self.view().owner(slot_of(name), name.as_bytes()).map(|member| member.name.clone())
    }

    /// Says that nobody can hold a lock that an earlier run of this node or cluster granted, because there was none: locks need not wait
    /// until such would have run out. To be called after its start, before anything is asked of it. A node that knows this of itself alone
    /// [says so](Self::limit_earlier_locks) to the others.
    pub fn vouch_for_locks(&self) {
        self.ownership().assume_no_locks();
    }

    /// Who waits for locks of slots like these is to ask their next owner.
    pub(crate) fn redirect_lock_waiters(&self, predicate: impl Fn(Slot) -> bool) {
        let (mut state, mut to_notify) = (self.lock_manager().0.lock(), Vec::new());
        state.table.redirect_waiters(predicate, &mut to_notify);
        state.notify_waiters(to_notify);
    }

    /// What is known of the locks of slots like these is told by somebody else, or by nobody.
    pub(crate) fn forget_locks(&self, predicate: impl Fn(Slot) -> bool) {
        let (mut state, mut to_notify) = (self.lock_manager().0.lock(), Vec::new());
        state.table.forget(predicate, &mut to_notify);
        state.notify_waiters(to_notify);
    }

    /// What goes with slots that this node has stopped acting for.
    pub(crate) fn export_locks(&self, slots: &SlotSet, bytes_left: &mut usize, carried: &mut CarriedLocks) {
        let now = self.clock().now();
        let mut state = self.lock_manager().0.lock();
        let len_max = CARRIED_LOCKS_MAX - carried.held.len();
        let (held, omitted, last_expiry) = state.table.export(slots, now, len_max, bytes_left);
        carried.floor = state.table.fences().latest();
        drop(state);
        carried.held.extend(held);
        let mut until = now + carried.quiet_left;
        for slot in omitted.iter() {
            carried.quiet.insert(slot);
            until = until.max(last_expiry);
        }
        let (quiet, quiet_until) = self.ownership().quiet_slots(slots, now);
        carried.quiet = carried.quiet.union(&quiet);
        until = until.max(quiet_until);
        carried.quiet_left = until.since(now);
    }

    /// Whether what came with slots can be true: fences are ahead of the clock as readings may be (rule V2), of the clocks of two nodes.
    pub(crate) fn has_plausible_fences(&self, carried: &CarriedLocks) -> bool {
        let greatest = carried.held.iter().map(|lock| lock.fence).fold(carried.floor, u64::max);
        greatest <= FENCE_MAX && wall_ms_of(greatest) <= self.clock().wall_ms() + 2 * READING_AHEAD_MS_MAX
    }

    /// Takes what came with slots that this node is about to act for, of which the owner before answered itself.
    pub(crate) fn import_locks(&self, slots: &SlotSet, carried: &CarriedLocks, now: Moment) {
        let CarriedLocks { floor, quiet, quiet_left, held } = carried;
        let quiet_until = now + (*quiet_left).min(QUIET_PERIOD * 2);
        let mut state = self.lock_manager().0.lock();
        state.table.fences().observe(*floor);
        self.ownership().cancel_quiet(slots);
        self.ownership().extend_quiet(&quiet.intersection(slots), quiet_until);
        for lock in held {
            let slot = slot_of(&lock.name);
            if slots.contains(slot) {
                state.table.import(slot, lock, now);
            }
        }
    }
}

/// A place in the queue of a lock. Dropped, it is given up, and so is what was granted and not taken.
struct LockQueueGuard<'a> {
    node: &'a Node,
    name: LockName,
    ticket: Option<LockTicket>,
    status: watch::Receiver<LockWaitStatus>,
    is_accepted: bool,
}

impl Drop for LockQueueGuard<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        let (mut state, mut to_notify) = (self.node.lock_manager().0.lock(), Vec::new());
        state.waiters.remove(&ticket);
        if self.is_accepted {
            return;
        }
        if !state.table.remove_waiter(&self.name, ticket, self.node.clock().now(), &mut to_notify)
            && matches!(*self.status.borrow(), LockWaitStatus::Granted(_))
        {
            let (slot, time) = (slot_of(&self.name), self.node.lock_time());
            let gate = self.node.lock_gate(slot, &self.name, time.now);
            state.table.revoke_grant(&self.name, ticket, gate, time, &mut to_notify);
        }
        state.notify_waiters(to_notify);
    }
}

fn not_owner_error() -> Error {
    let message = "the node that was asked does not keep the lock any more: its owner has changed, try again";
    Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1))
}

fn claim_pending_error() -> Error {
    let message = "the node that kept the lock before has not let go of it yet: try again";
    Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1))
}

fn fences_exhausted_error() -> Error {
    let message = "the clock is so far ahead that there are no fences any more: set the machine's clock right";
    Error::new(ErrorKind::NoAuthority, message)
}
