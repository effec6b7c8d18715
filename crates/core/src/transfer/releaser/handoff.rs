//! Offers the entries of released slots to their new owner, and waits until it has fetched them (H1).

use std::sync::Arc;

use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Releaser;
use crate::{
    Excerpt, Group, Version,
    group::moves::{CLAIMER_SILENCE_MAX, OfferEnd, PROBE_INTERVAL},
    ownership::HANDOFF_TIME,
    placement::SlotSet,
};

/// The slots that were released to one claim.
pub(crate) struct Handoff {
    /// The claimer's name.
    pub(super) to: Arc<str>,
    pub(super) term: Version,
    pub(super) slots: SlotSet,
}

/// One group's part of a handoff.
struct GroupHandoff<'a> {
    handoff: &'a Handoff,
    group: Group,
    /// Whether the claimer takes the entries from the group's own store, instead of from a copy.
    is_offered: bool,
    end: OfferEnd,
}

impl Releaser {
    /// Returns the handoffs that have yet to be [run](Self::hand_off).
    pub(crate) fn take_handoffs(&self) -> Vec<Handoff> {
        std::mem::take(&mut self.handoffs.lock())
    }

    /// Hands off the open groups at once. A group that opens within the handoff window follows then, because it may
    /// fetch entries of these slots from an earlier owner.
    pub(crate) async fn hand_off(self: Arc<Self>, handoff: Handoff) {
        let Handoff { term, slots, .. } = &handoff;
        let until = Instant::now() + HANDOFF_TIME;
        let mut len_left = self.ownership.handoff_len_max();
        let mut openings = self.groups.openings();
        self.hand_off_in_order(&handoff, openings.take(), &mut len_left).await;
        self.ownership.claims().end_offer(slots, *term);

        while let Ok(groups) = timeout_at(until, openings.next()).await {
            self.ownership.claims().resume_offer(slots, *term);
            self.hand_off_late_groups(&handoff, groups, &mut len_left).await;
            self.ownership.claims().allow_return(slots, *term, self.cluster.now());
            self.ownership.claims().end_offer(slots, *term);
        }
    }

    /// Runs until the claimer has all entries of `groups`, or has failed to take them for a while.
    async fn hand_off_in_order(&self, handoff: &Handoff, groups: Vec<Group>, len_left: &mut usize) {
        let Handoff { to, term, slots } = handoff;
        let started_at = Instant::now();
        let parts = groups.into_iter().map(|group| GroupHandoff::new(handoff, group));
        let (mut reloadable, mut unique): (Vec<_>, Vec<_>) = parts.partition(|part| part.group.has_origin());

        // Values without an origin can't be loaded again, so they get the limit on handoffs and the network first.
        self.hand_off_groups(&mut unique, len_left).await;
        // A slot that returns is purged, which from now on loses nothing.
        self.ownership.claims().allow_return(slots, *term, self.cluster.now());
        let retries = join_all(unique.iter_mut().map(|part| self.retry_missing_group(part)));
        join(retries, self.hand_off_groups(&mut reloadable, len_left)).await;

        let parts = || unique.iter().chain(&reloadable);
        for part in parts().filter(|part| part.end != OfferEnd::Taken) {
            part.group.parts().moves.report_untaken(to, *term, slots);
        }
        let is_at_risk = |part: &GroupHandoff<'_>| part.is_offered && !part.group.cache().is_reproducible();
        if started_at.elapsed() + PROBE_INTERVAL >= HANDOFF_TIME && parts().any(is_at_risk) {
            tracing::error!(
                to = %Excerpt(to),
                "a handoff took longer than {HANDOFF_TIME:?}, so values without an origin may be lost: add nodes"
            );
        }
    }

    /// A claimer that was told that such a group is unknown never asks for it, so only entries are worth a wait. The
    /// values of a group with copies don't pass through this node, because the claimer searches for them.
    async fn hand_off_late_groups(&self, handoff: &Handoff, groups: Vec<Group>, len_left: &mut usize) {
        let Handoff { to, term, slots, .. } = handoff;
        for group in groups.into_iter().filter(|group| group.copies().is_none()) {
            let mut part = GroupHandoff::new(handoff, group);
            part.offer(len_left).await;
            if part.group.parts().moves.count_untaken(*term, slots) > 0 {
                self.deliver(&mut part).await;
            }
            if part.end != OfferEnd::Taken {
                part.group.parts().moves.report_untaken(to, *term, slots);
            }
        }
    }

    async fn hand_off_groups(&self, parts: &mut [GroupHandoff<'_>], len_left: &mut usize) {
        for part in parts.iter_mut().filter(|part| part.group.copies().is_none()) {
            part.offer(len_left).await;
        }
        join_all(parts.iter_mut().map(|part| self.deliver(part))).await;
    }

    /// Waits until the claimer has a group's entries, or can get them from a copy.
    async fn deliver(&self, part: &mut GroupHandoff<'_>) {
        let Handoff { to, term, slots } = part.handoff;
        if !part.is_offered
            && let Some(copies) = part.group.copies()
        {
            let _in_time = timeout(HANDOFF_TIME, copies.wait_until_parked(slots)).await;
            match copies.is_fetched_by(to).await {
                Some(true) => return part.end = OfferEnd::Taken,
                None => return part.end = OfferEnd::GroupMissing,
                Some(false) => copies.void_copies(&self.ownership.released_under(slots, *term)),
            }
            part.offer(&mut self.ownership.handoff_len_max()).await;
        }
        part.end = part.group.parts().moves.wait_until_taken(to, *term, slots).await;
    }

    /// Gives the claimer time to open a group whose values would otherwise be lost.
    async fn retry_missing_group(&self, part: &mut GroupHandoff<'_>) {
        let until = Instant::now() + CLAIMER_SILENCE_MAX;
        // The values of a group with copies stay here until their next owner has them, whoever that is.
        let is_worth_retrying =
            |part: &GroupHandoff<'_>| part.is_offered || self.cluster.view().lists(&part.handoff.to);
        while part.end == OfferEnd::GroupMissing && is_worth_retrying(part) && Instant::now() < until {
            sleep(PROBE_INTERVAL).await;
            self.deliver(part).await;
        }
    }

    /// Waits until this node has no slots or entries left to pass on, or no peer is left to take them.
    pub(crate) async fn handed_over(&self) {
        let has_others = || self.cluster.view().members().has_successor(self.cluster.name());
        self.ownership.wait_until(|ownership| !has_others() || !ownership.has_slots_to_hand_over()).await;
    }
}

impl<'a> GroupHandoff<'a> {
    fn new(handoff: &'a Handoff, group: Group) -> Self {
        Self { handoff, group, is_offered: false, end: OfferEnd::Taken }
    }

    async fn offer(&mut self, len_left: &mut usize) {
        self.group.parts().moves.offer(self.handoff.term, &self.handoff.slots, len_left).await;
        self.is_offered = true;
    }
}
