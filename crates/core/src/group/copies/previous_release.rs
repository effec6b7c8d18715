//! Announces labels to a node of the previous release, which takes them one at a time.

use super::{CopyParts, page::PAGE_TIMEOUT};
use crate::{
    message::{AnnouncedLabel, BackupOp, CopyLabel, CopyReceipt, CopyStart, LabelStage, PeerError, ProtocolVersion},
    placement::{Slot, SlotSet},
};

pub(super) fn is_run_by(parts: &CopyParts, member: &str) -> bool {
    let version = parts.cluster.link_to(member).and_then(|peer| peer.protocol_version());
    version == Some(ProtocolVersion::PREVIOUS_RELEASE)
}

/// Such a node drops its older copies as soon as it hears of a label, so it is not told of slots that are still arriving.
/// It need not know those, because it is never a witness (K3).
pub(super) async fn announce(parts: &CopyParts, to: &str, labels: &[AnnouncedLabel]) -> Result<CopyReceipt, PeerError> {
    let begin = |label, slots| BackupOp::Begin { label, slots, start: CopyStart::Elsewhere };
    // The lowest label changes nothing, and shows whether the node can hold copies.
    let probe = begin(CopyLabel::NONE, Slot::all().take(1).collect());
    let receipt = parts.call_for_receipt(to, probe, PAGE_TIMEOUT).await?;
    let mut refused = SlotSet::default();
    for announced in labels.iter().filter(|announced| announced.stage != LabelStage::Arriving) {
        let receipt = parts.call_for_receipt(to, begin(announced.label, announced.slots.clone()), PAGE_TIMEOUT).await?;
        refused = refused.union(&receipt.refused);
    }
    if !is_run_by(parts, to) {
        return Err(PeerError::interrupted("the member has been upgraded meanwhile"));
    }
    Ok(CopyReceipt { refused, ..receipt })
}
