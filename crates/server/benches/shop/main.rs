//! Caches a shop's product pages and lists in three ways: followed queries, triggers that notify, and Redis with
//! cache-aside. Measures the database's reads, stale reads, the delay of a change, commits a second and CPU.
//!
//! Each system has a PostgreSQL of its own with the default durability, and Larder has three nodes.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

mod cache_aside;
mod systems;

use std::time::{Duration, Instant};

use fastrand::Rng;
use futures_util::future::{join, join_all};
use larder_bench::Scaled;
use tokio::time::interval_at;

use self::systems::{CATEGORIES, Kind, PAGES, PRODUCTS, Shop, Write};

const READS: Scaled<u32> = Scaled::new(18_000, 100);
const READS_PER_WRITE: u32 = 50;
const RACES: Scaled<u32> = Scaled::new(1_000, 5);
const ROUNDS: Scaled<usize> = Scaled::new(5, 1);
const ROUND_MS: Scaled<u64> = Scaled::new(2_000, 50);
const WRITERS: u64 = 16;

/// A change that takes longer than this to appear counts as lost.
const DELAY_MAX: Duration = Duration::from_millis(100);

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let mut shops = Vec::new();
    for kind in [Kind::Uncached, Kind::Follow, Kind::Triggers, Kind::CacheAside] {
        shops.push(Shop::start(kind).await);
    }
    println!(
        "| system | glue | reads | stale at once | stale after sync | p50, ms | p99, ms | commits/s | ratio | CPU |"
    );
    let mut lines = Vec::new();
    for shop in &shops {
        lines.push(format!(
            "| {:?} | {} | {} | {}",
            shop.kind,
            shop.kind.glue_lines(),
            replay(shop).await,
            race(shop).await
        ));
    }
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS.get() {
        let mut rates = Vec::new();
        for shop in &shops {
            rates.push(commit_rate(shop).await);
        }
        rounds.push(rates);
    }
    for (place, (shop, line)) in shops.iter().zip(lines).enumerate() {
        let rate = quantile(rounds.iter().map(|rates| rates[place]), 50);
        let ratio = quantile(rounds.iter().map(|rates| rates[place] / rates[0]), 50);
        println!("{line} | {rate:.0} | {ratio:.2} | {:.2} |", cores_at_1000_changes(shop).await);
    }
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
async fn replay(shop: &Shop) -> i64 {
    let (mut client, mut rng) = (shop.client().await, Rng::with_seed(1));
    let before = client.database_reads().await;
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
    client.database_reads().await - before
}

/// Changes a price again and again while another client reads its page.
async fn race(shop: &Shop) -> String {
    let (mut writer, mut reader, mut rival) = (shop.client().await, shop.client().await, shop.client().await);
    let (mut stale, mut delays) = ([0, 0], Vec::new());
    for round in 0..2 * RACES.get() {
        let (cents, syncs) = (10_000 + round.cast_signed(), round % 2 == 1);
        let is_new = |page: String| page.contains(&format!(":{cents},"));
        // The write comes while the page is being loaded again.
        writer.write(1, Write::Sale).await;
        writer.sync().await;
        join(rival.get("product", &[1]), writer.write(1, Write::Price(cents))).await;
        let committed = Instant::now();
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
    let [p50, p99] = [50, 99].map(|percent| quantile(delays.iter().copied(), percent));
    format!("{} | {} | {p50:.1} | {p99:.1}", stale[0], stale[1])
}

async fn commit_rate(shop: &Shop) -> f64 {
    let clients = join_all((0..WRITERS).map(|_| shop.client())).await;
    let (began, time) = (Instant::now(), Duration::from_millis(ROUND_MS.get()));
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
    let (began, cpu) = (Instant::now(), shop.cpu_seconds().await);
    let writers = clients.into_iter().zip(0..).map(async |(mut client, seed)| {
        let first = tokio::time::Instant::now() + Duration::from_millis(seed);
        let (mut rng, mut ticks) = (Rng::with_seed(seed), interval_at(first, Duration::from_millis(WRITERS)));
        for _ in 0..3 * ROUND_MS.get() / WRITERS {
            ticks.tick().await;
            client.write(rng.i32(1..=PRODUCTS), Write::Sale).await;
        }
    });
    join_all(writers).await;
    (shop.cpu_seconds().await - cpu) / began.elapsed().as_secs_f64()
}
