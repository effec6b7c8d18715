//! Ordinary deploys under load: no request fails, no value is lost or expires early, and hardly any is loaded again.
//!
//! `cargo xtask rollouts` runs all scenarios, and prints a table row for each, for
//! `docs/internals/testing.md#rollouts`. The columns are the discovery, the event, the requests, the failed
//! requests, the wrong reads, the reloads, the longest extension of a ttl, and the 99th percentile and the maximum of
//! the latency during the event.

mod clients;
pub(super) mod dns;
mod platform;
mod sessions;
mod traffic;

use std::time::Duration;

use larder_testkit::http::client::within;
use tokio::time::Instant;

use self::{
    clients::{Clients, KEYS_PER_GROUP},
    platform::{NODES_LEN, ORIGIN_GROUPS, Platform},
    traffic::Traffic,
};

/// Far longer than any row takes.
const ROW_TIME_MAX: Duration = Duration::from_secs(120);

/// How soon a cluster that was stopped as a whole must serve again.
const RESTART_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
enum Discovery {
    Gossip,
    Dns,
    Etcd,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Event {
    /// Each node stops, and returns with its volume at a new address. The next one stops as soon as it is ready.
    Restart,
    /// Each node stops once a new one with an empty volume is ready.
    Surge,
    /// Two nodes join together, and then three stop together.
    Scale,
    /// A restart into a release with another group.
    AddGroup,
    RotateSecret,
    /// All nodes stop, and then return at new addresses.
    StopAll,
}

macro_rules! rows {
    ($($name:ident: $discovery:ident, $event:ident;)*) => {$(
        #[tokio::test]
        #[ignore = "run by `cargo xtask rollouts`"]
        async fn $name() {
            within(ROW_TIME_MAX, "the row", run(Discovery::$discovery, Event::$event)).await;
        }
    )*};
}

rows! {
    gossip_restart: Gossip, Restart;
    gossip_surge: Gossip, Surge;
    gossip_scale: Gossip, Scale;
    gossip_add_group: Gossip, AddGroup;
    gossip_rotate_secret: Gossip, RotateSecret;
    gossip_stop_all: Gossip, StopAll;
    dns_surge: Dns, Surge;
    dns_scale: Dns, Scale;
    dns_add_group: Dns, AddGroup;
    dns_rotate_secret: Dns, RotateSecret;
    dns_stop_all: Dns, StopAll;
    etcd_restart: Etcd, Restart;
    etcd_surge: Etcd, Surge;
    etcd_scale: Etcd, Scale;
    etcd_add_group: Etcd, AddGroup;
    etcd_rotate_secret: Etcd, RotateSecret;
    etcd_stop_all: Etcd, StopAll;
}

#[tokio::test]
#[ignore = "needs an idle machine, minutes"]
async fn dns_restart() {
    within(ROW_TIME_MAX, "the row", run(Discovery::Dns, Event::Restart)).await;
}

async fn run(discovery: Discovery, event: Event) {
    // Nodes that stop together are not withdrawn first, so the clients need time to notice.
    let shutdown_delay = if event == Event::Scale { Duration::from_secs(1) } else { Duration::ZERO };
    let mut platform = Platform::new(discovery, shutdown_delay).await;
    let clients = Box::pin(Clients::prepare(&platform)).await;
    let Traffic { control, checker, .. } = &clients.traffic;
    let first_loads = platform.origin.loads();
    platform.adds_group = event == Event::AddGroup;
    control.run_during(clients.run(platform.adds_group), deploy(event, &mut platform, &clients)).await;
    // The long pipelines of the last check would hide the event's latencies.
    let p99_ms = control.latency_percentile(99).as_secs_f64() * 1e3;
    let max_ms = control.latency_max().as_secs_f64() * 1e3;
    let latencies = format!("p99 {p99_ms:.1}ms | max {max_ms:.1}ms");
    clients.get_all().await;

    let reloaded = platform.origin.loads() - first_loads;
    let failed = clients.traffic.failed.take();
    let lost = clients.traffic.lost.take();
    let counts = format!("{} | {} | {} | {reloaded}", control.requests(), failed.len(), lost.len());
    println!("\n| {discovery:?} | {event:?} | {counts} | {:.0?} | {latencies} |", checker.extension_max());
    assert!(failed.is_empty() && lost.is_empty(), "failed: {failed:#?}\nlost: {lost:?}");
    assert!(reloaded * 100 < ORIGIN_GROUPS.len() * KEYS_PER_GROUP, "{reloaded} keys were loaded again");
    if event == Event::StopAll {
        restart_all(&mut platform, &clients).await;
    }
    clients.wait_for_origin(&platform.origin).await;
}

/// A node that was withdrawn can stop without a `shutdown_delay`, which would be a pause between two nodes.
async fn deploy(event: Event, platform: &mut Platform, clients: &Clients) {
    match event {
        Event::Restart | Event::AddGroup => {
            platform.cluster.balancer.withdraw(0).await;
            for volume in 0..NODES_LEN {
                platform.stop(&[volume]).await;
                if volume + 1 < NODES_LEN {
                    platform.cluster.balancer.withdraw(volume + 1).await;
                }
                platform.start(&[volume]).await;
            }
        }
        Event::Surge => {
            for volume in 0..NODES_LEN {
                platform.cluster.balancer.withdraw(volume).await;
                platform.start(&[volume + NODES_LEN]).await;
                platform.stop(&[volume]).await;
            }
        }
        Event::Scale => {
            platform.start(&[3, 4]).await;
            platform.stop(&[2, 3, 4]).await;
        }
        Event::RotateSecret => {
            platform.set_token("tuesday").await;
            clients.wait_for_requests().await;
            platform.origin.require_token("tuesday");
        }
        Event::StopAll => {}
    }
    clients.wait_for_requests().await;
}

async fn restart_all(platform: &mut Platform, clients: &Clients) {
    platform.stop(&[0, 1, 2]).await;
    let began = Instant::now();
    platform.start(&[0, 1, 2]).await;
    loop {
        clients.get_all_of(&ORIGIN_GROUPS.map(|(group, _)| group)).await;
        let (failed, lost, time) = (clients.traffic.failed.take(), clients.traffic.lost.take(), began.elapsed());
        assert!(lost.is_empty() && time < RESTART_TIME_MAX, "after {time:?}, failed: {failed:#?}\nlost: {lost:?}");
        if failed.is_empty() {
            return println!("all keys were served after {time:.1?}");
        }
    }
}
