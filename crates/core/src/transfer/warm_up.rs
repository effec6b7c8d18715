//! [`WarmUp`] knows when a node that has just started has all the entries that its peers had for it (H1).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::timeout;

use super::{CopyWatch, NodeState};
use crate::{
    Group,
    cluster::Cluster,
    group::GroupRegistry,
    ownership::{SlotGate, SlotOwnership},
    placement::{Slot, SlotSet},
};

/// How long a starting node waits for slots that peers keep because they do not list it yet. Gossip and registries need
/// far less, and a static list may wait for an operator.
const LISTING_WAIT: Duration = Duration::from_secs(3);

/// How long a starting node waits for the cluster's copies. They take about as long as its own entries did.
const COPIES_WAIT: Duration = Duration::from_secs(30);

pub(crate) struct WarmUp {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    gate: Arc<SlotGate>,
    groups: Arc<GroupRegistry>,
    copy_watch: Arc<CopyWatch>,
    has_first_entries: AtomicBool,
}

impl WarmUp {
    pub(crate) fn new(state: &NodeState, copy_watch: Arc<CopyWatch>) -> Self {
        let NodeState { cluster, ownership, gate, groups, .. } = state.clone();
        Self { cluster, ownership, gate, groups, copy_watch, has_first_entries: AtomicBool::new(false) }
    }

    /// Returns whether this node has started, but lacks some of the slots or entries that its peers have for it,
    /// or the copies that its start has moved are incomplete.
    ///
    /// Later handoffs don't count. They reach all nodes at once when a member drains, and the nodes serve meanwhile.
    pub(crate) fn is_receiving_first_entries(&self) -> bool {
        // A program may open such a group after the node has got all its other entries.
        if self.groups.all().iter().any(|group| group.parts().moves.expects_saved_values()) {
            return true;
        }
        if !self.cluster.uses_claims() || self.has_first_entries.load(Ordering::Relaxed) {
            return false;
        }
        let all: SlotSet = Slot::all().collect();
        // Only `follow_start` can tell when the copies are complete.
        let is_incomplete = |group: &Group| group.copies().is_some() || !group.parts().moves.receiving(&all).is_empty();
        !self.gate.has_all_slots(&self.cluster.view()) || self.groups.all().iter().any(is_incomplete)
    }

    /// Runs until [`is_receiving_first_entries`](Self::is_receiving_first_entries) is over for good.
    pub(crate) async fn follow_start(self: Arc<Self>) {
        let is_serving =
            |_: &_| self.cluster.view().is_serving() && self.cluster.has_quorum() && self.gate.is_settled();
        self.ownership.wait_until(is_serving).await;
        let has_slots = |_: &_| self.gate.has_all_slots(&self.cluster.view());
        let _in_time = timeout(LISTING_WAIT, self.ownership.wait_until(has_slots)).await;
        self.ownership.wait_until(is_serving).await;
        let moves: Vec<_> = self.groups.all().iter().map(|group| group.parts().moves.clone()).collect();
        for moves in moves {
            moves.wait_until_received(&Slot::all().collect()).await;
            moves.wait_for_saved_values().await;
        }
        if timeout(COPIES_WAIT, self.copy_watch.wait_for_copies()).await.is_err() {
            tracing::warn!("this node is ready although some slots still lack a copy");
        }
        self.has_first_entries.store(true, Ordering::Relaxed);
    }
}
