//! What the flight table knows of one key: a state machine without I/O.
//!
//! Flights of a key come and go like this. One is *open* while callers may join it. It is *attached* until something
//! overtakes it: a write, an invalidation, a change of owner. At most [`UNDER_WAY_MAX`] work at the same time, so that a
//! key that is detached again and again can't pile loads up; one more may be *queued* behind them, open to everyone.
//!
//! Writers of a key have their turns in the order in which they came. From the first one's coming to the last one's end the
//! key is *guarded* (rule P2): what was under way is detached, and no flight begins.

use std::collections::VecDeque;

use smallvec::SmallVec;
use tokio::time::Instant;

use crate::rules::{Rule, is_enabled};

/// The most flights of one key that work at the same time (rules G2 and I1): one that is open, and one that was sealed
/// or detached before it. Of two that are attached, the one that began earlier is detached once the later one has brought something.
pub const UNDER_WAY_MAX: usize = 2;

/// The most writers of one key that wait for their turns: each is a caller's open request.
pub const WRITERS_MAX: usize = 1_024;

/// Tells the flights and the writers of a shard apart. Later ones have greater numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FlightId(pub(super) u64);

/// Counts how often all flights of a table were sealed. A flight that began in an earlier era is not joined any more.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct SealEpoch(pub(super) u64);

struct FlightEntry<F> {
    id: FlightId,
    /// When it began; of no account while it is queued.
    epoch: SealEpoch,
    open: bool,
    attached: bool,
    running: bool,
    waiters: usize,
    deadline: Instant,
    flight: F,
}

/// One who writes the key, or waits for that. `W` tells it of its turn.
struct WriterEntry<W> {
    id: FlightId,
    notifier: Option<W>,
    /// What it does can't be undone any more: the origin was asked.
    is_committing: bool,
}

/// The flights and the writers of one key. `F` is the shell's handle of a flight, `W` that of a writer who waits.
pub(super) struct KeyState<F, W = ()> {
    /// Most keys have one.
    entries: SmallVec<[FlightEntry<F>; 1]>,
    /// The first one has its turn. Most keys have none, and the place of an empty one is all that they take.
    #[expect(
        clippy::box_collection,
        reason = "there is a state for each key in flight: a word of it is for writers, not four"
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

    /// Whether somebody writes the key, or waits for that.
    pub(super) fn is_guarded(&self) -> bool {
        self.writers.is_some()
    }

    /// Whether the key is guarded against loads, copies and installations (rule P2).
    pub(super) fn is_blocked(&self) -> bool {
        self.is_guarded() && is_enabled(Rule::P2)
    }

    /// A writer comes: what is under way is detached. Whether it has its turn at once; else it is told when it does. `None`: there
    /// are [`WRITERS_MAX`].
    pub(super) fn enqueue_writer(&mut self, id: FlightId, notifier: W) -> Option<bool> {
        self.detach();
        let writers = self.writers.get_or_insert_default();
        if writers.len() >= WRITERS_MAX {
            return None;
        }
        let is_first = writers.is_empty();
        writers.push_back(WriterEntry { id, notifier: Some(notifier).filter(|_| !is_first), is_committing: false });
        Some(is_first)
    }

    /// The writer whose turn it is does from here on what can't be undone.
    pub(super) fn begin_commit(&mut self, id: FlightId) {
        let writer = self.writers.as_mut().and_then(|writers| writers.iter_mut().find(|writer| writer.id == id));
        if let Some(writer) = writer {
            writer.is_committing = true;
        }
    }

    /// Whether a writer does what can't be undone.
    pub(super) fn is_committing(&self) -> bool {
        self.writers.as_ref().is_some_and(|writers| writers.iter().any(|writer| writer.is_committing))
    }

    /// A writer goes, done or not. Answers with whom to tell that it is its turn, and the queued flights that begin now as nobody
    /// writes any more.
    pub(super) fn remove_writer(&mut self, id: FlightId, epoch: SealEpoch) -> (Option<W>, SmallVec<[F; 1]>) {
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

    /// Every flight, whatever its state.
    pub(super) fn flights(&self) -> impl Iterator<Item = &F> {
        self.entries.iter().map(|entry| &entry.flight)
    }

    /// A caller joins the open flight, if there is one.
    pub(super) fn join(&mut self, deadline: Instant, epoch: SealEpoch) -> Option<F> {
        let is_open = |entry: &&mut FlightEntry<F>| entry.open && (entry.epoch == epoch || !entry.running);
        let entry = self.entries.iter_mut().find(is_open)?;
        entry.waiters += 1;
        entry.deadline = entry.deadline.max(deadline);
        Some(entry.flight.clone())
    }

    /// A caller that found none to join leads this flight. Where there [is no room](Self::has_room) it is queued, and begins
    /// when another has ended.
    pub(super) fn lead(&mut self, id: FlightId, deadline: Instant, flight: F, epoch: SealEpoch) {
        let running = self.has_room();
        self.entries.push(FlightEntry { id, epoch, open: true, attached: true, running, waiters: 1, deadline, flight });
    }

    /// Whether another flight may be under way.
    pub(super) fn has_room(&self) -> bool {
        !self.is_blocked() && self.running_count() < UNDER_WAY_MAX
    }

    /// Nobody joins this flight any more. Says until when it is waited for; `None`: not at all.
    pub(super) fn seal(&mut self, id: FlightId) -> Option<Instant> {
        let entry = self.entry(id)?;
        // Rule G2.
        entry.open &= !is_enabled(Rule::G2);
        (entry.waiters > 0).then_some(entry.deadline)
    }

    /// Something overtook the key: what is under way must not be installed and takes no more callers. A flight that is
    /// only queued has asked nothing yet, so that it can't bring anything old.
    pub(super) fn detach(&mut self) {
        for entry in self.entries.iter_mut().filter(|entry| entry.running) {
            entry.open = false;
            entry.attached = false;
        }
    }

    /// The leader waits too from here on, so that the flight is not abandoned if all callers go. False if they have gone already.
    pub(super) fn keep_alive(&mut self, id: FlightId) -> bool {
        let Some(entry) = self.entry(id).filter(|entry| entry.waiters > 0) else { return false };
        entry.waiters += 1;
        true
    }

    /// A caller goes. Says whether it was the last: the flight is abandoned then and nobody joins it any more.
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

    /// A flight's leader is through with it. Answers with a queued flight that begins now. If it `has_result` something, a flight that began
    /// earlier and goes on is detached: it asked earlier, so that it may bring something older.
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
        if !self.has_room() {
            return None;
        }
        let next = self.entries.iter_mut().find(|entry| !entry.running)?;
        (next.running, next.epoch) = (true, epoch);
        Some(next.flight.clone())
    }

    pub(super) fn is_attached(&self, id: FlightId) -> bool {
        // Rule G6.
        self.entries.iter().any(|entry| entry.id == id && (entry.attached || !is_enabled(Rule::G6)))
    }

    /// The latest deadline of those who ever joined.
    pub(super) fn deadline(&self, id: FlightId) -> Option<Instant> {
        self.entries.iter().find(|entry| entry.id == id).map(|entry| entry.deadline)
    }

    /// Tells states apart that may go on differently.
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

    /// How many flights may be installed that work already.
    #[cfg(test)]
    pub(super) fn attached_running_count(&self) -> usize {
        self.entries.iter().filter(|entry| entry.attached && entry.running).count()
    }

    fn running_count(&self) -> usize {
        self.entries.iter().filter(|entry| entry.running).count()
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

        /// Leads a flight, and says whether it may begin.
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
        assert!(driver.state.is_attached(first), "what it brings may be installed all the same");
        driver.epoch = SealEpoch(2);
        let (queued, started) = driver.lead();
        assert!(!started);
        driver.epoch = SealEpoch(3);
        assert_eq!(driver.join(), Some(queued), "it has asked nothing yet");
        assert_eq!(driver.state.finish(first, true, driver.epoch), Some(queued.0));
        assert_eq!(driver.join(), Some(queued), "it began in this era");
        driver.epoch = SealEpoch(4);
        driver.state.finish(second, true, driver.epoch);
        assert!(driver.state.is_attached(queued), "it asked later than the one that ended");
        assert_ne!(driver.lead_running(), queued);
    }

    #[test]
    fn earlier_flight_is_detached_when_a_later_one_completes() {
        let mut driver = KeyStateDriver::new();
        let early = driver.lead_running();
        driver.epoch = SealEpoch(1);
        let late = driver.lead_running();
        driver.state.finish(late, false, driver.epoch);
        assert!(driver.state.is_attached(early), "the later one brought nothing");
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
        assert_eq!(driver.state.finish(early, true, driver.epoch), None, "also where there is room");
        // One that gives up before its turn is passed over.
        assert_eq!(driver.state.remove_writer(FlightId(102), driver.epoch).0, None);
        assert_eq!(driver.state.remove_writer(FlightId(101), driver.epoch).0, Some(103));
        assert!(driver.state.is_guarded());
        let (next, started) = driver.state.remove_writer(FlightId(103), driver.epoch);
        assert_eq!((next, started.as_slice()), (None, &[late.0][..]));
        assert!(driver.state.is_attached(late), "it has asked nothing before the writes ended");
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
        driver.state.begin_commit(FlightId(1));
        assert!(driver.state.is_committing());
        driver.state.remove_writer(FlightId(1), driver.epoch);
        assert!(!driver.state.is_committing() && driver.state.is_empty());
    }
}
