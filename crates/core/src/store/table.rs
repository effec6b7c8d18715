//! [`BucketTable`]: some hundreds of entries, found by locator and key; the index is made of tables.
//!
//! A bucket fills one cache line: seven pointers, and a byte of each one's locator, so that a look-up that finds its key
//! costs two cache misses, the bucket's and the entry's, and one that doesn't usually costs one. An entry that finds its
//! bucket full goes to the next; the bucket counts how many passed it by, so that a look-up knows where to stop (as in
//! Facebook's F14 tables).
//!
//! Readers search it while it is written to. So a pointer is there before its tag, an entry never moves within a table,
//! and the tags of a bucket change in one step. Only one at a time writes: whoever holds the shard's lock.

#![allow(
    unsafe_code,
    reason = "readers without locks need pointers to entries, which Rust's references can't be: they are swapped while \
              they are read"
)]

use std::ptr::NonNull;

use super::{
    entry::{Entry, EntryHeader, EntryRef},
    hash::Locator,
    sync::{AtomicPtr, AtomicU64, Ordering},
};

const CELLS_PER_BUCKET: usize = 7;

/// The most buckets of a table, and entries: all that is touched when one is built anew.
pub(super) const BUCKETS_MAX: usize = 64;
pub(super) const ITEMS_MAX: usize = BUCKETS_MAX * CELLS_PER_BUCKET;

/// How many buckets a table has: as many as fill what allocators hand out, four sizes to a doubling.
const BUCKET_COUNTS: [usize; 20] = [1, 2, 3, 4, 5, 6, 7, 8, 10, 12, 14, 16, 20, 24, 28, 32, 40, 48, 56, BUCKETS_MAX];

/// The byte behind the tags: how many entries passed the bucket by. At its highest value it no longer counts.
const OVERFLOW_SHIFT: u32 = 8 * CELLS_PER_BUCKET as u32;
const OVERFLOW_MAX: u64 = 0xff;

/// A byte in each of a bucket's seven tags.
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

    /// The entry at this place.
    ///
    /// # Safety
    ///
    /// `index` is below [`CELLS_PER_BUCKET`], and as long as `'a`, nothing is freed that is found.
    #[inline]
    unsafe fn entry<'a>(&self, index: usize) -> Option<EntryRef<'a>> {
        // SAFETY: The caller has it.
        let cell = unsafe { self.entries.get_unchecked(index) };
        // Sequentially consistent: see `readers.rs`.
        let entry = cell.load(Ordering::SeqCst);
        // SAFETY: What is not null points to an entry, and the caller has the rest.
        NonNull::new(entry).map(|entry| unsafe { EntryRef::new(entry) })
    }

    fn set_tags(&self, change: impl FnOnce(u64) -> u64) {
        // Release: who finds the tag finds the pointer.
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
        // SAFETY: `put` or `swap` left the bucket's reference there, and it is taken only here and there.
        NonNull::new(entry).map(|entry| unsafe { Entry::from_raw(entry) })
    }

    fn free_cell(&self) -> Option<usize> {
        let tags = self.tags.load(Ordering::Relaxed);
        (0..CELLS_PER_BUCKET).find(|index| tags >> (8 * index) & 0xff == 0)
    }
}

/// The places of a bucket whose tag may be this one, as the highest bit of each byte. A place above a match may be named
/// falsely; whoever asks compares keys anyway.
#[inline]
const fn match_mask(tags: u64, tag: u8) -> u64 {
    let differing = tags ^ (tag as u64 * LOW_BITS);
    differing.wrapping_sub(LOW_BITS) & !differing & (LOW_BITS << 7)
}

/// Some buckets.
#[derive(Clone, Copy)]
pub(super) struct BucketTable<'a>(&'a [Bucket]);

/// Where an entry of a table is.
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

    /// How many entries it could have.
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
    /// As long as `'a`, nothing is freed that is found.
    #[inline]
    pub(super) unsafe fn find(
        self,
        locator: Locator,
        is_match: impl Fn(&Entry) -> bool,
    ) -> Option<(TablePosition, EntryRef<'a>)> {
        let mut bucket = self.home_bucket(locator);
        let mut remaining = self.0.len();
        while remaining > 0 {
            // SAFETY: `home_bucket` and `next` are below the number of buckets, if there are any.
            let current = unsafe { self.0.get_unchecked(bucket) };
            // Acquire: with the tag comes its pointer.
            let tags = current.tags.load(Ordering::Acquire);
            let mut matches = match_mask(tags, locator.tag());
            while matches != 0 {
                let cell = (matches.trailing_zeros() / 8) as usize;
                // SAFETY: There is no match in the highest byte; the caller has the rest.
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

    /// What is at this place.
    ///
    /// # Safety
    ///
    /// As long as `'a`, nothing is freed that is found.
    pub(super) unsafe fn entry_at(self, TablePosition { bucket, cell }: TablePosition) -> Option<EntryRef<'a>> {
        // SAFETY: An `TablePosition` is made of a place; the caller has the rest.
        unsafe { self.0.get(bucket)?.entry(cell) }
    }

    /// All entries.
    ///
    /// # Safety
    ///
    /// As long as `'a`, nothing is freed that is found.
    pub(super) unsafe fn entries(self) -> impl Iterator<Item = EntryRef<'a>> {
        // SAFETY: The caller has it.
        self.0.iter().flat_map(|bucket| (0..CELLS_PER_BUCKET).filter_map(|index| unsafe { bucket.entry(index) }))
    }

    /// Has the processor fetch the entries that the home bucket names for the locator.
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

    /// Adds an entry; gives it back if there is no room in any bucket.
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

    /// Counts anew how many entries passed the buckets from this one up to that.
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

    /// Puts an entry of the same locator where another is.
    pub(super) fn swap(self, TablePosition { bucket, cell }: TablePosition, entry: Entry) -> Option<Entry> {
        let cell = &self.0[bucket].entries[cell];
        let old = cell.load(Ordering::Relaxed);
        cell.store(entry.into_raw().as_ptr(), Ordering::Release);
        // SAFETY: As in `take`.
        NonNull::new(old).map(|old| unsafe { Entry::from_raw(old) })
    }

    /// Whether one more entry than these would make look-ups slow.
    pub(super) const fn is_full(self, items: usize) -> bool {
        items * 10 >= self.0.len() * CELLS_PER_BUCKET * 9
    }

    /// Whether so few entries are worth smaller buckets.
    pub(super) const fn is_sparse(self, items: usize) -> bool {
        self.0.len() > 4 && items * 5 < self.0.len() * CELLS_PER_BUCKET * 2
    }
}

/// Where the search for an entry begins in so many buckets. The table was chosen by the locator's upper bits, and tags are
/// the lowest: a multiplication lets all of them have a say.
#[inline]
pub(super) const fn home_bucket(locator: Locator, buckets: usize) -> usize {
    ((locator.0.wrapping_mul(0x9e37_79b1) as u64 * buckets as u64) >> 32) as usize
}

/// Buckets for more entries than these of `empty_buckets` buckets; `None` if there are no larger ones.
pub(super) fn next_bucket_count(buckets: usize) -> Option<usize> {
    BUCKET_COUNTS.into_iter().find(|&size| size > buckets)
}

/// How many buckets hold so many entries with some room to spare.
pub(super) fn bucket_count_for(items: usize) -> usize {
    BUCKET_COUNTS.into_iter().find(|&size| items * 10 <= size * CELLS_PER_BUCKET * 8).unwrap_or(BUCKETS_MAX)
}

/// Empty buckets.
pub(super) fn empty_buckets(count: usize) -> Box<[Bucket]> {
    std::iter::repeat_with(Bucket::empty).take(count).collect()
}
