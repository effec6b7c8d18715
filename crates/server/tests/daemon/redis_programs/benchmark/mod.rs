//! Prints the rates, CPU time and memory of Larder, Redis and Valkey, as Markdown tables.
//!
//! The servers take turns, so that a slow moment of the machine affects all alike. With few cores the client can limit
//! the rate, so the tables also give the servers' CPU time.

mod clusters;
mod cold_start;
mod crash;
mod density;
mod restart;
mod samples;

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
    support::redis_client::{RedisClient, SHARDED_DATABASES},
};

const CLIENTS: usize = 50;
const ROUNDS: usize = 5;
const VALUE_LEN: usize = 100;

const KEYS: usize = 100_000;
const KEYS_FOR_MEMORY: usize = 1_000_000;
/// Few enough that the servers' buffers add nothing to their memory.
const KEYS_PER_BATCH: usize = 1_000;

const RATE_LIMITER: &str =
    "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('pexpire', KEYS[1], ARGV[1]) end return n";

/// Each command with the length of its pipelines and its requests per turn. `#` stands for a random number, and `@`
/// for a value.
const LOADS: [(&[&str], usize, u32); 6] = [
    (&["GET", "key:#"], 16, 400_000),
    (&["GET", "key:#"], 1, 40_000),
    (&["SET", "key:#", "@", "EX", "600"], 16, 200_000),
    (&["INCR", "count:#"], 16, 200_000),
    (&["HSET", "hash:#", "f", "@", "g", "#"], 16, 100_000),
    (&["EVAL", RATE_LIMITER, "1", "limit:#", "60000"], 16, 50_000),
];

/// Linux's unit of CPU time in `/proc`.
const TICK: Duration = Duration::from_millis(10);

#[tokio::test]
#[ignore = "run by `cargo xtask compare redis`"]
async fn larder_redis_and_valkey_serve_redis_benchmark() {
    for (program, name) in [("redis-benchmark", ""), ("redis-server", "Redis"), ("valkey-server", "Valkey")] {
        let version = run(Command::new(program).arg("--version"));
        assert!(version.starts_with(name), "{program} is another server under that name: {version}");
        print!("{version}");
    }
    let clusters = [start_three_nodes().await.nodes, start_nodes_with_copies(&[]).await];
    let mut all = Vec::from(start_single_servers().await);
    all.extend(clusters.map(MeasuredServer::of_nodes));
    for server in &all {
        fill(server.address, KEYS).await;
    }
    let rounds =
        LOADS.map(|load| Vec::from_iter((0..ROUNDS).map(|_| Vec::from_iter(all.iter().map(|it| it.turn(load))))));
    drop(all);

    let cpu: fn(Sample) -> f64 = |sample| sample.cpu_ns;
    for (title, figure) in [("CPU per command, ns", cpu), ("Thousand commands a second", |it| it.per_second / 1e3)] {
        println!("\n| {title} | Valkey | Redis ÷ Valkey | one node ÷ | three ÷ | three with two copies ÷ |");
        println!("|---|--:|--:|--:|--:|--:|");
        for ((command, pipeline, _), rounds) in LOADS.iter().zip(&rounds) {
            print!("| {}, pipeline of {pipeline} | {:.0} |", command[0], median(rounds, |round| figure(round[0])));
            for index in 1..rounds[0].len() {
                print!(" {:.2} |", median(rounds, |round| figure(round[index]) / figure(round[0])));
            }
            println!();
        }
    }

    println!("\n| Resident memory, MiB | Valkey | Redis | Larder |\n|---|--:|--:|--:|");
    let all = start_single_servers().await;
    for (name, keys) in [("Empty", 0), ("A million entries", KEYS_FOR_MEMORY)] {
        print!("| {name} |");
        for server in &all {
            fill(server.address, keys).await;
            print!(" {} |", server.resident_kib() / 1024);
        }
        println!();
    }
}

#[tokio::test]
#[ignore = "run by `cargo xtask compare redis`"]
async fn nodes_with_copies_valkey_cluster_and_nutcracker_serve_the_same_callers() {
    clusters::compare().await;
}

async fn start_nodes_with_copies(flags: &[&str]) -> Vec<Daemon> {
    let flags = [&FLAGS[..], &["--set=groups.default.copies=2"], flags].concat();
    Cluster::with_flags(TransportKind::Grpc, &["abc"; 3], SHARDED_DATABASES, &flags).await.nodes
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

    fn turn(&self, load: (&[&str], usize, u32)) -> Sample {
        self.turn_over(KEYS, load)
    }

    fn turn_over(&self, keys: usize, (command, pipeline, requests): (&[&str], usize, u32)) -> Sample {
        let options = format!("--csv -p {} -r {keys} -P {pipeline} -n {requests} -c {CLIENTS}", self.address.port());
        let words = command.iter().map(|word| word.replace('#', "__rand_int__").replace('@', &"x".repeat(VALUE_LEN)));
        let cpu_before = self.cpu_time();
        let csv = run(Command::new("redis-benchmark").args(options.split(' ')).args(words));
        let rate = csv.lines().find_map(|line| line.split("\",\"").nth(1)?.parse().ok());
        Sample {
            per_second: rate.unwrap_or_else(|| panic!("redis-benchmark printed no rate:\n{csv}")),
            cpu_ns: (self.cpu_time() - cpu_before).as_secs_f64() * 1e9 / f64::from(requests),
        }
    }

    /// Returns the user and system time of all processes.
    fn cpu_time(&self) -> Duration {
        TICK * self.sum_over("stat", cpu_ticks)
    }

    fn resident_kib(&self) -> u32 {
        self.sum_over("status", |text| text.split_once("VmRSS:")?.1.split_whitespace().next()?.parse().ok())
    }

    fn sum_over(&self, file: &str, parse: fn(&str) -> Option<u32>) -> u32 {
        let paths = self.pids.iter().map(|pid| format!("/proc/{}/{file}", pid.as_raw_nonzero()));
        paths.map(|path| parse(&fs::read_to_string(&path).unwrap()).expect(&path)).sum()
    }
}

/// Parses a process's `stat` file.
fn cpu_ticks(stat: &str) -> Option<u32> {
    let fields = stat.rsplit_once(") ")?.1.split(' ');
    fields.skip(11).take(2).map(|ticks| ticks.parse::<u32>().ok()).sum()
}

/// Starts Valkey, Redis and one node.
async fn start_single_servers() -> [MeasuredServer; 3] {
    let [valkey, redis] = ["valkey-server", "redis-server"].map(|program| {
        let server = RedisServer::without_persistence(program, &[]);
        MeasuredServer { address: server.address(), pids: vec![server.pid()], _running: Box::new(server) }
    });
    [valkey, redis, MeasuredServer::of_nodes(vec![start_single_node().await])]
}

#[derive(Clone, Copy)]
struct Sample {
    per_second: f64,
    cpu_ns: f64,
}

/// Stores the first `keys` of redis-benchmark's keys, and checks that none was evicted.
async fn fill(address: SocketAddr, keys: usize) {
    let mut client = RedisClient::over(TcpStream::connect(address).await.unwrap());
    // Redis would compress repetitive values when it saves them.
    let mut rng = fastrand::Rng::with_seed(1);
    let value = String::from_iter((0..VALUE_LEN).map(|_| rng.alphanumeric()));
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

fn median<S>(rounds: &[Vec<S>], figure: impl Fn(&[S]) -> f64) -> f64 {
    let mut figures = Vec::from_iter(rounds.iter().map(|round| figure(round)));
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}
