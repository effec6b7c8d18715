//! [`StoreMarks`]: timestamps that invalidate entries in bulk, by tag or for the whole store.
//!
//! A *mark* is the time of the latest invalidation of a tag or of the whole store. It invalidates the matching entries
//! whose load started at or before that time. Updating a mark takes constant time, because lookups and sweeps remove
//! the entries later.

use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering},
};

use super::{TAG_COUNT, Tag, Tags, entry::Entry};
use crate::version::HybridTime;

/// Which entries a bulk invalidation applies to.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Mark {
    /// All entries in the store.
    All,
    /// All entries with this tag.
    Tag(Tag),
}

/// A store's invalidation timestamps. Zero means never invalidated.
#[derive(Default)]
pub(super) struct StoreMarks {
    all: AtomicU64,
    /// Allocated when the first tag is invalidated.
    tags: OnceLock<Box<[AtomicU64]>>,
}

impl StoreMarks {
    fn mark(&self, mark: Mark) -> Option<&AtomicU64> {
        match mark {
            Mark::All => Some(&self.all),
            Mark::Tag(tag) => self
                .tags
                .get_or_init(|| std::iter::repeat_with(AtomicU64::default).take(usize::from(TAG_COUNT)).collect())
                .get(usize::from(tag.number())),
        }
    }

    /// Advances the invalidation time of a tag or of the store to `to`. If it is already that late, returns it as an
    /// error.
    pub(super) fn raise(&self, mark: Mark, to: HybridTime) -> Result<(), HybridTime> {
        let Some(mark) = self.mark(mark) else { return Ok(()) };
        let before = mark.fetch_max(to.to_bits(), Ordering::AcqRel);
        if before < to.to_bits() { Ok(()) } else { Err(HybridTime::from_bits(before)) }
    }

    pub(super) fn get(&self, mark: Mark) -> HybridTime {
        HybridTime::from_bits(match (mark, self.tags.get()) {
            (Mark::All, _) => self.all.load(Ordering::Acquire),
            (Mark::Tag(tag), Some(tags)) => tags[usize::from(tag.number())].load(Ordering::Acquire),
            (Mark::Tag(_), None) => 0,
        })
    }

    /// Returns true if the whole store, or one of the entry's tags, was invalidated since the entry's load started.
    #[inline]
    pub(super) fn is_invalidated(&self, entry: &Entry) -> bool {
        let all = self.all.load(Ordering::Acquire);
        (all != 0 && entry.load_start().to_bits() <= all)
            || entry.tags().is_some_and(|tags| self.is_invalidated_by_tag(tags, entry.load_start()))
    }

    /// Like [`is_invalidated`](Self::is_invalidated), for a value that is no longer stored.
    pub(super) fn covers(&self, tags: Option<&Tags>, load_start: HybridTime) -> bool {
        let all = self.all.load(Ordering::Acquire);
        (all != 0 && load_start.to_bits() <= all)
            || tags.is_some_and(|tags| self.is_invalidated_by_tag(tags, load_start))
    }

    fn is_invalidated_by_tag(&self, tags: &Tags, load_start: HybridTime) -> bool {
        let Some(marks) = self.tags.get() else { return false };
        tags.iter().any(|tag| {
            let mark = marks[usize::from(tag.number())].load(Ordering::Acquire);
            mark != 0 && load_start.to_bits() <= mark
        })
    }
}
