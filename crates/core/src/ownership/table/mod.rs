//! [`ClaimTable`] holds one node's state for every slot and batches claims for many slots into one message.
//!
//! It does no I/O. Callers feed it view changes, claims, responses and the current time, and it returns the affected
//! slots. Sending, waiting and retrying are up to the caller. The per-slot transitions are in `state.rs`.
//!
//! A transition [publishes](ClaimTable::publish) the new phases, unless its caller must first purge the stores.

mod activation;
mod messages;
mod previous_owners;
mod quorum;
mod reconcile;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use slab::Slab;

use super::{
    entry::{EXPIRED, PreviousOwnerTrust},
    node_names::{NodeId, NodeNames},
    phases::{PublishedPhases, SlotPhase},
    reconciliation::Reconciliation,
    retention::Retention,
    signals::ClaimSignals,
    slots::{PendingClaim, SlotStates},
    state::SlotRole,
};
use crate::{
    Moment, Version,
    placement::{Slot, SlotSet},
    types::QUIET_PERIOD,
};

/// How long after a claim the new owner may still take entries from the previous owner (H1).
pub(crate) const HANDOFF_TIME: Duration = Duration::from_secs(30);

/// How long reads wait for a reachable previous owner to answer a claim (C4).
///
/// Releasing a slot is cheap, but a busy node answers late. In a restart of five busy nodes, a 50 ms wait caused three
/// quarters of the reloads.
pub(crate) const CLAIM_WAIT: Duration = Duration::from_millis(500);

/// How long after losing a slot a node may [resume](ClaimTable::resume) it. Members that change together are seen in
/// different orders for a few rounds of gossip.
const RESUME_TIME: Duration = Duration::from_secs(2);

/// One node's claim state for every slot.
pub(crate) struct ClaimTable {
    pub(super) nodes: NodeNames,
    me: NodeId,
    pub(super) slots: SlotStates,
    /// The peers that must say which slots they served before this node answers requests.
    pub(crate) reconciliation: Reconciliation,
    /// The slots of each claim that has been sent and whose response has not been applied. It may be a release.
    pub(crate) in_flight: Slab<SlotSet>,
    /// Whether it is known that no lock was held when this node started.
    started_without_locks: bool,
    /// Whether every slot that nobody releases needs the consent of a quorum (Q2).
    needs_consent: bool,
    /// The slots that are about to be gained with their entries.
    returning: SlotSet,
    /// The lost slots that a view change is bringing back. It counts on no claim taking them meanwhile.
    reserved: SlotSet,
    pub(super) phases: PublishedPhases,
    pub(super) signals: Arc<ClaimSignals>,
}

impl ClaimTable {
    /// Creates a table with no active slots.
    pub(super) fn new(me: &Arc<str>) -> Self {
        let mut nodes = NodeNames::default();
        let me = nodes.id(me);
        Self {
            nodes,
            me,
            slots: SlotStates::default(),
            reconciliation: Reconciliation::default(),
            in_flight: Slab::new(),
            started_without_locks: false,
            needs_consent: false,
            returning: SlotSet::default(),
            reserved: SlotSet::default(),
            phases: PublishedPhases::default(),
            signals: Arc::default(),
        }
    }

    /// Makes the current phases of `slots` visible to requests.
    pub(crate) fn publish(&mut self, slots: &SlotSet) {
        if slots.is_empty() {
            return;
        }
        let is_reconciling = self.reconciliation.is_pending();
        self.slots.change_all(slots, |slots, entry| {
            entry.published = entry.phase();
            let is_blocked = is_reconciling && entry.published == SlotPhase::Active;
            self.phases.set(slots, entry.published, is_blocked);
        });
        self.signals.notify_all();
    }

    /// Blocks requests for `slots` until their phases are [published](Self::publish).
    fn block_requests(&mut self, slots: &SlotSet) {
        self.reserved.insert_all(&self.slots.lost.intersection(slots));
        self.slots.change_all(slots, |_, entry| entry.published = SlotPhase::Claiming);
    }

    /// Records that the stores have purged their entries for `slots`.
    pub(crate) fn mark_purged(&mut self, slots: &SlotSet) {
        self.slots.change_all(slots, |_, entry| entry.pending_purges = entry.pending_purges.saturating_sub(1));
        self.signals.notify_all();
    }

    /// Returns whether this node holds a slot, or may yet receive one.
    pub(super) fn holds_or_awaits_slots(&self) -> bool {
        !self.slots.held.is_empty() || !self.slots.claims.is_empty() || !self.in_flight.is_empty()
    }

    /// Returns the time at which reads of `slot` stop waiting for its claim or for reconciliation.
    pub(super) fn read_wait_deadline(&self, slot: Slot) -> Moment {
        let entry = self.slots.get(slot);
        match self.reconciliation.deadline() {
            Some(deadline) if entry.published == SlotPhase::Active => deadline,
            _ => entry.gained_at + CLAIM_WAIT,
        }
    }

    /// Declares that no lock has been granted so far, so this node need not wait for old locks to expire.
    pub(crate) fn assume_no_locks(&mut self) {
        self.started_without_locks = true;
        self.slots.change_all(&Slot::all().collect(), |_, entry| entry.quiet.until = EXPIRED);
    }

    /// Ends [`assume_no_locks`](Self::assume_no_locks), because a slot without an owner may now have had one before.
    pub(crate) fn expect_earlier_locks(&mut self) {
        self.started_without_locks = false;
    }

    /// Handles a view change by giving up every slot that is not `owned`.
    ///
    /// Returns the owned slots that this node is neither active for nor claiming. Their requests wait until the caller
    /// has purged them from the stores and [gained](Self::gain) them.
    ///
    /// Slots that a member has claimed from this node are excluded, because that member may have a newer view and need
    /// their entries. If it does not, they are [claimed back](Self::claim_back).
    pub(crate) fn lose_unowned_slots(
        &mut self,
        owned: &SlotSet,
        is_member: impl Fn(&str) -> bool,
        now: Moment,
        grace: Duration,
    ) -> SlotSet {
        self.lose(&Slot::all().collect::<SlotSet>().difference(owned), now, grace);
        let active = self.slots.active();
        let claimed = self.slots.claims.union_where(|_| true);
        let taken = self.slots.taken.union_where(|by| is_member(self.nodes.name_ref(*by)));
        let gained = owned.difference(&active).difference(&claimed).difference(&taken);
        self.block_requests(&gained);
        self.phases.set(&gained, SlotPhase::Claiming, false);
        gained
    }

    /// Handles a view change that assigns `slots` to peers. This node keeps serving reads until the slots are claimed
    /// or the grace period ends.
    pub(super) fn lose(&mut self, slots: &SlotSet, now: Moment, grace: Duration) {
        let is_starting = self.reconciliation.is_starting();
        self.slots.change_all(slots, |_, entry| {
            let was_active = entry.state.is_active();
            entry.state.on_lost(is_starting);
            entry.is_mine = false;
            // A slot that a starting node took without a release becomes idle instead, because it has served nothing.
            if was_active && matches!(entry.state.role(), SlotRole::Lost) {
                entry.retained = Some(Retention::Unclaimed { until: now + HANDOFF_TIME });
                // Stop serving reads at once if the slot's entries are waiting to be purged. They may be older than
                // writes that the previous owner acknowledged.
                let keeps_serving_reads = !grace.is_zero() && entry.pending_purges == 0;
                entry.grace_until = keeps_serving_reads.then(|| now + grace);
                entry.resumable_until = keeps_serving_reads.then(|| now + RESUME_TIME);
            }
        });
        self.publish(slots);
    }

    /// Serves the lost slots again that a view returns in time and before any claim. Their entries and locks are as
    /// good as if this node had skipped the view in between (W4).
    ///
    /// The slots get a new term, because writes and recoveries that saw the loss have stopped halfway.
    pub(crate) fn resume(&mut self, owned: &SlotSet, term: impl FnOnce() -> Version, now: Moment) {
        let resumable = self.slots.matching(&self.slots.lost, |entry| entry.is_resumable(now));
        let resumed = resumable.intersection(owned);
        if !resumed.is_empty() {
            let term = term();
            self.slots.change_all(&resumed, |_, entry| {
                entry.record_renewal(term);
                entry.state.resume(term);
                if entry.proven_until <= now {
                    // No proof covers the time since the loss, so strong groups and locks wait as for a new slot (C6).
                    entry.gained_at = now;
                    entry.proven_release = None;
                }
                entry.is_mine = true;
                entry.resumable_until = None;
                entry.stop_retaining();
            });
        }
        self.publish(&resumed);
    }

    /// Stops serving lost slots whose grace period ended without a claim, and returns them.
    pub(crate) fn expire_grace_periods(&mut self, now: Moment) -> SlotSet {
        let stopped = self.slots.grace_periods.union_where(|until| *until <= now);
        self.slots.change_all(&stopped, |_, entry| entry.grace_until = None);
        self.publish(&stopped);
        stopped
    }

    /// Makes this node the owner of `slots`. `previous` gives each slot's previous owner; this node's own name means an
    /// earlier incarnation.
    pub(crate) fn gain(
        &mut self,
        slots: &SlotSet,
        previous: impl Fn(Slot) -> Option<Arc<str>>,
        term: Version,
        now: Moment,
        is_first_claim: bool,
    ) {
        self.gain_unpublished(slots, previous, term, now, is_first_claim);
        self.publish(slots);
    }

    fn gain_unpublished(
        &mut self,
        slots: &SlotSet,
        previous: impl Fn(Slot) -> Option<Arc<str>>,
        term: Version,
        now: Moment,
        is_first_claim: bool,
    ) {
        let mut by_previous: BTreeMap<Option<NodeId>, SlotSet> = BTreeMap::new();
        for slot in slots.iter() {
            by_previous.entry(previous(slot).map(|name| self.nodes.id(&name))).or_default().insert(slot);
        }
        for (previous, slots) in by_previous {
            let may_be_unused = self.started_without_locks && previous.is_none();
            let target = match previous {
                // No node answers a claim on this node's own name, so it ends in a takeover, which asks for consent.
                None if self.needs_consent => Some(self.me),
                previous => previous,
            };
            self.slots.change_all(&slots, |_, entry| {
                // A slot that never had an owner cannot have locks if there were none at startup.
                let is_unused = may_be_unused && *entry.state.role() == SlotRole::Idle;
                entry.carry_over_distrust();
                entry.state.on_gained(target, term);
                entry.begin_acquisition(now);
                entry.stop_retaining();
                entry.is_mine = true;
                entry.is_first_claim = is_first_claim;
                entry.handoff_window = None;
                entry.quiet.until = entry.quiet.floor;
                if !is_unused {
                    entry.quiet.extend_to(now + QUIET_PERIOD);
                }
            });
        }
        let intact = self.returning.intersection(slots);
        self.returning.remove_all(slots);
        self.reserved.remove_all(slots);
        self.slots.change_all(&intact, |_, entry| entry.is_intact = true);
    }

    /// Records that the stores keep their entries of `slots`, which this node is about to [gain](Self::gain) before any
    /// peer has claimed them. It takes effect with the gain, because a claim may be answered at once.
    pub(crate) fn keep_intact(&mut self, slots: SlotSet) {
        self.returning = slots;
    }

    /// Returns whether any claim is pending, except for slots whose previous owner still considers itself the owner.
    pub(crate) fn is_claiming(&self) -> bool {
        self.is_claiming_from(|_| true)
    }

    /// Returns whether this node is waiting for a peer that matches `predicate` to release a slot. Polite claims, which
    /// let the peer keep the slot, do not count.
    pub(crate) fn is_claiming_from(&self, predicate: impl Fn(&str) -> bool) -> bool {
        let mut claims = self.slots.claims.iter().map(|(claim, _)| claim);
        claims.any(|claim| !claim.request.is_polite && predicate(self.nodes.name_ref(claim.from)))
    }

    /// Returns the slots whose pending claim matches `predicate`. Skips slots that a peer is allowed to keep, and
    /// slots whose old entries this node has yet to drop.
    fn slots_with_claim_where(&self, predicate: impl Fn(&PendingClaim, &str) -> bool) -> SlotSet {
        let waits = |claim: &PendingClaim| !claim.awaits_purge && !claim.request.is_polite;
        self.slots.claims.union_where(|claim| waits(claim) && predicate(claim, self.nodes.name_ref(claim.from)))
    }

    /// Allows reads of slots whose claim has waited for [`CLAIM_WAIT`] or whose previous owner has departed (C4).
    /// Returns those slots.
    pub(crate) fn mark_late_claims(&mut self, has_departed: impl Fn(&str) -> bool, now: Moment) -> SlotSet {
        let late = self.slots_with_claim_where(|claim, from| {
            !claim.is_late && (now >= claim.gained_at + CLAIM_WAIT || has_departed(from))
        });
        self.slots.change_all(&late, |_, entry| {
            entry.state.mark_late();
        });
        self.publish(&late);
        late
    }

    /// Claims back slots that this node owns in its view but that peers hold (C5).
    ///
    /// A reachable peer may keep the slots while it sees itself as their owner. Returns the slots of unreachable peers.
    /// This node claims those once it has [dropped their old entries](Self::mark_purged).
    pub(crate) fn claim_back(&mut self, is_unreachable: impl Fn(&str) -> bool, term: Version, now: Moment) -> SlotSet {
        let is_unreachable = |node: &NodeId| is_unreachable(self.nodes.name_ref(*node));
        let reachable = self.slots.taken.union_where(|by| !is_unreachable(by));
        // A peer that was allowed to keep a slot may have become unreachable. Claim that slot unconditionally.
        let deferred = self.slots.claims.union_where(|claim| claim.request.is_polite && is_unreachable(&claim.from));
        let unreachable = self.slots.taken.union_where(is_unreachable).union(&deferred);
        self.slots.change_all(&reachable, |_, entry| {
            if entry.state.is_released() {
                // Any distrust concerned the owner before this node, not the peer that it released the slot to.
                entry.trust = PreviousOwnerTrust::Trusted;
            }
            entry.state.claim_back(false, term);
            // The peer may keep the slot, and then needs the entries that are here or still arriving. So their proofs
            // stay until the slot returns.
            entry.gained_at = now;
            entry.is_intact = false;
            entry.is_first_claim = false;
        });
        self.slots.change_all(&unreachable, |_, entry| {
            // A peer that refused this node as a non-member may stay on this node's member list forever, so a claim
            // that deferred to it keeps the timeout of a first claim.
            if entry.state.deferred_to().is_none() {
                entry.is_first_claim = false;
            }
            entry.carry_over_distrust();
            entry.state.claim_back(true, term);
            entry.begin_acquisition(now);
            entry.stop_retaining();
            entry.handoff_window = None;
            entry.pending_purges += 1;
            entry.quiet.until = now + QUIET_PERIOD;
        });
        self.publish(&unreachable);
        unreachable
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        message::{ClaimResponse, SlotsClaim},
        ownership::outcomes::{ReconcileOutcome, ReleaseOutcome},
        placement::SLOT_COUNT,
        types::HybridTime,
    };

    fn version(number: u64) -> Version {
        Version::new(HybridTime::from_bits(number), 1)
    }

    fn name(name: &str) -> Arc<str> {
        name.into()
    }

    /// Assigns slots below `border` to `a` and the rest to `b`.
    fn owner(slot: Slot, border: u16) -> Arc<str> {
        name(if slot.number() < border { "a" } else { "b" })
    }

    fn claim_of(slots: SlotSet) -> SlotsClaim {
        SlotsClaim { term: version(5), last_active_term: Version::ZERO, redirected_by: None, is_polite: false, slots }
    }

    fn count(claims: &ClaimTable, phase: SlotPhase) -> usize {
        Slot::all().filter(|slot| claims.slots.get(*slot).phase() == phase).count()
    }

    fn change_view(claims: &mut ClaimTable, me: &str, from: Option<u16>, to: u16, term: u64) {
        let previous = |slot| from.map(|border| owner(slot, border));
        let owned = Slot::all().filter(|slot| *owner(*slot, to) == *me).collect();
        let gained = claims.lose_unowned_slots(&owned, |_| false, Moment::default(), Duration::ZERO);
        claims.gain(&gained, previous, version(term), Moment::default(), false);
        claims.publish(&Slot::all().collect());
    }

    #[test]
    fn moved_slots_are_claimed_in_one_message_and_others_are_unaffected() {
        let (mut a, mut b) = (ClaimTable::new(&name("a")), ClaimTable::new(&name("b")));
        change_view(&mut a, "a", None, SLOT_COUNT, 1);
        change_view(&mut b, "b", None, SLOT_COUNT, 1);
        assert_eq!((count(&a, SlotPhase::Active), count(&b, SlotPhase::Inactive)), (16_384, 16_384));

        change_view(&mut b, "b", Some(SLOT_COUNT), 10_000, 2);
        assert_eq!((count(&b, SlotPhase::Claiming), count(&b, SlotPhase::Inactive)), (6_384, 10_000));
        let requests = b.claims_to_send();
        let [(to, request)] = &requests[..] else { panic!("{requests:?}") };
        assert_eq!((&**to, request.slots.len()), ("a", 6_384));
        let ReleaseOutcome { responses, stopped, to_hand_off, .. } =
            a.handle_claim(&name("b"), request, Moment::default());
        assert!(
            matches!(&responses[..], [(slots, ClaimResponse::Released { was_active: true })] if slots.len() == 6_384)
        );
        assert_eq!((stopped.len(), to_hand_off.len()), (6_384, 6_384));
        assert_eq!((count(&a, SlotPhase::Active), count(&a, SlotPhase::Inactive)), (10_000, 6_384));
        let to = a.nodes.id(&name("b"));
        assert_eq!(*a.slots.get(Slot::new(SLOT_COUNT - 1).unwrap()).state.role(), SlotRole::Released { to });
        let answered = b.handle_response(&name("a"), request.term, responses, version(9), Moment::default());
        assert_eq!((answered.activated.len(), count(&b, SlotPhase::Active)), (6_384, 6_384));
        assert!(b.claims_to_send().is_empty());
    }

    #[test]
    fn entries_kept_through_a_refused_claim_are_purged_if_the_peer_has_served_the_slot() {
        let (mut a, mut b) = (ClaimTable::new(&name("a")), ClaimTable::new(&name("b")));
        change_view(&mut a, "a", None, SLOT_COUNT, 2);
        change_view(&mut a, "a", Some(SLOT_COUNT), 0, 3);
        change_view(&mut b, "b", Some(SLOT_COUNT), 0, 1);
        let late = b.claims_to_send().remove(0).1;
        a.keep_intact(Slot::all().collect());
        change_view(&mut a, "a", Some(0), SLOT_COUNT, 4);
        let refused = a.handle_claim(&name("b"), &late, Moment::default()).responses;
        assert!(matches!(&refused[..], [(_, ClaimResponse::Refused { .. })]), "{refused:?}");
        let released = vec![(Slot::all().collect(), ClaimResponse::Released { was_active: true })];
        let progress = a.handle_response(&name("b"), version(4), released, version(9), Moment::default());
        assert_eq!(progress.to_purge.len(), usize::from(SLOT_COUNT));
    }

    #[test]
    fn slot_that_is_being_regained_counts_as_held() {
        let mut a = ClaimTable::new(&name("a"));
        change_view(&mut a, "a", None, SLOT_COUNT, 1);
        change_view(&mut a, "a", Some(SLOT_COUNT), 0, 2);
        change_view(&mut a, "a", Some(0), 100, 3);
        assert_eq!(count(&a, SlotPhase::Claiming), 100);
        assert_eq!(a.held_and_in_transit(Moment::default()).0.len(), usize::from(SLOT_COUNT));
    }

    #[test]
    fn node_that_took_over_a_slot_that_was_being_regained_is_trusted() {
        let mut a = ClaimTable::new(&name("a"));
        let all: SlotSet = Slot::all().collect();
        change_view(&mut a, "a", None, SLOT_COUNT, 1);
        change_view(&mut a, "a", Some(SLOT_COUNT), 0, 2);
        change_view(&mut a, "a", Some(0), SLOT_COUNT, 3);
        let claim = SlotsClaim { term: version(4), ..a.claims_to_send().remove(0).1 };
        assert_eq!(a.handle_claim(&name("c"), &claim, Moment::default()).distrusted, all);
        a.gain(&all, |_| Some(name("c")), version(5), Moment::default(), false);
        let released = vec![(all.clone(), ClaimResponse::Released { was_active: true })];
        assert_eq!(a.handle_response(&name("c"), version(5), released, version(9), Moment::default()).activated, all);
        assert!(!all.iter().any(|slot| a.slots.get(slot).is_distrusted()));
    }

    #[test]
    fn slot_is_not_released_while_a_view_change_is_bringing_it_back() {
        let (mut a, mut b) = (ClaimTable::new(&name("a")), ClaimTable::new(&name("b")));
        change_view(&mut a, "a", None, SLOT_COUNT, 1);
        change_view(&mut a, "a", Some(SLOT_COUNT), 0, 2);
        change_view(&mut b, "b", Some(SLOT_COUNT), 0, 3);
        a.block_requests(&Slot::all().collect());
        // Meanwhile a reconciliation renews other slots, and the end of a grace period publishes these.
        a.renew(&SlotSet::default(), version(9));
        a.publish(&Slot::all().collect());
        let responses = a.handle_claim(&name("b"), &b.claims_to_send()[0].1, Moment::default()).responses;
        assert!(matches!(&responses[..], [(_, ClaimResponse::Refused { .. })]), "{responses:?}");
    }

    #[test]
    fn unanswered_claim_allows_reads_and_ends_if_the_owner_departed() {
        let mut b = ClaimTable::new(&name("b"));
        change_view(&mut b, "b", Some(SLOT_COUNT), 10_000, 2);
        let start = Moment::default();
        let wait = Duration::from_secs(1);
        assert!(b.mark_late_claims(|_| false, start + (CLAIM_WAIT - Duration::from_nanos(1))).is_empty());
        assert_eq!(
            (b.mark_late_claims(|_| false, start + CLAIM_WAIT).len(), count(&b, SlotPhase::ReadOnly)),
            (6_384, 6_384)
        );
        assert!(b.mark_late_claims(|_| false, start + CLAIM_WAIT).is_empty(), "late slots are reported only once");
        assert!(b.overdue(|_| None, wait, start + wait).is_empty());
        assert!(b.overdue(|_| Some(wait), wait, start + (wait - Duration::from_nanos(1))).is_empty());
        let (_, taken) = b.activate_unanswered_claims(&b.overdue(|_| Some(wait), wait, start + wait));
        assert_eq!((taken[0].1.len(), count(&b, SlotPhase::Active)), (6_384, 6_384));
    }

    #[test]
    fn reconcile_reclaims_only_slots_acquired_before_the_request() {
        let a = name("a");
        let mut b = ClaimTable::new(&name("b"));
        let c = name("c");
        let start = Moment::default();
        let none = SlotSet::default();
        change_view(&mut b, "b", Some(SLOT_COUNT), 10_000, 2);
        let [(_, request)] = &b.claims_to_send()[..] else { panic!("it claims from a") };
        let ReconcileOutcome { claimed: reclaimed, is_complete, .. } =
            b.reconcile(&request.slots, &none, (&c, start), version(3), start);
        assert_eq!((reclaimed.len(), is_complete), (0, false), "it is still claimed from a");
        assert!(
            b.reconcile(&request.slots, &none, (&a, start), version(3), start).is_complete,
            "the pending claim already goes to a"
        );

        let asked = start;
        let received_at = start + Duration::from_millis(1);
        let answers = vec![(request.slots.clone(), ClaimResponse::Released { was_active: true })];
        b.handle_response(&a, request.term, answers, version(9), received_at);
        let late = b.reconcile(&request.slots, &none, (&a, asked), version(10), received_at);
        assert_eq!((late.claimed.len(), late.is_complete), (0, true), "it was asked before it released them");
        let early = b.reconcile(&request.slots, &none, (&c, asked), version(10), received_at);
        assert_eq!((early.claimed.len(), early.is_premature), (0, true), "a may have got them from c meanwhile");
        let asked_again = received_at + Duration::from_millis(1);
        let ReconcileOutcome { claimed: reclaimed, is_complete, .. } =
            b.reconcile(&request.slots, &none, (&c, asked_again), version(10), asked_again);
        assert_eq!((reclaimed.len(), is_complete), (6_384, true));
    }

    #[test]
    fn claim_back_is_polite_unless_the_peer_is_unreachable() {
        let b = name("b");
        let slots: SlotSet = Slot::all().take(3).collect();
        let claim = claim_of(slots.clone());
        for (is_unreachable, is_polite) in [(false, true), (true, false)] {
            let mut a = ClaimTable::new(&name("a"));
            change_view(&mut a, "a", None, SLOT_COUNT, 1);
            a.slots.mark_release_proven(&slots, Moment::default(), Moment::default());
            a.handle_claim(&b, &claim, Moment::default());
            let now = Moment::default() + CLAIM_WAIT;
            let dirty = a.claim_back(|other| is_unreachable && other == "b", version(6), now);
            let entry = *a.slots.get(Slot::new(0).unwrap());
            assert_eq!(entry.gained_at, now);
            assert_eq!(entry.proven_release.is_some(), is_polite, "the proof lasts as long as the entries");
            assert_eq!(
                (dirty == slots, a.claims_to_send().is_empty()),
                (is_unreachable, is_unreachable),
                "not before the stores are clean"
            );
            assert_eq!(entry.phase(), if is_unreachable { SlotPhase::Claiming } else { SlotPhase::Inactive });
            a.mark_purged(&dirty);
            let requests = a.claims_to_send();
            assert!(
                matches!(&requests[..], [(to, asked)] if **to == *b && asked.is_polite == is_polite),
                "{requests:?}"
            );
        }
    }

    /// The caller decides later whether the locks sent with the release can be trusted.
    #[test]
    fn claimed_back_slot_grants_no_locks_until_its_locks_arrive() {
        let mut a = ClaimTable::new(&name("a"));
        let b = name("b");
        let slot = Slot::new(0).unwrap();
        let slots: SlotSet = [slot].into_iter().collect();
        let now = Moment::default() + 2 * QUIET_PERIOD;
        change_view(&mut a, "a", None, SLOT_COUNT, 1);
        let claim = claim_of(slots);
        a.handle_claim(&b, &claim, now);
        a.claim_back(|_| false, version(6), now);
        a.handle_response(
            &b,
            version(6),
            vec![(claim.slots, ClaimResponse::Released { was_active: true })],
            version(7),
            now,
        );
        assert_eq!((a.slots.get(slot).phase(), a.slots.get(slot).quiet.until), (SlotPhase::Active, now + QUIET_PERIOD));
    }

    /// Members that join, claim slots and leave must leave no per-slot state behind except a term.
    #[test]
    fn slots_with_different_histories_merge_into_one_state() {
        let mut a = ClaimTable::new(&name("a"));
        change_view(&mut a, "a", None, SLOT_COUNT, 1);
        change_view(&mut a, "a", Some(SLOT_COUNT), 0, 2);
        let mut now = Moment::default();
        for round in 0..50 {
            now = now + HANDOFF_TIME;
            let slots: SlotSet = Slot::all().skip(round).step_by(50).collect();
            a.slots.change_all(&slots, |_, entry| entry.leased_until = now);
            a.slots.mark_release_proven(&slots, now, now);
            let claim = claim_of(slots);
            assert_eq!(a.handle_claim(&name("b"), &claim, now).to_hand_off, claim.slots);
            let (forgotten, _) = a.slots.expire_retained(now + HANDOFF_TIME);
            a.mark_purged(&forgotten);
        }
        assert_eq!(a.slots.entries(&Slot::all().collect()).count(), 1);
    }

    /// Timers and requests keep querying the table in the steady state, so those queries must be cheap.
    #[test]
    fn idle_table_visits_no_slots() {
        let (mut a, mut b) = (ClaimTable::new(&name("a")), ClaimTable::new(&name("b")));
        change_view(&mut a, "a", None, SLOT_COUNT, 1);
        change_view(&mut b, "b", Some(SLOT_COUNT), 10_000, 2);
        let start = Moment::default();
        let [(_, request)] = &b.claims_to_send()[..] else { panic!("it claims from a") };
        let answers = a.handle_claim(&name("b"), request, start).responses;
        assert!(a.slots.has_slots_to_claim_back(), "a still owns the slots in its view");
        change_view(&mut a, "a", Some(SLOT_COUNT), 10_000, 3);
        b.handle_response(&name("a"), request.term, answers, version(9), start);
        b.slots.mark_recovered(&b.slots.held.iter().map(|slot| (slot, request.term)).collect::<Vec<_>>());
        let end = start + HANDOFF_TIME;
        assert_eq!((a.slots.next_deadline(), b.slots.next_deadline()), (Some(end), Some(end)));
        assert_eq!((a.slots.expire_retained(end).0.len(), b.close_expired_windows(end).len()), (6_384, 6_384));

        for claims in [&mut a, &mut b] {
            let visits = claims.slots.lookups.get();
            let later = end + HANDOFF_TIME;
            assert!(claims.mark_late_claims(|_| true, later).is_empty());
            assert!(claims.overdue(|_| Some(Duration::ZERO), Duration::ZERO, later).is_empty());
            assert!(claims.expire_grace_periods(later).is_empty() && claims.close_expired_windows(later).is_empty());
            assert!(
                claims.slots.expire_retained(later).0.is_empty()
                    && claims.claim_back(|_| true, version(20), later).is_empty()
            );
            assert!(
                claims.claims_to_send().is_empty() && !claims.is_claiming() && !claims.slots.has_slots_to_claim_back()
            );
            assert!(
                claims.slots.lost.is_empty()
                    && !claims.slots.held.is_empty()
                    && claims.slots.handoff_windows.is_empty()
            );
            assert_eq!((claims.slots.next_deadline(), claims.slots.lookups.get() - visits), (None, 0));
        }
        assert_eq!(b.slots.recovered, b.slots.held);
    }
}
