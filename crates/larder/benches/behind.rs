//! Measures write-behind latency and flush throughput. The nodes run in one process and talk gRPC over loopback. Each
//! has its own journal, and all journals share one disk.
//!
//! Run `cargo xtask bench behind`, or `cargo bench --package larder --bench behind -- PART…` to choose among `put`,
//! `callers` and `flush`. Compared variants are interleaved, and each ratio is the median of the per-round ratios.
//! `TMPDIR` selects the disk.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

mod support;

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::BoxFuture;
use larder::{
    UpdateError,
    core::{
        behind::{Record, RecordKey},
        version::HybridTime,
    },
    origin::{
        PostgresConfig, PostgresOrigin, SqliteConfig, SqliteOrigin,
        behind::Behind,
        journal::{Journal, JournalConfig, JournalStats, path_in},
        storage::DiskStorage,
    },
    setup::{GroupConfig, SystemClock},
    untyped::{Change, Group, Key, Store, Update, Value, Version, loader_fn},
};
use larder_bench::Scaled;
use larder_testkit::{needs::is_available, servers::postgres::PostgresServer};
use support::{Cluster, GROUP, Rounds, TIMEOUT, VALUE_LEN, key, median, median_duration, value};
use tempfile::TempDir;
use tokio::{runtime::Runtime, task::JoinSet};

const ROUNDS: Scaled<usize> = Scaled::new(7, 1);
const PUTS: Scaled<usize> = Scaled::new(300, 20);
const CALLERS: usize = 64;
const RUN_DURATION: Scaled<Duration> = Scaled::new(Duration::from_secs(2), Duration::from_millis(100));
const WRITE_DELAY: Duration = Duration::from_secs(1);

/// The index of the first warm-up key, far above the measured keys.
const WARM_UP_KEY_START: u64 = 1 << 40;

/// The number of puts, spread over the slots, to run before measuring.
const WARM_UP_PUTS: Scaled<u64> = Scaled::new(1_000, 20);

/// Long enough that no flush starts while the benchmark fills the journal.
const LONG_WRITE_DELAY: Duration = Duration::from_secs(3_600);
const FLUSH_RECORDS: Scaled<usize> = Scaled::new(20_000, 500);
const FLUSH_ROUNDS: Scaled<usize> = Scaled::new(5, 1);
const FLUSH_TIME_MAX: Duration = Duration::from_secs(300);

fn main() {
    support::run_selected(&[("put", put), ("callers", callers), ("flush", flush)]);
}

// One caller

fn put(runtime: &Runtime) {
    let bench = runtime.block_on(Bench::start(3, WRITE_DELAY, || NullStore));
    let dir = tempfile::tempdir().unwrap();
    let journal = runtime.block_on(open_journal(dir.path()));
    let keys: Vec<String> = bench.cluster.keys_owned_by(1).take(PUTS.get()).collect();
    let mut rounds = Rounds::new();
    for round in 0..ROUNDS.get() {
        let samples = runtime.block_on(async {
            let (requester, keys, journal) = (bench.groups[0].clone(), keys.clone(), journal.clone());
            // Measure on a worker thread, where an application's tasks would run.
            let measured = tokio::spawn(async move {
                [
                    commit_latency(&journal, round).await,
                    get_latency(&requester, &keys).await,
                    put_latency(&requester, &keys).await,
                ]
            });
            measured.await.unwrap().map(|elapsed| elapsed.as_secs_f64() * 1e6)
        });
        let [commit, hop, _] = samples;
        rounds.add([commit, hop, samples[2], 3.0 * commit + hop]);
    }
    println!("\nA put that is acknowledged from two disks, asked of a node that has nothing of the key, {VALUE_LEN} B");
    println!(
        "one caller, p50 µs      commit {:.1}   hop {:.1}   put {:.1}",
        rounds.median(0),
        rounds.median(1),
        rounds.median(2)
    );
    println!("put / commit            {}", rounds.ratio(2, 0));
    println!("put / (3 commits + hop) {}", rounds.ratio(2, 3));
}

/// Returns the median latency of a commit to an otherwise idle journal.
async fn commit_latency(journal: &Journal, round: usize) -> Duration {
    let mut latencies = Vec::with_capacity(PUTS.get());
    for number in 0..PUTS.get() {
        let timestamp = HybridTime::from_bits((round * PUTS.get() + number + 1) as u64);
        let place = RecordKey::new(GROUP, Key::new(key(number as u64)).unwrap());
        let record = Record::new(place.at(Version::new(timestamp, 1)), Change::Put(value()));
        let started = Instant::now();
        journal.append(record).await.unwrap();
        latencies.push(started.elapsed());
    }
    median_duration(latencies)
}

async fn get_latency(requester: &Group, keys: &[String]) -> Duration {
    let mut latencies = Vec::with_capacity(keys.len());
    for key in keys {
        let started = Instant::now();
        requester.get(key).await.unwrap();
        latencies.push(started.elapsed());
    }
    median_duration(latencies)
}

async fn put_latency(requester: &Group, keys: &[String]) -> Duration {
    let mut latencies = Vec::with_capacity(keys.len());
    for key in keys {
        let started = Instant::now();
        requester.put(key, value()).await.unwrap();
        latencies.push(started.elapsed());
    }
    median_duration(latencies)
}

// Many callers

fn callers(runtime: &Runtime) {
    println!(
        "\n{CALLERS} callers that put keys of all nodes, {VALUE_LEN} B; what is flushed meanwhile is counted with it"
    );
    for nodes in [1, 3] {
        let bench = runtime.block_on(Bench::start(nodes, WRITE_DELAY, || NullStore));
        let (mut rates, mut shares, mut busiest) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..ROUNDS.get() {
            let before = bench.stats();
            let (puts, elapsed) = runtime.block_on(run_concurrent_puts(&bench.groups[0]));
            let done: Vec<JournalStats> = bench.stats();
            let commits = done.iter().zip(&before).map(|(done, before)| (done.commits - before.commits) as f64);
            // With more than one node, each put is written to two journals.
            let records = done.iter().zip(&before).map(|(done, before)| done.records_written - before.records_written);
            busiest.extend(records.zip(commits.clone()).map(|(records, commits)| records as f64 / commits));
            shares.push(puts as f64 / commits.sum::<f64>() * nodes.min(2) as f64);
            rates.push(puts as f64 / elapsed.as_secs_f64());
        }
        let least = busiest.into_iter().fold(f64::INFINITY, f64::min);
        println!(
            "{nodes} nodes   {:8.0} puts a second   {:.1} records a commit, at least {least:.1} at a journal",
            median(rates),
            median(shares)
        );
    }
}

/// Runs concurrent puts and returns their count and the elapsed time.
async fn run_concurrent_puts(group: &Group) -> (u64, Duration) {
    let started = Instant::now();
    let mut callers = JoinSet::new();
    for caller in 0..CALLERS {
        let group = group.clone();
        callers.spawn(async move {
            let mut rng = fastrand::Rng::with_seed(caller as u64);
            let mut done = 0;
            while started.elapsed() < RUN_DURATION.get() {
                group.put(key(rng.u64(..10_000)), value()).await.unwrap();
                done += 1;
            }
            done
        });
    }
    (callers.join_all().await.into_iter().sum(), started.elapsed())
}

// Flushing

fn flush(runtime: &Runtime) {
    println!(
        "\n{} changes of {VALUE_LEN} B that are flushed, beside a loop of batches of the same",
        FLUSH_RECORDS.get()
    );
    flush_to(runtime, "SQLite", Sqlite::start);
    if is_available("postgres") {
        flush_to(runtime, "PostgreSQL", || with_table(PostgresServer::start_synced(&[])));
        flush_to(runtime, "PostgreSQL in memory", || with_table(PostgresServer::start()));
    }
}

fn flush_to<O: Origin>(runtime: &Runtime, name: &str, start: impl Fn() -> O) {
    for nodes in [1, 2] {
        let mut rounds = Rounds::new();
        for _ in 0..FLUSH_ROUNDS.get() {
            let (plain, behind) = (start(), start());
            rounds.add([runtime.block_on(direct_write_rate(&plain)), runtime.block_on(flush_rate(&behind, nodes))]);
        }
        println!(
            "{name:<21} {nodes} nodes   a second: loop {:.0}, flushed {:.0}   flushed / loop {}",
            rounds.median(0),
            rounds.median(1),
            rounds.ratio(1, 0)
        );
    }
}

/// Writes batches directly to the origin and returns the changes per second.
async fn direct_write_rate(origin: &impl Origin) -> f64 {
    let store = origin.store();
    let deadline = tokio::time::Instant::now() + FLUSH_TIME_MAX;
    let update = |number: usize| Update {
        key: Key::new(key(number as u64)).unwrap(),
        change: Change::Put(value()),
        version: Version::new(HybridTime::from_bits(number as u64 + 1), 1),
        idempotency_key: None,
        deadline,
    };
    // Both variants write keys in random order, as most write-behind workloads do.
    let mut numbers: Vec<usize> = (0..FLUSH_RECORDS.get()).collect();
    fastrand::Rng::with_seed(1).shuffle(&mut numbers);
    let batches = numbers.chunks(store.update_batch_len_max());
    let batches: Vec<Vec<Update>> = batches.map(|numbers| numbers.iter().copied().map(update).collect()).collect();
    let started = Instant::now();
    for batch in batches {
        assert!(store.update_many(batch).await.iter().all(Result::is_ok));
    }
    FLUSH_RECORDS.get() as f64 / started.elapsed().as_secs_f64()
}

/// Fills a journal, flushes it, and returns the changes flushed per second.
async fn flush_rate(origin: &impl Origin, nodes: usize) -> f64 {
    let bench = Bench::start(nodes, LONG_WRITE_DELAY, || origin.store()).await;
    let mut keys: Vec<String> = bench.cluster.keys_owned_by(0).take(FLUSH_RECORDS.get()).collect();
    fastrand::Rng::with_seed(1).shuffle(&mut keys);
    let keys: Arc<[String]> = keys.into();
    let mut callers = JoinSet::new();
    for part in 0..CALLERS {
        let (group, keys) = (bench.groups[0].clone(), keys.clone());
        callers.spawn(async move {
            for key in keys.iter().skip(part).step_by(CALLERS) {
                group.put(key, value()).await.unwrap();
            }
        });
    }
    callers.join_all().await;
    let pending = bench.groups[0].core().record_stats().unwrap().pending;
    assert!(pending >= FLUSH_RECORDS.get() as u64, "{pending}");
    let started = Instant::now();
    assert_eq!(bench.journals[0].flush_all(FLUSH_TIME_MAX).await, 0);
    let elapsed = started.elapsed();
    pending as f64 / elapsed.as_secs_f64()
}

/// A flush target: an initially empty table that rejects older versions.
trait Origin {
    type Store: Store;
    fn store(&self) -> Self::Store;
}

const SELECT: &str = "SELECT body FROM users WHERE id = $1";
const UPSERT: &str = "INSERT INTO users VALUES ($1, $2, $3)";
const DELETE: &str = "DELETE FROM users WHERE id = $1 AND version <= $3";

/// A SQLite file with the default sync settings.
struct Sqlite {
    dir: TempDir,
}

impl Sqlite {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let database = rusqlite::Connection::open(dir.path().join("users.db")).unwrap();
        let sql = "PRAGMA journal_mode = WAL; CREATE TABLE users (id TEXT PRIMARY KEY, body TEXT, version TEXT) WITHOUT ROWID";
        database.execute_batch(sql).unwrap();
        Self { dir }
    }
}

impl Origin for Sqlite {
    type Store = SqliteOrigin;

    fn store(&self) -> SqliteOrigin {
        let newer = "ON CONFLICT DO UPDATE SET body = excluded.body, version = excluded.version WHERE excluded.version >= version";
        let many = "INSERT INTO users SELECT value, $2 ->> key, $3 ->> key FROM json_each($1) WHERE true";
        let path = self.dir.path().join("users.db").display().to_string();
        let config = SqliteConfig::new(path, SELECT).upsert(format!("{UPSERT} {newer}")).delete(DELETE);
        SqliteOrigin::open(config.upsert_many(format!("{many} {newer}"))).unwrap()
    }
}

fn with_table(server: PostgresServer) -> PostgresServer {
    server.admin().run("CREATE TABLE users (id text PRIMARY KEY, body bytea, version text)");
    server
}

impl Origin for PostgresServer {
    type Store = PostgresOrigin;

    fn store(&self) -> PostgresOrigin {
        let newer = "ON CONFLICT (id) DO UPDATE SET body = excluded.body, version = excluded.version WHERE excluded.version >= users.version";
        let many = "INSERT INTO users SELECT * FROM unnest($1::text[], $2::bytea[], $3::text[])";
        let config = PostgresConfig::new(self.url(), SELECT).upsert(format!("{UPSERT} {newer}")).delete(DELETE);
        PostgresOrigin::new(config.upsert_many(format!("{many} {newer}"))).unwrap()
    }
}

// Nodes with journals

struct Bench {
    cluster: Cluster,
    groups: Vec<Group>,
    journals: Vec<Behind>,
    _dirs: Vec<TempDir>,
}

impl Bench {
    async fn start<S: Store>(count: usize, write_delay: Duration, store: impl Fn() -> S) -> Self {
        let (mut dirs, mut journals) = (Vec::new(), Vec::new());
        for _ in 0..count {
            let dir = tempfile::tempdir().unwrap();
            journals.push(Behind::open(dir.path(), JournalConfig::default(), SystemClock).await.unwrap());
            dirs.push(dir);
        }
        let cluster = Cluster::start(count, |place, node| node.journal(journals[place].clone())).await;
        let config = GroupConfig { hot_lease: Duration::ZERO, ..GroupConfig::default() };
        let groups: Vec<Group> = cluster
            .nodes
            .iter()
            .map(|node| {
                let empty_loader = loader_fn(|_| async { Ok::<Option<Value>, !>(None) });
                node.group(GROUP, empty_loader)
                    .config(config.clone())
                    .write_behind(store(), write_delay)
                    .open()
                    .unwrap()
            })
            .collect();
        let bench = Self { cluster, groups, journals, _dirs: dirs };
        bench.wait_until_writable().await;
        bench
    }

    /// Retries puts until they succeed. A slot accepts writes only after the other members have responded.
    async fn wait_until_writable(&self) {
        let deadline = Instant::now() + TIMEOUT;
        for number in 0..WARM_UP_PUTS.get() {
            while let Err(error) = self.groups[0].put(key(WARM_UP_KEY_START + number), value()).await {
                assert!(Instant::now() < deadline, "the cluster did not become writable: {error}");
            }
        }
    }

    fn stats(&self) -> Vec<JournalStats> {
        self.journals.iter().map(|behind| behind.journal().stats()).collect()
    }
}

async fn open_journal(dir: &Path) -> Journal {
    Journal::open(DiskStorage::new(path_in(dir)), JournalConfig::default(), SystemClock).await.unwrap()
}

/// An origin that accepts every update immediately.
struct NullStore;

impl Store for NullStore {
    fn update(&self, _: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async { Ok(()) })
    }

    fn update_batch_len_max(&self) -> usize {
        100
    }

    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<(), UpdateError>>> {
        Box::pin(async move { updates.iter().map(|_| Ok(())).collect() })
    }
}
