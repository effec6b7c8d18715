//! Locking wrappers for the handoff window methods of [`ClaimTable`](super::ClaimTable).

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use super::{SlotOwnership, WARMING};
use crate::{
    Moment, Version,
    ownership::window::RelayRoute,
    placement::{Slot, SlotSet},
};

impl SlotOwnership {
    pub(crate) fn handoff_source(&self, slot: Slot, now: Moment) -> Option<(Arc<str>, Version)> {
        if self.is_warming(slot) { self.claims.lock().handoff_source(slot, now) } else { None }
    }

    pub(crate) fn releasers(&self, slots: &SlotSet) -> Option<BTreeSet<Arc<str>>> {
        self.claims.lock().releasers(slots)
    }

    pub(crate) fn open_terms(&self) -> BTreeSet<Version> {
        self.claims.lock().open_terms()
    }

    pub(crate) fn open_term(&self, slot: Slot, now: Moment) -> Option<Version> {
        if self.is_warming(slot) { self.claims.lock().open_term(slot, now) } else { None }
    }

    pub(crate) fn relay_route(&self, slot: Slot, now: Moment) -> Option<RelayRoute> {
        if self.is_warming(slot) { self.claims.lock().relay_route(slot, now) } else { None }
    }

    pub(crate) fn released_under(&self, slots: &SlotSet, term: Version) -> SlotSet {
        self.claims.lock().released_under(slots, term)
    }

    pub(crate) fn accepts_handoff(&self, slot: Slot, from: &str, term: Version, now: Moment) -> bool {
        self.claims.lock().accepts_handoff(slot, from, term, now)
    }

    pub(crate) fn was_released_by(&self, slot: Slot, from: &str, term: Version, now: Moment) -> bool {
        self.claims.lock().was_released_by(slot, from, term, now)
    }

    pub(crate) fn pin(&self, slots: &SlotSet, term: Version, until: Moment) {
        self.claims.lock().pin(slots, term, until);
    }

    pub(crate) fn end_handoff(&self, slots: &SlotSet, term: Version, is_complete: bool) {
        let mut claims = self.claims.lock();
        let ended = claims.end_handoff(slots, term, is_complete);
        if is_complete {
            // Only the flag may change. The phase of a slot must not be published before its purge has ended.
            for slot in ended.iter() {
                self.phase_byte(slot).fetch_and(!WARMING, Ordering::Release);
            }
        }
        self.changed.send_replace(());
    }

    pub(crate) fn receiving_from(&self, is_chosen: impl Fn(&str) -> bool) -> SlotSet {
        self.claims.lock().receiving_from(is_chosen)
    }

    pub(crate) fn end_push(&self, slots: &SlotSet, term: Version) {
        self.claims.lock().end_push(slots, term);
    }

    pub(crate) fn allow_return(&self, slots: &SlotSet, term: Version, now: Moment) {
        self.claims.lock().allow_return(slots, term, now);
        self.work.notify_one();
    }

    pub(crate) fn expect_back(
        &self,
        gained: &SlotSet,
        is_member: impl Fn(&str) -> bool,
        term: Version,
        now: Moment,
    ) -> SlotSet {
        let mut claims = self.claims.lock();
        let expected = claims.expect_back(gained, is_member, term, now);
        self.publish_locked(&mut claims, &expected);
        expected
    }

    pub(crate) fn close_window(&self, slot: Slot) {
        let mut claims = self.claims.lock();
        claims.close_window(slot);
        self.publish_locked(&mut claims, &[slot].into_iter().collect());
    }

    pub(crate) fn handoff_len_max(&self) -> usize {
        self.handoff_len_max.load(Ordering::Relaxed)
    }
}
