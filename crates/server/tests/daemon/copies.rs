//! Redis clients write through all nodes of a cluster with `copies = 2`, while nodes are killed and restarted.
//!
//! `LARDER_KILLS` sets the number of kills, `LARDER_RESTARTS` that of rolling restarts, and `LARDER_TORTURE_SEED` the
//! random seed.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use larder_testkit::{
    daemon::Daemon,
    env::env_number,
    http::client::within,
    poll::{POLL_INTERVAL, poll_every},
    pool::{ClientControl, ClientPool},
};
use rustix::process::Signal;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::{Instant, sleep},
};

use crate::{
    cluster::Cluster,
    gossip::CONVERGENCE_TIMEOUT,
    history::torture::seed,
    support::{
        checker::Checker,
        redis_client::{REDIS_PORT, RedisClient, SHARDED_DATABASES},
    },
};

pub(crate) const GROUP_WITH_COPIES: &str =
    "[groups.db1]\nsharded = true\n[groups.default]\nsharded = true\ncopies = 2\n";

/// The number of writes that are acknowledged before and after each fault.
const WRITES_PER_PHASE: usize = 100;

/// About how long a drain and a join take.
const DRAIN_TIME_MS: u64 = 400;
const JOIN_TIME_MS: u64 = 1_200;

/// More than the daemon's `drain_timeout`, and than a starting node waits for copies.
const RESTART_TIMEOUT: Duration = Duration::from_secs(45);

/// About how many keys the clients leave behind in one rolling restart, and the size of each with its value.
const KEYS_PER_RESTART: u64 = 600;
const WRITTEN_ENTRY_LEN: usize = 26;

/// How many other writes share a pipeline with half of the commands. Most of those then travel in a batch.
const COMPANIONS: usize = 5;

/// A client writes to its latest few keys, so that a later write does not cover up the loss of an earlier one.
const WINDOW_LEN: u64 = 4;

#[tokio::test]
async fn kills_of_random_nodes_lose_no_acknowledged_write() {
    let seed = seed();
    eprintln!("seed {seed}");
    let (mut rng, data) = (fastrand::Rng::with_seed(seed), tempfile::tempdir().unwrap());
    let mut cluster = Cluster::with_gossip(3, &format!("{REDIS_PORT}{GROUP_WITH_COPIES}"), data.path()).await;
    let mut checkers = Vec::new();
    wait_for_copies(&cluster).await;
    for round in 0..env_number("LARDER_KILLS").unwrap_or(2) {
        let (mut writers, victim) = (RedisWriters::start(&cluster, rng.fork()).await, rng.usize(..3));
        cluster.kill(victim);
        // In every other round, the node is back before its peers have removed it.
        if round % 2 == 0 {
            cluster.wait_for_view(&[(victim + 1) % 3, (victim + 2) % 3]).await;
        }
        cluster.restart(victim).await;
        writers.add(&cluster[victim]).await;
        wait_for_copies(&cluster).await;
        let checker = writers.stop().await;
        assert_values(&cluster[victim], &checker).await;
        eprintln!("kill {round}: {} keys checked", checker.keys().len());
        checkers.push(checker);
    }
    for checker in &checkers {
        assert_values(&cluster[0], checker).await;
    }
    assert_eq!(cluster.metric("larder_lost_slots_total").await, 0);
}

#[tokio::test]
#[ignore = "needs an idle machine, minutes"]
async fn rolling_restarts_with_one_kill_each_lose_no_acknowledged_write() {
    let seed = seed();
    eprintln!("seed {seed}");
    let (mut rng, data) = (fastrand::Rng::with_seed(seed), tempfile::tempdir().unwrap());
    let restarts = env_number("LARDER_RESTARTS").unwrap_or(1);
    let config = format!("min_members = 2\n{REDIS_PORT}{GROUP_WITH_COPIES}capacity = '{}B'\n", capacity_for(restarts));
    let mut cluster = Cluster::with_gossip(3, &config, data.path()).await;
    let mut checkers = Vec::new();
    wait_for_copies(&cluster).await;
    store_resting_values(&cluster[0]).await;
    for round in 0..restarts {
        let mut writers = RedisWriters::start(&cluster, rng.fork()).await;
        let (disturbed, victim) = (rng.usize(..3), rng.usize(..3));
        let moment = match rng.bool() {
            true => KillMoment::Drain(Duration::from_millis(rng.u64(..DRAIN_TIME_MS))),
            false => KillMoment::Join(Duration::from_millis(rng.u64(..JOIN_TIME_MS))),
        };
        eprintln!("restart {round}: killing node {victim} at {moment:?} of node {disturbed}");
        for index in 0..3 {
            restart_node(&mut cluster, index, (index == disturbed).then_some((victim, moment))).await;
            writers.add(&cluster[index]).await;
        }
        let checker = writers.stop().await;
        assert_values(&cluster[victim], &checker).await;
        assert_eq!(cluster.metric("larder_lost_slots_total").await, 0);
        checkers.push(checker);
    }
    for checker in &checkers {
        assert_values(&cluster[0], checker).await;
    }
    assert_resting_values(&cluster[1]).await;
    eprintln!("{} keys checked", checkers.iter().flat_map(Checker::keys).count());
}

/// Returns the keys and sizes of the values that fill the group, and that nobody writes during the restarts.
fn resting_values() -> impl Iterator<Item = (String, usize)> {
    (0..3_000).map(|number| (format!("resting-{number}"), if number % 1_000 == 0 { 600_000 } else { 1_000 }))
}

/// Returns the capacity that the manual's formula gives for three nodes with two copies.
fn capacity_for(restarts: u64) -> u64 {
    let resting = resting_values().map(|(key, len)| key.len() + len);
    let written = (0..restarts * KEYS_PER_RESTART).map(|_| WRITTEN_ENTRY_LEN);
    let charged: f64 = resting.chain(written).map(|len| 1.25 * len as f64 + 100.0).sum();
    (1.1 * charged) as u64
}

async fn store_resting_values(node: &Daemon) {
    let mut client = RedisClient::connect(node).await;
    for (key, len) in resting_values() {
        client.send(&["SET", &key, &"x".repeat(len), "EX", "3600"]).await;
        assert_eq!(client.reply().await.unwrap(), "+OK");
    }
}

async fn assert_resting_values(node: &Daemon) {
    let mut client = RedisClient::connect(node).await;
    for (key, len) in resting_values() {
        assert_eq!(client.call(&format!("STRLEN {key}")).await, format!(":{len}"), "{key}");
    }
}

/// When a node is killed: so long after one has been told to stop, or has started again.
#[derive(Clone, Copy, Debug)]
enum KillMoment {
    Drain(Duration),
    Join(Duration),
}

/// Restarts a node as an orchestrator does, which also restarts a killed node at once. Waits only for readiness.
async fn restart_node(cluster: &mut Cluster, index: usize, kill: Option<(usize, KillMoment)>) {
    cluster[index].signal(Signal::TERM);
    let mut is_draining = true;
    if let Some((victim, KillMoment::Drain(delay))) = kill {
        sleep(delay).await;
        cluster.kill(victim);
        cluster.restart_unready(victim).await;
        is_draining = victim != index;
    }
    if is_draining {
        assert_eq!(within(RESTART_TIMEOUT, "the drain", cluster[index].exit_code()).await, Some(0));
        cluster.restart_unready(index).await;
    }
    if let Some((victim, KillMoment::Join(delay))) = kill {
        sleep(delay).await;
        cluster.kill(victim);
        cluster.restart_unready(victim).await;
    }
    for node in cluster.iter() {
        poll_every(POLL_INTERVAL, RESTART_TIMEOUT, "readiness", async || node.readiness_status().await == 200).await;
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn rolling_restart_turns_copies_on_and_a_later_kill_loses_nothing() {
    let data = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::with_gossip(3, &format!("{REDIS_PORT}{SHARDED_DATABASES}"), data.path()).await;
    let mut writers = RedisWriters::start(&cluster, fastrand::Rng::with_seed(1)).await;
    for index in 0..3 {
        cluster.configs[index] = cluster.configs[index].replace(SHARDED_DATABASES, GROUP_WITH_COPIES);
        cluster[index].rewrite_config(&cluster.configs[index]);
        assert_eq!(cluster[index].post_admin("/v1/reload").await.json()["needs_restart"][0], "groups.default.copies");
        cluster.stop(index, CONVERGENCE_TIMEOUT).await;
        cluster.restart(index).await;
        writers.add(&cluster[index]).await;
    }
    wait_for_copies(&cluster).await;
    assert_eq!(cluster.metric("larder_problems{kind=\"crash\"}").await, 0);
    cluster.kill(0);
    cluster.wait_for_view(&[1, 2]).await;
    writers.add(&cluster[1]).await;
    assert_values(&cluster[2], &writers.stop().await).await;
    assert!(cluster[2].metric("larder_restored_values_total").await > 0);
}

/// Waits until all nodes serve, and their metrics show that every slot has a copy.
pub(crate) async fn wait_for_copies(cluster: &Cluster) {
    cluster.settle().await;
    let is_complete = async || cluster.metric("larder_slots_without_copy").await == 0;
    poll_every(5 * POLL_INTERVAL, CONVERGENCE_TIMEOUT, "the copies", is_complete).await;
}

/// Reads every written key through `node`.
pub(crate) async fn assert_values(node: &Daemon, checker: &Checker) {
    let mut client = RedisClient::connect(node).await;
    for batch in checker.keys().chunks(100) {
        client.send_raw(&String::from_iter(batch.iter().map(|key| ["GET ", key, "\r\n"].concat()))).await;
        for key in batch {
            let reply = client.reply().await.unwrap();
            let found = (reply != "$-1").then_some(reply.as_str());
            checker.check(key, found).unwrap();
        }
    }
}

/// Clients that each write their own keys through one node, until that closes the connection.
pub(crate) struct RedisWriters {
    /// Counts only the acknowledged writes.
    pool: ClientPool,
    checker: Arc<Checker>,
    rng: fastrand::Rng,
}

impl RedisWriters {
    pub(crate) async fn start(nodes: &[Daemon], rng: fastrand::Rng) -> Self {
        let mut writers = Self { pool: ClientPool::default(), checker: Arc::default(), rng };
        for node in nodes {
            writers.add(node).await;
        }
        writers
    }

    /// Connects two more clients, and waits for a phase's writes.
    pub(crate) async fn add(&mut self, node: &Daemon) {
        let address = node.redis_address.unwrap();
        for _ in 0..2 {
            self.pool.spawn(|control| write_keys(control, address, self.rng.fork(), self.checker.clone()));
        }
        within(CONVERGENCE_TIMEOUT, "the writes", self.pool.control.wait_for_requests(WRITES_PER_PHASE)).await;
    }

    pub(crate) async fn stop(self) -> Checker {
        self.pool.stop().await;
        Arc::into_inner(self.checker).expect("the clients have ended")
    }
}

async fn write_keys(control: ClientControl, node: SocketAddr, mut rng: fastrand::Rng, checker: Arc<Checker>) {
    let mut connection = BufReader::new(TcpStream::connect(node).await.unwrap());
    let prefix = rng.u64(..);
    for step in control.steps() {
        let step = step as u64;
        sleep(POLL_INTERVAL).await;
        let key = format!("{prefix:x}-{}", step / WINDOW_LEN + rng.u64(..WINDOW_LEN));
        // The reply to another write could not be predicted.
        if checker.has_unknown_write(&key) {
            continue;
        }
        let old_value = checker.acknowledged_value(&key);
        let old: Option<u64> = old_value.as_ref().map(|value| value.parse().unwrap());
        let sum = old.unwrap_or(0) + 1;
        let (command, new, expected) = match rng.u8(..5) {
            0 => (format!("SET {key} {}", step * 1_000), Some(step * 1_000), "+OK".to_owned()),
            1 => (format!("DEL {key}"), None, format!(":{}", u8::from(old.is_some()))),
            // A lock is granted only if nobody holds it.
            2 if old.is_some() => (format!("SET {key} 0 NX"), old, "$-1".to_owned()),
            2 => (format!("SET {key} 0 NX"), Some(0), "+OK".to_owned()),
            _ => (format!("INCR {key}"), Some(sum), format!(":{sum}")),
        };
        let companions = if rng.bool() { COMPANIONS } else { 0 };
        let new_value = new.map(|number| number.to_string());
        let sent = Instant::now();
        match send_inline(&mut connection, &command, companions).await {
            Ok(reply) if reply.starts_with("-ERR indeterminate") => checker.record_unknown(&key, new_value),
            // Any other error promises that the write was not applied.
            Ok(reply) if reply.starts_with('-') => checker.record(&key, old_value),
            Ok(reply) => {
                assert_eq!(reply, expected, "{command} found another value than {old:?}");
                checker.record(&key, new_value);
                control.record(sent.elapsed());
            }
            Err(_) => {
                checker.record_unknown(&key, new_value);
                break;
            }
        }
    }
}

/// Sends a command in a pipeline with some removals of missing keys, and returns its reply of one line. Unlike
/// [`RedisClient`], this expects the connection to break.
async fn send_inline(connection: &mut BufReader<TcpStream>, command: &str, companions: usize) -> io::Result<String> {
    let removals = String::from_iter((0..companions).map(|number| format!("DEL missing-{number}\r\n")));
    connection.write_all(format!("{command}\r\n{removals}").as_bytes()).await?;
    let (mut lines, mut replies) = (connection.lines(), Vec::new());
    for _ in 0..=companions {
        replies.push(lines.next_line().await?.ok_or(io::ErrorKind::UnexpectedEof)?);
    }
    Ok(replies.swap_remove(0))
}
