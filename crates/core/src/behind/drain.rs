//! A draining node stays until its peers no longer need its journal (H3).
//!
//! It must do so even if it has flushed everything. A recovery can do without one member only:
//!
//! 1. `a` and `b` drain together, have no records left, and leave as soon as their slots are claimed.
//! 2. `c` has not yet fetched from either, and cannot know that they had nothing.
//! 3. Its new slots return 503 until an operator forces a takeover.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{
    ReplicaTracker,
    message::{RecordsOp, RecordsReply},
};
use crate::{Error, ErrorKind, Node, View, membership::CONCURRENT_CALLS_MAX, peer::PeerError};

/// How long a member holds back its reply while it is still recovering.
const RECOVERY_WAIT: Duration = Duration::from_millis(500);

/// How long the draining node waits for a member's reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before a member is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Node {
    /// Flushes records without delay until `flushed_by`, then waits up to `until` for peers to take over the rest (H3).
    /// Returns the number of writes still pending on this node.
    pub async fn drain_records(&self, flushed_by: Instant, until: Instant) -> u64 {
        let Some(tracker) = self.replica_tracker() else { return 0 };
        tracker.records.drain(flushed_by).await;
        let remaining =
            || self.write_behind_groups().iter().map(|group| tracker.records.stats(group.name()).pending).sum::<u64>();
        if !self.serving_peers(&self.view()).is_empty() {
            let taken_over = async {
                // The count drops when the new owners confirm that they have all the records.
                self.wait_for_records(|| remaining() == 0).await;
                self.wait_until_peers_recovered().await;
            };
            drop(timeout_at(until, taken_over).await);
        }
        remaining()
    }

    /// Waits until each serving member has the records of all its slots, and replicas on members that stay.
    async fn wait_until_peers_recovered(&self) {
        let Some(group) = self.write_behind_groups().first().map(|group| group.name().clone()) else { return };
        loop {
            let view = self.view();
            // Peers may have claimed the slots before this node's own view shows the drain.
            if takes_keys(&view, self.name()) && !self.ownership().unclaimed().is_empty() {
                return;
            }
            let replies = stream::iter(self.serving_peers(&view)).map(|peer| self.may_be_recovering(peer, &group));
            let is_needed = replies.buffer_unordered(CONCURRENT_CALLS_MAX).any(std::future::ready).await;
            // Under a new view, more slots may have moved.
            if !is_needed && view.number() == self.view().number() {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    fn serving_peers(&self, view: &View) -> Vec<Arc<str>> {
        let serving = view.members().iter().filter(|member| member.takes_keys() && member.name != *self.name());
        serving.map(|member| member.name.clone()).collect()
    }

    /// Returns whether `peer` may still lack records. A dead one counts until it is removed.
    async fn may_be_recovering(&self, peer: Arc<str>, group: &Arc<str>) -> bool {
        match self.send_records_op(&peer, group, RecordsOp::AwaitRecovery, Instant::now() + REPLY_TIMEOUT).await {
            Ok(_) => false,
            // The peer has no journal, or is of an older release that does not know the question.
            Err(PeerError::Remote(error)) => error.kind() != ErrorKind::Invalid,
            Err(_) => true,
        }
    }

    /// Answers the draining member `leaver`, which asks whether it may leave.
    pub(super) async fn confirm_recovery_without(
        &self,
        tracker: &ReplicaTracker,
        leaver: &str,
    ) -> Result<RecordsReply, Error> {
        let is_done = || {
            let view = self.view();
            let has_stand_in = !self.serving_peers(&view).is_empty();
            let is_safe = if has_stand_in { self.is_replicated(tracker, &view) } else { self.has_all_records(&view) };
            self.write_behind_groups().is_empty() || (!takes_keys(&view, leaver) && is_safe)
        };
        match timeout(RECOVERY_WAIT, self.wait_for_records(is_done)).await {
            Ok(()) => Ok(RecordsReply::Done),
            Err(_) => Err(Error::new(ErrorKind::Overloaded, "this node is still taking over write-behind records")),
        }
    }
}

fn takes_keys(view: &View, name: &str) -> bool {
    let members = view.members();
    members.position(name).is_some_and(|index| members[index].takes_keys())
}
