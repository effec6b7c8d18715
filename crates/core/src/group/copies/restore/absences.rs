//! [`MemberAbsences`]: whether a node that has left this node's view could return with values (K10).
//!
//! A restarted node does not remember the earlier members, so a search asks every member for its own answer.

use std::time::Duration;

use super::trust::{CopyTrust, is_cut_off};
use crate::{Moment, cluster::Cluster};

/// For how long a quorum must have gone on without a node before no search waits for it. Its slots and its copies have
/// been replaced by then, even if they have moved several times and each new owner has waited.
const ABSENCE_TIME_MAX: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(in crate::group::copies) struct MemberAbsences {
    /// When this node last lacked its quorum.
    cut_off_at: Moment,
    /// The nodes that have left before this time can't have a current copy.
    counted_since: Moment,
}

impl MemberAbsences {
    /// Forgets the nodes that have left long ago. Call it several times a second.
    pub(in crate::group::copies) fn tidy(&mut self, cluster: &Cluster, now: Moment) {
        if is_cut_off(cluster) {
            self.cut_off_at = now;
        } else if now.since(self.cut_off_at) > ABSENCE_TIME_MAX {
            self.counted_since = now.before(ABSENCE_TIME_MAX);
        }
    }

    /// Returns whether each node that has left is listed again, in any run, or has said that it holds no copy (H3).
    pub(in crate::group::copies) fn are_all_back(&self, cluster: &Cluster, trust: &CopyTrust) -> bool {
        let view = cluster.view();
        let Some(ended) = cluster.runs().ended_since(self.counted_since) else { return false };
        let mut holders = ended.iter().map(|ended| &ended.run).filter(|run| !trust.has_retired(run));
        holders.all(|(name, _)| view.member(name).is_some())
    }
}
