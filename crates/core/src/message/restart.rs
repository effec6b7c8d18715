//! What a node leaves with a peer when it stops (T5), and what it asks when it returns (N4).

use std::time::Duration;

use super::ServiceReport;
use crate::{Key, placement::SlotSet, store::Mark, types::HybridTime};

/// What an invalidation removes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum InvalidationTarget {
    /// The value of one key.
    Key(Key),
    /// The values with some tags, or all values of the group.
    Marks(Vec<Mark>),
}

/// An invalidation that a node has accepted and not delivered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingInvalidation {
    /// What it removes.
    pub target: InvalidationTarget,
    /// It applies to the values from this time and before (T6).
    pub cutoff: HybridTime,
    /// How far a member's fast clock may move the cutoff, which is to the time at which the caller stopped waiting.
    pub cutoff_max: HybridTime,
    /// How long ago the first attempt began.
    pub age: Duration,
}

/// The run of a member that has saved its values. Only Larder 0.2.0 goes by it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LastRun {
    /// The run's incarnation.
    pub incarnation: u32,
    /// When the member last knew the values to be current.
    pub stopped_at: HybridTime,
}

/// What a node knows of the time in which a member was down.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AbsenceReport {
    /// `None` if either node runs Larder 0.2.0, which has the next two fields instead.
    pub service: Option<Box<ServiceReport>>,
    /// Whether the node knows its member lists of that whole time. If not, `slots` means nothing.
    pub is_complete: bool,
    /// The slots that have had no other owner.
    pub slots: SlotSet,
    /// The invalidations that the node is still repeating.
    pub pending: Vec<PendingInvalidation>,
}
