//! The flights and writers of one key, as a state machine without I/O.
//!
//! A flight is *open* while callers may join it, and *attached* until a write, an invalidation or a change of owner
//! supersedes it. At most [`UNDER_WAY_MAX`] flights run concurrently, so that repeated detaching cannot pile up loads.
//! One more may be *queued* behind them, and stays open. A *solo* flight is never open, and does not count towards that
//! limit.
//!
//! Writers run in arrival order. While there is any writer the key is *guarded*: running flights are detached and no
//! flight starts (P2).

use std::collections::VecDeque;

use smallvec::SmallVec;
use tokio::time::Instant;

use crate::support::{Rule, is_enabled};

/// The maximum number of running flights per key: one that callers can join, and an earlier one that they no longer can
/// (G2, I1). If the later flight completes first, the earlier one's result is not cached.
pub const UNDER_WAY_MAX: usize = 2;

/// The maximum number of solo flights per key. It leaves a fifth of the key's shard to other keys.
const SOLO_FLIGHTS_MAX: usize = 1_024;

/// The maximum number of queued writers per key. Each belongs to an open request.
pub const WRITERS_MAX: usize = 1_024;

/// Identifies a flight or writer within a shard. IDs increase monotonically.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FlightId(pub(super) u64);

/// A counter that closes all running flights of a table at once. Callers cannot join a flight that started before the
/// last increment.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct SealEpoch(pub(super) u64);

#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct FlightEntry<F> {
    id: FlightId,
    /// The epoch in which the flight started running. Ignored while it is queued.
    epoch: SealEpoch,
    open: bool,
    open_until: Option<Instant>,
    attached: bool,
    running: bool,
    solo: bool,
    waiters: usize,
    deadline: Instant,
    first_deadline: Instant,
    flight: F,
}

/// An active or queued writer. `W` notifies it when it reaches the front of the queue.
struct WriterEntry<W> {
    id: FlightId,
    notifier: Option<W>,
    /// Whether the write was sent to the origin or journal and can no longer be undone.
    is_committing: bool,
}

/// The flights and writers of one key. `F` is the caller's handle for a flight, and `W` its handle for a queued writer.
pub(super) struct KeyState<F, W = ()> {
    /// Most keys have a single flight, which is stored inline.
    entries: SmallVec<FlightEntry<F>, 1>,
    /// The writer at the front holds the write lock. Boxed because most keys have no writers.
    #[expect(
        clippy::box_collection,
        reason = "the box shrinks this field from four words to one for every key in flight"
    )]
    writers: Option<Box<VecDeque<WriterEntry<W>>>>,
}

impl<F: Clone, W> KeyState<F, W> {
    pub(super) fn new() -> Self {
        Self { entries: SmallVec::new(), writers: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && !self.is_guarded()
    }

    /// Returns whether the key has an active or queued writer.
    pub(super) fn is_guarded(&self) -> bool {
        self.writers.is_some()
    }

    /// Returns whether a write guard blocks loading, leasing and caching the key (P2).
    pub(super) fn is_blocked(&self) -> bool {
        self.is_guarded() && is_enabled(Rule::P2)
    }

    /// Queues a writer and detaches the running flights. Returns whether the writer is first in the queue, or `None` if
    /// there are already [`WRITERS_MAX`].
    pub(super) fn enqueue_writer(&mut self, id: FlightId, notifier: W) -> Option<bool> {
        self.detach();
        let writers = self.writers.get_or_insert_default();
        if writers.len() >= WRITERS_MAX {
            return None;
        }
        let is_first = writers.is_empty();
        writers.push_back(WriterEntry { id, notifier: (!is_first).then_some(notifier), is_committing: false });
        Some(is_first)
    }

    /// Records whether this writer is making a change that can no longer be undone.
    pub(super) fn set_committing(&mut self, id: FlightId, is_committing: bool) {
        let writer = self.writers.as_mut().and_then(|writers| writers.iter_mut().find(|writer| writer.id == id));
        if let Some(writer) = writer {
            writer.is_committing = is_committing;
        }
    }

    /// Returns whether any writer's change can no longer be undone.
    pub(super) fn is_committing(&self) -> bool {
        self.writers.as_ref().is_some_and(|writers| writers.iter().any(|writer| writer.is_committing))
    }

    /// Removes a finished or cancelled writer. Returns the next writer to notify and, if no writers remain, the queued
    /// flights that may start.
    pub(super) fn remove_writer(&mut self, id: FlightId, epoch: SealEpoch) -> (Option<W>, SmallVec<F, 1>) {
        let Some(writers) = &mut self.writers else { return (None, SmallVec::new()) };
        writers.retain(|writer| writer.id != id);
        let next = writers.front_mut().and_then(|writer| writer.notifier.take());
        if writers.is_empty() {
            self.writers = None;
        }
        let mut started = SmallVec::new();
        while let Some(flight) = self.start_queued(epoch) {
            started.push(flight);
        }
        (next, started)
    }

    /// Iterates over all flights, running or queued.
    pub(super) fn flights(&self) -> impl Iterator<Item = &F> {
        self.entries.iter().map(|entry| &entry.flight)
    }

    /// Adds a waiter to the open flight, if there is one.
    pub(super) fn join(&mut self, deadline: Instant, epoch: SealEpoch) -> Option<F> {
        let is_open = |entry: &&mut FlightEntry<F>| entry.open && (entry.epoch == epoch || !entry.running);
        let is_recent = |entry: &&mut FlightEntry<F>| entry.open_until.is_none_or(|until| Instant::now() <= until);
        let entry = self.entries.iter_mut().filter(is_open).find(is_recent)?;
        entry.waiters += 1;
        (entry.deadline, entry.first_deadline) = (entry.deadline.max(deadline), entry.first_deadline.min(deadline));
        Some(entry.flight.clone())
    }

    /// Adds a new flight. If there [is no room](Self::has_room) for it to run, it is queued.
    pub(super) fn lead(&mut self, id: FlightId, deadline: Instant, flight: F, epoch: SealEpoch) {
        let running = self.has_room();
        self.entries.push(FlightEntry {
            id,
            epoch,
            open: true,
            open_until: None,
            attached: true,
            running,
            solo: false,
            waiters: 1,
            deadline,
            first_deadline: deadline,
            flight,
        });
    }

    /// Makes the flight that was just added a solo flight, which only writers can hold back.
    pub(super) fn make_last_solo(&mut self) {
        let running = !self.is_blocked();
        if let Some(entry) = self.entries.last_mut() {
            (entry.solo, entry.open, entry.running) = (true, false, running);
        }
    }

    pub(super) fn has_room_for_solo(&self) -> bool {
        self.entries.len() < SOLO_FLIGHTS_MAX
    }

    /// Returns whether another flight may start running.
    pub(super) fn has_room(&self) -> bool {
        !self.is_blocked() && self.running_count() < UNDER_WAY_MAX
    }

    /// Closes a flight to new callers. Returns its latest deadline, or `None` if it has no waiters.
    pub(super) fn seal(&mut self, id: FlightId) -> Option<Instant> {
        let entry = self.entry(id)?;
        // A caller must not join a request that was already sent (G2).
        entry.open &= !is_enabled(Rule::G2);
        (entry.waiters > 0).then_some(entry.deadline)
    }

    pub(super) fn seal_at(&mut self, id: FlightId, time: Instant) {
        if let Some(entry) = self.entry(id) {
            entry.open_until.get_or_insert(time);
        }
    }

    /// Detaches the running flights: they accept no more callers, and their results must not be cached. A queued flight
    /// has read nothing yet, so it stays attached.
    pub(super) fn detach(&mut self) {
        for entry in self.entries.iter_mut().filter(|entry| entry.running) {
            entry.open = false;
            entry.attached = false;
        }
    }

    /// Counts the leader as a waiter, so that the flight survives if all callers leave. Returns `false` if they already
    /// have.
    pub(super) fn keep_alive(&mut self, id: FlightId) -> bool {
        let Some(entry) = self.entry(id).filter(|entry| entry.waiters > 0) else { return false };
        entry.waiters += 1;
        true
    }

    /// Removes a waiter. Returns `true` if it was the last, which abandons and closes the flight.
    pub(super) fn leave(&mut self, id: FlightId) -> bool {
        let Some(entry) = self.entry(id) else { return false };
        entry.waiters = entry.waiters.saturating_sub(1);
        if entry.waiters > 0 {
            return false;
        }
        entry.open = false;
        entry.attached = false;
        true
    }

    /// Removes a finished flight, and returns a queued flight that may now start. If there is a result, earlier flights
    /// that are still running are detached, because their results could be older.
    pub(super) fn finish(&mut self, id: FlightId, has_result: bool, epoch: SealEpoch) -> Option<F> {
        if matches!(&self.entries[..], [only] if only.id == id) {
            self.entries.clear();
            return None;
        }
        self.entries.retain(|entry| entry.id != id);
        for earlier in self.entries.iter_mut().filter(|entry| has_result && entry.running && entry.id.0 < id.0) {
            (earlier.open, earlier.attached) = (false, false);
        }
        self.start_queued(epoch)
    }

    fn start_queued(&mut self, epoch: SealEpoch) -> Option<F> {
        if self.is_blocked() {
            return None;
        }
        let has_room = self.has_room();
        let next = self.entries.iter_mut().find(|entry| !entry.running && (has_room || entry.solo))?;
        (next.running, next.epoch) = (true, epoch);
        Some(next.flight.clone())
    }

    pub(super) fn is_attached(&self, id: FlightId) -> bool {
        // Only an attached flight may cache its result (G6).
        self.entries.iter().any(|entry| entry.id == id && (entry.attached || !is_enabled(Rule::G6)))
    }

    /// Returns the latest deadline of any caller that joined the flight.
    pub(super) fn deadline(&self, id: FlightId) -> Option<Instant> {
        self.entries.iter().find(|entry| entry.id == id).map(|entry| entry.deadline)
    }

    /// Returns the earliest deadline of any caller that joined one of the key's flights.
    pub(super) fn first_deadline(&self) -> Option<Instant> {
        self.entries.iter().map(|entry| entry.first_deadline).min()
    }

    /// Encodes the state for the model checker, so that equivalent states compare equal.
    #[cfg(test)]
    pub(super) fn state_key(&self) -> String {
        let flight = |entry: &FlightEntry<F>| {
            let FlightEntry { open, attached, running, waiters, .. } = entry;
            format!("{}{}{}{waiters}", u8::from(*open), u8::from(*attached), u8::from(*running))
        };
        let flights: Vec<String> = self.entries.iter().map(flight).collect();
        let writers = self.writers.iter().flat_map(|writers| writers.iter().map(|writer| writer.is_committing));
        format!("{flights:?}{:?}", writers.collect::<Vec<_>>())
    }

    /// Counts the running flights whose results may be cached.
    #[cfg(test)]
    pub(super) fn attached_running_count(&self) -> usize {
        self.entries.iter().filter(|entry| entry.attached && entry.running).count()
    }

    fn running_count(&self) -> usize {
        self.entries.iter().filter(|entry| entry.running && !entry.solo).count()
    }

    fn entry(&mut self, id: FlightId) -> Option<&mut FlightEntry<F>> {
        self.entries.iter_mut().find(|entry| entry.id == id)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    struct KeyStateDriver {
        state: KeyState<u64, u64>,
        next: u64,
        epoch: SealEpoch,
        start: Instant,
    }

    impl KeyStateDriver {
        fn new() -> Self {
            Self { state: KeyState::new(), next: 0, epoch: SealEpoch(0), start: Instant::now() }
        }

        fn deadline(&mut self) -> Instant {
            self.next += 1;
            self.start + Duration::from_secs(self.next)
        }

        fn join(&mut self) -> Option<FlightId> {
            let deadline = self.deadline();
            self.state.join(deadline, self.epoch).map(FlightId)
        }

        /// Adds a flight, and returns its ID and whether it starts immediately.
        fn lead(&mut self) -> (FlightId, bool) {
            let deadline = self.deadline();
            assert!(self.state.join(deadline, self.epoch).is_none(), "should lead");
            let started = self.state.has_room();
            self.state.lead(FlightId(self.next), deadline, self.next, self.epoch);
            (FlightId(self.next), started)
        }

        fn lead_running(&mut self) -> FlightId {
            let (id, started) = self.lead();
            assert!(started, "should begin");
            id
        }
    }

    #[test]
    fn callers_join_the_open_flight_and_its_deadline_is_the_latest() {
        let mut driver = KeyStateDriver::new();
        let first = driver.lead_running();
        assert_eq!(driver.join(), Some(first));
        assert_eq!(driver.state.deadline(first), Some(driver.start + Duration::from_secs(2)));
    }

    #[test]
    fn sealed_flight_cannot_be_joined_but_stays_attached() {
        let mut driver = KeyStateDriver::new();
        let first = driver.lead_running();
        assert_eq!(driver.join(), Some(first));
        let latest = driver.start + Duration::from_secs(driver.next);
        assert_eq!(driver.state.seal(first), Some(latest));
        let second = driver.lead_running();
        assert_ne!(first, second);
        assert!(driver.state.is_attached(first));
    }

    #[test]
    fn a_third_flight_waits_until_one_of_two_has_ended() {
        let mut driver = KeyStateDriver::new();
        let first = driver.lead_running();
        driver.state.seal(first);
        let second = driver.lead_running();
        driver.state.seal(second);
        let (third, started) = driver.lead();
        assert!(!started);
        assert_eq!(driver.join(), Some(third));
        assert_eq!(driver.state.finish(second, true, driver.epoch), Some(third.0));
        assert_eq!(driver.state.finish(first, true, driver.epoch), None);
    }

    #[test]
    fn flight_from_an_earlier_epoch_cannot_be_joined() {
        let mut driver = KeyStateDriver::new();
        let first = driver.lead_running();
        driver.epoch = SealEpoch(1);
        let second = driver.lead_running();
        assert!(driver.state.is_attached(first), "its result may still be cached");
        driver.epoch = SealEpoch(2);
        let (queued, started) = driver.lead();
        assert!(!started);
        driver.epoch = SealEpoch(3);
        assert_eq!(driver.join(), Some(queued), "a queued flight stays open");
        assert_eq!(driver.state.finish(first, true, driver.epoch), Some(queued.0));
        assert_eq!(driver.join(), Some(queued), "it started in this epoch");
        driver.epoch = SealEpoch(4);
        driver.state.finish(second, true, driver.epoch);
        assert!(driver.state.is_attached(queued), "it started after the finished flight");
        assert_ne!(driver.lead_running(), queued);
    }

    #[test]
    fn earlier_flight_is_detached_when_a_later_one_completes() {
        let mut driver = KeyStateDriver::new();
        let early = driver.lead_running();
        driver.epoch = SealEpoch(1);
        let late = driver.lead_running();
        driver.state.finish(late, false, driver.epoch);
        assert!(driver.state.is_attached(early), "the later flight had no result");
        let late = driver.lead_running();
        driver.state.finish(late, true, driver.epoch);
        assert!(!driver.state.is_attached(early));
        assert_ne!(driver.lead_running(), early);
    }

    #[test]
    fn detach_affects_running_flights_but_not_queued_ones() {
        let mut driver = KeyStateDriver::new();
        let first = driver.lead_running();
        driver.state.detach();
        let second = driver.lead_running();
        driver.state.detach();
        let (third, started) = driver.lead();
        assert!(!started);
        driver.state.detach();
        let attached = [first, second, third].map(|id| driver.state.is_attached(id));
        assert_eq!(attached, [false, false, true]);
        for id in [first, second, third] {
            driver.state.finish(id, true, driver.epoch);
        }
        assert!(driver.state.is_empty());
    }

    #[test]
    fn a_flight_without_waiters_is_abandoned_and_not_joined() {
        let mut driver = KeyStateDriver::new();
        let first = driver.lead_running();
        assert_eq!(driver.join(), Some(first));
        assert!(!driver.state.leave(first));
        assert!(driver.state.leave(first));
        assert_eq!(driver.state.seal(first), None);
        assert!(!driver.state.is_attached(first));
        assert_ne!(driver.lead_running(), first);
    }

    #[test]
    fn writers_run_in_order_and_block_new_flights() {
        let mut driver = KeyStateDriver::new();
        let early = driver.lead_running();
        assert_eq!(driver.state.enqueue_writer(FlightId(101), 101), Some(true));
        assert!(!driver.state.is_attached(early));
        assert_eq!(driver.state.enqueue_writer(FlightId(102), 102), Some(false));
        assert_eq!(driver.state.enqueue_writer(FlightId(103), 103), Some(false));
        let (late, started) = driver.lead();
        assert!(!started, "a get that misses waits");
        assert_eq!(driver.state.finish(early, true, driver.epoch), None, "even when no flight is running");
        // A writer that cancels while queued is skipped.
        assert_eq!(driver.state.remove_writer(FlightId(102), driver.epoch).0, None);
        assert_eq!(driver.state.remove_writer(FlightId(101), driver.epoch).0, Some(103));
        assert!(driver.state.is_guarded());
        let (next, started) = driver.state.remove_writer(FlightId(103), driver.epoch);
        assert_eq!((next, started.as_slice()), (None, &[late.0][..]));
        assert!(driver.state.is_attached(late), "it started after the writes finished");
    }

    #[test]
    fn writer_queue_is_bounded() {
        let mut driver = KeyStateDriver::new();
        for number in 0..WRITERS_MAX as u64 {
            assert_eq!(driver.state.enqueue_writer(FlightId(number), number), Some(number == 0));
        }
        assert_eq!(driver.state.enqueue_writer(FlightId(WRITERS_MAX as u64), 0), None);
    }

    #[test]
    fn write_is_committing_until_its_writer_is_removed() {
        let mut driver = KeyStateDriver::new();
        driver.state.enqueue_writer(FlightId(1), 1);
        assert!(!driver.state.is_committing());
        driver.state.set_committing(FlightId(1), true);
        assert!(driver.state.is_committing());
        driver.state.remove_writer(FlightId(1), driver.epoch);
        assert!(!driver.state.is_committing() && driver.state.is_empty());
    }
}
