//! [`Entry`]: a key, its value and its metadata in one reference-counted allocation.
//!
//! Using one allocation instead of three saves 30 to 60 bytes per entry and one or two CPU cache misses per lookup.
//! Readers share the allocation, so reads copy nothing and an evicted value stays valid while it is in use.
//!
//! Times and versions are stored at full precision. Rarely needed fields take space only when present: value metadata,
//! a `keep_until` other than `fresh_until`, and a `load_start` far from the version's timestamp.
//!
//! ```text
//! header (40) | Arc<ValueMetadata>? (8) | keep_until? (8) | load_start? (8) | key | value | Indirection? (16)
//! ```

#![allow(
    unsafe_code,
    reason = "header, optional words and bytes in one allocation: triomphe's ThinArc takes 16 bytes more, which puts an \
              entry of 20 + 100 bytes into the next size class, 32 bytes up"
)]

mod cost;
mod indirection;

use std::{
    alloc::{Layout, alloc, dealloc, handle_alloc_error},
    marker::PhantomData,
    mem,
    ops::Deref,
    ptr::{self, NonNull},
    slice,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering, fence},
    },
};

pub(super) use self::cost::size_class;
use self::indirection::{BORROWED_LEN_MIN, Indirection};
use super::{
    Meta, Tier,
    value::{
        ValueMetadata,
        tag::{TAGS_MAX, Tag},
    },
};
use crate::{
    KEY_LEN_MAX, Moment, Value, Version,
    placement::{SLOT_COUNT, Slot},
    types::HybridTime,
};

/// The low bits of `refs` hold the entry's *heat*: a count of recent reads, from 0 to 3, that guides eviction.
const HEAT_MASK: u32 = (1 << 2) - 1;
const ONE_REF: u32 = HEAT_MASK + 1;

/// The value at which an entry's access count saturates.
pub(crate) const HEAT_MAX: u32 = HEAT_MASK;

/// A higher reference count can only come from a leak. Letting it overflow would cause a use after free.
const REFS_MAX: u32 = u32::MAX / 2;

/// The bytes that an entry uses outside its own allocation. The terms are for the hash index (at 72 to 90% load), the
/// eviction queue, and the table of recently evicted keys or, with LRU, the time of the last use.
const ENTRY_BOOKKEEPING_BYTES: u64 = 12 + 6 + 5;

/// The cost of the smallest possible entry, in bytes.
pub(super) const COST_MIN: usize = size_of::<EntryHeader>() + ENTRY_BOOKKEEPING_BYTES as usize;

const KEY_LEN_MASK: u16 = (1 << 11) - 1;
const NO_VALUE: u16 = 1 << 11;
const HAS_VALUE_METADATA: u16 = 1 << 12;
const HAS_KEEP_UNTIL: u16 = 1 << 13;
const HAS_LOAD_START: u16 = 1 << 14;
/// Spares the hits of an untagged value a look at its metadata.
const HAS_TAGS: u16 = 1 << 15;
const OPTIONAL_PARTS: u16 = HAS_VALUE_METADATA | HAS_KEEP_UNTIL | HAS_LOAD_START;
const SLOT_MASK: u16 = SLOT_COUNT - 1;
const HOT: u16 = 1 << 15;
const STAND_IN: u16 = 1 << 14;

/// Set in `value_len` if the allocation ends with an [`Indirection`].
const IS_INDIRECT: u32 = 1 << 31;

/// Size of one optional field in bytes.
const WORD: usize = 8;

pub(super) struct EntryHeader {
    /// The reference count and the read count (heat), packed so that one atomic operation updates both.
    refs: AtomicU32,
    /// The entry's queue position and policy flags. Accessed only under the shard lock.
    policy_bits: AtomicU32,
    version_time: u64,
    fresh_until: u64,
    incarnation: u32,
    /// The version's timestamp minus the load start. If `HAS_LOAD_START` is set, it holds the
    /// [tag check](Entry::tag_check) instead.
    load_start_delta: AtomicU32,
    value_len: u32,
    slot: u16,
    key_len_and_flags: u16,
}

const _: () = {
    assert!(size_of::<EntryHeader>() == 40 && align_of::<EntryHeader>() <= WORD);
    assert!(size_of::<Arc<ValueMetadata>>() <= WORD && align_of::<Indirection>() <= WORD);
    assert!(KEY_LEN_MAX <= KEY_LEN_MASK as usize && SLOT_COUNT.is_power_of_two() && SLOT_MASK & (HOT | STAND_IN) == 0);
};

impl EntryHeader {
    const fn has(&self, flag: u16) -> bool {
        self.key_len_and_flags & flag != 0
    }

    const fn key_len(&self) -> usize {
        (self.key_len_and_flags & KEY_LEN_MASK) as usize
    }

    /// Returns the offset of the optional field for `flag` from the end of the header. Pass `0` for the offset of the
    /// key.
    #[inline]
    const fn offset(&self, flag: u16) -> usize {
        if self.has(OPTIONAL_PARTS) { self.optional_field_offset(flag) } else { 0 }
    }

    #[inline(never)]
    const fn optional_field_offset(&self, flag: u16) -> usize {
        let mut words = 0;
        if flag != HAS_VALUE_METADATA && self.has(HAS_VALUE_METADATA) {
            words += 1;
        }
        if (flag == HAS_LOAD_START || flag == 0) && self.has(HAS_KEEP_UNTIL) {
            words += 1;
        }
        if flag == 0 && self.has(HAS_LOAD_START) {
            words += 1;
        }
        words * WORD
    }

    const fn is_indirect(&self) -> bool {
        self.value_len & IS_INDIRECT != 0
    }

    const fn value_len(&self) -> usize {
        (self.value_len & !IS_INDIRECT) as usize
    }

    #[inline(always)]
    const fn len(&self) -> usize {
        let words = self.has(HAS_VALUE_METADATA) as usize
            + self.has(HAS_KEEP_UNTIL) as usize
            + self.has(HAS_LOAD_START) as usize;
        let len = size_of::<Self>() + words * WORD + self.key_len() + self.value_len();
        if self.is_indirect() { len.next_multiple_of(WORD) + size_of::<Indirection>() } else { len }
    }

    /// Returns where the [`Indirection`] begins, if there is one, counted from the start of the header.
    const fn indirection_offset(&self) -> usize {
        self.len() - size_of::<Indirection>()
    }

    /// Returns the allocation's layout, or `None` if it exceeds the address space.
    fn layout(&self) -> Option<Layout> {
        Layout::from_size_align(self.len(), WORD).ok()
    }
}

/// A reference-counted pointer to a cache entry.
#[repr(transparent)]
pub(crate) struct Entry(NonNull<EntryHeader>);

/// A borrowed entry, kept alive for `'a` by another reference.
pub(super) struct EntryRef<'a>(NonNull<EntryHeader>, PhantomData<&'a Entry>);

impl<'a> EntryRef<'a> {
    /// # Safety
    ///
    /// `header` must come from [`Entry::into_raw`], and that reference must outlive `'a`.
    pub(super) const unsafe fn new(header: NonNull<EntryHeader>) -> Self {
        Self(header, PhantomData)
    }

    /// # Safety
    ///
    /// The caller takes over the underlying reference, so its previous owner must not drop it.
    pub(super) const unsafe fn assume_owned(self) -> Entry {
        Entry(self.0)
    }
}

impl Deref for EntryRef<'_> {
    type Target = Entry;

    #[inline]
    fn deref(&self) -> &Entry {
        // SAFETY: `Entry` is a transparent wrapper around this pointer, and the allocation is alive for `'a`.
        unsafe { &*ptr::from_ref(&self.0).cast::<Entry>() }
    }
}

// SAFETY: The allocation is immutable after `new` except for its atomics, and its fields are `Send` and `Sync`.
unsafe impl Send for Entry {}
// SAFETY: Same as for `Send`.
unsafe impl Sync for Entry {}

impl Entry {
    /// Allocates an entry, or returns `None` if the key or value is too long.
    pub(super) fn new(key: &[u8], value: Option<&Value>, meta: &Meta) -> Option<Self> {
        let bytes = value.map(Value::plain_bytes);
        if bytes.is_some_and(|bytes| bytes.len() >= BORROWED_LEN_MIN)
            && let Some(lender) = value.and_then(Value::entry)
        {
            return Self::borrowing(key, lender, meta);
        }
        Self::allocate(key, bytes, value.and_then(Value::metadata), None, (meta, false))
    }

    /// Like [`new`](Self::new), for a key from which many tags follow.
    #[cold]
    pub(super) fn with_tag_check(key: &[u8], value: Option<&Value>, meta: &Meta) -> Option<Self> {
        Self::allocate(key, value.map(Value::plain_bytes), value.and_then(Value::metadata), None, (meta, true))
    }

    /// Without `value`, the entry caches "not found".
    #[inline(always)]
    fn allocate(
        key: &[u8],
        value: Option<&[u8]>,
        value_metadata: Option<&Arc<ValueMetadata>>,
        indirection: Option<Indirection>,
        (meta, needs_tag_check): (&Meta, bool),
    ) -> Option<Self> {
        let bytes = value.unwrap_or_default();
        let value_len = i32::try_from(bytes.len()).ok()?.cast_unsigned();
        if key.len() > KEY_LEN_MAX {
            return None;
        }
        let version_time = meta.version.reading().to_bits();
        let tag_count = value_metadata.map_or(0, |metadata| metadata.tags().len());
        // An entry with many tags needs the field for its tag check.
        let load_start_delta = version_time
            .checked_sub(meta.load_start.to_bits())
            .and_then(|delta| u32::try_from(delta).ok())
            .filter(|_| tag_count <= TAGS_MAX && !needs_tag_check);
        let flag = |condition, flag| if condition { flag } else { 0 };
        let header = EntryHeader {
            refs: AtomicU32::new(ONE_REF),
            policy_bits: AtomicU32::new(0),
            version_time,
            fresh_until: meta.fresh_until.as_nanos(),
            incarnation: meta.version.incarnation(),
            load_start_delta: AtomicU32::new(load_start_delta.unwrap_or_default()),
            value_len: if indirection.is_some() { value_len | IS_INDIRECT } else { value_len },
            slot: meta.slot.number()
                | match meta.tier {
                    Tier::Main => 0,
                    Tier::Hot => HOT,
                    Tier::StandIn => STAND_IN,
                },
            key_len_and_flags: key.len() as u16
                | flag(value.is_none(), NO_VALUE)
                | flag(value_metadata.is_some(), HAS_VALUE_METADATA)
                | flag(meta.keep_until != meta.fresh_until, HAS_KEEP_UNTIL)
                | flag(load_start_delta.is_none(), HAS_LOAD_START)
                | flag(tag_count > 0, HAS_TAGS),
        };
        let layout = header.layout()?;
        // SAFETY: The layout includes the header, so its size is nonzero. All writes are in bounds because
        // `EntryHeader::len` sums the same fields, and `EntryHeader::offset` keeps them disjoint. They are aligned
        // because every field before the key is a whole number of words, and the indirection follows padding.
        unsafe {
            let Some(at) = NonNull::new(alloc(layout).cast::<EntryHeader>()) else { handle_alloc_error(layout) };
            let parts = at.as_ptr().add(1).cast::<u8>();
            if let Some(value_metadata) = value_metadata {
                parts.add(header.offset(HAS_VALUE_METADATA)).cast::<Arc<ValueMetadata>>().write(value_metadata.share());
            }
            if header.has(HAS_KEEP_UNTIL) {
                parts.add(header.offset(HAS_KEEP_UNTIL)).cast::<u64>().write(meta.keep_until.as_nanos());
            }
            if header.has(HAS_LOAD_START) {
                parts.add(header.offset(HAS_LOAD_START)).cast::<u64>().write(meta.load_start.to_bits());
            }
            let start = parts.add(header.offset(0));
            ptr::copy_nonoverlapping(key.as_ptr(), start, key.len());
            ptr::copy_nonoverlapping(bytes.as_ptr(), start.add(key.len()), bytes.len());
            if let Some(indirection) = indirection {
                at.byte_add(header.indirection_offset()).cast::<Indirection>().write(indirection);
            }
            at.write(header);
            Some(Self(at))
        }
    }

    pub(super) const fn into_raw(self) -> NonNull<EntryHeader> {
        let header = self.0;
        mem::forget(self);
        header
    }

    /// # Safety
    ///
    /// `header` must come from [`into_raw`](Self::into_raw) and must be converted back only once.
    pub(super) const unsafe fn from_raw(header: NonNull<EntryHeader>) -> Self {
        Self(header)
    }

    #[inline]
    fn header(&self) -> &EntryHeader {
        // SAFETY: `new` initialized the header, and this reference keeps it alive.
        unsafe { self.0.as_ref() }
    }

    /// Returns the optional field for `flag`, if present. Most entries have none, so hot paths check the flag before
    /// calling this.
    #[inline(never)]
    fn optional_field<T>(&self, flag: u16) -> Option<&T> {
        let header = self.header();
        // SAFETY: If the flag is set, `new` initialized the field and it is immutable. Every caller passes the matching
        // `T`.
        header.has(flag).then(|| unsafe { &*self.payload_ptr().add(header.offset(flag)).cast::<T>() })
    }

    #[inline]
    fn indirection(&self) -> Option<&Indirection> {
        let header = self.header();
        // SAFETY: If the flag is set, `allocate` initialized the field and it is immutable.
        header.is_indirect().then(|| unsafe { self.0.byte_add(header.indirection_offset()).cast().as_ref() })
    }

    #[inline]
    fn payload_ptr(&self) -> *const u8 {
        // SAFETY: The allocation holds at least a header.
        unsafe { self.0.as_ptr().add(1).cast_const().cast() }
    }

    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        let header = self.header();
        // SAFETY: `new` initialized the key bytes, and they are immutable.
        unsafe { slice::from_raw_parts(self.payload_ptr().add(header.offset(0)), header.key_len()) }
    }

    /// Returns true if the entry's key equals `key`. Compares inline, because for short keys calling `memcmp` costs
    /// more than the comparison.
    #[inline]
    pub(super) fn has_key(&self, key: &[u8]) -> bool {
        let own = self.key();
        let Some(last) = own.len().checked_sub(WORD) else { return own == key };
        if own.len() != key.len() {
            return false;
        }
        let differ = |at: usize| {
            // SAFETY: The slices have equal length, and the offset is at least one word before their end.
            unsafe {
                own.as_ptr().add(at).cast::<u64>().read_unaligned()
                    != key.as_ptr().add(at).cast::<u64>().read_unaligned()
            }
        };
        let mut at = 0;
        while at < last {
            if differ(at) {
                return false;
            }
            at += WORD;
        }
        // The last word overlaps the one before it.
        !differ(last)
    }

    /// Returns false if this entry caches "not found".
    #[inline]
    pub(super) fn has_value(&self) -> bool {
        !self.header().has(NO_VALUE)
    }

    /// Returns whether no tag can invalidate this entry. A hit on such an entry tests its flags only once.
    #[inline]
    pub(super) fn is_untagged_value(&self) -> bool {
        !self.header().has(HAS_TAGS | NO_VALUE)
    }

    /// Returns whether the entry has bytes, and they are the value's own.
    #[inline]
    pub(super) fn has_bytes(&self) -> bool {
        self.header().value_len.cast_signed() > 0
    }

    /// Returns the bytes that follow the key. They are empty for a cached "not found" and for an [`ItemTree`](super::ItemTree), and are
    /// the value only in an entry [for a reader](Self::for_reader).
    #[inline]
    pub(crate) fn value(&self) -> &[u8] {
        let header = self.header();
        // SAFETY: `new` initialized `value_len` bytes after the key, and they are immutable.
        unsafe {
            let start = self.payload_ptr().add(header.offset(0) + header.key_len());
            slice::from_raw_parts(start, header.value_len())
        }
    }

    #[inline]
    pub(crate) fn value_metadata(&self) -> Option<&Arc<ValueMetadata>> {
        if self.header().has(HAS_VALUE_METADATA) { self.optional_field(HAS_VALUE_METADATA) } else { None }
    }

    #[inline]
    pub(crate) fn tags(&self) -> Option<&[Tag]> {
        if self.header().has(HAS_TAGS) { self.value_metadata().map(|metadata| metadata.tags()) } else { None }
    }

    /// Returns the word in which the store's marks note when they last found the entry's tags valid. It starts as zero.
    /// Every entry with more than [`TAGS_MAX`] tags has one.
    #[inline]
    pub(super) fn tag_check(&self) -> Option<&AtomicU32> {
        self.header().has(HAS_LOAD_START).then_some(&self.header().load_start_delta)
    }

    #[inline]
    pub(super) fn slot(&self) -> Slot {
        // The masked value is always a valid slot number.
        Slot::new(self.header().slot & SLOT_MASK).unwrap_or(const { Slot::new(0).unwrap() })
    }

    #[inline]
    pub(super) fn tier(&self) -> Tier {
        match self.header().slot & (HOT | STAND_IN) {
            0 => Tier::Main,
            STAND_IN => Tier::StandIn,
            _ => Tier::Hot,
        }
    }

    #[inline]
    pub(super) fn fresh_until(&self) -> Moment {
        Moment::from_nanos(self.header().fresh_until)
    }

    #[inline]
    pub(super) fn keep_until(&self) -> Moment {
        let header = self.header();
        let explicit = if header.has(HAS_KEEP_UNTIL) { self.optional_field(HAS_KEEP_UNTIL) } else { None };
        Moment::from_nanos(explicit.copied().unwrap_or(header.fresh_until))
    }

    #[inline(always)]
    pub(super) fn load_start(&self) -> HybridTime {
        let header = self.header();
        let explicit = if header.has(HAS_LOAD_START) { self.optional_field(HAS_LOAD_START) } else { None };
        let delta = header.load_start_delta.load(Ordering::Relaxed);
        HybridTime::from_bits(explicit.copied().unwrap_or(header.version_time.wrapping_sub(u64::from(delta))))
    }

    /// See [`Hit::current_version`](super::Hit::current_version).
    #[inline]
    pub(super) fn current_version(&self, now: Moment) -> Option<Version> {
        (self.tier() == Tier::Main && self.has_value() && now < self.fresh_until()).then(|| self.version())
    }

    #[inline]
    pub(super) fn version(&self) -> Version {
        Version::new(HybridTime::from_bits(self.header().version_time), self.header().incarnation)
    }

    #[inline]
    pub(super) fn meta(&self) -> Meta {
        Meta {
            slot: self.slot(),
            tier: self.tier(),
            version: self.version(),
            load_start: self.load_start(),
            fresh_until: self.fresh_until(),
            keep_until: self.keep_until(),
        }
    }

    /// Clones the reference and counts a read for the eviction policy. Concurrent reads may be counted as one.
    #[inline]
    pub(super) fn clone_and_count_read(&self) -> Self {
        let refs = &self.header().refs;
        let current = refs.load(Ordering::Relaxed);
        if current & HEAT_MASK < HEAT_MAX
            && current < REFS_MAX
            && refs.compare_exchange(current, current + ONE_REF + 1, Ordering::Relaxed, Ordering::Relaxed).is_ok()
        {
            return Self(self.0);
        }
        self.clone()
    }

    #[inline]
    pub(super) fn heat(&self) -> u32 {
        self.header().refs.load(Ordering::Relaxed) & HEAT_MASK
    }

    /// Sets the read count of a new entry that no other thread can see yet.
    pub(super) fn init_heat(&self, heat: u32) {
        debug_assert!(self.header().refs.load(Ordering::Relaxed) == ONE_REF);
        self.header().refs.store(ONE_REF | heat, Ordering::Relaxed);
    }

    /// Sets the heat, which must not exceed [`HEAT_MAX`].
    pub(super) fn set_heat(&self, heat: u32) {
        if self.heat() != heat {
            let set = |refs: u32| Some(refs & !HEAT_MASK | heat);
            let _ = self.header().refs.try_update(Ordering::Relaxed, Ordering::Relaxed, set);
        }
    }

    #[inline]
    pub(super) fn policy_bits(&self) -> u32 {
        self.header().policy_bits.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn set_policy_bits(&self, bits: u32) {
        self.header().policy_bits.store(bits, Ordering::Relaxed);
    }

    /// Returns the entry's address, which is unique among live entries.
    #[inline]
    pub(super) fn id(&self) -> *const () {
        self.0.as_ptr().cast_const().cast()
    }

    /// Prefetches an entry's first three cache lines. The pointer need not be valid.
    #[inline]
    pub(super) fn prefetch_at(header: *const EntryHeader) {
        super::prefetch::read(header);
        Self::prefetch_next_lines(header);
    }

    /// Prefetches the second and third cache lines, which usually hold the rest of the key and the value.
    #[inline]
    pub(super) fn prefetch_rest(&self) {
        Self::prefetch_next_lines(self.0.as_ptr());
    }

    #[inline]
    fn prefetch_next_lines(header: *const EntryHeader) {
        super::prefetch::read(header.cast::<u8>().wrapping_add(64));
        super::prefetch::read(header.cast::<u8>().wrapping_add(128));
    }
}

impl Clone for Entry {
    #[inline]
    fn clone(&self) -> Self {
        // As in `Arc`, Relaxed is enough because the caller's reference keeps the count above zero. A panicking clone
        // leaks its increment, but there is headroom for half a billion of those.
        assert!(self.header().refs.fetch_add(ONE_REF, Ordering::Relaxed) < REFS_MAX, "reference count overflow");
        Self(self.0)
    }
}

impl Drop for Entry {
    #[inline]
    fn drop(&mut self) {
        // As in `Arc`, Release here and Acquire below make all uses of the entry happen before it is freed.
        if self.header().refs.fetch_sub(ONE_REF, Ordering::Release) < 2 * ONE_REF {
            fence(Ordering::Acquire);
            self.free();
        }
    }
}

impl Entry {
    #[cold]
    #[inline(never)]
    fn free(&mut self) {
        let header = self.header();
        let Some(layout) = header.layout() else { return };
        // SAFETY: This was the last reference. The layout depends only on immutable fields, so it matches the one used
        // in `new`. If their flags are set, the `Arc` and the indirection are initialized, and are dropped only here.
        unsafe {
            if header.is_indirect() {
                self.0.byte_add(header.indirection_offset()).cast::<Indirection>().drop_in_place();
            }
            if header.has(HAS_VALUE_METADATA) {
                ptr::drop_in_place(self.0.as_ptr().add(1).cast::<Arc<ValueMetadata>>());
            }
            dealloc(self.0.as_ptr().cast(), layout);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{tests::meta_until, value::tag::Tag};

    #[test]
    fn tags_and_metadata_round_trip() {
        let tags: Vec<Tag> = (0..7).map(|n| Tag::of(&[n])).collect();
        let stale = Meta { keep_until: Moment::NEVER, ..meta_until(9) };
        let value = Value::from("v").with_content_type("text/plain").with_tags(tags.iter().copied().collect());
        let entry = Entry::new(b"k", Some(&value), &stale).unwrap();
        assert_eq!(entry.tags(), Some(&tags[..]));
        assert_eq!(entry.meta(), stale);
        assert_eq!(Value::from_entry(entry), value);
    }
}
