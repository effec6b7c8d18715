//! [`StoppingNode`]: what a drain needs to know of its node, and which peers are stopping too (H3).
//!
//! A node that waits for a missing member is still listed as serving, so the member list cannot show that it is about
//! to stop. Stopping nodes therefore ask each other. The `larder` crate decides what follows from the answers.

use std::{
    collections::BTreeMap,
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, future::join_all};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Node;
use crate::{
    Group, View,
    cluster::{CallResult, STOP_NOTICE_TTL, fan_out},
    message::{ControlReply, PendingInvalidation, StopStatus, call},
    transfer::copy_watch::CopyDemand,
};

/// How long a peer has to say whether it is stopping. It has as long to vouch.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

type GroupBacklog = (Group, Vec<PendingInvalidation>);

#[derive(Default)]
pub(super) struct StopNotices {
    is_stopping: AtomicBool,
    /// When each peer last said that it was stopping.
    peers: Mutex<BTreeMap<Arc<str>, Instant>>,
}

impl Node {
    /// Answers [`ControlCall::Stopping`](crate::message::ControlCall::Stopping).
    pub(super) fn handle_stop_notice(&self, from: Arc<str>) -> ControlReply {
        if let Some(peer) = self.view().peer(&from) {
            peer.note_stop_notice();
        }
        self.note_stopping(from, true);
        let is_stopping = self.0.stops.is_stopping.load(Ordering::SeqCst);
        let is_warming_up = self.0.warm_up.is_receiving_first_entries();
        ControlReply::Stopping(StopStatus { is_stopping, is_warming_up, is_receiving: self.is_receiving_values() })
    }

    /// A claim that is in flight may bring a release.
    fn is_receiving_values(&self) -> bool {
        let is_claiming = !self.0.ownership.claims().in_flight.is_empty();
        is_claiming || self.groups().iter().any(|group| !group.has_origin() && group.parts().moves.is_fetching())
    }

    fn note_stopping(&self, peer: Arc<str>, is_stopping: bool) {
        let mut peers = self.0.stops.peers.lock();
        peers.retain(|name, at| *name != peer && at.elapsed() < STOP_NOTICE_TTL);
        if is_stopping && self.view().lists(&peer) {
            peers.insert(peer, Instant::now());
        }
    }
}

/// What a peer says to a stopping node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerPlan {
    /// It has not been told to stop.
    Stays,
    /// It stays, but has just started and is still receiving its first entries.
    WarmsUp,
    /// It has been told to stop too.
    Stops,
}

/// A node that has been told to stop.
pub struct StoppingNode<'a>(&'a Node);

impl<'a> StoppingNode<'a> {
    /// Makes `node` tell the peers that ask that it is stopping.
    #[must_use]
    pub fn new(node: &'a Node) -> Self {
        node.0.stops.is_stopping.store(true, Ordering::SeqCst);
        node.0.cluster.note_stopping();
        Self(node)
    }

    /// Tells `peer` that this node is stopping. Returns the peer's own plan, or `None` if it does not answer.
    pub async fn ask(&self, peer: &Arc<str>) -> Option<PeerPlan> {
        let plan = match self.0.0.cluster.ask(peer, call::stopping(), REPLY_TIMEOUT).await.ok()? {
            StopStatus { is_stopping: true, .. } => PeerPlan::Stops,
            StopStatus { is_warming_up: true, .. } => PeerPlan::WarmsUp,
            StopStatus { .. } => PeerPlan::Stays,
        };
        self.0.note_stopping(peer.clone(), plan == PeerPlan::Stops);
        Some(plan)
    }

    /// Returns whether values are moving to this node or to a peer that is stopping too. Neither end of a move has all
    /// values of its slots, so neither could save them (N4).
    pub async fn are_values_moving(&self) -> bool {
        let replies = self.0.0.cluster.ask_all(self.0.view().peer_names(), call::stopping(), REPLY_TIMEOUT);
        let is_awaited =
            |(_, reply): (_, CallResult<StopStatus>)| ready(reply.is_ok_and(|it| it.is_stopping && it.is_receiving));
        self.0.is_receiving_values() || replies.any(is_awaited).await
    }

    /// Makes the node's releases final. Its peers may see the announcement long before its own view shows it, and it
    /// would otherwise claim back the slots that they have taken (C5).
    pub fn prepare_to_announce(&self) {
        self.0.0.cluster.note_drain_announcement();
    }

    /// Prepares for leaving before the handoff. It tells all peers that this node is stopping, so that they don't report
    /// its departure as a failure.
    pub async fn prepare_to_leave_first(&self) {
        self.0.0.copy_watch.note_leaving_first();
        let tell = |peer| async move { _ = self.ask(&peer).await };
        fan_out(self.0.view().peer_names(), tell).collect::<()>().await;
    }

    /// Ends the repeats of this node's pending invalidations, and leaves them to peers (T5). Returns the groups for which
    /// no peer has taken them by `deadline`, each with their number.
    pub async fn hand_over_invalidations(&self, deadline: Instant) -> Vec<(Group, usize)> {
        let peers = self.0.view().peer_names();
        let mut backlogs = Vec::new();
        for group in self.0.groups() {
            let pending = group.courier().pending();
            if !pending.is_empty() {
                backlogs.push((group, pending));
            }
        }
        if !backlogs.is_empty() && !peers.is_empty() {
            backlogs.iter().for_each(|(group, _)| group.courier().close());
            self.offer_backlogs(&mut backlogs, peers, deadline).await;
        }
        backlogs.into_iter().map(|(group, pending)| (group, pending.len())).collect()
    }

    /// Tries the peers in the order in which they answer. Those that are stopping too come last.
    async fn offer_backlogs(&self, backlogs: &mut Vec<GroupBacklog>, peers: Vec<Arc<str>>, deadline: Instant) {
        // Each step leaves time for another, in case a peer falls silent.
        let timeout = || deadline.saturating_duration_since(Instant::now()) / 2;
        let mut replies = self.0.0.cluster.ask_all(peers, call::stopping(), timeout().min(REPLY_TIMEOUT));
        let mut last_resorts = Vec::new();
        while !backlogs.is_empty() {
            let peer = match replies.next().await {
                Some((peer, Ok(StopStatus { is_stopping: false, .. }))) => peer,
                Some((peer, Ok(_))) => {
                    last_resorts.push(peer);
                    continue;
                }
                Some((_, Err(_))) => continue,
                None => match last_resorts.pop() {
                    Some(peer) => peer,
                    None => return,
                },
            };
            let offers = backlogs.iter().map(|(group, it)| group.courier().hand_over(&peer, it, timeout()));
            let mut are_taken = join_all(offers).await.into_iter();
            backlogs.retain(|_| are_taken.next() == Some(false));
        }
    }

    /// Returns the peers that said in the last seconds that they were stopping. They may have left since.
    #[must_use]
    pub fn recently_stopping(&self) -> Vec<Arc<str>> {
        let peers = self.0.0.stops.peers.lock();
        peers.iter().filter(|(_, at)| at.elapsed() < STOP_NOTICE_TTL).map(|(name, _)| name.clone()).collect()
    }

    /// Returns whether the node has just started, and is still receiving its first entries.
    #[must_use]
    pub fn is_warming_up(&self) -> bool {
        self.0.0.warm_up.is_receiving_first_entries()
    }

    /// Returns the number of slots that no peer has claimed.
    #[must_use]
    pub fn slots_left(&self) -> usize {
        self.0.0.ownership.unclaimed().len()
    }

    /// Returns an upper bound on the values without an origin that only this node has.
    #[must_use]
    pub fn values_left(&self) -> u64 {
        self.values_left_in(|group| !group.has_origin())
    }

    /// Like [`values_left`](Self::values_left), but without the values that can be made again, such as pages, and without
    /// those of the groups that are about to be `saved`.
    #[must_use]
    pub fn irreplaceable_values_left(&self, saved: &[Group]) -> u64 {
        self.values_left_in(|group| {
            !group.cache().is_reproducible() && saved.iter().all(|it| it.name() != group.name())
        })
    }

    fn values_left_in(&self, is_counted: impl Fn(&Group) -> bool) -> u64 {
        if !self.0.0.ownership.has_slots_to_hand_over() {
            return 0;
        }
        self.0.groups().iter().filter(|group| is_counted(group)).map(|group| group.store_stats().main.items).sum()
    }

    /// Returns the number of write-behind writes that this node has neither flushed nor handed over.
    #[must_use]
    pub fn pending_writes(&self) -> u64 {
        self.0.0.write_behind.get().map_or(0, |replication| replication.pending_writes())
    }

    /// Waits until the slots and copies that this node has given up have copies again.
    pub async fn wait_for_copies(&self) {
        self.0.0.copy_watch.wait_until_unneeded().await;
    }

    /// Asks the members whether they still depend on the values of this node's groups with copies. The drain has
    /// begun in `first_view`.
    pub async fn copy_demand(&self, first_view: &View) -> CopyDemand {
        self.0.0.copy_watch.demand(first_view).await
    }

    /// Tells the members that this node holds no more copies, if that is so. They would otherwise count its departure as
    /// a failure.
    pub async fn retire_as_backup(&self) {
        self.0.0.copy_watch.retire().await;
    }

    /// Waits until this node has the write-behind records of all slots that it holds or is about to receive.
    pub async fn wait_until_recovered(&self) {
        if let Some(replication) = self.0.0.write_behind.get() {
            replication.wait_until_recovered().await;
        }
    }

    /// Lets new owners recover records whose flushes are still in flight, as they would after a crash.
    pub fn abandon_flushes(&self) {
        if let Some(replication) = self.0.0.write_behind.get() {
            replication.server().abandon_flushes();
        }
    }
}
