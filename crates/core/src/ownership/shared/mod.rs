//! [`SlotOwnership`] tracks which slots this node is active for and is shared by all concurrent requests.

mod holders;
mod locks;
mod quorum;
mod reconcile;
mod windows;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

use super::{
    outcomes::{ClaimProgress, ReconcileOutcome, ReleaseOutcome},
    slots::SlotPhase,
    table::ClaimTable,
    window::{CONFIRM_WAIT, HANDOFF_LEN_MAX, Handoff},
};
use crate::{
    Clock, Moment, Version,
    message::{ClaimResponse, SlotsClaim},
    placement::{SLOT_COUNT, Slot, SlotSet},
};

/// Flag in a slot's phase byte: misses try the previous owner first.
const WARMING: u8 = 8;

/// Flag in a slot's phase byte: this node holds the slot, but requests wait until its peers have said whether they
/// served it too (W5).
const BLOCKED: u8 = 16;

/// How often a read rechecks a slot that is still blocked after its deadline. Claims are checked at the same interval.
const LATE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Tracks which slots this node is active for.
///
/// A cache hit checks its slot with one atomic byte load. The bytes mirror the full state in [`ClaimTable`] and are
/// written only under its lock. When the node gains a slot, the stores are updated before the byte; when it loses one,
/// after. That way a request never sees a store that is not ready.
pub(crate) struct SlotOwnership {
    claims: Mutex<ClaimTable>,
    phases: Box<[AtomicU8]>,
    changed: watch::Sender<()>,
    /// When the last hot copy granted by any previous owner expires, in nanoseconds. After that time, writes need not
    /// lock `claims` to check for such copies.
    last_lease_expiry: AtomicU64,
    /// Wakes the task that sends claims and handoffs.
    pub(crate) work: Notify,
    /// Set when a peer may now grant a claim that it refused earlier.
    retry_requested: AtomicBool,
    handoffs: Mutex<HandoffQueue>,
    /// The maximum number of key and value bytes that one handoff pushes.
    pub(crate) handoff_len_max: AtomicUsize,
}

/// Handoffs waiting to be sent to their claimers.
#[derive(Default)]
struct HandoffQueue {
    waiting: Vec<Handoff>,
    /// Whether any handoff is in progress.
    is_sending: bool,
}

impl SlotOwnership {
    /// Creates the state of a node with no active slots.
    pub(crate) fn new(me: &Arc<str>) -> Self {
        Self {
            claims: Mutex::new(ClaimTable::new(me)),
            phases: (0..SLOT_COUNT).map(|_| AtomicU8::new(SlotPhase::Inactive as u8)).collect(),
            changed: watch::Sender::new(()),
            last_lease_expiry: AtomicU64::new(0),
            work: Notify::new(),
            retry_requested: AtomicBool::new(false),
            handoffs: Mutex::default(),
            handoff_len_max: AtomicUsize::new(HANDOFF_LEN_MAX),
        }
    }

    #[inline]
    fn phase_byte(&self, slot: Slot) -> &AtomicU8 {
        &self.phases[usize::from(slot.number())]
    }

    /// Returns the phase of `slot` as requests see it.
    #[inline]
    pub(crate) fn phase(&self, slot: Slot) -> SlotPhase {
        match self.phase_byte(slot).load(Ordering::Acquire) & !WARMING {
            byte if byte == SlotPhase::Active as u8 => SlotPhase::Active,
            byte if byte == SlotPhase::ReadOnly as u8 => SlotPhase::ReadOnly,
            byte if byte == SlotPhase::Claiming as u8 => SlotPhase::Claiming,
            byte if byte == SlotPhase::GracePeriod as u8 => SlotPhase::GracePeriod,
            byte if byte & BLOCKED != 0 => SlotPhase::Claiming,
            _ => SlotPhase::Inactive,
        }
    }

    /// Returns whether this node is active for `slot`, even if requests still wait for
    /// [reconciliation](Self::start_reconciliation).
    pub(crate) fn holds(&self, slot: Slot) -> bool {
        self.phase_byte(slot).load(Ordering::Acquire) & !(WARMING | BLOCKED) == SlotPhase::Active as u8
    }

    /// Returns whether misses in `slot` should try the previous owner first.
    #[inline]
    pub(crate) fn is_warming(&self, slot: Slot) -> bool {
        self.phase_byte(slot).load(Ordering::Acquire) & WARMING != 0
    }

    /// Returns whether this node is active for `slot` and its handoff window has closed.
    #[inline]
    pub(crate) fn is_settled_at(&self, slot: Slot) -> bool {
        self.phase_byte(slot).load(Ordering::Acquire) == SlotPhase::Active as u8
    }

    fn publish_locked(&self, claims: &mut ClaimTable, slots: &SlotSet) {
        if slots.is_empty() {
            return;
        }
        let is_reconciling = claims.reconciliation.is_pending();
        claims.publish(slots, |slots, phase, is_warming| {
            let warming = if is_warming { WARMING } else { 0 };
            let blocked = if is_reconciling && phase == SlotPhase::Active { BLOCKED } else { 0 };
            slots.for_each(|slot| self.phase_byte(slot).store(phase as u8 | warming | blocked, Ordering::Release));
        });
        self.notify_all();
    }

    /// Calls [`ClaimTable::resume`], and lets requests see the result.
    pub(crate) fn resume(&self, is_owned: impl Fn(Slot) -> bool, term: impl FnOnce() -> Version, now: Moment) {
        let mut claims = self.claims.lock();
        let resumed = claims.resume(is_owned, term, now);
        self.publish_locked(&mut claims, &resumed);
    }

    /// Records that the stores keep their entries of `slots`, which this node is about to [gain](Self::gain) back.
    pub(crate) fn keep_intact(&self, slots: SlotSet) {
        self.claims.lock().keep_intact(slots);
    }

    /// Handles a view change by giving up every slot that this node no longer owns.
    ///
    /// Returns the newly owned slots. The caller must purge them from the stores and then [gain](Self::gain) them.
    pub(crate) fn lose_unowned_slots(
        &self,
        is_owned: impl Fn(Slot) -> bool,
        is_member: impl Fn(&str) -> bool,
        now: Moment,
        grace: Duration,
    ) -> SlotSet {
        let owned: SlotSet = Slot::all().filter(|slot| is_owned(*slot)).collect();
        let others = Slot::all().collect::<SlotSet>().difference(&owned);
        let mut claims = self.claims.lock();
        claims.lose(&others, now, grace);
        self.publish_locked(&mut claims, &others);
        let gained = claims.slots_to_gain(&owned, is_member);
        // Block requests for the new slots until the caller has gained them.
        claims.block_requests(&gained);
        for slot in gained.iter() {
            self.phase_byte(slot).store(SlotPhase::Claiming as u8, Ordering::Release);
        }
        gained
    }

    /// Makes this node the owner of `slots` and publishes their phases.
    pub(crate) fn gain(
        &self,
        slots: &SlotSet,
        previous: impl Fn(Slot) -> Option<Arc<str>>,
        term: Version,
        now: Moment,
        is_first: bool,
    ) {
        let mut claims = self.claims.lock();
        claims.gain(slots, previous, term, now, is_first);
        self.publish_locked(&mut claims, slots);
    }

    /// Waits until it is decided whether this node serves `slot`, for at most [`CLAIM_WAIT`](super::table::CLAIM_WAIT).
    pub(crate) async fn wait_until_claimed(&self, slot: Slot, clock: &dyn Clock) {
        while self.phase(slot) == SlotPhase::Claiming {
            let mut changed = self.changed.subscribe();
            let remaining = self.claims.lock().read_wait_deadline(slot).since(clock.now());
            if remaining.is_zero() {
                self.mark_late_claims(|_| false, clock.now());
                self.expire_reconciliation(clock.now());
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
            let mut changed = self.changed.subscribe();
            match self.phase(slot) {
                SlotPhase::Active => return true,
                SlotPhase::Inactive | SlotPhase::GracePeriod => return false,
                _ if is_hopeless() => return false,
                // Cannot fail, because `self` owns the sender.
                SlotPhase::Claiming | SlotPhase::ReadOnly => drop(changed.changed().await),
            }
        }
    }

    /// Retries refused claims without waiting for their backoff. Called when a peer learns that it holds this node's
    /// slots.
    pub(crate) fn retry_claims_now(&self) {
        self.retry_requested.store(true, Ordering::Release);
        self.work.notify_one();
    }

    /// Returns and clears the flag set by [`Self::retry_claims_now`].
    pub(crate) fn take_retry_request(&self) -> bool {
        self.retry_requested.swap(false, Ordering::AcqRel)
    }

    /// Returns a receiver that is notified whenever the claim state changes.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns the term under which this node holds `slot`. A slot lost in a view change stays held until a peer claims
    /// it.
    pub(crate) fn held_term(&self, slot: Slot) -> Option<Version> {
        self.claims.lock().held_term(slot)
    }

    /// Returns the subset of `slots` that this node still owns in its view and holds under the given terms.
    pub(crate) fn still_held(&self, slots: &[(Slot, Version)]) -> SlotSet {
        let claims = self.claims.lock();
        let is_held = |slot, term| claims.held_term(slot) == Some(term) && !claims.lost().contains(slot);
        slots.iter().filter(|(slot, term)| is_held(*slot, *term)).map(|(slot, _)| *slot).collect()
    }

    /// Returns the last term under which this incarnation was active for `slot`.
    pub(crate) fn last_active_term(&self, slot: Slot) -> Version {
        self.claims.lock().last_active_term(slot)
    }

    /// Notes that all write-behind records of `slots` have been recovered. This stays true for a slot while the node
    /// holds it under the given term (B4).
    pub(crate) fn mark_recovered(&self, slots: &[(Slot, Version)]) {
        self.claims.lock().mark_recovered(slots);
    }

    /// Marks every slot as needing recovery again, because peers may hold more write-behind records.
    pub(crate) fn reset_recovered(&self) {
        self.claims.lock().reset_recovered();
    }

    /// Returns the active slots whose write-behind records have all been recovered.
    pub(crate) fn recovered(&self) -> SlotSet {
        let claims = self.claims.lock();
        claims.recovered().intersection(claims.served())
    }

    /// Returns the held slots whose write-behind records still need recovery, each with its term.
    pub(crate) fn unrecovered(&self) -> Vec<(Slot, Version)> {
        let claims = self.claims.lock();
        let slots = claims.held().difference(claims.recovered()).difference(claims.lost());
        slots.iter().filter_map(|slot| claims.held_term(slot).map(|term| (slot, term))).collect()
    }

    /// Returns whether this node is active for any of `slots`, even if requests still wait for the stores.
    pub(crate) fn is_active_for_any(&self, slots: &SlotSet) -> bool {
        let claims = self.claims.lock();
        !claims.held().difference(claims.lost()).is_disjoint(slots)
    }

    /// Waits until the condition holds, checking it after every change of the claim state.
    pub(crate) async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        loop {
            let mut changed = self.changed.subscribe();
            // Check outside the channel's lock to avoid a deadlock: senders notify while holding the `claims` lock.
            if condition(self) {
                return;
            }
            // Cannot fail, because `self` owns the sender.
            drop(changed.changed().await);
        }
    }

    /// Returns whether a claim is pending, ignoring polite ones (which let the holder keep the slot).
    pub(crate) fn is_claiming(&self) -> bool {
        self.claims.lock().is_claiming()
    }

    /// Like `is_claiming`, but counts only claims sent to a peer that matches `predicate`.
    pub(crate) fn is_claiming_from(&self, predicate: impl Fn(&str) -> bool) -> bool {
        self.claims.lock().is_claiming_from(predicate)
    }

    /// Returns whether this node still holds an unclaimed slot, may yet receive one, or has an unfinished handoff.
    pub(crate) fn has_slots_to_hand_over(&self) -> bool {
        // Check the slots first. A claim queues its handoff before unlocking `claims`, so once no slot is held, every
        // handoff is visible.
        if self.claims.lock().holds_or_awaits_slots() {
            return true;
        }
        let handoffs = self.handoffs.lock();
        handoffs.is_sending || !handoffs.waiting.is_empty()
    }

    /// Returns the slots that this node is or was active for and that no peer has claimed.
    pub(crate) fn unclaimed(&self) -> SlotSet {
        self.claims.lock().held().clone()
    }

    /// Returns the slots that this node lost in a view change and that no peer has claimed yet.
    pub(crate) fn lost(&self) -> SlotSet {
        self.claims.lock().lost().clone()
    }

    /// Returns the [lost](Self::lost) slots, grouped by the term under which this node was active for them.
    pub(crate) fn lost_by_term(&self) -> BTreeMap<Version, SlotSet> {
        self.claims.lock().lost_by_term()
    }

    #[cfg(test)]
    pub(crate) fn fingerprint(&self, slot: Slot, now: Moment) -> String {
        format!("{}{}", self.phase_byte(slot).load(Ordering::Acquire), self.claims.lock().fingerprint(slot, now))
    }

    pub(crate) fn likely_holder(&self, slot: Slot) -> Option<Arc<str>> {
        self.claims.lock().likely_holder(slot)
    }

    /// Returns when this node gained `slot` and when the previous owner released it. The second time is `None` unless
    /// the membership registry had confirmed that node as the owner.
    pub(crate) fn takeover_times(&self, slot: Slot) -> (Moment, Option<Moment>) {
        self.claims.lock().takeover_times(slot)
    }

    /// Records that the membership registry had confirmed the node that released `slots` as their owner.
    pub(crate) fn mark_release_proven(&self, slots: &SlotSet, now: Moment) {
        self.claims.lock().mark_release_proven(slots, now);
    }

    /// Records, just before this node loses `slots`, that no other node can serve them before `until`.
    pub(crate) fn set_proven_until(&self, slots: &SlotSet, until: Moment) {
        self.claims.lock().set_proven_until(slots, until);
    }

    /// Returns the time until which no other node can be active for a slot that this node lost.
    pub(crate) fn proven_until(&self, slot: Slot) -> Moment {
        self.claims.lock().proven_until(slot)
    }

    /// Returns when the leases that earlier owners granted for `slot` expire.
    pub(crate) fn inherited_lease_expiry(&self, slot: Slot, now: Moment) -> Moment {
        if self.has_leases(now) { self.claims.lock().inherited_lease_expiry(slot) } else { Moment::default() }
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
        let (leased, until) = self.claims.lock().inherited_leases(slots, now);
        (leased, until.since(now))
    }

    /// Records that peers may serve their cached copies of keys in `slots` up to `until`.
    pub(crate) fn inherit_leases(&self, slots: &SlotSet, until: Moment) {
        if !slots.is_empty() {
            self.claims.lock().inherit_leases(slots, until);
            self.last_lease_expiry.fetch_max(until.as_nanos(), Ordering::AcqRel);
        }
    }

    /// Handles a peer's claim. This node stops serving the released slots immediately, and the caller must notify the
    /// stores.
    ///
    /// Their handoff starts when the claimer confirms, or after [`CONFIRM_WAIT`].
    pub(crate) fn handle_claim(&self, claimer: &Arc<str>, claim: &SlotsClaim, now: Moment) -> ReleaseOutcome {
        let mut claims = self.claims.lock();
        let claimed = claims.handle_claim(claimer, claim, now);
        if !claimed.to_hand_off.is_empty() {
            let (to, slots) = (claimer.clone(), claimed.to_hand_off.clone());
            let handoff = Handoff { to, term: claim.term, slots, starts_at: now + CONFIRM_WAIT };
            self.handoffs.lock().waiting.push(handoff);
        }
        self.publish_locked(&mut claims, &claimed.decided);
        claimed
    }

    /// Removes and returns the handoffs that are due. Call [`Self::finish_handoffs`] after sending them.
    pub(crate) fn take_handoffs(&self, now: Moment) -> Vec<Handoff> {
        let mut handoffs = self.handoffs.lock();
        let (due, wait) =
            std::mem::take(&mut handoffs.waiting).into_iter().partition(|handoff| handoff.starts_at <= now);
        handoffs.waiting = wait;
        let due: Vec<Handoff> = due;
        handoffs.is_sending |= !due.is_empty();
        due
    }

    /// Returns whether peers hold slots that this node owns in its view.
    pub(crate) fn has_slots_to_claim_back(&self) -> bool {
        self.claims.lock().has_slots_to_claim_back()
    }

    /// Returns whether any acquired slot is still waiting for the stores to be ready.
    pub(crate) fn has_unready_slots(&self) -> bool {
        let claims = self.claims.lock();
        !claims.held().difference(claims.lost()).difference(claims.served()).is_empty()
    }

    /// Returns the next time a slot's timer expires, not counting claims and handoffs.
    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        self.claims.lock().next_deadline()
    }

    /// Returns whether any handoff is queued.
    pub(crate) fn has_handoffs(&self) -> bool {
        !self.handoffs.lock().waiting.is_empty()
    }

    /// Marks the handoffs returned by [`Self::take_handoffs`] as finished.
    pub(crate) fn finish_handoffs(&self) {
        self.handoffs.lock().is_sending = false;
        self.changed.send_replace(());
    }

    /// Calls [`ClaimTable::handle_confirm`] and starts the matching handoff immediately.
    pub(crate) fn handle_confirm(&self, claimer: &Arc<str>, term: Version, slots: &SlotSet) -> SlotSet {
        let confirmed = self.claims.lock().handle_confirm(claimer, term, slots);
        for handoff in &mut self.handoffs.lock().waiting {
            if handoff.to == *claimer && handoff.term == term && !handoff.slots.is_disjoint(slots) {
                handoff.starts_at = Moment::default();
            }
        }
        self.work.notify_one();
        confirmed
    }

    /// Records that a claim of `slots` is being sent. Returns the number to [end](Self::end_claim) it with.
    pub(crate) fn begin_claim(&self, slots: SlotSet) -> usize {
        self.claims.lock().in_flight.insert(slots)
    }

    pub(crate) fn end_claim(&self, number: usize) {
        self.claims.lock().in_flight.remove(number);
    }

    /// Returns the claims to send and their recipients.
    pub(crate) fn claims_to_send(&self) -> Vec<(Arc<str>, SlotsClaim)> {
        self.claims.lock().claims_to_send()
    }

    /// Handles the response of `from` to the claim with `term`. The caller must purge stale entries and then
    /// [publish](Self::publish_phases) the newly active slots.
    pub(crate) fn handle_response(
        &self,
        from: &Arc<str>,
        term: Version,
        answers: Vec<(SlotSet, ClaimResponse)>,
        fresh: Version,
        now: Moment,
    ) -> ClaimProgress {
        self.claims.lock().handle_response(from, term, answers, fresh, now)
    }

    /// Makes the current phases of `slots` visible to requests.
    pub(crate) fn publish_phases(&self, slots: &SlotSet) {
        self.publish_locked(&mut self.claims.lock(), slots);
    }

    /// Allows reads of slots whose claim has waited long enough or whose previous owner has departed (C4).
    pub(crate) fn mark_late_claims(&self, has_departed: impl Fn(&str) -> bool, now: Moment) {
        let mut claims = self.claims.lock();
        let late = claims.mark_late_claims(has_departed, now);
        self.publish_locked(&mut claims, &late);
    }

    /// Claims back slots that this node owns but that peers hold (C5). Returns the slots that must first be
    /// [purged](Self::mark_purged).
    pub(crate) fn claim_back(&self, is_unreachable: impl Fn(&str) -> bool, term: Version, now: Moment) -> SlotSet {
        let mut claims = self.claims.lock();
        let claimed = claims.claim_back(is_unreachable, term, now);
        self.publish_locked(&mut claims, &claimed);
        claimed
    }

    /// Handles the discovery that `from` was active for `slots` too (W5).
    ///
    /// This node stops serving them, and claims them from that peer once the stores are [clean](Self::mark_purged). If
    /// any slot is affected, the `suspect` slots are [renewed](ClaimTable::renew).
    pub(crate) fn reconcile(
        &self,
        slots: &SlotSet,
        suspect: &SlotSet,
        (from, requested_at): (&Arc<str>, Moment),
        term: Version,
        now: Moment,
    ) -> ReconcileOutcome {
        let mut claims = self.claims.lock();
        let mut reconciled = claims.reconcile(slots, (from, requested_at), term, now);
        if !reconciled.claimed.is_empty() && !claims.reconciliation.is_starting() {
            reconciled.renewed = self.renew_locked(&mut claims, suspect, term);
        }
        self.publish_locked(&mut claims, &reconciled.claimed);
        reconciled
    }

    /// Records that the stores have purged their entries for `slots`.
    pub(crate) fn mark_purged(&self, slots: &SlotSet) {
        self.claims.lock().mark_purged(slots);
        self.work.notify_one();
    }

    /// Stops serving lost slots whose grace period ended without a claim, and returns them.
    pub(crate) fn expire_grace_periods(&self, now: Moment) -> SlotSet {
        let mut claims = self.claims.lock();
        let stopped = claims.expire_grace_periods(now);
        self.publish_locked(&mut claims, &stopped);
        stopped
    }

    /// Keeps the lost slots from being [resumed](Self::resume), because a peer may have served them.
    pub(crate) fn forbid_resuming(&self) {
        let mut claims = self.claims.lock();
        let lost = claims.lost().clone();
        claims.slots.change_all(&lost, |_, entry| entry.resumable_until = Moment::default());
    }

    /// Closes expired handoff windows. If that closes the last one, calls `all_warm` before another can open.
    pub(crate) fn close_expired_windows(&self, now: Moment, all_warm: impl FnOnce()) {
        let mut claims = self.claims.lock();
        let warm = claims.close_expired_windows(now);
        if !warm.is_empty() && !claims.has_open_handoff_window() {
            all_warm();
        }
        self.publish_locked(&mut claims, &warm);
    }

    /// Returns the slots whose entries no longer need to be retained for a handoff, and the subset that no peer has
    /// claimed.
    pub(crate) fn expire_retained(&self, now: Moment) -> (SlotSet, SlotSet) {
        self.claims.lock().expire_retained(now)
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use tokio::time::sleep;

    use super::*;
    use crate::ownership::table::CLAIM_WAIT;
    use crate::{testing::clock::TokioClock, types::HybridTime};

    /// A waiter that spins would starve the task that purges the slot.
    #[test]
    fn waiting_for_a_late_slot_yields_to_other_tasks() {
        let (done, is_done) = mpsc::channel();
        // Use a separate thread, because a task that never yields cannot be timed out on its own thread.
        thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
            let scenario = async {
                let (clock, term) = (TokioClock::new(), |number| Version::new(HybridTime::from_bits(number), 1));
                let (ownership, slot) =
                    (SlotOwnership::new(&"a".into()), Slot::all().next().into_iter().collect::<SlotSet>());
                ownership.gain(&slot, |_| None, term(1), clock.now(), false);
                let reconciled =
                    ownership.reconcile(&slot, &SlotSet::default(), (&"b".into(), clock.now()), term(2), clock.now());
                sleep(CLAIM_WAIT * 2).await;
                let first = slot.iter().next().map(|slot| ownership.wait_until_claimed(slot, &clock));
                let wait_for_claim = async {
                    if let Some(wait_for_claim) = first {
                        wait_for_claim.await;
                    }
                };
                let purge = async {
                    sleep(CLAIM_WAIT).await;
                    ownership.mark_purged(&slot);
                };
                tokio::join!(wait_for_claim, purge);
                reconciled.claimed.len()
            };
            done.send(runtime.ok().map(|runtime| runtime.block_on(scenario)))
        });
        assert_eq!(is_done.recv_timeout(Duration::from_secs(60)), Ok(Some(1)));
    }
}
