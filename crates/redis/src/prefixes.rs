//! [`PrefixedGroups`]: the groups that a key's prefix selects, which can change while the server runs.
//!
//! Every command reads this list and borrows a name from it. A name is therefore only ever appended, or marked as
//! unused, and readers need neither a lock nor a reference count.

use std::{
    iter::successors,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

/// A linked list with an entry for each name that has been configured since the start.
#[derive(Default)]
pub(crate) struct PrefixedGroups(OnceLock<Box<PrefixEntry>>);

struct PrefixEntry {
    group: String,
    is_used: AtomicBool,
    rest: PrefixedGroups,
}

impl PrefixedGroups {
    #[inline]
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        self.entries().filter(|entry| entry.is_used.load(Ordering::Relaxed)).map(|entry| &entry.group)
    }

    pub(crate) fn replace(&self, groups: &[String]) {
        for group in groups {
            self.add_if_new(group);
        }
        for entry in self.entries() {
            entry.is_used.store(groups.contains(&entry.group), Ordering::Relaxed);
        }
    }

    fn add_if_new(&self, group: &str) {
        let new_entry = || {
            Box::new(PrefixEntry { group: group.to_owned(), is_used: AtomicBool::new(false), rest: Self::default() })
        };
        let mut entry = self.0.get_or_init(new_entry);
        while entry.group != group {
            entry = entry.rest.0.get_or_init(new_entry);
        }
    }

    #[inline]
    fn entries(&self) -> impl Iterator<Item = &PrefixEntry> {
        successors(self.0.get(), |entry| entry.rest.0.get()).map(Box::as_ref)
    }
}
