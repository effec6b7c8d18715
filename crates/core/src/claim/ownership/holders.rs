//! Methods for finding out which node really serves a slot (W5). Each locks the claim table and delegates to it.

use std::{sync::Arc, time::Duration};

use super::SlotOwnership;
use crate::{
    Moment, Version,
    placement::{Slot, SlotSet},
};

impl SlotOwnership {
    pub(crate) fn held_and_in_transit(&self, now: Moment) -> (SlotSet, SlotSet) {
        self.claims.lock().held_and_in_transit(now)
    }

    /// Returns the term under which this incarnation last acquired `slot`.
    pub(crate) fn acquired_term(&self, slot: Slot) -> Version {
        self.claims.lock().slots.get(slot).acquired_term()
    }

    pub(crate) fn distrust(&self, slots: &SlotSet, now: Moment) {
        self.claims.lock().distrust(slots, now);
    }

    pub(crate) fn distrust_after_timeout(&self, slots: &SlotSet) {
        self.claims.lock().distrust_after_timeout(slots);
    }

    /// Starts claiming `slots` from nodes that served them although this node's view named another owner. Flags those
    /// nodes' entries as possibly stale under the same lock, so that no claim is answered in between.
    pub(crate) fn gain_distrusted(
        &self,
        slots: &SlotSet,
        holder: impl Fn(Slot) -> Option<Arc<str>>,
        term: Version,
        now: Moment,
    ) {
        let mut claims = self.claims.lock();
        claims.gain(slots, holder, term, now, false);
        claims.distrust(slots, now);
        self.publish_locked(&mut claims, slots);
    }

    pub(crate) fn redirect(&self, slots: &SlotSet, holder: &Arc<str>, now: Moment) -> SlotSet {
        self.claims.lock().redirect(slots, holder, now)
    }

    pub(crate) fn follow_trail(&self, slots: &SlotSet, releaser: &Arc<str>) -> SlotSet {
        self.claims.lock().follow_trail(slots, releaser)
    }

    pub(crate) fn overdue(&self, wait: impl Fn(&str) -> Option<Duration>, lease: Duration, now: Moment) -> SlotSet {
        self.claims.lock().overdue(wait, lease, now)
    }

    /// Stops waiting for a response to the claims for `slots` and makes them active.
    pub(crate) fn activate_unanswered_claims(&self, slots: &SlotSet) {
        let mut claims = self.claims.lock();
        let activated = claims.give_up(slots);
        self.publish_locked(&mut claims, &activated);
    }
}
