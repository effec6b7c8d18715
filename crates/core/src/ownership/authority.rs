//! [`Authority`] decides whether this node may serve as owner in strongly consistent groups (A2, C6).
//!
//! A *proof* is a linearizable read of the member list from the registry (etcd or Consul), valid for a limited time. It
//! lets this node serve a slot only if the read was sent after the previous owner stopped. That owner has stopped once
//! it gives up the slot while holding a proof, or once any proof it could have had has expired.
//!
//! A node that gives up a slot usually has no proof of the new member list yet, so it uses its previous proof. That is
//! safe, because the new owner waits until it is given the slot or that proof expires. The rest of the proof's time
//! moves with the slot, so a node that must pass the slot on at once needs no proof of its own.
//!
//! If a proof expires before the next arrives, peers may replace this node during the *gap*. After a gap, the node
//! therefore waits as if it had just gained its slots, and drops the entries that an origin can reload. It keeps the
//! other entries *in doubt*: they count as possibly stale until all peers confirm that they did not serve its slots.
//!
//! Proofs arrive once a second. A request that needs a newer one triggers a membership refresh, so a slot released by a
//! live node is served within milliseconds.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

use super::{entry::EXPIRED, shared::SlotOwnership};
use crate::{
    Error, ErrorKind, Member, MemberState, Members, Membership, Moment, Proof,
    cluster::Cluster,
    placement::{Slot, SlotSet},
    types::{LOOK_TIME_MAX, QUIET_PERIOD},
};

/// The registry's lease in ninths of a proof's lifetime: a proof is valid for 9/10 of the lease.
const LEASE_NINTHS: u32 = 10;

/// The minimum interval between membership refreshes triggered by requests. All waiting requests share the resulting
/// proof.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// A proof that this node has accepted.
#[derive(Debug)]
pub(crate) struct AcceptedProof {
    pub(crate) members: Members,
    pub(crate) sent: Moment,
    until: Moment,
    /// Since when this node has had a valid proof without interruption: the send time of the first in that series.
    pub(crate) unbroken_since: Moment,
    /// When any node that replaced this one during the last interruption can no longer have a valid proof.
    pub(crate) settled_at: Moment,
}

/// A node's latest proof of authority and its history of gaps between proofs.
pub(crate) struct Authority {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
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
    started_at: Moment,
}

/// The last events after which another node may have served keys without this one's knowledge.
#[derive(Default)]
struct AuthorityHistory {
    /// The end of the last gap.
    gap_ended_at: Moment,
    /// The end of the last [long gap](Authority::last_long_gap).
    long_gap_ended_at: Option<Moment>,
    /// A proof from the series that followed the last gap in which peers took over, or may have. The time before the
    /// first proof is such a gap.
    after_replacement: Option<Arc<AcceptedProof>>,
    /// The last member that left the view without having drained, and when.
    removal: Option<(Arc<str>, Moment)>,
}

impl AcceptedProof {
    /// Returns the registry's lease, which bounds how long a removed node may still have a valid proof.
    fn lease(&self) -> Duration {
        self.until.since(self.sent) * LEASE_NINTHS / 9
    }

    /// Returns whether no peer can have served a slot between its proven release and the end of the last gap. That also
    /// holds for a claim from the gap's last moments, because a takeover waits a tenth of the lease longer than the
    /// releaser's proof lasts.
    fn covers_release(&self, gained: Moment, released_at: Moment) -> bool {
        let resumed_at = self.settled_at.before(self.lease());
        let is_released_after_gap = released_at >= self.unbroken_since;
        let earliest_takeover = gained + self.lease() / LEASE_NINTHS;
        is_released_after_gap || resumed_at < earliest_takeover
    }

    /// Returns the time after which a registry read must be sent to let this node serve a slot. `gained` is when the
    /// slot was assigned here. `released_at` is when the previous owner gave it up while holding a proof, if it did.
    fn earliest_send_time(&self, gained: Moment, released_at: Option<Moment>) -> Moment {
        match released_at {
            Some(released_at) if released_at >= self.unbroken_since => released_at,
            Some(released_at) => released_at.max(self.settled_at),
            None => (gained + self.lease()).max(self.settled_at),
        }
    }
}

impl Authority {
    pub(crate) fn new(cluster: Arc<Cluster>, ownership: Arc<SlotOwnership>) -> Self {
        Self {
            started_at: cluster.now(),
            cluster,
            ownership,
            latest: ArcSwapOption::empty(),
            is_enabled: AtomicBool::new(false),
            changed: watch::Sender::new(()),
            refresh_requested: Notify::new(),
            gaps: AtomicU64::new(0),
            before_gap: ArcSwapOption::empty(),
            had_full_authority: AtomicBool::new(false),
            history: Mutex::default(),
        }
    }

    /// Returns whether this node has proof that it owns `slot` and that no other node is active for it.
    pub(crate) fn has_authority(&self, slot: Slot) -> bool {
        self.authority_until(slot).is_some_and(|until| self.cluster.now() < until)
    }

    /// Returns the error for a request that needs authority. `subject` is "key" or "lock".
    #[cold]
    pub(crate) fn unproven_error(&self, subject: &str) -> Error {
        let has_valid_proof = self.latest.load().as_ref().is_some_and(|proof| self.cluster.now() < proof.until);
        let reason = if has_valid_proof {
            "after a start, an outage or a change of owner, it waits for up to lease_ttl until no earlier owner can be serving"
        } else {
            "the membership registry has not confirmed it recently, and may be unavailable"
        };
        let message = format!("the node can't prove that it owns the {subject}: {reason}");
        Error::new(ErrorKind::NoAuthority, message).with_retry_after(Duration::from_secs(1))
    }

    /// Returns when this node's authority for `slot` expires, if it has any. Later views do not shorten it, because a
    /// new owner must wait for the expiry or for a release.
    pub(crate) fn authority_until(&self, slot: Slot) -> Option<Moment> {
        let latest = self.latest.load();
        let proof = latest.as_deref()?;
        if !self.ownership.holds(slot) {
            return None;
        }
        let (gained, released_at) = self.ownership.takeover_times(slot);
        // This also rules out proofs of views in which a peer owned the slot: they were sent before it was gained.
        let is_recent_enough = proof.sent > proof.earliest_send_time(gained, released_at);
        is_recent_enough.then_some(proof.until)
    }

    /// Returns the time until which no other node can serve `slot`, which this node holds.
    ///
    /// This can be known before this node may serve the slot itself. The previous owner must have given it up while
    /// holding a proof, and this node must have had a valid proof ever since.
    fn exclusive_until(&self, slot: Slot) -> Option<Moment> {
        let latest = self.latest.load();
        let proof = latest.as_deref()?;
        if !self.ownership.holds(slot) {
            return None;
        }
        let (gained, released_at) = self.ownership.takeover_times(slot);
        let is_unbroken_since_release = released_at.is_some_and(|released_at| released_at >= proof.unbroken_since);
        if is_unbroken_since_release {
            return Some(proof.until);
        }
        let is_recent_enough = proof.sent > proof.earliest_send_time(gained, released_at);
        // If a peer may have served the slot while this node had no proof, do not tell the next owner that none did.
        if is_recent_enough && !self.is_in_doubt() { Some(proof.until) } else { None }
    }

    /// Saves the current proof for slots that this node is about to lose. Later proofs will show another owner.
    pub(crate) fn save_proof_for_lost_slots(&self, is_lost: impl Fn(Slot) -> bool) {
        let Some(until) = self.latest.load().as_ref().map(|proof| proof.until) else { return };
        // A newer proof may arrive during the scan.
        let is_covered = |slot| self.exclusive_until(slot).is_some_and(|exclusive_until| exclusive_until >= until);
        let lost = Slot::all().filter(|slot| is_lost(*slot) && is_covered(*slot)).collect();
        self.ownership.slots().set_proven_until(&lost, until);
    }

    /// Saves a proof for `slots` in case a view took them away while their proven release was in transit. `until` is
    /// the expiry of the proof that this node had at `asked_at`, when it still owned them. Without it, the next owner
    /// would reject their entries and locks once the proof that came with the release has expired.
    ///
    /// This includes slots that are still held, because a view change on another thread may have saved its proofs just
    /// before the release arrived.
    pub(crate) fn save_proof_for_late_releases(&self, slots: &SlotSet, asked_at: Moment, until: Moment) {
        // Under one lock, so that a slot that a peer contests meanwhile does not get its proof back.
        let mut table = self.ownership.slots();
        let late = table.matching(slots, |entry| {
            let is_released_since = entry.proven_release.is_some_and(|release| release.received_at >= asked_at);
            is_released_since && entry.proven_until < until
        });
        table.set_proven_until(&late, until);
    }

    /// Returns the subset of `slots` that this node can release with proof that no other node has been active for them.
    /// Idempotent, because the response may be lost.
    pub(crate) fn prove_release(&self, slots: &SlotSet, now: Moment) -> SlotSet {
        if !self.uses_proofs() {
            return SlotSet::default();
        }
        self.save_proof_for_lost_slots(|slot| slots.contains(slot));
        slots.iter().filter(|slot| now < self.ownership.proven_until(*slot)).collect()
    }

    /// Returns how long the proofs of all `slots`, which this node has released, remain valid.
    pub(crate) fn proof_left(&self, slots: &SlotSet, now: Moment) -> Duration {
        let first_expiry = slots.iter().map(|slot| self.ownership.proven_until(slot)).min();
        first_expiry.map_or(Duration::ZERO, |expiry| expiry.since(now))
    }

    /// Returns the subset of `slots` whose entries in strong groups are provably current, even if a peer reports having
    /// served them too.
    pub(crate) fn exclusive_slots(&self, slots: &SlotSet) -> SlotSet {
        let now = self.cluster.now();
        slots.iter().filter(|slot| self.exclusive_until(*slot).is_some_and(|until| now < until)).collect()
    }

    /// Returns whether the previous owner of `slot` released it with a proof, and its entries are still as good as this
    /// node's own. In a group with an origin, any later gap outdates those entries. In a group without one, only a gap
    /// in which peers took over does.
    pub(crate) fn has_current_release(&self, slot: Slot, has_origin: bool) -> bool {
        let (gained, Some(released_at)) = self.ownership.takeover_times(slot) else { return false };
        let history = self.history.lock();
        if has_origin {
            return released_at >= history.gap_ended_at;
        }
        history.after_replacement.as_ref().is_none_or(|proof| proof.covers_release(gained, released_at))
    }

    /// Records that `member` has left the view. Unless it has released its slots in a drain, it may serve until its
    /// proof expires.
    pub(crate) fn note_removal(&self, member: &Member, now: Moment) {
        let has_drained = member.state == MemberState::Draining
            && !self.ownership.claims().is_claiming_from(|from| *from == *member.name);
        if !has_drained && member.name != *self.cluster.name() {
            self.history.lock().removal = Some((member.name.clone(), now));
        }
    }

    /// Returns a removed member that may still have a valid proof, and for how long.
    pub(crate) fn removed_member_with_proof(&self) -> Option<(Arc<str>, Duration)> {
        let lease = self.latest.load().as_ref()?.lease();
        let (name, removed_at) = self.history.lock().removal.clone()?;
        let left = (removed_at + lease).since(self.cluster.now());
        (!left.is_zero()).then_some((name, left))
    }

    /// Waits until no node that was removed before this one started can have a valid proof. This node may never have
    /// heard of it.
    pub(crate) async fn outwait_predecessors(&self) {
        let mut proofs = self.proofs();
        let is_unsettled = || self.latest.load().as_ref().is_some_and(|proof| self.cluster.now() < proof.settled_at);
        while !self.is_established(|| true) && is_unsettled() {
            // Cannot fail, because the node owns the sender.
            drop(proofs.changed().await);
        }
    }

    /// Returns whether this node's membership provides proofs, and none has been accepted yet.
    pub(crate) fn lacks_first_proof(&self) -> bool {
        self.uses_proofs() && self.latest.load().is_none()
    }

    /// Returns whether this node's membership provides proofs.
    pub(crate) fn uses_proofs(&self) -> bool {
        self.is_enabled.load(Ordering::Acquire)
    }

    /// Returns `None` if this node cannot prove that it owns `slot`, and so must not grant locks in it. Otherwise
    /// returns how long a removed owner could have gone on granting them: the registry's lease, or zero without a
    /// registry.
    pub(crate) fn lock_authority_lease(&self, slot: Slot) -> Option<Duration> {
        if !self.uses_proofs() {
            return Some(Duration::ZERO);
        }
        let latest = self.latest.load();
        let lease = latest.as_deref()?.lease();
        self.has_authority(slot).then_some(lease)
    }

    /// Returns a receiver that is notified on each new proof.
    pub(crate) fn proofs(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns how long this node must wait before a new registry read can prove that it alone serves `slot`.
    pub(crate) fn time_until_provable(&self, slot: Slot) -> Duration {
        let latest = self.latest.load();
        let Some(proof) = latest.as_deref() else { return Duration::ZERO };
        let (gained, released_at) = self.ownership.takeover_times(slot);
        proof.earliest_send_time(gained, released_at).since(self.cluster.now())
    }

    /// Triggers a membership refresh to obtain a new proof.
    pub(crate) fn request_proof(&self) {
        self.refresh_requested.notify_one();
    }

    /// Refreshes the membership whenever a request needs a proof.
    pub(crate) async fn refresh_proofs_on_demand(&self, membership: &dyn Membership) -> ! {
        loop {
            self.refresh_requested.notified().await;
            // A timeout is harmless, because proofs also arrive periodically.
            let _in_time = timeout(LOOK_TIME_MAX, membership.look()).await;
            sleep(REFRESH_INTERVAL_MIN).await;
        }
    }

    /// Returns how often this node lost contact with its peers or had a gap between proofs. If the count changes during
    /// an operation, its result may be stale.
    pub(crate) fn doubt_count(&self) -> u64 {
        self.cluster.contact().doubt_count() + self.proof_gap_count()
    }

    /// Returns the registry's lease, or zero without a proof.
    pub(crate) fn lease(&self) -> Duration {
        self.latest.load().as_ref().map_or(Duration::ZERO, |proof| proof.lease())
    }

    /// Returns whether the latest proof lists this node, and was requested at `time` or later.
    pub(crate) fn is_listed_since(&self, time: Moment) -> bool {
        let latest = self.latest.load();
        let Some(proof) = latest.as_deref() else { return false };
        if proof.sent < time {
            return false;
        }
        let Some(index) = proof.members.position(self.cluster.name()) else { return false };
        proof.members[index].matches_incarnation(self.cluster.identity().incarnation())
    }

    /// Returns when the latest proof expires, or [`EXPIRED`] without a proof.
    pub(crate) fn proof_expiry(&self) -> Moment {
        self.latest.load().as_ref().map_or(EXPIRED, |proof| proof.until)
    }

    /// Returns when this node was last in a gap so long that another node may have joined, waited out its quiet period
    /// and granted locks. That is the present while such a gap lasts.
    pub(crate) fn last_long_gap(&self) -> Option<Moment> {
        let now = self.cluster.now();
        let read_at = self.latest.load().as_ref().map_or(self.started_at, |proof| proof.sent);
        let is_in_long_gap = self.uses_proofs() && now.since(read_at) >= QUIET_PERIOD;
        if is_in_long_gap { Some(now) } else { self.history.lock().long_gap_ended_at }
    }

    pub(crate) fn proof_gap_count(&self) -> u64 {
        self.gaps.load(Ordering::Acquire)
    }

    /// Waits until the registry has confirmed this node's view in a read sent at `since` or later.
    pub(crate) async fn confirm_view(&self, since: Moment) {
        let mut proofs = self.proofs();
        let is_confirmed = || self.latest.load().as_ref().is_some_and(|proof| proof.sent >= since);
        while self.uses_proofs() && !is_confirmed() {
            self.request_proof();
            // Cannot fail, because the node owns the sender.
            drop(proofs.changed().await);
        }
    }

    /// Returns whether this node has yet to learn if a peer served its slots while it had no valid proof. Until then,
    /// entries of groups without an origin may be stale.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.before_gap.load().is_some()
    }

    /// Returns whether this node has had authority for all its slots at least once, or none `is_needed`.
    pub(crate) fn is_established(&self, is_needed: impl FnOnce() -> bool) -> bool {
        if self.had_full_authority.load(Ordering::Acquire) || !is_needed() {
            return true;
        }
        let view = self.cluster.view();
        let has_full_authority = view.is_serving() && view.own_slots().iter().all(|slot| self.has_authority(slot));
        if has_full_authority {
            self.had_full_authority.store(true, Ordering::Release);
        } else {
            self.refresh_requested.notify_one();
        }
        has_full_authority
    }

    /// Records that the membership provides proofs.
    pub(crate) fn enable(&self) {
        self.is_enabled.store(true, Ordering::Release);
    }

    /// Accepts a proof of the current view. If no valid proof precedes it, `on_gap` runs first. It is told whether
    /// this is the node's first proof, and returns whether entries stay in doubt.
    pub(crate) fn accept(&self, proof: Proof, on_gap: impl FnOnce(bool) -> bool) {
        let before = self.latest.load_full();
        let now = self.cluster.now();
        let Proof { members, sent, until } = proof;
        let lease = until.since(sent) * LEASE_NINTHS / 9;
        // Detect gaps by arrival time, not send time: a slow read may have executed after another node took over.
        let (unbroken_since, settled_at) = match before {
            Some(before) if now < before.until => (before.unbroken_since, before.settled_at),
            before => {
                if before.as_ref().is_some_and(|before| now.since(before.sent) >= QUIET_PERIOD) {
                    // A peer that considered this node dead may have granted its locks by now. This node would not find
                    // out if it never saw that peer's view.
                    self.ownership.slots().extend_quiet(&Slot::all().collect(), now + QUIET_PERIOD);
                }
                let long_gap_ended_at = self.last_long_gap();
                self.history.lock().long_gap_ended_at = long_gap_ended_at;
                self.history.lock().gap_ended_at = sent;
                self.gaps.fetch_add(1, Ordering::AcqRel);
                let is_first_proof = before.is_none();
                let leaves_doubt = on_gap(is_first_proof);
                // An earlier gap that is still unresolved takes precedence.
                if leaves_doubt && !self.is_in_doubt() {
                    self.before_gap.store(before);
                }
                // Another node may have taken over during the gap, and its proof may last one more lease.
                (sent, now + lease)
            }
        };
        let accepted = Arc::new(AcceptedProof { members, sent, until, unbroken_since, settled_at });
        self.history.lock().after_replacement.get_or_insert_with(|| accepted.clone());
        self.latest.store(Some(accepted));
        self.changed.send_replace(());
    }

    /// While entries are in doubt, returns the proof before the gap and the latest one.
    pub(crate) fn unresolved_gap(&self) -> Option<(Arc<AcceptedProof>, Arc<AcceptedProof>)> {
        self.before_gap.load_full().zip(self.latest.load_full())
    }

    /// Returns whether this node has had a valid proof from `earlier` until now.
    pub(crate) fn is_unbroken_since(&self, earlier: &AcceptedProof) -> bool {
        let latest = self.latest.load();
        let Some(proof) = latest.as_deref() else { return false };
        proof.unbroken_since == earlier.unbroken_since && self.cluster.now() < proof.until
    }

    /// Records that peers may have taken over in the last gap before `current`.
    pub(crate) fn note_replacement(&self, current: Arc<AcceptedProof>) {
        self.history.lock().after_replacement = Some(current);
    }

    pub(crate) fn end_doubt(&self) {
        self.before_gap.store(None);
        self.changed.send_replace(());
    }
}
