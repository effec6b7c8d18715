//! What the node asks of a group when slots move.

use super::Group;
use crate::{
    Error, ErrorKind,
    cluster::NodeRun,
    message::{BackupOp, BackupReply, CopyLabel},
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
        let dropped = cache.unexempted(slots, kept);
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

    /// Handles a request from the run `from` of a peer about the group's values.
    pub(crate) async fn handle_backup(&self, from: NodeRun, op: BackupOp) -> Result<BackupReply, Error> {
        Ok(match (op, self.copies()) {
            (BackupOp::Changes { slots, after }, _) => {
                let page = self.merger().map(|merger| merger.report_changes(&slots, after.as_ref()));
                BackupReply::Changes(page.unwrap_or_default())
            }
            (op, _) if op.source().is_some_and(CopyLabel::is_release) => self.moves().answer_for_release(op).await?,
            (op, Some(copies)) => copies.handle(from, op).await?,
            (_, None) => return Err(Refusal::NoCopies.error(ErrorKind::Invalid, "the group has no copies")),
        })
    }
}
