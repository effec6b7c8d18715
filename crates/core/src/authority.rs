//! [`Authority`] decides whether this node may serve as owner in strongly consistent groups (A2, C6).
//!
//! A *proof* is a linearizable read of the member list from the registry (etcd or Consul), valid for a limited time. It
//! lets this node serve a slot only if the read was sent after the previous owner stopped. That owner has stopped once
//! it gives up the slot while holding a proof, or once any proof it could have had has expired.
//!
//! A node that gives up a slot usually has no proof of the new member list yet, so it uses its previous proof. That is
//! safe, because the new owner waits until it is given the slot or that proof expires.
//!
//! If a proof expires before the next arrives, peers may replace this node during the *gap*. So afterwards it waits as
//! if it had just gained its slots, and drops the entries that an origin can reload. It keeps the others *in doubt*:
//! they count as possibly stale until all peers confirm that they did not serve its slots.
//!
//! Proofs arrive once a second. A request that needs a newer one triggers a membership refresh, so a slot released by a
//! live node is served within milliseconds.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    Group, Member, MemberState, Members, Membership, Moment, Node, Proof,
    claim::{SlotCall, SlotReply},
    lock::QUIET_PERIOD,
    membership::{CONCURRENT_CALLS_MAX, LOOK_TIME_MAX},
    placement::{Slot, SlotSet},
};

/// The registry's lease in ninths of a proof's lifetime: a proof is valid for 9/10 of the lease.
const LEASE_NINTHS: u32 = 10;

/// The minimum interval between membership refreshes triggered by requests. All waiting requests share the resulting
/// proof.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// How long a member may take to report which slots it served. On timeout it is asked again after the next proof.
const RECONCILE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long this node waits for peers to confirm that they did not serve its slots while it had no proof. It then drops
/// the entries of groups without an origin. Otherwise one unreachable member would block their keys forever.
const DOUBT_TIME_MAX: Duration = Duration::from_secs(60);

/// A proof that this node has accepted.
#[derive(Debug)]
struct AcceptedProof {
    members: Members,
    sent: Moment,
    until: Moment,
    /// Since when this node has had a valid proof without interruption: the send time of the first in that series.
    unbroken_since: Moment,
    /// When any node that replaced this one during the last interruption can no longer have a valid proof.
    settled_at: Moment,
}

/// A node's latest proof of authority and its history of gaps between proofs.
#[derive(Default)]
pub(crate) struct Authority {
    latest: ArcSwapOption<AcceptedProof>,
    /// Whether the membership provides proofs. If so, granting a lock requires one.
    is_enabled: AtomicBool,
    /// Notified on each new proof.
    changed: watch::Sender<()>,
    /// Notified when a request needs a fresh proof.
    refresh_requested: Notify,
    /// The number of gaps during which this node had no valid proof.
    gaps: AtomicU64,
    /// The last proof that expired before the next arrived. Set while entries of groups without an origin may be stale
    /// as a result.
    before_gap: ArcSwapOption<AcceptedProof>,
    /// Whether this node has ever had authority for all its slots at once.
    had_full_authority: AtomicBool,
    history: Mutex<AuthorityHistory>,
}

/// The last events after which another node may have served keys without this one's knowledge.
#[derive(Default)]
struct AuthorityHistory {
    /// The end of the last gap.
    gap_ended_at: Moment,
    /// The start of the last gap in which peers took over, or may have.
    replaced_at: Moment,
    /// The last member that left the view without having drained, and when.
    removal: Option<(Arc<str>, Moment)>,
}

impl AcceptedProof {
    /// Returns the registry's lease, which bounds how long a removed node may still have a valid proof.
    fn lease(&self) -> Duration {
        self.until.since(self.sent) * LEASE_NINTHS / 9
    }

    /// Returns the time after which a registry read must be sent to let this node serve a slot. `gained` is when the
    /// slot was assigned here. `released_at` is when the previous owner gave it up while holding a proof, if it did.
    fn earliest_send_time(&self, (gained, released_at): (Moment, Option<Moment>)) -> Moment {
        match released_at {
            Some(released_at) if released_at >= self.unbroken_since => released_at,
            Some(released_at) => released_at.max(self.settled_at),
            None => (gained + self.lease()).max(self.settled_at),
        }
    }
}

impl Node {
    /// Returns whether this node has proof that it owns `slot` and that no other node is active for it.
    pub(crate) fn has_authority(&self, slot: Slot) -> bool {
        self.authority_until(slot).is_some_and(|until| self.clock().now() < until)
    }

    /// Returns when this node's authority for `slot` expires, if it has any. Later views do not shorten it, because a
    /// new owner must wait for the expiry or for a release.
    pub(crate) fn authority_until(&self, slot: Slot) -> Option<Moment> {
        let proven = self.authority().latest.load();
        let proven = (*proven).as_ref().filter(|_| self.ownership().holds(slot))?;
        // This also rules out proofs of views in which a peer owned the slot: they were sent before it was gained.
        (proven.sent > proven.earliest_send_time(self.ownership().takeover_times(slot))).then_some(proven.until)
    }

    /// Returns the time until which no other node can serve `slot`, which this node holds.
    ///
    /// This can be known before this node may serve the slot itself. The previous owner must have given it up while
    /// holding a proof, and this node must have had a valid proof ever since.
    fn exclusive_until(&self, slot: Slot) -> Option<Moment> {
        let proven = self.authority().latest.load();
        let proven = (*proven).as_ref().filter(|_| self.ownership().holds(slot))?;
        let (gained, released_at) = self.ownership().takeover_times(slot);
        // If a peer may have served the slot while this node had no proof, do not tell the next owner that none did.
        let is_known = released_at.is_some_and(|released_at| released_at >= proven.unbroken_since)
            || (proven.sent > proven.earliest_send_time((gained, released_at)) && !self.is_in_doubt());
        is_known.then_some(proven.until)
    }

    /// Saves the current proof for slots that this node is about to lose. Later proofs will show another owner.
    pub(crate) fn save_proof_for_lost_slots(&self, is_lost: impl Fn(Slot) -> bool) {
        let Some(until) = self.authority().latest.load().as_ref().map(|proven| proven.until) else { return };
        let lost = Slot::all().filter(|slot| is_lost(*slot) && self.exclusive_until(*slot) == Some(until));
        self.ownership().set_proven_until(&lost.collect(), until);
    }

    /// Returns the subset of `slots` that this node can release with proof that no other node has been active for them.
    /// Idempotent, because the response may be lost.
    pub(crate) fn prove_release(&self, slots: &SlotSet, now: Moment) -> SlotSet {
        if !self.uses_proofs() {
            return SlotSet::default();
        }
        self.save_proof_for_lost_slots(|slot| slots.contains(slot));
        slots.iter().filter(|slot| now < self.ownership().proven_until(*slot)).collect()
    }

    /// Returns the subset of `slots` whose entries in strong groups are provably current, even if a peer reports having
    /// served them too.
    pub(crate) fn exclusive_slots(&self, slots: &SlotSet) -> SlotSet {
        let now = self.clock().now();
        slots.iter().filter(|slot| self.exclusive_until(*slot).is_some_and(|until| now < until)).collect()
    }

    /// Returns whether the previous owner of `slot` released it with a proof, and its entries are still as good as this
    /// node's own. A gap ends that for a group with an origin, and otherwise a gap in which peers took over.
    pub(crate) fn has_current_release(&self, slot: Slot, has_origin: bool) -> bool {
        let Some(released_at) = self.ownership().takeover_times(slot).1 else { return false };
        let history = self.authority().history.lock();
        released_at >= if has_origin { history.gap_ended_at } else { history.replaced_at }
    }

    /// Records that `member` has left the view. Unless it has released its slots in a drain, it may serve until its
    /// proof expires.
    pub(crate) fn note_removal(&self, member: &Member, now: Moment) {
        let has_drained =
            member.state == MemberState::Draining && !self.ownership().is_claiming_from(|from| *from == *member.name);
        if !has_drained && member.name != *self.name() {
            self.authority().history.lock().removal = Some((member.name.clone(), now));
        }
    }

    /// Returns a removed member that may still have a valid proof, and for how long.
    pub(crate) fn removed_member_with_proof(&self) -> Option<(Arc<str>, Duration)> {
        let lease = self.authority().latest.load().as_ref()?.lease();
        let (name, removed_at) = self.authority().history.lock().removal.clone()?;
        let left = (removed_at + lease).since(self.clock().now());
        (!left.is_zero()).then_some((name, left))
    }

    /// Waits until no node that was removed before this one started can have a valid proof. This node may never have
    /// heard of it.
    pub(crate) async fn outwait_predecessors(&self) {
        let mut proofs = self.proofs();
        while !self.has_established_authority()
            && self.authority().latest.load().as_ref().is_some_and(|proven| self.clock().now() < proven.settled_at)
        {
            // Cannot fail, because the node owns the sender.
            drop(proofs.changed().await);
        }
    }

    /// Returns whether this node's membership provides proofs.
    pub(crate) fn uses_proofs(&self) -> bool {
        self.authority().is_enabled.load(Ordering::Acquire)
    }

    /// Returns `None` if this node cannot prove that it owns `slot`, and so must not grant locks in it. Otherwise
    /// returns how long a removed owner could have gone on granting them: the registry's lease, or zero without a
    /// registry.
    pub(crate) fn lock_authority_lease(&self, slot: Slot) -> Option<Duration> {
        if !self.uses_proofs() {
            return Some(Duration::ZERO);
        }
        let proven = self.authority().latest.load();
        let lease = (*proven).as_ref().map(|proven| proven.lease())?;
        self.has_authority(slot).then_some(lease)
    }

    /// Returns whether this node has had authority for all its slots at least once, or has no strong groups.
    ///
    /// The result stays `true` during a registry outage, because other groups still work and all nodes are affected
    /// equally.
    #[must_use]
    pub fn has_established_authority(&self) -> bool {
        let authority = self.authority();
        if authority.had_full_authority.load(Ordering::Acquire) || !self.groups().iter().any(Group::is_strong) {
            return true;
        }
        let view = self.view();
        let has_full_authority =
            view.is_serving() && Slot::all().all(|slot| !view.is_mine(slot, &[]) || self.has_authority(slot));
        if has_full_authority {
            authority.had_full_authority.store(true, Ordering::Release);
        } else {
            authority.refresh_requested.notify_one();
        }
        has_full_authority
    }

    /// Returns a receiver that is notified on each new proof.
    pub(crate) fn proofs(&self) -> watch::Receiver<()> {
        self.authority().changed.subscribe()
    }

    /// Returns how long this node must wait before a new registry read can prove that it alone serves `slot`.
    pub(crate) fn time_until_provable(&self, slot: Slot) -> Duration {
        let proven = self.authority().latest.load();
        let from = (*proven).as_ref().map(|proven| proven.earliest_send_time(self.ownership().takeover_times(slot)));
        from.unwrap_or_default().since(self.clock().now())
    }

    /// Triggers a membership refresh to obtain a new proof.
    pub(crate) fn request_proof(&self) {
        self.authority().refresh_requested.notify_one();
    }

    /// Processes incoming proofs until the membership closes.
    pub(crate) async fn follow_authority(
        self,
        proofs: watch::Receiver<Option<Proof>>,
        membership: Arc<dyn Membership>,
    ) {
        self.authority().is_enabled.store(true, Ordering::Release);
        tokio::select! {
            () = self.receive_proofs(proofs) => {}
            never = self.refresh_proofs_on_demand(&*membership) => match never {},
            never = self.resolve_proof_gaps() => match never {},
        }
    }

    async fn receive_proofs(&self, mut proofs: watch::Receiver<Option<Proof>>) {
        loop {
            let proof = proofs.borrow_and_update().clone();
            if let Some(proof) = proof {
                self.accept_proof(proof).await;
            }
            if proofs.changed().await.is_err() {
                return;
            }
        }
    }

    /// Refreshes the membership whenever a request needs a proof.
    async fn refresh_proofs_on_demand(&self, membership: &dyn Membership) -> Infallible {
        loop {
            self.authority().refresh_requested.notified().await;
            // A timeout is harmless, because proofs also arrive periodically.
            let _in_time = timeout(LOOK_TIME_MAX, membership.look()).await;
            sleep(REFRESH_INTERVAL_MIN).await;
        }
    }

    async fn accept_proof(&self, proof: Proof) {
        // If the proof shows a newer view, adopt that view first.
        let (node, members) = (self.clone(), proof.members.clone());
        let is_adopted = if *self.view().members() == members {
            true
        } else if members.rank() >= self.view().members().rank() {
            tokio::task::spawn_blocking(move || node.change_view(members)).await.is_ok_and(|changed| changed.is_ok())
        } else {
            false
        };
        if !is_adopted || *self.view().members() != proof.members {
            return;
        }
        let before = self.authority().latest.load_full();
        let now = self.clock().now();
        let Proof { members, sent, until } = proof;
        let lease = until.since(sent) * LEASE_NINTHS / 9;
        // Detect gaps by arrival time, not send time: a slow read may have executed after another node took over.
        let (unbroken_since, settled_at) = match before {
            Some(before) if now < before.until => (before.unbroken_since, before.settled_at),
            before => {
                if before.as_ref().is_some_and(|before| now.since(before.sent) >= QUIET_PERIOD) {
                    // A peer that considered this node dead may have granted its locks by now. This node would not find
                    // out if it never saw that peer's view.
                    self.ownership().extend_quiet(&Slot::all().collect(), now + QUIET_PERIOD);
                }
                self.authority().history.lock().gap_ended_at = sent;
                self.handle_proof_gap(before);
                // Another node may have taken over during the gap, and its proof may last one more lease.
                (sent, now + lease)
            }
        };
        self.authority().latest.store(Some(Arc::new(AcceptedProof {
            members,
            sent,
            until,
            unbroken_since,
            settled_at,
        })));
        self.authority().changed.send_replace(());
    }

    /// Handles a period in which this node had no valid proof. A peer may have accepted writes for its slots then, so
    /// the entries of strongly consistent groups may be stale.
    fn handle_proof_gap(&self, before: Option<Arc<AcceptedProof>>) {
        let (mut is_in_doubt, doubted) = (false, &self.authority().before_gap);
        self.authority().gaps.fetch_add(1, Ordering::AcqRel);
        for group in self.groups().iter().filter(|group| group.is_strong()) {
            group.detach_all_flights();
            if group.has_origin() || before.is_none() {
                group.clear_store();
            } else {
                is_in_doubt = true;
            }
        }
        // An earlier gap that is still unresolved takes precedence.
        if is_in_doubt && doubted.load().is_none() {
            doubted.store(before);
        }
    }

    /// Returns how often this node lost contact with its peers or had a gap between proofs. If the count changes during
    /// an operation, its result may be stale.
    pub(crate) fn doubt_count(&self) -> u64 {
        self.contact().doubt_count() + self.proof_gap_count()
    }

    pub(crate) fn has_unexpired_proof(&self) -> bool {
        self.authority().latest.load().as_ref().is_some_and(|proven| self.clock().now() < proven.until)
    }

    pub(crate) fn proof_gap_count(&self) -> u64 {
        self.authority().gaps.load(Ordering::Acquire)
    }

    /// Waits until the registry has confirmed this node's view in a read sent at `since` or later.
    pub(crate) async fn confirm_view(&self, since: Moment) {
        let mut proofs = self.proofs();
        while self.uses_proofs() && self.authority().latest.load().as_ref().is_none_or(|proven| proven.sent < since) {
            self.request_proof();
            // Cannot fail, because the node owns the sender.
            drop(proofs.changed().await);
        }
    }

    /// Returns whether this node has yet to learn if a peer served its slots while it had no valid proof. Until then,
    /// entries of groups without an origin may be stale.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.authority().before_gap.load().is_some()
    }

    /// After each proof, tries to find out whether a peer served this node's slots during the last gap. Drops stale
    /// entries if so.
    async fn resolve_proof_gaps(&self) -> Infallible {
        let mut proofs = self.proofs();
        loop {
            // Cannot fail, because the node owns the sender.
            drop(proofs.changed().await);
            let Authority { latest, before_gap, changed, .. } = self.authority();
            let (Some(before), Some(current)) = (before_gap.load_full(), latest.load_full()) else { continue };
            let requested_at = self.clock().now();
            let found = self.was_replaced_since(&before).await;
            let is_unbroken =
                |now: &AcceptedProof| now.unbroken_since == current.unbroken_since && self.clock().now() < now.until;
            if !latest.load().as_ref().is_some_and(|now| is_unbroken(now)) {
                continue;
            }
            let was_replaced = match found {
                // Too early to tell: a peer could still take over using an older proof.
                Some(false) if requested_at < current.settled_at => continue,
                None if requested_at < current.settled_at + DOUBT_TIME_MAX => continue,
                found => found.unwrap_or(true),
            };
            if was_replaced {
                tracing::warn!(
                    "peers may have taken over while this node had no proof: dropping entries of groups without an origin"
                );
                self.authority().history.lock().replaced_at = before.until;
                // Keep slots that an owner with a valid proof handed over after this node's own proofs resumed.
                let is_old = |slot: &Slot| {
                    self.ownership()
                        .takeover_times(*slot)
                        .1
                        .is_none_or(|released_at| released_at < current.unbroken_since)
                };
                let (old, mut groups): (SlotSet, _) = (Slot::all().filter(is_old).collect(), self.groups());
                groups.retain(|group| group.is_strong() && !group.has_origin());
                let dropped = tokio::task::spawn_blocking(move || {
                    for group in groups {
                        group.detach(&old);
                        group.drop_slots(&old);
                    }
                });
                if dropped.await.is_err() || !latest.load().as_ref().is_some_and(|now| is_unbroken(now)) {
                    continue;
                }
            }
            before_gap.store(None);
            changed.send_replace(());
        }
    }

    /// Returns whether peers may have served this node's slots since the proof `before`, or `None` if that is not known
    /// yet.
    ///
    /// A node that took over either still holds the slots or has left. A takeover also requires this node to have been
    /// off the member list, which members that stayed throughout would have seen. Only a node that joined and left
    /// unseen by all of them goes undetected.
    async fn was_replaced_since(&self, before: &AcceptedProof) -> Option<bool> {
        let (view, requested_at) = (self.view(), self.clock().now());
        let is_member = |member: &Member| {
            let index = view.members().position(&member.name);
            index.is_some_and(|index| view.members()[index].incarnation == member.incarnation)
        };
        // A draining member owned no slots, so its departure does not matter.
        if before.members.iter().any(|member| member.state != MemberState::Draining && !is_member(member)) {
            return Some(true);
        }
        let query = async |name: Arc<str>| {
            let reply = self
                .call_peer(
                    &name,
                    SlotCall::Reconcile { served_your_slots: false, is_starting: false },
                    Instant::now() + RECONCILE_TIMEOUT,
                )
                .await;
            (name, reply)
        };
        let peers: Vec<Arc<str>> = view.peers().map(|peer| peer.member().name.clone()).collect();
        let mut replies = stream::iter(peers).map(query).buffer_unordered(CONCURRENT_CALLS_MAX);
        let mut is_known = true;
        while let Some((name, reply)) = replies.next().await {
            let Ok(SlotReply::Reconciled { member_for, slots, .. }) = reply else {
                is_known = false;
                continue;
            };
            let was_member = before.members.position(&name).is_some();
            if was_member && member_for.is_none_or(|member_for| member_for < requested_at.since(before.sent)) {
                return Some(true);
            }
            if slots.iter().any(|slot| view.is_mine(slot, &[])) {
                // Reconciliation claims the slots from that peer and drops the local entries (W5).
                self.reconcile_later(name);
                is_known = false;
            }
        }
        is_known.then_some(false)
    }
}
