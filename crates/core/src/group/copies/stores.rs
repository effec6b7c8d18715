//! [`CopyStores`]: the store of the copies that this node holds. It shares the capacity of the group's own store.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{
    group::cache::LocalCache,
    store::{MemoryStore, StoreConfig},
};

/// The share of the capacity, in quarters, that copies may take from the group's own values. They normally take half,
/// but a node that is alone in its zone holds those of several others.
const COPY_QUARTERS_MAX: u64 = 3;

/// The stores are resized once a limit has changed by this part of the capacity.
const RESIZE_PARTS: u64 = 128;

/// While values change stores, both together may exceed the capacity by this part of it.
const MOVE_SLACK_PARTS: u64 = 8;

pub(super) struct CopyStores {
    cache: Arc<LocalCache>,
    pub(super) copies: MemoryStore,
    sizing: Mutex<Sizing>,
}

struct Sizing {
    /// As they were last set.
    limits: Limits,
    /// How many tasks are moving values from one store to the other.
    moves: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Limits {
    capacity: u64,
    own: u64,
    copies: u64,
}

/// Lets the stores exceed the capacity a little, so that a value that changes stores evicts none. The task that moves
/// the values resizes the stores as it goes.
pub(super) struct MoveRoom(Arc<CopyStores>);

impl CopyStores {
    pub(super) fn new(cache: &Arc<LocalCache>, hash_seed: u64) -> Self {
        let capacity = cache.config().store_capacity();
        let policy = cache.config().policy;
        Self {
            cache: cache.clone(),
            copies: MemoryStore::new(StoreConfig { capacity_bytes: capacity, policy, shards: None, hash_seed })
                .evicting_last(cache.config().rejects_when_full),
            sizing: Mutex::new(Sizing { limits: Limits { capacity, own: capacity, copies: capacity }, moves: 0 }),
        }
    }

    pub(super) fn own(&self) -> &MemoryStore {
        self.cache.store()
    }

    /// Returns whether the stores are so full that the copies of a failed node could make them evict.
    pub(super) fn may_evict_soon(&self) -> bool {
        self.own().stats().bytes() + self.copies.stats().bytes() > self.cache.config().store_capacity() / 2
    }

    /// Returns whether the owners of the copies should reject writes. With uneven zones, a node holds the copies of
    /// several others, and fills up before them. The margin leaves the decision to the owners otherwise.
    pub(super) fn is_overfull(&self) -> bool {
        let config = self.cache.config();
        let limit = config.capacity_bytes + config.capacity_bytes / MOVE_SLACK_PARTS;
        config.rejects_when_full && self.own().stats().main.bytes + self.copies.stats().bytes() > limit
    }

    pub(super) fn needs_resize(&self) -> bool {
        self.sizing.try_lock().is_some_and(|sizing| self.new_limits(&sizing).is_some())
    }

    /// Gives each store the room that the other leaves. That may evict many values, so it can block.
    pub(super) fn resize(&self) {
        let mut sizing = self.sizing.lock();
        if let Some(limits) = self.new_limits(&sizing) {
            self.copies.set_capacity(limits.copies);
            self.own().set_capacity(limits.own);
            sizing.limits = limits;
        }
    }

    /// Returns the limits that the stores should have, if they differ enough from the last ones.
    fn new_limits(&self, Sizing { limits: last, moves }: &Sizing) -> Option<Limits> {
        let capacity = self.cache.config().store_capacity();
        let total = if *moves > 0 { capacity + capacity / MOVE_SLACK_PARTS } else { capacity };
        let copy_share = capacity / 4 * COPY_QUARTERS_MAX;
        let taken_by_copies = self.copies.stats().bytes().min(copy_share);
        let own = (total - taken_by_copies).min(capacity);
        let left_for_copies = total.saturating_sub(self.own().stats().bytes());
        let copies = left_for_copies.clamp(copy_share, capacity);
        let change = last.own.abs_diff(own).max(last.copies.abs_diff(copies));
        let is_worth_resizing = last.capacity != capacity || change > capacity / RESIZE_PARTS;
        is_worth_resizing.then_some(Limits { capacity, own, copies })
    }

    pub(super) fn make_room_for_move(self: &Arc<Self>) -> MoveRoom {
        self.sizing.lock().moves += 1;
        self.resize();
        MoveRoom(self.clone())
    }
}

impl Drop for MoveRoom {
    fn drop(&mut self) {
        self.0.sizing.lock().moves -= 1;
    }
}
