//! [`FirstContact`]: keeps a joining node from taking keys until calls between it and its cluster work both ways (W4).
//!
//! A node fetches its values over connections that it opens itself. So a node with a wrong address gets them, but no
//! peer can read them there or fetch them back. Peers call each new member to reconcile (W5), which serves as the proof.

use std::{
    future::ready,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use larder_core::{Member, Node, View};
use larder_peer::grpc::PeerEndpoint;
use tokio::time::{Instant, sleep};

use super::{CHECK_INTERVAL, GRACE};
use crate::node::{
    discovery::{MemberSource, Registration},
    server::SettingNames,
};

/// How long a node without a serving peer waits for a call before its own call counts instead. Nodes that start together
/// call each other sooner, and the members that it lists may all be dead.
pub(super) const PEER_CALL_WAIT: Duration = Duration::from_secs(1);

/// How often a node looks for a call during its first seconds. One usually arrives while it fetches the marks.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A node's wait for contact with its cluster. Clones share it, and the default waits for nothing.
#[derive(Clone, Default)]
pub(crate) struct FirstContact(Arc<Mutex<ContactState>>);

#[derive(Default)]
struct ContactState {
    /// `None` once the node may take keys.
    missing: Option<MissingContact>,
    /// The outcome of the node's last call to its own address. The error says what to do.
    own_call: Option<Result<(), String>>,
    setting_names: SettingNames,
}

enum MissingContact {
    CallFromPeer,
    /// This member calls the node, but does not answer at its address.
    AnswerFrom(Member),
}

impl FirstContact {
    /// Returns a wait that only [`wait`](Self::wait) ends.
    pub(in crate::node) fn awaited(setting_names: SettingNames) -> Self {
        let state = ContactState { missing: Some(MissingContact::CallFromPeer), own_call: None, setting_names };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Returns why the node takes no keys and what to do about it, while it waits.
    pub(crate) fn problem(&self, core: &Node) -> Option<String> {
        let state = self.state();
        let SettingNames { name, advertise, .. } = state.setting_names;
        let view = core.view();
        let cause = match (state.missing.as_ref()?, own_entry(&view, core), &state.own_call) {
            (_, None, _) => format!("it is not in the member list: check {name} and {advertise} against the list"),
            (MissingContact::AnswerFrom(Member { name, address, .. }), ..) => format!(
                "the member {name:?} calls it, but does not answer at {address}: check {advertise} on that member, and \
                 the firewall"
            ),
            (MissingContact::CallFromPeer, _, Some(Err(failure))) => failure.clone(),
            (MissingContact::CallFromPeer, Some(Member { address, .. }), _) => format!(
                "no serving member has called it at {address}: check {advertise} and the firewall, and that the members \
                 are running"
            ),
        };
        Some(format!("this node takes no keys yet: {cause}"))
    }

    /// Waits until the node may take keys. There is no time limit, because the keys stay with owners that work.
    pub(in crate::node) async fn wait(&self, core: &Node, endpoint: &PeerEndpoint, source: &MemberSource) {
        let started = Instant::now();
        // The view may not have the latest list yet.
        let is_first = source.membership.members().borrow().iter().all(|member| member.name == *core.name());
        // A node that can serve alone must do so even behind a NAT, where it may not reach itself. The next node finds
        // out whether it can be reached.
        if is_first && core.min_members() == 1 {
            self.state().missing = None;
        }
        let own_call_counts_at = if is_first { started } else { started + PEER_CALL_WAIT };
        while self.is_waiting() {
            let missing = self.find_missing(core, endpoint, source.registration, own_call_counts_at).await;
            self.state().missing = missing;
            if self.is_waiting() {
                sleep(if started.elapsed() < GRACE { FIRST_POLL_INTERVAL } else { CHECK_INTERVAL }).await;
            }
        }
    }

    async fn find_missing(
        &self,
        core: &Node,
        endpoint: &PeerEndpoint,
        registration: Registration,
        own_call_counts_at: Instant,
    ) -> Option<MissingContact> {
        let view = core.view();
        let gets_no_keys = own_entry(&view, core).is_some_and(|me| me.weight == 0);
        // The program's own membership may be an operator's list, which gives the node its keys regardless.
        let has_keys = registration == Registration::Unknown && view.is_serving();
        if gets_no_keys || has_keys {
            return None;
        }
        let is_serving_peer = |member: &&Member| member.takes_keys() && member.name != *core.name();
        let serving = Vec::from_iter(view.members().iter().filter(is_serving_peer));
        // Other joiners don't count here, because they may share a network that the cluster can't reach.
        let connected = endpoint.connected_peers();
        let callers = Vec::from_iter(serving.iter().copied().filter(|member| connected.contains(&member.name)));
        if let Some(&caller) = callers.first() {
            let is_answered = any_answers(&view, &callers).await;
            return (!is_answered).then(|| MissingContact::AnswerFrom(caller.clone()));
        }
        // Gossip and registries remove a dead member, but other lists may keep it for good.
        let has_live_owner = match registration {
            Registration::Own => !serving.is_empty(),
            Registration::External | Registration::Unknown => any_answers(&view, &serving).await,
        };
        let trusts_own_call = self.has_reached_itself() && Instant::now() >= own_call_counts_at;
        let is_reached = endpoint.was_called_by_peer() || trusts_own_call;
        (has_live_owner || !is_reached).then_some(MissingContact::CallFromPeer)
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.state().missing.is_some()
    }

    pub(super) fn has_reached_itself(&self) -> bool {
        self.state().own_call == Some(Ok(()))
    }

    pub(super) fn note_own_call(&self, outcome: Result<(), String>) {
        self.state().own_call = Some(outcome);
    }

    fn state(&self) -> MutexGuard<'_, ContactState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn own_entry<'a>(view: &'a View, core: &Node) -> Option<&'a Member> {
    view.members().position(core.name()).map(|index| &view.members()[index])
}

/// Pings `members`, and returns as soon as one of them answers.
async fn any_answers(view: &View, members: &[&Member]) -> bool {
    let pings = FuturesUnordered::new();
    for peer in members.iter().filter_map(|member| view.peer(&member.name)) {
        pings.push(async move {
            peer.check_health().await;
            peer.unreached_for().is_none()
        });
    }
    pings.any(ready).await
}
