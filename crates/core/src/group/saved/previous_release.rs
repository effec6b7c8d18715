//! A static list upgrades node by node without losing its saved values. Larder 0.2.0 has no [`ServiceReport`]: it asks
//! and tells only which slots have had no other owner in its lists since one member's stop.

use std::sync::Arc;

use crate::{
    cluster::NodeRun,
    message::{AbsenceReport, GroupRecord, LastRun, RecordedRun, ServiceReport, Taker},
    placement::{Slot, SlotSet},
    types::HybridTime,
};

/// Returns the run about which such a node is asked, which is the one that has saved the values in `record`.
pub(super) fn last_run(record: &GroupRecord) -> LastRun {
    let stopped_at = record.saved.iter().map(|saved| saved.view.at).min().unwrap_or_default();
    let run = record.runs.iter().rfind(|run| run.started_at <= stopped_at);
    LastRun { incarnation: run.map_or(0, |run| run.incarnation), stopped_at }
}

/// Translates the answer of the member `name`. Outside a static list it is never complete, and confirms nothing.
pub(super) fn to_service_report(name: &Arc<str>, last_run: LastRun, absence: &AbsenceReport) -> ServiceReport {
    let all: SlotSet = Slot::all().collect();
    let mut report = ServiceReport { settled: all.clone(), ..ServiceReport::default() };
    if absence.is_complete {
        report.record.runs.push(RecordedRun { name: name.clone(), incarnation: 0, started_at: last_run.stopped_at });
        report.record.served.raise(&all.difference(&absence.slots), HybridTime::from_bits(u64::MAX));
    } else {
        // Its cluster has served at some time, which outdates the snapshot of a single node.
        report.record.served.raise(&all, HybridTime::from_bits(1));
    }
    report
}

/// Answers the run `asker`, given this node's report of all slots.
pub(crate) fn to_absence(report: &ServiceReport, (name, incarnation): &NodeRun, last_run: LastRun) -> AbsenceReport {
    let is_other = |taker: &&Taker| {
        let is_asker = taker.name == *name && [0, last_run.incarnation, *incarnation].contains(&taker.incarnation);
        taker.at > last_run.stopped_at && !is_asker
    };
    let taken = SlotSet::union_of(report.takers.iter().filter(is_other).map(|taker| &taker.slots));
    let served = report.record.served.later_than(last_run.stopped_at);
    AbsenceReport {
        is_complete: report.record.name_at(last_run.stopped_at).is_some(),
        slots: Slot::all().collect::<SlotSet>().difference(&taken).difference(&served),
        ..AbsenceReport::default()
    }
}
