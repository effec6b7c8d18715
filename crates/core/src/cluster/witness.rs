//! [`QuorumWitness`] remembers what this node has promised its peers under `min_members` (Q1 to Q3).
//!
//! Any two quorums share a node. So among the nodes that consent to a takeover, one knows whether the previous owner
//! may still be serving. And among those that vouch for that owner later, one knows of the takeover.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;

use crate::{
    Moment,
    placement::{Slot, SlotSet},
};

/// How long a node is remembered after this one has vouched for it: longer than a confirmation and the longest lease.
const VOUCHED_RETENTION: Duration = Duration::from_secs(120);

/// How many takeovers keep their own time. An older one gets that of the next, so a node may forfeit too much.
const TAKEOVERS_MAX: usize = 64;

/// A node's name and incarnation.
pub(crate) type NodeRun = (Arc<str>, u32);

pub(crate) struct QuorumWitness {
    started_at: Moment,
    vouched_at: Mutex<BTreeMap<NodeRun, Moment>>,
    /// The last takeover of each slot, oldest first.
    takeovers: Mutex<Vec<(Moment, SlotSet)>>,
}

impl QuorumWitness {
    /// An earlier run of this node may have consented to anything.
    pub(super) fn new(now: Moment) -> Self {
        Self {
            started_at: now,
            vouched_at: Mutex::default(),
            takeovers: Mutex::new(vec![(now, Slot::all().collect())]),
        }
    }

    /// Vouches for `node`. Returns the slots that may have been taken over `within` the last while.
    pub(crate) fn vouch(&self, node: NodeRun, within: Duration, now: Moment) -> SlotSet {
        let mut vouched_at = self.vouched_at.lock();
        if !vouched_at.contains_key(&node) {
            vouched_at.retain(|_, at| now.since(*at) < VOUCHED_RETENTION);
        }
        vouched_at.entry(node).and_modify(|at| *at = now.max(*at)).or_insert(now);
        let takeovers = self.takeovers.lock();
        let recent = takeovers.iter().filter(|(at, _)| now.since(*at) <= within);
        recent.fold(SlotSet::default(), |all, (_, slots)| all.union(slots))
    }

    /// Consents to a takeover of `slots`. Returns the nodes that this one has vouched for `within` the last while, and
    /// whether it has run for that long.
    pub(crate) fn consent(&self, slots: &SlotSet, within: Duration, now: Moment) -> (Vec<NodeRun>, bool) {
        let (vouched_at, mut takeovers) = (self.vouched_at.lock(), self.takeovers.lock());
        let at = takeovers.last().map_or(now, |(last, _)| now.max(*last));
        takeovers.iter_mut().for_each(|(_, earlier)| *earlier = earlier.difference(slots));
        takeovers.push((at, slots.clone()));
        takeovers.retain(|(_, slots)| !slots.is_empty());
        if takeovers.len() > TAKEOVERS_MAX {
            let (_, oldest) = takeovers.remove(0);
            takeovers[0].1 = takeovers[0].1.union(&oldest);
        }
        let recent = vouched_at.iter().filter(|(_, at)| now.since(**at) <= within);
        (recent.map(|(node, _)| node.clone()).collect(), now.since(self.started_at) > within)
    }
}
