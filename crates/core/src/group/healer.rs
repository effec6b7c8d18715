//! [`SplitHealer`] keeps the cache of a group with an origin when a node returns after serving on its own (M2).
//!
//! That node has taken over every slot, so any entry of the other nodes may be outdated. But it has recorded the keys
//! that it has changed. An owner therefore sets its entries aside, and stores all but those keys again once it has its
//! slots back. If anything is in doubt it stores none, because the origin has them all.

use std::{collections::BTreeSet, future::ready, sync::Arc, time::Duration};

use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::{
    cache::LocalCache,
    changes::RecordedChanges,
    host::GroupHost,
    journal::GroupJournal,
    marks::GroupMarks,
    merge::{SET_ASIDE_TIME, ask_for_changes, entries_of, store_again},
    moves::GroupMoves,
};
use crate::{
    Key, MemberState, Members, Moment, Version, View,
    cluster::{Cluster, NEVER_LISTED, NodeRun},
    message::{ChangePage, SplitPoint, TIMEOUT_MAX, call},
    ownership::{PurgeExemptions, Rival, SlotOwnership},
    placement::{Slot, SlotSet},
    store::{EvictionRank, Hit},
    support::{Rule, is_enabled},
    types::HybridTime,
};

/// A node that is cut off removes its peers one after the other. Departures within this time belong to one split.
const SPLIT_TIME: Duration = Duration::from_secs(30);

/// Requests wait while entries are stored again. Those that are left after this time are dropped.
const RESTORE_TIME_MAX: Duration = Duration::from_secs(2);

type RankedEntry = (Hit, EvictionRank);

pub(crate) struct SplitHealer {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    cache: Arc<LocalCache>,
    journal: Arc<GroupJournal>,
    marks: Arc<GroupMarks>,
    moves: Arc<GroupMoves>,
    /// Locked before the record of changes.
    record_start: Mutex<Option<RecordStart>>,
    spared: Mutex<Option<SparedEntries>>,
}

/// The view under which this node began to record its changes. It held no other member's slots then.
struct RecordStart {
    members: Members,
    digest: u64,
    at: Moment,
}

/// What this node has saved from the purges for one peer, under the present view.
struct SparedEntries {
    peer: Arc<str>,
    entries: Vec<RankedEntry>,
    /// The slots whose entries are checked against the peer's record. Any other reason for a purge removes a slot.
    checked: SlotSet,
    /// The slots whose takeover the peer has announced. A further announcement may be newer than its record.
    announced: SlotSet,
    until: Moment,
}

/// The side of the node that may be cut off. Every node plays it, because none can tell a cut from a peer's crash.
impl SplitHealer {
    /// Returns `None` for a group without an origin, and for one that a quorum or proofs keep to one owner.
    pub(super) fn new(
        host: &GroupHost,
        cache: &Arc<LocalCache>,
        journal: &Arc<GroupJournal>,
        marks: &Arc<GroupMarks>,
        moves: &Arc<GroupMoves>,
    ) -> Option<Self> {
        let can_split = !cache.is_strong() && !host.cluster.needs_quorum() && host.cluster.uses_claims();
        (cache.has_origin() && can_split && is_enabled(Rule::M2)).then(|| Self {
            cluster: host.cluster.clone(),
            ownership: host.ownership.clone(),
            cache: cache.clone(),
            journal: journal.clone(),
            marks: marks.clone(),
            moves: moves.clone(),
            record_start: Mutex::default(),
            spared: Mutex::default(),
        })
    }

    /// Begins or ends the record of changes. Call it before any slot moves under the `new` view.
    pub(crate) fn change_view(&self, old: &View, new: &View) {
        *self.spared.lock() = None;
        let all = || Slot::all().collect::<SlotSet>();
        let now = self.cluster.now();
        let mut start = self.record_start.lock();
        let has_lost_member = old.members().iter().any(|it| it.state == MemberState::Serving && !new.lists(&it.name));
        let is_same_split = start.as_ref().is_some_and(|it| it.digest != old.digest() && now < it.at + SPLIT_TIME);
        if has_lost_member && !is_same_split && self.holds_only_slots_of(old) {
            let point = SplitPoint { since: self.cluster.next_version(), from: None, is_recorded: true };
            let mut record = RecordedChanges::default();
            record.takeovers.assign(&all(), Some(point));
            self.moves.changes.replace(&all(), &record);
            *start = Some(RecordStart { members: old.members().clone(), digest: old.digest(), at: now });
        }
        // A node that the other side does not know could change keys here, and die before they meet.
        let has_newcomer = |start: &mut RecordStart| {
            new.members().iter().any(|it| start.members.position_of_run(&it.name, it.incarnation).is_none())
        };
        if start.take_if(has_newcomer).is_some() {
            self.moves.changes.replace(&all(), &RecordedChanges::default());
        }
    }

    /// Otherwise a new record would lack changes that the slots' owners have yet to ask for.
    fn holds_only_slots_of(&self, view: &View) -> bool {
        let (held, in_transit) = self.ownership.claims().held_and_in_transit(self.cluster.now());
        held.difference(view.own_slots()).is_empty() && in_transit.is_empty()
    }

    /// Ends the record of `slots`, which a peer has released to this node. It lacks that peer's changes.
    pub(super) fn note_release(&self, slots: &SlotSet) {
        self.moves.changes.replace(slots, &RecordedChanges::default());
    }

    pub(super) fn report_changes(
        &self,
        (name, incarnation): &NodeRun,
        slots: &SlotSet,
        after: Option<&Key>,
    ) -> ChangePage {
        let now = self.cluster.now();
        let member_for = self.cluster.known_members().member_for(name, *incarnation, now);
        // Static lists may differ, and a node that has never listed the owner has served its slots too.
        let member_for = member_for.filter(|time| *time != NEVER_LISTED);
        let start = self.record_start.lock();
        let since_view = start.as_ref().map(|start| (start.digest, now.since(start.at)));
        ChangePage { since_view, member_for, ..self.moves.changes.page(slots, after) }
    }
}

/// The owner's side.
impl SplitHealer {
    /// Called before `slots` are purged. Returns those that still have to be.
    pub(super) fn prepare_purge(&self, slots: &SlotSet, kept: &PurgeExemptions) -> SlotSet {
        let mut purged = slots.clone();
        if let Some(spared) = &mut *self.spared.lock() {
            if matches!(&kept.rival, Some(Rival::Announced(peer)) if *peer == spared.peer) {
                purged.remove_all(&spared.checked.difference(&spared.announced));
                spared.announced.insert_all(slots);
            }
            spared.checked.remove_all(&purged);
        }
        if let Some(Rival::Returned { peer, outdated }) = &kept.rival {
            self.discard(slots);
            self.set_aside(peer, &kept.contested.union(&kept.intact).intersection(slots).difference(outdated));
        }
        purged
    }

    fn set_aside(&self, peer: &Arc<str>, slots: &SlotSet) {
        // The end of a write or a flush may drop its key's entry, and would not find it here.
        let being_written = BTreeSet::from_iter(self.cache.loads().committing_keys(|_| true));
        let is_settled = |key: Key| !being_written.contains(&key) && self.journal.newest_version(&key).is_none();
        let mut entries = entries_of(&self.cache, slots);
        entries.retain(|(hit, _)| Key::copy_from(hit.key()).is_ok_and(is_settled));

        let until = self.cache.now() + SET_ASIDE_TIME;
        match &mut *self.spared.lock() {
            Some(spared) if spared.peer == *peer => {
                spared.entries.append(&mut entries);
                spared.until = until;
            }
            other => {
                *other = Some(SparedEntries {
                    peer: peer.clone(),
                    entries,
                    checked: SlotSet::default(),
                    announced: SlotSet::default(),
                    until,
                });
            }
        }
    }

    /// Drops what was set aside of `slots`.
    pub(crate) fn discard(&self, slots: &SlotSet) {
        self.take(slots);
    }

    /// Removes the entries of `slots`, and returns them with the peer for which they were set aside.
    fn take(&self, slots: &SlotSet) -> Option<(Arc<str>, Vec<RankedEntry>)> {
        let mut spared = self.spared.lock();
        let SparedEntries { peer, entries, .. } = spared.as_mut()?;
        let taken: Vec<_> = entries.extract_if(.., |(hit, _)| slots.contains(hit.meta().slot)).collect();
        entries.shrink_to_fit();
        (!taken.is_empty()).then(|| (peer.clone(), taken))
    }

    /// Stores the entries of `slots` again that `peer` has not changed. This node must hold the slots under `term`, and
    /// must not accept writes of them yet.
    pub(super) async fn restore(&self, peer: &str, term: Version, slots: &SlotSet) {
        let Some((_, entries)) = self.take(slots).filter(|(rival, _)| **rival == *peer) else { return };
        if let Some(spared) = &mut *self.spared.lock() {
            spared.checked.insert_all(slots);
        }
        let (group, deadline) = (self.cache.name(), Instant::now() + RESTORE_TIME_MAX);
        let changes = timeout_at(deadline, self.changes_of(peer, slots)).await.ok().flatten().unwrap_or_default();
        let Some((split, recorded)) = changes.takeovers.iter().find(|(point, _)| point.is_recorded) else {
            return tracing::info!(%group, peer, "reloading entries, because it is unknown which have changed");
        };

        let store = self.cache.store();
        let is_current = |(hit, _): &RankedEntry| {
            // The peer could not read this node's clock (T1), so its marks count against later loads too.
            let is_marked = store.is_invalidated(hit.key(), hit.clone().into_value().as_ref(), split.since.reading());
            let was_reloaded = store.peek(hit.key(), self.cache.now()).is_some();
            !is_marked && !was_reloaded && !changes.keys.contains(hit.key())
        };
        let current = entries.into_iter().take_while(|_| Instant::now() < deadline).filter(is_current);
        let restored = store_again(&self.cache, current, || self.still_checked(recorded, term)).await;
        tracing::info!(%group, peer, slots = restored.len(), "kept the entries that a returning node has not changed");
    }

    /// Returns those of `slots` that have neither moved nor been purged since their check began.
    fn still_checked(&self, slots: &SlotSet, term: Version) -> SlotSet {
        let checked = self.spared.lock().as_ref().map(|spared| spared.checked.intersection(slots)).unwrap_or_default();
        checked.iter().filter(|slot| self.ownership.held_term(*slot) == Some(term)).collect()
    }

    /// Gets the marks and the changed keys of `peer`. Returns `None` if its side may have changed more.
    async fn changes_of(&self, peer: &str, slots: &SlotSet) -> Option<RecordedChanges> {
        let side = ask_for_changes(&self.cluster, &self.moves, peer, slots).await.ok()?;
        let (_, absence) = side.since_view.filter(|(digest, _)| *digest == self.cluster.view().digest())?;
        // All marks may be too many to wait for. An invalidation that the peer has acknowledged on its own began at
        // most one timeout before the split, and the others follow with the usual exchange (T2).
        let split_at = side.changes.takeovers.iter().map(|(point, _)| point.since.reading()).min()?;
        let since = HybridTime::before(split_at.wall_ms(), TIMEOUT_MAX);
        let is_complete =
            self.has_kept_all_but(peer, absence).await && self.marks.exchange_recent_with(peer, since).await;
        is_complete.then_some(side.changes)
    }

    /// Returns whether this node and all its other peers have listed each other while `returned` was away. A node that
    /// was paused has seen nobody leave, so the peers must say so too.
    async fn has_kept_all_but(&self, returned: &str, absence: Duration) -> bool {
        let mut others = self.cluster.view().peer_names();
        others.retain(|name| **name != *returned);
        let call = call::changes(self.moves.peer_name(), SlotSet::default(), None);
        let replies = self.cluster.ask_all(others, call, RESTORE_TIME_MAX);
        replies
            .all(|(name, reply)| {
                let has_listed_me = reply.is_ok_and(|page| page.member_for >= Some(absence));
                ready(has_listed_me && self.cluster.has_listed_for(&name, absence))
            })
            .await
    }

    pub(super) fn sweep(&self, now: Moment) {
        self.spared.lock().take_if(|spared| spared.until <= now);
    }
}
