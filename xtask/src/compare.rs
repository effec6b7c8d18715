//! `compare`: benchmarks the store and clusters against alternatives. It is slow, so it is only run manually.

use std::process::ExitCode;

use crate::{
    TaskResult, clients,
    command::{cargo, run, run_to_stderr},
    dist::BUILD_DAEMON,
    needs,
};

/// The manifest of the comparisons.
pub(crate) const COMPARE_MANIFEST: &str = "crates/bench/compare/Cargo.toml";

/// Cargo arguments for an unoptimized build of the comparisons. It shares many dependencies with the tests' build.
pub(crate) const COMPARISONS: [&str; 6] =
    ["--locked", "--no-default-features", "--target-dir", "target", "--manifest-path", COMPARE_MANIFEST];

/// Runs a comparison. The comparisons have their own workspace, so the other systems are only built for them. Prints
/// nothing to stdout itself, because the output may be JSON.
pub(crate) fn compare(arguments: &[&str]) -> ExitCode {
    match try_compare(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Checks that the comparisons still compile. Clippy does the same for the benchmarks.
pub(crate) fn check_compiles() -> TaskResult {
    check_lock_file()?;
    run(cargo(["check"]).args(COMPARISONS))
}

/// Checks that the comparisons' lock file is up to date. Changes to Larder's dependencies affect it too.
pub(crate) fn check_lock_file() -> TaskResult {
    let metadata = ["metadata", "--locked", "--format-version", "1", "--manifest-path", COMPARE_MANIFEST];
    let output = cargo(metadata).output()?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let fix = format!("`cargo update --workspace --manifest-path {COMPARE_MANIFEST}` brings its lock file up to date");
    Err(format!("{COMPARE_MANIFEST} can't be built as committed; {fix}.\n{}", stderr.trim()).into())
}

fn try_compare(arguments: &[&str]) -> TaskResult {
    check_lock_file()?;
    let run_args = ["run", "--quiet", "--release", "--locked", "--target-dir", "target/compare", "--manifest-path"];
    let all = run_args.into_iter().chain([COMPARE_MANIFEST, "--"]).chain(arguments.iter().copied());
    let mut comparison = cargo(all);
    let runs = |name: &str| arguments.iter().any(|argument| *argument == name || *argument == "all");
    let has_daemon = arguments.iter().any(|argument| argument.starts_with("--larder"));
    if ["churn", "proxies", "hop", "shop"].into_iter().any(runs) && !has_daemon {
        run_to_stderr(&mut cargo(BUILD_DAEMON))?;
    }
    let skipped: Vec<String> = [
        ("churn", needs::CHURN),
        ("proxies", needs::PROXIES),
        ("hop", needs::HOP),
        ("shop", needs::SHOP),
        ("peer", needs::PEERS),
    ]
    .into_iter()
    .filter(|(name, _)| runs(name))
    .map(|(_, programs)| needs::install_for_comparison(programs).to_string())
    .collect();
    if !skipped.is_empty() {
        comparison.env(needs::SKIP_ENV, skipped.join(","));
    }
    let status = comparison.status()?;
    if arguments.first() == Some(&"all") && !arguments.iter().any(|argument| ["--help", "-h"].contains(argument)) {
        println!("\n## cargo xtask compare redis\n");
        clients::redis_benchmark(&[])?;
    }
    if status.success() { Ok(()) } else { Err(format!("the comparison failed ({status}).").into()) }
}
