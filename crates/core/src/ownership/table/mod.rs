//! [`ClaimTable`] holds one node's state for every slot and batches claims for many slots into one message.
//!
//! It does no I/O. Callers feed it view changes, claims, responses and the current time, and it returns the affected
//! slots. Sending, waiting and retrying are up to the caller. The per-slot transitions are in `state.rs`.

mod holders;
mod messages;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use slab::Slab;

use super::{
    node_names::NodeNames,
    outcomes::ReconcileOutcome,
    reconciliation::Reconciliation,
    slots::{PendingClaim, SlotEntry, SlotPhase, SlotStates},
    state::{NodeId, SlotRole},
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
    pub(super) reconciliation: Reconciliation,
    /// The slots of each claim that has been sent and whose response has not been applied. It may be a release.
    pub(super) in_flight: Slab<SlotSet>,
    /// Whether it is known that no lock was held when this node started.
    started_without_locks: bool,
    /// Whether every slot that nobody releases needs the consent of a quorum (Q2).
    pub(super) needs_consent: bool,
    /// The slots that are about to be gained with their entries.
    returning: SlotSet,
    /// The lost slots that a view change is bringing back. It counts on no claim taking them meanwhile.
    reserved: SlotSet,
}

impl ClaimTable {
    /// Creates a table with no active slots.
    pub(crate) fn new(me: &Arc<str>) -> Self {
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
        }
    }

    #[cfg(test)]
    pub(crate) fn phase(&self, slot: Slot) -> SlotPhase {
        self.slots.get(slot).phase()
    }

    /// Makes the current phases of `slots` visible to requests.
    ///
    /// The callback runs once for each set of slots in the same state. It receives the set, its phase, and whether
    /// misses should try the previous owner first.
    pub(crate) fn publish(&mut self, slots: &SlotSet, on_publish: impl Fn(&SlotSet, SlotPhase, bool)) {
        self.slots.change_all(slots, |slots, entry| {
            entry.published = entry.phase();
            on_publish(slots, entry.published, entry.open_window().is_some());
        });
    }

    /// Blocks requests for `slots` until their phases are [published](Self::publish).
    pub(crate) fn block_requests(&mut self, slots: &SlotSet) {
        self.reserved = self.reserved.union(&self.slots.lost.intersection(slots));
        self.slots.change_all(slots, |_, entry| entry.published = SlotPhase::Claiming);
    }

    /// Returns the slots whose published phase is active.
    pub(crate) fn served(&self) -> &SlotSet {
        &self.slots.served
    }

    /// Returns the peer that may hold `slot`, if this node is not active for it.
    pub(crate) fn likely_holder(&self, slot: Slot) -> Option<Arc<str>> {
        match self.slots.get(slot).state.role() {
            SlotRole::Released { to } | SlotRole::GaveUp { to: Some(to), .. } => Some(self.nodes.name(*to)),
            SlotRole::Claiming(claim) if claim.is_polite => Some(self.nodes.name(claim.from)),
            _ => None,
        }
    }

    /// Returns the term under which this node holds `slot`. A slot lost in a view change stays held until a peer claims
    /// it.
    pub(crate) fn held_term(&self, slot: Slot) -> Option<Version> {
        self.slots.get(slot).held_term()
    }

    /// Returns the last term under which this incarnation was active for `slot`.
    pub(crate) fn last_active_term(&self, slot: Slot) -> Version {
        self.slots.get(slot).state.last_active_term()
    }

    /// Returns the slots that this node is or was active for and that no peer has claimed.
    pub(crate) fn held(&self) -> &SlotSet {
        &self.slots.held
    }

    /// Returns whether this node holds a slot, or may yet receive one.
    pub(crate) fn holds_or_awaits_slots(&self) -> bool {
        !self.slots.held.is_empty() || !self.slots.claims.is_empty() || !self.in_flight.is_empty()
    }

    /// Notes that all write-behind records of `slots` have been recovered. This stays true for a slot while the node
    /// holds it under the given term (B4).
    pub(crate) fn mark_recovered(&mut self, slots: &[(Slot, Version)]) {
        let mut by_term: BTreeMap<Version, SlotSet> = BTreeMap::new();
        slots.iter().for_each(|(slot, term)| by_term.entry(*term).or_default().insert(*slot));
        for (term, slots) in by_term {
            self.slots.change_all(&slots, |_, entry| entry.recovered_term = term);
        }
    }

    /// Marks every slot as needing recovery again, because peers may hold more write-behind records.
    pub(crate) fn reset_recovered(&mut self) {
        let recorded = self.slots.recovered.clone();
        self.slots.change_all(&recorded, |_, entry| entry.recovered_term = Version::ZERO);
    }

    /// Returns the held slots whose write-behind records have all been recovered.
    pub(crate) fn recovered(&self) -> &SlotSet {
        &self.slots.recovered
    }

    /// Returns the time at which reads of `slot` stop waiting for its claim or for reconciliation.
    pub(crate) fn read_wait_deadline(&self, slot: Slot) -> Moment {
        let entry = self.slots.get(slot);
        let deadline = self.reconciliation.deadline().filter(|_| entry.published == SlotPhase::Active);
        deadline.unwrap_or(entry.gained_at + CLAIM_WAIT)
    }

    /// Returns whether the previous owner of `slot` was active for it at the same time as this node.
    pub(crate) fn is_split(&self, slot: Slot) -> bool {
        self.slots.get(slot).is_split
    }

    /// Returns when this node gained `slot` and when the previous owner released it. The second time is `None` unless
    /// the membership registry had confirmed that node as the owner.
    pub(crate) fn takeover_times(&self, slot: Slot) -> (Moment, Option<Moment>) {
        let entry = self.slots.get(slot);
        (entry.gained_at, entry.proven_release_at)
    }

    /// Records that the membership registry had confirmed the node that released `slots` as their owner.
    pub(crate) fn mark_release_proven(&mut self, slots: &SlotSet, now: Moment) {
        self.slots.change_all(slots, |_, entry| entry.proven_release_at = Some(now));
    }

    /// Records, just before this node loses `slots`, that no other node can be active for them before `until`.
    pub(crate) fn set_proven_until(&mut self, slots: &SlotSet, until: Moment) {
        self.slots.change_all(slots, |_, entry| entry.proven_until = until);
    }

    /// Returns the time until which no other node can be active for a slot that this node lost.
    pub(crate) fn proven_until(&self, slot: Slot) -> Moment {
        self.slots.get(slot).proven_until
    }

    /// Returns when this node may start granting locks in `slot`. Until then, clients may still hold locks from an
    /// earlier owner. `Moment::default()` means that there is no wait.
    pub(crate) fn quiet_until(&self, slot: Slot) -> Moment {
        self.slots.get(slot).quiet_until
    }

    /// Stops waiting for the previous owner's locks in `slots` to expire, because it has now listed them. A wait that
    /// began before the claim still applies.
    pub(crate) fn cancel_quiet(&mut self, slots: &SlotSet) {
        self.slots.change_all(slots, |_, entry| entry.quiet_until = entry.quiet_before);
    }

    /// Returns those of `slots` in which this node may not grant locks yet, and when the longest wait ends.
    pub(crate) fn quiet_slots(&self, slots: &SlotSet, now: Moment) -> (SlotSet, Moment) {
        self.filter_unexpired(slots, now, |entry| entry.quiet_until)
    }

    /// Prevents locks in `slots` from being granted before `until`.
    pub(crate) fn extend_quiet(&mut self, slots: &SlotSet, until: Moment) {
        self.slots.change_all(slots, |_, entry| entry.quiet_until = entry.quiet_until.max(until));
    }

    /// Lets this node grant locks from `until` at the latest, in the slots that nobody released to it. The caller must
    /// know that all locks from earlier owners expire by then.
    pub(crate) fn shorten_quiet(&mut self, until: Moment, now: Moment) {
        let (held, until) = (self.slots.held.clone(), if until <= now { Moment::default() } else { until });
        self.slots.change_all(&held, |_, entry| {
            if matches!(entry.state.role(), SlotRole::Active { unilateral: true }) {
                entry.quiet_until = entry.quiet_until.min(until);
            }
        });
    }

    /// Declares that no lock has been granted so far, so this node need not wait for old locks to expire.
    pub(crate) fn assume_no_locks(&mut self) {
        self.started_without_locks = true;
        self.slots.change_all(&Slot::all().collect(), |_, entry| entry.quiet_until = Moment::default());
    }

    /// Ends [`assume_no_locks`](Self::assume_no_locks), because a slot without an owner may now have had one before.
    pub(crate) fn expect_earlier_locks(&mut self) {
        self.started_without_locks = false;
    }

    /// Returns when the leases that earlier owners granted for `slot` expire.
    pub(crate) fn inherited_lease_expiry(&self, slot: Slot) -> Moment {
        self.slots.get(slot).leased_until
    }

    /// Returns the subset of `slots` with unexpired leases from earlier owners, and the latest expiry.
    pub(crate) fn inherited_leases(&self, slots: &SlotSet, now: Moment) -> (SlotSet, Moment) {
        self.filter_unexpired(slots, now, |entry| entry.leased_until)
    }

    /// Returns the subset of `slots` whose `until` is still in the future, and the latest such time.
    fn filter_unexpired(
        &self,
        slots: &SlotSet,
        now: Moment,
        until: impl Fn(&SlotEntry) -> Moment,
    ) -> (SlotSet, Moment) {
        let unexpired =
            self.slots.entries(slots).map(|(entry, slots)| (until(entry), slots)).filter(|(until, _)| now < *until);
        unexpired.fold((SlotSet::default(), now), |(all, last), (until, slots)| (all.union(&slots), last.max(until)))
    }

    /// Records that peers may hold hot copies from `slots` up to `until`.
    pub(crate) fn inherit_leases(&mut self, slots: &SlotSet, until: Moment) {
        self.slots.change_all(slots, |_, entry| entry.leased_until = entry.leased_until.max(until));
    }

    /// Handles a view change that assigns `slots` to peers. This node keeps serving reads until the slots are claimed
    /// or the grace period ends.
    pub(crate) fn lose(&mut self, slots: &SlotSet, now: Moment, grace: Duration) {
        let is_new = self.reconciliation.is_starting();
        self.slots.change_all(slots, |_, entry| {
            let acted = matches!(entry.state.role(), SlotRole::Active { .. });
            entry.state.on_lost(is_new);
            entry.is_mine = false;
            if acted && matches!(entry.state.role(), SlotRole::Lost) {
                entry.retained = Some((Version::ZERO, now + HANDOFF_TIME));
                // Stop serving reads at once if the slot's entries are waiting to be purged. They may be older than
                // writes that the previous owner acknowledged.
                entry.grace_until = (!grace.is_zero() && entry.pending_purges == 0).then(|| now + grace);
                entry.resumable_until = entry.grace_until.map_or(Moment::default(), |_| now + RESUME_TIME);
            }
        });
    }

    /// Serves the lost slots again that a view returns in time and before any claim, and returns them. Their entries
    /// and locks are as good as if this node had skipped the view in between (W4).
    ///
    /// The slots get a new term, because writes and recoveries that saw the loss have stopped halfway.
    pub(crate) fn resume(
        &mut self,
        is_owned: impl Fn(Slot) -> bool,
        term: impl FnOnce() -> Version,
        now: Moment,
    ) -> SlotSet {
        let clean =
            self.slots.matching(&self.slots.lost, |entry| now < entry.resumable_until && entry.pending_purges == 0);
        let resumed: SlotSet = clean.iter().filter(|slot| is_owned(*slot)).collect();
        if !resumed.is_empty() {
            let term = term();
            self.slots.change_all(&resumed, |_, entry| {
                entry.renewal = Some((term, entry.acquired_term()));
                entry.state.resume(term);
                if entry.proven_until <= now {
                    // No proof covers the time since the loss, so strong groups and locks wait as for a new slot (C6).
                    (entry.gained_at, entry.proven_release_at) = (now, None);
                }
                (entry.is_mine, entry.retained, entry.grace_until) = (true, None, None);
                entry.resumable_until = Moment::default();
            });
        }
        resumed
    }

    /// Returns the slots that this node owns in its view but is neither active for nor claiming. The caller must purge
    /// them from the stores and then [gain](Self::gain) them.
    ///
    /// Slots that a member has claimed from this node are excluded, because that member may have a newer view and need
    /// their entries. If it does not, they are [claimed back](Self::claim_back).
    pub(crate) fn slots_to_gain(&self, owned: &SlotSet, is_member: impl Fn(&str) -> bool) -> SlotSet {
        let active = self.slots.held.difference(&self.slots.lost);
        let taken = self.slots.taken.union_where(|by| is_member(self.nodes.name_ref(*by)));
        owned.difference(&active).difference(&self.slots.claims.union_where(|_| true)).difference(&taken)
    }

    /// Stops serving lost slots whose grace period ended without a claim, and returns them.
    pub(crate) fn expire_grace_periods(&mut self, now: Moment) -> SlotSet {
        let stopped = self.slots.grace_periods.union_where(|until| *until <= now);
        self.slots.change_all(&stopped, |_, entry| entry.grace_until = None);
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
        is_first: bool,
    ) {
        let mut by_previous: BTreeMap<Option<NodeId>, SlotSet> = BTreeMap::new();
        for slot in slots.iter() {
            by_previous.entry(previous(slot).map(|name| self.nodes.id(&name))).or_default().insert(slot);
        }
        for (previous, slots) in by_previous {
            let may_be_unused = self.started_without_locks && previous.is_none();
            self.slots.change_all(&slots, |_, entry| {
                // A slot that never had an owner cannot have locks if there were none at startup.
                let is_unused = may_be_unused && *entry.state.role() == SlotRole::Idle;
                let quiet = if is_unused { Moment::default() } else { now + QUIET_PERIOD };
                entry.is_intact = false;
                entry.carry_over_distrust();
                // Nobody answers a claim on this node's own name, so it ends in a takeover.
                entry.state.on_gained(previous.or(self.needs_consent.then_some(self.me)), term);
                (entry.is_mine, entry.gained_at, entry.is_first, entry.handoff_window) = (true, now, is_first, None);
                (entry.retained, entry.grace_until, entry.proven_release_at) = (None, None, None);
                (entry.quiet_until, entry.proven_until) = (quiet.max(entry.quiet_before), Moment::default());
            });
        }
        let intact = self.returning.intersection(slots);
        (self.returning, self.reserved) = (self.returning.difference(slots), self.reserved.difference(slots));
        self.slots.change_all(&intact, |_, entry| entry.is_intact = true);
    }

    /// Records that the stores keep their entries of `slots`, which this node is about to [gain](Self::gain) before any
    /// peer has claimed them. It takes effect with the gain, because a claim may be answered at once.
    pub(crate) fn keep_intact(&mut self, slots: SlotSet) {
        self.returning = slots;
    }

    /// Handles a peer's report that it may have been active for `slots` too.
    ///
    /// This node claims them from the peer once the stores are [clean](Self::mark_purged). A
    /// [starting](Reconciliation::is_starting) node instead leaves them to the peer for as long as the peer's view
    /// assigns them to it.
    pub(crate) fn reconcile(
        &mut self,
        slots: &SlotSet,
        (from, asked): (&Arc<str>, Moment),
        term: Version,
        now: Moment,
    ) -> ReconcileOutcome {
        let (from, is_starting) = (self.nodes.id(from), self.reconciliation.is_starting());
        let (mut reclaimed, mut is_complete, mut is_premature) = (SlotSet::default(), true, false);
        let names = &self.nodes;
        self.slots.change_all(slots, |slots, entry| {
            // The slot arrived after the request was sent, so the report may be stale. It came either from this peer or
            // through a third node; in the second case the peer must be asked again.
            if let Some(window) = entry.handoff().filter(|window| window.until >= asked + HANDOFF_TIME) {
                (is_complete, is_premature) = (is_complete && window.from == from, is_premature || window.from != from);
                return;
            }
            // When several nodes start together, the one with the smallest name keeps the slots.
            let is_left_later =
                entry.state.deferred_to().is_some_and(|other| names.name_ref(from) < names.name_ref(other));
            if entry.state.on_contested(from, is_starting, is_starting && is_left_later, term) {
                (entry.gained_at, entry.is_first, entry.handoff_window) = (now, false, None);
                entry.pending_purges += 1;
                (entry.is_split, entry.distrust_heir, entry.is_intact) = (!is_starting, None, false);
                (entry.proven_release_at, entry.proven_until) = (None, Moment::default());
                (entry.quiet_until, entry.quiet_before) = (now + QUIET_PERIOD, entry.quiet_until);
                reclaimed = reclaimed.union(slots);
            }
            let is_known = entry.state.expects_slot_at(from);
            is_complete &= is_known;
            is_premature |= !is_known && entry.state.is_claiming();
        });
        ReconcileOutcome { claimed: reclaimed, renewed: SlotSet::default(), is_complete, is_premature }
    }

    /// Records that the stores have purged their entries for `slots`.
    pub(crate) fn mark_purged(&mut self, slots: &SlotSet) {
        self.slots.change_all(slots, |_, entry| entry.pending_purges = entry.pending_purges.saturating_sub(1));
    }

    /// Returns the slots that this node lost in a view change and that no peer has claimed yet.
    pub(crate) fn lost(&self) -> &SlotSet {
        &self.slots.lost
    }

    /// Returns the [lost](Self::lost) slots, grouped by the term under which this node was active for them.
    pub(crate) fn lost_by_term(&self) -> BTreeMap<Version, SlotSet> {
        let mut by_term: BTreeMap<Version, SlotSet> = BTreeMap::new();
        for (entry, slots) in self.slots.entries(&self.slots.lost) {
            let merged = by_term.entry(entry.acquired_term()).or_default();
            *merged = merged.union(&slots);
        }
        by_term
    }

    /// Returns whether any claim is pending, except for slots whose holder still considers itself their owner.
    pub(crate) fn is_claiming(&self) -> bool {
        self.is_claiming_from(|_| true)
    }

    /// Returns the slots with a pending claim, except those that this node is leaving to the requester for now.
    pub(crate) fn claimed_from_others(&self, requester: &str) -> SlotSet {
        self.slots
            .claims
            .union_where(|claim| !(claim.request.is_polite && **self.nodes.name_ref(claim.from) == *requester))
    }

    /// Returns whether this node is waiting for a peer that matches `predicate` to release a slot. Polite claims, which
    /// let the peer keep the slot, do not count.
    pub(crate) fn is_claiming_from(&self, predicate: impl Fn(&str) -> bool) -> bool {
        let mut claims = self.slots.claims.iter().map(|(claim, _)| claim);
        claims.any(|claim| !claim.request.is_polite && predicate(self.nodes.name_ref(claim.from)))
    }

    /// Returns whether peers hold slots that this node owns in its view and therefore has to claim back (C5).
    pub(crate) fn has_slots_to_claim_back(&self) -> bool {
        !self.slots.taken.is_empty() || self.slots.claims.iter().any(|(claim, _)| claim.request.is_polite)
    }

    /// Returns the next time a slot's timer expires, not counting claim timeouts.
    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        self.slots.next_deadline()
    }

    /// Stops retaining entries for slots whose handoff window has ended.
    ///
    /// Returns the slots to purge and [mark clean](Self::mark_purged) before they can be claimed again, and the subset
    /// that no peer has claimed. For that subset this node may hold the only copy.
    pub(crate) fn expire_retained(&mut self, now: Moment) -> (SlotSet, SlotSet) {
        let expired = self.slots.retained.union_where(|until| *until <= now);
        let mut forgotten = SlotSet::default();
        self.slots.change_all(&expired, |slots, entry| {
            (entry.retained, entry.is_pushing, entry.delays_return) = (None, false, false);
            if entry.phase() != SlotPhase::Active {
                forgotten = forgotten.union(slots);
                entry.pending_purges += 1;
            }
            // Keep the history of a slot that this node owns in its view: the time it was gained is still needed.
            if !entry.is_mine && matches!(entry.state.role(), SlotRole::Released { .. }) {
                entry.clear_history(now);
            }
        });
        let unclaimed = forgotten.intersection(&self.slots.lost);
        (forgotten, unclaimed)
    }

    /// Returns the slots whose pending claim matches `predicate`. Skips slots that their holder is allowed to keep, and
    /// slots whose old entries this node has yet to drop.
    pub(super) fn slots_with_claim_where(&self, predicate: impl Fn(&PendingClaim, &str) -> bool) -> SlotSet {
        let waits = |claim: &PendingClaim| !claim.is_dirty && !claim.request.is_polite;
        self.slots.claims.union_where(|claim| waits(claim) && predicate(claim, self.nodes.name_ref(claim.from)))
    }

    /// Allows reads of slots whose claim has waited for [`CLAIM_WAIT`] or whose previous owner has departed. Returns
    /// those slots.
    pub(crate) fn mark_late_claims(&mut self, has_departed: impl Fn(&str) -> bool, now: Moment) -> SlotSet {
        let late = self.slots_with_claim_where(|claim, from| {
            !claim.is_late && (now >= claim.gained_at + CLAIM_WAIT || has_departed(from))
        });
        self.slots.change_all(&late, |_, entry| {
            entry.state.mark_late();
        });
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
        let was_asked = |claim: &PendingClaim| claim.request.is_polite && is_unreachable(&claim.from);
        let unreachable = self.slots.taken.union_where(is_unreachable).union(&self.slots.claims.union_where(was_asked));
        self.slots.change_all(&reachable, |_, entry| {
            entry.is_split &= !matches!(entry.state.role(), SlotRole::Released { .. });
            entry.state.claim_back(false, term);
            (entry.is_first, entry.is_intact) = (false, false);
            // Another node has held the slot in between, so the old proofs no longer apply.
            (entry.gained_at, entry.proven_release_at, entry.proven_until) = (now, None, Moment::default());
        });
        self.slots.change_all(&unreachable, |_, entry| {
            // If the peer refused this node as a non-member, it may stay on this node's member list forever.
            entry.is_first &= entry.state.deferred_to().is_some();
            entry.carry_over_distrust();
            entry.state.claim_back(true, term);
            (entry.gained_at, entry.retained, entry.handoff_window, entry.grace_until) = (now, None, None, None);
            entry.pending_purges += 1;
            entry.is_intact = false;
            (entry.proven_release_at, entry.proven_until) = (None, Moment::default());
            entry.quiet_until = now + QUIET_PERIOD;
        });
        unreachable
    }

    /// Returns a string that distinguishes slot states that can behave differently. Times are rounded to 100 ms.
    #[cfg(test)]
    pub(crate) fn fingerprint(&self, slot: Slot, now: Moment) -> String {
        let entry = self.slots.get(slot);
        let SlotEntry {
            state,
            gained_at,
            is_first,
            handoff_window,
            pending_purges,
            grace_until: grace,
            leased_until,
            retained,
            ..
        } = entry;
        let tenths = |time: Duration| (time.as_millis() + 50) / 100;
        let claimed_for = state.pending_request().map(|_| tenths(now.since(*gained_at)).min(10));
        let grace = grace.map(|until| tenths(until.since(now)));
        let (handoff_window, retained) = (handoff_window.map(|window| window.from), retained.map(|(term, _)| term));
        format!(
            "{state:?}{claimed_for:?}{is_first}{pending_purges}{grace:?}{handoff_window:?}{retained:?}{}",
            tenths(leased_until.since(now))
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        message::{ClaimResponse, SlotsClaim},
        ownership::outcomes::ReleaseOutcome,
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

    fn count(claims: &ClaimTable, phase: SlotPhase) -> usize {
        Slot::all().filter(|slot| claims.phase(*slot) == phase).count()
    }

    fn change_view(claims: &mut ClaimTable, me: &str, from: Option<u16>, to: u16, term: u64) {
        let previous = |slot| from.map(|border| owner(slot, border));
        let (owned, others): (Vec<Slot>, Vec<Slot>) = Slot::all().partition(|slot| *owner(*slot, to) == *me);
        claims.lose(&others.into_iter().collect(), Moment::default(), Duration::ZERO);
        let gained = claims.slots_to_gain(&owned.into_iter().collect(), |_| false);
        claims.gain(&gained, previous, version(term), Moment::default(), false);
        claims.publish(&Slot::all().collect(), |_, _, _| ());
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
        assert_eq!(a.likely_holder(Slot::new(SLOT_COUNT - 1).unwrap()), Some(name("b")));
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
        let (mut a, all): (_, SlotSet) = (ClaimTable::new(&name("a")), Slot::all().collect());
        change_view(&mut a, "a", None, SLOT_COUNT, 1);
        change_view(&mut a, "a", Some(SLOT_COUNT), 0, 2);
        change_view(&mut a, "a", Some(0), SLOT_COUNT, 3);
        let claim = SlotsClaim { term: version(4), ..a.claims_to_send().remove(0).1 };
        assert_eq!(a.handle_claim(&name("c"), &claim, Moment::default()).distrusted, all);
        a.gain(&all, |_| Some(name("c")), version(5), Moment::default(), false);
        let released = vec![(all.clone(), ClaimResponse::Released { was_active: true })];
        assert_eq!(a.handle_response(&name("c"), version(5), released, version(9), Moment::default()).activated, all);
        assert!(!all.iter().any(|slot| a.is_split(slot)));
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
        a.publish(&Slot::all().collect(), |_, _, _| ());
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
        assert_eq!(
            (b.give_up(&b.overdue(|_| Some(wait), wait, start + wait)).len(), count(&b, SlotPhase::Active)),
            (6_384, 6_384)
        );
    }

    #[test]
    fn reconcile_reclaims_only_slots_acquired_before_the_request() {
        let (a, mut b, c) = (name("a"), ClaimTable::new(&name("b")), name("c"));
        let start = Moment::default();
        change_view(&mut b, "b", Some(SLOT_COUNT), 10_000, 2);
        let [(_, request)] = &b.claims_to_send()[..] else { panic!("it claims from a") };
        let ReconcileOutcome { claimed: reclaimed, is_complete, .. } =
            b.reconcile(&request.slots, (&c, start), version(3), start);
        assert_eq!((reclaimed.len(), is_complete), (0, false), "it is still claimed from a");
        assert!(
            b.reconcile(&request.slots, (&a, start), version(3), start).is_complete,
            "the pending claim already goes to a"
        );

        let (asked, received_at) = (start, start + Duration::from_millis(1));
        let answers = vec![(request.slots.clone(), ClaimResponse::Released { was_active: true })];
        b.handle_response(&a, request.term, answers, version(9), received_at);
        let late = b.reconcile(&request.slots, (&a, asked), version(10), received_at);
        assert_eq!((late.claimed.len(), late.is_complete), (0, true), "it was asked before it released them");
        let early = b.reconcile(&request.slots, (&c, asked), version(10), received_at);
        assert_eq!((early.claimed.len(), early.is_premature), (0, true), "a may have got them from c meanwhile");
        let asked_again = received_at + Duration::from_millis(1);
        let ReconcileOutcome { claimed: reclaimed, is_complete, .. } =
            b.reconcile(&request.slots, (&c, asked_again), version(10), asked_again);
        assert_eq!((reclaimed.len(), is_complete), (6_384, true));
    }

    #[test]
    fn claim_back_is_polite_unless_the_holder_is_unreachable() {
        let b = name("b");
        let slots: SlotSet = Slot::all().take(3).collect();
        let claim = SlotsClaim {
            term: version(5),
            last_active_term: Version::ZERO,
            redirected_by: None,
            is_polite: false,
            slots: slots.clone(),
        };
        for (is_unreachable, is_polite) in [(false, true), (true, false)] {
            let mut a = ClaimTable::new(&name("a"));
            change_view(&mut a, "a", None, SLOT_COUNT, 1);
            a.mark_release_proven(&slots, Moment::default());
            a.handle_claim(&b, &claim, Moment::default());
            let now = Moment::default() + CLAIM_WAIT;
            let dirty = a.claim_back(|other| is_unreachable && other == "b", version(6), now);
            assert_eq!(a.takeover_times(Slot::new(0).unwrap()), (now, None), "the old proof must be reset");
            assert_eq!(
                (dirty == slots, a.claims_to_send().is_empty()),
                (is_unreachable, is_unreachable),
                "not before the stores are clean"
            );
            assert_eq!(
                a.phase(Slot::new(0).unwrap()),
                if is_unreachable { SlotPhase::Claiming } else { SlotPhase::Inactive }
            );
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
        let (mut a, b, slot) = (ClaimTable::new(&name("a")), name("b"), Slot::new(0).unwrap());
        let (slots, now): (SlotSet, _) = ([slot].into_iter().collect(), Moment::default() + 2 * QUIET_PERIOD);
        change_view(&mut a, "a", None, SLOT_COUNT, 1);
        let claim = SlotsClaim {
            term: version(5),
            last_active_term: Version::ZERO,
            redirected_by: None,
            is_polite: false,
            slots,
        };
        a.handle_claim(&b, &claim, now);
        a.claim_back(|_| false, version(6), now);
        a.handle_response(
            &b,
            version(6),
            vec![(claim.slots, ClaimResponse::Released { was_active: true })],
            version(7),
            now,
        );
        assert_eq!((a.phase(slot), a.quiet_until(slot)), (SlotPhase::Active, now + QUIET_PERIOD));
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
            a.inherit_leases(&slots, now);
            a.mark_release_proven(&slots, now);
            let claim = SlotsClaim {
                term: version(5),
                last_active_term: Version::ZERO,
                redirected_by: None,
                is_polite: false,
                slots,
            };
            assert_eq!(a.handle_claim(&name("b"), &claim, now).to_hand_off, claim.slots);
            let (forgotten, _) = a.expire_retained(now + HANDOFF_TIME);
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
        assert!(a.has_slots_to_claim_back(), "a still owns the slots in its view");
        change_view(&mut a, "a", Some(SLOT_COUNT), 10_000, 3);
        b.handle_response(&name("a"), request.term, answers, version(9), start);
        b.mark_recovered(&b.held().iter().map(|slot| (slot, request.term)).collect::<Vec<_>>());
        let end = start + HANDOFF_TIME;
        assert_eq!((a.next_deadline(), b.next_deadline()), (Some(end), Some(end)));
        assert_eq!((a.expire_retained(end).0.len(), b.close_expired_windows(end).len()), (6_384, 6_384));

        for claims in [&mut a, &mut b] {
            let visits = claims.slots.lookups.get();
            let later = end + HANDOFF_TIME;
            assert!(claims.mark_late_claims(|_| true, later).is_empty());
            assert!(claims.overdue(|_| Some(Duration::ZERO), Duration::ZERO, later).is_empty());
            assert!(claims.expire_grace_periods(later).is_empty() && claims.close_expired_windows(later).is_empty());
            assert!(
                claims.expire_retained(later).0.is_empty()
                    && claims.claim_back(|_| true, version(20), later).is_empty()
            );
            assert!(claims.claims_to_send().is_empty() && !claims.is_claiming() && !claims.has_slots_to_claim_back());
            assert!(claims.lost().is_empty() && !claims.held().is_empty() && !claims.has_open_handoff_window());
            assert_eq!((claims.next_deadline(), claims.slots.lookups.get() - visits), (None, 0));
        }
        assert_eq!(b.recovered(), b.held());
    }
}
