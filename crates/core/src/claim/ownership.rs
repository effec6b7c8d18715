//! [`SlotOwnership`]: which slots this node acts for, as all that it serves at once ask it.

mod holders;
mod locks;
mod reconcile;
mod windows;

use std::{
    collections::{BTreeMap, HashMap},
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
    handoff::{CONFIRM_WAIT, HANDOFF_LEN_MAX, Handoff},
    message::{ClaimResponse, SlotsClaim},
    outcomes::{ClaimProgress, ReconcileOutcome, ReleaseOutcome},
    slots::SlotPhase,
    table::ClaimTable,
};
use crate::{
    Clock, Moment, Version,
    placement::{SLOT_COUNT, Slot, SlotSet},
};

/// Beside a slot's phase: who had it before is asked for what this node doesn't have.
const WARMING: u8 = 8;

/// Beside it: the node acts, but has to hear others first (rule W5).
const BLOCKED: u8 = 16;

/// How often it is looked at again whether reads of a slot begin that should have: as often as its claim is.
const LATE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Which slots this node acts for.
///
/// A hit asks with one load of a byte. The bytes follow [`ClaimTable`], which knows the reasons, and are written under its lock
/// alone; so that nothing counts too early, what a step of the claims means for the stores is done before its byte is
/// written, where it gives the node a slot, and after, where it takes one away.
pub(crate) struct SlotOwnership {
    claims: Mutex<ClaimTable>,
    phases: Box<[AtomicU8]>,
    changed: watch::Sender<()>,
    /// When the last lease ends that came with a slot, in nanoseconds. After that a write needs no lock to find that none is left.
    last_lease_expiry: AtomicU64,
    /// There is something new to do for whoever sends claims and entries.
    pub(crate) work: Notify,
    /// Another node may grant by now what it refused.
    retry_requested: AtomicBool,
    handoffs: Mutex<HandoffQueue>,
    /// The most bytes of keys and values that one handoff pushes.
    pub(crate) handoff_len_max: AtomicUsize,
    /// Who did not answer the last claim.
    failures: Mutex<HashMap<Arc<str>, ContactFailure>>,
}

/// Why a member did not answer a claim or a question.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ContactFailure {
    /// It could not be asked.
    Unreachable,
    /// It did not answer in time, or something else.
    NoResponse,
}

/// What goes to who claimed it.
#[derive(Default)]
struct HandoffQueue {
    waiting: Vec<Handoff>,
    /// Some are on their way.
    is_sending: bool,
}

impl SlotOwnership {
    /// A node that acts for nothing yet.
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
            failures: Mutex::default(),
        }
    }

    #[inline]
    fn phase_byte(&self, slot: Slot) -> &AtomicU8 {
        &self.phases[usize::from(slot.number())]
    }

    /// Whether the node answers for a slot.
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

    /// Whether the node acts for a slot, though requests may still [wait](Self::start_reconciliation).
    pub(crate) fn holds(&self, slot: Slot) -> bool {
        self.phase_byte(slot).load(Ordering::Acquire) & !(WARMING | BLOCKED) == SlotPhase::Active as u8
    }

    /// Whether who had the slot before is asked for what this node doesn't have.
    #[inline]
    pub(crate) fn is_warming(&self, slot: Slot) -> bool {
        self.phase_byte(slot).load(Ordering::Acquire) & WARMING != 0
    }

    /// Whether the node acts for the slot and all that there is of it is in its store.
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

    /// These slots are still whole, though their owner was to be another: nobody has acted for them since this node did.
    pub(crate) fn mark_intact(&self, slots: &SlotSet) {
        self.claims.lock().mark_intact(slots);
    }

    /// The view changed: these are all that this node owns. Tells those that it begins to own: they are to be
    /// [gained](Self::gain) once the stores are rid of what they hold of them.
    pub(crate) fn lose_all_but(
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
        // Who asks for one of those in between waits.
        claims.block_requests(&gained);
        for slot in gained.iter() {
            self.phase_byte(slot).store(SlotPhase::Claiming as u8, Ordering::Release);
        }
        gained
    }

    /// This node owns these slots from now on, which others did before.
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

    /// Waits until it is known whether the node answers for a slot: [`CLAIM_WAIT`](super::table::CLAIM_WAIT) at most.
    pub(crate) async fn wait_until_claimed(&self, slot: Slot, clock: &dyn Clock) {
        while self.phase(slot) == SlotPhase::Claiming {
            let mut changed = self.changed.subscribe();
            let remaining = self.claims.lock().read_wait_deadline(slot).since(clock.now());
            if remaining.is_zero() {
                self.mark_late_claims(|_| false, clock.now());
                self.expire_reconciliation(clock.now());
            }
            if self.phase(slot) == SlotPhase::Claiming {
                // Told or not, it is looked at again. However late it is, reads don't begin before the stores are rid of what they held of
                // the slot, and who sees to that needs its turn.
                drop(timeout(remaining.max(LATE_POLL_INTERVAL), changed.changed()).await);
            }
        }
    }

    /// Waits until the node acts for a slot, or another does. Whether it does.
    pub(crate) async fn wait_until_active(&self, slot: Slot) -> bool {
        loop {
            let mut changed = self.changed.subscribe();
            match self.phase(slot) {
                SlotPhase::Active => return true,
                SlotPhase::Inactive | SlotPhase::GracePeriod => return false,
                // The sender is a field of this.
                SlotPhase::Claiming | SlotPhase::ReadOnly => drop(changed.changed().await),
            }
        }
    }

    /// Another node has this one's slots and knows that they are: claims that wait after a refusal are sent at once.
    pub(crate) fn retry_claims_now(&self) {
        self.retry_requested.store(true, Ordering::Release);
        self.work.notify_one();
    }

    /// Whether claims are to be [sent at once](Self::retry_claims_now).
    pub(crate) fn take_retry_request(&self) -> bool {
        self.retry_requested.swap(false, Ordering::AcqRel)
    }

    /// Tells of every change of the claims.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// The term under which the node acts for a slot, or did until its view gave it to another that has not claimed it.
    pub(crate) fn held_term(&self, slot: Slot) -> Option<Version> {
        self.claims.lock().held_term(slot)
    }

    /// Of these slots, those that the node still holds under these terms, and its view has not given to others.
    pub(crate) fn still_held(&self, slots: &[(Slot, Version)]) -> SlotSet {
        let claims = self.claims.lock();
        let is_held = |slot, term| claims.held_term(slot) == Some(term) && !claims.lost().contains(slot);
        slots.iter().filter(|(slot, term)| is_held(*slot, *term)).map(|(slot, _)| *slot).collect()
    }

    /// The term under which the node acted for a slot last, since it started.
    pub(crate) fn last_active_term(&self, slot: Slot) -> Version {
        self.claims.lock().last_active_term(slot)
    }

    /// All records of writes of these slots are here, each for as long as the node holds the slot under this term (rule B4).
    pub(crate) fn mark_recovered(&self, slots: &[(Slot, Version)]) {
        self.claims.lock().mark_recovered(slots);
    }

    /// There may be records of writes elsewhere, whatever was gathered.
    pub(crate) fn reset_recovered(&self) {
        self.claims.lock().reset_recovered();
    }

    /// The slots that the node acts for and has all records of.
    pub(crate) fn recovered(&self) -> SlotSet {
        let claims = self.claims.lock();
        claims.recovered().intersection(claims.served())
    }

    /// The slots that the node holds, each with its term, of which it does not have all records.
    pub(crate) fn unrecovered(&self) -> Vec<(Slot, Version)> {
        let claims = self.claims.lock();
        let slots = claims.held().difference(claims.recovered()).difference(claims.lost());
        slots.iter().filter_map(|slot| claims.held_term(slot).map(|term| (slot, term))).collect()
    }

    /// Whether the node acts for any of these slots, though requests may still wait for the stores.
    pub(crate) fn is_active_for_any(&self, slots: &SlotSet) -> bool {
        let claims = self.claims.lock();
        !claims.held().difference(claims.lost()).is_disjoint(slots)
    }

    /// Waits until it is so of the claims.
    pub(crate) async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        loop {
            let mut changed = self.changed.subscribe();
            // Not under the channel's lock: who tells of a change holds that of the claims.
            if condition(self) {
                return;
            }
            // The sender is a field of this.
            drop(changed.changed().await);
        }
    }

    /// Whether some slot is claimed that has not been had yet.
    pub(crate) fn is_claiming(&self) -> bool {
        self.claims.lock().is_claiming()
    }

    /// Whether some slot is claimed from somebody like that.
    pub(crate) fn is_claiming_from(&self, predicate: impl Fn(&str) -> bool) -> bool {
        self.claims.lock().is_claiming_from(predicate)
    }

    /// Whether some slot waits for who claims it, or its entries for being handed over.
    pub(crate) fn has_to_hand_over(&self) -> bool {
        // In this order: who claims the last slots has what goes with them waiting before the slots are not unclaimed any more.
        if !self.claims.lock().held().is_empty() {
            return true;
        }
        let handoffs = self.handoffs.lock();
        handoffs.is_sending || !handoffs.waiting.is_empty()
    }

    /// The slots that this node acts or acted for, and that nobody has claimed from it.
    pub(crate) fn unclaimed(&self) -> SlotSet {
        self.claims.lock().held().clone()
    }

    /// The slots that this node acted for until its view gave them to others, who have not claimed them.
    pub(crate) fn lost(&self) -> SlotSet {
        self.claims.lock().lost().clone()
    }

    /// The same, by the terms under which it acted for them.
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

    /// Since when this node is to own a slot, and when it heard from who had it, who could prove that, that it had stopped.
    pub(crate) fn takeover_times(&self, slot: Slot) -> (Moment, Option<Moment>) {
        self.claims.lock().takeover_times(slot)
    }

    /// Who released these slots could prove that it had them.
    pub(crate) fn mark_release_proven(&self, slots: &SlotSet, now: Moment) {
        self.claims.lock().mark_release_proven(slots, now);
    }

    /// This node is about to lose these slots, and nobody else acts for them before then.
    pub(crate) fn set_proven_until(&self, slots: &SlotSet, until: Moment) {
        self.claims.lock().set_proven_until(slots, until);
    }

    /// Until when it is known of a slot that this node lost that nobody else acts for it.
    pub(crate) fn proven_until(&self, slot: Slot) -> Moment {
        self.claims.lock().proven_until(slot)
    }

    /// Until when others may hold copies of a slot that were lent before this node had it.
    pub(crate) fn inherited_lease_expiry(&self, slot: Slot, now: Moment) -> Moment {
        if self.has_leases(now) { self.claims.lock().inherited_lease_expiry(slot) } else { Moment::default() }
    }

    fn has_leases(&self, now: Moment) -> bool {
        now.as_nanos() < self.last_lease_expiry.load(Ordering::Acquire)
    }

    /// Those of some slots of which others may still hold such copies, and for how long.
    pub(crate) fn inherited_leases(&self, slots: &SlotSet, now: Moment) -> (SlotSet, Duration) {
        if !self.has_leases(now) {
            return (SlotSet::default(), Duration::ZERO);
        }
        let (leased, until) = self.claims.lock().inherited_leases(slots, now);
        (leased, until.since(now))
    }

    /// Others may hold copies of these slots until then.
    pub(crate) fn inherit_leases(&self, slots: &SlotSet, until: Moment) {
        if !slots.is_empty() {
            self.claims.lock().inherit_leases(slots, until);
            self.last_lease_expiry.fetch_max(until.as_nanos(), Ordering::AcqRel);
        }
    }

    /// Another node's claim. It does not act for what it stops from here on; the stores are to be told. What it holds of it
    /// is to be handed over from then on, or once the claimer has confirmed.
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

    /// What is to be handed over by now, for who does it and then says so.
    pub(crate) fn take_handoffs(&self, now: Moment) -> Vec<Handoff> {
        let mut handoffs = self.handoffs.lock();
        let (due, wait) =
            std::mem::take(&mut handoffs.waiting).into_iter().partition(|handoff| handoff.starts_at <= now);
        handoffs.waiting = wait;
        let due: Vec<Handoff> = due;
        handoffs.is_sending |= !due.is_empty();
        due
    }

    /// Whether others have slots that are this node's own by its view.
    pub(crate) fn has_slots_to_claim_back(&self) -> bool {
        self.claims.lock().has_slots_to_claim_back()
    }

    /// Whether some slot has come for which the stores are not ready yet.
    pub(crate) fn has_unready_slots(&self) -> bool {
        let claims = self.claims.lock();
        !claims.held().difference(claims.lost()).difference(claims.served()).is_empty()
    }

    /// When time next brings something about, claims and handoffs apart.
    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        self.claims.lock().next_deadline()
    }

    /// Whether something waits to be handed over.
    pub(crate) fn has_handoffs(&self) -> bool {
        !self.handoffs.lock().waiting.is_empty()
    }

    /// What was taken has been handed over.
    pub(crate) fn finish_handoffs(&self) {
        self.handoffs.lock().is_sending = false;
        self.changed.send_replace(());
    }

    /// As [`ClaimTable::handle_confirm`]. The handoff begins now.
    pub(crate) fn handle_confirm(&self, claimer: &Arc<str>, term: Version, slots: &SlotSet) -> SlotSet {
        let confirmed = self.claims.lock().handle_confirm(claimer, term, slots);
        for handoff in &mut self.handoffs.lock().waiting {
            if handoff.to == *claimer && handoff.term == term {
                handoff.starts_at = Moment::default();
            }
        }
        self.work.notify_one();
        confirmed
    }

    /// Why a node did not answer the last claim; `None`: it did, or none was made yet.
    pub(crate) fn last_failure(&self, name: &str) -> Option<ContactFailure> {
        self.failures.lock().get(name).copied()
    }

    /// A claim of a node was answered, or was not.
    pub(crate) fn set_last_failure(&self, name: &Arc<str>, failure: Option<ContactFailure>) {
        let mut failures = self.failures.lock();
        match failure {
            Some(reason) => drop(failures.insert(name.clone(), reason)),
            None => drop(failures.remove(name)),
        }
    }

    /// What is to be asked of whom.
    pub(crate) fn claims_to_send(&self) -> Vec<(Arc<str>, SlotsClaim)> {
        self.claims.lock().claims_to_send()
    }

    /// `from` answered the claim of `term`. Those that the node may act for from now on are to be [shown](Self::publish_phases) once the
    /// stores have forgotten what is to be forgotten.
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

    /// What the claims say of these slots counts from now on.
    pub(crate) fn publish_phases(&self, slots: &SlotSet) {
        self.publish_locked(&mut self.claims.lock(), slots);
    }

    /// Reads begin of what has been claimed for long enough, or from who is gone (rule C4).
    pub(crate) fn mark_late_claims(&self, has_departed: impl Fn(&str) -> bool, now: Moment) {
        let mut claims = self.claims.lock();
        let late = claims.mark_late_claims(has_departed, now);
        self.publish_locked(&mut claims, &late);
    }

    /// Claims back what others have of what is this node's own (rule C5), once the stores are [clean](Self::mark_purged) of it.
    pub(crate) fn claim_back(&self, is_unreachable: impl Fn(&str) -> bool, term: Version, now: Moment) -> SlotSet {
        let mut claims = self.claims.lock();
        let claimed = claims.claim_back(is_unreachable, term, now);
        self.publish_locked(&mut claims, &claimed);
        claimed
    }

    /// Claims from `from` what that one acted for as well, unknown to this node (rule W5), once the stores are
    /// [clean](Self::mark_purged) of it. Nothing of it counts from here on. If there is any, the `suspect` slots are [renewed](ClaimTable::renew).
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
            reconciled.renewed = claims.renew(suspect, term);
            // The node still holds them, and can prove that when the next member answers.
            reconciled
                .renewed
                .for_each(|slot| self.phase_byte(slot).store(SlotPhase::Active as u8 | BLOCKED, Ordering::Release));
        }
        self.publish_locked(&mut claims, &reconciled.claimed);
        reconciled
    }

    /// The stores are rid of what they held of these slots.
    pub(crate) fn mark_purged(&self, slots: &SlotSet) {
        self.claims.lock().mark_purged(slots);
        self.work.notify_one();
    }

    /// The node does not answer any more for what it lost long enough ago though nobody has claimed it.
    pub(crate) fn expire_grace_periods(&self, now: Moment) -> SlotSet {
        let mut claims = self.claims.lock();
        let stopped = claims.expire_grace_periods(now);
        self.publish_locked(&mut claims, &stopped);
        stopped
    }

    /// Ends the windows that are over. When the last one is, `all_warm` is called before another begins.
    pub(crate) fn close_expired_windows(&self, now: Moment, all_warm: impl FnOnce()) {
        let mut claims = self.claims.lock();
        let warm = claims.close_expired_windows(now);
        if !warm.is_empty() && !claims.is_any_warming() {
            all_warm();
        }
        self.publish_locked(&mut claims, &warm);
    }

    /// Slots whose entries nobody will ask for any more, and which of them nobody has claimed yet.
    pub(crate) fn expire_retained(&self, now: Moment) -> (SlotSet, SlotSet) {
        self.claims.lock().expire_retained(now)
    }
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use std::{sync::mpsc, thread};

    use tokio::time::sleep;

    use super::{super::table::CLAIM_WAIT, *};
    use crate::{testing::clock::TokioClock, version::HybridTime};

    /// If it kept the processor nobody could make the stores rid of it.
    #[test]
    fn waiting_for_a_late_slot_yields_to_other_tasks() {
        let (done, is_done) = mpsc::channel();
        // One that never lets go of its thread can't be given up there.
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
