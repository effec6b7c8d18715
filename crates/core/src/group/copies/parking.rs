//! What happens to the values of slots that leave this node, and to its copies when it leaves itself (H1, H3).
//!
//! The values of a released slot are never just dropped. They are *parked*: they become a copy that this node holds for
//! the next owner, like any other.

use std::{sync::Arc, time::Duration};

use futures_util::StreamExt;
use tokio::time::{Instant, timeout};

use super::{CopyParts, GroupCopies};
use crate::{
    Error, Version,
    cluster::{
        CallFailure::{Gone, Refused, Unanswered},
        fan_out,
    },
    group::{
        errors::unreachable_error,
        moves::contents::{EndedSlots, take_from},
    },
    message::{Call, CopyLabel, CopyReceipt, CopyStart, HandedCopy, call},
    placement::SlotSet,
    types::Refusal,
};

/// How long a request for the copies of released slots waits for them to be parked. It is then sent again.
const PARK_WAIT: Duration = Duration::from_secs(1);

/// How long a member has to answer a request that costs it no work.
const NOTICE_TIMEOUT: Duration = Duration::from_millis(500);

/// For how long a member is told that the copies of some slots are void.
const VOID_TIME: Duration = Duration::from_secs(5);

impl GroupCopies {
    /// Records that a peer has claimed `slots`. Their last writes still get their copies, and then they are parked.
    pub(crate) fn note_release(&self, slots: &SlotSet) {
        // If this node never got the values, what it has parked earlier is not what it releases now.
        let absent = slots.difference(&self.0.contents.present());
        take_from(&mut self.0.history.lock().parked, &absent);
        self.0.contents.release(slots, self.0.cache.now());
    }

    /// Has the values of those `slots` parked that no release is going to hand over:
    ///
    /// 1. A view gives a slot to a node that dies before it has claimed the slot.
    /// 2. The slot returns with its values, and this node claims it from the dead node.
    /// 3. The slot moves on. This node does not hold it, so it can only redirect the next owner's claim.
    pub(super) fn release_stranded(&self, slots: &SlotSet) {
        let CopyParts { cluster, ownership, contents, .. } = &*self.0;
        // Under this lock, no release is halfway done.
        let _transfer = ownership.transfer.lock();
        let unreleased = slots.intersection(&contents.complete()).difference(&contents.released());
        let stranded = ownership.slots().given_up(&unreleased);
        for (claimed_at, slots) in stranded {
            // The slots may have had another owner at any time since that claim (K3).
            contents.release(&slots, cluster.in_touch_at().map_or(claimed_at, |at| at.min(claimed_at)));
        }
    }

    /// Saves what a later owner may need of `slots`, which are about to be purged from the group's store. Returns the
    /// slots that were complete and that no peer had claimed.
    ///
    /// With a quorum, those are parked too. The search for their copies then shows whether another node has served them
    /// since this one was last in touch (Q3).
    pub(in crate::group) fn prepare_purge(&self, slots: &SlotSet) -> SlotSet {
        let contents = &self.0.contents;
        let unclaimed = slots.intersection(&contents.complete()).difference(&contents.released());
        if !unclaimed.is_empty() && self.0.cache.store().stats().main.items > 0 {
            self.0.history.lock().note_dropped(&unclaimed);
        }
        if let Some(in_touch_at) = self.0.cluster.in_touch_at()
            && !unclaimed.is_empty()
        {
            contents.release(&unclaimed, in_touch_at);
        }
        let arriving = slots.intersection(&contents.arriving_slots());
        self.0.park(slots, None, None);
        self.0.backup.with_ledger(|ledger| ledger.cancel_move_to_own_store(&arriving));
        self.0.backup.move_parked(slots);
        unclaimed
    }

    pub(crate) async fn wait_until_parked(&self, slots: &SlotSet) {
        self.0.contents.wait_until(|contents| contents.released().is_disjoint(slots)).await;
    }

    /// Returns whether the node `claimer` takes values from a copy, or `None` if it has yet to open the group or to
    /// answer.
    pub(crate) async fn is_fetched_by(&self, claimer: &str) -> Option<bool> {
        match self.0.moves.probe(claimer).await {
            Ok(()) => Some(true),
            Err(Refused(Refusal::NoCopies)) => Some(false),
            // Waiting won't help. The values stay parked, in case the claimer's setting is corrected (P12).
            Err(Refused(Refusal::NoGroup)) if self.0.cache.is_sharding_disputed() => Some(true),
            Err(Refused(_) | Gone(_) | Unanswered(_)) => None,
        }
    }

    /// Ends the copies of released `slots`, and leaves their values in the group's own store. This is for a next owner
    /// that keeps no copies, because no later label would show that these are outdated.
    pub(crate) fn void_copies(&self, slots: &SlotSet) {
        let parts = self.0.clone();
        let label = parts.label_above_own(slots);
        parts.backup.with_ledger(|ledger| {
            ledger.supersede(label, slots);
            ledger.requested_moves.remove_all(slots);
        });
        let void = call::begin_copy(parts.cache.peer_name().clone(), label, slots.clone(), CopyStart::Elsewhere);
        tokio::spawn(async move { parts.tell_all(&void, VOID_TIME).await });
    }

    /// Answers [`MoveOp::Locate`](crate::message::MoveOp::Locate).
    pub(in crate::group) async fn hand_over(&self, term: Version, slots: &SlotSet) -> Result<Vec<HandedCopy>, Error> {
        let slots = self.0.ownership.released_under(slots, term);
        timeout(PARK_WAIT, self.wait_until_parked(&slots))
            .await
            .map_err(|_| unreachable_error("the slots' last writes are still running: try again"))?;
        let slots = slots.intersection(&self.0.history.lock().parked);
        self.0.backup.start_moving(&slots);
        let unconfirmed = self.0.history.lock().unconfirmed();
        Ok(self.0.backup.parked_copies(&slots, &unconfirmed))
    }

    /// Returns whether another node may still need values from this one. The `settled` members have said that they
    /// don't, as far as their own slots go.
    pub(crate) fn is_needed(&self, settled: &[Arc<str>]) -> bool {
        !self.0.contents.released().is_empty() || self.0.backup.is_needed(settled)
    }

    /// Returns whether the group's own store still has slots, which no peer may have claimed yet.
    pub(crate) fn has_own_slots(&self) -> bool {
        !self.0.cache.slots_in_use(&self.0.contents.present()).is_empty()
    }

    /// Tells the members that this node's departure loses nothing, if that is so (H3).
    pub(crate) async fn retire(&self) {
        if self.0.contents.present().is_empty() && self.0.backup.try_retire() {
            tracing::debug!(group = %self.0.cache.name(), "this node holds no more copies");
            self.0.tell_all(&call::leave_copies(self.0.cache.peer_name().clone()), NOTICE_TIMEOUT).await;
        }
    }
}

impl CopyParts {
    /// Marks `slots` as absent, and makes a copy of those that were complete and released. Without a `label`, the copy
    /// gets a new one. `also_on` names a backup that has the same values.
    pub(super) fn park(&self, slots: &SlotSet, label: Option<CopyLabel>, also_on: Option<Arc<str>>) {
        if slots.is_empty() {
            return;
        }
        let Some(label) = label else {
            // One label for all would lend the term of a recent slot to those that a successor has served meanwhile.
            for slots in self.split_by_own_term(slots) {
                let label = self.label_above_own(&slots);
                self.park(&slots, Some(label), also_on.clone());
            }
            return;
        };
        let keep = |EndedSlots { released, released_at, .. }| {
            let mut history = self.history.lock();
            history.parked.insert_all(&released);
            if !released.is_empty() {
                self.backup.park(label, released, also_on, released_at);
            }
        };
        self.end_tenure(slots, keep);
    }

    /// Groups `slots` by the latest term in which this node has acquired them, or has begun a copy of them.
    fn split_by_own_term(&self, slots: &SlotSet) -> Vec<SlotSet> {
        let begun = self.history.lock().begun_terms(slots);
        let mut by_term = self.ownership.slots().by_term(slots);
        for (term, slots) in begun {
            let of_term = by_term.entry(term).or_default();
            of_term.insert_all(&slots);
        }
        // A slot can be listed under two terms, and goes with the later one.
        let mut rest = slots.clone();
        by_term.values().rev().map(|slots| take_from(&mut rest, slots)).collect()
    }

    /// Returns a label that is higher than all that this node has used for `slots`.
    pub(super) fn label_above_own(&self, slots: &SlotSet) -> CopyLabel {
        let begun = self.history.lock().begun_terms(slots);
        let highest_term = begun.iter().map(|(term, _)| *term).max();
        self.new_label(slots, highest_term)
    }

    /// Sends a notice to all members, and repeats it for up to `time`.
    async fn tell_all(&self, notice: &Call<CopyReceipt>, time: Duration) {
        let tell = |member: Arc<str>| async move {
            let deadline = Instant::now() + time;
            if let Err(error) = self.cluster.ask_until(&member, notice.clone(), NOTICE_TIMEOUT, deadline).await {
                tracing::debug!(%member, %error, "a member has not confirmed a notice about copies");
            }
        };
        fan_out(self.cluster.view().peer_names(), tell).collect::<()>().await;
    }
}
