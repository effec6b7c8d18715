//! [`EntrySender`] sends a group's entries to the new owner of their slots, and drops those that have arrived (H1).

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    ErrorKind, Moment, Version,
    cluster::Cluster,
    group::{cache::LocalCache, host::GroupHost},
    message::{
        ControlCall, ControlReply, PUSH_LEN, PUSH_TIMEOUT, PUSH_VALUE_LEN_MAX, PeerError, PushedEntry, PushedPiece,
    },
    ownership::SlotOwnership,
    placement::SlotSet,
    stats::Direction,
    store::{EvictionRank, Hit, Hottest, Tier},
};

/// How many entries are scanned before yielding to other tasks.
const SCAN_BATCH_MAX: usize = 512;

/// An entry that waits to be pushed.
pub(crate) struct OutgoingEntry {
    pub(crate) hit: Hit,
    pub(super) rank: Option<EvictionRank>,
}

impl OutgoingEntry {
    /// Returns the bytes of the key, the value and its tags.
    pub(crate) fn len(&self) -> usize {
        self.hit.key().len() + self.hit.clone().into_value().as_ref().map_or(0, crate::Value::len_with_tags)
    }

    /// Returns whether the entry needs a push of its own.
    pub(crate) fn is_large(&self) -> bool {
        self.hit.clone().into_value().as_ref().is_some_and(is_large)
    }
}

pub(super) fn is_large(value: &crate::Value) -> bool {
    value.len() > PUSH_VALUE_LEN_MAX
}

/// Why the new owner does not have all entries of a push.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PushFailure {
    /// It will never take this value, but may take others.
    TooLarge,
    /// It did not take all of them, for example because a slot has moved on.
    Declined,
    /// It takes no entries of this group, which it may have yet to open.
    Refused,
    /// It did not answer, or can't take entries yet.
    Unavailable,
}

impl From<PeerError> for PushFailure {
    fn from(error: PeerError) -> Self {
        tracing::debug!(%error, "entries were not handed over");
        let (PeerError::Remote(error) | PeerError::Unexplained(error)) = error else { return Self::Unavailable };
        match error.kind() {
            ErrorKind::TooLarge => Self::TooLarge,
            ErrorKind::UnknownGroup | ErrorKind::Invalid => Self::Refused,
            _ => Self::Unavailable,
        }
    }
}

/// The previous owner's side of a group's handoff.
pub(crate) struct EntrySender {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    cache: Arc<LocalCache>,
}

impl EntrySender {
    pub(super) fn new(host: &GroupHost, cache: &Arc<LocalCache>) -> Self {
        Self { cluster: host.cluster.clone(), ownership: host.ownership.clone(), cache: cache.clone() }
    }

    /// Returns the scans for a handoff of at most `len_max` bytes. The hottest entries go first if the others can be
    /// reloaded or may not fit. Such a scan misses entries whose heat changes, so the last one ignores the heat.
    pub(crate) fn scans(&self, len_max: usize) -> impl Iterator<Item = Hottest> + use<> {
        let has_priorities = self.cache.has_origin() || self.cache.store().stats().bytes() > len_max as u64;
        has_priorities.then(Hottest::start).into_iter().chain([Hottest::in_any_order()])
    }

    /// Returns the next few entries in `slots`, including those that may only be served stale or revalidated.
    pub(crate) fn next_entries(&self, scan: &mut Hottest, slots: &SlotSet) -> Vec<OutgoingEntry> {
        let found = self.cache.store().next_ranked(scan, SCAN_BATCH_MAX, self.cache.now(), |slot| slots.contains(slot));
        let owned = found.into_iter().filter(|(hit, _)| hit.meta().tier == Tier::Main);
        owned.map(|(hit, rank)| OutgoingEntry { hit, rank: Some(rank) }).collect()
    }

    /// Pushes one batch or one large entry to the node that claimed their slots under `term`. Once it has them, they
    /// are dropped here, because they would take the room of this node's own entries.
    pub(crate) async fn hand_off(&self, to: &str, term: Version, entries: &[OutgoingEntry]) -> Result<(), PushFailure> {
        let now = self.cache.now();
        let pushed = entries.iter().filter_map(|entry| self.cache.describe(&entry.hit, entry.rank, now)).collect();
        self.push(to, term, pushed, now, PUSH_TIMEOUT).await?;
        // A slot may have returned during the scan. The receiver then forwards its entries back to this node, whose
        // copies are the only ones.
        let slots = self.ownership.released_under(&entries.iter().map(|entry| entry.hit.meta().slot).collect(), term);
        for entry in entries.iter().filter(|entry| slots.contains(entry.hit.meta().slot)) {
            self.cache.store().remove_moved(&entry.hit);
        }
        self.cache.stats().handoffs.of(Direction::Out).add(entries.len() as u64);
        Ok(())
    }

    /// Sends one batch or one large entry, whose ages and ttls count from `as_of`. `timeout` applies to each message.
    pub(super) async fn push(
        &self,
        to: &str,
        term: Version,
        mut entries: Vec<PushedEntry>,
        as_of: Moment,
        timeout: Duration,
    ) -> Result<(), PushFailure> {
        let group = || self.cache.peer_name().clone();
        let call = async |call| match self.cluster.call_peer(to, call, Instant::now() + timeout).await? {
            ControlReply::Pushed { wants_more } => Ok::<_, PeerError>(wants_more),
            _ => Ok(false),
        };
        let bring_up_to_date = |entry: &mut PushedEntry| {
            let waited = self.cache.now().since(as_of);
            entry.meta.age = entry.meta.age.saturating_add(waited);
            entry.shorten_ttl(waited);
        };
        let large = entries.first().and_then(|entry| Some((entry, entry.value.as_ref().filter(|it| is_large(it))?)));
        let Some((entry, value)) = large else {
            entries.iter_mut().for_each(bring_up_to_date);
            let is_accepted = call(ControlCall::Push { term, group: group(), entries }).await?;
            return if is_accepted { Ok(()) } else { Err(PushFailure::Declined) };
        };
        let (bytes, value_len) = (value.to_bytes(), value.len());
        for offset in (0..value_len).step_by(PUSH_LEN) {
            let piece = value.with_bytes(bytes.slice(offset..value_len.min(offset + PUSH_LEN)));
            let mut piece =
                PushedPiece { entry: PushedEntry { value: Some(piece), ..entry.clone() }, offset, value_len };
            bring_up_to_date(&mut piece.entry);
            match call(ControlCall::PushPiece { term, group: group(), piece: Box::new(piece) }).await {
                Ok(true) => {}
                Ok(false) => return Err(PushFailure::Declined),
                // The oldest builds take no pieces.
                Err(PeerError::Remote(error)) if error.is_invalid() => return Err(PushFailure::TooLarge),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}
