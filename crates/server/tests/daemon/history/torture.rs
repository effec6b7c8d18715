//! Runs readers and writers at every node while nodes pause, join, leave and crash, and links fail.
//!
//! The workload mixes hot keys with leased copies, cold keys, keys that exceed their group's capacity, compare-and-set
//! keys, and keys that change at the origin. An origin change counts as acknowledged once its key is invalidated.
//!
//! `LARDER_TORTURE_SECONDS` sets the minimum duration of each test, and `LARDER_TORTURE_SEED` the random seed.

use std::{sync::Arc, time::Duration};

use fastrand::Rng;
use futures_util::future::join_all;
use larder_sim::check::{Allowances, OpKind, Operation, Outcome, Period, freshness, linearizability};
use larder_testkit::{
    daemon::Daemon,
    env::env_number,
    proxy::{Mode, Proxy},
};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::{
    clients::{ClientAction, ClientSpec, RecordingClients},
    ledger::Ledger,
    record::History,
};
use crate::{
    cluster::Cluster,
    gossip::{CONVERGENCE_TIMEOUT, NAMES, join_with, start, start_three_nodes},
    support::gossip_relays::GossipRelays,
};

const DEFAULT_DURATION_SECS: u64 = 5;

/// The default `hot_lease`, which all groups here use.
const HOT_LEASE: Duration = Duration::from_secs(1);

/// The minimum number of requests between two faults, and per test.
pub(super) const REQUESTS_BETWEEN_FAULTS: usize = 500;

/// The maximum duration of a link fault. Long enough for a peer to be considered unreachable.
const LINK_FAULT_TIME_MAX: Duration = Duration::from_secs(2);

const ALWAYS: Period = Duration::ZERO..Duration::MAX;

pub(crate) fn seed() -> u64 {
    env_number("LARDER_TORTURE_SEED").unwrap_or(1)
}

/// Returns the time at which a test that starts now should stop.
pub(super) fn test_deadline() -> Instant {
    Instant::now() + Duration::from_secs(env_number("LARDER_TORTURE_SECONDS").unwrap_or(DEFAULT_DURATION_SECS))
}

fn groups(ledger: &Ledger) -> String {
    let url = ledger.url();
    format!(
        "[groups.plain]\n[groups.small]\ncapacity = \"64KiB\"\n[groups.users]\n[groups.users.origin]\nkind = \"http\"\nurl = \"{url}\"\n"
    )
}

pub(crate) fn keys(kind: &str, len: usize) -> Vec<Arc<str>> {
    (0..len).map(|number| format!("{kind}-{number}").into()).collect()
}

/// Starts readers and writers for every kind of key.
fn start_clients(cluster: &Cluster, ledger: &Arc<Ledger>) -> RecordingClients {
    let mut clients = RecordingClients::new(cluster, seed());
    let (hot, cold, small) = (keys("hot", 8), keys("cold", 300), keys("small", 400));
    let (count, users) = (keys("count", 3), keys("users", 24));
    for key in &users {
        let id = ledger.change(key);
        let (began, ended) = (Duration::ZERO, Duration::ZERO);
        let (op, outcome) = (OpKind::Put(id), Outcome::Acknowledged(Some(id.into())));
        let (node, summary) = (String::new(), "initial value".to_owned());
        clients.history().add(key, Operation { node, op, began, ended, outcome, summary });
    }
    let specs = [
        ("plain", hot.clone(), 3, ClientAction::Get, 5, 0),
        ("plain", hot, 1, ClientAction::Write, 100, 0),
        ("plain", cold.clone(), 1, ClientAction::Get, 10, 0),
        ("plain", cold, 1, ClientAction::Write, 20, 0),
        ("small", small.clone(), 1, ClientAction::Get, 10, 0),
        ("small", small, 1, ClientAction::Write, 10, 1_000),
        ("plain", count, 2, ClientAction::CompareAndSet, 30, 0),
        ("users", users[..4].to_vec(), 2, ClientAction::Get, 5, 0),
        ("users", users.clone(), 1, ClientAction::Get, 10, 0),
        ("users", users, 1, ClientAction::ChangeOrigin(ledger.clone()), 50, 0),
    ];
    for (group, keys, per_node, action, pause_ms, padding) in specs {
        clients.spawn(&ClientSpec { group, keys, per_node, action, pause: Duration::from_millis(pause_ms), padding });
    }
    clients
}

/// When the `plain` group may lose values, and when reads of the `users` group may be stale by a lease.
#[derive(Default)]
struct Faults {
    losses: Option<Period>,
    outages: Option<Period>,
}

/// Checks the history against the guarantees. Keys of the `small` group may be evicted at any time.
#[track_caller]
fn assert_fresh(history: &History, faults: &Faults) {
    let mut violations = Vec::new();
    for (key, mut operations) in history.by_key() {
        let mut allowances = Allowances::default();
        match key.split('-').next() {
            Some("users") => {
                use_origin_order(&mut operations);
                allowances.staleness.extend(faults.outages.clone().map(|period| (period, HOT_LEASE)));
            }
            Some("small") => allowances.losses.push(ALWAYS),
            _ => allowances.losses.extend(faults.losses.clone()),
        }
        let violation = freshness::check(&operations, &allowances).err();
        violations.extend(violation.map(|it| format!("{key}: {}", it.report(&operations))));
    }
    let count_where = |predicate: fn(&Operation) -> bool| {
        history.by_key().values().flatten().filter(|operation| predicate(operation)).count()
    };
    let (reads, writes) =
        (count_where(|it| matches!(it.outcome, Outcome::Found(..))), count_where(Operation::is_acknowledged));
    eprintln!("{} requests; {reads} values read, {writes} writes done; {} wrong", history.len(), violations.len());
    let count = violations.len();
    violations.truncate(3);
    assert!(violations.is_empty(), "{count} keys, seed {}:\n{}", seed(), violations.join("\n"));
    assert!(reads > REQUESTS_BETWEEN_FAULTS && writes > REQUESTS_BETWEEN_FAULTS / 10, "{reads} reads, {writes} writes");
}

/// Replaces the versions of reads, which only give the load order, with the origin's change order.
fn use_origin_order(operations: &mut [Operation]) {
    for operation in operations {
        if let Outcome::Found(id, version) = &mut operation.outcome {
            *version = (*id).into();
        }
    }
}

/// Returns the number of gets that a node served from hot copies.
async fn hot_hits(node: &Daemon, group: &str) -> u64 {
    let metrics = node.get_admin("/metrics").await;
    metrics.sample(&format!("larder_hits_total{{group=\"{group}\",tier=\"hot\"}}")).try_into().unwrap()
}

#[tokio::test]
#[ignore = "needs an idle machine, minutes"]
async fn no_stale_reads_without_faults() {
    let ledger = Arc::new(Ledger::start(seed()).await);
    let cluster = Cluster::of(start_three_nodes(&groups(&ledger)).await);
    let (clients, deadline) = (start_clients(&cluster, &ledger), test_deadline());
    while Instant::now() < deadline {
        clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
    }
    let history = clients.finish().await;
    assert_fresh(&history, &Faults::default());
    for (key, operations) in history.by_key() {
        if key.starts_with("count") || key.starts_with("hot") {
            linearizability::check(&operations, &Allowances::default())
                .unwrap_or_else(|it| panic!("{key}: {}", it.report(&operations)));
        }
    }
    for node in cluster.iter() {
        for group in ["plain", "users"] {
            assert!(hot_hits(node, group).await > 0, "{group}: no hot copies were used");
        }
    }
}

#[tokio::test]
#[ignore = "needs an idle machine, minutes"]
async fn no_stale_reads_when_a_node_pauses_for_three_leases() {
    let ledger = Arc::new(Ledger::start(seed()).await);
    let cluster = Cluster::of(start_three_nodes(&groups(&ledger)).await);
    let (clients, deadline, mut rng) = (start_clients(&cluster, &ledger), test_deadline(), Rng::with_seed(seed()));
    clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
    let from = clients.history().now();
    loop {
        let paused = rng.choice(&cluster.nodes).unwrap();
        paused.signal(Signal::STOP);
        // The duration of the simulated pause.
        sleep(3 * HOT_LEASE).await;
        paused.signal(Signal::CONT);
        cluster.wait_for_view(&[0, 1, 2]).await;
        clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
        if Instant::now() > deadline {
            break;
        }
    }
    let until = clients.history().now();
    let history = clients.finish().await;
    // The paused node may have been removed from the view, losing its entries, and stand-ins served its keys meanwhile.
    assert_fresh(&history, &Faults { losses: Some(ALWAYS), outages: Some(from..until) });
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn no_stale_reads_when_nodes_join_drain_and_crash() {
    let ledger = Arc::new(Ledger::start(seed()).await);
    let mut cluster = Cluster::of(start_three_nodes(&groups(&ledger)).await);
    let (clients, deadline) = (start_clients(&cluster, &ledger), test_deadline());
    let serve_with = async |cluster: &Cluster, indices: &[usize]| {
        cluster.wait_for_view(indices).await;
        clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
    };
    serve_with(&cluster, &[0, 1, 2]).await;
    let from = clients.history().now();
    loop {
        let joined = join_with("d", &[&cluster[0]], &groups(&ledger)).await;
        cluster.adopt(3, joined);
        serve_with(&cluster, &[0, 1, 2, 3]).await;
        cluster.kill(2);
        serve_with(&cluster, &[0, 1, 3]).await;
        cluster.restart(2).await;
        serve_with(&cluster, &[0, 1, 2, 3]).await;
        cluster.balancer.remove(3);
        cluster.stop(3, CONVERGENCE_TIMEOUT).await;
        serve_with(&cluster, &[0, 1, 2]).await;
        if Instant::now() > deadline {
            break;
        }
    }
    let until = clients.history().now();
    let history = clients.finish().await;
    assert_fresh(&history, &Faults { losses: Some(ALWAYS), outages: Some(from..until) });
}

/// Starts three nodes, each behind a proxy.
async fn start_proxied_nodes(groups: &str) -> (Cluster, Vec<Proxy>) {
    let relays = GossipRelays::start(3).await;
    let (mut nodes, mut proxies) = (Vec::new(), Vec::new());
    for (index, name) in NAMES.into_iter().enumerate() {
        let (node, proxy) = relays.proxied_listeners(index).await;
        proxies.push(proxy);
        nodes.push(start(name, &node, &relays.bind_address(index).to_string(), &[relays.advertised(0)], groups).await);
    }
    let mut cluster = Cluster::of(nodes);
    cluster.relays = Some(relays);
    cluster.wait_for_view(&[0, 1, 2]).await;
    (cluster, proxies)
}

/// The view doesn't change, because gossip bypasses the proxies.
#[tokio::test]
#[ignore = "needs an idle machine, minutes"]
async fn no_stale_reads_when_links_stall_drop_data_or_break() {
    let ledger = Arc::new(Ledger::start(seed()).await);
    let (cluster, proxies) = start_proxied_nodes(&groups(&ledger)).await;
    let view_changes = async || join_all(cluster.iter().map(|node| node.metric("larder_view_changes_total"))).await;
    let before = view_changes().await;
    let (clients, deadline, mut rng) = (start_clients(&cluster, &ledger), test_deadline(), Rng::with_seed(seed()));
    clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS).await;
    while Instant::now() < deadline {
        let proxy = rng.choice(&proxies).unwrap();
        match rng.u8(..6) {
            0 => proxy.cut().await,
            1 => proxy.set(Mode::Stall),
            2 => proxy.set(Mode::Swallow),
            3 => proxy.set(Mode::Delay(Duration::from_millis(rng.u64(..50)))),
            4 => proxy.set(Mode::Reset(rng.usize(..20_000))),
            _ => proxy.set(Mode::Truncate(rng.usize(..20_000))),
        }
        // Let the fault last for a random time.
        sleep(LINK_FAULT_TIME_MAX.mul_f64(rng.f64())).await;
        proxy.set(Mode::Pass);
        clients.wait_for_requests(REQUESTS_BETWEEN_FAULTS / 5).await;
    }
    let history = clients.finish().await;
    assert_fresh(&history, &Faults { losses: None, outages: Some(ALWAYS) });
    assert_eq!(view_changes().await, before);
}
