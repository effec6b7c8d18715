//! Fills an [`EntryPage`] with the current state of keys, and stores the entries of a received page.

use std::time::Duration;

use crate::{
    Key, Moment, Value,
    group::cache::LocalCache,
    message::{EntryPage, PAGE_ENTRIES_MAX, PAGE_LEN, PeerEntry, PeerMeta, SMALL_VALUE_LEN_MAX},
    store::{EvictionRank, Hit, Inserted, MemoryStore, Meta, Provenance, Tier},
};

/// The time for a request that moves few bytes.
pub(in crate::group) const PAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for a page that may be large. The link ends the wait as soon as the peer falls silent, and until then a
/// repeat would only add to the congestion.
pub(in crate::group) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// How many entries are examined for one page, which takes about a millisecond.
pub(in crate::group) const PAGE_EXAMINED_MAX: u32 = 8_192;

/// A page with this many bytes of keys and values gets [`TRANSFER_TIMEOUT`].
const TRANSFER_LEN_MIN: usize = 16 << 10;

/// A page ends once its large values have this many bytes. They cost little time to store, so they have a higher limit
/// than the others.
const LARGE_LEN: usize = 4 << 20;

/// Returns whether the entry's value may take long to send.
pub(in crate::group) fn is_large(entry: &PeerEntry) -> bool {
    value_len(entry) > SMALL_VALUE_LEN_MAX
}

/// Returns the key's entry if it has a fresh value.
pub(in crate::group) fn fresh_value(store: &MemoryStore, key: &[u8], now: Moment) -> Option<Hit> {
    store.peek(key, now).filter(|hit| hit.current_version(now).is_some())
}

/// Fills a page with the current state of keys.
pub(in crate::group) struct PageWriter<'a> {
    cache: &'a LocalCache,
    now: Moment,
    len: usize,
    large_len: usize,
    pub(in crate::group) page: EntryPage,
}

impl<'a> PageWriter<'a> {
    pub(in crate::group) fn new(cache: &'a LocalCache) -> Self {
        Self { cache, now: cache.now(), len: 0, large_len: 0, page: EntryPage::default() }
    }

    /// Returns how long the receiver has to store the page.
    pub(in crate::group) fn timeout(&self) -> Duration {
        if self.len + self.large_len >= TRANSFER_LEN_MIN { TRANSFER_TIMEOUT } else { PAGE_TIMEOUT }
    }

    pub(in crate::group) fn is_full(&self) -> bool {
        self.has_part(1)
    }

    pub(in crate::group) fn is_half_full(&self) -> bool {
        self.has_part(2)
    }

    /// Returns whether the page has reached `1 / part` of any of its limits.
    fn has_part(&self, part: usize) -> bool {
        let count =
            self.page.entries.len() + self.page.removed.len() + self.page.omitted.len() + self.page.patches.len();
        self.len * part >= PAGE_LEN || self.large_len * part >= LARGE_LEN || count * part >= PAGE_ENTRIES_MAX
    }

    /// Adds keys that are not new, with their places in the order of eviction. The oldest go first,
    /// because a receiver that is full evicts in the order of arrival until it has sorted its values.
    pub(in crate::group) fn add_ranked(&mut self, store: &MemoryStore, keys: &[Key]) {
        let mut found: Vec<_> = keys.iter().map(|key| (key, fresh_value(store, key.as_bytes(), self.now))).collect();
        found.sort_by_cached_key(|(_, hit)| hit.as_ref().map(|hit| hit.meta().version));
        for (key, hit) in found {
            self.add(key, hit.as_ref(), store.rank_of(key.as_bytes(), self.now));
        }
    }

    /// Adds a key with its entry. A full page takes it too, but not its value.
    pub(in crate::group) fn add(&mut self, key: &Key, hit: Option<&Hit>, rank: Option<EvictionRank>) {
        if hit.is_some() && self.is_full() {
            self.page.omitted.push(key.clone());
        } else {
            self.add_entry(key, self.describe(hit, rank));
        }
    }

    pub(in crate::group) fn describe(&self, hit: Option<&Hit>, rank: Option<EvictionRank>) -> Option<PeerEntry> {
        self.cache.describe(hit?, rank, self.now)
    }

    /// Adds the state of a key, even if the page is full.
    pub(in crate::group) fn add_entry(&mut self, key: &Key, entry: Option<PeerEntry>) {
        self.count(key, entry.as_ref());
        match entry {
            Some(entry) => self.page.entries.push(entry),
            None => self.page.removed.push(key.clone()),
        }
    }

    pub(in crate::group) fn add_patch(&mut self, patch: PeerEntry) {
        self.count(&patch.key, Some(&patch));
        self.page.patches.push(patch);
    }

    fn count(&mut self, key: &Key, entry: Option<&PeerEntry>) {
        self.len += key.as_bytes().len();
        match entry {
            Some(entry) if is_large(entry) => self.large_len += value_len(entry),
            Some(entry) => self.len += value_len(entry),
            None => {}
        }
    }
}

/// Returns the length of the entry's value with its metadata.
fn value_len(entry: &PeerEntry) -> usize {
    let Some(value) = &entry.value else { return 0 };
    let text = [value.marked_content_type(), value.validator()].into_iter().flatten().map(str::len).sum::<usize>();
    value.len_with_tags() + value.header_lines().len() + text
}

/// Stores an entry of a page, and returns whether it fit. As in a handoff, its ttl counts from its arrival, so it never
/// expires early.
pub(in crate::group) fn store_entry(cache: &LocalCache, store: &MemoryStore, entry: &PeerEntry, now: Moment) -> bool {
    let PeerEntry { key, value, meta: PeerMeta { version, ttl_left, load_start, .. }, rank, .. } = entry;
    let fresh_until = ttl_left.map_or(Moment::NEVER, |left| now + left);
    let slot = cache.slot_of(key);
    let keep_until = cache.retained_until(value.as_ref(), fresh_until);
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
