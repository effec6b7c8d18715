//! For a limited time after a release, the *handoff window*, the previous owner keeps the slot's entries for the new
//! owner. This module tracks both sides of that (H1).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use super::{
    retention::{OfferStage, Retention},
    shared::SlotOwnership,
    state::SlotRole,
    table::{CLAIM_WAIT, ClaimTable, HANDOFF_TIME},
};
use crate::{
    Moment, Version,
    placement::{Slot, SlotSet},
};

/// How long a new owner keeps a slot from returning while it fetches entries that an origin has too. This allows about
/// 200 MB on a gigabit link.
const RETURN_DELAY_MAX: Duration = Duration::from_secs(2);

/// How long requests wait for a slot that this node is asking back.
const RETURN_WAIT: Duration = RETURN_DELAY_MAX.saturating_add(CLAIM_WAIT);

impl SlotOwnership {
    /// Returns those of `slots` that this node last released under `term`, and has not regained since.
    pub(crate) fn released_under(&self, slots: &SlotSet, term: Version) -> SlotSet {
        self.slots().matching(slots, |entry| entry.is_released_under(term))
    }

    /// Returns the slots that a peer has released to this node within [`RETURN_DELAY_MAX`].
    pub(crate) fn just_received(&self, now: Moment) -> SlotSet {
        self.slots().handoff_windows.union_where(|until| now + HANDOFF_TIME < *until + RETURN_DELAY_MAX)
    }

    /// Returns whether this node [expects](ClaimTable::expect_back) all `slots` back, and their release is unconfirmed.
    pub(crate) fn are_back_unconfirmed(&self, slots: &SlotSet) -> bool {
        self.slots()
            .entries(slots)
            .all(|(entry, _)| entry.is_mine && entry.grace_until.is_some() && entry.state.is_in_transit())
    }

    /// Like [`released_under`](Self::released_under), for the slots whose claimer this node still waits for.
    pub(crate) fn being_offered(&self, slots: &SlotSet, term: Version) -> SlotSet {
        let is_offered = |retention: Retention| retention.term() == term && retention.is_being_offered();
        self.slots().matching(slots, |entry| entry.retained.is_some_and(is_offered))
    }
}

impl ClaimTable {
    /// Returns the nodes that handed `slots` to this node, or `None` if any slot came without a handoff or has
    /// been resumed since. Its releaser may have left long ago then.
    pub(crate) fn releasers(&self, slots: &SlotSet) -> Option<BTreeSet<Arc<str>>> {
        let mut releasers = BTreeSet::new();
        for (entry, _) in self.slots.entries(slots) {
            let window = entry.handoff()?;
            if entry.held_term() != Some(window.term) {
                return None;
            }
            releasers.insert(self.nodes.name(window.from));
        }
        Some(releasers)
    }

    /// Returns whether `from` has recently released `slot` to this node under `term`.
    pub(crate) fn was_released_by(&self, slot: Slot, from: &str, term: Version, now: Moment) -> bool {
        let Some(window) = self.slots.get(slot).handoff() else { return false };
        now < window.until && window.term == term && **self.nodes.name_ref(window.from) == *from
    }

    /// Groups the slots whose entries can still be fetched by the term and the sender of their release. They include
    /// those that this node has passed on since, because their next owner expects the entries from here.
    pub(crate) fn recent_releases(&self, now: Moment) -> BTreeMap<(Version, Arc<str>), SlotSet> {
        let mut releases: BTreeMap<_, SlotSet> = BTreeMap::new();
        for (entry, slots) in self.slots.entries(&self.slots.handoff_windows.union_where(|until| now < *until)) {
            let has_entries = entry.pending_purges == 0 && (entry.held_term().is_some() || entry.retained.is_some());
            if let Some(window) = entry.handoff_window.filter(|it| has_entries && it.term == entry.acquired_term()) {
                let same = releases.entry((window.term, self.nodes.name(window.from))).or_default();
                same.insert_all(&slots);
            }
        }
        releases
    }

    /// Returns whether this node waits for any claimer to fetch its entries.
    pub(super) fn is_offering(&self) -> bool {
        let retained = self.slots.retained.union_where(|_| true);
        self.slots.entries(&retained).any(|(entry, _)| entry.retained.is_some_and(Retention::is_being_offered))
    }

    /// Records that this node no longer waits for the claimer of the `slots` that it released under `term`.
    pub(crate) fn end_offer(&mut self, slots: &SlotSet, term: Version) {
        self.set_offer_stage(slots, term, OfferStage::Finished);
    }

    /// Records that this node may have further values for that claimer.
    pub(crate) fn resume_offer(&mut self, slots: &SlotSet, term: Version) {
        self.set_offer_stage(slots, term, OfferStage::UniqueValues);
    }

    fn set_offer_stage(&mut self, slots: &SlotSet, term: Version, stage: OfferStage) {
        self.slots.change_all(slots, |_, entry| {
            if let Some(retention) = &mut entry.retained
                && retention.term() == term
            {
                retention.set_stage(stage);
            }
        });
        self.signals.work.notify_one();
        self.signals.notify_waiters();
    }

    /// Records that this node has no more values without an origin to offer for the `slots` that it released under
    /// `term`. It may now claim those that it [expects back](Self::expect_back).
    pub(crate) fn allow_return(&mut self, slots: &SlotSet, term: Version, now: Moment) {
        let released = self.slots.matching(slots, |entry| entry.is_released_under(term));
        self.slots.change_all(&released, |_, entry| {
            if let Some(retention) = &mut entry.retained {
                retention.finish_unique_values();
            }
            entry.grace_until = entry.grace_until.map(|until| until.min(now + RETURN_WAIT));
        });
        self.signals.work.notify_one();
    }

    /// Returns those of `slots` that this node [expects back](Self::expect_back) but must not claim yet.
    pub(super) fn expected_later(&self, slots: &SlotSet) -> SlotSet {
        self.slots.matching(slots, |entry| {
            entry.grace_until.is_some() && entry.retained.is_some_and(Retention::has_unique_values)
        })
    }

    /// Returns the `gained` slots that this node has just given to a member that is still fetching their entries.
    ///
    /// A node normally drops its entries for a slot that it gains, but the member is waiting for these. So this node
    /// keeps them, and [asks for the slots back](Self::claim_back) once the member has them. Requests wait meanwhile.
    pub(crate) fn expect_back(
        &mut self,
        gained: &SlotSet,
        is_member: impl Fn(&str) -> bool,
        term: Version,
        now: Moment,
    ) -> SlotSet {
        let retained = self.slots.retained.union_where(|_| true).intersection(gained);
        let expected = self.slots.change_some(&retained, |entry| {
            let claimer = match *entry.state.role() {
                SlotRole::Released { to } => to,
                // This node was already asking for the slot back when the view in between took it away.
                SlotRole::Abandoned { from } => from,
                _ => return false,
            };
            let Some(Retention::Released { offer, until, .. }) = entry.retained else { return false };
            let wait_until = match offer {
                OfferStage::UniqueValues => until,
                OfferStage::ReloadableValues => now + RETURN_WAIT,
                OfferStage::Finished => return false,
            };
            if !is_member(self.nodes.name_ref(claimer)) {
                return false;
            }
            entry.state.renew_abandoned_claim(term);
            entry.is_mine = true;
            entry.grace_until = Some(wait_until);
            true
        });
        self.publish(&expected);
        expected
    }

    /// Closes expired handoff windows and returns their slots.
    pub(crate) fn close_expired_windows(&mut self, now: Moment) -> SlotSet {
        let expired = self.slots.handoff_windows.union_where(|until| *until <= now);
        self.slots.change_all(&expired, |_, entry| entry.handoff_window = None);
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        message::{ClaimResponse, SlotsClaim},
        types::HybridTime,
    };

    fn version(number: u64) -> Version {
        Version::new(HybridTime::from_bits(number), 1)
    }

    /// Returns the state of node `b` after it took `slots` from `a` under term 2.
    fn taken_over(slots: &SlotSet) -> SlotOwnership {
        let b = SlotOwnership::new(&"b".into());
        b.claims().gain(slots, |_| Some("a".into()), version(2), Moment::default(), false);
        b.claims().handle_response(
            &"a".into(),
            version(2),
            vec![(slots.clone(), ClaimResponse::Released { was_active: true })],
            version(3),
            Moment::default(),
        );
        b.claims().publish(slots);
        b
    }

    fn claimed_by(b: &SlotOwnership, claimer: &str, slots: &SlotSet, term: u64) -> SlotSet {
        let claim = SlotsClaim {
            term: version(term),
            last_active_term: Version::ZERO,
            redirected_by: None,
            is_polite: false,
            slots: slots.clone(),
        };
        b.handle_claim(&claimer.into(), &claim, Moment::default()).to_hand_off
    }

    /// The claimer may have given up before it received any entries.
    #[test]
    fn release_under_a_new_term_starts_a_new_handoff() {
        let slots: SlotSet = Slot::all().take(3).collect();
        let b = taken_over(&slots);
        assert_eq!(claimed_by(&b, "c", &slots, 5), slots);
        assert!(claimed_by(&b, "c", &slots, 5).is_empty(), "it is the same claim");
        assert_eq!(claimed_by(&b, "c", &slots, 7), slots);
    }
}
