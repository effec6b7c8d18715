//! [`Draft`]: the state of one key while an editor works on it.

use std::time::Duration;

use crate::{Moment, Value, Version, group::answer::Answer, message::WriteOp, store::Meta, types::HybridTime};

/// A put without a ttl gets the group's. This one is beyond the clock's range, so it never ends.
const ENDLESS_TTL: Duration = Duration::from_secs(1_000 * 365 * 86_400);

/// The value and the ttl of one key during an edit. Other requests see only its final state.
///
/// ```
/// use std::time::Duration;
/// use larder_core::internal::Draft;
///
/// let mut draft = Draft::new(Some("old".into()), Some(Duration::from_secs(9)));
/// draft.update("new".into());
/// assert_eq!(draft.ttl(), Some(Duration::from_secs(9)));
/// ```
#[derive(Clone, Debug)]
pub struct Draft {
    value: Option<Value>,
    /// The version of the stored value, for as long as the draft has that value.
    version: Option<Version>,
    expiry: Expiry,
    is_changed: bool,
    /// Whether the value is a new one, and not an update of the stored one.
    is_replaced: bool,
    group_ttl: Option<Duration>,
    value_len_max: usize,
    /// An editor may count its steps here. An edit that counts none is one write if it changes the key.
    pub uses: KeyUses,
}

/// What clients have asked of a key in one edit. It enters the group's statistics if the edit takes effect.
#[derive(Clone, Copy, Default, Debug)]
pub struct KeyUses {
    /// The reads that have found a value.
    pub hits: u32,
    /// The reads that have found none.
    pub misses: u32,
    /// The writes, whether or not they have changed the key.
    pub writes: u32,
}

#[derive(Clone, Copy, Debug)]
enum Expiry {
    Kept(Option<Duration>),
    Set(Option<Duration>),
    OfGroup,
}

/// What an edited entry takes over from the one that it replaces. A put takes over nothing.
#[derive(Clone, Copy, Default)]
pub(in crate::group) struct KeptMeta {
    /// The expiry, which would drift if each edit turned it into a ttl and back.
    pub(in crate::group) fresh_until: Option<Moment>,
    /// The time that marks are compared with. A new one would let old data outlive an invalidation:
    ///
    /// 1. A peer picks the time of a mark.
    /// 2. This node updates the entry.
    /// 3. The mark arrives, and spares the entry as newer.
    pub(in crate::group) load_start: Option<HybridTime>,
    /// The version to [renew](Version::renewed), if only the ttl has changed.
    pub(in crate::group) version: Option<Version>,
}

impl Draft {
    /// Creates a draft that belongs to no group, so it has no default ttl and no size limit.
    #[must_use]
    #[inline]
    pub fn new(value: Option<Value>, ttl_left: Option<Duration>) -> Self {
        let expiry = Expiry::Kept(ttl_left);
        Self {
            value,
            version: None,
            expiry,
            is_changed: false,
            is_replaced: false,
            group_ttl: None,
            value_len_max: usize::MAX,
            uses: KeyUses::default(),
        }
    }

    /// Returns a draft of what a get has found. It belongs to no group.
    #[must_use]
    #[inline]
    pub fn of_answer(Answer { value, version, ttl_left, .. }: Answer) -> Self {
        Self { version: version.filter(|_| value.is_some()), ..Self::new(value, ttl_left) }
    }

    #[inline]
    pub(in crate::group) fn of_value(value: Value, version: Version, ttl_left: Option<Duration>) -> Self {
        Self { version: Some(version), ..Self::new(Some(value), ttl_left) }
    }

    #[inline]
    pub(in crate::group) fn in_group(self, group_ttl: Option<Duration>, value_len_max: usize) -> Self {
        Self { group_ttl, value_len_max, ..self }
    }

    /// Returns the version of the value, unless the key is missing or the value has been changed.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.version
    }

    /// Replaces the value with another form of the same content, which does not count as writing it.
    pub fn reshape(&mut self, value: Value) {
        let version = self.version;
        self.update(value);
        self.version = version;
    }

    /// Returns the value, or `None` if the key is missing.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        self.value.as_ref()
    }

    /// Returns the remaining ttl, or `None` if the key is missing or never expires.
    #[must_use]
    pub fn ttl(&self) -> Option<Duration> {
        self.value.as_ref().and(match self.expiry {
            Expiry::Kept(ttl) | Expiry::Set(ttl) => ttl,
            Expiry::OfGroup => self.group_ttl,
        })
    }

    /// Returns the group's `max_value` in bytes. An edit that leaves a larger value fails without effect.
    #[must_use]
    pub fn value_len_max(&self) -> usize {
        self.value_len_max
    }

    /// Stores a new value with the group's ttl, like a put without one.
    #[inline]
    pub fn put(&mut self, value: Value) {
        (self.value, self.version, self.expiry) = (Some(value), None, Expiry::OfGroup);
        (self.is_changed, self.is_replaced) = (true, true);
    }

    /// Changes the value, but keeps the key's expiry and tags. Acts like [`put`](Self::put) if the key is missing.
    #[inline]
    pub fn update(&mut self, value: Value) {
        let Some(old) = &self.value else { return self.put(value) };
        (self.value, self.version, self.is_changed) = (Some(value.with_tags_of(old)), None, true);
    }

    /// Sets the ttl of an existing key, without jitter. With `None` the key never expires, and zero removes it.
    #[inline]
    pub fn set_ttl(&mut self, ttl: Option<Duration>) {
        if ttl == Some(Duration::ZERO) {
            self.remove();
        } else if self.value.is_some() {
            (self.expiry, self.is_changed) = (Expiry::Set(ttl), true);
        }
    }

    /// Deletes the key.
    pub fn remove(&mut self) {
        (self.value, self.version, self.is_changed) = (None, None, true);
    }

    #[inline]
    pub(in crate::group) fn final_uses(&self) -> KeyUses {
        match self.uses {
            KeyUses { hits: 0, misses: 0, writes: 0 } => KeyUses { writes: self.is_changed.into(), ..self.uses },
            uses => uses,
        }
    }

    /// Returns what the edited entry takes over from the `stored` one.
    #[inline]
    pub(in crate::group) fn kept_of(&self, stored: Meta) -> KeptMeta {
        KeptMeta {
            fresh_until: matches!(self.expiry, Expiry::Kept(_)).then_some(stored.fresh_until),
            load_start: (!self.is_replaced).then_some(stored.load_start),
            // An editor may have put another key's draft in this place.
            version: self.version.filter(|version| *version == stored.version),
        }
    }

    /// Returns the write that stores the draft, or `None` if the editor has only read it.
    #[inline]
    pub(in crate::group) fn into_op(self) -> Option<WriteOp> {
        let ttl = match self.expiry {
            Expiry::Kept(ttl) | Expiry::Set(ttl) => Some(ttl.unwrap_or(ENDLESS_TTL)),
            Expiry::OfGroup => None,
        };
        self.is_changed.then(|| self.value.map_or(WriteOp::Delete, |value| WriteOp::Put { value, ttl }))
    }
}
