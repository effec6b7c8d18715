//! Runs the tests of Redis clients and cache frameworks against three nodes.
//!
//! The suites come from PyPI and npm, and stay under `target/`. Only their ports are changed. Every selected test runs,
//! and a failure is accepted only if [`EXCLUSIONS`] or [`SHARDED_EXCLUSIONS`] names the test.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use super::Layout;
use crate::monitoring::{repository_path, run};

/// Python packages whose source archives hold the tests.
pub(super) const DJANGO: &str = "django==6.1.4";
pub(super) const DJANGO_REDIS: &str = "django_redis==7.0.0";
const CACHELIB: &str = "cachelib==0.17.2";
pub(super) const REDIS_PY: &str = "redis==8.2.1";

/// pytest and what the suites import. pytest-tap fails to load in pytest 9.2.
const PYTEST: &str = "pytest==9.0.3 pytest-django==4.14.0 pytest-mock==3.17.0 pytest-tap==3.5 pytest-xdist==3.9.0 \
    pytest-xprocess==1.0.2 msgpack==1.2.4";
/// The suite requires Keyv 5, so a trial covers the current release.
const KEYV_SUITE: &str = "@keyv/test-suite@2.1.2";
const KEYV: &str = "keyv@5.6.0 @keyv/redis@5.1.6 @redis/client@5.12.5 vitest@4.1.12";

/// How the names of redis-py's files and tests begin, after `test_`, for the kinds of commands that Larder has.
const REDIS_PY_SUBJECTS: &str = "append binary_get dbsize decr del exists expire get hdel hexists hget hincr \
    hkeys hlen hmget hmset hrand hscan hset hstrlen hvals incr keys large lcs lock.py memory_usage mget mset pexpire \
    pipeline.py psetex pttl rename sadd scan scard scripting.py sdiff set sinter sismember smembers smismember smove \
    spop srandmember srem sscan strlen substr sunion ttl type unlink z";

/// Reasons, each with the starts of the names of the tests that may fail for it. A `$` marks the end of a name.
const EXCLUSIONS: &[(&str, &str)] = &[
    (
        "missing commands over several keys",
        "lcs sintercard zaggregate_mapping_weights[zinter- zaggregate_mapping_weights[zunion- zdiff$ zinter$ \
         zintercard zmpop zrangestore zunion$",
    ),
    ("lists or bitmaps", "scan_type type exec_error_in_response get_set_bit pipeline_with_bitfield"),
    ("MONITOR or ACL", "watch_exec_no_unwatch watch_reset_unwatch exec_error_in_pipeline_redacts_credentials"),
    ("CLIENT INFO", "client_driver_info"),
    ("an expiry more than 580 years ahead", "expiretime pexpiretime"),
];

/// More exclusions, of tests that must pass in an unsharded database.
const SHARDED_EXCLUSIONS: &[(&str, &str)] = &[
    (
        "commands over unrelated keys",
        "msetnx sdiffstore sinterstore interstore smove sunionstore zaggregate zdiffstore zinterstore zunionstore",
    ),
    ("WATCH of unrelated keys", "watch_succeed watch_failure transaction_callable"),
];

/// Prepares a suite in a folder, and returns a command that runs it against an address and prints TAP.
type PrepareSuite = fn(&Path, SocketAddr) -> Command;

const SUITES: [(&str, &str, PrepareSuite); 6] = [
    ("django", DJANGO, django),
    ("django-redis", DJANGO_REDIS, django_redis),
    ("cachelib", CACHELIB, cachelib),
    ("keyv", KEYV_SUITE, keyv),
    ("redis-py-resp2", REDIS_PY, |dir, address| redis_py(dir, address, "2")),
    ("redis-py-resp3", REDIS_PY, |dir, address| redis_py(dir, address, "3")),
];

#[tokio::test]
#[ignore = "run by `cargo xtask suites redis`"]
async fn suites_of_redis_clients_and_cache_frameworks_pass() {
    run_suites(Layout::Sharded, &SUITES).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask suites redis`"]
async fn suites_with_unrelated_keys_pass_in_unsharded_databases() {
    let suites =
        Vec::from_iter(SUITES.into_iter().filter(|(_, package, _)| [DJANGO_REDIS, REDIS_PY].contains(package)));
    run_suites(Layout::Unsharded, &suites).await;
}

async fn run_suites(layout: Layout, suites: &[(&str, &str, PrepareSuite)]) {
    let dir = repository_path("target/redis-suites");
    install(&dir);
    let mut failures = Vec::new();
    println!("\n| Suite | Package | Passed | Failed | Excluded |\n|---|---|--:|--:|---|");
    for (name, package, prepare) in suites {
        let cluster = layout.start_three_nodes().await;
        let output = prepare(&dir, cluster[0].redis_address.unwrap()).stderr(Stdio::inherit()).output().unwrap();
        let (tap, log) = (String::from_utf8_lossy(&output.stdout), dir.join(format!("{name}.{layout:?}.log")));
        fs::write(&log, &output.stdout).unwrap();
        let SuiteTally { passed, failed, excluded } = SuiteTally::from_tap(&tap, layout);
        let excluded = Vec::from_iter(excluded.iter().map(|(reason, count)| format!("{count}: {reason}")));
        println!("| {name} | {package} | {passed} | {} | {} |", failed.len(), excluded.join("; "));
        if !failed.is_empty() {
            failures.push(format!("{name} failed; see {}.\n  {}", log.display(), failed.join("\n  ")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn install(dir: &Path) {
    create_venv(dir);
    run(pip(dir, "install").args([DJANGO, DJANGO_REDIS, CACHELIB, REDIS_PY]).args(PYTEST.split(' ')));
    run(npm_install(&dir.join("keyv")).arg(KEYV_SUITE).args(KEYV.split(' ')));
}

fn django(dir: &Path, address: SocketAddr) -> Command {
    let tests = unpack_tests(dir, DJANGO);
    let settings = format!(
        "from test_sqlite import *\n\
         INSTALLED_APPS = ['cache']\n\
         CACHES = {{'default': {{'BACKEND': 'django.core.cache.backends.redis.RedisCache', \
                                 'LOCATION': 'redis://{address}'}}}}\n"
    );
    fs::write(tests.join("larder.py"), settings).unwrap();
    pytest(dir, &tests, &["--ds=larder", "cache/tests.py::RedisCacheTests"])
}

fn django_redis(dir: &Path, address: SocketAddr) -> Command {
    let tests = unpack_tests(dir, DJANGO_REDIS);
    replace_in(&tests.join("settings/sqlite.py"), "127.0.0.1:6379", &address.to_string());
    // Django reads its settings once, so the variants `sqlite_…` would only repeat these tests.
    let mut command = pytest(dir, &tests, &["-pno:django", "-k", "not sqlite_"]);
    command.args(["test_backend.py", "test_backend_sorted_sets.py", "test_session.py"]);
    command
}

fn cachelib(dir: &Path, address: SocketAddr) -> Command {
    let tests = unpack_tests(dir, CACHELIB);
    replace_in(&tests.join("test_redis_cache.py"), "port=6360", &format!("host='127.0.0.1', port={}", address.port()));
    pytest(dir, &tests, &["-m", "network", "test_redis_cache.py"])
}

fn redis_py(dir: &Path, address: SocketAddr, protocol: &str) -> Command {
    let tests = unpack_tests(dir, REDIS_PY);
    let subjects = REDIS_PY_SUBJECTS.replace(' ', " or test_");
    let mut command = pytest(dir, &tests, &["--protocol", protocol]);
    command.args(["test_commands.py", "test_lock.py", "test_pipeline.py", "test_scripting.py"]);
    // The two kinds that are left out test only the client's handling of arguments.
    command.args(["-m", "not onlycluster", "-k", &format!("(test_{subjects}) and not mutual and not ms_is_exact")]);
    command.args(["--redis-url", "--redis-mod-url"].map(|option| format!("{option}=redis://{address}/0")));
    command
}

fn keyv(dir: &Path, address: SocketAddr) -> Command {
    let dir = dir.join("keyv");
    let driver = format!(
        "import KeyvRedis from '@keyv/redis';\n\
         import suite, {{ keyvIteratorTests }} from '@keyv/test-suite';\n\
         import Keyv from 'keyv';\n\
         import * as vitest from 'vitest';\n\
         for (const add of [suite, keyvIteratorTests]) add(vitest, Keyv, () => new KeyvRedis('redis://{address}'));\n"
    );
    fs::write(dir.join("larder.test.mjs"), driver).unwrap();
    let mut command = Command::new(dir.join("node_modules/.bin/vitest"));
    command.args(["run", "--reporter=tap-flat"]).current_dir(dir);
    command
}

/// Starts afresh if the folder is from another Python, whose interpreter `venv` would leave in place.
pub(super) fn create_venv(dir: &Path) {
    let version = |python: &Path| Command::new(python).arg("--version").output().ok().map(|output| output.stdout);
    if !dir.join("bin/pip").exists() || version(&dir.join("bin/python")) != version(Path::new("python3")) {
        run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(dir));
    }
}

pub(super) fn npm_install(dir: &Path) -> Command {
    let mut command = Command::new("npm");
    command.args(["install", "--ignore-scripts", "--no-audit", "--loglevel=error", "--prefix"]).arg(dir);
    command
}

pub(super) fn pip(dir: &Path, action: &str) -> Command {
    let mut command = Command::new(dir.join("bin/pip"));
    command.args([action, "--quiet", "--disable-pip-version-check"]).current_dir(dir);
    command
}

fn pytest(dir: &Path, tests: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(dir.join("bin/python"));
    // Without `-s`, pytest would swallow the results of subtests. Outside CI, cachelib would start its own Redis.
    command.args(["-m", "pytest", "--tap", "-s", "--tb=short"]).args(arguments).current_dir(tests).env("CI", "true");
    command
}

/// Extracts the tests from a package's source archive, which undoes earlier edits. Returns their folder.
fn unpack_tests(dir: &Path, package: &str) -> PathBuf {
    let (name, version) = package.split_once("==").expect("the package's version is pinned");
    let (archive, tests) = (format!("{name}-{version}.tar.gz"), format!("{name}-{version}/tests"));
    if !dir.join(&archive).exists() {
        run(pip(dir, "download").args(["--no-deps", "--no-binary", name, package]));
    }
    run(Command::new("tar").args(["-xf", &archive, &tests]).current_dir(dir));
    dir.join(tests)
}

/// Fails if `old` is missing, because the suite would then flush whichever server has its usual port.
fn replace_in(file: &Path, old: &str, new: &str) {
    let text = fs::read_to_string(file).unwrap();
    assert!(text.contains(old), "{} no longer contains {old}", file.display());
    fs::write(file, text.replace(old, new)).unwrap();
}

#[derive(Default)]
struct SuiteTally<'a> {
    passed: usize,
    failed: Vec<&'a str>,
    /// The number of tests by reason.
    excluded: BTreeMap<&'static str, usize>,
}

impl<'a> SuiteTally<'a> {
    fn from_tap(tap: &'a str, layout: Layout) -> Self {
        let mut tally = Self::default();
        let results = Vec::from_iter(tap.lines().filter(|line| line.starts_with("ok ") || line.starts_with("not ok ")));
        // Each subtest has a line with its test's name.
        let name = |line: &'a str| line.trim_start_matches("not ").splitn(3, ' ').last();
        let tests = Vec::from_iter(results.chunk_by(|a, b| name(a) == name(b)));
        for lines in &tests {
            let line = lines.iter().find(|line| line.starts_with("not ")).unwrap_or(&lines[0]);
            match exclusion(line, layout) {
                Some(reason) => *tally.excluded.entry(reason).or_default() += 1,
                None if line.starts_with("ok ") => tally.passed += 1,
                None => tally.failed.push(line),
            }
        }
        let plan = format!("1..{}", tests.len());
        if tally.passed == 0 || !tap.lines().any(|line| line == plan) {
            tally.failed.push("The suite did not run as planned.");
        }
        tally
    }
}

/// Returns the reason why a line of TAP counts as neither passed nor failed.
fn exclusion(line: &str, layout: Layout) -> Option<&'static str> {
    if let Some((_, reason)) = line.split_once("# SKIP") {
        let is_for_version = reason.contains("Redis version");
        return Some(if is_for_version { "skipped for Redis 7.0 too" } else { "skipped for any Redis" });
    }
    let (_, name) = line.strip_prefix("not ok ")?.rsplit_once("test_")?;
    let name = format!("{name}$");
    let more = if layout == Layout::Sharded { SHARDED_EXCLUSIONS } else { &[] };
    let found =
        EXCLUSIONS.iter().chain(more).find(|(_, starts)| starts.split(' ').any(|start| name.starts_with(start)));
    found.map(|(reason, _)| *reason)
}

#[test]
fn only_listed_failures_are_excluded() {
    let tap = "1..4\nok 1 T.test_type\nnot ok 2 T.test_smove\nok 3 T.test_get\nnot ok 4 T.test_get\n\
                   ok 5 T.test_cull # SKIP no\n";
    let tally = SuiteTally::from_tap(tap, Layout::Sharded);
    assert_eq!((tally.passed, tally.excluded.len(), tally.failed), (1, 2, vec!["not ok 4 T.test_get"]));
}

#[test]
fn unrelated_keys_excuse_no_failure_without_sharding() {
    let tap = "1..3\nok 1 T.test_get\nnot ok 2 T.test_zunion\nnot ok 3 T.test_zunionstore_sum\n";
    assert_eq!(SuiteTally::from_tap(tap, Layout::Unsharded).failed, ["not ok 3 T.test_zunionstore_sum"]);
}

#[test]
fn suite_that_ends_early_fails() {
    for tap in ["", "1..0\n", "1..2\nok 1 T.test_get\n"] {
        assert_eq!(SuiteTally::from_tap(tap, Layout::Sharded).failed.len(), 1, "{tap}");
    }
}
