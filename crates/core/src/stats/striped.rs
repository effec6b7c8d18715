//! [`Striped`]: a counter split into stripes to reduce contention between threads.

use std::{
    cell::Cell,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
};

const STRIPE_COUNT: usize = 16;

/// Aligned to a cache line to avoid false sharing.
#[repr(align(64))]
#[derive(Default, Debug)]
struct CounterStripe(AtomicU64);

/// A counter optimized for frequent updates from many threads and rare reads.
///
/// ```
/// use larder_core::stats::Striped;
///
/// let hits = Striped::default();
/// hits.add(2);
/// assert_eq!(hits.sum(), 2);
/// ```
#[derive(Default, Debug)]
pub struct Striped([CounterStripe; STRIPE_COUNT]);

thread_local! {
    static STRIPE: Cell<usize> = const { Cell::new(usize::MAX) };
}

#[inline(always)]
fn thread_stripe() -> usize {
    // Unlike `get`, this is inlined across codegen units.
    let stripe = STRIPE.try_with(Cell::get).unwrap_or_default();
    if stripe < STRIPE_COUNT { stripe } else { assign_stripe() % STRIPE_COUNT }
}

#[cold]
fn assign_stripe() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    STRIPE.set(NEXT.fetch_add(1, Ordering::Relaxed) % STRIPE_COUNT);
    STRIPE.get()
}

impl Striped {
    /// Adds `count`.
    #[inline]
    pub fn add(&self, count: u64) {
        self.0[thread_stripe()].0.fetch_add(count, Ordering::Relaxed);
    }

    /// Adds one, and returns a count that rises by one with each call on this thread's stripe.
    #[inline(always)]
    pub(crate) fn increment(&self) -> u64 {
        self.0[thread_stripe()].0.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the total across all stripes.
    #[must_use]
    pub fn sum(&self) -> u64 {
        self.0.iter().map(|stripe| stripe.0.load(Ordering::Relaxed)).sum()
    }
}
