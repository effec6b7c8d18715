use std::collections::{BTreeMap, BTreeSet};

use larder_core::version::HybridTime;
use proptest::prelude::*;

use super::*;

const DELAY: Duration = Duration::from_secs(1);

fn version(number: u64) -> Version {
    Version::new(HybridTime::from_bits(number), 1)
}

fn key(name: &(impl ToString + ?Sized)) -> Key {
    Key::new(name.to_string()).unwrap()
}

fn slot(key: &Key) -> Slot {
    Slot::of("users", key.as_bytes())
}

/// A flusher with a manually advanced clock.
struct FlusherHarness {
    flusher: Flusher,
    now: Instant,
}

impl FlusherHarness {
    fn new(batch_len_max: usize) -> Self {
        Self { flusher: Flusher::new(DELAY, batch_len_max, 7), now: Instant::now() }
    }

    fn record(&mut self, name: &(impl ToString + ?Sized), number: u64) {
        let key = key(name);
        self.flusher.recorded(self.now, &key, slot(&key), version(number));
    }

    fn take(&mut self) -> Option<Batch> {
        self.flusher.take(self.now)
    }

    /// Advances the clock to the next due batch and takes it.
    fn next(&mut self) -> Batch {
        self.now = self.now.max(self.flusher.wake_at().expect("something is due"));
        self.take().expect("a due batch is returned")
    }

    /// Reports the batch's outcomes and confirms its settlements.
    fn complete(&mut self, batch: &Batch, outcome: impl Fn(&Key) -> Outcome) -> Vec<Settlement> {
        let outcomes = batch.items.iter().map(|(key, _)| outcome(key)).collect();
        let settlements = self.flusher.answered(self.now, batch.id, outcomes);
        self.flusher.settled(self.now, settlements.iter().map(|settlement| &settlement.key));
        settlements
    }

    /// Flushes all due keys and returns their names, sorted.
    fn flush_due(&mut self) -> Vec<String> {
        let mut flushed = Vec::new();
        while let Some(batch) = self.take() {
            flushed.extend(names(&batch));
            self.complete(&batch, |_| Outcome::Flushed);
        }
        flushed.sort();
        flushed
    }
}

fn names(batch: &Batch) -> Vec<String> {
    batch.items.iter().map(|(key, _)| String::from_utf8(key.as_bytes().to_vec()).unwrap()).collect()
}

#[test]
fn delay_starts_at_the_first_write_and_the_newest_is_flushed() {
    let mut harness = FlusherHarness::new(1);
    harness.record("a", 1);
    harness.now += DELAY / 2;
    harness.record("a", 3);
    harness.record("a", 2);
    assert!(harness.take().is_none());
    harness.now += DELAY / 2;
    let batch = harness.take().unwrap();
    assert_eq!(batch.items, [(key("a"), version(3))]);
    let settled = harness.complete(&batch, |_| Outcome::Flushed);
    assert_eq!(settled, [Settlement { key: key("a"), version: version(3), how: Settled::Flushed }]);
    assert!(harness.flusher.is_empty());
}

#[test]
fn next_flush_of_a_key_waits_until_the_previous_is_settled() {
    let mut harness = FlusherHarness::new(1);
    harness.record("a", 1);
    let batch = harness.next();
    harness.record("a", 2);
    harness.now += DELAY * 2;
    assert!(harness.take().is_none(), "the first flush is in flight");
    harness.flusher.answered(harness.now, batch.id, vec![Outcome::Flushed]);
    assert!(harness.take().is_none(), "the first flush is not settled");
    harness.flusher.settled(harness.now, [&key("a")]);
    assert_eq!(harness.take().unwrap().items, [(key("a"), version(2))]);
}

#[test]
fn keys_due_in_one_window_share_a_batch_and_are_never_early() {
    let mut harness = FlusherHarness::new(1_000);
    let (start, step, count) = (harness.now, Duration::from_millis(3), 500);
    let mut delays = Vec::new();
    let mut batches = 0;
    while delays.len() < count as usize {
        let elapsed = harness.now - start;
        if elapsed < step * count {
            harness.record(&elapsed.as_millis(), 1);
        }
        while let Some(batch) = harness.take() {
            batches += 1;
            let arrived = names(&batch).into_iter().map(|name| Duration::from_millis(name.parse().unwrap()));
            delays.extend(arrived.map(|arrived| elapsed - arrived));
            harness.complete(&batch, |_| Outcome::Flushed);
        }
        harness.now += step;
    }
    let late = DELAY + BATCH_WINDOW_MAX + step;
    assert!(delays.iter().all(|delays| *delays >= DELAY && *delays < late), "{delays:?}");
    let parts = (step * (count - 1)).div_duration_f64(BATCH_WINDOW_MAX).ceil();
    assert_eq!(f64::from(batches), parts + 1.0, "one batch per window, plus one for the first key");
}

#[test]
fn batches_respect_the_origins_size_limit() {
    let mut harness = FlusherHarness::new(3);
    for name in 0..7 {
        harness.record(&name, 1);
    }
    let sizes: Vec<usize> = (0..3).map(|_| harness.next().items.len()).collect();
    assert_eq!(sizes, [3, 3, 1]);
    assert!(harness.take().is_none());
}

#[test]
fn failed_key_backs_off_while_other_keys_proceed() {
    let mut harness = FlusherHarness::new(2);
    harness.record("bad", 1);
    let mut waits = Vec::new();
    for number in 0..14 {
        let before = harness.now;
        let batch = harness.next();
        waits.push(harness.now - before);
        assert_eq!(names(&batch), ["bad"]);
        harness.complete(&batch, |_| Outcome::Unknown);
        if number == 3 {
            harness.record("good", 1);
            harness.now += DELAY + BATCH_WINDOW_MAX;
            while let Some(batch) = harness.take() {
                harness
                    .complete(&batch, |key| if key.as_bytes() == b"bad" { Outcome::Unknown } else { Outcome::Flushed });
            }
            assert_eq!(harness.flusher.len(), 1, "the good one is flushed");
        }
    }
    assert!(waits[1] <= RETRY_MIN && waits[2] <= RETRY_MIN * 2, "{waits:?}");
    assert!(waits.iter().all(|wait| *wait <= RETRY_MAX) && waits.iter().any(|wait| *wait > RETRY_MAX / 4), "{waits:?}");
}

/// Nodes that fail at the same time must not retry at the same time.
#[test]
fn retry_delays_are_spread_over_the_full_range() {
    let wait = |seed: u64, failures: usize| {
        let mut harness = FlusherHarness { flusher: Flusher::new(DELAY, 1, seed), now: Instant::now() };
        harness.record("a", 1);
        let mut last = harness.now;
        for _ in 0..failures {
            let batch = harness.next();
            last = harness.now;
            harness.complete(&batch, |_| Outcome::Unknown);
        }
        harness.flusher.wake_at().unwrap() - last
    };
    for (failures, bound) in [(1, RETRY_MIN), (3, RETRY_MIN * 4), (20, RETRY_MAX)] {
        let waits: Vec<Duration> = (0..100).map(|seed| wait(seed, failures)).collect();
        assert!(waits.iter().all(|wait| *wait <= bound), "{waits:?}");
        for part in [0, 1, 2, 3] {
            let is_in_part = |wait: &&Duration| **wait >= bound * part / 4 && **wait <= bound * (part + 1) / 4;
            assert!(waits.iter().filter(is_in_part).count() > 5, "{failures} failures: {waits:?}");
        }
    }
}

#[test]
fn retry_sends_the_newest_version() {
    let mut harness = FlusherHarness::new(1);
    harness.record("a", 1);
    let batch = harness.next();
    harness.record("a", 2);
    harness.complete(&batch, |_| Outcome::Unknown);
    assert_eq!(harness.next().items, [(key("a"), version(2))]);
}

#[test]
fn refused_conflicting_and_discarded_writes_are_not_retried() {
    let mut harness = FlusherHarness::new(3);
    for name in ["refused", "conflict", "gone"] {
        harness.record(&name, 1);
    }
    let batch = harness.next();
    let settled = harness.complete(&batch, |key| match key.as_bytes() {
        b"refused" => Outcome::Refused("no".into()),
        b"conflict" => Outcome::Conflict,
        _ => Outcome::Gone,
    });
    let how: Vec<Settled> = settled.into_iter().map(|settlement| settlement.how).collect();
    assert_eq!(how, [Settled::Refused("no".into()), Settled::Conflict]);
    assert!(harness.flusher.is_empty());
}

#[test]
fn bisection_isolates_a_poison_write_and_flushes_the_rest() {
    for outcome in [Outcome::Unknown, Outcome::Refused("poison".into())] {
        let mut harness = FlusherHarness::new(100);
        for name in 0..10_000 {
            harness.record(&name, 1);
        }
        let is_poison = |key: &Key| key.as_bytes() == b"4242";
        let (mut requests, mut after_last) = (0, None);
        while harness.flusher.len() > 1 {
            let batch = harness.next();
            requests += 1;
            assert!(requests < 1000, "it is never found");
            let has_poison = batch.items.iter().any(|(key, _)| is_poison(key));
            harness.complete(&batch, |_| if has_poison { outcome.clone() } else { Outcome::Flushed });
            after_last = Some(harness.now);
        }
        // A batch of 100 is halved 7 times, and each time one half succeeds.
        assert!(requests <= 100 + 2 * 7, "{requests}");
        assert!(after_last.is_some());
    }
}

#[test]
fn refused_batch_is_bisected_even_if_one_of_its_records_was_gone() {
    let mut harness = FlusherHarness::new(100);
    ["gone", "innocent", "poison"].into_iter().for_each(|name| harness.record(name, 1));
    let batch = harness.next();
    let outcome = |name: &Key| if *name == key("gone") { Outcome::Gone } else { Outcome::Refused("poison".into()) };
    assert_eq!(harness.complete(&batch, outcome), []);
    assert_eq!((harness.flusher.len(), harness.next().items.len()), (2, 1));
}

#[test]
fn part_that_never_gets_through_does_not_keep_later_batches_from_being_split() {
    let mut harness = FlusherHarness::new(100);
    let mut flush = |names: &[&str]| {
        names.iter().for_each(|name| harness.record(name, 1));
        let mut settled = Vec::new();
        for _ in 0..50 {
            let batch = harness.next();
            let has_poison = batch.items.iter().any(|(name, _)| name.as_bytes().starts_with(b"poison"));
            let outcome = |name: &Key| match name.as_bytes() {
                [b'd', ..] => Outcome::Unreached,
                _ if has_poison => Outcome::Refused("poison".into()),
                _ => Outcome::Flushed,
            };
            settled.extend(harness.complete(&batch, outcome).into_iter().map(|settlement| settlement.key));
        }
        settled
    };
    assert_eq!(flush(&["denied1", "denied2", "poison1"]), [key("poison1")]);
    assert!(flush(&["innocent", "poison2"]).contains(&key("innocent")));
}

#[test]
fn outage_does_not_split_every_batch() {
    let mut harness = FlusherHarness::new(100);
    for name in 0..10_000 {
        harness.record(&name, 1);
    }
    let end = harness.now + Duration::from_secs(60);
    let (mut requests, mut first) = (0, 0);
    while harness.flusher.wake_at().is_some_and(|at| at < end) {
        let batch = harness.next();
        harness.complete(&batch, |_| Outcome::Unknown);
        requests += 1;
        first += usize::from(harness.now == end - Duration::from_secs(59));
    }
    assert_eq!(first, 100, "each batch was tried when it was due");
    // About 10 attempts for each of the 100 batches, plus a few bisections.
    assert!(requests < 2500, "{requests}");
    // Once the origin recovers, all keys are flushed, mostly in whole batches.
    let mut requests = 0;
    while !harness.flusher.is_empty() {
        let batch = harness.next();
        harness.complete(&batch, |_| Outcome::Flushed);
        requests += 1;
    }
    assert!(requests < 1000, "{requests}");
}

#[test]
fn batch_is_not_split_when_the_origin_is_unreachable() {
    let mut harness = FlusherHarness::new(100);
    for name in 0..100 {
        harness.record(&name, 1);
    }
    for _ in 0..5 {
        let batch = harness.next();
        assert_eq!(batch.items.len(), 100);
        harness.complete(&batch, |_| Outcome::Unreached);
    }
}

#[test]
fn drain_flushes_without_delay_until_its_deadline() {
    let mut harness = FlusherHarness::new(1);
    harness.record("failed", 1);
    let batch = harness.next();
    harness.complete(&batch, |_| Outcome::Unknown);
    harness.record("fresh", 1);
    let until = harness.now + DELAY;
    harness.flusher.drain(harness.now, until);
    assert_eq!(harness.flush_due(), ["failed", "fresh"]);
    harness.record("late", 1);
    assert_eq!(names(&harness.take().unwrap()), ["late"]);
    harness.record("too late", 1);
    harness.now = until;
    assert!(harness.take().is_none() && harness.flusher.wake_at().is_none());
}

#[test]
fn write_delay_can_be_suspended_and_resumed() {
    let mut harness = FlusherHarness::new(1);
    harness.record("a", 1);
    let batch = harness.next();
    harness.record("a", 2);
    harness.flusher.suspend_delay(harness.now);
    harness.record("b", 1);
    harness.complete(&batch, |_| Outcome::Flushed);
    assert_eq!(harness.flush_due(), ["a", "b"]);
    harness.flusher.resume_delay();
    harness.record("c", 1);
    assert!(harness.take().is_none() && harness.flusher.wake_at() == Some(harness.now + DELAY));
}

#[test]
fn suspending_the_delay_resumes_flushing_after_an_expired_drain() {
    let mut harness = FlusherHarness::new(1);
    harness.flusher.drain(harness.now, harness.now);
    harness.record("a", 1);
    assert!(harness.take().is_none() && harness.flusher.wake_at().is_none());
    harness.flusher.suspend_delay(harness.now);
    assert_eq!(names(&harness.take().unwrap()), ["a"]);
}

#[test]
fn later_deadline_resumes_flushing_after_an_expired_drain() {
    let mut harness = FlusherHarness::new(1);
    harness.flusher.drain(harness.now, harness.now);
    harness.record("a", 1);
    assert!(harness.take().is_none());
    harness.flusher.drain(harness.now, harness.now + DELAY);
    assert!(harness.flusher.wake_at().is_some_and(|at| at <= harness.now));
}

#[test]
fn released_slot_finishes_in_flight_flushes_and_starts_no_more() {
    let mut harness = FlusherHarness::new(1);
    harness.record("{x}under way", 1);
    let batch = harness.next();
    harness.record("{x}under way", 2);
    harness.record("{x}waiting", 1);
    harness.record("{y}elsewhere", 1);
    let slot = slot(&key("{x}"));
    assert_eq!(harness.flusher.release(|other| other == slot), 1);
    assert_eq!(harness.complete(&batch, |_| Outcome::Flushed).len(), 1, "the result is still persisted");
    assert_eq!(harness.flusher.under_way(|other| other == slot), 0);
    harness.now += DELAY;
    assert_eq!(names(&harness.take().unwrap()), ["{y}elsewhere"]);
    assert!(harness.take().is_none());
}

#[test]
fn regained_slot_is_flushed_again() {
    let mut harness = FlusherHarness::new(2);
    harness.record("{x}a", 1);
    harness.record("{x}b", 1);
    let batch = harness.next();
    harness.flusher.release(|other| other == slot(&key("{x}")));
    harness.record("{x}a", 1);
    harness.complete(&batch, |_| Outcome::Unknown);
    assert_eq!(names(&harness.next()), ["{x}a"]);
    assert_eq!(harness.flusher.len(), 1);
}

/// One action in the property test.
#[derive(Clone, Debug)]
enum FlushTestStep {
    Record(u8),
    AdvanceMs(u16),
    Take,
    Respond(prop::sample::Index),
    Settle(prop::sample::Index),
    Poison(u8),
    SetFailureMode(u8),
}

fn steps() -> impl Strategy<Value = Vec<FlushTestStep>> {
    let index = any::<prop::sample::Index>;
    let step = prop_oneof![
        4 => (0..12u8).prop_map(FlushTestStep::Record),
        3 => (0..1500u16).prop_map(FlushTestStep::AdvanceMs),
        4 => Just(FlushTestStep::Take),
        4 => index().prop_map(FlushTestStep::Respond),
        3 => index().prop_map(FlushTestStep::Settle),
        1 => (0..12u8).prop_map(FlushTestStep::Poison),
        1 => (0..4u8).prop_map(FlushTestStep::SetFailureMode),
    ];
    proptest::collection::vec(step, 1..200)
}

/// A model of the origin and the ledger that checks the flusher's invariants.
#[derive(Default)]
struct FlushModel {
    next: u64,
    /// The newest recorded version of each key.
    newest: BTreeMap<Key, Version>,
    /// The last settled version of each key.
    settled: BTreeMap<Key, Version>,
    /// The last version of each key that was sent to the origin.
    sent: BTreeMap<Key, Version>,
    in_flight: Vec<Batch>,
    settling: Vec<Settlement>,
    busy: BTreeSet<Key>,
    poison: BTreeSet<Key>,
    failure_mode: u8,
}

impl FlushModel {
    fn on_batch(&mut self, batch: Batch, batch_len_max: usize) {
        assert!(!batch.items.is_empty() && batch.items.len() <= batch_len_max);
        for (key, version) in &batch.items {
            assert_eq!(self.newest[key], *version, "the newest is flushed");
            assert!(self.busy.insert(key.clone()), "one flush of a key at a time");
            assert!(
                self.settled.get(key).is_none_or(|settled| settled < version),
                "a settled version is not flushed again"
            );
            let before = self.sent.insert(key.clone(), *version);
            assert!(before.is_none_or(|before| before <= *version), "versions go in order");
        }
        self.in_flight.push(batch);
    }

    fn outcomes(&self, batch: &Batch) -> Vec<Outcome> {
        let has_poison = batch.items.iter().any(|(key, _)| self.poison.contains(key));
        let outcome = |(key, _): &(Key, Version)| match self.failure_mode {
            1 => Outcome::Unknown,
            2 => Outcome::Unreached,
            // One poison key fails the whole batch.
            3 if has_poison => Outcome::Unknown,
            _ if self.poison.contains(key) => Outcome::Refused("poison".into()),
            _ => Outcome::Flushed,
        };
        batch.items.iter().map(outcome).collect()
    }

    fn on_response(&mut self, batch: &Batch, settlements: Vec<Settlement>) {
        for (key, _) in &batch.items {
            if !settlements.iter().any(|settlement| settlement.key == *key) {
                self.busy.remove(key);
            }
        }
        self.settling.extend(settlements);
    }

    fn on_settled(&mut self, settlement: &Settlement) {
        self.busy.remove(&settlement.key);
        self.settled.insert(settlement.key.clone(), settlement.version);
    }
}

proptest! {
    #[test]
    fn writes_flush_in_order_and_are_never_lost_or_settled_twice(steps in steps(), batch_len_max in 1..6usize) {
        let mut harness = FlusherHarness::new(batch_len_max);
        let mut model = FlushModel::default();
        for step in steps {
            match step {
                FlushTestStep::Record(name) => {
                    model.next += 1;
                    harness.record(&name, model.next);
                    model.newest.insert(key(&name), version(model.next));
                }
                FlushTestStep::AdvanceMs(ms) => harness.now += Duration::from_millis(ms.into()),
                FlushTestStep::Take => {
                    if let Some(batch) = harness.take() {
                        model.on_batch(batch, batch_len_max);
                    }
                }
                FlushTestStep::Respond(index) if !model.in_flight.is_empty() => {
                    let batch = model.in_flight.swap_remove(index.index(model.in_flight.len()));
                    let settlements = harness.flusher.answered(harness.now, batch.id, model.outcomes(&batch));
                    model.on_response(&batch, settlements);
                }
                FlushTestStep::Settle(index) if !model.settling.is_empty() => {
                    let settlement = model.settling.swap_remove(index.index(model.settling.len()));
                    model.on_settled(&settlement);
                    harness.flusher.settled(harness.now, [&settlement.key]);
                }
                FlushTestStep::Poison(name) => drop(model.poison.insert(key(&name))),
                FlushTestStep::SetFailureMode(mode) => model.failure_mode = mode,
                FlushTestStep::Respond(_) | FlushTestStep::Settle(_) => {}
            }
        }
        // From here on, the origin accepts every write.
        model.failure_mode = 3;
        model.poison.clear();
        let mut rounds = 0;
        while !harness.flusher.is_empty() {
            rounds += 1;
            prop_assert!(rounds < 10_000, "flushing must terminate");
            for batch in std::mem::take(&mut model.in_flight) {
                let settlements = harness.flusher.answered(harness.now, batch.id, model.outcomes(&batch));
                model.on_response(&batch, settlements);
            }
            for settlement in std::mem::take(&mut model.settling) {
                model.on_settled(&settlement);
                harness.flusher.settled(harness.now, [&settlement.key]);
            }
            if let Some(at) = harness.flusher.wake_at() {
                harness.now = harness.now.max(at);
            }
            while let Some(batch) = harness.take() {
                model.on_batch(batch, batch_len_max);
            }
        }
        prop_assert_eq!(model.settled, model.newest);
        prop_assert!(harness.flusher.bisection.is_none() && harness.flusher.retries.is_empty() && harness.flusher.queued.is_empty());
    }
}
