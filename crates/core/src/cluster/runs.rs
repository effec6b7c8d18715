//! [`RunLog`]: which runs of the members have ended, as far as this node has noticed.
//!
//! A static list shows no restarts, so the log also tracks the incarnations that members send in their messages.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use parking_lot::Mutex;

use super::NodeRun;
use crate::{Member, Moment, types::MEMBERS_MAX};

#[derive(Default)]
pub(crate) struct RunLog(Mutex<Runs>);

#[derive(Default)]
struct Runs {
    /// The incarnations that listed members have given.
    current: HashMap<Arc<str>, u32>,
    /// The last [`MEMBERS_MAX`] different runs that have ended, the latest first.
    ended: VecDeque<EndedRun>,
}

#[derive(Clone)]
pub(crate) struct EndedRun {
    pub(crate) run: NodeRun,
    pub(crate) zone: Arc<str>,
    ended_at: Moment,
}

impl Runs {
    fn end(&mut self, member: &Member, incarnation: u32, now: Moment) {
        let run = (member.name.clone(), incarnation);
        self.ended.retain(|ended| ended.run != run);
        self.ended.push_front(EndedRun { run, zone: member.zone.clone(), ended_at: now });
        self.ended.truncate(MEMBERS_MAX);
    }
}

impl RunLog {
    /// Records that the listed `member` has sent a message as `incarnation`.
    pub(super) fn hear(&self, member: &Member, incarnation: u32, now: Moment) {
        let mut runs = self.0.lock();
        if incarnation != 0
            && member.matches_incarnation(incarnation)
            && let Some(earlier) = runs.current.insert(member.name.clone(), incarnation)
            && earlier != incarnation
        {
            runs.end(member, earlier, now);
        }
    }

    /// Records that a view has removed `member`, or replaced it with another incarnation.
    pub(super) fn remove(&self, member: &Member, now: Moment) {
        let mut runs = self.0.lock();
        let incarnation = runs.current.remove(&member.name).unwrap_or(member.incarnation);
        runs.end(member, incarnation, now);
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
        let ended: Vec<_> = runs.ended.iter().take_while(|ended| since <= ended.ended_at).cloned().collect();
        (ended.len() < MEMBERS_MAX).then_some(ended)
    }
}
