//! Ordinary deploys under load: no request fails, no value is lost or expires early, and hardly any is loaded again.
//!
//! `cargo xtask rollouts` runs all scenarios, and prints a table row for each, for
//! `docs/reference/lifecycle.md#deploys`.

mod clients;
mod deployment;
pub(super) mod dns;
mod ledger;
mod sessions;

use std::time::Duration;

use larder_testkit::http::client::within;
use tokio::time::Instant;

use self::{
    clients::{Clients, KEYS_PER_GROUP},
    deployment::{Deployment, NODES_LEN, ORIGIN_GROUPS},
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
#[ignore = "needs an idle machine"]
async fn dns_restart() {
    within(ROW_TIME_MAX, "the row", run(Discovery::Dns, Event::Restart)).await;
}

async fn run(discovery: Discovery, event: Event) {
    // Nodes that stop together are not withdrawn first, so the clients need time to notice.
    let shutdown_delay = if event == Event::Scale { Duration::from_secs(1) } else { Duration::ZERO };
    let deployment = Deployment::new(discovery, shutdown_delay).await;
    let clients = Box::pin(Clients::prepare(&deployment)).await;
    let first_loads = deployment.origin.loads();
    clients.traffic.requests.set(0);
    deployment.adds_group.set(event == Event::AddGroup);
    Box::pin(clients.run_during(deploy(event, &deployment, &clients))).await;
    clients.get_all().await;

    let (requests, reloaded) = (clients.traffic.requests.get(), deployment.origin.loads() - first_loads);
    let (failed, lost) = (clients.traffic.failed.take(), clients.ledger.lost.take());
    let (failed_len, lost_len, extension) = (failed.len(), lost.len(), clients.ledger.extension_max.get());
    println!("\n| {discovery:?} | {event:?} | {requests} | {failed_len} | {lost_len} | {reloaded} | {extension:.0?} |");
    assert!(failed.is_empty() && lost.is_empty(), "failed: {failed:#?}\nlost: {lost:?}");
    assert!(reloaded * 100 < ORIGIN_GROUPS.len() * KEYS_PER_GROUP, "{reloaded} keys were loaded again");
    if event == Event::StopAll {
        restart_all(&deployment, &clients).await;
    }
    clients.wait_for_origin().await;
}

async fn deploy(event: Event, deployment: &Deployment, clients: &Clients<'_>) {
    match event {
        Event::Restart | Event::AddGroup => {
            deployment.withdraw(0).await;
            for volume in 0..NODES_LEN {
                deployment.stop(&[volume]).await;
                if volume + 1 < NODES_LEN {
                    deployment.withdraw(volume + 1).await;
                }
                deployment.start(&[volume]).await;
            }
        }
        Event::Surge => {
            for volume in 0..NODES_LEN {
                deployment.withdraw(volume).await;
                deployment.start(&[volume + NODES_LEN]).await;
                deployment.stop(&[volume]).await;
            }
        }
        Event::Scale => {
            deployment.start(&[3, 4]).await;
            deployment.stop(&[2, 3, 4]).await;
        }
        Event::RotateSecret => {
            deployment.set_token("tuesday").await;
            clients.wait_for_requests().await;
            deployment.origin.require_token("tuesday");
        }
        Event::StopAll => {}
    }
    clients.wait_for_requests().await;
}

async fn restart_all(deployment: &Deployment, clients: &Clients<'_>) {
    deployment.stop(&[0, 1, 2]).await;
    let began = Instant::now();
    deployment.start(&[0, 1, 2]).await;
    loop {
        clients.get_all_of(&ORIGIN_GROUPS.map(|(group, _)| group)).await;
        let (failed, lost, time) = (clients.traffic.failed.take(), clients.ledger.lost.take(), began.elapsed());
        assert!(lost.is_empty() && time < RESTART_TIME_MAX, "after {time:?}, failed: {failed:#?}\nlost: {lost:?}");
        if failed.is_empty() {
            return println!("all keys were served after {time:.1?}");
        }
    }
}
