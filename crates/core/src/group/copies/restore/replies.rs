//! [`MemberReplies`]: what the members know of some slots' copies, and which of those are provably current (K2, K3).

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    sync::Arc,
    time::Duration,
};

use futures_util::StreamExt;

use super::{
    coverage::{is_covered_in_every_quorum, nodes_max},
    trust::known_incarnation,
};
use crate::{
    Moment, Peer, Version, View,
    cluster::{
        CallFailure::{Gone, Refused, Unanswered},
        NodeRun,
    },
    group::{
        copies::CopyParts,
        moves::contents::{CopySource, take_from},
    },
    message::{CopyLabel, FoundCopies, KnownCopy, LabelStage, call},
    placement::SlotSet,
    support::{Rule, is_enabled},
    types::Refusal,
};

/// How long a member has to say which copies it knows.
const FIND_TIMEOUT: Duration = Duration::from_secs(1);

/// What one round of a search has found.
#[derive(Default)]
pub(super) struct FoundSlots {
    pub(super) usable: Vec<UsableCopy>,
    /// The slots whose values are lost unless they are restored.
    pub(super) had_values: SlotSet,
    /// The slots that are known to have had no values.
    pub(super) empty: SlotSet,
    /// The slots with a copy that the reply of a further member would prove to be current.
    pub(super) unproven: SlotSet,
    /// See [`FoundCopies::pending`].
    pub(super) pending: SlotSet,
    /// See [`FoundCopies::in_own_store`].
    pub(super) in_own_store: SlotSet,
}

/// A copy that is known to be current.
#[derive(Clone)]
pub(in crate::group::copies) struct UsableCopy {
    pub(in crate::group::copies) slots: SlotSet,
    pub(in crate::group::copies) source: CopySource,
    pub(in crate::group::copies) lacks_values: bool,
    pub(super) is_owner_gone: bool,
}

/// The replies to one request to all members.
pub(super) struct MemberReplies {
    /// Includes this node's own reply.
    replies: BTreeMap<Arc<str>, SearchReply>,
    /// The members that may know a later copy, according to this node.
    members: Vec<NodeRun>,
    asked_at: Moment,
    /// How many nodes were asked, including this one.
    asked_count: usize,
    min_members: usize,
    own_incarnation: u32,
    /// Whether the members come from a static list that all of them share.
    is_list_shared: bool,
    /// When this node last learned that another had owned its slots.
    replaced_at: Option<Moment>,
}

enum SearchReply {
    Found { found: FoundCopies, received_at: Moment },
    KeepsNoCopies,
}

/// A member's offer of the latest copy of some slots.
struct CopyOffer<'a> {
    backup: &'a Arc<str>,
    found: &'a FoundCopies,
    copy: &'a KnownCopy,
}

impl MemberReplies {
    pub(super) async fn ask(parts: &CopyParts, term: Version, slots: &SlotSet) -> Self {
        let cluster = &parts.cluster;
        let received = |found| SearchReply::Found { found, received_at: cluster.now() };
        let asked_at = cluster.now();
        let own = parts.backup.find(term, slots);
        let members = own.members.clone();
        let own = received(own);
        let find = call::find_copies(parts.cache.peer_name().clone(), term, slots.clone());
        let answer = |(name, reply)| match reply {
            Ok(found) => Some((name, received(found))),
            Err(Refused(Refusal::NoGroup | Refusal::NoCopies)) => Some((name, SearchReply::KeepsNoCopies)),
            Err(Refused(_) | Gone(_) | Unanswered(_)) => None,
        };
        let peers = cluster.view().peer_names();
        let asked_count = peers.len() + 1;
        let answers = cluster.ask_all(peers, find, FIND_TIMEOUT).map(answer);
        let mut replies: BTreeMap<_, _> = answers.filter_map(ready).collect().await;
        replies.insert(cluster.name().clone(), own);
        let mut this = Self {
            replies,
            members,
            asked_at,
            asked_count,
            min_members: cluster.min_members(),
            own_incarnation: cluster.identity().incarnation(),
            is_list_shared: false,
            replaced_at: cluster.replaced_at(),
        };
        this.is_list_shared = cluster.failover.has_fixed_members() && this.do_lists_agree(&cluster.view());
        this
    }

    /// Returns whether each member that may be running has replied, and none knows of other members than this node.
    fn do_lists_agree(&self, view: &View) -> bool {
        let names = |runs: &[NodeRun]| BTreeSet::from_iter(runs.iter().map(|(name, _)| name.clone()));
        let own_list = names(&self.members);
        let has_silent_member = view.peers().any(|peer| self.is_silent(peer));
        !has_silent_member && self.found().all(|(_, found)| found.misses_no_member && names(&found.members) == own_list)
    }

    /// Makes it seem that no member has heard of the chosen labels.
    pub(super) fn ignore(&mut self, is_chosen: impl Fn(CopyLabel) -> bool) {
        for reply in self.replies.values_mut() {
            if let SearchReply::Found { found, .. } = reply {
                found.copies.retain(|copy| !is_chosen(copy.label));
                found.announced.retain(|announced| !is_chosen(announced.label));
            }
        }
    }

    pub(super) fn count(&self) -> usize {
        self.replies.len()
    }

    pub(super) fn asked_nobody(&self) -> bool {
        self.asked_count == 1
    }

    /// Returns whether a node that has not replied could have a copy, or cover one.
    pub(super) fn may_lack_nodes(&self) -> bool {
        // The quorum limits the number of nodes, even if some have been replaced under other names.
        if self.count() >= nodes_max(self.min_members) {
            return false;
        }
        if self.count() < self.min_members || self.count() < self.asked_count {
            return true;
        }
        self.found().any(|(_, found)| self.knows_absent_node(found))
    }

    fn knows_absent_node(&self, found: &FoundCopies) -> bool {
        let lists_silent_member = found.members.iter().any(|(name, _)| !self.includes(name));
        lists_silent_member || !found.misses_no_member
    }

    /// Returns whether `peer` has not replied although it may be running.
    pub(super) fn is_silent(&self, peer: &Peer) -> bool {
        !self.includes(&peer.member().name) && !peer.refuses_connections()
    }

    fn includes(&self, name: &str) -> bool {
        self.replies.contains_key(name)
    }

    pub(super) fn found(&self) -> impl Iterator<Item = (&Arc<str>, &FoundCopies)> {
        self.replies.iter().filter_map(|(name, reply)| match reply {
            SearchReply::Found { found, .. } => Some((name, found)),
            SearchReply::KeepsNoCopies => None,
        })
    }

    pub(super) fn evaluate(&self, slots: &SlotSet) -> FoundSlots {
        let mut result = FoundSlots::default();
        for (_, found) in self.found() {
            result.pending.insert_all(&found.pending);
            result.in_own_store.insert_all(&found.in_own_store);
        }
        for (label, slots) in self.latest_labels(slots) {
            let stages = self.stages_of(label);
            // Fewer nodes than a quorum may all have missed the first write.
            let is_empty = stages.len() >= self.min_members && stages.iter().max() == Some(&LabelStage::Empty);
            let (proven, unproven): (Vec<_>, Vec<_>) = self.offers(label).partition(|offer| self.is_proven(offer));
            for offer in unproven.iter().filter(|offer| offer.copy.offered_for.is_some()) {
                result.unproven.insert_all(&offer.copy.slots.intersection(&slots));
            }
            // A label that only ends the copies of slots that go to a node without copies is neither held nor announced.
            let is_void = stages.is_empty() && proven.is_empty() && unproven.is_empty() && self.is_owner_running(label);
            if is_empty {
                result.empty.insert_all(&slots);
            } else if !is_void {
                result.had_values.insert_all(&slots);
            }
            if proven.is_empty() {
                let offers = unproven.len();
                tracing::debug!(copy = %label.id, slots = slots.len(), offers, "found no usable copy of some slots");
            }
            result.usable.extend(usable_copies(label, &slots, proven, is_empty));
        }
        result
    }

    /// Groups `slots` by the highest label that any member knows. An earlier copy won't do (K2):
    ///
    /// 1. The owner can't reach the backup, and begins a copy on another member.
    /// 2. It acknowledges a write, and crashes.
    /// 3. The first backup takes the slot over, and still has the older value.
    fn latest_labels(&self, slots: &SlotSet) -> BTreeMap<CopyLabel, SlotSet> {
        let mut known = Vec::new();
        for (_, found) in self.found() {
            known.extend(found.copies.iter().map(|copy| (copy.label, &copy.slots)));
            known.extend(found.announced.iter().map(|announced| (announced.label, &announced.slots)));
        }
        known.sort_by_key(|(label, _)| *label);
        if is_enabled(Rule::K2) {
            known.reverse();
        }
        let mut undecided = slots.clone();
        let mut latest = BTreeMap::<_, SlotSet>::new();
        for (label, slots) in known {
            let decided = take_from(&mut undecided, slots);
            if !decided.is_empty() {
                let of_label = latest.entry(label).or_default();
                of_label.insert_all(&decided);
            }
        }
        latest
    }

    fn stages_of(&self, label: CopyLabel) -> Vec<LabelStage> {
        let announced = self.found().flat_map(|(_, found)| &found.announced);
        announced.filter(|announced| announced.label == label).map(|announced| announced.stage).collect()
    }

    fn is_owner_running(&self, label: CopyLabel) -> bool {
        self.found().any(|(_, found)| found.incarnation == label.id.incarnation())
    }

    fn offers(&self, label: CopyLabel) -> impl Iterator<Item = CopyOffer<'_>> {
        let known = self
            .found()
            .flat_map(|(backup, found)| found.copies.iter().map(move |copy| CopyOffer { backup, found, copy }));
        let is_held = |copy: &KnownCopy| copy.latest_ago.is_some() || copy.offered_for.is_some();
        known.filter(move |offer| offer.copy.label == label && is_held(offer.copy))
    }

    /// Returns whether some reply would have shown a later label, if any write had relied on one (K3).
    fn is_proven(&self, offer: &CopyOffer<'_>) -> bool {
        self.is_covered(offer.copy) || self.have_all_others_replied(offer)
    }

    fn is_covered(&self, copy: &KnownCopy) -> bool {
        let Some(latest_ago) = copy.latest_ago else { return false };
        // Time in transit makes the copy seem older and the coverage shorter, which errs on the safe side.
        let latest_at = nanos_before(self.asked_at, latest_ago);
        let coverage_starts = self.coverages().map(|(_, since)| since);
        let is_static = self.is_list_shared && self.replaced_at.is_none_or(|at| i128::from(at.as_nanos()) < latest_at);
        let nodes_max = nodes_max(self.min_members);
        // A dead member may still be listed beside its replacement.
        let nodes = if is_static { self.asked_count.min(nodes_max) } else { nodes_max };
        // A slot's only owner is part of each quorum that records one of its labels.
        let is_only_owner = is_static && copy.label.id.incarnation() == self.own_incarnation;
        let is_own_testimony = |(incarnation, since)| incarnation == self.own_incarnation && since < latest_at;
        is_covered_in_every_quorum(coverage_starts, &latest_at, self.min_members, nodes)
            || (is_only_owner && self.coverages().any(is_own_testimony))
    }

    /// Returns the incarnation of each node that has coverage, and when that coverage began.
    fn coverages(&self) -> impl Iterator<Item = (u32, i128)> {
        self.replies.values().filter_map(|reply| match reply {
            SearchReply::Found { found, received_at } => {
                Some((found.incarnation, nanos_before(*received_at, found.covered_for?)))
            }
            SearchReply::KeepsNoCopies => None,
        })
    }

    /// Returns whether every run that could know a later copy has replied, but for the one that the backup has named.
    fn have_all_others_replied(&self, offer: &CopyOffer<'_>) -> bool {
        let Some(excused) = &offer.copy.offered_for else { return false };
        let mut listed_by_backup = offer.found.members.iter().filter(|(name, _)| name != excused);
        if is_enabled(Rule::K3) && !listed_by_backup.all(|run| self.has_replied(run)) {
            return false;
        }
        self.members.iter().all(|(name, _)| name == excused || self.includes(name))
    }

    /// Returns whether this run has replied. A later run of the member does not count, because it has forgotten the
    /// labels. If the incarnation is unknown, any run counts.
    fn has_replied(&self, (name, incarnation): &NodeRun) -> bool {
        match self.replies.get(name) {
            Some(SearchReply::Found { found, .. }) => match known_incarnation(*incarnation) {
                Some(expected) => found.incarnation == expected,
                None => true,
            },
            Some(SearchReply::KeepsNoCopies) => true,
            None => false,
        }
    }
}

/// Unlike a [`Moment`], the result can lie before the start of this node's clock.
fn nanos_before(moment: Moment, by: Duration) -> i128 {
    i128::from(moment.as_nanos()).saturating_sub_unsigned(by.as_nanos())
}

/// Groups `slots` by the members that offer the copy with this `label`. A partial copy is the last resort.
fn usable_copies(label: CopyLabel, slots: &SlotSet, mut offers: Vec<CopyOffer<'_>>, is_empty: bool) -> Vec<UsableCopy> {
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
    let is_owner_gone = offers.iter().any(|offer| offer.copy.is_owner_gone);
    let mut usable = Vec::new();
    for (indexes, slots) in by_offers {
        let is_partial = indexes.iter().any(|index| offers[*index].copy.is_partial);
        let mut backups = Vec::new();
        for index in indexes {
            let offer = &offers[index];
            backups.push(offer.backup.clone());
        }
        usable.push(UsableCopy {
            slots,
            source: CopySource { label, holders: backups },
            lacks_values: is_partial && !is_empty,
            is_owner_gone,
        });
    }
    usable
}
