//! [`SavedVerdict`]: what the members' records prove about the saved values of some slots (N4).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use crate::{
    cluster::{QUORUM_TTL, SPLIT_TIME_MAX},
    group::moves::contents::take_from,
    message::{GroupRecord, SavedSlots, SavedView, ServiceReport, Taker},
    placement::SlotSet,
    support::{Rule, is_enabled},
    types::HybridTime,
};

/// The members that have answered, including this node, each with its report.
pub(super) struct MemberReports(pub(super) Vec<(Arc<str>, ServiceReport)>);

/// The slots in none of these sets have no current values among the members that have answered.
#[derive(Default)]
pub(super) struct SavedVerdict {
    /// The current values, by the member that keeps them.
    pub(super) current: Vec<(Arc<str>, SlotSet)>,
    /// The slots whose values further members could confirm.
    pub(super) unconfirmed: SlotSet,
    /// Those members.
    pub(super) missing: BTreeSet<Arc<str>>,
}

impl MemberReports {
    pub(super) fn judge(&self, slots: &SlotSet) -> SavedVerdict {
        let mut candidates = Vec::new();
        for (keeper, report) in &self.0 {
            candidates.extend(report.record.saved.iter().map(|saved| (keeper, &report.record, saved)));
        }
        // An owner's values come before a copy, which may lack those that did not fit.
        candidates.sort_by_key(|(.., saved)| saved.label.is_some());
        let (mut verdict, mut left) = (SavedVerdict::default(), slots.clone());
        for (keeper, record, saved) in candidates {
            let Some(absent_witnesses) = self.absent_witnesses(&saved.view) else { continue };
            let mut current = saved.slots.intersection(&left).difference(&self.outdated(keeper, record, saved));
            let takers = self.silent_takers(saved);
            let (awaited, lost): (Vec<_>, Vec<_>) = takers.partition(|taker| self.may_return(taker));
            current.remove_all(&SlotSet::union_of(lost.iter().map(|taker| &taker.slots)));
            left.remove_all(&current);
            if !absent_witnesses.is_empty() && !current.is_empty() {
                verdict.unconfirmed.insert_all(&current);
                verdict.missing.extend(absent_witnesses);
                continue;
            }
            for taker in awaited {
                let doubtful = take_from(&mut current, &taker.slots);
                verdict.missing.extend((!doubtful.is_empty()).then(|| taker.name.clone()));
                verdict.unconfirmed.insert_all(&doubtful);
            }
            verdict.current.extend((!current.is_empty()).then(|| (keeper.clone(), current)));
        }
        verdict
    }

    /// Returns the members of `view` that have yet to answer, or none if enough have confirmed it. Returns `None` if
    /// too few can.
    ///
    /// The members that don't confirm must be too few for a quorum, so that they can't have served among themselves.
    fn absent_witnesses(&self, view: &SavedView) -> Option<Vec<Arc<str>>> {
        let quorum = view.min_members as usize;
        let needed = quorum.max((view.members.len() + 1).saturating_sub(quorum));
        let has_record = |member: &&Arc<str>| self.reports().any(|it| it.record.name_at(view.at) == Some(member));
        let confirming = view.members.iter().filter(has_record).count();
        if confirming >= needed || !is_enabled(Rule::N4Witnesses) {
            return Some(Vec::new());
        }
        let absent = self.absent_from(view);
        (confirming + absent.len() >= needed).then_some(absent)
    }

    /// Returns the members of `view` that have not answered, under that name or under a new one.
    fn absent_from(&self, view: &SavedView) -> Vec<Arc<str>> {
        let has_answered = |member: &Arc<str>| {
            self.0.iter().any(|(name, report)| report.record.name_at(view.at).unwrap_or(name) == member)
        };
        view.members.iter().filter(|member| !has_answered(member)).cloned().collect()
    }

    /// Returns the slots of `saved` that another node has served or copied since.
    fn outdated(&self, keeper: &str, kept_in: &GroupRecord, saved: &SavedSlots) -> SlotSet {
        let mut outdated = SlotSet::default();
        for (name, ServiceReport { record, .. }) in &self.0 {
            if let Some(label) = saved.label.filter(|_| is_enabled(Rule::N4Labels)) {
                outdated.insert_all(&record.labels.later_than(label));
            }
            if **name == *keeper || !is_enabled(Rule::N4Served) {
                continue;
            }
            outdated.insert_all(&record.served.later_than(saved.view.at));
            outdated.insert_all(&rival_slots(record, kept_in, saved));
        }
        outdated
    }

    /// Returns the slots in which the saved values of this node, whose report is the first, outdate those of another.
    pub(super) fn outdated_by_own_values(&self) -> SlotSet {
        let Some(((_, own), others)) = self.0.split_first() else { return SlotSet::default() };
        let records = others.iter().map(|(_, report)| &report.record);
        SlotSet::union_of(records.flat_map(|kept_in| {
            kept_in.saved.iter().map(|saved| rival_slots(&own.record, kept_in, saved).intersection(&saved.slots))
        }))
    }

    /// Returns the runs that may have taken slots since `saved` was current, and that no record speaks for.
    fn silent_takers(&self, SavedSlots { view, label, .. }: &SavedSlots) -> impl Iterator<Item = &Taker> {
        // One node may have consented to a takeover before the others found that the confirmation had lapsed (Q2).
        // A copy needs no such margin, because any later owner has had its own label recorded (K2).
        let margin = if view.min_members > 1 && label.is_none() { QUORUM_TTL } else { Duration::ZERO };
        let since = if margin.is_zero() { view.at } else { HybridTime::before(view.at.wall_ms(), margin) };
        let takers = self.reports().flat_map(|report| &report.takers).filter(|_| is_enabled(Rule::N4Takers));
        takers.filter(move |taker| taker.at > since && !self.reports().any(|report| report.record.speaks_for(taker)))
    }

    /// A node that runs under the taker's name would have its record, if that had survived.
    fn may_return(&self, taker: &Taker) -> bool {
        !taker.name.is_empty() && self.0.iter().all(|(name, _)| *name != taker.name)
    }

    /// Returns the members of the last stop that have not answered, and may have saved any slot.
    pub(super) fn absent_keepers(&self) -> BTreeSet<Arc<str>> {
        let views = self.reports().filter_map(|report| report.record.awaited.as_ref());
        views.flat_map(|view| self.absent_from(view)).collect()
    }

    /// Returns the slots for which a member that serves expects no saved values. So the cluster has not just started.
    pub(super) fn settled(&self) -> SlotSet {
        SlotSet::union_of(self.reports().map(|report| &report.settled))
    }

    /// Returns the slots that are known to have had a second copy.
    pub(super) fn labelled(&self) -> SlotSet {
        SlotSet::union_of(self.reports().map(|report| report.record.labels.slots()))
    }

    /// Returns the slots that a node other than `me` holds, and may restore.
    pub(super) fn restoring_elsewhere(&self, me: &str) -> SlotSet {
        SlotSet::union_of(self.0.iter().filter(|(name, _)| **name != *me).map(|(_, report)| &report.restoring))
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = &ServiceReport> {
        self.0.iter().map(|(_, report)| report)
    }
}

/// Returns the slots that the node of `record` has saved, if it ran beside the keeper of `saved`, and was in its view
/// or stopped at about the same time. Without a quorum, both may have served such a slot until they stopped, and each lacks
/// the other's deletes.
fn rival_slots(record: &GroupRecord, kept_in: &GroupRecord, saved: &SavedSlots) -> SlotSet {
    let keeper_started_at = kept_in.run_at(saved.view.at).map(|run| run.started_at).unwrap_or_default();
    let recently = HybridTime::before(saved.view.at.wall_ms(), SPLIT_TIME_MAX);
    let is_rival = |other: &&SavedSlots| {
        let was_member = record.name_at(other.view.at).is_some_and(|name| saved.view.members.contains(name));
        saved.view.min_members == 1 && other.view.at >= keeper_started_at && (was_member || other.view.at > recently)
    };
    SlotSet::union_of(record.saved.iter().filter(is_rival).map(|other| &other.slots))
}
