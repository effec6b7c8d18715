//! Injects power failures at random points, on a disk that drops, tears and reorders unsynced writes.

use std::collections::BTreeMap;

use larder_origin::{journal::Mark, storage::fake::FakeDisk};
use tokio::task::JoinSet;

use super::*;

/// The number of seeds, and the number of parallel tests they are split across.
const SEEDS: u64 = 1000;
const SHARDS: u64 = 4;

/// The operations sent to the journal, and which of them were acknowledged.
#[derive(Default)]
struct History {
    /// Every attempted append, acknowledged or not.
    attempted: BTreeMap<RecordId, Record>,
    acknowledged: Vec<RecordId>,
    /// The highest attempted and acknowledged flush marks of each key.
    attempted_marks: BTreeMap<RecordKey, Version>,
    acknowledged_marks: BTreeMap<RecordKey, Version>,
}

/// One operation, and whether it was acknowledged.
enum Event {
    Append(Box<Record>, bool),
    Settle(RecordKey, Version, bool),
}

/// Runs concurrent callers until they finish or the power fails.
async fn run_workload(journal: &Journal, history: &mut History, round: u64, random: &mut fastrand::Rng) {
    let mut callers = JoinSet::new();
    for caller in 0..6_u64 {
        let (journal, mut random) = (journal.clone(), random.fork());
        callers.spawn(async move {
            let mut events = Vec::new();
            for number in 1..=8 {
                let key = format!("k{}", caller % 4);
                let number = round * 1000 + number * 10 + caller;
                let padding = "x".repeat(random.usize(..3000));
                let record = Record { written_ms: 1, ..record(&key, number) };
                let record = if random.u8(..4) == 0 {
                    record
                } else {
                    record.with_idempotency_key(&padding[..padding.len().min(99)])
                };
                let value = Value::new(format!("{number}{padding}"));
                let record = Record { change: Change::Put(value), ..record };
                let result = journal.append(record.clone()).await;
                events.push(Event::Append(Box::new(record), result.is_ok()));
                if random.u8(..4) == 0 {
                    let mark = Mark::new(group_key(&key), version(number - 20));
                    let settled = journal.settle(vec![mark.clone()]).await;
                    events.push(Event::Settle(mark.place, mark.version, settled.is_ok()));
                }
                if result.is_err() {
                    break;
                }
            }
            events
        });
    }
    while let Some(events) = callers.join_next().await {
        for events in events.unwrap() {
            match events {
                Event::Append(record, is_acknowledged) => {
                    if is_acknowledged {
                        history.acknowledged.push(record.id.clone());
                    }
                    history.attempted.insert(record.id.clone(), *record);
                }
                Event::Settle(place, version, is_acknowledged) => {
                    let raise = |settled: &mut BTreeMap<RecordKey, Version>| {
                        let settled = settled.entry(place.clone()).or_default();
                        *settled = version.max(*settled);
                    };
                    raise(&mut history.attempted_marks);
                    if is_acknowledged {
                        raise(&mut history.acknowledged_marks);
                    }
                }
            }
        }
    }
}

/// Checks the journal's contents against the history.
async fn check(journal: &Journal, history: &History) {
    let found = all_records(journal).await;
    assert!(found.is_sorted_by_key(|record| (record.id.place.slot, record.id.version)));
    let stored: BTreeMap<RecordId, Record> = found.into_iter().map(|record| (record.id.clone(), record)).collect();
    for (id, record) in &stored {
        assert_eq!(Some(record), history.attempted.get(id), "the record must match an attempted append");
        assert!(
            history.acknowledged_marks.get(&id.place).is_none_or(|settled| *settled < id.version),
            "{id} was settled"
        );
    }
    for id in &history.acknowledged {
        let may_be_gone = history.attempted_marks.get(&id.place).is_some_and(|settling| *settling >= id.version);
        assert!(may_be_gone || stored.contains_key(id), "{id} was acknowledged and is lost");
    }
    for (place, settled) in &history.acknowledged_marks {
        let mark = journal.mark(place.clone()).await.unwrap();
        assert!(mark.is_some_and(|mark| mark.version >= *settled), "a mark that was acknowledged is lost");
    }
    assert_eq!(journal.stats().held.records, stored.len() as u64);
}

async fn crash_and_recover(seed: u64) -> usize {
    let mut random = fastrand::Rng::with_seed(seed);
    let disk = FakeDisk::new(seed);
    let mut history = History::default();
    for round in 1..=2 {
        let journal = open(disk.clone()).await.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        check(&journal, &history).await;
        disk.crash_after(random.u64(..80));
        run_workload(&journal, &mut history, round, &mut random).await;
        // Crash now in case the workload finished before the scheduled failure.
        disk.crash();
        journal.close().await;
    }
    // Crash once more during recovery.
    disk.crash_after(random.u64(..20));
    if let Ok(journal) = open(disk.clone()).await {
        journal.close().await;
    }
    disk.crash();
    let journal = open(disk).await.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    check(&journal, &history).await;
    history.acknowledged.len()
}

async fn run_shard(shard: u64) {
    let mut acknowledged = 0;
    for seed in (0..SEEDS).filter(|seed| seed % SHARDS == shard) {
        acknowledged += crash_and_recover(seed).await;
    }
    assert!(acknowledged > 1000, "{acknowledged} acknowledged: the power failed before anything could happen");
}

#[tokio::test]
async fn acknowledged_writes_survive_power_failure_0() {
    run_shard(0).await;
}

#[tokio::test]
async fn acknowledged_writes_survive_power_failure_1() {
    run_shard(1).await;
}

#[tokio::test]
async fn acknowledged_writes_survive_power_failure_2() {
    run_shard(2).await;
}

#[tokio::test]
async fn acknowledged_writes_survive_power_failure_3() {
    run_shard(3).await;
}
