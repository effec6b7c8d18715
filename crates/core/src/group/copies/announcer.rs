//! Tells the members the labels of this node's copies (K2).
//!
//! Each member has one announcement in flight, with all labels that are news to it. Its reply also shows whether it can
//! hold copies.

use std::sync::Arc;

use tokio::time::Instant;

use super::{CopyParts, accepts_no_copies, planner::CopyPlanner, restore::collect_late_reply, stream::CopyStream};
use crate::{
    cluster::CallResult,
    group::moves::page::PAGE_TIMEOUT,
    message::{AnnouncedLabel, CopyReceipt, LabelStage, call},
};

/// The labels for one member.
pub(super) struct LabelNews {
    pub(super) to: Arc<str>,
    labels: Vec<AnnouncedLabel>,
    /// Whether this node had its quorum when it sent them. Otherwise it may have been replaced, and the member may have
    /// restarted since it heard of that, so the reply does not count.
    had_quorum: bool,
}

/// Records the labels on this node, and returns the announcements that are due.
pub(super) fn due_news(parts: &CopyParts, planner: &mut CopyPlanner, now: Instant) -> Vec<LabelNews> {
    let CopyPlanner { streams, members, view, .. } = planner;
    for stream in streams.iter_mut().filter(|stream| stream.is_open()) {
        record_here(parts, stream);
    }
    let had_quorum = parts.cluster.has_quorum();
    let mut due = Vec::new();
    for to in view.peer_names() {
        let open = || streams.iter().filter(|stream| stream.is_open());
        let holds_up_writes = |stream: &CopyStream| had_quorum && stream.needs_recorder(&to);
        if !members.may_tell(&to, open().any(holds_up_writes), now) {
            continue;
        }
        let is_news = |stream: &&CopyStream| {
            let has_arrived = stream.announcement.stage() != LabelStage::Arriving;
            holds_up_writes(stream) || (has_arrived && !stream.announcement.has_told(&to))
        };
        let labels: Vec<_> = open().filter(is_news).map(CopyStream::announced_label).collect();
        // The updates of a failing copy are a better test of its backup.
        let is_failing_backup = open().any(|stream| stream.failures > 0 && stream.backup.as_ref() == Some(&to));
        if !labels.is_empty() || (members.needs_probe(&to, now) && !is_failing_backup) {
            members.begin_telling(&to, now);
            due.push(LabelNews { to, labels, had_quorum });
        }
    }
    due
}

/// Older copies end only once the slots have arrived, because this node fills its store from them (H1). A write
/// before then counts this node towards the label's quorum, so the label is recorded all the same.
fn record_here(parts: &CopyParts, stream: &mut CopyStream) {
    if stream.announcement.stage() == LabelStage::Arriving && parts.has_all(stream) {
        let is_empty = parts.cache.store().stats().main.items == 0;
        stream.announcement.advance_to(if is_empty { LabelStage::Empty } else { LabelStage::InUse });
    }
    let me = parts.cluster.name();
    if stream.announcement.is_due() && !stream.announcement.has_told(me) {
        stream.announcement.note_told(me);
        parts.backup.with_ledger(|ledger| ledger.accept(&stream.announced_label()));
    }
}

/// Returns whether a usable member has yet to hear of an open copy. A former backup keeps its copy until then.
pub(super) fn has_untold_member(planner: &CopyPlanner) -> bool {
    let mut usable = planner.view.peer_names();
    usable.retain(|name| planner.is_usable(name));
    let mut open = planner.streams.iter().filter(|stream| stream.is_open());
    open.any(|stream| usable.iter().any(|name| !stream.is_known_to(name)))
}

impl LabelNews {
    pub(super) async fn send(&self, parts: &CopyParts) -> CallResult<CopyReceipt> {
        collect_late_reply(parts, &self.to).await?;
        let call = call::announce_copies(parts.cache.peer_name().clone(), self.labels.clone());
        parts.cluster.ask(&self.to, call, PAGE_TIMEOUT).await
    }

    pub(super) fn note_result(&self, planner: &mut CopyPlanner, result: &CallResult<CopyReceipt>) {
        // A member that keeps no copies covers no copy (K3), so it can't deny the label later.
        let counts_for_quorum = self.had_quorum && result.as_ref().err().is_none_or(accepts_no_copies);
        for AnnouncedLabel { label, slots, stage } in &self.labels {
            let Some(stream) = planner.streams.get_mut(label.id) else { continue };
            if let Ok(receipt) = result
                && !receipt.refused.is_disjoint(slots)
            {
                stream.refused.insert_all(&receipt.refused.intersection(slots));
                planner.needs_plan = true;
            }
            if *stage != stream.announcement.stage() {
                continue;
            }
            if result.is_ok() {
                stream.announcement.note_told(&self.to);
            }
            if counts_for_quorum {
                stream.add_recorder(&self.to);
            }
        }
    }
}
