//! [`CopyStores`]: the store of the copies that this node holds. It shares the capacity of the group's own store.
//!
//! A copy that has lost a value is incomplete, so **owners evict, and their backups follow** (K1). The store of copies
//! evicts by itself only as a last resort, when the node is well over its capacity.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{
    group::cache::LocalCache,
    store::{MemoryStore, StoreConfig, StoreStats},
};

/// The part of the capacity that copies can't take from the group's own values. They normally take half, but a node
/// that is alone in its zone holds those of several others.
const OWN_RESERVE_PARTS: u64 = 4;

/// The share of its capacity, in percent, that an owner keeps even if a backup is full. One backup then has room for
/// two owners, but can't make a whole cluster evict down to the size of one node.
const KEPT_PERCENT_MIN: u64 = 40;

/// The stores are resized once a limit has changed by this part of the capacity. An owner gives way to a full backup in
/// steps of the same size, which are small because their effect shows only some heartbeats later.
const RESIZE_PARTS: u64 = 128;

/// Both stores together may exceed the capacity by this part of it. The values of a full store don't fit into another
/// of the same size, because they spread differently over its shards, and evictions reach a backup after a delay.
const SLACK_PARTS: u64 = 8;

pub(super) struct CopyStores {
    cache: Arc<LocalCache>,
    pub(super) copies: MemoryStore,
    sizing: Mutex<Sizing>,
    /// Held while the own values are sorted. Two sorts at once would interleave old values with new ones.
    sorting: Mutex<()>,
}

#[derive(Default)]
struct Sizing {
    /// How many tasks are filling a store with the values of slots that have moved.
    moves: usize,
    /// The limit on the own values that a full backup has caused.
    ceiling: Option<u64>,
    /// About how many values the next resize may evict. Each is queued for its backup.
    evictions_max: u64,
}

struct Limits {
    own: u64,
    copies: u64,
}

/// Lets either store take all the room, including the slack, so that a value that moves evicts none. Only the sum of
/// the stores is limited meanwhile.
pub(super) struct MoveRoom(Arc<CopyStores>);

impl CopyStores {
    pub(super) fn new(cache: &Arc<LocalCache>, hash_seed: u64) -> Self {
        let capacity_bytes = with_slack(cache.config().store_capacity());
        let policy = cache.config().policy;
        Self {
            cache: cache.clone(),
            copies: MemoryStore::new(StoreConfig { capacity_bytes, policy, shards: None, hash_seed })
                .evicting_last(cache.config().rejects_when_full),
            sizing: Mutex::default(),
            sorting: Mutex::default(),
        }
    }

    pub(super) fn own(&self) -> &MemoryStore {
        self.cache.store()
    }

    /// Makes the own store evict its oldest values first again, after others have arrived in any order. It can block.
    pub(super) fn sort_own(&self) {
        let _sorting = self.sorting.lock();
        self.own().sort_puts_by_age(self.cache.now());
    }

    fn capacity(&self) -> u64 {
        self.cache.config().store_capacity()
    }

    /// Returns whether the stores are so full that the copies of a failed node could make them evict.
    pub(super) fn may_evict_soon(&self) -> bool {
        self.own().stats().bytes() + self.copies.stats().bytes() > self.capacity() / 2
    }

    /// Returns whether the owners of the copies should evict, or reject writes. With uneven zones, a node holds the
    /// copies of several others, and fills up before them. The margins leave the decision to the owners otherwise.
    pub(super) fn is_overfull(&self) -> bool {
        let config = self.cache.config();
        let capacity = config.capacity_bytes;
        let own = self.own().stats().main.bytes;
        let copies = self.copies.stats().bytes();
        if config.rejects_when_full {
            return own + copies > with_slack(capacity);
        }
        let reserved = own.min(capacity / OWN_RESERVE_PARTS);
        reserved + copies > capacity.saturating_add(capacity / RESIZE_PARTS)
    }

    /// Lowers the limit on the own values by a step while a backup is overfull, and otherwise raises it again. Call it
    /// once per heartbeat, with the number of evictions that the queues for the backups can take.
    pub(super) fn follow_backups(&self, is_any_overfull: bool, evictions_max: usize) {
        // A resize that is under way has yet to carry out the last step.
        let Some(mut sizing) = self.sizing.try_lock() else { return };
        sizing.evictions_max = evictions_max as u64;
        // The backup of an unsharded group serves one owner, and lacks room only if it was given less capacity.
        if self.cache.config().rejects_when_full || self.cache.is_unsharded() {
            return;
        }
        let capacity = self.capacity();
        let step = capacity / RESIZE_PARTS;
        sizing.ceiling = if sizing.moves > 0 {
            None
        } else if is_any_overfull {
            let size = self.own().stats().bytes().min(sizing.ceiling.unwrap_or(capacity));
            Some(size.saturating_sub(step).max(capacity / 100 * KEPT_PERCENT_MIN))
        } else {
            sizing.ceiling.map(|ceiling| ceiling.saturating_add(step)).filter(|ceiling| *ceiling < capacity)
        };
    }

    pub(super) fn needs_resize(&self) -> bool {
        self.sizing.try_lock().is_some_and(|sizing| self.new_limits(&sizing).is_some())
    }

    /// Gives each store the room that the other leaves. That may evict many values, so it can block. Call it at most
    /// once per heartbeat, so that the evictions of the other owners arrive in between.
    pub(super) fn resize(&self) {
        let sizing = self.sizing.lock();
        let Some(limits) = self.new_limits(&sizing) else { return };
        self.own().set_capacity(limits.own);
        if sizing.moves > 0 {
            self.lift_limits();
        } else {
            self.copies.set_capacity(limits.copies);
        }
    }

    /// Returns the limits that the stores should get next, if theirs are far enough from the right ones.
    fn new_limits(&self, sizing: &Sizing) -> Option<Limits> {
        let capacity = self.capacity();
        let own = self.own().stats();
        let copies = self.copies.stats();
        let is_moving = sizing.moves > 0;
        let total = if is_moving { with_slack(capacity) } else { capacity };
        let reserve = capacity / OWN_RESERVE_PARTS;
        let ceiling = sizing.ceiling.unwrap_or(total);
        let own_room = total.saturating_sub(copies.bytes()).max(reserve).min(ceiling);
        let copy_room = with_slack(capacity) - own.bytes().min(reserve);
        let is_due = if is_moving {
            own.bytes() > own_room
        } else {
            let change = own.capacity_bytes.abs_diff(own_room).max(copies.capacity_bytes.abs_diff(copy_room));
            change > capacity / RESIZE_PARTS
        };
        let share = proportional_share(total, own.bytes(), copies.bytes()).min(ceiling);
        let own_limit = own_room.max(share).max(size_after_most_evictions(&own, sizing.evictions_max));
        is_due.then_some(Limits { own: own_limit, copies: copy_room })
    }

    pub(super) fn make_room_for_move(self: &Arc<Self>) -> MoveRoom {
        let mut sizing = self.sizing.lock();
        sizing.moves += 1;
        sizing.ceiling = None;
        self.lift_limits();
        MoveRoom(self.clone())
    }

    fn lift_limits(&self) {
        let total = with_slack(self.capacity());
        self.own().set_capacity(total);
        self.copies.set_capacity(total);
    }
}

impl Drop for MoveRoom {
    fn drop(&mut self) {
        self.0.sizing.lock().moves -= 1;
    }
}

fn with_slack(capacity: u64) -> u64 {
    capacity.saturating_add(capacity / SLACK_PARTS)
}

/// Returns the size of the `own` values if they and the `copies` are scaled to `total` together.
///
/// The owners of the copies are usually over their capacity at the same time. If each node evicted its whole excess,
/// the cluster would evict twice as much as it has to.
fn proportional_share(total: u64, own: u64, copies: u64) -> u64 {
    let share = u128::from(total) * u128::from(own) / u128::from((own + copies).max(1));
    share as u64
}

fn size_after_most_evictions(store: &StoreStats, evictions_max: u64) -> u64 {
    let mean_size = store.bytes() / store.items().max(1);
    mean_size * store.items().saturating_sub(evictions_max)
}
