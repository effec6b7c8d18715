//! [`BucketTable`]: a hash table of up to a few hundred entries, the building block of the index.
//!
//! A bucket is one cache line with seven cells, each a pointer and a one-byte hash tag. A successful lookup costs two
//! CPU cache misses (bucket and entry), and an unsuccessful one usually costs one. When a bucket is full, entries
//! overflow into the next. As in Facebook's F14, each bucket counts its overflows so that a lookup knows when to stop.
//!
//! Readers run concurrently with one writer, which holds the shard lock. To allow that, a pointer is stored before its
//! tag, entries never move within a table, and a bucket's tags are updated atomically.

#![allow(
    unsafe_code,
    reason = "entry pointers are swapped while lock-free readers use them, which references cannot express"
)]

use std::ptr::NonNull;

use super::{
    entry::{Entry, EntryHeader, EntryRef},
    hash::Locator,
    sync::{AtomicPtr, AtomicU64, Ordering},
};

const CELLS_PER_BUCKET: usize = 7;

/// Maximum table size, which bounds the work of one rebuild.
pub(super) const BUCKETS_MAX: usize = 64;
pub(super) const ITEMS_MAX: usize = BUCKETS_MAX * CELLS_PER_BUCKET;

/// Allowed bucket counts, matching allocator size classes (four per doubling).
const BUCKET_COUNTS: [usize; 20] = [1, 2, 3, 4, 5, 6, 7, 8, 10, 12, 14, 16, 20, 24, 28, 32, 40, 48, 56, BUCKETS_MAX];

/// The top byte of `tags` counts the entries that overflowed past the bucket. Once saturated, it never changes.
const OVERFLOW_SHIFT: u32 = 8 * CELLS_PER_BUCKET as u32;
const OVERFLOW_MAX: u64 = 0xff;

/// The lowest bit of each of the seven tag bytes.
const LOW_BITS: u64 = 0x0001_0101_0101_0101;

#[repr(align(64))]
pub(super) struct Bucket {
    tags: AtomicU64,
    entries: [AtomicPtr<EntryHeader>; CELLS_PER_BUCKET],
}

const _: () = assert!(cfg!(test) || size_of::<Bucket>() == 64 || size_of::<usize>() < 8);

impl Bucket {
    fn empty() -> Self {
        Self { tags: AtomicU64::new(0), entries: std::array::from_fn(|_| AtomicPtr::new(std::ptr::null_mut())) }
    }

    /// Returns the entry in a cell, if any.
    ///
    /// # Safety
    ///
    /// `index` must be less than [`CELLS_PER_BUCKET`], and the entry must not be freed during `'a`.
    #[inline]
    unsafe fn entry<'a>(&self, index: usize) -> Option<EntryRef<'a>> {
        // SAFETY: The caller guarantees that the index is in bounds.
        let cell = unsafe { self.entries.get_unchecked(index) };
        // SeqCst is required for safe reclamation: see `readers.rs`.
        let entry = cell.load(Ordering::SeqCst);
        // SAFETY: A non-null cell points to an entry, which the caller keeps alive for `'a`.
        NonNull::new(entry).map(|entry| unsafe { EntryRef::new(entry) })
    }

    fn set_tags(&self, change: impl FnOnce(u64) -> u64) {
        // Release ensures that a reader that sees a tag also sees its pointer.
        self.tags.store(change(self.tags.load(Ordering::Relaxed)), Ordering::Release);
    }

    fn put(&self, index: usize, tag: u8, entry: Entry) {
        self.entries[index].store(entry.into_raw().as_ptr(), Ordering::Release);
        self.set_tags(|tags| tags | u64::from(tag) << (8 * index));
    }

    fn take(&self, index: usize) -> Option<Entry> {
        self.set_tags(|tags| tags & !(0xff << (8 * index)));
        let entry = self.entries[index].load(Ordering::Relaxed);
        self.entries[index].store(std::ptr::null_mut(), Ordering::Release);
        // SAFETY: The cell owned a reference from `put` or `swap`, and has just been cleared.
        NonNull::new(entry).map(|entry| unsafe { Entry::from_raw(entry) })
    }

    fn free_cell(&self) -> Option<usize> {
        let tags = self.tags.load(Ordering::Relaxed);
        (0..CELLS_PER_BUCKET).find(|index| tags >> (8 * index) & 0xff == 0)
    }
}

/// Returns a mask with the top bit set in each byte of `tags` that may equal `tag`. Bytes above a match can be false
/// positives, which is harmless because callers compare keys.
#[inline]
const fn match_mask(tags: u64, tag: u8) -> u64 {
    let differing = tags ^ (tag as u64 * LOW_BITS);
    differing.wrapping_sub(LOW_BITS) & !differing & (LOW_BITS << 7)
}

/// A hash table over a borrowed slice of buckets.
#[derive(Clone, Copy)]
pub(super) struct BucketTable<'a>(&'a [Bucket]);

/// The position of an entry in its table.
#[derive(Clone, Copy)]
pub(super) struct TablePosition {
    bucket: usize,
    cell: usize,
}

impl<'a> BucketTable<'a> {
    pub(super) const fn new(buckets: &'a [Bucket]) -> Self {
        Self(buckets)
    }

    pub(super) const fn bucket_count(self) -> usize {
        self.0.len()
    }

    /// Returns the maximum number of entries.
    pub(super) const fn capacity(self) -> usize {
        self.0.len() * CELLS_PER_BUCKET
    }

    #[inline]
    const fn home_bucket(self, locator: Locator) -> usize {
        home_bucket(locator, self.0.len())
    }

    #[inline]
    const fn next(self, bucket: usize) -> usize {
        if bucket + 1 == self.0.len() { 0 } else { bucket + 1 }
    }

    /// # Safety
    ///
    /// The table's entries must not be freed during `'a`.
    #[inline]
    pub(super) unsafe fn find(
        self,
        locator: Locator,
        is_match: impl Fn(&Entry) -> bool,
    ) -> Option<(TablePosition, EntryRef<'a>)> {
        let mut bucket = self.home_bucket(locator);
        let mut remaining = self.0.len();
        while remaining > 0 {
            // SAFETY: The table is not empty here, so `home_bucket` and `next` return valid indexes.
            let current = unsafe { self.0.get_unchecked(bucket) };
            // Acquire makes each tag's pointer visible.
            let tags = current.tags.load(Ordering::Acquire);
            let mut matches = match_mask(tags, locator.tag());
            while matches != 0 {
                let cell = (matches.trailing_zeros() / 8) as usize;
                // SAFETY: The top byte never matches, so the cell index is in bounds. The caller keeps entries alive.
                if let Some(entry) = unsafe { current.entry(cell) } {
                    entry.prefetch_rest();
                    if is_match(&entry) {
                        return Some((TablePosition { bucket, cell }, entry));
                    }
                }
                matches &= matches - 1;
            }
            if tags >> OVERFLOW_SHIFT == 0 {
                return None;
            }
            bucket = self.next(bucket);
            remaining -= 1;
        }
        None
    }

    /// Returns the entry at a position, if any.
    ///
    /// # Safety
    ///
    /// The table's entries must not be freed during `'a`.
    pub(super) unsafe fn entry_at(self, TablePosition { bucket, cell }: TablePosition) -> Option<EntryRef<'a>> {
        // SAFETY: A position always holds a valid cell index. The caller keeps entries alive.
        unsafe { self.0.get(bucket)?.entry(cell) }
    }

    /// Iterates over all entries.
    ///
    /// # Safety
    ///
    /// The table's entries must not be freed during `'a`.
    pub(super) unsafe fn entries(self) -> impl Iterator<Item = EntryRef<'a>> {
        // SAFETY: The cell index is in bounds. The caller keeps entries alive.
        self.0.iter().flat_map(|bucket| (0..CELLS_PER_BUCKET).filter_map(|index| unsafe { bucket.entry(index) }))
    }

    /// Prefetches the entries in the home bucket whose tag matches `locator`.
    #[inline]
    pub(super) fn prefetch_entries(self, locator: Locator) {
        let Some(bucket) = self.0.get(self.home_bucket(locator)) else { return };
        let mut matches = match_mask(bucket.tags.load(Ordering::Relaxed), locator.tag());
        while matches != 0 {
            if let Some(entry) = bucket.entries.get((matches.trailing_zeros() / 8) as usize) {
                Entry::prefetch_at(entry.load(Ordering::Relaxed));
            }
            matches &= matches - 1;
        }
    }

    /// Adds an entry, or returns it as an error if every bucket is full.
    pub(super) fn insert(self, locator: Locator, entry: Entry) -> Result<(), Entry> {
        let home = self.home_bucket(locator);
        let mut bucket = home;
        let mut probed = 0;
        let cell = loop {
            if let Some(cell) = self.0[bucket].free_cell() {
                break cell;
            }
            probed += 1;
            if probed == self.0.len() {
                return Err(entry);
            }
            bucket = self.next(bucket);
        };
        self.update_overflow(home, bucket, |overflow| overflow + 1);
        self.0[bucket].put(cell, locator.tag(), entry);
        Ok(())
    }

    /// Updates the overflow count of each bucket in `from..to`, wrapping around the table.
    fn update_overflow(self, mut from: usize, to: usize, count: impl Fn(u64) -> u64) {
        while from != to {
            self.0[from].set_tags(|tags| match tags >> OVERFLOW_SHIFT {
                OVERFLOW_MAX => tags,
                overflow => tags & !(OVERFLOW_MAX << OVERFLOW_SHIFT) | count(overflow) << OVERFLOW_SHIFT,
            });
            from = self.next(from);
        }
    }

    pub(super) fn remove(self, locator: Locator, TablePosition { bucket, cell }: TablePosition) -> Option<Entry> {
        let entry = self.0[bucket].take(cell);
        self.update_overflow(self.home_bucket(locator), bucket, |overflow| overflow - 1);
        entry
    }

    /// Replaces an entry with one that has the same locator, and returns the old entry.
    pub(super) fn swap(self, TablePosition { bucket, cell }: TablePosition, entry: Entry) -> Option<Entry> {
        let cell = &self.0[bucket].entries[cell];
        let old = cell.load(Ordering::Relaxed);
        cell.store(entry.into_raw().as_ptr(), Ordering::Release);
        // SAFETY: The cell owned this reference, and has just been overwritten.
        NonNull::new(old).map(|old| unsafe { Entry::from_raw(old) })
    }

    /// Returns true at 90% load, beyond which lookups slow down.
    pub(super) const fn is_full(self, items: usize) -> bool {
        items * 10 >= self.0.len() * CELLS_PER_BUCKET * 9
    }

    /// Returns true if a table with `items` entries is empty enough to shrink.
    pub(super) const fn is_sparse(self, items: usize) -> bool {
        self.0.len() > 4 && items * 5 < self.0.len() * CELLS_PER_BUCKET * 2
    }
}

/// Returns the first bucket to probe. The locator's upper bits already select the table and its lowest bits the tag, so
/// a multiplication mixes all of them.
#[inline]
pub(super) const fn home_bucket(locator: Locator, buckets: usize) -> usize {
    ((locator.0.wrapping_mul(0x9e37_79b1) as u64 * buckets as u64) >> 32) as usize
}

/// Returns the next larger bucket count, or `None` at the maximum.
pub(super) fn next_bucket_count(buckets: usize) -> Option<usize> {
    BUCKET_COUNTS.into_iter().find(|&size| size > buckets)
}

/// Returns the smallest bucket count that holds `items` entries with room to spare.
pub(super) fn bucket_count_for(items: usize) -> usize {
    BUCKET_COUNTS.into_iter().find(|&size| items * 10 <= size * CELLS_PER_BUCKET * 8).unwrap_or(BUCKETS_MAX)
}

pub(super) fn empty_buckets(count: usize) -> Box<[Bucket]> {
    std::iter::repeat_with(Bucket::empty).take(count).collect()
}
