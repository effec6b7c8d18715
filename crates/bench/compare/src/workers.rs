//! `workers`: how much a second worker adds to the rate of the Redis port.
//!
//! A client would take a core from the workers, so the connections replay requests from memory and discard the replies.
//! Two nodes with one worker each share nothing, and show what the machine allows.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use larder::Node;
use larder_bench::Scaled;
use larder_redis::{RedisConfig, RedisServer};
use serde::Serialize;
use tokio::{
    io::{AsyncRead, ReadBuf, join, sink},
    runtime::{Builder, Runtime},
};

use crate::{clock::Stopwatch, process::BenchResult, speed::median};

const KEYS: u32 = 100_000;
const CONNECTIONS: usize = 50;
const PIPELINE_LEN: usize = 16;
const PIPELINES_PER_CONNECTION: Scaled<usize> = Scaled::new(600, 2);
const ROUNDS: Scaled<usize> = Scaled::new(5, 1);

/// `#` stands for a random number, and `@` for a value of 100 bytes.
const COMMANDS: [&[&str]; 5] = [
    &["SET", "k#", "@", "EX", "600"],
    &["GET", "k#"],
    &["INCR", "n#"],
    &["HSET", "h#", "f", "@", "g", "#"],
    &["EVAL", "return redis.call('incr', KEYS[1])", "1", "l#"],
];

#[derive(Serialize)]
pub(crate) struct WorkersRow {
    pub(crate) name: &'static str,
    /// The median of one worker's commands per second, in thousands.
    pub(crate) value: f64,
    /// The medians of the rounds' ratios to one worker.
    pub(crate) two_workers: f64,
    pub(crate) two_nodes: f64,
}

pub(crate) fn run() -> BenchResult<Vec<WorkersRow>> {
    let (single, other, double) = (Port::start(1)?, Port::start(1)?, Port::start(2)?);
    let row = |command: &[&'static str]| {
        let (mut rates, mut two_workers, mut two_nodes) = (Vec::new(), Vec::new(), Vec::new());
        for round in 0..ROUNDS.get() {
            let rate = rate_of(&[&single], command, round)?;
            two_workers.push(rate_of(&[&double], command, round)? / rate);
            two_nodes.push(rate_of(&[&single, &other], command, round + ROUNDS.get())? / rate);
            rates.push(rate / 1e3);
        }
        let [value, two_workers, two_nodes] = [rates, two_workers, two_nodes].map(median);
        Ok(WorkersRow { name: command[0], value, two_workers, two_nodes })
    };
    COMMANDS.into_iter().map(row).collect()
}

/// A node's Redis port, on a runtime of its own.
struct Port {
    server: RedisServer,
    _node: Node,
    runtime: Runtime,
}

impl Port {
    fn start(workers: usize) -> BenchResult<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(workers).enable_all().build()?;
        let _entered = runtime.enter();
        let node = runtime.block_on(Node::builder().start())?;
        drop(node.plain_group("default").open()?);
        Ok(Self { server: RedisServer::new(node.core().clone(), RedisConfig::default()), _node: node, runtime })
    }

    fn commands_run(&self) -> u64 {
        self.server.stats().commands.iter().map(|(_, count)| count).sum()
    }
}

/// Loads all `ports` at once, and returns their commands per second together.
fn rate_of(ports: &[&Port], command: &[&str], seed: usize) -> BenchResult<f64> {
    let mut random = fastrand::Rng::with_seed(seed as u64);
    let clients = ports.iter().flat_map(|port| [port; CONNECTIONS]);
    let clients: Vec<_> = clients.map(|port| (port, ReplayedClient::new(command, &mut random))).collect();
    let count = (clients.len() * PIPELINES_PER_CONNECTION.get() * PIPELINE_LEN) as u64;
    let (before, watch) = (ports.iter().map(|port| port.commands_run()).sum::<u64>(), Stopwatch::start());
    let serve = |(port, replay): (&&Port, _)| port.runtime.spawn(port.server.serve_stream(join(replay, sink())));
    for connection in Vec::from_iter(clients.into_iter().map(serve)) {
        ports[0].runtime.block_on(connection)??;
    }
    let rate = count as f64 / watch.elapsed().as_secs_f64();
    let has_run_all = ports.iter().map(|port| port.commands_run()).sum::<u64>() == before + count;
    if !has_run_all || ports.iter().any(|port| port.server.stats().errors > 0) {
        return Err(format!("some {} commands failed", command[0]).into());
    }
    Ok(rate)
}

/// A client's requests. Like a socket, it lets other tasks run between two pipelines.
struct ReplayedClient {
    pipelines: Vec<String>,
    is_ready: bool,
}

impl ReplayedClient {
    fn new(command: &[&str], random: &mut fastrand::Rng) -> Self {
        let words = command.iter().map(|word| word.replace('@', &"v".repeat(100)));
        let words = words.map(|word| word.replace('#', "######")).map(|word| format!("${}\r\n{word}\r\n", word.len()));
        let request = format!("*{}\r\n{}", command.len(), String::from_iter(words));
        let mut next = || request.replace("######", &format!("{:06}", random.u32(..KEYS)));
        let pipelines = (0..PIPELINES_PER_CONNECTION.get()).map(|_| (0..PIPELINE_LEN).map(|_| next()).collect());
        Self { pipelines: pipelines.collect(), is_ready: true }
    }
}

impl AsyncRead for ReplayedClient {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.is_ready = !self.is_ready;
        if self.is_ready {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        buffer.put_slice(self.pipelines.pop().unwrap_or_default().as_bytes());
        Poll::Ready(Ok(()))
    }
}
