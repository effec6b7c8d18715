//! [`RollCall`]: lets the nodes that DNS lists announce themselves over the link (W6).
//!
//! DNS lists a node before it has started and after it has stopped, and cannot say that it drains. So DNS only supplies
//! the addresses, and each node tells the others its state. Nodes also pass on the states that they have heard, because
//! a starting node cannot ask a node that has left.

mod roll;

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures_util::{
    StreamExt,
    future::{BoxFuture, ready},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::{Instant, sleep},
};

use self::roll::MemberRoll;
use crate::{
    Error, Member, MemberState, Members, Membership, NodeIdentity, PeerClient, Transport,
    cluster::fan_out,
    message::{ControlCall, ControlMessage, ControlReply, PeerError, RollEntry},
    types::Refusal,
};

/// How long a node has to answer. It is also the time that a link takes to give up connecting.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// How often the listed nodes that do not serve are called, in case their own announcement was lost.
const RECALL_INTERVAL: Duration = Duration::from_secs(1);

/// The most rounds in the background. They overlap, so that a silent address delays no news from the others.
const ROUNDS_MAX: usize = 8;

/// The members of another membership that have announced themselves and not left.
///
/// Announce [`MemberState::Joining`] before the node is created. That fetches the peers' knowledge for its first view.
pub struct RollCall {
    caller: Arc<RollCaller>,
    _task: JoinSet<()>,
}

struct RollCaller {
    listing: Arc<dyn Membership>,
    identity: Arc<NodeIdentity>,
    transport: Box<dyn Transport>,
    links: Mutex<HashMap<Arc<str>, Arc<dyn PeerClient>>>,
    roll: Mutex<MemberRoll>,
    members: watch::Sender<Members>,
    views_differ: Notify,
}

impl RollCall {
    /// Calls the nodes in `listing` as the node `identity`, over a transport that no node uses.
    pub fn new(listing: Arc<dyn Membership>, identity: NodeIdentity, transport: impl Transport) -> Self {
        let identity = Arc::new(identity);
        transport.set_identity(identity.clone());
        let caller = Arc::new(RollCaller {
            roll: Mutex::new(MemberRoll::new(identity.name().clone())),
            listing,
            identity,
            transport: Box::new(transport),
            links: Mutex::default(),
            members: watch::Sender::default(),
            views_differ: Notify::new(),
        });
        let mut task = JoinSet::new();
        task.spawn(caller.clone().keep_calling());
        Self { caller, _task: task }
    }
}

impl Membership for RollCall {
    fn members(&self) -> watch::Receiver<Members> {
        self.caller.members.subscribe()
    }

    fn announce(&self, state: MemberState) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            // A joining node may still wait for its certificate to be accepted, and must get no keys meanwhile.
            if state != MemberState::Joining {
                self.caller.update(MemberRoll::reveal_own_entry);
            }
            match state {
                MemberState::Joining => self.caller.join().await,
                // The node may not answer calls yet, so it must not wait for others that start.
                MemberState::Serving => self.caller.views_differ.notify_one(),
                MemberState::Draining => self.caller.withdraw(Some(state)).await,
            }
            Ok(())
        })
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.caller.withdraw(None))
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        self.caller.views_differ.notify_one();
        self.caller.listing.look()
    }

    fn exchange_roll(&self, entries: Vec<RollEntry>) -> Option<Vec<RollEntry>> {
        Some(self.caller.update(|roll| {
            roll.merge(entries);
            roll.entries()
        }))
    }
}

impl RollCaller {
    /// Changes the roll under the latest listing, and publishes the members.
    fn update<T>(&self, change: impl FnOnce(&mut MemberRoll) -> T) -> T {
        let mut roll = self.roll.lock();
        let listed = self.listing.members().borrow().clone();
        self.links.lock().retain(|name, _| listed.position(name).is_some());
        roll.set_listed(listed);
        let result = change(&mut roll);
        let members = roll.members();
        self.members.send_if_modified(|current| std::mem::replace(current, members.clone()) != members);
        result
    }

    async fn join(&self) {
        let is_informed = self.call_all(|_| true).await;
        self.update(|roll| {
            // The silent nodes may be serving beyond a partition, so their slots are not this node's to take.
            if !is_informed {
                roll.presume_serving();
            }
            roll.announce(self.identity.name(), Some(MemberState::Serving), self.identity.wall_ms());
        });
    }

    /// Tells the members that this node drains or has left. Does nothing if one would not understand, and so would keep
    /// sending this node its keys.
    async fn withdraw(&self, state: Option<MemberState>) {
        // Such a member may have been upgraded since.
        if self.update(|roll| roll.has_deaf_members()) {
            self.call_all(|state| state.is_some()).await;
        }
        if !self.update(|roll| roll.has_deaf_members()) {
            self.update(|roll| roll.announce(self.identity.name(), state, self.identity.wall_ms()));
            self.call_all(|state| state.is_some()).await;
        }
    }

    async fn keep_calling(self: Arc<Self>) {
        let mut listed = self.listing.members();
        let mut rounds = JoinSet::new();
        loop {
            let is_chosen: fn(_) -> _ = tokio::select! {
                () = self.views_differ.notified() => |_| true,
                Ok(()) = listed.changed() => |_| true,
                () = sleep(RECALL_INTERVAL) => |state| state != Some(MemberState::Serving),
            };
            if rounds.len() == ROUNDS_MAX {
                rounds.join_next().await;
            }
            let caller = self.clone();
            rounds.spawn(async move { caller.call_all(is_chosen).await });
        }
    }

    /// Exchanges rolls with the nodes whose state `is_chosen`. Returns whether any of them sent one.
    async fn call_all(&self, is_chosen: fn(Option<MemberState>) -> bool) -> bool {
        let calls = fan_out(self.update(|roll| roll.peers(is_chosen)), |peer| self.call(peer));
        calls.fold(false, |any, has_sent| ready(any || has_sent)).await
    }

    async fn call(&self, peer: Member) -> bool {
        let from = self.identity.name().clone();
        let incarnation = self.identity.incarnation();
        let request = ControlMessage::new(from, incarnation, ControlCall::Roll(self.roll.lock().entries()));
        match async { self.link_to(&peer)?.control(request, Instant::now() + CALL_TIMEOUT).await }.await {
            Ok(ControlReply::Roll(entries)) => {
                self.update(|roll| {
                    roll.note_answer(&peer.name, false);
                    roll.merge(entries);
                });
                return true;
            }
            Err(error) if error.refusal() == Some(Refusal::Unsupported) => {
                self.update(|roll| roll.note_answer(&peer.name, true));
            }
            reply => tracing::debug!(node = %peer.name, ?reply, "a listed node did not answer"),
        }
        false
    }

    fn link_to(&self, peer: &Member) -> Result<Arc<dyn PeerClient>, PeerError> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(&peer.name) {
            return Ok(link.clone());
        }
        let link = self.transport.link(peer).map_err(|error| PeerError::not_sent(error.to_string()))?;
        links.insert(peer.name.clone(), link.clone());
        Ok(link)
    }
}
