//! Reports a loss that only a silent member knew of when the slots started empty (K10).
//!
//! A search in which nobody knows any label looks like the start of a new cluster, so it does not wait for the silent
//! members. But the members that have replied may all have restarted, and a node that has restarted may know no
//! member yet. If the slots move on meanwhile, their next owner asks instead.

use std::sync::Arc;

use crate::{
    Version,
    cluster::CallResult,
    group::{
        copies::CopyParts,
        moves::{contents::take_from, page::PAGE_TIMEOUT},
    },
    message::{AnnouncedLabel, HandedCopy, LabelStage, call},
    placement::SlotSet,
};

/// Takes over the questions that `releaser` has yet to ask about the slots of `copy`.
pub(in crate::group::copies) fn inherit_questions(parts: &CopyParts, releaser: &Arc<str>, copy: &HandedCopy) {
    let mut history = parts.history.lock();
    for member in parts.cluster.view().peer_names().iter().filter(|member| *member != releaser) {
        history.note_unanswered(member, &copy.slots);
        history.releasers.push(copy.label.id.incarnation());
    }
}

/// Asks `member` about the slots that have started empty without its reply. This must precede the announcement of
/// their new labels, which makes it forget the old ones.
pub(in crate::group::copies) async fn collect_late_reply(parts: &CopyParts, member: &Arc<str>) -> CallResult<()> {
    parts.history.lock().note_peers(&parts.cluster.view().peer_names());
    let Some(slots) = parts.history.lock().unanswered.get(member).cloned() else { return Ok(()) };
    let find = call::find_copies(parts.cache.peer_name().clone(), Version::ZERO, slots.clone());
    let found = parts.cluster.ask(member, find, PAGE_TIMEOUT).await?;
    // The values of an owner that is still running return in a merge (M1).
    let view = parts.cluster.view();
    let listed = view.members().iter().map(|member| parts.cluster.runs().incarnation_of(member));
    let mut running: Vec<_> = listed.chain([found.incarnation, parts.cluster.identity().incarnation()]).collect();
    // So do those of a node on the same side of a split as `member`, which this node has yet to list again.
    let is_split = parts.cluster.runs().silent_departures().contains(member);
    let on_its_side = found.members.iter().filter(|(name, _)| is_split && !view.lists(name));
    running.extend(on_its_side.map(|(_, incarnation)| *incarnation));
    running.extend(&parts.history.lock().releasers);
    let is_lost =
        |known: &&AnnouncedLabel| known.stage == LabelStage::InUse && !running.contains(&known.label.id.incarnation());
    let had_values = SlotSet::union_of(found.announced.iter().filter(is_lost).map(|known| &known.slots));

    let mut history = parts.history.lock();
    // Another member's reply may have reported some of them meanwhile.
    let Some(unanswered) = history.unanswered.get_mut(member) else { return Ok(()) };
    let lost = take_from(unanswered, &slots).intersection(&had_values);
    history.unanswered.retain(|_, slots| !slots.is_empty());
    drop(history);
    parts.report_loss(&lost, "several nodes have restarted while the others were unreachable");
    Ok(())
}
