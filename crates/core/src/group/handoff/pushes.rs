//! Stores the entries that a slot's previous owner pushes to this node.

use tokio::time::Instant;

use super::{GroupHandoff, TransferredEntry};
use crate::{
    Error, ErrorKind, Moment, Version,
    group::errors::unreachable_error,
    message::{PUSH_TIMEOUT, PushedEntry, PushedPiece},
    ownership::SlotPhase,
    stats::Direction,
    support::{Piece, PieceError},
    types::HybridTime,
};

/// The sender of a push, and when it arrived.
#[derive(Clone, Copy)]
pub(crate) struct PushSource<'a> {
    pub(crate) from: &'a str,
    /// The term under which the sender released the entries' slots.
    pub(crate) term: Version,
    /// The time from which the entries' ttls count.
    pub(crate) arrived_at: Moment,
}

/// What the current handoffs have cost a group without an origin.
#[derive(Default)]
pub(super) struct HandoffLosses {
    /// The store's count of evictions when the first entries arrived.
    evictions_before: Option<u64>,
    /// The number of entries that arrived after their slot's window had closed.
    pub(super) too_late: usize,
}

impl GroupHandoff {
    /// Stores entries sent by the previous owner, and returns whether it should continue. A group without an origin
    /// cannot reload lost entries. So if a slot has moved again, this node forwards them to its new owner. For such a
    /// group, `false` asks the sender to retry.
    pub(crate) async fn handle_push(&self, source: PushSource<'_>, entries: Vec<PushedEntry>) -> Result<bool, Error> {
        let (count, evictions) = (entries.len(), self.evictions());
        let unaccepted: Vec<_> = entries.into_iter().filter(|entry| !self.store_pushed_entry(source, entry)).collect();
        if !self.cache.has_origin() {
            if unaccepted.len() < count {
                self.losses.lock().evictions_before.get_or_insert(evictions);
            }
            return Ok(self.relay_push(source, unaccepted).await);
        }
        let is_early = |entry: &PushedEntry| {
            matches!(self.ownership.phase(self.cache.slot_of(&entry.key)), SlotPhase::Claiming | SlotPhase::ReadOnly)
        };
        if unaccepted.iter().any(is_early) {
            return Err(unreachable_error("this node is still claiming the slots: send the entries again"));
        }
        Ok(count == 0 || unaccepted.len() < count)
    }

    /// Like [`handle_push`](Self::handle_push), for a piece of a large value.
    pub(crate) async fn handle_piece(&self, source: PushSource<'_>, piece: PushedPiece) -> Result<bool, Error> {
        if piece.value_len > self.cache.settings().value_len_max() {
            return Err(Error::new(ErrorKind::TooLarge, "the value is longer than the new owner's group allows"));
        }
        match self.join_piece(piece)? {
            Some(entry) => self.handle_push(source, vec![entry]).await,
            None => Ok(true),
        }
    }

    /// Returns the entry if its value is now complete. After an error, the sender starts again.
    fn join_piece(&self, PushedPiece { entry, offset, value_len }: PushedPiece) -> Result<Option<PushedEntry>, Error> {
        let Some(part) = &entry.value else { return Ok(Some(entry)) };
        let is_whole = offset == 0 && part.len() >= value_len;
        if is_whole {
            return Ok(Some(entry));
        }
        let abandoned_at = Instant::now() + 2 * PUSH_TIMEOUT;
        let piece = Piece { offset, bytes: part, total_len: Some(value_len), abandoned_at };
        match self.incoming_values.add((entry.key.clone(), entry.meta.version), &piece) {
            Ok(Some(bytes)) => Ok(Some(PushedEntry { value: Some(part.with_bytes(bytes)), ..entry })),
            Ok(None) => Ok(None),
            Err(PieceError::NoRoom | PieceError::OutOfOrder) => {
                Err(Error::new(ErrorKind::Overloaded, "this node has no room for the value yet: send it again"))
            }
        }
    }

    /// Stores an entry unless it is outdated. Returns `false` if this node does not currently accept its slot.
    fn store_pushed_entry(&self, PushSource { from, term, arrived_at }: PushSource<'_>, entry: &PushedEntry) -> bool {
        let slot = self.cache.slot_of(&entry.key);
        let accepts = || self.ownership.accepts_handoff(slot, from, term, arrived_at) && self.accepts_handoff(slot);
        if !accepts() {
            return false;
        }
        let PushedEntry { key, value, meta, stale_for, rank } = self.allow_for_transit(entry.clone(), arrived_at);
        let transferred = TransferredEntry { value, meta, as_of: arrived_at, stale_for, term };
        // Check again under the key's lock: the slot may have moved, or the key may have been written.
        let store = || {
            let is_superseded = self.is_version_superseded(&key, slot, term, Some(meta.version));
            let is_stored = accepts().then(|| !is_superseded && self.install(&key, slot, &transferred, rank));
            if let (Some(true), Some(rank)) = (is_stored, rank) {
                self.cache.store().restore_rank(key.as_bytes(), rank, arrived_at);
            }
            is_stored
        };
        // Without an origin this is the only copy, so store it even if the key is guarded: the queued write may still
        // fail.
        let is_stored = if self.cache.has_origin() {
            self.cache.loads().unless_guarded(&key, store).unwrap_or(Some(false))
        } else {
            self.cache.loads().with_key_locked(&key, store)
        };
        if is_stored == Some(true) {
            self.cache.stats().handoffs.of(Direction::In).add(1);
        }
        is_stored.is_some()
    }

    /// Corrects an entry for the time that it has travelled, which only the nodes' wall clocks can tell.
    ///
    /// Without an origin the ttl stays as it is. If this node's clock were ahead, a lock would otherwise expire while
    /// its holder still relies on it. With an origin, expiring early costs only a load.
    fn allow_for_transit(&self, mut entry: PushedEntry, arrived_at: Moment) -> PushedEntry {
        if entry.meta.load_start == HybridTime::default() {
            // Assume the worst case, or the entry could look newer than an invalidation that should remove it.
            entry.meta.age = entry.meta.age.saturating_add(PUSH_TIMEOUT);
        } else if self.cache.has_origin() {
            let age = self.cache.age_of(entry.meta.load_start).saturating_sub(self.cache.now().since(arrived_at));
            entry.shorten_ttl(age.saturating_sub(entry.meta.age).min(PUSH_TIMEOUT));
        }
        entry
    }

    fn evictions(&self) -> u64 {
        self.cache.store().stats().main.evictions.capacity
    }

    /// Logs the values without an origin that were lost since entries began to arrive. Called when a handoff ends.
    pub(crate) fn report_losses(&self) {
        let HandoffLosses { evictions_before, too_late } = std::mem::take(&mut *self.losses.lock());
        if self.cache.is_reproducible() {
            return;
        }
        if too_late > 0 {
            tracing::error!(
                group = %self.cache.name(),
                count = too_late,
                "values without an origin are lost, because their handoff took too long or met too many writes"
            );
        }
        let evicted = evictions_before.map_or(0, |before| self.evictions() - before);
        if evicted > 0 {
            tracing::warn!(
                group = %self.cache.name(),
                evicted,
                "values without an origin were evicted during a handoff: to keep them, raise the group's capacity so \
                 that the remaining nodes have room for the values of all that may be down at once"
            );
        }
    }
}
