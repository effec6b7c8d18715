//! [`SeedSearch`]: many seeds on all cores.

use std::{
    ops::ControlFlow,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    SimResult,
    plan::{Mode, Plan, Scenario},
    run::Run,
};

#[derive(Clone, Copy, Default)]
pub(crate) struct SeedSearch {
    pub(crate) from: u64,
    pub(crate) count: u64,
    /// `None` takes the modes in turn.
    pub(crate) mode: Option<Mode>,
    /// `None` skips no scenario.
    pub(crate) scenario: Option<Scenario>,
    pub(crate) without: Option<&'static str>,
    /// Whether to skip the seeds that have no group with copies.
    pub(crate) needs_copies: bool,
    /// Whether to skip the seeds that take no locks.
    pub(crate) needs_locks: bool,
    /// Whether to skip the seeds that have no followed group.
    pub(crate) needs_following: bool,
}

impl SeedSearch {
    pub(crate) fn run_of(self, seed: u64) -> Run {
        let mode = self.mode.unwrap_or(Mode::ALL[seed as usize % Mode::ALL.len()]);
        Run { seed, mode, without: self.without }
    }

    /// Prints each failure with the command that replays it, and the first one's trace. Returns whether all passed.
    pub(crate) fn find_failures(self) -> SimResult<bool> {
        let (start, failures) = (Instant::now(), AtomicU64::new(0));
        let runs = AtomicU64::new(0);
        self.for_each_run(|run| {
            runs.fetch_add(1, Relaxed);
            if let Some(report) = run.spawn()? {
                let shown = if failures.fetch_add(1, Relaxed) == 0 { &report } else { first_line(&report) };
                println!("cargo xtask sim {run}  # {shown}");
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let failures = failures.into_inner();
        println!("{failures} of {} seeds failed, in {:.1?}", runs.into_inner(), start.elapsed());
        Ok(failures == 0)
    }

    /// Prints for each rule the first seed that fails without it and passes with it.
    pub(crate) fn find_rules(self) -> SimResult<()> {
        let (start, mut found) = (Instant::now(), 0);
        let rules = self.without.map_or_else(Run::rules, |rule| vec![rule]);
        for rule in &rules {
            match self.find_rule(rule)? {
                Some((run, report)) => {
                    found += 1;
                    println!("{rule:10} cargo xtask sim {run}  # {}", first_line(&report));
                }
                None => println!("{rule:10} not found"),
            }
        }
        println!("found {found} of {} rules, in {:.1?}", rules.len(), start.elapsed());
        Ok(())
    }

    fn find_rule(self, rule: &'static str) -> SimResult<Option<(Run, String)>> {
        let found = Mutex::new(Vec::new());
        Self { without: Some(rule), ..self }.for_each_run(|run| {
            if Plan::new(run.seed, run.mode).may_need(rule)
                && let Some(report) = run.spawn()?
                && (Run { without: None, ..run }).spawn()?.is_none()
            {
                found.lock().push((run, report));
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found.into_inner().into_iter().min_by_key(|(run, _)| run.seed))
    }

    fn includes(self, plan: &Plan) -> bool {
        self.scenario.is_none_or(|wanted| plan.scenario == wanted)
            && (plan.has_copies() || !self.needs_copies)
            && (plan.has_locks || !self.needs_locks)
            && (plan.follows || !self.needs_following)
    }

    /// Hands out the seeds in order. After a break, the runs that have started still finish.
    fn for_each_run(self, visit: impl Fn(Run) -> SimResult<ControlFlow<()>> + Sync) -> SimResult<()> {
        let seeds = Mutex::new(self.from..self.from.checked_add(self.count).ok_or("--from is too large")?);
        let next_seed = || seeds.lock().next();
        let work = || {
            while let Some(seed) = next_seed() {
                let run = self.run_of(seed);
                if self.includes(&Plan::new(seed, run.mode)) && visit(run)?.is_break() {
                    seeds.lock().end = seed;
                }
            }
            Ok(())
        };
        thread::scope(|scope| {
            let workers: Vec<_> = (0..thread::available_parallelism()?.get()).map(|_| scope.spawn(work)).collect();
            workers.into_iter().try_for_each(|worker| worker.join().map_err(|_| "a worker panicked")?)
        })
    }
}

fn first_line(report: &str) -> &str {
    report.lines().next().unwrap_or("the run was killed")
}
