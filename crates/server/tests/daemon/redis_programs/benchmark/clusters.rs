//! Compares three nodes with `copies = 2` with the two deployments of Valkey that each offer a part of the same.
//!
//! In Valkey Cluster with `WAIT 1`, a reply means two copies, but the client has to route each key. Behind nutcracker,
//! any address answers for any key, but nobody waits for a replica. redis-benchmark can't wait for replicas, so this has
//! a client of its own. It reaches Larder in both ways: at any node, and by routing each key.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use larder_core::placement::{SLOT_COUNT, Slot};
use larder_testkit::{
    loopback::ReservedPort,
    poll::poll_until,
    servers::{Nutcracker, RedisServer, Server},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::Instant,
};

use super::{KEYS, MeasuredServer, RATE_LIMITER, ROUNDS, VALUE_LEN, median, start_nodes_with_copies};
use crate::support::redis_client::{CLUSTER_PORT_FLAG, RedisClient};

pub(super) const VALKEY: &str = "valkey-server";

const NODES: usize = 3;
const SLOTS_PER_NODE: usize = (SLOT_COUNT as usize).div_ceil(NODES);

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Long enough for the unit in which Linux reports CPU time.
const TURN_TIME: Duration = Duration::from_millis(700);

/// How many commands the callers prepare together, and then send in a cycle. A short cycle would repeat a few keys so
/// often that Larder answers from hot copies, without asking their owners.
const PREPARED_COMMANDS: usize = 2 * KEYS;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Command {
    Get,
    Set,
    Incr,
    Eval,
}

#[derive(Clone, Copy)]
struct Load {
    command: Command,
    callers: usize,
    pipeline_len: usize,
}

const LOADS: [Load; 9] = [
    Load { command: Command::Set, callers: 24, pipeline_len: 16 },
    Load { command: Command::Incr, callers: 24, pipeline_len: 16 },
    Load { command: Command::Set, callers: 24, pipeline_len: 1 },
    Load { command: Command::Set, callers: 1, pipeline_len: 1 },
    Load { command: Command::Incr, callers: 24, pipeline_len: 1 },
    Load { command: Command::Eval, callers: 24, pipeline_len: 1 },
    Load { command: Command::Get, callers: 24, pipeline_len: 16 },
    Load { command: Command::Get, callers: 24, pipeline_len: 1 },
    Load { command: Command::Get, callers: 1, pipeline_len: 1 },
];

#[derive(Clone, Copy)]
struct Sample {
    cpu_us: f64,
    /// The time for a whole pipeline.
    median_us: f64,
    p99_us: f64,
}

/// Prints a table row for each load.
pub(super) async fn compare() {
    let deployments =
        [deploy_nodes().await, deploy_routed_nodes().await, deploy_valkey_cluster().await, start_nutcrackers().await];
    for deployment in &deployments {
        deployment.fill().await;
    }
    println!(
        "\n| CPU µs (median, p99 µs) | three nodes | routed | Valkey Cluster | nutcracker \
         | CPU ÷ Cluster's | routed ÷ Cluster's | CPU ÷ nutcracker's |"
    );
    println!("|---|--:|--:|--:|--:|--:|--:|--:|");
    for load in LOADS {
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            let mut round = Vec::new();
            for deployment in &deployments {
                round.push(deployment.turn(load).await);
            }
            rounds.push(round);
        }
        print!("| {:?}, {} callers, pipeline of {} |", load.command, load.callers, load.pipeline_len);
        for index in 0..deployments.len() {
            let of = |figure: fn(Sample) -> f64| median(&rounds, |round| figure(round[index]));
            print!(" {:.1} ({:.0}, {:.0}) |", of(|it| it.cpu_us), of(|it| it.median_us), of(|it| it.p99_us));
        }
        for (ours, control) in [(0, 2), (1, 2), (0, 3)] {
            print!(" {:.2} |", median(&rounds, |round| round[ours].cpu_us / round[control].cpu_us));
        }
        println!();
    }
}

struct Deployment {
    addresses: Vec<SocketAddr>,
    /// The node of each slot, if the client routes its keys.
    routes: Option<Vec<usize>>,
    /// Whether the client follows its writes with `WAIT`.
    needs_wait: bool,
    processes: MeasuredServer,
}

/// What a pipeline sends to one node, and how many lines the replies have.
#[derive(Clone, Default)]
struct PipelinePart {
    requests: Vec<u8>,
    reply_lines: usize,
}

impl Deployment {
    async fn fill(&self) {
        let mut connections = self.connect().await;
        for numbers in Vec::from_iter(0..KEYS).chunks(100) {
            send(&mut connections, &self.pipeline(0, Command::Set, numbers)).await;
        }
    }

    async fn connect(&self) -> Vec<TcpStream> {
        let connections = join_all(self.addresses.iter().map(TcpStream::connect)).await;
        connections.into_iter().map(Result::unwrap).inspect(|it| it.set_nodelay(true).unwrap()).collect()
    }

    /// Lets each caller send one pipeline after another.
    async fn turn(&self, Load { command, callers, pipeline_len }: Load) -> Sample {
        let pipelines_per_caller = PREPARED_COMMANDS / (callers * pipeline_len);
        let mut rng = fastrand::Rng::with_seed(1);
        let mut prepared = Vec::new();
        for caller in 0..callers {
            let mut pipeline = |_| {
                let numbers = Vec::from_iter((0..pipeline_len).map(|_| rng.usize(..KEYS)));
                self.pipeline(caller, command, &numbers)
            };
            prepared.push((self.connect().await, Vec::from_iter((0..pipelines_per_caller).map(&mut pipeline))));
        }
        let (cpu_before, end) = (self.processes.cpu_time(), Instant::now() + TURN_TIME);
        let run_caller = async |(connections, pipelines): &mut (Vec<_>, Vec<Vec<_>>)| {
            let mut latencies = Vec::new();
            for pipeline in pipelines.iter().cycle().take_while(|_| Instant::now() < end) {
                let start = Instant::now();
                send(connections, pipeline).await;
                latencies.push(start.elapsed());
            }
            latencies
        };
        let mut latencies = join_all(prepared.iter_mut().map(run_caller)).await.concat();
        let cpu_time = self.processes.cpu_time() - cpu_before;
        latencies.sort_unstable();
        let percentile = |percent: usize| latencies[latencies.len() * percent / 100].as_secs_f64() * 1e6;
        let commands = latencies.len() * pipeline_len;
        Sample {
            cpu_us: cpu_time.as_secs_f64() * 1e6 / commands as f64,
            median_us: percentile(50),
            p99_us: percentile(99),
        }
    }

    /// Returns the part of a pipeline for each node.
    fn pipeline(&self, caller: usize, command: Command, numbers: &[usize]) -> Vec<PipelinePart> {
        let mut parts = vec![PipelinePart::default(); NODES];
        for number in numbers {
            let prefix = match command {
                Command::Get | Command::Set => "key",
                Command::Incr => "count",
                Command::Eval => "limit",
            };
            // Larder hashes `group:key` as Redis hashes a key.
            let slot = usize::from(Slot::of(prefix, number.to_string().as_bytes()).number());
            let part = &mut parts[self.routes.as_ref().map_or(caller % NODES, |routes| routes[slot])];
            let key = format!("{prefix}:{number}");
            match command {
                Command::Get => part.add(&["GET", &key], 2),
                Command::Set => part.add(&["SET", &key, &"x".repeat(VALUE_LEN), "EX", "600"], 1),
                Command::Incr => part.add(&["INCR", &key], 1),
                Command::Eval => part.add(&["EVAL", RATE_LIMITER, "1", &key, "600000"], 1),
            }
        }
        if self.needs_wait && command != Command::Get {
            parts.iter_mut().filter(|part| part.reply_lines > 0).for_each(|part| part.add(&["WAIT", "1", "0"], 1));
        }
        parts
    }
}

impl PipelinePart {
    fn add(&mut self, words: &[&str], reply_lines: usize) {
        self.requests.extend(format!("*{}\r\n", words.len()).bytes());
        for word in words {
            self.requests.extend(format!("${}\r\n{word}\r\n", word.len()).bytes());
        }
        self.reply_lines += reply_lines;
    }
}

async fn send(connections: &mut [TcpStream], pipeline: &[PipelinePart]) {
    for (connection, part) in connections.iter_mut().zip(pipeline) {
        connection.write_all(&part.requests).await.unwrap();
    }
    let mut buffer = [0; 4_096];
    for (connection, part) in connections.iter_mut().zip(pipeline) {
        let mut lines_left = part.reply_lines;
        while lines_left > 0 {
            let len = connection.read(&mut buffer).await.unwrap();
            let text = str::from_utf8(&buffer[..len]).unwrap();
            assert!(len > 0 && !text.contains('-'), "an error or a miss: {text:?}");
            lines_left -= text.matches('\n').count();
        }
    }
}

async fn deploy_nodes() -> Deployment {
    let nodes = start_nodes_with_copies(&[]).await;
    let addresses = Vec::from_iter(nodes.iter().map(|node| node.redis_address.unwrap()));
    Deployment { addresses, routes: None, needs_wait: false, processes: MeasuredServer::of_nodes(nodes) }
}

async fn deploy_routed_nodes() -> Deployment {
    let nodes = start_nodes_with_copies(&[CLUSTER_PORT_FLAG]).await;
    let addresses = Vec::from_iter(nodes.iter().map(|node| node.redis_cluster_address.unwrap()));
    let node_at = |owner: &String| addresses.iter().position(|address| address.to_string() == *owner).unwrap();
    let routes = Some(RedisClient::slot_table(&nodes[0]).await.iter().map(node_at).collect());
    Deployment { addresses, routes, needs_wait: false, processes: MeasuredServer::of_nodes(nodes) }
}

/// Starts three primaries with a replica each. The primaries come first.
pub(super) async fn start_valkey_cluster() -> Vec<RedisServer> {
    let mut servers: Vec<RedisServer> = Vec::new();
    for index in 0..2 * NODES {
        let bus = ReservedPort::reserve();
        let bus_port = bus.address().port().to_string();
        let mut server = start_valkey(&["--cluster-enabled", "yes", "--cluster-port", &bus_port]);
        server.keep_port(bus);
        server.exec(&format!("CLUSTER SET-CONFIG-EPOCH {}", index + 1));
        if index < NODES {
            let end = ((index + 1) * SLOTS_PER_NODE).min(SLOT_COUNT.into());
            server.exec(&format!("CLUSTER ADDSLOTSRANGE {} {}", index * SLOTS_PER_NODE, end - 1));
        }
        if let Some(first) = servers.first() {
            first.exec(&format!("CLUSTER MEET 127.0.0.1 {} {bus_port}", server.address().port()));
        }
        servers.push(server);
    }
    let (primaries, replicas) = servers.split_at(NODES);
    for (primary, replica) in primaries.iter().zip(replicas) {
        let id: String = primary.run(&[b"CLUSTER", b"MYID"]);
        wait_for(replica, &format!("CLUSTER REPLICATE {id}"), "OK").await;
        wait_for(replica, "INFO replication", "master_link_status:up").await;
        wait_for(primary, "CLUSTER INFO", "cluster_state:ok").await;
    }
    servers
}

async fn deploy_valkey_cluster() -> Deployment {
    let servers = start_valkey_cluster().await;
    let addresses = Vec::from_iter(servers[..NODES].iter().map(Server::address));
    let pids = servers.iter().map(Server::pid).collect();
    let processes = MeasuredServer { address: addresses[0], pids, _running: Box::new(servers) };
    let routes = Slot::all().map(|slot| usize::from(slot.number()) / SLOTS_PER_NODE).collect();
    Deployment { addresses, routes: Some(routes), needs_wait: true, processes }
}

/// Starts three proxies before three primaries with a replica each.
async fn start_nutcrackers() -> Deployment {
    let mut servers = Vec::from_iter((0..NODES).map(|_| start_valkey(&[])));
    let primaries = Vec::from_iter(servers.iter().map(Server::address));
    for primary in &primaries {
        let replica = start_valkey(&["--replicaof", "127.0.0.1", &primary.port().to_string()]);
        wait_for(&replica, "INFO replication", "master_link_status:up").await;
        servers.push(replica);
    }
    let proxies = Vec::from_iter((0..NODES).map(|_| Nutcracker::before(&primaries)));
    let addresses = Vec::from_iter(proxies.iter().map(Server::address));
    for address in &addresses {
        poll_until(START_TIMEOUT, "nutcracker", async || TcpStream::connect(address).await.is_ok()).await;
    }
    let pids = servers.iter().map(Server::pid).chain(proxies.iter().map(Server::pid)).collect();
    let processes = MeasuredServer { address: addresses[0], pids, _running: Box::new((proxies, servers)) };
    Deployment { addresses, routes: None, needs_wait: false, processes }
}

fn start_valkey(args: &[&str]) -> RedisServer {
    RedisServer::without_persistence(VALKEY, &[&["--repl-diskless-sync-delay", "0"], args].concat())
}

async fn wait_for(server: &RedisServer, command: &str, reply: &str) {
    poll_until(START_TIMEOUT, command, async || server.reply_contains(command, reply)).await;
}
