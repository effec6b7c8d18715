//! [`LinkReports`] decides which members are excluded. Nodes that have the same reports come to the same verdict (Q4).

use std::{
    collections::{BTreeMap, BTreeSet},
    iter::once,
};

use crate::{cluster::NodeRun, message::LinkReport};

pub(super) struct LinkReports {
    /// The recent reports by their senders, including this node's own.
    pub(super) reports: BTreeMap<NodeRun, LinkReport>,
    /// How many members the membership lists.
    pub(super) member_count: usize,
    pub(super) min_members: usize,
}

impl LinkReports {
    /// Returns whether a quorum has lost its links to `member`, and too few nodes are left for another one.
    pub(super) fn is_cut_off(&self, member: &NodeRun, excluded: &BTreeSet<NodeRun>) -> bool {
        let broken = self.broken_links(member, excluded);
        broken >= self.min_members && self.member_count.saturating_sub(broken) < self.min_members
    }

    /// Returns whether some node has excluded `member`, and some link to it is still broken. So a restart of a healthy
    /// node does not give the member its keys back.
    pub(super) fn stays_excluded(&self, member: &NodeRun, excluded: &BTreeSet<NodeRun>) -> bool {
        let is_excluded = self.judges(member, excluded).any(|(_, report)| report.excluded.contains(member));
        let absent = excluded.iter().chain(once(member)).collect::<BTreeSet<_>>().len();
        // Two nodes may have excluded each other at different times. A third must not follow both.
        let may_follow = excluded.contains(member) || self.member_count.saturating_sub(absent) >= self.min_members;
        is_excluded && may_follow && self.broken_links(member, excluded) > 0
    }

    /// A link is broken if either end can't connect to the other.
    fn broken_links(&self, member: &NodeRun, excluded: &BTreeSet<NodeRun>) -> usize {
        let misses = |from, to| self.reports.get(from).is_some_and(|report| report.unreachable.contains(to));
        self.judges(member, excluded).filter(|(judge, _)| misses(*judge, member) || misses(member, *judge)).count()
    }

    fn judges(&self, member: &NodeRun, excluded: &BTreeSet<NodeRun>) -> impl Iterator<Item = (&NodeRun, &LinkReport)> {
        self.reports.iter().filter(move |(run, _)| *run != member && !excluded.contains(*run))
    }
}
