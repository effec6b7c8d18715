//! Rejects the writes that need room in a full group, for `when_full = "reject"`.
//!
//! Only clients' writes are checked. The values that a node takes over in a deploy or after a crash must not be lost, so
//! the store itself has a [higher limit](crate::group::config::GroupConfig::store_capacity).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{StoreWrite, WritePath};
use crate::{
    Error, ErrorKind, Value,
    message::WriteOp,
    store::{Entry, Hit},
    types::Refusal,
};

/// The store is measured again after this part of the capacity has been written, because copies arrive meanwhile.
const MEASURED_PARTS: u64 = 256;

/// How many entries are examined before a write is rejected, in case they have expired or were flushed.
const SWEPT_MAX: usize = 1_024;

/// The bytes that may be written before the store has to be measured again, which locks all its shards.
#[derive(Default)]
pub(super) struct KnownRoom(AtomicU64);

impl WritePath {
    #[inline]
    pub(in crate::group) fn check_room<'a>(
        &self,
        mut writes: impl Iterator<Item = StoreWrite<'a>> + Clone,
    ) -> Result<(), Error> {
        let Some(room) = &self.room else { return Ok(()) };
        let is_backup_full = |write: StoreWrite<'_>| {
            self.copies.as_ref().is_some_and(|it| it.is_backup_full(self.cache.slot_of(write.key)))
        };
        match u64::try_from(writes.clone().map(|write| self.growth_by(write)).sum::<i64>()) {
            Ok(0) | Err(_) => Ok(()),
            Ok(_) if writes.any(is_backup_full) => Err(self.full_error("the node that holds the key's copy")),
            Ok(needed) => self.take_room(room, needed),
        }
    }

    /// Returns about how many bytes a write adds. It is not positive if the value gets no longer.
    fn growth_by(&self, write: StoreWrite<'_>) -> i64 {
        let old = self.cache.peek_main(write.key).and_then(Hit::into_value);
        let cost_of = |value| Entry::cost_max(write.key.as_bytes(), value).cast_signed();
        let len_of = |value: &Value| (value.len_with_tags() + value.content_type().map_or(0, str::len)) as i64;
        match (write.op, &old) {
            (WriteOp::Put { .. }, Some(_)) if !self.holds_now(write.key, write.condition) => 0,
            (WriteOp::Put { value, .. }, Some(old)) => len_of(value) - len_of(old),
            (WriteOp::Put { value, .. }, None) => cost_of(value),
            (WriteOp::Delete | WriteOp::Invalidate { .. }, old) => -old.as_ref().map_or(0, cost_of),
        }
    }

    fn take_room(&self, KnownRoom(room): &KnownRoom, needed: u64) -> Result<(), Error> {
        if room.try_update(Relaxed, Relaxed, |room| room.checked_sub(needed)).is_ok() {
            return Ok(());
        }
        let capacity = self.cache.config().capacity_bytes;
        let measure = || {
            let held = self.copies.as_ref().map_or(0, |copies| copies.held_bytes());
            capacity.checked_sub(self.cache.store().stats().main.bytes + held + needed)
        };
        let left = measure().or_else(|| {
            self.cache.store().sweep(self.cache.now(), SWEPT_MAX);
            if let Some(copies) = &self.copies {
                copies.sweep(self.cache.now(), SWEPT_MAX);
            }
            measure()
        });
        room.store(left.unwrap_or(0).min(capacity / MEASURED_PARTS), Relaxed);
        left.map(drop).ok_or_else(|| self.full_error(&format!("node {:?}", self.cluster.name())))
    }

    fn full_error(&self, place: &str) -> Error {
        let group = self.cache.name();
        let message =
            format!("the group is full on {place}: nothing was written, delete keys or raise groups.{group}.capacity");
        Refusal::GroupFull.error(ErrorKind::Overloaded, message)
    }
}
