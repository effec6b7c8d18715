//! Runs short trials of libraries that keep tags, rate limits and locks in Redis, against three nodes.
//!
//! Each script beside this file takes three addresses and prints TAP. It first runs against a real Redis, where every
//! trial must pass, so that a failure on Larder can't be a bug in the trial. `replays.py` stands in for the current
//! releases that are in neither PyPI nor npm.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    process::{Command, Stdio},
};

use larder_testkit::servers::{RedisServer, Server};

use super::{
    Layout,
    suites::{DJANGO, DJANGO_REDIS, REDIS_PY, create_venv, npm_install, pip},
};
use crate::monitoring::{repository_path, run};

/// fastapi-cache2 imports Jinja without depending on it.
const PYTHON_PACKAGES: &str = "cashews==7.6.0 django-cacheops==7.2 fastapi==0.169.1 fastapi-cache2==0.2.2 \
    jinja2==3.1.6 limits==5.8.0 pyrate-limiter==4.6.0";
const NODE_PACKAGES: &str = "@fortedigital/nextjs-cache-handler@3.3.0 @nest-lab/throttler-storage-redis@1.2.0 \
    @nestjs/common@11.2.14 @nestjs/throttler@6.8.0 @keyv/redis@6.2.0 @redis/client@6.4.0 async-cache-dedupe@3.4.0 \
    connect-redis@11.0.0 express-session@1.19.0 ioredis@6.2.0 keyv@6.2.0 redis@6.4.0 redlock@4.2.0 \
    reflect-metadata@0.2.2 rxjs@7.8.2";

/// The trials that must fail on Larder, with the reasons that the manual gives.
const UNSUPPORTED: [(&str, &str); 4] = [
    ("limits_moving_window", "needs lists"),
    ("symfony_redis_tag_aware_adapter", "refuses a server that evicts keys without a ttl"),
    ("replay_symfony_redis_tag_aware_adapter", "refuses a server that evicts keys without a ttl"),
    ("replay_nextjs_turbo_cache", "needs keyspace notifications"),
];

/// The trials that must fail in a sharded database, because their scripts use unrelated or undeclared keys.
const ONLY_UNSHARDED: [&str; 6] = [
    "django_cacheops_invalidates_queries",
    "redlock_on_two_resources",
    "replay_laravel_concurrency_limiter",
    "replay_magento_cache",
    "replay_mediawiki_lock_manager",
    "replay_redislock_on_two_keys",
];

#[tokio::test]
#[ignore = "run by `cargo xtask suites redis`"]
async fn libraries_work_as_with_redis() {
    run_trials(Layout::Sharded).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask suites redis`"]
async fn libraries_work_in_unsharded_databases() {
    run_trials(Layout::Unsharded).await;
}

async fn run_trials(layout: Layout) {
    let dir = repository_path("target/redis-trials");
    install(&dir);
    let scripts = [
        (dir.join("bin/python"), "trials.py", include_str!("trials.py")),
        ("node".into(), "trials.mjs", include_str!("trials.mjs")),
        ("php".into(), "trials.php", include_str!("trials.php")),
        (dir.join("bin/python"), "replays.py", include_str!("replays.py")),
    ];
    let (redis, cluster) = (RedisServer::without_persistence("redis-server", &[]), layout.start_three_nodes().await);
    let nodes = [0, 1, 2].map(|node| cluster[node].redis_address.unwrap());
    let mut surprises = Vec::new();
    println!("\n| Trial | {layout:?} |\n|---|---|");
    for (interpreter, file, source) in scripts {
        // Node.js looks for packages beside the script.
        let script = dir.join(file);
        fs::write(&script, source).unwrap();
        let run_against = |addresses: [SocketAddr; 3]| {
            let addresses = addresses.map(|address| address.to_string());
            run(Command::new(&interpreter).arg(&script).args(addresses).stderr(Stdio::inherit()))
        };
        let control = run_against([redis.address(); 3]);
        assert!(outcomes(&control).iter().all(|(_, has_passed)| *has_passed), "{file} fails on Redis:\n{control}");
        let (tap, log) = (run_against(nodes), dir.join(format!("{file}.{layout:?}.log")));
        fs::write(&log, &tap).unwrap();
        for (name, has_passed) in outcomes(&tap) {
            let reason = reason_to_fail(name, layout);
            println!("| {name} | {} |", if has_passed { "passed" } else { reason.unwrap_or("failed") });
            match (has_passed, reason) {
                (true, Some(_)) => surprises.push(format!("{name} passed, but is listed as unsupported.")),
                (false, None) => surprises.push(format!("{name} failed; see {}.", log.display())),
                _ => {}
            }
        }
    }
    assert!(surprises.is_empty(), "{}", surprises.join("\n"));
}

fn reason_to_fail(name: &str, layout: Layout) -> Option<&'static str> {
    if layout == Layout::Sharded && ONLY_UNSHARDED.contains(&name) {
        return Some("needs `sharded = false`");
    }
    UNSUPPORTED.iter().find(|(trial, _)| *trial == name).map(|(_, reason)| *reason)
}

fn install(dir: &Path) {
    create_venv(dir);
    run(pip(dir, "install").args([DJANGO, DJANGO_REDIS, REDIS_PY]).args(PYTHON_PACKAGES.split(' ')));
    // The trials don't need the packages' peers, of which Next.js alone is larger than all the rest.
    run(npm_install(dir).arg("--legacy-peer-deps").args(NODE_PACKAGES.split(' ')));
}

/// Returns each trial's name and whether it has passed. Fails unless the script has run all that it planned.
fn outcomes(tap: &str) -> Vec<(&str, bool)> {
    let results = tap.lines().filter(|line| line.starts_with("ok ") || line.starts_with("not ok "));
    let outcomes = Vec::from_iter(results.filter_map(|line| Some((line.rsplit_once(' ')?.1, line.starts_with("ok ")))));
    let plan = format!("1..{}", outcomes.len());
    assert!(!outcomes.is_empty() && tap.lines().any(|line| line == plan), "The trials did not run as planned:\n{tap}");
    outcomes
}
