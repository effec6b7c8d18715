//! The previous owner's side of a release: it *offers* its entries, and drops those that the new owner has (H1).
//!
//! The entries stay in the store. An offer is only a list of them, the hottest first, and a position is an index into
//! that list. So a request can be repeated, and each confirms all entries before its position.

use std::{
    collections::BTreeMap,
    mem::take,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{oneshot, watch},
    task::yield_now,
    time::{Instant, sleep, timeout},
};

use super::{
    GroupMoves,
    page::{PAGE_EXAMINED_MAX, PAGE_TIMEOUT, PageWriter},
};
use crate::{
    Error, Excerpt, Key, Version,
    cluster::{CallFailure::Refused, CallResult},
    message::{EntryPage, PageRequest, call},
    ownership::HANDOFF_TIME,
    placement::{Slot, SlotSet},
    stats::Direction,
    store::{EvictionRank, HEAT_MAX, Hit, Hottest, Tier},
    support::{Rule, is_enabled},
    types::Refusal,
};

/// How long a previous owner waits for a new owner that does not answer. With typical membership leases, a node that is
/// paused for longer gets removed.
pub(crate) const CLAIMER_SILENCE_MAX: Duration = Duration::from_secs(10);

/// How soon a new owner normally asks for its first page. It never does if it had taken the slots over before the
/// release.
const FIRST_REQUEST_WAIT: Duration = Duration::from_secs(3);

/// How often a new owner that asks for nothing is checked.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// How long a request for a page waits for the list. It is then sent again.
const LIST_WAIT: Duration = Duration::from_secs(1);

/// How many entries are scanned before yielding to other tasks.
const SCAN_BATCH_MAX: usize = 512;

/// Why a previous owner has stopped waiting for the new owner.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OfferEnd {
    Taken,
    /// The new owner lacks the group, which it may have yet to open.
    GroupMissing,
    Unanswered,
}

/// An entry of the store, with its place in the order of eviction.
type RankedHit = (Hit, EvictionRank);

/// A group's offers, by the terms of their releases.
#[derive(Default)]
pub(super) struct Offers {
    by_term: Mutex<BTreeMap<Version, Offer>>,
    changed: watch::Sender<()>,
    /// The slots that wait for the next scan of the store. A draining node lists those of all its successors in one.
    unscanned: Mutex<Vec<(SlotSet, oneshot::Sender<Vec<RankedHit>>)>>,
    scanning: tokio::sync::Mutex<()>,
}

/// One term can have several releases, and one arrival can cover any of their slots.
#[derive(Default)]
struct Offer {
    /// Each entry becomes `None` once the new owner has it.
    entries: Vec<(Slot, Option<RankedHit>)>,
    listed: SlotSet,
    /// The listed slots that may have further entries.
    partial: SlotSet,
    /// The slots of which the new owner wants no further entries.
    taken: SlotSet,
    /// The slots for which it has asked, and when it last did.
    asked: SlotSet,
    asked_at: Option<Instant>,
}

impl Offers {
    /// Changes the offer under `term`, which ends with the time for which its entries are kept.
    fn update<T>(self: &Arc<Self>, term: Version, change: impl FnOnce(&mut Offer) -> T) -> T {
        let mut by_term = self.by_term.lock();
        let offer = by_term.entry(term).or_insert_with(|| {
            tokio::spawn(Self::expire(Arc::downgrade(self), term));
            Offer::default()
        });
        change(offer)
    }

    async fn expire(offers: Weak<Self>, term: Version) {
        sleep(HANDOFF_TIME).await;
        if let Some(offers) = offers.upgrade() {
            offers.by_term.lock().remove(&term);
        }
    }

    fn read<T>(&self, term: Version, read: impl FnOnce(&Offer) -> T) -> T {
        read(self.by_term.lock().get(&term).unwrap_or(&Offer::default()))
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) {
        let mut changes = self.changed.subscribe();
        while !condition() {
            // Cannot fail, because `self` owns the sender.
            drop(changes.changed().await);
        }
    }

    pub(super) fn clear(&self) {
        self.by_term.lock().clear();
    }
}

impl Offer {
    /// Removes and returns the entries of `slots` before `position`.
    fn confirm(&mut self, slots: &SlotSet, position: usize) -> Vec<RankedHit> {
        let end = self.entries.len().min(position);
        let of_slots = self.entries[..end].iter_mut().rev().filter(|(slot, _)| slots.contains(*slot));
        // An earlier request has confirmed all before the first gap.
        of_slots.map_while(|(_, entry)| entry.take()).collect()
    }

    /// Removes and returns all entries of `slots`.
    fn finish(&mut self, slots: &SlotSet) -> Vec<RankedHit> {
        let confirmed = self.confirm(slots, self.entries.len());
        self.taken.insert_all(slots);
        if self.listed.difference(&self.taken).is_empty() {
            self.entries = Vec::new();
        }
        confirmed
    }

    fn count_left(&self, slots: &SlotSet) -> usize {
        self.entries.iter().filter(|(slot, entry)| entry.is_some() && slots.contains(*slot)).count()
    }
}

/// What the node does for a release.
impl GroupMoves {
    /// Lists the entries of the `slots` that this node has released under `term`, as far as they fit into `len_left`
    /// stored bytes. If the slots are still arriving here, that waits until they have.
    pub(crate) async fn offer(&self, term: Version, slots: &SlotSet, len_left: &mut usize) {
        if is_enabled(Rule::H1Wait) {
            self.wait_until_received(slots).await;
        }
        // What has not arrived by now can still be read through this node.
        let mut partial = slots.intersection(&self.contents.arriving_slots());
        let (mut entries, mut omitted_count) = (Vec::new(), 0);
        for entry in self.list_entries(slots).await {
            let (slot, len) = (entry.0.meta().slot, entry.0.stored_len());
            if len <= *len_left {
                *len_left -= len;
                entries.push((slot, Some(entry)));
            } else {
                partial.insert(slot);
                omitted_count += 1;
            }
        }
        self.offers.update(term, |offer| {
            entries.retain(|(slot, _)| !offer.taken.contains(*slot));
            offer.entries.append(&mut entries);
            offer.listed.insert_all(slots);
            offer.partial.insert_all(&partial);
        });
        self.offers.changed.send_replace(());
        self.report_unsent(omitted_count, "raise the limit on handoffs (node.handoff)");
    }

    /// Returns the entries of `slots`, the hottest first. They include those that may only be served stale.
    async fn list_entries(&self, slots: &SlotSet) -> Vec<RankedHit> {
        let (sender, receiver) = oneshot::channel();
        self.offers.unscanned.lock().push((slots.clone(), sender));
        let scanning = self.offers.scanning.lock().await;
        // The scan that has just ended may have included these slots.
        let (wanted, senders): (Vec<_>, Vec<_>) = take(&mut *self.offers.unscanned.lock()).into_iter().unzip();
        for (entries, sender) in self.scan(&wanted).await.into_iter().zip(senders) {
            let _has_stopped = sender.send(entries);
        }
        drop(scanning);
        receiver.await.unwrap_or_default()
    }

    async fn scan(&self, wanted: &[SlotSet]) -> Vec<Vec<RankedHit>> {
        let all = SlotSet::union_of(wanted);
        let mut by_heat = vec![[const { Vec::new() }; HEAT_MAX as usize + 1]; wanted.len()];
        let mut scan = Hottest::in_any_order();
        while !scan.is_at_end() && !all.is_empty() {
            let found =
                self.cache.store().next_heated(&mut scan, SCAN_BATCH_MAX, self.cache.now(), |it| all.contains(it));
            for (hit, rank, heat) in found.into_iter().filter(|(hit, ..)| hit.meta().tier == Tier::Main) {
                let lists = wanted.iter().zip(&mut by_heat).filter(|(slots, _)| slots.contains(hit.meta().slot));
                lists.for_each(|(_, lists)| lists[heat as usize].push((hit.clone(), rank)));
            }
            yield_now().await;
        }
        by_heat.into_iter().map(|lists| lists.into_iter().rev().flatten().collect()).collect()
    }

    /// Waits until the node `to` has fetched what it wants of `slots`, or until that has become unlikely.
    pub(crate) async fn wait_until_taken(&self, to: &str, term: Version, slots: &SlotSet) -> OfferEnd {
        let is_taken = || {
            let taken = self.offers.read(term, |offer| offer.taken.clone());
            self.ownership.released_under(&slots.difference(&taken), term).is_empty()
        };
        let mut answered_at = Instant::now();
        while timeout(PROBE_INTERVAL, self.offers.wait_until(is_taken)).await.is_err() {
            let is_fetching = |offer: &Offer| !offer.asked.difference(&offer.taken).is_disjoint(slots);
            let asked_at = self.offers.read(term, |offer| offer.asked_at.filter(|_| is_fetching(offer)));
            if asked_at.is_some_and(|at| at.elapsed() < PROBE_INTERVAL) {
                answered_at = Instant::now();
                continue;
            }
            match self.probe(to).await {
                Err(Refused(Refusal::NoGroup)) => return OfferEnd::GroupMissing,
                Err(failure) if failure.is_silence() => {}
                // A page may be on its way over a slow link.
                Ok(()) | Err(_) if asked_at.is_some() => answered_at = Instant::now(),
                // The node had taken over before the release, and this wait keeps the slots from returning. If it does
                // want the entries, it refuses to return the slots until it has them.
                Ok(()) | Err(_) if self.ownership.are_back_unconfirmed(slots) => return OfferEnd::Unanswered,
                Ok(()) | Err(_) => {}
            }
            // Only values that would otherwise be lost are worth waiting for a node that has left, or has not begun.
            let has_not_begun = asked_at.is_none() && answered_at.elapsed() >= FIRST_REQUEST_WAIT;
            let is_expendable = self.cache.has_origin() && (has_not_begun || !self.cluster.view().lists(to));
            if is_expendable || answered_at.elapsed() >= CLAIMER_SILENCE_MAX {
                return OfferEnd::Unanswered;
            }
        }
        OfferEnd::Taken
    }

    /// Succeeds if the node `to` keeps copies of the group. Otherwise its refusal shows whether it has the group.
    pub(in crate::group) async fn probe(&self, to: &str) -> CallResult<()> {
        let probe = call::locate(self.peer_name(), Version::ZERO, SlotSet::default());
        self.cluster.ask(to, probe, PAGE_TIMEOUT).await.map(drop)
    }

    pub(crate) fn count_untaken(&self, term: Version, slots: &SlotSet) -> usize {
        self.offers.read(term, |offer| offer.count_left(slots))
    }

    /// Logs the entries of `slots` that the node `to` has not fetched.
    pub(crate) fn report_untaken(&self, to: &str, term: Version, slots: &SlotSet) {
        self.report_unsent(
            self.count_untaken(term, slots),
            &format!("check that node {:?} is reachable and has the group", Excerpt(to).to_string()),
        );
    }

    fn report_unsent(&self, count: usize, advice: &str) {
        let group = self.cache.name();
        if count == 0 || self.ownership.handoff_len_max() == 0 {
            return;
        }
        if self.cache.is_reproducible() {
            tracing::info!(%group, count, "some entries were not handed off, and will be loaded again");
        } else {
            tracing::error!(%group, count, "values that have no origin were not handed off: {advice}");
        }
    }
}

/// The new owner's requests.
impl GroupMoves {
    /// Answers [`MoveOp::Fetch`](crate::message::MoveOp::Fetch) for this node's release under `term`.
    pub(in crate::group) async fn page_of_release(
        &self,
        term: Version,
        request: PageRequest,
    ) -> Result<(EntryPage, Option<u32>), Error> {
        let (page, next) = match request {
            PageRequest::Next { slots, position } => self.answer_fetch(term, &slots, position).await,
            PageRequest::Keys(keys) => (self.released_keys(term, &keys).await?, None),
            PageRequest::Miss(key) => (self.released_keys(term, &[key]).await?, None),
        };
        let definition_id = self.origin.definition_id();
        Ok((EntryPage { definition_id, source: self.origin.salted_source(), ..page }, next))
    }

    /// Answers [`MoveOp::Finish`](crate::message::MoveOp::Finish).
    pub(in crate::group) fn finish_offer(&self, term: Version, slots: &SlotSet) {
        if !self.ownership.released_under(slots, term).is_empty() {
            let confirmed = self.offers.update(term, |offer| offer.finish(slots));
            self.drop_confirmed(term, slots, &confirmed);
            self.offers.changed.send_replace(());
        }
    }

    async fn answer_fetch(&self, term: Version, slots: &SlotSet, position: u32) -> (EntryPage, Option<u32>) {
        let released = self.ownership.released_under(slots, term);
        if released.is_empty() {
            return (EntryPage::default(), None);
        }
        self.offers.update(term, |offer| {
            offer.asked.insert_all(slots);
            offer.asked_at = Some(Instant::now());
        });
        // In a group with copies, the values usually become a copy, and are never listed.
        let will_be_listed = || {
            let unlisted = self.offers.read(term, |offer| released.difference(&offer.listed));
            let expected = if self.keeps_copies { self.ownership.being_offered(&unlisted, term) } else { unlisted };
            !expected.is_empty()
        };
        if !will_be_listed() {
            let confirmed = self.offers.update(term, |offer| offer.confirm(slots, position as usize));
            self.drop_confirmed(term, slots, &confirmed);
            return self.read_offered(term, slots, position);
        }
        let _is_ready = timeout(LIST_WAIT, self.offers.wait_until(|| !will_be_listed())).await;
        // Even if the list is ready now, the page would seem older to the new owner by this wait.
        (EntryPage::default(), Some(position))
    }

    /// Drops the entries of `slots` that the new owner has. They would take the room of this node's own entries.
    fn drop_confirmed(&self, term: Version, slots: &SlotSet, confirmed: &[RankedHit]) {
        // A slot may have returned, and then its entries are in use again.
        let released = self.ownership.released_under(slots, term);
        for (hit, _) in confirmed.iter().filter(|(hit, _)| released.contains(hit.meta().slot)) {
            self.cache.store().remove_moved(hit);
        }
        self.cache.stats().handoffs.of(Direction::Out).add(confirmed.len() as u64);
    }

    /// Returns the entries of `slots` from `position` on, and the position after them if more follow.
    fn read_offered(&self, term: Version, slots: &SlotSet, position: u32) -> (EntryPage, Option<u32>) {
        let released = self.ownership.released_under(slots, term);
        self.offers.read(term, |offer| {
            let mut writer = PageWriter::new(&self.cache);
            let mut end = position as usize;
            let examined_max = end + PAGE_EXAMINED_MAX as usize;
            while !writer.is_full()
                && end < examined_max
                && let Some((slot, entry)) = offer.entries.get(end)
            {
                end += 1;
                // The store has the last word, because the entry may have been invalidated since it was listed.
                if let Some((listed, rank)) = entry.as_ref().filter(|_| released.contains(*slot))
                    && let Ok(key) = Key::copy_from(listed.key())
                    && let Some(hit) = self.cache.peek_main(&key)
                {
                    writer.add(&key, Some(&hit), Some(*rank));
                }
            }
            let next = u32::try_from(end).ok().filter(|_| end < offer.entries.len());
            let whole = offer.listed.difference(&offer.partial);
            (EntryPage { is_partial: !released.difference(&whole).is_empty(), ..writer.page }, next)
        })
    }

    async fn released_keys(&self, term: Version, keys: &[Key]) -> Result<EntryPage, Error> {
        let mut found = Vec::with_capacity(keys.len());
        for key in keys {
            found.push(self.released_entry(key, term).await?);
        }
        let mut writer = PageWriter::new(&self.cache);
        for (key, hit) in keys.iter().zip(found) {
            writer.add(key, hit.as_ref(), self.cache.store().rank_of(key.as_bytes(), self.cache.now()));
        }
        Ok(writer.page)
    }

    /// Returns the key's entry if this node has released its slot under `term`. If the slot is still arriving here, the
    /// entry may come from an earlier owner. Each such step leads to an earlier term, so a read can't loop.
    async fn released_entry(&self, key: &Key, term: Version) -> Result<Option<Hit>, Error> {
        let slot = self.cache.slot_of(key);
        let is_released = || !self.ownership.released_under(&[slot].into_iter().collect(), term).is_empty();
        if is_released() && self.contents.arriving_slots().contains(slot) {
            self.pull(key, slot).await?;
        }
        Ok(self.cache.peek_main(key).filter(|_| is_released()))
    }
}
