//! Compares how many values full servers hold in their memory, and what compression adds to a hit.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpStream},
    process::Command,
    time::Duration,
};

use larder_testkit::{
    daemon::{Daemon, FREE_PORTS},
    loopback::free_address,
    poll::poll_until,
    servers::{RedisServer, Server},
};
use rustix::process::Pid;
use tokio::time::sleep;

use super::{
    FLAGS, MeasuredServer, ROUNDS,
    clusters::VALKEY,
    median,
    samples::{self, Samples},
};
use crate::{monitoring::run, support::redis_client::RedisClient};

const CAPACITY_MIB: usize = 128;

/// How many times its capacity each server receives. Even compressed, that does not fit.
const OVERFILL: usize = 10;

const SETS_PER_BATCH: usize = 100;

/// jemalloc returns freed pages within ten seconds.
const SETTLE_TIME: Duration = Duration::from_secs(11);

/// The keys that are written last, and then read.
const READ_KEYS: usize = 5_000;

#[derive(Clone, Copy, PartialEq)]
enum Dialect {
    Redis,
    Memcached,
}

#[tokio::test]
#[ignore = "run by `cargo xtask compare redis`"]
async fn full_servers_hold_values_per_gib() {
    let packages = samples::packages();
    let rows = [
        ("packages, gzipped by the client", samples::gzipped(&packages)),
        ("packages", packages),
        ("sessions", samples::sessions()),
        ("HTML", samples::html_pages()),
        ("random bytes", samples::random_bytes()),
    ];
    println!("\n| Values per GiB | mean, B | Larder | Valkey | memcached | Larder ÷ the better |");
    println!("|---|--:|--:|--:|--:|--:|");
    for (name, samples) in rows {
        let servers = [
            (MeasuredServer::of_nodes(vec![start_node(true).await]), Dialect::Redis),
            (start_valkey(), Dialect::Redis),
            (start_memcached().await, Dialect::Memcached),
        ];
        let empty = servers.each_ref().map(|(server, _)| anonymous_kib(server));
        servers.iter().for_each(|(server, dialect)| overfill(server.address, *dialect, &samples));
        sleep(SETTLE_TIME).await;
        let [larder, valkey, memcached] = [0, 1, 2].map(|index| {
            let (server, dialect) = &servers[index];
            count(server.address, *dialect) * f64::from(1 << 20) / f64::from(anonymous_kib(server) - empty[index])
        });
        let (mean, ratio) = (mean_len(&samples), larder / valkey.max(memcached));
        println!("| {name} | {mean} | {larder:.0} | {valkey:.0} | {memcached:.0} | {ratio:.2} |");
    }
}

#[tokio::test]
#[ignore = "run by `cargo xtask compare redis`"]
async fn full_nodes_serve_hits_with_and_without_compression() {
    println!("\n| CPU per hit, µs | plain | compressed | ratio |\n|---|--:|--:|--:|");
    for (name, samples) in [("packages", samples::packages()), ("HTML", samples::html_pages())] {
        let mut nodes = Vec::new();
        for compresses in [false, true] {
            let node = start_node(compresses).await;
            overfill(node.redis_address.unwrap(), Dialect::Redis, &samples);
            assert_eq!(node.metric("larder_cache_saved_bytes").await > 0, compresses);
            nodes.push((node.client_address, MeasuredServer::of_nodes(vec![node])));
        }
        let get =
            |server: &MeasuredServer, pipeline| server.turn_over(READ_KEYS, (&["GET", "key:#"], pipeline, 100_000));
        let turn = |interface, (http, server): &(SocketAddr, MeasuredServer)| match interface {
            "HTTP" => http_hit_ns(server, *http),
            "GET" => get(server, 1).cpu_ns,
            _ => get(server, 16).cpu_ns,
        };
        for interface in ["HTTP", "GET", "GET, pipelines of 16"] {
            let rounds =
                Vec::from_iter((0..ROUNDS).map(|_| Vec::from_iter(nodes.iter().map(|it| turn(interface, it)))));
            let [plain, compressed] = [0, 1].map(|index| median(&rounds, |round| round[index]) / 1e3);
            let ratio = median(&rounds, |round| round[1] / round[0]);
            println!("| {name}, {interface} | {plain:.1} | {compressed:.1} | {ratio:.2} |");
        }
        for (_, server) in &nodes {
            let mut client = RedisClient::over(tokio::net::TcpStream::connect(server.address).await.unwrap());
            assert!(client.call("INFO stats").await.contains("keyspace_misses:0\r"));
        }
    }
}

async fn start_node(compresses: bool) -> Daemon {
    let settings = [format!("capacity={CAPACITY_MIB}MiB"), format!("compress={compresses}")];
    let settings = settings.map(|setting| format!("--set=groups.default.{setting}"));
    let flags = FLAGS.into_iter().filter(|flag| !flag.contains("capacity")).chain(settings.iter().map(String::as_str));
    Daemon::start_with_flags(FREE_PORTS, &Vec::from_iter(flags)).await
}

fn start_valkey() -> MeasuredServer {
    let limit = ["--maxmemory", &format!("{CAPACITY_MIB}mb"), "--maxmemory-policy", "allkeys-lru"];
    let server = RedisServer::without_persistence(VALKEY, &limit);
    MeasuredServer { address: server.address(), pids: vec![server.pid()], _running: Box::new(server) }
}

async fn start_memcached() -> MeasuredServer {
    let address = free_address();
    let arguments = format!("-u nobody -t 1 -m {CAPACITY_MIB} -l {} -p {}", address.ip(), address.port());
    let child =
        tokio::process::Command::new("memcached").args(arguments.split(' ')).kill_on_drop(true).spawn().unwrap();
    poll_until(Duration::from_secs(10), "memcached listens", async || TcpStream::connect(address).is_ok()).await;
    let pid = Pid::from_raw(child.id().unwrap().cast_signed()).unwrap();
    MeasuredServer { address, pids: vec![pid], _running: Box::new(child) }
}

fn anonymous_kib(server: &MeasuredServer) -> u32 {
    server.sum_over("status", |text| text.split_once("RssAnon:")?.1.split_whitespace().next()?.parse().ok())
}

fn mean_len(samples: &Samples) -> usize {
    samples.iter().map(Vec::len).sum::<usize>() / samples.len()
}

/// Writes the keys of redis-benchmark, with a ttl, and counts down to its first.
fn overfill(address: SocketAddr, dialect: Dialect, samples: &Samples) {
    let mut stream = BufReader::new(TcpStream::connect(address).unwrap());
    let keys = Vec::from_iter((0..OVERFILL * (CAPACITY_MIB << 20) / mean_len(samples)).rev());
    for keys in keys.chunks(SETS_PER_BATCH) {
        let mut batch = Vec::new();
        for key in keys {
            let value = &samples[key % samples.len()];
            let head = match dialect {
                Dialect::Redis => {
                    format!("*4\r\n$5\r\nSETEX\r\n$16\r\nkey:{key:012}\r\n$4\r\n3600\r\n${}\r\n", value.len())
                }
                Dialect::Memcached => format!("set key:{key:012} 0 3600 {}\r\n", value.len()),
            };
            [head.as_bytes(), value, b"\r\n"].iter().for_each(|part| batch.extend_from_slice(part));
        }
        stream.get_mut().write_all(&batch).unwrap();
        for reply in (&mut stream).lines().take(keys.len()).map(Result::unwrap) {
            // memcached refuses a value if it finds nothing to evict among those of a similar size.
            assert!(["+OK", "STORED", "SERVER_ERROR out of memory storing object"].contains(&&*reply), "{reply}");
        }
    }
}

fn count(address: SocketAddr, dialect: Dialect) -> f64 {
    let (command, start) = if dialect == Dialect::Redis { ("DBSIZE", ":") } else { ("stats", "STAT curr_items ") };
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(format!("{command}\r\n").as_bytes()).unwrap();
    BufReader::new(stream).lines().find_map(|line| line.unwrap().strip_prefix(start)?.parse().ok()).unwrap()
}

fn http_hit_ns(server: &MeasuredServer, address: SocketAddr) -> f64 {
    let script = tempfile::NamedTempFile::new().unwrap();
    let path = format!("string.format('/v1/groups/default/keys/key:%012d', math.random(0, {}))", READ_KEYS - 1);
    fs::write(&script, format!("request = function() return wrk.format('GET', {path}) end")).unwrap();
    let cpu_before = server.cpu_time();
    let report = run(Command::new("wrk")
        .args(["-t1", "-c50", "-d1s", "-s"])
        .arg(script.path())
        .arg(format!("http://{address}")));
    assert!(!report.contains("Non-2xx"), "{report}");
    let requests = report.lines().find_map(|line| line.split_once(" requests in ")?.0.trim().parse::<f64>().ok());
    (server.cpu_time() - cpu_before).as_secs_f64() * 1e9 / requests.unwrap()
}
