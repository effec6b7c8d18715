//! Finds the current copies of slots that no previous owner has handed over (K2, K3).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use super::{
    CopyParts,
    arrival::RETRY_BACKOFF,
    contents::{ArrivalId, CopySource, SourceBackup},
    keeps_no_copies,
    trust::known_incarnation,
};
use crate::{
    Peer, Version,
    cluster::NodeRun,
    message::{BackupOp, BackupReply, CopyLabel, FoundCopies, KnownCopy},
    placement::SlotSet,
    support::{Rule, is_enabled},
    types::CONCURRENT_CALLS_MAX,
};

/// How long a member has to say which copies it knows.
const FIND_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the search goes on while no member has replied.
const FIRST_REPLY_WAIT: Duration = Duration::from_secs(3);

/// How long the search waits for a silent member that may have a copy, or whose reply must prove that one is current. A
/// registry removes a dead member within this time.
const COPY_WAIT: Duration = Duration::from_secs(15);

/// The result of a search.
#[derive(Default)]
pub(super) struct FoundSlots {
    pub(super) usable: Vec<UsableCopy>,
    /// The slots whose last owner kept copies and is gone.
    pub(super) had_values: SlotSet,
}

/// A copy that is known to be current.
pub(super) struct UsableCopy {
    pub(super) slots: SlotSet,
    pub(super) source: CopySource,
    pub(super) is_partial: bool,
}

/// The replies to one request to all members.
struct MemberReplies {
    /// Includes this node's own reply.
    replies: BTreeMap<Arc<str>, SearchReply>,
    /// The members that may know a later copy, according to this node.
    witnesses: Vec<NodeRun>,
}

enum SearchReply {
    Found(FoundCopies),
    KeepsNoCopies,
}

/// A member's offer of the latest copy of some slots.
struct Offer<'a> {
    backup: &'a Arc<str>,
    found: &'a FoundCopies,
    copy: &'a KnownCopy,
}

/// Searches for the copies of an arrival's slots, which this node has acquired in `term`.
pub(super) async fn find_copies(parts: &CopyParts, id: ArrivalId, term: Version) -> FoundSlots {
    let started_at = Instant::now();
    let mut had_values = SlotSet::default();
    loop {
        let slots = parts.contents.arriving(id);
        if slots.is_empty() {
            return FoundSlots::default();
        }
        let round = ask_members(parts, term, &slots).await;
        let (mut found, awaited) = round.evaluate(&slots);
        // A member that has told of a copy may not answer again.
        had_values = had_values.union(&found.had_values).union(&awaited);
        found.had_values = had_values.clone();
        let restorable = found.usable.iter().fold(SlotSet::default(), |all, copy| all.union(&copy.slots));
        let lacks_values = !found.had_values.difference(&restorable).is_empty();
        let view = parts.cluster.view();
        let is_silent =
            |peer: &Arc<Peer>| !round.replies.contains_key(&peer.member().name) && !peer.refuses_connections();
        let has_silent_member = view.peers().any(is_silent);
        let may_find_more = !awaited.is_empty() || (lacks_values && has_silent_member);
        let has_only_own_reply = round.replies.len() == 1;
        // A cluster that starts has no copies, and must not wait for the members that are not up yet.
        let period = if may_find_more {
            COPY_WAIT
        } else if has_silent_member && has_only_own_reply {
            FIRST_REPLY_WAIT
        } else {
            Duration::ZERO
        };
        if started_at.elapsed() >= period {
            return found;
        }
        sleep(RETRY_BACKOFF).await;
    }
}

async fn ask_members(parts: &CopyParts, term: Version, slots: &SlotSet) -> MemberReplies {
    let ask = |name: Arc<str>| async move {
        match parts.call(&name, BackupOp::Find { term, slots: slots.clone() }, FIND_TIMEOUT).await {
            Ok(BackupReply::Found(found)) => Some((name, SearchReply::Found(found))),
            Err(error) if keeps_no_copies(&error) => Some((name, SearchReply::KeepsNoCopies)),
            Ok(_) | Err(_) => None,
        }
    };
    let own = parts.backup.find(term, slots);
    let others = stream::iter(parts.cluster.view().peer_names()).map(ask).buffer_unordered(CONCURRENT_CALLS_MAX);
    let others: Vec<_> = others.collect().await;
    let mut replies: BTreeMap<_, _> = others.into_iter().flatten().collect();
    let witnesses = own.witnesses.clone();
    replies.insert(parts.cluster.name().clone(), SearchReply::Found(own));
    MemberReplies { replies, witnesses }
}

impl MemberReplies {
    fn found(&self) -> impl Iterator<Item = (&Arc<str>, &FoundCopies)> {
        self.replies.iter().filter_map(|(name, reply)| match reply {
            SearchReply::Found(found) => Some((name, found)),
            SearchReply::KeepsNoCopies => None,
        })
    }

    /// Returns what this round has found, and the slots for which a later round may find a copy.
    fn evaluate(&self, slots: &SlotSet) -> (FoundSlots, SlotSet) {
        let mut result = FoundSlots::default();
        let mut awaited = self.found().fold(SlotSet::default(), |all, (_, found)| all.union(&found.pending));
        for (label, slots) in self.latest_labels(slots) {
            let (proven, unproven): (Vec<_>, Vec<_>) = self.offers(label).partition(|offer| self.is_proven(offer));
            let usable = usable_copies(label, &slots, proven);
            let missing = usable.iter().fold(slots.clone(), |missing, copy| missing.difference(&copy.slots));
            for offer in unproven {
                awaited = awaited.union(&offer.copy.slots.intersection(&missing));
            }
            if !missing.is_empty() {
                let offers = self.offers(label).count();
                tracing::debug!(copy = %label.id, slots = missing.len(), offers, "found no usable copy of some slots");
            }
            result.usable.extend(usable);
            // A running owner that offers nothing has passed the slots to a node without copies, or has had no values.
            let is_owner_running = self.found().any(|(_, found)| found.incarnation == label.id.incarnation());
            if !is_owner_running {
                result.had_values = result.had_values.union(&slots);
            }
        }
        (result, awaited.intersection(slots))
    }

    /// Groups `slots` by the highest label that any member knows. An earlier copy won't do (K2):
    ///
    /// 1. The owner can't reach the backup, and begins a copy on another member.
    /// 2. It acknowledges a write, and crashes.
    /// 3. The first backup takes the slot over, and still has the older value.
    fn latest_labels(&self, slots: &SlotSet) -> BTreeMap<CopyLabel, SlotSet> {
        let mut known: Vec<_> = self.found().flat_map(|(_, found)| &found.copies).collect();
        known.sort_by_key(|copy| copy.label);
        if is_enabled(Rule::K2) {
            known.reverse();
        }
        let mut undecided = slots.clone();
        let mut latest = BTreeMap::<_, SlotSet>::new();
        for copy in known {
            let decided = copy.slots.intersection(&undecided);
            undecided = undecided.difference(&decided);
            let of_label = latest.entry(copy.label).or_default();
            *of_label = of_label.union(&decided);
        }
        latest
    }

    fn offers(&self, label: CopyLabel) -> impl Iterator<Item = Offer<'_>> {
        let known =
            self.found().flat_map(|(backup, found)| found.copies.iter().map(move |copy| Offer { backup, found, copy }));
        known.filter(move |offer| offer.copy.label == label && offer.copy.offered_for.is_some())
    }

    /// Returns whether every run that could know a later copy has replied, but for the one that the backup has named
    /// (K3).
    fn is_proven(&self, offer: &Offer<'_>) -> bool {
        let is_excused = |name: &Arc<str>| offer.copy.offered_for.as_ref() == Some(name);
        let mut backups_witnesses = offer.found.witnesses.iter().filter(|(name, _)| !is_excused(name));
        if is_enabled(Rule::K3) && !backups_witnesses.all(|run| self.has_replied(run)) {
            return false;
        }
        let mut own_witnesses = self.witnesses.iter().filter(|(name, _)| !is_excused(name));
        own_witnesses.all(|(name, _)| self.replies.contains_key(name))
    }

    /// Returns whether this run has replied. A later run of the member does not count, because it has forgotten the
    /// labels. If the incarnation is unknown, any run counts.
    fn has_replied(&self, (name, incarnation): &NodeRun) -> bool {
        match self.replies.get(name) {
            Some(SearchReply::Found(found)) => match known_incarnation(*incarnation) {
                Some(expected) => found.incarnation == expected,
                None => true,
            },
            Some(SearchReply::KeepsNoCopies) => true,
            None => false,
        }
    }
}

/// Groups `slots` by the members that offer the copy with this `label`. A partial copy is the last resort.
fn usable_copies(label: CopyLabel, slots: &SlotSet, mut offers: Vec<Offer<'_>>) -> Vec<UsableCopy> {
    if offers.is_empty() {
        return Vec::new();
    }
    offers.sort_by_key(|offer| offer.copy.is_partial);
    let mut by_offers: BTreeMap<Vec<usize>, SlotSet> = BTreeMap::new();
    for slot in slots.iter() {
        let mut indexes: Vec<_> = (0..offers.len()).filter(|index| offers[*index].copy.slots.contains(slot)).collect();
        let Some(best) = indexes.first().map(|index| offers[*index].copy) else { continue };
        indexes.retain(|index| offers[*index].copy.is_partial == best.is_partial);
        by_offers.entry(indexes).or_default().insert(slot);
    }
    let mut usable = Vec::new();
    for (indexes, slots) in by_offers {
        let is_partial = indexes.iter().any(|index| offers[*index].copy.is_partial);
        let mut backups = Vec::new();
        for index in indexes {
            let offer = &offers[index];
            backups.push(SourceBackup { name: offer.backup.clone(), can_move: offer.found.can_move });
        }
        usable.push(UsableCopy { slots, source: CopySource { label, backups }, is_partial });
    }
    usable
}
