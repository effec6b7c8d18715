//! Cluster locks across owner crashes, partitions, full restarts and handoffs. A lock must not be granted again before
//! it expires, and must become available afterwards.
//!
//! When the previous grants are unknown, that takes a minute. Only `cargo xtask torture outages` runs the tests that wait
//! that long. The core's `in_process/locks.rs` checks the same waits with paused time.

use std::{future::Future, time::Duration};

use futures_util::future::join_all;
use larder_testkit::{
    daemon::Daemon,
    http::client::{get, within},
    poll::{POLL_INTERVAL, poll_until},
    proxy::{Mode, Proxy},
    servers::{ConsulServer, EtcdServer},
};
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{Cluster, TransportKind},
    gossip::{gossip_config, join_with, start_first_node, wait_for_members},
    locks::services::{acquire_request, parse_grant, release_request, renew_request, wait_until_granting},
    registries::{Registry, by_each_registry, start_proxied},
    support::gossip_relays::GossipRelays,
};

/// How long a new owner grants no locks if the previous owner did not report its grants.
const QUIET_PERIOD: Duration = Duration::from_secs(60);

/// The quiet period plus one ttl, with slack for a busy machine.
const REGRANT_TIMEOUT: Duration = Duration::from_secs(150);

/// Longer than the gap between two renewals, even on a busy machine.
const TTL: Duration = Duration::from_secs(30);

const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// Enough locks that each of three nodes owns some.
const LOCKS_LEN: usize = 24;

/// A lock that the test has acquired.
pub(crate) struct AcquiredLock {
    name: String,
    token: String,
    fence: u64,
    /// When the last successful acquire or renew request was sent.
    sent_at: Instant,
}

impl AcquiredLock {
    /// Tries to renew the lock and returns the HTTP status.
    pub(crate) async fn renew(&mut self, node: &Daemon) -> u16 {
        let sent_at = Instant::now();
        let response = node.send(renew_request(&self.name, &self.token)).await;
        match response.status {
            200 => self.sent_at = sent_at,
            409 => assert_eq!(response.problem().1, "lock-lost"),
            _ => assert!(response.status == 503 && !response.header("retry-after").is_empty(), "{response:?}"),
        }
        response.status
    }

    /// Retries until a renewal succeeds through each node, which requires their views to agree.
    async fn wait_until_renewed(&mut self, nodes: &[&Daemon]) {
        for node in nodes {
            poll_until(REGRANT_TIMEOUT, "a renewal", async || self.renew(node).await == 200).await;
        }
    }

    /// Waits until each node reports the lock as lost.
    pub(crate) async fn wait_until_lost(&mut self, nodes: &[&Daemon]) {
        for node in nodes {
            poll_until(REGRANT_TIMEOUT, "the loss", async || self.renew(node).await == 409).await;
        }
    }

    /// Asserts that `next` was granted after this lock expired, and with a higher fencing token.
    #[track_caller]
    pub(crate) fn assert_followed_by(&self, next: &Self, ttl: Duration, granted_at: Instant) {
        assert!(
            granted_at >= self.sent_at + ttl,
            "{} has a holder again after {:?}",
            self.name,
            granted_at - self.sent_at
        );
        assert!(next.fence > self.fence, "{}: {} after {}", self.name, next.fence, self.fence);
    }
}

fn names() -> impl Iterator<Item = String> {
    (0..LOCKS_LEN).map(|number| format!("lock/{number}"))
}

/// Acquires a free lock.
pub(crate) async fn acquire(node: &Daemon, name: &str, ttl: Duration) -> AcquiredLock {
    let sent_at = Instant::now();
    let (token, fence) = parse_grant(&node.send(acquire_request(name, ttl, RENEWAL_INTERVAL)).await);
    AcquiredLock { name: name.to_owned(), token, fence, sent_at }
}

/// Retries until the lock is acquired. Returns the lock and the time of the grant.
pub(crate) async fn acquire_with_retry(node: &Daemon, name: &str, ttl: Duration) -> (AcquiredLock, Instant) {
    let acquired = async {
        loop {
            let sent_at = Instant::now();
            let response = node.send(acquire_request(name, ttl, RENEWAL_INTERVAL)).await;
            if response.status == 200 {
                let (token, fence) = parse_grant(&response);
                return (AcquiredLock { name: name.to_owned(), token, fence, sent_at }, Instant::now());
            }
            assert!(matches!(response.status, 409 | 503), "{response:?}");
            sleep(POLL_INTERVAL).await;
        }
    };
    within(REGRANT_TIMEOUT, "a lock", acquired).await
}

/// Acquires all test locks through `node`.
async fn acquire_all(node: &Daemon) -> Vec<AcquiredLock> {
    let names: Vec<String> = names().collect();
    join_all(names.iter().map(|name| acquire(node, name, TTL))).await
}

/// Returns the locks that `node` owns, assuming that all were acquired through another node.
async fn locks_owned_by(node: &Daemon) -> Vec<String> {
    let listing = node.send(get("/v1/locks")).await.json();
    listing["locks"].as_array().unwrap().iter().map(|lock| lock["name"].as_str().unwrap().to_owned()).collect()
}

/// Splits `locks` into those that `node` owns and the rest.
async fn split_by_owner(locks: Vec<AcquiredLock>, node: &Daemon) -> (Vec<AcquiredLock>, Vec<AcquiredLock>) {
    let owned = locks_owned_by(node).await;
    locks.into_iter().partition(|lock| owned.contains(&lock.name))
}

/// Asserts that none of the locks can be acquired through `node`.
async fn assert_none_granted(node: &Daemon, names: impl Iterator<Item = &String>) {
    join_all(names.map(async |name| {
        let response = node.send(acquire_request(name, TTL, Duration::ZERO)).await;
        assert!(matches!(response.status, 409 | 503), "a second holder of {name}: {response:?}");
    }))
    .await;
}

/// Asserts that the node responds with `no-authority`, because it can't know whether the lock is held. Returns the
/// error detail.
async fn assert_no_authority(node: &Daemon, name: &str) -> String {
    let response = node.send(acquire_request(name, TTL, Duration::ZERO)).await;
    assert_eq!(response.problem(), (503, "no-authority".to_owned()), "{name}");
    assert!(!response.header("retry-after").is_empty(), "{response:?}");
    response.json()["detail"].as_str().unwrap().to_owned()
}

/// Runs `work` while periodically renewing `locks` through `node`.
async fn with_renewals<T>(node: &Daemon, locks: &mut [AcquiredLock], work: impl Future<Output = T>) -> T {
    let renewals = async {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            for lock in &mut *locks {
                assert_eq!(lock.renew(node).await, 200, "{}", lock.name);
            }
        }
    };
    tokio::select! {
        () = renewals => unreachable!("the renewal loop never returns"),
        done = work => done,
    }
}

#[tokio::test]
#[ignore = "needs an idle machine, minutes"]
async fn refused_locks_are_reported_until_the_killed_owners_ttl_has_passed() {
    const SHORT_TTL: Duration = Duration::from_secs(10);
    let a = start_first_node("a").await;
    let mut b = join_with("b", &[&a], "").await;
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    let names: Vec<String> = names().collect();
    let locks = join_all(names.iter().map(|name| acquire(&a, name, SHORT_TTL))).await;
    let (lost, _) = split_by_owner(locks, &b).await;
    // Until then, `a` may not have asked `b` for a promise yet.
    poll_until(QUIET_PERIOD, "the first locks' end", async || locks_owned_by(&b).await.is_empty()).await;
    let lock = acquire(&a, &lost[0].name, SHORT_TTL).await;
    b.kill();
    let is_listed = async || {
        let overview = a.get_admin("/v1/overview").await.json();
        overview["problems"].as_array().unwrap().iter().any(|problem| problem["kind"] == "locks")
    };
    poll_until(SHORT_TTL, "the problem", is_listed).await;
    let (next, granted_at) = acquire_with_retry(&a, &lock.name, TTL).await;
    lock.assert_followed_by(&next, SHORT_TTL, granted_at);
    assert!(lock.sent_at.elapsed() < QUIET_PERIOD / 2, "{:?}", lock.sent_at.elapsed());
    poll_until(SHORT_TTL, "the problem's end", async || !is_listed().await).await;
    // A periodic check writes this line, so it can come after the first grant.
    poll_until(SHORT_TTL, "the log line of the end", async || a.stderr().contains("granting locks again")).await;
    let log = a.stderr();
    assert!(log.contains("refusing locks"), "{log}");
}

#[tokio::test]
#[ignore = "run by `cargo xtask torture outages`"]
async fn killed_owners_locks_are_regranted_only_after_expiry() {
    let a = start_first_node("a").await;
    let b = join_with("b", &[&a], "").await;
    let mut c = join_with("c", &[&a], "").await;
    wait_for_members(&[&a, &b, &c], &["a", "b", "c"]).await;
    let (mut lost, mut others) = split_by_owner(acquire_all(&a).await, &c).await;
    assert!(!lost.is_empty() && !others.is_empty());
    c.kill();
    // Check both before and after the crash is detected.
    for wait in [false, true] {
        if wait {
            wait_for_members(&[&a, &b], &["a", "b"]).await;
        }
        for node in [&a, &b] {
            assert_none_granted(node, lost.iter().chain(&others).map(|lock| &lock.name)).await;
        }
    }
    for lock in &mut others {
        assert_eq!(lock.renew(&b).await, 200, "{} is not the killed node's", lock.name);
    }
    for lock in &mut lost {
        assert_eq!(lock.renew(&a).await, 503, "nobody knows whether {} is held", lock.name);
        assert_no_authority(&b, &lock.name).await;
    }
    let next = join_all(lost.iter().map(|lock| acquire_with_retry(&b, &lock.name, TTL)));
    let next = with_renewals(&a, &mut others, next).await;
    for (lock, (mut next, granted_at)) in lost.iter_mut().zip(next) {
        lock.assert_followed_by(&next, TTL, granted_at);
        lock.wait_until_lost(&[&a, &b]).await;
        next.wait_until_renewed(&[&a, &b]).await;
    }
}

#[tokio::test]
#[ignore = "run by `cargo xtask torture outages`"]
async fn locks_are_regranted_only_after_expiry_following_a_full_restart() {
    let mut cluster = Cluster::with_flags(TransportKind::Grpc, &["abc"; 3], "", &["--first-start"]).await;
    let locks = acquire_all(&cluster[0]).await;
    cluster.kill_and_restart_all().await;
    for node in &cluster.nodes {
        assert_none_granted(node, locks.iter().map(|lock| &lock.name)).await;
    }
    let next = join_all(locks.iter().map(|lock| acquire_with_retry(&cluster[1], &lock.name, TTL))).await;
    for (lock, (next, granted_at)) in locks.iter().zip(&next) {
        lock.assert_followed_by(next, TTL, *granted_at);
    }
}

/// The nodes know from their data directories whether they granted locks before.
#[tokio::test]
#[ignore = "needs an idle machine"]
async fn new_cluster_grants_immediately_but_a_restarted_one_waits() {
    let (dir, start) = (tempfile::tempdir().unwrap(), Instant::now());
    let mut cluster = Cluster::with_data(TransportKind::Grpc, 3, "", dir.path()).await;
    let names: Vec<String> = names().collect();
    join_all(names.iter().map(|name| acquire_with_retry(&cluster[0], name, TTL))).await;
    assert!(start.elapsed() < QUIET_PERIOD / 2, "{:?}", start.elapsed());
    cluster.kill_and_restart_all().await;
    for node in &cluster.nodes {
        assert_none_granted(node, names.iter()).await;
    }
}

/// The handoff transfers only the remaining ttl to the new owner.
#[tokio::test]
async fn handed_off_lock_expires_with_its_original_ttl() {
    const SHORT_TTL: Duration = Duration::from_secs(3);
    let a = start_first_node("a").await;
    let names: Vec<String> = names().collect();
    let locks = join_all(names.iter().map(|name| acquire(&a, name, SHORT_TTL))).await;
    let b = join_with("b", &[&a], "").await;
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    let next = join_all(names.iter().map(|name| acquire_with_retry(&b, name, TTL))).await;
    for (lock, (next, granted_at)) in locks.iter().zip(&next) {
        lock.assert_followed_by(next, SHORT_TTL, *granted_at);
    }
    assert!(
        !locks_owned_by(&a).await.is_empty() && locks_owned_by(&a).await.len() < LOCKS_LEN,
        "some locks should have moved"
    );
}

/// Starts two gossip nodes that communicate through relays and proxies, so that they can be partitioned.
async fn start_partitionable_pair() -> (GossipRelays, [Proxy; 2], [Daemon; 2]) {
    let relays = GossipRelays::start(2).await;
    let (mut proxies, mut nodes) = (Vec::new(), Vec::new());
    for (index, name) in ["a", "b"].into_iter().enumerate() {
        let (listeners, proxy) = relays.proxied_listeners(index).await;
        proxies.push(proxy);
        let config =
            gossip_config(name, &listeners, &relays.bind_address(index).to_string(), &[relays.advertised(0)], "");
        nodes.push(Daemon::start_with_flags(&config, &["--first-start"]).await);
    }
    let two = |_| unreachable!("there are two");
    (relays, proxies.try_into().unwrap_or_else(two), nodes.try_into().unwrap_or_else(|_| unreachable!("there are two")))
}

#[tokio::test]
#[ignore = "run by `cargo xtask torture outages`"]
async fn partitioned_owner_keeps_granting_and_other_side_uses_higher_fences() {
    let (relays, proxies, [a, b]) = start_partitionable_pair().await;
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    let (mut b_locks, mut a_locks) = split_by_owner(acquire_all(&a).await, &b).await;
    assert!(!a_locks.is_empty() && !b_locks.is_empty());
    relays.partition();
    proxies.iter().for_each(|proxy| proxy.set(Mode::Stall));
    let (one, other) = ([&a], [&b]);
    tokio::join!(wait_for_members(&one, &["a"]), wait_for_members(&other, &["b"]));
    let mut sides = [(&a, &b, &mut a_locks), (&b, &a, &mut b_locks)];
    for (owner, other, locks) in &mut sides {
        for lock in &mut **locks {
            assert_eq!((lock.renew(owner).await, lock.renew(other).await), (200, 503), "{}", lock.name);
            assert_no_authority(other, &lock.name).await;
        }
        assert_none_granted(owner, locks.iter().map(|lock| &lock.name)).await;
        // The owner can still grant a lock that was released on its side.
        let last = locks.pop().unwrap();
        assert_eq!(owner.send(release_request(&last.name, &last.token)).await.status, 204);
        let next = acquire(owner, &last.name, TTL).await;
        assert!(next.fence > last.fence);
        assert_no_authority(other, &next.name).await;
        locks.push(next);
    }
    let mut later = Vec::new();
    for (owner, other, locks) in &mut sides {
        let names: Vec<String> = locks.iter().map(|lock| lock.name.clone()).collect();
        let next = join_all(names.iter().map(|name| acquire_with_retry(other, name, TTL)));
        // Each lock now has a holder on both sides of the partition.
        let next = with_renewals(owner, locks, next).await;
        later.extend(next.into_iter().map(|(next, _)| next));
    }
    // Even simultaneous grants on the two sides get different fencing tokens.
    let new: Vec<String> = (0..LOCKS_LEN).map(|number| format!("new/{number}")).collect();
    let both =
        new.iter().map(async |name| tokio::join!(acquire_with_retry(&a, name, TTL), acquire_with_retry(&b, name, TTL)));
    for ((one, _), (other, _)) in join_all(both).await {
        assert_ne!(one.fence, other.fence, "{}", one.name);
    }
    proxies.iter().for_each(|proxy| proxy.set(Mode::Pass));
    relays.heal();
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    for mut lock in a_locks.into_iter().chain(b_locks) {
        let mut next = later.remove(later.iter().position(|next| next.name == lock.name).unwrap());
        assert!(next.fence > lock.fence, "{}: {} after {}", lock.name, next.fence, lock.fence);
        lock.wait_until_lost(&[&a, &b]).await;
        next.wait_until_renewed(&[&a, &b]).await;
        assert_eq!(b.send(release_request(&next.name, &next.token)).await.status, 204);
        let (third, granted_at) = acquire_with_retry(&a, &lock.name, TTL).await;
        // The first holder only learns of the loss when it renews, so it may use the lock until its ttl expires.
        lock.assert_followed_by(&third, TTL, granted_at);
        assert!(third.fence > next.fence);
    }
}

by_each_registry!(owner_without_proof_grants_nothing_and_its_successor_waits);

async fn owner_without_proof_grants_nothing_and_its_successor_waits(registry: impl Registry) {
    check_owner_without_proof(registry, false).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask torture outages`"]
async fn successor_of_an_owner_without_proof_grants_after_expiry_by_etcd() {
    check_owner_without_proof(EtcdServer::start(), true).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask torture outages`"]
async fn successor_of_an_owner_without_proof_grants_after_expiry_by_consul() {
    check_owner_without_proof(ConsulServer::start(), true).await;
}

/// Clients can reach a lock owner that is partitioned from both its peer and the registry.
async fn check_owner_without_proof(registry: impl Registry, waits_for_grants: bool) {
    let hosts = GossipRelays::start(2).await;
    let (mut nodes, mut proxies) = (Vec::new(), Vec::new());
    for index in 0..2 {
        let (node, its_proxies) = start_proxied(&registry, &hosts, index, "", &["--first-start"]).await;
        // Wait for the node's proof of authority. Without one, the next node would not trust its lock handoff.
        wait_until_granting(&node).await;
        nodes.push(node);
        proxies.push(its_proxies);
    }
    let (a, b) = (&nodes[0], &nodes[1]);
    wait_for_members(&[a, b], &["a", "b"]).await;
    let (mut a_locks, mut b_locks) = split_by_owner(acquire_all(b).await, a).await;
    let freed = a_locks.pop().unwrap();
    assert!(!a_locks.is_empty() && !b_locks.is_empty());
    assert_eq!(b.send(release_request(&freed.name, &freed.token)).await.status, 204);

    let set = |mode| proxies[0].iter().chain([&proxies[1][0]]).for_each(|proxy| proxy.set(mode));
    set(Mode::Stall);
    poll_until(REGRANT_TIMEOUT, "expiry of the last proof", async || a_locks[0].renew(a).await == 503).await;
    for lock in &mut a_locks {
        assert_eq!(lock.renew(a).await, 503, "{}", lock.name);
    }
    let detail = assert_no_authority(a, &freed.name).await;
    assert!(detail.contains("can't prove"), "{detail}");
    wait_for_members(&[b], &["b"]).await;
    for lock in &mut a_locks {
        assert_eq!(lock.renew(b).await, 503, "{}", lock.name);
    }
    // The successor can't grant the released lock either, because it doesn't know about the release.
    for name in a_locks.iter().map(|lock| &lock.name).chain([&freed.name]) {
        assert_no_authority(b, name).await;
    }
    for lock in &mut b_locks {
        assert_eq!(lock.renew(b).await, 200, "{}", lock.name);
    }
    let mut later = Vec::new();
    if waits_for_grants {
        let next = join_all(a_locks.iter().map(|lock| acquire_with_retry(b, &lock.name, TTL)));
        for (lock, (next, granted_at)) in a_locks.iter().zip(with_renewals(b, &mut b_locks, next).await) {
            lock.assert_followed_by(&next, TTL, granted_at);
            later.push(next);
        }
        assert_no_authority(a, &freed.name).await;
    }
    set(Mode::Pass);
    wait_for_members(&[a, b], &["a", "b"]).await;
    for lock in &mut b_locks {
        lock.wait_until_renewed(&[a, b]).await;
    }
    for node in [a, b] {
        assert_none_granted(node, a_locks.iter().chain(&b_locks).map(|lock| &lock.name)).await;
    }
    // The returning owner doesn't know which locks its successor granted, so it waits for them to expire.
    let third = join_all(later.iter().map(|next| acquire_with_retry(a, &next.name, TTL))).await;
    for (next, (third, granted_at)) in later.iter().zip(&third) {
        next.assert_followed_by(third, TTL, *granted_at);
    }
}
