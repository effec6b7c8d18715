//! `peer`: measures gets served by another process, for Larder and its alternatives.
//!
//! Each system runs as a client process and a server process, with one worker thread each. The server holds every key.
//! A caller is a task with one get in flight. The systems take turns within each round.

mod go;
mod keys;
mod larder;
mod petroniuss;
mod sides;
mod system;
mod tls;
mod turn;
mod unary;
mod wire;

use std::{error::Error, fmt, time::Duration};

use larder_bench::{Distribution, Scaled};
use serde::Serialize;

use crate::speed::median;
use keys::Dataset;
pub(crate) use system::{NAMES, SideArgs, run_side};
use system::{RunningSystem, TrialResult};
use turn::Trial;

/// The default length of a trial. CPU time has a resolution of 10 ms, so shorter trials would be too imprecise.
const DEFAULT_TRIAL_SECS: Scaled<f64> = Scaled::new(1.0, 0.05);

/// Runs before the first round of each case, to open connections and fill caches.
const WARM_UP: Scaled<Duration> = Scaled::new(Duration::from_millis(300), Duration::from_millis(50));

const UNIFORM: Distribution = Distribution::Uniform;
const ZIPF: Distribution = Distribution::Zipf { exponent: 0.99 };

#[derive(clap::Args)]
pub(crate) struct PeerOptions {
    /// The value size in bytes.
    #[arg(long = "value-size", value_delimiter = ',', default_values_t = Scaled::new(&[100, 4096][..], &[100]).get().to_vec())]
    value_len: Vec<usize>,
    /// The number of keys on the server.
    #[arg(long, default_value_t = Scaled::new(100_000, 1_000).get())]
    keys: u64,
    #[arg(long, value_delimiter = ',', default_values_t = Scaled::new(&[1, 64, 512][..], &[8]).get().to_vec())]
    callers: Vec<usize>,
    /// The key distribution: `uniform` or `zipf:0.99`.
    #[arg(long, value_delimiter = ',', default_values_t = Scaled::new(&[UNIFORM][..], &[UNIFORM, ZIPF]).get().to_vec())]
    dist: Vec<Distribution>,
    /// The number of rounds. Each runs every system once.
    #[arg(long, default_value_t = Scaled::new(5, 1).get())]
    rounds: usize,
    /// How long each system runs per round.
    #[arg(long, default_value_t = DEFAULT_TRIAL_SECS.get())]
    seconds: f64,
}

#[derive(Serialize)]
pub(crate) struct PeerRow {
    pub(crate) system: &'static str,
    pub(crate) case: String,
    pub(crate) metric: &'static str,
    pub(crate) value: f64,
}

type Metric = (&'static str, fn(&TrialResult) -> f64);

/// The metrics of a trial. The output has their medians over all rounds.
const METRICS: [Metric; 7] = [
    ("gets_per_second", TrialResult::gets_per_second),
    ("copied_percent", |it| it.measured.unsent.copied as f64 * 100.0 / it.measured.gets as f64),
    ("p50_us", |it| it.measured.p50_us),
    ("p99_us", |it| it.measured.p99_us),
    ("p999_us", |it| it.measured.p999_us),
    ("asking_cpu_seconds_per_million", |it| it.client_cpu_seconds * 1e6 / it.measured.gets as f64),
    ("serving_cpu_seconds_per_million", |it| it.server_cpu_seconds * 1e6 / it.measured.gets as f64),
];

/// The system whose throughput is reported relative to each of the others.
const REFERENCE_SYSTEM: &str = "larder grpc";

/// The metric for the median per-round ratio of Larder's throughput to a system's. Per-round ratios cancel out
/// background noise.
const RATIO: &str = "larder_grpc_rate_ratio";

/// Measures every case. Reports progress on stderr, because a run takes minutes.
pub(crate) fn run(options: &PeerOptions, names: &[&'static str]) -> Result<Vec<PeerRow>, Box<dyn Error>> {
    let mut rows = Vec::new();
    let cases = options.value_len.iter().flat_map(|value_len| options.dist.iter().map(move |dist| (*value_len, *dist)));
    for (value_len, distribution) in cases {
        let dataset = Dataset { keys: options.keys, value_len };
        let systems = names.iter().filter_map(|name| RunningSystem::start(name, distribution, dataset).transpose());
        let mut systems = systems.collect::<Result<Vec<_>, _>>()?;
        for &callers in &options.callers {
            let costs = run_rounds(&mut systems, callers, options)?;
            let case = case_label(value_len, distribution, callers);
            eprintln!("{case}: measured");
            let ours = systems.iter().position(|it| it.name() == REFERENCE_SYSTEM).map(|at| &costs[at]);
            for (system, costs) in systems.iter().zip(&costs) {
                let row = |metric, values| PeerRow {
                    system: system.name(),
                    case: case.clone(),
                    metric,
                    value: median(values),
                };
                rows.extend(METRICS.map(|(metric, extract)| row(metric, costs.iter().map(extract).collect())));
                rows.extend(ours.map(|ours| {
                    let ratio =
                        |(ours, cost): (&TrialResult, &TrialResult)| ours.gets_per_second() / cost.gets_per_second();
                    row(RATIO, ours.iter().zip(costs).map(ratio).collect())
                }));
            }
        }
    }
    Ok(rows)
}

fn case_label(value_len: usize, distribution: Distribution, callers: usize) -> String {
    let value_len =
        if value_len.is_multiple_of(1024) { format!("{} KiB", value_len / 1024) } else { format!("{value_len} B") };
    format!("{value_len}, {distribution}, {callers} caller{}", if callers == 1 { "" } else { "s" })
}

/// Runs interleaved trials and returns each system's results by round.
fn run_rounds(
    systems: &mut [RunningSystem],
    callers: usize,
    options: &PeerOptions,
) -> Result<Vec<Vec<TrialResult>>, Box<dyn Error>> {
    for system in &mut *systems {
        system.run_trial(Trial { callers, duration: WARM_UP.get(), seed: 0 })?;
    }
    let duration = Duration::from_secs_f64(options.seconds);
    let mut costs: Vec<Vec<TrialResult>> = systems.iter().map(|_| Vec::new()).collect();
    for round in 1..=options.rounds {
        for (system, costs) in systems.iter_mut().zip(&mut costs) {
            costs.push(system.run_trial(Trial { callers, duration, seed: round as u64 * callers as u64 })?);
        }
    }
    Ok(costs)
}

/// Formats the results as Markdown, with one table per case and one row per system.
pub(crate) struct Tables<'a>(pub(crate) &'a [PeerRow]);

impl fmt::Display for Tables<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for rows in self.0.chunk_by(|one, other| one.case == other.case) {
            writeln!(f, "\n{}\n", rows[0].case)?;
            let headings = [
                "gets/s",
                "from copies",
                "p50 µs",
                "p99 µs",
                "p99.9 µs",
                "CPU s/million: asking",
                "serving",
                "larder grpc's rate",
            ];
            writeln!(f, "| {:24} | {} |\n|---{}|", "", headings.join(" | "), "|---".repeat(headings.len()))?;
            for rows in rows.chunk_by(|one, other| one.system == other.system) {
                write!(f, "| {:24}", rows[0].system)?;
                for PeerRow { metric, value, .. } in rows {
                    match *metric {
                        "gets_per_second" => write!(f, " | {value:>7.0}")?,
                        "copied_percent" => write!(f, " | {value:>5.1}%")?,
                        RATIO => write!(f, " | {value:.2} ×")?,
                        _ => write!(f, " | {value:>8.*}", if *value < 100.0 { 2 } else { 0 })?,
                    }
                }
                writeln!(f, " |")?;
            }
        }
        Ok(())
    }
}
