//! [`BatchedGets`]: what a group knows of its requests to peers that have no flight.

use std::{
    hash::BuildHasher,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use foldhash::quality::FixedState;

use crate::Key;

/// The most requests without a flight. Keys that share a cell take flights, so with a thousand requests under way, one
/// in thirty does.
const CELL_COUNT: usize = 32_768;

#[derive(Default)]
pub(in crate::group) struct BatchedGets {
    /// Whether a key with this hash is being requested. A crowd of callers must not each fetch the same value.
    cells: OnceLock<Box<[AtomicBool]>>,
    detach_count: AtomicU64,
}

/// The right to request a key without a flight.
pub(in crate::group) struct KeyReservation(usize);

impl BatchedGets {
    #[inline]
    pub(in crate::group) fn reserve(&self, key: &Key) -> Option<KeyReservation> {
        let cell = FixedState::default().hash_one(key) as usize % CELL_COUNT;
        (!self.cells()[cell].swap(true, Ordering::Relaxed)).then_some(KeyReservation(cell))
    }

    #[inline]
    pub(in crate::group) fn release(&self, KeyReservation(cell): KeyReservation) {
        self.cells()[cell].store(false, Ordering::Relaxed);
    }

    /// Stops all requests under way from caching their responses (G6, P5). Call this before detaching flights: a
    /// response is cached under its key's lock in their table.
    pub(in crate::group) fn detach_all(&self) {
        self.detach_count.fetch_add(1, Ordering::SeqCst);
    }

    #[inline]
    pub(in crate::group) fn detach_count(&self) -> u64 {
        self.detach_count.load(Ordering::SeqCst)
    }

    #[inline]
    fn cells(&self) -> &[AtomicBool] {
        self.cells.get_or_init(|| std::iter::repeat_with(AtomicBool::default).take(CELL_COUNT).collect())
    }
}
