//! Rejects the writes that need room in a full group, for `when_full = "reject"`.
//!
//! Only clients' writes are checked. The values that a node takes over in a deploy or after a crash must not be lost, so
//! the store itself has a [higher limit](crate::group::config::GroupSettings::store_capacity).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::WritePath;
use crate::{
    Error, ErrorKind,
    message::{Condition, PeerWrite, WriteOp},
    store::{Entry, Hit},
};

/// The store is measured again after this part of the capacity has been written, because copies arrive meanwhile.
const MEASURED_PARTS: u64 = 256;

/// How the message of a rejection begins. No kind of error stands for it, because clients know a fixed set of those.
const FULL: &str = "the group is full";

/// The bytes that may be written before the store has to be measured again, which locks all its shards.
#[derive(Default)]
pub(super) struct KnownRoom(AtomicU64);

/// Returns whether a write was rejected because its group is full.
#[must_use]
pub fn is_full_error(error: &Error) -> bool {
    error.kind() == ErrorKind::Overloaded && error.message().starts_with(FULL)
}

impl WritePath {
    #[inline]
    pub(in crate::group) fn check_room<'a>(&self, writes: impl Iterator<Item = &'a PeerWrite>) -> Result<(), Error> {
        let Some(room) = &self.room else { return Ok(()) };
        match u64::try_from(writes.map(|write| self.growth_by(write)).sum::<i64>()) {
            Ok(0) | Err(_) => Ok(()),
            Ok(needed) => self.take_room(room, needed),
        }
    }

    /// Returns about how many bytes a write adds. It is not positive if the value gets no longer.
    fn growth_by(&self, write: &PeerWrite) -> i64 {
        let old = self.cache.peek_main(&write.key).and_then(Hit::into_value);
        let cost_of = |value| Entry::cost_max(write.key.as_bytes(), value).cast_signed();
        match (&write.op, &old) {
            (WriteOp::Put { .. }, Some(_)) if write.condition == Condition::IfAbsent => 0,
            (WriteOp::Put { value, .. }, Some(old)) => value.len() as i64 - old.len() as i64,
            (WriteOp::Put { value, .. }, None) => cost_of(value),
            (WriteOp::Delete | WriteOp::Invalidate { .. }, old) => -old.as_ref().map_or(0, cost_of),
        }
    }

    fn take_room(&self, KnownRoom(room): &KnownRoom, needed: u64) -> Result<(), Error> {
        if room.fetch_update(Relaxed, Relaxed, |room| room.checked_sub(needed)).is_ok() {
            return Ok(());
        }
        let capacity = self.cache.config().capacity_bytes;
        let used = self.cache.store().stats().main.bytes + self.copies.as_ref().map_or(0, |copies| copies.held_bytes());
        let left = capacity.checked_sub(used + needed);
        room.store(left.unwrap_or(0).min(capacity / MEASURED_PARTS), Relaxed);
        if left.is_some() {
            return Ok(());
        }
        let (group, node) = (self.cache.name(), self.cluster.name());
        let message =
            format!("{FULL} on node {node:?}: nothing was written, delete keys or raise groups.{group}.capacity");
        Err(Error::new(ErrorKind::Overloaded, message))
    }
}
