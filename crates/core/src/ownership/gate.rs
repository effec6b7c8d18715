//! [`SlotGate`] tells a request whether this node serves its slot, lets it wait for that, or routes it elsewhere.

use std::{
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout};

use super::{authority::Authority, phases::SlotPhase, shared::SlotOwnership};
use crate::{
    Error, ErrorKind, Moment, Ring, View,
    cluster::{Cluster, KeyRoute},
    placement::Slot,
};

/// How long a request waits for the membership registry to confirm this node as the owner. Confirmations normally
/// arrive once per second.
pub(crate) const AUTHORITY_WAIT: Duration = Duration::from_secs(2);

/// Asks the peers whether this node is still a member, and takes back what they served meanwhile (A1).
pub(crate) trait MembershipCheck: Send + Sync {
    fn run(&self) -> BoxFuture<'_, ()>;
}

/// Combines the view, the slots' phases and the registry's proof for gets, writes and locks.
pub(crate) struct SlotGate {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    authority: Arc<Authority>,
    /// Weak, because the check reaches the groups and locks, which hold the gate.
    check: OnceLock<Weak<dyn MembershipCheck>>,
    /// Held while the check runs.
    checking: Arc<tokio::sync::Mutex<()>>,
    issues_no_tickets: AtomicBool,
}

impl SlotGate {
    pub(crate) fn new(cluster: Arc<Cluster>, ownership: Arc<SlotOwnership>, authority: Arc<Authority>) -> Self {
        Self {
            cluster,
            ownership,
            authority,
            check: OnceLock::new(),
            checking: Arc::default(),
            issues_no_tickets: AtomicBool::new(false),
        }
    }

    pub(crate) fn set_check(&self, check: &Arc<impl MembershipCheck + 'static>) {
        self.check.get_or_init(|| Arc::downgrade(check) as _);
    }

    /// Returns the phase of a key's slot, which determines whether this node serves the key.
    #[inline]
    pub(crate) fn phase(&self, slot: Slot, key: &[u8]) -> SlotPhase {
        match self.cluster.ring() {
            Ring::Slots => self.ownership.phase(slot),
            Ring::Groupcache => self.phase_by_view(slot, key),
        }
    }

    /// Kept out of line, so that a hit on the slot ring stays small.
    #[inline(never)]
    fn phase_by_view(&self, slot: Slot, key: &[u8]) -> SlotPhase {
        if self.cluster.peek_view().is_mine(slot, key) { SlotPhase::Active } else { SlotPhase::Inactive }
    }

    /// Returns where to send a request for a key: normally its owner. If this node is the owner but a peer has taken
    /// the slot, the request goes to that peer.
    pub(crate) fn route_to_owner(&self, slot: Slot, key: &[u8]) -> KeyRoute {
        let view = self.cluster.peek_view();
        let route = view.route_to_owner(slot, key);
        match (&route, self.phase(slot, key)) {
            (KeyRoute::Local, SlotPhase::Inactive) => {
                let taken_by = self.ownership.likely_serving_peer(slot);
                let peer = taken_by.and_then(|name| view.peer(&name).cloned());
                peer.map_or(KeyRoute::Local, KeyRoute::Remote)
            }
            (_, SlotPhase::GracePeriod) => KeyRoute::Local,
            _ => route,
        }
    }

    /// Like [`Self::route_to_owner`], but picks the new owner even while this node still serves a slot it just lost.
    pub(crate) fn route_by_view(&self, slot: Slot, key: &[u8]) -> KeyRoute {
        match self.phase(slot, key) {
            SlotPhase::GracePeriod => self.cluster.peek_view().route_to_owner(slot, key),
            _ => self.route_to_owner(slot, key),
        }
    }

    /// Returns whether this node is active for a key and is sure that it was not paused and replaced (A1).
    #[inline]
    pub(crate) fn is_active_now(&self, slot: Slot, key: &[u8]) -> bool {
        self.phase(slot, key) == SlotPhase::Active && self.cluster.contact().is_confirmed(|| self.cluster.now())
    }

    /// Like [`Self::is_active_now`], for a caller that has just read the clock.
    #[inline]
    pub(crate) fn is_active_at(&self, slot: Slot, key: &[u8], now: Moment) -> bool {
        self.phase(slot, key) == SlotPhase::Active && self.cluster.contact().is_confirmed(|| now)
    }

    /// Returns whether this node serves `slot`, if it is the owner of a key in it.
    #[inline]
    pub(crate) fn is_settled_at(&self, slot: Slot) -> bool {
        self.cluster.ring() == Ring::Groupcache || self.ownership.phase(slot) == SlotPhase::Active
    }

    /// Returns whether this node is active for all its slots in `view`.
    pub(crate) fn has_all_slots(&self, view: &View) -> bool {
        view.own_slots().iter().all(|slot| self.phase(slot, &[]) == SlotPhase::Active)
    }

    /// Waits until it is decided whether this node serves `slot`.
    pub(crate) async fn wait_until_claimed(&self, slot: Slot) {
        self.confirm_membership().await;
        if self.cluster.ring() == Ring::Slots {
            self.ownership.wait_until_claimed(slot, &**self.cluster.clock()).await;
        }
    }

    /// Waits until this node is active for a key. Returns `false` if the key belongs to another node, or no claim
    /// can succeed for lack of a quorum.
    pub(crate) async fn wait_until_active(&self, slot: Slot, key: &[u8]) -> bool {
        self.confirm_membership().await;
        match self.cluster.ring() {
            Ring::Slots => self.ownership.wait_until_active(slot, || self.cluster.check_not_isolated().is_err()).await,
            Ring::Groupcache => self.phase(slot, key) == SlotPhase::Active,
        }
    }

    /// Asks the registry for proofs until `is_proven`, or until `slot` has moved away.
    pub(crate) async fn fetch_proofs_until(&self, slot: Slot, key: &[u8], is_proven: impl Fn() -> bool) {
        let mut proofs = self.authority.proofs();
        while self.wait_until_active(slot, key).await && !is_proven() {
            let due_in = self.authority.time_until_provable(slot);
            if due_in.is_zero() && !self.authority.has_authority(slot) {
                self.authority.request_proof();
            }
            let wait = if due_in.is_zero() { AUTHORITY_WAIT } else { due_in };
            // Check again after either a new proof or the timeout.
            drop(timeout(wait, proofs.changed()).await);
        }
    }

    /// Waits until a peer has confirmed this node's view, or none can be reached. A node that may have been paused must
    /// do this before serving as an owner (A1). A stopped node returns at once, unconfirmed.
    pub(crate) async fn confirm_membership(&self) {
        if !self.cluster.has_quorum() {
            let is_decided = |_: &_| self.cluster.has_quorum() || self.cluster.check_may_wait().is_err();
            // Boxed to keep every request's future small. The caller's final check fails if there is still no quorum.
            let _in_time = Box::pin(timeout(AUTHORITY_WAIT, self.ownership.wait_until(is_decided))).await;
        }
        while self.cluster.needs_confirmation() {
            let check_lock = self.checking.clone().lock_owned().await;
            if !self.cluster.needs_confirmation() {
                return;
            }
            let Some(check) = self.check.get().and_then(Weak::upgrade) else { return };
            // Run the check in its own task, so that it finishes even if the caller cancels.
            let check = tokio::spawn(async move {
                check.run().await;
                drop(check_lock);
            });
            // If the task panicked, the loop starts another.
            drop(check.await);
        }
    }

    /// Waits until enough peers vouch for this node (Q1), unless it has stopped.
    pub(crate) async fn wait_for_quorum(&self) {
        self.ownership.wait_until(|_| self.cluster.has_quorum() || self.cluster.contact().has_ended()).await;
    }

    /// Lets a peer's request wait for the quorum, although this node's own clients fail at once. Peers send a node its
    /// requests as soon as they list it again, and it can regain its quorum only after that (Q1).
    ///
    /// The wait leaves half of the request's time for the refusal.
    pub(crate) async fn wait_for_readmission(&self, deadline: Instant) {
        if self.cluster.check_not_isolated().is_err() {
            let wait = AUTHORITY_WAIT.min(deadline.saturating_duration_since(Instant::now()) / 2);
            let _in_time = timeout(wait, self.wait_for_quorum()).await;
        }
    }

    /// Returns whether no reconciliation is pending, and no claim to a member.
    pub(crate) fn is_settled(&self) -> bool {
        let view = self.cluster.view();
        !self.ownership.claims().reconciliation.is_pending()
            && !self.ownership.claims().is_claiming_from(|from| view.lists(from))
    }

    pub(crate) fn stop_issuing_tickets(&self) {
        self.issues_no_tickets.store(true, Ordering::SeqCst);
    }

    pub(crate) fn issues_tickets(&self) -> bool {
        !self.issues_no_tickets.load(Ordering::SeqCst)
    }

    pub(crate) fn check_issues_tickets(&self) -> Result<(), Error> {
        if self.issues_tickets() {
            return Ok(());
        }
        self.cluster.check_running()?;
        Err(Error::new(ErrorKind::Draining, "the key's owner is shutting down"))
    }
}
