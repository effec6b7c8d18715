//! [`NodePeerService`] dispatches incoming peer requests to a node and its groups.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::{
    Error, Moment, Node, PeerService, Version,
    claim::{SlotCall, SlotReply, SlotRequest},
    group::TIMEOUT_MAX,
    peer::{PeerResponse, PeerWrite, ReceivedGet, ServeResult},
    stats::Protocol,
    trace::TraceContext,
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
        match self.node.group(&first.group) {
            Ok(group) => group.serve_all(requests, self.protocol),
            Err(_) if self.node.is_expecting_groups() => {
                requests.into_iter().map(|request| ServeResult::Later(self.serve_once_open(request))).collect()
            }
            Err(error) => requests.iter().map(|_| ServeResult::Now(Err(error.clone()))).collect(),
        }
    }

    /// Serves a get whose group may be about to open.
    #[cold]
    fn serve_once_open(&self, request: ReceivedGet) -> BoxFuture<'static, Result<PeerResponse, Error>> {
        let (group, protocol) = (self.node.wait_for_group(&request.group, request.deadline), self.protocol);
        Box::pin(async move { group.await?.serve(request, protocol).await })
    }
}

impl PeerService for NodePeerService {
    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        match self.node.group(&request.group) {
            Ok(group) => Box::pin(async move { group.serve(request, self.protocol).await }),
            Err(_) => self.serve_once_open(request),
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

    fn serve_traced_batch(self: Arc<Self>, requests: Vec<(ReceivedGet, Option<TraceContext>)>) -> Vec<ServeResult> {
        let mut replies = Vec::with_capacity(requests.len());
        let mut rest = requests.into_iter();
        while let Some((first, _)) = rest.as_slice().first() {
            let len = rest.as_slice().iter().take_while(|(request, _)| request.group == first.group).count();
            let (group, run) = (self.node.group(&first.group), rest.by_ref().take(len));
            replies.append(&mut match group {
                Ok(group) => group.serve_all_traced(run.collect(), self.protocol),
                Err(_) => self.serve_group_batch(run.map(|(request, _)| request).collect()),
            });
        }
        replies
    }

    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        Box::pin(async move {
            let group = match self.node.group(&request.group) {
                Ok(group) => group,
                Err(_) => self.node.wait_for_group(&request.group, request.deadline).await?,
            };
            group.serve_write(request, self.protocol).await.map(Some)
        })
    }

    fn slots(&self, request: SlotRequest) -> BoxFuture<'_, Result<SlotReply, Error>> {
        Box::pin(async move {
            let (node, SlotRequest { from, incarnation, call }) = (&self.node, request);
            if let Some(rejection) = node.reject_wrong_incarnation(&from, incarnation, &call) {
                return rejection;
            }
            Ok(match call {
                SlotCall::Claim(claim) => {
                    let (responses, carried) = node.handle_claim(&from, &claim);
                    SlotReply::Claimed(responses, carried)
                }
                SlotCall::Confirm { term, slots } => {
                    // Ignore a late confirmation for slots that have since returned to this node.
                    let slots = node.ownership().handle_confirm(&from, term, &slots);
                    node.known_members().forget_takeover(&from, &slots);
                    node.discard_locks(|slot| slots.contains(slot) && !node.ownership().holds(slot));
                    SlotReply::Confirmed
                }
                SlotCall::Reconcile { served_your_slots, is_starting } => {
                    node.handle_reconcile_request(&from, incarnation, served_your_slots, is_starting)
                }
                SlotCall::GiveBack { address, last_active_term, slots } => {
                    node.handle_give_back(&from, &address, last_active_term, slots).await?;
                    SlotReply::Confirmed
                }
                SlotCall::Held => {
                    let (slots, in_transit) = node.ownership().held_and_in_transit(node.clock().now());
                    SlotReply::Held { slots, in_transit }
                }
                SlotCall::TookOver { view, slots } => {
                    node.handle_takeover(view, &slots)?;
                    SlotReply::Confirmed
                }
                SlotCall::HandedOver { term, slots } => {
                    node.ownership().pin(&slots, term, Moment::default());
                    SlotReply::Confirmed
                }
                SlotCall::Push { term, group, entries } => {
                    let group = node.group_for_push(&group).await?;
                    SlotReply::Pushed { wants_more: group.handle_push(&from, term, entries).await }
                }
                SlotCall::Revoke { group, key } => {
                    node.group(&group)?.handle_revoke(&key);
                    SlotReply::Revoked
                }
                SlotCall::Ticket(call) => {
                    let group = match node.group(&call.group) {
                        Ok(group) => group,
                        // The call carries no deadline, but the transport ends it at the caller's.
                        Err(_) => node.wait_for_group(&call.group, Instant::now() + TIMEOUT_MAX).await?,
                    };
                    SlotReply::Ticket(group.serve_ticket_call(&call.key, call.op).await?)
                }
                SlotCall::Lock(call) => SlotReply::Lock(node.handle_lock_call(from, call).await?),
                // Take a fresh timestamp. Copies of peers' values are stamped with the wall clock, which may be ahead
                // of every version that this node has issued or seen.
                SlotCall::Clock => SlotReply::Clock { reading: node.next_version().reading() },
                SlotCall::Raise { group, marks, to } => {
                    SlotReply::Raised { known: node.group(&group)?.confirm_invalidation(&marks, to)? }
                }
                SlotCall::Marks { group, marks, page } => {
                    // The sender may not be a member yet. Note it before replying, so that any later invalidation waits
                    // for it to join.
                    node.note_marks_fetched_by(&from);
                    node.group(&group)?.exchange_marks(&marks, page)?
                }
                SlotCall::Copies { view, dropped } => {
                    SlotReply::Copies { slots: node.handle_coverage_poll(&from, view, &dropped) }
                }
                SlotCall::Roll(entries) => SlotReply::Roll(node.handle_roll(entries)?),
                SlotCall::Feed { group } => SlotReply::Feed(node.group(&group)?.feed_state().status()),
                SlotCall::Journals => SlotReply::Journals(node.report_journal_ids().await?),
                SlotCall::LockSlots => SlotReply::LockSlots(node.slots_with_possible_locks(&from, incarnation)),
                SlotCall::Report(question) => SlotReply::Report(node.handle_report_call(question).await?),
                SlotCall::Records(call) => SlotReply::Records(node.handle_records_call(&from, call).await?),
            })
        })
    }
}
