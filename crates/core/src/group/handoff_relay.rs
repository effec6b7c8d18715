//! Entries on their way through this node: their slot went on to another node before its first owner had sent them all.
//!
//! Where an origin has them too, they are loaded as they are needed. Without one, this node passes on what arrives to
//! the slot's present owner, and that node's questions to the first owner. What was written here meanwhile is newer, and stops both.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::Group;
use crate::{
    Error, Version,
    claim::{PushedEntry, RelayRoute, SlotCall, SlotReply},
    peer::{PeerError, PeerResponse, ReceivedGet, ReceiverRole},
    placement::Slot,
};

/// How long the next owner may take to store what is passed on: half of what a push may take, as the node that pushes it waits too.
const RELAY_TIMEOUT: Duration = Duration::from_secs(1);

impl Group {
    /// The way that entries of a slot take through this node, if there is one.
    fn relay_route(&self, slot: Slot) -> Option<RelayRoute> {
        if self.has_origin() || !self.accepts_handoff(slot) {
            return None;
        }
        self.0.node.ownership().relay_route(slot, self.now())
    }

    /// Passes these entries on that `from` pushes, which are not for this node to keep. Whether all were taken.
    pub(super) async fn relay_push(&self, from: &str, term: Version, entries: Vec<PushedEntry>) -> bool {
        let (mut all_accepted, mut by_owner) = (true, BTreeMap::<_, Vec<PushedEntry>>::new());
        let ownership = self.0.node.ownership();
        for entry in entries {
            let slot = Slot::of(self.name(), entry.key.as_bytes());
            if ownership.holds(slot) && ownership.open_term(slot, self.now()).is_none() {
                // It takes nothing more of this slot, however often it comes.
                continue;
            }
            let route = self.relay_route(slot);
            match route.filter(|route| *route.from == *from && route.inbound_term == term) {
                None => all_accepted = false,
                // A write that met the claim is done by now: it holds the key for as long.
                Some(_) if self.0.loads.with_key_locked(&entry.key, || self.is_superseded(&entry.key, slot, term)) => {}
                Some(RelayRoute { to, outbound_term: went_under, .. }) => {
                    by_owner.entry((to, went_under)).or_default().push(entry)
                }
            }
        }
        for ((to, term), entries) in by_owner {
            let call = SlotCall::Push { term, group: self.name().clone(), entries };
            let reply = self.0.node.call_peer(&to, call, Instant::now() + RELAY_TIMEOUT).await;
            all_accepted &= matches!(reply, Ok(SlotReply::Pushed { wants_more: true }));
        }
        all_accepted
    }

    /// Whether the node that claimed a slot from this one is to be told what the first owner holds.
    pub(super) fn should_relay_peek(&self, slot: Slot, term: Version) -> bool {
        self.relay_route(slot).is_some_and(|route| route.outbound_term == term)
    }

    /// Asks a slot's first owner for its present one.
    pub(super) async fn relay_peek(self, request: ReceivedGet, slot: Slot) -> Result<PeerResponse, Error> {
        let Some(RelayRoute { from, inbound_term: came_under, .. }) = self.relay_route(slot) else {
            return Ok(PeerResponse::NotHeld);
        };
        if self.is_superseded(&request.key, slot, came_under) {
            return Ok(PeerResponse::NotHeld);
        }
        let Some(peer) = self.0.node.link_to_previous_owner(&from) else { return Ok(PeerResponse::NotHeld) };
        match peer.get(self.peer_request(&request.key, ReceiverRole::PreviousOwner(came_under), request.deadline)).await
        {
            Ok(answer @ (PeerResponse::Found { .. } | PeerResponse::NotHeld)) => Ok(answer),
            Err(PeerError::Remote(error) | PeerError::Unexplained(error)) => Err(error),
            Ok(PeerResponse::NotOwner { .. }) | Err(_) => {
                Err(super::unreachable_error("the node that had the key first does not say what it has"))
            }
        }
    }
}
