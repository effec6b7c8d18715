//! [`RunLog`]: which runs of the members have ended, as far as this node has noticed.
//!
//! A static list shows no restarts, so the log also tracks the incarnations that members send in their messages.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;

use super::NodeRun;
use crate::{Member, Moment};

#[derive(Default)]
pub(crate) struct RunLog(Mutex<Runs>);

#[derive(Default)]
struct Runs {
    /// The incarnations that listed members have given.
    current: HashMap<Arc<str>, u32>,
    /// The last two different runs that have ended, the later first. No caller allows for more than one.
    ended: [Option<(NodeRun, Moment)>; 2],
}

impl Runs {
    fn end(&mut self, run: NodeRun, now: Moment) {
        if self.ended[0].as_ref().is_none_or(|(last, _)| *last != run) {
            self.ended.swap(0, 1);
        }
        self.ended[0] = Some((run, now));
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
            runs.end((member.name.clone(), earlier), now);
        }
    }

    /// Records that a view has removed `member`, or replaced it with another incarnation.
    pub(super) fn remove(&self, member: &Member, now: Moment) {
        let mut runs = self.0.lock();
        let incarnation = runs.current.remove(&member.name).unwrap_or(member.incarnation);
        runs.end((member.name.clone(), incarnation), now);
    }

    /// Returns the incarnation of a listed member, or 0 if it is unknown.
    pub(crate) fn incarnation_of(&self, member: &Member) -> u32 {
        self.0.lock().current.get(&member.name).copied().unwrap_or(member.incarnation)
    }

    /// Returns whether any run but `except` has ended at `since` or later.
    pub(crate) fn has_lost_other(&self, except: &NodeRun, since: Moment) -> bool {
        self.0.lock().ended.iter().flatten().any(|(run, ended_at)| since <= *ended_at && run != except)
    }
}
