//! Development commands, run as `cargo xtask COMMAND`.
//!
//! `main` maps each command to its steps, which are implemented in the modules. xtask is not part of the product and
//! links none of its crates, so that it starts quickly.

mod api;
mod command;
mod compare;
mod count;
mod dependencies;
mod dist;
mod features;
mod fuzz;
mod needs;
mod older_debian;
mod openapi;
mod package;
mod readme;
mod redis;
mod sanitize;
mod smoke;
mod steps;
mod suite;
mod tidy;
mod torture;
mod upgrade;
mod workspace;

use std::{env, error::Error, process::ExitCode};

use command::{WORKSPACE, cargo, run};
use steps::Steps;
use suite::Level;
use workspace::Workspace;

/// A result whose error is a message for the user.
type TaskResult<T = ()> = Result<T, Box<dyn Error>>;

const HELP: &str = "\
cargo xtask COMMAND

  test     everything a change must pass: format, tidy, dependencies, package contents, the tests with real servers,
           clippy, docs, the public API, instruction counts, and that benchmarks and comparisons compile
           --full adds the tests that wait for minutes, `sanitize`, `explore`, `smoke` and `readme`
  quick    the inner loop: format, tidy, clippy, unit tests
  needs    install the real servers that tests run against; `test` does it too
  tidy     layering, leftovers, sizes, links
  deps     licences and sources of dependencies, one version of each, one TLS library, the size of the library's
           default build, the compiler versions that dependencies need
  package  [--contents]: package the crates, then build programs and install the daemon from the packages and from git;
           --contents only checks the archives, as `test` does
  dist     [--binary FILE]: make the release archive, the Debian package and their checksums in target/dist;
           --binary packs a daemon that is already built
  deploy   [debian|chart|sizing]: install the Debian package and run its unit; install the Helm chart and run its pods;
           check the manual's formulas for memory
  features check the library with each of its features alone
  api      [--update]: compare the public API with the baseline in xtask/api; --update records compatible changes
  bench    group: an in-process hit vs. the bare store; http: a hit over HTTP vs. a bare handler;
           handshakes: hits while 2,000 clients connect with TLS; metrics: a scrape of 200 groups and 50 nodes;
           gossip: overhead and propagation time; view: owner tables of many members
           writes: puts vs. gets, copies of hot keys, tags of many entries
           behind: write-behind puts, and the flush rate to the origin
           locks: acquisitions with each lock service, vs. etcdctl lock and redis-cli
  count    [--update] [--long] [REQUEST…]: compare instructions per request with the baseline; --update rewrites it,
           --long uses 3,000,000 keys
  docs     regenerate the reference pages in docs/
  readme   run the README's commands as written
  protos   regenerate the Rust code for the files in proto/
  compare  all [--traces DIR] [--charts DIR]: measure everything in BENCHMARKS.md and draw its charts
           store|memory|latency|hit-ratio [--trace FILE] [--capacity N] [--json]: the store vs. other cache crates
           typed [--json]: a hit that returns a struct, vs. moka
           peer [--only SYSTEM] [--callers N] [--value-size B] [--dist D] [--rounds N] [--json]: gets of keys that another process owns
           churn [--nodes N,…] [--events EVENT,…] [--only SYSTEM] [--json]: origin loads while nodes join and leave
           proxies [--trace FILE] [--only SYSTEM] [--json]: three nodes vs. nginx, Varnish and golang/groupcache
           hop [--nodes N,…] [--rounds N] [--json]: server CPU of a get at the owner and through another node
  smoke    run every benchmark and comparison briefly, to check that they still work
  fuzz     peer [--seconds N] [--seed S]: hostile frames, for longer than `test` has time for
           parsers [--seconds N] [--seed S]: mutated input for the other parsers, N seconds for each
  openapi  let schemathesis compare a daemon with its /openapi.json; installs it under target/
  redis-suites    [--binary FILE]: run the tests of Redis clients and cache frameworks against three nodes; installs
           them under target/
  redis-benchmark [--binary FILE]: rates, CPU time and memory vs. the redis-server and valkey-server on PATH
  sanitize the tests of unsafe code under the address sanitizer
  sim      [--seeds N] [--mode MODE] [--seed S] [--rules] [--help]: simulate whole clusters under faults, one for each seed
  torture  [--seconds N] [--seed S]: check client histories while nodes and links fail, for longer than `test` has
           time for
  outages  [--seconds N]: minute-long outages of etcd, Consul and an origin; `test` uses a few seconds
  rollouts restart, replace and scale clusters under load, with gossip, DNS and etcd
  upgrade  restart clusters of older builds node by node into this one; LARDER_OLD_BINARY names one instead
  explore  check every reachable state of a slot on three nodes, and of small sets of writes
  help     this text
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
        ["needs"] => {
            Steps::new().step("real software", || needs::install_for_tests(&mut needs::SkipList::default())).finish()
        }
        ["tidy"] => Steps::new().step("tidy", check_tidy).finish(),
        ["deps"] => Steps::new().step("dependencies", check_dependencies).finish(),
        ["package"] => package::build_and_install(),
        ["package", "--contents"] => Steps::new().step("packages", package::check_contents).finish(),
        ["dist"] => Steps::new().step("dist", dist::build_and_pack).finish(),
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
        ["features"] => Steps::new().step("features", features::check_each_alone).finish(),
        ["api"] => Steps::new().step("public API", api::check).finish(),
        ["api", "--update"] => Steps::new().step("public API", api::update).finish(),
        ["bench", "group"] => Steps::new().step("bench", || bench("larder", "group")).finish(),
        ["bench", "metrics"] => Steps::new().step("bench", || bench("larder", "metrics")).finish(),
        ["bench", "writes"] => Steps::new().step("bench", || bench("larder", "writes")).finish(),
        ["bench", "behind"] => {
            Steps::new().step("bench", || needs::POSTGRES.require().and_then(|()| bench("larder", "behind"))).finish()
        }
        ["bench", "locks"] => Steps::new().step("bench", bench_locks).finish(),
        ["bench", "gossip"] => Steps::new().step("bench", || bench("larder-cluster", "gossip")).finish(),
        ["bench", "view"] => Steps::new().step("bench", || bench("larder-core", "view")).finish(),
        ["bench", "handshakes"] => Steps::new().step("bench", || bench("larder-server", "handshakes")).finish(),
        ["bench", "http"] => {
            Steps::new().step("bench", || needs::WRK.require().and_then(|()| bench("larder-server", "http"))).finish()
        }
        ["docs"] => Steps::new().step("docs", write_docs).finish(),
        ["compare", arguments @ ..] => compare::compare(arguments),
        ["protos"] => Steps::new().step("protos", write_protos).finish(),
        ["count", arguments @ ..] => Steps::new().step("count", || count::count(arguments)).finish(),
        ["fuzz", "peer", arguments @ ..] => Steps::new().step("fuzz", || fuzz::peer(arguments)).finish(),
        ["fuzz", "parsers", arguments @ ..] => Steps::new().step("fuzz", || fuzz::parsers(arguments)).finish(),
        ["openapi"] => Steps::new().step("OpenAPI", openapi::check).finish(),
        ["redis-suites", arguments @ ..] => Steps::new().step("suites", || redis::suites::check(arguments)).finish(),
        ["redis-benchmark", arguments @ ..] => {
            Steps::new().step("bench", || redis::benchmark::measure(arguments)).finish()
        }
        ["sanitize"] => Steps::new().step("sanitize", sanitize::sanitize).finish(),
        ["sim", arguments @ ..] => Steps::new().step("sim", || simulate(arguments)).finish(),
        ["torture", arguments @ ..] => Steps::new().step("torture", || torture::torture(arguments)).finish(),
        ["outages", arguments @ ..] => Steps::new().step("outages", || torture::outages(arguments)).finish(),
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
    let steps = Steps::new()
        .step("real software", || needs::install_for_tests(&mut skipped))
        .step("format", check_format)
        .step("tidy", check_tidy)
        .step("dependencies", check_dependencies)
        .step("packages", package::check_contents)
        .step("tests", || suite::run_tests(level, &skipped))
        .step("clippy", check_clippy)
        .step("docs", check_docs)
        .step("public API", api::check)
        .step("doc tests", run_doc_tests)
        .step("comparisons", compare::check_compiles)
        .step("count", || count::check(&skipped));
    if level == Level::Ordinary {
        return steps.finish();
    }
    steps
        .step("sanitizer", sanitize::sanitize)
        .step("explore", explore)
        .step("smoke", || smoke::smoke(&skipped))
        .step("README", check_readme)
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

fn check_docs() -> TaskResult {
    run(cargo(["doc", "--no-deps"]).args(WORKSPACE).env("RUSTDOCFLAGS", "-D warnings"))
}

fn run_doc_tests() -> TaskResult {
    run(cargo(["test", "--doc"]).args(WORKSPACE))
}

fn write_docs() -> TaskResult {
    run(cargo(["test", "--tests", "docs"]).args(WORKSPACE).env("UPDATE_DOCS", "1"))
}

fn bench(package: &str, name: &str) -> TaskResult {
    run(&mut cargo(["bench", "--package", package, "--all-features", "--locked", "--bench", name]))
}

fn write_protos() -> TaskResult {
    run(cargo(["test", "--package", "xtask", "--locked", "--test", "generated", "protos::"]).env("UPDATE_PROTOS", "1"))
}

fn bench_locks() -> TaskResult {
    needs::LOCK_SERVERS.iter().try_for_each(needs::Prerequisite::require)?;
    bench("larder-server", "locks")
}

fn check_readme() -> TaskResult {
    readme::check(&workspace::root().join("README.md"))
}
