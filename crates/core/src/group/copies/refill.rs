//! Finds the source for the values of slots that this node has acquired, and decides how long to rely on it (H1, K10).
//!
//! After a release, the previous owner names a current copy. Otherwise the members are searched for it (`restore/`).

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    CopyParts,
    backup::run_in_background,
    ledger::{CopyStage, HeldCopy},
    restore::{
        CopyWait, RETURN_WAIT, UsableCopy, find_copies, find_substitutes, inherit_questions, is_served_elsewhere,
    },
};
use crate::{
    Excerpt, Key, Version,
    cluster::{
        Backoff,
        CallFailure::{Gone, Refused, Unanswered},
    },
    group::moves::{
        FetchStep, PageFetch, ReleaseEnd,
        contents::{ArrivalId, CopySource, ValueSource},
        page::PAGE_TIMEOUT,
    },
    message::{HandedCopy, call},
    placement::SlotSet,
    stats::Direction,
    types::Refusal,
};

/// How long a copy is waited for while none of its backups sends anything. A silent member is removed sooner.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// How long a fill goes on without any page while its backup is still a member. A congested link can stall for seconds,
/// although the copy behind it is intact.
const LISTED_BACKUP_WAIT: Duration = Duration::from_secs(600);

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
    /// It keeps no copies, and offers the entries in its own store instead (H1).
    NoCopies,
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
        parts.end_tenure(&slots.difference(&kept), |_| {});
        parts.history.lock().forget_earlier_tenure(&slots);
        tokio::spawn(receive(parts.clone(), id, term, releaser));
    }
}

/// Finds the copies of an arrival's slots, and starts to fetch them. A slot without a usable copy starts empty.
async fn receive(parts: Arc<CopyParts>, id: ArrivalId, term: Version, releaser: Option<Arc<str>>) {
    // A slot that returns before another node has served it may still have its parked values in the store. Wait
    // until all of them have moved to the store of copies.
    let mut backoff = Backoff::default();
    while parts.backup.start_moving(&parts.contents.arriving(id)) {
        backoff.wait(&parts.cluster).await;
    }
    if let Some(releaser) = releaser {
        match parts.ask_releaser(id, term, &releaser).await {
            ReleaserReply::NoCopies => {
                let (release, end) = parts.moves.fetch_release_for(id, &releaser, term).await;
                if end == ReleaseEnd::Abandoned {
                    parts.report_loss(&parts.contents.arriving(release), "their previous owner has failed");
                }
                parts.end_arrival(release);
                parts.end_arrival(id);
                return;
            }
            ReleaserReply::Copies(copies) => {
                for copy in copies.iter().filter(|copy| copy.is_unconfirmed) {
                    inherit_questions(&parts, &releaser, copy);
                }
                for HandedCopy { label, slots, also_on, .. } in copies {
                    // The releaser's values may have to change stores first, so it comes last.
                    let holders = also_on.into_iter().chain([releaser.clone()]).collect();
                    parts.start_fill(id, &slots, CopySource { label, holders }, Purpose::Handoff);
                }
            }
        }
    }
    // Saved values may be complete, so a partial copy of a withheld slot waits until there are none (N4).
    let last_resorts = Mutex::new(Vec::new());
    let restore = |copy: UsableCopy| {
        if !copy.lacks_values {
            return parts.start_fill(id, &copy.slots, copy.source, Purpose::Restore);
        }
        last_resorts.lock().push(copy);
        parts.start_partial_fills(id, &mut last_resorts.lock());
    };
    let had_values = find_copies(&parts, id, term, restore).await;
    // Each fill has taken its slots out of the arrival, so the remaining ones have no copy. A withheld one may yet get
    // saved values (N4), and its next owner looks for those itself.
    loop {
        let mut changes = parts.contents.changes();
        let opened = parts.contents.arriving(id).difference(&parts.contents.withheld());
        parts.start_partial_fills(id, &mut last_resorts.lock());
        parts.start_empty(id, &opened, &had_values).await;
        let withheld = parts.contents.arriving(id).intersection(&parts.contents.withheld());
        parts.end_tenure(&withheld.intersection(&parts.contents.released()), |_| {});
        if parts.contents.arriving(id).is_empty() {
            parts.end_arrival(id);
            return;
        }
        // Cannot fail, because `parts` owns the sender.
        drop(changes.changed().await);
    }
}

impl CopyParts {
    pub(super) fn end_arrival(&self, id: ArrivalId) -> SlotSet {
        let slots = self.contents.end_arrival(id, |key| self.cache.slot_of(key));
        self.history.lock().take_dropped(&slots);
        slots
    }

    /// Takes the slots that are not withheld out of `copies`, and begins to fill them.
    fn start_partial_fills(self: &Arc<Self>, id: ArrivalId, copies: &mut Vec<UsableCopy>) {
        let withheld = self.contents.withheld();
        for copy in copies.iter_mut().filter(|copy| !copy.slots.difference(&withheld).is_empty()) {
            self.start_fill(id, &copy.slots.difference(&withheld), copy.source.clone(), Purpose::PartialRestore);
            copy.slots = copy.slots.intersection(&withheld);
        }
        copies.retain(|copy| !copy.slots.is_empty());
    }

    /// Serves those of `slots` that are left of an arrival, and reports them as lost if they have had values.
    async fn start_empty(&self, id: ArrivalId, slots: &SlotSet, had_values: &SlotSet) {
        let empty = self.contents.arriving(id).intersection(slots);
        if !had_values.is_disjoint(&empty) {
            self.check_not_replaced().await;
        }
        let empty = empty.intersection(&self.contents.arriving(id));
        let dropped = self.history.lock().take_dropped(&empty);
        let lost = had_values.union(&dropped).intersection(&empty);
        self.report_loss(&lost, "no current copy of them is left, since several nodes have failed or were cut off");
        self.contents.end_part_of_arrival(id, &empty, |key| self.cache.slot_of(key));
    }

    /// Called before values are given up. If this node was paused or cut off, they may be safe on a node that has
    /// replaced it. That ends their arrival here (A1, Q3).
    async fn check_not_replaced(&self) {
        self.gate.wait_for_quorum().await;
        self.gate.confirm_membership().await;
    }

    async fn ask_releaser(&self, id: ArrivalId, term: Version, releaser: &str) -> ReleaserReply {
        let until = Instant::now() + SILENCE_MAX;
        let is_unreachable = || self.cluster.view().peer(releaser).is_some_and(|peer| peer.unreached_for().is_some());
        let mut backoff = Backoff::default();
        loop {
            let slots = self.contents.arriving(id);
            if slots.is_empty() || until <= Instant::now() {
                return ReleaserReply::Copies(Vec::new());
            }
            let locate = call::locate(self.cache.peer_name().clone(), term, slots);
            match self.cluster.ask(releaser, locate, PAGE_TIMEOUT).await {
                Ok(copies) => return ReleaserReply::Copies(copies),
                Err(Refused(Refusal::NoCopies)) => return ReleaserReply::NoCopies,
                Err(Refused(Refusal::NoGroup) | Gone(_)) => return ReleaserReply::Copies(Vec::new()),
                Err(failure) if failure.is_silence() && is_unreachable() => return ReleaserReply::Copies(Vec::new()),
                // It may still be waiting for its last writes, which a search would cut off.
                Err(Refused(_) | Unanswered(_)) => {}
            }
            backoff.wait(&self.cluster).await;
        }
    }

    fn start_fill(self: &Arc<Self>, id: ArrivalId, slots: &SlotSet, mut source: CopySource, purpose: Purpose) {
        let latest_version = source.label.term.max(source.label.id);
        if self.cluster.identity().observe(latest_version.reading()).is_err() {
            return;
        }
        // If this node is one of the backups, it comes first.
        source.holders.sort_by_key(|backup| backup != self.cluster.name());
        let source = Arc::new(source);
        let id = self.contents.set_source(id, slots, ValueSource::Copy(source.clone()));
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
            // A merge must not take these slots for complete (M1).
            let unrestored = self.contents.arriving(id);
            self.history.lock().restored.assign(&unrestored, None);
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
                self.backup.stores.sort_own();
                drop(extra_capacity);
            });
        }
    }

    /// Returns how many values were stored, or `None` if no backup has sent them all.
    async fn fetch_from_any(self: &Arc<Self>, id: ArrivalId, source: &Arc<CopySource>, moved: &SlotSet) -> Option<u64> {
        let copy = ValueSource::Copy(source.clone());
        let mut fetch = PageFetch::new(&self.moves, id, &copy);
        let mut backoff = Backoff::default();
        // The store of copies must not keep a second instance of what this node takes from it.
        let on_arrival = |key: &Key| {
            if moved.contains(self.cache.slot_of(key)) {
                self.backup.stores.copies.remove(key.as_bytes());
            }
        };
        let mut advanced_at = Instant::now();
        let mut wait = CopyWait::new(self, id);
        // Without a quorum, a backup that is cut off serves the slots itself, and the two sides merge later (M1).
        let awaits_removed_backups = self.cluster.needs_quorum();
        while !wait.has_lasted(if awaits_removed_backups { RETURN_WAIT } else { SILENCE_MAX }) {
            let slots = self.contents.arriving(id);
            if slots.is_empty() {
                return None;
            }
            let Some(backup) = fetch.holder() else {
                if !self.switch_to_substitutes(id, source).await {
                    return None;
                }
                wait.back_off().await;
                continue;
            };
            match fetch.next_page(slots, on_arrival).await {
                Ok(FetchStep::Done { .. }) => return Some(fetch.arrived_count),
                // The backup is still moving the values to its store of copies.
                Ok(FetchStep::Pending) => {
                    wait.note_progress();
                    backoff.wait(&self.cluster).await;
                }
                Ok(FetchStep::Advanced) => {
                    backoff = Backoff::default();
                    advanced_at = Instant::now();
                    wait.note_progress();
                }
                Err(Unanswered(error)) if advanced_at.elapsed() < LISTED_BACKUP_WAIT => {
                    tracing::debug!(backup = %Excerpt(backup), %error, "a page of a copy is late");
                    fetch.postpone_holder();
                    wait.note_progress();
                    backoff.wait(&self.cluster).await;
                }
                Err(error @ (Refused(_) | Gone(_) | Unanswered(_))) => {
                    tracing::debug!(backup = %Excerpt(backup), %error, "failed to fetch a copy");
                    let may_return = awaits_removed_backups || self.cluster.view().lists(backup);
                    let lacks_copy =
                        matches!(error, Refused(Refusal::NoGroup | Refusal::NoCopies | Refusal::CopyReplaced));
                    if may_return && !lacks_copy {
                        fetch.postpone_holder();
                    } else {
                        fetch.drop_holder();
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

    /// Starts other fills for the slots that have a substitute for the `failed` copy (K10). Returns whether it is worth
    /// looking again.
    async fn switch_to_substitutes(self: &Arc<Self>, id: ArrivalId, failed: &CopySource) -> bool {
        if !self.cluster.needs_quorum() {
            // A node that has replaced this one has ended the copy, and has its values. Reconciliation claims the slots
            // from it (W5). Had they started empty here, the merge would take this side for the complete one (M1).
            let Some(is_replaced) = is_served_elsewhere(self, &self.contents.arriving(id)).await else { return true };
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
}
