//! `larder demo`: runs a cluster, an origin and a load generator on this machine.
//!
//! The nodes communicate over real sockets. The output points out the two differences from a deployment: all nodes
//! share one process, and the origin is a small database with simulated network latency.

mod browser;
mod cluster;
mod screen;

use std::{pin::pin, sync::Arc, time::Duration};

use clap::Args;
use larder::core::{group::TIMEOUT_DEFAULT, stats::GetOutcome};
use larder_bench::{Distribution, Load, Outcome, Pace, Plan, Report};
use tokio::{signal::ctrl_c, task::JoinSet, time::Instant};

use self::{
    cluster::{ClusterCounts, DemoCluster, ORIGIN_DELAY},
    screen::{Screen, ScreenSnapshot},
};
use super::{Failure, run_multi_threaded};
use crate::{
    cli::{options::LogArgs, parsers::positive_duration},
    logging,
};

/// Enough callers for gets to overlap, but not so many that CPU contention dominates the latency.
const CALLERS_PER_NODE: usize = 16;

/// The number of callers that request one cold key concurrently.
const STAMPEDE_CALLERS: usize = 300;

/// How often the table is redrawn on a terminal.
const DRAW_INTERVAL: Duration = Duration::from_millis(250);
const PRINT_INTERVAL: Duration = Duration::from_secs(1);

/// The pace of a load that runs until it is interrupted. It leaves the browser some CPU.
const STEADY_GETS_PER_SECOND: f64 = 3_000.0;

/// When such a load ends if nobody interrupts it.
const STEADY_TIME_MAX: Duration = Duration::from_secs(3_600);

#[derive(Args)]
pub(crate) struct DemoArgs {
    /// The number of nodes.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    nodes: u16,
    /// How long to generate load.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = positive_duration)]
    // Without a duration, a steady load runs until it is interrupted, on a cache that is too small for all keys.
    #[arg(default_value_if("open", "true", None))]
    duration: Option<Duration>,
    /// The number of distinct keys to request.
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    keys: u32,
    #[command(flatten)]
    log: LogArgs,
    /// Opens the console in a browser. Without --duration, a light load then runs until Ctrl-C, for up to an hour.
    #[arg(long)]
    open: bool,
}

/// Runs the demonstration.
pub(crate) fn run(args: &DemoArgs) -> Result<(), Failure> {
    logging::start(&args.log.level, args.log.format)?;
    run_multi_threaded(demo(args))
}

async fn demo(args: &DemoArgs) -> Result<(), Failure> {
    let cluster = Arc::new(DemoCluster::start(args.nodes, args.keys, args.duration.is_none()).await?);
    let callers = CALLERS_PER_NODE * usize::from(args.nodes);
    let (pace, duration, load) = if let Some(duration) = args.duration {
        let load = format!("{CALLERS_PER_NODE} callers a node, for {}", humantime::format_duration(duration));
        (Pace::Closed { callers }, duration, load)
    } else {
        let load = format!("{STEADY_GETS_PER_SECOND} gets a second, until Ctrl-C");
        (Pace::Open { callers, per_second: STEADY_GETS_PER_SECOND }, STEADY_TIME_MAX, load)
    };
    let plan =
        Plan { distribution: Distribution::Zipf { exponent: 0.99 }, keys: args.keys.into(), pace, duration, seed: 1 };
    let (first, mut screen) = (cluster.first_addresses(), Screen::new());
    let console = format!("http://{}/", first.admin);
    screen.print_paragraph(&format!(
        "nodes:   {} in this process, with gRPC between them\n\
         origin:  SQLite, {} rows, made {} ms slower as if across a network\n\
         load:    Zipf 0.99, {load}\n\
         console: {console}\n\
         try:     larder top --admin {}\n         larder get users user:1 --node {}",
        args.nodes,
        args.keys,
        ORIGIN_DELAY.as_millis(),
        first.admin,
        first.clients,
    ));
    if args.open
        && let Err(error) = browser::open(&console)
    {
        screen.print_paragraph(&format!("can't start a browser: {error}\nopen the console yourself, or set BROWSER"));
    }
    let (report, counts) = run_load(&plan, &cluster, &mut screen).await?;
    screen.finish();
    let stampede = stampede(&cluster).await?;
    print_summary(&report, &counts, &stampede);
    Ok(())
}

/// Generates load and displays live statistics, until the plan ends or the user interrupts it.
async fn run_load(
    plan: &Plan,
    cluster: &Arc<DemoCluster>,
    screen: &mut Screen,
) -> Result<(Report, ClusterCounts), Failure> {
    let target = cluster.clone();
    let mut load = Load::start(plan, move |key| {
        let group = target.next_group();
        async move {
            let start = Instant::now();
            let answer = group.get(cluster::key(key), TIMEOUT_DEFAULT).await;
            // The console shows these latencies, which the HTTP API would record for a real client.
            group.stats().get_durations.of(GetOutcome::of(&answer)).observe(start.elapsed());
            match answer {
                Ok(answer) if answer.value.is_some() => Outcome::Found,
                Ok(_) => Outcome::NotFound,
                Err(error) => Outcome::Failed(error.kind().slug()),
            }
        }
    });
    let start = Instant::now();
    let mut ticks = tokio::time::interval(if screen.is_live() { DRAW_INTERVAL } else { PRINT_INTERVAL });
    // Skip the first tick, which fires immediately.
    ticks.tick().await;
    let mut last = (Instant::now(), cluster.counts());
    let mut interrupted = pin!(ctrl_c());
    let report = loop {
        tokio::select! {
            report = load.ended() => break report,
            Ok(()) = &mut interrupted => break load.so_far(),
            _ = ticks.tick() => {
                let now = Instant::now();
                let counts = cluster.counts();
                let (since_last, elapsed) = (now - last.0, now - start);
                let (report, duration) = (&load.so_far(), plan.duration);
                screen.show(&ScreenSnapshot { counts: &counts, last: &last.1, since_last, report, elapsed, duration })?;
                last = (now, counts);
            }
        }
    };
    if report.failed > 0 {
        return Err(Failure::failed(format!("{} of {} gets failed", report.failed, report.gets)));
    }
    Ok((report, cluster.counts()))
}

/// The result of many concurrent gets of one cold key.
struct StampedeResult {
    origin_loads: u64,
    slowest: Duration,
}

async fn stampede(cluster: &Arc<DemoCluster>) -> Result<StampedeResult, Failure> {
    let before = cluster.origin_requests();
    let start = Instant::now();
    let mut callers = JoinSet::new();
    for _ in 0..STAMPEDE_CALLERS {
        let group = cluster.next_group();
        callers.spawn(async move { group.get(cluster::COLD_KEY, TIMEOUT_DEFAULT).await });
    }
    for answer in callers.join_all().await {
        answer.map_err(|error| Failure::failed(format!("the cold key: {error}")))?;
    }
    Ok(StampedeResult { origin_loads: cluster.origin_requests() - before, slowest: start.elapsed() })
}

#[expect(clippy::print_stdout, reason = "the summary is the command's output")]
fn print_summary(report: &Report, counts: &ClusterCounts, stampede: &StampedeResult) {
    let per_thousand = counts.origin_requests as f64 * 1_000.0 / report.gets.max(1) as f64;
    println!();
    println!(
        "{} gets in {:.1} s: {:.0}/s, p50 {:.0} µs, p99 {:.0} µs, none failed",
        report.gets, report.seconds, report.gets_per_second, report.latency.p50_us, report.latency.p99_us
    );
    println!(
        "what the cache bought: 1,000 gets cost the origin {per_thousand:.2} loads instead of 1,000\n  \
         ({} loads; {:.1}% of the gets were hits)",
        counts.origin_requests,
        counts.hit_percent(),
    );
    println!(
        "{STAMPEDE_CALLERS} callers at once on one cold key, on all nodes: {} load{}, at most {:.0} ms",
        stampede.origin_loads,
        if stampede.origin_loads == 1 { "" } else { "s" },
        stampede.slowest.as_secs_f64() * 1e3,
    );
    println!("\nfor a Rust service with this cache, see crates/larder/examples/axum_sqlite");
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    #[test]
    fn load_has_no_end_only_with_open_and_without_a_duration() {
        for (line, seconds) in [("demo", Some(10)), ("demo --open", None), ("demo --open --duration 10s", Some(10))] {
            let matches = DemoArgs::augment_args(Command::new("demo")).get_matches_from(line.split(' '));
            let args = DemoArgs::from_arg_matches(&matches).unwrap();
            assert_eq!(args.duration, seconds.map(Duration::from_secs), "{line}");
        }
    }
}
