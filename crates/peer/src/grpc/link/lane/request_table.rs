//! A lane's requests, indexed by ID, send order and deadline.
//!
//! A lane can hold tens of thousands of requests, so no per-request operation scans the table. Only
//! [`sent`](RequestTable::sent) and [`drain`](RequestTable::drain) do, when a connection breaks or a lane closes. The
//! tests check this by counting visited entries.
//!
//! An ID combines a slab index with a generation number, so a late response to a cancelled request never matches a
//! newer request at the same index.

use std::collections::BTreeSet;

use slab::Slab;
use tokio::time::Instant;

/// The sentinel index that marks either end of the queue.
const NONE: u32 = u32::MAX;

/// Requests, each with an id and a deadline. The unsent ones form a queue.
pub(super) struct RequestTable<T> {
    entries: Slab<TableEntry<T>>,
    generation: u32,
    /// The indexes of the head and the tail of the queue.
    ends: (u32, u32),
    deadlines: Deadlines,
    #[cfg(test)]
    visited: std::cell::Cell<usize>,
}

struct TableEntry<T> {
    id: u64,
    request: T,
    deadline: Instant,
    /// The indexes of the previous and the next entry, or `None` if this entry is not queued.
    queued: Option<(u32, u32)>,
}

impl<T> Default for RequestTable<T> {
    fn default() -> Self {
        Self {
            entries: Slab::new(),
            generation: 0,
            ends: (NONE, NONE),
            deadlines: Deadlines::default(),
            #[cfg(test)]
            visited: std::cell::Cell::default(),
        }
    }
}

impl<T> RequestTable<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether any request is in the queue.
    pub(super) fn has_queued(&self) -> bool {
        self.ends.0 != NONE
    }

    /// Adds a request at the back of the queue and returns its ID.
    pub(super) fn push_back(&mut self, request: T, deadline: Instant) -> u64 {
        let last = self.ends.1;
        let id = self.insert(request, deadline, Some((last, NONE)));
        self.ends.1 = slab_index(id);
        match self.entry_at(last).and_then(|entry| entry.queued.as_mut()) {
            Some((_, next)) => *next = slab_index(id),
            None => self.ends.0 = slab_index(id),
        }
        id
    }

    /// Adds a request at the front of the queue and returns its ID.
    pub(super) fn push_front(&mut self, request: T, deadline: Instant) -> u64 {
        let id = self.insert(request, deadline, None);
        self.requeue_front(id);
        id
    }

    /// Moves a request to the front of the queue. It must not be queued already.
    pub(super) fn requeue_front(&mut self, id: u64) {
        let first = self.ends.0;
        let Some(entry) = self.entry(id) else { return };
        entry.queued = Some((NONE, first));
        self.ends.0 = slab_index(id);
        match self.entry_at(first).and_then(|entry| entry.queued.as_mut()) {
            Some((previous, _)) => *previous = slab_index(id),
            None => self.ends.1 = slab_index(id),
        }
    }

    #[inline]
    fn insert(&mut self, request: T, deadline: Instant, queued: Option<(u32, u32)>) -> u64 {
        self.generation = self.generation.wrapping_add(1);
        let entry = self.entries.vacant_entry();
        let id = (u64::from(self.generation) << 32) | entry.key() as u64;
        entry.insert(TableEntry { id, request, deadline, queued });
        self.deadlines.schedule(slab_index(id), deadline);
        id
    }

    /// Returns the request at the front of the queue.
    pub(super) fn front(&mut self) -> Option<&T> {
        self.entry_at(self.ends.0).map(|entry| &entry.request)
    }

    /// Dequeues the front request. It stays in the table until it is removed.
    pub(super) fn pop_front(&mut self) -> Option<(u64, Instant, &mut T)> {
        let first = self.ends.0;
        let (_, next) = self.entry_at(first)?.queued.take()?;
        self.ends.0 = next;
        match self.entry_at(next).and_then(|entry| entry.queued.as_mut()) {
            Some((previous, _)) => *previous = NONE,
            None => self.ends.1 = NONE,
        }
        self.entry_at(first).map(|entry| (entry.id, entry.deadline, &mut entry.request))
    }

    fn unqueue(&mut self, id: u64) {
        let Some((previous, next)) = self.entry(id).and_then(|entry| entry.queued.take()) else { return };
        match self.entry_at(previous).and_then(|entry| entry.queued.as_mut()) {
            Some((_, link)) => *link = next,
            None => self.ends.0 = next,
        }
        match self.entry_at(next).and_then(|entry| entry.queued.as_mut()) {
            Some((its_previous, _)) => *its_previous = previous,
            None => self.ends.1 = previous,
        }
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        self.entry(id).map(|entry| &mut entry.request)
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.entries.get(slab_index(id) as usize).is_some_and(|entry| entry.id == id)
    }

    pub(super) fn set_deadline(&mut self, id: u64, deadline: Instant) {
        if let Some(entry) = self.entry(id) {
            entry.deadline = deadline;
            self.deadlines.schedule(slab_index(id), deadline);
        }
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<T> {
        if self.entry(id)?.queued.is_some() {
            self.unqueue(id);
        }
        Some(self.entries.remove(slab_index(id) as usize).request)
    }

    /// Removes and returns one expired request. Call it repeatedly until it returns `None`.
    pub(super) fn remove_expired(&mut self, now: Instant) -> Option<T> {
        while let Some(index) = self.deadlines.pop_due(now) {
            let Some(&mut TableEntry { id, deadline, .. }) = self.entry_at(index) else { continue };
            if deadline <= now {
                return self.remove(id);
            }
            self.deadlines.schedule(index, deadline);
        }
        None
    }

    /// Returns when to call [`remove_expired`](Self::remove_expired) next, or `None` if no check is scheduled.
    pub(super) fn next_check(&self) -> Option<Instant> {
        self.deadlines.next()
    }

    /// Removes all requests.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = T> {
        self.ends = (NONE, NONE);
        self.deadlines = Deadlines::default();
        self.entries.drain().map(|entry| entry.request)
    }

    /// Returns the IDs of all requests that are not queued. **Scans the whole table.**
    pub(super) fn sent(&self) -> Vec<u64> {
        self.entries.iter().filter(|(_, entry)| entry.queued.is_none()).map(|(_, entry)| entry.id).collect()
    }

    fn entry(&mut self, id: u64) -> Option<&mut TableEntry<T>> {
        self.entry_at(slab_index(id)).filter(|entry| entry.id == id)
    }

    fn entry_at(&mut self, index: u32) -> Option<&mut TableEntry<T>> {
        #[cfg(test)]
        self.visited.set(self.visited.get() + 1);
        self.entries.get_mut(index as usize)
    }
}

/// Extracts the slab index from a request ID. Indexes stay far below `u32::MAX`.
fn slab_index(id: u64) -> u32 {
    id as u32
}

/// Schedules expiry checks for the table's slab indexes.
///
/// Almost all requests complete long before their deadline, and a timer per request would cost more than the rest of
/// the table. Instead, each index has one check, set to the earliest deadline seen there since its last check. Most
/// requests find a check already scheduled, which costs one comparison.
#[derive(Default)]
struct Deadlines {
    /// The time of the next check for each index.
    by_index: Vec<Option<Instant>>,
    /// The scheduled checks, earliest first.
    by_time: BTreeSet<(Instant, u32)>,
}

impl Deadlines {
    /// Ensures that an index is checked no later than `deadline`.
    fn schedule(&mut self, index: u32, deadline: Instant) {
        let position = index as usize;
        if position >= self.by_index.len() {
            self.by_index.resize(position + 1, None);
        }
        match self.by_index[position] {
            Some(check_at) if check_at <= deadline => return,
            Some(check_at) => drop(self.by_time.remove(&(check_at, index))),
            None => {}
        }
        self.by_index[position] = Some(deadline);
        self.by_time.insert((deadline, index));
    }

    /// Removes and returns an index whose check is due.
    fn pop_due(&mut self, now: Instant) -> Option<u32> {
        let (check_at, index) = *self.by_time.first()?;
        if check_at > now {
            return None;
        }
        self.by_time.pop_first();
        self.by_index[index as usize] = None;
        Some(index)
    }

    fn next(&self) -> Option<Instant> {
        self.by_time.first().map(|(check_at, _)| *check_at)
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, time::Duration};

    use proptest::prelude::*;

    use super::*;

    const REQUEST_COUNT: usize = 10_000;

    fn after(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    /// Returns a table of [`REQUEST_COUNT`] requests that expire one minute after `start`, and their IDs.
    fn large_table(start: Instant) -> (RequestTable<usize>, Vec<u64>) {
        let mut table = RequestTable::default();
        let ids = (0..REQUEST_COUNT).map(|number| table.push_back(number, after(start, 60_000))).collect();
        (table, ids)
    }

    fn count_visits<T>(table: &mut RequestTable<T>, operation: impl FnOnce(&mut RequestTable<T>)) -> usize {
        table.visited.set(0);
        operation(table);
        table.visited.get()
    }

    #[test]
    fn expiry_visits_only_expired_requests() {
        let start = Instant::now();
        let (mut table, _) = large_table(start);
        table.push_back(REQUEST_COUNT, after(start, 5));
        table.push_back(REQUEST_COUNT + 1, after(start, 7));
        let visited = count_visits(&mut table, |table| {
            assert_eq!(table.remove_expired(after(start, 4)), None);
            assert_eq!(table.remove_expired(after(start, 5)), Some(REQUEST_COUNT));
            assert_eq!(table.remove_expired(after(start, 6)), None);
            assert_eq!(table.next_check(), Some(after(start, 7)));
        });
        assert!(visited < 10, "{visited}");
    }

    #[test]
    fn queue_operations_do_not_scan_the_table() {
        let start = Instant::now();
        let (mut table, ids) = large_table(start);
        let visited = count_visits(&mut table, |table| {
            // Remove from the middle of the queue, as a cancellation does.
            assert_eq!(table.remove(ids[REQUEST_COUNT / 2]), Some(REQUEST_COUNT / 2));
            table.push_back(REQUEST_COUNT, after(start, 1));
            table.push_front(REQUEST_COUNT + 1, after(start, 1));
            assert_eq!(table.pop_front().map(|(_, _, number)| *number), Some(REQUEST_COUNT + 1));
        });
        assert!(visited < 30, "{visited}");
    }

    #[test]
    fn successive_requests_at_one_index_share_an_expiry_check() {
        let start = Instant::now();
        let mut table = RequestTable::default();
        for ms in 0..1_000 {
            let id = table.push_back((), after(start, ms + 500));
            table.remove(id);
        }
        assert_eq!(table.deadlines.by_time.len(), 1);
        table.push_back((), after(start, 2_000));
        let visited = count_visits(&mut table, |table| assert_eq!(table.remove_expired(after(start, 1_999)), None));
        assert!(visited < 3, "{visited}");
        assert_eq!(table.next_check(), Some(after(start, 2_000)));
    }

    #[derive(Clone, Debug)]
    enum Step {
        PushLast(u64),
        PushFirst(u64),
        Pop,
        PutFirst(prop::sample::Index),
        Remove(prop::sample::Index),
        SetDeadline(prop::sample::Index, u64),
        Expire(u64),
        Drain,
    }

    fn any_step() -> impl Strategy<Value = Step> {
        use Step::{Drain, Expire, Pop, PushFirst, PushLast, PutFirst, Remove, SetDeadline};
        prop_oneof![
            8 => (0..50_u64).prop_map(PushLast),
            2 => (0..50_u64).prop_map(PushFirst),
            4 => Just(Pop),
            2 => any::<prop::sample::Index>().prop_map(PutFirst),
            4 => any::<prop::sample::Index>().prop_map(Remove),
            2 => (any::<prop::sample::Index>(), 0..50_u64).prop_map(|(which, ms)| SetDeadline(which, ms)),
            2 => (0..50_u64).prop_map(Expire),
            1 => Just(Drain),
        ]
    }

    /// A naive reference implementation that uses linear scans.
    #[derive(Default)]
    struct Model {
        /// Id, number and deadline.
        all: Vec<(u64, usize, u64)>,
        queue: VecDeque<u64>,
    }

    impl Model {
        fn remove(&mut self, id: u64) -> Option<usize> {
            self.queue.retain(|queued| *queued != id);
            let position = self.all.iter().position(|(other_id, ..)| *other_id == id)?;
            Some(self.all.remove(position).1)
        }
    }

    proptest! {
        #[test]
        fn table_matches_the_naive_model(steps in prop::collection::vec(any_step(), 0..200)) {
            let (start, mut table, mut model) = (Instant::now(), RequestTable::default(), Model::default());
            for (number, step) in steps.into_iter().enumerate() {
                let pick = |which: prop::sample::Index, model: &Model| {
                    if model.all.is_empty() { u64::MAX } else { which.get(&model.all).0 }
                };
                match step {
                    Step::PushLast(ms) => {
                        let id = table.push_back(number, after(start, ms));
                        model.all.push((id, number, ms));
                        model.queue.push_back(id);
                    }
                    Step::PushFirst(ms) => {
                        let id = table.push_front(number, after(start, ms));
                        model.all.push((id, number, ms));
                        model.queue.push_front(id);
                    }
                    Step::Pop => {
                        prop_assert_eq!(table.pop_front().map(|(id, ..)| id), model.queue.pop_front());
                    }
                    Step::PutFirst(which) => {
                        let id = pick(which, &model);
                        if table.contains(id) && !model.queue.contains(&id) {
                            table.requeue_front(id);
                            model.queue.push_front(id);
                        }
                    }
                    Step::Remove(which) => {
                        let id = pick(which, &model);
                        prop_assert_eq!(table.remove(id), model.remove(id));
                        prop_assert_eq!(table.remove(id), None);
                    }
                    Step::SetDeadline(which, ms) => {
                        let id = pick(which, &model);
                        table.set_deadline(id, after(start, ms));
                        model.all.iter_mut().filter(|(other_id, ..)| *other_id == id).for_each(|it| it.2 = ms);
                    }
                    Step::Expire(now) => {
                        let mut late: Vec<usize> = std::iter::from_fn(|| table.remove_expired(after(start, now))).collect();
                        let ids: Vec<u64> = model.all.iter().filter(|it| it.2 <= now).map(|it| it.0).collect();
                        let mut expected: Vec<usize> = ids.into_iter().filter_map(|id| model.remove(id)).collect();
                        late.sort_unstable();
                        expected.sort_unstable();
                        prop_assert_eq!(late, expected);
                    }
                    Step::Drain => {
                        prop_assert_eq!(table.drain().count(), model.all.len());
                        model = Model::default();
                    }
                }
                prop_assert_eq!(table.entries.len(), model.all.len());
                prop_assert_eq!(table.has_queued(), !model.queue.is_empty());
                let next = model.all.iter().map(|it| after(start, it.2)).min();
                prop_assert!(next.is_none() || table.next_check() <= next);
                let mut sent: Vec<u64> = model.all.iter().map(|it| it.0).filter(|id| !model.queue.contains(id)).collect();
                let mut actual = table.sent();
                sent.sort_unstable();
                actual.sort_unstable();
                prop_assert_eq!(actual, sent);
            }
        }
    }
}
