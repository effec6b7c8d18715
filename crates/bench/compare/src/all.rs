//! `all`: runs this crate's comparisons as BENCHMARKS.md shows them, and draws its charts.
//!
//! Each comparison runs in its own process, so that it starts with a fresh heap and its failure doesn't stop the
//! others.

use std::{env, fs, path::Path, process::Command};

use crate::{clock::Stopwatch, process::BenchResult};

/// The files that `--traces` must hold. The proxies replay the first.
const TRACES: [&str; 3] = ["web12.u64.zst", "oltp.u64.zst", "w106.u64.zst"];

const PEERS: &str =
    "--only=larder grpc,larder grpc tls,larder grpc get_many 64,golang/groupcache,redis pipeline 1,redis pipeline 64";
const TLS_PEERS: &str = "--only=larder grpc,larder grpc tls";
const STORES: &str = "--only=larder s3-fifo,larder lru,moka,quick_cache,foyer w-tinylfu";

#[derive(clap::Args)]
pub(crate) struct AllOptions {
    /// A folder with web12.u64.zst, oltp.u64.zst and w106.u64.zst. Default: synthetic traces.
    #[arg(long, value_name = "DIR")]
    traces: Option<String>,
    /// The folder for the charts.
    #[arg(long, value_name = "DIR", default_value = "target")]
    charts: String,
}

pub(crate) fn run(options: &AllOptions) -> BenchResult<()> {
    let paths: Vec<String> = options.traces.iter().flat_map(|dir| TRACES.map(|file| format!("{dir}/{file}"))).collect();
    if let Some(missing) = paths.iter().find(|path| !Path::new(path).is_file()) {
        return Err(format!("there is no file {missing}; omit --traces to use synthetic traces").into());
    }
    let traces = |count: usize| paths.iter().take(count).flat_map(|path| ["--trace", path.as_str()]);
    let charts = ["proxies", "churn", "hit-ratio"].map(|name| format!("--picture={}/{name}.svg", options.charts));
    let [proxies_chart, churn_chart, hit_ratio_chart] = charts.each_ref().map(String::as_str);
    println!("commit: {}", commit().as_deref().unwrap_or("unknown"));
    println!("processor: {}", processor().as_deref().unwrap_or("unknown"));
    run_each(&[
        vec!["peer", PEERS, "--value-size=100", "--seconds=0.4", "--rounds=11"],
        vec!["peer", TLS_PEERS, "--value-size=4096", "--callers=64", "--seconds=0.4", "--rounds=11"],
        vec!["hop", "--rounds=7"],
        ["proxies", proxies_chart].into_iter().chain(traces(1)).collect(),
        vec!["shop"],
        vec!["churn", churn_chart, "--only=larder,golang/groupcache", "--nodes=3"],
        vec!["store", STORES, "--keys=100000", "--load=reads,95/5,50/50", "--turn-ms=200"],
        vec!["memory", STORES, "--values=100,4096"],
        ["hit-ratio", hit_ratio_chart, STORES].into_iter().chain(traces(TRACES.len())).collect(),
        // The synthetic loop is a fifth longer than this capacity.
        vec!["hit-ratio", STORES, "--capacity=20833"],
        vec!["typed"],
        vec!["workers"],
    ])
}

/// Runs this program once with each list of arguments. The error names the runs that failed.
pub(crate) fn run_each(runs: &[Vec<&str>]) -> BenchResult<()> {
    let (program, total) = (env::current_exe()?, Stopwatch::start());
    let mut failed = Vec::new();
    for arguments in runs {
        let quote = |word: &&str| if word.contains(' ') { format!("'{word}'") } else { (*word).to_owned() };
        let line = arguments.iter().map(quote).collect::<Vec<_>>().join(" ");
        println!("\n## cargo xtask compare {line}\n");
        let watch = Stopwatch::start();
        let status = Command::new(&program).args(arguments).status()?;
        println!("\n{status}, {:.1} s", watch.elapsed().as_secs_f64());
        if !status.success() {
            failed.push(line);
        }
    }
    println!("\n{:.0} s in total", total.elapsed().as_secs_f64());
    if failed.is_empty() { Ok(()) } else { Err(format!("failed: {}", failed.join("; ")).into()) }
}

fn commit() -> Option<String> {
    let output = Command::new("git").args(["describe", "--always", "--dirty"]).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn processor() -> Option<String> {
    let info = fs::read_to_string("/proc/cpuinfo").ok()?;
    let cores: Vec<_> = info.lines().filter_map(|line| line.strip_prefix("model name")?.split_once(": ")).collect();
    Some(format!("{} × {}", cores.len(), cores.first()?.1))
}
