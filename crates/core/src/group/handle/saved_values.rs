//! [`SavedValues`]: lets a member of a static list use the values that it saved at its last stop (N4).
//!
//! They arrive like those of a handoff: a miss waits for them, and none replaces what has been written since the start.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures_util::StreamExt;
use tokio::time::Instant;

use super::Group;
use crate::{
    Key, Version,
    cluster::{Backoff, fan_out},
    group::moves::contents::ArrivalId,
    message::{AbsenceReport, InvalidationTarget, LastRun, PendingInvalidation, call},
    placement::{Slot, SlotSet},
    types::HybridTime,
};

/// How long a member may take for its report, which can have a whole backlog of invalidations.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long requests and the node's readiness wait for the other members. That covers a start with a quorum.
const REPORTS_WAIT: Duration = Duration::from_secs(8);

/// The saved values of one group, which are arriving until this is dropped.
pub struct SavedValues {
    group: Group,
    arrival: ArrivalId,
    /// The slots that no member knows to have had another owner.
    slots: SlotSet,
    /// The keys whose invalidations the members are still repeating, each with the time up to which those apply.
    invalidated: HashMap<Key, HybridTime>,
}

impl SavedValues {
    /// Makes the misses of a group with neither an origin nor copies wait. No request may have reached it yet.
    ///
    /// `backlog` has the invalidations that were saved with the values. A repeat of one may already have found its key
    /// missing and ended, so they are applied here too.
    #[must_use]
    pub fn expect<'a>(group: &Group, backlog: impl IntoIterator<Item = &'a PendingInvalidation>) -> Self {
        let slots = group.0.parts.cluster.view().own_slots().clone();
        let arrival = group.parts().moves.contents.expect_saved(&slots, |key| group.cache().slot_of(key));
        let mut values = Self { group: group.clone(), arrival, slots, invalidated: HashMap::new() };
        for pending in backlog {
            if let InvalidationTarget::Key(key) = &pending.target {
                values.invalidate_key(key.clone(), pending.cutoff_max);
            }
        }
        values
    }

    /// Returns the group that the values belong to.
    #[must_use]
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// Waits until the members have said which slots have had no other owner since `last_run`. Those that stay silent
    /// must be too few for a quorum, so that they can't have served a slot among themselves.
    ///
    /// # Errors
    ///
    /// Returns the reason if no value may be used.
    pub async fn confirm(&mut self, last_run: LastRun) -> Result<(), &'static str> {
        let group = self.group.clone();
        let cluster = &group.0.parts.cluster;
        let began = Instant::now();
        let mut backoff = Backoff::default();
        loop {
            if self.has_claimed_its_slots() && self.ask_members(last_run).await? {
                self.slots = self.slots.intersection(&group.0.parts.ownership.unclaimed());
                return if self.slots.is_empty() { Err("their keys have had another owner meanwhile") } else { Ok(()) };
            }
            if began.elapsed() >= REPORTS_WAIT && group.parts().moves.contents.set_awaited(self.arrival, true) {
                tracing::warn!(group = %group.name(), "the saved values are used once more members run");
            }
            backoff.wait(cluster).await;
        }
    }

    /// A claim ends with a purge, which would drop the values again.
    fn has_claimed_its_slots(&self) -> bool {
        let parts = &self.group.0.parts;
        parts.cluster.has_quorum() && parts.gate.is_settled() && !parts.ownership.slots().is_purging_any(&self.slots)
    }

    /// Asks each member once. Returns whether enough of them know of the whole absence, and fails if they never will.
    async fn ask_members(&mut self, last_run: LastRun) -> Result<bool, &'static str> {
        let group = self.group.clone();
        let cluster = &group.0.parts.cluster;
        let peers = cluster.view().peer_names();
        let peers_needed = (peers.len() + 1).saturating_sub(cluster.min_members());
        let mut possible_reports = peers.len();
        let mut complete_reports = 0;
        let mut reports = fan_out(peers, |peer| ask_for_report(&group, peer, last_run));
        while let Some(report) = reports.next().await {
            let Some((AbsenceReport { is_complete, slots, pending }, has_sent_marks)) = report else { continue };
            self.apply_invalidations(pending)?;
            if is_complete {
                complete_reports += usize::from(has_sent_marks);
                self.slots = self.slots.intersection(&slots);
            } else {
                possible_reports -= 1;
            }
        }
        // A stopping peer may have left its backlog to this node.
        self.apply_invalidations(group.courier().pending())?;
        if possible_reports < peers_needed {
            return Err("too few members can tell whether their keys have had another owner meanwhile");
        }
        Ok(complete_reports >= peers_needed)
    }

    /// Applies invalidations that have yet to arrive, because the values must not be served until then.
    fn apply_invalidations(&mut self, pending: Vec<PendingInvalidation>) -> Result<(), &'static str> {
        let mut marks = Vec::new();
        for PendingInvalidation { target, cutoff, cutoff_max, .. } in pending {
            match target {
                InvalidationTarget::Key(key) => self.invalidate_key(key, cutoff_max),
                InvalidationTarget::Marks(raised) => marks.extend(raised.into_iter().map(|mark| (mark, cutoff))),
            }
        }
        self.group.parts().marks.merge(&marks).map_err(|_| "an invalidation of them has a time that is far ahead")
    }

    fn invalidate_key(&mut self, key: Key, cutoff: HybridTime) {
        let until = self.invalidated.entry(key).or_default();
        *until = cutoff.max(*until);
    }

    /// Runs `store` for a saved value, unless its key has changed since it was saved.
    pub(super) fn store_if_current(&self, key: &[u8], version: Version, slot: Slot, store: impl FnOnce()) {
        let Ok(key) = Key::copy_from(key) else { return };
        let is_invalidated = self.invalidated.get(&key).is_some_and(|until| version.reading() <= *until);
        if self.slots.contains(slot) && !is_invalidated {
            let contents = &self.group.parts().moves.contents;
            let store = || contents.store_arrived(self.arrival, &key, version, slot, store);
            self.group.cache().loads().with_key_locked(&key, store);
        }
    }
}

impl Drop for SavedValues {
    fn drop(&mut self) {
        self.group.parts().moves.contents.end_arrival(self.arrival, |key| self.group.cache().slot_of(key));
    }
}

/// Gets the report of `peer`, or `None` if it does not answer. Also returns whether it has sent its marks.
async fn ask_for_report(group: &Group, peer: Arc<str>, last_run: LastRun) -> Option<(AbsenceReport, bool)> {
    let has_sent_marks = group.parts().marks.exchange_with(&peer).await;
    let call = call::absence(group.cache().peer_name().clone(), last_run);
    let report = group.0.parts.cluster.ask(&peer, call, REPORT_TIMEOUT).await.ok()?;
    Some((report, has_sent_marks))
}
