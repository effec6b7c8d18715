//! [`DepartureLog`]: the processes that have recently left this node's view, and why.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;

use super::View;
use crate::{Member, MemberState, Moment};

/// How many departures are remembered. Readers ask within seconds, in which far fewer members leave.
const DEPARTURES_MAX: usize = 256;

/// Why a member's process left the view, as far as this node can tell.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DepartureCause {
    /// It had announced a drain, had not begun to serve, or was taken off a list that an operator keeps.
    Orderly,
    /// It was serving, and its port refused connections or another process took its place.
    Gone,
    /// It was serving, and nothing shows that its process has ended. It may be paused or cut off.
    Silent,
}

struct Departure {
    name: Arc<str>,
    incarnation: u32,
    cause: DepartureCause,
    was_draining: bool,
    at: Moment,
}

/// The latest departures, oldest first.
#[derive(Default)]
pub(crate) struct DepartureLog(Mutex<VecDeque<Departure>>);

impl DepartureLog {
    /// Records that the process `member` is in the `old` view, but not in the `new` one.
    pub(super) fn record(&self, member: &Member, old: &View, new: &View, at: Moment) {
        let is_replaced = new.members().iter().any(|it| it.name == member.name && it.address == member.address);
        // A member without an incarnation never announces its state.
        let cause = if member.state != MemberState::Serving || member.incarnation == 0 {
            DepartureCause::Orderly
        } else if is_replaced || old.peer(&member.name).is_some_and(|peer| peer.refuses_connections()) {
            DepartureCause::Gone
        } else {
            DepartureCause::Silent
        };
        let mut log = self.0.lock();
        if log.len() == DEPARTURES_MAX {
            log.pop_front();
        }
        let was_draining = member.state == MemberState::Draining;
        log.push_back(Departure {
            name: member.name.clone(),
            incarnation: member.incarnation,
            cause,
            was_draining,
            at,
        });
    }

    /// Returns the names of the processes that left less than `age` ago, each with whether it was draining. The list
    /// is empty if some of them may have been forgotten.
    pub(crate) fn within(&self, age: Duration, now: Moment) -> Vec<(Arc<str>, bool)> {
        let log = self.0.lock();
        let recent = log.iter().rev().take_while(|it| now < it.at + age);
        let recent: Vec<_> = recent.map(|it| (it.name.clone(), it.was_draining)).collect();
        if recent.len() < DEPARTURES_MAX { recent } else { Vec::new() }
    }

    /// Returns when the last process was found gone, if that was less than `age` ago.
    pub(crate) fn last_crash(&self, age: Duration, now: Moment) -> Option<Moment> {
        let log = self.0.lock();
        let mut recent = log.iter().rev().take_while(|it| now < it.at + age);
        recent.find(|it| it.cause == DepartureCause::Gone).map(|it| it.at)
    }

    /// Returns why the process `member` last left the view, or `None` if it has not, or did so long ago.
    pub(crate) fn cause(&self, member: &Member) -> Option<DepartureCause> {
        let log = self.0.lock();
        log.iter().rfind(|it| it.name == member.name && it.incarnation == member.incarnation).map(|it| it.cause)
    }
}
