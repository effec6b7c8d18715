//! [`Redirects`] decides which commands for another node's keys get `MOVED`, instead of being forwarded.
//!
//! Clients learn of a new node only from `MOVED`, and all of them follow it for a single command. In a pipeline or a
//! transaction, several report it as an error. So only a command that arrives alone is redirected, until the node
//! is about to stop. A client that sends nothing but pipelines would otherwise lose one node after another.
//!
//! Two nodes with different views could send a client back and forth until it gives up. So a command is redirected only
//! to an owner that has this node's view.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use larder_core::{
    Group, Peer,
    internal::BatchOwner,
    placement::{Slot, SlotSet},
};
use tokio::time::{Instant, sleep};

use super::AnnouncedAddress;
use crate::{RedisServer, server::Shared, wire::Reply};

/// A client sends a redirected command again well within this time.
const RESEND_TIME: Duration = Duration::from_secs(1);

/// How long a node goes on redirecting after it has handed its slots over.
const FAREWELL_TIME: Duration = Duration::from_secs(2);

/// Gives the cluster clients of a drained node time to learn of the other nodes, which they do from `MOVED` without an
/// error, but not from a closed connection. It leaves half of the time until `deadline` for closing the ports.
pub async fn redirect_last_clients(RedisServer(server): &RedisServer, deadline: Instant) {
    if server.is_leaving() && server.counters.cluster_connections.load(Relaxed) > 0 {
        sleep(FAREWELL_TIME.min(deadline.saturating_duration_since(Instant::now()) / 2)).await;
    }
}

/// The redirections of one connection.
#[derive(Default)]
pub(crate) struct Redirects {
    /// The slots that have got `MOVED`. Their later commands get it too, even in a pipeline. Otherwise those would
    /// overtake the command that the client has yet to send again.
    slots: SlotSet,
    /// The members that the client has been sent to within [`RESEND_TIME`], so that a changing view can't let a command
    /// overtake either.
    targets: BTreeMap<Arc<str>, (AnnouncedAddress, Instant)>,
    /// Whether this node had given up its slots when the running commands arrived.
    is_leaving: bool,
    /// Database 0, once a command has needed it.
    group: Option<Group>,
}

/// A slot that the client should use at another node.
pub(crate) struct Misrouted {
    slot: Slot,
    owner: Arc<Peer>,
}

impl Redirects {
    pub(crate) fn begin_batch(&mut self, server: &Shared) {
        self.is_leaving = server.is_leaving();
    }

    /// Returns `None` if a command has to run here. `first_key` is called only if that depends on the key.
    #[inline]
    pub(crate) fn check<'k>(
        &mut self,
        server: &Shared,
        is_alone: bool,
        first_key: impl FnOnce() -> Option<&'k [u8]>,
    ) -> Option<Misrouted> {
        let may_redirect = is_alone || self.is_leaving;
        if !may_redirect && self.slots.is_empty() {
            return None;
        }
        if self.group.is_none() {
            // The command itself reports a missing group.
            self.group = server.first_database().ok();
        }
        let (group, key) = (self.group.as_ref()?, first_key()?);
        let BatchOwner::Peer(owner) = group.edits().batch_owner(key)? else { return None };
        let slot = group.cache().slot_of(key);
        (may_redirect || self.slots.contains(slot)).then_some(Misrouted { slot, owner })
    }

    /// Returns the reply `MOVED`, unless clients can't be sent to the owner.
    pub(crate) async fn redirect(&mut self, server: &Shared, Misrouted { slot, owner }: Misrouted) -> Option<Reply> {
        let routes = server.routes.routes(self.group.as_ref()?).await;
        let (name, now) = (&owner.member().name, Instant::now());
        self.targets.retain(|_, (_, sent_at)| now < *sent_at + RESEND_TIME);
        if let Some(node) = routes.node(name).filter(|node| node.has_same_view) {
            self.targets.insert(name.clone(), (node.address.clone(), now));
        } else if !self.slots.contains(slot) {
            return None;
        }
        let (address, _) = self.targets.get(name)?;
        self.slots.insert(slot);
        server.counters.redirects.add(1);
        // This is no failure, so it is not counted among the errors.
        Some(Reply::Encoded(format!("-MOVED {slot} {address}\r\n").into()))
    }
}
