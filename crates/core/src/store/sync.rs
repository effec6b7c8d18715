//! Synchronization primitives for the lock-free code, collected here so that `tests/in_process/store_model.rs` can
//! substitute loom's.

pub(super) use std::{
    sync::atomic::{AtomicPtr, AtomicU64, AtomicUsize, Ordering, fence},
    thread::yield_now,
};

pub(super) use thread_local::ThreadLocal;

/// Stores `value`, ordered before any later `SeqCst` load by this thread. A swap is faster than a store followed by a
/// fence.
#[inline]
pub(super) fn announce(at: &AtomicUsize, value: usize) {
    at.swap(value, Ordering::SeqCst);
}
