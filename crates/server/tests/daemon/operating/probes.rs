//! What orchestrators and load balancers see while a node starts and stops.

use std::time::Duration;

use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, config_with_data},
    http::client::{get, put_key, send_request, within},
    loopback::free_addresses,
    poll::poll_until,
};
use rustix::process::Signal;

use crate::{
    gossip::CONVERGENCE_TIMEOUT,
    locks::services::acquire_request,
    operating::reload::wait_for_log,
    support::sink::{Sink, wait_for_metric},
};

#[tokio::test]
async fn node_that_waits_for_its_registry_is_healthy_but_not_ready() {
    let [admin, etcd] = free_addresses();
    let node = FREE_PORTS.replace("admin = '127.0.0.1:0'", &format!("admin = '{admin}'"));
    let node = Daemon::start_without_waiting(&format!(
        "{node}[cluster]\ndiscovery = 'etcd'\nname = 'c'\nmin_members = 1\netcd = ['http://{etcd}']"
    ));
    wait_for_log(&node, "etcd can't be read", 1).await;
    for (path, status) in [("/healthz", 200), ("/readyz", 503)] {
        assert_eq!(within(CONVERGENCE_TIMEOUT, path, send_request(admin, get(path))).await.unwrap().status, status);
    }
}

#[tokio::test]
async fn node_serves_but_is_not_ready_during_the_shutdown_delay() {
    let node = Daemon::start(&format!("{FREE_PORTS}shutdown_delay = '1h'\n[groups.g]")).await;
    node.signal(Signal::TERM);
    poll_until(CONVERGENCE_TIMEOUT, "becoming unready", async || node.readiness_status().await != 200).await;
    assert_eq!(node.send(put_key("k", "v")).await.status, 204);
    assert_eq!(node.send(acquire_request("job", Duration::from_secs(10), Duration::ZERO)).await.status, 200);
}

#[tokio::test]
async fn node_that_stops_with_dead_letters_says_so() {
    let sink = Sink::start().await;
    let dir = tempfile::tempdir().unwrap();
    let node = Daemon::start(&config_with_data(dir.path(), &sink.group("write_delay = '0s'"))).await;
    assert_eq!(node.send(put_key("poison", "v")).await.status, 204);
    wait_for_metric(&node, "larder_write_behind_pending", 0).await;
    node.signal(Signal::TERM);
    assert_eq!(node.exit_code().await, Some(0));
    assert!(node.stderr().lines().any(|line| line.contains("ERROR") && line.contains("stops with dead letters")));
}
