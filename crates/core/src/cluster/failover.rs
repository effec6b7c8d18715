//! [`Failover`] shortens a crash for callers: it reports processes that seem gone to the membership (W7), and lets
//! requests wait until their owner is replaced (W8).

use std::{
    future::pending,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{Cluster, Peer, health::BACK_OFF_MIN};
use crate::{
    Membership,
    ports::transport::LinkStatus,
    support::{Rule, is_enabled},
};

/// The default of `failover_wait`. Gossip removes a silent member within 4.5 s, and a registry within 5 s.
pub const FAILOVER_WAIT_DEFAULT: Duration = Duration::from_secs(6);

/// How often a waiting request tries again under the same view, in case its owner is back.
const RETRY_INTERVAL: Duration = BACK_OFF_MIN;

/// How long after a suspicion a get prefers the next owner to the stand-in. Gossip decides in half of this time.
const VERDICT_WAIT: Duration = Duration::from_millis(600);

/// How long a broken link is dialled again. A dying process may close its connections before its port, so the first
/// attempt can be accepted and reset.
const REDIAL_TIME: Duration = Duration::from_secs(1);

/// The pause between those attempts, which also slows a link whose connections keep breaking.
const REDIAL_INTERVAL: Duration = Duration::from_millis(25);

/// The waits of requests whose owner has failed. None of them waits until [`Self::set_wait`] allows it.
#[derive(Default)]
pub(crate) struct Failover {
    wait: Mutex<Duration>,
    /// Whether only an operator changes the members, so that a dead one is not replaced.
    has_fixed_members: AtomicBool,
    /// When a member that had not drained last left the view.
    last_loss: Mutex<Option<Instant>>,
    pub(crate) view_changes: watch::Sender<()>,
}

impl Failover {
    pub(crate) fn set_wait(&self, wait: Duration) {
        *self.wait.lock() = wait;
    }

    pub(crate) fn set_fixed_members(&self, are_fixed: bool) {
        self.has_fixed_members.store(are_fixed, Ordering::Relaxed);
    }

    pub(crate) fn has_fixed_members(&self) -> bool {
        self.has_fixed_members.load(Ordering::Relaxed)
    }

    /// Returns whether `peer` is *down*: its port refuses connections, and no failover will replace it.
    pub(crate) fn is_down(&self, peer: &Peer) -> bool {
        self.has_fixed_members() && peer.refuses_connections()
    }

    /// Completes if `peer` is found [down](Self::is_down), and otherwise never.
    pub(crate) async fn wait_until_down(&self, peer: &Peer, deadline: Instant) {
        let status = self.has_fixed_members().then(|| peer.link_status());
        let Some(mut status) = status.flatten() else { return pending().await };
        loop {
            if self.is_down(peer) {
                // The status is that of the last attempt to connect, and the peer may have returned since.
                let is_back = peer.probe(deadline).await;
                if !is_back && self.is_down(peer) {
                    return;
                }
            }
            if status.changed().await.is_err() {
                return pending().await;
            }
        }
    }

    pub(super) fn note_loss(&self) {
        *self.last_loss.lock() = Some(Instant::now());
    }

    pub(super) fn note_view_change(&self) {
        self.view_changes.send_replace(());
    }

    /// Waits before another attempt at a request that has not reached `owner`. Returns `false` if the request should
    /// fail instead.
    ///
    /// The limit counts from the peer's failure. Counted per request, a dead static member would hold up every request
    /// for its keys until it is back.
    pub(crate) async fn wait_for_owner(&self, owner: &Peer, deadline: Instant) -> bool {
        if self.wait.lock().is_zero() {
            return false;
        }
        let mut view_changes = self.view_changes.subscribe();
        if owner.health.away_since().is_none() {
            // A few failures, or those of control messages, leave no time of failure.
            tokio::select! {
                biased;
                _ = view_changes.changed() => return true,
                _ = timeout_at(deadline.checked_sub(RETRY_INTERVAL).unwrap_or(deadline), owner.confirm_failure()) => {}
            }
        }
        // An owner that answers probes but not requests is not about to be replaced.
        let Some(failed_at) = owner.health.away_since() else { return false };
        self.pause(failed_at, Duration::MAX, deadline).await
    }

    /// Like [`Self::wait_for_owner`], for a request that no node has accepted. This node may have removed the owner
    /// before its successor has.
    pub(crate) async fn wait_for_agreement(&self, deadline: Instant) -> bool {
        let Some(lost_at) = *self.last_loss.lock() else { return false };
        self.pause(lost_at, Duration::MAX, deadline).await
    }

    /// Like [`Self::wait_for_owner`], for a get that could go to the stand-in. The next owner would have to load its
    /// key again, so it waits if `owner` is about to be removed and most of its time remains for the load.
    pub(crate) async fn wait_for_verdict(&self, owner: &Peer, deadline: Instant) -> bool {
        let Some(suspected_at) = *owner.suspected_at.lock() else { return false };
        deadline > suspected_at + 3 * VERDICT_WAIT && self.pause(suspected_at, VERDICT_WAIT, deadline).await
    }

    /// Sleeps until the next view or retry, unless the wait that began at `since` is over. A request stops before its
    /// deadline, so that it can report that nothing was written instead of a timeout.
    async fn pause(&self, since: Instant, wait_max: Duration, deadline: Instant) -> bool {
        let now = Instant::now();
        let wait = wait_max.min(*self.wait.lock());
        if now.duration_since(since) >= wait || now + 2 * RETRY_INTERVAL >= deadline || !is_enabled(Rule::W8) {
            return false;
        }
        let _has_changed = timeout(RETRY_INTERVAL, self.view_changes.subscribe().changed()).await;
        true
    }
}

/// Tells `membership` of each peer whose port starts to refuse connections. Never returns.
pub(crate) async fn report_refusals(cluster: &Cluster, membership: &dyn Membership) {
    let mut view_changes = cluster.failover.view_changes.subscribe();
    loop {
        let view = cluster.view();
        let links = join_all(view.peers().map(|peer| watch_link(peer, membership)));
        tokio::select! {
            biased;
            _ = view_changes.changed() => {}
            () = async { links.await; pending().await } => {}
        }
    }
}

/// Dials `peer` again when its connection breaks, so that an idle node notices a crash as soon as a busy one.
async fn watch_link(peer: &Peer, membership: &dyn Membership) {
    let Some(mut status) = peer.link_status().filter(|_| is_enabled(Rule::W7)) else { return };
    loop {
        let deadline = Instant::now() + REDIAL_TIME;
        while *status.borrow() == LinkStatus::Broken && Instant::now() < deadline {
            if peer.probe(deadline).await || !peer.refuses_connections() {
                sleep(REDIAL_INTERVAL).await;
            }
        }
        let is_refused = *status.borrow_and_update() == LinkStatus::Refused;
        if is_refused && membership.suspect(peer.member()) {
            peer.suspected_at.lock().get_or_insert_with(Instant::now);
        } else {
            *peer.suspected_at.lock() = None;
        }
        if status.changed().await.is_err() {
            return;
        }
    }
}
