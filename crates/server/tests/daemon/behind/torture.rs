//! Write-behind torture test. Clients read and write at every node while owners, stand-ins or all nodes are killed,
//! restarted or paused, and the origin is slow, fails or hangs.
//!
//! No acknowledged write may be lost, no read may be stale, and each key's writes must reach the origin in order. At an
//! origin without fencing, order is only guaranteed if no node is paused and no flush times out.
//!
//! `LARDER_TORTURE_ROUNDS` sets the number of faults per test, and `LARDER_TORTURE_SEED` the random seed.

use std::{
    collections::{HashMap, HashSet},
    net::SocketAddr,
    ops::Range,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use fastrand::Rng;
use futures_util::future::join_all;
use larder_testkit::{
    env::env_number,
    http::client::{HttpResponse, get_key, put_key, send_request, within},
    poll::{POLL_INTERVAL, poll_until},
};
use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    cluster::{Cluster, TransportKind},
    support::sink::{Sink, SinkMode},
};

const DEFAULT_ROUNDS: usize = 3;

/// Gossip clusters run fewer rounds by this factor, because their rounds wait for view changes.
const GOSSIP_ROUNDS_DIVISOR: usize = 2;

const NODES: usize = 3;
const KEYS: usize = 24;
const READERS: usize = 8;

/// The delay after each write, which gives tens of writes per second for each key.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// Requests need a timeout because the node may be paused.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// How long nodes stay up or down, in milliseconds.
const PHASE_MS: Range<u64> = 200..800;

/// The origin timeout and the lease duration. Both must match `SETTINGS`.
const HARD_TIMEOUT: Duration = Duration::from_secs(1);
const HOT_LEASE: Duration = Duration::from_millis(200);

const SETTINGS: &str = "write_delay = '100ms'\nhot_lease = '200ms'\nhard_timeout = '1s'";

/// How long writes may take to resume after a fault. Allows for a busy machine and for waiting on other members.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(60);

/// How long the final flush may take. A failed flush backs off for up to 30 seconds.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(90);

/// A fault injected into the nodes responsible for a key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum NodeFault {
    KillOwner,
    PauseOwner,
    KillOwnerAndStandIn,
    KillStandIn,
    PauseOwnerKillStandIn,
    KillAll,
}

/// The rounds cycle through these faults, pairing them with different origin modes.
const FAULTS: [NodeFault; 6] = [
    NodeFault::KillOwner,
    NodeFault::PauseOwner,
    NodeFault::KillOwnerAndStandIn,
    NodeFault::KillStandIn,
    NodeFault::PauseOwnerKillStandIn,
    NodeFault::KillAll,
];

/// Hanging follows a mode that accepts writes, so that flushes are being sent when the origin hangs.
const ORIGIN_MODES: [SinkMode; 4] =
    [SinkMode::Slow(Duration::from_millis(20)), SinkMode::Hanging, SinkMode::Failing, SinkMode::Healthy];

/// The faults and modes for an origin without fencing. They exclude pauses and hangs, under which flush order is not
/// guaranteed.
const KILL_FAULTS: [NodeFault; 4] =
    [NodeFault::KillOwner, NodeFault::KillOwnerAndStandIn, NodeFault::KillStandIn, NodeFault::KillAll];
const NON_HANGING_MODES: [SinkMode; 3] =
    [SinkMode::Failing, SinkMode::Slow(Duration::from_millis(20)), SinkMode::Healthy];

impl NodeFault {
    /// Returns the nodes to kill and the node to pause.
    fn victims(self, owner: usize, stand_in: usize) -> (Vec<usize>, Option<usize>) {
        match self {
            Self::KillOwner => (vec![owner], None),
            Self::PauseOwner => (Vec::new(), Some(owner)),
            Self::KillOwnerAndStandIn => (vec![owner, stand_in], None),
            Self::KillStandIn => (vec![stand_in], None),
            Self::PauseOwnerKillStandIn => (vec![stand_in], Some(owner)),
            Self::KillAll => ((0..NODES).collect(), None),
        }
    }
}

fn rounds() -> usize {
    env_number("LARDER_TORTURE_ROUNDS")
        .map_or(DEFAULT_ROUNDS, |rounds| usize::try_from(rounds).expect("the round count fits in usize"))
}

/// The write history of one key. A single writer stores increasing numbers in it.
#[derive(Default)]
struct KeyWrites {
    /// The last number that was acknowledged, and the greatest version.
    acknowledged: Option<u64>,
    version: String,
    /// Unacknowledged numbers, which may have been written or may still take effect.
    indeterminate: HashSet<u64>,
}

impl KeyWrites {
    fn was_acknowledged(&self, number: u64) -> bool {
        self.acknowledged.is_some_and(|last| number <= last) && !self.indeterminate.contains(&number)
    }

    /// Returns whether a read may return `number` after the write of `acknowledged` succeeded.
    fn is_valid_read(&self, number: u64, acknowledged: u64) -> bool {
        number >= acknowledged || self.indeterminate.contains(&number)
    }
}

/// State shared by the readers and writers.
#[derive(Default)]
struct BehindWorkload {
    written: Mutex<HashMap<String, KeyWrites>>,
    /// The node addresses for writers and for readers. Readers avoid a paused node until it has caught up.
    write_addresses: Mutex<Vec<SocketAddr>>,
    read_addresses: Mutex<Vec<SocketAddr>>,
    acknowledged: AtomicUsize,
    refused: AtomicUsize,
    read: AtomicUsize,
    is_stopped: AtomicBool,
}

fn key(number: usize) -> String {
    format!("k{number}")
}

async fn try_send(
    address: SocketAddr,
    request: http::Request<http_body_util::Full<bytes::Bytes>>,
) -> Option<HttpResponse> {
    timeout(REQUEST_TIMEOUT, send_request(address, request)).await.ok()?.ok()
}

impl BehindWorkload {
    /// Writes increasing numbers to `key` through random nodes until stopped.
    async fn run_writer(self: Arc<Self>, key: String, mut rng: Rng) {
        for number in 0.. {
            if self.is_stopped.load(Relaxed) {
                return;
            }
            let address = rng.choice(&*self.write_addresses.lock()).copied().unwrap();
            // A reader may see the value before the writer receives the acknowledgement.
            self.written.lock().entry(key.clone()).or_default().indeterminate.insert(number);
            let answer = try_send(address, put_key(&key, number.to_string())).await;
            if let Some(answer) = answer.filter(|answer| answer.status == 204) {
                let version = answer.header("etag").trim_matches('"').to_owned();
                assert_eq!(version.len(), 24, "an acknowledged write has a version");
                let mut written = self.written.lock();
                let written = written.get_mut(&key).unwrap();
                written.acknowledged = Some(number);
                written.version = version.max(std::mem::take(&mut written.version));
                written.indeterminate.remove(&number);
                self.acknowledged.fetch_add(1, Relaxed);
            } else {
                self.refused.fetch_add(1, Relaxed);
            }
            sleep(WRITE_INTERVAL).await;
        }
    }

    /// Reads random keys until stopped, and asserts that no value is stale by more than one lease.
    async fn run_reader(self: Arc<Self>, mut rng: Rng) {
        while !self.is_stopped.load(Relaxed) {
            let key = key(rng.usize(..KEYS));
            let floor = self.written.lock().get(&key).and_then(|written| written.acknowledged);
            sleep(HOT_LEASE).await;
            let (address, Some(floor)) = (rng.choice(&*self.read_addresses.lock()).copied(), floor) else { continue };
            let Some(answer) = try_send(address.unwrap(), get_key(&key)).await else { continue };
            match answer.status {
                200 => {
                    let number: u64 = answer.text().parse().unwrap();
                    let is_new = self.written.lock()[&key].is_valid_read(number, floor);
                    assert!(
                        is_new,
                        "{key}: {number} was read after {floor} was acknowledged: {answer:?} at {address:?}"
                    );
                    self.read.fetch_add(1, Relaxed);
                }
                404 => panic!("{key}: nothing was read after {floor} was acknowledged"),
                _ => {}
            }
        }
    }

    /// Waits until `KEYS` more writes have been acknowledged.
    async fn wait_for_progress(&self) {
        let begin = self.acknowledged.load(Relaxed);
        poll_until(RECOVERY_TIME_MAX, "resuming writes", async || self.acknowledged.load(Relaxed) >= begin + KEYS)
            .await;
    }

    fn refresh_addresses(&self, cluster: &Cluster, paused: Option<usize>) {
        let addresses: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.client_address).collect();
        let readable = addresses.iter().enumerate().filter(|(index, _)| Some(*index) != paused);
        *self.read_addresses.lock() = readable.map(|(_, address)| *address).collect();
        *self.write_addresses.lock() = addresses;
    }
}

struct BehindTorture {
    name: &'static str,
    cluster: Cluster,
    sink: Arc<Sink>,
    clients: Arc<BehindWorkload>,
    /// Whether the cluster uses gossip, which eventually removes a dead node from the view.
    uses_gossip: bool,
    rng: Rng,
    seed: u64,
}

impl BehindTorture {
    async fn start(name: &'static str, sink: Arc<Sink>, gossips: bool, dir: &Path) -> Self {
        let seed = env_number("LARDER_TORTURE_SEED").unwrap_or(1);
        let groups = sink.group(SETTINGS);
        let cluster = if gossips {
            Cluster::with_gossip(NODES, &groups, dir).await
        } else {
            Cluster::with_data(TransportKind::Grpc, NODES, &groups, dir).await
        };
        let clients = Arc::<BehindWorkload>::default();
        clients.refresh_addresses(&cluster, None);
        Self { name, cluster, sink, clients, uses_gossip: gossips, rng: Rng::with_seed(seed), seed }
    }

    fn random_phase_duration(&mut self) -> Duration {
        Duration::from_millis(self.rng.u64(PHASE_MS))
    }

    /// Sets the origin's mode, injects `fault` into the nodes of a random key, and waits for recovery. With
    /// `wait_for_view_change`, the victims stay down until the survivors have removed them from the view.
    async fn run_round(&mut self, fault: NodeFault, mode: SinkMode, wait_for_view_change: bool) {
        self.sink.set_mode(mode);
        // In some rounds, let flushes time out before injecting the fault.
        let hang_time = if mode == SinkMode::Hanging && self.rng.bool() { HARD_TIMEOUT } else { Duration::ZERO };
        sleep(hang_time + self.random_phase_duration()).await;
        let key = key(self.rng.usize(..KEYS));
        let (owner, stand_in) = self.cluster.owner_and_stand_in(&key).await;
        let (mut killed, paused) = fault.victims(owner, stand_in);
        if let Some(paused) = paused {
            self.clients.refresh_addresses(&self.cluster, Some(paused));
            self.cluster[paused].signal(Signal::STOP);
        }
        killed.iter().for_each(|&node| self.cluster[node].kill());
        sleep(self.random_phase_duration()).await;
        let survivors: Vec<usize> = (0..NODES).filter(|node| !killed.contains(node) && Some(*node) != paused).collect();
        if wait_for_view_change && !survivors.is_empty() {
            self.cluster.wait_for_view(&survivors).await;
            // Let the survivors run under the new view.
            sleep(self.random_phase_duration()).await;
        }
        if paused.is_some() {
            // Let the origin apply the paused node's in-flight flushes.
            self.sink.set_mode(SinkMode::Healthy);
            sleep(self.random_phase_duration()).await;
        }
        self.rng.shuffle(&mut killed);
        let mut resume_order: Vec<Option<usize>> = killed.into_iter().map(Some).collect();
        if paused.is_some() {
            resume_order.insert(self.rng.usize(..=resume_order.len()), None);
        }
        for node in resume_order {
            match node {
                Some(node) => self.cluster.restart_unready(node).await,
                None => self.cluster[paused.unwrap()].signal(Signal::CONT),
            }
            sleep(self.random_phase_duration() / 4).await;
            self.clients.refresh_addresses(&self.cluster, paused);
        }
        join_all(self.cluster.nodes.iter().map(|node| node.wait_until_ready())).await;
        if self.uses_gossip {
            self.cluster.wait_for_view(&(0..NODES).collect::<Vec<_>>()).await;
        }
        self.clients.refresh_addresses(&self.cluster, None);
        self.clients.wait_for_progress().await;
    }

    async fn run_rounds(&mut self, rounds: usize, faults: &[NodeFault], modes: &[SinkMode]) {
        let (clients, seed) = (&self.clients, self.seed);
        let mut running = JoinSet::new();
        for number in 0..KEYS {
            running.spawn(clients.clone().run_writer(key(number), Rng::with_seed(seed ^ number as u64)));
        }
        for number in 0..READERS {
            running.spawn(clients.clone().run_reader(Rng::with_seed(!seed ^ number as u64)));
        }
        self.clients.wait_for_progress().await;
        let mut fault_counts: HashMap<NodeFault, usize> = HashMap::new();
        for round in 0..rounds {
            let cycle = round / faults.len();
            let (fault, mode) = (faults[round % faults.len()], modes[(round + cycle) % modes.len()]);
            let started = Instant::now();
            self.run_round(fault, mode, self.uses_gossip && cycle.is_multiple_of(2)).await;
            *fault_counts.entry(fault).or_default() += 1;
            let (name, elapsed) = (self.name, started.elapsed());
            eprintln!("{name}: round {round}, {fault:?} while the origin is {mode:?}, took {elapsed:?}");
            // Propagate the panic of any reader that saw a stale value.
            while let Some(result) = running.try_join_next() {
                result.unwrap();
            }
        }
        self.clients.is_stopped.store(true, Relaxed);
        while let Some(result) = running.join_next().await {
            result.unwrap();
        }
        eprintln!("{} of seed {seed}: {fault_counts:?}", self.name);
    }

    /// Asserts that all acknowledged writes reach the origin, and that every node serves the origin's values.
    async fn verify(self) {
        let Self { name, cluster, sink, clients, seed, .. } = self;
        sink.set_mode(SinkMode::Healthy);
        poll_until(FLUSH_TIME_MAX, "the last flush", async || cluster.metric("larder_write_behind_pending").await == 0)
            .await;
        let (applied, written) = (sink.applied_writes(), std::mem::take(&mut *clients.written.lock()));
        let count = |counter: &AtomicUsize| counter.load(Relaxed);
        let (acknowledged, refused, read) =
            (count(&clients.acknowledged), count(&clients.refused), count(&clients.read));
        let applied_count = applied.len();
        let mut reached: HashMap<String, String> = HashMap::new();
        let mut applied_acknowledged = HashSet::new();
        for change in applied {
            let number = change.value.as_deref().unwrap().parse().unwrap();
            if written[&change.key].was_acknowledged(number) {
                applied_acknowledged.insert((change.key.clone(), number));
            }
            let newest = reached.entry(change.key).or_default();
            *newest = change.version.max(std::mem::take(newest));
        }
        let is_lost = |(key, writes): &(&String, &KeyWrites)| {
            writes.acknowledged.is_some() && reached.get(*key).is_none_or(|applied| *applied < writes.version)
        };
        let lost: Vec<_> = written.iter().filter(is_lost).map(|(key, writes)| (key, &writes.version)).collect();
        eprintln!(
            "{name} of seed {seed}: {acknowledged} writes acknowledged, {} of them flushed individually, {} lost, {refused} not acknowledged; \
             {applied_count} applied by the origin, {} rejected by it; {read} read",
            applied_acknowledged.len(),
            lost.len(),
            sink.fenced_writes(),
        );
        assert!(lost.is_empty(), "acknowledged and lost, of seed {seed}: {lost:?}");
        sink.assert_in_order();
        assert!(applied_acknowledged.len() < acknowledged, "writes to a key should be coalesced");
        assert_eq!(cluster.metric("larder_dead_letters_total").await, 0);
        for (key, writes) in &written {
            let Some(acknowledged) = writes.acknowledged else { continue };
            for node in &cluster.nodes {
                // Writes from disconnected clients may still be in flight.
                let agrees = async {
                    loop {
                        let (answer, row) = (node.send(get_key(key)).await, sink.row(key));
                        if answer.status < 500 {
                            let answered = Some(answer.text());
                            for (source, number) in
                                [("the origin has", row.as_deref()), ("the node returned", answered)]
                            {
                                let number: u64 = number.unwrap().parse().unwrap();
                                assert!(
                                    writes.is_valid_read(number, acknowledged),
                                    "{key}: {source} {number}, and {acknowledged} was acknowledged"
                                );
                            }
                            if answered == row.as_deref() {
                                return;
                            }
                        }
                        sleep(POLL_INTERVAL).await;
                    }
                };
                within(FLUSH_TIME_MAX, "converging with the origin", agrees).await;
            }
        }
    }
}

#[tokio::test]
async fn static_cluster_loses_and_reorders_no_writes_under_kills() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start().await);
    let mut torture = BehindTorture::start("listed, any origin", sink, false, dir.path()).await;
    torture.run_rounds(rounds(), &KILL_FAULTS, &NON_HANGING_MODES).await;
    torture.verify().await;
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn static_cluster_with_fencing_loses_no_writes_under_kills_and_pauses() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start_with_fencing().await);
    let mut torture = BehindTorture::start("listed, fencing origin", sink, false, dir.path()).await;
    torture.run_rounds(rounds(), &FAULTS, &ORIGIN_MODES).await;
    torture.verify().await;
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn gossip_cluster_with_fencing_loses_no_writes_under_kills_and_pauses() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start_with_fencing().await);
    let mut torture = BehindTorture::start("gossiping, fencing origin", sink, true, dir.path()).await;
    torture.run_rounds(rounds().div_ceil(GOSSIP_ROUNDS_DIVISOR), &FAULTS, &ORIGIN_MODES).await;
    torture.verify().await;
}
