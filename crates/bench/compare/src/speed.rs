//! `store`: measures lookups and writes per second with Zipf-distributed keys.

use std::{collections::BTreeMap, hint::black_box, sync::Arc, thread, time::Duration};

use larder_bench::Scaled;
use serde::Serialize;

use crate::{
    clock::Stopwatch,
    systems::{self, Cache, CacheSize},
    trace::Zipf,
};

pub(crate) const KEY_LEN: usize = 20;
const VALUE_LEN: usize = 100;

/// The number of keys sampled in advance per thread, so that sampling isn't measured. A round cycles through them.
const SAMPLED_KEYS: Scaled<usize> = Scaled::new(1 << 21, 1 << 14);

/// Each system's time is split into this many interleaved slices, so that background noise affects all systems equally.
const SLICES: u32 = 10;

/// The number of operations between clock checks.
const STRIDE: usize = 1_024;

const BATCH_LEN: usize = 16;

#[derive(clap::Args)]
pub(crate) struct SpeedOptions {
    /// The number of keys. All of them fit in the cache.
    #[arg(long, value_delimiter = ',', default_values_t = Scaled::new(&[100_000, 5_000_000][..], &[10_000]).get().to_vec())]
    keys: Vec<usize>,
    #[arg(long, value_delimiter = ',', default_values_t = [1, 2])]
    threads: Vec<usize>,
    /// The number of rounds. Each runs every workload on every system.
    #[arg(long, default_value_t = Scaled::new(5, 1).get())]
    rounds: usize,
    /// How long each system runs a workload per round, in milliseconds.
    #[arg(long, default_value_t = Scaled::new(500, 10).get())]
    turn_ms: u64,
    /// The workloads: any of reads, batch, 95/5 and 50/50.
    #[arg(long, value_delimiter = ',', default_values_t = ["reads", "batch", "95/5", "50/50"].map(String::from))]
    load: Vec<String>,
}

#[derive(Serialize)]
pub(crate) struct SpeedRow {
    pub(crate) name: String,
    pub(crate) keys: usize,
    pub(crate) threads: usize,
    pub(crate) load: String,
    /// The median throughput over all rounds, in millions of operations per second.
    pub(crate) value: f64,
    pub(crate) least: f64,
    pub(crate) most: f64,
    /// The median of the rounds' ratios to quick_cache.
    pub(crate) to_quick_cache: Option<f64>,
    /// The median of the rounds' ratios to the same system's reads.
    pub(crate) to_reads: Option<f64>,
}

/// The mix of operations to measure.
#[derive(Clone, Copy, PartialEq)]
enum Workload {
    Reads,
    Batch,
    /// Reads mixed with this percentage of writes.
    Mix(u8),
}

impl Workload {
    fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "reads" => Self::Reads,
            "batch" => Self::Batch,
            "95/5" => Self::Mix(5),
            "50/50" => Self::Mix(50),
            _ => return None,
        })
    }
}

pub(crate) fn run(options: &SpeedOptions, names: &[&'static str]) -> Result<Vec<SpeedRow>, Box<dyn std::error::Error>> {
    let loads =
        options.load.iter().map(|name| Workload::parse(name).ok_or("no such load").map(|load| (name.as_str(), load)));
    let loads: Vec<(&str, Workload)> = loads.collect::<Result<_, _>>()?;
    let mut rows = Vec::new();
    for &keys in &options.keys {
        let size = CacheSize { items: keys as u64 * 5 / 4, key_len: KEY_LEN, value_len: VALUE_LEN };
        let systems =
            names.iter().map(|name| systems::build(name, size, None).ok_or("no such system").map(|it| (*name, it)));
        let systems: Vec<(&str, Arc<dyn Cache>)> = systems.collect::<Result<_, _>>()?;
        for (_, cache) in &systems {
            for rank in shuffled(keys) {
                cache.put(&key(rank), &value(rank));
            }
        }
        let samples = sample_ranks(keys, options.threads.iter().copied().max().unwrap_or(1));
        for &threads in &options.threads {
            let mut measured: RoundRates<'_> = BTreeMap::new();
            let slice = Duration::from_millis(options.turn_ms) / SLICES;
            for _ in 0..options.rounds {
                let mut sums = BTreeMap::new();
                for _ in 0..SLICES {
                    for (load_name, load) in &loads {
                        for (name, cache) in &systems {
                            let rate = measure_throughput(cache.as_ref(), &samples[..threads], *load, slice);
                            *sums.entry((*load_name, *name)).or_insert(0.0) += rate / f64::from(SLICES);
                        }
                    }
                }
                sums.into_iter().for_each(|(case, rate)| measured.entry(case).or_default().push(rate));
            }
            for (load_name, _) in &loads {
                rows.extend(names.iter().map(|name| row(name, keys, threads, load_name, &measured)));
            }
        }
    }
    Ok(rows)
}

/// The throughput of each round, by workload and system.
type RoundRates<'a> = BTreeMap<(&'a str, &'a str), Vec<f64>>;

fn row(name: &str, keys: usize, threads: usize, load: &str, measured: &RoundRates<'_>) -> SpeedRow {
    let mine = &measured[&(load, name)];
    let ratio = |load: &str, name: &str| {
        let theirs = measured.get(&(load, name))?;
        Some(median(mine.iter().zip(theirs).map(|(mine, theirs)| mine / theirs).collect()))
    };
    SpeedRow {
        name: name.to_owned(),
        keys,
        threads,
        load: load.to_owned(),
        value: median(mine.clone()),
        least: mine.iter().copied().fold(f64::INFINITY, f64::min),
        most: mine.iter().copied().fold(0.0, f64::max),
        to_quick_cache: ratio(load, "quick_cache"),
        to_reads: ratio("reads", name),
    }
}

pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

/// Returns the key for a popularity rank. Ranks are scrambled, so that adjacent ranks aren't adjacent in memory.
pub(crate) fn key(rank: usize) -> [u8; KEY_LEN] {
    let mut key = *b"key:000000000000\0\0\0\0";
    key[12..].copy_from_slice(&(rank as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
    key
}

pub(crate) fn value(rank: usize) -> [u8; VALUE_LEN] {
    [rank as u8; VALUE_LEN]
}

fn shuffled(keys: usize) -> Vec<usize> {
    let mut ranks: Vec<usize> = (0..keys).collect();
    fastrand::Rng::with_seed(2).shuffle(&mut ranks);
    ranks
}

/// Samples the ranks that each thread will request.
fn sample_ranks(keys: usize, threads: usize) -> Vec<Vec<u32>> {
    let zipf = Zipf::new(keys, 0.99);
    (0..threads as u64)
        .map(|thread| {
            let mut random = fastrand::Rng::with_seed(100 + thread);
            (0..SAMPLED_KEYS.get()).map(|_| zipf.draw(&mut random) as u32).collect()
        })
        .collect()
}

/// Returns the combined throughput of all threads, in millions of operations per second.
fn measure_throughput(cache: &dyn Cache, samples: &[Vec<u32>], load: Workload, duration: Duration) -> f64 {
    thread::scope(|scope| {
        let threads: Vec<_> =
            samples.iter().map(|ranks| scope.spawn(move || run_thread(cache, ranks, load, duration))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_default()).sum()
    })
}

fn run_thread(cache: &dyn Cache, ranks: &[u32], load: Workload, duration: Duration) -> f64 {
    let watch = Stopwatch::start();
    let mut done = 0usize;
    let mut random = fastrand::Rng::with_seed(3);
    let start = random.usize(0..ranks.len());
    for stride in ranks.chunks_exact(STRIDE).cycle().skip(start / STRIDE) {
        match load {
            Workload::Reads => {
                for &rank in stride {
                    black_box(cache.get(&key(rank as usize)));
                }
            }
            Workload::Batch => {
                for ranks in stride.chunks_exact(BATCH_LEN) {
                    let keys: [[u8; KEY_LEN]; BATCH_LEN] = std::array::from_fn(|at| key(ranks[at] as usize));
                    black_box(cache.get_many(&keys.each_ref().map(|key| &key[..])));
                }
            }
            Workload::Mix(writes) => {
                for &rank in stride {
                    let rank = rank as usize;
                    if random.u8(0..100) < writes {
                        cache.put(&key(rank), &value(rank));
                    } else {
                        black_box(cache.get(&key(rank)));
                    }
                }
            }
        }
        done += STRIDE;
        if watch.elapsed() >= duration {
            break;
        }
    }
    done as f64 / watch.elapsed().as_secs_f64() / 1e6
}
