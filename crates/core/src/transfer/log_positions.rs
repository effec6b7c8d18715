//! [`LogPositions`]: the latest positions of the peers' consent logs while a quorum vouched for this node (Q3).
//!
//! No peer can take over a node's slots while a quorum vouches for that node. So only the consents after these
//! positions can affect this node.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use crate::{
    Moment, View,
    message::{LogPosition, Testimony},
};

#[derive(Default)]
pub(super) struct LogPositions {
    /// Each position, and when its node reported it. The time is `None` if another node passed it on.
    by_name: BTreeMap<Arc<str>, (LogPosition, Option<Moment>)>,
    /// The positions of the nodes that are no longer members, the last to leave first.
    absent: Vec<(Arc<str>, LogPosition)>,
}

impl LogPositions {
    pub(super) fn of(&self, name: &str) -> Option<LogPosition> {
        self.by_name.get(name).map(|(position, _)| *position)
    }

    /// Returns what a peer can't hear from the nodes themselves, and needs if one of them returns during its lapse.
    pub(super) fn absent(&self) -> Vec<(Arc<str>, LogPosition)> {
        self.absent.clone()
    }

    /// Learns from the replies of one round. This node must still be confirmed.
    ///
    /// Two quorums share a node only among at most `2 * min_members - 1` nodes. A node beyond that has been replaced,
    /// and its log proves nothing, because a takeover did not need it. So its position is forgotten.
    pub(super) fn update(&mut self, replies: Vec<(Arc<str>, Testimony)>, view: &View, min_members: usize, now: Moment) {
        let mut passed_on = Vec::new();
        for (peer, Testimony { position, absent, .. }) in replies {
            match position {
                Some(position) => self.by_name.insert(peer, (position, Some(now))),
                None => self.by_name.remove(&peer),
            };
            passed_on.extend(absent);
        }
        let known = self.by_name.iter().filter(|(name, _)| !view.lists(name));
        let mut known: Vec<_> = known.map(|(name, entry)| (name.clone(), *entry)).collect();
        known.sort_by_key(|(_, (_, heard_at))| Reverse(*heard_at));
        self.by_name.retain(|name, _| view.lists(name));
        self.absent.clear();
        let room = (2 * min_members - 1).saturating_sub(view.peers().count() + 1);
        for (name, entry) in known.into_iter().chain(passed_on.into_iter().map(|(name, at)| (name, (at, None)))) {
            if self.absent.len() < room && !view.lists(&name) && !self.by_name.contains_key(&name) {
                self.absent.push((name.clone(), entry.0));
                self.by_name.insert(name, entry);
            }
        }
    }
}
