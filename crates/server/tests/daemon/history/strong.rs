//! Strong groups must stay linearizable under node and registry faults.
//!
//! The groups write through to an origin with fencing, because a node that is paused mid-write may resume long after
//! its keys have moved (see `docs/concepts/consistency.md`).

use std::{net::SocketAddr, time::Duration};

use fastrand::Rng;
use larder_sim::check::{Allowances, linearizability};
use larder_testkit::{
    http::client::within,
    proxy::{Mode, Proxy},
    servers::{ConsulServer, EtcdServer},
};
use rustix::process::Signal;
use tokio::{
    net::TcpListener,
    time::{Instant, sleep},
};

use super::{
    clients::{ClientAction, ClientPool, ClientSpec},
    ledger::Ledger,
    record::History,
    torture::{LEAVE_TIME_MAX, REQUESTS_BETWEEN_FAULTS, keys, seed, test_deadline},
};
use crate::{
    churn::fleet::Fleet,
    gossip::wait_for_members,
    process::Daemon,
    registries::{LEASE_TTL, Registry, by_each_registry, start_at},
    support::gossip_relays::GossipRelays,
};

/// Few enough keys that each gets the traffic needed to expose reordering.
const KEYS_LEN: usize = 12;

/// The number of node and registry fault kinds that the test cycles through.
const FAULT_KINDS: usize = 5;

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

async fn history_is_linearizable_under_node_and_registry_faults(mut registry: impl Registry) {
    let ledger = Ledger::start(seed()).await;
    let mut fleet = Fleet::start_with_registry(registry.discovery_settings(), &["a", "b", "c"], &groups(&ledger)).await;
    let (clients, deadline, mut rng) = (start_clients(fleet.addresses()), test_deadline(), Rng::with_seed(seed()));
    clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
    let mut kinds: Vec<usize> = (0..FAULT_KINDS).collect();
    rng.shuffle(&mut kinds);
    for kind in kinds.into_iter().cycle() {
        let name = *rng.choice(&["a", "b", "c"]).unwrap();
        match kind {
            0 => {
                fleet.get(name).signal(Signal::STOP);
                // Pause for between half a lease, which goes unnoticed, and four leases, by which time the node's keys
                // have moved.
                sleep(LEASE_TTL.mul_f64(0.5 + 3.5 * rng.f64())).await;
                fleet.get(name).signal(Signal::CONT);
            }
            1 => {
                fleet.remove(name).kill();
                clients.set_nodes(fleet.addresses());
                fleet.wait_for_view().await;
                fleet.add(name).await;
            }
            2 => {
                fleet.add("d").await;
                clients.set_nodes(fleet.addresses());
                clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
                let drained = fleet.remove("d");
                clients.set_nodes(fleet.addresses());
                drained.signal(Signal::TERM);
                assert_eq!(within(LEAVE_TIME_MAX, "shutdown", drained.exit_code()).await, Some(0));
            }
            3 => {
                registry.pause();
                // Pause for longer than a proof is valid.
                sleep(LEASE_TTL.mul_f64(1.0 + rng.f64())).await;
                registry.resume();
            }
            _ => {
                registry.kill();
                sleep(LEASE_TTL.mul_f64(rng.f64())).await;
                registry.restart();
            }
        }
        fleet.wait_for_view().await;
        clients.set_nodes(fleet.addresses());
        clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
        if Instant::now() > deadline {
            break;
        }
    }
    assert_linearizable(&*clients.finish().await);
}

/// Clients can reach a node that is partitioned from its peers and the registry.
async fn partitioned_node_serves_no_stale_values<R: Registry>(registry: R) {
    let ledger = Ledger::start(seed()).await;
    let hosts = GossipRelays::start(3).await;
    let (mut nodes, mut proxies) = (Vec::new(), Vec::new());
    for (index, name) in ["a", "b", "c"].into_iter().enumerate() {
        let (advertised, real) = (hosts.advertised(index).ip(), hosts.bind_address(index).ip());
        let listener = TcpListener::bind((advertised, 0)).await.unwrap();
        let peer = SocketAddr::new(real, listener.local_addr().unwrap().port());
        let listeners = format!("advertise = \"{advertised}\"\nlisten = \"{real}:0\"\npeer = \"{peer}\"");
        let to_registry = Proxy::before(registry.address()).await;
        let cluster = R::discovery_settings_at(&format!("http://{}", to_registry.address));
        proxies.push([Proxy::at(listener, peer), to_registry]);
        nodes.push(start_at(&listeners, name, LEASE_TTL, &cluster, &groups(&ledger)).await);
    }
    let all: Vec<&Daemon> = nodes.iter().collect();
    wait_for_members(&all, &["a", "b", "c"]).await;
    let addresses = ["a", "b", "c"].iter().zip(&nodes).map(|(name, node)| ((*name).to_owned(), node.client_address));
    let (clients, deadline, mut rng) = (start_clients(addresses.collect()), test_deadline(), Rng::with_seed(seed()));
    clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
    loop {
        let partitioned = rng.choice(&proxies).unwrap();
        partitioned.iter().for_each(|proxy| proxy.set(Mode::Stall));
        // Wait until the other nodes have taken over its keys and written to them.
        sleep(4 * LEASE_TTL).await;
        clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
        partitioned.iter().for_each(|proxy| proxy.set(Mode::Pass));
        wait_for_members(&all, &["a", "b", "c"]).await;
        clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
        if Instant::now() > deadline {
            break;
        }
    }
    assert_linearizable(&*clients.finish().await);
}

/// Starts readers, writers and compare-and-set clients.
fn start_clients(addresses: Vec<(String, SocketAddr)>) -> ClientPool {
    let mut clients = ClientPool::new(addresses, seed());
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
