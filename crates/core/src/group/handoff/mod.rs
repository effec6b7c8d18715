//! Handoff: transfers cached entries from a slot's previous owner to its new owner (H1, H2).
//!
//! During the handoff window the previous owner pushes its entries, and a miss checks the previous owner before the
//! origin. Each key written on the new owner gets a tombstone, so that a transferred entry never replaces a newer
//! write.

mod relay;
mod tombstones;

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use self::tombstones::Tombstones;
use super::{
    Answer, FlightResult, GroupHost, ROUTE_TRIES_MAX, admission::LoadCompletion, answer::FetchedValue,
    cache::LocalCache, journal::GroupJournal, unreachable_error,
};
use crate::{
    Error, ErrorKind, Key, Moment, Value, Version,
    cluster::Cluster,
    message::{PUSH_TIMEOUT, PUSH_VALUE_LEN_MAX, PeerError, PeerMeta, PeerResponse, PushedEntry, ReceiverRole},
    ownership::{Authority, SlotGate, SlotOwnership},
    placement::Slot,
    stats::{Direction, Source},
    store::{ConditionalInsert, Hottest, Meta, Tier},
    types::HybridTime,
};

/// How long a miss waits for the previous owner, which only has to check its store.
const PEEK_TIMEOUT: Duration = Duration::from_millis(50);

/// How long a miss waits for the previous owner in a group without an origin. That node has the only copy, so this
/// allows time to reconnect.
const NO_ORIGIN_PEEK_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay between attempts to reach the previous owner.
const PEEK_BACKOFF: Duration = Duration::from_millis(20);

/// How long the new owner may take to pull a large value and return it. The value crosses the link twice.
const PULL_TIMEOUT: Duration = Duration::from_secs(2);

/// An entry to transfer to its slot's new owner.
pub(crate) enum HandoffItem {
    /// An entry that is small enough to push.
    Entry(PushedEntry),
    /// The key and size of a large value that the new owner must [pull](GroupHandoff::make_owner_pull_value).
    Large(Key, usize),
}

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
    tombstones: Tombstones,
}

impl GroupHandoff {
    pub(super) fn new(host: &GroupHost, cache: &Arc<LocalCache>, journal: &Arc<GroupJournal>) -> Self {
        Self {
            cluster: host.cluster.clone(),
            ownership: host.ownership.clone(),
            authority: host.authority.clone(),
            gate: host.gate.clone(),
            cache: cache.clone(),
            journal: journal.clone(),
            tombstones: Tombstones::default(),
        }
    }

    /// Returns whether the previous owner of `slot` may still have entries that this node lacks.
    #[inline]
    pub(super) fn is_open(&self, slot: Slot) -> bool {
        !self.gate.is_settled_at(slot)
    }

    /// Returns the cursor for a handoff of at most `len_max` bytes. Going hottest first misses entries that are read
    /// meanwhile, so a group that can't reload them does that only if it may have to leave some behind anyway.
    pub(crate) fn start_scan(&self, len_max: usize) -> Hottest {
        let must_be_complete = !self.cache.has_origin() && self.cache.store().stats().bytes() <= len_max as u64;
        if must_be_complete { Hottest::in_any_order() } else { Hottest::start() }
    }

    /// Visits the entries to hand off, like [`hottest`](crate::store::MemoryStore::hottest). A value
    /// that is too large to push is reported by key and size, or skipped if the group has an origin.
    pub(crate) fn scan(
        &self,
        from: &mut Hottest,
        scan_max: usize,
        is_wanted: impl Fn(Slot) -> bool,
        mut visit: impl FnMut(Slot, HandoffItem),
    ) -> bool {
        let now = self.cache.now();
        self.cache.store().hottest(from, scan_max, now, is_wanted, |key, hit| {
            let Meta { slot, tier, version, load_start, fresh_until, .. } = hit.meta();
            let len = hit.bytes().map_or(0, |bytes| bytes.len());
            let is_pushable = len <= PUSH_VALUE_LEN_MAX;
            if tier == Tier::Main
                && now < fresh_until
                && (is_pushable || !self.cache.has_origin())
                && let Ok(key) = Key::copy_from(key)
            {
                if !is_pushable {
                    return visit(slot, HandoffItem::Large(key, len));
                }
                let ttl_left = (fresh_until != Moment::NEVER).then(|| fresh_until.since(now));
                let meta = PeerMeta { version, age: self.cache.age_of(load_start), ttl_left, load_start };
                visit(slot, HandoffItem::Entry(PushedEntry { key, value: hit.into_value(), meta }));
            }
        })
    }

    /// Transfers a value that is too large to push. This node sends the new owner a get, which misses there and makes
    /// it fetch the value from here. Follows redirects if the slot has moved again. Returns `false` if the caller
    /// should retry.
    pub(crate) async fn make_owner_pull_value(&self, owner: &str, key: &Key) -> bool {
        let (mut owner, deadline) = (Arc::from(owner), Instant::now() + PULL_TIMEOUT);
        for _ in 0..ROUTE_TRIES_MAX {
            let Some(peer) = self.cluster.link_to(&owner) else { return false };
            match peer.get(self.cache.peer_request(key, ReceiverRole::Owner, deadline)).await {
                Ok(PeerResponse::NotOwner { to: Some(to), .. }) if to != *self.cluster.name() => owner = to,
                Ok(_) => return true,
                Err(PeerError::Unreachable { .. } | PeerError::TimedOut) => return false,
                // Retry if the new owner did not get the value in time or has not opened the group yet.
                Err(PeerError::Remote(error) | PeerError::Unexplained(error)) => {
                    let is_transient = matches!(
                        error.kind(),
                        ErrorKind::OwnerUnreachable
                            | ErrorKind::TimedOut
                            | ErrorKind::Overloaded
                            | ErrorKind::UnknownGroup
                    );
                    return !is_transient;
                }
            }
        }
        false
    }

    /// Stores entries sent by the previous owner `from`, and returns whether it should continue. A group without an
    /// origin cannot reload lost entries. So if a slot has moved again, this node forwards them to its new owner. For
    /// such a group, `false` asks the sender to retry.
    pub(crate) async fn handle_push(&self, from: &str, term: Version, entries: Vec<PushedEntry>) -> bool {
        let count = entries.len();
        let unaccepted = self.store_pushed_entries(from, term, entries);
        if self.cache.has_origin() {
            count == 0 || unaccepted.len() < count
        } else {
            self.relay_push(from, term, unaccepted).await
        }
    }

    /// Stores pushed entries. Returns the entries whose slots this node does not currently accept.
    fn store_pushed_entries(&self, from: &str, term: Version, entries: Vec<PushedEntry>) -> Vec<PushedEntry> {
        let as_of = self.cache.now();
        let mut unaccepted = Vec::new();
        for entry in entries {
            let slot = self.cache.slot_of(&entry.key);
            let accepts = || self.ownership.accepts_handoff(slot, from, term, as_of) && self.accepts_handoff(slot);
            if !accepts() {
                unaccepted.push(entry);
                continue;
            }
            let PushedEntry { key, value, meta } = &entry;
            // The age excludes the time in transit. Unless the sender says when the load began, assume the worst case,
            // or the entry could look newer than an invalidation that should remove it.
            let transit = if meta.load_start == HybridTime::default() { PUSH_TIMEOUT } else { Duration::ZERO };
            let meta = PeerMeta { age: meta.age + transit, ..*meta };
            let transferred = TransferredEntry { value: value.clone(), meta, as_of, term };
            // Check again under the key's lock: the slot may have moved, or the key may have been written.
            let store = || {
                let is_superseded = self.is_superseded(key, slot, term);
                accepts().then(|| !is_superseded && self.install(key, slot, &transferred))
            };
            // Without an origin this is the only copy, so store it even if the key is guarded: the queued write may
            // still fail.
            let is_stored = if self.cache.has_origin() {
                self.cache.loads().unless_guarded(key, store)
            } else {
                Some(self.cache.loads().with_key_locked(key, store))
            };
            match is_stored {
                Some(Some(true)) => self.cache.stats().handoffs.of(Direction::In).add(1),
                Some(None) => unaccepted.push(entry),
                Some(Some(false)) | None => {}
            }
        }
        unaccepted
    }

    /// Returns whether this node may use the previous owner's entries for `slot`. In a strong group, the membership
    /// registry must have confirmed that node as the owner when it released the slot. If both nodes served the slot at
    /// once, only the origin knows the latest values (H2).
    fn accepts_handoff(&self, slot: Slot) -> bool {
        (!self.cache.is_strong() || self.authority.has_current_release(slot, self.cache.has_origin()))
            && !(self.cache.has_origin() && self.ownership.is_split(slot))
    }

    /// Looks up `key` in the local store for the new owner, which claimed `slot` from this node under `term`.
    pub(super) fn serve_peek(&self, key: &Key, slot: Slot, term: Version) -> PeerResponse {
        let now = self.cache.now();
        let cached = || {
            let hit = self.cache.store().peek(key.as_bytes(), now)?;
            (hit.meta().tier == Tier::Main && now < hit.meta().fresh_until).then_some(hit)
        };
        match self.ownership.was_released_under(slot, term).then(cached).flatten() {
            None => PeerResponse::NotHeld,
            Some(hit) => {
                self.cache.stats().handoffs.of(Direction::Out).add(1);
                Answer::from_store(hit, now).into_peer_response(self.cluster.clock().wall_ms())
            }
        }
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
        let Some(peer) = self.cluster.link_to_previous_owner(&previous_owner) else { return PeekResult::Departed };
        let request = self.cache.peer_request(key, ReceiverRole::Before(term), deadline);
        match peer.get(request).await {
            Ok(PeerResponse::Found { value, meta: Some(meta), .. }) => {
                let entry = TransferredEntry { value, meta, as_of, term };
                if self.is_invalidated_here(&entry) { PeekResult::NotHeld } else { PeekResult::Found(entry) }
            }
            Ok(PeerResponse::NotHeld) => PeekResult::NotHeld,
            Err(error) if error.is_unknown_group() => PeekResult::NotHeld,
            Err(PeerError::Unreachable { .. }) => PeekResult::Unreachable,
            Ok(_) | Err(_) => PeekResult::Unknown,
        }
    }

    /// Returns whether an invalidation that reached this node before it reached the sender applies to `entry`. It may
    /// be acknowledged while the entry is in transit, and later callers may join the flight that waits for it (T1).
    pub(super) fn is_invalidated_here(&self, entry: &TransferredEntry) -> bool {
        self.cache.store().is_invalidated(entry.value.as_ref(), self.estimate_load_start(&entry.meta, entry.as_of))
    }

    /// Returns whether the previous owner's entry is obsolete, because the key was written here or the handoff window
    /// has closed. The tombstone must be checked first, since closing the window clears it.
    fn is_superseded(&self, key: &Key, slot: Slot, term: Version) -> bool {
        self.tombstones.contains(key, term) || self.ownership.open_term(slot, self.cache.now()) != Some(term)
    }

    /// Fetches `key` from the previous owner if needed, so that a conditional write sees the same value as a get (P7).
    pub(super) async fn pull_from_previous_owner(&self, key: &Key, slot: Slot) -> Result<(), Error> {
        if !self.is_open(slot) || self.cache.store().peek(key.as_bytes(), self.cache.now()).is_some() {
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
                        && self.install(key, slot, &transferred)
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

    /// Completes a flight with an entry from the previous owner.
    pub(super) fn complete_from_handoff(
        &self,
        key: &Key,
        slot: Slot,
        transferred: TransferredEntry,
        completion: LoadCompletion,
    ) -> FlightResult {
        let attached = completion.is_attached();
        let stats = self.cache.stats();
        if !attached && !self.cache.has_origin() {
            // This flight may not store the value. Retry through the current owner, or no node would end up with it.
            return FlightResult::Reroute;
        }
        stats.loads.of(Source::Handoff).add(1);
        let stored =
            attached && !self.is_superseded(key, slot, transferred.term) && self.install(key, slot, &transferred);
        if stored {
            stats.handoffs.of(Direction::In).add(1);
        }
        let TransferredEntry { value, meta, as_of, .. } = transferred;
        FlightResult::Fetched(FetchedValue {
            value,
            version: Some(meta.version),
            load_start: self.estimate_load_start(&meta, as_of),
            fresh_until: meta.ttl_left.map_or(Moment::NEVER, |left| as_of + left),
            source: Source::Handoff,
            stored,
        })
    }

    /// Returns a lower bound on when the entry's load started, allowing for time in transit. Without an origin the
    /// entry came from a put or a fill, so its version gives the exact time.
    fn estimate_load_start(&self, meta: &PeerMeta, as_of: Moment) -> HybridTime {
        let loaded = || meta.load_start_bound(self.cluster.timestamp_before(meta.age + self.cache.now().since(as_of)));
        if self.cache.has_origin() { loaded() } else { meta.version.reading() }
    }

    /// Stores a transferred entry unless a newer version exists. Called under the key's lock in the flight table.
    pub(super) fn install(&self, key: &Key, slot: Slot, transferred: &TransferredEntry) -> bool {
        let TransferredEntry { value, meta: PeerMeta { version, ttl_left, .. }, as_of, .. } = transferred;
        // An unflushed record is authoritative for its key (B3).
        if self.journal.newest_version(key).is_some_and(|newest| newest > *version) {
            return false;
        }
        let fresh_until = ttl_left.map_or(Moment::NEVER, |left| *as_of + left);
        let window = self.cache.config().retention_past_ttl(value.as_ref());
        let meta = Meta {
            slot,
            tier: Tier::Main,
            version: *version,
            load_start: self.estimate_load_start(&transferred.meta, *as_of),
            fresh_until,
            keep_until: fresh_until + window,
        };

        let stored = self.cache.store().insert_newer(key.as_bytes(), value.clone(), meta, self.cache.now());
        matches!(stored, ConditionalInsert::Stored)
    }

    /// Records that `key` was written here, so that the handoff cannot restore an older value. Called under the key's
    /// lock in the flight table.
    #[inline]
    pub(super) fn add_tombstone(&self, key: &Key, slot: Slot) {
        // Needed even if this node has just released the slot, because it relays late entries to the new owner.
        if let Some(term) = self.ownership.open_term(slot, self.cache.now())
            && !self.tombstones.add(key, term, || self.ownership.open_terms())
        {
            self.ownership.close_window(slot);
        }
    }

    #[cfg(test)]
    pub(super) fn has_tombstone(&self, key: &Key, slot: Slot) -> bool {
        self.ownership
            .handoff_source(slot, self.cache.now())
            .is_some_and(|(_, term)| self.tombstones.contains(key, term))
    }

    /// Clears the tombstones. Called once all handoff windows have closed.
    pub(crate) fn clear_tombstones(&self) {
        self.tombstones.clear();
    }

    /// Drops the entry of a key that has changed elsewhere, and keeps a handoff from restoring it. Called under the
    /// key's lock.
    pub(super) fn drop_replaced_entry(&self, key: &Key, slot: Slot) {
        self.cache.store().remove(key.as_bytes());
        self.add_tombstone(key, slot);
    }
}
