//! A key on its way from the source to Larder, and the reasons why it may not arrive.

use std::time::Duration;

use tokio::{sync::MutexGuard, time::Instant};

use crate::commands::Failure;

#[derive(Clone, Copy)]
pub(super) enum RedisType {
    String,
    Collection(CollectionType),
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum CollectionType {
    Hash,
    Set,
    SortedSet,
}

/// Some members of a collection, as the arguments of the command that adds them.
pub(super) type MemberPage = Vec<Vec<u8>>;

pub(super) struct ImportedEntry<'a, T> {
    pub(super) value: T,
    /// The source's reply to `PTTL`. A relative time is right even if the servers' clocks differ.
    pub(super) pttl: i64,
    pub(super) asked_at: Instant,
    /// Held by a large value, so that the next one is read only after this one has been written.
    pub(super) _turn: Option<MutexGuard<'a, ()>>,
}

/// When a key that was copied expires, or why it was not copied.
pub(super) type CopyOutcome = Result<Option<Instant>, NotCopied>;

pub(super) enum NotCopied {
    /// Larder already has the key.
    Kept,
    /// The key expired or was deleted after the scan had listed it.
    Gone,
    /// The key can't be copied, for this reason.
    Skipped(String),
    /// The import can't continue.
    Fatal(Failure),
}

/// Returns the earliest time at which a key with this reply to `PTTL` can expire.
pub(super) fn expiry_of(pttl: i64, asked_at: Instant) -> Option<Instant> {
    if pttl == -1 { None } else { asked_at.checked_add(Duration::from_millis(pttl.try_into().unwrap_or(0))) }
}

impl CollectionType {
    /// Returns the commands that add and count members.
    pub(super) fn commands(self) -> [&'static str; 2] {
        match self {
            Self::Hash => ["HSET", "HLEN"],
            Self::Set => ["SADD", "SCARD"],
            Self::SortedSet => ["ZADD", "ZCARD"],
        }
    }
}

impl<T> ImportedEntry<'_, T> {
    pub(super) fn expires_at(&self) -> Option<Instant> {
        expiry_of(self.pttl, self.asked_at)
    }

    /// Returns the time that the key has left by now, or `None` if it never expires.
    pub(super) fn ttl_ms(&self) -> Result<Option<i64>, NotCopied> {
        if self.pttl == -1 {
            return Ok(None);
        }
        let elapsed_ms = i64::try_from(self.asked_at.elapsed().as_millis()).unwrap_or(i64::MAX);
        match self.pttl.saturating_sub(elapsed_ms) {
            left_ms @ 1.. => Ok(Some(left_ms)),
            _ => Err(NotCopied::Gone),
        }
    }
}

impl From<Failure> for NotCopied {
    fn from(failure: Failure) -> Self {
        Self::Fatal(failure)
    }
}
