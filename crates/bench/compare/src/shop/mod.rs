//! `shop`: caches product pages and lists in three ways: followed queries, triggers that notify, and Redis with
//! cache-aside. Measures the database's reads, stale reads, the delay of a change, commits a second and CPU.
//!
//! Each system has a PostgreSQL of its own with the default durability, and Larder has three nodes.

#![expect(clippy::unwrap_used, reason = "a failed request ends the comparison")]

mod cache_aside;
mod systems;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use fastrand::Rng;
use futures_util::future::{join, join_all};
use larder_bench::Scaled;
use larder_testkit::needs;
use serde::Serialize;
use tokio::{
    runtime,
    time::{interval, sleep},
};

use self::systems::{CATEGORIES, Kind, PAGES, PRODUCTS, Shop, Write};
use crate::{clock::Stopwatch, cluster::DAEMON, process::BenchResult};

const READS: Scaled<u32> = Scaled::new(18_000, 100);
const READS_PER_WRITE: u32 = 50;
const RACES: Scaled<u32> = Scaled::new(1_000, 5);
const ROUNDS: Scaled<usize> = Scaled::new(5, 1);
const ROUND_MS: Scaled<u64> = Scaled::new(2_000, 50);
const WRITERS: u64 = 16;

/// A change that takes longer than this to appear counts as lost.
const DELAY_MAX: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub(crate) struct ShopOptions {
    /// The path of the daemon binary.
    #[arg(long, default_value = DAEMON.get())]
    larder: PathBuf,
}

#[derive(Serialize)]
pub(crate) struct ShopRow {
    kind: Kind,
    glue_lines: usize,
    reads: Reads,
    staleness: Staleness,
    commits_per_second: f64,
    to_uncached: f64,
    larder_cores: f64,
}

#[derive(Serialize)]
struct Reads {
    database_reads: i64,
    old_row_reads: i64,
}

#[derive(Serialize)]
struct Staleness {
    reads_at_once: u32,
    reads_after_sync: u32,
    delay_p50_ms: f64,
    delay_p99_ms: f64,
}

impl ShopRow {
    pub(crate) fn line(&self) -> String {
        let Self { kind, glue_lines, reads, staleness, commits_per_second, to_uncached, larder_cores } = self;
        let Reads { database_reads, old_row_reads } = reads;
        let Staleness { reads_at_once, reads_after_sync, delay_p50_ms, delay_p99_ms } = staleness;
        format!(
            "{kind:?}: {glue_lines} lines of glue, {database_reads} database reads and {old_row_reads} of old rows; \
             {reads_at_once} stale reads at once, {reads_after_sync} after sync; \
             ms until visible p50 {delay_p50_ms:.1} p99 {delay_p99_ms:.1}; \
             {commits_per_second:.0} commits/s, {to_uncached:.2} × uncached; {larder_cores:.2} cores"
        )
    }
}

/// Returns no rows if a server is missing.
pub(crate) fn run(options: &ShopOptions) -> BenchResult<Vec<ShopRow>> {
    if !(needs::is_available("postgres") && needs::is_available("redis")) {
        eprintln!("skipped: this comparison needs PostgreSQL and Redis");
        return Ok(Vec::new());
    }
    // The daemon runs in a directory of its own.
    let larder = fs::canonicalize(&options.larder).map_err(|error| format!("{}: {error}", options.larder.display()))?;
    Ok(runtime::Builder::new_current_thread().enable_all().build()?.block_on(measure(&larder)))
}

async fn measure(larder: &Path) -> Vec<ShopRow> {
    let mut shops = Vec::new();
    for kind in [Kind::Uncached, Kind::Follow, Kind::Triggers, Kind::CacheAside] {
        shops.push(Shop::start(kind, larder).await);
    }
    let mut reads = Vec::new();
    for shop in &shops {
        reads.push((replay(shop).await, race(shop).await));
    }
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS.get() {
        let mut rates = Vec::new();
        for shop in &shops {
            rates.push(commit_rate(shop).await);
        }
        rounds.push(rates);
    }
    let mut rows = Vec::new();
    for (place, (shop, (reads, staleness))) in shops.iter().zip(reads).enumerate() {
        rows.push(ShopRow {
            kind: shop.kind,
            glue_lines: shop.kind.glue_lines(),
            reads,
            staleness,
            commits_per_second: quantile(rounds.iter().map(|rates| rates[place]), 50),
            to_uncached: quantile(rounds.iter().map(|rates| rates[place] / rates[0]), 50),
            larder_cores: cores_at_1000_changes(shop).await,
        });
    }
    rows
}

fn quantile(samples: impl Iterator<Item = f64>, percent: usize) -> f64 {
    let mut samples = Vec::from_iter(samples);
    samples.sort_by(f64::total_cmp);
    samples[samples.len() * percent / 100]
}

/// Low numbers are the popular ones.
fn skewed(rng: &mut Rng, len: i32) -> i32 {
    let bound = rng.i32(1..=len);
    let bound = rng.i32(1..=bound);
    rng.i32(1..=bound)
}

/// Replays the same reads and writes in order, and returns how often the database has been read for them.
async fn replay(shop: &Shop) -> Reads {
    let (mut client, mut rng) = (shop.client().await, Rng::with_seed(1));
    let database_reads = client.database_reads().await;
    let old_row_reads = client.old_row_reads().await;
    for read in 0..READS.get() {
        if read % READS_PER_WRITE == 0 {
            let (product, category) = (skewed(&mut rng, PRODUCTS), rng.i32(1..=CATEGORIES));
            let writes =
                [Write::Price(rng.i32(1..10_000)), Write::Sale, Write::Sale, Write::View, Write::Move(category)];
            client.write(product, rng.choice(writes).unwrap()).await;
            client.sync().await;
        }
        if rng.bool() {
            client.get("product", &[skewed(&mut rng, PRODUCTS)]).await;
        } else {
            client.get("list", &[skewed(&mut rng, CATEGORIES), skewed(&mut rng, PAGES) - 1]).await;
        }
    }
    Reads {
        database_reads: client.database_reads().await - database_reads,
        old_row_reads: client.old_row_reads().await - old_row_reads,
    }
}

/// Changes a price again and again while another client reads its page.
async fn race(shop: &Shop) -> Staleness {
    let (mut writer, mut reader, mut rival) = (shop.client().await, shop.client().await, shop.client().await);
    let (mut stale, mut delays) = ([0, 0], Vec::new());
    for round in 0..2 * RACES.get() {
        let (cents, syncs) = (10_000 + round.cast_signed(), round % 2 == 1);
        let is_new = |page: String| page.contains(&format!(":{cents},"));
        // The write comes while the page is being loaded again.
        writer.write(1, Write::Sale).await;
        writer.sync().await;
        join(rival.get("product", &[1]), writer.write(1, Write::Price(cents))).await;
        let committed = Stopwatch::start();
        if syncs {
            writer.sync().await;
        }
        let mut has_appeared = is_new(reader.get("product", &[1]).await);
        stale[usize::from(syncs)] += u32::from(!has_appeared);
        while !syncs && !has_appeared && committed.elapsed() < DELAY_MAX {
            has_appeared = is_new(reader.get("product", &[1]).await);
        }
        delays.extend((!syncs).then(|| committed.elapsed().as_secs_f64() * 1e3));
    }
    let [delay_p50_ms, delay_p99_ms] = [50, 99].map(|percent| quantile(delays.iter().copied(), percent));
    Staleness { reads_at_once: stale[0], reads_after_sync: stale[1], delay_p50_ms, delay_p99_ms }
}

async fn commit_rate(shop: &Shop) -> f64 {
    let clients = join_all((0..WRITERS).map(|_| shop.client())).await;
    let (began, time) = (Stopwatch::start(), Duration::from_millis(ROUND_MS.get()));
    let writers = clients.into_iter().zip(0..).map(async |(mut client, seed)| {
        let (mut rng, mut commits) = (Rng::with_seed(seed), 0_u32);
        while began.elapsed() < time {
            client.write(rng.i32(1..=PRODUCTS), Write::Sale).await;
            commits += 1;
        }
        commits
    });
    let rate = f64::from(join_all(writers).await.into_iter().sum::<u32>()) / began.elapsed().as_secs_f64();
    shop.client().await.sync().await;
    rate
}

/// Returns the cores that Larder's nodes use together.
async fn cores_at_1000_changes(shop: &Shop) -> f64 {
    let clients = join_all((0..WRITERS).map(|_| shop.client())).await;
    let (began, cpu) = (Stopwatch::start(), shop.cpu_seconds().await);
    let writers = clients.into_iter().zip(0..).map(async |(mut client, seed)| {
        sleep(Duration::from_millis(seed)).await;
        let (mut rng, mut ticks) = (Rng::with_seed(seed), interval(Duration::from_millis(WRITERS)));
        for _ in 0..3 * ROUND_MS.get() / WRITERS {
            ticks.tick().await;
            client.write(rng.i32(1..=PRODUCTS), Write::Sale).await;
        }
    });
    join_all(writers).await;
    (shop.cpu_seconds().await - cpu) / began.elapsed().as_secs_f64()
}
