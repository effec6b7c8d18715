//! [`BatchedGets`]: tracks the keys that a `get_many` is requesting from peers without a flight.

use std::{
    hash::BuildHasher,
    sync::{
        OnceLock,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
};

use foldhash::quality::FixedState;

use crate::Key;

/// The most requests without a flight. Keys that share a cell take flights, so with a thousand requests under way, one
/// in thirty does.
const CELL_COUNT: usize = 32_768;

const FREE: u8 = 0;
const REQUESTED: u8 = 1;
const DETACHED: u8 = 2;

#[derive(Default)]
pub(in crate::group) struct BatchedGets {
    /// Whether a key with this hash is being requested. A crowd of callers must not each fetch the same value.
    cells: OnceLock<Box<[AtomicU8]>>,
    detach_count: AtomicU64,
}

/// The right to request a key without a flight.
pub(in crate::group) struct KeyReservation(usize);

impl BatchedGets {
    #[inline]
    pub(in crate::group) fn reserve(&self, key: &Key) -> Option<KeyReservation> {
        let cell = cell_of(key);
        self.change(cell, FREE, REQUESTED).then_some(KeyReservation(cell))
    }

    #[inline]
    pub(in crate::group) fn release(&self, KeyReservation(cell): KeyReservation) {
        self.cells()[cell].store(FREE, Ordering::Relaxed);
    }

    /// Stops the request for `key` from caching its response (G6, P4). Call this before detaching the key's flights: a
    /// response is cached under the key's lock in their table.
    pub(in crate::group) fn detach(&self, key: &Key) {
        self.change(cell_of(key), REQUESTED, DETACHED);
    }

    /// Like [`detach`](Self::detach), for all batches that have begun.
    pub(in crate::group) fn detach_all(&self) {
        self.detach_count.fetch_add(1, Ordering::SeqCst);
    }

    #[inline]
    pub(in crate::group) fn detach_count(&self) -> u64 {
        self.detach_count.load(Ordering::SeqCst)
    }

    /// Returns whether the request for `key` may cache its response, if its batch began at `detach_count`.
    pub(in crate::group) fn is_attached(&self, key: &Key, detach_count: u64) -> bool {
        self.detach_count() == detach_count && self.cells()[cell_of(key)].load(Ordering::SeqCst) == REQUESTED
    }

    /// Describes the request for `key`, for the model checker.
    #[cfg(test)]
    pub(in crate::group) fn state_key(&self, key: &Key) -> u8 {
        self.cells.get().map_or(FREE, |cells| cells[cell_of(key)].load(Ordering::SeqCst))
    }

    #[inline]
    fn change(&self, cell: usize, from: u8, to: u8) -> bool {
        self.cells()[cell].compare_exchange(from, to, Ordering::SeqCst, Ordering::SeqCst).is_ok()
    }

    #[inline]
    fn cells(&self) -> &[AtomicU8] {
        self.cells.get_or_init(|| std::iter::repeat_with(AtomicU8::default).take(CELL_COUNT).collect())
    }
}

#[inline]
fn cell_of(key: &Key) -> usize {
    FixedState::default().hash_one(key) as usize % CELL_COUNT
}
