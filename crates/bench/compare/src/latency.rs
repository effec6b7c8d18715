//! `latency`: measures lookup latency while some entries are expired, invalidated or dropped, compared with an
//! undisturbed control run.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use larder_bench::Scaled;
use larder_core::{
    Moment, Value,
    placement::Slot,
    store::{Mark, MemoryStore, Meta, StoreConfig, Tag, Tags},
    version::HybridTime,
};
use serde::Serialize;

use crate::{
    clock::Stopwatch,
    speed::{KEY_LEN, key, value},
    systems::{CacheSize, META, entry_cost},
};

/// One in this many entries is removed.
const REMOVED_ONE_IN: usize = 10;

const DROPPED_SLOT: Slot = match Slot::new(2) {
    Some(slot) => slot,
    None => unreachable!(),
};

/// Entries per sweep, the same as in a group's housekeeping. Here the sweeps run back to back.
const SWEEP_BATCH_LEN: usize = 4_096;

#[derive(clap::Args)]
pub(crate) struct LatencyOptions {
    #[arg(long, default_value_t = Scaled::new(5_000_000, 20_000).get())]
    keys: usize,
    /// The duration of the control run, in milliseconds. Other runs end when the entries have been removed.
    #[arg(long, default_value_t = Scaled::new(1_000, 10).get())]
    run_ms: u64,
    /// How many times to repeat all runs, each on a fresh store.
    #[arg(long, default_value_t = Scaled::new(3, 1).get())]
    rounds: usize,
}

#[derive(Serialize)]
pub(crate) struct LatencyRow {
    pub(crate) name: &'static str,
    pub(crate) round: usize,
    pub(crate) look_ups: usize,
    /// The number of entries removed during the run.
    pub(crate) gone: usize,
    /// Nanoseconds.
    pub(crate) p50: u64,
    pub(crate) p99: u64,
    pub(crate) p9999: u64,
    pub(crate) most: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum BackgroundWork {
    /// Spins without touching the store, so that the control run uses as many cores as the others.
    Spin,
    /// Sweeps expired entries.
    Sweep,
    /// Invalidates a tag, then sweeps its entries.
    Invalidate,
    /// Drops a slot, as if it had moved to another node.
    DropSlot,
}

pub(crate) fn run(options: &LatencyOptions) -> Vec<LatencyRow> {
    let all = [
        ("control", BackgroundWork::Spin),
        ("sweep", BackgroundWork::Sweep),
        ("invalidate", BackgroundWork::Invalidate),
        ("drop slot", BackgroundWork::DropSlot),
    ];
    let rounds = (0..options.rounds).flat_map(|round| all.map(|(name, work)| (round, name, work)));
    rounds.map(|(round, name, work)| measure(options, round, name, work)).collect()
}

fn measure(options: &LatencyOptions, round: usize, name: &'static str, work: BackgroundWork) -> LatencyRow {
    let size = CacheSize { items: options.keys as u64 * 5 / 4, key_len: KEY_LEN, value_len: value(0).len() };
    let capacity_bytes = size.items * entry_cost(size);
    let store = MemoryStore::new(StoreConfig { capacity_bytes, ..StoreConfig::default() });
    let soon = Moment::from_nanos(10);
    let tag = Tag::of(b"going");
    for rank in 0..options.keys {
        let value = Some(Value::from(value(rank).to_vec()));
        let (meta, tags) = match work {
            _ if !rank.is_multiple_of(REMOVED_ONE_IN) => (META, Tags::NONE),
            BackgroundWork::Spin | BackgroundWork::Sweep => {
                (Meta { fresh_until: soon, keep_until: soon, ..META }, Tags::NONE)
            }
            BackgroundWork::Invalidate => (META, Tags::from_iter([tag])),
            BackgroundWork::DropSlot => (Meta { slot: DROPPED_SLOT, ..META }, Tags::NONE),
        };
        let _ = store.insert(&key(rank), value.map(|value| value.with_tags(tags)), meta);
    }
    let to_remove = options.keys.div_ceil(REMOVED_ONE_IN);
    let swept = |now| {
        let mut gone = 0;
        while gone < to_remove {
            gone += store.sweep(now, SWEEP_BATCH_LEN);
        }
        gone
    };
    let done = AtomicBool::new(false);
    let (mut latencies, gone) = thread::scope(|scope| {
        let other = scope.spawn(|| {
            let gone = match work {
                BackgroundWork::Spin => {
                    let run = Stopwatch::start();
                    while run.elapsed() < Duration::from_millis(options.run_ms) {
                        std::hint::spin_loop();
                    }
                    0
                }
                BackgroundWork::Sweep => swept(soon),
                BackgroundWork::Invalidate => {
                    let _ = store.raise_mark(Mark::Tag(tag), HybridTime::from_bits(1));
                    swept(Moment::from_nanos(1))
                }
                BackgroundWork::DropSlot => store.drop_slots(|slot| slot == DROPPED_SLOT),
            };
            done.store(true, Ordering::Relaxed);
            gone
        });
        (time_lookups(&store, options.keys, &done), other.join().unwrap_or_default())
    });
    latencies.sort_unstable();
    let quantile = |share: f64| {
        latencies.get((latencies.len() as f64 * share) as usize).or(latencies.last()).copied().unwrap_or_default()
    };
    LatencyRow {
        name,
        round,
        look_ups: latencies.len(),
        gone,
        p50: quantile(0.5),
        p99: quantile(0.99),
        p9999: quantile(0.9999),
        most: quantile(1.0),
    }
}

/// Looks up random surviving keys until `done` is set. Returns each lookup's latency in nanoseconds.
fn time_lookups(store: &MemoryStore, keys: usize, done: &AtomicBool) -> Vec<u64> {
    let mut random = fastrand::Rng::with_seed(9);
    let mut latencies = Vec::with_capacity(8 << 20);
    while !done.load(Ordering::Relaxed) {
        let rank = random.usize(0..keys / REMOVED_ONE_IN) * REMOVED_ONE_IN + 1;
        let key = key(rank);
        let watch = Stopwatch::start();
        std::hint::black_box(store.get(&key, Moment::from_nanos(1)));
        latencies.push(watch.elapsed().as_nanos() as u64);
    }
    latencies
}
