//! Moves a group's values to the new owners of their slots (H1, H2).
//!
//! The new owner serves a slot at once, and fetches its values page by page. Until it has them all, a miss reads its
//! key from the same source, and the keys that are written are remembered, so that no page undoes a write.
//!
//! - `contents.rs` knows which slots are still arriving, and from where.
//! - `fetch.rs` gets pages and single keys from any source, and `page.rs` fills such pages.
//! - Without copies, the source is the previous owner's store. `arrival.rs` is the new owner's side of such a
//!   *release*, and `offer.rs` is the previous owner's.
//! - With copies, the source is a copy, which `copies/` finds.

mod arrival;
pub(super) mod contents;
mod fetch;
mod offer;
pub(super) mod page;

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

pub(crate) use self::offer::{CLAIMER_SILENCE_MAX, OfferEnd, PROBE_INTERVAL};
pub(super) use self::{
    arrival::ReleaseEnd,
    fetch::{FetchStep, PageFetch},
};
use self::{contents::StoreContents, offer::Offers};
use super::{
    cache::LocalCache, changes::ChangeRecord, errors::unreachable_error, host::GroupHost, journal::GroupJournal,
    marks::GroupMarks, origin_calls::OriginCalls,
};
use crate::{
    Error, Key, Moment, Version,
    cluster::Cluster,
    message::{CopyLabel, EntryPage, PageRequest, PeerEntry, PeerMeta},
    ownership::{Authority, SlotGate, SlotOwnership},
    placement::{Slot, SlotSet, SlotsBy},
    store::{ConditionalInsert, EvictionRank, MarkReach, Meta, Provenance, Tier},
    types::HybridTime,
};

/// How often a wait looks at the view and the claims, which don't notify it.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The copies that this node keeps of the group.
pub(super) trait LocalCopies: Send + Sync {
    /// Answers a request for a page, as it would for a peer.
    fn page_of_copy(&self, label: CopyLabel, request: PageRequest) -> Result<(EntryPage, Option<u32>), Error>;

    /// Called under the key's lock, after a value has been stored from a copy.
    fn note_arrived(&self, entry: &PeerEntry);
}

pub(crate) struct GroupMoves {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    authority: Arc<Authority>,
    gate: Arc<SlotGate>,
    cache: Arc<LocalCache>,
    origin: Arc<OriginCalls>,
    journal: Arc<GroupJournal>,
    marks: Arc<GroupMarks>,
    pub(super) changes: Arc<ChangeRecord>,
    pub(super) contents: Arc<StoreContents>,
    keeps_copies: bool,
    /// Weak, because the copies hold this.
    copies: OnceLock<Weak<dyn LocalCopies>>,
    /// For each slot, the term of the last release whose arrival has begun.
    begun_releases: Mutex<SlotsBy<Version>>,
    offers: Arc<Offers>,
}

impl GroupMoves {
    pub(super) fn new(
        host: &GroupHost,
        cache: &Arc<LocalCache>,
        origin: &Arc<OriginCalls>,
        journal: &Arc<GroupJournal>,
        marks: &Arc<GroupMarks>,
    ) -> Self {
        let keeps_copies = cache.config().keeps_copies;
        let contents = if keeps_copies { StoreContents::absent() } else { StoreContents::complete_for_all() };
        if host.inheritance.is_withheld {
            contents.withhold_all(keeps_copies);
        }
        Self {
            cluster: host.cluster.clone(),
            ownership: host.ownership.clone(),
            authority: host.authority.clone(),
            gate: host.gate.clone(),
            cache: cache.clone(),
            origin: origin.clone(),
            journal: journal.clone(),
            marks: marks.clone(),
            changes: Arc::new(ChangeRecord::new(host, cache)),
            contents: Arc::new(contents),
            keeps_copies,
            copies: OnceLock::new(),
            begun_releases: Mutex::default(),
            offers: Arc::default(),
        }
    }

    pub(super) fn set_copies(&self, copies: &Arc<impl LocalCopies + 'static>) {
        self.copies.get_or_init(|| Arc::downgrade(copies) as _);
    }

    fn local_copies(&self) -> Option<Arc<dyn LocalCopies>> {
        self.copies.get()?.upgrade()
    }

    /// Returns the name under which peers know this group.
    pub(super) fn peer_name(&self) -> Arc<str> {
        self.cache.peer_name().clone()
    }

    /// Ends all arrivals and offers, because the group is closed.
    pub(super) fn close(&self) {
        self.contents.close();
        self.offers.clear();
    }
}

/// What requests ask and report.
impl GroupMoves {
    /// Returns whether another node may have values of `slot` that this node lacks.
    #[inline]
    pub(super) fn may_lack_values(&self, slot: Slot) -> bool {
        !self.gate.is_settled_at(slot) || !self.contents.is_complete(slot)
    }

    /// Returns whether a write of `slot` need not wait for its values or its copy.
    #[inline]
    pub(super) fn is_writable(&self, slot: Slot) -> bool {
        self.contents.is_writable(slot)
    }

    /// Waits until `slot` [is writable](Self::is_writable). Fails if the slot moves on, or at the deadline.
    pub(super) async fn wait_until_writable(&self, slot: Slot, deadline: Instant) -> Result<(), Error> {
        while Instant::now() < deadline {
            self.make_room_for_writes();
            let is_writable = self.contents.wait_until(|contents| contents.is_writable(slot));
            if timeout(OWNER_CHECK_INTERVAL.min(deadline - Instant::now()), is_writable).await.is_ok() {
                return Ok(());
            }
            if !self.ownership.holds(slot) {
                return Err(Error::not_owner());
            }
            self.check_not_awaited(slot)?;
        }
        Err(unreachable_error("the key's owner is still restoring its values: nothing was written, try again"))
    }

    fn check_not_awaited(&self, slot: Slot) -> Result<(), Error> {
        if !self.contents.awaited().contains(slot) {
            return Ok(());
        }
        Err(unreachable_error(if self.contents.withheld().contains(slot) {
            "the key's owner has restarted, and waits for members that have saved values or must confirm them: start them"
        } else {
            "the nodes that have the key's value are away, and may return: try again"
        }))
    }

    /// Records that `key` was written here, so that no arriving value replaces its new state (H2). Called under the
    /// key's lock in the flight table.
    #[inline]
    pub(super) fn note_write(&self, key: &Key, slot: Slot) {
        self.changes.note_write(key, slot);
        self.shield(key, slot, None);
    }

    /// Records that `key` may change at the origin, even if its write fails or ends after the slot has moved (M2).
    pub(super) fn note_attempt(&self, key: &Key, slot: Slot) {
        if self.cache.has_origin() {
            self.changes.note_write(key, slot);
        }
    }

    /// Accepts no arriving value of `key`, unless it has the `spared` version. Called under the key's lock.
    #[inline]
    pub(super) fn shield(&self, key: &Key, slot: Slot, spared: Option<Version>) {
        if !self.contents.is_complete(slot) {
            self.shield_arriving(key, slot, spared);
        }
    }

    fn shield_arriving(&self, key: &Key, slot: Slot, spared: Option<Version>) {
        self.contents.note_write(key, slot, spared);
        self.make_room_for_writes();
    }

    /// Once too many keys have been written, further writes wait for the arrivals. That is too much to ask for the sake
    /// of values that the origin has too, or that no member is going to send. A silent member may yet do that.
    fn make_room_for_writes(&self) {
        if self.contents.has_room_for_writes() {
            return;
        }
        let released = self.contents.released_by(|_| true);
        let expendable =
            if self.cache.has_origin() { released } else { released.difference(&self.incomplete(&released)) };
        self.give_up(&expendable);
    }

    /// Drops the entry of a key that has changed elsewhere, and keeps an arriving value from restoring it. Called under
    /// the key's lock.
    pub(super) fn drop_replaced_entry(&self, key: &Key, slot: Slot) {
        self.cache.store().remove(key.as_bytes());
        self.note_write(key, slot);
    }
}

/// What the rest of the node asks.
impl GroupMoves {
    /// Returns those of `slots` whose values are on their way or still being looked for, even if their source is
    /// silent.
    pub(super) fn incomplete(&self, slots: &SlotSet) -> SlotSet {
        let view = self.cluster.view();
        let is_gone = |releaser: &str| releaser != &**self.cluster.name() && !view.lists(releaser);
        let unlikely = self.contents.on_demand().union(&self.contents.released_by(is_gone));
        slots.difference(&self.contents.complete()).difference(&unlikely)
    }

    /// Returns those of `slots` whose missing values are worth waiting for.
    pub(crate) fn receiving(&self, slots: &SlotSet) -> SlotSet {
        self.incomplete(slots).difference(&self.contents.awaited())
    }

    /// Like [`receiving`](Self::receiving), but includes the slots of a previous owner that is no longer listed, until
    /// it falls silent.
    pub(crate) fn fetching(&self, slots: &SlotSet) -> SlotSet {
        let released = self.contents.released_by(|_| true).intersection(slots).difference(&self.contents.on_demand());
        self.incomplete(slots).union(&released).difference(&self.contents.awaited())
    }

    /// Returns whether `slots` should not return to `releaser` yet, because this node is still fetching from its store.
    /// The slots' requests wait meanwhile, so values that the origin has too get only a short time.
    pub(crate) fn needs_values_from(&self, releaser: &str, slots: &SlotSet) -> bool {
        let mut released = self.contents.released_by(|from| from == releaser).intersection(slots);
        if self.cache.has_origin() {
            released = released.intersection(&self.ownership.just_received(self.cluster.now()));
        }
        !released.is_empty() && !self.receiving(&released).is_empty()
    }

    /// Waits until none of `slots` is [receiving](Self::receiving) the values of a release.
    pub(crate) async fn wait_until_received(&self, slots: &SlotSet) {
        let has_received = |contents: &StoreContents| {
            let arriving = slots.intersection(&contents.released_by(|_| true));
            arriving.is_empty() || self.receiving(&arriving).is_empty()
        };
        while timeout(OWNER_CHECK_INTERVAL, self.contents.wait_until(has_received)).await.is_err() {}
    }

    /// Returns whether the group has yet to decide about the saved values of any slot (N4).
    pub(crate) fn withholds_slots(&self) -> bool {
        !self.contents.withheld().is_empty()
    }

    /// Returns whether this node's slots may be about to get saved values.
    pub(crate) fn expects_saved_values(&self) -> bool {
        !self.contents.withheld().difference(&self.contents.awaited()).is_disjoint(self.cluster.view().own_slots())
    }

    pub(crate) async fn wait_for_saved_values(&self) {
        while timeout(OWNER_CHECK_INTERVAL, self.contents.wait_until(|_| !self.expects_saved_values())).await.is_err() {
        }
    }

    /// Returns whether values are on their way from another running node, which must not stop before they are here.
    pub(crate) fn is_fetching(&self) -> bool {
        let held = self.ownership.claims().ready_for_values();
        !self.receiving(&held).difference(&self.contents.withheld()).is_empty()
    }

    /// Takes no more values of `slots`, which are being purged or have been filled in another way.
    pub(super) fn give_up(&self, slots: &SlotSet) {
        self.contents.end_arrivals_of(slots, |key| self.cache.slot_of(key));
    }
}

/// How an entry from another node is stored.
impl GroupMoves {
    /// Returns the time from which the ttl of an entry counts that was requested at `asked_at`. With an origin, that is
    /// when the clocks say that it was sent. Without one it must not expire early, or a lock could end while its holder
    /// still relies on it.
    fn ttl_start(&self, meta: &PeerMeta, asked_at: Moment) -> Moment {
        let now = self.cache.now();
        if !self.cache.has_origin() {
            return now;
        }
        let transit_time = self.cache.age_of(meta.load_start).saturating_sub(meta.age);
        now.before(transit_time).max(asked_at)
    }

    /// Returns a lower bound on when the load of an entry started, allowing for its time in transit since `as_of`.
    fn load_start_of(&self, meta: &PeerMeta, as_of: Moment) -> HybridTime {
        if self.cache.has_origin() {
            meta.load_start_bound(self.cluster.timestamp_before(meta.age + self.cache.now().since(as_of)))
        } else {
            meta.load_start_bound(meta.version.reading())
        }
    }

    /// Returns whether an invalidation that reached this node before it reached the sender applies to `entry`. It may
    /// be acknowledged while the entry is in transit, and later callers may join the flight that waits for it (T1).
    pub(super) fn is_invalidated_here(&self, entry: &PeerEntry, as_of: Moment) -> bool {
        self.cache.store().is_invalidated_by(
            MarkReach::Kept,
            entry.key.as_bytes(),
            entry.value.as_ref(),
            self.load_start_of(&entry.meta, as_of),
        )
    }

    /// Stores an entry whose ttl counts from `as_of`, unless a newer version exists. Called under the key's lock in the
    /// flight table.
    pub(super) fn install(&self, entry: &PeerEntry, as_of: Moment) -> bool {
        let PeerEntry { key, value, meta: PeerMeta { version, ttl_left, .. }, stale_for, rank } = entry;
        // An unflushed record is authoritative for its key (B3).
        if self.journal.newest_version(key).is_some_and(|newest| newest > *version) {
            return false;
        }
        // The sender may have other settings, or run 0.2.0, which has cached such keys (G9).
        if self.origin.may_miss_changes(key) {
            return false;
        }
        let fresh_until = match ttl_left {
            Some(left) => as_of.before(*stale_for) + *left,
            None => self.cache.adopted_expiry(as_of),
        };
        let keep_until = self.cache.retained_until(value.as_ref(), fresh_until);
        // An expiry from before the start of this node's clock would pass for a later one.
        if !stale_for.is_zero() && (keep_until <= as_of || fresh_until == Moment::default()) {
            return false;
        }
        let (slot, load_start) = (self.cache.slot_of(key), self.load_start_of(&entry.meta, as_of));
        let meta = Meta { slot, tier: Tier::Main, version: *version, load_start, fresh_until, keep_until };
        // Without an origin, only its rank says that a value was filled in instead of put.
        let is_loaded = self.cache.has_origin() || value.is_none() || matches!(rank, Some(EvictionRank::S3Fifo { .. }));
        let provenance = if is_loaded { Provenance::Loaded } else { Provenance::Put };
        let (store, now) = (self.cache.store(), self.cache.now());
        let inserted = store.insert_newer_as(key.as_bytes(), value.as_ref(), provenance, &meta, now);
        let is_stored = matches!(inserted, ConditionalInsert::Stored);
        if is_stored && let Some(rank) = rank {
            store.restore_rank(key.as_bytes(), *rank, now);
        }
        is_stored
    }
}

#[cfg(test)]
impl GroupMoves {
    /// Returns whether `slot` is complete, and whether the store has the current state of `key`.
    pub(super) fn describe(&self, key: &Key, slot: Slot) -> (bool, bool) {
        (self.contents.is_complete(slot), matches!(self.contents.locate(key, slot), contents::KeyLocation::OwnStore))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        GroupConfig, Node,
        testing::{
            fake_peer::FakeNetwork,
            node::{members, node_config},
        },
    };

    #[tokio::test(start_paused = true)]
    async fn many_writes_do_not_cost_the_values_of_a_silent_member() {
        let node = Node::new(node_config("a", FakeNetwork::with_claims()), members(&["a", "b"])).unwrap();
        let group = node.open_group("g", GroupConfig::default(), None).unwrap();
        let (moves, slot) = (&group.parts().moves, Slot::of("g", b"{tag}"));
        let source = contents::ValueSource::Release(contents::Release {
            from: "b".into(),
            term: Version::ZERO,
            was_listed: true,
        });
        let id = moves.contents.restart_arrival(&SlotSet::from_iter([slot]), source, |_| slot);
        moves.contents.set_awaited(id, true);
        for number in 0..contents::WRITTEN_KEYS_MAX {
            moves.shield(&Key::new(format!("{{tag}}{number}")).unwrap(), slot, None);
        }
        assert!(moves.contents.arriving(id).contains(slot));
        assert!(!moves.is_writable(slot));
    }
}
