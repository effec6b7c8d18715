//! Handoff: transfers cached entries from a slot's previous owner to its new owner (H1, H2).
//!
//! The previous owner pushes its entries. Until it is done, a miss on the new owner *peeks* at the previous owner's
//! store before it goes to the origin. Each key written on the new owner gets a tombstone, so that a transferred entry
//! never replaces a newer write.

mod pushes;
mod relay;
mod sender;
mod tombstones;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::{
    pushes::HandoffLosses,
    sender::EntrySender,
    tombstones::{Tombstone, Tombstones},
};
pub(crate) use self::{
    pushes::PushSource,
    sender::{OutgoingEntry, PushFailure},
};
use super::{
    answer::Answer, cache::LocalCache, changes::ChangeRecord, copies::GroupCopies, errors::unreachable_error,
    host::GroupHost, journal::GroupJournal,
};
use crate::{
    Error, Key, Moment, Value, Version,
    cluster::Cluster,
    message::{PeerError, PeerMeta, PeerResponse, ReceivedGet, ReceiverRole},
    ownership::{Authority, SlotGate, SlotOwnership},
    placement::{Slot, SlotSet, SlotsBy},
    ports::transport::ServeResult,
    stats::Direction,
    store::{ConditionalInsert, EvictionRank, Hit, Meta, Provenance, Tier},
    support::PartialValues,
    types::HybridTime,
};

/// How long a miss waits for the previous owner, which only has to check its store.
const PEEK_TIMEOUT: Duration = Duration::from_millis(50);

/// How long a miss waits for the previous owner in a group without an origin. That node has the only copy, so this
/// allows time to reconnect.
const NO_ORIGIN_PEEK_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay between attempts to reach the previous owner.
const PEEK_BACKOFF: Duration = Duration::from_millis(20);

/// The result of looking up a key on the slot's previous owner.
pub(super) enum PeekResult {
    /// There is no previous owner, or its entry can no longer be accepted.
    Closed,
    Found(TransferredEntry),
    NotHeld,
    /// The previous owner has left the cluster, so its entries are lost.
    Departed,
    /// The previous owner is unreachable, perhaps only briefly.
    Unreachable,
    /// The previous owner gave no usable response in time.
    Unknown,
}

/// An entry received from the slot's previous owner.
pub(super) struct TransferredEntry {
    pub(super) value: Option<Value>,
    pub(super) meta: PeerMeta,
    /// The local time from which the remaining ttl counts.
    pub(super) as_of: Moment,
    /// For how long the ttl had been over at that time.
    pub(super) stale_for: Duration,
    /// The term under which this node claimed the slot.
    pub(super) term: Version,
}

/// Sends and receives a group's entries when slots move.
pub(crate) struct GroupHandoff {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    authority: Arc<Authority>,
    gate: Arc<SlotGate>,
    cache: Arc<LocalCache>,
    journal: Arc<GroupJournal>,
    copies: Option<Arc<GroupCopies>>,
    tombstones: Tombstones,
    sender: EntrySender,
    incoming_values: PartialValues<(Key, Version)>,
    losses: Mutex<HandoffLosses>,
    changes: Arc<ChangeRecord>,
    /// The releases whose entries this node does not want, by term, because it has merged them with its own (M2).
    ignored: Mutex<SlotsBy<Version>>,
}

impl GroupHandoff {
    pub(super) fn new(
        host: &GroupHost,
        cache: &Arc<LocalCache>,
        journal: &Arc<GroupJournal>,
        copies: Option<Arc<GroupCopies>>,
    ) -> Self {
        Self {
            cluster: host.cluster.clone(),
            ownership: host.ownership.clone(),
            authority: host.authority.clone(),
            gate: host.gate.clone(),
            cache: cache.clone(),
            journal: journal.clone(),
            copies,
            changes: Arc::new(ChangeRecord::new(host, cache)),
            ignored: Mutex::default(),
            tombstones: Tombstones::default(),
            sender: EntrySender::new(host, cache),
            incoming_values: PartialValues::default(),
            losses: Mutex::default(),
        }
    }

    pub(crate) fn sender(&self) -> &EntrySender {
        &self.sender
    }

    pub(super) fn changes(&self) -> &Arc<ChangeRecord> {
        &self.changes
    }

    /// Returns whether another node may still have entries of `slot` that this node lacks.
    #[inline]
    pub(super) fn is_open(&self, slot: Slot) -> bool {
        !self.gate.is_settled_at(slot) || self.copies.as_ref().is_some_and(|copies| !copies.is_complete(slot))
    }

    /// Returns the group's copies if a write of `slot` has to wait for them.
    #[inline]
    pub(super) fn unready_copies(&self, slot: Slot) -> Option<&GroupCopies> {
        self.copies.as_deref().filter(|copies| !copies.is_writable(slot))
    }

    /// Fetches `key` from a copy, if the group has copies and `slot` is still arriving (K6). Returns whether the store
    /// has the key's current state then. Otherwise the previous owner may have it.
    pub(super) async fn pull_from_copy(&self, key: &Key, slot: Slot) -> Result<bool, Error> {
        let Some(copies) = &self.copies else { return Ok(false) };
        copies.pull(key, slot).await?;
        Ok(!copies.is_pushed(slot))
    }

    /// Returns whether this node may use the previous owner's entries for `slot`. In a strong group, the membership
    /// registry must have confirmed that node as the owner when it released the slot. If both nodes served the slot at
    /// once, only the origin knows the latest values (H2).
    fn accepts_handoff(&self, slot: Slot) -> bool {
        (!self.cache.is_strong() || self.authority.has_current_release(slot, self.cache.has_origin()))
            && !(self.cache.has_origin() && self.ownership.is_split(slot))
    }

    /// Looks up a key in the local store for the new owner, which claimed `slot` from this node under `term`.
    pub(super) fn serve_peek(self: &Arc<Self>, request: ReceivedGet, slot: Slot, term: Version) -> ServeResult {
        let now = self.cache.now();
        // A value that is too large for a page of a copy is requested in the same way, with the copy's ID for a term.
        if let Some(hit) = self.copies.as_ref().and_then(|copies| copies.peek(term, &request.key)) {
            return ServeResult::Now(Ok(
                Answer::from_store(hit, now).into_peer_response(self.cluster.identity().time_ms())
            ));
        }
        if let Some(copies) = self.copies.clone().filter(|copies| copies.is_arriving(slot)) {
            // The slot has gone on to a node that keeps no copies, before its values have arrived here.
            let this = self.clone();
            return ServeResult::Later(Box::pin(async move {
                copies.pull(&request.key, slot).await?;
                let hit = this.retained_entry(&request.key, slot, term);
                let hit = hit.filter(|hit| this.cache.now() < hit.meta().fresh_until);
                Ok(hit.map_or(PeerResponse::NotHeld, |hit| this.peek_response(hit, this.cache.now())))
            }));
        }
        match (self.retained_entry(&request.key, slot, term), request.asker.clone()) {
            (Some(hit), _) if now < hit.meta().fresh_until => ServeResult::Now(Ok(self.peek_response(hit, now))),
            // A response can't say for how long a value has been stale. So push it first, and the new owner finds it
            // when it revalidates the key or its origin fails.
            (Some(hit), Some(owner)) => {
                let this = self.clone();
                ServeResult::Later(Box::pin(async move {
                    // After a failure the entry stays here, and moves with the others.
                    let _pushed = this.sender.hand_off(&owner, term, &[OutgoingEntry { hit, rank: None }]).await;
                    Ok(PeerResponse::NotHeld)
                }))
            }
            (None, _) if self.should_relay_peek(slot, term) => {
                ServeResult::Later(Box::pin(self.clone().relay_peek(request, slot, term)))
            }
            _ => ServeResult::Now(Ok(PeerResponse::NotHeld)),
        }
    }

    /// Returns the key's entry if this node has released `slot` under `term` and not pushed the entry yet.
    fn retained_entry(&self, key: &Key, slot: Slot, term: Version) -> Option<Hit> {
        let is_released = self.ownership.released_under(&[slot].into_iter().collect(), term).contains(slot);
        is_released.then(|| self.cache.peek_main(key)).flatten()
    }

    fn peek_response(&self, hit: Hit, now: Moment) -> PeerResponse {
        self.cache.stats().handoffs.of(Direction::Out).add(1);
        Answer::from_store(hit, now).into_peer_response(self.cluster.identity().time_ms())
    }

    /// Looks up `key` on the previous owner. Without an origin that node has the only copy, so connection failures are
    /// retried.
    pub(super) async fn peek_previous_owner(&self, key: &Key, slot: Slot) -> PeekResult {
        if self.cache.has_origin() {
            return self.peek_previous_owner_once(key, slot, Instant::now() + PEEK_TIMEOUT).await;
        }
        let until = Instant::now() + NO_ORIGIN_PEEK_TIMEOUT;
        loop {
            let peeked = self.peek_previous_owner_once(key, slot, until).await;
            if !matches!(peeked, PeekResult::Unreachable) || Instant::now() + PEEK_BACKOFF >= until {
                return peeked;
            }
            sleep(PEEK_BACKOFF).await;
        }
    }

    async fn peek_previous_owner_once(&self, key: &Key, slot: Slot, deadline: Instant) -> PeekResult {
        let as_of = self.cache.now();
        let Some((previous_owner, term)) = self.ownership.handoff_source(slot, as_of) else {
            return PeekResult::Closed;
        };
        if !self.accepts_handoff(slot) {
            return PeekResult::Closed;
        }
        if self.ownership.handoff_len_max() == 0 {
            // The previous owner has a limit of its own, and may still push the entry.
            return PeekResult::NotHeld;
        }
        if self.is_superseded(key, slot, term) {
            return PeekResult::Closed;
        }
        let Some(response) = self.ask_releaser(&previous_owner, key, term, deadline).await else {
            return PeekResult::Departed;
        };
        match response {
            Ok(PeerResponse::Found { value, meta: Some(meta), .. }) => {
                // Without an origin a key must not expire early, so its ttl counts from the response.
                let as_of = if self.cache.has_origin() { as_of } else { self.cache.now() };
                let entry = TransferredEntry { value, meta, as_of, stale_for: Duration::ZERO, term };
                if self.is_invalidated_here(&entry) { PeekResult::NotHeld } else { PeekResult::Found(entry) }
            }
            Ok(PeerResponse::NotHeld) => PeekResult::NotHeld,
            Err(error) if error.is_unknown_group() => PeekResult::NotHeld,
            Err(PeerError::Unreachable { .. }) => PeekResult::Unreachable,
            Ok(_) | Err(_) => PeekResult::Unknown,
        }
    }

    /// Looks up `key` on the node that has released its slot to this one for `term`. Returns `None` if that node is gone.
    async fn ask_releaser(
        &self,
        name: &str,
        key: &Key,
        term: Version,
        deadline: Instant,
    ) -> Option<Result<PeerResponse, PeerError>> {
        let member = self.cluster.link_to_previous_owner(name)?;
        Some(member.get(self.cache.peer_request(key, ReceiverRole::Before(term), deadline)).await)
    }

    /// Returns whether an invalidation that reached this node before it reached the sender applies to `entry`. It may
    /// be acknowledged while the entry is in transit, and later callers may join the flight that waits for it (T1).
    pub(super) fn is_invalidated_here(&self, entry: &TransferredEntry) -> bool {
        self.cache.store().is_invalidated(entry.value.as_ref(), self.estimate_load_start(&entry.meta, entry.as_of))
    }

    /// Returns whether the previous owner's entry is obsolete, because the key was written here or the handoff window
    /// has closed. The tombstone must be checked first, since closing the window clears it.
    pub(super) fn is_superseded(&self, key: &Key, slot: Slot, term: Version) -> bool {
        self.is_version_superseded(key, slot, term, None)
    }

    fn is_version_superseded(&self, key: &Key, slot: Slot, term: Version, version: Option<Version>) -> bool {
        self.tombstones.rejects(key, term, version)
            || self.ignored.lock().get(&term).is_some_and(|slots| slots.contains(slot))
            || self.ownership.open_term(slot, self.cache.now()) != Some(term)
    }

    /// Fetches `key` from the previous owner if needed, so that a conditional write sees the same value as a get (P7).
    pub(super) async fn pull_from_previous_owner(&self, key: &Key, slot: Slot) -> Result<(), Error> {
        if !self.is_open(slot) || self.pull_from_copy(key, slot).await? {
            return Ok(());
        }
        if self.cache.store().peek(key.as_bytes(), self.cache.now()).is_some() {
            return Ok(());
        }
        match self.peek_previous_owner(key, slot).await {
            PeekResult::Closed => Ok(()),
            PeekResult::NotHeld if self.cache.has_origin() => Ok(()),
            PeekResult::NotHeld | PeekResult::Departed => {
                self.cache.loads().with_key_locked(key, || self.mark_lost(key, slot));
                Ok(())
            }
            PeekResult::Found(transferred) => {
                self.cache.loads().with_key_locked(key, || {
                    self.accepts_handoff(slot)
                        && !self.is_superseded(key, slot, transferred.term)
                        && self.install(key, slot, &transferred, None)
                });
                Ok(())
            }
            PeekResult::Unreachable | PeekResult::Unknown => Err(unreachable_error(
                "the condition can't be checked because the key's previous owner is unreachable: nothing was written",
            )),
        }
    }

    /// Ensures that a key stays missing in a strong group after its previous owner has left or no longer has it. That
    /// node may only be paused, or have pushed the value before it lost it, so a tombstone is added to reject the push.
    /// Called under the key's lock in the flight table.
    pub(super) fn mark_lost(&self, key: &Key, slot: Slot) {
        if self.cache.is_strong() && self.cache.store().peek(key.as_bytes(), self.cache.now()).is_none() {
            self.add_tombstone(key, slot);
        }
    }

    /// Returns a lower bound on when the entry's load started, allowing for time in transit. Without an origin the
    /// entry came from a put or a fill, so its version gives the exact time.
    pub(super) fn estimate_load_start(&self, meta: &PeerMeta, as_of: Moment) -> HybridTime {
        let loaded = || meta.load_start_bound(self.cluster.timestamp_before(meta.age + self.cache.now().since(as_of)));
        if self.cache.has_origin() { loaded() } else { meta.version.reading() }
    }

    /// Stores a transferred entry unless a newer version exists. Called under the key's lock in the flight table.
    pub(super) fn install(
        &self,
        key: &Key,
        slot: Slot,
        transferred: &TransferredEntry,
        rank: Option<EvictionRank>,
    ) -> bool {
        let TransferredEntry { value, meta: PeerMeta { version, ttl_left, .. }, as_of, stale_for, .. } = transferred;
        // An unflushed record is authoritative for its key (B3).
        if self.journal.newest_version(key).is_some_and(|newest| newest > *version) {
            return false;
        }
        let fresh_until = ttl_left.map_or(Moment::NEVER, |left| as_of.before(*stale_for) + left);
        let keep_until = match value {
            Some(_) if !self.cache.has_origin() => self.cache.retained_until(fresh_until),
            _ => fresh_until + self.cache.config().retention_past_ttl(value.as_ref()),
        };
        // An expiry from before the start of this node's clock would pass for a later one.
        if !stale_for.is_zero() && (keep_until <= *as_of || fresh_until == Moment::default()) {
            return false;
        }
        let load_start = self.estimate_load_start(&transferred.meta, *as_of);
        let meta = Meta { slot, tier: Tier::Main, version: *version, load_start, fresh_until, keep_until };
        // A peeked value has no rank to say whether it was filled in, so it is kept like one that was put.
        let is_loaded = self.cache.has_origin() || value.is_none() || matches!(rank, Some(EvictionRank::S3Fifo { .. }));
        let provenance = if is_loaded { Provenance::Loaded } else { Provenance::Put };
        let stored =
            self.cache.store().insert_newer_as(key.as_bytes(), value.as_ref(), provenance, &meta, self.cache.now());
        self.copies.iter().for_each(|copies| copies.note_change(key));
        matches!(stored, ConditionalInsert::Stored)
    }

    /// Records that `key` was written here, so that the handoff cannot restore an older value. Called under the key's
    /// lock in the flight table.
    #[inline]
    pub(super) fn add_tombstone(&self, key: &Key, slot: Slot) {
        self.changes.note_write(key, slot);
        self.copies.iter().for_each(|copies| copies.note_write(key, slot));
        self.add_tombstone_except(key, slot, None);
    }

    /// Like [`add_tombstone`](Self::add_tombstone), for a slot that was released under `term` and is not served yet.
    pub(super) fn shield_from_release(&self, key: &Key, slot: Slot, term: Version) {
        self.add_tombstone(key, slot);
        if !self.tombstones.add(key, Tombstone { term, spared: None }, || self.ownership.open_terms()) {
            self.ownership.close_window(slot);
        }
    }

    /// Accepts none of the entries of the `slots` that were released under `term`.
    pub(super) fn ignore_release(&self, slots: &SlotSet, term: Version) {
        self.ignored.lock().assign(slots, Some(term));
    }

    /// Like [`add_tombstone`](Self::add_tombstone), but still accepts a pushed entry with the `spared` version.
    #[inline]
    pub(super) fn add_tombstone_except(&self, key: &Key, slot: Slot, spared: Option<Version>) {
        // Needed even if this node has just released the slot, because it relays late entries to the new owner.
        if let Some(term) = self.ownership.open_term(slot, self.cache.now())
            && !self.tombstones.add(key, Tombstone { term, spared }, || self.ownership.open_terms())
        {
            self.ownership.close_window(slot);
        }
    }

    #[cfg(test)]
    pub(super) fn has_tombstone(&self, key: &Key, slot: Slot) -> bool {
        self.ownership
            .handoff_source(slot, self.cache.now())
            .is_some_and(|(_, term)| self.tombstones.rejects(key, term, None))
    }

    /// Frees what the handoffs to this node have left. Called once all their windows have closed.
    pub(crate) fn clear(&self) {
        self.tombstones.clear();
        *self.ignored.lock() = SlotsBy::default();
        self.report_losses();
    }

    /// Drops the entry of a key that has changed elsewhere, and keeps a handoff from restoring it. Called under the
    /// key's lock.
    pub(super) fn drop_replaced_entry(&self, key: &Key, slot: Slot) {
        self.cache.store().remove(key.as_bytes());
        self.add_tombstone(key, slot);
    }
}
