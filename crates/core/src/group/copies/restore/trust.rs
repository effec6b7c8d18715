//! [`CopyTrust`] decides whether a held copy is current if no quorum of nodes covers it (K3).
//!
//! A copy is outdated if a write was acknowledged under a later label. That label is known to its owner and to its
//! backup, so a restore finds it unless both are lost:
//!
//! 1. The owner can't reach this node, and begins a copy on another.
//! 2. It acknowledges a write.
//! 3. Both crash, and this node's copy has the highest label that is left.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use crate::{
    Member, Moment,
    cluster::{Cluster, EndedRun, NodeRun},
    group::copies::ledger::HeldCopy,
    support::{Rule, is_enabled},
    types::MEMBERS_MAX,
};

/// After standing still for this long, this node may have been removed, and its copies given up without its knowledge.
const STALL_MAX: Duration = Duration::from_secs(2);

/// How many members an owner needs outside its zone to promise that its copies stay there. With only one, that
/// member's silence would stop all writes.
pub(in crate::group::copies) const MEMBERS_OUTSIDE_ZONE_MIN: usize = 2;

/// Returns whether this node lacks a quorum, so that other nodes may be serving its slots. An update then does not show
/// that a copy is current, because its owner and its backup may have been cut off together.
pub(in crate::group::copies) fn is_cut_off(cluster: &Cluster) -> bool {
    if !cluster.needs_quorum() {
        return false;
    }
    let has_too_few_members = cluster.peek_view().members().len() < cluster.min_members();
    has_too_few_members || !cluster.has_quorum()
}

/// Decodes an incarnation from a member list or a message, where 0 means that it is unknown.
pub(in crate::group::copies) fn known_incarnation(encoded: u32) -> Option<u32> {
    if encoded == 0 { None } else { Some(encoded) }
}

pub(in crate::group::copies) struct CopyTrust {
    cluster: Arc<Cluster>,
    /// When this node was last seen running, and when it last found that it had stood still.
    seen_at: Moment,
    stalled_at: Option<Moment>,
    /// The latest runs that have said that they hold no copy and accept none (H3).
    retired: VecDeque<NodeRun>,
}

impl CopyTrust {
    pub(in crate::group::copies) fn new(cluster: Arc<Cluster>) -> Self {
        Self { seen_at: cluster.now(), cluster, stalled_at: None, retired: VecDeque::new() }
    }

    /// Notices a pause. Call it several times a second, and before any question.
    pub(in crate::group::copies) fn notice_pause(&mut self, now: Moment) {
        if now.since(self.seen_at) > STALL_MAX {
            self.stalled_at = Some(now);
        }
        self.seen_at = self.seen_at.max(now);
    }

    pub(in crate::group::copies) fn has_paused_since(&self, time: Moment) -> bool {
        self.stalled_at.is_some_and(|stalled_at| stalled_at > time)
    }

    pub(in crate::group::copies) fn retire(&mut self, run: NodeRun) {
        if !self.retired.contains(&run) {
            self.retired.push_front(run);
            self.retired.truncate(MEMBERS_MAX);
        }
    }

    pub(super) fn has_retired(&self, run: &NodeRun) -> bool {
        self.retired.contains(run)
    }

    /// Returns the members that may know a later copy, with their incarnations, or 0 where that is unknown.
    pub(in crate::group::copies) fn members(&self) -> Vec<NodeRun> {
        let view = self.cluster.view();
        // A member without weight holds no copies.
        let members = view.members().iter().filter(|member| member.weight > 0);
        let runs = members.map(|member| (member.name.clone(), self.cluster.runs().incarnation_of(member)));
        runs.filter(|run| !self.retired.contains(run)).collect()
    }

    /// Returns `None` if `copy` could be outdated without any running member's knowledge. Otherwise it is current if
    /// no member knows a later label, and this names the one member that need not be asked.
    pub(in crate::group::copies) fn judge(&self, copy: &HeldCopy) -> Option<Arc<str>> {
        let (owner, _) = &copy.owner;
        if !is_enabled(Rule::K3) {
            return Some(owner.clone());
        }
        let ended = self.ended_runs(copy)?;
        let ended_runs = ended.iter().map(|ended| &ended.run);
        let lost: Vec<_> = ended_runs.filter(|run| !self.retired.contains(run)).collect();
        match &lost[..] {
            [] => Some(owner.clone()),
            // Two nodes would know a later label, so one of them is left to report it. The runs of one node count once,
            // because none of them holds another's copies.
            [(name, _), rest @ ..] if rest.iter().all(|(other, _)| other == name) => Some(name.clone()),
            _ if self.is_loss_of_owners_zone(copy, &ended) => Some(owner.clone()),
            _ => None,
        }
    }

    /// Returns whether `copy` would be offered if its owner crashed now.
    pub(in crate::group::copies) fn would_survive_owner(&self, copy: &HeldCopy) -> bool {
        let is_harmless = |ended: &EndedRun| ended.run == copy.owner || self.retired.contains(&ended.run);
        self.ended_runs(copy).is_some_and(|ended| ended.iter().all(is_harmless))
    }

    /// Returns the runs that have ended since the owner last relied on `copy`, or `None` if this node may have missed
    /// some. After a pause it may also have been removed, and the owner may have gone on without any copy.
    fn ended_runs(&self, copy: &HeldCopy) -> Option<Vec<EndedRun>> {
        let has_stalled_since = self.stalled_at.is_some_and(|at| at >= copy.relied_on_at);
        if has_stalled_since {
            return None;
        }
        let view = self.cluster.view();
        let mut ended = self.cluster.runs().ended_since(copy.relied_on_at)?;
        // A run that is listed again has forgotten nothing, and is asked like any other.
        let is_listed = |(name, incarnation): &NodeRun| {
            let Some(incarnation) = known_incarnation(*incarnation) else { return false };
            view.peer(name).is_some_and(|peer| self.cluster.runs().incarnation_of(peer.member()) == incarnation)
        };
        ended.retain(|ended| !is_listed(&ended.run));
        Some(ended)
    }

    /// Returns whether all `ended` runs were in the owner's zone, while any later copy must be outside it.
    fn is_loss_of_owners_zone(&self, copy: &HeldCopy, ended: &[EndedRun]) -> bool {
        let Some(zone) = &copy.avoided_zone else { return false };
        let view = self.cluster.view();
        let is_outside = |member: &&Member| member.zone != *zone && member.takes_keys();
        let survivors = view.members().iter().filter(is_outside).count();
        // A zone that had the quorum may have gone on without the other zones.
        let had_no_quorum = ended.len() < self.cluster.min_members() || survivors >= self.cluster.min_members();
        let were_all_in_zone = ended.iter().all(|ended| ended.zone == *zone);
        were_all_in_zone && survivors >= MEMBERS_OUTSIDE_ZONE_MIN && had_no_quorum
    }
}
