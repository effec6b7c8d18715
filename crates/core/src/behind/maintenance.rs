//! The write-behind background task. It recovers the records of gained slots, replicates them, and tells peers to drop
//! copies that are no longer needed.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{FutureExt, future::join_all};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{RecordId, ReplicaTracker, message::RecordsOp, replica_tracker::FinishedRecovery};
use crate::{
    Error, ErrorKind, Group, Node, View,
    claim::SlotsClaim,
    placement::SlotSet,
    rules::{Rule, is_enabled},
};

/// The delay before another pass when the state changed during the last one.
const RECHECK_DELAY: Duration = Duration::from_millis(100);

/// The delay after a journal write failed or no member could store replicas.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The timeout for asking a member to drop obsolete records. On failure it just keeps them longer.
const FORGET_TIMEOUT: Duration = Duration::from_secs(2);

/// How often to free large values whose transfer in pieces has stopped.
const ABANDONED_CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Node {
    /// Runs write-behind maintenance: recovers the records of newly active slots and keeps each record on two disks.
    ///
    /// Poll this for as long as the node is in the cluster. Returns immediately if the node has no journal.
    pub async fn keep_records(self) {
        let Some(tracker) = self.replica_tracker() else { return };
        tokio::join!(
            self.maintain_records(tracker),
            self.track_journal_ids(tracker),
            self.poll_coverage(tracker),
            self.repair_coverage(tracker),
            self.drop_abandoned_values(tracker),
        );
    }

    async fn drop_abandoned_values(&self, tracker: &ReplicaTracker) {
        loop {
            sleep(ABANDONED_CHECK_INTERVAL).await;
            let now = self.clock().now();
            tracker.partial.drop_abandoned(now);
            tracker.outgoing.drop_abandoned(now);
        }
    }

    async fn maintain_records(&self, tracker: &ReplicaTracker) {
        let (mut recoveries, mut claims, mut has_new_work) = (JoinSet::new(), self.ownership().changes(), true);
        loop {
            if std::mem::take(&mut has_new_work) {
                self.start_recoveries(tracker, &self.view())
                    .into_iter()
                    .for_each(|recovery| drop(recoveries.spawn(recovery)));
            }
            let checked = self.mark_recovered_groups_checked(tracker).await;
            let replicated = self.run_replication_pass(tracker).await;
            let result = checked.and(replicated).and(self.forget_departed_members(tracker).await);
            let delay = match &result {
                // Nothing to do until the next event.
                Ok(()) if tracker.is_settled(self.view().number()) => None,
                Ok(()) => Some(RECHECK_DELAY),
                // The journal closes before this task ends.
                Err(error) if error.kind() == ErrorKind::Draining => Some(RETRY_DELAY),
                Err(error) => {
                    tracing::warn!(%error, "write-behind maintenance failed; retrying");
                    Some(RETRY_DELAY)
                }
            };
            let view = self.view();
            // Without peers, the wait for them below ends at once. After a failure, that would skip the retry delay.
            let departed = if result.is_ok() { self.unneeded_members(tracker, &view) } else { Vec::new() };
            // Recover new slots even while replication is failing, so that they can at least be read.
            tokio::select! {
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
                () = tracker.work.notified() => has_new_work = true,
                () = self.wait_until_peers_replicated(&view, &departed), if !departed.is_empty() => tracker.departed.lock().clear(),
                Some(_) = recoveries.join_next() => {}
                // Cannot fail, because the node owns the sender.
                _ = claims.changed() => has_new_work = true,
            }
        }
    }

    async fn run_replication_pass(&self, tracker: &ReplicaTracker) -> Result<(), Error> {
        let (view, generation) = (self.view(), tracker.generation());
        let is_unconfirmed = self.is_unconfirmed_member(tracker, &view);
        let is_listed = tracker.records.members().is_some_and(|names| names.contains(self.name()));
        let is_listing_outdated = view.contains_self() && is_listed == is_unconfirmed;
        if tracker.is_settled(view.number()) && !is_listing_outdated {
            // More recoveries may have finished since the view settled.
            self.clean_up_recovery_sources(tracker, &view).await;
            return Ok(());
        }
        // Persist the members before accepting writes under this view, so that a restart knows where replicas may be
        // (B6). Earlier members stay listed until no member relies on them (B4, `departed.rs`).
        let mut members: BTreeSet<Arc<str>> = view.members().iter().map(|member| member.name.clone()).collect();
        let (missing, groups) = (tracker.missing_members(), self.write_behind_groups());
        if groups.is_empty() {
            // No group is open, so no peer can have records from this incarnation.
            members.extend(tracker.unseen_members());
        } else {
            if missing.is_empty() && self.has_all_records(&view) && tracker.is_startup_recovery_done(&groups) {
                tracker.mark_members_seen(|name| {
                    view.members().position(name).is_some() || self.journal_heir(tracker, &view, name).is_some()
                });
            }
            members.extend(missing);
            members.extend(tracker.records.members().into_iter().flatten());
        }
        if is_unconfirmed {
            members.remove(self.name());
        }
        let members: Vec<Arc<str>> = members.into_iter().collect();
        if tracker.records.members().as_ref() != Some(&members) {
            tracker.records.remember_members(members).await?;
        }
        if is_enabled(Rule::B1) {
            self.restore_replicas(tracker, &view).await?;
        }
        tracker.mark_settled(view.number(), generation);
        self.clean_up_recovery_sources(tracker, &view).await;
        Ok(())
    }

    /// Tells the journal which groups this run has recovered. Only for those may the next start take the records as
    /// pending at the end of this run (B5). Otherwise:
    ///
    /// 1. The peers remove this node from their lists, flush and overwrite its records, and drop the flush marks.
    /// 2. This node starts, which advances the journal's timestamp. It stops before it has checked its records, or
    ///    never opens their group.
    /// 3. The next start takes the records as pending at that timestamp, ignores the peers' horizon, and flushes them.
    async fn mark_recovered_groups_checked(&self, tracker: &ReplicaTracker) -> Result<(), Error> {
        let groups = self.write_behind_groups();
        let is_unchecked = |name: &&Arc<str>| tracker.unchecked_since(name).is_some();
        let unchecked: Vec<&Arc<str>> = groups.iter().map(Group::name).filter(is_unchecked).collect();
        if !unchecked.is_empty() && tracker.is_startup_recovery_done(&groups) && self.has_all_records(&self.view()) {
            for group in unchecked {
                tracker.mark_checked(group).await?;
            }
        }
        Ok(())
    }

    /// Returns whether this is a static node that has not recovered its slots yet, and either doubts its old records or
    /// has a new journal. Such a node leaves itself off the journal's member list, so that the next start
    /// doubts its records and waits for its peers too (B5, B6). That start would otherwise find the list unchanged.
    fn is_unconfirmed_member(&self, tracker: &ReplicaTracker, view: &View) -> bool {
        if !tracker.is_static || view.peers().next().is_none() || tracker.has_recovered_once.load(Ordering::Relaxed) {
            return false;
        }
        let me = self.name();
        if tracker.tracks_checks() && tracker.was_listed(me) && tracker.has_same_static_peers(me, view) {
            return false;
        }
        let groups = self.write_behind_groups();
        let has_recovered =
            !groups.is_empty() && tracker.is_startup_recovery_done(&groups) && self.has_all_records(view);
        tracker.has_recovered_once.store(has_recovered, Ordering::Relaxed);
        !has_recovered
    }

    /// Tells the members from which this node fetched records to drop their copies, if the records are on two disks
    /// without them.
    async fn clean_up_recovery_sources(&self, tracker: &ReplicaTracker, view: &View) {
        // In this order, because a recovery marks its slots as unreplicated before it is listed.
        let finished = std::mem::take(&mut *tracker.pending_cleanup.lock());
        if !tracker.is_settled(view.number()) {
            return tracker.pending_cleanup.lock().extend(finished);
        }
        for FinishedRecovery { sources: members, groups, slots } in finished {
            let slots = self.ownership().still_held(&slots.pairs());
            if slots.is_empty() {
                continue;
            }
            let forget = members.into_iter().map(|member| {
                let (node, groups, slots) = (self.clone(), groups.clone(), slots.clone());
                async move {
                    for group in &*groups {
                        let request = RecordsOp::Forget { slots: slots.clone() };
                        let deadline = Instant::now() + FORGET_TIMEOUT;
                        if let Err(error) = node.send_records_op(&member, group, request, deadline).await {
                            tracing::debug!(to = %member, %error, "failed to ask a member to drop obsolete records");
                        }
                    }
                }
            });
            join_all(forget).await;
        }
    }

    /// Schedules a journaled write to be sent to the origin. Does nothing if this node has lost the slot, or has
    /// regained it and is still fetching its records. The node that fetches them decides whether to send this one.
    pub(crate) fn schedule_flush(&self, id: &RecordId) {
        let Some(tracker) = self.replica_tracker() else { return };
        let (slot, ownership) = (id.place.slot, self.ownership());
        let _order = tracker.flush_order.lock();
        let is_active = ownership.holds(slot) || self.active_slots().contains(slot);
        if is_active && self.has_recovered_slot(&id.place.group, slot) {
            tracker.records.recorded(id);
        }
    }

    /// Stops flushing the `slots` that this node gave up for `claim` (C2). The claim may show that another node served
    /// them after this one, and so may have flushed their records. This node then stops reporting those records as
    /// unflushed, because a claimer that was redirected here cannot tell.
    pub(crate) fn release_records(&self, slots: &SlotSet, claim: &SlotsClaim) {
        let Some(tracker) = self.replica_tracker().filter(|_| !slots.is_empty()) else { return };
        self.stop_flushing_inactive_slots(slots);
        let redirector = claim.redirected_by.as_ref().map(|(_, waiver)| waiver.last_active_term);
        tracker.forget_recoveries_before(claim.last_active_term.max(redirector.unwrap_or_default()), slots);
    }

    /// Stops new flushes of `slots` (C2). Flushes in flight finish before this node reports the slots' records.
    pub(crate) fn stop_flushing(&self, slots: &SlotSet) {
        if let Some(tracker) = self.replica_tracker().filter(|_| !slots.is_empty()) {
            let (records, slots) = (tracker.records.clone(), Arc::new(slots.clone()));
            let mut release = async move { records.release(slots, Instant::now()).await }.boxed();
            // Poll once inline, which stops the flushers. A spawned task might not run until after the next flush, or
            // after the slots have returned.
            if (&mut release).now_or_never().is_none() {
                tokio::spawn(release);
            }
        }
    }

    /// Stops flushing the `slots` that this node is not active for. If they return, recovery restarts their flushes.
    pub(crate) fn stop_flushing_inactive_slots(&self, slots: &SlotSet) {
        self.with_flush_order_lock(|| self.stop_flushing(&slots.difference(&self.active_slots())));
    }

    /// Returns the slots that this node holds and has not lost in a view change.
    pub(super) fn active_slots(&self) -> SlotSet {
        self.ownership().unclaimed().difference(&self.ownership().lost())
    }

    /// Runs `stop`, which stops the flushing of some slots, under a lock. If this node regains the slots meanwhile,
    /// their flushing restarts only after `stop` returns.
    pub(crate) fn with_flush_order_lock<T>(&self, stop: impl FnOnce() -> T) -> T {
        let _guard = self.replica_tracker().map(|tracker| tracker.flush_order.lock());
        stop()
    }
}
