//! Decides when a node may forget a departed member (B4).
//!
//! Recovery tolerates one missing member, because each record is on two. A departed member must therefore count as
//! missing until *every* remaining member has replaced the replicas that it stored there. Otherwise:
//!
//! 1. A record is on `a` and `b`. `b` leaves, and `c`, which has all records of its own slots, forgets `b`.
//! 2. `a` dies before it has copied the record to `c`.
//! 3. `c` sees only `a` as missing, proceeds without it, and serves the origin's older value.

use std::{sync::Arc, time::Duration};

use futures_util::StreamExt;

use super::Replication;
use crate::{
    Error, MemberState, View,
    cluster::{
        Backoff,
        CallFailure::{Gone, Refused, Unanswered},
        fan_out,
    },
    message::{FetchCursor, RecordsPage, call},
    placement::SlotSet,
    types::Refusal,
};

/// How long the requester waits for a member's reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

impl Replication {
    /// Removes departed members from the journal once this node's slots no longer need them, so that a restart does not
    /// wait for them. Recoveries still query them.
    pub(super) async fn forget_departed_members(&self) -> Result<(), Error> {
        let view = self.cluster.view();
        let remembered = self.tracker.records.members().unwrap_or_default();
        let (present, departed): (Vec<_>, Vec<_>) = remembered.into_iter().partition(|name| view.lists(name));
        // A draining node recovers nothing, so it cannot tell whether any member has taken their records over.
        let is_leaving = !self.history.is_static() && view.me().is_none_or(|me| me.state == MemberState::Draining);
        if departed.is_empty() || is_leaving {
            return Ok(());
        }
        let groups = self.groups.writing_behind();
        // A joiner with a new journal has nothing to recover yet.
        let is_new = self.history.is_new() && view.owned_slot_count() == 0;
        let has_started = is_new || self.tracker.is_startup_recovery_done(&groups);
        // If no member owns slots, none can have taken over the records of the departed members.
        let is_recovered =
            !groups.is_empty() && has_started && view.has_owners() && self.recoverer.missing_members().is_empty();
        if is_recovered && self.tracker.is_replicated(&view) {
            self.history.add_departed(departed);
            self.tracker.records.remember_members(present).await?;
        }
        Ok(())
    }

    /// Returns the departed members that this node no longer needs, although peers may still have replicas on them.
    /// Empty while this node takes over slots, because their previous owner may have stored replicas there.
    pub(super) fn unneeded_members(&self, view: &View) -> Vec<Arc<str>> {
        self.history.retain_departed(|name| !view.lists(name));
        let departed: Vec<Arc<str>> = self.history.departed().into_iter().collect();
        if !departed.is_empty() && view.has_owners() && self.tracker.is_replicated(view) {
            departed
        } else {
            Vec::new()
        }
    }

    /// Waits until no member of `view` relies on the `departed` members. The maintenance task cancels the wait when the
    /// view changes.
    pub(super) async fn wait_until_peers_replicated(&self, view: &View, departed: &[Arc<str>]) {
        let Some(group) = self.groups.writing_behind().first().map(|group| group.name().clone()) else { return };
        fan_out(view.peer_names(), |peer| self.wait_until_peer_replicated(peer, &group, departed))
            .collect::<()>()
            .await;
    }

    async fn wait_until_peer_replicated(&self, peer: Arc<str>, group: &Arc<str>, departed: &[Arc<str>]) {
        let mut backoff = Backoff::default();
        loop {
            let call = call::fetch_records(group.clone(), SlotSet::default(), FetchCursor::Start);
            match self.cluster.ask(&peer, call, REPLY_TIMEOUT).await {
                Ok(RecordsPage { missing, .. }) if departed.iter().any(|name| missing.contains(name)) => {}
                Ok(_) | Err(Refused(Refusal::NoJournal | Refusal::Unsupported)) => return,
                Err(error @ (Refused(_) | Gone(_) | Unanswered(_))) => {
                    tracing::debug!(%peer, %error, "failed to ask a member where its replicas are");
                }
            }
            backoff.wait(&self.cluster).await;
        }
    }
}
