//! Poison writes, which the origin always rejects, mixed in with valid writes. Their cost is measured in origin
//! requests rather than time.
//!
//! `LARDER_POISON_WRITES` sets the number of valid writes.

use std::{collections::BTreeSet, fs, path::Path};

use larder::{
    core::version::HybridTime,
    origin::journal::{Record, RecordKey},
    untyped::{Change, Key, Value, Version},
};
use larder_testkit::{
    daemon::{Daemon, config_with_data},
    http::client::GROUP,
};
use rusqlite::Connection;
use tempfile::TempDir;

use crate::{
    operating::data_dir::open_journal,
    support::sink::{Sink, wait_for_metric},
};

const DEFAULT_VALID_WRITES: usize = 1_000;

/// The number of writes in a flush batch.
const BATCH_LEN: usize = 100;

/// A memory-backed directory. These tests only count requests, so they need no real disk.
const TMPFS_DIR: &str = "/dev/shm";

fn valid_write_count() -> usize {
    std::env::var("LARDER_POISON_WRITES").map_or(DEFAULT_VALID_WRITES, |number| number.parse().expect("a number"))
}

fn create_temp_dir() -> TempDir {
    tempfile::tempdir_in(TMPFS_DIR).or_else(|_| tempfile::tempdir()).unwrap()
}

/// Creates a journal of valid writes with evenly spaced poison writes, starting with a poison write.
async fn fill_journal(dir: &Path, valid: usize, poison: usize) {
    let record = |number: usize, key: String| {
        let version = Version::new(HybridTime::from_bits((1_750_000_000_000 + number as u64) << 16), 7);
        let place = RecordKey::new(GROUP, Key::copy_from(key.as_bytes()).unwrap());
        Record { written_ms: 1_750_000_000_000, ..Record::new(place.at(version), Change::Put(Value::from("v"))) }
    };
    let step = valid / poison;
    let keys = (0..valid).flat_map(|number| {
        let poison = number.is_multiple_of(step).then(|| format!("poison{number}"));
        poison.into_iter().chain([format!("k{number}")])
    });
    let records: Vec<Record> = keys.enumerate().map(|(number, key)| record(number, key)).collect();
    assert_eq!(records.len(), valid + poison);
    let journal = open_journal(dir).await;
    for records in records.chunks(1000) {
        journal.append_all(records.to_vec()).await.unwrap();
    }
    journal.close().await;
}

/// The keys of all dead letters.
async fn dead_letters(daemon: &Daemon) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    let mut after = 0;
    loop {
        let page = daemon.get_admin(&format!("/v1/dead-letters?after={after}")).await.json();
        let letters = page["dead_letters"].as_array().unwrap().clone();
        let Some(last) = letters.last() else { return keys };
        after = last["id"].as_u64().unwrap();
        keys.extend(letters.iter().map(|letter| letter["key"].as_str().unwrap().to_owned()));
    }
}

/// A SQLite origin that rejects poison keys and counts its transactions.
struct Database {
    dir: TempDir,
}

impl Database {
    fn new() -> Self {
        let dir = create_temp_dir();
        let database = Self { dir };
        let sql = "CREATE TABLE t (key PRIMARY KEY CHECK (key NOT LIKE 'poison%'), value, version)";
        database.open().execute_batch(sql).unwrap();
        database
    }

    fn path(&self) -> String {
        self.dir.path().join("origin.db").to_str().unwrap().to_owned()
    }

    fn open(&self) -> Connection {
        Connection::open(self.path()).unwrap()
    }

    fn group(&self) -> String {
        let upsert = "INTO t %WHAT% ON CONFLICT (key) DO UPDATE SET value = excluded.value, version = excluded.version";
        let one = upsert.replace("%WHAT%", "VALUES ($1, $2, NULL)");
        let many = upsert.replace("%WHAT%", "SELECT value, $2 ->> key, NULL FROM json_each($1) WHERE true");
        // Flush one batch at a time, so that nothing else runs while a poison write is being isolated.
        format!(
            "[groups.{GROUP}]\nwrite = 'behind'\nwrite_delay = '1ms'\norigin_concurrency = 1\n[groups.{GROUP}.origin]\n\
             kind = 'sqlite'\nurl = '{}'\nselect = 'SELECT value FROM t WHERE key = $1'\nupsert = '''INSERT {one}'''\n\
             upsert_many = '''INSERT {many}'''\n",
            self.path()
        )
    }

    /// Returns the number of write transactions. Without a write-ahead log, SQLite counts them in the file header.
    fn transactions(&self) -> usize {
        let header = fs::read(self.path()).unwrap();
        u32::from_be_bytes(header[24..28].try_into().unwrap()) as usize
    }

    fn rows(&self) -> usize {
        let rows: u32 = self.open().query_row("SELECT count(*) FROM t", [], |row| row.get(0)).unwrap();
        rows as usize
    }
}

/// Flushes a mix of valid and poison writes, and returns the number of transactions needed.
async fn count_flush_transactions(valid: usize, poison: usize) -> usize {
    let (dir, database) = (create_temp_dir(), Database::new());
    fill_journal(dir.path(), valid, poison).await;
    let before = database.transactions();
    let daemon = Daemon::start(&config_with_data(dir.path(), &database.group())).await;
    wait_for_metric(&daemon, "larder_write_behind_pending", 0).await;
    assert_eq!(database.rows(), valid, "all valid writes should be applied");
    let dead = dead_letters(&daemon).await;
    assert!(dead.len() == poison && dead.iter().all(|key| key.starts_with("poison")), "{dead:?}");
    database.transactions() - before
}

#[tokio::test]
async fn poison_writes_are_isolated_from_batches_with_few_extra_requests() {
    let valid = valid_write_count();
    // One poison write per batch.
    let poison_count = valid / BATCH_LEN;
    let batches = (valid + poison_count).div_ceil(BATCH_LEN);
    let (one, many) = (count_flush_transactions(valid, 1).await, count_flush_transactions(valid, poison_count).await);
    println!("{batches} batches: {one} transactions with one poison write, {many} with {poison_count}");
    // A batch is split into at most 12 parts: it is halved repeatedly, and the remainder is written individually.
    assert!(one <= batches + 12, "{one} transactions for {batches} batches");
    assert!(many <= batches + poison_count * 12, "{many} transactions for {batches} batches");
}

#[tokio::test]
async fn unbatched_poison_write_costs_one_request() {
    let (dir, sink) = (create_temp_dir(), Sink::start().await);
    let valid = valid_write_count();
    fill_journal(dir.path(), valid, 10).await;
    let daemon = Daemon::start(&config_with_data(dir.path(), &sink.group("write_delay = '1ms'"))).await;
    wait_for_metric(&daemon, "larder_write_behind_pending", 0).await;
    assert_eq!(sink.applied_writes().len(), valid, "each valid write should be applied once");
    assert_eq!(sink.writes(), valid + 10, "poison writes should not be retried");
    assert_eq!(dead_letters(&daemon).await.len(), 10);
}
