//! Fills a [`CopyPage`] with the current state of keys, and stores the entries of a received page.

use std::{
    cmp::Reverse,
    sync::Arc,
    task::{Poll, ready},
    time::Duration,
};

use futures_util::{
    StreamExt,
    stream::{self, BoxStream, FuturesUnordered},
};
use tokio::time::Instant;

use super::stream::{CopiedState, PatchBases};
use crate::{
    Key, Moment, Peer, Value, Version,
    group::cache::LocalCache,
    message::{
        CopyPage, PUSH_ENTRIES_MAX, PUSH_LEN, PUSH_VALUE_LEN_MAX, PeerError, PeerGet, PeerMeta, PeerResponse,
        PushedEntry, ReceiverRole,
    },
    store::{EvictionRank, Hit, Inserted, MemoryStore, Meta, Provenance, Tier},
};

/// The time for a request that moves few bytes, and for the first attempt to fetch a page.
pub(super) const PAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for a large value or a large update. The link ends the wait as soon as the peer falls silent, and until then
/// a repeat would only add to the congestion.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// A page with this many bytes of keys and values gets [`TRANSFER_TIMEOUT`].
const TRANSFER_LEN_MIN: usize = 16 << 10;

/// A page ends once its large values have this many bytes, because its receiver has them all in memory at once.
const LARGE_LEN: usize = 4 << 20;

/// How many large values of a page are requested at once.
const LARGE_CONCURRENCY_MAX: usize = 16;

/// About how many bytes of large values are requested at once. They share the link, and all have to arrive in time.
const LARGE_IN_FLIGHT_LEN: usize = 16 << 20;

/// Returns the key's entry if it has a fresh value.
pub(super) fn fresh_value(store: &MemoryStore, key: &[u8], now: Moment) -> Option<Hit> {
    let hit = store.peek(key, now)?;
    let is_fresh = hit.meta().tier == Tier::Main && now < hit.meta().fresh_until;
    if is_fresh && hit.bytes().is_some() { Some(hit) } else { None }
}

/// Fills a page with the current state of keys.
pub(super) struct PageWriter<'a> {
    cache: &'a LocalCache,
    now: Moment,
    len: usize,
    large_len: usize,
    pub(super) page: CopyPage,
    /// The values that the receiver may ask for: the large ones, and those whose patches it can't apply.
    pub(super) pinned: Vec<(Key, Hit)>,
}

impl<'a> PageWriter<'a> {
    pub(super) fn new(cache: &'a LocalCache) -> Self {
        Self { cache, now: cache.now(), len: 0, large_len: 0, page: CopyPage::default(), pinned: Vec::new() }
    }

    /// Returns how long the receiver has to store the page and its large values.
    pub(super) fn timeout(&self) -> Duration {
        if self.len + self.large_len >= TRANSFER_LEN_MIN { TRANSFER_TIMEOUT } else { PAGE_TIMEOUT }
    }

    pub(super) fn is_full(&self) -> bool {
        self.has_part(1)
    }

    pub(super) fn is_half_full(&self) -> bool {
        self.has_part(2)
    }

    /// Returns whether the page has reached `1 / part` of any of its limits.
    fn has_part(&self, part: usize) -> bool {
        let count = self.page.entries.len() + self.page.removed.len() + self.page.large.len() + self.page.patches.len();
        self.len * part >= PUSH_LEN || self.large_len * part >= LARGE_LEN || count * part >= PUSH_ENTRIES_MAX
    }

    /// Adds keys that are not new, with their places in the order of eviction. The values that don't fit travel without
    /// a rank and pass for old ones, so the newest go first.
    pub(super) fn add_ranked(&mut self, store: &MemoryStore, keys: &[Key]) {
        let mut found: Vec<_> = keys.iter().map(|key| (key, fresh_value(store, key.as_bytes(), self.now))).collect();
        found.sort_by_cached_key(|(_, hit)| Reverse(hit.as_ref().map(|hit| hit.meta().version)));
        for (key, hit) in found {
            self.add(key, hit, store.rank_of(key.as_bytes(), self.now));
        }
    }

    /// Adds a key with its entry. A full page takes it too, but not its value.
    pub(super) fn add(&mut self, key: &Key, hit: Option<Hit>, rank: Option<EvictionRank>) {
        self.add_entry(key, hit.and_then(|hit| self.cache.describe(&hit, rank, self.now)));
    }

    /// Adds a key for the backup that has these `bases`. The page must not be full.
    pub(super) fn add_state(&mut self, key: &Key, CopiedState { hit, rank, .. }: CopiedState, bases: &mut PatchBases) {
        if self.pinned.iter().any(|(pinned, _)| pinned == key) {
            return;
        }
        let entry = hit.as_ref().and_then(|hit| self.cache.describe(hit, rank, self.now));
        let may_be_fetched = |value: &Value| value.tree().is_some() || len_with_metadata(value) > PUSH_VALUE_LEN_MAX;
        let value = entry.as_ref().and_then(|entry| entry.value.as_ref());
        if value.is_some_and(may_be_fetched)
            && let Some(hit) = hit
        {
            self.pinned.push((key.clone(), hit));
        }
        match (bases.advance(key, entry.as_ref()), entry) {
            (Some(patch), Some(entry)) if len_with_metadata(&patch) <= PUSH_VALUE_LEN_MAX => {
                self.len += key.as_bytes().len() + len_with_metadata(&patch);
                self.page.patches.push(PushedEntry { value: Some(patch), ..entry });
            }
            (_, entry) => self.add_entry(key, entry),
        }
    }

    fn add_entry(&mut self, key: &Key, entry: Option<PushedEntry>) {
        let len = entry.as_ref().and_then(|entry| entry.value.as_ref()).map_or(0, len_with_metadata);
        match entry {
            None => self.page.removed.push(key.clone()),
            Some(_) if len > PUSH_VALUE_LEN_MAX || self.is_full() => {
                self.page.large.push(key.clone());
                self.large_len += len;
            }
            Some(entry) => {
                self.page.entries.push(entry);
                self.len += len;
            }
        }
        self.len += key.as_bytes().len();
    }
}

fn len_with_metadata(value: &Value) -> usize {
    let text = [value.marked_content_type(), value.validator()].into_iter().flatten().map(str::len).sum::<usize>();
    value.len_with_tags() + value.header_lines().len() + text
}

/// Gets `keys` one by one from the `sender` of the copy or the release with this `id`. A key without a value yields no
/// entry. A value that is too large for this node yields an entry without a value, so that it is not taken for deleted.
pub(in crate::group) fn fetch_large<'a>(
    cache: &'a LocalCache,
    sender: Arc<Peer>,
    id: Version,
    keys: Vec<Key>,
) -> BoxStream<'a, Result<(Key, Option<PushedEntry>), PeerError>> {
    let mut keys = keys.into_iter();
    let mut in_flight = FuturesUnordered::new();
    let mut longest_len = None;
    let values = stream::poll_fn(move |cx| {
        let expected_len = longest_len.unwrap_or_else(|| cache.settings().value_len_max());
        let concurrency = (LARGE_IN_FLIGHT_LEN / expected_len.max(1)).clamp(1, LARGE_CONCURRENCY_MAX);
        while in_flight.len() < concurrency
            && let Some(key) = keys.next()
        {
            let sender = sender.clone();
            in_flight.push(async move {
                let response = sender.get_in_bulk(large_request(cache, id, &key)).await;
                large_entry(id, &key, response).map(|entry| (key, entry))
            });
        }
        let fetched = ready!(in_flight.poll_next_unpin(cx));
        if let Some(Ok((_, entry))) = &fetched {
            let value = entry.as_ref().and_then(|entry| entry.value.as_ref());
            longest_len = longest_len.max(Some(value.map_or(0, len_with_metadata)));
        }
        Poll::Ready(fetched)
    });
    values.boxed()
}

/// Like [`fetch_large`], for one key that a request waits for. It does not queue behind the values of a fill.
pub(super) async fn read_large(
    cache: &LocalCache,
    sender: &Arc<Peer>,
    id: Version,
    key: &Key,
) -> Result<Option<PushedEntry>, PeerError> {
    large_entry(id, key, sender.get(large_request(cache, id, key)).await)
}

fn large_request(cache: &LocalCache, id: Version, key: &Key) -> PeerGet {
    cache.peer_request(key, ReceiverRole::Before(id), Instant::now() + TRANSFER_TIMEOUT)
}

fn large_entry(
    id: Version,
    key: &Key,
    response: Result<PeerResponse, PeerError>,
) -> Result<Option<PushedEntry>, PeerError> {
    let (value, meta) = match response {
        Ok(PeerResponse::Found { value: Some(value), meta: Some(meta), .. }) => (Some(value), meta),
        Ok(_) => return Ok(None),
        // This must not hold up the other keys. An entry without a value counts as a gap.
        Err(PeerError::Remote(error)) if error.is_too_large() => {
            (None, PeerMeta { version: id, age: Duration::ZERO, ttl_left: None, load_start: id.reading() })
        }
        Err(error) => return Err(error),
    };
    Ok(Some(PushedEntry { key: key.clone(), value, meta, stale_for: Duration::ZERO, rank: None }))
}

/// Stores an entry of a page, and returns whether it fit. As in a handoff, its ttl counts from its arrival, so it never
/// expires early.
pub(in crate::group) fn store_entry(cache: &LocalCache, store: &MemoryStore, entry: &PushedEntry, now: Moment) -> bool {
    let PushedEntry { key, value, meta: PeerMeta { version, ttl_left, load_start, .. }, rank, .. } = entry;
    let fresh_until = ttl_left.map_or(Moment::NEVER, |left| now + left);
    let slot = cache.slot_of(key);
    let keep_until = cache.retained_until(fresh_until);
    let meta = Meta { slot, tier: Tier::Main, version: *version, load_start: *load_start, fresh_until, keep_until };
    let is_stored = match value {
        Some(value) => store_ranked(store, key.as_bytes(), value, &meta, *rank, now),
        None => false,
    };
    if !is_stored {
        store.remove(key.as_bytes());
    }
    is_stored
}

/// Stores an entry that comes from this node's memory, if it has a value.
pub(in crate::group) fn store_hit(store: &MemoryStore, hit: &Hit, rank: Option<EvictionRank>, now: Moment) {
    if let Some(value) = hit.clone().into_value() {
        store_ranked(store, hit.key(), &value, &hit.meta(), rank, now);
    }
}

/// Stores a value at its place in the order of eviction, and returns whether it fit.
///
/// Without its rank, an old value would pass for a new one, and newer values would be evicted before it.
fn store_ranked(
    store: &MemoryStore,
    key: &[u8],
    value: &Value,
    meta: &Meta,
    rank: Option<EvictionRank>,
    now: Moment,
) -> bool {
    let was_filled_in = matches!(rank, Some(EvictionRank::S3Fifo { .. }));
    let provenance = if was_filled_in { Provenance::Loaded } else { Provenance::Put };
    if store.write(key, value, provenance, meta, now) == Inserted::TooLarge {
        return false;
    }
    if let Some(rank) = rank {
        store.restore_rank(key, rank, now);
    }
    true
}
