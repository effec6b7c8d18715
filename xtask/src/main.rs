//! Development commands, run as `cargo xtask COMMAND`.
//!
//! `main` maps each command to its steps, which are implemented in the modules. xtask is not part of the product and
//! links none of its crates, so that it starts quickly.

mod api;
mod background;
mod bench;
mod clients;
mod command;
mod compare;
mod count;
mod dependencies;
mod dist;
mod features;
mod fuzz;
mod needs;
mod older_debian;
mod package;
mod readme;
mod sanitize;
mod smoke;
mod steps;
mod suite;
mod tidy;
mod torture;
mod upgrade;
mod workspace;

use std::{env, error::Error, process::ExitCode};

use background::BackgroundCommand;
use command::{WORKSPACE, cargo, run};
use steps::Steps;
use suite::{Level, TestPlan};
use workspace::Workspace;

/// A result whose error is a message for the user.
type TaskResult<T = ()> = Result<T, Box<dyn Error>>;

const HELP: &str = "\
cargo xtask COMMAND

While you work
  quick     format, tidy, clippy and the unit tests
  docs      regenerate the reference pages in docs/
  protos    regenerate the Rust code for the files in proto/

Before you submit
  test      [--full]: all that a change must pass; --full adds slow tests, `sanitize`, `explore`, `smoke` and `readme`

To repeat one step of `test`
  needs     install the real servers that tests run against
  checks    the steps that only compute: format, tidy, deps, packages, clippy, api and the clusters in one process
  tidy      layering, leftovers, sizes and links
  deps      the dependencies' licences, sources, versions and number
  clients   lint, type-check and test the libraries for Python and Node.js
  api       [--update]: compare the public API with its baseline, or record compatible changes

After changing the protocol
  explore   check every reachable state of a slot on three nodes, and of small sets of writes
  sim       [--seeds N] [--mode MODE] [--seed S] [--rules] [--help]: simulate whole clusters under faults
  torture   [--seconds N] [--seed S]: check client histories while real nodes and links fail
            outages [--seconds N]: take etcd, Consul, an origin and lock owners down for a minute
  rollouts  restart, replace and scale clusters under load, with gossip, DNS and etcd

After changing
  count     a request's path: [--update] [--long] [REQUEST…] compares its instructions with a baseline, or rewrites that
  sanitize  unsafe code: run its tests under the address sanitizer
  fuzz      a parser: peer|parsers [--seconds N] [--seed S] feeds the peer protocol or the others mutated input
  suites    a client API: openapi runs schemathesis; redis [--binary FILE] runs the tests of Redis clients
            http [--binary FILE]: run the HTTP cache tests against the proxy
  client-versions  a library in clients/: test it with the oldest and newest of each Redis client that it allows
  features  a feature or a cfg: check the library with each feature alone
  smoke     a benchmark or the test kit: run every benchmark and comparison briefly
  readme    the README: run its commands as written

To measure
  bench     [NAME]: list the benchmarks, or run one
  compare   all [--traces DIR] [--charts DIR]: measure what BENCHMARKS.md shows
            store|memory|latency|hit-ratio|typed|peer|churn|proxies|shop|hop|workers [--help]: one comparison
            redis [--binary FILE]: the Redis port vs. the redis-server, valkey-server, memcached and nutcracker on PATH

Before a release
  release-check  [COMMAND…]: run all long checks, or the named ones, unless they have passed at this commit
  upgrade   restart clusters of the previous release, or of LARDER_OLD_BINARY, node by node into this one
  package   [--contents]: package the crates and build programs from them, or only check the archives
  dist      [--binary FILE]: make the archive, the Debian package and their checksums in target/dist
            --pgo: the same with profile-guided optimization, which builds the daemon twice
  deploy    [debian|chart|sizing]: test the Debian package, the Helm chart and the manual's formulas for memory
";

/// Set for the README's commands to prevent recursion, because one of them is `cargo xtask test`.
const RUNNING_ENV: &str = "LARDER_XTASK_RUNNING";

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments.as_slice() {
        ["test"] => test(Level::Ordinary),
        ["test", "--full"] => test(Level::Full),
        ["quick"] => quick(),
        ["checks"] => checks(),
        ["needs"] => {
            Steps::new().step("real software", || needs::install_for_tests(&mut needs::SkipList::default())).finish()
        }
        ["tidy"] => Steps::new().step("tidy", check_tidy).finish(),
        ["deps"] => Steps::new().step("dependencies", check_dependencies).finish(),
        ["package"] => package::build_and_install(),
        ["package", "--contents"] => Steps::new().step("packages", package::check_contents).finish(),
        ["dist"] => Steps::new().step("dist", dist::build_and_pack).finish(),
        ["dist", "--pgo"] => Steps::new().step("dist", dist::build_with_pgo_and_pack).finish(),
        ["dist", "--binary", file] => {
            Steps::new().step("dist", || dist::pack(file.as_ref(), "dist").map(drop)).finish()
        }
        ["deploy"] => Steps::new()
            .step("debian", dist::check::debian)
            .step("chart", dist::check::chart)
            .step("sizing", dist::check::sizing)
            .finish(),
        ["deploy", "debian"] => Steps::new().step("debian", dist::check::debian).finish(),
        ["deploy", "chart"] => Steps::new().step("chart", dist::check::chart).finish(),
        ["deploy", "sizing"] => Steps::new().step("sizing", dist::check::sizing).finish(),
        ["clients"] => {
            Steps::new().step("clients", || clients::libraries::check(&needs::SkipList::from_env())).finish()
        }
        ["client-versions"] => clients::versions::check(),
        ["features"] => Steps::new().step("features", features::check_each_alone).finish(),
        ["api"] => Steps::new().step("public API", api::check).finish(),
        ["api", "--update"] => Steps::new().step("public API", api::update).finish(),
        ["bench"] => Steps::new().step("benchmarks", bench::list).finish(),
        ["bench", name, arguments @ ..] => Steps::new().step("bench", || bench::measure(name, arguments)).finish(),
        ["docs"] => Steps::new().step("docs", write_docs).finish(),
        ["compare", "redis", arguments @ ..] => {
            Steps::new().step("bench", || clients::redis_benchmark(arguments)).finish()
        }
        ["compare", arguments @ ..] => compare::compare(arguments),
        ["protos"] => Steps::new().step("protos", write_protos).finish(),
        ["count", arguments @ ..] => Steps::new().step("count", || count::count(arguments)).finish(),
        ["fuzz", "peer", arguments @ ..] => Steps::new().step("fuzz", || fuzz::peer(arguments)).finish(),
        ["fuzz", "parsers", arguments @ ..] => Steps::new().step("fuzz", || fuzz::parsers(arguments)).finish(),
        ["suites", "openapi"] => Steps::new().step("OpenAPI", clients::openapi).finish(),
        ["suites", "redis", arguments @ ..] => {
            Steps::new().step("suites", || clients::redis_suites(arguments)).finish()
        }
        ["suites", "http", arguments @ ..] => Steps::new().step("suite", || clients::http_suite(arguments)).finish(),
        ["sanitize"] => Steps::new().step("sanitize", sanitize::sanitize).finish(),
        ["sim", arguments @ ..] => Steps::new().step("sim", || simulate(arguments)).finish(),
        ["torture", "outages", arguments @ ..] => Steps::new().step("outages", || torture::outages(arguments)).finish(),
        ["torture", arguments @ ..] => Steps::new().step("torture", || torture::torture(arguments)).finish(),
        ["release-check", commands @ ..] => dist::release_check(commands),
        ["rollouts"] => Steps::new().step("rollouts", upgrade::rollouts).finish(),
        ["upgrade"] => Steps::new().step("upgrade", upgrade::upgrade).finish(),
        ["smoke"] => Steps::new().step("smoke", || smoke::smoke(&needs::SkipList::from_env())).finish(),
        ["explore"] => Steps::new().step("explore", explore).finish(),
        ["readme"] => Steps::new().step("README", check_readme).finish(),
        [] | ["help" | "--help" | "-h"] => {
            print!("{HELP}");
            ExitCode::SUCCESS
        }
        _ => {
            print!("There is no such command.\n\n{HELP}");
            ExitCode::from(2)
        }
    }
}

fn test(level: Level) -> ExitCode {
    if env::var_os(RUNNING_ENV).is_some() {
        println!("cargo xtask test is already running.");
        return ExitCode::SUCCESS;
    }
    let mut skipped = needs::SkipList::default();
    let mut plan = None;
    let steps = Steps::new().step("real software", || needs::install_for_tests(&mut skipped)).step("build", || {
        plan = Some(TestPlan::build(level, &skipped)?);
        Ok(())
    });
    let Some(plan) = plan else { return steps.finish() };
    let checks = BackgroundCommand::start("checks");
    let steps = steps
        .step("tests", || plan.run_shared())
        .step("idle tests", || plan.run_while_idle())
        .step("clients", || clients::libraries::check(&skipped))
        .step("doc tests", run_doc_tests)
        .step("rest of checks", || checks?.finish());
    if level == Level::Ordinary {
        return steps.finish();
    }
    steps
        .step("comparisons", compare::check_compiles)
        .step("sanitizer", sanitize::sanitize)
        .step("explore", explore)
        .step("smoke", || smoke::smoke(&skipped))
        .step("README", check_readme)
        .finish()
}

/// Runs the steps whose results do not depend on real time.
fn checks() -> ExitCode {
    Steps::new()
        .step("format", check_format)
        .step("tidy", check_tidy)
        .step("dependencies", check_dependencies)
        .step("packages", package::check_contents)
        .step("lock file", compare::check_lock_file)
        .step("clippy", check_clippy)
        .step("docs and API", api::check)
        .step("cluster tests", suite::run_in_process)
        .finish()
}

/// Explores every reachable state of a slot, and of small sets of writes. An unoptimized build would take minutes.
fn explore() -> TaskResult {
    let mut tests = cargo(["test", "--package", "larder-core", "--lib", "--locked"]);
    run(tests.args(command::OPTIMIZED).args(["explore::", "--", "--nocapture"]))
}

fn simulate(arguments: &[&str]) -> TaskResult {
    let build = ["run", "--package=larder-sim", "--features=simulation", "--profile=sim", "--locked", "--"];
    run(cargo(build).args(arguments))
}

fn quick() -> ExitCode {
    Steps::new()
        .step("format", check_format)
        .step("tidy", check_tidy)
        .step("clippy", check_clippy)
        .step("unit tests", || run(cargo(["test", "--lib", "--bins"]).args(WORKSPACE)))
        .finish()
}

fn check_format() -> TaskResult {
    run(&mut cargo(["fmt", "--all", "--check"])).map_err(|_| "Run `cargo fmt --all`.".into())
}

fn check_tidy() -> TaskResult {
    tidy::check(&Workspace::read()?)
}

fn check_dependencies() -> TaskResult {
    dependencies::check(&Workspace::read()?)
}

fn check_clippy() -> TaskResult {
    run(cargo(["clippy", "--all-targets"]).args(WORKSPACE).args(["--", "-D", "warnings"]))
}

fn run_doc_tests() -> TaskResult {
    run(cargo(["test", "--doc"]).args(WORKSPACE))
}

fn write_docs() -> TaskResult {
    run(cargo(["test", "--tests", "docs"]).args(WORKSPACE).env("UPDATE_DOCS", "1"))
}

fn write_protos() -> TaskResult {
    run(cargo(["test", "--package", "xtask", "--locked", "--test", "generated", "protos::"]).env("UPDATE_PROTOS", "1"))
}

fn check_readme() -> TaskResult {
    readme::check(&workspace::root().join("README.md"))
}
