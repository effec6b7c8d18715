//! [`ReportLog`]: the marks that a decoder has raised, until every member has them (T9). It does no I/O.
//!
//! Each member has its own place in the log, so one that is frozen or down delays no other. If it stays behind for so long
//! that the log is full, it gets a *gap* in place of the oldest marks.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use tokio::time::Instant;

use crate::{
    message::{ChangeReport, MARKS_MAX, MarkBatch},
    ports::query_feed::FeedProgress,
    types::HybridTime,
};

/// The memory for the log. At 1,000 changes a second, a member may be away for about two minutes without a gap.
const LOG_SIZE_MAX: usize = 8 << 20;

/// A member that is further behind does not hold up the standby. It gets a gap if that takes over meanwhile.
const DELAY_MAX: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct ReportLog {
    entries: VecDeque<LogEntry>,
    /// The number of the first entry. The others follow in order.
    first: u64,
    size: usize,
    members: BTreeMap<Arc<str>, ReportReceiver>,
    /// The groups for which this node confirms that members are current.
    confirmed_groups: BTreeSet<Arc<str>>,
    reports_taken: u64,
}

struct LogEntry {
    batch: MarkBatch,
    /// The timestamp of the batch's latest repeat, or else its own.
    raised_to: HybridTime,
    /// How far a member is current that lacks this entry, and no earlier one. `None` if that is unknown.
    before: Option<FeedProgress>,
    added_at: Instant,
}

#[derive(Default)]
struct ReportReceiver {
    /// The number of the first entry that it has not acknowledged.
    next: u64,
    /// The groups with gaps that have not been sent.
    gaps: BTreeSet<Arc<str>>,
    under_way: Option<SentReport>,
    /// Since when it has lacked what its gaps stand for, including those that are under way.
    has_gaps_since: Option<Instant>,
}

struct SentReport {
    /// A member that has left and returned may still answer an earlier report.
    id: u64,
    gaps: BTreeSet<Arc<str>>,
    /// The number of the entry after its last.
    end: u64,
}

pub(super) struct OutgoingReport {
    pub(super) member: Arc<str>,
    pub(super) id: u64,
    pub(super) report: ChangeReport,
}

impl LogEntry {
    fn size(&self) -> usize {
        size_of::<Self>() + size_of_val(&self.batch.marks[..])
    }
}

impl ReportReceiver {
    fn add_gap(&mut self, group: &Arc<str>, since: Instant) {
        self.gaps.insert(group.clone());
        self.has_gaps_since = Some(self.has_gaps_since.map_or(since, |earlier| earlier.min(since)));
    }
}

impl ReportLog {
    fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn entries_from(&self, number: u64) -> impl Iterator<Item = &LogEntry> {
        self.entries.range(number.saturating_sub(self.first) as usize..)
    }

    /// A new member has a gap in each group, because it has had none of the earlier reports.
    pub(super) fn set_members(&mut self, names: &[Arc<str>]) {
        self.members.retain(|name, _| names.contains(name));
        let next = self.end();
        for name in names {
            self.members.entry(name.clone()).or_insert_with(|| {
                let mut newcomer = ReportReceiver { next, ..ReportReceiver::default() };
                self.confirmed_groups.iter().for_each(|group| newcomer.add_gap(group, Instant::now()));
                newcomer
            });
        }
        self.trim();
    }

    /// Takes over a group. Each member gets a gap unless it `has_earlier_changes`.
    pub(super) fn begin_confirming(&mut self, group: &Arc<str>, has_earlier_changes: impl Fn(&Arc<str>) -> bool) {
        self.confirmed_groups.insert(group.clone());
        let others = self.members.iter_mut().filter(|(name, _)| !has_earlier_changes(name));
        others.for_each(|(_, member)| member.add_gap(group, Instant::now()));
    }

    /// The group's marks are still delivered, but its gaps are left to the next decoder.
    pub(super) fn end_confirming(&mut self, group: &Arc<str>) {
        self.confirmed_groups.remove(group);
        self.entries.iter_mut().filter(|entry| entry.batch.group == *group).for_each(|entry| entry.before = None);
        for member in self.members.values_mut() {
            member.gaps.remove(group);
            member.has_gaps_since.take_if(|_| member.gaps.is_empty() && member.under_way.is_none());
        }
    }

    pub(super) fn append(&mut self, batch: MarkBatch, before: Option<FeedProgress>) {
        let entry = LogEntry { raised_to: batch.to, batch, before, added_at: Instant::now() };
        self.size += entry.size();
        self.entries.push_back(entry);
        self.trim();
    }

    /// Removes the entries that all members have, and as many more as the log's size demands.
    fn trim(&mut self) {
        let needed = self.members.values().map(|member| member.next).min().unwrap_or(self.end());
        while let Some(entry) = self.entries.pop_front_if(|_| self.first < needed || self.size > LOG_SIZE_MAX) {
            self.size -= entry.size();
            self.first += 1;
            for member in self.members.values_mut().filter(|member| member.next < self.first) {
                member.next = self.first;
                member.add_gap(&entry.batch.group, entry.added_at);
            }
        }
    }

    /// Returns the next report for each member that lacks something and has none under way. The caller must
    /// [finish](Self::finish_report) each.
    pub(super) fn take_reports(&mut self) -> Vec<OutgoingReport> {
        let end = self.end();
        let mut reports = Vec::new();
        for (name, member) in &mut self.members {
            if member.under_way.is_some() || member.next == end && member.gaps.is_empty() {
                continue;
            }
            let mut len = 0;
            let entries = self.entries.range((member.next - self.first) as usize..).take_while(|entry| {
                len += entry.batch.marks.len();
                len <= MARKS_MAX
            });
            let batches = Vec::from_iter(entries.map(|entry| entry.batch.clone()));
            self.reports_taken += 1;
            let (id, end) = (self.reports_taken, member.next + batches.len() as u64);
            let report = ChangeReport { batches, gaps: member.gaps.iter().cloned().collect() };
            member.under_way = Some(SentReport { id, gaps: std::mem::take(&mut member.gaps), end });
            reports.push(OutgoingReport { member: name.clone(), id, report });
        }
        reports
    }

    /// Records the outcome of a report. If it has arrived, the member has named the latest start of a
    /// load among its entries. Returns the repeats that this makes necessary, which the caller must raise too.
    pub(super) fn finish_report(&mut self, name: &str, id: u64, latest_load: Option<HybridTime>) -> Vec<MarkBatch> {
        let Some(member) = self.members.get_mut(name) else { return Vec::new() };
        let Some(mut sent) = member.under_way.take_if(|sent| sent.id == id) else { return Vec::new() };
        let Some(latest_load) = latest_load else {
            member.gaps.append(&mut sent.gaps);
            return Vec::new();
        };
        member.has_gaps_since.take_if(|_| member.gaps.is_empty());
        let start = member.next;
        member.next = start.max(sent.end);
        let applied = self.entries.range_mut((start - self.first) as usize..(member.next - self.first) as usize);
        let too_early = applied.filter(|entry| !entry.batch.is_repeat && entry.raised_to < latest_load);
        let repeats = Vec::from_iter(too_early.map(|entry| {
            entry.raised_to = latest_load;
            (MarkBatch { to: latest_load, is_repeat: true, table: None, ..entry.batch.clone() }, entry.before)
        }));
        repeats.iter().for_each(|(batch, before)| self.append(batch.clone(), *before));
        self.trim();
        repeats.into_iter().map(|(batch, _)| batch).collect()
    }

    /// Returns since when a member has lacked something, or `None` if it has everything.
    pub(super) fn behind_since(&self, name: &str) -> Option<Instant> {
        let member = self.members.get(name)?;
        let oldest = self.entries_from(member.next).next().map(|entry| entry.added_at);
        oldest.into_iter().chain(member.has_gaps_since).min()
    }

    pub(super) fn has_member(&self, name: &str) -> bool {
        self.members.contains_key(name)
    }

    /// Returns the members that have no gap, and are at most a moment behind.
    pub(super) fn up_to_date(&self) -> Vec<Arc<str>> {
        let keeps_up = |name: &str| self.behind_since(name).is_none_or(|since| since.elapsed() < DELAY_MAX);
        let members = self.members.iter().filter(|(name, member)| member.has_gaps_since.is_none() && keeps_up(name));
        members.map(|(name, _)| name.clone()).collect()
    }

    /// Lists what any of these members lacks: each item has a group, and how far that is current without the item.
    pub(super) fn missing_at<'log>(
        &'log self,
        names: &[Arc<str>],
    ) -> impl Iterator<Item = (&'log Arc<str>, Option<FeedProgress>)> + use<'log> {
        let members = Vec::from_iter(names.iter().filter_map(|name| self.members.get(name)));
        let next = members.iter().map(|member| member.next).min().unwrap_or(self.end());
        let gaps = members
            .into_iter()
            .flat_map(|member| member.gaps.iter().chain(member.under_way.iter().flat_map(|it| &it.gaps)));
        gaps.map(|group| (group, None)).chain(self.entries_from(next).map(|entry| (&entry.batch.group, entry.before)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Mark;

    fn log_for(names: &[&str]) -> ReportLog {
        let mut log = ReportLog::default();
        log.set_members(&Vec::from_iter(names.iter().map(|name| Arc::from(*name))));
        log.begin_confirming(&"g".into(), |_| true);
        log
    }

    fn append(log: &mut ReportLog, len: usize, to: u64) {
        let (marks, to) = (vec![Mark::All; len], HybridTime::from_bits(to));
        log.append(MarkBatch { group: "g".into(), marks, to, is_repeat: false, table: None }, None);
    }

    /// Lets the `live` members acknowledge their reports with this timestamp, and returns all reports.
    fn deliver(log: &mut ReportLog, live: &[&str], latest_load: u64) -> BTreeMap<String, ChangeReport> {
        let reports = log.take_reports().into_iter().map(|OutgoingReport { member, id, report }| {
            log.finish_report(&member, id, live.contains(&&*member).then_some(HybridTime::from_bits(latest_load)));
            (member.to_string(), report)
        });
        reports.collect()
    }

    fn lacks_anything(log: &ReportLog, name: &str) -> bool {
        log.missing_at(&[name.into()]).next().is_some()
    }

    #[test]
    fn full_log_gives_only_the_member_that_is_behind_a_gap() {
        let mut log = log_for(&["frozen", "live"]);
        for _ in 0..2 * LOG_SIZE_MAX / size_of::<Mark>() / MARKS_MAX {
            append(&mut log, MARKS_MAX, 1);
            assert_eq!(deliver(&mut log, &["live"], 0)["live"].gaps, []);
        }
        assert!(log.size <= LOG_SIZE_MAX && !lacks_anything(&log, "live"));
        assert_eq!(log.up_to_date(), ["live".into()]);
        assert_eq!(deliver(&mut log, &["frozen"], 0)["frozen"].gaps, ["g".into()]);
        while !deliver(&mut log, &["frozen"], 0).is_empty() {}
        assert_eq!((log.size, log.behind_since("frozen")), (0, None));
    }

    #[test]
    fn gap_that_opens_while_another_is_under_way_is_sent_too() {
        let mut log = log_for(&[]);
        log.set_members(&["new".into()]);
        let [sent] = &log.take_reports()[..] else { panic!() };
        assert!(lacks_anything(&log, "new"));
        log.begin_confirming(&"g".into(), |_| false);
        log.finish_report("new", sent.id, Some(HybridTime::default()));
        assert_eq!(deliver(&mut log, &["new"], 0)["new"].gaps, ["g".into()]);
        assert!(!lacks_anything(&log, "new"));
    }

    #[test]
    fn marks_are_repeated_once_if_members_have_later_entries() {
        let mut log = log_for(&["a", "b"]);
        append(&mut log, 1, 5);
        deliver(&mut log, &["a", "b"], 7);
        assert!(lacks_anything(&log, "a"));
        let [repeat] = &deliver(&mut log, &["a", "b"], 9)["a"].batches[..] else { panic!() };
        assert_eq!((repeat.to.to_bits(), repeat.is_repeat), (7, true));
        assert!(log.take_reports().is_empty());
    }
}
