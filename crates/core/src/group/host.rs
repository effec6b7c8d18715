//! [`GroupHost`]: what a group needs from its node.

use std::{
    any::Any,
    sync::{Arc, OnceLock},
};

use super::editor::Editors;
use crate::{
    Locks,
    cluster::Cluster,
    ownership::{Authority, SlotGate, SlotOwnership},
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
}

/// Keeps the node alive. It is opaque, so that a group cannot call the layers above it.
pub(crate) type NodeHandle = Arc<dyn Any + Send + Sync>;
