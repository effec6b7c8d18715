//! [`SplitMerger`] keeps the values of a group without an origin when two nodes have served a slot at once (M1).
//!
//! The slot's owner purges its values and claims the slot from the other node, which may have none of them. So it sets
//! them aside first. One of the two nodes has taken the slot over, and has a record of the keys that it has changed
//! since. The result is the other node's values with those changes on top.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    task::yield_now,
    time::{Instant, timeout_at},
};

use super::{
    cache::LocalCache,
    changes::{ChangeRecord, RECORDED_KEYS_MAX, RecordedChanges},
    copies::GroupCopies,
    host::GroupHost,
    marks::GroupMarks,
    moves::{
        GroupMoves,
        page::{store_entry, store_hit},
    },
};
use crate::{
    Key, Moment, Version,
    cluster::{Backoff, CallFailure, CallResult, Cluster, NodeRun},
    message::{ChangePage, CopyLabel, PeerEntry, SourceId, SplitPoint, call},
    ownership::SlotOwnership,
    placement::{Slot, SlotSet, SlotsBy},
    store::{EvictionRank, Hit, Hottest, Tier},
    support::{Rule, is_enabled},
};

/// How long values stay set aside if their slots are not released to this node. A claim normally ends within seconds.
pub(super) const SET_ASIDE_TIME: Duration = Duration::from_secs(60);

/// The time for one request for a page of changed keys, and for all attempts at one step. The slots' requests wait.
const PAGE_TIMEOUT: Duration = Duration::from_secs(1);
const PAGE_WAIT: Duration = Duration::from_secs(3);

/// How many entries are examined under one lock.
const SCAN_BATCH_MAX: usize = 512;

pub(crate) struct SplitMerger {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    cache: Arc<LocalCache>,
    marks: Arc<GroupMarks>,
    copies: Option<Arc<GroupCopies>>,
    moves: Arc<GroupMoves>,
    pub(crate) record: Arc<ChangeRecord>,
    set_aside: Mutex<SetAside>,
}

/// This node's side of the slots that another node has served too.
#[derive(Default)]
struct SetAside {
    slots: SlotSet,
    values: Vec<(Hit, EvictionRank)>,
    /// The labels of the copies that have confirmed this node's last writes.
    labels: SlotsBy<CopyLabel>,
    /// The labels of the complete copies from which this node has restored the slots.
    restored: SlotsBy<CopyLabel>,
    until: Moment,
}

/// The keys that the other node has changed, each with its entry unless it has been removed.
type ChangedEntries = BTreeMap<Key, Option<PeerEntry>>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Side {
    Own,
    Other,
}

/// What the other node says of its side.
#[derive(Default)]
pub(super) struct OtherSide {
    pub(super) changes: RecordedChanges,
    /// See [`ChangePage::since_view`].
    pub(super) since_view: Option<(u64, Duration)>,
    restored: Vec<(CopyLabel, SlotSet)>,
    confirming: Vec<(CopyLabel, SlotSet)>,
}

impl SplitMerger {
    /// Returns `None` for a group that needs no merge: an origin has its values, or proofs keep it to one owner.
    pub(super) fn new(
        host: &GroupHost,
        cache: &Arc<LocalCache>,
        marks: &Arc<GroupMarks>,
        copies: Option<Arc<GroupCopies>>,
        moves: &Arc<GroupMoves>,
    ) -> Option<Self> {
        let cluster = host.cluster.clone();
        if cache.has_origin() || cache.is_strong() || cluster.needs_quorum() || !cluster.uses_claims() {
            return None;
        }
        let merger = Self {
            cluster,
            ownership: host.ownership.clone(),
            cache: cache.clone(),
            marks: marks.clone(),
            copies,
            moves: moves.clone(),
            record: moves.changes.clone(),
            set_aside: Mutex::default(),
        };
        // A program may open its groups after the node has begun to serve.
        if merger.cluster.departures() == 0 {
            let unreleased = merger.ownership.slots().taken_without_release();
            merger.note_takeover(&unreleased, None);
        }
        Some(merger)
    }

    /// Begins a record for `slots`, which this node is about to serve without a release by the run `from`.
    pub(crate) fn note_takeover(&self, slots: &SlotSet, from: Option<NodeRun>) {
        // In a static list, a slot without an owner is one that this node has served before its restart.
        let may_have_other_side = from.is_some() || self.cluster.view().me().is_some_and(|me| me.incarnation != 0);
        self.restart_record(slots, from, may_have_other_side);
    }

    /// Like [`note_takeover`](Self::note_takeover), if it is unknown what has happened to `slots` before.
    pub(crate) fn note_unknown_past(&self, slots: &SlotSet) {
        self.restart_record(slots, None, false);
    }

    fn restart_record(&self, slots: &SlotSet, from: Option<NodeRun>, is_recorded: bool) {
        if slots.is_empty() {
            return;
        }
        let mut record = RecordedChanges::default();
        record.takeovers.assign(slots, Some(SplitPoint { since: self.cluster.next_version(), from, is_recorded }));
        self.record.replace(slots, &record);
        let abandoned = self.take_set_aside(slots);
        // With copies, the search for them decides whether anything is lost.
        if self.copies.is_none() {
            self.report_loss(&abandoned, &abandoned.slots);
        }
    }

    /// Called before `slots` are purged. Keeps the values of the `contested` ones, and ends the record of the others.
    pub(super) fn prepare_purge(&self, slots: &SlotSet, contested: &SlotSet) {
        // This node has no side in a slot that it has withheld since it took it over (N4).
        let unserved = self.record.own_takeovers().intersection(&self.moves.contents.withheld());
        self.set_aside(&contested.difference(&unserved));
        let ended = slots.difference(&self.set_aside.lock().slots);
        self.record.replace(&ended, &RecordedChanges::default());
    }

    fn set_aside(&self, slots: &SlotSet) {
        let mut set_aside = self.set_aside.lock();
        let slots = slots.difference(&set_aside.slots);
        if slots.is_empty() || !is_enabled(Rule::M1) {
            return;
        }
        set_aside.values.extend(entries_of(&self.cache, &slots));
        for (label, slots) in self.copies.iter().flat_map(|copies| copies.own_labels(&slots)) {
            set_aside.labels.assign(&slots, Some(label));
        }
        for (label, slots) in self.copies.iter().flat_map(|copies| copies.restored_from(&slots)) {
            set_aside.restored.assign(&slots, Some(label));
        }
        set_aside.slots.insert_all(&slots);
        set_aside.until = self.cache.now() + SET_ASIDE_TIME;
    }

    fn take_set_aside(&self, slots: &SlotSet) -> SetAside {
        let mut all = self.set_aside.lock();
        let mut taken = SetAside { slots: all.slots.intersection(slots), ..SetAside::default() };
        if !taken.slots.is_empty() {
            all.slots.remove_all(slots);
            taken.values = all.values.extract_if(.., |(hit, _)| slots.contains(hit.meta().slot)).collect();
            all.values.shrink_to_fit();
            taken.labels = take_labels(&mut all.labels, slots);
            taken.restored = take_labels(&mut all.restored, slots);
        }
        taken
    }

    pub(super) fn has_set_aside(&self) -> bool {
        !self.set_aside.lock().values.is_empty()
    }

    /// Drops the values that have been set aside for too long.
    pub(super) fn sweep(&self, now: Moment) {
        let expired = self.set_aside.try_lock().filter(|it| it.until <= now && !it.slots.is_empty());
        if let Some(expired) = expired.map(|mut set_aside| std::mem::take(&mut *set_aside)) {
            self.report_loss(&expired, &expired.slots);
        }
    }

    /// Answers [`MoveOp::Changes`](crate::message::MoveOp::Changes).
    pub(super) fn report_changes(&self, slots: &SlotSet, after: Option<&Key>) -> ChangePage {
        self.record.postpone_own_takeovers(&slots.intersection(&self.moves.contents.withheld()));
        let restored = self.copies.iter().flat_map(|copies| copies.restored_from(slots)).collect();
        let confirming = self.copies.iter().flat_map(|copies| copies.final_labels(slots)).collect();
        ChangePage { restored, confirming, ..self.record.page(slots, after) }
    }

    /// Prepares the `slots` that `from` has just released under `term`, before this node serves them. `has_changes`
    /// says whether that node has a record of them.
    pub(crate) async fn merge(&self, from: &Arc<str>, term: Version, slots: &SlotSet, has_changes: bool) {
        let mine = self.take_set_aside(slots);
        if mine.slots.is_empty() && !has_changes {
            return self.record.replace(slots, &RecordedChanges::default());
        }
        let own_changes = self.record.of(&mine.slots);
        let theirs = match ask_for_changes(&self.cluster, &self.moves, from, slots).await {
            Ok(theirs) => theirs,
            Err(error) => {
                tracing::debug!(%from, %error, "failed to get the keys that a previous owner has changed");
                self.note_unknown_past(slots);
                return self.report_loss(&mine, &mine.slots);
            }
        };
        self.record.replace(slots, &theirs.changes);
        // A side that has restored the other's last copy has all acknowledged writes of both.
        let contested = mine.slots.difference(&with_same_label(&mine.labels, &theirs.restored));
        if contested.is_empty() {
            return;
        }
        // The changes below have to be noted as writes of this arrival.
        let held = self.ownership.slots().held_since(&contested, term);
        self.moves.expect_release(from, term, &held);
        let only_mine = with_same_label(&mine.restored, &theirs.confirming).intersection(&contested);
        let kept =
            self.merge_onto_mine(from, term, &only_mine, (&mine, &own_changes), &RecordedChanges::default()).await;
        let contested = contested.difference(&kept);
        let (own_base, their_base) = self.choose_bases(&contested, &own_changes, &theirs.changes);
        let merged = self.merge_onto_mine(from, term, &own_base, (&mine, &own_changes), &theirs.changes).await;
        self.merge_onto_theirs(term, &their_base, (&mine, &own_changes));
        self.report_loss(&mine, &contested.difference(&merged).difference(&their_base));
    }

    /// Returns the slots in which the other node's changes go on top of this node's values, and those in which it is
    /// the other way round. If both have taken a slot over, the later takeover has split it.
    fn choose_bases(&self, slots: &SlotSet, own: &RecordedChanges, theirs: &RecordedChanges) -> (SlotSet, SlotSet) {
        let own = own.takeovers.within(slots).into_iter().map(|(takeover, slots)| (takeover, Side::Own, slots));
        let theirs = theirs.takeovers.within(slots).into_iter().map(|(takeover, slots)| (takeover, Side::Other, slots));
        let mut takeovers: Vec<_> = own.chain(theirs).collect();
        takeovers.sort_by_key(|(takeover, ..)| takeover.since);
        let mut on_top = SlotsBy::default();
        for (takeover, side, slots) in takeovers {
            on_top.assign(&slots, self.covers_whole_side(&takeover).then_some(side));
        }
        (on_top.union_where(|side| *side == Side::Other), on_top.union_where(|side| *side == Side::Own))
    }

    /// Returns whether the record of a takeover has all changes of its side. If the slots were taken from a node that
    /// has died since, that node may have changed them too.
    fn covers_whole_side(&self, takeover: &SplitPoint) -> bool {
        let view = self.cluster.view();
        let is_running = |(name, incarnation): &NodeRun| {
            let is_me = name == self.cluster.name() && [0, self.cluster.identity().incarnation()].contains(incarnation);
            is_me || view.peer(name).is_some_and(|peer| peer.member().matches_incarnation(*incarnation))
        };
        takeover.is_recorded && takeover.from.as_ref().is_none_or(is_running)
    }

    /// Stores this node's values of `slots` again, with the other node's changes on top. Returns the slots in which that
    /// has succeeded.
    async fn merge_onto_mine(
        &self,
        from: &str,
        term: Version,
        slots: &SlotSet,
        (mine, own_changes): (&SetAside, &RecordedChanges),
        theirs: &RecordedChanges,
    ) -> SlotSet {
        if slots.is_empty() {
            return SlotSet::default();
        }
        let Some(changed) = self.wait_for_changed_entries(from, term, slots, theirs).await else {
            return SlotSet::default();
        };
        let slots =
            store_again(&self.cache, mine.values.iter().cloned(), || self.ownership.slots().held_since(slots, term))
                .await;
        self.moves.give_up(&slots);
        self.record.replace(&slots, own_changes);
        for (key, entry) in changed {
            let slot = self.cache.slot_of(&key);
            if slots.contains(slot) {
                self.apply_change(&key, entry, split_time(theirs, slot));
                self.record.note_write(&key, slot);
            }
        }
        self.copies.iter().for_each(|copies| copies.mark_complete(&slots));
        tracing::info!(group = %self.cache.name(), slots = slots.len(), "merged the values of two sides of a split");
        slots
    }

    /// Fetches the keys that the other node has changed in `slots`, and begins new attempts for up to [`PAGE_WAIT`]. A
    /// merge follows a cut, so a connection that dates from the cut can still fail after others have begun to work.
    async fn wait_for_changed_entries(
        &self,
        from: &str,
        term: Version,
        slots: &SlotSet,
        theirs: &RecordedChanges,
    ) -> Option<ChangedEntries> {
        let deadline = Instant::now() + PAGE_WAIT;
        let mut backoff = Backoff::default();
        loop {
            match self.fetch_changed_entries(from, term, slots, theirs).await {
                Some(changed) => return Some(changed),
                None => timeout_at(deadline, backoff.wait(&self.cluster)).await.ok()?,
            }
        }
    }

    async fn fetch_changed_entries(
        &self,
        from: &str,
        term: Version,
        slots: &SlotSet,
        theirs: &RecordedChanges,
    ) -> Option<ChangedEntries> {
        // The other side's invalidations of tags and of the whole group are changes too.
        if !self.marks.exchange_with(from).await {
            return None;
        }
        let keys: Vec<_> = theirs.keys.iter().filter(|key| slots.contains(self.cache.slot_of(key))).cloned().collect();
        let mut changed: ChangedEntries = keys.iter().map(|key| (key.clone(), None)).collect();
        let add = |entries: Vec<PeerEntry>, _| {
            let fresh = entries.into_iter().filter(|entry| entry.value.is_some() && !entry.is_stale());
            changed.extend(fresh.map(|entry| (entry.key.clone(), Some(entry))));
        };
        self.moves.fetch_keys(from, SourceId::Release(term), keys, add).await.ok()?;

        // A node that has restarted has none of the keys, as if it had deleted them. But it also lacks the record.
        let missing = changed.iter().filter(|(_, entry)| entry.is_none());
        let doubtful: SlotSet = missing.map(|(key, _)| self.cache.slot_of(key)).collect();
        if doubtful.is_empty() {
            return Some(changed);
        }
        let latest = ask_for_changes(&self.cluster, &self.moves, from, &doubtful).await.ok()?.changes;
        let has_same_record = doubtful.iter().all(|slot| split_time(&latest, slot) == split_time(theirs, slot));
        has_same_record.then_some(changed)
    }

    /// Applies the other node's state of a key that it has changed after `split_at`.
    fn apply_change(&self, key: &Key, theirs: Option<PeerEntry>, split_at: Version) {
        let store = self.cache.store();
        let Some(theirs) = theirs else { return drop(store.remove(key.as_bytes())) };
        let is_wanted = match self.cache.peek_main(key) {
            Some(mine) => {
                // If both sides have only changed the ttl, the versions don't say which did so last (V3).
                let has_same_content = mine.meta().version.reading() == theirs.meta.version.reading();
                let their_expiry = theirs.meta.ttl_left.map_or(Moment::NEVER, |left| self.cache.now() + left);
                mine.meta().version < theirs.meta.version
                    || (has_same_content && mine.meta().fresh_until < their_expiry)
            }
            // An edit keeps the load start. So this side has removed a value that the other has only edited.
            None => theirs.meta.load_start >= split_at.reading(),
        };
        if is_wanted {
            store_entry(&self.cache, store, &theirs, self.cache.now());
        }
    }

    /// Stores this node's changes of `slots` again, and keeps the other node's values from replacing them.
    fn merge_onto_theirs(&self, term: Version, slots: &SlotSet, (mine, own_changes): (&SetAside, &RecordedChanges)) {
        let slots = self.ownership.slots().held_since(slots, term);
        let is_changed = |hit: &Hit| slots.contains(hit.meta().slot) && own_changes.keys.contains(hit.key());
        for (hit, rank) in mine.values.iter().filter(|(hit, _)| is_changed(hit)) {
            store_hit(self.cache.store(), hit, Some(*rank), self.cache.now());
        }
        for key in own_changes.keys.iter().filter(|key| slots.contains(self.cache.slot_of(key))) {
            self.moves.note_write(key, self.cache.slot_of(key));
        }
    }

    /// Reports those of `slots` in which `dropped` has values.
    fn report_loss(&self, dropped: &SetAside, slots: &SlotSet) {
        let lost: SlotSet = dropped.values.iter().map(|(hit, _)| hit.meta().slot).collect();
        let lost = lost.intersection(slots);
        if lost.is_empty() {
            return;
        }
        self.copies.iter().for_each(|copies| copies.count_lost(&lost));
        if self.cache.is_reproducible() {
            return;
        }
        tracing::error!(
            group = %self.cache.name(),
            slots = lost.len(),
            "values may be lost, because another node has served their slots too, and it is unknown which keys it has \
             changed: set min_members"
        );
    }
}

pub(super) async fn ask_for_changes(
    cluster: &Cluster,
    moves: &GroupMoves,
    from: &str,
    slots: &SlotSet,
) -> CallResult<OtherSide> {
    let mut side = OtherSide::default();
    loop {
        let call = call::changes(moves.peer_name(), slots.clone(), side.changes.keys.last().cloned());
        let deadline = Instant::now() + PAGE_WAIT;
        let page = cluster.ask_until(from, call, PAGE_TIMEOUT, deadline).await?;
        let known = side.changes.keys.len();
        side.changes.keys.extend(page.keys);
        if !page.has_more {
            // A record may have been dropped between two pages, so only the last one counts.
            for (takeover, slots) in page.takeovers {
                side.changes.takeovers.assign(&slots, Some(takeover));
            }
            return Ok(OtherSide {
                restored: page.restored,
                confirming: page.confirming,
                since_view: page.since_view,
                ..side
            });
        }
        if side.changes.keys.len() == known || side.changes.keys.len() > RECORDED_KEYS_MAX {
            return Err(CallFailure::malformed("the list of changed keys does not end"));
        }
    }
}

/// Returns this node's own entries of `slots`.
pub(super) fn entries_of(cache: &LocalCache, slots: &SlotSet) -> Vec<(Hit, EvictionRank)> {
    let mut scan = Hottest::in_any_order();
    let mut entries = Vec::new();
    while !scan.is_at_end() {
        let found = cache.store().next_ranked(&mut scan, SCAN_BATCH_MAX, cache.now(), |slot| slots.contains(slot));
        entries.extend(found.into_iter().filter(|(hit, _)| hit.meta().tier == Tier::Main));
    }
    entries
}

/// Stores those of `entries` whose slots are `still_held`, and returns these slots.
pub(super) async fn store_again(
    cache: &LocalCache,
    entries: impl Iterator<Item = (Hit, EvictionRank)>,
    still_held: impl Fn() -> SlotSet,
) -> SlotSet {
    let slots = still_held();
    for (index, (hit, rank)) in entries.enumerate() {
        if slots.contains(hit.meta().slot) {
            store_hit(cache.store(), &hit, Some(rank), cache.now());
        }
        if index % SCAN_BATCH_MAX == SCAN_BATCH_MAX - 1 {
            yield_now().await;
        }
    }
    // A slot may have been purged again meanwhile, before some of its values were stored.
    let kept = still_held();
    cache.drop_slots(&slots.difference(&kept));
    kept
}

fn take_labels(all: &mut SlotsBy<CopyLabel>, slots: &SlotSet) -> SlotsBy<CopyLabel> {
    let mut taken = SlotsBy::default();
    for (label, slots) in all.within(slots) {
        taken.assign(&slots, Some(label));
    }
    all.assign(slots, None);
    taken
}

/// Returns the slots for which both sides name the same copy.
fn with_same_label(mine: &SlotsBy<CopyLabel>, theirs: &[(CopyLabel, SlotSet)]) -> SlotSet {
    let same = theirs.iter().filter_map(|(label, slots)| Some(mine.get(label)?.intersection(slots)));
    same.fold(SlotSet::default(), |all, slots| all.union(&slots))
}

fn split_time(changes: &RecordedChanges, slot: Slot) -> Version {
    let takeover = changes.takeovers.iter().find(|(_, slots)| slots.contains(slot));
    takeover.map_or(Version::ZERO, |(takeover, _)| takeover.since)
}
