//! [`WakerList`]: the tasks to wake when a flight completes. Thousands may wait for a slow key, so insertion, update
//! and removal take constant time.

use std::task::Waker;

use smallvec::SmallVec;
use tokio::time::Instant;

/// A slab of wakers that stores the common case of one waiter inline.
#[derive(Default)]
pub(super) struct WakerList {
    entries: SmallVec<WakerEntry, 1>,
    /// The head of the free list.
    free: Option<u32>,
}

enum WakerEntry {
    Occupied {
        deadline: Instant,
        waker: Waker,
    },
    /// Holds the index of the next free entry.
    Free(Option<u32>),
}

impl WakerList {
    /// Registers a waker with its deadline, and returns its index.
    #[inline]
    pub(super) fn add(&mut self, deadline: Instant, waker: Waker) -> u32 {
        let occupied = WakerEntry::Occupied { deadline, waker };
        if let Some(index) = self.free
            && let Some(entry) = self.entries.get_mut(index as usize)
            && let WakerEntry::Free(next) = entry
        {
            self.free = *next;
            *entry = occupied;
            return index;
        }
        self.entries.push(occupied);
        (self.entries.len() - 1) as u32
    }

    /// Replaces the deadline and waker at `index`.
    pub(super) fn update(&mut self, index: u32, deadline: Instant, waker: Waker) {
        if let Some(entry) = self.entries.get_mut(index as usize) {
            *entry = WakerEntry::Occupied { deadline, waker };
        }
    }

    /// Frees the entry at `index`.
    pub(super) fn remove(&mut self, index: u32) {
        if let Some(entry) = self.entries.get_mut(index as usize) {
            *entry = WakerEntry::Free(self.free.replace(index));
        }
    }

    /// Iterates over the registered deadlines and wakers.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Instant, &Waker)> {
        self.entries.iter().filter_map(|entry| match entry {
            WakerEntry::Occupied { deadline, waker } => Some((*deadline, waker)),
            WakerEntry::Free(_) => None,
        })
    }

    #[inline]
    pub(super) fn wake_all(self) {
        for entry in self.entries {
            if let WakerEntry::Occupied { waker, .. } = entry {
                waker.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn freed_entries_are_reused_without_affecting_others() {
        let (mut list, start) = (WakerList::default(), Instant::now());
        let at = |secs| start + Duration::from_secs(secs);
        let add = |list: &mut WakerList, secs| list.add(at(secs), Waker::noop().clone());
        let indices = [1, 2, 3].map(|secs| add(&mut list, secs));
        list.remove(indices[0]);
        list.remove(indices[1]);
        list.update(indices[2], at(30), Waker::noop().clone());
        let added = [4, 5, 6].map(|secs| add(&mut list, secs));
        assert_eq!(list.entries.len(), 4, "two entries were reused");
        assert!(!added.contains(&indices[2]));
        let mut deadlines: Vec<Instant> = list.iter().map(|(deadline, _)| deadline).collect();
        deadlines.sort();
        assert_eq!(deadlines, [4, 5, 6, 30].map(at));
    }
}
