//! [`ShardIndex`]: a shard's hash index, with lock-free reads.
//!
//! It uses extendible hashing (Fagin et al., TODS 1979): a directory points to tables of a few hundred entries each. A
//! table grows when it is 90% full, and splits in two once it has reached the maximum size. If only one directory slot
//! points to it, the directory doubles first. So few buckets are empty, and an insert rebuilds at most one table
//! however large the shard is.
//!
//! Removed entries and replaced tables are freed only when no reader can still see them (`readers.rs`).
//!
//! The index knows nothing about eviction or expiry.

#![allow(unsafe_code, reason = "table pointers are swapped while lock-free readers use them")]

use std::{ops::Range, ptr::NonNull, slice};

use super::{
    entry::{Entry, EntryRef},
    hash::{KeyHasher, Locator},
    readers::ShardReadGuard,
    sync::{AtomicPtr, Ordering},
    table::{self, Bucket, BucketTable, TablePosition},
};

/// The directory doubles only if it averages this many entries per slot. This stops deliberately colliding keys from
/// inflating it.
const ITEMS_PER_SLOT_MIN: usize = 16;

/// Directory slots per cache line.
const LINE_LEN: usize = 8;

/// The low bits of a cache-line-aligned pointer, which are free to hold a length.
const LOW_BITS: usize = 63;

/// One cache line of directory slots. Each slot points to a table's first bucket and holds the bucket count minus one
/// in its low bits. Null means an empty table. Adjacent slots may share a table.
#[repr(align(64))]
struct DirectoryLine(#[expect(dead_code, reason = "read through a flat slice of slots")] [AtomicPtr<Bucket>; LINE_LEN]);

const _: () = assert!(
    table::BUCKETS_MAX <= LOW_BITS + 1 && align_of::<DirectoryLine>() > LOW_BITS && align_of::<Bucket>() > LOW_BITS
);

impl DirectoryLine {
    fn empty() -> Self {
        Self(std::array::from_fn(|_| AtomicPtr::new(std::ptr::null_mut())))
    }
}

/// Splits a packed pointer into its address and its low bits.
#[inline]
fn unpack<T>(packed: *mut T) -> (*mut T, usize) {
    (packed.map_addr(|address| address & !LOW_BITS), packed.addr() & LOW_BITS)
}

/// An array of table pointers whose length is a power of two.
#[derive(Clone, Copy)]
struct Directory<'a>(&'a [AtomicPtr<Bucket>]);

impl Directory<'_> {
    const fn len(self) -> usize {
        self.0.len()
    }

    /// Returns the directory slot for `locator`.
    #[inline]
    const fn slot_index(self, locator: Locator) -> usize {
        ((locator.0 as u64 * self.len() as u64) >> 32) as usize
    }

    /// Returns the packed table pointer in a slot.
    #[inline]
    fn table_ptr(self, slot_index: usize) -> *mut Bucket {
        // SeqCst is required for safe reclamation: see `readers.rs`.
        self.0.get(slot_index).map_or(std::ptr::null_mut(), |slot| slot.load(Ordering::SeqCst))
    }

    /// Returns the packed table pointer for `locator`.
    #[inline]
    fn table_ptr_for(self, locator: Locator) -> *mut Bucket {
        // SAFETY: A locator is less than 2^32, so the scaled index is in bounds.
        unsafe { self.0.get_unchecked(self.slot_index(locator)) }.load(Ordering::SeqCst)
    }

    /// Returns the range of slots that share this slot's table. Its length is a power of two, and its start is a
    /// multiple of its length.
    fn slots_sharing_table(self, slot_index: usize) -> Range<usize> {
        let table_ptr = self.table_ptr(slot_index);
        let (mut start, mut len) = (slot_index, 1);
        while !table_ptr.is_null() && len < self.len() {
            let wider = start & !(2 * len - 1);
            let other = if wider == start { start + len } else { wider };
            if self.table_ptr(other) != table_ptr {
                break;
            }
            (start, len) = (wider, 2 * len);
        }
        start..start + len
    }

    fn set_table(self, slots: Range<usize>, packed: *mut Bucket) {
        for slot in &self.0[slots] {
            slot.store(packed, Ordering::Release);
        }
    }
}

/// Converts a packed pointer to a table. Null becomes an empty table.
///
/// # Safety
///
/// The table must not be freed during `'a`.
#[inline]
unsafe fn unpack_table<'a>(table_ptr: *mut Bucket) -> BucketTable<'a> {
    let (first, last_bucket) = unpack(table_ptr);
    if first.is_null() {
        return BucketTable::new(&[]);
    }
    // SAFETY: `OwnedBuckets::into_packed` packed a slice of this length, and the caller guarantees that it is still
    // alive.
    BucketTable::new(unsafe { slice::from_raw_parts(first, last_bucket + 1) })
}

/// A bucket array that was unlinked from the directory. Freed on drop.
pub(super) struct OwnedBuckets(NonNull<[Bucket]>);

// SAFETY: This type is the sole owner of the allocation.
unsafe impl Send for OwnedBuckets {}

impl OwnedBuckets {
    fn into_packed(buckets: Box<[Bucket]>) -> *mut Bucket {
        let last_bucket = buckets.len() - 1;
        Box::into_raw(buckets).cast::<Bucket>().map_addr(|address| address | last_bucket)
    }

    /// # Safety
    ///
    /// `packed` must be null or come from [`into_packed`](Self::into_packed), and the caller must own it.
    unsafe fn from_packed(packed: *mut Bucket) -> Option<Self> {
        let (first, last_bucket) = unpack(packed);
        Some(Self(NonNull::slice_from_raw_parts(NonNull::new(first)?, last_bucket + 1)))
    }

    pub(super) const fn bytes(&self) -> usize {
        self.0.len() * size_of::<Bucket>()
    }
}

impl Drop for OwnedBuckets {
    fn drop(&mut self) {
        // SAFETY: The pointer came from a `Box`, and this is its only owner.
        drop(unsafe { Box::from_raw(self.0.as_ptr()) });
    }
}

/// The read side of a shard's hash index.
pub(super) struct ShardIndex {
    /// Points to the directory's first line. The low bits hold log2 of the line count.
    directory: AtomicPtr<DirectoryLine>,
}

/// Read access to the index. Tables and entries found through it are not freed during `'a`.
#[derive(Clone, Copy)]
pub(super) struct PinnedIndex<'a>(&'a ShardIndex);

impl ShardIndex {
    #[inline]
    fn directory(&self) -> Directory<'_> {
        let (lines, log) = unpack(self.directory.load(Ordering::SeqCst));
        // SAFETY: `IndexWriter` allocated this many lines and frees them only when the shard is dropped.
        Directory(unsafe { slice::from_raw_parts(lines.cast(), LINE_LEN << log) })
    }

    /// Returns the packed pointer to the table for `locator`.
    #[cfg(test)]
    pub(super) fn buckets_at(&self, locator: Locator) -> *const Bucket {
        self.directory().table_ptr_for(locator)
    }

    /// Prefetches the bucket for `locator`. Needs no read guard, because it reads only the directory.
    #[inline]
    pub(super) fn prefetch_bucket(&self, locator: Locator) {
        let (first, last_bucket) = unpack(self.directory().table_ptr_for(locator));
        super::prefetch::read(first.wrapping_add(table::home_bucket(locator, last_bucket + 1)));
    }

    /// Gives read access to the index without the shard lock. The guard keeps tables and entries from being freed, and
    /// must be for this index's shard.
    #[inline]
    pub(super) const fn pin<'a>(&'a self, _: &'a ShardReadGuard<'_>) -> PinnedIndex<'a> {
        PinnedIndex(self)
    }

    /// Gives read access to the holder of the shard lock. Nothing can be removed while the writer is borrowed.
    pub(super) const fn pin_locked<'a>(&'a self, _: &'a IndexWriter) -> PinnedIndex<'a> {
        PinnedIndex(self)
    }
}

impl<'a> PinnedIndex<'a> {
    #[inline]
    fn table(self, locator: Locator) -> BucketTable<'a> {
        // SAFETY: `self` borrows a read guard or the writer, so the table is not freed during `'a`.
        unsafe { unpack_table(self.0.directory().table_ptr_for(locator)) }
    }

    #[inline]
    pub(super) fn find(self, locator: Locator, key: &[u8]) -> Option<EntryRef<'a>> {
        self.find_by(locator, |entry| entry.has_key(key))
    }

    #[inline]
    pub(super) fn find_by(self, locator: Locator, is_match: impl Fn(&Entry) -> bool) -> Option<EntryRef<'a>> {
        self.find_at(locator, is_match).map(|(_, entry)| entry)
    }

    /// Finds an entry and its position in its table.
    #[inline]
    pub(super) fn find_at(
        self,
        locator: Locator,
        is_match: impl Fn(&Entry) -> bool,
    ) -> Option<(TablePosition, EntryRef<'a>)> {
        // SAFETY: `self` borrows a read guard or the writer, so entries are not freed during `'a`.
        unsafe { self.table(locator).find(locator, is_match) }
    }

    /// Returns the entry at a position in the table for `locator`.
    pub(super) fn entry_at(self, locator: Locator, position: TablePosition) -> Option<EntryRef<'a>> {
        // SAFETY: `self` borrows a read guard or the writer, so entries are not freed during `'a`.
        unsafe { self.table(locator).entry_at(position) }
    }

    /// Prefetches the entries that may match `locator`.
    #[inline]
    pub(super) fn prefetch_entries(self, locator: Locator) {
        self.table(locator).prefetch_entries(locator);
    }

    pub(super) fn prefetch_bucket(self, locator: Locator) {
        self.0.prefetch_bucket(locator);
    }

    /// Calls `visit` for each entry, one whole table at a time, starting at `from`. After the first table, it stops
    /// before any table that could take it past `touched_max` entries. Returns roughly how many entries it examined,
    /// and where to resume (`None` after the last table).
    ///
    /// An entry present throughout the walk is always visited, and may be visited twice if its table splits.
    pub(super) fn walk(
        self,
        from: IndexCursor,
        touched_max: usize,
        mut visit: impl FnMut(EntryRef<'a>),
    ) -> (usize, Option<IndexCursor>) {
        let directory = self.0.directory();
        let first = directory.slot_index(Locator(from.0));
        let (mut slot_index, mut visited) = (first, 0);
        // Scanning empty directory slots counts as work too.
        let touched = |slot_index: usize, visited: usize| visited + (slot_index - first).div_ceil(LINE_LEN);
        while slot_index < directory.len() {
            // Load the table before computing its slot range. In the other order, a concurrent split could make the
            // walk skip one half.
            // SAFETY: The index is pinned, so the table is not freed during `'a`.
            let table = unsafe { unpack_table(directory.table_ptr(slot_index)) };
            if slot_index > first && touched(slot_index, visited) + table.capacity() > touched_max {
                let position = ((slot_index as u64) << 32) / directory.len() as u64;
                return (touched(slot_index, visited), Some(IndexCursor(position as u32)));
            }
            // SAFETY: The pin keeps the entries alive too.
            visited += unsafe { table.entries() }.map(&mut visit).count();
            slot_index = directory.slots_sharing_table(slot_index).end;
        }
        (touched(slot_index, visited), None)
    }
}

/// The hash value at which a scan of the index resumes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct IndexCursor(pub(super) u32);

/// The write side of a shard's index. Owns the tables and is protected by the shard lock.
pub(super) struct IndexWriter {
    hasher: KeyHasher,
    /// Entry count of each table, indexed by the table's first directory slot.
    items: Vec<u32>,
    total_items: usize,
    /// All directories, with the current one last. Old ones are retained because prefetching reads them without a
    /// guard.
    directories: Vec<OwnedDirectory>,
}

/// The allocation behind a directory.
struct OwnedDirectory(NonNull<[DirectoryLine]>);

// SAFETY: This type is the sole owner of the allocation.
unsafe impl Send for OwnedDirectory {}

impl OwnedDirectory {
    /// Allocates `2^log` empty lines.
    fn new(log: u32) -> Self {
        let lines: Box<[DirectoryLine]> = std::iter::repeat_with(DirectoryLine::empty).take(1 << log).collect();
        Self(NonNull::from(Box::leak(lines)))
    }

    const fn directory(&self) -> Directory<'_> {
        // SAFETY: `self` owns the lines, and each is an array of `LINE_LEN` slots.
        Directory(unsafe { slice::from_raw_parts(self.0.as_ptr().cast(), self.0.len() * LINE_LEN) })
    }

    fn packed(&self) -> *mut DirectoryLine {
        let log = self.0.len().ilog2() as usize;
        self.0.as_ptr().cast::<DirectoryLine>().map_addr(|address| address | log)
    }
}

impl Drop for OwnedDirectory {
    fn drop(&mut self) {
        // SAFETY: The pointer came from a `Box`, and this is its only owner.
        drop(unsafe { Box::from_raw(self.0.as_ptr()) });
    }
}

/// Creates an index with about `slots` directory slots, and its writer. The writer must be used only with this index.
pub(super) fn new_index(slots: usize, hasher: KeyHasher) -> (ShardIndex, IndexWriter) {
    let lines = OwnedDirectory::new((slots / LINE_LEN).max(1).next_power_of_two().ilog2());
    let index = ShardIndex { directory: AtomicPtr::new(lines.packed()) };
    let items = vec![0; lines.directory().len()];
    (index, IndexWriter { hasher, items, total_items: 0, directories: vec![lines] })
}

/// The result of resizing or splitting a table.
#[derive(Default)]
pub(super) struct TableRebuild {
    /// How many entries moved.
    pub(super) moved: usize,
    /// The replaced buckets, which readers may still be using.
    pub(super) old_buckets: Option<OwnedBuckets>,
}

/// A table and the directory slots that point to it.
struct TableLocation<'a> {
    slots: Range<usize>,
    table: BucketTable<'a>,
}

impl IndexWriter {
    pub(super) fn locate(&self, entry: &Entry) -> Locator {
        self.hasher.hash(entry.key()).locator()
    }

    fn find_table<'a>(&'a self, index: &'a ShardIndex, locator: Locator) -> TableLocation<'a> {
        let directory = index.directory();
        let slots = directory.slots_sharing_table(directory.slot_index(locator));
        // SAFETY: Replacing a table requires `&mut self`, which this borrow rules out.
        let table = unsafe { unpack_table(directory.table_ptr(slots.start)) };
        TableLocation { slots, table }
    }

    /// Adds an entry whose key is not in the index. Returns it as an error if hash collisions have filled its table.
    ///
    /// A table is rebuilt after the insert that fills it rather than before the next one. That way no error path can
    /// drop old buckets that readers may still be using.
    pub(super) fn insert(&mut self, index: &ShardIndex, locator: Locator, entry: Entry) -> Result<TableRebuild, Entry> {
        let TableLocation { slots, mut table } = self.find_table(index, locator);
        let first = slots.start;
        if table.bucket_count() == 0 {
            index
                .directory()
                .set_table(slots, OwnedBuckets::into_packed(table::empty_buckets(table::bucket_count_for(1))));
            table = self.find_table(index, locator).table;
        }
        table.insert(locator, entry)?;
        let is_full = table.is_full(self.items[first] as usize + 1);
        self.items[first] += 1;
        self.total_items += 1;
        Ok(if is_full { self.grow_or_split(index, locator) } else { TableRebuild::default() })
    }

    /// Grows the table for `locator`, or splits it if it has reached the maximum size.
    fn grow_or_split(&mut self, index: &ShardIndex, locator: Locator) -> TableRebuild {
        let TableLocation { slots, table } = self.find_table(index, locator);
        if let Some(buckets) = table::next_bucket_count(table.bucket_count()) {
            return self.rebuild(index, slots, buckets);
        }
        if slots.len() > 1 {
            return self.split(index, slots);
        }
        if self.total_items < self.items.len() * ITEMS_PER_SLOT_MIN {
            return TableRebuild::default();
        }
        self.double_directory(index);
        self.split(index, slots.start * 2..slots.end * 2)
    }

    /// Moves the entries of a table to new buckets.
    fn rebuild(&mut self, index: &ShardIndex, slots: Range<usize>, buckets: usize) -> TableRebuild {
        let directory = index.directory();
        let table_ptr = directory.table_ptr(slots.start);
        let entries = self.take_entries(table_ptr);
        let moved = entries.len();
        directory.set_table(slots, build_table(entries, buckets));
        // SAFETY: The directory no longer points to the old buckets.
        TableRebuild { moved, old_buckets: unsafe { OwnedBuckets::from_packed(table_ptr) } }
    }

    /// Splits a table in two, giving each half of its directory slots.
    fn split(&mut self, index: &ShardIndex, slots: Range<usize>) -> TableRebuild {
        let directory = index.directory();
        let table_ptr = directory.table_ptr(slots.start);
        let middle = slots.start + slots.len() / 2;
        let entries = self.take_entries(table_ptr);
        let moved = entries.len();
        let (upper, lower): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|(locator, _)| directory.slot_index(*locator) >= middle);
        for (slots, entries) in [(slots.start..middle, lower), (middle..slots.end, upper)] {
            self.items[slots.start] = entries.len() as u32;
            let buckets = table::bucket_count_for(entries.len());
            directory.set_table(slots, build_table(entries, buckets));
        }
        // SAFETY: The directory no longer points to the old buckets.
        TableRebuild { moved, old_buckets: unsafe { OwnedBuckets::from_packed(table_ptr) } }
    }

    /// Takes ownership of the entries in a table that the caller is about to replace.
    fn take_entries(&self, table_ptr: *mut Bucket) -> Vec<(Locator, Entry)> {
        // SAFETY: The caller has exclusive write access, so the table and its entries stay alive.
        let entries = unsafe { unpack_table(table_ptr).entries() };
        // SAFETY: The caller unlinks the buckets, and unlinked buckets do not drop their entries.
        entries.map(|entry| (self.locate(&entry), unsafe { entry.assume_owned() })).collect()
    }

    fn double_directory(&mut self, index: &ShardIndex) {
        let old = index.directory();
        let lines = OwnedDirectory::new((old.len() * 2 / LINE_LEN).ilog2());
        for slot_index in 0..old.len() {
            lines.directory().set_table(slot_index * 2..slot_index * 2 + 2, old.table_ptr(slot_index));
        }
        self.items = self.items.iter().flat_map(|&items| [items, 0]).collect();
        index.directory.store(lines.packed(), Ordering::Release);
        self.directories.push(lines);
    }

    /// Replaces an entry with a new one for the same key, and returns the old entry.
    pub(super) fn swap(
        &mut self,
        index: &ShardIndex,
        locator: Locator,
        position: TablePosition,
        entry: Entry,
    ) -> Option<Entry> {
        index.pin_locked(self).table(locator).swap(position, entry)
    }

    /// Removes the matching entry. If `may_rebuild` is set and the table has become sparse, shrinks it.
    pub(super) fn remove_by(
        &mut self,
        index: &ShardIndex,
        locator: Locator,
        may_rebuild: bool,
        is_match: impl Fn(&Entry) -> bool,
    ) -> Option<(Entry, TableRebuild)> {
        let TableLocation { slots, table } = self.find_table(index, locator);
        // SAFETY: `&mut self` prevents concurrent removals.
        let (position, _) = unsafe { table.find(locator, is_match) }?;
        let entry = table.remove(locator, position)?;
        let items = self.items[slots.start] as usize - 1;
        let is_sparse = table.is_sparse(items);
        self.items[slots.start] = items as u32;
        self.total_items -= 1;
        let rebuilt = match may_rebuild && is_sparse {
            true => self.rebuild(index, slots, table::bucket_count_for(items)),
            false => TableRebuild::default(),
        };
        Some((entry, rebuilt))
    }
}

/// Builds a table of `count` buckets from `entries` and returns its packed pointer.
fn build_table(entries: Vec<(Locator, Entry)>, count: usize) -> *mut Bucket {
    let buckets = table::empty_buckets(count);
    for (locator, entry) in entries {
        // Cannot fail: the new table has room for all the entries.
        let _ = BucketTable::new(&buckets).insert(locator, entry);
    }
    OwnedBuckets::into_packed(buckets)
}

impl Drop for IndexWriter {
    fn drop(&mut self) {
        let Some(directory) = self.directories.last() else { return };
        let directory = directory.directory();
        let mut slot_index = 0;
        while slot_index < directory.len() {
            let slots = directory.slots_sharing_table(slot_index);
            let table_ptr = directory.table_ptr(slot_index);
            drop(self.take_entries(table_ptr));
            // SAFETY: The store is being dropped, so there are no readers.
            drop(unsafe { OwnedBuckets::from_packed(table_ptr) });
            slot_index = slots.end;
        }
    }
}
