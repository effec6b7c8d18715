//! [`RunLog`]: which runs of the members have ended, when and why, as far as this node has noticed.
//!
//! Most runs end with a [`Departure`] from the view. A static list shows no restarts, so the log also tracks the
//! incarnations that members send in their messages.
//!
//! The log has only this process's own observations. What peers report about earlier runs belongs to the locks' ledger
//! (X2), and the members from before a restart belong to the journal (B4).

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;

use super::{Departure, DepartureCause, NodeRun};
use crate::{Member, Moment, types::MEMBERS_MAX};

/// How many different ended runs are remembered. Allows every member to be replaced.
const ENDED_RUNS_MAX: usize = MEMBERS_MAX;

/// How many departures are remembered. Readers ask within seconds, in which far fewer members leave.
const DEPARTURES_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct RunLog(Mutex<Runs>);

#[derive(Default)]
struct Runs {
    /// The incarnations that listed members have given.
    current: HashMap<Arc<str>, u32>,
    /// The latest first.
    log: VecDeque<RunLogEntry>,
}

struct RunLogEntry {
    ended: EndedRun,
    /// `None` if the view did not change, and only a message showed the restart.
    departure: Option<Departure>,
    /// Whether the run has returned and ended again. Each run counts once, so that a flapping member can't push the
    /// other runs out of the log.
    is_superseded: bool,
}

#[derive(Clone)]
pub(crate) struct EndedRun {
    pub(crate) run: NodeRun,
    pub(crate) zone: Arc<str>,
    ended_at: Moment,
}

impl Runs {
    fn end(&mut self, member: &Member, incarnation: u32, departure: Option<Departure>, now: Moment) {
        let run = (member.name.clone(), incarnation);
        for earlier in self.log.iter_mut().filter(|entry| entry.ended.run == run) {
            earlier.is_superseded = true;
        }
        let ended = EndedRun { run, zone: member.zone.clone(), ended_at: now };
        self.log.push_front(RunLogEntry { ended, departure, is_superseded: false });
        self.trim();
    }

    fn ended(&self) -> impl Iterator<Item = &EndedRun> {
        self.log.iter().filter(|entry| !entry.is_superseded).map(|entry| &entry.ended).take(ENDED_RUNS_MAX)
    }

    fn departures(&self) -> impl Iterator<Item = &Departure> {
        self.log.iter().filter_map(|entry| entry.departure.as_ref()).take(DEPARTURES_MAX)
    }

    fn departures_within(&self, age: Duration, now: Moment) -> impl Iterator<Item = &Departure> {
        let recent = self.log.iter().take_while(move |entry| now < entry.ended.ended_at + age);
        recent.filter_map(|entry| entry.departure.as_ref()).take(DEPARTURES_MAX)
    }

    /// Keeps only the entries that [`Self::ended`] or [`Self::departures`] returns.
    fn trim(&mut self) {
        let mut runs = 0;
        let mut departures = 0;
        self.log.retain(|entry| {
            let counts_as_run = !entry.is_superseded && runs < ENDED_RUNS_MAX;
            let counts_as_departure = entry.departure.is_some() && departures < DEPARTURES_MAX;
            runs += usize::from(counts_as_run);
            departures += usize::from(counts_as_departure);
            counts_as_run || counts_as_departure
        });
    }
}

impl RunLog {
    /// Records that the listed `member` has sent a message as `incarnation`. Returns whether that is its first.
    pub(super) fn hear(&self, member: &Member, incarnation: u32, now: Moment) -> bool {
        let is_known = incarnation != 0;
        if !is_known || !member.matches_incarnation(incarnation) {
            return false;
        }
        let mut runs = self.0.lock();
        let earlier = runs.current.insert(member.name.clone(), incarnation);
        if let Some(earlier) = earlier
            && earlier != incarnation
        {
            runs.end(member, earlier, None, now);
        }
        earlier != Some(incarnation)
    }

    pub(super) fn record_departure(&self, departure: &Departure) {
        let member = &departure.member;
        let mut runs = self.0.lock();
        let incarnation = runs.current.remove(&member.name).unwrap_or(member.incarnation);
        runs.end(member, incarnation, Some(departure.clone()), departure.at);
    }

    /// Returns the incarnation of a listed member, or 0 if it is unknown.
    pub(crate) fn incarnation_of(&self, member: &Member) -> u32 {
        self.0.lock().current.get(&member.name).copied().unwrap_or(member.incarnation)
    }

    /// Returns whether `run` is known to have ended at `since` or later.
    pub(crate) fn has_ended_since(&self, run: &NodeRun, since: Moment) -> bool {
        self.ended_since(since).is_some_and(|ended| ended.iter().any(|ended| ended.run == *run))
    }

    /// Returns the runs that have ended at `since` or later, or `None` if some may have been forgotten.
    pub(crate) fn ended_since(&self, since: Moment) -> Option<Vec<EndedRun>> {
        let runs = self.0.lock();
        let ended: Vec<_> = runs.ended().take_while(|ended| since <= ended.ended_at).cloned().collect();
        (ended.len() < ENDED_RUNS_MAX).then_some(ended)
    }

    /// Returns the departures of less than `age` ago, or `None` if some may have been forgotten.
    pub(crate) fn departures_within(&self, age: Duration, now: Moment) -> Option<Vec<Departure>> {
        let recent: Vec<_> = self.0.lock().departures_within(age, now).cloned().collect();
        (recent.len() < DEPARTURES_MAX).then_some(recent)
    }

    /// Returns when the last process was found gone, if that was less than `age` ago.
    pub(crate) fn last_crash(&self, age: Duration, now: Moment) -> Option<Moment> {
        let runs = self.0.lock();
        let crash = runs.departures_within(age, now).find(|departure| departure.cause == DepartureCause::Gone)?;
        Some(crash.at)
    }

    /// Returns the names of the members that were removed although their processes may still be running.
    pub(crate) fn silent_departures(&self) -> Vec<Arc<str>> {
        let runs = self.0.lock();
        let silent = runs.departures().filter(|departure| departure.cause == DepartureCause::Silent);
        silent.map(|departure| departure.member.name.clone()).collect()
    }

    /// Returns why the process `member` last left the view, or `None` if it has not, or did so long ago.
    pub(crate) fn departure_cause(&self, member: &Member) -> Option<DepartureCause> {
        Some(self.last_departure(member)?.cause)
    }

    /// Like [`departure_cause`](Self::departure_cause), for an operator.
    pub(crate) fn reported_cause(&self, member: &Member) -> Option<DepartureCause> {
        let departure = self.last_departure(member)?;
        Some(if departure.was_stopping { DepartureCause::Orderly } else { departure.cause })
    }

    fn last_departure(&self, member: &Member) -> Option<Departure> {
        let is_same_run = |other: &Member| other.name == member.name && other.incarnation == member.incarnation;
        self.0.lock().departures().find(|departure| is_same_run(&departure.member)).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGE: Duration = Duration::from_secs(1);

    fn departure(name: &str, cause: DepartureCause) -> Departure {
        Departure { member: Member::new(name, name), cause, was_stopping: false, at: Moment::default() }
    }

    #[test]
    fn flapping_member_counts_as_one_ended_run_and_many_departures() {
        let log = RunLog::default();
        let now = Moment::default();
        log.record_departure(&departure("a", DepartureCause::Orderly));
        log.record_departure(&departure("b", DepartureCause::Gone));
        log.record_departure(&departure("b", DepartureCause::Silent));
        assert_eq!(log.departures_within(AGE, now).unwrap().len(), 3);
        assert_eq!(log.last_crash(AGE, now), Some(now));

        for _ in 0..ENDED_RUNS_MAX {
            log.record_departure(&departure("b", DepartureCause::Silent));
        }
        assert!(log.departures_within(AGE, now).is_none());
        assert_eq!(log.ended_since(now).unwrap().len(), 2);
        assert_eq!(log.0.lock().log.len(), DEPARTURES_MAX + 1);
    }

    #[test]
    fn restart_in_a_static_list_ends_a_run_without_a_departure() {
        let log = RunLog::default();
        let now = Moment::default();
        let member = Member::new("a", "a");
        log.hear(&member, 1, now);
        log.hear(&member, 2, now);
        assert!(log.has_ended_since(&(member.name, 1), now));
        assert!(log.departures_within(AGE, now).unwrap().is_empty());
    }
}
