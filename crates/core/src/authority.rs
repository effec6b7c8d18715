//! [`Authority`]: whether this node may answer as owner in groups with strong consistency (rules A2 and C6).
//!
//! A proof is a read of all members that no failure of the registry can have made stale. It counts for the view that it shows, and for
//! a slot only if it was read after whoever had the slot before had stopped: that one said so with a proof of its own, or what
//! proof it could have had has run out.
//!
//! Who releases a slot has most often heard of the view that takes it away, of which no proof may have come yet. What counts then is the last
//! proof from before: whoever owns the slot by a view that it didn't show waits for as long as it counts, or for this node's release.
//!
//! A node that was without a proof for a moment may have been off the list meanwhile, and another in its place. It waits as if it had just
//! received its view. What it holds is dropped where an origin has it too; in a group without one it is in doubt until the other members have
//! said that none of them acted.
//!
//! Proofs come once a second. A request that needs one which only has to be sent has the membership looked at, so that a slot
//! that a living node released is answered for milliseconds later.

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
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    Group, Member, MemberState, Members, Membership, Moment, Node, Proof,
    claim::{SlotCall, SlotReply},
    lock::QUIET_PERIOD,
    membership::LOOK_TIME_MAX,
    placement::{Slot, SlotSet},
};

/// A registry's lease is this many ninths of the time for which a proof counts.
const LEASE_NINTHS: u32 = 10;

/// The least time between two looks at the membership that requests cause: all of them share the proof that a look brings.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// How long a member may take to say what it acted for. One that takes longer is asked again with the next proof.
const RECONCILE_TIMEOUT: Duration = Duration::from_millis(500);

/// How many members are asked that at once.
const CONCURRENT_REQUESTS_MAX: usize = 32;

/// How long what groups without an origin hold may stay in doubt after this node could answer again. A member that can't be reached for so
/// long, and is one all the same, would keep their keys from being answered for ever.
const DOUBT_TIME_MAX: Duration = Duration::from_secs(60);

/// The latest proof.
#[derive(Debug)]
struct AcceptedProof {
    members: Members,
    sent: Moment,
    until: Moment,
    /// When the first proof was sent after which there was no moment without one.
    unbroken_since: Moment,
    /// What this node had before then counts from here on: nobody who acted in its place has a proof any more.
    settled_at: Moment,
}

/// What the latest proof says.
#[derive(Default)]
pub(crate) struct Authority {
    latest: ArcSwapOption<AcceptedProof>,
    /// The membership gives proofs, so that who grants locks needs one.
    is_enabled: AtomicBool,
    /// Told at each proof.
    changed: watch::Sender<()>,
    /// Some request needs a proof that was sent from now on.
    refresh_requested: Notify,
    /// How often this node was without a proof for a moment.
    gaps: AtomicU64,
    /// The last proof before a moment without one, if what groups without an origin held then may have been overtaken.
    before_gap: ArcSwapOption<AcceptedProof>,
    /// This node has had authority for all its slots at the same time.
    had_full_authority: AtomicBool,
}

impl AcceptedProof {
    /// For how long a node that is off the list may still have a proof.
    fn lease(&self) -> Duration {
        self.until.since(self.sent) * LEASE_NINTHS / 9
    }

    /// After when a proof has to be sent to count for a slot that was gained then, and whose former owner vouched for it then.
    fn earliest_send_time(&self, (gained, released_at): (Moment, Option<Moment>)) -> Moment {
        match released_at {
            Some(released_at) if released_at >= self.unbroken_since => released_at,
            Some(released_at) => released_at.max(self.settled_at),
            None => (gained + self.lease()).max(self.settled_at),
        }
    }
}

impl Node {
    /// Whether this node has proof that it owns the slot, and that nobody else acts for it.
    pub(crate) fn has_authority(&self, slot: Slot) -> bool {
        self.authority_until(slot).is_some_and(|until| self.clock().now() < until)
    }

    /// Until when this node may act for a slot, if it may, whatever views there have been since the proof: who begins to own the slot by a later
    /// one has to wait for longer, or for this node's release.
    pub(crate) fn authority_until(&self, slot: Slot) -> Option<Moment> {
        let proven = self.authority().latest.load();
        let proven = (*proven).as_ref().filter(|_| self.ownership().holds(slot))?;
        // A proof of a view in which the slot was another's was sent before it was gained.
        (proven.sent > proven.earliest_send_time(self.ownership().takeover_times(slot))).then_some(proven.until)
    }

    /// Until when it is known that nobody else acts for a slot for which this node does. It is also known before this node may act: of a slot
    /// that came with its former owner's word, while there was no moment without a proof since.
    fn exclusive_until(&self, slot: Slot) -> Option<Moment> {
        let proven = self.authority().latest.load();
        let proven = (*proven).as_ref().filter(|_| self.ownership().holds(slot))?;
        let (gained, released_at) = self.ownership().takeover_times(slot);
        // What is in doubt here must not count elsewhere.
        let is_known = released_at.is_some_and(|released_at| released_at >= proven.unbroken_since)
            || (proven.sent > proven.earliest_send_time((gained, released_at)) && !self.is_in_doubt());
        is_known.then_some(proven.until)
    }

    /// Remembers what is known of the slots that this node is about to lose: proofs to come are of views in which they are another's.
    pub(crate) fn save_proof_for_lost_slots(&self, is_lost: impl Fn(Slot) -> bool) {
        let Some(until) = self.authority().latest.load().as_ref().map(|proven| proven.until) else { return };
        let lost = Slot::all().filter(|slot| is_lost(*slot) && self.exclusive_until(*slot) == Some(until));
        self.ownership().set_proven_until(&lost.collect(), until);
    }

    /// Those of some slots whose release counts: this node acts for them, or did until its view gave them to another, and nobody else has.
    /// It says the same if it is asked again, as the answer may get lost.
    pub(crate) fn prove_release(&self, slots: &SlotSet, now: Moment) -> SlotSet {
        if !self.uses_proofs() {
            return SlotSet::default();
        }
        self.save_proof_for_lost_slots(|slot| slots.contains(slot));
        slots.iter().filter(|slot| now < self.ownership().proven_until(*slot)).collect()
    }

    /// Those of some slots of which groups with strong consistency hold here what nobody can have overtaken, whoever says that it acted for
    /// them as well.
    pub(crate) fn exclusive_slots(&self, slots: &SlotSet) -> SlotSet {
        let now = self.clock().now();
        slots.iter().filter(|slot| self.exclusive_until(*slot).is_some_and(|until| now < until)).collect()
    }

    /// Whether this node's membership gives proofs.
    pub(crate) fn uses_proofs(&self) -> bool {
        self.authority().is_enabled.load(Ordering::Acquire)
    }

    /// Whether this node may grant locks of a slot as far as proofs go, and for how long who acted before may have had one. `None`: it
    /// may not. Without a membership that gives any, all may.
    pub(crate) fn lock_proof(&self, slot: Slot) -> Option<Duration> {
        if !self.uses_proofs() {
            return Some(Duration::ZERO);
        }
        let proven = self.authority().latest.load();
        let lease = (*proven).as_ref().map(|proven| proven.lease())?;
        self.has_authority(slot).then_some(lease)
    }

    /// Whether groups with strong consistency are answered for all that this node owns. Once they were it stays so: where the registry is
    /// away they are not, but other groups are, and no node is better than another.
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

    /// Tells of each proof.
    pub(crate) fn proofs(&self) -> watch::Receiver<()> {
        self.authority().changed.subscribe()
    }

    /// How long it takes until a proof may count for a slot that this node acts for.
    pub(crate) fn time_until_provable(&self, slot: Slot) -> Duration {
        let proven = self.authority().latest.load();
        let from = (*proven).as_ref().map(|proven| proven.earliest_send_time(self.ownership().takeover_times(slot)));
        from.unwrap_or_default().since(self.clock().now())
    }

    /// Has the membership looked at, which brings a proof.
    pub(crate) fn request_proof(&self) {
        self.authority().refresh_requested.notify_one();
    }

    /// Takes proofs as they come, for as long as the membership lasts.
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

    /// Looks at the membership when a request needs a proof.
    async fn refresh_proofs_on_demand(&self, membership: &dyn Membership) -> Infallible {
        loop {
            self.authority().refresh_requested.notified().await;
            // What a look that takes too long would have brought comes by itself.
            let _in_time = timeout(LOOK_TIME_MAX, membership.look()).await;
            sleep(REFRESH_INTERVAL_MIN).await;
        }
    }

    async fn accept_proof(&self, proof: Proof) {
        // A later view that it shows is adopted first.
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
        // By when it is taken, not by when it was sent: a read that took long may have been done after another node acted.
        let (since, settled) = match before {
            Some(before) if now < before.until => (before.unbroken_since, before.settled_at),
            before => {
                if before.as_ref().is_some_and(|before| now.since(before.sent) >= QUIET_PERIOD) {
                    // Who took this node for gone may have granted its locks from then on, and tells nobody where this one has not heard of
                    // its view.
                    self.ownership().extend_quiet(&Slot::all().collect(), now + QUIET_PERIOD);
                }
                self.handle_proof_gap(before);
                // Somebody else may have acted meanwhile, and may have a proof for as long.
                (sent, now + lease)
            }
        };
        self.authority().latest.store(Some(Arc::new(AcceptedProof {
            members,
            sent,
            until,
            unbroken_since: since,
            settled_at: settled,
        })));
        self.authority().changed.send_replace(());
    }

    /// This node had no proof for a moment. What it held before may have been overtaken.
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
        // Of two such moments the first one counts, until it is known what happened since.
        if is_in_doubt && doubted.load().is_none() {
            doubted.store(before);
        }
    }

    /// How often this node was not sure to be among the others, or had no proof of it for a moment. What began at another count may have
    /// been overtaken.
    pub(crate) fn doubt_count(&self) -> u64 {
        self.contact().doubt_count() + self.authority().gaps.load(Ordering::Acquire)
    }

    /// Whether it is not known yet if others acted in this node's place, and what groups without an origin hold may be too old.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.authority().before_gap.load().is_some()
    }

    /// Finds out about that each time that a proof comes.
    async fn resolve_proof_gaps(&self) -> Infallible {
        let mut proofs = self.proofs();
        loop {
            // The sender is a field of the node.
            drop(proofs.changed().await);
            let Authority { latest: proven, before_gap: doubted, changed, .. } = self.authority();
            let (Some(before), Some(current)) = (doubted.load_full(), proven.load_full()) else { continue };
            let requested_at = self.clock().now();
            let found = self.was_replaced_since(&before).await;
            let is_unbroken =
                |now: &AcceptedProof| now.unbroken_since == current.unbroken_since && self.clock().now() < now.until;
            if !proven.load().as_ref().is_some_and(|now| is_unbroken(now)) {
                continue;
            }
            let was_replaced = match found {
                // Until then somebody may begin to act on a proof of before.
                Some(false) if requested_at < current.settled_at => continue,
                None if requested_at < current.settled_at + DOUBT_TIME_MAX => continue,
                found => found.unwrap_or(true),
            };
            if was_replaced {
                tracing::warn!(
                    "others may have acted while this node had no proof: what groups without an origin held is dropped"
                );
                // What came with its former owner's word since then is none of it.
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
                if dropped.await.is_err() || !proven.load().as_ref().is_some_and(|now| is_unbroken(now)) {
                    continue;
                }
            }
            doubted.store(None);
            changed.send_replace(());
        }
    }

    /// Whether others may have acted for slots of this node since that proof. `None`: not all members have said it yet.
    ///
    /// Who acted is a member and has the slot, or is gone. A member that has been there all the time has not seen this node off the list, without
    /// which nobody acts in its place; so only one that came and went unseen by all of them could have.
    async fn was_replaced_since(&self, before: &AcceptedProof) -> Option<bool> {
        let (view, requested_at) = (self.view(), self.clock().now());
        let is_member = |member: &Member| {
            let index = view.members().position(&member.name);
            index.is_some_and(|index| view.members()[index].incarnation == member.incarnation)
        };
        // One that was leaving owned nothing any more.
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
        let mut replies = stream::iter(peers).map(query).buffer_unordered(CONCURRENT_REQUESTS_MAX);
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
                // They are claimed from there, and what this node held of them goes (rule W5).
                self.reconcile_later(name);
                is_known = false;
            }
        }
        is_known.then_some(false)
    }
}
