//! Strong groups must stay linearizable under node and registry faults.
//!
//! The groups write through to an origin with fencing, because a node that is paused mid-write may resume long after
//! its keys have moved (see `docs/concepts/consistency.md`).

use std::time::Duration;

use fastrand::Rng;
use larder_sim::check::{Allowances, linearizability};
use larder_testkit::{
    proxy::Mode,
    servers::{ConsulServer, EtcdServer},
};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::{
    clients::{ClientAction, ClientSpec, RecordingClients},
    ledger::Ledger,
    record::History,
    torture::{REQUESTS_BETWEEN_FAULTS, keys, seed, test_deadline},
};
use crate::{
    cluster::Cluster,
    gossip::{CONVERGENCE_TIMEOUT, NAMES},
    registries::{LEASE_TTL, Registry, by_each_registry, start, start_proxied},
    support::gossip_relays::GossipRelays,
};

/// Few enough keys that each gets the traffic needed to expose reordering.
const KEYS_LEN: usize = 12;

/// The number of node and registry fault kinds that the test cycles through.
const FAULT_KINDS: usize = 5;

/// How long a node may take to leave.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(15);

/// The minimum number of acknowledged writes for a test to be meaningful.
const WRITES_MIN: usize = 100;

by_each_registry!(history_is_linearizable_under_node_and_registry_faults, partitioned_node_serves_no_stale_values);

fn groups(ledger: &Ledger) -> String {
    format!(
        "[groups.strong]\nconsistency = \"strong\"\nwrite = \"through\"\n\
         [groups.strong.origin]\nkind = \"http\"\nurl = \"{}\"\n",
        ledger.url()
    )
}

async fn history_is_linearizable_under_node_and_registry_faults<R: Registry>(mut registry: R) {
    let ledger = Ledger::start(seed()).await;
    let discovery = registry.discovery_settings();
    let groups = groups(&ledger);
    let join = async |name| start(name, &discovery, &groups).await;
    let mut cluster = Cluster::of([join("a").await, join("b").await, join("c").await]);
    cluster.settle().await;
    let (clients, deadline, mut rng) = (start_clients(&cluster), test_deadline(), Rng::with_seed(seed()));
    clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
    let mut kinds: Vec<usize> = (0..FAULT_KINDS).collect();
    rng.shuffle(&mut kinds);
    // For a while after an outage, the nodes remove no member that the registry omits.
    let mut recovered_by = Instant::now();
    for kind in kinds.into_iter().cycle() {
        let index = rng.usize(..NAMES.len());
        match kind {
            0 => {
                cluster[index].signal(Signal::STOP);
                // Pause for between half a lease, which goes unnoticed, and four leases, by which time the node's keys
                // have moved.
                sleep(LEASE_TTL.mul_f64(0.5 + 3.5 * rng.f64())).await;
                cluster[index].signal(Signal::CONT);
            }
            1 => {
                cluster.kill(index);
                let timeout = CONVERGENCE_TIMEOUT.max(recovered_by - Instant::now());
                cluster.wait_for_view_within(timeout, &[(index + 1) % 3, (index + 2) % 3]).await;
                cluster.restart(index).await;
            }
            2 => {
                cluster.adopt(3, join("d").await);
                cluster.wait_for_view(&[0, 1, 2, 3]).await;
                clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
                cluster.balancer.remove(3);
                cluster.stop(3, LEAVE_TIME_MAX).await;
            }
            3 => {
                registry.pause();
                // Pause for longer than a proof is valid.
                sleep(LEASE_TTL.mul_f64(1.0 + rng.f64())).await;
                registry.resume();
                recovered_by = Instant::now() + R::RECOVERY_TIME_MAX;
            }
            _ => {
                registry.kill();
                sleep(LEASE_TTL.mul_f64(rng.f64())).await;
                registry.restart();
                recovered_by = Instant::now() + R::RECOVERY_TIME_MAX;
            }
        }
        cluster.wait_for_view(&[0, 1, 2]).await;
        clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
        if Instant::now() > deadline {
            break;
        }
    }
    assert_linearizable(&*clients.finish().await);
}

/// Clients can reach a node that is partitioned from its peers and the registry.
async fn partitioned_node_serves_no_stale_values(registry: impl Registry) {
    let ledger = Ledger::start(seed()).await;
    let hosts = GossipRelays::start(3).await;
    let (mut nodes, mut proxies) = (Vec::new(), Vec::new());
    for index in 0..NAMES.len() {
        let (node, its_proxies) = start_proxied(&registry, &hosts, index, &groups(&ledger), &[]).await;
        nodes.push(node);
        proxies.push(its_proxies);
    }
    let cluster = Cluster::of(nodes);
    cluster.wait_for_view(&[0, 1, 2]).await;
    let (clients, deadline, mut rng) = (start_clients(&cluster), test_deadline(), Rng::with_seed(seed()));
    clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
    loop {
        let partitioned = rng.choice(&proxies).unwrap();
        partitioned.iter().for_each(|proxy| proxy.set(Mode::Stall));
        // Wait until the other nodes have taken over its keys and written to them.
        sleep(4 * LEASE_TTL).await;
        clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
        partitioned.iter().for_each(|proxy| proxy.set(Mode::Pass));
        cluster.wait_for_view(&[0, 1, 2]).await;
        clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
        if Instant::now() > deadline {
            break;
        }
    }
    assert_linearizable(&*clients.finish().await);
}

/// Starts readers, writers and compare-and-set clients.
fn start_clients(cluster: &Cluster) -> RecordingClients {
    let mut clients = RecordingClients::new(cluster, seed());
    for (action, per_node, pause_ms) in
        [(ClientAction::Get, 2, 20), (ClientAction::Write, 1, 60), (ClientAction::CompareAndSet, 1, 60)]
    {
        let (keys, pause) = (keys("strong", KEYS_LEN), Duration::from_millis(pause_ms));
        clients.spawn(&ClientSpec { group: "strong", keys, per_node, action, pause, padding: 0 });
    }
    clients
}

#[track_caller]
fn assert_linearizable(history: &History) {
    let mut writes = 0;
    let mut violations = Vec::new();
    let allowances = Allowances { has_origin: true, ..Allowances::default() };
    for operations in history.by_key().into_values() {
        writes += operations.iter().filter(|operation| operation.is_acknowledged()).count();
        violations.extend(linearizability::check(&operations, &allowances).err().map(|it| it.report(&operations)));
    }
    eprintln!("{} requests; {writes} writes done; {} keys wrong", history.len(), violations.len());
    assert!(violations.is_empty(), "seed {}:\n{}", seed(), violations.join("\n"));
    assert!(writes > WRITES_MIN, "{writes} writes");
}
