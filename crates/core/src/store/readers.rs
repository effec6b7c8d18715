//! [`Readers`]: who reads which shard, so that nothing is freed under a reader that holds no lock.
//!
//! Every thread has a seat of its own. Before it looks at a shard it notes the shard there, and afterwards that it left.
//! Whoever takes an entry out of the shard frees it only once no seat names the shard: who comes later can't find the
//! entry any more. So readers write to a line that no other reader writes to, and never wait.
//!
//! Why that holds: a reader notes its shard, then loads pointers from the shard's index; a writer takes a pointer out of
//! the index, then looks at the seats. The note and the loads are sequentially consistent, and a fence that is stands
//! between the writer's two steps, so that both can't miss each other: either the reader doesn't see the pointer, or the
//! writer sees the note. This is the idea of epochs (Fraser, "Practical lock-freedom", 2004) without a count of them: a
//! reader is in a shard for less than a microsecond, so that a writer that meets one there just tries again later.
//!
//! What a thread took out waits at its seat until a few things have gathered, as to look at the others' seats costs as
//! much as to free something; few enough that the memory is still in the processor's cache when it is used again.

#![allow(unsafe_code, reason = "a seat is shared, but what waits there is its thread's alone")]

use std::{cell::UnsafeCell, marker::PhantomData};

use super::sync::{AtomicUsize, Ordering, ThreadLocal, announce, fence, yield_now};

/// How many bytes a thread gathers before it looks whether they can be freed.
const RECLAIM_BATCH_BYTES: usize = 16 << 10;

/// What a thing counts for at least, so that 32 small ones are due as well.
const OBJECT_BYTES_MIN: usize = 1 << 9;

/// How many bytes of one thread may be held up by a reader that doesn't get on, as the system put its thread to sleep;
/// beyond that, it is waited for.
const RETIRED_BYTES_MAX: usize = 1 << 20;

const NO_SHARD: usize = 0;
const ALL_SHARDS: usize = usize::MAX;

/// The seats of all threads that ever came by. There are as many as there were threads at once: a thread's seat, with what
/// waits there, goes to a later one. `T` is what is taken out of shards.
pub(super) struct Readers<T: Send>(ThreadLocal<ReaderState<T>>);

#[repr(align(128))]
struct ReaderState<T> {
    /// What the thread reads: [`NO_SHARD`], [`ALL_SHARDS`], or a shard's number plus one.
    active_shard: AtomicUsize,
    retired: UnsafeCell<RetiredList<T>>,
}

// SAFETY: Other threads only look at `active_shard`.
unsafe impl<T: Send> Sync for ReaderState<T> {}

/// What a thread took out and didn't free yet.
struct RetiredList<T> {
    objects: Vec<RetiredObject<T>>,
    bytes: usize,
    /// How many bytes there have to be for the next attempt.
    reclaim_threshold: usize,
}

struct RetiredObject<T> {
    #[expect(dead_code, reason = "kept to be dropped")]
    object: T,
    shard: usize,
    bytes: usize,
}

/// While it stands, nothing is freed that is found in the shards that it is for. It stays on its thread.
pub(super) struct ShardReadGuard<'readers> {
    active_shard: &'readers AtomicUsize,
    /// What the thread was reading already: a reader may be called within another.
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
    /// Begins to read the shard of this number.
    #[inline]
    pub(super) fn enter(&self, shard: usize) -> ShardReadGuard<'_> {
        self.begin_read(shard + 1)
    }

    /// Begins to read any shard.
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
        // Whoever frees sees that the seat is there before it can miss what is noted on it.
        fence(Ordering::SeqCst);
        state
    }

    /// Frees what was taken out of the shard of this number, once nobody reads there who may have found it.
    pub(super) fn retire(&self, object: T, bytes: usize, shard: usize) {
        let state = self.local_state();
        let bytes = bytes.max(OBJECT_BYTES_MIN);
        // SAFETY: Only the seat's thread comes here, and not from within: to drop a thing doesn't call the store.
        let retired = unsafe { &mut *state.retired.get() };
        retired.objects.push(RetiredObject { object, shard, bytes });
        retired.bytes += bytes;
        if retired.bytes < retired.reclaim_threshold {
            return;
        }
        let is_reading = state.active_shard.load(Ordering::Relaxed) != NO_SHARD;
        self.reclaim_list(retired);
        // Who reads itself would wait for itself.
        while retired.bytes >= RETIRED_BYTES_MAX && !is_reading {
            yield_now();
            self.reclaim_list(retired);
        }
        retired.reclaim_threshold = retired.bytes + RECLAIM_BATCH_BYTES;
    }

    /// Frees what the caller's thread took out, but for what others may be reading.
    pub(super) fn reclaim(&self) {
        // SAFETY: As in `retire`.
        self.reclaim_list(unsafe { &mut *self.local_state().retired.get() });
    }

    fn reclaim_list(&self, retired: &mut RetiredList<T>) {
        let RetiredList { objects, bytes, .. } = retired;
        if objects.is_empty() {
            return;
        }
        let mut kept = 0;
        fence(Ordering::SeqCst);
        for state in self.0.iter() {
            // Acquire: what a reader did with what it found happens before that is freed.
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
