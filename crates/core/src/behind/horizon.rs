//! [`AgeCheck`]: decides which gathered records are too old to be flushed (rule B5). It does no I/O.
//!
//! A mark proves that a record was flushed, and journals forget marks after a while. A group's *horizon* is the greatest version whose mark
//! was forgotten. A record up to the horizon may have been flushed and overwritten since, so it becomes a dead letter unless a node knows that
//! it is still pending. `explore.rs` runs these decisions through every history of a small scope.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use super::{Holder, RecordId, RecordKey};
use crate::{
    Version,
    rules::{Rule, is_enabled},
    version::HybridTime,
};

/// Whether another node may have flushed the records that this node's journal holds as their owner.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum OwnRecords {
    /// Another node may have, at any time: they count no more than copies.
    #[default]
    InDoubt,
    /// Not before this clock reading, at which the node's last run ended: it has no peers, or starts with the same fixed list.
    PendingAt(HybridTime),
}

/// The relation of a member to a slot whose records it reports.
#[derive(Clone, Copy)]
pub(super) struct Witness {
    /// It had all records of the slot, and released the slot to this node.
    pub(super) has_released: bool,
    /// It acted for the slot at the same time as this node, for instance because it was paused and replaced.
    pub(super) is_split: bool,
}

impl Witness {
    /// Whether the member knows that its records are still pending.
    pub(super) fn confirms_pending(self) -> bool {
        self.has_released && is_enabled(Rule::B5Vouch) && !(self.is_split && is_enabled(Rule::B5Split))
    }
}

/// The evidence about the age of records that one gathering has collected.
#[derive(Default)]
pub(super) struct AgeCheck {
    own: OwnRecords,
    /// Keys that a [`Witness`] vouched for: no more than fit in the members' journals.
    pending: HashSet<RecordKey>,
    /// The members' horizons that put this node's own records in doubt, by group.
    horizons: BTreeMap<Arc<str>, Version>,
}

impl AgeCheck {
    pub(super) fn new(own: OwnRecords) -> Self {
        Self { own, ..Self::default() }
    }

    /// Whether a record that this node holds as owner counts more than a copy. A member's copy must not replace it then.
    pub(super) fn prefers_own(&self) -> bool {
        self.own != OwnRecords::InDoubt && is_enabled(Rule::B5Own)
    }

    /// A [`Witness`] vouches for these keys.
    pub(super) fn add_pending(&mut self, keys: impl IntoIterator<Item = RecordKey>) {
        self.pending.extend(keys);
    }

    /// A member reports its horizon of a group.
    pub(super) fn add_horizon(&mut self, group: &Arc<str>, horizon: Version) {
        // Marks from before this node stopped say nothing about the records that were still pending here.
        let is_earlier = matches!(self.own, OwnRecords::PendingAt(stopped) if horizon.reading() <= stopped);
        if !(is_earlier && is_enabled(Rule::B5Floor)) {
            let known = self.horizons.entry(group.clone()).or_default();
            *known = horizon.max(*known);
        }
    }

    /// Whether a record has to become a dead letter. `newest` is the newest record of its key, which decides because only it is flushed.
    /// `horizon` is the journal's, raised to those of all members that were heard.
    pub(super) fn is_too_old(&self, id: &RecordId, holder: &Holder, newest: Version, horizon: Version) -> bool {
        let is_own = *holder == Holder::Owner && (self.own != OwnRecords::InDoubt || !is_enabled(Rule::B5Doubt));
        let horizon = if is_own { self.horizons.get(&id.place.group).copied().unwrap_or_default() } else { horizon };
        is_enabled(Rule::B5Bury) && newest.max(id.version) <= horizon && !self.pending.contains(&id.place)
    }
}
