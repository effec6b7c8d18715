//! What the node asks of a group when slots move.

use super::Group;
use crate::{
    Error, ErrorKind,
    cluster::NodeRun,
    group::copies::GroupCopies,
    message::{BackupOp, BackupReply, EntryPage, MoveOp, MoveReply, SourceId},
    ownership::PurgeExemptions,
    placement::SlotSet,
    store::Tier,
    types::Refusal,
};

impl Group {
    /// Drops the cached entries in `slots`, except for the slots that `kept` exempts for this kind of group. Values that
    /// may exist nowhere else are saved first.
    pub(crate) fn purge(&self, slots: &SlotSet, kept: &PurgeExemptions) {
        let cache = self.cache();
        let dropped = match self.healer() {
            Some(healer) => healer.prepare_purge(slots, kept),
            None => cache.unexempted(slots, kept),
        };
        if dropped.is_empty() {
            return;
        }
        let whole = if let Some(copies) = self.copies() {
            copies.prepare_purge(&dropped)
        } else {
            self.moves().give_up(&dropped);
            dropped.clone()
        };
        if let Some(merger) = self.merger() {
            merger.prepare_purge(&dropped, &whole.intersection(&kept.contested));
        }
        let is_kept = |tier| kept.keeps_stand_in_copies && tier == Tier::StandIn;
        cache.store().drop_where(|slot, tier| dropped.contains(slot) && !is_kept(tier));
    }

    /// Handles a request from the run `from` of a peer about the group's copies.
    pub(crate) async fn handle_backup(&self, from: NodeRun, op: BackupOp) -> Result<BackupReply, Error> {
        self.copies_for(&from)?.handle(from, op).await
    }

    /// Handles a request of the run `from`, which has acquired slots.
    pub(crate) async fn handle_move(&self, from: &NodeRun, op: MoveOp) -> Result<MoveReply, Error> {
        Ok(match op {
            MoveOp::Locate { term, slots } => MoveReply::Handed(self.copies_for(from)?.hand_over(term, &slots).await?),
            MoveOp::Fetch(source, request) => {
                let (page, next) = match source {
                    SourceId::Release(term) => self.moves().page_of_release(term, request).await?,
                    SourceId::Copy(label) => self.copies_for(from)?.page_of_copy(label, request)?,
                };
                MoveReply::Page(page, next)
            }
            MoveOp::Finish { term, slots } => {
                self.moves().finish_offer(term, &slots);
                MoveReply::Page(EntryPage::default(), None)
            }
            MoveOp::Changes { slots, after } => {
                let page = self.merger().map(|merger| merger.report_changes(&slots, after.as_ref()));
                let page = page.or_else(|| Some(self.healer()?.report_changes(from, &slots, after.as_ref())));
                MoveReply::Changes(page.unwrap_or_default())
            }
        })
    }

    /// Returns the copies for a peer's request, and notes which run of that peer relies on them.
    fn copies_for(&self, from: &NodeRun) -> Result<&GroupCopies, Error> {
        let copies =
            self.copies().ok_or_else(|| Refusal::NoCopies.error(ErrorKind::Invalid, "the group has no copies"))?;
        copies.hear_run(from);
        Ok(copies)
    }
}
