//! [`LocalBackup`] is this node's role as a backup: it holds copies, and answers the requests about them.

mod parked;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use smallvec::SmallVec;

use super::{
    ledger::{CopyLedger, CopyStage, HeldCopy},
    restore::{CopyTrust, LabelCoverage, MemberAbsences, is_cut_off, known_incarnation},
    stores::CopyStores,
    stream::apply_patch,
};
use crate::{
    Error, ErrorKind, Key, Member, Moment, Version,
    cluster::{Cluster, DepartureCause, NodeRun},
    group::{
        cache::LocalCache,
        errors::unreachable_error,
        host::GroupHost,
        moves::{
            contents::take_from,
            page::{PAGE_EXAMINED_MAX, PageWriter, fresh_value, store_entry},
        },
    },
    message::{
        AnnouncedLabel, CopyLabel, CopyReceipt, CopyStart, CopyUpdate, EntryPage, FoundCopies, HandedCopy, KnownCopy,
    },
    placement::{Slot, SlotSet},
    store::{Hit, Tier},
    support::{Rule, is_enabled, spawn_blocking},
    types::Refusal,
};

/// How long a copy that is of no use is kept after its last use. Its next owner normally ends it much sooner.
const USELESS_COPY_TIME: Duration = Duration::from_secs(30);

pub(super) struct LocalBackup {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    pub(super) stores: Arc<CopyStores>,
    /// Locked before the stores.
    state: Mutex<BackupState>,
    /// Held while outdated values are purged, so that a new copy of their slots can wait for that.
    purging: Mutex<()>,
    /// Held while the values of parked copies change stores.
    moving: Mutex<()>,
}

struct BackupState {
    ledger: CopyLedger,
    trust: CopyTrust,
    coverage: LabelCoverage,
    absences: MemberAbsences,
    /// The store's count of evictions when it was last checked.
    evictions: u64,
    /// Whether this node has told the members that it accepts no more copies (H3).
    has_retired: bool,
    /// Whether the stores were overfull when they were last checked.
    is_full: bool,
}

/// The requests of owners.
impl LocalBackup {
    pub(super) fn new(host: &GroupHost, cache: &Arc<LocalCache>) -> Self {
        let hash_seed = host.cluster.with_rng(|rng| rng.u64(..));
        let trust = CopyTrust::new(host.cluster.clone());
        Self {
            cluster: host.cluster.clone(),
            cache: cache.clone(),
            stores: Arc::new(CopyStores::new(cache, hash_seed)),
            state: Mutex::new(BackupState {
                ledger: CopyLedger::new(),
                trust,
                coverage: LabelCoverage::new(cache.now()),
                absences: MemberAbsences::default(),
                evictions: 0,
                has_retired: false,
                is_full: false,
            }),
            purging: Mutex::default(),
            moving: Mutex::default(),
        }
    }

    pub(super) async fn begin(
        self: &Arc<Self>,
        owner: NodeRun,
        label: CopyLabel,
        slots: SlotSet,
        start: CopyStart,
    ) -> Result<CopyReceipt, Error> {
        self.check_member(&owner)?;
        self.cluster.identity().observe(label.term.max(label.id).reading())?;
        let stage = if start == CopyStart::Staged { CopyStage::Staged } else { CopyStage::Live };
        let copy = HeldCopy::new(label, owner, slots.clone(), stage, self.cache.now());
        let (refused, must_purge) = {
            let mut state = self.state.lock();
            if state.has_retired {
                return Err(retired_error());
            }
            let refused = state.ledger.begin(copy, start);
            let is_held_here = start != CopyStart::Elsewhere;
            let must_purge = is_held_here && !state.ledger.outdated.is_disjoint(&slots);
            (refused, must_purge)
        };
        if must_purge {
            let this = self.clone();
            let purged = spawn_blocking(move || this.purge_outdated());
            purged.await.map_err(|_| unreachable_error("the older copies could not be dropped"))?;
        }
        Ok(CopyReceipt { refused, ..self.empty_receipt() })
    }

    /// Records the labels of `owner`, except for the slots that have a later copy or owner (K2, K4).
    pub(super) fn record_labels(&self, owner: &NodeRun, labels: Vec<AnnouncedLabel>) -> Result<CopyReceipt, Error> {
        self.check_member(owner)?;
        for AnnouncedLabel { label, .. } in &labels {
            self.cluster.identity().observe(label.term.max(label.id).reading())?;
        }
        let BackupState { ledger, has_retired, .. } = &mut *self.state.lock();
        if *has_retired {
            return Err(retired_error());
        }
        let mut refused = SlotSet::default();
        for mut announced in labels {
            let outranking = ledger.outranking(announced.label, &announced.slots);
            announced.slots.remove_all(&outranking);
            ledger.accept(&announced);
            refused.insert_all(&outranking);
        }
        Ok(CopyReceipt { refused, min_members: self.cluster.min_members() as u32, ..self.empty_receipt() })
    }

    /// A node that was removed may not know it yet, and must not outrank its successor.
    fn check_member(&self, (name, incarnation): &NodeRun) -> Result<(), Error> {
        let view = self.cluster.view();
        let is_member = view.peer(name).is_some_and(|peer| peer.member().matches_incarnation(*incarnation));
        if is_member { Ok(()) } else { Err(unreachable_error("the owner of the copy is not a member: try again")) }
    }

    pub(super) fn empty_receipt(&self) -> CopyReceipt {
        CopyReceipt { clock: self.cache.now().as_nanos(), ..CopyReceipt::default() }
    }

    /// Applies the next changes of a copy, which its owner `from` has sent.
    pub(super) fn update(&self, from: &str, mut update: CopyUpdate) -> Result<CopyReceipt, Error> {
        let mut page = std::mem::take(&mut update.page);
        let unpatched = self.apply_patches(&mut page);
        if !unpatched.is_empty() {
            return Ok(CopyReceipt { unpatched, ..self.empty_receipt() });
        }
        self.prefetch(&page);
        self.count_reads(&update.read_keys);
        let id = update.label.id;
        let now = self.cache.now();
        let BackupState { ledger, trust, is_full, .. } = &mut *self.state.lock();
        trust.notice_pause(now);
        let is_late = ledger.copy_taking_updates(id).is_some_and(|copy| update.number <= copy.last_number);
        if is_late {
            return Err(Error::timed_out("the update of a copy was on its way"));
        }
        if !update.frozen.is_empty() {
            ledger.freeze_where(&update.frozen, |copy| copy.label.id == id);
        }
        let CopyLedger { held, unmoved, .. } = ledger;
        let Some(copy) = held.iter_mut().find(|copy| copy.takes_updates_as(id)) else {
            return Ok(CopyReceipt { refused: Slot::all().collect(), ..self.empty_receipt() });
        };
        let mut pages = if update.earlier_pages == 0 { Vec::new() } else { std::mem::take(&mut copy.held_back) };
        if pages.len() != update.earlier_pages as usize {
            return Err(Error::timed_out("the earlier pages of a copy were on their way"));
        }
        copy.is_in_use |= !page.entries.is_empty();
        pages.push(page);
        // The pages of a round take effect together, when the last one arrives (K8).
        let mut gap_count = 0;
        if update.has_more {
            copy.held_back = pages;
        } else {
            copy.held_back = Vec::new();
            gap_count = self.store_pages(&pages, &copy.slots, unmoved, now);
        }
        copy.gap_count += gap_count;
        copy.is_partial = update.is_partial || gap_count > 0;
        copy.last_number = update.number;
        copy.used_at = now;
        if !is_cut_off(&self.cluster) {
            let last_receipt_at = Moment::from_nanos(update.seen_clock).min(now);
            copy.relied_on_at = copy.relied_on_at.max(last_receipt_at);
        }
        copy.avoided_zone = if update.stays_outside_zone { self.zone_of(from) } else { None };
        let has_new_refusals = copy.refused.len() > update.refused_count as usize;
        Ok(CopyReceipt {
            refused: if has_new_refusals { copy.refused.clone() } else { SlotSet::default() },
            clock: now.as_nanos(),
            is_trusted: trust.would_survive_owner(copy),
            gap_count: copy.gap_count,
            is_full: *is_full,
            ..CopyReceipt::default()
        })
    }

    /// Repeats an owner's reads, so that the values have about the same ranks here as in its store.
    fn count_reads(&self, keys: &[Key]) {
        for key in keys {
            drop(self.stores.copies.get(key.as_bytes(), self.cache.now()));
        }
    }

    fn prefetch(&self, page: &EntryPage) {
        let keys: SmallVec<_, 16> = page.entries.iter().map(|entry| entry.key.as_bytes()).collect();
        self.stores.copies.prefetch(&keys);
    }

    /// Applies the changes to keys in the `accepted` slots. Returns how many values could not be stored.
    fn store_pages(&self, pages: &[EntryPage], accepted: &SlotSet, unmoved: &SlotSet, now: Moment) -> u64 {
        let is_accepted = |key: &Key| accepted.contains(self.cache.slot_of(key));
        // The older value may still be in the group's own store, from where it would be moved over the new one.
        let remove_unmoved = |key: &Key| {
            if !unmoved.is_empty() && unmoved.contains(self.cache.slot_of(key)) {
                self.stores.own().remove_if(key.as_bytes(), |hit| hit.meta().tier == Tier::Main);
            }
        };
        let removed = pages.iter().flat_map(|page| &page.removed);
        for key in removed.filter(|key| is_accepted(key)) {
            remove_unmoved(key);
            self.stores.copies.remove(key.as_bytes());
        }
        let mut gap_count = 0;
        let entries = pages.iter().flat_map(|page| &page.entries);
        for entry in entries.filter(|entry| is_accepted(&entry.key)) {
            remove_unmoved(&entry.key);
            let is_stored = store_entry(&self.cache, &self.stores.copies, entry, now);
            if !is_stored {
                gap_count += 1;
            }
        }
        gap_count
    }

    fn zone_of(&self, name: &str) -> Option<Arc<str>> {
        let view = self.cluster.peek_view();
        let index = view.members().position(name)?;
        Some(view.members()[index].zone.clone())
    }

    /// Replaces the page's patches with the entries that they make. Returns the keys whose patches don't apply (K9).
    fn apply_patches(&self, page: &mut EntryPage) -> Vec<Key> {
        let mut unpatched = Vec::new();
        for patch in std::mem::take(&mut page.patches) {
            let held = self.stores.copies.peek(patch.key.as_bytes(), self.cache.now());
            let is_applied = held.as_ref().is_some_and(|held| held.meta().version == patch.meta.version);
            if is_applied {
                continue;
            }
            match held.and_then(|held| apply_patch(&patch, held)) {
                Some(entry) => page.entries.push(entry),
                None => unpatched.push(patch.key),
            }
        }
        unpatched
    }

    pub(super) fn note_retired(&self, run: NodeRun) {
        self.state.lock().trust.retire(run);
    }
}

/// The requests of new owners.
impl LocalBackup {
    /// Reports the latest copies of `slots`, which a node has taken over in `term`.
    ///
    /// Their previous owner may only be paused. It must not get a write confirmed that its successor has missed, so
    /// its updates are refused from now on (K4).
    pub(super) fn find(&self, term: Version, slots: &SlotSet) -> FoundCopies {
        let BackupState { ledger, trust, coverage, absences, has_retired, .. } = &mut *self.state.lock();
        let now = self.cache.now();
        trust.notice_pause(now);
        if is_enabled(Rule::K4) {
            ledger.fence(term, slots);
        }
        let mut copies = Vec::new();
        for (label, mut rest) in ledger.latest(slots) {
            for held in ledger.held.iter().filter(|copy| copy.label == label && copy.stage.can_be_continued()) {
                copies.push(KnownCopy {
                    label,
                    slots: take_from(&mut rest, &held.slots),
                    offered_for: trust.judge(held),
                    latest_ago: Some(now.since(held.relied_on_at)),
                    is_owner_gone: self.is_gone(&held.owner),
                    is_partial: held.is_partial,
                });
            }
            copies.push(KnownCopy {
                label,
                slots: rest,
                offered_for: None,
                latest_ago: None,
                is_owner_gone: false,
                is_partial: false,
            });
        }
        copies.retain(|copy| !copy.slots.is_empty());
        FoundCopies {
            incarnation: self.cluster.identity().incarnation(),
            copies,
            members: trust.members(),
            misses_no_member: absences.are_all_back(&self.cluster, trust),
            pending: SlotSet::default(),
            in_own_store: ledger.held_where(|copy| copy.stage == CopyStage::MovingToOwnStore).intersection(slots),
            announced: ledger.announced(slots),
            covered_for: if *has_retired { None } else { coverage.age(now) },
        }
    }

    /// Returns whether another process has taken the name of this run, or its port was closed when it was removed.
    fn is_gone(&self, (name, incarnation): &NodeRun) -> bool {
        let runs = self.cluster.runs();
        if let Some(member) = self.cluster.view().member(name) {
            return known_incarnation(runs.incarnation_of(member)).is_some_and(|listed| listed != *incarnation);
        }
        let member = Member { incarnation: *incarnation, ..Member::new(name.clone(), "") };
        runs.departure_cause(&member) == Some(DepartureCause::Gone)
    }

    /// Returns the next values of `slots` in a copy, and the position after them. While the values of a parked copy
    /// change stores, the page is empty and the position stays.
    pub(super) fn page(
        self: &Arc<Self>,
        label: CopyLabel,
        slots: &SlotSet,
        position: u32,
    ) -> Result<(EntryPage, Option<u32>), Error> {
        if self.start_moving(slots) {
            return Ok((EntryPage::default(), Some(position)));
        }
        let store = &self.stores.copies;
        let mut writer = PageWriter::new(&self.cache);
        let mut next = Some(position);
        let mut examined = 0;
        // One step of the scan yields up to half a page, and the values beyond a page cost another request.
        while let Some(position) = next
            && !writer.is_half_full()
            && examined < PAGE_EXAMINED_MAX
        {
            let mut keys = Vec::new();
            let (count, end) = store.scan(position, self.cache.now(), |slot, key| {
                if slots.contains(slot)
                    && let Ok(key) = Key::copy_from(key)
                {
                    keys.push(key);
                }
            });
            writer.add_ranked(store, &keys);
            next = end;
            examined += count;
        }
        // Check afterwards, since a later copy of the slots may have begun at any time.
        let mut missing = slots.clone();
        for copy in self.state.lock().ledger.held.iter_mut().filter(|copy| copy.answers_for(label.id)) {
            missing.remove_all(&copy.slots);
            copy.used_at = self.cache.now();
        }
        if missing.is_empty() { Ok((writer.page, next)) } else { Err(replaced_error()) }
    }

    /// Returns a page with the first of `keys` in a copy.
    pub(super) fn page_of_keys(&self, label: CopyLabel, keys: &[Key]) -> Result<EntryPage, Error> {
        let mut writer = PageWriter::new(&self.cache);
        for key in keys {
            writer.add(
                key,
                self.value(label.id, key)?.as_ref(),
                self.stores.copies.rank_of(key.as_bytes(), self.cache.now()),
            );
        }
        Ok(writer.page)
    }

    /// Returns the value of `key` in the copy `id`. Fails unless this node holds that copy.
    fn value(&self, id: Version, key: &Key) -> Result<Option<Hit>, Error> {
        let slot = self.cache.slot_of(key);
        let now = self.cache.now();
        let ledger = &self.state.lock().ledger;
        let has_copy = ledger.held.iter().any(|copy| copy.answers_for(id) && copy.slots.contains(slot));
        if !has_copy {
            return Err(replaced_error());
        }
        if ledger.unmoved.contains(slot)
            && let Some(hit) = fresh_value(self.stores.own(), key.as_bytes(), now)
        {
            return Ok(Some(hit));
        }
        if ledger.outdated.contains(slot) {
            // Any value in the store of copies belongs to a replaced copy.
            return Ok(None);
        }
        Ok(fresh_value(&self.stores.copies, key.as_bytes(), now))
    }

    /// Returns the copies of `slots` that this node has parked.
    pub(super) fn parked_copies(&self, slots: &SlotSet, unconfirmed: &SlotSet) -> Vec<HandedCopy> {
        let state = self.state.lock();
        let own = state.ledger.held.iter().filter(|copy| copy.owner == self.own_run());
        let parked = own.filter(|copy| !copy.is_partial && copy.stage != CopyStage::MovingToOwnStore);
        let describe = |copy: &HeldCopy| HandedCopy {
            label: copy.label,
            slots: copy.slots.intersection(slots),
            also_on: copy.also_on.clone(),
            is_unconfirmed: copy.slots.intersection(slots).difference(unconfirmed).is_empty(),
        };
        parked.map(describe).filter(|copy| !copy.slots.is_empty()).collect()
    }
}

/// What this node does with copies as an owner.
impl LocalBackup {
    fn own_run(&self) -> NodeRun {
        (self.cluster.name().clone(), self.cluster.identity().incarnation())
    }

    /// Runs `work` on the ledger.
    pub(super) fn with_ledger<T>(&self, work: impl FnOnce(&mut CopyLedger) -> T) -> T {
        work(&mut self.state.lock().ledger)
    }

    /// See [`LabelCoverage::note_members`].
    pub(super) fn note_members(&self, do_all_record: bool) {
        self.state.lock().coverage.note_members(do_all_record, self.cache.now());
    }

    pub(super) fn has_coverage(&self) -> bool {
        self.state.lock().coverage.age(self.cache.now()).is_some()
    }

    /// Turns the values of `slots` in the group's own store into a copy. The slots had no later owner before `since`.
    pub(super) fn park(&self, label: CopyLabel, slots: SlotSet, also_on: Option<Arc<str>>, since: Moment) {
        let mut copy = HeldCopy::new(label, self.own_run(), slots, CopyStage::Frozen, self.cache.now());
        copy.relied_on_at = since;
        copy.is_partial = false;
        copy.also_on = also_on;
        self.with_ledger(|ledger| ledger.add_own(copy, self.cluster.needs_quorum()));
    }

    /// Returns whether a new owner may still need one of this node's copies. The `settled` owners have said that they
    /// are not moving their copies to other backups (H3).
    pub(super) fn is_needed(&self, settled: &[Arc<str>]) -> bool {
        let ledger = &self.state.lock().ledger;
        let awaits_successor = |copy: &HeldCopy| match copy.stage {
            CopyStage::Staged => false,
            CopyStage::Live => !settled.contains(&copy.owner.0),
            CopyStage::Frozen | CopyStage::MovingToOwnStore => true,
        };
        ledger.held.iter().any(|copy| awaits_successor(copy) && ledger.is_latest(copy))
    }

    /// Stops accepting copies, unless this node holds the latest copy of a slot. Returns whether it has stopped.
    pub(super) fn try_retire(&self) -> bool {
        let BackupState { ledger, has_retired, .. } = &mut *self.state.lock();
        let has_latest_copy = ledger.held.iter().any(|copy| ledger.is_latest(copy));
        if !has_latest_copy {
            *has_retired = true;
        }
        *has_retired
    }
}

/// Housekeeping.
impl LocalBackup {
    /// Notices pauses and evictions, drops the copies that are of no use, and resizes the stores. Call it several times
    /// a second.
    pub(super) fn tidy(self: &Arc<Self>) {
        let now = self.cache.now();
        let evicted = self.stores.copies.stats().main.evictions.capacity;
        let mut state = self.state.lock();
        state.trust.notice_pause(now);
        state.absences.tidy(&self.cluster, now);
        state.is_full = self.stores.is_overfull();
        let has_evicted = evicted > state.evictions;
        state.evictions = evicted;
        if has_evicted {
            // The store does not say which copies have lost values.
            for copy in &mut state.ledger.held {
                copy.gap_count += 1;
                copy.is_partial = true;
            }
        }
        self.drop_useless_copies(&mut state, now);
        let has_outdated = !state.ledger.outdated.is_empty();
        drop(state);
        self.resume_moving();
        let has_work = has_outdated || self.stores.needs_resize();
        if has_work && !self.purging.is_locked() {
            let this = self.clone();
            run_in_background(move || {
                // In this order, no value is evicted for the sake of outdated ones.
                this.purge_outdated();
                this.stores.resize();
            });
        }
    }

    /// A copy counts as abandoned only after its owner has been seen running for a while. The time of an outage or of a
    /// pause does not count: a restarted owner answers before this node knows that it is another run.
    fn drop_useless_copies(&self, state: &mut BackupState, now: Moment) {
        let mut useless = SlotSet::default();
        for index in 0..state.ledger.held.len() {
            let copy = &state.ledger.held[index];
            let unused_for = now.since(copy.used_at);
            if unused_for <= USELESS_COPY_TIME / 2 {
                continue;
            }
            let takes_updates = copy.stage.takes_updates();
            let may_be_restored = self.may_be_restored(state, copy);
            if takes_updates && (may_be_restored || state.trust.has_paused_since(copy.used_at)) {
                state.ledger.held[index].used_at = now;
            } else if unused_for > USELESS_COPY_TIME && !may_be_restored {
                useless.insert_all(&copy.slots);
            } else if takes_updates {
                self.probe_owner(copy);
            }
        }
        if !useless.is_empty() {
            state.ledger.drop_where(&useless, |_| true);
        }
    }

    /// Finds out whether the owner of a copy that gets no updates is down. Otherwise only a request for one of its keys
    /// would show that, and an idle node would take the copy for abandoned.
    fn probe_owner(&self, copy: &HeldCopy) {
        let view = self.cluster.view();
        if let Some(owner) = view.peer(&copy.owner.0).filter(|owner| owner.unreached_for().is_none()).cloned() {
            tokio::spawn(async move { owner.check_health().await });
        }
    }

    /// Returns whether a new owner could still ask for this unused copy. It is kept for as long as its owner is down,
    /// because the takeover can come much later.
    fn may_be_restored(&self, BackupState { ledger, trust, .. }: &BackupState, copy: &HeldCopy) -> bool {
        let view = self.cluster.view();
        let (name, incarnation) = &copy.owner;
        let is_owner_running = view.peer(name).is_some_and(|owner| {
            owner.unreached_for().is_none() && self.cluster.runs().incarnation_of(owner.member()) == *incarnation
        });
        let is_abandoned = copy.stage.takes_updates() && is_owner_running;
        let may_be_proven = self.cluster.needs_quorum() || trust.judge(copy).is_some();
        !is_abandoned && may_be_proven && ledger.is_latest(copy)
    }

    /// Removes the values of replaced copies. It also waits for a purge that is under way, so it can block.
    fn purge_outdated(&self) {
        let _purging = self.purging.lock();
        let slots = self.with_ledger(|ledger| ledger.outdated.clone());
        if !slots.is_empty() {
            self.stores.copies.drop_slots(|slot| slots.contains(slot));
            self.with_ledger(|ledger| ledger.outdated = ledger.outdated.difference(&slots));
        }
    }

    pub(super) fn clear(&self) {
        self.with_ledger(|ledger| ledger.held.clear());
        self.stores.copies.clear();
    }
}

pub(super) fn run_in_background(work: impl FnOnce() + Send + 'static) {
    let work = spawn_blocking(work);
    tokio::spawn(async move {
        if work.await.is_err() {
            tracing::error!("failed to rearrange the copies of other nodes' values");
        }
    });
}

fn retired_error() -> Error {
    Refusal::Leaving.error(ErrorKind::Invalid, "this node is leaving, and accepts no more copies")
}

fn replaced_error() -> Error {
    Refusal::CopyReplaced.error(ErrorKind::Invalid, "the copy has been replaced")
}
