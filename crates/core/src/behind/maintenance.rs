//! What is done about the records of a node: gathered where it gains slots, brought onto as many disks as they have to be on, and
//! forgotten where they need not be any more.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::join_all};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use super::{ReplicaTracker, message::RecordsOp, replica_tracker::FinishedRecovery};
use crate::{
    Error, Node,
    placement::SlotSet,
    rules::{Rule, is_enabled},
};

/// The pause where something came in between while it was seen to.
const RECHECK_DELAY: Duration = Duration::from_millis(100);

/// The pause after the journal could not be written, or nobody could be reached who keeps copies.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// How long a member may take to forget what it need not keep. If it does not, it keeps it for longer.
const FORGET_TIMEOUT: Duration = Duration::from_secs(2);

impl Node {
    /// Keeps the records of groups whose writes are made behind: gathers those of slots that this node comes to act for, and sees to it
    /// that each is on two disks. To be polled for as long as the node is to take part; nothing where it keeps none.
    pub async fn keep_records(self) {
        let Some(tracker) = self.replica_tracker() else { return };
        tokio::join!(self.maintain_records(tracker), self.poll_coverage(tracker), self.repair_coverage(tracker));
    }

    async fn maintain_records(&self, tracker: &ReplicaTracker) {
        let (mut recoveries, mut claims, mut has_new_work) = (JoinSet::new(), self.ownership().changes(), true);
        loop {
            if std::mem::take(&mut has_new_work) {
                self.start_recoveries(tracker, &self.view())
                    .into_iter()
                    .for_each(|recovery| drop(recoveries.spawn(recovery)));
            }
            let delay = match self.run_replication_pass(tracker).await.and(self.forget_departed(tracker).await) {
                // Until something happens.
                Ok(()) if tracker.is_settled(self.view().number()) => None,
                Ok(()) => Some(RECHECK_DELAY),
                Err(error) => {
                    tracing::warn!(%error, "records of writes can't be seen to: trying again");
                    Some(RETRY_DELAY)
                }
            };
            let view = self.view();
            let departed = self.unneeded_members(tracker, &view);
            // Slots that come are seen to also where nobody keeps second copies: what there is of them can be read.
            tokio::select! {
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
                () = tracker.work.notified() => has_new_work = true,
                () = self.wait_until_peers_replicated(&view, &departed), if !departed.is_empty() => tracker.departed.lock().clear(),
                Some(_) = recoveries.join_next() => {}
                // The sender is the node's.
                _ = claims.changed() => has_new_work = true,
            }
        }
    }

    async fn run_replication_pass(&self, tracker: &ReplicaTracker) -> Result<(), Error> {
        let (view, generation) = (self.view(), tracker.generation());
        if tracker.is_settled(view.number()) {
            // Slots may have been taken over since it was.
            self.clean_up_recovery_sources(tracker).await;
            return Ok(());
        }
        // Before anything is taken down under this view: who may have it has to be known after a start (rule B6). Those before are to be
        // asked until no member relies on them (rule B4, `departed.rs`).
        let mut members: BTreeSet<Arc<str>> = view.members().iter().map(|member| member.name.clone()).collect();
        let (missing, groups) = (tracker.missing_members(), self.write_behind_groups());
        if groups.is_empty() {
            // Nobody can have anything of this run yet.
            members.extend(tracker.unseen_members());
        } else {
            if missing.is_empty() && self.has_all_records(&view) && tracker.is_startup_recovery_done(&groups) {
                tracker.mark_members_seen(&view);
            }
            members.extend(missing);
            members.extend(tracker.records.members().into_iter().flatten());
        }
        let members: Vec<Arc<str>> = members.into_iter().collect();
        if tracker.records.members().as_ref() != Some(&members) {
            tracker.records.remember_members(members).await?;
        }
        if is_enabled(Rule::B1) {
            self.restore_replicas(tracker, &view).await?;
        }
        tracker.mark_settled(view.number(), generation);
        if tracker.is_settled(view.number()) {
            self.clean_up_recovery_sources(tracker).await;
        }
        Ok(())
    }

    /// Everything is where it has to be: those who told need not keep it.
    async fn clean_up_recovery_sources(&self, tracker: &ReplicaTracker) {
        let finished = std::mem::take(&mut *tracker.pending_cleanup.lock());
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
                            tracing::debug!(to = %member, %error, "a member keeps what it need not");
                        }
                    }
                }
            });
            join_all(forget).await;
        }
    }

    /// Begins no more flushes of these slots (rule C2). Those in flight end before this node reports the slots' records.
    pub(crate) fn stop_flushing(&self, slots: &SlotSet) {
        if let Some(tracker) = self.replica_tracker().filter(|_| !slots.is_empty()) {
            let (records, slots) = (tracker.records.clone(), Arc::new(slots.clone()));
            let mut release = async move { records.release(slots, Instant::now()).await }.boxed();
            // The first poll stops the flushers. In a task it could come after the next flush, or after the slots are back.
            if (&mut release).now_or_never().is_none() {
                tokio::spawn(release);
            }
        }
    }

    /// The same, except for slots that this node acts for. It gathers the others anew if they come back, which resumes their flushes.
    pub(crate) fn stop_flushing_inactive(&self, slots: &SlotSet) {
        self.with_flush_order_lock(|| {
            let active = self.ownership().unclaimed().difference(&self.ownership().lost());
            self.stop_flushing(&slots.difference(&active));
        });
    }

    /// Runs `stop`, which decides to stop flushers and does so. A takeover that begins meanwhile resumes them only afterwards.
    pub(crate) fn with_flush_order_lock<T>(&self, stop: impl FnOnce() -> T) -> T {
        let _guard = self.replica_tracker().map(|tracker| tracker.flush_order.lock());
        stop()
    }

    /// Flushes everything without waiting for more, then waits until others have what is left; until then at most. Gives back how many
    /// writes are only here (rule H3).
    pub async fn drain_records(&self, flushed_by: Instant, until: Instant) -> u64 {
        let Some(tracker) = self.replica_tracker() else { return 0 };
        tracker.records.drain(flushed_by).await;
        let remaining =
            || self.write_behind_groups().iter().map(|group| tracker.records.stats(group.name()).pending).sum::<u64>();
        let view = self.view();
        if !view.members().iter().any(|member| member.takes_keys() && member.name != *self.name()) {
            return remaining();
        }
        // Who takes the slots says when it has all of them.
        drop(timeout_at(until, self.wait_for_records(|| remaining() == 0)).await);
        remaining()
    }
}
