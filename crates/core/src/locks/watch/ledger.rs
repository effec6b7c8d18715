//! [`RunLedger`]: the runs that may have granted locks that are still held, and what is known about their end (X2).
//!
//! A slot's locks may come from any run that has served it, and no node knows that history. So the ledger lists all
//! recent runs of all members. The wait for earlier locks is shortened only if each listed run responds or has ended.
//! Nodes merge their ledgers, so that a joiner or a restarted member learns of the runs before its own.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{CLOCK_SLACK, PROMISE_TIME, millis};
use crate::{
    Members, Moment,
    cluster::{NodeRun, Peer, QUORUM_TTL},
    message::{LockPromise, LockReport, RunEnd, RunReport},
    support::{Rule, is_enabled},
    types::{MEMBERS_MAX, QUIET_PERIOD},
};

/// The most runs in a ledger. Allows every member to be replaced within a minute.
const RUNS_MAX: usize = 2 * MEMBERS_MAX;

/// A member of a static list that first answers later than this may have had a run that this node has missed.
const FIRST_ANSWER_TIME: Duration = Duration::from_secs(3);

/// How much longer than its watcher other nodes may have listed a node that is cut off. A survey checks half of this,
/// and the other half allows for the time that the reports were in transit.
const LISTING_SLACK: Duration = Duration::from_secs(2);

pub(super) struct RunLedger {
    me: NodeRun,
    members: Members,
    runs: BTreeMap<NodeRun, RunRecord>,
    /// Since when this node would have learned of every run: its start, or the end of a cut that began soon after.
    watching_since: Moment,
    /// When the locks of any runs that the ledger lacks have expired, if that was declared or a peer has told it.
    complete_at: Moment,
    /// The registry's lease, for which a removed run may go on granting locks. Zero without a registry.
    lease: Duration,
    /// Since when this node has lacked its quorum.
    cut_off_since: Option<Moment>,
}

#[derive(Default)]
struct RunRecord {
    added_at: Moment,
    /// When any node is last known to have listed the run. In the future after it has retracted its promises.
    listed_at: Moment,
    /// Whether this node's view lists the run.
    is_listed: bool,
    /// Whether this node has last heard from this run of the member, which is how it tells a restart in a static list.
    is_latest: bool,
    promise: Option<HeldPromise>,
    /// Set once the process is known to be gone.
    gone: Option<LockLimits>,
}

/// A promise that this node holds as a watcher. It is never passed on, because a raise reaches only this node.
struct HeldPromise {
    limits: LockPromise,
    /// When the promise was requested and when it arrived, and over which link. `None` if only a raise has arrived.
    delivery: Option<(Moment, Moment, Arc<Peer>)>,
    /// When the run's address was first found to refuse connections, or to have another incarnation.
    refused_at: Option<Moment>,
}

/// When the locks of some runs have expired, and the latest timestamp of their fences.
#[derive(Clone, Copy, Default)]
pub(super) struct LockLimits {
    pub(super) until: Moment,
    pub(super) clock_ms: u64,
}

impl LockLimits {
    fn of(end: RunEnd, now: Moment) -> Self {
        Self { until: now + end.locks_left, clock_ms: end.clock_ms }
    }

    fn to_end(self, is_gone: bool, now: Moment) -> RunEnd {
        RunEnd { locks_left: self.until.since(now), clock_ms: self.clock_ms, is_gone }
    }

    fn max(self, other: Self) -> Self {
        Self { until: self.until.max(other.until), clock_ms: self.clock_ms.max(other.clock_ms) }
    }
}

impl HeldPromise {
    /// Returns whether the owner kept to this promise until `time`, if it lasts for `duration`. Its clock may run a
    /// tenth faster.
    fn binds_until(&self, time: Moment, duration: Duration) -> bool {
        let is_in_time = |asked_at: Moment| time <= asked_at + (duration - duration / 10) || !is_enabled(Rule::X2Late);
        self.delivery.as_ref().is_some_and(|(asked_at, ..)| is_in_time(*asked_at))
    }

    /// Returns the limits for an owner whose last grant was before `stopped_at`.
    fn limits_at(&self, stopped_at: Moment) -> Option<LockLimits> {
        let (asked_at, ..) = self.delivery.as_ref()?;
        let clock_ms = self.limits.clock_ms.saturating_add(millis(stopped_at.since(*asked_at) + CLOCK_SLACK));
        Some(LockLimits { until: stopped_at + self.limits.ttl, clock_ms })
    }

    /// Returns the limits if the process is gone. Call this only for a run that is no longer listed: a refusal alone
    /// may come from a firewall, or from a node that has closed its port in a drain.
    fn limits_if_gone(&self, listed_at: Moment) -> Option<LockLimits> {
        let (_, received_at, _) = self.delivery.as_ref()?;
        let refused_at = self.refused_at.or((!is_enabled(Rule::X2Silent)).then_some(*received_at));
        let refused_at = refused_at.filter(|at| self.binds_until(*at, PROMISE_TIME))?;
        self.limits_at(refused_at.max(listed_at.min(*received_at + PROMISE_TIME)))
    }

    /// Returns the limits if the run needs a quorum or a proof, and can have got none since the promise ended.
    ///
    /// A node surveys only for slots that it has taken over, so the run had lapsed by `now`, or had at most its
    /// registry's `lease` left. The gate adds that lease to every quiet period.
    fn limits_if_cut_off(&self, listed_at: Moment, lease: Duration, now: Moment) -> Option<LockLimits> {
        let (listed_by_all_at, duration) = (listed_at + LISTING_SLACK, self.limits.cut_off_for);
        if duration.is_zero() || now < listed_by_all_at || !self.binds_until(listed_by_all_at, duration) {
            return None;
        }
        let limits = self.limits_at(now.min(listed_by_all_at + QUORUM_TTL))?;
        Some(LockLimits { clock_ms: limits.clock_ms.saturating_add(millis(lease)), ..limits })
    }
}

impl RunLedger {
    pub(super) fn new(me: NodeRun, now: Moment) -> Self {
        let (members, runs) = (Members::default(), BTreeMap::new());
        Self {
            me,
            members,
            runs,
            watching_since: now,
            complete_at: Moment::NEVER,
            lease: Duration::ZERO,
            cut_off_since: None,
        }
    }

    /// Returns how long a run stays in the ledger after its removal. By then a successor grants its locks in any case.
    fn retention(&self) -> Duration {
        QUIET_PERIOD + self.lease + QUORUM_TTL
    }

    /// Returns for how long locks of a run that the ledger lacks may still be held.
    pub(super) fn incomplete_for(&self, now: Moment) -> Duration {
        self.complete_at.min(self.watching_since + self.retention()).since(now)
    }

    pub(super) fn complete_by(&mut self, time: Moment) {
        self.complete_at = self.complete_at.min(time);
    }

    /// Records that runs may have come and gone unnoticed until `time`.
    pub(super) fn restart_watch(&mut self, time: Moment) {
        if self.watching_since < time {
            self.watching_since = time;
            self.complete_at = Moment::NEVER;
        }
    }

    pub(super) fn has_departed_runs(&self) -> bool {
        self.runs.values().any(|record| !record.is_listed)
    }

    /// Brings the ledger up to date with this node's view.
    pub(super) fn update(&mut self, members: &Members, lease: Duration, has_quorum: bool, now: Moment) {
        (self.members, self.lease) = (members.clone(), lease);
        // A node that starts while it is cut off lists none of the runs that serve, however long it waits.
        if self.cut_off_since.is_some_and(|since| !self.incomplete_for(since).is_zero()) {
            self.watching_since = now;
        }
        self.cut_off_since = if has_quorum { None } else { self.cut_off_since.or(Some(now)) };
        for member in members.iter() {
            if member.incarnation != 0 {
                self.record(&(member.name.clone(), member.incarnation), now);
            } else if member.name == self.me.0 {
                self.record(&self.me.clone(), now).is_latest = true;
            } else if !self.runs_of(&member.name).any(|(_, record)| record.is_latest) {
                self.record(&(member.name.clone(), 0), now).is_latest = true;
            }
        }
        self.settle(now);
    }

    fn settle(&mut self, now: Moment) {
        let (members, retention) = (&self.members, self.retention());
        let cut_off_since = self.cut_off_since;
        self.runs.retain(|(name, incarnation), record| {
            let listed = members.position(name).map(|index| members[index].incarnation);
            let is_listed =
                listed.is_some_and(|listed| if listed == 0 { record.is_latest } else { listed == *incarnation });
            if std::mem::replace(&mut record.is_listed, is_listed) || is_listed {
                record.listed_at = record.listed_at.max(now);
            }
            let gone = || record.promise.as_ref()?.limits_if_gone(record.listed_at);
            record.gone = if is_listed || *incarnation == 0 { None } else { record.gone.or_else(gone) };
            // A node without a quorum removes the runs that go on serving, and must not forget them.
            if record.gone.is_none() && cut_off_since.is_some_and(|since| since <= record.listed_at) {
                record.listed_at = record.listed_at.max(now);
            }
            now < record.listed_at + retention
        });
    }

    /// Returns the record of `run`. If the ledger is full, that is a record without a name, which no answer accounts
    /// for.
    fn record(&mut self, run: &NodeRun, now: Moment) -> &mut RunRecord {
        let is_full = self.runs.len() >= RUNS_MAX && !self.runs.contains_key(run);
        let new = || RunRecord { added_at: now, listed_at: now, ..RunRecord::default() };
        if is_full {
            let overflow = self.runs.entry((Arc::from(""), 0)).or_insert_with(new);
            overflow.listed_at = overflow.listed_at.max(now);
            return overflow;
        }
        self.runs.entry(run.clone()).or_insert_with(new)
    }

    fn runs_of(&mut self, name: &Arc<str>) -> impl Iterator<Item = (&NodeRun, &mut RunRecord)> {
        self.runs.range_mut((name.clone(), 0)..=(name.clone(), u32::MAX))
    }

    /// Records that a message from `run` has arrived.
    pub(super) fn hear(&mut self, run: &NodeRun, now: Moment) {
        if run.1 == 0 || run.0 == self.me.0 {
            return;
        }
        let unheard = (run.0.clone(), 0);
        if self.runs.get(&unheard).is_some_and(|record| record.is_awaited(now)) {
            self.runs.remove(&unheard);
        }
        self.runs_of(&run.0).for_each(|(_, record)| record.is_latest = false);
        let record = self.record(run, now);
        (record.is_latest, record.gone) = (true, None);
        self.settle(now);
    }

    /// Records what `run` has promised over `link`. Any other run that answered at that address is gone.
    pub(super) fn hold(
        &mut self,
        run: &NodeRun,
        link: &Arc<Peer>,
        limits: Option<LockPromise>,
        asked_at: Moment,
        now: Moment,
    ) {
        self.note_refusal(link, |other| other != run, now);
        self.hear(run, now);
        let Some(record) = self.runs.get_mut(run) else { return };
        record.promise.iter_mut().for_each(|held| held.refused_at = None);
        // A raise may have overtaken this reply.
        if let Some(limits) =
            limits.filter(|new| record.promise.as_ref().is_none_or(|held| held.limits.number < new.number))
        {
            record.promise =
                Some(HeldPromise { limits, delivery: Some((asked_at, now, link.clone())), refused_at: None });
        }
    }

    /// Records that the matching runs that gave a promise at the address of `link` are not there any more.
    pub(super) fn note_refusal(&mut self, link: &Peer, is_chosen: impl Fn(&NodeRun) -> bool, now: Moment) {
        let chosen = self.runs_of(&link.member().name).filter(|(run, _)| is_chosen(run));
        for held in chosen.filter_map(|(_, record)| record.promise.as_mut()) {
            if held.delivery.as_ref().is_some_and(|(.., own)| own.member().address == link.member().address) {
                held.refused_at.get_or_insert(now);
            }
        }
        self.settle(now);
    }

    /// Returns the runs that have left without a refusal so far, if one would still count. Each comes with its link.
    pub(super) fn unconfirmed_departures(&self, now: Moment) -> Vec<(NodeRun, Arc<Peer>)> {
        let departed = self.runs.iter().filter(|(_, record)| !record.is_listed);
        let unconfirmed = departed.filter_map(|(run, record)| {
            let held = record
                .promise
                .as_ref()
                .filter(|held| held.refused_at.is_none() && held.binds_until(now, PROMISE_TIME))?;
            Some((run.clone(), held.delivery.as_ref()?.2.clone()))
        });
        unconfirmed.collect()
    }

    /// Replaces the limits of the promise of `run`. Fails unless the run is listed, since its end may be reported
    /// already.
    pub(super) fn raise(&mut self, run: &NodeRun, limits: LockPromise) -> bool {
        let Some(record) = self.runs.get_mut(run).filter(|record| record.is_listed) else { return false };
        let held = record.promise.get_or_insert(HeldPromise { limits, delivery: None, refused_at: None });
        if held.limits.number < limits.number {
            held.limits = LockPromise { cut_off_for: held.limits.cut_off_for, ..limits };
        }
        true
    }

    /// Counts `run` as listed until `until`, so that no promise that ends before is applied to it if it is cut off.
    pub(super) fn retract(&mut self, run: &NodeRun, until: Moment) -> bool {
        let record = self.runs.get_mut(run).filter(|record| record.is_listed);
        record.map(|record| record.listed_at = record.listed_at.max(until)).is_some()
    }

    pub(super) fn report(&self, now: Moment) -> Vec<RunReport> {
        let known = self.runs.iter().filter(|((_, incarnation), record)| *incarnation != 0 || !record.is_awaited(now));
        let report = |((name, incarnation), record): (&NodeRun, &RunRecord)| {
            let cut_off = || {
                let held = record.promise.as_ref().filter(|_| !record.is_listed)?;
                Some(held.limits_if_cut_off(record.listed_at, self.lease, now)?.to_end(false, now))
            };
            let end = record.gone.map(|limits| limits.to_end(true, now)).or_else(cut_off);
            RunReport { name: name.clone(), incarnation: *incarnation, unlisted_for: now.since(record.listed_at), end }
        };
        known.map(report).collect()
    }

    /// Adds the ledger of a peer, which was requested at `asked_at`.
    pub(super) fn merge(&mut self, report: &LockReport, asked_at: Moment, now: Moment) {
        self.identify_awaited_members(report, now);
        let retention = self.retention();
        for RunReport { name, incarnation, unlisted_for, end } in
            report.runs.iter().filter(|run| run.unlisted_for < retention)
        {
            // Counted from the request, or two nodes would keep a run alive by passing it back and forth.
            let listed_at = asked_at.before(*unlisted_for);
            let record = self.record(&(name.clone(), *incarnation), listed_at);
            record.listed_at = record.listed_at.max(listed_at);
            record.gone = record.gone.or(end.filter(|end| end.is_gone).map(|end| LockLimits::of(end, now)));
        }
        self.complete_by(now + report.incomplete_for);
        self.settle(now);
    }

    /// Returns whether a member of a static list has not answered yet, but still may in time.
    pub(super) fn awaits_member(&self, now: Moment) -> bool {
        self.runs.iter().any(|((_, incarnation), record)| *incarnation == 0 && record.is_awaited(now))
    }

    /// Takes a peer's word for the latest runs of the members of a static list that have not answered yet. This node
    /// then knows as much as that peer, so a broken link does not make it suspect a run that nobody has seen.
    fn identify_awaited_members(&mut self, report: &LockReport, now: Moment) {
        let awaited = self.runs.iter().filter(|((_, incarnation), record)| *incarnation == 0 && record.is_awaited(now));
        let latest_run =
            |name: &str| report.runs.iter().filter(|run| *run.name == *name).min_by_key(|run| run.unlisted_for);
        let latest: Vec<_> = awaited.filter_map(|((name, _), _)| latest_run(name)).collect();
        for run in latest {
            self.hear(&(run.name.clone(), run.incarnation), now);
        }
    }

    /// Returns the limits of all runs that are not among the `reports`, or `None` if one of them may still grant locks.
    /// The reports must be [merged](Self::merge), and include this node's own.
    ///
    /// While at most `cut_off_max` runs have left, those cannot vouch for each other, nor hide a retraction.
    pub(super) fn limits_of_absent_runs(
        &self,
        reports: &BTreeMap<Arc<str>, LockReport>,
        cut_off_max: usize,
        asked_at: Moment,
        now: Moment,
    ) -> Option<LockLimits> {
        let has_answered =
            |(name, incarnation): &NodeRun| reports.get(name).is_some_and(|it| it.incarnation == *incarnation);
        let absent: Vec<_> = self.runs.iter().filter(|(run, _)| !has_answered(run)).collect();
        let cut_off = |run: &NodeRun, record: &RunRecord| {
            let mut all = reports
                .values()
                .flat_map(|report| &report.runs)
                .filter(|it| (&it.name, it.incarnation) == (&run.0, run.1));
            let is_last = |it: &RunReport| record.listed_at <= asked_at.before(it.unlisted_for) + LISTING_SLACK / 2;
            let end = all.find_map(|it| it.end.filter(|_| is_last(it) && absent.len() <= cut_off_max))?;
            Some(LockLimits::of(end, now))
        };
        let mut all = LockLimits::default();
        for (run, record) in &absent {
            let Some(limits) = record.gone.or_else(|| cut_off(run, record)) else {
                tracing::debug!(node = %run.0, incarnation = run.1, "nobody knows when the locks of a run expire");
                return None;
            };
            all = all.max(limits);
        }
        Some(all)
    }
}

impl RunRecord {
    /// For the record of a member whose incarnation is unknown, returns whether it may yet answer in time.
    fn is_awaited(&self, now: Moment) -> bool {
        self.is_listed && now < self.added_at + FIRST_ANSWER_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ledger_of_a_node_that_starts_cut_off_is_complete_only_a_minute_after_it_has_a_quorum() {
        let at = |seconds| Moment::default() + Duration::from_secs(seconds);
        let mut ledger = RunLedger::new(("a".into(), 1), at(0));
        let mut is_complete = |has_quorum, seconds| {
            ledger.update(&Members::default(), Duration::ZERO, has_quorum, at(seconds));
            ledger.incomplete_for(at(seconds)).is_zero()
        };
        assert!(!is_complete(false, 0) && !is_complete(false, 100));
        assert!(!is_complete(true, 200) && !is_complete(true, 250));
        assert!(is_complete(true, 270));
        assert!(is_complete(false, 300) && is_complete(false, 400), "it remembers the runs that it has removed");
    }
}
