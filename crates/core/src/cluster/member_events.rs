//! [`MemberEvent`]: what has happened to each member between two lists, for the log and the console.

use std::fmt;

use super::departures::is_orderly;
use crate::{Excerpt, Member, MemberState, Members, View};

/// A difference between two member lists. Its text completes a sentence that begins with the member's name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum MemberEvent {
    /// Only the new list has the member.
    Joined,
    /// Another process has its name.
    Restarted,
    /// It has another state.
    Became(MemberState),
    /// It has drained, or was taken off a list that an operator keeps.
    Left,
    /// It is gone without having drained.
    Lost,
}

impl MemberEvent {
    /// Lists the members that differ, the departed ones first.
    pub fn between<'a>(old: &'a Members, new: &'a Members) -> impl Iterator<Item = (&'a Member, Self)> {
        let departures = old.iter().filter(|member| new.position(&member.name).is_none()).map(|member| {
            let event = if is_orderly(member) { Self::Left } else { Self::Lost };
            (member, event)
        });
        departures.chain(new.iter().filter_map(|member| {
            let event = match old.position(&member.name).map(|index| &old[index]) {
                None => Self::Joined,
                Some(before) if before.incarnation != member.incarnation => Self::Restarted,
                Some(before) if before.state != member.state => Self::Became(member.state),
                Some(_) => return None,
            };
            Some((member, event))
        }))
    }

    /// Logs the event that has led from `old` to `view`. From then on, the end of a draining member is not logged as a
    /// failure.
    pub(crate) fn log(self, member: &Member, old: &View, view: &View, own_name: &str) {
        if let Some(peer) = view.peer(&member.name) {
            peer.health.set_leaving(member.state == MemberState::Draining);
        }
        let is_this_node = *member.name == *own_name;
        let is_leaving = view.me().is_none_or(|me| me.state == MemberState::Draining);
        let is_cluster_stopping = is_leaving && !view.members().has_successor(own_name);
        let was_stopping = old.peer(&member.name).is_some_and(|peer| peer.is_stopping());
        let address = Excerpt(&member.address);
        let member = Excerpt(&member.name);
        match self {
            // The last node has no peer to drain to, and a running node has not crashed in any case.
            Self::Lost if is_this_node => tracing::info!(%member, %address, "this node is no longer a member"),
            // A member without a successor has nothing to hand over, and can be gone before its drain is seen.
            Self::Lost if is_cluster_stopping => {
                tracing::info!(%member, %address, "a member left or failed, and none serves now");
            }
            Self::Lost if !was_stopping => {
                tracing::warn!(%member, %address, "a member left without draining: it crashed or is cut off");
            }
            _ => tracing::info!(%member, %address, "a member {self}"),
        }
    }
}

impl fmt::Display for MemberEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Joined => f.write_str("joined"),
            Self::Restarted => f.write_str("restarted"),
            Self::Became(state) => write!(f, "is {state}"),
            // The console compares views that are a second apart, so it can miss a drain.
            Self::Left | Self::Lost => f.write_str("left"),
        }
    }
}

#[cfg(test)]
mod tests {
    use MemberEvent::*;
    use MemberState::{Draining, Serving};

    use super::*;

    #[test]
    fn only_a_member_that_could_have_announced_a_drain_is_lost() {
        let list = |member: Option<(u32, MemberState)>| {
            let member = member.map(|(incarnation, state)| Member { incarnation, state, ..Member::new("a", "a:1") });
            Members::new(member).unwrap()
        };
        for (old, new, expected) in [
            (None, Some((1, Serving)), Some(Joined)),
            (Some((1, Serving)), Some((1, Serving)), None),
            (Some((1, Serving)), Some((2, Serving)), Some(Restarted)),
            (Some((1, Serving)), Some((1, Draining)), Some(Became(Draining))),
            (Some((1, Draining)), None, Some(Left)),
            (Some((0, Serving)), None, Some(Left)),
            (Some((1, Serving)), None, Some(Lost)),
        ] {
            let event = MemberEvent::between(&list(old), &list(new)).next().map(|(_, event)| event);
            assert_eq!(event, expected, "{old:?} to {new:?}");
        }
    }
}
