//! A draining node stays until its peers no longer need its journal (H3).
//!
//! The node must stay even if it has flushed everything, because a recovery tolerates only one missing member.
//! Otherwise:
//!
//! 1. `a` and `b` drain together, have no records left, and leave as soon as their slots are claimed.
//! 2. `c` has not yet fetched from either, and cannot know that they had nothing.
//! 3. Its new slots return 503 until an operator forces a takeover.

use std::{future::ready, time::Duration};

use futures_util::StreamExt;
use tokio::time::{Instant, sleep, timeout_at};

use super::Replication;
use crate::{
    View,
    cluster::{
        Backoff,
        CallFailure::{Gone, Refused, Unanswered},
    },
    message::call,
    support::CRC_64,
    types::Refusal,
};

/// How long the draining node waits for a member's reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// How often this node's own recovery is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Replication {
    /// Flushes until `flushed_by`, waits for the peers until `until`, and returns the number of pending writes.
    pub(crate) async fn drain_records(&self, flushed_by: Instant, until: Instant) -> u64 {
        self.tracker.records.drain(flushed_by).await;
        let has_successor = || !self.cluster.serving_peers(&self.cluster.view()).is_empty();
        if has_successor() {
            let taken_over = async {
                // The count drops when the new owners confirm that they have all the records.
                self.tracker.wait_for_records(|| self.pending_writes() == 0 || !has_successor()).await;
                self.wait_until_peers_recovered().await;
            };
            drop(timeout_at(until, taken_over).await);
        }
        self.pending_writes()
    }

    /// Returns the number of writes that this node has neither flushed nor handed over.
    pub(crate) fn pending_writes(&self) -> u64 {
        self.groups.writing_behind().iter().map(|group| self.tracker.records.stats(group.name()).pending).sum()
    }

    /// Waits until this node has the records of all slots that it holds or is about to receive.
    pub(crate) async fn wait_until_recovered(&self) {
        let is_recovering =
            || !self.ownership.claims().in_flight.is_empty() || !self.ownership.slots().unrecovered().is_empty();
        while !self.groups.writing_behind().is_empty() && is_recovering() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until each serving member has the records of all its slots, and replicas on members that stay.
    async fn wait_until_peers_recovered(&self) {
        let Some(group) = self.groups.writing_behind().first().map(|group| group.name().clone()) else { return };
        let mut backoff = Backoff::default();
        loop {
            let view = self.cluster.view();
            // Peers may have claimed the slots before this node's own view shows the drain.
            if view.members().lists_as_serving(self.cluster.name()) && !self.ownership.unclaimed().is_empty() {
                return;
            }
            let successors = Some(successors_digest(&view, self.cluster.name()));
            let call = call::await_recovery(group.clone(), successors);
            let replies = self.cluster.ask_all(self.cluster.serving_peers(&view), call, REPLY_TIMEOUT);
            let may_lack_records = |(_, reply)| match reply {
                Ok(()) | Err(Refused(Refusal::NoJournal | Refusal::Unsupported)) => false,
                // A dead member counts until it is removed.
                Err(Refused(_) | Gone(_) | Unanswered(_)) => true,
            };
            let is_needed = replies.map(may_lack_records).any(ready).await;
            // Under a new view, more slots may have moved.
            if !is_needed && view.number() == self.cluster.view().number() {
                return;
            }
            backoff.wait(&self.cluster).await;
        }
    }
}

/// Returns a digest of the members that `leaver` has to wait for. A peer with another digest may have passed slots that
/// it has not recovered to a joiner that `leaver` does not know.
pub(super) fn successors_digest(view: &View, leaver: &str) -> u64 {
    let mut digest = CRC_64.digest();
    for member in view.members().iter().filter(|member| member.takes_keys() && *member.name != *leaver) {
        digest.update(member.name.as_bytes());
        digest.update(&[0]);
    }
    digest.finalize()
}
