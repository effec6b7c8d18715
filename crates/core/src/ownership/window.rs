//! After a node takes over a slot, it accepts cached entries from the previous owner for a limited time: the *handoff
//! window*. This module tracks which node sends those entries and where they go (H1).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use super::{
    entry::HandoffStage,
    retention::{PushStage, Retention},
    shared::SlotOwnership,
    state::SlotRole,
    table::{CLAIM_WAIT, ClaimTable},
};
use crate::{
    Moment, Version,
    placement::{Slot, SlotSet},
};

/// How long a new owner may refuse to pass a slot on while it receives entries that have no origin to reload from. This
/// allows about 200 MB on a gigabit link. The next owner's writes wait meanwhile. Entries that arrive after the slot
/// has moved on are forwarded.
pub(crate) const HANDOFF_HOLD_MAX: Duration = Duration::from_secs(2);

/// How long requests wait for a slot that this node is asking back from a node that may still pin it.
const RETURN_WAIT: Duration = HANDOFF_HOLD_MAX.saturating_add(CLAIM_WAIT);

/// Where to forward a slot's cached entries. Needed when a third node takes the slot from this one while the previous
/// owner is still sending them.
pub(crate) struct RelayRoute {
    /// The previous owner, which sends the entries.
    pub(crate) from: Arc<str>,
    /// The term under which `from` released the slot to this node.
    pub(crate) inbound_term: Version,
    /// The node that claimed the slot from this one.
    pub(crate) to: Arc<str>,
    /// The term under which this node released the slot to `to`.
    pub(crate) outbound_term: Version,
}

/// Queries for requests. Those on the path of every miss or write take no lock unless a window is open.
impl SlotOwnership {
    /// Returns the previous owner that may still send this node entries for `slot`, and the term (claim version) under
    /// which it gave up the slot. `None` once the time for sending is over.
    pub(crate) fn handoff_source(&self, slot: Slot, now: Moment) -> Option<(Arc<str>, Version)> {
        if !self.phases.is_warming(slot) {
            return None;
        }
        let claims = self.claims();
        let window = claims.slots.get(slot).handoff().filter(|window| now < window.until)?;
        Some((claims.nodes.name(window.from), window.term))
    }

    /// Returns the term (claim version) under which the previous owner may still send entries for `slot`. This node may
    /// be storing those entries or forwarding them to a later owner.
    pub(crate) fn open_term(&self, slot: Slot, now: Moment) -> Option<Version> {
        if !self.phases.is_warming(slot) {
            return None;
        }
        let slots = self.slots();
        slots.get(slot).open_window().filter(|window| now < window.until).map(|window| window.term)
    }

    /// Returns the terms of all open handoff windows.
    pub(crate) fn open_terms(&self) -> BTreeSet<Version> {
        let slots = self.slots();
        let open = slots.handoff_windows.union_where(|_| true);
        slots.entries(&open).filter_map(|(entry, _)| Some(entry.open_window()?.term)).collect()
    }

    /// Returns the route for relaying entries if `slot` moved on before its handoff finished.
    pub(crate) fn relay_route(&self, slot: Slot, now: Moment) -> Option<RelayRoute> {
        if !self.phases.is_warming(slot) {
            return None;
        }
        let claims = self.claims();
        let entry = claims.slots.get(slot);
        let window = entry.open_window().filter(|window| now < window.until)?;
        let to = match *entry.state.role() {
            SlotRole::Released { to } | SlotRole::Abandoned { from: to } => to,
            // This node is asking for the slot back and may have been redirected since. Forward to the node that it
            // asked first.
            SlotRole::Claiming(claim) if claim.is_polite() => claim.first,
            _ => return None,
        };
        let outbound_term = entry.retained?.term();
        let from = claims.nodes.name(window.from);
        let to = claims.nodes.name(to);
        Some(RelayRoute { from, inbound_term: window.term, to, outbound_term })
    }

    /// Returns those of `slots` that this node last released under `term`, and has not regained since.
    pub(crate) fn released_under(&self, slots: &SlotSet, term: Version) -> SlotSet {
        self.slots().matching(slots, |entry| entry.is_released_under(term))
    }

    /// Returns whether this node accepts cached entries for `slot` from `from`. That node must have given up the slot
    /// under `term`, its time for sending must not be over, and the local stores must be ready.
    pub(crate) fn accepts_handoff(&self, slot: Slot, from: &str, term: Version, now: Moment) -> bool {
        let claims = self.claims();
        let entry = claims.slots.get(slot);
        let are_stores_ready = entry.published == entry.phase() && entry.pending_purges == 0;
        are_stores_ready && claims.was_released_by(slot, from, term, now)
    }

    /// Stops accepting entries for `slot` from its previous owner.
    pub(crate) fn close_window(&self, slot: Slot) {
        let slots = [slot].into_iter().collect();
        let mut claims = self.claims();
        claims.slots.change_all(&slots, |_, entry| entry.handoff_window = None);
        claims.publish(&slots);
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

    /// Makes this node refuse to give up `slots` before `until`, because their entries are still arriving. Affects only
    /// slots that it acquired under `term`.
    pub(crate) fn pin(&mut self, slots: &SlotSet, term: Version, until: Moment) {
        self.slots.change_all(slots, |_, entry| {
            if let Some(window) = &mut entry.handoff_window
                && window.term == term
            {
                window.pinned_until = Some(until);
            }
        });
    }

    /// Records that the previous owner pushes no more entries of the `slots` that it released under `term`.
    pub(crate) fn end_handoff(&mut self, slots: &SlotSet, term: Version, is_complete: bool) {
        let mut ended = SlotSet::default();
        self.slots.change_all(slots, |slots, entry| {
            if let Some(window) = &mut entry.handoff_window
                && window.term == term
                && window.stage == HandoffStage::Pushing
            {
                window.stage = if is_complete { HandoffStage::Complete } else { HandoffStage::Ended };
                ended = ended.union(slots);
            }
        });
        if is_complete {
            // Only the flag may change. The phase of a slot must not be published before its purge has ended.
            self.phases.stop_warming(&ended);
        }
        self.signals.notify_waiters();
    }

    /// Returns the slots whose previous owner `is_chosen` and has yet to report the end of its handoff.
    pub(crate) fn receiving_from(&self, is_chosen: impl Fn(&str) -> bool) -> SlotSet {
        self.slots.matching(&self.slots.handoff_windows.union_where(|_| true), |entry| {
            let window = entry.handoff_window.filter(|window| window.stage == HandoffStage::Pushing);
            window.is_some_and(|window| is_chosen(self.nodes.name_ref(window.from)))
        })
    }

    /// Records that this node has finished pushing the `slots` that it released under `term`.
    pub(crate) fn end_push(&mut self, slots: &SlotSet, term: Version) {
        self.slots.change_all(slots, |_, entry| {
            if let Some(retention) = &mut entry.retained
                && retention.term() == term
            {
                retention.finish_push();
            }
        });
    }

    /// Records that this node has no more values without an origin to push for the `slots` that it released under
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
            entry.grace_until.is_some() && entry.retained.is_some_and(Retention::is_pushing_unique_values)
        })
    }

    /// Returns the `gained` slots that this node has just given to a member and is still sending entries for.
    ///
    /// A node normally drops its entries for a slot that it gains, but the member is waiting for these. So this node
    /// keeps them, and [asks for the slots back](Self::claim_back) once it has sent them. Requests wait meanwhile.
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
            let Some(Retention::Released { push, until, .. }) = entry.retained else { return false };
            let wait_until = match push {
                PushStage::UniqueValues => until,
                PushStage::ReloadableValues => now + RETURN_WAIT,
                PushStage::Finished => return false,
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

    /// Closes expired handoff windows and returns their slots. If that closes the last one, calls `all_warm` before
    /// another can open.
    pub(crate) fn close_expired_windows(&mut self, now: Moment, all_warm: impl FnOnce()) -> SlotSet {
        let warm = self.slots.handoff_windows.union_where(|until| *until <= now);
        self.slots.change_all(&warm, |_, entry| entry.handoff_window = None);
        if !warm.is_empty() && self.slots.handoff_windows.is_empty() {
            all_warm();
        }
        self.publish(&warm);
        warm
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        message::{ClaimResponse, SlotsClaim},
        ownership::HANDOFF_TIME,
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

    /// Relaying continues while the middle node tries to claim the slot back, and after it gives up.
    #[test]
    fn entries_of_a_moved_slot_are_relayed_until_the_window_closes() {
        let slots: SlotSet = Slot::all().take(3).collect();
        let slot = Slot::all().next().expect("a slot");
        let now = Moment::default();
        let b = taken_over(&slots);
        assert!(b.accepts_handoff(slot, "a", version(2), now) && b.relay_route(slot, now).is_none());
        assert_eq!(claimed_by(&b, "c", &slots, 5), slots);
        let route = |b: &SlotOwnership, now| {
            let RelayRoute { from, inbound_term, to, outbound_term } = b.relay_route(slot, now)?;
            Some((from.to_string(), inbound_term, to.to_string(), outbound_term))
        };
        let expected = Some(("a".to_owned(), version(2), "c".to_owned(), version(5)));
        assert_eq!(route(&b, now), expected);
        assert!(!b.accepts_handoff(slot, "a", version(2), now), "it is not for this node");
        assert_eq!(
            b.open_term(slot, now),
            Some(version(2)),
            "a write that raced with the claim still leaves a tombstone"
        );
        b.claims().claim_back(|_| false, version(6), now);
        assert_eq!(route(&b, now), expected);
        b.claims().lose(&slots, now, std::time::Duration::ZERO);
        assert_eq!(route(&b, now), expected);
        assert_eq!(route(&b, now + HANDOFF_TIME), None);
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
