//! [`LeaseRecall`] ends the leases of an owner whose process is gone, so that a takeover need not wait for them (L3).
//!
//! Only the dead owner knew who holds its leases, so every member drops all its hot copies. If that fails, the claims
//! simply wait for `hot_lease` (C4).

use std::{future::ready, sync::Arc, time::Duration};

use futures_util::StreamExt;
use parking_lot::Mutex;

use crate::{
    Error, ErrorKind, MemberState,
    cluster::{Backoff, Cluster, Departure, fan_out},
    group::GroupRegistry,
    message::call,
    support::{Rule, is_enabled},
};

/// How long a member may take to drop its copies. It may first have to refresh its view (W1).
const RECALL_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct LeaseRecall {
    cluster: Arc<Cluster>,
    groups: Arc<GroupRegistry>,
    completed: Mutex<Option<CompletedRecall>>,
}

/// The last recall in which every member dropped its copies.
struct CompletedRecall {
    view_number: u64,
    /// The nodes that were gone when the recall began.
    gone: Vec<Arc<str>>,
}

impl LeaseRecall {
    pub(super) fn new(cluster: Arc<Cluster>, groups: Arc<GroupRegistry>) -> Self {
        Self { cluster, groups, completed: Mutex::default() }
    }

    /// Returns whether no member still serves a copy that `owner` has leased.
    pub(super) fn has_ended_leases_of(&self, owner: &str) -> bool {
        let number = self.cluster.peek_view().number();
        let completed = self.completed.lock();
        let Some(recall) = &*completed else { return false };
        recall.view_number == number && recall.gone.iter().any(|name| **name == *owner)
    }

    /// Returns whether [`Self::run`] could shorten a wait.
    pub(crate) fn is_due(&self) -> bool {
        self.gone_owners().iter().any(|owner| !self.has_ended_leases_of(owner))
    }

    /// Returns the members that have left within a lease, if the processes of all of them are gone. Any other node
    /// outside the view may still serve copies and would not be asked, so then the list is empty.
    fn gone_owners(&self) -> Vec<Arc<str>> {
        let cluster = &self.cluster;
        // With a quorum, a takeover waits longer than a lease in any case (Q2).
        if cluster.needs_quorum() || cluster.is_changing_view() {
            return Vec::new();
        }
        let Some(departures) = cluster.runs().departures_within(self.groups.hot_lease(), cluster.now()) else {
            return Vec::new();
        };
        let are_gone = departures.iter().all(|departure| self.is_process_gone(departure));
        if departures.is_empty() || !are_gone || cluster.pending_joiner().is_some() {
            return Vec::new();
        }
        departures.into_iter().map(|departure| departure.member.name).collect()
    }

    fn is_process_gone(&self, departure: &Departure) -> bool {
        if departure.member.state == MemberState::Draining {
            // A draining node closes its port while it still runs.
            return false;
        }
        let link = self.cluster.known_members().link_to_departed(&departure.member.name);
        link.is_some_and(|peer| peer.refuses_connections())
    }

    /// Has every member drop its hot copies. Gives up if the view changes or the leases expire first.
    pub(crate) async fn run(self: Arc<Self>) {
        let view = self.cluster.view();
        let gone = self.gone_owners();
        let this = &self;
        let digest = view.digest();
        let number = view.number();
        let recall_from = |member: Arc<str>| async move {
            let mut backoff = Backoff::default();
            while this.cluster.peek_view().number() == number && this.is_due() {
                if this.cluster.ask(&member, call::drop_hot_copies(digest), RECALL_TIMEOUT).await.is_ok() {
                    return true;
                }
                backoff.wait(&this.cluster).await;
            }
            false
        };
        let have_all_dropped = fan_out(view.peer_names(), recall_from).all(ready).await;
        if have_all_dropped && self.drop_hot_copies(digest).is_ok() {
            *self.completed.lock() = Some(CompletedRecall { view_number: number, gone });
        }
    }

    /// Drops this node's hot copies for a node whose view has this `digest`. Under another view, this node may still
    /// turn to a stand-in for the dead owner, or list a member with copies that the other node does not ask.
    pub(crate) fn drop_hot_copies(&self, digest: u64) -> Result<(), Error> {
        if self.cluster.peek_view().digest() != digest {
            return Err(Error::new(ErrorKind::OwnerUnreachable, "this node has another member list"));
        }
        if is_enabled(Rule::L3) {
            for group in &self.groups.all() {
                group.parts().hot_copies.drop_all();
            }
        }
        Ok(())
    }
}
