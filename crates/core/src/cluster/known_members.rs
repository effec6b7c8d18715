//! [`KnownMembers`] keeps one record for each node that is a member, was one, or is about to join.

use std::{collections::BTreeMap, mem::take, sync::Arc, time::Duration};

use parking_lot::Mutex;

use super::{peer::Peer, view::View};
use crate::{Members, Moment, placement::SlotSet, types::MEMBERS_MAX};

/// How long a member's report of its slots is trusted. This outlasts failure detection, after which the slots may have
/// moved.
pub(crate) const REPORT_TTL: Duration = Duration::from_secs(30);

/// The [time as a member](KnownMembers::member_for) that is reported to a node that no view has listed. It exceeds any
/// pause, so that node does not conclude that it was removed.
pub(crate) const NEVER_LISTED: Duration = Duration::MAX;

/// How long slots can still be claimed from a departed member. Covers the longest lease and the time a node needs to
/// notice its removal.
const DEPARTED_RETENTION: Duration = Duration::from_secs(60);

/// The maximum number of links to departed members. The oldest are dropped first.
const DEPARTED_MAX: usize = 256;

/// How long a node that fetched the invalidation marks may take to appear in the view. Sized for the slowest membership
/// backend.
const JOINER_TIMEOUT: Duration = Duration::from_secs(10);

/// How many nodes are remembered before the non-members among them are forgotten. Allows every member to be replaced.
const HISTORY_MAX: usize = 2 * MEMBERS_MAX;

/// The facts about each member that a view does not contain, by name.
///
/// No method calls into the rest of the node, so all are safe to call while the claim table is locked.
#[derive(Default)]
pub(crate) struct KnownMembers(Mutex<MemberRecords>);

type MemberRecords = BTreeMap<Arc<str>, KnownMember>;

/// Everything that this node remembers about one member. An empty record is removed.
#[derive(Default)]
struct KnownMember {
    /// The member's entry in the last view that listed it.
    presence: Option<MemberPresence>,
    /// When this node sent it the past invalidations, before it was a member. New invalidations must wait for it to
    /// join, or it would miss them (T1).
    marks_fetched_at: Option<Moment>,
    /// When it left the view, and the link over which slots can still be claimed from it.
    departure: Option<(Moment, Arc<Peer>)>,
    /// Set if it was already serving when it entered the view, and so may come from the other side of a partition.
    last_return: Option<ReturnRecord>,
    /// Whether it has just joined or started serving, and must be asked which slots it served (W5).
    is_newcomer: bool,
    /// Whether this node must still ask it which slots it served, because it did not respond or joined first.
    is_unreconciled: bool,
    /// What it told this node about serving this node's slots.
    overlap: Option<OverlapReport>,
    /// Whether this node has told the member, in this view, that it served the member's slots. It says so only once, or
    /// two nodes that disagree would keep asking each other forever.
    is_notified: bool,
    /// Slots that it reported holding although this node's view assigns them to a third node, and when. This happens
    /// if the member learned of a departure first.
    reported_slots: Option<(Moment, SlotSet)>,
    /// Why the last claim sent to it failed, if it did. Kept only while a claim to it is pending.
    claim_failure: Option<ContactFailure>,
    /// Slots that this node took from this incarnation without a release, and has neither handed back nor announced.
    taken: Option<TakenSlots>,
}

#[derive(Clone, Copy)]
struct ReturnRecord {
    at: Moment,
    /// Whether the member has served slots of this node, if that is known. A joiner's first announcement as serving can
    /// overtake its report that it has not.
    has_served: Option<bool>,
}

struct TakenSlots {
    slots: SlotSet,
    /// Whether the member has been listed since. It may then have passed its entries on, even if it is gone again.
    has_returned: bool,
}

#[derive(Clone, Copy)]
struct OverlapReport {
    incarnation: u32,
    /// Whether that run has served any of this node's slots. If not, it asks for a slot before serving it from now on.
    has_served: bool,
}

struct MemberPresence {
    incarnation: u32,
    takes_keys: bool,
    /// Whether it has answered a claim of this node during its drain, and so released what it held of those slots.
    has_answered_in_drain: bool,
    /// When the member entered the view, or `None` if it was removed.
    since: Option<Moment>,
}

/// The members that are new in a view.
#[derive(PartialEq, Eq, Default, Debug)]
pub(crate) struct NewMembers {
    /// Members that joined or started to own keys.
    pub(crate) all: Vec<Arc<str>>,
    /// The subset that may have served keys without knowing about this node.
    pub(crate) unreconciled: Vec<Arc<str>>,
}

/// Whether this node serves keys, as of a view change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServingStatus {
    /// It serves in neither view, or this is its first view.
    NotYet,
    /// It starts to serve with the new view.
    Starting,
    /// It served in the old view.
    AlreadyServing,
}

impl KnownMember {
    fn is_listed(&self) -> bool {
        self.presence.as_ref().is_some_and(|presence| presence.since.is_some())
    }

    /// Records a view that does not list the member.
    fn note_absence(&mut self, status: ServingStatus) {
        let has_just_left = self.is_listed();
        if let Some(presence) = &mut self.presence {
            presence.since = None;
        }
        self.reported_slots = None;
        // A removed node may serve any slot, so it must report its slots again if it returns. So must every non-member
        // once this node starts serving. This node may then take slots without asking, and only members learn of that.
        let has_denied_overlap = self.overlap.is_some_and(|report| !report.has_served);
        if has_just_left || (status == ServingStatus::Starting && has_denied_overlap) {
            self.overlap = None;
        }
    }

    fn is_empty(&self) -> bool {
        matches!(
            self,
            Self {
                presence: None,
                marks_fetched_at: None,
                departure: None,
                last_return: None,
                is_newcomer: false,
                is_unreconciled: false,
                overlap: None,
                is_notified: false,
                reported_slots: None,
                claim_failure: None,
                taken: None,
            }
        )
    }
}

impl KnownMembers {
    /// Records a view and returns its new members. These include members that just started to own keys, since by their
    /// own view they may have been the sole owner for a while.
    pub(crate) fn record_view(&self, members: &Members, status: ServingStatus, now: Moment) -> NewMembers {
        let mut records = self.0.lock();
        let is_full = records.values().filter(|record| record.presence.is_some()).count() > HISTORY_MAX;
        update_all_members(&mut records, |name, record| {
            record.is_notified = false;
            record.last_return.take_if(|last_return| now.since(last_return.at) >= REPORT_TTL);
            record.presence.take_if(|presence| is_full && presence.since.is_none());
            record.taken.take_if(|_| is_full && record.presence.is_none());
            if members.position(name).is_none() {
                record.note_absence(status);
            }
        });
        let mut joined = NewMembers::default();
        for member in members.iter() {
            let incarnation = member.incarnation;
            let takes_keys = member.takes_keys();
            let record = records.entry(member.name.clone()).or_default();
            // Invalidations reach it as a member now, and must not wait for it once it has left.
            record.marks_fetched_at = None;
            let was_removed =
                record.presence.as_ref().is_some_and(|seen| seen.incarnation == incarnation && seen.since.is_none());
            let has_restarted = record.presence.as_ref().is_some_and(|seen| seen.incarnation != incarnation);
            record.taken.take_if(|taken| has_restarted && !taken.has_returned);
            if let Some(taken) = &mut record.taken {
                taken.has_returned = true;
            }
            let before =
                record.presence.take().filter(|before| before.incarnation == incarnation && before.since.is_some());
            if before.is_none() {
                record.reported_slots = None;
            }
            let starts_to_own_keys = takes_keys && before.as_ref().is_some_and(|before| !before.takes_keys);
            if before.is_none() || starts_to_own_keys {
                joined.all.push(member.name.clone());
                // Membership backends that do not track incarnations report zero.
                let is_reconciled = record.overlap.is_some_and(|report| {
                    !report.has_served && (report.incarnation == incarnation || incarnation == 0)
                });
                if takes_keys && !is_reconciled {
                    joined.unreconciled.push(member.name.clone());
                    if status == ServingStatus::AlreadyServing {
                        record.last_return = Some(ReturnRecord { at: now, has_served: was_removed.then_some(true) });
                    }
                }
            }
            let has_answered_in_drain = before.as_ref().is_some_and(|before| before.has_answered_in_drain);
            let since = before.map_or(Some(now), |before| before.since);
            record.presence = Some(MemberPresence { incarnation, takes_keys, has_answered_in_drain, since });
        }
        joined
    }

    /// Records that this node serves `slots` although `name` has not released them.
    pub(crate) fn record_takeover(&self, name: &Arc<str>, slots: &SlotSet) {
        update(&mut self.0.lock(), name, |record| {
            let has_returned = record.is_listed();
            let taken = record.taken.get_or_insert_with(|| TakenSlots { slots: SlotSet::default(), has_returned });
            taken.slots.insert_all(slots);
        });
    }

    /// Forgets that `slots` were taken from `name`.
    pub(crate) fn forget_takeover(&self, name: &str, slots: &SlotSet) {
        if let Some(record) = self.0.lock().get_mut(name) {
            record.taken.iter_mut().for_each(|taken| taken.slots = taken.slots.difference(slots));
            record.taken.take_if(|taken| taken.slots.is_empty());
        }
    }

    /// Sets the takeover from `name` aside until it returns again, unless it has just done so.
    pub(crate) fn postpone_takeover(&self, name: &str) {
        if let Some(KnownMember { taken: Some(taken), presence, .. }) = self.0.lock().get_mut(name) {
            taken.has_returned = presence.as_ref().is_some_and(|seen| seen.since.is_some());
        }
    }

    /// Returns the nodes that have been listed again since this node took slots from them, each with those slots.
    pub(crate) fn due_takeovers(&self) -> Vec<(Arc<str>, SlotSet)> {
        let records = self.0.lock();
        let taken = records.iter().filter_map(|(name, record)| Some((name, record.taken.as_ref()?)));
        taken.filter(|(_, taken)| taken.has_returned).map(|(name, taken)| (name.clone(), taken.slots.clone())).collect()
    }

    /// Counts the current and former members whose names sort before `name`.
    pub(crate) fn rank(&self, name: &str) -> u64 {
        self.0.lock().iter().filter(|(known, record)| record.presence.is_some() && ***known < *name).count() as u64
    }

    /// Returns how long this incarnation has continuously been a member, or `None` if it was removed or another
    /// incarnation has its name. An unknown name gives [`NEVER_LISTED`]: it was never removed, and static member lists
    /// may differ.
    pub(crate) fn member_for(&self, name: &str, incarnation: u32, now: Moment) -> Option<Duration> {
        match self.0.lock().get(name).and_then(|record| record.presence.as_ref()) {
            None => Some(NEVER_LISTED),
            // Membership backends that do not track incarnations report zero.
            Some(seen) if seen.incarnation == incarnation || seen.incarnation == 0 => {
                seen.since.map(|since| now.since(since))
            }
            // A node that just restarted waits until its new incarnation is in the view.
            Some(_) => None,
        }
    }

    /// Keeps the links to the members that a view change removed, for [`DEPARTED_RETENTION`].
    pub(super) fn keep_departed_links(&self, old: &View, new: &View, now: Moment) {
        let mut records = self.0.lock();
        for peer in old.peers().filter(|peer| new.peer(&peer.member().name).is_none()) {
            records.entry(peer.member().name.clone()).or_default().departure = Some((now, peer.clone()));
        }
        update_all_members(&mut records, |name, record| {
            record
                .departure
                .take_if(|(left_at, _)| now.since(*left_at) >= DEPARTED_RETENTION || new.peer(name).is_some());
        });
        for name in departed_oldest_first(&records).iter().rev().skip(DEPARTED_MAX) {
            update(&mut records, name, |record| record.departure = None);
        }
    }

    /// Keeps the link to `peer` as if it had left the view at `now`.
    pub(super) fn keep_link_as_departed(&self, peer: &Arc<Peer>, now: Moment) {
        update(&mut self.0.lock(), &peer.member().name, |record| record.departure = Some((now, peer.clone())));
    }

    pub(crate) fn link_to_departed(&self, name: &str) -> Option<Arc<Peer>> {
        self.0.lock().get(name)?.departure.as_ref().map(|(_, peer)| peer.clone())
    }

    /// Records that the draining member `name` has answered a claim.
    pub(crate) fn record_answer_in_drain(&self, name: &str) {
        if let Some(KnownMember { presence: Some(presence), .. }) = self.0.lock().get_mut(name) {
            presence.has_answered_in_drain = true;
        }
    }

    /// Returns whether `name` has left the view after it [took part](Self::record_answer_in_drain) in its drain. One
    /// that only announced it may have crashed with slots that it had taken from a live member.
    pub(crate) fn has_drained(&self, name: &str) -> bool {
        let records = self.0.lock();
        let presence = records.get(name).and_then(|record| record.presence.as_ref());
        presence.is_some_and(|presence| presence.since.is_none() && presence.has_answered_in_drain)
    }

    pub(super) fn departed(&self) -> Vec<Arc<str>> {
        departed_oldest_first(&self.0.lock())
    }

    /// Records that a node outside the view fetched the invalidation marks.
    pub(super) fn record_joiner(&self, name: &Arc<str>, now: Moment) {
        let mut records = self.0.lock();
        update_all_members(&mut records, |_, record| {
            record.marks_fetched_at.take_if(|at| now.since(*at) >= JOINER_TIMEOUT);
        });
        if records.values().filter(|record| record.marks_fetched_at.is_some()).count() < MEMBERS_MAX {
            update(&mut records, name, |record| record.marks_fetched_at = Some(now));
        }
    }

    /// Returns a node that recently fetched the invalidation marks and is not in `view` yet.
    pub(super) fn pending_joiner(&self, view: &View, now: Moment) -> Option<Arc<str>> {
        let mut records = self.0.lock();
        update_all_members(&mut records, |name, record| {
            record.marks_fetched_at.take_if(|at| now.since(*at) >= JOINER_TIMEOUT || view.peer(name).is_some());
        });
        records.iter().find(|(_, record)| record.marks_fetched_at.is_some()).map(|(name, _)| name.clone())
    }

    pub(crate) fn mark_newcomers(&self, names: &[Arc<str>]) {
        let mut records = self.0.lock();
        for name in names {
            update(&mut records, name, |record| record.is_newcomer = true);
        }
    }

    /// Returns the members that joined or started serving since the last call.
    pub(crate) fn take_newcomers(&self) -> Vec<Arc<str>> {
        self.take_flagged_members(|record| &mut record.is_newcomer)
    }

    pub(crate) fn queue_for_reconciliation(&self, name: Arc<str>) {
        self.0.lock().entry(name).or_default().is_unreconciled = true;
    }

    pub(crate) fn is_unreconciled(&self, name: &str) -> bool {
        self.0.lock().get(name).is_some_and(|record| record.is_unreconciled)
    }

    /// Returns whether any member is queued for reconciliation.
    pub(crate) fn has_unreconciled(&self) -> bool {
        self.0.lock().values().any(|record| record.is_unreconciled)
    }

    pub(super) fn take_unreconciled(&self) -> Vec<Arc<str>> {
        self.take_flagged_members(|record| &mut record.is_unreconciled)
    }

    /// Records whether node `name` says that it served any of this node's slots. It need not be a member yet.
    pub(crate) fn record_reconcile_request(&self, name: &Arc<str>, incarnation: u32, served_our_slots: bool) {
        let mut records = self.0.lock();
        let count = || records.values().filter(|record| record.overlap.is_some()).count();
        if records.len() >= HISTORY_MAX && count() >= HISTORY_MAX {
            // Forget the nodes that never became members.
            update_all_members(&mut records, |_, record| {
                record.overlap.take_if(|_| record.presence.is_none());
            });
        }
        update(&mut records, name, |record| {
            // A node gives its notice only once, and this node can act on it only when that node is a member.
            let is_member = record.is_listed();
            let is_pending =
                |report: OverlapReport| report.has_served && report.incarnation == incarnation && !is_member;
            let has_served = served_our_slots || record.overlap.is_some_and(is_pending);
            let is_first = record.overlap.replace(OverlapReport { incarnation, has_served }).is_none();
            if let Some(last_return) = &mut record.last_return
                && (has_served || is_first && last_return.has_served.is_none())
            {
                last_return.has_served = Some(has_served);
            }
        });
    }

    /// Records that `name` has reported slots that this node holds too.
    pub(crate) fn record_overlap(&self, name: &str) {
        if let Some(KnownMember { last_return: Some(last_return), .. }) = self.0.lock().get_mut(name) {
            last_return.has_served = Some(true);
        }
    }

    /// Returns whether a member has yet to be notified that this node served its slots.
    pub(crate) fn needs_overlap_notice(&self, name: &str) -> bool {
        self.0.lock().get(name).is_none_or(|record| !record.is_notified)
    }

    pub(crate) fn mark_overlap_notice_sent(&self, name: &Arc<str>) {
        update(&mut self.0.lock(), name, |record| record.is_notified = true);
    }

    /// Records that a member holds slots that this node's view assigns to a third node.
    pub(crate) fn record_held_slots(&self, name: &Arc<str>, slots: SlotSet, now: Moment) {
        update(&mut self.0.lock(), name, |record| record.reported_slots = (!slots.is_empty()).then_some((now, slots)));
    }

    /// Returns the members that recently [reported](Self::record_held_slots) holding slots, each with those slots.
    pub(crate) fn reported_slots(&self, now: Moment) -> Vec<(Arc<str>, SlotSet)> {
        let recent_report = |(name, record): (&Arc<str>, &KnownMember)| {
            let (reported_at, slots) = record.reported_slots.as_ref()?;
            (now.since(*reported_at) < REPORT_TTL).then(|| (name.clone(), slots.clone()))
        };
        self.0.lock().iter().filter_map(recent_report).collect()
    }

    /// Returns whether a member was recently serving on the other side of a partition.
    pub(super) fn was_partitioned(&self, name: &str, now: Moment) -> bool {
        let last_return = self.0.lock().get(name).and_then(|record| record.last_return);
        last_return
            .is_some_and(|last_return| last_return.has_served != Some(false) && now.since(last_return.at) < REPORT_TTL)
    }

    /// Returns why the last claim sent to `name` failed, if it did.
    pub(crate) fn claim_failure(&self, name: &str) -> Option<ContactFailure> {
        self.0.lock().get(name)?.claim_failure
    }

    /// Records the result of a claim sent to `name`. `None` means that the peer answered.
    pub(crate) fn set_claim_failure(&self, name: &Arc<str>, failure: Option<ContactFailure>) {
        update(&mut self.0.lock(), name, |record| record.claim_failure = failure);
    }

    /// Forgets the failures of nodes from which nothing is claimed any more. Such a node may never return. If it does,
    /// a later claim must wait for its response and not treat it as unreachable (C4).
    pub(crate) fn retain_claim_failures(&self, is_claimed_from: impl Fn(&str) -> bool) {
        update_all_members(&mut self.0.lock(), |name, record| {
            record.claim_failure.take_if(|_| !is_claimed_from(name));
        });
    }

    /// Clears a flag in all records, and returns the names for which it was set.
    fn take_flagged_members(&self, flag: impl Fn(&mut KnownMember) -> &mut bool) -> Vec<Arc<str>> {
        let mut names = Vec::new();
        update_all_members(&mut self.0.lock(), |name, record| {
            if take(flag(record)) {
                names.push(name.clone());
            }
        });
        names
    }
}

/// Changes one record. Creates it if necessary, and removes it if it ends up empty.
fn update(records: &mut MemberRecords, name: &Arc<str>, change: impl FnOnce(&mut KnownMember)) {
    let record = records.entry(name.clone()).or_default();
    change(record);
    if record.is_empty() {
        records.remove(name);
    }
}

/// Changes every record, and removes those that end up empty.
fn update_all_members(records: &mut MemberRecords, mut change: impl FnMut(&Arc<str>, &mut KnownMember)) {
    records.retain(|name, record| {
        change(name, record);
        !record.is_empty()
    });
}

fn departed_oldest_first(records: &MemberRecords) -> Vec<Arc<str>> {
    let mut departed: Vec<_> =
        records.iter().filter_map(|(name, record)| Some((record.departure.as_ref()?.0, name))).collect();
    departed.sort_unstable();
    departed.into_iter().map(|(_, name)| name.clone()).collect()
}

/// The reason a member did not answer a claim or another request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ContactFailure {
    /// The request could not be sent.
    Unreachable,
    /// The request timed out or got an unexpected response.
    NoResponse,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Member, placement::Slot};

    #[test]
    fn overlap_notice_of_a_non_member_outlives_its_later_requests() {
        let (known, name, now) = (KnownMembers::default(), Arc::from("b"), Moment::default());
        let unreconciled_in_view = |names: &[&str]| {
            let members = Members::new(names.iter().map(|name| Member::new(*name, *name))).unwrap();
            known.record_view(&members, ServingStatus::AlreadyServing, now).unreconciled
        };
        for notices in [[true, false], [false, false]] {
            unreconciled_in_view(&["a"]);
            notices.iter().for_each(|&has_served| known.record_reconcile_request(&name, 1, has_served));
            assert_eq!(unreconciled_in_view(&["a", "b"]).contains(&name), notices[0]);
        }
    }

    #[test]
    fn takeover_is_due_once_the_same_incarnation_has_been_listed_again() {
        for (listings, is_due) in [(&[1][..], true), (&[2], false), (&[1, 2], true), (&[], false)] {
            let known = KnownMembers::default();
            let list = |incarnation: Option<u32>| {
                let member = incarnation.map(|incarnation| Member { incarnation, ..Member::new("b", "b") });
                let members = Members::new(member.into_iter().chain([Member::new("a", "a")])).unwrap();
                known.record_view(&members, ServingStatus::AlreadyServing, Moment::default());
            };
            list(Some(1));
            list(None);
            known.record_takeover(&"b".into(), &Slot::all().collect());
            listings.iter().for_each(|incarnation| list(Some(*incarnation)));
            list(None);
            assert_eq!(!known.due_takeovers().is_empty(), is_due, "{listings:?}");
        }
    }
}
