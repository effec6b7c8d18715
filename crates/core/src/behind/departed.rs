//! Decides when a node may forget a departed member (B4).
//!
//! Recovery tolerates one missing member, because each record is on two. A departed member must therefore count as
//! missing until *every* remaining member has replaced the replicas that it stored there. Otherwise:
//!
//! 1. A record is on `a` and `b`. `b` leaves, and `c`, which has all records of its own slots, forgets `b`.
//! 2. `a` dies before it has copied the record to `c`.
//! 3. `c` sees only `a` as missing, proceeds without it, and serves the origin's older value.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout};

use super::{
    ReplicaTracker,
    message::{FetchCursor, RecordsOp, RecordsReply},
};
use crate::{
    Error, ErrorKind, Member, Node, View,
    membership::{CONCURRENT_CALLS_MAX, MEMBERS_MAX},
    peer::PeerError,
    placement::SlotSet,
};

/// How long a member holds back its reply while it is still replicating, so that the requester learns of completion
/// immediately.
const REPLICATION_WAIT: Duration = Duration::from_millis(500);

/// How long the requester waits for a member's reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The initial retry backoff, doubled on each attempt. It is short because views usually converge within milliseconds.
const BACKOFF_MIN: Duration = Duration::from_millis(10);

const BACKOFF_MAX: Duration = Duration::from_millis(500);

impl Node {
    /// Returns whether this node has all records of its slots, each with a replica on a member of `view`.
    pub(super) fn is_replicated(&self, tracker: &ReplicaTracker, view: &View) -> bool {
        // Check recovery first: the step that marks slots as recovered also makes them under-replicated.
        self.has_all_records(view) && tracker.is_settled(view.number())
    }

    /// Removes departed members from the journal once this node's slots no longer need them, so that a restart does not
    /// wait for them. Recoveries still query them.
    pub(super) async fn forget_departed_members(&self, tracker: &ReplicaTracker) -> Result<(), Error> {
        let (view, remembered) = (self.view(), tracker.records.members().unwrap_or_default());
        let (present, departed): (Vec<_>, Vec<_>) =
            remembered.into_iter().partition(|name| view.members().position(name).is_some());
        if departed.is_empty() {
            return Ok(());
        }
        let groups = self.write_behind_groups();
        // A joiner with a new journal has nothing to recover yet.
        let is_new = tracker.previous_members.is_none() && view.owned_slot_count() == 0;
        let has_started = is_new || tracker.is_startup_recovery_done(&groups);
        let is_recovered =
            !groups.is_empty() && has_started && has_owners(&view) && tracker.missing_members().is_empty();
        if is_recovered && self.is_replicated(tracker, &view) {
            {
                let mut all = tracker.departed.lock();
                let room = MEMBERS_MAX.saturating_sub(all.len());
                all.extend(departed.into_iter().take(room));
            }
            tracker.records.remember_members(present).await?;
        }
        Ok(())
    }

    /// Returns the departed members that this node no longer needs, although peers may still have replicas on them.
    /// Empty while this node takes over slots, because their previous owner may have stored replicas there.
    pub(super) fn unneeded_members(&self, tracker: &ReplicaTracker, view: &View) -> Vec<Arc<str>> {
        tracker.departed.lock().retain(|name| view.members().position(name).is_none());
        let departed: Vec<Arc<str>> = tracker.departed.lock().iter().cloned().collect();
        if !departed.is_empty() && has_owners(view) && self.is_replicated(tracker, view) {
            departed
        } else {
            Vec::new()
        }
    }

    /// Waits until no member of `view` relies on the `departed` members. The maintenance task cancels the wait when the
    /// view changes.
    pub(super) async fn wait_until_peers_replicated(&self, view: &View, departed: &[Arc<str>]) {
        let Some(group) = self.write_behind_groups().first().map(|group| group.name().clone()) else { return };
        let peers: Vec<Arc<str>> = view.peers().map(|peer| peer.member().name.clone()).collect();
        let wait_for_peer = |peer| self.wait_until_peer_replicated(peer, &group, departed);
        stream::iter(peers).for_each_concurrent(CONCURRENT_CALLS_MAX, wait_for_peer).await;
    }

    async fn wait_until_peer_replicated(&self, peer: Arc<str>, group: &Arc<str>, departed: &[Arc<str>]) {
        let mut backoff = BACKOFF_MIN;
        loop {
            let request = RecordsOp::Fetch { slots: SlotSet::default(), after: FetchCursor::Start };
            match self.send_records_op(&peer, group, request, Instant::now() + REPLY_TIMEOUT).await {
                Ok(RecordsReply::Page { missing, .. }) if !departed.iter().any(|name| missing.contains(name)) => return,
                // The peer has no journal.
                Err(PeerError::Remote(error)) if error.kind() == ErrorKind::Invalid => return,
                Ok(_) => {}
                Err(error) => tracing::debug!(%peer, %error, "failed to ask a member where its replicas are"),
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Returns the members that may hold one of the two copies of any record in this node's slots.
    pub(super) async fn members_relied_on(&self, tracker: &ReplicaTracker) -> Vec<Arc<str>> {
        let is_done = |view: &View| self.write_behind_groups().is_empty() || self.is_replicated(tracker, view);
        let is_in_time = timeout(REPLICATION_WAIT, self.wait_for_records(|| is_done(&self.view()))).await.is_ok();
        let view = self.view();
        let mut members: BTreeSet<Arc<str>> = view.members().iter().map(|member| member.name.clone()).collect();
        if !(is_in_time && is_done(&view)) {
            members.extend(tracker.records.members().into_iter().flatten());
        }
        members.into_iter().collect()
    }
}

/// Returns whether any member owns slots. If none does, nobody can have taken over the records of departed members.
fn has_owners(view: &View) -> bool {
    view.members().iter().any(Member::takes_keys)
}
