//! The write-behind background task. It recovers the records of gained slots, replicates them, and tells peers to drop
//! copies that are no longer needed.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::{task::JoinSet, time::sleep};

use super::Replication;
use crate::{
    Error, ErrorKind, Group, View,
    support::{Rule, is_enabled},
};

/// The delay before another pass when the state changed during the last one.
const RECHECK_DELAY: Duration = Duration::from_millis(100);

/// The delay after a journal write failed or no member could store replicas.
const RETRY_DELAY: Duration = Duration::from_millis(500);

impl Replication {
    /// Runs until the future is dropped. It is boxed, because each crate that polls a plain future compiles it again.
    pub(crate) fn keep_records(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            tokio::join!(
                self.maintain_records(),
                self.track_journal_ids(),
                self.server.poll_coverage(),
                self.replicator.repair_coverage(),
            );
        })
    }

    async fn maintain_records(&self) {
        let (mut recoveries, mut claims, mut has_new_work) = (JoinSet::new(), self.ownership.signals.changes(), true);
        loop {
            if std::mem::take(&mut has_new_work) {
                self.recoverer
                    .start_recoveries(&self.cluster.view())
                    .into_iter()
                    .for_each(|recovery| drop(recoveries.spawn(recovery)));
            }
            let checked = self.mark_recovered_groups_checked().await;
            let replicated = self.run_replication_pass().await;
            let result = checked.and(replicated).and(self.forget_departed_members().await);
            let delay = match &result {
                // Nothing to do until the next event.
                Ok(()) if self.tracker.is_settled(self.cluster.view().number()) => None,
                Ok(()) => Some(RECHECK_DELAY),
                // The journal closes before this task ends.
                Err(error) if error.kind() == ErrorKind::Draining => Some(RETRY_DELAY),
                Err(error) => {
                    tracing::warn!(%error, "write-behind maintenance failed; retrying");
                    Some(RETRY_DELAY)
                }
            };
            let view = self.cluster.view();
            // Without peers, the wait for them below ends at once. After a failure, that would skip the retry delay.
            let departed = if result.is_ok() { self.unneeded_members(&view) } else { Vec::new() };
            // Recover new slots even while replication is failing, so that they can at least be read.
            tokio::select! {
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
                () = self.tracker.work.notified() => has_new_work = true,
                () = self.wait_until_peers_replicated(&view, &departed), if !departed.is_empty() => {
                    self.history.retain_departed(|_| false);
                }
                Some(_) = recoveries.join_next() => {}
                // Cannot fail, because the node owns the sender.
                _ = claims.changed() => has_new_work = true,
            }
        }
    }

    async fn run_replication_pass(&self) -> Result<(), Error> {
        let (view, generation) = (self.cluster.view(), self.tracker.generation());
        let is_unconfirmed = self.is_unconfirmed_member(&view);
        let is_listed = self.tracker.records.members().is_some_and(|names| names.contains(self.cluster.name()));
        let is_listing_outdated = view.contains_self() && is_listed == is_unconfirmed;
        if self.tracker.is_settled(view.number()) && !is_listing_outdated {
            // More recoveries may have finished since the view settled.
            self.recoverer.clean_up_recovery_sources(&view).await;
            return Ok(());
        }
        // Persist the members before accepting writes under this view, so that a restart knows where replicas may be
        // (B6). Earlier members stay listed until no member relies on them (B4, `departed.rs`).
        let mut members: BTreeSet<Arc<str>> = view.members().iter().map(|member| member.name.clone()).collect();
        let (missing, groups) = (self.recoverer.missing_members(), self.groups.writing_behind());
        if groups.is_empty() {
            // No group is open, so no peer can have records from this incarnation.
            members.extend(self.history.unseen_members());
        } else {
            if missing.is_empty()
                && self.tracker.has_all_records(&view)
                && self.tracker.is_startup_recovery_done(&groups)
            {
                self.history.mark_members_seen(|name| view.lists(name) || self.journals.heir(&view, name).is_some());
            }
            members.extend(missing);
            members.extend(self.tracker.records.members().into_iter().flatten());
        }
        if is_unconfirmed {
            members.remove(self.cluster.name());
        }
        let members: Vec<Arc<str>> = members.into_iter().collect();
        if self.tracker.records.members().as_ref() != Some(&members) {
            self.tracker.records.remember_members(members).await?;
        }
        if is_enabled(Rule::B1) {
            self.replicator.restore_replicas(&view).await?;
        }
        self.tracker.mark_settled(view.number(), generation);
        self.recoverer.clean_up_recovery_sources(&view).await;
        Ok(())
    }

    /// Tells the journal which groups this run has recovered. Only for those may the next start take the records as
    /// pending at the end of this run (B5). Otherwise:
    ///
    /// 1. The peers remove this node from their lists, flush and overwrite its records, and drop the flush marks.
    /// 2. This node starts, which advances the journal's timestamp. It stops before it has checked its records, or
    ///    never opens their group.
    /// 3. The next start takes the records as pending at that timestamp, ignores the peers' horizon, and flushes them.
    async fn mark_recovered_groups_checked(&self) -> Result<(), Error> {
        let groups = self.groups.writing_behind();
        let is_unchecked = |name: &&Arc<str>| self.history.unchecked_since(name).is_some();
        let unchecked: Vec<&Arc<str>> = groups.iter().map(Group::name).filter(is_unchecked).collect();
        if !unchecked.is_empty()
            && self.tracker.is_startup_recovery_done(&groups)
            && self.tracker.has_all_records(&self.cluster.view())
        {
            for group in unchecked {
                self.history.mark_checked(group).await?;
            }
        }
        Ok(())
    }

    /// Returns whether this is a static node that has not recovered its slots yet, and either doubts its old records or
    /// has a new journal. Such a node leaves itself off the journal's member list, so that the next start
    /// doubts its records and waits for its peers too (B5, B6). That start would otherwise find the list unchanged.
    fn is_unconfirmed_member(&self, view: &View) -> bool {
        if !self.history.is_static() || !view.has_peers() || self.has_recovered_once.load(Ordering::Relaxed) {
            return false;
        }
        let me = self.cluster.name();
        if self.history.tracks_checks() && self.history.was_listed(me) && self.history.has_same_static_peers(me, view) {
            return false;
        }
        let groups = self.groups.writing_behind();
        let has_recovered =
            !groups.is_empty() && self.tracker.is_startup_recovery_done(&groups) && self.tracker.has_all_records(view);
        self.has_recovered_once.store(has_recovered, Ordering::Relaxed);
        !has_recovered
    }
}
