//! [`Retention`]: a node keeps the cached entries of a slot that it no longer serves for the next owner (H1).

use crate::{Moment, Version};

/// Why this node keeps a slot's entries, and until when.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Retention {
    /// A view has moved the slot away, and this node has not released it yet.
    Unclaimed { until: Moment },
    /// This node has released the slot to the claim with this `term`.
    Released { term: Version, offer: OfferStage, until: Moment },
}

/// How far the claimer has got with fetching a released slot's entries.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum OfferStage {
    /// Values without an origin may be left. This node must not claim the slot back yet, which would purge them.
    UniqueValues,
    /// Only values that an origin can reload are left.
    ReloadableValues,
    /// This node waits no longer, but the claimer may still read entries.
    Finished,
}

impl Retention {
    /// Returns when this node drops the entries.
    pub(super) fn until(self) -> Moment {
        match self {
            Self::Unclaimed { until } | Self::Released { until, .. } => until,
        }
    }

    /// Returns the term that a peer must name to fetch the entries. It is zero until the slot is released.
    pub(super) fn term(self) -> Version {
        match self {
            Self::Unclaimed { .. } => Version::ZERO,
            Self::Released { term, .. } => term,
        }
    }

    pub(super) fn has_unique_values(self) -> bool {
        matches!(self, Self::Released { offer: OfferStage::UniqueValues, .. })
    }

    pub(super) fn is_being_offered(self) -> bool {
        matches!(self, Self::Released { offer: OfferStage::UniqueValues | OfferStage::ReloadableValues, .. })
    }

    /// Records that no value without an origin is left to fetch.
    pub(super) fn finish_unique_values(&mut self) {
        if let Self::Released { offer, .. } = self
            && *offer == OfferStage::UniqueValues
        {
            *offer = OfferStage::ReloadableValues;
        }
    }

    pub(super) fn set_stage(&mut self, stage: OfferStage) {
        if let Self::Released { offer, .. } = self {
            *offer = stage;
        }
    }
}
