//! Moves the values of parked copies from the group's own store to the store of copies (H1).
//!
//! They move only on request, because a merge or a next owner without copies reads them from the own store. A requested
//! move always empties its slots there, even if their copy ends first because the next owner had another source.

use std::sync::Arc;

use parking_lot::MutexGuard;

use super::{LocalBackup, run_in_background};
use crate::{
    group::moves::page::store_hit,
    placement::SlotSet,
    stats::Direction,
    store::{Hottest, Tier},
};

/// How many entries change stores under one lock.
const MOVE_BATCH_MAX: usize = 256;

impl LocalBackup {
    /// Moves the values of the parked ones of `slots` in the background. Returns whether any have yet to move.
    pub(in crate::group::copies) fn start_moving(self: &Arc<Self>, slots: &SlotSet) -> bool {
        let is_pending = self.with_ledger(|ledger| ledger.request_move(slots));
        if is_pending {
            self.resume_moving();
        }
        is_pending
    }

    /// Like [`start_moving`](Self::start_moving), but blocks until the values have moved.
    pub(in crate::group::copies) fn move_parked(&self, slots: &SlotSet) {
        if self.with_ledger(|ledger| ledger.request_move(slots)) {
            self.move_requested();
        }
    }

    /// Starts the requested moves. If another move is under way, they wait for a later call.
    pub(super) fn resume_moving(self: &Arc<Self>) {
        let has_requests = self.with_ledger(|ledger| !ledger.requested_moves.is_empty());
        if has_requests && !self.moving.is_locked() {
            let this = self.clone();
            run_in_background(move || this.move_requested());
        }
    }

    fn move_requested(&self) {
        let _moving = self.moving.lock();
        let slots = self.with_ledger(|ledger| ledger.requested_moves.clone());
        if slots.is_empty() {
            return;
        }
        self.purge_outdated();
        let _room = self.stores.make_room_for_move();
        let own = self.stores.own();
        let mut scan = Hottest::in_any_order();
        while !scan.is_at_end() {
            // An update under the same lock either removes the value from the own store first, or finds it moved.
            let state = self.state.lock();
            let now = self.cache.now();
            let is_requested = |slot| slots.contains(slot) && state.ledger.requested_moves.contains(slot);
            let found = own.next_ranked(&mut scan, MOVE_BATCH_MAX, now, is_requested);
            for (hit, rank) in found.into_iter().filter(|(hit, _)| hit.meta().tier == Tier::Main) {
                let is_still_parked = state.ledger.unmoved.contains(hit.meta().slot);
                if is_still_parked {
                    store_hit(&self.stores.copies, &hit, Some(rank), now);
                }
                own.remove_moved(&hit);
                self.cache.stats().handoffs.of(Direction::Out).add(1);
            }
            MutexGuard::unlock_fair(state);
        }
        self.with_ledger(|ledger| {
            ledger.unmoved.remove_all(&slots);
            ledger.requested_moves.remove_all(&slots);
        });
    }
}
