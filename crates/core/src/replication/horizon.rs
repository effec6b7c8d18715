//! [`AgeCheck`] decides which recovered records are too old to flush (B5). It does no I/O.
//!
//! A flush mark proves that a record was flushed, but journals drop marks after a while. A group's *horizon* is the
//! greatest version whose mark was dropped. A record at or below the horizon may have been flushed and overwritten
//! since, so it becomes a dead letter unless some node knows that it is still pending. `tests/explore.rs` checks these
//! decisions exhaustively on a small model.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use crate::{
    Version,
    message::{Holder, RecordId, RecordKey},
    support::{Rule, is_enabled},
    types::HybridTime,
};

/// Whether another node may have flushed the records that this node's journal holds as their owner.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum OwnRecords {
    /// A peer may have flushed them at any time, so they are trusted no more than replicas.
    #[default]
    InDoubt,
    /// No node had flushed them by this timestamp, the end of the last run that recovered their group. That is known
    /// only if the node has no peers or restarts with the same static member list.
    PendingAt(HybridTime),
}

/// The facts that decide whether to believe a member that says a slot's records have not been flushed yet.
#[derive(Clone, Copy)]
pub(super) struct PendingEvidence {
    /// The member had all records of the slot and released it to this node.
    pub(super) has_released: bool,
    /// The member was active for the slot at the same time as this node, for example because it was paused and
    /// replaced.
    pub(super) is_split: bool,
}

impl PendingEvidence {
    /// Returns whether the member knows that its records are still pending.
    pub(super) fn confirms_pending(self) -> bool {
        self.has_released && is_enabled(Rule::B5Vouch) && !(self.is_split && is_enabled(Rule::B5Split))
    }
}

/// The evidence about the age of records that one recovery has collected.
#[derive(Default)]
pub(super) struct AgeCheck {
    own: OwnRecords,
    /// Keys that [`PendingEvidence`] confirmed as pending. Bounded by the size of the members' journals.
    pending: HashSet<RecordKey>,
    /// For each group, the version up to which peers have forgotten what they flushed. A peer may already have flushed
    /// any of this node's own records that are this old.
    horizons: BTreeMap<Arc<str>, Version>,
}

impl AgeCheck {
    pub(super) fn new(own: OwnRecords) -> Self {
        Self { own, ..Self::default() }
    }

    /// Returns whether this node's own records are trusted more than replicas. If so, a member's replica must not
    /// replace them.
    pub(super) fn prefers_own(&self) -> bool {
        self.own != OwnRecords::InDoubt && is_enabled(Rule::B5Own)
    }

    /// Adds keys that [`PendingEvidence`] confirmed as pending.
    pub(super) fn add_unflushed_keys(&mut self, keys: impl IntoIterator<Item = RecordKey>) {
        self.pending.extend(keys);
    }

    /// Notes that a member has forgotten which writes of `group` were flushed, up to the version `horizon`.
    pub(super) fn add_horizon(&mut self, group: &Arc<str>, horizon: Version) {
        // Marks from before this node stopped say nothing about the records that were still pending here.
        let is_earlier = matches!(self.own, OwnRecords::PendingAt(stopped) if horizon.reading() <= stopped);
        if !(is_earlier && is_enabled(Rule::B5Floor)) {
            let known = self.horizons.entry(group.clone()).or_default();
            *known = horizon.max(*known);
        }
    }

    /// Returns whether a record may already have been flushed and overwritten, and so must be set aside for an
    /// operator.
    ///
    /// `newest` is the key's newest version, which decides because no older record is flushed. `horizon` is the version
    /// up to which this node or any member has forgotten what was flushed.
    pub(super) fn is_too_old(&self, id: &RecordId, holder: &Holder, newest: Version, horizon: Version) -> bool {
        let is_own = *holder == Holder::Owner && (self.own != OwnRecords::InDoubt || !is_enabled(Rule::B5Doubt));
        let horizon = if is_own { self.horizons.get(&id.place.group).copied().unwrap_or_default() } else { horizon };
        is_enabled(Rule::B5Bury) && newest.max(id.version) <= horizon && !self.pending.contains(&id.place)
    }
}
