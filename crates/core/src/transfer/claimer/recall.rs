//! [`LeaseRecall`] ends the leases of an owner whose process is gone, so that a takeover need not wait for them (L3).
//!
//! Only the dead owner knew who holds its leases, so every member drops all its hot copies. If that fails, the claims
//! simply wait for `hot_lease` (C4).

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::holders::SEARCH_CONCURRENCY_MAX;
use crate::{
    Error, ErrorKind,
    cluster::Cluster,
    group::GroupRegistry,
    message::ControlCall,
    support::{Rule, is_enabled},
};

/// How long a member may take to drop its copies. It may first have to refresh its view (W1).
const RECALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay before a member is asked again. The nodes remove a dead process within about 100 ms of each other.
const RECALL_INTERVAL: Duration = Duration::from_millis(40);

pub(crate) struct LeaseRecall {
    cluster: Arc<Cluster>,
    groups: Arc<GroupRegistry>,
    /// The number of the last view in which every member dropped its copies, and the nodes that were gone by then.
    completed: Mutex<Option<(u64, Vec<Arc<str>>)>>,
}

impl LeaseRecall {
    pub(super) fn new(cluster: Arc<Cluster>, groups: Arc<GroupRegistry>) -> Self {
        Self { cluster, groups, completed: Mutex::default() }
    }

    /// Returns whether no member still serves a copy that `owner` has leased.
    pub(super) fn has_ended_leases_of(&self, owner: &str) -> bool {
        let number = self.cluster.peek_view().number();
        let completed = self.completed.lock();
        completed.as_ref().is_some_and(|(view, gone)| *view == number && gone.iter().any(|name| **name == *owner))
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
        let departed = cluster.departure_log.within(self.groups.hot_lease(), cluster.now());
        let is_gone =
            |name: &str| cluster.known_members().link_to_departed(name).is_some_and(|peer| peer.refuses_connections());
        // A draining node closes its port while it still runs.
        let are_gone = departed.iter().all(|(name, was_draining)| !was_draining && is_gone(name));
        if departed.is_empty() || !are_gone || cluster.pending_joiner().is_some() {
            return Vec::new();
        }
        departed.into_iter().map(|(name, _)| name).collect()
    }

    /// Has every member drop its hot copies. Gives up if the view changes or the leases expire first.
    pub(crate) async fn run(self: Arc<Self>) {
        let (view, gone) = (self.cluster.view(), self.gone_owners());
        let (this, digest, number) = (&self, view.digest(), view.number());
        let recall_from = |member: Arc<str>| async move {
            while this.cluster.peek_view().number() == number && this.is_due() {
                let call = ControlCall::DropHotCopies { view: digest };
                if this.cluster.call_peer(&member, call, Instant::now() + RECALL_TIMEOUT).await.is_ok() {
                    return true;
                }
                sleep(RECALL_INTERVAL).await;
            }
            false
        };
        let replies = stream::iter(view.peer_names()).map(recall_from).buffer_unordered(SEARCH_CONCURRENCY_MAX);
        if replies.all(std::future::ready).await && self.drop_hot_copies(digest).is_ok() {
            *self.completed.lock() = Some((number, gone));
        }
    }

    /// Drops this node's hot copies for a node whose view has this `digest`. Under another view, this node may still
    /// turn to a stand-in for the dead owner, or list a holder that the other node does not ask.
    pub(crate) fn drop_hot_copies(&self, digest: u64) -> Result<(), Error> {
        if self.cluster.peek_view().digest() != digest {
            return Err(Error::new(ErrorKind::OwnerUnreachable, "this node has another member list"));
        }
        if is_enabled(Rule::L3) {
            self.groups.all().iter().for_each(|group| group.hot_copies().drop_all());
        }
        Ok(())
    }
}
