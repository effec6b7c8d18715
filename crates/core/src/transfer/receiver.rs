//! [`HandoffReceiver`] takes the entries that previous owners push, and knows when they have all arrived (H1).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::{CopyWatch, NodeState};
use crate::{
    Error, ErrorKind, Group, Version,
    cluster::Cluster,
    group::{GroupRegistry, PushSource},
    message::{ControlReply, PushedEntry, PushedPiece},
    ownership::{SlotGate, SlotOwnership},
    placement::{Slot, SlotSet},
};

/// How long a starting node waits for previous owners that send nothing, which is as long as they retry a push. The
/// message that ends a handoff can get lost, and the oldest builds don't send it.
const PUSH_SILENCE_MAX: Duration = Duration::from_secs(10);

/// How long a starting node waits for slots that peers keep because they do not list it yet. Gossip and registries need
/// far less, and a static list may wait for an operator.
const LISTING_WAIT: Duration = Duration::from_secs(3);

/// How long a starting node waits for the cluster's copies. They take about as long as its own entries did.
const COPIES_WAIT: Duration = Duration::from_secs(30);

/// The new owner's side of a handoff.
pub(crate) struct HandoffReceiver {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    gate: Arc<SlotGate>,
    groups: Arc<GroupRegistry>,
    copy_watch: Arc<CopyWatch>,
    /// When the last push arrived.
    pushed_at: Mutex<Option<Instant>>,
    has_first_entries: AtomicBool,
}

impl HandoffReceiver {
    pub(crate) fn new(state: &NodeState, copy_watch: Arc<CopyWatch>) -> Self {
        let NodeState { cluster, ownership, gate, groups, .. } = state.clone();
        Self {
            cluster,
            ownership,
            gate,
            groups,
            copy_watch,
            pushed_at: Mutex::default(),
            has_first_entries: AtomicBool::new(false),
        }
    }

    pub(crate) async fn handle_push(
        &self,
        (from, term, group): (&str, Version, &Arc<str>),
        entries: Vec<PushedEntry>,
    ) -> Result<ControlReply, Error> {
        let (group, source) = self.begin_push(from, term, group).await?;
        let wants_more = group.handoff().handle_push(source, entries).await?;
        Ok(ControlReply::Pushed { wants_more })
    }

    pub(crate) async fn handle_piece(
        &self,
        (from, term, group): (&str, Version, &Arc<str>),
        piece: PushedPiece,
    ) -> Result<ControlReply, Error> {
        let (group, source) = self.begin_push(from, term, group).await?;
        let wants_more = group.handoff().handle_piece(source, piece).await?;
        Ok(ControlReply::Pushed { wants_more })
    }

    async fn begin_push<'a>(
        &self,
        from: &'a str,
        term: Version,
        group: &Arc<str>,
    ) -> Result<(Group, PushSource<'a>), Error> {
        // The ttls keep running while the push waits for its group.
        let source = PushSource { from, term, arrived_at: self.cluster.now() };
        *self.pushed_at.lock() = Some(Instant::now());
        Ok((self.groups.group_for_push(group).await?, source))
    }

    /// Handles the end of the handoff of the `slots` that `from` released under `term`.
    pub(crate) fn handle_end(
        &self,
        from: &Arc<str>,
        term: Version,
        slots: &SlotSet,
        is_complete: bool,
    ) -> Result<ControlReply, Error> {
        let is_early = !self.ownership.claims().awaiting_response(slots, from, term).is_empty();
        self.ownership.claims().end_handoff(slots, term, is_complete);
        for group in &self.groups.all() {
            group.handoff().report_losses();
        }
        if is_early {
            return Err(Error::new(ErrorKind::OwnerUnreachable, "the release has not arrived yet: try again"));
        }
        Ok(ControlReply::Confirmed)
    }

    /// Waits until no member is pushing entries of `slots` to this node, or no push has come for `silence_max`.
    pub(crate) async fn wait_for_entries(&self, slots: &SlotSet, silence_max: Duration) {
        let has_entries = |ownership: &SlotOwnership| {
            let view = self.cluster.view();
            ownership.claims().receiving_from(|name| view.peer(name).is_some()).is_disjoint(slots)
        };
        let mut since = Instant::now();
        while timeout_at(since + silence_max, self.ownership.wait_until(has_entries)).await.is_err() {
            match *self.pushed_at.lock() {
                Some(pushed_at) if pushed_at > since => since = pushed_at,
                _ => return,
            }
        }
    }

    /// Returns whether this node has started, but lacks some of the slots or entries that its peers have for it,
    /// or the copies that its start has moved are incomplete.
    ///
    /// Later handoffs don't count. They reach all nodes at once when a member drains, and the nodes serve meanwhile.
    pub(crate) fn is_receiving_first_entries(&self) -> bool {
        if !self.cluster.uses_claims() || self.has_first_entries.load(Ordering::Relaxed) {
            return false;
        }
        // Only `follow_start` can tell when the copies are complete.
        let awaits_copies = || !self.groups.keeping_copies().is_empty();
        !self.gate.has_all_entries(&self.cluster.view()) || awaits_copies()
    }

    /// Runs until [`is_receiving_first_entries`](Self::is_receiving_first_entries) is over for good.
    pub(crate) async fn follow_start(self: Arc<Self>) {
        let is_serving =
            |_: &_| self.cluster.view().is_serving() && self.cluster.has_quorum() && self.gate.is_settled();
        self.ownership.wait_until(is_serving).await;
        let has_slots = |_: &_| self.gate.has_all_slots(&self.cluster.view());
        let _in_time = timeout(LISTING_WAIT, self.ownership.wait_until(has_slots)).await;
        self.ownership.wait_until(is_serving).await;
        self.wait_for_entries(&Slot::all().collect(), PUSH_SILENCE_MAX).await;
        if timeout(COPIES_WAIT, self.copy_watch.wait_for_copies()).await.is_err() {
            tracing::warn!("this node is ready although some slots still lack a copy");
        }
        self.has_first_entries.store(true, Ordering::Relaxed);
    }
}
