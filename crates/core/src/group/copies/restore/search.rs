//! Finds the current copies of slots that no previous owner has handed over, and decides how long to wait for them (K2,
//! K10).

use std::{sync::Arc, time::Duration};

use super::{
    replies::{FoundSlots, MemberReplies, UsableCopy},
    wait::{CopyWait, RETURN_WAIT},
};
use crate::{
    Version,
    group::{
        copies::CopyParts,
        moves::contents::{ArrivalId, CopySource, take_from},
    },
    placement::{Slot, SlotSet},
    support::{Rule, is_enabled},
};

/// How long a search without a quorum goes on while no member has replied.
const FIRST_REPLY_WAIT: Duration = Duration::from_secs(3);

/// How long the search waits for a silent member that may have a copy, or whose reply must prove that one is current. A
/// registry removes a dead member within this time.
const MEMBER_WAIT: Duration = Duration::from_secs(15);

/// Searches for the copies of an arrival's slots, which this node has acquired in `term`. It calls `restore` with each
/// copy as soon as no better one can turn up. Returns the slots that have had values.
pub(in crate::group::copies) async fn find_copies(
    parts: &CopyParts,
    id: ArrivalId,
    term: Version,
    restore: impl Fn(UsableCopy),
) -> SlotSet {
    let mut wait = CopyWait::new(parts, id);
    let mut had_values = SlotSet::default();
    loop {
        let slots = parts.contents.arriving(id);
        if slots.is_empty() {
            return had_values;
        }
        let replies = MemberReplies::ask(parts, term, &slots).await;
        let mut found = replies.evaluate(&slots);
        // A member that has told of a copy may not answer again.
        had_values = had_values.difference(&found.empty).union(&found.had_values);
        for copy in found.usable.iter_mut().filter(|copy| is_best_possible(parts, copy)) {
            let ready = copy.slots.difference(&found.pending);
            if !ready.is_empty() {
                take_from(&mut copy.slots, &ready);
                restore(UsableCopy { slots: ready, ..copy.clone() });
            }
        }
        let left = parts.cache.slots_in_use(&parts.contents.arriving(id));
        if wait.has_lasted(wait_max(parts, &replies, &found, &left, &had_values)) {
            found.usable.into_iter().filter(|copy| !copy.slots.is_empty()).for_each(restore);
            let unknown = left.difference(&had_values).difference(&found.empty);
            for member in unheard_members(parts, &replies) {
                parts.history.lock().note_unanswered(&member, &unknown);
            }
            if replies.asked_nobody() {
                parts.history.lock().note_started_alone(&unknown);
            }
            return had_values;
        }
        wait.back_off().await;
        leave_to_next_owner(parts, id, &replies);
    }
}

/// Searches once for other copies that have all acknowledged writes of the `failed` one. An owner that returns from a cut
/// parks its values under a new label, so they and its backup's copy can stand in for each other.
///
/// Returns `None` if there are none, and no absent node can have any.
pub(in crate::group::copies) async fn find_substitutes(
    parts: &CopyParts,
    slots: &SlotSet,
    failed: &CopySource,
) -> Option<Vec<UsableCopy>> {
    let mut replies = MemberReplies::ask(parts, Version::ZERO, slots).await;
    // This node's own store has the writes under its own later labels.
    replies.ignore(|label| label > failed.label && label.id.incarnation() == parts.cluster.identity().incarnation());
    let FoundSlots { mut usable, in_own_store, .. } = replies.evaluate(slots);
    usable.retain(|copy| {
        let label = copy.source.label;
        let has_same_owner = label.id.incarnation() == failed.label.id.incarnation() && label.term >= failed.label.term;
        let is_untried = label != failed.label || copy.source.holders.iter().any(|backup| !failed.is_on(backup));
        has_same_owner && is_untried && !copy.lacks_values
    });
    let is_hopeless = usable.is_empty() && in_own_store.is_empty() && !replies.may_lack_nodes();
    if is_hopeless { None } else { Some(usable) }
}

/// Returns whether another member has the values of any of `slots` in its own store. That is `None` if a member has only
/// missed this request, and may answer the next one.
pub(in crate::group::copies) async fn is_served_elsewhere(parts: &CopyParts, slots: &SlotSet) -> Option<bool> {
    let replies = MemberReplies::ask(parts, Version::ZERO, slots).await;
    let is_served = replies.found().any(|(name, found)| name != parts.cluster.name() && !found.in_own_store.is_empty());
    let may_answer = parts.cluster.view().peers().any(|peer| replies.is_silent(peer) && peer.unreached_for().is_none());
    (is_served || !may_answer).then_some(is_served)
}

/// Returns the nodes that may be running but have not replied, even if they have been removed meanwhile.
fn unheard_members(parts: &CopyParts, replies: &MemberReplies) -> Vec<Arc<str>> {
    let view = parts.cluster.view();
    let silent = view.peers().filter(|peer| replies.is_silent(peer)).map(|peer| peer.member().name.clone());
    let removed = parts.cluster.runs().silent_departures().into_iter().filter(|name| !view.lists(name));
    silent.chain(removed).collect()
}

/// With a quorum, a copy that lacks values is the last resort, because its owner has them all if it is only cut off.
fn is_best_possible(parts: &CopyParts, copy: &UsableCopy) -> bool {
    !copy.lacks_values || copy.is_owner_gone || !parts.cluster.needs_quorum()
}

/// Returns how long it is worth waiting for better replies about the slots that are `left`.
fn wait_max(
    parts: &CopyParts,
    replies: &MemberReplies,
    found: &FoundSlots,
    left: &SlotSet,
    had_values: &SlotSet,
) -> Duration {
    let cluster = &parts.cluster;
    if left.is_empty() {
        return Duration::ZERO;
    }
    // Without a quorum, a silent member may be the only one that knows of the first write.
    let doubts_emptiness = !cluster.needs_quorum() && !found.empty.is_disjoint(left);
    let lacks_values = doubts_emptiness || !had_values.is_disjoint(left);
    if cluster.needs_quorum() && is_enabled(Rule::K10) {
        // Fewer nodes than a quorum may not even know that the slots have had values.
        let has_heard_quorum = cluster.has_quorum() && replies.count() >= cluster.min_members();
        let may_find_values = replies.may_lack_nodes() || !found.in_own_store.is_disjoint(left);
        if !has_heard_quorum || (lacks_values && may_find_values) {
            return RETURN_WAIT;
        }
    }
    let has_silent_member = cluster.view().peers().any(|peer| replies.is_silent(peer));
    let is_copy_in_sight = !found.pending.is_disjoint(left) || !found.unproven.is_disjoint(left);
    // A cluster that starts has no copies, and must not wait for the members that are not up yet.
    if is_copy_in_sight || (lacks_values && has_silent_member) {
        MEMBER_WAIT
    } else if has_silent_member && replies.count() == 1 {
        FIRST_REPLY_WAIT
    } else {
        Duration::ZERO
    }
}

/// Ends the search for the slots that a peer has claimed meanwhile, which then searches for them itself. Otherwise they
/// would hold up all other slots of the same release. A peer that has passed them on would also report them as pending,
/// and each of the two would wait for the other.
///
/// A next owner that keeps no copies would not search, and one that has not replied may be such a node.
fn leave_to_next_owner(parts: &CopyParts, id: ArrivalId, replies: &MemberReplies) {
    let view = parts.cluster.view();
    let may_need_search = |claimer: Arc<str>| view.lists(&claimer) && replies.found().all(|(name, _)| *name != claimer);
    let is_left = |slot: &Slot| !parts.ownership.likely_serving_peer(*slot).is_some_and(may_need_search);
    let released = parts.contents.arriving(id).intersection(&parts.contents.released());
    let released: SlotSet = released.iter().filter(is_left).collect();
    parts.contents.end(&released, |key| parts.cache.slot_of(key), |_| {});
}
