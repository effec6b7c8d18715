//! Fills the store with the values of slots that this node has acquired (K6).
//!
//! The values always come from a current copy. After a release, the previous owner names it. Otherwise the members are
//! searched for it (`restore/`). Requests don't wait for the whole copy: a miss reads its key from there.

use std::{sync::Arc, time::Duration};

use futures_util::StreamExt;
use tokio::{
    task::yield_now,
    time::{Instant, sleep, timeout},
};

use super::{
    CopyParts,
    backup::run_in_background,
    contents::{ArrivalId, CopySource, KeyLocation},
    keeps_no_copies,
    ledger::{CopyStage, HeldCopy},
    mismatch_error,
    page::{PAGE_TIMEOUT, fetch_large, read_large, store_entry},
    restore::{CopyWait, RETURN_WAIT, UsableCopy, find_copies, find_substitutes, is_served_elsewhere},
};
use crate::{
    Error, ErrorKind, Excerpt, Key, Peer, Version,
    group::errors::unreachable_error,
    message::{BackupOp, BackupReply, CopyLabel, CopyPage, HandedCopy, PeerError, PushedEntry},
    placement::{Slot, SlotSet},
    stats::Direction,
    store::{EvictionRank, Policy},
};

/// The delay before a member is asked again.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// How long a copy is waited for while none of its backups sends anything. A silent member is removed sooner.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// How long a backup has to send one key. Another backup may have it too. It doubles with each further attempt.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a fill goes on without any page while its backup is still a member. A congested link can stall for seconds,
/// although the copy behind it is intact.
const LISTED_BACKUP_WAIT: Duration = Duration::from_secs(600);

/// Quick repeats would add to the congestion, so the timeout of a page doubles after each failure, up to this limit.
const SLOW_PAGE_TIMEOUT_MAX: Duration = Duration::from_secs(32);

/// How the values of an arrival are counted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Handoff,
    Restore,
    /// A restore of a copy that had not filled yet.
    PartialRestore,
}

/// What a node says of the slots that it has released.
enum ReleaserReply {
    /// The slots that these don't cover have to be searched for.
    Copies(Vec<HandedCopy>),
    /// It runs an older build or keeps no copies, and pushes the values instead (H1).
    Pushes,
}

/// Where the next page from a backup starts. Each backup has the keys in an order of its own.
#[derive(Clone, Copy)]
struct CopyCursor<'a> {
    backup: &'a Arc<str>,
    position: u32,
}

/// Begins to fill the slots that this node has acquired since the last call.
pub(super) fn start_arrivals(parts: &Arc<CopyParts>) {
    let absent = parts.ownership.claims().ready_for_values().difference(&parts.contents.present());
    if absent.is_empty() {
        return;
    }
    let acquisitions = parts.ownership.claims().acquisitions(&absent);
    for ((term, releaser), slots) in acquisitions {
        let id = parts.contents.begin_arrival(&slots);
        // A purge ends only the arrivals that have begun. Check again for a purge that came just before this one.
        let clean = parts.ownership.claims().ready_for_values();
        let kept = parts.ownership.slots().held_since(&slots.intersection(&clean), term);
        parts.contents.end(&slots.difference(&kept), |key| parts.cache.slot_of(key), |_| {});
        parts.history.lock().forget_earlier_tenure(&slots);
        tokio::spawn(receive(parts.clone(), id, term, releaser));
    }
}

/// Finds the copies of an arrival's slots, and starts to fetch them. A slot without a usable copy starts empty.
async fn receive(parts: Arc<CopyParts>, id: ArrivalId, term: Version, releaser: Option<Arc<str>>) {
    // A slot that returns before another node has served it may still have its sealed values in the store. Wait
    // until all of them have moved to the store of copies.
    while parts.backup.start_moving(&parts.contents.arriving(id)) {
        sleep(RETRY_BACKOFF).await;
    }
    if let Some(releaser) = releaser {
        match parts.ask_releaser(id, term, &releaser).await {
            ReleaserReply::Pushes => {
                let slots = parts.contents.arriving(id);
                parts.history.lock().note_pushed(&slots);
                parts.end_arrival(id);
                return;
            }
            ReleaserReply::Copies(copies) => {
                for HandedCopy { label, slots, also_on } in copies {
                    // The releaser's values may have to change stores first, so it comes last.
                    let backups = also_on.into_iter().chain([releaser.clone()]).collect();
                    parts.start_fill(id, &slots, CopySource { label, backups }, Purpose::Handoff);
                }
            }
        }
    }
    let restore = |copy: UsableCopy| {
        let purpose = if copy.lacks_values { Purpose::PartialRestore } else { Purpose::Restore };
        parts.start_fill(id, &copy.slots, copy.source, purpose);
    };
    let had_values = find_copies(&parts, id, term, restore).await;
    if !had_values.is_disjoint(&parts.contents.arriving(id)) {
        parts.check_not_replaced().await;
    }
    // Each fill has taken its slots out of the arrival, so the remaining ones have no copy.
    let empty = parts.contents.arriving(id);
    let dropped = parts.history.lock().take_dropped(&empty);
    let lost = had_values.union(&dropped).intersection(&empty);
    parts.report_loss(&lost, "no current copy of them is left, since several nodes have failed or were cut off");
    parts.end_arrival(id);
}

impl CopyParts {
    pub(super) fn end_arrival(&self, id: ArrivalId) -> SlotSet {
        let slots = self.contents.end_arrival(id, |key| self.cache.slot_of(key));
        self.history.lock().take_dropped(&slots);
        slots
    }

    /// Called before values are given up. If this node was paused or cut off, they may be safe on a node that has replaced
    /// it. That ends their arrival here (A1, Q3).
    async fn check_not_replaced(&self) {
        self.gate.wait_for_quorum().await;
        self.gate.confirm_membership().await;
    }

    async fn ask_releaser(&self, id: ArrivalId, term: Version, releaser: &str) -> ReleaserReply {
        let until = Instant::now() + SILENCE_MAX;
        loop {
            let slots = self.contents.arriving(id);
            if slots.is_empty() || until <= Instant::now() {
                return ReleaserReply::Copies(Vec::new());
            }
            match self.call(releaser, BackupOp::Locate { term, slots }, PAGE_TIMEOUT).await {
                Ok(BackupReply::Handed(copies)) => return ReleaserReply::Copies(copies),
                Err(PeerError::Remote(error)) if error.is_invalid() => return ReleaserReply::Pushes,
                Err(PeerError::Remote(error)) if error.kind() == ErrorKind::UnknownGroup => {
                    return ReleaserReply::Copies(Vec::new());
                }
                // It still waits for its last writes, or for the values themselves.
                Err(PeerError::Remote(_)) => {}
                // A search would cut off those writes, so it is only for a releaser that has failed.
                Ok(_) | Err(_) if self.has_failed(releaser) => return ReleaserReply::Copies(Vec::new()),
                Ok(_) | Err(_) => {}
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Returns whether a node has left the view, or can't be reached.
    fn has_failed(&self, name: &str) -> bool {
        let view = self.cluster.view();
        let Some(peer) = view.peer(name) else { return true };
        peer.refuses_connections() || peer.unreached_for().is_some()
    }

    fn start_fill(self: &Arc<Self>, id: ArrivalId, slots: &SlotSet, mut source: CopySource, purpose: Purpose) {
        let latest_version = source.label.term.max(source.label.id);
        if self.cluster.identity().observe(latest_version.reading()).is_err() {
            return;
        }
        // If this node is one of the backups, it comes first.
        source.backups.sort_by_key(|backup| backup != self.cluster.name());
        let source = Arc::new(source);
        let id = self.contents.set_source(id, slots, source.clone());
        // An older or staged copy here would only take the room of the values that arrive.
        let slots = self.contents.arriving(id);
        let is_useless = |copy: &HeldCopy| copy.label < source.label || copy.stage == CopyStage::Staged;
        self.backup.with_ledger(|ledger| ledger.drop_where(&slots, is_useless));
        if purpose == Purpose::Restore {
            self.history.lock().note_restored(&slots, source.label);
        }
        tokio::spawn(self.clone().fill(id, source, purpose));
    }

    /// Stores the values of a copy, and then marks its slots as complete.
    async fn fill(self: Arc<Self>, id: ArrivalId, source: Arc<CopySource>, purpose: Purpose) {
        let extra_capacity = self.backup.stores.make_room_for_move();
        // This node may hold the copy without being a source, for example with gaps. It has no room for both.
        let mut moved = SlotSet::default();
        self.contents.with_arriving(id, |slots| {
            moved = self.backup.with_ledger(|ledger| ledger.begin_move_to_own_store(slots, source.label));
        });
        let fetched = self.fetch_from_any(id, &source, &moved).await;
        // A local copy can be stored before the sender has run. It would then find complete slots without a copy, and
        // begin an empty one whose label ends the complete copy on the previous owner.
        self.contents.wait_until_planned(id).await;
        if fetched.is_none() {
            self.check_not_replaced().await;
        }
        let slots = self.cache.slots_in_use(&self.contents.arriving(id));
        match (fetched, purpose) {
            _ if slots.is_empty() => {}
            (None, _) => self.report_loss(&slots, "the members that held their copy have failed"),
            (Some(values), Purpose::Handoff) => self.cache.stats().handoffs.of(Direction::In).add(values),
            (Some(values), Purpose::Restore | Purpose::PartialRestore) => {
                self.restored_slots.add(slots.len() as u64);
                self.restored_values.add(values);
                let group = self.cache.name();
                tracing::info!(%group, slots = slots.len(), values, "restored values from their copies");
                if purpose == Purpose::PartialRestore {
                    self.report_loss(&slots, "their owner has failed while their copy was incomplete");
                }
            }
        }
        self.end_arrival(id);
        let has_stored_values = fetched.is_some_and(|values| values > 0);
        if has_stored_values && self.backup.stores.may_evict_soon() {
            // The store shrinks again only afterwards, and then evicts the oldest values.
            run_in_background(move || {
                self.cache.store().sort_puts_by_age(self.cache.now());
                drop(extra_capacity);
            });
        }
    }

    /// Returns how many values were stored, or `None` if no backup has sent them all.
    async fn fetch_from_any(self: &Arc<Self>, id: ArrivalId, source: &CopySource, moved: &SlotSet) -> Option<u64> {
        let names = source.backups.iter();
        let mut cursors: Vec<_> = names.map(|backup| CopyCursor { backup, position: 0 }).collect();
        let mut stored = 0;
        let mut timeout = PAGE_TIMEOUT;
        let mut advanced_at = Instant::now();
        let mut wait = CopyWait::new(self, id);
        // Without a quorum, a backup that is cut off serves the slots itself, and the two sides merge later (M1).
        let awaits_removed_backups = self.cluster.needs_quorum();
        while !wait.has_lasted(if awaits_removed_backups { RETURN_WAIT } else { SILENCE_MAX }) {
            let slots = self.contents.arriving(id);
            if slots.is_empty() {
                return None;
            }
            let Some(&CopyCursor { backup, position }) = cursors.first() else {
                if !self.switch_to_substitutes(id, source).await {
                    return None;
                }
                wait.back_off().await;
                continue;
            };
            match self.fetch_page(backup, source.label, slots, position, timeout).await {
                // The backup is still moving the values to its store of copies.
                Ok((_, Some(next))) if next == position => {
                    wait.note_progress();
                    sleep(RETRY_BACKOFF).await;
                }
                Ok((entries, next)) => {
                    stored += self.store_page(id, &entries, moved);
                    let Some(next) = next else { return Some(stored) };
                    cursors[0].position = next;
                    advanced_at = Instant::now();
                    wait.note_progress();
                    yield_now().await;
                }
                Err(error) if self.may_be_slow(backup, &error) && advanced_at.elapsed() < LISTED_BACKUP_WAIT => {
                    tracing::debug!(backup = %Excerpt(backup), %error, "a page of a copy is late");
                    timeout = SLOW_PAGE_TIMEOUT_MAX.min(2 * timeout);
                    cursors.rotate_left(1);
                    wait.note_progress();
                    sleep(RETRY_BACKOFF).await;
                }
                Err(error) => {
                    tracing::debug!(backup = %Excerpt(backup), %error, "failed to fetch a copy");
                    let failed = cursors.remove(0);
                    let may_return = awaits_removed_backups || self.cluster.view().lists(backup);
                    if may_return && !keeps_no_copies(&error) {
                        cursors.push(failed);
                    }
                    if wait.refuses_requests() {
                        self.switch_to_substitutes(id, source).await;
                    }
                    wait.back_off().await;
                }
            }
        }
        None
    }

    /// Returns whether nothing shows that a backup or its copy is gone.
    fn may_be_slow(&self, backup: &str, error: &PeerError) -> bool {
        let is_running = self.cluster.view().peer(backup).is_some_and(|peer| !peer.refuses_connections());
        is_running && !keeps_no_copies(error)
    }

    /// Starts other fills for the slots that have a substitute for the `failed` copy (K10). Returns whether it is worth
    /// looking again.
    async fn switch_to_substitutes(self: &Arc<Self>, id: ArrivalId, failed: &CopySource) -> bool {
        if !self.cluster.needs_quorum() {
            // A node that has replaced this one has ended the copy, and has its values. Reconciliation claims the slots
            // from it (W5). Had they started empty here, the merge would take this side for the complete one (M1).
            let is_replaced = is_served_elsewhere(self, &self.contents.arriving(id)).await;
            self.contents.set_awaited(id, is_replaced);
            return is_replaced;
        }
        let Some(copies) = find_substitutes(self, &self.contents.arriving(id), failed).await else {
            return false;
        };
        for copy in copies {
            self.start_fill(id, &copy.slots, copy.source, Purpose::Restore);
        }
        true
    }

    async fn fetch_page(
        &self,
        backup: &str,
        label: CopyLabel,
        slots: SlotSet,
        position: u32,
        timeout: Duration,
    ) -> Result<(Vec<PushedEntry>, Option<u32>), PeerError> {
        if *backup != **self.cluster.name() {
            return self.request_page(backup, label, BackupOp::Fetch { label, slots, position }, timeout).await;
        }
        let (CopyPage { mut entries, large, .. }, next) =
            self.backup.page(label, &slots, position).map_err(PeerError::Remote)?;
        for key in large {
            entries.extend(self.read_local(label, &key)?);
        }
        Ok((entries, next))
    }

    fn read_local(&self, label: CopyLabel, key: &Key) -> Result<Option<PushedEntry>, PeerError> {
        let hit = self.backup.value(label.id, key).map_err(PeerError::Remote)?;
        let rank = self.backup.stores.copies.rank_of(key.as_bytes(), self.cache.now());
        Ok(hit.and_then(|hit| self.cache.describe(&hit, rank, self.cache.now())))
    }

    /// Returns the entries of the page that `op` asks for, with its large values.
    async fn request_page(
        &self,
        backup: &str,
        label: CopyLabel,
        op: BackupOp,
        timeout: Duration,
    ) -> Result<(Vec<PushedEntry>, Option<u32>), PeerError> {
        let BackupReply::Page(CopyPage { mut entries, large, .. }, next) = self.call(backup, op, timeout).await? else {
            return Err(mismatch_error());
        };
        let mut large = fetch_large(&self.cache, self.link_to_backup(backup)?, label.id, large);
        while let Some(fetched) = large.next().await {
            if let (_, Some(entry)) = fetched? {
                entries.push(self.ranked_as_old(entry));
            }
        }
        Ok((entries, next))
    }

    async fn read_remote(
        &self,
        backup: &str,
        label: CopyLabel,
        key: &Key,
        timeout: Duration,
    ) -> Result<Option<PushedEntry>, PeerError> {
        let reply = self.call(backup, BackupOp::Read { label, key: key.clone() }, timeout).await?;
        let BackupReply::Page(mut page, _) = reply else { return Err(mismatch_error()) };
        let peer = self.link_to_backup(backup)?;
        if page.large.is_empty() {
            return Ok(page.entries.pop());
        }
        let entry = read_large(&self.cache, &peer, label.id, key).await?;
        Ok(entry.map(|entry| self.ranked_as_old(entry)))
    }

    fn link_to_backup(&self, backup: &str) -> Result<Arc<Peer>, PeerError> {
        self.cluster.link_to(backup).ok_or_else(|| PeerError::not_sent("the backup has left"))
    }

    /// A large value travels without its rank. If it passed for a new one, it would displace many that are newer.
    fn ranked_as_old(&self, entry: PushedEntry) -> PushedEntry {
        let rank = match self.cache.config().policy {
            Policy::Lru => EvictionRank::Lru { idle: entry.meta.age },
            _ => EvictionRank::Put { is_active: false, heat: 0 },
        };
        PushedEntry { rank: Some(rank), ..entry }
    }

    /// Returns how many of the entries were stored. Those of the `moved` slots leave this node's store of copies.
    fn store_page(&self, id: ArrivalId, entries: &[PushedEntry], moved: &SlotSet) -> u64 {
        let mut stored = 0;
        for entry in entries {
            let is_moved = moved.contains(self.cache.slot_of(&entry.key));
            if self.store_arrived(id, entry, is_moved) {
                stored += 1;
            }
        }
        stored
    }

    /// Stores a value of a copy, unless the key has been written here or has the value already. If it `is_moved`, it
    /// leaves this node's store of copies.
    fn store_arrived(&self, id: ArrivalId, entry: &PushedEntry, is_moved: bool) -> bool {
        let key = &entry.key;
        let store = self.cache.store();
        let now = self.cache.now();
        let store_if_newer = || {
            let is_newer = self.cache.peek_main(key).is_none_or(|stored| stored.meta().version < entry.meta.version);
            if is_newer {
                store_entry(&self.cache, store, entry, now);
            }
            if is_moved {
                self.backup.stores.copies.remove(key.as_bytes());
            }
        };
        let slot = self.cache.slot_of(key);
        self.cache.loads().with_key_locked(key, || self.contents.store_arrived(id, key, slot, store_if_newer))
    }

    /// Makes sure that the store has the current state of `key`, even if its slot is still arriving.
    pub(super) async fn pull(&self, key: &Key, slot: Slot) -> Result<(), Error> {
        let until = Instant::now() + SILENCE_MAX;
        let mut read_timeout = READ_TIMEOUT;
        while Instant::now() < until {
            let mut changes = self.contents.changes();
            match self.contents.locate(key, slot) {
                KeyLocation::OwnStore => return Ok(()),
                KeyLocation::Copy(..) if self.cache.fresh_entry(key).is_some() => return Ok(()),
                KeyLocation::Copy(id, source) => {
                    if self.pull_from_any(id, &source, key, read_timeout).await {
                        return Ok(());
                    }
                    read_timeout = SILENCE_MAX.min(2 * read_timeout);
                }
                KeyLocation::Unknown if self.ownership.held_term(slot).is_none() => return Err(Error::not_owner()),
                KeyLocation::Unknown => {}
            }
            self.check_not_awaited(slot)?;
            // Look again after either a change or the delay.
            drop(timeout(RETRY_BACKOFF, changes.changed()).await);
        }
        Err(unreachable_error("the members that have the key's value do not respond: try again"))
    }

    /// Reads `key` from a copy, and stores its value if it has one. Returns whether any backup has answered.
    async fn pull_from_any(&self, id: ArrivalId, source: &CopySource, key: &Key, timeout: Duration) -> bool {
        let label = source.label;
        for backup in &source.backups {
            let read = if backup == self.cluster.name() {
                self.read_local(label, key)
            } else {
                self.read_remote(backup, label, key, timeout).await
            };
            let Ok(entry) = read else { continue };
            if let Some(entry) = entry {
                self.store_arrived(id, &entry, false);
            }
            return true;
        }
        false
    }
}
