//! [`CopyHolder`]: the copies that this node holds for other owners, and the latest label that it knows for each slot.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::page::{PageWriter, fetch_large, fresh_value, store_entry};
use crate::{
    Error, ErrorKind, Key, Moment, Peer, Version,
    cluster::{Cluster, NodeRun},
    group::{cache::LocalCache, errors::unreachable_error, host::GroupHost},
    message::{
        BackupOp, BackupReply, CopyLabel, CopyPage, CopyReceipt, CopyUpdate, FoundCopies, KnownCopy, PushedEntry,
    },
    placement::{Slot, SlotSet},
    store::{Hit, MemoryStore, StoreConfig, StoreStats},
    support::{Rule, is_enabled, spawn_blocking},
};

/// The share of the capacity, in quarters, that copies may take. They normally take half, but a node that is alone in
/// its zone holds those of several others.
const COPY_QUARTERS_MAX: u64 = 3;

/// The group's own store is resized once the copies have changed by this part of the capacity.
const RESIZE_PARTS: u64 = 128;

/// After standing still for this long, this node may have been removed, and its copies given up without its knowledge.
const STALL_MAX: Duration = Duration::from_secs(2);

/// How long a copy that is of no use is kept after its last update. Its next owner normally ends it much sooner.
const USELESS_COPY_TIME: Duration = Duration::from_secs(30);

/// How many entries are examined for one page of a fetch, which takes about a millisecond.
const PAGE_EXAMINED_MAX: u32 = 8_192;

pub(crate) struct CopyHolder {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    store: MemoryStore,
    /// Locked before the store.
    ledger: Mutex<CopyLedger>,
    /// Held while old copies leave the store, so that a new copy of their slots does not begin before that.
    purging: Arc<tokio::sync::Mutex<()>>,
    /// The capacity of the group and that of its own store, as they were last set.
    capacities: Mutex<(u64, u64)>,
}

struct CopyLedger {
    /// For each slot, the highest label that this node has issued or heard of.
    labels: Box<[CopyLabel]>,
    /// For each slot, the latest term in which a node has taken it over and asked for its copy.
    takeovers: Box<[Version]>,
    /// Their slots are disjoint, so there are no more of them than slots.
    held: BTreeMap<Version, HeldCopy>,
    /// The slots of replaced copies, whose entries are still in the store.
    outdated: SlotSet,
    /// When this node was last seen running, and when it last found that it had stood still.
    seen_at: Moment,
    stalled_at: Option<Moment>,
    evictions: u64,
}

struct HeldCopy {
    label: CopyLabel,
    owner: NodeRun,
    slots: SlotSet,
    /// The slots that take no more updates, including those that are gone.
    refused: SlotSet,
    last_number: u64,
    /// A time after which the owner has still relied on this copy.
    relied_on_at: Moment,
    gap_count: u64,
}

impl CopyHolder {
    pub(super) fn new(host: &GroupHost, cache: &Arc<LocalCache>) -> Self {
        let (capacity, policy) = (cache.config().capacity_bytes, cache.config().policy);
        let hash_seed = host.cluster.with_rng(|rng| rng.u64(..));
        let ledger = CopyLedger {
            labels: Slot::all().map(|_| CopyLabel::NONE).collect(),
            takeovers: Slot::all().map(|_| Version::ZERO).collect(),
            held: BTreeMap::new(),
            outdated: SlotSet::default(),
            seen_at: cache.now(),
            stalled_at: None,
            evictions: 0,
        };
        Self {
            cluster: host.cluster.clone(),
            cache: cache.clone(),
            store: MemoryStore::new(StoreConfig {
                capacity_bytes: copy_capacity(capacity),
                policy,
                shards: None,
                hash_seed,
            }),
            ledger: Mutex::new(ledger),
            purging: Arc::default(),
            capacities: Mutex::new((capacity, capacity)),
        }
    }

    /// Handles a request from the run `from` of a peer.
    pub(crate) async fn handle(self: &Arc<Self>, from: NodeRun, op: BackupOp) -> Result<BackupReply, Error> {
        self.cluster.hear_run(&from.0, from.1);
        Ok(match op {
            BackupOp::Begin { label, slots, is_holder } => {
                // A node that was removed may not know it yet, and must not outrank its successor.
                if !self.cluster.view().peer(&from.0).is_some_and(|peer| peer.member().matches_incarnation(from.1)) {
                    return Err(unreachable_error("the owner of the copy is not a member: try again"));
                }
                self.cluster.identity().observe(label.term.max(label.id).reading())?;
                BackupReply::Receipt(self.begin(label, &slots, is_holder.then_some(from)).await?)
            }
            BackupOp::Update(update) => BackupReply::Receipt(self.update(&from.0, update).await?),
            BackupOp::Find { term, slots } => {
                self.cluster.identity().observe(term.reading())?;
                BackupReply::Found(self.find(term, &slots))
            }
            BackupOp::Fetch { label, slots, position } => {
                let (page, next) = self.page(label, &slots, position)?;
                BackupReply::Page(page, next)
            }
        })
    }

    /// Records a label of this node's own, and returns the slots for which it knows a higher one. Older copies of the
    /// other slots stay in the store until they are [tidied](Self::tidy) away.
    pub(super) fn issue(&self, label: CopyLabel, slots: &SlotSet) -> SlotSet {
        self.ledger.lock().raise(label, slots)
    }

    /// Records a label, drops the older copies of its slots, and holds the new one if there is an `owner` to hold it for.
    async fn begin(
        self: &Arc<Self>,
        label: CopyLabel,
        slots: &SlotSet,
        owner: Option<NodeRun>,
    ) -> Result<CopyReceipt, Error> {
        let purging = self.purging.clone().lock_owned().await;
        let now = self.cache.now();
        let (refused, outdated) = {
            let mut ledger = self.ledger.lock();
            let refused = ledger.raise(label, slots);
            let outdated = ledger.take_outdated(|_| false);
            if let Some(owner) = owner.filter(|_| refused != *slots) {
                ledger.held.entry(label.id).or_insert_with(|| HeldCopy {
                    label,
                    owner,
                    slots: slots.difference(&refused),
                    refused: refused.clone(),
                    last_number: 0,
                    // The owner acknowledges nothing under this label before it has the receipt.
                    relied_on_at: now,
                    gap_count: 0,
                });
            }
            (refused, outdated)
        };
        self.purge(outdated, purging).await?;
        Ok(CopyReceipt { refused, clock: self.cache.now().as_nanos(), ..CopyReceipt::default() })
    }

    /// Removes the entries of `slots`. That continues, and keeps the `guard`, if the caller cancels.
    async fn purge(self: &Arc<Self>, slots: SlotSet, guard: OwnedMutexGuard<()>) -> Result<(), Error> {
        if slots.is_empty() {
            return Ok(());
        }
        let this = self.clone();
        let purged = spawn_blocking(move || {
            this.store.drop_slots(|slot| slots.contains(slot));
            drop(guard);
        });
        purged.await.map_err(|_| unreachable_error("the older copies could not be dropped"))
    }

    async fn update(&self, from: &str, update: CopyUpdate) -> Result<CopyReceipt, Error> {
        let CopyUpdate { label, number, seen_clock, refused_count, ended, page } = update;
        let CopyPage { mut entries, mut removed, large } = page;
        if !large.is_empty() {
            let unreached = || unreachable_error("the holder of the copy can't get a large value from its owner");
            let mut values = fetch_large(&self.cache, self.cluster.link_to(from).ok_or_else(unreached)?, label, large);
            while let Some(fetched) = values.next().await {
                let (key, entry) = fetched.map_err(|_| unreached())?;
                removed.extend(entry.is_none().then_some(key));
                entries.extend(entry);
            }
        }
        let (mut ledger, now) = (self.ledger.lock(), self.cache.now());
        ledger.look(now);
        let stalled_at = ledger.stalled_at;
        let CopyLedger { held, outdated, .. } = &mut *ledger;
        let Some(copy) = held.get_mut(&label.id) else {
            return Ok(CopyReceipt { refused: Slot::all().collect(), ..CopyReceipt::default() });
        };
        if number <= copy.last_number {
            return Err(Error::timed_out("the update of a copy was on its way"));
        }
        copy.last_number = number;
        if !ended.is_empty() {
            *outdated = outdated.union(&copy.give_up(&ended));
        }
        copy.relied_on_at = copy.relied_on_at.max(Moment::from_nanos(seen_clock).min(now));
        let accepts = |copy: &HeldCopy, key| {
            let slot = self.cache.slot_of(key);
            copy.slots.contains(slot) && !copy.refused.contains(slot)
        };
        for key in removed.iter().filter(|key| accepts(copy, key)) {
            self.store.remove(key.as_bytes());
        }
        for entry in &entries {
            copy.gap_count +=
                u64::from(accepts(copy, &entry.key) && !store_entry(&self.cache, &self.store, entry, now));
        }
        Ok(CopyReceipt {
            refused: if copy.refused.len() > refused_count as usize {
                copy.refused.clone()
            } else {
                SlotSet::default()
            },
            clock: now.as_nanos(),
            is_trusted: self.is_trusted(copy, stalled_at),
            gap_count: copy.gap_count,
        })
    }

    /// Returns whether any later copy must be known to a member that is still running (K3). Otherwise:
    ///
    /// 1. The owner can't reach this node, and begins a copy on another.
    /// 2. It acknowledges a write.
    /// 3. Both crash, and this node's copy has the highest label that is left.
    ///
    /// If this node was paused and removed, the owner may have gone on without any copy.
    fn is_trusted(&self, copy: &HeldCopy, stalled_at: Option<Moment>) -> bool {
        let is_doubtful =
            stalled_at >= Some(copy.relied_on_at) || self.cluster.runs().has_lost_other(&copy.owner, copy.relied_on_at);
        !is_doubtful || !is_enabled(Rule::K3)
    }

    /// Reports the latest copies of `slots`, which a node has taken over in `term`.
    ///
    /// Their previous owner may only be paused. It must not get a write confirmed that its successor has missed, so
    /// its updates are refused from now on (K4).
    pub(super) fn find(&self, term: Version, slots: &SlotSet) -> FoundCopies {
        let mut ledger = self.ledger.lock();
        ledger.look(self.cache.now());
        if is_enabled(Rule::K4) {
            slots.for_each(|slot| ledger.takeovers[index(slot)] = term.max(ledger.takeovers[index(slot)]));
            for copy in ledger.held.values_mut().filter(|copy| copy.label.term < term) {
                copy.refused = copy.refused.union(&copy.slots.intersection(slots));
            }
        }
        let mut latest: BTreeMap<CopyLabel, SlotSet> = BTreeMap::new();
        slots.for_each(|slot| latest.entry(ledger.labels[index(slot)]).or_default().insert(slot));
        latest.remove(&CopyLabel::NONE);
        let describe = |(label, slots): (CopyLabel, SlotSet)| {
            let held = ledger.held.get(&label.id).filter(|copy| self.is_trusted(copy, ledger.stalled_at));
            let offered = held.map(|copy| copy.slots.intersection(&slots)).unwrap_or_default();
            [(slots.difference(&offered), None), (offered, held.map(|copy| copy.owner.0.clone()))]
                .map(|(slots, offered_for)| KnownCopy { label, slots, offered_for })
        };
        let copies: Vec<_> = latest.into_iter().flat_map(describe).filter(|copy| !copy.slots.is_empty()).collect();
        let (view, offers) = (self.cluster.view(), copies.iter().any(|copy| copy.offered_for.is_some()));
        let witnesses = view.members().iter().filter(|member| offers && member.weight > 0);
        let witnesses = witnesses.map(|member| (member.name.clone(), self.cluster.runs().incarnation_of(member)));
        FoundCopies { incarnation: self.cluster.identity().incarnation(), copies, witnesses: witnesses.collect() }
    }

    /// Returns the next values of `slots` in a copy, and the position after them.
    pub(super) fn page(
        &self,
        label: CopyLabel,
        slots: &SlotSet,
        position: u32,
    ) -> Result<(CopyPage, Option<u32>), Error> {
        let (mut writer, mut next, mut examined) = (PageWriter::new(&self.cache, &self.store), Some(position), 0);
        // One step of the scan yields up to half a page, and the values beyond a page cost a request each.
        while let Some(position) = next.filter(|_| !writer.is_half_full() && examined < PAGE_EXAMINED_MAX) {
            let mut keys = Vec::new();
            let visit =
                |slot, key: &[u8]| keys.extend(slots.contains(slot).then(|| Key::copy_from(key).ok()).flatten());
            let (count, end) = self.store.scan(position, self.cache.now(), visit);
            keys.iter().for_each(|key| writer.add(key));
            (next, examined) = (end, examined + count);
        }
        // Check afterwards, since a later copy of the slots may have begun at any time.
        let ledger = self.ledger.lock();
        if ledger.held.get(&label.id).is_none_or(|copy| !slots.difference(&copy.slots).is_empty()) {
            return Err(Error::new(ErrorKind::Invalid, "the copy has been replaced"));
        }
        Ok((writer.page, next))
    }

    /// Returns the value of `key` in the copy `id`, if this node holds that copy or is its owner.
    pub(in crate::group) fn peek(&self, id: Version, key: &Key) -> Option<Hit> {
        let (ledger, slot) = (self.ledger.lock(), self.cache.slot_of(key));
        let is_held = ledger.held.get(&id).is_some_and(|copy| copy.slots.contains(slot));
        let is_own = id.incarnation() == self.cluster.identity().incarnation() && ledger.labels[index(slot)].id == id;
        let store = if is_held { &self.store } else { is_own.then(|| self.cache.store())? };
        fresh_value(store, key.as_bytes(), self.cache.now())
    }

    /// Notices pauses, drops the copies that are of no use, and lets the group's own store have the room that copies
    /// leave. Call it several times a second.
    pub(super) fn tidy(self: &Arc<Self>) {
        let (now, view, stats) = (self.cache.now(), self.cluster.view(), self.store.stats());
        let mut ledger = self.ledger.lock();
        ledger.look(now);
        if std::mem::replace(&mut ledger.evictions, stats.main.evictions.capacity) < stats.main.evictions.capacity {
            ledger.held.values_mut().for_each(|copy| copy.gap_count += 1);
        }
        // A purge that is under way may be that of the same slots.
        let Ok(purging) = self.purging.clone().try_lock_owned() else { return };
        let stalled_at = ledger.stalled_at;
        // A copy waits for as long as its owner is down, because nobody may take over meanwhile.
        let is_useless = |copy: &HeldCopy| {
            let is_running = |owner: &Arc<Peer>| {
                owner.unreached_for().is_none() && self.cluster.runs().incarnation_of(owner.member()) == copy.owner.1
            };
            now.since(copy.relied_on_at) > USELESS_COPY_TIME
                && (!self.is_trusted(copy, stalled_at) || view.peer(&copy.owner.0).is_some_and(is_running))
        };
        let outdated = ledger.take_outdated(is_useless);
        drop(ledger);
        let this = self.clone();
        if outdated.is_empty() && self.capacities.try_lock().is_none_or(|last| self.new_capacities(*last).is_none()) {
            return;
        }
        let work = spawn_blocking(move || {
            if outdated.is_empty() {
                this.resize();
            } else {
                // The next call resizes, so that no value is evicted for the sake of these.
                this.store.drop_slots(|slot| outdated.contains(slot));
            }
            drop(purging);
        });
        tokio::spawn(async move {
            if work.await.is_err() {
                tracing::error!("failed to make room for the copies of other nodes' values");
            }
        });
    }

    /// Returns the capacities of the group and of its own store, if they differ enough from the `last` ones.
    fn new_capacities(&self, last: (u64, u64)) -> Option<(u64, u64)> {
        let capacity = self.cache.config().capacity_bytes;
        let own_share = capacity - self.store.stats().bytes().min(copy_capacity(capacity));
        (last.0 != capacity || last.1.abs_diff(own_share) > capacity / RESIZE_PARTS).then_some((capacity, own_share))
    }

    fn resize(&self) {
        let mut last = self.capacities.lock();
        if let Some(new @ (capacity, own_share)) = self.new_capacities(*last) {
            self.store.set_capacity(copy_capacity(capacity));
            self.cache.store().set_capacity(own_share);
            *last = new;
        }
    }

    /// Gives the room of copies to the group's own store, which is about to take their values.
    pub(super) fn hand_in(&self, entries: &[PushedEntry]) {
        for entry in entries {
            self.store.remove(entry.key.as_bytes());
        }
        self.resize();
    }

    /// Frees up to `entries_max` expired entries.
    pub(in crate::group) fn sweep(&self, now: Moment, entries_max: usize) {
        self.store.sweep(now, entries_max);
    }

    pub(super) fn store_stats(&self) -> StoreStats {
        self.store.stats()
    }

    pub(super) fn clear(&self) {
        self.ledger.lock().held.clear();
        self.store.clear();
    }
}

impl HeldCopy {
    /// Removes `slots` from the copy, and returns those that it had.
    fn give_up(&mut self, slots: &SlotSet) -> SlotSet {
        let given_up = self.slots.intersection(slots);
        (self.slots, self.refused) = (self.slots.difference(&given_up), self.refused.union(&given_up));
        given_up
    }
}

impl CopyLedger {
    fn look(&mut self, now: Moment) {
        if now.since(self.seen_at) > STALL_MAX {
            self.stalled_at = Some(now);
        }
        self.seen_at = self.seen_at.max(now);
    }

    /// Makes `label` the latest of `slots`, and returns those that have a later one or a later owner.
    fn raise(&mut self, label: CopyLabel, slots: &SlotSet) -> SlotSet {
        let is_refused = |slot: &Slot| label < self.labels[index(*slot)] || label.term < self.takeovers[index(*slot)];
        let refused: SlotSet = slots.iter().filter(is_refused).collect();
        let raised = slots.difference(&refused);
        raised.for_each(|slot| self.labels[index(slot)] = label);
        for copy in self.held.values_mut().filter(|copy| copy.label != label) {
            self.outdated = self.outdated.union(&copy.give_up(&raised));
        }
        refused
    }

    /// Forgets the copies that are empty or useless. Returns the slots whose entries the caller must purge.
    fn take_outdated(&mut self, is_useless: impl Fn(&HeldCopy) -> bool) -> SlotSet {
        let mut outdated = std::mem::take(&mut self.outdated);
        self.held.retain(|_, copy| {
            let is_kept = !copy.slots.is_empty() && !is_useless(copy);
            if !is_kept {
                outdated = outdated.union(&copy.slots);
            }
            is_kept
        });
        outdated
    }
}

fn index(slot: Slot) -> usize {
    usize::from(slot.number())
}

fn copy_capacity(capacity: u64) -> u64 {
    capacity / 4 * COPY_QUARTERS_MAX
}
