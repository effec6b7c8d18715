//! The messages with which a node of the previous release hands its entries off, and which it expects in turn.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use super::NodeState;
use crate::{
    Error, Group, Version,
    cluster::Cluster,
    group::{
        GroupRegistry,
        moves::previous_release::{PushSource, accept_piece, accept_push},
    },
    message::{ControlCall, ControlReply, PUSH_TIMEOUT, PushedEntry, PushedPiece},
    ownership::SlotOwnership,
    placement::SlotSet,
};

/// How often the end of a handoff is sent, and the delay in between. The new owner stops waiting for it after a few
/// seconds anyway.
const END_TRIES_MAX: usize = 4;
const END_BACKOFF: Duration = Duration::from_millis(500);

/// Takes the entries that previous owners push.
pub(crate) struct PushReceiver {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    groups: Arc<GroupRegistry>,
}

impl PushReceiver {
    pub(crate) fn new(state: &NodeState) -> Self {
        let NodeState { cluster, ownership, groups, .. } = state.clone();
        Self { cluster, ownership, groups }
    }

    pub(crate) async fn handle_push(
        &self,
        term: Version,
        group: &Arc<str>,
        entries: Vec<PushedEntry>,
    ) -> Result<ControlReply, Error> {
        let (group, source) = self.begin_push(term, group).await?;
        accept_push(group.moves(), source, entries).map(|()| ControlReply::Pushed { wants_more: true })
    }

    pub(crate) async fn handle_piece(
        &self,
        term: Version,
        group: &Arc<str>,
        piece: PushedPiece,
    ) -> Result<ControlReply, Error> {
        let (group, source) = self.begin_push(term, group).await?;
        accept_piece(group.moves(), source, piece).map(|()| ControlReply::Pushed { wants_more: true })
    }

    async fn begin_push(&self, term: Version, group: &Arc<str>) -> Result<(Group, PushSource), Error> {
        // The ttls keep running while the push waits for its group.
        let source = PushSource { term, arrived_at: self.cluster.now() };
        self.ownership.pushes.note_push();
        Ok((self.groups.group_for_move(group).await?, source))
    }

    pub(crate) fn handle_end(&self, term: Version, slots: &SlotSet, is_complete: bool) -> ControlReply {
        self.ownership.pushes.note_end(slots, term, is_complete);
        self.ownership.signals.notify_waiters();
        ControlReply::Confirmed
    }
}

/// Tells the new owner `to` that no more entries are coming, so that it is free to pass the slots on.
pub(super) async fn end_pushes(cluster: &Cluster, to: &str, term: Version, slots: &SlotSet, is_complete: bool) {
    for _ in 0..END_TRIES_MAX {
        let call = ControlCall::HandedOver { term, slots: slots.clone(), is_complete };
        match cluster.call_peer(to, call, Instant::now() + PUSH_TIMEOUT / 2).await {
            Ok(_) => return,
            Err(error) => tracing::debug!(%to, %error, "the end of a handoff was not confirmed"),
        }
        if !cluster.view().lists(to) {
            return;
        }
        sleep(END_BACKOFF).await;
    }
}
