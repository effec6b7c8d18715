//! [`NodeNames`]: interns node names as small IDs, to keep the per-slot state compact.

use std::{collections::HashMap, sync::Arc};

/// An interned node name.
pub(crate) type NodeId = u32;

/// Maps node names to IDs and back. Entries are never removed, since a cluster sees few distinct names.
#[derive(Default)]
pub(super) struct NodeNames {
    names: Vec<Arc<str>>,
    ids: HashMap<Arc<str>, NodeId>,
}

impl NodeNames {
    pub(super) fn id(&mut self, name: &Arc<str>) -> NodeId {
        if let Some(id) = self.ids.get(name) {
            return *id;
        }
        let id = self.names.len() as NodeId;
        self.names.push(name.clone());
        self.ids.insert(name.clone(), id);
        id
    }

    pub(super) fn name(&self, id: NodeId) -> Arc<str> {
        self.name_ref(id).clone()
    }

    pub(super) fn name_ref(&self, id: NodeId) -> &Arc<str> {
        &self.names[id as usize]
    }
}
