//! Compares Larder's lock backends with using the same services directly through `etcdctl lock` and `redis-cli`.
//!
//! Run `cargo xtask bench locks`, or `cargo xtask bench locks SERVICE…` to choose among
//! `cluster`, `etcd`, `consul` and `redis`. A "turn" is one acquire followed immediately by a release. All variants use
//! the same server and number of contenders. They run interleaved, and the results combine all rounds. Variants marked
//! `*` spawn a process per turn, which dominates their time.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

use std::{
    env,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use larder::{
    cluster::{
        ConsulConfig, EtcdConfig,
        locks::{CONSUL_SESSION_TTL_MIN, ConsulLocks, EtcdLocks, RedisConfig, RedisLocks},
    },
    core::Locks,
    setup::SystemClock,
};
use larder_bench::Scaled;
use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, larder},
    needs::is_available,
    poll::poll_until,
    servers::{ConsulServer, EtcdServer, RedisServer, Server},
};
use tokio::runtime::Runtime;

const ROUNDS: Scaled<usize> = Scaled::new(5, 1);
const ROUND: Scaled<Duration> = Scaled::new(Duration::from_secs(2), Duration::from_millis(50));
const CONTENDERS: [usize; 2] = [1, 9];
const TTL: Duration = Duration::from_secs(10);
const WAIT: Duration = Duration::from_secs(60);
const START_TIME_MAX: Duration = Duration::from_secs(30);
const NAME: &str = "bench";

/// A benchmark's name and function.
type Benchmark = (&'static str, fn(&Runtime));

/// Acquires and releases the lock once.
type LockCycle<'a> = Box<dyn Fn() + Send + Sync + 'a>;

struct Variant<'a> {
    name: &'static str,
    cycle: LockCycle<'a>,
}

fn main() {
    let selected: Vec<String> = env::args().skip(1).filter(|argument| !argument.starts_with("--")).collect();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let parts: [Benchmark; 4] = [("cluster", cluster), ("etcd", etcd), ("consul", consul), ("redis", redis)];
    let (rounds, round) = (ROUNDS.get(), ROUND.get());
    println!("turns of a lock, {rounds} rounds of {round:?} a way; * starts a process for each turn");
    for (name, part) in parts {
        let is_selected = selected.is_empty() || selected.iter().any(|selected| selected == name);
        // Every backend except `cluster` needs an external server.
        if is_selected && (name == "cluster" || is_available(name)) {
            part(&runtime);
        }
    }
}

fn cluster(runtime: &Runtime) {
    let daemon = start_daemon(runtime, "");
    compare("cluster, one node", &[cli_variant(&daemon)]);
}

fn etcd(runtime: &Runtime) {
    let server = EtcdServer::start();
    let url = server.url();
    let daemon = start_daemon(runtime, &format!("locks = \"etcd\"\netcd = [{url:?}]"));
    let service = EtcdLocks::new(EtcdConfig::new([url.clone()]), SystemClock, 1).unwrap();
    let etcdctl = move || {
        let mut command = Command::new("etcdctl");
        run_to_completion(command.env("ETCDCTL_API", "3").args(["--endpoints", &url, "lock", "plain", "true"]));
    };
    let plain = Variant { name: "etcdctl lock *", cycle: Box::new(etcdctl) };
    compare("etcd", &[library_variant(runtime, Locks::new(service, SystemClock)), cli_variant(&daemon), plain]);
}

fn consul(runtime: &Runtime) {
    let server = ConsulServer::start();
    let url = server.url();
    let daemon = start_daemon(runtime, &format!("locks = \"consul\"\nconsul = {url:?}"));
    let service = ConsulLocks::new(ConsulConfig::new(url), CONSUL_SESSION_TTL_MIN, SystemClock, 1).unwrap();
    compare("Consul", &[library_variant(runtime, Locks::new(service, SystemClock)), cli_variant(&daemon)]);
}

fn redis(runtime: &Runtime) {
    let server = RedisServer::start();
    let url = server.url();
    let daemon = start_daemon(runtime, &format!("locks = \"redis\"\nredis = {url:?}"));
    let _guard = runtime.enter();
    let service = RedisLocks::new(RedisConfig::new(url), SystemClock, 1).unwrap();
    let cli = format!("redis-cli -h {} -p {}", server.address().ip(), server.address().port());
    let script = format!(
        "until [ \"$({cli} SET plain $$ NX PX {})\" = OK ]; do sleep 0.01; done; {cli} DEL plain > /dev/null",
        TTL.as_millis()
    );
    let plain = Variant {
        name: "redis-cli loop *",
        cycle: Box::new(move || run_to_completion(Command::new("sh").args(["-c", &script]))),
    };
    compare(
        "Redis, each write synced",
        &[library_variant(runtime, Locks::new(service, SystemClock)), cli_variant(&daemon), plain],
    );
}

/// Returns the variant that locks in-process, through the library.
fn library_variant(runtime: &Runtime, locks: Locks) -> Variant<'_> {
    let cycle = move || {
        runtime.block_on(async {
            let guard = locks.lock(NAME).ttl(TTL).wait(WAIT).acquire().await.unwrap();
            assert!(guard.release().await.unwrap());
        });
    };
    Variant { name: "guards", cycle: Box::new(cycle) }
}

/// Starts a daemon with the given `[cluster]` settings, and waits until its lock backend grants locks.
fn start_daemon(runtime: &Runtime, cluster: &str) -> Daemon {
    runtime.block_on(async {
        let daemon = Daemon::start(&format!("{FREE_PORTS}data_dir = 'data'\n[cluster]\n{cluster}")).await;
        poll_until(START_TIME_MAX, "the first lock", async || lock(&daemon, "0s").status().unwrap().success()).await;
        daemon
    })
}

fn lock(daemon: &Daemon, wait: &str) -> Command {
    let mut command = larder();
    command.args(["lock", NAME, "--node", &daemon.client_address.to_string(), "--wait", wait, "--", "true"]);
    command.stderr(Stdio::null());
    command
}

fn cli_variant(daemon: &Daemon) -> Variant<'_> {
    Variant { name: "larder lock *", cycle: Box::new(|| run_to_completion(&mut lock(daemon, "60s"))) }
}

fn run_to_completion(command: &mut Command) {
    assert!(command.stdin(Stdio::null()).stdout(Stdio::null()).status().unwrap().success(), "{command:?}");
}

/// Benchmarks each variant and prints its throughput and latency.
fn compare(service: &str, variants: &[Variant<'_>]) {
    println!("\n{service:<26} contenders    turns/s    p50 ms    p99 ms    max ms");
    for contenders in CONTENDERS {
        let mut results = vec![(0.0, Vec::new()); variants.len()];
        for _ in 0..ROUNDS.get() {
            for (variant, (rate, times)) in variants.iter().zip(&mut results) {
                let started = Instant::now();
                let more = run_round(&variant.cycle, contenders, started + ROUND.get());
                *rate += more.len() as f64 / started.elapsed().as_secs_f64() / ROUNDS.get() as f64;
                times.extend(more);
            }
        }
        for (variant, (rate, mut times)) in variants.iter().zip(results) {
            times.sort();
            let at = |share: f64| ms(times[((times.len() - 1) as f64 * share) as usize]);
            let (p50, p99, max) = (at(0.5), at(0.99), at(1.0));
            println!("  {:<24} {contenders:>10} {rate:>10.1} {p50:>9.2} {p99:>9.2} {max:>9.2}", variant.name);
        }
    }
}

/// Runs `contenders` threads for one round and returns the duration of every lock cycle.
fn run_round(cycle: &LockCycle<'_>, contenders: usize, deadline: Instant) -> Vec<Duration> {
    let contend = || {
        let mut times = Vec::new();
        while Instant::now() < deadline {
            let started = Instant::now();
            cycle();
            times.push(started.elapsed());
        }
        times
    };
    thread::scope(|scope| {
        let contenders: Vec<_> = (0..contenders).map(|_| scope.spawn(contend)).collect();
        contenders.into_iter().flat_map(|contender| contender.join().unwrap()).collect()
    })
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
