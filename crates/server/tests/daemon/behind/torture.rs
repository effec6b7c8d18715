//! Write-behind torture test. Clients read and write at every node while owners, stand-ins or all nodes are killed,
//! restarted or paused, and the origin is slow, fails or hangs.
//!
//! No acknowledged write may be lost, no read may be stale, and each key's writes must reach the origin in order. At an
//! origin without fencing, order is only guaranteed if no node is paused and no flush times out.
//!
//! `LARDER_TORTURE_ROUNDS` sets the number of faults per test, and `LARDER_TORTURE_SEED` the random seed.

use std::{ops::Range, path::Path, sync::Arc, time::Duration};

use fastrand::Rng;
use futures_util::future::join_all;
use larder_sim::check::{Allowances, OpKind, Operation, Outcome, Period, Version, freshness};
use larder_testkit::{
    env::env_number,
    http::client::{GROUP, get_key},
    poll::poll_until,
};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{Cluster, TransportKind},
    gossip::NAMES,
    history::{
        clients::{ClientAction, ClientSpec, RecordingClients},
        torture::{keys, seed},
    },
    support::sink::{AppliedWrite, Sink, SinkMode},
};

const DEFAULT_ROUNDS: usize = 3;

/// Gossip clusters run fewer rounds by this factor, because their rounds wait for view changes.
const GOSSIP_ROUNDS_DIVISOR: usize = 2;

const NODES: usize = 3;
const KEYS: usize = 24;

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

struct BehindTorture {
    name: &'static str,
    cluster: Cluster,
    sink: Arc<Sink>,
    clients: RecordingClients,
    /// Each node that was paused, and the time until it had caught up. Its own gets are not checked meanwhile.
    pauses: Vec<(&'static str, Period)>,
    /// Whether the cluster uses gossip, which eventually removes a dead node from the view.
    uses_gossip: bool,
    rng: Rng,
}

impl BehindTorture {
    async fn start(name: &'static str, sink: Arc<Sink>, uses_gossip: bool, dir: &Path) -> Self {
        let groups = sink.group(SETTINGS);
        let cluster = if uses_gossip {
            Cluster::with_gossip(NODES, &groups, dir).await
        } else {
            Cluster::with_data(TransportKind::Grpc, NODES, &groups, dir).await
        };
        let mut clients = RecordingClients::new(&cluster, seed());
        // Each key gets tens of writes per second. None is a delete, which could explain a lost value.
        for (action, per_node, pause_ms) in [(ClientAction::Put, KEYS / NODES, 40), (ClientAction::Get, 3, 400)] {
            let (keys, pause) = (keys("k", KEYS), Duration::from_millis(pause_ms));
            clients.spawn(&ClientSpec { group: GROUP, keys, per_node, action, pause, padding: 0 });
        }
        Self { name, cluster, sink, clients, pauses: Vec::new(), uses_gossip, rng: Rng::with_seed(seed()) }
    }

    /// Waits until `KEYS` more writes have been acknowledged.
    async fn wait_for_progress(&self) {
        let (history, from) = (self.clients.history(), self.clients.history().len());
        poll_until(RECOVERY_TIME_MAX, "resuming writes", async || history.acknowledged_since(from) >= KEYS).await;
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
        let key = self.rng.choice(keys("k", KEYS)).unwrap();
        let (owner, stand_in) = self.cluster.owner_and_stand_in(&key).await;
        let (mut killed, paused) = fault.victims(owner, stand_in);
        let began = self.clients.history().now();
        if let Some(paused) = paused {
            self.cluster[paused].signal(Signal::STOP);
        }
        // The killed nodes stay in the balancer, so their clients return before they are ready again.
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
            if let Some(node) = node {
                self.cluster.balancer.add(node, &self.cluster[node]);
            }
        }
        join_all(self.cluster.nodes.iter().map(|node| node.wait_until_ready())).await;
        if self.uses_gossip {
            self.cluster.wait_for_view(&(0..NODES).collect::<Vec<_>>()).await;
        }
        self.pauses.extend(paused.map(|index| (NAMES[index], began..self.clients.history().now())));
        self.wait_for_progress().await;
    }

    async fn run_rounds(&mut self, rounds: usize, faults: &[NodeFault], modes: &[SinkMode]) {
        self.wait_for_progress().await;
        for round in 0..rounds {
            let cycle = round / faults.len();
            let (fault, mode) = (faults[round % faults.len()], modes[(round + cycle) % modes.len()]);
            let started = Instant::now();
            self.run_round(fault, mode, self.uses_gossip && cycle.is_multiple_of(2)).await;
            let (name, elapsed) = (self.name, started.elapsed());
            eprintln!("{name}: round {round}, {fault:?} while the origin is {mode:?}, took {elapsed:?}");
        }
    }

    /// Asserts that no read was stale by more than a lease, that the origin has every acknowledged write, and that
    /// every node serves the origin's values.
    async fn verify(self) {
        let Self { name, cluster, sink, clients, pauses, .. } = self;
        let history = clients.finish().await;
        let staleness = vec![(Duration::ZERO..history.now(), HOT_LEASE)];
        let allowances = Allowances { staleness, has_origin: true, ..Allowances::default() };
        sink.set_mode(SinkMode::Healthy);
        poll_until(FLUSH_TIME_MAX, "the last flush", async || cluster.metric("larder_write_behind_pending").await == 0)
            .await;
        let (applied, acknowledged, fenced) =
            (sink.applied_writes(), history.acknowledged_since(0), sink.fenced_writes());
        eprintln!(
            "{name}: {acknowledged} writes acknowledged; the origin applied {}, rejected {fenced}",
            applied.len()
        );
        let was_paused =
            |it: &Operation| pauses.iter().any(|(node, time)| it.node == *node && time.contains(&it.began));
        for (key, mut operations) in history.by_key() {
            operations.retain(|it| it.op != OpKind::Get || !was_paused(it));
            let row = read_of_row(applied.iter().rfind(|write| write.key == *key), history.now());
            // The check below lets a write of unknown outcome apply late, which could hide the loss of a newer one.
            for operation in &operations {
                if let Outcome::Acknowledged(version) = operation.outcome {
                    let is_reached = matches!(row.outcome, Outcome::Found(_, last) if version.unwrap() <= last);
                    assert!(is_reached, "{key}, seed {}: the origin lacks {}", seed(), operation.summary);
                }
            }
            operations.push(row);
            if let Err(violation) = freshness::check(&operations, &allowances) {
                panic!("{key}, seed {}: {}", seed(), violation.report(&operations));
            }
            for node in cluster.iter() {
                // Writes from disconnected clients may still be in flight.
                poll_until(FLUSH_TIME_MAX, "converging with the origin", async || {
                    let response = node.send(get_key(&*key)).await;
                    let is_served = response.status < 500;
                    is_served && (response.status == 200).then(|| response.text()) == sink.row(&key).as_deref()
                })
                .await;
            }
        }
        sink.assert_in_order();
        assert!(applied.len() < acknowledged, "writes to a key should be coalesced");
        assert_eq!(cluster.metric("larder_dead_letters_total").await, 0);
    }
}

/// Presents the origin's last write of a key as a read, which the checker then compares with the acknowledged writes.
fn read_of_row(last: Option<&AppliedWrite>, now: Duration) -> Operation {
    let outcome = last.map_or(Outcome::NotFound, |AppliedWrite { value, version, .. }| {
        Outcome::Found(value.as_ref().unwrap().trim().parse().unwrap(), Version::from_str_radix(version, 16).unwrap())
    });
    Operation { node: "origin".into(), op: OpKind::Get, began: now, ended: now, outcome, summary: "final row".into() }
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
#[ignore = "needs an idle machine, minutes"]
async fn gossip_cluster_with_fencing_loses_no_writes_under_kills_and_pauses() {
    let (dir, sink) = (tempfile::tempdir().unwrap(), Sink::start_with_fencing().await);
    let mut torture = BehindTorture::start("gossiping, fencing origin", sink, true, dir.path()).await;
    torture.run_rounds(rounds().div_ceil(GOSSIP_ROUNDS_DIVISOR), &FAULTS, &ORIGIN_MODES).await;
    torture.verify().await;
}
