//! `redis-benchmark`: the rates, CPU time and memory of Larder, Redis and Valkey, as Markdown tables.
//!
//! The servers take turns, so that a slow moment of the machine affects all alike. With few cores the client can limit
//! the rate, so the tables also give the servers' CPU time.

use std::process::Command;

use super::servers::{Servers, exchange};
use crate::{TaskResult, command::stdout_of};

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

/// Accepts `[--binary FILE]`.
pub(crate) fn measure(arguments: &[&str]) -> TaskResult {
    for program in ["redis-benchmark", "redis-server", "valkey-server"] {
        let version = stdout_of(Command::new(program).arg("--version"));
        print!("{}", version.map_err(|error| format!("Put {program} on PATH: {error}."))?);
    }
    let binary = super::daemon(arguments, "release")?;
    let start = |nodes, keys| -> TaskResult<[Servers; 3]> {
        let all = [Servers::larder(&binary, nodes)?, Servers::redis("redis-server")?, Servers::redis("valkey-server")?];
        all.iter().try_for_each(|servers| fill(servers, keys))?;
        Ok(all)
    };
    println!("\n{CLIENTS} clients, {KEYS_STORED} keys of 16 bytes, values of {VALUE_LEN}; medians of {ROUNDS} rounds.");

    let mut rows = Vec::new();
    let single = start(1, KEYS_STORED)?;
    for (command, keys) in [("GET", KEYS_READ), ("SET", KEYS_STORED)] {
        for pipeline in PIPELINES {
            rows.push((format!("{command}, pipeline of {}", pipeline.0), in_turns(&single, command, keys, pipeline)?));
        }
    }
    drop(single);
    let name = format!("GET, pipeline of {}, through one of three nodes", PIPELINES[1].0);
    rows.push((name, in_turns(&start(3, KEYS_STORED)?, "GET", KEYS_READ, PIPELINES[1])?));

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
        let [larder, redis, valkey] = start(1, keys)?.map(|servers| servers.resident_kib());
        print_row(name, [larder?, redis?, valkey?].map(|kib| f64::from(kib) / 1024.0));
    }
    Ok(())
}

#[derive(Clone, Copy)]
struct Sample {
    per_second: f64,
    cpu_ns: f64,
}

/// Stores the first `keys` of redis-benchmark's keys, and checks that none was evicted.
fn fill(servers: &Servers, keys: usize) -> TaskResult {
    let (address, value) = (servers.address, "x".repeat(VALUE_LEN));
    // Redis would keep the spare capacity of an inline command's arguments.
    let set = |key| format!("*3\r\n$3\r\nSET\r\n$16\r\nkey:{key:012}\r\n${VALUE_LEN}\r\n{value}\r\n");
    for first in (0..keys).step_by(KEYS_PER_BATCH) {
        exchange(address, &String::from_iter((first..first + KEYS_PER_BATCH).map(set)), KEYS_PER_BATCH)?;
    }
    let size = exchange(address, "DBSIZE\r\n", 1)?.concat();
    if size == format!(":{keys}") { Ok(()) } else { Err(format!("After {keys} SETs, DBSIZE returns {size}.").into()) }
}

/// Returns each server's round with the median rate.
fn in_turns(
    all: &[Servers; 3],
    command: &str,
    keys: usize,
    (pipeline, requests): (usize, u32),
) -> TaskResult<[Sample; 3]> {
    let options = format!("--csv -t {command} -r {keys} -P {pipeline} -n {requests} -c {CLIENTS} -d {VALUE_LEN}");
    println!("$ redis-benchmark {options}");
    let mut samples: [Vec<Sample>; 3] = Default::default();
    for _ in 0..ROUNDS {
        for (servers, samples) in all.iter().zip(&mut samples) {
            let (port, cpu_before) = (servers.address.port().to_string(), servers.cpu_time()?);
            let csv = stdout_of(Command::new("redis-benchmark").args(["-p", &port]).args(options.split(' ')))?;
            let rate = csv.lines().find_map(|line| line.split(',').nth(1)?.trim_matches('"').parse().ok());
            samples.push(Sample {
                per_second: rate.ok_or_else(|| format!("redis-benchmark printed no rate:\n{csv}"))?,
                cpu_ns: (servers.cpu_time()? - cpu_before).as_secs_f64() * 1e9 / f64::from(requests),
            });
        }
    }
    Ok(samples.map(|mut samples| {
        samples.sort_by(|a, b| a.per_second.total_cmp(&b.per_second));
        samples[ROUNDS / 2]
    }))
}

fn print_head(title: &str) {
    println!("\n| {title} | Larder | Redis | Valkey | Larder ÷ Redis | Larder ÷ Valkey |\n|---|--:|--:|--:|--:|--:|");
}

fn print_row(name: &str, [larder, redis, valkey]: [f64; 3]) {
    println!("| {name} | {larder:.0} | {redis:.0} | {valkey:.0} | {:.2} | {:.2} |", larder / redis, larder / valkey);
}
