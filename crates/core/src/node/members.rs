//! Connects a node to its membership, and tells a program about the members.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join;
use tokio::time::{Instant, sleep, timeout};

use super::Node;
use crate::{
    Error, ErrorKind, Member, Members, Membership, View,
    cluster::{DepartureCause, report_refusals},
    message::RollEntry,
    support::spawn_blocking,
    types::{LOOK_TIME_MAX, Refusal},
};

/// The minimum interval between membership refreshes, because peers could report thousands of unknown views.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(50);

#[doc(hidden)]
impl Node {
    /// Returns why the process `member`, as an earlier view listed it, has left the view of this node or was replaced in it.
    /// Unlike a comparison of two views, this misses no drain in between.
    #[must_use]
    pub fn departure_cause(&self, member: &Member) -> Option<DepartureCause> {
        self.0.cluster.runs().reported_cause(member)
    }

    /// Returns the listed members that this node leaves out of its view, each with the reason (Q4).
    #[must_use]
    pub fn excluded_members(&self) -> Vec<(Arc<str>, String)> {
        self.0.exclusions.reasons()
    }

    /// Describes a wrong clock that keeps a peer out of the member list of this node, so that no handshake reveals it.
    #[must_use]
    pub fn membership_clock_problem(&self) -> Option<String> {
        self.0.membership.get()?.upgrade()?.clock_problem()
    }

    /// Returns why the last read of the member list from etcd or Consul failed, if it did.
    #[doc(hidden)]
    #[must_use]
    pub fn registry_failure(&self) -> Option<String> {
        self.0.membership.get()?.upgrade()?.registry_failure()
    }

    /// Sets how long after an owner's failure its requests wait for a successor (W8). A new node lets none wait.
    pub fn set_failover_wait(&self, wait: Duration) {
        self.0.cluster.failover.set_wait(wait);
    }

    /// Applies each member list from `membership` until it closes. Invalid lists are logged and skipped.
    ///
    /// Also refreshes the membership whenever a peer reports a view that this node does not know (W1), and tells
    /// it of peers that refuse connections (W7).
    pub async fn follow(self, membership: Arc<dyn Membership>) {
        self.0.cluster.failover.set_fixed_members(membership.is_fixed());
        let (proofs, proof_source) = (membership.authority(), membership.clone());
        let proving = async {
            match proofs {
                Some(proofs) => self.0.proofs.follow(proofs, proof_source).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = proving => {}
            _ = join(report_refusals(&self.0.cluster, &*membership), self.0.exclusions.keep(&*membership)) => {}
            () = self.clone().follow_members(membership.clone()) => {}
        }
    }

    async fn follow_members(self, membership: Arc<dyn Membership>) {
        let (mut members, views) = (membership.members(), self.identity().peer_views());
        let mut wanted = Vec::new();
        loop {
            members.mark_unchanged();
            let (node, lists) = (self.clone(), members.clone());
            let adopt = move || node.0.views.change_view_with(|_| Some(node.0.exclusions.apply(&lists.borrow())));
            let changed = spawn_blocking(adopt).await;
            if let Ok(Err(error)) = changed {
                tracing::error!(%error, "the new member list is not used");
            }
            if !wanted.is_empty() {
                views.mark_refreshed(&wanted);
                sleep(REFRESH_INTERVAL_MIN).await;
            }
            wanted = tokio::select! {
                changed = members.changed() => match changed {
                    Ok(()) => Vec::new(),
                    Err(_) => return,
                },
                () = self.0.exclusions.changed() => Vec::new(),
                wanted = views.next_views_to_refresh() => {
                    // Treat a timeout like a refresh that found no change.
                    let _in_time = timeout(LOOK_TIME_MAX, membership.look()).await;
                    wanted
                }
            };
        }
    }

    /// Passes the announcements of peers to `membership`. Call this before the node answers its peers.
    pub fn pass_rolls_to(&self, membership: &Arc<dyn Membership>) {
        self.0.membership.get_or_init(|| Arc::downgrade(membership));
    }

    pub(crate) fn handle_roll(&self, entries: Vec<RollEntry>) -> Result<Vec<RollEntry>, Error> {
        let membership = self.0.membership.get().and_then(Weak::upgrade);
        membership.and_then(|membership| membership.exchange_roll(entries)).ok_or_else(|| {
            Refusal::Unsupported.error(ErrorKind::Invalid, "this node takes no announcements over the link")
        })
    }

    /// Returns the current view.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.0.cluster.view()
    }

    /// Returns the number of view changes so far.
    #[must_use]
    pub fn view_changes(&self) -> u64 {
        self.0.cluster.view_changes()
    }

    /// Greets the members whose HTTP address is unknown, so that
    /// [`NodeIdentity::http_of`](crate::NodeIdentity::http_of) can return it.
    ///
    /// Takes at most 250 ms, and returns immediately once all addresses are known.
    pub async fn discover_http_addresses(&self) {
        self.0.cluster.discover_http_addresses().await;
    }

    /// Pings all peers, and returns whether all of them answered by `deadline`. A peer that answers is no longer
    /// avoided for its earlier failures.
    pub async fn probe_peers(&self, deadline: Instant) -> bool {
        self.0.cluster.probe_peers(deadline).await
    }

    /// Replaces the current view with one of `members`. Does nothing if the members are unchanged.
    ///
    /// Computing the owner table takes milliseconds, more with hundreds of members, so do not call this on a thread
    /// that serves requests.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a member's address is invalid. The current view is kept.
    pub fn change_view(&self, members: Members) -> Result<(), Error> {
        self.0.views.change_view(members)
    }
}
