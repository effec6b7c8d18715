//! [`LabelWitness`]: since when this node can testify that it has heard of no later label (K3).
//!
//! An owner relies on a label only once a quorum has recorded it, and any two quorums share a node. So a copy is still
//! the latest if a quorum of witnesses knows no later label. Labels are kept in memory, so a node is a witness only for
//! the copies that were known to be the latest at some time after its own start.

use std::time::Duration;

use crate::{Moment, cluster::QUORUM_TTL};

pub(in crate::group::copies) struct LabelWitness {
    /// `None` while some owner may rely on a label that no quorum has recorded.
    since: Option<Moment>,
}

impl LabelWitness {
    pub(in crate::group::copies) fn new(now: Moment) -> Self {
        Self { since: Some(now) }
    }

    /// Notes whether `min_members` is a majority of the members, and all of them have it record their labels.
    pub(in crate::group::copies) fn note_members(&mut self, do_all_record: bool, now: Moment) {
        if !do_all_record {
            self.since = None;
        } else if self.since.is_none() {
            // A member that has just been removed serves until its confirmation ends (Q1).
            self.since = Some(now + QUORUM_TTL);
        }
    }

    /// Returns for how long this node has been a witness.
    pub(in crate::group::copies) fn age(&self, now: Moment) -> Option<Duration> {
        self.since.filter(|since| *since <= now).map(|since| now.since(since))
    }
}

/// Returns whether every quorum among `nodes` includes one that has been witnessing since before a copy was last known to
/// be the latest, at `latest_at`.
pub(super) fn has_witness_in_every_quorum<T: Ord>(
    witnesses_since: impl Iterator<Item = T>,
    latest_at: &T,
    min_members: usize,
    nodes: usize,
) -> bool {
    let witnesses = witnesses_since.filter(|since| since < latest_at).count();
    min_members > 1 && witnesses > nodes.saturating_sub(min_members)
}

/// Returns the most nodes of which `min_members` is a majority.
pub(in crate::group::copies) fn nodes_max(min_members: usize) -> usize {
    2 * min_members - 1
}
