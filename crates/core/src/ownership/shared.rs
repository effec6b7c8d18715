//! [`SlotOwnership`] shares the claim table between threads, and lets a request look up its slot's state.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::time::timeout;

use super::{
    entry::EXPIRED,
    outcomes::ReleaseOutcome,
    phases::{PublishedPhases, SlotPhase},
    signals::ClaimSignals,
    slots::SlotStates,
    table::ClaimTable,
};
use crate::{
    Clock, Moment, Version,
    message::SlotsClaim,
    placement::{Slot, SlotSet},
};

/// The default for `Node::limit_handoffs`: about ten seconds on a gigabit link. Entries beyond the limit are fetched
/// on demand.
const HANDOFF_LEN_MAX: usize = 1 << 30;

/// How often a read rechecks a slot that is still blocked after its deadline. Claims are checked at the same interval.
const LATE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Tracks which slots this node is active for.
///
/// Requests use its methods, which hold the table's lock only while they run. The tasks that move slots work on the
/// table itself, through [`claims`](Self::claims) and [`slots`](Self::slots).
pub(crate) struct SlotOwnership {
    claims: Mutex<ClaimTable>,
    /// Held while a release is built or applied, and locked before any other lock. A slot, its locks and its proof
    /// move in separate steps, and a claim between those would get the slot alone (C2).
    pub(crate) transfer: Mutex<()>,
    pub(crate) phases: PublishedPhases,
    pub(crate) signals: Arc<ClaimSignals>,
    /// When the last hot copy granted by any previous owner expires, in nanoseconds. After that time, writes need not
    /// lock `claims` to check for such copies.
    last_lease_expiry: AtomicU64,
    /// The maximum number of key and value bytes that this node offers in one handoff.
    pub(crate) handoff_len_max: AtomicUsize,
}

impl SlotOwnership {
    /// Creates the state of a node with no active slots.
    pub(crate) fn new(me: &Arc<str>) -> Self {
        let claims = ClaimTable::new(me);
        Self {
            phases: claims.phases.clone(),
            signals: claims.signals.clone(),
            claims: Mutex::new(claims),
            transfer: Mutex::default(),
            last_lease_expiry: AtomicU64::new(0),
            handoff_len_max: AtomicUsize::new(HANDOFF_LEN_MAX),
        }
    }

    /// Locks the table. The lock is not reentrant, and a temporary guard lives until the end of its statement, so that
    /// statement must not lock the table again, in an argument or in the body of a loop.
    pub(crate) fn claims(&self) -> MutexGuard<'_, ClaimTable> {
        self.claims.lock()
    }

    /// Locks the table like [`claims`](Self::claims), and returns its per-slot states.
    pub(crate) fn slots(&self) -> MappedMutexGuard<'_, SlotStates> {
        MutexGuard::map(self.claims(), |claims| &mut claims.slots)
    }

    /// Returns the phase of `slot` as requests see it.
    #[inline]
    pub(crate) fn phase(&self, slot: Slot) -> SlotPhase {
        self.phases.get(slot)
    }

    /// Returns whether this node is active for `slot`, even if requests still wait for a reconciliation.
    #[inline]
    pub(crate) fn holds(&self, slot: Slot) -> bool {
        self.phases.holds(slot)
    }

    /// Returns the term under which this node holds `slot`. A slot lost in a view change stays held until a peer claims
    /// it.
    pub(crate) fn held_term(&self, slot: Slot) -> Option<Version> {
        self.slots().get(slot).held_term()
    }

    /// Returns the last term under which this incarnation was active for `slot`.
    pub(crate) fn last_active_term(&self, slot: Slot) -> Version {
        self.slots().get(slot).state.last_active_term()
    }

    /// Returns the term under which this incarnation last acquired `slot`.
    pub(crate) fn acquired_term(&self, slot: Slot) -> Version {
        self.slots().get(slot).acquired_term()
    }

    /// Returns whether this node has released `slot` to a peer, and not claimed it since.
    pub(crate) fn is_released(&self, slot: Slot) -> bool {
        self.slots().get(slot).state.is_released()
    }

    /// Returns whether the previous owner's entries for `slot` may be older than writes made on this node (H2).
    pub(crate) fn is_split(&self, slot: Slot) -> bool {
        self.slots().get(slot).is_distrusted()
    }

    /// Returns the peer that may hold `slot`, if this node is not active for it.
    pub(crate) fn likely_serving_peer(&self, slot: Slot) -> Option<Arc<str>> {
        let claims = self.claims();
        let state = &claims.slots.get(slot).state;
        let peer = state.role().successor().or(state.deferred_to())?;
        Some(claims.nodes.name(peer))
    }

    /// Returns when this node gained `slot` and when the previous owner released it. The second time is `None` unless
    /// the membership registry had confirmed that node as the owner.
    pub(crate) fn takeover_times(&self, slot: Slot) -> (Moment, Option<Moment>) {
        let slots = self.slots();
        let entry = slots.get(slot);
        match entry.proven_release {
            Some(release) => (release.gained_at, Some(release.received_at)),
            None => (entry.gained_at, None),
        }
    }

    /// Returns the time until which no other node can serve `slot` without a release.
    pub(crate) fn proven_until(&self, slot: Slot) -> Moment {
        self.slots().get(slot).proven_until
    }

    /// Returns the time before which this node grants no locks in `slot`, because clients may still hold locks from an
    /// earlier owner (C4). [`EXPIRED`] means no wait.
    pub(crate) fn quiet_until(&self, slot: Slot) -> Moment {
        self.slots().get(slot).quiet.until
    }

    /// Returns the slots that this node is or was active for and that no peer has claimed.
    pub(crate) fn unclaimed(&self) -> SlotSet {
        self.slots().held.clone()
    }

    /// Returns the slots that this node lost in a view change and that no peer has claimed yet.
    pub(crate) fn lost(&self) -> SlotSet {
        self.slots().lost.clone()
    }

    /// Returns when the leases that earlier owners granted for `slot` expire.
    pub(crate) fn inherited_lease_expiry(&self, slot: Slot, now: Moment) -> Moment {
        if self.has_leases(now) { self.slots().get(slot).leased_until } else { EXPIRED }
    }

    fn has_leases(&self, now: Moment) -> bool {
        now.as_nanos() < self.last_lease_expiry.load(Ordering::Acquire)
    }

    /// Returns the subset of `slots` with unexpired leases from earlier owners, and the time until the last one
    /// expires.
    pub(crate) fn inherited_leases(&self, slots: &SlotSet, now: Moment) -> (SlotSet, Duration) {
        if !self.has_leases(now) {
            return (SlotSet::default(), Duration::ZERO);
        }
        let (leased, until) = self.slots().filter_unexpired(slots, now, |entry| entry.leased_until);
        (leased, until.since(now))
    }

    /// Records that peers may serve their cached copies of keys in `slots` up to `until`.
    pub(crate) fn inherit_leases(&self, slots: &SlotSet, until: Moment) {
        if !slots.is_empty() {
            self.slots().change_all(slots, |_, entry| entry.leased_until = entry.leased_until.max(until));
            self.last_lease_expiry.fetch_max(until.as_nanos(), Ordering::AcqRel);
        }
    }

    /// Waits until it is decided whether this node serves `slot`, for at most [`CLAIM_WAIT`](super::table::CLAIM_WAIT).
    pub(crate) async fn wait_until_claimed(&self, slot: Slot, clock: &dyn Clock) {
        while self.phase(slot) == SlotPhase::Claiming {
            let mut changed = self.signals.changes();
            let remaining = self.claims().read_wait_deadline(slot).since(clock.now());
            if remaining.is_zero() {
                self.claims().mark_late_claims(|_| false, clock.now());
                self.claims().expire_reconciliation(clock.now());
            }
            if self.phase(slot) == SlotPhase::Claiming {
                // Sleep even if the deadline has passed, then check again. Reads cannot start until the slot is purged
                // from the stores, and spinning here would starve the task that purges it.
                drop(timeout(remaining.max(LATE_POLL_INTERVAL), changed.changed()).await);
            }
        }
    }

    /// Waits until this node is active for `slot`. Returns `false` if the slot belongs to another node.
    pub(crate) async fn wait_until_active(&self, slot: Slot, is_hopeless: impl Fn() -> bool) -> bool {
        loop {
            let mut changed = self.signals.changes();
            match self.phase(slot) {
                SlotPhase::Active => return true,
                SlotPhase::Inactive | SlotPhase::GracePeriod => return false,
                _ if is_hopeless() => return false,
                // Cannot fail, because `self` owns the sender.
                SlotPhase::Claiming | SlotPhase::ReadOnly => drop(changed.changed().await),
            }
        }
    }

    /// Waits until the condition holds, checking it after every change of the claim state.
    pub(crate) async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        loop {
            let mut changed = self.signals.changes();
            // Check outside the channel's lock to avoid a deadlock: senders notify while holding the `claims` lock.
            if condition(self) {
                return;
            }
            // Cannot fail, because `self` owns the sender.
            drop(changed.changed().await);
        }
    }

    /// Handles a peer's claim. This node stops serving the released slots immediately, and the caller must notify the
    /// stores.
    pub(crate) fn handle_claim(&self, claimer: &Arc<str>, claim: &SlotsClaim, now: Moment) -> ReleaseOutcome {
        let mut claims = self.claims();
        let claimed = claims.handle_claim(claimer, claim, now);
        claims.publish(&claimed.decided);
        claimed
    }

    /// Returns whether this node still holds an unclaimed slot, may yet receive one, or has an unfinished handoff.
    pub(crate) fn has_slots_to_hand_over(&self) -> bool {
        let claims = self.claims();
        claims.holds_or_awaits_slots() || claims.is_offering()
    }

    pub(crate) fn handoff_len_max(&self) -> usize {
        self.handoff_len_max.load(Ordering::Relaxed)
    }

    /// Returns a string that distinguishes slot states that can behave differently. Times are rounded to 100 ms.
    #[cfg(test)]
    pub(crate) fn fingerprint(&self, slot: Slot, now: Moment) -> String {
        let byte = self.phases.byte(slot).load(Ordering::Acquire);
        let entry = *self.slots().get(slot);
        let super::entry::SlotEntry {
            state,
            gained_at,
            is_first_claim,
            handoff_window,
            pending_purges,
            grace_until: grace,
            leased_until,
            retained,
            ..
        } = entry;
        let tenths = |time: Duration| (time.as_millis() + 50) / 100;
        let claimed_for = state.pending_request().map(|_| tenths(now.since(gained_at)).min(10));
        let grace = grace.map(|until| tenths(until.since(now)));
        let handoff_window = handoff_window.map(|window| window.from);
        let retained = retained.map(|retention| retention.term());
        format!(
            "{byte}{state:?}{claimed_for:?}{is_first_claim}{pending_purges}{grace:?}{handoff_window:?}{retained:?}{}",
            tenths(leased_until.since(now))
        )
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use tokio::time::sleep;

    use super::*;
    use crate::{ownership::table::CLAIM_WAIT, testing::clock::TokioClock, types::HybridTime};

    /// A waiter that spins would starve the task that purges the slot.
    #[test]
    fn waiting_for_a_late_slot_yields_to_other_tasks() {
        let (done, is_done) = mpsc::channel();
        // Use a separate thread, because a task that never yields cannot be timed out on its own thread.
        thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
            let scenario = async {
                let clock = TokioClock::new();
                let term = |number| Version::new(HybridTime::from_bits(number), 1);
                let ownership = SlotOwnership::new(&"a".into());
                let slot = Slot::all().next().into_iter().collect::<SlotSet>();
                ownership.claims().gain(&slot, |_| None, term(1), clock.now(), false);
                let reconciled = ownership.claims().reconcile(
                    &slot,
                    &SlotSet::default(),
                    (&"b".into(), clock.now()),
                    term(2),
                    clock.now(),
                );
                sleep(CLAIM_WAIT * 2).await;
                let first = slot.iter().next().map(|slot| ownership.wait_until_claimed(slot, &clock));
                let wait_for_claim = async {
                    if let Some(wait_for_claim) = first {
                        wait_for_claim.await;
                    }
                };
                let purge = async {
                    sleep(CLAIM_WAIT).await;
                    ownership.claims().mark_purged(&slot);
                };
                tokio::join!(wait_for_claim, purge);
                reconciled.claimed.len()
            };
            done.send(runtime.ok().map(|runtime| runtime.block_on(scenario)))
        });
        assert_eq!(is_done.recv_timeout(Duration::from_secs(60)), Ok(Some(1)));
    }
}
