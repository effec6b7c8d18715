//! [`GroupHost`]: what a group needs from its node.

use std::{
    any::Any,
    sync::{Arc, OnceLock},
};

use super::editor::Editors;
use crate::{
    Locks,
    cluster::Cluster,
    message::GroupRecord,
    ownership::{Authority, SlotGate, SlotOwnership},
    ports::saved_blocks::SavedBlocks,
    trace::Tracer,
};

pub(crate) struct GroupHost {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) ownership: Arc<SlotOwnership>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) gate: Arc<SlotGate>,
    pub(crate) editors: Arc<Editors>,
    pub(crate) tracer: Option<Tracer>,
    pub(crate) load_locks: Arc<OnceLock<Locks>>,
    pub(crate) node: NodeHandle,
    pub(crate) inheritance: Inheritance,
}

/// What a group gets from the node's last run (N4).
#[derive(Clone, Default)]
pub(crate) struct Inheritance {
    /// Covers this run too, unless it is empty.
    pub(crate) record: GroupRecord,
    pub(crate) blocks: Option<Arc<dyn SavedBlocks>>,
    /// Whether the group looks for saved values before it serves.
    pub(crate) is_withheld: bool,
}

/// Keeps the node alive. It is opaque, so that a group cannot call the layers above it.
pub(crate) type NodeHandle = Arc<dyn Any + Send + Sync>;
