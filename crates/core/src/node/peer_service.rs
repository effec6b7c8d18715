//! [`NodePeerService`] dispatches incoming peer requests to a node and its groups.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::{Node, cluster_locks::REPLY_TIME_MAX, inherited::opening_error};
use crate::{
    Error, ErrorKind, Group, Key, PeerService, Version,
    group::registry::if_known_as,
    group::{
        TIMEOUT_MAX,
        cache::{KeyLayout, plain_name_of},
    },
    message::{
        ClaimResponse, ControlCall, ControlMessage, ControlReply, HeldSlots, MoveOp, PeerResponse, PeerWrite,
        ReceivedGet, ReceiverRole, RecordsOp, ReleasedState, SourceId,
    },
    placement::SlotSet,
    ports::transport::ServeResult,
    stats::Protocol,
    trace::TraceHeaders,
};

/// A node's implementation of [`PeerService`].
pub(crate) struct NodePeerService {
    pub(crate) node: Node,
    pub(crate) protocol: Protocol,
}

impl NodePeerService {
    /// Serves a batch of requests that all belong to one group.
    fn serve_group_batch(&self, requests: Vec<ReceivedGet>) -> Vec<ServeResult> {
        let Some(first) = requests.first() else { return Vec::new() };
        match self.node.group_for_peer(&first.group) {
            Ok(group) if !self.is_isolated() => group.server().serve_all(requests, self.protocol),
            Err(error) if !self.node.0.groups.is_expecting_groups() => {
                requests.iter().map(|_| ServeResult::Now(Err(error.clone()))).collect()
            }
            _ => requests.into_iter().map(|request| ServeResult::Later(self.serve_once_ready(request))).collect(),
        }
    }

    fn is_isolated(&self) -> bool {
        self.node.0.cluster.check_not_isolated().is_err()
    }

    /// Serves a get whose group may be about to open, or that may arrive just before this node's quorum.
    #[cold]
    fn serve_once_ready(&self, request: ReceivedGet) -> BoxFuture<'static, Result<PeerResponse, Error>> {
        let (group, protocol) = (self.node.0.groups.wait_for_group(&request.group, request.deadline), self.protocol);
        let gate = self.node.0.gate.clone();
        Box::pin(async move {
            if matches!(request.asked_as, ReceiverRole::Owner | ReceiverRole::OwnerByStandIn) {
                gate.wait_for_readmission(request.deadline).await;
            }
            group.await?.server().serve(request, protocol).await
        })
    }

    /// Returns a group, after waiting for it if it is about to open, and for a quorum that is about to return.
    async fn group_once_ready(&self, name: &Arc<str>, deadline: Instant) -> Result<Group, Error> {
        if self.is_isolated() {
            Box::pin(self.node.0.gate.wait_for_readmission(deadline)).await;
        }
        match self.node.group_for_peer(name) {
            Ok(group) => Ok(group),
            Err(_) => self.node.0.groups.wait_for_group(name, deadline).await,
        }
    }

    async fn group_for_move(&self, name: &Arc<str>, op: &MoveOp) -> Result<Group, Error> {
        let is_about_release = match op {
            MoveOp::Changes { .. } => return self.node.group_for_peer(name),
            MoveOp::Fetch(SourceId::Release(_), _) | MoveOp::Finish { .. } => true,
            MoveOp::Fetch(SourceId::Copy(_) | SourceId::Saved, _) | MoveOp::Locate { .. } => false,
        };
        let groups = &self.node.0.groups;
        match groups.group_for_move(name).await {
            // The sender would conclude that the release has no entries.
            Err(_) if groups.is_expecting_groups() && is_about_release => Err(opening_error()),
            found => found,
        }
    }

    /// Drops a hot copy. A group that is about to open is not reported as unknown, because the sender would conclude
    /// that this node has nothing to invalidate (T7).
    fn handle_revoke(&self, group: &str, key: &Key) -> Result<(), Error> {
        let is_expected = self.node.0.groups.is_expecting_groups();
        match self.node.group_for_peer(group) {
            Ok(group) => group.parts().hot_copies.handle_revoke(key),
            Err(_) if is_expected => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns a rejection if the sender is not the incarnation that this node's view lists under its name. Returns
    /// `None` if it is, or if the call does not depend on the incarnation.
    fn reject_wrong_incarnation(
        &self,
        from: &str,
        incarnation: u32,
        call: &ControlCall,
    ) -> Option<Result<ControlReply, Error>> {
        let view = self.node.0.cluster.peek_view();
        let is_wrong_incarnation =
            view.members().position(from).is_some_and(|index| !view.members()[index].matches_incarnation(incarnation));
        if !is_wrong_incarnation {
            return None;
        }
        match call {
            ControlCall::Claim(claim) => {
                let refused = ClaimResponse::Refused { known: self.node.0.cluster.next_version(), owner: None };
                Some(Ok(ControlReply::Claimed(vec![(claim.slots.clone(), refused)], ReleasedState::default())))
            }
            ControlCall::Replicas { .. } => Some(Ok(ControlReply::Replicas { slots: SlotSet::default() })),
            // Replicas are stored by owner name, so the wrong incarnation must not modify them.
            ControlCall::Records(call) if !matches!(call.op, RecordsOp::Fetch { .. }) => {
                let message = format!("another run of node {from:?} is the member: records from this run are rejected");
                Some(Err(Error::new(ErrorKind::OwnerUnreachable, message)))
            }
            _ => None,
        }
    }
}

impl PeerService for NodePeerService {
    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        match self.node.group_for_peer(&request.group) {
            Ok(group) if !self.is_isolated() => {
                Box::pin(async move { group.server().serve(request, self.protocol).await })
            }
            _ => self.serve_once_ready(request),
        }
    }

    fn serve_batch(self: Arc<Self>, requests: Vec<ReceivedGet>) -> Vec<ServeResult> {
        let run_len = |requests: &[ReceivedGet]| {
            let Some(first) = requests.first() else { return 0 };
            requests.iter().take_while(|request| request.group == first.group).count()
        };
        // Most frames address a single group. Otherwise, batch each run of consecutive requests for the same group.
        if run_len(&requests) == requests.len() {
            return self.serve_group_batch(requests);
        }
        let mut replies = Vec::with_capacity(requests.len());
        let mut requests = requests.into_iter();
        while !requests.as_slice().is_empty() {
            let len = run_len(requests.as_slice());
            let run = requests.by_ref().take(len).collect();
            replies.append(&mut self.serve_group_batch(run));
        }
        replies
    }

    fn serve_traced_batch(self: Arc<Self>, requests: Vec<(ReceivedGet, Option<TraceHeaders>)>) -> Vec<ServeResult> {
        let mut replies = Vec::with_capacity(requests.len());
        let mut rest = requests.into_iter();
        while let Some((first, _)) = rest.as_slice().first() {
            let len = rest.as_slice().iter().take_while(|(request, _)| request.group == first.group).count();
            let (group, run) = (self.node.group_for_peer(&first.group), rest.by_ref().take(len));
            replies.append(&mut match group {
                Ok(group) if !self.is_isolated() => group.server().serve_all_traced(run.collect(), self.protocol),
                _ => self.serve_group_batch(run.map(|(request, _)| request).collect()),
            });
        }
        replies
    }

    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        Box::pin(async move {
            let group = self.group_once_ready(&request.group, request.deadline).await?;
            group.writes().serve_write(request, self.protocol).await.map(Some)
        })
    }

    fn control(&self, request: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        Box::pin(async move {
            let (node, ControlMessage { from, incarnation, call }) = (&self.node, request);
            if let Some(rejection) = self.reject_wrong_incarnation(&from, incarnation, &call) {
                return rejection;
            }
            Ok(match call {
                ControlCall::Claim(claim) => {
                    let (responses, carried) = node.0.releaser.handle_claim(&from, &claim);
                    ControlReply::Claimed(responses, carried)
                }
                ControlCall::Confirm { term, slots } => {
                    node.0.releaser.handle_confirm(&from, term, &slots);
                    ControlReply::Confirmed
                }
                ControlCall::Reconcile { served_your_slots, is_starting } => {
                    // Every run of a member sends this when it starts.
                    node.0.cluster.hear_run(&from, incarnation);
                    node.0.reconciler.handle_reconcile_request(&from, incarnation, served_your_slots, is_starting)
                }
                ControlCall::GiveBack { address, last_active_term, slots } => {
                    node.0.reconciler.handle_give_back(&from, &address, last_active_term, slots).await?;
                    ControlReply::Confirmed
                }
                ControlCall::Vouch { within, after } => {
                    ControlReply::Vouched(node.0.quorum.handle_vouch((from, incarnation), within, after)?)
                }
                ControlCall::AskConsent { slots, within } => {
                    ControlReply::Consent(node.0.quorum.handle_takeover(&(from, incarnation), &slots, within).await)
                }
                ControlCall::Held => {
                    let (slots, in_transit) = node.0.ownership.claims().held_and_in_transit(node.0.cluster.now());
                    ControlReply::Held(HeldSlots { slots, in_transit })
                }
                ControlCall::ReportSplit { view, slots } => {
                    node.0.reconciler.handle_takeover_notice(&from, view, &slots)?;
                    ControlReply::Confirmed
                }
                ControlCall::DropHotCopies { view } => {
                    node.0.driver.claimer().recall.drop_hot_copies(view)?;
                    ControlReply::Confirmed
                }
                ControlCall::Revoke { group, key } => {
                    self.handle_revoke(&group, &key)?;
                    ControlReply::Revoked
                }
                ControlCall::Ticket(call) => {
                    // The call carries no deadline, but the transport ends it at the caller's.
                    let group = self.group_once_ready(&call.group, Instant::now() + TIMEOUT_MAX).await?;
                    let from = Some((from, incarnation));
                    ControlReply::Ticket(group.paths().ticket_calls.serve_ticket_call(from, &call.key, call.op).await?)
                }
                ControlCall::Edit(call) => {
                    let group = self.group_once_ready(&call.group, call.deadline).await?;
                    ControlReply::Edit(group.edits().serve_edit(&call, self.protocol).await?)
                }
                ControlCall::Scan(request) => {
                    let group = self.group_once_ready(&request.group, Instant::now() + TIMEOUT_MAX).await?;
                    ControlReply::Scan(group.scanner().serve_scan(&request).await?)
                }
                ControlCall::Lock(call) => {
                    node.0.gate.wait_for_readmission(Instant::now() + REPLY_TIME_MAX).await;
                    ControlReply::Lock(node.0.locks.handle_lock_call(from, call).await?)
                }
                // Take a fresh timestamp. Copies of peers' values are stamped with the wall clock, which may be ahead
                // of every version that this node has issued or seen.
                ControlCall::Clock => ControlReply::Clock { reading: node.0.cluster.next_version().reading() },
                ControlCall::Raise { group, marks, to } => {
                    node.check_not_opening(&group)?;
                    node.group_for_peer(&group)?.parts().marks.confirm_invalidation(&marks, to)?;
                    ControlReply::Raised
                }
                ControlCall::Marks { group, marks, page, since } => {
                    // The sender may not be a member yet. Note it before replying, so that any later invalidation waits
                    // for it to join.
                    node.0.cluster.note_marks_fetched_by(&from);
                    let own = node.group(plain_name_of(&group))?;
                    if *own.cache().peer_name() != group {
                        own.cache().note_dissenter(from, KeyLayout::of_peer_name(&group));
                    }
                    if_known_as(own, &group)?.parts().marks.exchange(&marks, page, since)?
                }
                ControlCall::Replicas { view, dropped } => {
                    let server = node.0.write_behind.get().map(|replication| replication.server());
                    let covered = server.map(|server| server.handle_coverage_poll(&from, view, &dropped));
                    ControlReply::Replicas { slots: covered.unwrap_or_default() }
                }
                ControlCall::Roll(entries) => ControlReply::Roll(node.handle_roll(entries)?),
                ControlCall::Feed { group, query, .. } => {
                    ControlReply::Feed(node.group_for_peer(&group)?.feed().answer(query))
                }
                ControlCall::Following(question) => {
                    ControlReply::Following(Box::pin(node.0.follower.answer(&from, &question)).await?)
                }
                ControlCall::ReportChanges(report) => {
                    let marks_of = |name: &str| Some(node.group(name).ok()?.parts().marks.clone());
                    ControlReply::ChangesApplied { latest_load: node.0.follower.apply_report(&report, marks_of)? }
                }
                ControlCall::Journals => ControlReply::Journals(node.replication()?.report_journal_ids().await?),
                ControlCall::LockSlots => {
                    ControlReply::LockSlots(node.0.locks.slots_with_possible_locks(&from, incarnation))
                }
                ControlCall::Backup { group, op } => {
                    let group = node.group_for_peer(&group)?;
                    ControlReply::Backup(Box::pin(group.parts().handle_backup((from, incarnation), op)).await?)
                }
                ControlCall::Move { group, op } => {
                    let group = self.group_for_move(&group, &op).await?;
                    ControlReply::Move(Box::pin(group.parts().handle_move(&(from, incarnation), op)).await?)
                }
                ControlCall::BackupStatus => ControlReply::BackupStatus(node.0.copy_watch.status()),
                ControlCall::Watch(call) => {
                    ControlReply::Watch(Box::new(node.0.locks.handle_watch_call(&(from, incarnation), call)?))
                }
                ControlCall::Stopping => node.handle_stop_notice(from),
                ControlCall::AdoptInvalidations { group, pending } => {
                    node.group_for_peer(&group)?.courier().adopt(pending)?;
                    ControlReply::Confirmed
                }
                ControlCall::Absence { group, last_run, slots } => {
                    ControlReply::Absence(node.report_absence(&(from, incarnation), &group, last_run, &slots)?)
                }
                ControlCall::Report(question) => ControlReply::Report(node.handle_report_call(question).await?),
                ControlCall::Records(call) => {
                    ControlReply::Records(node.replication()?.server().handle_records_call(&from, call).await?)
                }
            })
        })
    }
}
