//! [`Departure`]: what this node observes when a process leaves its view. [`RunLog`](super::RunLog) keeps these
//! observations, and each reader applies its own rule to them.

use std::time::Duration;

use super::{Cluster, View};
use crate::{Member, MemberState, Moment};

/// How long a silent member is expected to return. A network fault is mostly over by then.
const ABSENCE_MAX: Duration = Duration::from_secs(15 * 60);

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

/// A process that a view change has removed, or replaced with another incarnation.
#[derive(Clone)]
pub(crate) struct Departure {
    /// Its entry in the last view that listed it.
    pub(crate) member: Member,
    pub(super) cause: DepartureCause,
    /// Whether it has said that it stops, because the membership could not record its drain. That is no failure to
    /// report, but the protocol can't rely on it as it does on a drain.
    pub(super) was_stopping: bool,
    pub(super) at: Moment,
}

impl Departure {
    /// Lists the processes that are in the `old` view, but not in the `new` one.
    pub(super) fn between(old: &View, new: &View, at: Moment) -> impl Iterator<Item = Self> {
        let departed = old.members().iter().filter(|member| !new.lists_same_run(member));
        departed.map(move |member| Self {
            member: member.clone(),
            cause: cause(member, old, new),
            was_stopping: old.peer(&member.name).is_some_and(|peer| peer.is_stopping()),
            at,
        })
    }
}

impl Cluster {
    /// Returns whether the view has listed the present run of `name` throughout the last `time`.
    pub(crate) fn has_listed_for(&self, name: &str, time: Duration) -> bool {
        let Some(incarnation) = self.peek_view().member(name).map(|member| member.incarnation) else { return false };
        self.known_members().member_for(name, incarnation, self.now()).is_some_and(|listed| listed >= time)
    }

    /// Returns whether a member has left the view that may only be cut off, and may still return.
    pub(crate) fn misses_member(&self) -> bool {
        let view = self.view();
        let departures = self.runs().departures_within(ABSENCE_MAX, self.now()).unwrap_or_default();
        departures.iter().any(|it| it.cause == DepartureCause::Silent && !view.lists(&it.member.name))
    }
}

/// Returns whether a member that was last listed as `member` has left in an [orderly](DepartureCause::Orderly) way.
pub(super) fn is_orderly(member: &Member) -> bool {
    // A member without an incarnation comes from a list that an operator keeps.
    let can_announce_drain = member.incarnation != 0;
    member.state != MemberState::Serving || !can_announce_drain
}

fn cause(member: &Member, old: &View, new: &View) -> DepartureCause {
    let is_excluded = old.peer(&member.name).is_some_and(|peer| peer.is_excluded());
    if is_orderly(member) && !is_excluded {
        return DepartureCause::Orderly;
    }
    let is_replaced = new.member(&member.name).is_some_and(|successor| successor.address == member.address);
    let is_port_closed = || old.peer(&member.name).is_some_and(|peer| peer.refuses_connections());
    if is_replaced || is_port_closed() { DepartureCause::Gone } else { DepartureCause::Silent }
}
