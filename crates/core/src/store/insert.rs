//! The ways to add an entry to a [`MemoryStore`].

use super::{
    ConditionalInsert, Entry, EvictionReason, HOT_SHARE, Hit, Inserted, MemoryStore, Meta, Provenance, Tier, Value,
    hash::KeyHash,
    policy,
    shard::{BULKY_ENTRY_BYTES, LockedShard},
};
use crate::{Moment, Version};

/// Whether to keep a key's existing entry when the new value is too large to store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnTooLarge {
    RemoveOld,
    KeepOld,
}

impl MemoryStore {
    /// Stores a value, replacing any existing entry. A `value` of `None` caches "not found".
    ///
    /// The entry becomes invalid if one of its tags is [invalidated](Self::raise_mark) at or after the time its load
    /// started. A copy of another node's value ([`Tier::Hot`]) is rejected if such copies would exceed an eighth of the
    /// capacity.
    #[expect(clippy::needless_pass_by_value, reason = "the API takes ownership; copying is an internal detail")]
    pub fn insert(&self, key: &[u8], value: Option<Value>, meta: Meta) -> Inserted {
        match self.insert_checked(
            key,
            (value.as_ref(), Provenance::Loaded),
            &meta,
            None,
            |_| true,
            OnTooLarge::RemoveOld,
        ) {
            ConditionalInsert::TooLarge => Inserted::TooLarge,
            ConditionalInsert::Stored | ConditionalInsert::Refused(_) => Inserted::Stored,
        }
    }

    /// Like [`insert`](Self::insert), but only if `predicate` returns true for the key's current live entry.
    ///
    /// The check and the insert are atomic. `predicate` runs under the shard lock and must not call the store.
    #[expect(clippy::needless_pass_by_value, reason = "the API takes ownership; copying is an internal detail")]
    pub fn insert_if(
        &self,
        key: &[u8],
        value: Option<Value>,
        meta: Meta,
        now: Moment,
        predicate: impl FnOnce(Option<&Hit>) -> bool,
    ) -> ConditionalInsert {
        self.insert_checked(key, (value.as_ref(), Provenance::Loaded), &meta, Some(now), predicate, OnTooLarge::KeepOld)
    }

    /// Stores a client's write, which is in the main tier. If it is too large, the key keeps its entry.
    pub(crate) fn write(
        &self,
        key: &[u8],
        value: &Value,
        provenance: Provenance,
        meta: &Meta,
        now: Moment,
    ) -> Inserted {
        self.write_if(key, (value, provenance), meta, now, |_| true).unwrap_or(Inserted::Stored)
    }

    /// Like [`write`](Self::write), but returns `None` unless the [current version](Hit::current_version) of the key
    /// `is_expected`. An overwrite that needs no room takes a single lookup.
    ///
    /// Making room may release the shard's lock after the check, so the caller must keep other writers from the key.
    #[inline]
    pub(crate) fn write_if(
        &self,
        key: &[u8],
        (value, provenance): (&Value, Provenance),
        meta: &Meta,
        now: Moment,
        is_expected: impl FnOnce(Option<Version>) -> bool,
    ) -> Option<Inserted> {
        let hash = self.hasher.hash(key);
        let built = self.build_entry(hash, key, (Some(value), provenance), meta);
        let mut shard = self.lock_for(hash);
        shard.advance_time(now);
        let found = shard.pinned_index().find_at(hash.locator(), |entry| entry.has_key(key));
        let live = found.as_ref().filter(|(_, old)| self.removal_reason(old, now).is_none());
        if !is_expected(live.and_then(|(_, old)| old.current_version(now))) {
            return None;
        }
        let Some((cost, entry)) = built else { return Some(Inserted::TooLarge) };
        let position = found.filter(|(_, old)| cost <= old.cost()).map(|(position, _)| position);
        let mut has_evicted = false;
        if position.is_none() && !shard.fits(cost) {
            (shard, has_evicted) = self.find_room(shard, hash, key, cost);
        }
        shard.forget_expired(hash);
        let is_stored = match position {
            _ if !self.admit(&mut shard, hash, &entry) => true,
            Some(position) => {
                shard.overwrite(hash.locator(), position, entry, cost);
                true
            }
            None => shard.insert(hash.locator(), entry, cost, has_evicted),
        };
        self.budget.rebalance(&mut shard);
        Some(if is_stored { Inserted::Stored } else { Inserted::TooLarge })
    }

    /// Stores a value unless the key has a live entry with the same or a newer version. An older entry is removed even
    /// if the new value is too large.
    #[expect(clippy::needless_pass_by_value, reason = "the API takes ownership; copying is an internal detail")]
    pub fn insert_newer(&self, key: &[u8], value: Option<Value>, meta: Meta, now: Moment) -> ConditionalInsert {
        self.insert_newer_as(key, value.as_ref(), Provenance::Loaded, &meta, now)
    }

    /// Like [`insert_newer`](Self::insert_newer), for a value of any provenance.
    pub(crate) fn insert_newer_as(
        &self,
        key: &[u8],
        value: Option<&Value>,
        provenance: Provenance,
        meta: &Meta,
        now: Moment,
    ) -> ConditionalInsert {
        let is_newer = |current: Option<&Hit>| current.is_none_or(|hit| hit.meta().version < meta.version);
        // Check early, to avoid evicting entries for a large value that is then rejected.
        if value.is_some_and(|value| value.len() as u64 >= BULKY_ENTRY_BYTES / 2) {
            let current = self.peek(key, now);
            if !is_newer(current.as_ref()) {
                return ConditionalInsert::Refused(current);
            }
        }
        self.insert_checked(key, (value, provenance), meta, Some(now), is_newer, OnTooLarge::RemoveOld)
    }

    fn insert_checked(
        &self,
        key: &[u8],
        (value, provenance): (Option<&Value>, Provenance),
        meta: &Meta,
        now: Option<Moment>,
        predicate: impl FnOnce(Option<&Hit>) -> bool,
        on_too_large: OnTooLarge,
    ) -> ConditionalInsert {
        let hash = self.hasher.hash(key);
        let locator = hash.locator();
        let entry = self.build_entry(hash, key, (value, provenance), meta);
        let cost = entry.as_ref().map_or(0, |&(cost, _)| cost);
        let mut shard = self.lock_for(hash);
        let too_large = |mut shard: LockedShard<'_>| {
            if on_too_large == OnTooLarge::RemoveOld {
                shard.remove(locator, key, None);
            }
            ConditionalInsert::TooLarge
        };
        let exceeds_hot_share = |shard: &LockedShard<'_>| {
            meta.tier == Tier::Hot && shard.stats().hot.bytes + cost > self.budget.share() / HOT_SHARE
        };
        // Check the size limit for hot copies first, so that nothing is evicted for a rejected entry. Check again after
        // `find_room`, which may release the lock and let other threads insert.
        let (mut is_rejected, mut has_evicted) = (exceeds_hot_share(&shard), false);
        if !is_rejected && !shard.fits(cost) {
            (shard, has_evicted) = self.find_room(shard, hash, key, cost);
            is_rejected = exceeds_hot_share(&shard);
        }
        if is_rejected {
            self.budget.rebalance(&mut shard);
            return too_large(shard);
        }
        if let Some(now) = now {
            shard.advance_time(now);
            let current =
                shard.pinned_index().find(locator, key).filter(|entry| self.removal_reason(entry, now).is_none());
            let current = current.map(|entry| Hit::new(entry.clone()));
            if !predicate(current.as_ref()) {
                self.budget.rebalance(&mut shard);
                return ConditionalInsert::Refused(current);
            }
        }
        shard.forget_expired(hash);
        let stored = entry.is_some_and(|(cost, entry)| {
            !self.admit(&mut shard, hash, &entry) || shard.insert(locator, entry, cost, has_evicted)
        });
        self.budget.rebalance(&mut shard);
        if stored { ConditionalInsert::Stored } else { too_large(shard) }
    }

    /// Allocates and fills an entry, which is best done before the shard is locked. Returns it with its cost, or `None`
    /// if the store can't hold it.
    #[inline]
    fn build_entry(
        &self,
        hash: KeyHash,
        key: &[u8],
        (value, provenance): (Option<&Value>, Provenance),
        meta: &Meta,
    ) -> Option<(u64, Entry)> {
        self.shard(hash).prefetch_bucket(hash.locator());
        // Prefetch the old entry, if any, while the new one is built.
        self.shard(hash).pin(&self.readers.enter(self.shard_index(hash))).prefetch_entries(hash.locator());
        let compressed = self.compression.as_ref().and_then(|it| it.prepare_insert(self, key, value?, meta));
        let entry = match compressed {
            Some(entry) => entry,
            None if self.marks.has_many_implied_tags(key) => Entry::with_tag_check(key, value, meta)?,
            None => Entry::new(key, value, meta)?,
        };
        let cost = entry.cost();
        if cost > self.budget.capacity() {
            return None;
        }
        if provenance == Provenance::Put {
            policy::mark_as_put(&entry);
        }
        if self.simulation.samples(hash) {
            self.simulation.record_insert(hash, &entry);
        }
        Some((cost, entry))
    }

    /// Called under the shard's lock, before `entry` is added. An entry that a mark has invalidated meanwhile is not added,
    /// and only removes the one that it would replace.
    #[inline]
    fn admit(&self, shard: &mut LockedShard<'_>, hash: KeyHash, entry: &Entry) -> bool {
        let is_admitted = self.marks.admits(entry);
        if is_admitted {
            self.shard(hash).sweep_alarm.set(entry.keep_until());
        } else {
            shard.remove(hash.locator(), entry.key(), Some(EvictionReason::Invalidated));
        }
        is_admitted
    }
}
