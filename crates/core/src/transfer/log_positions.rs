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
    by_name: BTreeMap<Arc<str>, KnownPosition>,
    /// The positions of the nodes that are no longer members, the last to leave first.
    absent: Vec<(Arc<str>, LogPosition)>,
}

#[derive(Clone, Copy)]
struct KnownPosition {
    position: LogPosition,
    /// When the log's own node reported the position, or `None` if another node passed it on.
    heard_at: Option<Moment>,
}

impl LogPositions {
    pub(super) fn of(&self, name: &str) -> Option<LogPosition> {
        self.by_name.get(name).map(|known| known.position)
    }

    /// Returns the positions of former members. A peer can't ask those nodes, and needs the position of any that
    /// returns during the peer's lapse.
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
                Some(position) => self.by_name.insert(peer, KnownPosition { position, heard_at: Some(now) }),
                None => self.by_name.remove(&peer),
            };
            for (name, position) in absent {
                passed_on.push((name, KnownPosition { position, heard_at: None }));
            }
        }

        // Choose the non-members to remember. Those that this node has heard from most recently come first.
        let unlisted = self.by_name.iter().filter(|(name, _)| !view.lists(name));
        let mut candidates: Vec<_> = unlisted.map(|(name, known)| (name.clone(), *known)).collect();
        candidates.sort_by_key(|(_, known)| Reverse(known.heard_at));
        candidates.extend(passed_on);

        self.by_name.retain(|name, _| view.lists(name));
        self.absent.clear();
        let nodes_max = 2 * min_members - 1;
        let absent_max = nodes_max.saturating_sub(view.peers().count() + 1);
        for (name, known) in candidates {
            let is_new_absentee = !view.lists(&name) && !self.by_name.contains_key(&name);
            if is_new_absentee && self.absent.len() < absent_max {
                self.absent.push((name.clone(), known.position));
                self.by_name.insert(name, known);
            }
        }
    }
}
