//! When a node may forget a member that has left (rule B4).
//!
//! A gathering does without one member, because each record is on two. So a departed member counts until *every* remaining member has
//! replaced the copies that it kept there. Otherwise:
//!
//! 1. A record is on `a` and `b`. `b` leaves, and `c`, which has all records of its own slots, forgets `b`.
//! 2. `a` dies before it has copied the record to `c`.
//! 3. `c` misses only `a`, goes on without it, and answers with the origin's older value.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout};

use super::{
    ReplicaTracker,
    message::{FetchCursor, RecordsOp, RecordsReply},
};
use crate::{Error, ErrorKind, Node, View, membership::MEMBERS_MAX, peer::PeerError, placement::SlotSet};

/// How long a member delays its answer while it makes copies, so that the asker hears at once when they are made.
const REPLICATION_WAIT: Duration = Duration::from_millis(500);

/// How long the asker waits for that answer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before a member is asked again; it doubles. Views mostly differ for milliseconds.
const BACKOFF_MIN: Duration = Duration::from_millis(10);

/// The longest such pause.
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// How many members are asked at once.
const CONCURRENT_REQUESTS_MAX: usize = 32;

impl Node {
    /// Whether this node has all records of its slots, each with a second copy within the view.
    fn is_replicated(&self, tracker: &ReplicaTracker, view: &View) -> bool {
        // In this order: a gathering unsettles the copies before its records count.
        self.has_all_records(view) && tracker.is_settled(view.number())
    }

    /// Drops members that have left from the journal, once this node does not need them for its own slots: a restart would wait for them.
    /// Gatherings go on asking them.
    pub(super) async fn forget_departed(&self, tracker: &ReplicaTracker) -> Result<(), Error> {
        let (view, remembered) = (self.view(), tracker.records.members().unwrap_or_default());
        let (present, departed): (Vec<_>, Vec<_>) =
            remembered.into_iter().partition(|name| view.members().position(name).is_some());
        if departed.is_empty() {
            return Ok(());
        }
        let groups = self.write_behind_groups();
        let is_recovered =
            !groups.is_empty() && tracker.is_startup_recovery_done(&groups) && tracker.missing_members().is_empty();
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

    /// The departed members on which only peers may still rely. None while this node takes slots over: their last owner may have relied on them.
    pub(super) fn unneeded_members(&self, tracker: &ReplicaTracker, view: &View) -> Vec<Arc<str>> {
        tracker.departed.lock().retain(|name| view.members().position(name).is_none());
        let departed: Vec<Arc<str>> = tracker.departed.lock().iter().cloned().collect();
        if !departed.is_empty() && self.is_replicated(tracker, view) { departed } else { Vec::new() }
    }

    /// Waits until no member of the view relies on the departed ones. The keeper cancels the wait when the view changes.
    pub(super) async fn wait_until_peers_replicated(&self, view: &View, departed: &[Arc<str>]) {
        let Some(group) = self.write_behind_groups().first().map(|group| group.name().clone()) else { return };
        let peers: Vec<Arc<str>> = view.peers().map(|peer| peer.member().name.clone()).collect();
        let wait_for_peer = |peer| self.wait_until_peer_replicated(peer, &group, departed);
        stream::iter(peers).for_each_concurrent(CONCURRENT_REQUESTS_MAX, wait_for_peer).await;
    }

    async fn wait_until_peer_replicated(&self, peer: Arc<str>, group: &Arc<str>, departed: &[Arc<str>]) {
        let mut backoff = BACKOFF_MIN;
        loop {
            let request = RecordsOp::Fetch { slots: SlotSet::default(), after: FetchCursor::Start };
            match self.send_records_op(&peer, group, request, Instant::now() + REPLY_TIMEOUT).await {
                Ok(RecordsReply::Page { missing, .. }) if !departed.iter().any(|name| missing.contains(name)) => return,
                // It has no journal.
                Err(PeerError::Remote(error)) if error.kind() == ErrorKind::Invalid => return,
                Ok(_) => {}
                Err(error) => tracing::debug!(%peer, %error, "a member does not say where its copies of writes are"),
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// The members that may have one of the two copies of a record of this node's slots.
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
