//! The store's public entry types: [`Meta`], [`Hit`] and the outcomes of an insert.

use super::{Entry, ItemTree};
use crate::{Moment, Reuse, Value, Version, placement::Slot, types::HybridTime};

/// Why a node caches an entry. All tiers share one capacity. Statistics count `StandIn` entries as `Hot`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Tier {
    /// This node owns the key.
    Main,
    /// A copy of a popular key that another node owns. The owner decides how long this node may serve it.
    Hot,
    /// Loaded while the owner was unreachable, and served only to requesters that cannot reach the owner either.
    StandIn,
}

/// The metadata of a cache entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Meta {
    /// The key's slot, stored so that a hit can check ownership without hashing.
    pub slot: Slot,
    /// Whether this node owns the entry or holds a copy.
    pub tier: Tier,
    /// Orders this value relative to other values of the same key.
    pub version: Version,
    /// When the load started. Every copy measures the value's age from this timestamp.
    pub load_start: HybridTime,
    /// When the entry becomes stale.
    pub fresh_until: Moment,
    /// When the entry is removed. After `fresh_until`, it can only be served as stale or revalidated with the origin.
    /// A copy of another node's value is usually removed sooner, when its lease ends.
    pub keep_until: Moment,
}

/// An entry found by a lookup. It shares the store's allocation and keeps it alive.
///
/// # Examples
///
/// ```
/// use larder_core::{Moment, store::{Hit, Tier}};
///
/// fn answer(hit: &Hit, now: Moment) -> Option<&[u8]> {
///     let meta = hit.meta();
///     if meta.tier == Tier::Main && now < meta.fresh_until { hit.bytes() } else { None }
/// }
/// ```
#[derive(Clone)]
pub struct Hit(Entry);

impl Hit {
    #[inline]
    pub(super) const fn new(entry: Entry) -> Self {
        Self(entry)
    }

    pub(super) const fn entry(&self) -> &Entry {
        &self.0
    }

    /// Returns whether a client has put the value into a group without an origin, as opposed to filling it in.
    pub(crate) fn was_put(&self) -> bool {
        super::policy::is_put(&self.0)
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.0.key()
    }

    /// The single fields are cheaper than [`meta`](Self::meta), which reads all optional ones.
    #[inline]
    pub(crate) fn tier(&self) -> Tier {
        self.0.tier()
    }

    #[inline]
    pub(crate) fn fresh_until(&self) -> Moment {
        self.0.fresh_until()
    }

    #[inline]
    pub(crate) fn slot(&self) -> Slot {
        self.0.slot()
    }

    #[inline]
    pub(crate) fn version(&self) -> Version {
        self.0.version()
    }

    #[inline]
    pub(crate) fn load_start(&self) -> HybridTime {
        self.0.load_start()
    }

    /// Returns the version that a write's condition sees. A stale value, a copy and "not found" count as absent.
    #[inline]
    pub(crate) fn current_version(&self, now: Moment) -> Option<Version> {
        self.0.current_version(now)
    }

    /// Returns the entry's metadata.
    #[inline]
    #[must_use]
    pub fn meta(&self) -> Meta {
        self.0.meta()
    }

    /// Returns the value's bytes, or `None` for a cached "not found".
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> Option<&[u8]> {
        debug_assert!(self.0.saved_len() == 0, "only a group's store compresses, and its hits are read as values");
        self.0.has_value().then(|| self.0.holder().value())
    }

    /// Returns false for a cached "not found".
    pub(crate) fn has_value(&self) -> bool {
        self.0.has_value()
    }

    /// Returns the length of the value without decompressing it, or `None` for a cached "not found".
    #[doc(hidden)]
    #[must_use]
    pub fn value_len(&self) -> Option<usize> {
        let tree_len = self.0.value_metadata().and_then(|metadata| metadata.tree()).map_or(0, ItemTree::encoded_len);
        self.has_value().then(|| self.0.holder().value().len() + self.0.saved_len() + tree_len)
    }

    /// Returns the bytes of the key, the value and its tags, in the form in which they are stored.
    pub(crate) fn stored_len(&self) -> usize {
        let value_len = self.value_len().unwrap_or(0) - self.0.saved_len();
        self.key().len() + value_len + self.0.tags().map_or(0, size_of_val)
    }

    pub(crate) fn has_validator(&self) -> bool {
        self.0.value_metadata().is_some_and(|metadata| metadata.has_validator())
    }

    /// Returns the origin's caching directives other than the TTL.
    pub(crate) fn reuse(&self) -> Reuse {
        self.0.value_metadata().map(|about| about.reuse()).unwrap_or_default()
    }

    /// Returns the value without copying it, or `None` for a cached "not found".
    #[inline(always)]
    #[must_use]
    pub fn into_value(self) -> Option<Value> {
        self.0.has_value().then(|| Value::from_entry(self.0))
    }
}

impl PartialEq for Hit {
    fn eq(&self, other: &Self) -> bool {
        self.meta() == other.meta() && self.clone().into_value() == other.clone().into_value()
    }
}

impl Eq for Hit {}

/// Omits the value's bytes, as [`Value`] does.
impl std::fmt::Debug for Hit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hit").field("value", &self.clone().into_value()).field("meta", &self.meta()).finish()
    }
}

/// The outcome of [`insert`](super::MemoryStore::insert).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Inserted {
    /// The value was stored.
    Stored,
    /// The value is too large. The key's old entry was removed, and nothing else was evicted.
    TooLarge,
}

/// The outcome of a conditional insert such as [`insert_if`](super::MemoryStore::insert_if).
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub enum ConditionalInsert {
    /// The condition held, and the value was stored.
    Stored,
    /// The condition failed. Contains the key's current entry, if any.
    Refused(Option<Hit>),
    /// The condition held, but the value is too large. Nothing was evicted. The key's old entry remains, except after
    /// [`insert_newer`](super::MemoryStore::insert_newer), which removes it.
    TooLarge,
}
