//! Sends a decoder's reports, and applies those that arrive (T9).

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::sleep;

use super::{CALL_TIMEOUT, FollowedQuery, NodeFollower, log::OutgoingReport, previous_release};
use crate::{
    Error,
    group::marks::{GroupMarks, MARKS_AT_ONCE_MAX},
    message::{ChangeReport, MarkBatch, call},
    ports::query_feed::FeedProgress,
    store::Mark,
    support::{Rule, is_enabled},
    types::HybridTime,
};

/// The pause before a report that has not arrived is sent again. Jitter shortens it by up to half.
const REPEAT_DELAY: Duration = Duration::from_millis(100);

impl NodeFollower {
    /// Raises marks on this node at once, and on the others as soon as they can be reached.
    pub(super) fn publish(
        &self,
        query: &FollowedQuery,
        marks: &[Mark],
        mut table: Option<Arc<str>>,
        before: Option<FeedProgress>,
    ) {
        table.iter().for_each(|table| query.counters.note_emptying(table));
        for marks in marks.chunks(MARKS_AT_ONCE_MAX) {
            let to = self.cluster.next_version().reading();
            query.marks.raise_to(marks, to);
            let batch = MarkBatch {
                group: query.group().clone(),
                marks: marks.to_vec(),
                to,
                is_repeat: false,
                table: table.take(),
            };
            self.log.lock().append(batch, before);
        }
        self.has_reports.notify_one();
    }

    pub(super) fn update_members(&self) {
        // The view is read under the lock, so that an older one can't replace a newer one.
        let mut log = self.log.lock();
        log.set_members(&self.cluster.view().peer_names());
    }

    /// Runs until the node has stopped.
    pub(super) async fn deliver_reports(self: Arc<Self>) {
        let mut view_changes = self.cluster.failover.view_changes.subscribe();
        let mut under_way = FuturesUnordered::new();
        self.update_members();
        while !self.cluster.contact().has_ended() {
            let reports = self.log.lock().take_reports();
            under_way.extend(reports.into_iter().map(|report| self.deliver(report)));
            tokio::select! {
                biased;
                Some(()) = under_way.next() => self.progress.notify_waiters(),
                () = self.has_reports.notified() => {}
                Ok(()) = view_changes.changed() => self.update_members(),
            }
        }
    }

    async fn deliver(&self, OutgoingReport { member, id, report }: OutgoingReport) {
        let reply = match self.cluster.ask(&member, call::report_changes(report.clone()), CALL_TIMEOUT).await {
            Err(failure) if previous_release::lacks_call(&failure) => {
                Box::pin(previous_release::deliver(&self.cluster, &member, report)).await
            }
            reply => reply,
        };
        let latest_load = reply
            .and_then(|time| Ok(self.cluster.identity().observe(time).map(|()| time)?))
            .inspect_err(|failure| tracing::debug!(%member, %failure, "a report has not arrived, and is repeated"))
            .ok();
        if latest_load.is_none() {
            sleep(self.cluster.jittered(REPEAT_DELAY)).await;
        }
        let latest_load = latest_load.map(|time| if is_enabled(Rule::T9Repeat) { time } else { HybridTime::default() });
        // Under the lock, so that no confirmation can miss a repeat that this node has yet to raise.
        let mut log = self.log.lock();
        for MarkBatch { group, marks, to, .. } in log.finish_report(&member, id, latest_load) {
            self.query(&group).inspect(|query| query.marks.raise_to(&marks, to));
        }
    }

    /// Applies a decoder's report to the groups whose marks `find` returns. Those may have another query or none, as
    /// during a deploy. Returns the latest start of a load among their entries.
    pub(crate) fn apply_report(
        &self,
        report: &ChangeReport,
        find: impl Fn(&str) -> Option<Arc<GroupMarks>>,
    ) -> Result<HybridTime, Error> {
        let mut latest_load = HybridTime::default();
        for query in report.gaps.iter().filter_map(|group| self.query(group)) {
            query.lease.open_gap();
            self.ask_now.notify_one();
        }
        for batch in &report.batches {
            let Some(marks) = find(&batch.group) else { continue };
            self.cluster.identity().observe(batch.to)?;
            // A group that has never had a lease has cached none of its loads. Its present time would needlessly
            // invalidate what the others have loaded while it was down.
            let query = self.query(&batch.group);
            let has_own_entries = query.as_ref().is_none_or(|query| query.lease.was_ever_held());
            let to = if has_own_entries && !batch.is_repeat { self.cluster.next_version().reading() } else { batch.to };
            marks.raise_to(&batch.marks, to);
            latest_load = latest_load.max(marks.latest_load_start());
            query.zip(batch.table.as_ref()).inspect(|(query, table)| query.counters.note_emptying(table));
        }
        Ok(latest_load)
    }
}
