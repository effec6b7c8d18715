//! `proxies`: three caching nodes in front of a slow origin, when cold, when warm and during a rolling restart.
//!
//! Every system receives the same gets at a fixed rate, each at a random node, and coalesces concurrent misses. nginx
//! and Varnish nodes share nothing, so they also run behind an nginx that hashes URLs. Nothing expires. Larder's
//! clients use its proxy port. [`hits`] then measures the cost of a hit alone.
//!
//! # Fairness
//!
//! - All nodes have the same capacity, but count it differently: Larder includes its bookkeeping, nginx counts whole
//!   pages, Varnish omits part of its overhead per object, and groupcache counts only keys and values. Values are large
//!   enough to make these differences small, and the memory in use is reported.
//! - The pages are HTML. Larder stores them gzipped by default, and Varnish is told to. Both pay for decompressing each
//!   response, because the clients don't accept gzip. nginx and groupcache can only store what the origin sends.
//! - nginx's files are in memory. They survive a restart, and then don't
//!   count toward the limit until they are requested, or until nginx indexes them a minute later. Larder hands its
//!   entries to the other nodes, as far as they have room. Varnish and groupcache lose theirs. nginx and Varnish need
//!   no restart to change a configuration.
//! - A get that waits for `proxy_cache_lock` polls every 500 ms, which can decide nginx's p99.
//! - CPU time covers all server processes, including their startup, when Varnish compiles its VCL. The balancer's share
//!   is also shown separately, because many sites run a balancer anyway. The balancer is not restarted.
//! - Each node has one worker, except for Varnish, which needs a thread per request and keeps its default pools.
//! - Clients leave a node before it stops, and return once it is ready. The balancer has no health checks: it retries
//!   when a node refuses a connection, but waits for a Varnish that listens and is still starting.

mod fleet;
pub(crate) mod hits;
mod report;

use std::{
    path::PathBuf,
    process,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use larder_bench::Scaled;
use larder_testkit::needs;
use tokio::{
    runtime,
    task::JoinSet,
    time::{Instant, interval, sleep_until},
};

pub(crate) use self::report::ProxiesTable;
use self::{
    fleet::{Fleet, System},
    report::ProxiesRow,
};
use crate::{
    clients::Clients,
    cluster::{ClusterKind, DAEMON},
    origin::{Origin, Pages},
    picture,
    process::{BenchResult, descendants_cpu_seconds},
    trace,
};

pub(crate) const SYSTEMS: [(&str, System); 6] = [
    ("larder", System::Peers(ClusterKind::LarderProxy { has_hot_copies: true })),
    ("golang/groupcache", System::Peers(ClusterKind::Groupcache)),
    ("nginx", System::Nginx { hashed: false }),
    ("nginx hashed", System::Nginx { hashed: true }),
    ("varnish", System::Varnish { hashed: false }),
    ("varnish hashed", System::Varnish { hashed: true }),
];

const NODES: u32 = 3;
const ORIGIN_DELAY: Duration = Duration::from_millis(20);

/// With nginx's headers, a value almost fills a file of two pages.
const VALUE_LEN: usize = 7_500;
const NGINX_FILE_BYTES: u64 = 8_192;

const WARM: &str = "warm";
const RESTART: &str = "restart";
const PHASES: [&str; 3] = ["cold", WARM, RESTART];

#[derive(clap::Args)]
pub(crate) struct ProxiesOptions {
    /// A file of little-endian 64-bit keys, plain or `.zst`, repeated if it is too short. Default: a Zipf distribution.
    #[arg(long)]
    trace: Option<PathBuf>,
    /// The capacity of each node.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(2..=65_536))]
    capacity_mib: u64,
    /// Gets per second, across all nodes.
    #[arg(long, default_value_t = Scaled::new(2_000, 100).get(), value_parser = clap::value_parser!(u32).range(1..=100_000))]
    per_second: u32,
    /// The length of each phase. The last one continues until all nodes have restarted.
    #[arg(long, default_value_t = Scaled::new(12, 1).get(), value_parser = clap::value_parser!(u32).range(1..=600))]
    seconds: u32,
    /// The number of interleaved rounds in which the cost of a hit is measured.
    #[arg(long, default_value_t = Scaled::new(7, 1).get(), value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Measure only the cost of a hit.
    #[arg(long)]
    hits_only: bool,
    /// The path of the daemon binary.
    #[arg(long, default_value = DAEMON.get())]
    larder: PathBuf,
    /// The output path of the chart.
    #[arg(long, default_value = "target/compare-proxies.svg")]
    picture: PathBuf,
}

/// Measures every system. Reports progress on stderr, because a run takes minutes.
pub(crate) fn run(options: &ProxiesOptions, names: &[&'static str]) -> BenchResult<Vec<ProxiesRow>> {
    if options.hits_only {
        return Ok(Vec::new());
    }
    let trace = match &options.trace {
        Some(path) => trace::read(path).map_err(|error| format!("{}: {error}", path.display()))?,
        None => trace::generate_synthetic().swap_remove(0),
    };
    if trace.keys.is_empty() {
        return Err("the trace has no keys".into());
    }
    let keys: Arc<[u64]> = trace.keys.into();
    let mut rows = Vec::new();
    for (name, system) in SYSTEMS {
        if names.contains(&name) && system.needs().iter().all(|need| needs::is_available(need)) {
            rows.extend(measure(options, name, system, &keys)?);
        }
    }
    let panels = report::panels(&trace.name, &rows, options.seconds);
    picture::draw(&options.picture, &panels, panels.len())?;
    Ok(rows)
}

fn measure(
    options: &ProxiesOptions,
    name: &'static str,
    system: System,
    keys: &Arc<[u64]>,
) -> BenchResult<Vec<ProxiesRow>> {
    let &ProxiesOptions { per_second, seconds, .. } = options;
    // This thread manages the nodes, while the clients and the origin run on a worker thread.
    let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let _entered = runtime.enter();
    let pages = Pages::of_html(VALUE_LEN)?;
    let origin = Origin::start(&runtime, ORIGIN_DELAY, pages.clone())?;
    let mut fleet = Fleet::start(system, options, &runtime, &origin)?;
    let (keys, clients) = (Arc::clone(keys), fleet.clients(pages));
    let replay = Arc::new(Replay { keys, clients, origin, per_second, seconds, is_restarting: AtomicBool::new(false) });
    let mut rows: Vec<ProxiesRow> = Vec::new();
    for phase in PHASES {
        let (cpu_before, balancer_before) = (descendants_cpu_seconds(process::id())?, fleet.balancer_cpu_seconds()?);
        let (started, loads_before) = (Instant::now(), replay.origin.loads());
        replay.is_restarting.store(phase == RESTART, Relaxed);
        let playing = runtime.spawn(Arc::clone(&replay).play(rows.iter().map(|row| row.gets).sum()));
        if phase == RESTART {
            for node in 0..NODES {
                runtime.block_on(sleep_until(started + Duration::from_secs(seconds.into()) * node / NODES));
                fleet.restart_oldest(&replay.clients)?;
            }
            replay.is_restarting.store(false, Relaxed);
        }
        let Played { latencies_ms, failures, hit_ratios } = runtime.block_on(playing)?;
        let (gets, loads) = (latencies_ms.len(), replay.origin.loads() - loads_before);
        eprintln!("{name}, {phase}: {loads} loads for {gets} gets");
        match failures.first() {
            Some(failure) if phase == RESTART => eprintln!("{name}: {failure}"),
            Some(failure) => return Err(format!("{name}: {failure}").into()),
            None => {}
        }
        rows.push(ProxiesRow {
            system: name,
            phase,
            gets,
            loads,
            failed: failures.len(),
            p50_ms: latencies_ms[gets / 2],
            p99_ms: latencies_ms[gets * 99 / 100],
            cpu_us: (descendants_cpu_seconds(process::id())? - cpu_before) * 1e6 / gets as f64,
            balancer_cpu_us: (fleet.balancer_cpu_seconds()? - balancer_before) * 1e6 / gets as f64,
            memory_mib: fleet.memory_mib()?,
            hit_ratios,
            latencies_ms,
        });
    }
    Ok(rows)
}

/// Sends a trace in an open loop: a slow get delays no other. [`larder_bench::Load`] keeps a more exact schedule, but
/// takes a core from the servers for it.
struct Replay {
    keys: Arc<[u64]>,
    clients: Arc<Clients>,
    origin: Origin,
    per_second: u32,
    seconds: u32,
    is_restarting: AtomicBool,
}

#[derive(Default)]
struct Played {
    /// Of all gets, in ascending order.
    latencies_ms: Vec<f64>,
    failures: Vec<String>,
    hit_ratios: Vec<f64>,
}

impl Replay {
    /// Plays one phase, from the position `first` in the trace.
    async fn play(self: Arc<Self>, first: usize) -> Played {
        let (mut played, mut gets) = (Played::default(), JoinSet::new());
        let mut ticker = interval(Duration::from_secs(1) / self.per_second);
        while played.hit_ratios.len() < self.seconds as usize || self.is_restarting.load(Relaxed) {
            let loads_before = self.origin.loads();
            for _ in 0..self.per_second {
                ticker.tick().await;
                let key = self.keys[(first + gets.len()) % self.keys.len()];
                let (sent, get) = (Instant::now(), Arc::clone(&self.clients).get(key.to_string()));
                gets.spawn(async move { (get.await, sent.elapsed()) });
            }
            played.hit_ratios.push(1.0 - (self.origin.loads() - loads_before) as f64 / f64::from(self.per_second));
        }
        for (result, latency) in gets.join_all().await {
            played.latencies_ms.push(latency.as_secs_f64() * 1e3);
            played.failures.extend(result.err());
        }
        played.latencies_ms.sort_by(f64::total_cmp);
        played
    }
}
