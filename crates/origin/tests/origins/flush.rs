//! Tests the flusher against a fake origin with paused time, and once with a real journal.

use std::{
    collections::BTreeMap,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder_core::{
    Change, Error, ErrorKind, Key, Store, Update, UpdateError, Value, Version, placement::Slot,
    testing::clock::TokioClock, version::HybridTime,
};
use larder_origin::{
    flush::{BATCHES_UNDER_WAY_MAX, Flush, FlushConfig, Ledger, Settled, Settlement},
    journal::{Journal, JournalConfig, Record, RecordId, RecordKey},
    storage::fake::FakeDisk,
};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

const DELAY: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(10);

/// How the fake origin responds to requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Behavior {
    Healthy,
    /// Refuses each update whose key starts with `poison`.
    Refusing,
    /// Fails the whole batch if any key starts with `poison`.
    FailingBatch,
    /// Finds each update whose key starts with `poison` premature.
    Waiting,
    Conflicting,
    Failing,
    Hanging,
    Panicking,
}

/// The keys and versions of a request.
type RecordedBatch = Vec<(String, Version)>;

struct FakeOrigin {
    batch_len_max: usize,
    behavior: Mutex<Behavior>,
    requests: Mutex<Vec<RecordedBatch>>,
    values: Mutex<BTreeMap<String, Version>>,
    in_flight: AtomicUsize,
    in_flight_max: AtomicUsize,
    gate: Semaphore,
    started: watch::Sender<usize>,
}

fn name(key: &Key) -> String {
    String::from_utf8(key.as_bytes().to_vec()).unwrap()
}

impl FakeOrigin {
    fn new(batch_len_max: usize) -> Arc<Self> {
        Arc::new(Self {
            batch_len_max,
            behavior: Mutex::new(Behavior::Healthy),
            requests: Mutex::default(),
            values: Mutex::default(),
            in_flight: AtomicUsize::new(0),
            in_flight_max: AtomicUsize::new(0),
            gate: Semaphore::new(Semaphore::MAX_PERMITS),
            started: watch::Sender::new(0),
        })
    }

    fn set_behavior(&self, behavior: Behavior) {
        *self.behavior.lock() = behavior;
    }

    fn batch_sizes(&self) -> Vec<usize> {
        self.requests.lock().iter().map(Vec::len).collect()
    }

    fn versions(&self, key: &str) -> Vec<Version> {
        let requests = self.requests.lock();
        requests.iter().flatten().filter(|(name, _)| name == key).map(|(_, version)| *version).collect()
    }

    async fn handle(&self, updates: Vec<Update>) -> Vec<Result<(), UpdateError>> {
        let items: Vec<_> = updates.iter().map(|update| (name(&update.key), update.version)).collect();
        self.requests.lock().push(items);
        let in_flight = self.in_flight.fetch_add(1, SeqCst) + 1;
        self.in_flight_max.fetch_max(in_flight, SeqCst);
        self.started.send_modify(|started| *started += 1);
        let _permit = self.gate.acquire().await.unwrap();
        // Simulate latency so that requests overlap.
        sleep(Duration::from_millis(1)).await;
        self.in_flight.fetch_sub(1, SeqCst);
        let behavior = *self.behavior.lock();
        let is_poison = |update: &Update| update.key.as_bytes().starts_with(b"poison");
        let has_poison = updates.iter().any(is_poison);
        if behavior == Behavior::Hanging {
            return pending().await;
        }
        assert!(behavior != Behavior::Panicking, "injected origin panic");
        let respond = |update: Update| match behavior {
            Behavior::Failing => Err(UpdateError::unknown("down")),
            Behavior::FailingBatch if has_poison => Err(UpdateError::unknown("choked")),
            Behavior::Refusing if is_poison(&update) => Err(UpdateError::refused("too bitter")),
            Behavior::Waiting if is_poison(&update) => {
                Err(UpdateError::premature(larder_core::Error::origin("no parent")))
            }
            Behavior::Conflicting => Err(UpdateError::Conflict),
            _ => {
                let before = self.values.lock().insert(name(&update.key), update.version);
                assert!(before.is_none_or(|before| before < update.version), "versions come in order, each once");
                Ok(())
            }
        };
        updates.into_iter().map(respond).collect()
    }
}

impl Store for FakeOrigin {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move { self.handle(vec![update]).await.pop().unwrap() })
    }

    fn update_batch_len_max(&self) -> usize {
        self.batch_len_max
    }

    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<(), UpdateError>>> {
        assert!((2..=self.batch_len_max).contains(&updates.len()));
        Box::pin(self.handle(updates))
    }
}

/// An in-memory ledger.
#[derive(Default)]
struct MemoryLedger {
    records: Mutex<BTreeMap<RecordId, Record>>,
    settled: Mutex<Vec<Settlement>>,
    settle_calls: AtomicUsize,
    /// The number of upcoming `settle` calls that will fail.
    failures_left: AtomicUsize,
    /// How long the next `records` call takes.
    read_time: Mutex<Option<Duration>>,
}

impl Ledger for MemoryLedger {
    fn records(&self, ids: Vec<RecordId>) -> BoxFuture<'_, Result<Vec<Option<Record>>, Error>> {
        let records = self.records.lock();
        let found = ids.iter().map(|id| records.get(id).cloned()).collect();
        let read_time = self.read_time.lock().take();
        Box::pin(async move {
            if let Some(read_time) = read_time {
                sleep(read_time).await;
            }
            Ok(found)
        })
    }

    fn settle(&self, group: Arc<str>, settlements: Vec<Settlement>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            self.settle_calls.fetch_add(1, SeqCst);
            if self.failures_left.try_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok() {
                return Err(Error::new(ErrorKind::Overloaded, "not now"));
            }
            let mut records = self.records.lock();
            for Settlement { key, version, .. } in &settlements {
                let place = RecordKey::new(Arc::clone(&group), key.clone());
                let before = place.clone().at(Version::ZERO)..=place.at(*version);
                let flushed: Vec<RecordId> = records.range(before).map(|(id, _)| id.clone()).collect();
                flushed.iter().for_each(|id| drop(records.remove(id)));
            }
            self.settled.lock().extend(settlements);
            Ok(())
        })
    }
}

fn id(key: &str, number: u64) -> RecordId {
    RecordKey::new("users", Key::copy_from(key.as_bytes()).unwrap()).at(version(number))
}

fn version(number: u64) -> Version {
    Version::new(HybridTime::from_bits(number), 7)
}

struct FlusherHarness {
    origin: Arc<FakeOrigin>,
    ledger: Arc<MemoryLedger>,
    flush: Flush,
    stop: Arc<Semaphore>,
    running: JoinHandle<()>,
}

impl FlusherHarness {
    fn new(batch_len_max: usize, limit: usize) -> Self {
        let (origin, memory) = (FakeOrigin::new(batch_len_max), Arc::new(MemoryLedger::default()));
        let config = FlushConfig { write_delay: DELAY, timeout: TIMEOUT, seed: 7 };
        let limit = Arc::new(Arc::new(Semaphore::new(limit)));
        let ledger = Arc::clone(&memory) as Arc<dyn Ledger>;
        let flush = Flush::new("users", config, Arc::clone(&origin) as Arc<dyn Store>, ledger, limit);
        let stop = Arc::new(Semaphore::new(0));
        let stopped = Arc::clone(&stop);
        let running = tokio::spawn(flush.clone().run(async move { drop(stopped.acquire().await) }));
        Self { origin, ledger: memory, flush, stop, running }
    }

    fn record(&self, key: &str, number: u64) {
        let id = id(key, number);
        let record = Record::new(id.clone(), Change::Put(Value::new(number.to_string())));
        self.ledger.records.lock().insert(id.clone(), record);
        self.flush.recorded(&id);
    }

    /// Waits up to an hour for all pending keys to be flushed.
    async fn wait_until_flushed(&self) {
        for _ in 0..36_000 {
            if self.flush.pending() == 0 {
                return;
            }
            sleep(Duration::from_millis(100)).await;
        }
        panic!("{} keys are still pending", self.flush.pending());
    }

    async fn wait_for_requests(&self, count: usize) {
        self.origin.started.subscribe().wait_for(|started| *started >= count).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn writes_to_one_key_are_coalesced() {
    let fixture = FlusherHarness::new(1, 64);
    for number in 1..=100 {
        fixture.record("a", number);
        sleep(Duration::from_millis(10)).await;
    }
    fixture.wait_until_flushed().await;
    assert!(fixture.origin.batch_sizes().len() <= 2, "{:?}", fixture.origin.batch_sizes());
    assert_eq!(fixture.origin.values.lock()["a"], version(100));
    assert!(fixture.ledger.records.lock().is_empty());
}

/// A slot's next owner waits no longer than the timeout for a flush that has started.
#[tokio::test(start_paused = true)]
async fn flush_is_not_sent_if_reading_its_records_used_up_the_timeout() {
    let fixture = FlusherHarness::new(1, 64);
    *fixture.ledger.read_time.lock() = Some(2 * TIMEOUT);
    fixture.record("a", 1);
    sleep(TIMEOUT).await;
    fixture.flush.release(&Slot::all().collect(), Instant::now() + 2 * TIMEOUT).await;
    assert!(fixture.origin.requests.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn keys_are_batched_within_the_concurrency_limit() {
    let fixture = FlusherHarness::new(100, 2);
    for number in 0..450 {
        fixture.record(&format!("k{number}"), 1);
    }
    fixture.wait_until_flushed().await;
    assert_eq!(fixture.origin.batch_sizes(), [100, 100, 100, 100, 50]);
    assert_eq!(fixture.origin.in_flight_max.load(SeqCst), 2);
    assert_eq!(fixture.flush.stats().flushed, 450);
}

#[tokio::test(start_paused = true)]
async fn concurrent_flush_results_are_persisted_together() {
    let fixture = FlusherHarness::new(1, 8);
    for number in 0..400 {
        fixture.record(&format!("k{number}"), 1);
    }
    fixture.wait_until_flushed().await;
    // Eight requests take a millisecond.
    assert_eq!((fixture.origin.batch_sizes().len(), fixture.ledger.settled.lock().len()), (400, 400));
    let settles = fixture.ledger.settle_calls.load(SeqCst);
    assert!(settles <= 400 / 8 / 3, "{settles} times");
}

#[tokio::test(start_paused = true)]
async fn poison_write_delays_others_by_at_most_one_batch() {
    for behavior in [Behavior::FailingBatch, Behavior::Refusing] {
        let fixture = FlusherHarness::new(100, 4);
        fixture.origin.set_behavior(behavior);
        for number in 0..10_000 {
            fixture.record(&format!("k{number}"), 1);
        }
        fixture.record("poison", 1);
        let start = Instant::now();
        while fixture.origin.values.lock().len() < 10_000 {
            sleep(Duration::from_millis(1)).await;
            assert!(start.elapsed() < TIMEOUT, "others are held up");
        }
        // 101 batches, four at a time, plus bisecting the one that fails.
        assert!(start.elapsed() < DELAY + Duration::from_millis(101 / 4 + 50), "{:?}", start.elapsed());
        assert!(fixture.origin.batch_sizes().len() <= 101 + 20, "{}", fixture.origin.batch_sizes().len());
        fixture.origin.set_behavior(Behavior::Refusing);
        fixture.wait_until_flushed().await;
        let settled = fixture.ledger.settled.lock();
        let refused: Vec<_> = settled.iter().filter(|settled| matches!(settled.how, Settled::Refused(_))).collect();
        assert_eq!(refused.len(), 1);
        assert_eq!((name(&refused[0].key), &refused[0].how), ("poison".into(), &Settled::Refused("too bitter".into())));
    }
}

#[tokio::test(start_paused = true)]
async fn hung_or_panicking_origin_is_retried_in_version_order() {
    for behavior in [Behavior::Hanging, Behavior::Panicking, Behavior::Failing] {
        let fixture = FlusherHarness::new(10, 4);
        fixture.origin.set_behavior(behavior);
        for number in 1..=60 {
            for key in ["a", "b", "c"] {
                fixture.record(key, number);
            }
            sleep(DELAY).await;
        }
        assert!(fixture.origin.values.lock().is_empty());
        assert!(fixture.origin.versions("a").is_sorted());
        fixture.origin.set_behavior(Behavior::Healthy);
        fixture.wait_until_flushed().await;
        assert_eq!(fixture.origin.values.lock().values().collect::<Vec<_>>(), [&version(60); 3]);
        assert!(fixture.origin.in_flight_max.load(SeqCst) <= 4);
    }
}

#[tokio::test(start_paused = true)]
async fn conflict_completes_the_flush_of_a_key() {
    let fixture = FlusherHarness::new(1, 4);
    fixture.origin.set_behavior(Behavior::Conflicting);
    fixture.record("a", 1);
    fixture.wait_until_flushed().await;
    assert_eq!(fixture.ledger.settled.lock()[0].how, Settled::Conflict);
    assert_eq!(fixture.flush.stats().conflicts, 1);
}

#[tokio::test(start_paused = true)]
async fn next_flush_waits_until_the_previous_result_is_persisted() {
    let fixture = FlusherHarness::new(1, 4);
    fixture.ledger.failures_left.store(5, SeqCst);
    fixture.record("a", 1);
    fixture.wait_for_requests(1).await;
    fixture.record("a", 2);
    while fixture.ledger.failures_left.load(SeqCst) > 0 {
        assert_eq!(fixture.origin.versions("a"), [version(1)]);
        sleep(Duration::from_millis(10)).await;
    }
    fixture.wait_until_flushed().await;
    assert_eq!(fixture.origin.versions("a"), [version(1), version(2)]);
}

#[tokio::test(start_paused = true)]
async fn failure_to_persist_results_does_not_block_other_keys() {
    let fixture = FlusherHarness::new(1, 4);
    let count = 2 * BATCHES_UNDER_WAY_MAX;
    fixture.ledger.failures_left.store(usize::MAX, SeqCst);
    for number in 0..count {
        fixture.record(&format!("k{number}"), 1);
    }
    timeout(Duration::from_secs(60), fixture.wait_for_requests(count)).await.unwrap();
    fixture.ledger.failures_left.store(0, SeqCst);
    fixture.wait_until_flushed().await;
}

#[tokio::test(start_paused = true)]
async fn record_removed_from_the_ledger_is_not_flushed() {
    let fixture = FlusherHarness::new(10, 4);
    fixture.record("a", 1);
    fixture.record("gone", 1);
    fixture.ledger.records.lock().remove(&id("gone", 1));
    fixture.wait_until_flushed().await;
    assert_eq!(fixture.origin.batch_sizes(), [1]);
    assert_eq!(fixture.ledger.settled.lock().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn releasing_a_slot_waits_for_its_flush_and_starts_no_more() {
    let fixture = FlusherHarness::new(1, 4);
    fixture.origin.gate.forget_permits(Semaphore::MAX_PERMITS);
    fixture.record("{x}a", 1);
    fixture.wait_for_requests(1).await;
    fixture.record("{x}b", 1);
    let slot = id("{x}", 1).place.slot;
    let release = tokio::spawn({
        let flush = fixture.flush.clone();
        async move { flush.release(&[slot].into_iter().collect(), Instant::now() + 2 * TIMEOUT).await }
    });
    sleep(DELAY * 3).await;
    assert!(!release.is_finished(), "a flush is under way");
    fixture.origin.gate.add_permits(10);
    release.await.unwrap();
    assert_eq!(fixture.flush.pending(), 0);
    sleep(DELAY * 3).await;
    assert_eq!(fixture.origin.batch_sizes().len(), 1, "queued records now belong to another node");
}

#[tokio::test(start_paused = true)]
async fn drain_runs_until_its_deadline_and_reports_pending_keys() {
    let fixture = FlusherHarness::new(1, 4);
    fixture.record("a", 1);
    let start = Instant::now();
    assert_eq!(fixture.flush.drain(start + DELAY).await, 0);
    assert!(start.elapsed() < DELAY / 2, "a drain skips the write delay");

    let fixture = FlusherHarness::new(1, 4);
    fixture.origin.set_behavior(Behavior::Failing);
    fixture.record("a", 1);
    fixture.record("b", 1);
    let start = Instant::now();
    assert_eq!(fixture.flush.drain(start + DELAY).await, 2);
    assert_eq!(start.elapsed(), DELAY);
    fixture.origin.set_behavior(Behavior::Healthy);
    sleep(Duration::from_secs(60)).await;
    assert!(fixture.origin.values.lock().is_empty(), "no flush starts after the drain deadline");
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_in_flight_flushes() {
    let fixture = FlusherHarness::new(1, 4);
    fixture.origin.gate.forget_permits(Semaphore::MAX_PERMITS);
    fixture.record("a", 1);
    fixture.wait_for_requests(1).await;
    fixture.stop.add_permits(1);
    sleep(Duration::from_millis(10)).await;
    assert!(!fixture.running.is_finished());
    fixture.origin.gate.add_permits(1);
    fixture.running.await.unwrap();
    assert_eq!(fixture.ledger.settled.lock().len(), 1);
}

#[tokio::test]
async fn journal_is_flushed_and_refused_writes_become_dead_letters() {
    let disk = FakeDisk::new(1);
    let open = async || Journal::open(disk.clone(), JournalConfig::default(), TokioClock::new()).await.unwrap();
    let journal = open().await;
    for number in 1..=3 {
        for key in ["a", "b", "poison"] {
            journal.append(Record::new(id(key, number), Change::Delete)).await.unwrap();
        }
    }
    journal.close().await;

    // After a restart, queue every record in the journal for flushing.
    let journal = open().await;
    let origin = FakeOrigin::new(10);
    origin.set_behavior(Behavior::Refusing);
    let config = FlushConfig { write_delay: DELAY, timeout: TIMEOUT, seed: 7 };
    let limit = Arc::new(Arc::new(Semaphore::new(4)));
    let flush = Flush::new("users", config, Arc::clone(&origin) as Arc<dyn Store>, Arc::new(journal.clone()), limit);
    for id in journal.owned("users", &Slot::all().collect()) {
        flush.recorded(&id);
    }
    let running = tokio::spawn(flush.clone().run(pending()));
    assert_eq!(flush.drain(Instant::now() + Duration::from_secs(60)).await, 0);
    running.abort();

    assert_eq!(origin.batch_sizes(), [3], "only the newest record of each key is sent");
    let left = journal.records_in("users".into(), Arc::new(Slot::all().collect()), None, 1 << 20).await.unwrap();
    assert!(left.is_empty());
    let dead = journal.dead_letters(0, 10).await.unwrap();
    assert!(dead.len() == 3 && dead.iter().all(|letter| letter.record.id.place.key.as_bytes() == b"poison"));
    assert_eq!(journal.mark(id("a", 1).place).await.unwrap().unwrap().version, version(3));
}

#[tokio::test(start_paused = true)]
async fn premature_write_is_retried_for_five_minutes_and_blocks_no_other() {
    for (later, expected) in [(Behavior::Healthy, (2, 0)), (Behavior::Waiting, (1, 1))] {
        let fixture = FlusherHarness::new(10, 1);
        let counts = || (fixture.flush.stats().flushed, fixture.flush.stats().refused);
        fixture.origin.set_behavior(Behavior::Waiting);
        fixture.record("poison", 1);
        fixture.record("a", 1);
        sleep(Duration::from_secs(299)).await;
        // An outage starts the count again.
        for behavior in [Behavior::Failing, Behavior::Waiting] {
            fixture.origin.set_behavior(behavior);
            sleep(Duration::from_secs(299)).await;
        }
        assert_eq!(counts(), (1, 0));
        fixture.origin.set_behavior(later);
        sleep(Duration::from_secs(70)).await;
        assert_eq!((counts(), fixture.flush.pending()), (expected, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn origin_that_is_down_gets_one_probe_at_a_time_and_the_keys_take_turns() {
    let harness = FlusherHarness::new(1, 8);
    harness.origin.set_behavior(Behavior::Failing);
    (0..50).for_each(|number| harness.record(&format!("k{number}"), 1));
    sleep(5 * DELAY).await;
    harness.origin.requests.lock().clear();
    harness.origin.in_flight_max.store(0, SeqCst);
    sleep(100 * DELAY).await;
    assert_eq!(harness.origin.in_flight_max.load(SeqCst), 1);
    assert!(harness.origin.batch_sizes().len() <= 100);
    assert!((0..50).all(|number| !harness.origin.versions(&format!("k{number}")).is_empty()));
    harness.origin.set_behavior(Behavior::Healthy);
    harness.wait_until_flushed().await;
}

#[tokio::test(start_paused = true)]
async fn keys_that_always_fail_do_not_hold_a_new_write_back() {
    let harness = FlusherHarness::new(1, 8);
    harness.origin.set_behavior(Behavior::FailingBatch);
    (0..50).for_each(|number| harness.record(&format!("poison{number}"), 1));
    sleep(10 * DELAY).await;
    harness.record("healthy", 1);
    sleep(4 * DELAY).await;
    assert_eq!(harness.flush.stats().flushed, 1);
}
