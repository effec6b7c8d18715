//! [`ShardIndex`]: a shard's entries, found by locator and key. Readers need no lock.
//!
//! It is a directory of tables of some hundreds of entries (extendible hashing: Fagin and others, TODS 1979). A table that
//! is 90% full gets the next larger buckets, and at the largest is divided into two, whose halves of the directory name
//! them from then on; the directory doubles when a table of one slot has to be divided. So the index never holds many
//! empty buckets, and no insert waits for more than one table to be built anew, however large the shard grows.
//!
//! What readers find is kept for them by their seat (`readers.rs`); what was replaced goes to the shard's limbo.
//!
//! It knows nothing of what entries are worth and of when they go.

#![allow(unsafe_code, reason = "the directory names tables by pointers that are swapped while they are read")]

use std::{ops::Range, ptr::NonNull, slice};

use super::{
    entry::{Entry, EntryRef},
    hash::{KeyHasher, Locator},
    readers::ShardReadGuard,
    sync::{AtomicPtr, Ordering},
    table::{self, Bucket, BucketTable, TablePosition},
};

/// Entries a slot of the directory, below which it doesn't double: only keys chosen for their hashes could make it.
const ITEMS_PER_SLOT_MIN: usize = 16;

/// Slots of a cache line.
const LINE_LEN: usize = 8;

/// The low bits of a pointer to something that begins with a cache line.
const LOW_BITS: usize = 63;

/// Some slots of the directory. Each names a table: its first bucket, and in the low bits how many more there are. Null is
/// a table without buckets; neighbours may name the same.
#[repr(align(64))]
struct DirectoryLine(
    #[expect(dead_code, reason = "lines are read as slots, one after the other")] [AtomicPtr<Bucket>; LINE_LEN],
);

const _: () = assert!(
    table::BUCKETS_MAX <= LOW_BITS + 1 && align_of::<DirectoryLine>() > LOW_BITS && align_of::<Bucket>() > LOW_BITS
);

impl DirectoryLine {
    fn empty() -> Self {
        Self(std::array::from_fn(|_| AtomicPtr::new(std::ptr::null_mut())))
    }
}

/// The pointer without its low bits, and these.
#[inline]
fn unpack<T>(packed: *mut T) -> (*mut T, usize) {
    (packed.map_addr(|address| address & !LOW_BITS), packed.addr() & LOW_BITS)
}

/// The directory: two to some power of slots.
#[derive(Clone, Copy)]
struct Directory<'a>(&'a [AtomicPtr<Bucket>]);

impl Directory<'_> {
    const fn len(self) -> usize {
        self.0.len()
    }

    /// The number of the locator's slot.
    #[inline]
    const fn slot_index(self, locator: Locator) -> usize {
        ((locator.0 as u64 * self.len() as u64) >> 32) as usize
    }

    /// What the slot of this number names.
    #[inline]
    fn table_ptr(self, slot_index: usize) -> *mut Bucket {
        // Sequentially consistent: see `readers.rs`.
        self.0.get(slot_index).map_or(std::ptr::null_mut(), |slot| slot.load(Ordering::SeqCst))
    }

    /// What the locator's slot names.
    #[inline]
    fn table_ptr_for(self, locator: Locator) -> *mut Bucket {
        // SAFETY: A locator is less than 2^32.
        unsafe { self.0.get_unchecked(self.slot_index(locator)) }.load(Ordering::SeqCst)
    }

    /// The slots that name the same table as this one: always a power of two of them, and a multiple of that.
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

/// The table that a slot names; one without buckets for null.
///
/// # Safety
///
/// As long as `'a`, the table isn't freed.
#[inline]
unsafe fn unpack_table<'a>(table_ptr: *mut Bucket) -> BucketTable<'a> {
    let (first, last_bucket) = unpack(table_ptr);
    if first.is_null() {
        return BucketTable::new(&[]);
    }
    // SAFETY: `OwnedBuckets::into_packed` made it of a slice of this length, and the caller has the rest.
    BucketTable::new(unsafe { slice::from_raw_parts(first, last_bucket + 1) })
}

/// Buckets that nobody names any more.
pub(super) struct OwnedBuckets(NonNull<[Bucket]>);

// SAFETY: It owns them.
unsafe impl Send for OwnedBuckets {}

impl OwnedBuckets {
    fn into_packed(buckets: Box<[Bucket]>) -> *mut Bucket {
        let last_bucket = buckets.len() - 1;
        Box::into_raw(buckets).cast::<Bucket>().map_addr(|address| address | last_bucket)
    }

    /// # Safety
    ///
    /// The caller hands over what [`into_packed`](Self::into_packed) made.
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
        // SAFETY: They came out of a box, and are handed over once.
        drop(unsafe { Box::from_raw(self.0.as_ptr()) });
    }
}

/// What readers see of the entries of a shard.
pub(super) struct ShardIndex {
    /// The directory's first line; in the low bits the logarithm of how many there are.
    directory: AtomicPtr<DirectoryLine>,
}

/// The index as somebody sees it for whom nothing that he finds there is freed.
#[derive(Clone, Copy)]
pub(super) struct PinnedIndex<'a>(&'a ShardIndex);

impl ShardIndex {
    #[inline]
    fn directory(&self) -> Directory<'_> {
        let (lines, log) = unpack(self.directory.load(Ordering::SeqCst));
        // SAFETY: `IndexWriter` made it of so many lines, and frees it with the shard only.
        Directory(unsafe { slice::from_raw_parts(lines.cast(), LINE_LEN << log) })
    }

    /// Where the locator's buckets are.
    #[cfg(test)]
    pub(super) fn buckets_at(&self, locator: Locator) -> *const Bucket {
        self.directory().table_ptr_for(locator)
    }

    /// Has the processor fetch the bucket. Needs no seat: nothing is read but the directory.
    #[inline]
    pub(super) fn prefetch_bucket(&self, locator: Locator) {
        let (first, last_bucket) = unpack(self.directory().table_ptr_for(locator));
        super::prefetch::read(first.wrapping_add(table::home_bucket(locator, last_bucket + 1)));
    }

    /// As a reader sees it that is seated for this index's shard.
    #[inline]
    pub(super) const fn pin<'a>(&'a self, _: &'a ShardReadGuard<'_>) -> PinnedIndex<'a> {
        PinnedIndex(self)
    }

    /// As the holder of the shard's lock sees it: to take anything out, it has to change the tables.
    pub(super) const fn pin_locked<'a>(&'a self, _: &'a IndexWriter) -> PinnedIndex<'a> {
        PinnedIndex(self)
    }
}

impl<'a> PinnedIndex<'a> {
    #[inline]
    fn table(self, locator: Locator) -> BucketTable<'a> {
        // SAFETY: For whom this is, nothing is freed.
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

    /// Finds an entry and where in its table it is.
    #[inline]
    pub(super) fn find_at(
        self,
        locator: Locator,
        is_match: impl Fn(&Entry) -> bool,
    ) -> Option<(TablePosition, EntryRef<'a>)> {
        // SAFETY: For whom this is, nothing is freed.
        unsafe { self.table(locator).find(locator, is_match) }
    }

    /// What is at this place of the locator's table.
    pub(super) fn entry_at(self, locator: Locator, position: TablePosition) -> Option<EntryRef<'a>> {
        // SAFETY: For whom this is, nothing is freed.
        unsafe { self.table(locator).entry_at(position) }
    }

    /// Has the processor fetch the entries that the locator's bucket names.
    #[inline]
    pub(super) fn prefetch_entries(self, locator: Locator) {
        self.table(locator).prefetch_entries(locator);
    }

    /// Shows the entries of the next tables: one, and more as long as they come to no more than `touched_max` entries;
    /// returns how many it looked at, and where to go on, unless that was the last table. An entry that is there all along
    /// is shown, and twice if its table is divided meanwhile.
    pub(super) fn walk(
        self,
        from: IndexCursor,
        touched_max: usize,
        mut visit: impl FnMut(EntryRef<'a>),
    ) -> (usize, Option<IndexCursor>) {
        let directory = self.0.directory();
        let first = directory.slot_index(Locator(from.0));
        let (mut slot_index, mut visited) = (first, 0);
        // To look at slots is work, too, even if there is nothing.
        let touched = |slot_index: usize, visited: usize| visited + (slot_index - first).div_ceil(LINE_LEN);
        while slot_index < directory.len() {
            // Before its slots are counted: they become fewer if it is divided meanwhile, and none must be left out.
            // SAFETY: For whom this is, nothing is freed.
            let table = unsafe { unpack_table(directory.table_ptr(slot_index)) };
            if slot_index > first && touched(slot_index, visited) + table.capacity() > touched_max {
                let position = ((slot_index as u64) << 32) / directory.len() as u64;
                return (touched(slot_index, visited), Some(IndexCursor(position as u32)));
            }
            // SAFETY: As above.
            visited += unsafe { table.entries() }.map(&mut visit).count();
            slot_index = directory.slots_sharing_table(slot_index).end;
        }
        (touched(slot_index, visited), None)
    }
}

/// Where a walk over the index goes on: at the tables of the locators from this one on.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct IndexCursor(u32);

/// What changes an index, and owns what it names. It is kept under the shard's lock.
pub(super) struct IndexWriter {
    hasher: KeyHasher,
    /// How many entries each table has, by the first of its slots.
    items: Vec<u32>,
    total_items: usize,
    /// The present directory, behind those that were outgrown: without a seat, readers may still look for a bucket there.
    directories: Vec<OwnedDirectory>,
}

/// Lines of a directory.
struct OwnedDirectory(NonNull<[DirectoryLine]>);

// SAFETY: It owns them.
unsafe impl Send for OwnedDirectory {}

impl OwnedDirectory {
    /// Two to this power of empty lines.
    fn new(log: u32) -> Self {
        let lines: Box<[DirectoryLine]> = std::iter::repeat_with(DirectoryLine::empty).take(1 << log).collect();
        Self(NonNull::from(Box::leak(lines)))
    }

    const fn directory(&self) -> Directory<'_> {
        // SAFETY: It owns them.
        Directory(unsafe { slice::from_raw_parts(self.0.as_ptr().cast(), self.0.len() * LINE_LEN) })
    }

    fn packed(&self) -> *mut DirectoryLine {
        let log = self.0.len().ilog2() as usize;
        self.0.as_ptr().cast::<DirectoryLine>().map_addr(|address| address | log)
    }
}

impl Drop for OwnedDirectory {
    fn drop(&mut self) {
        // SAFETY: They came out of a box.
        drop(unsafe { Box::from_raw(self.0.as_ptr()) });
    }
}

/// An index with at least so many slots, and what changes it. The two belong together: each method of the tables takes
/// this index.
pub(super) fn new_index(slots: usize, hasher: KeyHasher) -> (ShardIndex, IndexWriter) {
    let lines = OwnedDirectory::new((slots / LINE_LEN).max(1).next_power_of_two().ilog2());
    let index = ShardIndex { directory: AtomicPtr::new(lines.packed()) };
    let items = vec![0; lines.directory().len()];
    (index, IndexWriter { hasher, items, total_items: 0, directories: vec![lines] })
}

/// What it took to change a table.
#[derive(Default)]
pub(super) struct TableRebuild {
    /// How many entries moved.
    pub(super) moved: usize,
    /// What they moved out of; readers may still be there.
    pub(super) old_buckets: Option<OwnedBuckets>,
}

/// A table, and the slots that name it.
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
        // SAFETY: What replaces a table has the tables for itself.
        let table = unsafe { unpack_table(directory.table_ptr(slots.start)) };
        TableLocation { slots, table }
    }

    /// Adds an entry whose key isn't there; gives it back if there is no room, as too many have much the same hash.
    ///
    /// A table is built anew after the entry that filled it came in, not before the next one: so nothing can fail any more
    /// once there are buckets that readers may still be in, and that the caller has to see to.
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

    /// Gives the locator's table larger buckets, or divides it.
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
        // SAFETY: No slot names them any more.
        TableRebuild { moved, old_buckets: unsafe { OwnedBuckets::from_packed(table_ptr) } }
    }

    /// Makes two tables of one.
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
        // SAFETY: No slot names them any more.
        TableRebuild { moved, old_buckets: unsafe { OwnedBuckets::from_packed(table_ptr) } }
    }

    /// The entries of a table whose buckets are about to be replaced. They now own what the buckets owned.
    fn take_entries(&self, table_ptr: *mut Bucket) -> Vec<(Locator, Entry)> {
        // SAFETY: The caller replaces the buckets and has the tables for itself; buckets that nobody names own no entries.
        let entries = unsafe { unpack_table(table_ptr).entries() };
        // SAFETY: As above.
        entries.map(|entry| (self.locate(&entry), unsafe { entry.assume_owned() })).collect()
    }

    /// Replaces the directory by one of twice as many slots.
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

    /// Puts an entry where another of its key is, and returns that one.
    pub(super) fn swap(
        &mut self,
        index: &ShardIndex,
        locator: Locator,
        position: TablePosition,
        entry: Entry,
    ) -> Option<Entry> {
        self.find_table(index, locator).table.swap(position, entry)
    }

    /// Takes an entry out. If few are left in its table, that gets smaller buckets, if it may.
    pub(super) fn remove_by(
        &mut self,
        index: &ShardIndex,
        locator: Locator,
        may_rebuild: bool,
        is_match: impl Fn(&Entry) -> bool,
    ) -> Option<(Entry, TableRebuild)> {
        let TableLocation { slots, table } = self.find_table(index, locator);
        // SAFETY: Nothing else is taken out meanwhile.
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

/// Buckets with these entries, packed.
fn build_table(entries: Vec<(Locator, Entry)>, count: usize) -> *mut Bucket {
    let buckets = table::empty_buckets(count);
    for (locator, entry) in entries {
        // They came out of no more places than these are.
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
            // SAFETY: Nobody looks at a store that is dropped.
            drop(unsafe { OwnedBuckets::from_packed(table_ptr) });
            slot_index = slots.end;
        }
    }
}
