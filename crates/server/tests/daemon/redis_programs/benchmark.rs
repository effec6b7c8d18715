//! Prints the rates, CPU time and memory of Larder, Redis and Valkey, as Markdown tables.
//!
//! The servers take turns, so that a slow moment of the machine affects all alike. With few cores the client can limit
//! the rate, so the tables also give the servers' CPU time.

use std::{any::Any, fs, net::SocketAddr, process::Command, time::Duration};

use larder_testkit::{
    daemon::Daemon,
    servers::{RedisServer, Server},
};
use rustix::process::Pid;
use tokio::net::TcpStream;

use super::{FLAGS, start_single_node, start_three_nodes};
use crate::{
    cluster::{Cluster, TransportKind},
    monitoring::run,
    support::redis_client::RedisClient,
};

const CLIENTS: usize = 50;
const ROUNDS: usize = 3;
const VALUE_LEN: usize = 100;

const KEYS_STORED: usize = 120_000;
/// A seventh of the keys that are read are missing.
const KEYS_READ: usize = KEYS_STORED / 6 * 7;
const KEYS_FOR_MEMORY: usize = 1_000_000;
/// Few enough that the servers' buffers add nothing to their memory.
const KEYS_PER_BATCH: usize = 1_000;

/// The lengths of pipelines, each with the requests that take a second or two.
const PIPELINES: [(usize, u32); 3] = [(1, 100_000), (16, 800_000), (64, 1_280_000)];

/// Linux's unit of CPU time in `/proc`.
const TICK: Duration = Duration::from_millis(10);

#[tokio::test]
#[ignore = "run by `cargo xtask compare redis`"]
async fn larder_redis_and_valkey_serve_redis_benchmark() {
    for program in ["redis-benchmark", "redis-server", "valkey-server"] {
        print!("{}", run(Command::new(program).arg("--version")));
    }
    println!("\n{CLIENTS} clients, {KEYS_STORED} keys of 16 bytes, values of {VALUE_LEN}; medians of {ROUNDS} rounds.");

    let mut rows = Vec::new();
    let single = start_all(vec![start_single_node().await], KEYS_STORED).await;
    for (command, keys) in [("GET", KEYS_READ), ("SET", KEYS_STORED)] {
        for pipeline in PIPELINES {
            rows.push((format!("{command}, pipeline of {}", pipeline.0), in_turns(&single, command, keys, pipeline)));
        }
    }
    drop(single);
    let name = format!("GET, pipeline of {}, through one of three nodes", PIPELINES[1].0);
    let cluster = start_all(start_three_nodes().await.nodes, KEYS_STORED).await;
    rows.push((name, in_turns(&cluster, "GET", KEYS_READ, PIPELINES[1])));
    drop(cluster);

    print_head("Thousand requests a second");
    for (name, samples) in &rows {
        print_row(name, samples.map(|sample| sample.per_second / 1e3));
    }
    print_head("Server CPU per request, ns");
    for (name, samples) in &rows {
        print_row(name, samples.map(|sample| sample.cpu_ns));
    }
    print_head("Resident memory, MiB");
    for (name, keys) in [("Empty", 0), ("A million entries", KEYS_FOR_MEMORY)] {
        let all = start_all(vec![start_single_node().await], keys).await;
        print_row(name, all.map(|servers| f64::from(servers.resident_kib()) / 1024.0));
    }
}

#[tokio::test]
#[ignore = "run by `cargo xtask compare redis`"]
async fn writes_with_one_copy_and_with_two() {
    let mut clusters = Vec::new();
    for copies in [1, 2] {
        let setting = format!("--set=groups.default.copies={copies}");
        let flags = [&FLAGS[..], &[&setting]].concat();
        let cluster = Cluster::with_flags(TransportKind::Grpc, &["abc"; 3], "", &flags).await;
        clusters.push(MeasuredServer::of_nodes(cluster.nodes));
    }
    let clusters = clusters.try_into().ok().unwrap();
    let rows = ["SET", "INCR"].map(|command| (command, in_turns(&clusters, command, KEYS_STORED, PIPELINES[1])));
    println!("\n| Thousand requests a second | one copy | two copies | ratio |\n|---|--:|--:|--:|");
    for (command, samples) in rows {
        let [one, two] = samples.map(|sample| sample.per_second / 1e3);
        println!("| {command}, pipeline of {} | {one:.0} | {two:.0} | {:.2} |", PIPELINES[1].0, two / one);
    }
}

/// The processes of one server or cluster.
struct MeasuredServer {
    /// Where the first process speaks the Redis protocol.
    address: SocketAddr,
    pids: Vec<Pid>,
    _running: Box<dyn Any>,
}

impl MeasuredServer {
    fn of_nodes(nodes: Vec<Daemon>) -> Self {
        let (address, pids) = (nodes[0].redis_address.unwrap(), nodes.iter().map(Daemon::pid).collect());
        Self { address, pids, _running: Box::new(nodes) }
    }

    /// Returns the user and system time of all processes.
    fn cpu_time(&self) -> Duration {
        TICK * self.sum_over("stat", |text| {
            let fields = text.rsplit_once(") ")?.1.split(' ');
            fields.skip(11).take(2).map(|ticks| ticks.parse::<u32>().ok()).sum()
        })
    }

    fn resident_kib(&self) -> u32 {
        self.sum_over("status", |text| text.split_once("VmRSS:")?.1.split_whitespace().next()?.parse().ok())
    }

    fn sum_over(&self, file: &str, parse: fn(&str) -> Option<u32>) -> u32 {
        let paths = self.pids.iter().map(|pid| format!("/proc/{}/{file}", pid.as_raw_nonzero()));
        paths.map(|path| parse(&fs::read_to_string(&path).unwrap()).expect(&path)).sum()
    }
}

/// Starts Redis and Valkey beside `nodes`, and stores `keys` keys in each of the three.
async fn start_all(nodes: Vec<Daemon>, keys: usize) -> [MeasuredServer; 3] {
    let [redis, valkey] = ["redis-server", "valkey-server"].map(RedisServer::without_persistence).map(|server| {
        MeasuredServer { address: server.address(), pids: vec![server.pid()], _running: Box::new(server) }
    });
    let all = [MeasuredServer::of_nodes(nodes), redis, valkey];
    for server in &all {
        fill(server.address, keys).await;
    }
    all
}

#[derive(Clone, Copy)]
struct Sample {
    per_second: f64,
    cpu_ns: f64,
}

/// Stores the first `keys` of redis-benchmark's keys, and checks that none was evicted.
async fn fill(address: SocketAddr, keys: usize) {
    let (mut client, value) = (RedisClient::over(TcpStream::connect(address).await.unwrap()), "x".repeat(VALUE_LEN));
    // Redis would keep the spare capacity of an inline command's arguments.
    let set = |key| format!("*3\r\n$3\r\nSET\r\n$16\r\nkey:{key:012}\r\n${VALUE_LEN}\r\n{value}\r\n");
    for first in (0..keys).step_by(KEYS_PER_BATCH) {
        client.send_raw(&String::from_iter((first..first + KEYS_PER_BATCH).map(set))).await;
        for _ in 0..KEYS_PER_BATCH {
            assert_eq!(client.reply().await.unwrap(), "+OK");
        }
    }
    assert_eq!(client.call("DBSIZE").await, format!(":{keys}"));
}

/// Returns each server's round with the median rate.
fn in_turns<const N: usize>(
    all: &[MeasuredServer; N],
    command: &str,
    keys: usize,
    (pipeline, requests): (usize, u32),
) -> [Sample; N] {
    let options = format!("--csv -t {command} -r {keys} -P {pipeline} -n {requests} -c {CLIENTS} -d {VALUE_LEN}");
    println!("$ redis-benchmark {options}");
    let mut samples = [const { Vec::new() }; N];
    for _ in 0..ROUNDS {
        for (servers, samples) in all.iter().zip(&mut samples) {
            let (port, cpu_before) = (servers.address.port().to_string(), servers.cpu_time());
            let csv = run(Command::new("redis-benchmark").args(["-p", &port]).args(options.split(' ')));
            let rate = csv.lines().find_map(|line| line.split(',').nth(1)?.trim_matches('"').parse().ok());
            samples.push(Sample {
                per_second: rate.unwrap_or_else(|| panic!("redis-benchmark printed no rate:\n{csv}")),
                cpu_ns: (servers.cpu_time() - cpu_before).as_secs_f64() * 1e9 / f64::from(requests),
            });
        }
    }
    samples.map(|mut samples| {
        samples.sort_by(|a, b| a.per_second.total_cmp(&b.per_second));
        samples[ROUNDS / 2]
    })
}

fn print_head(title: &str) {
    println!("\n| {title} | Larder | Redis | Valkey | Larder ÷ Redis | Larder ÷ Valkey |\n|---|--:|--:|--:|--:|--:|");
}

fn print_row(name: &str, [larder, redis, valkey]: [f64; 3]) {
    println!("| {name} | {larder:.0} | {redis:.0} | {valkey:.0} | {:.2} | {:.2} |", larder / redis, larder / valkey);
}
