//! [`Readers`]: deferred memory reclamation for lock-free reads.
//!
//! Each thread publishes which shard it is reading. An object removed from a shard is *retired*, and freed only when no
//! thread is reading that shard. Readers write only to their own cache line and never wait.
//!
//! Safety depends on this ordering:
//!
//! 1. A reader publishes its shard, then loads pointers from the index. Both steps are `SeqCst`.
//! 2. A writer removes a pointer from the index, issues a `SeqCst` fence, then checks the published shards.
//!
//! So either the reader misses the pointer or the writer sees the reader. This is epoch-based reclamation (Fraser,
//! "Practical lock-freedom", 2004) without the epoch counter: a read takes under a microsecond, so a writer that sees
//! one just retries later.
//!
//! Checking the other threads costs as much as a free, so each thread frees its retired objects in batches. The batches
//! are small enough that the memory is still in the CPU cache when it is reused.

#![allow(unsafe_code, reason = "reader state is shared, but only its own thread touches the retired list")]

use std::{cell::UnsafeCell, marker::PhantomData};

use super::sync::{AtomicUsize, Ordering, ThreadLocal, announce, fence, yield_now};

/// A thread tries to free the objects it has removed each time they grow by this many bytes.
const RECLAIM_BATCH_BYTES: usize = 16 << 10;

/// Minimum size charged per retired object, so that a batch has at most 32 objects.
const OBJECT_BYTES_MIN: usize = 1 << 9;

/// The most bytes that a thread may have removed but not yet freed. At this limit, it waits for the readers that may
/// still be using them.
const RETIRED_BYTES_MAX: usize = 1 << 20;

const NO_SHARD: usize = 0;
const ALL_SHARDS: usize = usize::MAX;

/// Tracks active readers and frees retired objects of type `T` when that is safe.
///
/// When a thread exits, a later thread reuses its state and inherits its retired objects.
pub(super) struct Readers<T: Send>(ThreadLocal<ReaderState<T>>);

#[repr(align(128))]
struct ReaderState<T> {
    /// The shard being read: [`NO_SHARD`], [`ALL_SHARDS`], or the shard index plus one.
    active_shard: AtomicUsize,
    retired: UnsafeCell<RetiredList<T>>,
}

// SAFETY: Other threads access only the atomic `active_shard` field.
unsafe impl<T: Send> Sync for ReaderState<T> {}

/// Objects that one thread has removed but not yet freed.
struct RetiredList<T> {
    objects: Vec<RetiredObject<T>>,
    bytes: usize,
    /// The value of `bytes` that triggers the next attempt to free.
    reclaim_threshold: usize,
}

struct RetiredObject<T> {
    #[expect(dead_code, reason = "held only to defer its drop")]
    object: T,
    shard: usize,
    bytes: usize,
}

/// Prevents objects in the guarded shards from being freed. Cannot be sent to another thread.
pub(super) struct ShardReadGuard<'readers> {
    active_shard: &'readers AtomicUsize,
    /// The value to restore on drop, because guards can nest.
    previous: usize,
    not_send: PhantomData<*const ()>,
}

impl<T: Send> Default for Readers<T> {
    fn default() -> Self {
        Self(ThreadLocal::new())
    }
}

impl<T> Default for ReaderState<T> {
    fn default() -> Self {
        let retired = RetiredList { objects: Vec::new(), bytes: 0, reclaim_threshold: RECLAIM_BATCH_BYTES };
        Self { active_shard: AtomicUsize::new(NO_SHARD), retired: UnsafeCell::new(retired) }
    }
}

impl<T: Send> Readers<T> {
    /// Marks this thread as reading `shard` until the guard is dropped.
    #[inline]
    pub(super) fn enter(&self, shard: usize) -> ShardReadGuard<'_> {
        self.begin_read(shard + 1)
    }

    /// Marks this thread as reading all shards until the guard is dropped.
    #[inline]
    pub(super) fn enter_all(&self) -> ShardReadGuard<'_> {
        self.begin_read(ALL_SHARDS)
    }

    #[inline]
    fn begin_read(&self, marker: usize) -> ShardReadGuard<'_> {
        let active_shard = &self.local_state().active_shard;
        let previous = active_shard.load(Ordering::Relaxed);
        announce(active_shard, if previous == NO_SHARD { marker } else { ALL_SHARDS });
        ShardReadGuard { active_shard, previous, not_send: PhantomData }
    }

    #[inline]
    fn local_state(&self) -> &ReaderState<T> {
        self.0.get().unwrap_or_else(|| self.register_thread())
    }

    #[cold]
    fn register_thread(&self) -> &ReaderState<T> {
        let state = self.0.get_or_default();
        // Make the new state visible to writers before this thread publishes a read in it.
        fence(Ordering::SeqCst);
        state
    }

    /// Schedules an object removed from `shard` to be freed once no reader can still see it.
    pub(super) fn retire(&self, object: T, bytes: usize, shard: usize) {
        let state = self.local_state();
        let bytes = bytes.max(OBJECT_BYTES_MIN);
        // SAFETY: Only this thread accesses its retired list, and never reentrantly, because dropping an object does
        // not call the store.
        let retired = unsafe { &mut *state.retired.get() };
        retired.objects.push(RetiredObject { object, shard, bytes });
        retired.bytes += bytes;
        if retired.bytes < retired.reclaim_threshold {
            return;
        }
        let is_reading = state.active_shard.load(Ordering::Relaxed) != NO_SHARD;
        self.free_retired_objects(retired);
        // A thread that holds a read guard must not wait, or it would deadlock on itself.
        while retired.bytes >= RETIRED_BYTES_MAX && !is_reading {
            yield_now();
            self.free_retired_objects(retired);
        }
        retired.reclaim_threshold = retired.bytes + RECLAIM_BATCH_BYTES;
    }

    /// Frees this thread's retired objects, except those that a reader may still see.
    pub(super) fn reclaim(&self) {
        // SAFETY: Only this thread accesses its retired list, and never reentrantly.
        self.free_retired_objects(unsafe { &mut *self.local_state().retired.get() });
    }

    fn free_retired_objects(&self, retired: &mut RetiredList<T>) {
        let RetiredList { objects, bytes, .. } = retired;
        if objects.is_empty() {
            return;
        }
        let mut kept = 0;
        fence(Ordering::SeqCst);
        for state in self.0.iter() {
            // Acquire makes a finished reader's accesses happen before the free.
            let marker = state.active_shard.load(Ordering::Acquire);
            let candidates = &mut objects[kept..];
            let mut in_use = 0;
            for index in 0..candidates.len() {
                if marker == candidates[index].shard + 1 || marker == ALL_SHARDS {
                    candidates.swap(in_use, index);
                    in_use += 1;
                }
            }
            kept += in_use;
        }
        objects.truncate(kept);
        *bytes = objects.iter().map(|object| object.bytes).sum();
    }
}

impl Drop for ShardReadGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        self.active_shard.store(self.previous, Ordering::Release);
    }
}
