//! Model-checks the store's lock-free code with loom, which explores thread interleavings and memory orderings.
//!
//! The store's own source files are compiled against loom's atomics and a mock entry that detects use after free.
//! [`PREEMPTIONS_MAX`] bounds the search.

#![cfg(not(miri))]
#![allow(unsafe_code, dead_code, reason = "includes unsafe modules and uses only part of them")]
#![expect(clippy::arc_with_non_send_sync, reason = "loom runs all threads on one OS thread")]
#![expect(clippy::unwrap_used, reason = "test helpers fail the test by panicking")]

#[path = "../src/store/hash.rs"]
mod hash;
#[path = "../src/store/index.rs"]
mod index;
#[path = "../src/store/prefetch.rs"]
mod prefetch;
#[path = "../src/store/readers.rs"]
mod readers;
#[path = "../src/store/table.rs"]
mod table;

use std::{ptr::NonNull, sync::Arc};

use entry::{Entry, EntryHeader};
use hash::{KeyHasher, Locator};
use index::{IndexWriter, OwnedBuckets, ShardIndex};
use loom::{sync::Mutex, thread};
use readers::Readers;

/// Loom's preemption bound. Two preemptions are enough to find a missing fence or read guard.
const PREEMPTIONS_MAX: usize = 3;

/// Maximum number of threads, including the main thread.
const THREADS_MAX: usize = 3;

/// Replaces the store's `sync.rs` with loom's primitives.
mod sync {
    pub(super) use loom::{
        sync::atomic::{AtomicPtr, AtomicU64, AtomicUsize, Ordering, fence},
        thread::yield_now,
    };

    use super::THREADS_MAX;

    /// Uses a fence, because loom models `SeqCst` fences exactly but treats `SeqCst` loads and stores as weaker.
    pub(super) fn announce(at: &AtomicUsize, value: usize) {
        at.store(value, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    loom::thread_local! {
        /// This thread's index into a `ThreadLocal`.
        pub(super) static NUMBER: std::cell::Cell<usize> = std::cell::Cell::new(0);
    }

    pub(super) struct ThreadLocal<T>([T; THREADS_MAX]);

    impl<T: Default> ThreadLocal<T> {
        pub(super) fn new() -> Self {
            Self(std::array::from_fn(|_| T::default()))
        }

        pub(super) fn get(&self) -> Option<&T> {
            self.0.get(NUMBER.with(std::cell::Cell::get))
        }

        pub(super) fn get_or_default(&self) -> &T {
            &self.0[0]
        }

        pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
            self.0.iter()
        }
    }
}

/// Replaces the store's `entry.rs` with a mock entry that holds a key and a number.
mod entry {
    use std::{marker::PhantomData, mem::ManuallyDrop, ops::Deref, ptr::NonNull};

    use loom::{
        cell::UnsafeCell,
        sync::atomic::{AtomicUsize, Ordering, fence},
    };

    pub(super) struct EntryHeader {
        refs: AtomicUsize,
        key: [u8; 1],
        number: u32,
        /// Cleared on free. Loom reports a data race if that is not ordered after every read.
        alive: UnsafeCell<bool>,
    }

    impl EntryHeader {
        pub(super) fn new(key: u8, number: u32) -> Self {
            Self { refs: AtomicUsize::new(1), key: [key], number, alive: UnsafeCell::new(true) }
        }
    }

    pub(super) struct Entry(pub(super) NonNull<EntryHeader>);

    // SAFETY: All shared mutable state is atomic or checked by loom.
    unsafe impl Send for Entry {}

    impl Entry {
        fn header(&self) -> &EntryHeader {
            // SAFETY: All headers stay allocated until the test ends.
            unsafe { self.0.as_ref() }
        }

        pub(super) fn number(&self) -> u32 {
            // SAFETY: Loom checks that there is no concurrent write.
            assert!(self.header().alive.with(|alive| unsafe { *alive }), "used after it was freed");
            self.header().number
        }

        pub(super) fn key(&self) -> &[u8] {
            &self.header().key
        }

        pub(super) fn has_key(&self, key: &[u8]) -> bool {
            self.number();
            self.key() == key
        }

        pub(super) fn into_raw(self) -> NonNull<EntryHeader> {
            let header = self.0;
            std::mem::forget(self);
            header
        }

        pub(super) unsafe fn from_raw(header: NonNull<EntryHeader>) -> Self {
            Self(header)
        }

        pub(super) fn prefetch_at(_: *const EntryHeader) {}

        pub(super) fn prefetch_rest(&self) {}
    }

    impl Clone for Entry {
        fn clone(&self) -> Self {
            assert!(self.header().refs.fetch_add(1, Ordering::Relaxed) > 0, "cloned a freed entry");
            Self(self.0)
        }
    }

    impl Drop for Entry {
        fn drop(&mut self) {
            if self.header().refs.fetch_sub(1, Ordering::Release) == 1 {
                fence(Ordering::Acquire);
                // SAFETY: Loom checks that there is no concurrent read.
                self.header().alive.with_mut(|alive| unsafe { *alive = false });
            }
        }
    }

    pub(super) struct EntryRef<'a>(ManuallyDrop<Entry>, PhantomData<&'a Entry>);

    impl EntryRef<'_> {
        pub(super) unsafe fn new(header: NonNull<EntryHeader>) -> Self {
            Self(ManuallyDrop::new(Entry(header)), PhantomData)
        }

        pub(super) unsafe fn assume_owned(self) -> Entry {
            ManuallyDrop::into_inner(self.0)
        }
    }

    impl Deref for EntryRef<'_> {
        type Target = Entry;

        fn deref(&self) -> &Entry {
            &self.0
        }
    }
}

/// An object removed from the shard and waiting to be freed.
enum Garbage {
    Entry(Entry),
    Buckets(OwnedBuckets),
}

/// A shard without an eviction policy.
struct Shard {
    index: ShardIndex,
    writer: Mutex<IndexWriter>,
    readers: Readers<Garbage>,
    hasher: KeyHasher,
    /// Keeps all headers allocated, so that a use after free fails an assertion instead of causing undefined behaviour.
    headers: std::sync::Mutex<Vec<Arc<EntryHeader>>>,
}

const SEED: u64 = 1;

/// A size large enough that retiring an object triggers reclamation immediately.
const RETIRED_BYTES: usize = 1 << 15;

impl Shard {
    fn new(key_count: usize) -> Self {
        let hasher = KeyHasher::new(SEED);
        let (index, writer) = index::new_index(1, hasher.clone());
        let (writer, readers, headers) = (Mutex::new(writer), Readers::default(), std::sync::Mutex::default());
        let shard = Self { index, writer, readers, hasher, headers };
        (0..key_count).for_each(|n| shard.insert(key(n), 0));
        shard
    }

    fn locator(&self, key: u8) -> Locator {
        self.hasher.hash(&[key]).locator()
    }

    fn entry(&self, key: u8, number: u32) -> Entry {
        let header = Arc::new(EntryHeader::new(key, number));
        let entry = Entry(NonNull::from(&*header));
        self.headers.lock().unwrap().push(header);
        entry
    }

    /// Models a lookup: clones the entry under a read guard, then uses it after the guard is dropped.
    fn get(&self, key: u8) -> Option<u32> {
        let entry = {
            let guard = self.readers.enter(0);
            self.index.pin(&guard).find(self.locator(key), &[key])?.clone()
        };
        Some(entry.number())
    }

    /// Models a hash collision: reads an entry without taking a reference to it.
    fn probe(&self, key: u8) {
        let guard = self.readers.enter(0);
        let index = self.index.pin(&guard);
        assert!(index.find_by(self.locator(key), |entry| entry.number() == u32::MAX).is_none());
    }

    fn insert(&self, key: u8, number: u32) {
        let mut writer = self.writer.lock().unwrap();
        let (locator, entry) = (self.locator(key), self.entry(key, number));
        let at = self.index.pin_locked(&writer).find_at(locator, |entry| entry.has_key(&[key])).map(|(at, _)| at);
        if let Some(at) = at {
            let old = writer.swap(&self.index, locator, at, entry).unwrap();
            self.readers.retire(Garbage::Entry(old), RETIRED_BYTES, 0);
        } else if let Some(buckets) = writer.insert(&self.index, locator, entry).ok().unwrap().old_buckets {
            self.readers.retire(Garbage::Buckets(buckets), RETIRED_BYTES, 0);
        }
    }

    fn remove(&self, key: u8) {
        let mut writer = self.writer.lock().unwrap();
        let removed = writer.remove_by(&self.index, self.locator(key), true, |entry| entry.has_key(&[key]));
        let (entry, rebuilt) = removed.unwrap();
        self.readers.retire(Garbage::Entry(entry), RETIRED_BYTES, 0);
        if let Some(buckets) = rebuilt.old_buckets {
            self.readers.retire(Garbage::Buckets(buckets), RETIRED_BYTES, 0);
        }
    }
}

/// Returns the `n`th key that hashes to the first table.
fn key(n: usize) -> u8 {
    let table = |key: u8| KeyHasher::new(SEED).hash(&[key]).locator().0 >> 29;
    (0..=u8::MAX).filter(|&key| table(key) == 0).nth(n).unwrap()
}

/// Explores the interleavings of one reader and one writer on a shard that starts with `key_count` keys in one table.
fn check_interleavings(key_count: usize, read: fn(&Shard), write: fn(&Shard)) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(PREEMPTIONS_MAX);
    model.check(move || {
        let shard = Arc::new(Shard::new(key_count));
        let reader = {
            let shard = Arc::clone(&shard);
            thread::spawn(move || {
                sync::NUMBER.with(|number| number.set(1));
                read(&shard);
            })
        };
        write(&shard);
        reader.join().unwrap();
    });
}

#[test]
fn concurrent_remove_never_exposes_a_freed_entry() {
    check_interleavings(1, |shard| assert!(matches!(shard.get(key(0)), None | Some(0))), |shard| shard.remove(key(0)));
}

#[test]
fn probed_entry_is_not_freed_during_the_probe() {
    check_interleavings(1, |shard| shard.probe(key(0)), |shard| shard.remove(key(0)));
}

#[test]
fn concurrent_replace_yields_the_old_or_new_entry() {
    check_interleavings(1, |shard| assert!(matches!(shard.get(key(0)), Some(0 | 1))), |shard| shard.insert(key(0), 1));
}

#[test]
fn concurrent_insert_yields_nothing_or_a_complete_entry() {
    check_interleavings(
        1,
        |shard| assert!(matches!(shard.get(key(1)), None | Some(1))),
        |shard| shard.insert(key(1), 1),
    );
}

#[test]
fn read_ordered_after_a_remove_misses() {
    use loom::sync::atomic::{AtomicBool, Ordering};
    loom::model(|| {
        let shard = Arc::new(Shard::new(1));
        let is_removed = Arc::new(AtomicBool::new(false));
        let reader = {
            let (shard, is_removed) = (Arc::clone(&shard), Arc::clone(&is_removed));
            thread::spawn(move || {
                sync::NUMBER.with(|number| number.set(1));
                if is_removed.load(Ordering::Acquire) {
                    assert_eq!(shard.get(key(0)), None);
                }
            })
        };
        shard.remove(key(0));
        is_removed.store(true, Ordering::Release);
        reader.join().unwrap();
    });
}

/// The seventh entry fills a table of one bucket.
#[test]
fn reader_finds_its_key_while_the_table_grows() {
    check_interleavings(6, |shard| assert_eq!(shard.get(key(3)), Some(0)), |shard| shard.insert(key(6), 1));
}

#[test]
fn reader_finds_its_key_while_a_neighbouring_cell_is_reused() {
    check_interleavings(
        2,
        |shard| assert_eq!(shard.get(key(1)), Some(0)),
        |shard| {
            shard.remove(key(0));
            shard.insert(key(2), 1);
        },
    );
}

#[test]
fn two_readers_are_safe_during_a_replace() {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(2);
    model.check(|| {
        let shard = Arc::new(Shard::new(1));
        let readers = [1, 2].map(|thread_index| {
            let shard = Arc::clone(&shard);
            thread::spawn(move || {
                sync::NUMBER.with(|number| number.set(thread_index));
                assert!(matches!(shard.get(key(0)), Some(0 | 1)));
            })
        });
        shard.insert(key(0), 1);
        readers.into_iter().for_each(|reader| reader.join().unwrap());
    });
}
