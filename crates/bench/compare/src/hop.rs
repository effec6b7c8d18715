//! `hop`: the server CPU time of an HTTP get, at the key's owner and through any node, and its growth with cluster
//! size.
//!
//! Every server has one worker. wrk requests uniformly chosen, cached keys from one node, and the CPU time of all nodes
//! counts. nginx's `return 200` shows what HTTP alone costs. Every value is checked beforehand. Reading bodies would
//! slow wrk down, so under load the benchmark only checks the status codes and that the origin stays idle.

use std::{env, fmt, fs, net::SocketAddr, path::PathBuf, process::Command, time::Duration};

use larder_bench::Scaled;
use larder_testkit::{http::client::key_path, needs};
use serde::Serialize;
use tokio::{
    runtime::{self, Runtime},
    time::sleep,
};

use crate::{
    clients::Clients,
    cluster::{self, Cluster, ClusterKind, DAEMON, NodeSize},
    origin::{Origin, Pages},
    process::{BenchResult, cpu_during, descendants, memory_mib},
    web_server::{Scratch, WebServer},
};

/// Enough that no key is hot.
const KEYS: Scaled<usize> = Scaled::new(30_000, 300);
const VALUE_LEN: usize = 100;
const NODE_SIZE: NodeSize = NodeSize::OneWorker { capacity_bytes: 64 << 20 };
const CONNECTIONS: usize = 64;
const TURN: Scaled<&str> = Scaled::new("2s", "1s");
const TURNS_PER_SIZE: Scaled<usize> = Scaled::new(3, 1);
const IDLE_TIME: Scaled<Duration> = Scaled::new(Duration::from_secs(5), Duration::from_millis(100));

/// Makes wrk request a random line of `paths`.
const WRK_SCRIPT: &str = "
    local requests = {}
    function init() for path in paths:gmatch('%S+') do requests[#requests + 1] = wrk.format('GET', path) end end
    function request() return requests[math.random(#requests)] end";

#[derive(clap::Args)]
pub(crate) struct HopOptions {
    /// The number of interleaved rounds.
    #[arg(long, default_value_t = Scaled::new(5, 1).get(), value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// The cluster sizes to compare.
    #[arg(long, value_delimiter = ',', default_values_t = Scaled::new(&[3, 10, 30][..], &[2]).get().to_vec(), value_parser = clap::value_parser!(u8).range(2..))]
    nodes: Vec<u8>,
    /// The path of the daemon binary.
    #[arg(long, default_value = DAEMON.get())]
    larder: PathBuf,
}

#[derive(Serialize)]
pub(crate) struct HopReport {
    rounds: Vec<Round>,
    growth: Vec<Growth>,
}

#[derive(Serialize)]
struct Round {
    nginx_cpu_us: f64,
    at_owner: Turn,
    through_one: Turn,
}

#[derive(Serialize)]
struct Growth {
    nodes: u8,
    turns: Vec<Turn>,
    /// Per node, in percent of a core.
    idle_cpu_percent: f64,
    /// Per node, with its share of the keys.
    resident_mib: f64,
}

/// One run of wrk against a cluster.
#[derive(Serialize)]
struct Turn {
    cpu_us: f64,
    forwarded_percent: f64,
    /// The mean of `larder_peer_batch_size`.
    batch_size: f64,
}

/// Returns `None` if a program is missing.
pub(crate) fn run(options: &HopOptions) -> BenchResult<Option<HopReport>> {
    if !(needs::is_available("nginx") && needs::is_available("wrk")) {
        return Ok(None);
    }
    let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let _entered = runtime.enter();
    let origin = Origin::start(&runtime, Duration::ZERO, Pages::of_dots(VALUE_LEN))?;
    let keys = (0..KEYS.get()).map(|number| format!("key{number}")).collect();
    let bench = Bench { options, runtime: &runtime, origin, keys };
    let rounds = bench.rounds()?;
    let growth = options.nodes.iter().map(|&nodes| bench.growth(nodes)).collect::<BenchResult<_>>()?;
    Ok(Some(HopReport { rounds, growth }))
}

struct Bench<'a> {
    options: &'a HopOptions,
    runtime: &'a Runtime,
    origin: Origin,
    keys: Vec<String>,
}

impl Bench<'_> {
    fn rounds(&self) -> BenchResult<Vec<Round>> {
        let cluster = self.warm_cluster(3)?;
        let owners = self.keys.iter().zip(cluster.owners(&self.keys));
        let owned: Vec<String> =
            owners.filter(|(_, owner)| *owner == cluster::name(1)).map(|(key, _)| key.clone()).collect();
        let nginx = WebServer::nginx_returning(&Pages::of_dots(VALUE_LEN).body(&self.keys[0]))?;
        self.check_values(nginx.address, &self.keys[..1])?;
        let workers = descendants(nginx.process.id())?;
        let round = |_| -> BenchResult<Round> {
            let (gets, seconds) = cpu_during(&workers, || wrk(nginx.address, key_path, &owned))?;
            let nginx_cpu_us = seconds * 1e6 / gets?;
            Ok(Round {
                nginx_cpu_us,
                at_owner: self.turn(&cluster, &owned)?,
                through_one: self.turn(&cluster, &self.keys)?,
            })
        };
        (0..self.options.rounds).map(round).collect()
    }

    fn growth(&self, nodes: u8) -> BenchResult<Growth> {
        let cluster = self.warm_cluster(nodes)?;
        let turns = (0..TURNS_PER_SIZE.get()).map(|_| self.turn(&cluster, &self.keys)).collect::<BenchResult<_>>()?;
        let processes = cluster.process_ids();
        let ((), seconds) = cpu_during(&processes, || self.runtime.block_on(sleep(IDLE_TIME.get())))?;
        let idle_cpu_percent = seconds * 100.0 / IDLE_TIME.get().as_secs_f64() / f64::from(nodes);
        Ok(Growth { nodes, turns, idle_cpu_percent, resident_mib: memory_mib(&processes, "Rss:")? / f64::from(nodes) })
    }

    fn warm_cluster(&self, nodes: u8) -> BenchResult<Cluster<'_>> {
        eprintln!("starting {nodes} nodes");
        let kind = ClusterKind::Larder { warms: true };
        let cluster =
            Cluster::start(kind, &self.options.larder, NODE_SIZE, self.runtime, self.origin.url(), nodes.into())?;
        cluster.wait_until_ready();
        self.check_values(cluster.client_addresses()[0], &self.keys)?;
        Ok(cluster)
    }

    fn check_values(&self, server: SocketAddr, keys: &[String]) -> BenchResult<()> {
        Ok(self
            .runtime
            .block_on(Clients::new(vec![server], |key| key_path(key), Pages::of_dots(VALUE_LEN)).get_all(keys))?)
    }

    fn turn(&self, cluster: &Cluster<'_>, keys: &[String]) -> BenchResult<Turn> {
        let batches = |part: &str| cluster.metric(&format!("larder_peer_batch_size_{part}"));
        let (forwarded, frames, loads) = (batches("sum")?, batches("count")?, self.origin.loads());
        let (gets, seconds) =
            cpu_during(&cluster.process_ids(), || wrk(cluster.client_addresses()[0], key_path, keys))?;
        let (gets, forwarded, frames) = (gets?, batches("sum")? - forwarded, batches("count")? - frames);
        if self.origin.loads() != loads {
            return Err(format!("{} cached keys were loaded again", self.origin.loads() - loads).into());
        }
        Ok(Turn {
            cpu_us: seconds * 1e6 / gets,
            forwarded_percent: forwarded * 100.0 / gets,
            batch_size: forwarded / frames.max(1.0),
        })
    }
}

/// Runs wrk for one turn and returns the number of gets. Fails if any of them did.
pub(crate) fn wrk<'a>(server: SocketAddr, path: fn(&'a str) -> String, keys: &'a [String]) -> BenchResult<f64> {
    let paths: Vec<String> = keys.iter().map(|key| path(key)).collect();
    let directory = Scratch::create(&env::temp_dir(), "wrk", server)?;
    let script = directory.0.join("keys.lua");
    fs::write(&script, format!("local paths = [[{}]]{WRK_SCRIPT}", paths.join("\n")))?;
    let mut command = Command::new("wrk");
    // A proxy's key holds the host, so this is the one that `Clients` sends.
    command.args(["-H", "Host: localhost"]);
    command.args(["-t1", &format!("-c{CONNECTIONS}"), "-d", TURN.get(), "-s"]).arg(script);
    let output = command
        .arg(format!("http://{server}"))
        .output()
        .map_err(|error| format!("wrk could not be started: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let is_clean = output.stderr.is_empty() && !text.contains("Non-2xx") && !text.contains("Socket errors");
    match text.lines().find_map(|line| line.trim().split_once(" requests in ")) {
        Some((gets, _)) if is_clean && gets != "0" => Ok(gets.parse()?),
        _ => Err(format!("wrk failed: {text}{}", String::from_utf8_lossy(&output.stderr)).into()),
    }
}

impl fmt::Display for HopReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| three nodes | median (range) |\n|---|---|")?;
        let mut row =
            |name: &str, figure: fn(&Round) -> f64| writeln!(f, "| {name} | {} |", spread(&self.rounds, figure));
        row("nginx's `return 200`, µs of CPU", |it| it.nginx_cpu_us)?;
        row("a get at the owner, µs of CPU", |it| it.at_owner.cpu_us)?;
        row("a get through one node, µs of CPU", |it| it.through_one.cpu_us)?;
        row("at the owner, over nginx", |it| it.at_owner.cpu_us / it.nginx_cpu_us)?;
        row("through one node, over at the owner", |it| it.through_one.cpu_us / it.at_owner.cpu_us)?;
        row("% of gets forwarded", |it| it.through_one.forwarded_percent)?;
        row("mean batch size", |it| it.through_one.batch_size)?;
        let headings =
            ["nodes", "% forwarded", "µs of CPU per get", "mean batch size", "idle CPU per node", "memory per node"];
        writeln!(f, "\n| {} |\n{}|", headings.join(" | "), "|---".repeat(headings.len()))?;
        for Growth { nodes, turns, idle_cpu_percent, resident_mib } in &self.growth {
            let (cpu, batch_size) = (spread(turns, |it| it.cpu_us), spread(turns, |it| it.batch_size));
            write!(f, "| {nodes} | {} ", spread(turns, |it| it.forwarded_percent))?;
            writeln!(f, "| {cpu} | {batch_size} | {idle_cpu_percent:.2}% | {resident_mib:.1} MiB |")?;
        }
        Ok(())
    }
}

/// Formats the median and range of a figure.
pub(crate) fn spread<T>(samples: &[T], figure: impl Fn(&T) -> f64) -> String {
    let mut figures: Vec<f64> = samples.iter().map(figure).collect();
    figures.sort_by(f64::total_cmp);
    format!("{:.2} ({:.2} to {:.2})", figures[figures.len() / 2], figures[0], figures[figures.len() - 1])
}
