//! Relays a handoff when a slot moves from A to this node and on to B before A has sent all its entries.
//!
//! A group with an origin simply reloads the missing entries. Without an origin, this node forwards A's pushes to B and
//! B's peeks to A. It forwards neither for a key that was written here, since A's value is outdated.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{GroupHandoff, pushes::PushSource};
use crate::{
    Error, Version,
    group::errors::unreachable_error,
    message::{PeerError, PeerResponse, PushedEntry, ReceivedGet},
    ownership::RelayRoute,
    placement::Slot,
};

/// How long the new owner may take to store relayed entries. Half the push timeout, because the original sender is
/// waiting too.
const RELAY_TIMEOUT: Duration = Duration::from_secs(1);

impl GroupHandoff {
    /// Returns the source and destination if this node is relaying the handoff of `slot`.
    fn relay_route(&self, slot: Slot) -> Option<RelayRoute> {
        if self.cache.has_origin() || !self.accepts_handoff(slot) {
            return None;
        }
        self.ownership.relay_route(slot, self.cache.now())
    }

    /// Forwards pushed entries to their slots' new owners. Returns whether all were accepted.
    pub(super) async fn relay_push(&self, source: PushSource<'_>, entries: Vec<PushedEntry>) -> bool {
        let PushSource { from, term, arrived_at } = source;
        let (mut all_accepted, mut by_owner) = (true, BTreeMap::<_, Vec<PushedEntry>>::new());
        let ownership = &self.ownership;
        for entry in entries {
            let slot = self.cache.slot_of(&entry.key);
            if ownership.holds(slot) && ownership.open_term(slot, self.cache.now()).is_none() {
                // The slot's handoff window has closed, so a retry would not help.
                self.losses.lock().too_late += 1;
                continue;
            }
            let route = self.relay_route(slot);
            let is_superseded = || self.is_superseded(&entry.key, slot, term);
            match route.filter(|route| *route.from == *from && route.inbound_term == term) {
                None => all_accepted = false,
                // Taking the key's lock waits for any write that raced with the claim.
                Some(_) if self.cache.loads().with_key_locked(&entry.key, is_superseded) => {}
                Some(RelayRoute { to, outbound_term, .. }) => {
                    by_owner.entry((to, outbound_term)).or_default().push(entry);
                }
            }
        }
        for ((to, term), entries) in by_owner {
            all_accepted &= self.sender.push(&to, term, entries, arrived_at, RELAY_TIMEOUT).await.is_ok();
        }
        all_accepted
    }

    /// Returns whether to forward a lookup by the slot's new owner to the node that owned the slot before this one.
    pub(super) fn should_relay_peek(&self, slot: Slot, term: Version) -> bool {
        self.relay_route(slot).is_some_and(|route| route.outbound_term == term)
    }

    /// Forwards the current owner's peek to the slot's original owner.
    pub(super) async fn relay_peek(
        self: Arc<Self>,
        request: ReceivedGet,
        slot: Slot,
        term: Version,
    ) -> Result<PeerResponse, Error> {
        let Some(RelayRoute { from, inbound_term, .. }) = self.relay_route(slot) else {
            return Ok(PeerResponse::NotHeld);
        };
        if self.is_superseded(&request.key, slot, inbound_term) {
            return Ok(PeerResponse::NotHeld);
        }
        let Some(response) = self.ask_releaser(&from, &request.key, inbound_term, request.deadline).await else {
            return Ok(PeerResponse::NotHeld);
        };
        match response {
            Ok(answer @ PeerResponse::Found { .. }) => Ok(answer),
            // The original owner drops what it has pushed, and this node may have been storing the entry just now.
            Ok(PeerResponse::NotHeld) => {
                let now = self.cache.now();
                let hit = self.retained_entry(&request.key, slot, term).filter(|hit| now < hit.meta().fresh_until);
                Ok(hit.map_or(PeerResponse::NotHeld, |hit| self.peek_response(hit, now)))
            }
            Err(PeerError::Remote(error) | PeerError::Unexplained(error)) => Err(error),
            Ok(PeerResponse::NotOwner { .. }) | Err(_) => {
                Err(unreachable_error("the key's original owner did not respond"))
            }
        }
    }
}
