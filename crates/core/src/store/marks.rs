//! [`StoreMarks`]: timestamps that invalidate entries in bulk, by tag or for the whole store.
//!
//! A *mark* is the time of the latest invalidation of a tag or of the whole store. It invalidates the matching entries
//! whose load started at or before that time. Updating a mark takes constant time, because lookups and sweeps remove
//! the entries later.
//!
//! An entry with few tags is checked against their marks on every hit. An entry with many tags is checked again only
//! after the mark of some tag has risen. Tags that [follow from the key](KeyTags) take no memory.
//!
//! The number of marks is bounded. A mark has done its work once a *pass* over the store has removed the entries that it
//! invalidates, and can then be *forgotten*. It still counts against a value whose load was running all that time.

use std::{
    cell::Cell,
    panic::RefUnwindSafe,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering, fence},
    },
};

use parking_lot::RwLock;

use super::{
    EvictionReason, MemoryStore,
    entry::Entry,
    section::Section,
    value::tag::{TAG_COUNT, Tag},
};
use crate::types::HybridTime;

/// Which entries a bulk invalidation applies to.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Mark {
    /// All entries in the store.
    All,
    /// All entries with this tag.
    Tag(Tag),
}

/// Which marks count against a value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MarkReach {
    /// The value is in a store, or was in one a moment ago, so the passes have applied all others.
    Kept,
    /// Any forgotten mark may have been one of its own.
    AlsoForgotten,
}

/// Gives every entry tags that follow from its key, also a "not found" and a value that was put.
pub trait KeyTags: Send + Sync + RefUnwindSafe + 'static {
    /// Returns whether `is_match` accepts the name of one of the key's tags.
    fn any(&self, key: &[u8], is_match: &dyn Fn(&[u8]) -> bool) -> bool;
}

/// Each tag that follows from a key has to be hashed for a check, so few of them take as long as many others.
const FEW_IMPLIED_TAGS: usize = 2;

/// How many names of one tag number keep their marks even after a pass. That makes room for about 400,000 tags in 8 MiB.
const NAMES_PER_NUMBER_KEPT: usize = 120;

/// If the passes can't keep up with more names than this, the oldest mark applies to the whole number.
pub(crate) const NAMES_PER_NUMBER_MAX: usize = 192;

/// A pass is due once this many marks of one number have risen since the last. That takes about 60,000 tags.
const NAMES_PER_PASS: usize = 32;

/// The fingerprint of a [forgotten mark](MemoryStore::forgotten_mark). It is also raised like any other, so the rare name
/// that has it loses nothing.
const FORGOTTEN: u32 = u32::MAX - 2;

/// A store's invalidation timestamps. Zero means never invalidated.
#[derive(Default)]
pub(super) struct StoreMarks {
    all: AtomicU64,
    /// One for each section. They are apart from the tags' marks, which a full bucket applies to all of its names.
    sections: OnceLock<Box<[AtomicU64]>>,
    /// The highest mark of the whole store or of any section. Later entries need look at neither.
    latest_of_untagged: AtomicU64,
    /// One for each tag number. Allocated when the first tag is invalidated.
    buckets: OnceLock<Box<[MarkBucket]>>,
    /// How often the mark of a tag has risen. It wraps around.
    raises: AtomicU32,
    /// The highest mark of any tag.
    latest_of_tags: AtomicU64,
    implied: ImpliedTags,
    /// The latest start of a load among the entries so far, if tags follow from keys.
    latest_load_start: AtomicU64,
    passes: MarkPasses,
}

#[derive(Default)]
struct MarkPasses {
    /// Each mark has the number of the passes that had begun when it rose.
    begun: AtomicU32,
    /// The marks with a lower number have been applied to all entries.
    finished: AtomicU32,
    is_due: AtomicBool,
    /// How often a mark has had to apply to its whole number.
    overflows: AtomicU64,
}

/// A pass that has begun. It covers the marks that had risen by then.
#[derive(Clone, Copy)]
pub(crate) struct MarkPass(u32);

/// The tags that apply to an entry although it does not carry them.
#[derive(Default)]
pub(crate) enum ImpliedTags {
    #[default]
    None,
    /// Every tag applies to a "not found", because its invalidation may announce that the origin now has the key.
    AllIfNotFound,
    OfKey(Arc<dyn KeyTags>),
}

impl MemoryStore {
    pub(crate) fn with_implied_tags(mut self, implied: ImpliedTags) -> Self {
        self.marks.implied = implied;
        self
    }

    /// Returns whether tags follow from keys, so that those of a load are known before it completes.
    pub(crate) fn has_key_tags(&self) -> bool {
        matches!(self.marks.implied, ImpliedTags::OfKey(_))
    }

    pub(crate) fn latest_load_start(&self) -> HybridTime {
        // Pairs with the fence in `admits`: either this sees an entry, or that entry sees the marks raised before this call.
        fence(Ordering::SeqCst);
        HybridTime::from_bits(self.marks.latest_load_start.load(Ordering::Relaxed))
    }

    /// Returns a mark that tells a peer up to which time marks of this number have been forgotten.
    pub(crate) fn forgotten_mark(&self, number: Tag) -> Option<(Mark, HybridTime)> {
        let forgotten = self.marks.bucket(number)?.marks.read().forgotten;
        (forgotten != HybridTime::default()).then_some((Mark::Tag(number.with_fingerprint(FORGOTTEN)), forgotten))
    }

    /// Takes note of what a peer has forgotten, before all its `marks` of one number are raised. If this node
    /// `may_have_missed` marks from that time, and lacks one of the older half of those that both would still have, it has
    /// been away. Its older entries with that number are then invalid. Unlike a mark, that is not passed on.
    pub(crate) fn hear_of_forgotten(&self, marks: &[(Tag, HybridTime)], may_have_missed: impl Fn(HybridTime) -> bool) {
        let Some(&(tag, to)) = marks.iter().find(|(tag, _)| tag.fingerprint() == Some(FORGOTTEN)) else { return };
        let StoreMarks { latest_of_tags, raises, passes, .. } = &self.marks;
        let bucket = self.marks.bucket_to_raise(tag);
        let mut own = bucket.marks.write();
        own.forgotten = own.forgotten.max(to);
        latest_of_tags.fetch_max(to.to_bits(), Ordering::AcqRel);
        bucket.latest.fetch_max(to.to_bits(), Ordering::AcqRel);
        let is_name = |tag: Tag| tag.fingerprint().is_some() && Section::of_tag(tag).is_none();
        let mut later = Vec::from_iter(marks.iter().filter(|(tag, to)| is_name(*tag) && own.forgotten < *to));
        later.sort_unstable_by_key(|(_, to)| *to);
        // A single mark would prove nothing, because it may be this node's own.
        let older_half = &later[..later.len().div_ceil(2)];
        let was_present = !older_half.is_empty() && older_half.iter().all(|(tag, to)| *to <= own.get(*tag));
        if !was_present && own.floor.max(own.own_floor) < to && may_have_missed(to) {
            own.own_floor = to;
            raises.fetch_add(1, Ordering::Release);
            passes.overflows.fetch_add(1, Ordering::Relaxed);
            self.has_new_marks.store(true, Ordering::Release);
        }
    }

    /// Returns how often the invalidation of a tag has had to cover other tags too.
    pub(crate) fn mark_overflows(&self) -> u64 {
        self.marks.passes.overflows.load(Ordering::Relaxed)
    }

    /// Begins a pass if one is due, and none is under way.
    pub(crate) fn begin_mark_pass(&self) -> Option<MarkPass> {
        let MarkPasses { begun, finished, is_due, .. } = &self.marks.passes;
        let is_idle = begun.load(Ordering::Acquire) == finished.load(Ordering::Acquire);
        (is_idle && is_due.swap(false, Ordering::AcqRel)).then(|| MarkPass(begun.fetch_add(1, Ordering::AcqRel) + 1))
    }

    /// Removes the invalidated entries from this store, and from the one with its `copies`. That can take seconds.
    pub(crate) fn finish_mark_pass(&self, pass: MarkPass, copies: Option<&Self>) {
        for store in copies.into_iter().chain([self]) {
            store.remove_all(|entry| self.marks.is_invalidated(entry).then_some(EvictionReason::Invalidated));
        }
        self.marks.passes.finished.store(pass.0, Ordering::Release);
    }
}

/// The marks of the tags that share a number.
#[derive(Default)]
struct MarkBucket {
    /// The highest of the marks. An entry that is newer is checked without the lock.
    latest: AtomicU64,
    marks: RwLock<BucketMarks>,
}

#[derive(Default)]
struct BucketMarks {
    /// Applies to every name.
    floor: HybridTime,
    /// Applies to every name too, but only on this node.
    own_floor: HybridTime,
    /// The highest mark that has been forgotten.
    forgotten: HybridTime,
    /// The marks above the floor, sorted by fingerprint.
    named: Vec<NamedMark>,
}

struct NamedMark {
    fingerprint: u32,
    pass: u32,
    to: HybridTime,
}

impl BucketMarks {
    fn position(&self, fingerprint: u32) -> Result<usize, usize> {
        self.named.binary_search_by_key(&fingerprint, |mark| mark.fingerprint)
    }

    fn get(&self, tag: Tag) -> HybridTime {
        let position = tag.fingerprint().and_then(|fingerprint| self.position(fingerprint).ok());
        position.map_or(self.floor, |position| self.named[position].to)
    }

    /// `to` must be above the tag's mark.
    fn raise(&mut self, tag: Tag, to: HybridTime, passes: &MarkPasses) {
        let Some(fingerprint) = tag.fingerprint() else { return self.raise_floor(to) };
        let mark = NamedMark { fingerprint, pass: passes.begun.load(Ordering::Acquire), to };
        let pass = mark.pass;
        match self.position(fingerprint) {
            Ok(position) => self.named[position] = mark,
            Err(position) => self.named.insert(position, mark),
        }
        if self.named.len() >= NAMES_PER_PASS
            && self.named.iter().filter(|it| it.pass == pass).count() >= NAMES_PER_PASS
        {
            passes.is_due.store(true, Ordering::Release);
        }
        let finished = passes.finished.load(Ordering::Acquire);
        while self.named.len() > NAMES_PER_NUMBER_KEPT
            && let Some((position, oldest)) = self.oldest(|mark| mark.pass < finished)
        {
            self.forgotten = self.forgotten.max(oldest);
            self.named.remove(position);
        }
        if self.named.len() == NAMES_PER_NUMBER_MAX
            && let Some((_, oldest)) = self.oldest(|_| true)
        {
            passes.overflows.fetch_add(1, Ordering::Relaxed);
            self.raise_floor(oldest);
        }
    }

    fn oldest(&self, counts: impl Fn(&NamedMark) -> bool) -> Option<(usize, HybridTime)> {
        let counted = self.named.iter().enumerate().filter(|(_, mark)| counts(mark));
        counted.map(|(position, mark)| (position, mark.to)).min_by_key(|(_, to)| *to)
    }

    fn raise_floor(&mut self, to: HybridTime) {
        self.floor = to;
        self.named.retain(|mark| mark.to > to);
    }
}

impl MarkBucket {
    fn latest(&self) -> HybridTime {
        HybridTime::from_bits(self.latest.load(Ordering::Acquire))
    }

    fn get(&self, tag: Tag, reach: MarkReach) -> HybridTime {
        if tag.fingerprint().is_none() {
            return self.latest();
        }
        let marks = self.marks.read();
        let kept = marks.get(tag).max(marks.own_floor);
        if reach == MarkReach::AlsoForgotten { kept.max(marks.forgotten) } else { kept }
    }

    /// Returns the tag's previous mark, and counts the change in `raises`.
    fn raise(&self, tag: Tag, to: HybridTime, raises: &AtomicU32, passes: &MarkPasses) -> HybridTime {
        let mut marks = self.marks.write();
        let before = marks.get(tag);
        if before < to {
            marks.raise(tag, to, passes);
            self.latest.fetch_max(to.to_bits(), Ordering::AcqRel);
            // Count under the lock. Otherwise another invalidation could find the mark raised, and be acknowledged
            // while hits still skip it.
            raises.fetch_add(1, Ordering::Release);
        }
        before
    }
}

impl StoreMarks {
    fn bucket(&self, tag: Tag) -> Option<&MarkBucket> {
        self.buckets.get()?.get(usize::from(tag.number()))
    }

    fn bucket_to_raise(&self, tag: Tag) -> &MarkBucket {
        &self.buckets.get_or_init(|| (0..TAG_COUNT).map(|_| MarkBucket::default()).collect())[usize::from(tag.number())]
    }

    /// Returns whether a new entry may be stored. It may have missed the pass that removes what its marks invalidate.
    #[inline]
    pub(super) fn admits(&self, entry: &Entry) -> bool {
        if matches!(self.implied, ImpliedTags::OfKey(_)) {
            self.latest_load_start.fetch_max(entry.load_start().to_bits(), Ordering::Relaxed);
            fence(Ordering::SeqCst);
        }
        !self.is_invalidated(entry)
    }

    /// Advances the invalidation time of a tag or of the store to `to`. If it is already that late, returns it as an
    /// error.
    pub(super) fn raise(&self, mark: Mark, to: HybridTime) -> Result<(), HybridTime> {
        let raise_untagged = |mark: &AtomicU64| {
            self.latest_of_untagged.fetch_max(to.to_bits(), Ordering::AcqRel);
            HybridTime::from_bits(mark.fetch_max(to.to_bits(), Ordering::AcqRel))
        };
        let before = match mark {
            Mark::All => raise_untagged(&self.all),
            Mark::Tag(tag) if Section::of_tag(tag).is_some() => {
                let sections = self.sections.get_or_init(|| (0..TAG_COUNT).map(|_| AtomicU64::new(0)).collect());
                raise_untagged(&sections[usize::from(tag.number())])
            }
            Mark::Tag(tag) => {
                self.latest_of_tags.fetch_max(to.to_bits(), Ordering::AcqRel);
                self.bucket_to_raise(tag).raise(tag, to, &self.raises, &self.passes)
            }
        };
        if before < to { Ok(()) } else { Err(before) }
    }

    pub(super) fn get(&self, mark: Mark) -> HybridTime {
        match mark {
            Mark::All => HybridTime::from_bits(self.all.load(Ordering::Acquire)),
            Mark::Tag(tag) => match Section::of_tag(tag) {
                Some(section) => self.section_mark(section),
                None => self.bucket(tag).map(|bucket| bucket.get(tag, MarkReach::Kept)).unwrap_or_default(),
            },
        }
    }

    fn section_mark(&self, section: Section) -> HybridTime {
        HybridTime::from_bits(self.sections.get().map_or(0, |marks| marks[section.index()].load(Ordering::Acquire)))
    }

    pub(super) fn has_invalidated_section(&self, key: &[u8], load_start: HybridTime) -> bool {
        let mark = self.sections.get().and_then(|_| Section::of_key(key)).map(|section| self.section_mark(section));
        mark.is_some_and(|mark| mark != HybridTime::default() && load_start <= mark)
    }

    /// Returns whether raising `mark` to `to` would change nothing.
    pub(super) fn contains(&self, mark: Mark, to: HybridTime) -> bool {
        match mark {
            Mark::Tag(tag) if Section::of_tag(tag).is_none() => {
                self.bucket(tag).is_some_and(|bucket| to <= bucket.marks.read().get(tag))
            }
            Mark::All | Mark::Tag(_) => to <= self.get(mark),
        }
    }

    /// Returns the raised marks of the section and of all names that `number`, a tag without a fingerprint, stands for.
    pub(super) fn list(&self, number: Tag) -> Vec<(Mark, HybridTime)> {
        let section = Section::new(number.number().into()).map(|it| (Mark::Tag(it.tag()), self.section_mark(it)));
        let mut marks = self.list_names(number);
        marks.extend(section.filter(|(_, to)| *to != HybridTime::default()));
        marks
    }

    fn list_names(&self, number: Tag) -> Vec<(Mark, HybridTime)> {
        let Some(marks) = self.bucket(number).map(|bucket| bucket.marks.read()) else { return Vec::new() };
        let floor = (marks.floor != HybridTime::default()).then_some((Mark::Tag(number), marks.floor));
        marks
            .named
            .iter()
            .map(|mark| (Mark::Tag(number.with_fingerprint(mark.fingerprint)), mark.to))
            .chain(floor)
            .collect()
    }

    /// Returns true if the whole store, or the entry's section or one of its tags, was invalidated since its load started.
    #[inline]
    pub(super) fn is_invalidated(&self, entry: &Entry) -> bool {
        let latest = self.latest_of_untagged.load(Ordering::Acquire);
        if latest != 0 && entry.load_start().to_bits() <= latest && self.is_invalidated_without_tags(entry) {
            return true;
        }
        if entry.is_untagged_value() && !matches!(self.implied, ImpliedTags::OfKey(_)) {
            return false;
        }
        self.is_invalidated_by_any_tag(entry)
    }

    #[inline(never)]
    fn is_invalidated_without_tags(&self, entry: &Entry) -> bool {
        self.covers(None, entry.load_start(), MarkReach::Kept)
            || self.has_invalidated_section(entry.key(), entry.load_start())
    }

    #[inline(never)]
    fn is_invalidated_by_any_tag(&self, entry: &Entry) -> bool {
        let (load_start, reach) = (entry.load_start(), MarkReach::Kept);
        let by_own = || entry.tags().is_some_and(|tags| self.is_invalidated_by_tag(tags, load_start, reach));
        let by_implied = || self.has_invalidated_implied_tag(entry.key(), entry.has_value(), load_start, reach);
        match self.implied {
            ImpliedTags::OfKey(_) => self.check_unless_known(entry, || by_own() || by_implied()),
            _ => entry.tags().is_some() && self.check_unless_known(entry, by_own) || by_implied(),
        }
    }

    /// Returns whether the tags of a key are worth the memory for a [tag check](Entry::tag_check).
    #[inline]
    pub(super) fn has_many_implied_tags(&self, key: &[u8]) -> bool {
        let ImpliedTags::OfKey(tags) = &self.implied else { return false };
        let count = Cell::new(0);
        tags.any(key, &|_| count.replace(count.get() + 1) == FEW_IMPLIED_TAGS)
    }

    #[inline(never)]
    pub(super) fn has_invalidated_implied_tag(
        &self,
        key: &[u8],
        has_value: bool,
        load_start: HybridTime,
        reach: MarkReach,
    ) -> bool {
        let latest = HybridTime::from_bits(self.latest_of_tags.load(Ordering::Acquire));
        if latest == HybridTime::default() || latest < load_start {
            return false;
        }
        match &self.implied {
            ImpliedTags::None => false,
            ImpliedTags::AllIfNotFound => !has_value,
            ImpliedTags::OfKey(tags) => {
                tags.any(key, &|name| self.is_invalidated_by_tag(&[Tag::of(name)], load_start, reach))
            }
        }
    }

    /// Like [`is_invalidated`](Self::is_invalidated), for a value that is no longer stored.
    pub(super) fn covers(&self, tags: Option<&[Tag]>, load_start: HybridTime, reach: MarkReach) -> bool {
        let all = self.all.load(Ordering::Acquire);
        (all != 0 && load_start.to_bits() <= all)
            || tags.is_some_and(|tags| self.is_invalidated_by_tag(tags, load_start, reach))
    }

    /// Calls `compare`, unless that has found the entry valid and no mark has risen since.
    #[inline]
    fn check_unless_known(&self, entry: &Entry, compare: impl Fn() -> bool) -> bool {
        let Some(last_check) = entry.tag_check() else { return compare() };
        // Read the count before the marks, so that a mark that rises during the comparison causes another one. The low
        // bit tells a stamp from the zero of a new entry. A stamp recurs only after 2^31 raises.
        let stamp = self.raises.load(Ordering::Acquire) << 1 | 1;
        if last_check.load(Ordering::Relaxed) == stamp {
            return false;
        }
        let is_invalidated = compare();
        if !is_invalidated {
            last_check.store(stamp, Ordering::Relaxed);
        }
        is_invalidated
    }

    #[inline]
    fn is_invalidated_by_tag(&self, tags: &[Tag], load_start: HybridTime, reach: MarkReach) -> bool {
        let Some(buckets) = self.buckets.get() else { return false };
        let covers = |mark| mark != HybridTime::default() && load_start <= mark;
        tags.iter().any(|&tag| {
            buckets
                .get(usize::from(tag.number()))
                .is_some_and(|bucket| covers(bucket.latest()) && covers(bucket.get(tag, reach)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Value,
        store::{Meta, TagList, tests::meta_until},
    };

    fn tag(id: u16) -> Tag {
        Tag::of(&id.to_be_bytes())
    }

    fn value_with_many_tags() -> Value {
        Value::from("v").with_tag_list(TagList::from_tags((0..1_000).map(tag)).unwrap())
    }

    #[test]
    fn many_tags_are_compared_again_only_after_a_mark_has_risen() {
        let (marks, meta) = (StoreMarks::default(), meta_until(9));
        let entry = Entry::new(b"k", Some(&value_with_many_tags()), &meta).unwrap();
        marks.raise(Mark::Tag(tag(1_000)), meta.load_start).unwrap();
        assert!(!marks.is_invalidated(&entry));
        assert_eq!(entry.meta(), meta);
        // A mark that rises without being counted shows whether the tags are compared.
        marks.bucket(tag(999)).unwrap().raise(tag(999), meta.load_start, &AtomicU32::new(0), &marks.passes);
        assert!(!marks.is_invalidated(&entry));
        marks.raise(Mark::Tag(tag(1_001)), meta.load_start).unwrap();
        assert!(marks.is_invalidated(&entry) && marks.is_invalidated(&entry));
    }

    #[test]
    fn entries_that_share_a_value_are_checked_separately_even_when_the_count_wraps() {
        let (marks, value, old) = (StoreMarks::default(), value_with_many_tags(), meta_until(9));
        let new = Meta { load_start: HybridTime::from_bits(old.load_start.to_bits() + 1), ..old };
        marks.raises.store(u32::MAX, Ordering::Relaxed);
        marks.raise(Mark::Tag(tag(999)), old.load_start).unwrap();
        let entries = [new, old].map(|meta| Entry::new(b"k", Some(&value), &meta).unwrap());
        assert_eq!(entries.each_ref().map(|entry| marks.is_invalidated(entry)), [false, true]);
        assert!(entries[0].cost() > 1_000 * size_of::<Tag>() as u64);
    }

    #[test]
    fn section_is_invalidated_by_its_own_mark_and_not_by_a_full_bucket() {
        let (marks, meta, section) = (StoreMarks::default(), meta_until(9), Section::new(5).unwrap());
        let number = Tag::new(5).unwrap();
        marks.raise(Mark::Tag(Section::new(6).unwrap().tag()), meta.load_start).unwrap();
        marks.raise(Mark::Tag(number), meta.load_start).unwrap();
        let entry = Entry::new(b"~db~5:a", Some(&"v".into()), &meta).unwrap();
        assert!(!marks.is_invalidated(&entry) && !marks.contains(Mark::Tag(section.tag()), meta.load_start));
        marks.raise(Mark::Tag(section.tag()), meta.load_start).unwrap();
        assert!(marks.is_invalidated(&entry));
        assert!(marks.list(number).contains(&(Mark::Tag(section.tag()), meta.load_start)));
    }

    #[test]
    fn full_bucket_applies_its_oldest_marks_to_every_name() {
        let (marks, number, time) = (StoreMarks::default(), Tag::new(7).unwrap(), HybridTime::from_bits);
        let name = |index: u64| number.with_fingerprint(u32::MAX - 1 - index as u32);
        (1..=1_000).for_each(|index| marks.raise(Mark::Tag(name(index)), time(index)).unwrap());
        assert_eq!(marks.list(number).len(), NAMES_PER_NUMBER_MAX);
        assert!((1..=1_000).all(|index| marks.covers(Some(&[name(index)]), time(index), MarkReach::Kept)));
        assert_eq!(marks.get(Mark::Tag(name(0))), time(1_001 - NAMES_PER_NUMBER_MAX as u64));
    }

    #[test]
    fn tag_without_a_fingerprint_stands_for_every_name_with_its_number() {
        let (name, time) = (Tag::of(b"user:7"), HybridTime::from_bits(9));
        let number = Tag::new(name.number()).unwrap();
        for (raised, carried) in [(name, number), (number, name)] {
            let marks = StoreMarks::default();
            marks.raise(Mark::Tag(raised), time).unwrap();
            assert!(marks.covers(Some(&[carried]), time, MarkReach::Kept));
        }
    }
}
