//! Benchmarks that compare Larder with alternatives: store throughput, memory use, hit ratio, gets between nodes, the
//! cost of membership changes, and whole clusters in front of an origin.
//!
//! Throughput is reported as ratios from interleaved rounds, so that noise affects all systems equally. Memory is the
//! resident size of a dedicated process.

#![expect(clippy::print_stdout, reason = "this program prints its results")]

mod all;
mod churn;
mod clients;
mod clock;
mod cluster;
mod hit_ratio;
mod hop;
mod latency;
mod memory;
mod origin;
mod peer;
mod picture;
mod process;
mod proxies;
mod shop;
mod speed;
mod systems;
mod trace;
mod typed;
mod web_server;
mod workers;

use clap::{CommandFactory, Parser, Subcommand};
use serde::Serialize;

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[cfg(all(feature = "mimalloc", not(feature = "jemalloc")))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(name = "cargo xtask compare", about = "Compare Larder with alternatives")]
struct Arguments {
    #[command(subcommand)]
    what: Comparison,
    /// Print the results as JSON.
    #[arg(long, global = true)]
    json: bool,
    /// Measure only these systems. `hop` and `shop` always measure all of theirs.
    #[arg(long, visible_alias = "only", global = true, value_delimiter = ',')]
    systems: Vec<String>,
    /// Run briefly to check that the benchmark works. The numbers are meaningless.
    #[arg(long, global = true)]
    smoke: bool,
}

#[derive(Subcommand)]
enum Comparison {
    /// Everything in BENCHMARKS.md, with its charts.
    All(all::AllOptions),
    /// Lookups and writes per second.
    Store(speed::SpeedOptions),
    /// Memory overhead per entry.
    Memory(memory::MemoryOptions),
    /// Lookup latency while entries are swept or dropped.
    Latency(latency::LatencyOptions),
    /// Hit ratio on key traces.
    HitRatio(hit_ratio::HitRatioOptions),
    /// An in-process hit that returns a struct, beside moka.
    Typed,
    /// Gets served by another process.
    Peer(peer::PeerOptions),
    /// Origin loads while nodes join and leave.
    Churn(churn::ChurnOptions),
    /// Three nodes in front of a slow origin, beside nginx, Varnish and golang/groupcache, and the CPU of a hit.
    Proxies(proxies::ProxiesOptions),
    /// A shop in PostgreSQL with followed queries, beside triggers that notify and Redis with cache-aside.
    Shop(shop::ShopOptions),
    /// Server CPU of an HTTP get at the owner and through another node, and in larger clusters.
    Hop(hop::HopOptions),
    /// The rate of the Redis port with one worker and with two.
    Workers,
    /// Run every comparison with --smoke.
    #[command(hide = true)]
    Smoke,
    #[command(hide = true)]
    Weigh(memory::MeasureArgs),
    #[command(hide = true)]
    PeerSide(peer::SideArgs),
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let Arguments { what, json, systems, smoke: is_smoke } = Arguments::parse();
    if matches!(what, Comparison::All(_)) && (json || is_smoke || !systems.is_empty()) {
        return Err("--json, --smoke and --systems apply to single comparisons; name one instead of `all`".into());
    }
    if is_smoke {
        eprintln!("smoke run: the numbers are meaningless");
    }
    let all: &[&str] = match what {
        Comparison::Peer(_) => &peer::NAMES,
        Comparison::Churn(_) => &churn::NAMES,
        Comparison::Proxies(_) => &proxies::SYSTEMS.map(|(name, _)| name),
        Comparison::Hop(_) | Comparison::Shop(_) => &["larder"],
        _ => &systems::NAMES,
    };
    if let Some(unknown) = systems.iter().find(|name| !all.contains(&name.as_str())) {
        return Err(format!("there is no system {unknown}; there are {}", all.join(", ")).into());
    }
    let wanted = |name: &&str| systems.is_empty() || systems.iter().any(|wanted| wanted == name);
    let names: Vec<&str> = all.iter().copied().filter(wanted).collect();
    match &what {
        Comparison::All(options) => all::run(options)?,
        Comparison::Store(options) => print(&speed::run(options, &names)?, json, |row| {
            let ratio = row.to_quick_cache.map_or_else(String::new, |ratio| format!("{ratio:.2} × quick_cache"));
            let own = row.to_reads.map_or_else(String::new, |ratio| format!("{ratio:.2} × its reads"));
            let SpeedRow { name, keys, threads, load, value, least, most, .. } = row;
            format!(
                "{name:16} {keys:>8} keys {threads} threads {load:>6}  {value:6.2} M/s ({least:.2} to {most:.2})  {ratio}  {own}"
            )
        }),
        Comparison::Memory(options) => print(&memory::run(options, &names)?, json, |row| {
            let ratio = row.resident_to_budget.map_or_else(String::new, |r| format!("resident/budget {r:.3}"));
            let memory::MemoryRow { name, value_len, value, churned, .. } = row;
            format!("{name:16} 20 + {value_len:>6} bytes: {value:6.1} B full, {churned:6.1} B after churn  {ratio}")
        }),
        Comparison::HitRatio(options) => print(&hit_ratio::run(options, &names)?, json, |row| {
            let hit_ratio::HitRatioRow { name, trace, capacity, value } = row;
            format!("{name:16} {trace:16} {capacity:>8} {value:6.2}%")
        }),
        Comparison::Latency(options) => print(&latency::run(options), json, |row| {
            let latency::LatencyRow { name, round, look_ups, gone, p50, p99, p9999, most } = row;
            format!(
                "{name:10} {round}: {look_ups} look-ups, {gone} entries gone; ns p50 {p50} p99 {p99} p99.99 {p9999} most {most}"
            )
        }),
        Comparison::Typed => print(&typed::run()?, json, |typed::TypedRow { name, value, to_moka }| {
            format!("{name:18} {value:7.0} ns  {to_moka:5.2} × moka")
        }),
        Comparison::Workers => print(&workers::run()?, json, |row| {
            let workers::WorkersRow { name, value, two_workers, two_nodes } = row;
            format!("{name:5} {value:6.0} k/s  two workers {two_workers:.2} ×  two nodes {two_nodes:.2} ×")
        }),
        Comparison::Peer(options) => {
            let rows = peer::run(options, &names)?;
            if json {
                println!("{}", serde_json::json!({ "suite": "peer", "rows": rows }));
            } else {
                print!("{}", peer::Tables(&rows));
            }
        }
        Comparison::Churn(options) => {
            let rows = churn::run(options, &names)?;
            if json {
                println!("{}", serde_json::json!({ "suite": "churn", "rows": rows }));
            } else {
                print!("{}", churn::ChurnTable(&rows));
            }
        }
        Comparison::Proxies(options) => {
            let (rows, hits) = (proxies::run(options, &names)?, proxies::hits::run(options, &names)?);
            if json {
                println!("{}", serde_json::json!({ "suite": "proxies", "rows": rows, "hits": hits }));
            } else {
                print!("{}", proxies::ProxiesTable(&rows));
                hits.iter().for_each(|costs| print!("\n{costs}"));
            }
        }
        Comparison::Shop(options) => print(&shop::run(options)?, json, shop::ShopRow::line),
        Comparison::Hop(options) => match hop::run(options)? {
            Some(report) if json => println!("{}", serde_json::json!({ "suite": "hop", "report": report })),
            Some(report) => print!("{report}"),
            None => eprintln!("skipped: this comparison needs nginx and wrk"),
        },
        Comparison::Smoke => smoke()?,
        Comparison::PeerSide(options) => peer::run_side(options)?,
        Comparison::Weigh(options) => println!("{}", serde_json::to_string(&memory::measure(options)?)?),
    }
    Ok(())
}

/// Runs each comparison in its own process with `--smoke`, which [`larder_bench::Scaled`] detects.
fn smoke() -> process::BenchResult<()> {
    let command = Arguments::command();
    let names = command.get_subcommands().filter(|command| !command.is_hide_set()).map(clap::Command::get_name);
    let runs: Vec<_> = names.filter(|name| *name != "all").map(|name| vec![name, "--smoke"]).collect();
    all::run_each(&runs)
}

use speed::SpeedRow;

fn print<R: Serialize>(rows: &[R], json: bool, line: impl Fn(&R) -> String) {
    if json {
        println!("{}", serde_json::json!({ "rows": rows }));
        return;
    }
    for row in rows {
        println!("{}", line(row));
    }
}
