//! A [`Record`] is a write that has not reached its origin yet. A [`Mark`] states up to which version a key has been
//! flushed.
//!
//! The journal defines their disk format, and the transport their wire format.

use std::{fmt, sync::Arc, time::Duration};

use crate::{Key, Value, Version, placement::Slot};

/// A key together with its group and slot.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordKey {
    /// The group.
    pub group: Arc<str>,
    /// The key's slot.
    pub slot: Slot,
    /// The key.
    pub key: Key,
}

impl RecordKey {
    /// Combines a group name and a key, and computes their slot.
    pub fn new(group: impl Into<Arc<str>>, key: Key) -> Self {
        let group = group.into();
        Self { slot: Slot::of(&group, key.as_bytes()), group, key }
    }

    /// Returns the ID of this key's record with the given version.
    #[must_use]
    pub const fn at(self, version: Version) -> RecordId {
        RecordId { place: self, version }
    }
}

/// Shows only the key's length and first bytes, because keys may be secret.
impl fmt::Display for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}", self.group, self.key)
    }
}

impl fmt::Debug for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies a write by its key and its version, which is unique in the cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordId {
    /// The key that was written.
    pub place: RecordKey,
    /// The version of the write.
    pub version: Version,
}

impl fmt::Display for RecordId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of version {}", self.place, self.version)
    }
}

impl fmt::Debug for RecordId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The role in which a node stores a record.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Holder {
    /// This node must flush the record. It accepted the write as the slot's owner or took it over later.
    Owner,
    /// This node stores a replica for the named member, which must flush the record.
    CopyFor(Arc<str>),
}

/// A write that has not reached its origin yet.
///
/// # Examples
///
/// ```
/// use larder_core::{Change, Key, Version, behind::{RecordKey, Record}};
///
/// let id = RecordKey::new("users", Key::new("42")?).at(Version::ZERO);
/// let record = Record::new(id, Change::Put("Zaphod".into()));
/// assert!(record.idempotency_key.is_none());
/// # Ok::<(), larder_core::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The key and version of the write.
    pub id: RecordId,
    /// The put or delete. A put stores the value's bytes, content type and tags.
    pub change: Change,
    /// How long the value stays fresh after it is looked up, if the writer set a TTL.
    pub ttl: Option<Duration>,
    /// The idempotency key that the writer supplied, if any.
    pub idempotency_key: Option<Arc<str>>,
    /// Whether this node owns the record or stores it as a replica.
    pub holder: Holder,
    /// When the record was first appended, in milliseconds since the Unix epoch. If 0, the journal fills it in.
    pub written_ms: u64,
}

impl Record {
    /// Creates a record owned by this node. The journal timestamps it on append.
    #[must_use]
    pub const fn new(id: RecordId, change: Change) -> Self {
        Self { id, change, ttl: None, idempotency_key: None, holder: Holder::Owner, written_ms: 0 }
    }

    /// Sets how long the value stays fresh.
    #[must_use]
    pub const fn with_ttl(mut self, ttl: Option<Duration>) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets the writer's idempotency key.
    #[must_use]
    pub fn with_idempotency_key(mut self, key: impl Into<Arc<str>>) -> Self {
        self.idempotency_key = Some(key.into());
        self
    }

    /// Sets the role in which the record is stored.
    #[must_use]
    pub fn held_as(mut self, holder: Holder) -> Self {
        self.holder = holder;
        self
    }
}

/// A flush mark: a key's writes up to a version have reached the origin or no longer need to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mark {
    /// The key.
    pub place: RecordKey,
    /// The newest version that the mark covers.
    pub version: Version,
    /// When the mark was written, in milliseconds since the Unix epoch. If 0, the journal fills it in.
    pub written_ms: u64,
}

impl Mark {
    /// Creates a mark that covers the key's writes up to `version`.
    #[must_use]
    pub const fn new(place: RecordKey, version: Version) -> Self {
        Self { place, version, written_ms: 0 }
    }
}

/// The outcome of appending a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Appended {
    /// The record was stored.
    Stored,
    /// The record was skipped, because a flush mark already covers its version.
    Settled,
    /// The record was set aside for an operator. It is so old that the journal no longer knows whether it already
    /// reached the origin.
    Buried,
}

/// The final outcome of flushing a key's changes up to a version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Settled {
    /// The origin accepted the changes.
    Flushed,
    /// The origin has a newer version.
    Conflict,
    /// The origin rejected the changes permanently, for the given reason.
    Refused(Arc<str>),
}

/// The result of a flush. It must be persisted before the key is flushed again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settlement {
    /// The key.
    pub key: Key,
    /// The newest version that the flush covered.
    pub version: Version,
    /// The outcome of the flush.
    pub how: Settled,
}

/// A change to a key at its origin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Sets the key to this value.
    Put(Value),
    /// Deletes the key.
    Delete,
}
