//! `churn`: measures the origin load when nodes join, drain, crash or go through a rolling restart.
//!
//! Each node is a child process. The origin and the clients run in this process. The clients cycle through all keys at
//! a steady rate, using all nodes. Every load of a key after its first counts as excess.

use std::{collections::HashSet, error::Error, fmt, path::PathBuf, time::Duration};

use clap::ValueEnum;
use larder_bench::Scaled;
use larder_testkit::{
    http::{
        moves::{ExtraLoads, moved_keys},
        origin::Origin,
        traffic::{Traffic, TrafficPlan, TrafficReport, WindowCounts},
    },
    needs,
};
use serde::Serialize;
use tokio::{
    runtime::{self, Runtime},
    time::sleep,
};

use crate::{
    cluster::{Cluster, ClusterKind, DAEMON, NodeSize},
    picture::{self, Line, Panel},
    process::BenchResult,
};

/// The length of the windows in which gets and loads are counted.
const WINDOW: Duration = Duration::from_millis(500);

const WINDOWS_PER_SECOND: usize = 2;

/// How long the clients run before the membership change.
const BEFORE: Scaled<Duration> = Scaled::new(Duration::from_secs(2), Duration::from_millis(100));

/// The minimum time that the clients run after the change. They also complete a pass over all keys.
const AFTER: Scaled<Duration> = Scaled::new(Duration::from_secs(5), Duration::from_secs(1));

/// The number of clients, both during preloading and during the measurement.
const CALLERS: usize = 32;

/// A hit ratio under this counts as a dip.
const DIP: f64 = 0.95;

/// The number of panels per row in the chart.
const CHART_COLUMNS: usize = 2;

#[derive(clap::Args)]
pub(crate) struct ChurnOptions {
    /// The initial number of nodes.
    #[arg(long, value_delimiter = ',', default_values_t = Scaled::new(&[3, 5, 9][..], &[2]).get().to_vec())]
    nodes: Vec<usize>,
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = Scaled::new(Event::value_variants(), &[Event::Rolling]).get().to_vec())]
    events: Vec<Event>,
    #[arg(long, default_value_t = Scaled::new(20_000, 200).get())]
    keys: usize,
    /// Gets per second, across all clients.
    #[arg(long, default_value_t = Scaled::new(4_000.0, 400.0).get())]
    per_second: f64,
    /// The path of the daemon binary.
    #[arg(long, default_value = DAEMON.get())]
    larder: PathBuf,
    /// The output path of the chart, which shows the rolling restarts.
    #[arg(long, default_value = "target/compare-churn.svg")]
    picture: PathBuf,
}

/// The membership change to measure.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Event {
    Join,
    Drain,
    Crash,
    Rolling,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Join => "one joins",
            Self::Drain => "one drains",
            Self::Crash => "one is killed",
            Self::Rolling => "all are restarted in turn",
        })
    }
}

const SYSTEMS: [(&str, ClusterKind); 3] = [
    ("larder", ClusterKind::Larder { warms: true }),
    ("larder without warming", ClusterKind::Larder { warms: false }),
    ("golang/groupcache", ClusterKind::Groupcache),
];

pub(crate) const NAMES: [&str; SYSTEMS.len()] = [SYSTEMS[0].0, SYSTEMS[1].0, SYSTEMS[2].0];

#[derive(Serialize)]
pub(crate) struct ChurnRow {
    system: &'static str,
    event: Event,
    nodes: usize,
    keys: usize,
    /// The number of keys that changed owner, at least temporarily.
    moved: usize,
    excess_moved: usize,
    excess_stayed: usize,
    /// The lowest hit ratio in any second.
    hit_ratio_min: f64,
    /// The number of seconds with a hit ratio below 0.95.
    dip_seconds: f64,
    gets: usize,
    /// Gets that failed on both attempts.
    failed: usize,
    /// Attempts that got an error response.
    refused: usize,
    /// Attempts that got no response.
    unreached: usize,
    slowest_ms: u128,
    /// The hit ratio per half second, starting two seconds before the change.
    hit_ratios: Vec<f64>,
}

/// Measures every case. Reports progress on stderr, because a run takes minutes.
pub(crate) fn run(options: &ChurnOptions, names: &[&'static str]) -> Result<Vec<ChurnRow>, Box<dyn Error>> {
    let mut rows = Vec::new();
    for &nodes in &options.nodes {
        for &event in &options.events {
            for (system, kind) in SYSTEMS.into_iter().filter(|(name, _)| names.contains(name)) {
                if kind == ClusterKind::Groupcache && !needs::is_available("go") {
                    continue;
                }
                let row = measure(options, system, kind, event, nodes)?;
                eprintln!("{nodes} nodes, {event}, {system}: {} of {} keys loaded again", row.excess(), row.moved);
                rows.push(row);
            }
        }
    }
    picture::draw(&options.picture, &panels(&rows), CHART_COLUMNS)?;
    Ok(rows)
}

fn measure(
    options: &ChurnOptions,
    system: &'static str,
    kind: ClusterKind,
    event: Event,
    nodes: usize,
) -> BenchResult<ChurnRow> {
    // This thread manages the nodes, while the clients run on a worker thread.
    let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let _entered = runtime.enter();
    let origin = runtime.block_on(Origin::start());
    let mut cluster = Cluster::start(kind, &options.larder, NodeSize::Default, &runtime, origin.url(), nodes)?;
    let keys: Vec<String> = (0..options.keys).map(|number| format!("key{number}")).collect();
    let start = |pause: Duration| {
        let plan = TrafficPlan {
            keys: keys.clone(),
            adds_new_keys: false,
            callers: CALLERS,
            pause,
            path: cluster.path(),
            window: WINDOW,
        };
        Traffic::start(plan, cluster.client_addresses(), &origin)
    };
    load_all(&runtime, start(Duration::from_millis(1)))?;
    let traffic = start(Duration::from_secs_f64(CALLERS as f64 / options.per_second));
    runtime.block_on(sleep(BEFORE.get()));
    let owners_before = cluster.owners(&keys);
    match event {
        Event::Join => cluster.join(&traffic),
        Event::Drain => cluster.drain(&traffic),
        Event::Crash => cluster.crash(&traffic),
        Event::Rolling => cluster.rolling_restart(&traffic),
    }?;
    let moved = match event {
        Event::Rolling => keys.iter().cloned().collect(),
        _ => moved_keys(&keys, &owners_before, &cluster.owners(&keys)),
    };
    let report = runtime.block_on(async {
        tokio::join!(traffic.wait_for_full_pass(), sleep(AFTER.get()));
        traffic.stop().await
    });
    let loaded = origin.loads_by_key().len();
    if loaded != keys.len() {
        return Err(format!("{system}: clients got {} keys, and the origin was asked for {loaded}", keys.len()).into());
    }
    Ok(row(system, event, nodes, &origin, &moved, keys.len(), &report))
}

/// Preloads the cluster by getting every key once.
fn load_all(runtime: &Runtime, traffic: Traffic) -> BenchResult<()> {
    let TrafficReport { refused, failed, .. } = runtime.block_on(async {
        traffic.wait_for_full_pass().await;
        traffic.stop().await
    });
    if refused.is_empty() && failed.is_empty() {
        return Ok(());
    }
    Err(format!("the keys could not be loaded: {failed:?}, {refused:?}").into())
}

fn row(
    system: &'static str,
    event: Event,
    nodes: usize,
    origin: &Origin,
    moved: &HashSet<String>,
    keys: usize,
    report: &TrafficReport,
) -> ChurnRow {
    let excess = ExtraLoads::count(origin, moved);
    let seconds: Vec<f64> = report.windows.chunks_exact(WINDOWS_PER_SECOND).map(hit_ratio).collect();
    ChurnRow {
        system,
        event,
        nodes,
        keys,
        moved: moved.len(),
        excess_moved: excess.moved,
        excess_stayed: excess.stayed,
        hit_ratio_min: seconds.iter().copied().fold(1.0, f64::min),
        dip_seconds: seconds.iter().filter(|ratio| **ratio < DIP).count() as f64,
        gets: report.gets,
        failed: report.failed.len(),
        refused: report.refused.len(),
        unreached: report.unreached,
        slowest_ms: report.slowest.as_millis(),
        hit_ratios: report.windows.iter().map(|window| window.hit_ratio()).collect(),
    }
}

/// Returns the combined hit ratio of several windows.
fn hit_ratio(windows: &[WindowCounts]) -> f64 {
    let sum = |field: fn(&WindowCounts) -> usize| windows.iter().map(field).sum();
    WindowCounts { gets: sum(|it| it.gets), loads: sum(|it| it.loads) }.hit_ratio()
}

impl ChurnRow {
    fn excess(&self) -> usize {
        self.excess_moved + self.excess_stayed
    }
}

/// Plots the hit ratio during a rolling restart, with one panel per cluster size and one line per system.
fn panels(rows: &[ChurnRow]) -> Vec<Panel> {
    let cases = rows.chunk_by(|one, other| (one.nodes, one.event) == (other.nodes, other.event));
    cases
        .filter(|case| case[0].event == Event::Rolling)
        .map(|case| {
            let title = format!("Hits in % while {} nodes restart in turn", case[0].nodes);
            let seconds = |at: usize| at as f64 * WINDOW.as_secs_f64() - BEFORE.get().as_secs_f64();
            let points =
                |row: &ChurnRow| (0..).zip(&row.hit_ratios).map(|(at, ratio)| (seconds(at), ratio * 100.0)).collect();
            let lines = case.iter().map(|row| Line { name: row.system, points: points(row) }).collect();
            let windows_len = case.iter().map(|row| row.hit_ratios.len()).max().unwrap_or_default();
            let ticks = [seconds(0), 0.0, seconds(windows_len)].map(|at| (at, format!("{at} s")));
            Panel { title, ticks: ticks.to_vec(), lines }
        })
        .collect()
}

/// Formats the results as a Markdown table.
pub(crate) struct ChurnTable<'a>(pub(crate) &'a [ChurnRow]);

impl fmt::Display for ChurnTable<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let headings = [
            "nodes",
            "event",
            "system",
            "keys moved",
            "loads beyond one a key: of those",
            "of others",
            "part of the moved",
            "lowest second's hits",
            "seconds under 95%",
            "gets failed",
            "slowest get",
        ];
        writeln!(f, "| {} |\n{}|", headings.join(" | "), "|---".repeat(headings.len()))?;
        for row in self.0 {
            let ChurnRow { system, event, nodes, moved, excess_moved, excess_stayed, .. } = row;
            let part = row.excess() as f64 * 100.0 / (*moved).max(1) as f64;
            writeln!(
                f,
                "| {nodes} | {event} | {system} | {moved} | {excess_moved} | {excess_stayed} | {part:.1}% | {:.1}% | {:.0} | {} of {} | {} ms |",
                row.hit_ratio_min * 100.0,
                row.dip_seconds,
                row.failed,
                row.gets,
                row.slowest_ms
            )?;
        }
        Ok(())
    }
}
