//! Measures the cost of writes and the benefit of hot copies. The nodes run in one process and talk gRPC over loopback.
//!
//! Run `cargo xtask bench writes`, or `cargo bench --package larder --bench writes -- PART…` to choose among `put`,
//! `hot`, `tag`, `flash` and `reads`. Compared variants are interleaved, and each ratio is the median of the per-round
//! ratios. All nodes share one runtime, so rates include the work of both requesters and owners.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

mod support;

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use larder::{
    ByteSize, Group, GroupConfig, Outcome, Tag, Tags, Value,
    core::{
        stats::{Protocol, Source},
        store::Tier,
    },
    loader_fn,
};
use larder_bench::{Distribution, Keys, Scaled};
use tokio::{
    runtime::Runtime,
    task::{JoinSet, yield_now},
    time::{MissedTickBehavior, interval, timeout},
};

use support::{Cluster, GROUP, Rounds, TIMEOUT, VALUE_LEN, key, median, median_duration, value};

const ROUNDS: Scaled<usize> = Scaled::new(7, 1);

/// The number of keys that one node owns and another requests.
const KEYS: Scaled<usize> = Scaled::new(10_000, 500);
const SINGLE_CALLER_OPS: Scaled<usize> = Scaled::new(5_000, 100);
const CALLERS: usize = 64;
const RUN_DURATION: Scaled<Duration> = Scaled::new(Duration::from_millis(750), Duration::from_millis(50));

const HOT_PUTS: Scaled<usize> = Scaled::new(300, 5);

const TAGGED: Scaled<usize> = Scaled::new(1_000_000, 5_000);
const TAG: &[u8] = b"all";
const INVALIDATIONS: Scaled<usize> = Scaled::new(20, 3);
/// Every nth tagged entry is checked before and after the invalidation.
const SAMPLE_STRIDE: usize = 1_009;

const FLASH_KEYS: u64 = 100_000;
const FLASH_ROUNDS: Scaled<usize> = Scaled::new(5, 1);
const FLASH_CALLERS: usize = 16;
/// The interval between one caller's gets, which gives 4,000 gets per second per node.
const FLASH_INTERVAL: Duration = Duration::from_millis(4);
const FLASH_STEP: Duration = Duration::from_millis(500);
const FLASH_STEPS: Scaled<usize> = Scaled::new(8, 2);
/// The target for the owner's load, as a multiple of the mean load per node.
const FLASH_THRESHOLD: f64 = 1.5;

fn main() {
    support::run_selected(&[("put", put), ("hot", hot), ("flash", flash), ("reads", reads), ("tag", tag)]);
}

// Put versus get

#[derive(Clone, Copy)]
enum Op {
    Get,
    Put,
}

impl Op {
    async fn run(self, group: &Group, key: &str, value: &Value) {
        match self {
            Self::Get => assert!(group.get(key).await.unwrap().is_some()),
            Self::Put => group.put(key, value.clone()).await.unwrap(),
        }
    }
}

fn put(runtime: &Runtime) {
    let (_cluster, requester, keys) = runtime.block_on(async {
        let cluster = Cluster::start(3, |_, node| node).await;
        let groups = plain_groups(&cluster, &GroupConfig { hot_lease: Duration::ZERO, ..GroupConfig::default() });
        let keys: Arc<[String]> = cluster.keys_owned_by(1).take(KEYS.get()).collect();
        for key in &*keys {
            groups[0].put(key, value()).await.unwrap();
        }
        (cluster, groups[0].clone(), keys)
    });
    let mut rounds = Rounds::new();
    for _ in 0..ROUNDS.get() {
        let p50 = |op| runtime.block_on(single_caller_p50(op, &requester, &keys)).as_secs_f64() * 1e6;
        let rate = |op| runtime.block_on(concurrent_rate(op, &requester, &keys));
        rounds.add([p50(Op::Get), p50(Op::Put), rate(Op::Get), rate(Op::Put)]);
    }
    println!(
        "\nA put to a group without an origin beside a get, asked of a node that does not own the key, {VALUE_LEN} B"
    );
    println!("one caller, p50 µs      get {:8.1}   put {:8.1}", rounds.median(0), rounds.median(1));
    println!("put / get               {}", rounds.ratio(1, 0));
    println!("{CALLERS} callers, a second   get {:8.0}   put {:8.0}", rounds.median(2), rounds.median(3));
    println!("get / put               {}", rounds.ratio(2, 3));
}

async fn single_caller_p50(op: Op, requester: &Group, keys: &Arc<[String]>) -> Duration {
    let (requester, keys) = (requester.clone(), keys.clone());
    // Measure on a worker thread, where an application's tasks would run.
    let task = tokio::spawn(async move {
        let (mut order, value) = (Keys::new(Distribution::Uniform, keys.len() as u64, 1), value());
        let mut latencies = Vec::with_capacity(SINGLE_CALLER_OPS.get());
        for _ in 0..SINGLE_CALLER_OPS.get() {
            let key = &keys[order.draw() as usize];
            let started = Instant::now();
            op.run(&requester, key, &value).await;
            latencies.push(started.elapsed());
        }
        latencies
    });
    median_duration(task.await.unwrap())
}

/// Returns the operations per second across all callers.
async fn concurrent_rate(op: Op, requester: &Group, keys: &Arc<[String]>) -> f64 {
    let mut callers = JoinSet::new();
    let started = Instant::now();
    for caller in 0..CALLERS {
        let (requester, keys) = (requester.clone(), keys.clone());
        callers.spawn(async move {
            let (mut order, value) = (Keys::new(Distribution::Uniform, keys.len() as u64, caller as u64), value());
            let mut done = 0_u64;
            while started.elapsed() < RUN_DURATION.get() {
                op.run(&requester, &keys[order.draw() as usize], &value).await;
                done += 1;
            }
            done
        });
    }
    let done: u64 = callers.join_all().await.into_iter().sum();
    done as f64 / started.elapsed().as_secs_f64()
}

// Put of a hot key versus put of a cold key

fn hot(runtime: &Runtime) {
    runtime.block_on(async {
        let cluster = Cluster::start(3, |_, node| node).await;
        let groups = plain_groups(&cluster, &GroupConfig::default());
        let keys: Vec<String> = cluster.keys_owned_by(1).take(1 + HOT_PUTS.get()).collect();
        let (hot, cold) = keys.split_first().unwrap();
        for key in &keys {
            groups[0].put(key, value()).await.unwrap();
        }
        let others = [groups[0].clone(), groups[2].clone()];
        make_hot(&others, hot).await;
        let mut full = JoinSet::new();
        for other in &others {
            full.spawn(peak_get_rate(other.clone(), hot.clone()));
        }
        let full: Vec<usize> = full.join_all().await;
        let half = full.iter().sum::<usize>() / full.len() / 2;

        let mut rounds = Rounds::new();
        for _ in 0..ROUNDS.get() {
            let [cold_alone, hot_alone] = put_latencies(&others, hot, cold).await;
            let should_stop = Arc::new(AtomicBool::new(false));
            let mut readers = JoinSet::new();
            for other in &others {
                readers.spawn(gets_at_half_load(other.clone(), hot.clone(), half, should_stop.clone()));
            }
            let [cold_read, hot_read] = put_latencies(&others, hot, cold).await;
            should_stop.store(true, Ordering::Relaxed);
            readers.join_all().await;
            rounds.add([cold_alone, hot_alone, cold_read, hot_read]);
        }
        println!("\nA put of a key with copies at both other nodes beside one of a key without, p50 µs, one caller");
        println!("nobody reads            cold {:8.1}   hot {:8.1}", rounds.median(0), rounds.median(1));
        println!("hot / cold              {}", rounds.ratio(1, 0));
        println!("read at half load       cold {:8.1}   hot {:8.1}", rounds.median(2), rounds.median(3));
        println!("hot / cold              {}", rounds.ratio(3, 2));
        println!("half load is {half} gets a ms at each of the two nodes");
    });
}

/// Alternates puts of cold keys and the hot key, and returns the p50 of each in µs. `others` are the two non-owners,
/// and the puts go through the first.
async fn put_latencies(others: &[Group; 2], hot: &str, cold: &[String]) -> [f64; 2] {
    let (others, hot, cold) = (others.clone(), hot.to_owned(), cold.to_owned());
    let putting = tokio::spawn(async move {
        let (mut cold_latencies, mut hot_latencies) = (Vec::new(), Vec::new());
        for key in &cold {
            make_hot(&others, &hot).await;
            for (key, latencies) in [(key, &mut cold_latencies), (&hot, &mut hot_latencies)] {
                let value = value();
                let started = Instant::now();
                others[0].put(key, value).await.unwrap();
                latencies.push(started.elapsed());
            }
        }
        [cold_latencies, hot_latencies].map(|latencies| median_duration(latencies).as_secs_f64() * 1e6)
    });
    putting.await.unwrap()
}

/// Reads `key` until each of `groups` has a hot copy.
async fn make_hot(groups: &[Group], key: &str) {
    for group in groups {
        let until_hot = async {
            while group.lookup(key, TIMEOUT).await.unwrap().outcome != Outcome::Hit(Tier::Hot) {
                yield_now().await;
            }
        };
        timeout(TIMEOUT, until_hot).await.unwrap();
    }
}

/// The number of gets to run before yielding to other tasks.
const GETS_PER_YIELD: usize = 32;

async fn get_some(group: &Group, key: &str, count: usize) {
    for _ in 0..count.div_ceil(GETS_PER_YIELD) {
        for _ in 0..GETS_PER_YIELD {
            group.get(key).await.unwrap();
        }
        yield_now().await;
    }
}

/// Returns the maximum number of gets per millisecond for one reader.
async fn peak_get_rate(group: Group, key: String) -> usize {
    let (started, mut done) = (Instant::now(), 0);
    while started.elapsed() < RUN_DURATION.get() {
        get_some(&group, &key, GETS_PER_YIELD).await;
        done += GETS_PER_YIELD;
    }
    done / usize::try_from(RUN_DURATION.get().as_millis()).unwrap()
}

async fn gets_at_half_load(group: Group, key: String, gets_per_ms: usize, should_stop: Arc<AtomicBool>) {
    let mut ticks = interval(Duration::from_millis(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !should_stop.load(Ordering::Relaxed) {
        ticks.tick().await;
        get_some(&group, &key, gets_per_ms).await;
    }
}

// Invalidating a tag shared by a million entries

fn tag(runtime: &Runtime) {
    runtime.block_on(async {
        let cluster = Cluster::start(3, |_, node| node).await;
        let groups = plain_groups(
            &cluster,
            &GroupConfig { capacity_bytes: ByteSize::gib(1).as_u64(), ..GroupConfig::default() },
        );
        let mut keys = vec![Vec::new(); groups.len()];
        for key in (0..TAGGED.get()).map(|index| key(index as u64)) {
            keys[cluster.owner_of(&key)].push(key);
        }
        let keys: Vec<Arc<[String]>> = keys.into_iter().map(Arc::from).collect();
        let mut latencies = Vec::new();
        for round in 0..INVALIDATIONS.get() {
            let mut filling = JoinSet::new();
            for (group, keys) in groups.iter().zip(&keys) {
                filling.spawn(put_tagged(group.clone(), keys.clone()));
            }
            filling.join_all().await;
            let items: usize = groups.iter().map(|group| group.core().store_stats().items() as usize).sum();
            assert_eq!(
                (items, sample_presence(&groups, &keys).await.0),
                (TAGGED.get(), true),
                "all entries should be cached"
            );
            // Issue the invalidation from a different node each round.
            let group = groups[round % groups.len()].clone();
            let invalidating = tokio::spawn(async move {
                let started = Instant::now();
                group.invalidate_tags([TAG]).await.unwrap();
                started.elapsed()
            });
            latencies.push(invalidating.await.unwrap());
            assert!(!sample_presence(&groups, &keys).await.1, "all entries should be invalidated");
        }
        let worst = *latencies.iter().max().unwrap();
        println!(
            "\nInvalidating a tag with {} entries behind it at three nodes, {} times",
            TAGGED.get(),
            INVALIDATIONS.get()
        );
        println!("median {:.3} ms, worst {:.3} ms", ms(median_duration(latencies)), ms(worst));
    });
}

async fn put_tagged(group: Group, keys: Arc<[String]>) {
    let mut tags = Tags::NONE;
    assert!(tags.push(Tag::of(TAG)));
    let value = value().with_tags(tags);
    for (index, key) in keys.iter().enumerate() {
        group.put(key, value.clone()).await.unwrap();
        if index % GETS_PER_YIELD == 0 {
            yield_now().await;
        }
    }
}

/// Reads a sample of the keys from every node. Returns `(all_found, any_found)`.
async fn sample_presence(groups: &[Group], keys: &[Arc<[String]>]) -> (bool, bool) {
    let (mut all, mut any) = (true, false);
    for key in keys.iter().flat_map(|keys| keys.iter()).step_by(SAMPLE_STRIDE) {
        for group in groups {
            let is_present = group.get(key).await.unwrap().is_some();
            all &= is_present;
            any |= is_present;
        }
    }
    (all, any)
}

// A flash crowd on one key

fn flash(runtime: &Runtime) {
    let mut rounds: [Vec<FlashResult>; 2] = Default::default();
    for _ in 0..FLASH_ROUNDS.get() {
        for (lease, flashes) in [Duration::from_secs(1), Duration::ZERO].into_iter().zip(&mut rounds) {
            flashes.push(runtime.block_on(flash_round(lease)));
        }
    }
    let per_second = FLASH_CALLERS as f64 / FLASH_INTERVAL.as_secs_f64();
    println!(
        "\nFive nodes, Zipf 1.2 over {FLASH_KEYS} keys, {per_second:.0} gets a second asked of each, from a cold start"
    );
    println!("what the owner of the hottest key answers, in means of the nodes, by half seconds");
    for (name, flashes) in ["hot_lease 1 s", "hot_lease 0"].iter().zip(&rounds) {
        let shares = (0..FLASH_STEPS.get()).map(|step| median(flashes.iter().map(|flash| flash.shares[step])));
        let shares: Vec<String> = shares.map(|share| format!("{share:5.2}")).collect();
        println!("{name:<14} {}", shares.join(" "));
        let step = FLASH_STEP.as_secs_f64();
        let below = flashes.iter().map(|flash| flash.below_after.map_or(f64::INFINITY, |steps| steps as f64 * step));
        let worst = below.clone().fold(0.0, f64::max);
        let (below, hot) = (median(below), median(flashes.iter().map(|flash| flash.hot_hits)));
        println!(
            "{:<14} below {FLASH_THRESHOLD} after {}, at worst {}; hot hits {:.1} %",
            "",
            seconds(below),
            seconds(worst),
            100.0 * hot
        );
    }
}

fn seconds(time: f64) -> String {
    if time.is_finite() { format!("{time:.1} s") } else { "never".to_owned() }
}

struct FlashResult {
    /// The owner's load divided by the mean load per node, for each half-second step.
    shares: Vec<f64>,
    /// The number of steps after which the owner's load stays below the threshold.
    below_after: Option<usize>,
    /// The fraction of gets served from a hot copy.
    hot_hits: f64,
}

async fn flash_round(hot_lease: Duration) -> FlashResult {
    let cluster = Cluster::start(5, |_, node| node).await;
    let groups = loaded_groups(&cluster, &GroupConfig { hot_lease, ..GroupConfig::default() });
    let owner = cluster.owner_of(&key(0));
    // Gets that each node served locally. Forwarded gets are counted as server requests at the owner.
    let answered: Vec<Arc<AtomicU64>> = groups.iter().map(|_| Arc::default()).collect();
    let totals = || -> Vec<u64> {
        let requests = groups.iter().map(|group| group.core().stats().server_requests.of(Protocol::Grpc).sum());
        requests.zip(&answered).map(|(requests, own)| requests + own.load(Ordering::Relaxed)).collect()
    };

    let mut callers: JoinSet<()> = JoinSet::new();
    for (node, group) in groups.iter().enumerate() {
        for caller in 0..FLASH_CALLERS {
            let (group, answered) = (group.clone(), answered[node].clone());
            let seed = (node * FLASH_CALLERS + caller) as u64;
            callers.spawn(async move {
                let mut keys = Keys::new(Distribution::Zipf { exponent: 1.2 }, FLASH_KEYS, seed);
                let mut ticks = interval(FLASH_INTERVAL);
                loop {
                    ticks.tick().await;
                    let key = key(keys.draw());
                    let outcome = group.lookup(&key, TIMEOUT).await.unwrap().outcome;
                    if matches!(outcome, Outcome::Hit(_) | Outcome::Miss { source: Source::Origin, .. }) {
                        answered.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    }
    let mut steps = interval(FLASH_STEP);
    steps.tick().await;
    let (mut shares, mut before) = (Vec::new(), totals());
    for _ in 0..FLASH_STEPS.get() {
        steps.tick().await;
        let now = totals();
        let new: Vec<u64> = now.iter().zip(&before).map(|(now, before)| now - before).collect();
        shares.push(new[owner] as f64 * new.len() as f64 / new.iter().sum::<u64>() as f64);
        before = now;
    }
    callers.shutdown().await;
    let last_above = shares.iter().rposition(|share| *share >= FLASH_THRESHOLD);
    // Count to the end of the first step that stays below the threshold.
    let below_after = last_above.map_or(1, |step| step + 2);
    let sum = |counter: fn(&Group) -> u64| groups.iter().map(counter).sum::<u64>() as f64;
    let hot_hits = sum(|group| group.core().stats().hits_hot.sum()) / sum(|group| group.core().stats().gets());
    FlashResult { below_after: (below_after <= FLASH_STEPS.get()).then_some(below_after), shares, hot_hits }
}

// Read-only workload

fn reads(runtime: &Runtime) {
    let (_cluster, owner, requester, keys) = runtime.block_on(async {
        let cluster = Cluster::start(3, |_, node| node).await;
        let groups = loaded_groups(&cluster, &GroupConfig { hot_lease: Duration::ZERO, ..GroupConfig::default() });
        let keys: Arc<[String]> = cluster.keys_owned_by(1).take(KEYS.get()).collect();
        for key in &*keys {
            groups[0].get(key).await.unwrap();
        }
        (cluster, groups[1].clone(), groups[0].clone(), keys)
    });
    let mut rounds = Rounds::new();
    for _ in 0..ROUNDS.get() {
        let started = Instant::now();
        let hits = 100 * keys.len();
        for key in keys.iter().cycle().take(hits) {
            assert!(owner.core().get_now(key.as_bytes()).is_some());
        }
        let hit = started.elapsed().as_secs_f64() * 1e9 / hits as f64;
        let p50 = runtime.block_on(single_caller_p50(Op::Get, &requester, &keys)).as_secs_f64() * 1e6;
        rounds.add([hit, p50, runtime.block_on(concurrent_rate(Op::Get, &requester, &keys))]);
    }
    println!("\nGets of a group with an origin that nobody writes, {VALUE_LEN} B");
    println!("hit at its owner, ns {:.0}", rounds.median(0));
    println!(
        "over a hop: one caller, p50 µs {:.1}; {CALLERS} callers, a second {:.0}",
        rounds.median(1),
        rounds.median(2)
    );
}

// Opening a group on every node

fn plain_groups(cluster: &Cluster, config: &GroupConfig) -> Vec<Group> {
    cluster.nodes.iter().map(|node| node.plain_group(GROUP).config(config.clone()).open().unwrap()).collect()
}

fn loaded_groups(cluster: &Cluster, config: &GroupConfig) -> Vec<Group> {
    let loader = || loader_fn(|_| async { Ok::<_, Infallible>(Some(value())) });
    cluster.nodes.iter().map(|node| node.group(GROUP, loader()).config(config.clone()).open().unwrap()).collect()
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
