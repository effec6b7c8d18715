//! [`LabelCoverage`]: since when this node has kept every label that was announced to it (K3).
//!
//! An owner relies on a label only once a quorum has recorded it, and any two quorums share a node. So a copy is still
//! the latest if a quorum of nodes *covers* it and knows no later label. Labels are kept in memory, so a node covers
//! only the copies that were known to be the latest at some time after its own start.

use std::time::Duration;

use crate::{Moment, cluster::QUORUM_TTL};

pub(in crate::group::copies) struct LabelCoverage {
    /// `None` while some owner may rely on a label that no quorum has recorded.
    since: Option<Moment>,
}

impl LabelCoverage {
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

    /// Returns how far back the coverage reaches.
    pub(in crate::group::copies) fn age(&self, now: Moment) -> Option<Duration> {
        self.since.filter(|since| *since <= now).map(|since| now.since(since))
    }
}

/// Returns whether every quorum among `nodes` includes a node whose coverage began before a copy was last known to
/// be the latest, at `latest_at`.
pub(super) fn is_covered_in_every_quorum<T: Ord>(
    coverage_starts: impl Iterator<Item = T>,
    latest_at: &T,
    min_members: usize,
    nodes: usize,
) -> bool {
    let covering_nodes = coverage_starts.filter(|since| since < latest_at).count();
    min_members > 1 && covering_nodes > nodes.saturating_sub(min_members)
}

/// Returns the most nodes of which `min_members` is a majority.
pub(in crate::group::copies) fn nodes_max(min_members: usize) -> usize {
    2 * min_members - 1
}
